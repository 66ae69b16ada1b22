//! The UDP socket. Consecutive datagrams of one path and size cross it in one call (`UDP_SEGMENT` and `UDP_GRO`).
//!
//! `quinn-udp` does not fit: it forbids fragments, and gives up `UDP_SEGMENT` for good after any refused datagram.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};
use std::slice::Chunks;

use nix::errno::Errno;
use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use socket2::{Domain, Socket, Type};

use crate::peers::{Path, Wire};

/// Size of the socket's buffers. They hold the datagrams that arrive while the process waits for a core.
const BUFFER_BYTES: usize = 8 << 20;

/// Limits of the kernel on the bytes and on the datagrams of one call.
const BATCH_BYTES_MAX: usize = 65_507;
const BATCH_DATAGRAMS_MAX: usize = 64;

/// The socket, and the datagrams that wait to be sent together.
#[derive(Debug)]
pub(crate) struct Udp {
    socket: UdpSocket,
    batch: Vec<u8>,
    /// The path of the batch, and the size of all its datagrams but the last. `None` if the batch is empty.
    form: Option<(Path, usize)>,
    /// Room for the control messages of a call.
    control: Vec<u8>,
}

/// Opens the socket on all addresses of the network namespace.
pub fn bind(port: u16) -> io::Result<UdpSocket> {
    let (socket, any) = match Socket::new(Domain::IPV6, Type::DGRAM, None) {
        Ok(socket) => {
            socket.set_only_v6(false)?;
            setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
            (socket, IpAddr::from(Ipv6Addr::UNSPECIFIED))
        }
        // The kernel has no IPv6.
        Err(error) if error.raw_os_error() == Some(Errno::EAFNOSUPPORT as i32) => {
            let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
            setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
            (socket, IpAddr::from(Ipv4Addr::UNSPECIFIED))
        }
        Err(error) => return Err(error),
    };
    socket.set_nonblocking(true)?;
    // Routers may fragment the datagrams, as they may those of the kernel's WireGuard.
    set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DONT)?;
    setsockopt(&socket, sockopt::UdpGroSegment, &true)?;
    // In a user namespace, `net.core.rmem_max` and `wmem_max` limit the buffers.
    setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES)
        .or_else(|_| socket.set_recv_buffer_size(BUFFER_BYTES))?;
    setsockopt(&socket, sockopt::SndBufForce, &BUFFER_BYTES)
        .or_else(|_| socket.set_send_buffer_size(BUFFER_BYTES))?;
    socket.bind(&SocketAddr::new(any, port).into())?;
    Ok(socket.into())
}

impl Udp {
    pub(crate) fn new(socket: UdpSocket) -> Self {
        Self {
            socket,
            batch: Vec::new(),
            form: None,
            control: nix::cmsg_space!(in6_pktinfo, i32),
        }
    }

    /// Reads some datagrams of one sender. Returns `None` if none is waiting.
    pub(crate) fn receive<'a>(&mut self, buffer: &'a mut [u8]) -> Option<(Path, Chunks<'a, u8>)> {
        let mut parts = [IoSliceMut::new(buffer)];
        let (fd, control) = (self.socket.as_raw_fd(), Some(&mut self.control[..]));
        let received =
            recvmsg::<SockaddrStorage>(fd, &mut parts, control, MsgFlags::empty()).ok()?;
        let (length, mut size, mut source) = (received.bytes, received.bytes, None);
        for message in received.cmsgs().ok()? {
            if let ControlMessageOwned::UdpGroSegments(bytes) = message {
                size = usize::try_from(bytes).ok()?;
            } else if let ControlMessageOwned::Ipv6PacketInfo(info) = message {
                let ip = Ipv6Addr::from(info.ipi6_addr.s6_addr).to_canonical();
                source = Some((ip, info.ipi6_ifindex));
            } else if let ControlMessageOwned::Ipv4PacketInfo(info) = message {
                let ip = info.ipi_addr.s_addr.to_ne_bytes().into();
                source = Some((ip, info.ipi_ifindex.cast_unsigned()));
            }
        }
        let sender = received.address?;
        let endpoint = match sender.as_sockaddr_in6() {
            Some(v6) => match v6.ip().to_ipv4_mapped() {
                Some(ip) => SocketAddr::from((ip, v6.port())),
                None => SocketAddr::from(*v6),
            },
            None => SocketAddr::from(*sender.as_sockaddr_in()?),
        };
        Some((
            Path { endpoint, source },
            buffer[..length].chunks(size.max(1)),
        ))
    }

    /// Sends the batch. What cannot be sent is lost, as on a congested link.
    pub(crate) fn flush(&mut self) {
        let Some((path, size)) = self.form.take() else {
            return;
        };
        let is_refused = |sent: nix::Result<()>| sent.is_err_and(|it| it != Errno::EAGAIN);
        // The kernel refuses a batch if the card cannot compute checksums, or if the datagrams need fragments. It also
        // refuses a source address that the host has lost. Each depends on the route, so the next batch tries again.
        if is_refused(self.transmit(path, &self.batch, size)) {
            for datagram in self.batch.chunks(size) {
                if is_refused(self.transmit(path, datagram, size)) {
                    let path = Path {
                        source: None,
                        ..path
                    };
                    self.transmit(path, datagram, size).unwrap_or_default();
                }
            }
        }
        self.batch.clear();
    }

    /// Sends bytes as datagrams of a size.
    fn transmit(&self, path: Path, bytes: &[u8], size: usize) -> nix::Result<()> {
        let size = u16::try_from(size).map_err(|_| Errno::EMSGSIZE)?;
        let (v4, v6);
        let mut control = Vec::with_capacity(2);
        match path.source {
            Some((IpAddr::V4(ip), link)) => {
                v4 = in_pktinfo {
                    ipi_ifindex: link.cast_signed(),
                    ipi_spec_dst: in_addr {
                        s_addr: ip.to_bits().to_be(),
                    },
                    ipi_addr: in_addr { s_addr: 0 },
                };
                control.push(ControlMessage::Ipv4PacketInfo(&v4));
            }
            Some((IpAddr::V6(ip), link)) => {
                v6 = in6_pktinfo {
                    ipi6_ifindex: link,
                    ipi6_addr: in6_addr {
                        s6_addr: ip.octets(),
                    },
                };
                control.push(ControlMessage::Ipv6PacketInfo(&v6));
            }
            None => {}
        }
        if bytes.len() > size.into() {
            control.push(ControlMessage::UdpGsoSegments(&size));
        }
        let (fd, to) = (
            self.socket.as_raw_fd(),
            SockaddrStorage::from(path.endpoint),
        );
        sendmsg(
            fd,
            &[IoSlice::new(bytes)],
            &control,
            MsgFlags::empty(),
            Some(&to),
        )
        .map(drop)
    }
}

impl Wire for Udp {
    /// Adds a datagram to the batch, after sending a batch that it does not fit into.
    fn send(&mut self, path: Path, datagram: &[u8]) {
        let length = self.batch.len();
        let fits = self.form.is_some_and(|(of, size)| {
            of == path
                && datagram.len() <= size
                && length.is_multiple_of(size)
                && length + datagram.len() <= BATCH_BYTES_MAX.min(size * BATCH_DATAGRAMS_MAX)
        });
        if !fits {
            self.flush();
            self.form = Some((path, datagram.len()));
        }
        self.batch.extend_from_slice(datagram);
    }
}

impl AsFd for Udp {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
