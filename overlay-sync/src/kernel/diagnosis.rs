//! Reads the state of a container, and opens sockets in it, to find out why it does not reach another one.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use socket2::{Domain, SockFilter, Socket, Type};

use super::container::Namespace;
use super::netlink::kernel_error;
use super::socket::RequestError;
use super::{KernelError, addresses, links, netns};

/// State of an interface of a container.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct InterfaceState {
    /// It is up.
    pub is_up: bool,
    /// Its MTU.
    pub mtu: u32,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// The interface through which packets to the peer leave, `None` without a route.
    pub route: Option<String>,
}

impl Namespace {
    /// Returns the state of an interface and the route to a peer, or `None` if the interface does not exist.
    #[doc(hidden)]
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
            // Each kind of route that leads nowhere has another error.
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
    #[doc(hidden)]
    pub fn udp_socket(&self, ip: IpAddr) -> io::Result<UdpSocket> {
        let socket = netns::inside(self.file(), || UdpSocket::bind(SocketAddr::new(ip, 0)))?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    }

    /// Returns a non-blocking socket that receives the IP packets with a UDP payload that starts with `mark`. It gets them
    /// before the firewall of the namespace does.
    #[doc(hidden)]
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
