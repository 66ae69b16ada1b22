//! Corrects the neighbour caches of local containers when an IP address gets another MAC address. The containers would
//! otherwise keep the old MAC address for up to a minute.
//!
//! The announcements are sent to each container port of the bridge separately, so that none reaches another host. On
//! another host, a VIP has a different MAC address.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd as _;

use networkdb::NetworkId;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{MsgFlags, sendto};
use socket2::{Domain, Socket, Type};
use tracing::warn;

use super::devices::OpenNamespace;
use crate::kernel::Op;
use crate::kernel::sys::links::Link;
use crate::kernel::sys::socket::RequestError;
use crate::kernel::sys::{netns, rows};
use crate::model::checksum::checksum;
use crate::model::mac::Mac;
use crate::model::vni::Vni;

/// Largest number of remembered addresses. For further addresses, containers learn a new MAC address only when their
/// caches expire.
const UNUSUAL_MAX: usize = 4_096;

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ICMPV6: u8 = 58;

/// The IP addresses whose last MAC address was not the usual one, which is derived from the IP address. Only these IP
/// addresses need to be remembered, because the last MAC address of any other one is known to be the usual one.
#[derive(Debug, Default)]
pub(super) struct Unusual(BTreeSet<IpAddr>);

impl Unusual {
    /// Notes a new neighbour row. Returns true if a container may have cached another MAC address for its IP address.
    fn update(&mut self, ip: IpAddr, mac: Mac) -> bool {
        let found = mac.bytes();
        let usual = Mac::of_endpoint(ip).bytes();
        // For IPv6, compare only the prefix and the last byte of the MAC address. A dual-stack endpoint derives its MAC
        // address from its IPv4 address, which ends in the same byte as its IPv6 address.
        let follows = |at: usize| found[at] == usual[at];
        if found == usual || ip.is_ipv6() && [0, 1, 5].into_iter().all(follows) {
            return self.0.remove(&ip);
        }
        self.0.len() < UNUSUAL_MAX && self.0.insert(ip) || self.0.contains(&ip)
    }
}

impl OpenNamespace {
    /// Announces the neighbour rows that some operations have set.
    pub(super) fn announce_rows(&mut self, network: &NetworkId, ops: &[Op]) {
        let mut changed: Vec<(Vni, (IpAddr, Mac))> = Vec::new();
        for op in ops {
            if let Op::SetNeighbour { vni, ip, mac } = *op
                && self.unusual.update(ip, mac)
            {
                changed.push((vni, (ip, mac)));
            }
        }
        if changed.is_empty() {
            return;
        }
        for (vni, bridge) in self.bridges(network).unwrap_or_default() {
            let of_segment = changed.iter().filter(|it| it.0 == vni);
            let addresses: Vec<(IpAddr, Mac)> = of_segment.map(|it| it.1).collect();
            // Also clear the neighbour cache of the bridge, which the balancer uses.
            let removals = addresses.iter();
            let removals = removals.map(|(ip, _)| rows::remove_neighbour(bridge.index, *ip));
            self.socket.batch(removals, |_, _| {});
            self.announce(network, &bridge, &addresses);
        }
    }

    /// Announces some addresses to the containers of a bridge. If that fails, the containers use the old addresses
    /// until their caches expire.
    pub(in crate::kernel) fn announce(
        &mut self,
        network: &NetworkId,
        bridge: &Link,
        addresses: &[(IpAddr, Mac)],
    ) {
        let sent = self.ports(network).and_then(|ports| {
            let ports = ports.iter().filter(|it| it.master == bridge.index);
            let ports: BTreeSet<usize> = ports.map(|it| it.index as usize).collect();
            if ports.is_empty() || addresses.is_empty() {
                return Ok(());
            }
            netns::inside(self.file(), || send(&ports, addresses)).map_err(RequestError::from)
        });
        if let Err(error) = sent {
            warn!(%network, ?error, "new MAC addresses are not announced, so containers may use old ones for a minute");
        }
    }
}

/// Sends the frames through the links with some indexes.
fn send(ports: &BTreeSet<usize>, addresses: &[(IpAddr, Mac)]) -> io::Result<()> {
    let socket = Socket::new(Domain::PACKET, Type::RAW, None)?;
    let links = getifaddrs()?.filter_map(|it| it.address?.as_link_addr().copied());
    for link in links.filter(|it| ports.contains(&it.ifindex())) {
        for (ip, mac) in addresses {
            let frame = match *ip {
                IpAddr::V4(ip) => gratuitous_arp(ip, *mac),
                IpAddr::V6(ip) => advertisement(ip, *mac),
            };
            // Skip a port after an error: its container has just exited, or its interface is not up yet.
            if sendto(socket.as_raw_fd(), &frame, &link, MsgFlags::MSG_DONTWAIT).is_err() {
                break;
            }
        }
    }
    Ok(())
}

/// Returns an ARP announcement (RFC 5227, section 2.3).
fn gratuitous_arp(ip: Ipv4Addr, mac: Mac) -> Vec<u8> {
    // ARP, Ethernet, IPv4, the sizes of their addresses, a request.
    let header = [0x08, 0x06, 0, 1, 0x08, 0x00, 6, 4, 0, 1];
    let ip = ip.octets();
    let mac = mac.bytes();
    [&[0xff; 6], &mac[..], &header, &mac, &ip, &[0; 6], &ip].concat()
}

/// Returns an unsolicited neighbour advertisement (RFC 4861, section 7.2.6).
fn advertisement(ip: Ipv6Addr, mac: Mac) -> Vec<u8> {
    let address = ip.octets();
    let mac = mac.bytes();
    // Type 136 with the flags Router and Override. Without the flag Router, a container would drop its routes through a
    // gateway.
    let mut message = [&[136, 0, 0, 0, 0xa0, 0, 0, 0], &address[..], &[2, 1], &mac].concat();
    let sum = checksum([ip.into(), ALL_NODES.into()], ICMPV6, &message);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    // IPv6, version 6, length 32, hop limit 255.
    let header = [0x86, 0xdd, 0x60, 0, 0, 0, 0, 32, ICMPV6, 255];
    let to = [0x33, 0x33, 0, 0, 0, 1];
    [
        &to,
        &mac[..],
        &header,
        &address,
        &ALL_NODES.octets(),
        &message,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copied_address_is_announced_and_so_is_the_usual_one_after_it() {
        let [usual, copied] =
            ["02:42:0a:00:01:0b", "02:42:0a:00:01:0c"].map(|it| it.parse().unwrap());
        for ip in ["10.0.1.11", "fd00::b"] {
            let mut unusual = Unusual::default();
            let ip = ip.parse().unwrap();
            let announced = [usual, copied, copied, usual, usual].map(|it| unusual.update(ip, it));
            assert_eq!(announced, [false, true, true, true, false], "{ip}");
        }
    }
}
