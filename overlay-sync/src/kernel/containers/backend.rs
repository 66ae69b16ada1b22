//! Prepares a container as a backend of a service: routes its replies, and finds the ports on which it listens.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;
use std::{fs, io};

use ipnet::IpNet;
use netlink_packet_route::link::InfoKind;
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use socket2::{Domain, Type};

use super::namespace::Namespace;
use crate::kernel::KernelError;
use crate::kernel::host::reserved::SERVICE_MARK;
use crate::kernel::nft::headers::{ZONE, is_refusal};
use crate::kernel::nft::netlink::{INET, elements};
use crate::kernel::nft::table::{Table, header};
use crate::kernel::sys::links::{self, parse_ip};
use crate::kernel::sys::policy::{self, MAIN, Rule, Selector};
use crate::kernel::sys::socket::{Attributes, Request, RequestError, Socket, kernel_error};
use crate::kernel::sys::{addresses, netns};
use crate::model::record::Protocol;

/// Priority of the first routing rule for replies.
const PRIORITY: u32 = 32_000;

/// Base of the routing table numbers. The table of an interface has this number plus the interface index.
const TABLE_BASE: u32 = 0x6e64_0000;

/// Priority of a rule that applies only if the container has no route.
const LAST_RESORT: u32 = 40_000;

/// Attribute of an IPv6 socket: its option `IPV6_V6ONLY`.
const INET_DIAG_SKV6ONLY: u16 = 11;

/// Attribute of a socket: its mark.
const INET_DIAG_MARK: u16 = 15;

/// Sets that track the UDP clients that wait for a reply, by client address, client port and server port.
///
/// An element stays as long as connection tracking keeps a UDP stream. The sets grow as needed, and can hold more
/// clients than a host tracks. The set `full` has the server ports at which a client found no room.
const ASKED: &str = "\
set clients-ip { type ipv4_addr . inet_service . inet_service; flags dynamic,timeout; timeout 2m; size 2097152; }
set clients-ip6 { type ipv6_addr . inet_service . inet_service; flags dynamic,timeout; timeout 2m; size 2097152; }
set full { type inet_service; flags dynamic,timeout; timeout 2m; size 65536; }";

impl Namespace {
    /// Routes replies to clients outside a network back through the network's interface, regardless of the default
    /// route.
    ///
    /// `addresses` are the addresses of the interface, each with its gateway. `has_udp` adds rules for UDP servers that
    /// do not bind to an address. Without these rules, the route would select the source address of their replies.
    pub fn reply_through(
        &mut self,
        interface: &str,
        addresses: &[(IpNet, IpAddr)],
        has_udp: bool,
    ) -> Result<(), KernelError> {
        let mut set = || {
            let link = links::get_named(&mut self.socket, interface)?;
            let link = link.ok_or_else(|| RequestError::custom("the interface does not exist"))?;
            let table = TABLE_BASE + link.index;
            let mut requests = Vec::new();
            for (net, gateway) in addresses {
                requests.push(policy::set_default_route(link.index, *gateway, table, 1));
                // The kernel needs some route for a UDP reply before nftables can reroute the reply, so add a fallback
                // rule for containers without a default route. The fallback selects the interface's own table, because
                // IPv6 stores the path MTU with the route: the first lookup must find the route that the reply takes.
                let last_resort = Rule {
                    priority: LAST_RESORT,
                    selector: Selector::All {
                        is_v6: gateway.is_ipv6(),
                    },
                    table,
                };
                requests.extend(has_udp.then(|| last_resort.add()));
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
            requests.extend(past_other_networks(
                &mut self.socket,
                link.index,
                addresses,
            )?);
            self.socket.request_all(requests)?;
            match has_udp {
                true => netns::inside(self.file(), || Ok(set_udp_table(link.index, addresses)))?,
                false => Ok(()),
            }
        };
        set().map_err(|error| kernel_error(format!("route replies through {interface}"), error))
    }

    /// Returns the TCP and UDP ports on which programs wait for other containers.
    pub fn open_ports(&self) -> Result<BTreeSet<(Protocol, u16)>, KernelError> {
        let listeners = self.listeners()?.into_iter();
        let outer = listeners.filter(|(_, addr)| !addr.ip().is_loopback());
        Ok(outer.map(|(kind, addr)| (kind, addr.port())).collect())
    }

    /// Returns the addresses at which programs wait for TCP connections or UDP packets. Same as `ss -ltun`, without the
    /// sockets that reserve the ports of services.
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
                        // The kernel lacks the module for UDP.
                        Err(_) if protocol == Protocol::Udp => {
                            let addrs = netns::inside(self.file(), || udp_listeners(family))?;
                            found.extend(addrs.into_iter().map(|addr| (protocol, addr)));
                        }
                        // The kernel lacks IPv6.
                        Err(_) if family == AF_INET6 => {}
                        Err(error) => return Err(error),
                    }
                }
            }
            Ok(found)
        };
        list().map_err(|error| kernel_error("list the open ports".to_owned(), error))
    }

    /// Returns a non-blocking TCP socket of the namespace that is not connected yet.
    pub fn tcp_socket(&self, is_v6: bool) -> io::Result<TcpStream> {
        let domain = if is_v6 { Domain::IPV6 } else { Domain::IPV4 };
        let socket = netns::inside(self.file(), || {
            socket2::Socket::new(domain, Type::STREAM, None)
        })?;
        socket.set_nonblocking(true)?;
        Ok(socket.into())
    }

    /// Returns a socket like [`Self::tcp_socket`], bound to `from`, for a probe that the server should not notice. The
    /// socket delays the last packet of the handshake, and sends a reset when it is dropped.
    pub fn probing_socket(&self, from: IpAddr) -> io::Result<TcpStream> {
        let socket = socket2::Socket::from(self.tcp_socket(from.is_ipv6())?);
        socket.set_tcp_quickack(false)?;
        socket.set_linger(Some(Duration::ZERO))?;
        // An isolated network uses the TTL of 255 to tell a probe from a client's connection that the balancer has
        // forwarded.
        match from.is_ipv6() {
            true => socket.set_unicast_hops_v6(255)?,
            false => socket.set_ttl_v4(255)?,
        }
        socket.bind(&SocketAddr::new(from, 0).into())?;
        Ok(socket.into())
    }
}

/// Returns the local addresses of a socket (`struct inet_diag_msg`). A dual-stack socket at `::` also has `0.0.0.0`.
fn local_addrs(answer: &[u8]) -> Option<Vec<SocketAddr>> {
    let [family, _, _, _, high, low] = *answer.first_chunk()?;
    let ip = parse_ip(answer.get(8..if family == AF_INET { 12 } else { 24 })?)?;
    let has = |wanted: (u16, &[u8])| Some(Attributes(answer.get(72..)?).any(|it| it == wanted));
    if has((INET_DIAG_MARK, &SERVICE_MARK.to_ne_bytes()))? {
        return None;
    }
    let is_dual = has((INET_DIAG_SKV6ONLY, &[0]))?;
    let ipv4 = (is_dual && ip.is_unspecified()).then(|| IpAddr::from([0; 4]));
    let all = [ip.to_canonical()].into_iter().chain(ipv4);
    let port = u16::from_be_bytes([high, low]);
    Some(all.map(|ip| (ip, port).into()).collect())
}

/// Reads the UDP sockets of the calling thread's namespace from `/proc`. A socket at `::` counts for IPv4, too.
fn udp_listeners(family: u8) -> io::Result<Vec<SocketAddr>> {
    let name = if family == AF_INET { "udp" } else { "udp6" };
    let text = match fs::read_to_string(format!("/proc/thread-self/net/{name}")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && family == AF_INET6 => {
            String::new()
        }
        text => text?,
    };
    let parse = |line: &str| {
        let mut words = line.split_whitespace().skip(1);
        let (ip, port) = words.next()?.split_once(':')?;
        words.next().filter(|it| it.ends_with(":0000"))?;
        // The kernel prints each 32-bit word of the address as a native-endian number, so restore the byte order.
        let printed = hex::decode(ip).ok()?;
        let words = printed.as_chunks().0.iter();
        let bytes = Vec::from_iter(words.flat_map(|it| u32::from_be_bytes(*it).to_ne_bytes()));
        let ip = parse_ip(&bytes)?.to_canonical();
        let port = u16::from_str_radix(port, 16).ok()?;
        let ipv4 = ip.is_unspecified().then(|| IpAddr::from([0; 4]));
        let all = [ip].into_iter().chain(ipv4);
        Some(all.map(move |ip| (ip, port).into()))
    };
    Ok(text.lines().filter_map(parse).flatten().collect())
}

/// Returns the routing rules for replies to clients whose addresses lie in the container's other networks. Routes that
/// the container has added itself, such as those of a VPN, stay in effect.
fn past_other_networks(
    socket: &mut Socket,
    link: u32,
    own: &[(IpNet, IpAddr)],
) -> Result<Vec<Request>, RequestError> {
    let others = links::list(socket, InfoKind::Veth)?;
    let mut subnets = addresses::list(socket, None)?;
    subnets.retain(|(of, _)| *of != link && others.iter().any(|it| it.index == *of));
    let pairs = own
        .iter()
        .flat_map(|(own, _)| subnets.iter().map(move |(_, other)| (own, other.trunc())));
    let pairs = pairs.filter(|(own, other)| {
        own.addr().is_ipv6() == other.addr().is_ipv6()
            && !own.contains(other)
            && !other.contains(*own)
    });
    let rule = |(own, other): (&IpNet, IpNet)| Rule {
        priority: PRIORITY - 1,
        selector: Selector::Between(own.addr(), other),
        table: TABLE_BASE + link,
    };
    Ok(pairs.map(|it| rule(it).add()).collect())
}

/// Sets the nftables table that gives each UDP reply the source address to which its client sent the request. Fails if
/// the set of clients was recently too full to add a client.
///
/// Normally a rule rewrites the source address in the packet. The kernel may refuse that rule in a container with its
/// own user namespace, which can occur on any host. The table then marks the reply instead: the mark selects the route,
/// and NAT sets the address. Marked replies get their own conntrack zone, so that they never collide with the flow of
/// the requests.
fn set_udp_table(link: u32, addresses: &[(IpNet, IpAddr)]) -> Result<(), RequestError> {
    let [mut asking, mut replying, mut marking, mut translating] = [const { Vec::new() }; 4];
    let mark = TABLE_BASE + link;
    for (net, _) in addresses {
        let ip = header(net.addr());
        let own = net.addr();
        let subnet = net.trunc();
        let [client, server] = [
            "saddr . udp sport . udp dport",
            "daddr . udp dport . udp sport",
        ]
        .map(|it| format!("{ip} {it}"));
        let outside = format!("iif {link} {ip} daddr {own} {ip} saddr != {subnet}");
        asking.extend([
            format!("{outside} update @clients-{ip} {{ {client} }} accept"),
            format!("{outside} update @full {{ udp dport }}"),
            // Forget a client that now sends to another address of the container, such as the one behind
            // `docker run -p`.
            format!(
                "{ip} daddr != {own} {client} @clients-{ip} delete @clients-{ip} {{ {client} }}"
            ),
        ]);
        let reply = format!(
            "{ip} saddr != {own} {server} @clients-{ip} update @clients-{ip} {{ {server} }}"
        );
        replying.push(format!("{reply} {ip} saddr set {own}"));
        marking.push(format!("{reply} ct zone set {ZONE} meta mark set {mark}"));
        translating.push(format!("meta mark {mark} snat {ip} to {own}"));
    }
    let name = format!("networkdb-replies-{link}");
    let table = |output: &[String]| {
        Table::new(INET, &name, ASKED)
            .base_chain("filter hook prerouting priority raw", &asking)
            .base_chain("route hook output priority raw", output)
    };
    let rewriting = table(&replying);
    let with_nat = table(&marking).base_chain("nat hook postrouting priority 99", translating);
    let needs_nat = match rewriting.is_intact()? {
        true => false,
        false if with_nat.is_intact()? => true,
        false => match rewriting.set() {
            Err(error) if is_refusal(&error) => true,
            outcome => outcome.map(|()| false)?,
        },
    };
    if needs_nat {
        let rules = addresses.iter().map(|(net, _)| Rule {
            priority: PRIORITY - 2,
            selector: Selector::Mark {
                mark,
                is_v6: net.addr().is_ipv6(),
            },
            table: mark,
        });
        Socket::open()?.request_all(rules.map(|it| it.add()))?;
        with_nat.set()?;
    }
    let parse = |key: &[u8], _: &[u8]| key.first_chunk().copied().map(u16::from_be_bytes);
    match elements((&name, "full"), parse)?.first() {
        Some(port) => Err(RequestError::custom(&format!(
            "port {port}/udp has over two million clients in two minutes, and further ones get no reply"
        ))),
        None => Ok(()),
    }
}
