//! Raw sockets for Ethernet frames in a segment. Requires `CAP_NET_RAW`.

use std::io::{self, ErrorKind, Read as _};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};
use std::path::Path;

use networkdb::NetworkId;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, bind};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use crate::kernel::sys::links::{bridge_name, vxlan_name};
use crate::kernel::sys::netns::{self, Namespaces};
use crate::model::vni::Vni;

/// EtherType of IPv6. A socket for this EtherType gets a filter that passes only neighbour advertisements.
pub(crate) const IPV6: u16 = 0x86dd;

/// Accepts ICMPv6 packets of type 136; see "Linux Socket Filtering" in the kernel documentation. Offsets include the
/// Ethernet header.
const ADVERTISEMENTS: [SockFilter; 6] = [
    SockFilter::new(0x30, 0, 0, 14 + 6),
    SockFilter::new(0x15, 0, 3, 58),
    SockFilter::new(0x30, 0, 0, 14 + 40),
    SockFilter::new(0x15, 0, 1, 136),
    SockFilter::new(0x06, 0, 0, u32::MAX),
    SockFilter::new(0x06, 0, 0, 0),
];

/// Sends frames through the VXLAN device of a segment and receives frames addressed to its bridge.
#[derive(Debug)]
pub(crate) struct PacketSocket {
    sender: Socket,
    receiver: Socket,
}

impl PacketSocket {
    /// Opens sockets for one EtherType in the network's namespace. Returns `None` if the namespace or a device is
    /// missing.
    pub(crate) fn open(
        dir: &Path,
        network: &NetworkId,
        vni: Vni,
        ether_type: u16,
    ) -> io::Result<Option<Self>> {
        let Some(namespace) = Namespaces::new(dir).open(network)? else {
            return Ok(None);
        };
        netns::inside(&namespace, || {
            let mut vxlan = None;
            let mut bridge = None;
            for interface in getifaddrs()? {
                let Some(addr) = interface
                    .address
                    .and_then(|address| address.as_link_addr().copied())
                else {
                    continue;
                };
                match interface.interface_name {
                    name if name == vxlan_name(vni) => vxlan = Some(addr),
                    name if name == bridge_name(vni) => bridge = Some(addr),
                    _ => {}
                }
            }
            let (Some(vxlan), Some(bridge)) = (vxlan, bridge) else {
                return Ok(None);
            };
            Ok(Some(Self {
                // The sender has the protocol 0, so that it receives nothing.
                sender: socket(0, &vxlan)?,
                receiver: socket(ether_type, &bridge)?,
            }))
        })
    }

    /// Sends a frame.
    pub(crate) fn send(&self, frame: &[u8]) -> io::Result<()> {
        self.sender.send(frame).map(drop)
    }

    /// Receives a frame, truncated to the buffer. Returns `None` if none is pending.
    pub(crate) fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        match (&self.receiver).read(buffer) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.receiver.as_fd()
    }
}

fn socket(ether_type: u16, link: &LinkAddr) -> io::Result<Socket> {
    let protocol = Protocol::from(i32::from(ether_type.to_be()));
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
    socket.set_nonblocking(true)?;
    if ether_type == IPV6 {
        socket.attach_filter(&ADVERTISEMENTS)?;
    }
    bind(socket.as_raw_fd(), link)?;
    Ok(socket)
}
