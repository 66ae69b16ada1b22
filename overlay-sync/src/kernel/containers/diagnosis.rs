//! Reads the state of any namespace, and opens sockets in it, to find out why one container does not reach another one.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use netlink_packet_route::link::InfoKind;
use socket2::{Domain, SockFilter, Socket, Type};

use super::namespace::Namespace;
use crate::kernel::sys::socket::{RequestError, kernel_error};
use crate::kernel::sys::{addresses, links, netns, rows};
use crate::kernel::{FdbRow, KernelError, NeighbourRow};
use crate::model::mac::Mac;

/// State of an interface of a container.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct InterfaceState {
    /// The interface is up.
    pub is_up: bool,
    /// The interface's MTU.
    pub mtu: u32,
    /// The interface's addresses.
    pub addresses: Vec<IpAddr>,
    /// The interface through which packets to the peer leave, `None` without a route.
    pub route: Option<String>,
}

/// A VXLAN device of any program.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Tunnel {
    /// The device's name.
    pub name: String,
    /// The addresses of its bridge.
    pub gateways: Vec<ipnet::IpNet>,
    /// The device's forwarding rows.
    pub fdb: BTreeMap<Mac, FdbRow>,
    /// The device's neighbours.
    pub neighbours: BTreeMap<IpAddr, NeighbourRow>,
}

impl Namespace {
    /// Returns the VXLAN devices.
    pub fn tunnels(&mut self) -> Result<Vec<Tunnel>, KernelError> {
        let mut read = || {
            let nets = addresses::list(&mut self.socket, None)?;
            let mut tunnels = Vec::new();
            for link in links::list(&mut self.socket, InfoKind::Vxlan)? {
                let of_bridge = nets.iter().filter(|(index, _)| *index == link.master);
                tunnels.push(Tunnel {
                    gateways: of_bridge.map(|(_, net)| *net).collect(),
                    fdb: rows::fdb(&mut self.socket, link.index)?.0,
                    neighbours: rows::neighbours(&mut self.socket, link.index)?,
                    name: link.name,
                });
            }
            Ok::<_, RequestError>(tunnels)
        };
        read().map_err(|error| kernel_error("read the VXLAN devices".to_owned(), error))
    }

    /// Returns the addresses, each with the name of its interface.
    pub fn all_addresses(&mut self) -> Result<BTreeMap<IpAddr, String>, KernelError> {
        let mut read = || {
            let links = links::list_all(&mut self.socket)?;
            let nets = addresses::list(&mut self.socket, None)?.into_iter();
            let named = nets.filter_map(|(index, net)| {
                let link = links.iter().find(|link| link.index == index)?;
                Some((net.addr(), link.name.clone()))
            });
            Ok::<_, RequestError>(named.collect())
        };
        read().map_err(|error| kernel_error("read the addresses".to_owned(), error))
    }

    /// Runs `work` on a thread in the namespace. Programs that `work` starts also run in the namespace.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        netns::inside(self.file(), work)
    }

    /// Returns the state of an interface and the route to a peer, or `None` if the interface does not exist.
    pub fn interface_state(
        &mut self,
        name: &str,
        peer: IpAddr,
    ) -> Result<Option<InterfaceState>, KernelError> {
        let mut read = || {
            let Some(link) = links::get_named(&mut self.socket, name)? else {
                return Ok(None);
            };
            let nets = addresses::list(&mut self.socket, Some(link.index))?;
            // Any error counts as no route, because each kind of unreachable route returns a different error.
            let route = match addresses::outgoing_link(&mut self.socket, peer) {
                Ok(Some(index)) => links::get_index(&mut self.socket, index)?,
                Ok(None) | Err(_) => None,
            };
            Ok::<_, RequestError>(Some(InterfaceState {
                is_up: link.is_up,
                mtu: link.mtu,
                addresses: nets.into_iter().map(|(_, net)| net.addr()).collect(),
                route: route.map(|link| link.name),
            }))
        };
        read().map_err(|error| kernel_error(format!("read interface {name}"), error))
    }

    /// Returns a non-blocking UDP socket of the namespace, at a free port of an address.
    pub fn udp_socket(&self, ip: IpAddr) -> io::Result<UdpSocket> {
        let socket = netns::inside(self.file(), || UdpSocket::bind(SocketAddr::new(ip, 0)))?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    }

    /// Returns a non-blocking socket that receives the IP packets with a UDP payload that starts with `mark`. The
    /// socket sees the packets before the firewall of the namespace does.
    pub fn packet_tap(&self, is_v6: bool, mark: u32) -> io::Result<Socket> {
        let (ether_type, payload): (u16, u32) = if is_v6 { (0x86dd, 48) } else { (0x0800, 28) };
        let protocol = i32::from(ether_type.to_be()).into();
        let open = || Socket::new(Domain::PACKET, Type::DGRAM, Some(protocol));
        let socket = netns::inside(self.file(), open)?;
        // Loads a word, compares it, and accepts or drops the packet.
        socket.attach_filter(&[
            SockFilter::new(0x20, 0, 0, payload),
            SockFilter::new(0x15, 0, 1, mark),
            SockFilter::new(0x06, 0, 0, u32::MAX),
            SockFilter::new(0x06, 0, 0, 0),
        ])?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    }
}
