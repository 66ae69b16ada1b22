//! Prepares a container as a backend of a service: routes its replies, and finds the ports on which it listens.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};

use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use socket2::{Domain, Type};

use super::namespace::Namespace;
use crate::kernel::KernelError;
use crate::kernel::nft::netlink::INET;
use crate::kernel::nft::table::{Table, header};
use crate::kernel::sys::links::{self, parse_ip};
use crate::kernel::sys::netns;
use crate::kernel::sys::policy::{self, MAIN, Rule, Selector};
use crate::kernel::sys::socket::{Attributes, RequestError, Socket, kernel_error};
use crate::record::Protocol;

/// Priority of the first routing rule for replies.
const PRIORITY: u32 = 32_000;

/// Number of the routing table of an interface, without its index.
const TABLE_BASE: u32 = 0x6e64_0000;

/// Metric of a default route that applies only if the container has no other.
const LAST_RESORT: u32 = 1 << 30;

/// Attribute of an IPv6 socket: its option `IPV6_V6ONLY`.
const INET_DIAG_SKV6ONLY: u16 = 11;

/// Clients of UDP that wait for a reply, with both ports.
const ASKED: &str = "\
set asked-ip { type ipv4_addr . inet_service . inet_service; flags dynamic,timeout; timeout 3m; size 65535; }
set asked-ip6 { type ipv6_addr . inet_service . inet_service; flags dynamic,timeout; timeout 3m; size 65535; }";

impl Namespace {
    /// Sends the replies to clients outside a network back through its interface, whatever the default route is.
    ///
    /// `addresses` has those of the interface, each with its gateway. `has_udp` adds rules for servers that do not bind to an
    /// address: the route would select the source of their replies.
    #[doc(hidden)]
    pub fn reply_through(
        &mut self,
        interface: &str,
        addresses: &[(ipnet::IpNet, IpAddr)],
        has_udp: bool,
    ) -> Result<(), KernelError> {
        let mut set = || {
            let link = links::get_named(&mut self.socket, interface)?;
            let link = link.ok_or_else(|| RequestError::custom("the interface does not exist"))?;
            let (table, mut requests) = (TABLE_BASE + link.index, Vec::new());
            for (net, gateway) in addresses {
                let route =
                    |to, metric| policy::set_default_route(link.index, *gateway, to, metric);
                requests.push(route(table, 1));
                // A reply needs some route before a rule can change it.
                requests.extend(has_udp.then(|| route(MAIN, LAST_RESORT)));
                let selector = Selector::From(net.addr());
                let rules = [(PRIORITY, MAIN), (PRIORITY + 1, table)];
                requests.extend(rules.map(|(priority, table)| {
                    let rule = Rule {
                        priority,
                        selector,
                        table,
                    };
                    rule.add()
                }));
            }
            policy::send(&mut self.socket, requests)?;
            match has_udp {
                true => netns::inside(self.file(), || Ok(udp_table(link.index, addresses).set()))?,
                false => Ok(()),
            }
        };
        set().map_err(|error| kernel_error(format!("route replies through {interface}"), error))
    }

    /// Returns the TCP and UDP ports on which programs wait for other containers.
    #[doc(hidden)]
    pub fn open_ports(&self) -> Result<BTreeSet<(Protocol, u16)>, KernelError> {
        let listeners = self.listeners()?.into_iter();
        let outer = listeners.filter(|(_, addr)| !addr.ip().is_loopback());
        Ok(outer.map(|(kind, addr)| (kind, addr.port())).collect())
    }

    /// Returns the addresses at which programs wait for TCP connections or UDP packets. Same as `ss -ltun`.
    #[doc(hidden)]
    pub fn listeners(&self) -> Result<BTreeSet<(Protocol, SocketAddr)>, KernelError> {
        let list = || {
            let mut socket = netns::inside(self.file(), || Socket::open_for(NETLINK_SOCK_DIAG))?;
            let mut found = BTreeSet::new();
            for (protocol, states) in [
                (Protocol::Tcp, StateFlags::LISTEN),
                (Protocol::Udp, StateFlags::CLOSE),
            ] {
                for (family, socket_id) in [
                    (AF_INET, SocketId::new_v4()),
                    (AF_INET6, SocketId::new_v6()),
                ] {
                    let request = SockDiagMessage::InetRequest(InetRequest {
                        family,
                        protocol: protocol.number(),
                        extensions: ExtensionFlags::empty(),
                        states: StateFlags::from_bits_retain(states.bits()),
                        socket_id,
                    });
                    match socket.dump(request, |_, answer| local_addrs(answer)) {
                        Ok(addrs) => {
                            found.extend(addrs.into_iter().flatten().map(|addr| (protocol, addr)))
                        }
                        // The kernel lacks the module for UDP, or IPv6.
                        Err(_) if (protocol, family) != (Protocol::Tcp, AF_INET) => {}
                        Err(error) => return Err(error),
                    }
                }
            }
            Ok(found)
        };
        list().map_err(|error| kernel_error("list the open ports".to_owned(), error))
    }

    /// Returns a non-blocking TCP socket of the namespace that is not connected yet.
    #[doc(hidden)]
    pub fn tcp_socket(&self, is_v6: bool) -> io::Result<TcpStream> {
        let domain = if is_v6 { Domain::IPV6 } else { Domain::IPV4 };
        let socket = netns::inside(self.file(), || {
            socket2::Socket::new(domain, Type::STREAM, None)
        })?;
        socket.set_nonblocking(true)?;
        Ok(socket.into())
    }
}

/// Returns the address of a socket (`struct inet_diag_msg`). One at `::` that receives IPv4, too, also has `0.0.0.0`.
fn local_addrs(answer: &[u8]) -> Option<Vec<SocketAddr>> {
    let [family, _, _, _, high, low] = *answer.first_chunk()?;
    let ip = parse_ip(answer.get(8..if family == AF_INET { 12 } else { 24 })?)?;
    let mut attributes = Attributes(answer.get(72..)?);
    let is_dual = attributes.any(|(kind, value)| kind == INET_DIAG_SKV6ONLY && value == [0]);
    let ipv4 = (is_dual && ip.is_unspecified()).then(|| IpAddr::from([0; 4]));
    let all = [ip.to_canonical()].into_iter().chain(ipv4);
    Some(
        all.map(|ip| (ip, u16::from_be_bytes([high, low])).into())
            .collect(),
    )
}

/// Returns the table that gives UDP replies the address at which their clients have asked.
fn udp_table(link: u32, addresses: &[(ipnet::IpNet, IpAddr)]) -> Table {
    let rules = addresses.iter().map(|(net, _)| {
        let (ip, own, subnet) = (header(net.addr()), net.addr(), net.trunc());
        (
            format!(
                "iif {link} {ip} daddr {own} {ip} saddr != {subnet} update @asked-{ip} {{ {ip} saddr . udp sport . udp dport }}"
            ),
            format!(
                "{ip} saddr != {own} {ip} daddr . udp dport . udp sport @asked-{ip} {ip} saddr set {own}"
            ),
        )
    });
    let (asking, replying): (Vec<_>, Vec<_>) = rules.unzip();
    Table::new(INET, &format!("networkdb-replies-{link}"), ASKED)
        .chain("prerouting", "filter hook prerouting priority raw", asking)
        .chain("output", "route hook output priority raw", replying)
}
