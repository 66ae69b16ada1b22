//! Receives the DNS queries of a container.
//!
//! Our sockets listen on ports that the kernel chooses, because a program in the container may need port 53 itself. NAT
//! rules in the container's network namespace redirect the queries to these ports.
//!
//! Docker redirects queries to its own name server in the same way, with rules that run after ours. Our rules skip
//! packets from the source address `RELAY`. So the queries that we forward from that address reach Docker's name
//! server, whichever ports it has.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::time::sleep;
use tracing::info;

use super::namespace::Namespace;
use super::redirect::{self, Redirect, redirect};
use crate::kernel::conntrack::delete_udp;
use crate::kernel::sys::netns::{self, NamespaceId};
use crate::kernel::sys::socket::kernel_error;
use crate::kernel::{KernelError, nft};

/// Port of name servers.
const PORT: u16 = 53;

/// Table with the rules.
const TABLE: &str = "networkdb-names";

/// Table with the rules for the addresses of further name servers.
const FURTHER_TABLE: &str = "networkdb-further-names";

/// Table with the rule for the address of the host.
const HOST_TABLE: &str = "networkdb-host";

/// First bytes of further addresses at which the name server answers.
pub const ALIASES: [u8; 3] = [127, 0, 11];

/// Source address of the queries that we forward to the container's other name server. The queries of programs come
/// from 127.0.0.1.
const RELAY: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 12);

/// Lists the UDP sockets in the namespace of the thread that opens it.
const UDP_LIST: &str = "/proc/thread-self/net/udp";

// Numbers of protocols.
const TCP: u8 = 6;
const UDP: u8 = 17;

/// Sockets that receive the queries of a container.
#[derive(Debug)]
pub struct QuerySockets {
    /// Receives queries over UDP.
    pub udp: UdpSocket,
    /// Accepts connections for queries over TCP.
    pub tcp: TcpListener,
    /// A socket that is connected to the name server that the container had before ours. `None` if there is no such
    /// server. Docker's containers have one.
    pub other: Option<UdpSocket>,
}

/// Further sockets in the namespace of a container that has another name server.
#[derive(Debug)]
#[non_exhaustive]
pub struct RelaySockets {
    /// An unconnected TCP socket for reaching the other server, at the address to which [`QuerySockets::other`] is
    /// connected.
    pub tcp: OwnedFd,
    /// A UDP socket that is neither bound nor connected. It serves to look up the routes of the container.
    pub spare: UdpSocket,
}

impl Namespace {
    /// Checks the namespace at a path after each `period`, and returns true when a name server listens at `server`.
    /// Returns false if the path no longer refers to that namespace.
    pub async fn await_name_server(
        path: &Path,
        server: Ipv4Addr,
        period: Duration,
    ) -> io::Result<bool> {
        let namespace = File::open(path)?;
        let id = netns::id_of(&namespace)?;
        let mut list = netns::inside(&namespace, || File::open(UDP_LIST))?;
        while NamespaceId::of(path).is_ok_and(|it| it == id) {
            if is_listed(&list, server, None)? {
                return Ok(true);
            }
            sleep(period).await;
            list.rewind()?;
        }
        Ok(false)
    }

    /// Opens sockets for all queries that processes in this namespace send to `server`, and for passing them on to another name
    /// server at that address.
    ///
    /// `existing` are the sockets of an earlier call. They are used again, so that no query is lost.
    pub fn intercept_queries(
        &self,
        server: Ipv4Addr,
        existing: Option<(UdpSocket, TcpListener)>,
    ) -> Result<(QuerySockets, Option<RelaySockets>), KernelError> {
        self.open_sockets(|| {
            let own = existing.map_or_else(|| bind(server, 0), Ok)?;
            let port = own.0.local_addr()?.port();
            let has_other = has_socket(server, Some(port))?;
            let relay = has_other.then(RelaySockets::new).transpose()?;
            let sockets = QuerySockets::new(own, server, has_other)?;
            match port {
                // Sockets at port 53 get their queries without redirection.
                PORT if !has_other => Ok((sockets, relay)),
                _ => Ok((sockets.redirected(server, &[UDP, TCP])?, relay)),
            }
        })
    }

    /// Redirects the queries for further name servers to our sockets at `server`, which listen on the given UDP and TCP
    /// ports. The list of further servers replaces the list of an earlier call.
    pub fn intercept_further(
        &self,
        further: &[Ipv4Addr],
        server: Ipv4Addr,
        [udp, tcp]: [u16; 2],
    ) -> Result<(), KernelError> {
        let further: Vec<_> = further.iter().map(Ipv4Addr::octets).collect();
        let redirects = further.iter().flat_map(|address| {
            [(UDP, udp), (TCP, tcp)].map(|(protocol, to)| Redirect {
                protocol,
                from: (address, PORT),
                to,
                except: RELAY,
            })
        });
        let redirects: Vec<_> = redirects.collect();
        let set = nft::inside(Some(self.file()), || {
            redirect(FURTHER_TABLE, server, &redirects)
        });
        set.map_err(|error| {
            kernel_error(format!("set table {FURTHER_TABLE} in a container"), error)
        })
    }

    /// Lets the processes of this namespace reach the host's address `host` at the address `alias`.
    pub fn alias_host(&self, alias: Ipv4Addr, host: Ipv4Addr) -> Result<(), KernelError> {
        let set = nft::inside(Some(self.file()), || {
            redirect::translate(HOST_TABLE, alias, host)
        });
        set.map_err(|error| kernel_error(format!("set table {HOST_TABLE} in a container"), error))
    }

    /// Deletes stale conntrack flows, so that UDP sockets that have already sent queries to `server` follow the current
    /// rules. `port` is the port of [`QuerySockets::udp`].
    ///
    /// The kernel applies NAT rules only to the first packet of a flow, and programs such as nginx keep their socket.
    pub fn renew_query_flows(&self, server: Ipv4Addr, port: u16) -> Result<(), KernelError> {
        self.delete_flows(server, |answering| answering != port)
    }

    /// Lets the queries to `server` reach the name server that the namespace had before.
    pub fn release_queries(&self, server: Ipv4Addr) -> Result<(), KernelError> {
        let removed = nft::inside(Some(self.file()), || {
            redirect::remove(TABLE).and_then(|()| redirect::remove(FURTHER_TABLE))
        });
        removed.map_err(|error| {
            kernel_error(format!("remove table {TABLE} from a container"), error)
        })?;
        self.delete_flows(server, |_| true)
    }

    /// Deletes the tracked flows from the container's programs to `server` for which `is_stale` returns true.
    /// `is_stale` gets the port from which a flow is answered.
    fn delete_flows(
        &self,
        server: Ipv4Addr,
        is_stale: impl Fn(u16) -> bool + Send,
    ) -> Result<(), KernelError> {
        let server = SocketAddr::from((server, PORT));
        let deleted = delete_udp(self.file(), move |from, to, answering| {
            from != IpAddr::V4(RELAY) && to == server && is_stale(answering)
        });
        deleted
            .map_err(|error| kernel_error("delete the DNS flows of a container".to_owned(), error))
    }

    fn open_sockets<T: Send>(
        &self,
        open: impl FnOnce() -> io::Result<T> + Send,
    ) -> Result<T, KernelError> {
        netns::inside(self.file(), open).map_err(|error| {
            let what = "open sockets for the DNS queries of a container";
            kernel_error(what.to_owned(), error.into())
        })
    }
}

impl QuerySockets {
    fn new(
        (udp, tcp): (UdpSocket, TcpListener),
        server: Ipv4Addr,
        has_other: bool,
    ) -> io::Result<Self> {
        let connect = || {
            let socket = UdpSocket::bind((RELAY, 0))?;
            socket.connect((server, PORT)).map(|()| socket)
        };
        let other = has_other.then(connect).transpose()?;
        Ok(Self { udp, tcp, other })
    }

    /// Redirects the queries of some protocols to the sockets. Without nftables, returns sockets at port 53.
    fn redirected(self, server: Ipv4Addr, protocols: &[u8]) -> io::Result<Self> {
        let ports = [self.udp.local_addr()?, self.tcp.local_addr()?].map(|it| it.port());
        let own = server.octets();
        let redirects = protocols.iter().flat_map(|protocol| {
            [&own[..], &ALIASES].map(|address| Redirect {
                protocol: *protocol,
                from: (address, PORT),
                to: ports[usize::from(*protocol == TCP)],
                except: RELAY,
            })
        });
        match redirect(TABLE, server, &redirects.collect::<Vec<_>>()) {
            Ok(()) => Ok(self),
            Err(error) if self.other.is_some() => Err(io::Error::other(error.to_string())),
            Err(error) => {
                info!(%error, "nftables does not work, so a container cannot use port {PORT} itself");
                Self::new(bind(server, PORT)?, server, false)
            }
        }
    }
}

impl RelaySockets {
    fn new() -> io::Result<Self> {
        let tcp = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        tcp.bind(&SocketAddr::from((RELAY, 0)).into())?;
        Ok(Self {
            tcp: tcp.into(),
            spare: Socket::new(Domain::IPV4, Type::DGRAM, None)?.into(),
        })
    }
}

fn bind(address: Ipv4Addr, port: u16) -> io::Result<(UdpSocket, TcpListener)> {
    let udp = UdpSocket::bind((address, port))?;
    Ok((udp, TcpListener::bind((address, port))?))
}

/// Returns true if a UDP socket in the namespace of this thread is bound to the address, at a port other than `except`.
fn has_socket(address: Ipv4Addr, except: Option<u16>) -> io::Result<bool> {
    is_listed(&File::open(UDP_LIST)?, address, except)
}

/// Same as [`has_socket`], but reads an open [`UDP_LIST`].
fn is_listed(list: &File, address: Ipv4Addr, except: Option<u16>) -> io::Result<bool> {
    // The file reports the size 0, so the standard library would fill an empty buffer in many small reads. Allocate the
    // buffer first, and read through `take`, which saves the system calls that ask for the size.
    let mut sockets = String::with_capacity(4_096);
    list.take(u64::MAX).read_to_string(&mut sockets)?;
    let address = format!("{:08X}:", u32::from_ne_bytes(address.octets()));
    let locals = sockets
        .lines()
        .filter_map(|line| line.split_whitespace().nth(1));
    let mut ports = locals.filter_map(|local| local.strip_prefix(&address));
    Ok(ports.any(|port| u16::from_str_radix(port, 16).ok() != except))
}
