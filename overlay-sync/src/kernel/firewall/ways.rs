//! Tests whether the packets of a container pass this host. A *way* is one such path: from the container to the
//! outside, or from the outside to its published ports.
//!
//! The container sends a real packet with the hop limit 1. The host receives it, routes it, and counts it as expired,
//! so it never leaves the host. This tests everything up to the routing decision, whatever the fault may be. For the
//! rest of the way and for replies, this module looks up the routes, and [`OtherRules`] evaluates the firewall rules.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;
use std::{fs, io, thread};

use ipnet::IpNet;
use networkdb::NetworkId;
use rustix::io::Errno;
use socket2::{Domain, Socket as IpSocket, Type};

use super::forwarding::closing_setting;
use super::host::{is_own_bridge, outside};
pub use super::others::Dropping;
use super::others::{OtherRules, Passage};
use super::paths::without_route;
use super::ports;
use crate::kernel::KernelError;
use crate::kernel::containers::namespace::Namespace;
use crate::kernel::host::link_names::DOCKER_GATEWAY;
use crate::kernel::host::uplink::UplinkNumber;
use crate::kernel::sys::addresses::{self, Route, find_route, forwarding_query, route_query};
use crate::kernel::sys::links::{self, Link};
use crate::kernel::sys::netns::Namespaces;
use crate::kernel::sys::socket::{RequestError, Socket, kernel_error};
use crate::model::record::Protocol;

/// IP protocol of the test packet, reserved for experiments (RFC 3692). TCP and UDP come second, because a
/// transparent proxy would forward them.
const EXPERIMENT: i32 = 253;

/// Pauses before each check of the counter, in milliseconds. The packet usually arrives before the send call returns.
const PAUSES: [u64; 5] = [0, 1, 4, 15, 80];
/// The same for the packets that look like real traffic.
const LAST_PAUSES: [u64; 3] = [0, 20, 380];

/// Destination port of the packets that look like real traffic.
const WEB: u16 = 443;

/// The ways that a container needs.
#[derive(Clone, Debug, Default)]
pub struct Needs {
    /// The container needs to connect to the outside.
    pub has_way_out: bool,
    /// The engine or the agent has given the container a default route.
    pub has_gateway: bool,
    /// The ports of the host that lead from other machines to the container.
    pub ports: BTreeSet<(Protocol, u16)>,
}

/// The subnet of a bridge whose addresses an engine translates.
#[derive(Clone, Copy, Debug)]
pub struct Translated {
    /// The subnet.
    pub subnet: IpNet,
    /// A program of the engine also relays the published ports.
    pub has_proxy: bool,
}

/// A way that is blocked.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Closed {
    /// The link of the host that leads to the container. It is empty if there is none.
    pub link: String,
    /// Only the way to the container's published ports is blocked.
    pub is_incoming: bool,
    /// The cause that stops the packets.
    pub block: Block,
}

/// The cause that stops packets.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Block {
    /// The container has no default route, or its interface is in no bridge.
    Disconnected,
    /// This link of the host is down.
    Down(String),
    /// The link lacks this address, such as the gateway of the container.
    Unaddressed(IpNet),
    /// This setting turns forwarding off.
    Setting(String),
    /// The route of a packet is wrong. The fields are its destination, its source, its incoming link, and the reason.
    Route(IpAddr, IpAddr, String, String),
    /// A rule drops the packets.
    Rule(Dropping),
    /// No rule translates the source.
    Masquerade,
    /// No rule translates this port to the container.
    Port(Protocol, u16),
    /// The packet has not reached the routing decision, and no cause is known.
    Unknown,
}

/// Tests the ways of containers.
#[derive(Debug)]
pub struct Tester<'a> {
    host: Socket,
    /// For each IP version, an address that the host itself has a route to, with its link.
    targets: Vec<(IpAddr, Link)>,
    rules: Option<&'a OtherRules>,
    translated: &'a [Translated],
}

/// The connection of a container to the host.
#[derive(Debug)]
struct Way {
    /// The address of the container.
    address: IpNet,
    /// The address of the container's gateway, with the same prefix length.
    gateway: IpNet,
    /// The host's end of the container's veth pair.
    port: Link,
    /// The bridge of `port`. For an uplink, which has no bridge, this is `port` itself.
    link: Link,
    /// `link` has the address of the gateway.
    has_gateway: bool,
    /// All addresses of the container.
    addresses: Vec<IpAddr>,
}

/// Opens the namespace of a network; returns `None` if it has none.
pub fn namespace_of(dir: &Path, network: &NetworkId) -> Result<Option<Namespace>, KernelError> {
    Namespace::open_if_present(&Namespaces::new(dir).path(network))
}

impl<'a> Tester<'a> {
    /// Creates a tester. On a host without a default route, the `members` stand for the outside.
    pub fn new(
        members: &[IpAddr],
        rules: Option<&'a OtherRules>,
        translated: &'a [Translated],
    ) -> Result<Self, KernelError> {
        let open = || {
            let mut host = Socket::open()?;
            let mut targets = Vec::new();
            let outside = [false, true].map(|is_v6| outside(&mut host, is_v6));
            add_targets(
                &mut host,
                outside.iter().chain(members).copied(),
                &mut targets,
            )?;
            // If only one IP version has a route, neighbours on that link can still connect with the other version.
            // Test that too.
            if let [(_, link)] = &targets[..] {
                let own = ports::global_addresses(&mut host, link.index, None)?.into_iter();
                let neighbours =
                    own.filter_map(|net| net.hosts().skip(1).find(|it| *it != net.addr()));
                add_targets(&mut host, neighbours, &mut targets)?;
            }
            Ok(Self {
                host,
                targets,
                rules,
                translated,
            })
        };
        open().map_err(|error| kernel_error("read the routes".to_owned(), error))
    }

    /// Returns the first blocked way of a container. This function blocks.
    pub fn test(
        &mut self,
        container: &mut Namespace,
        needs: &Needs,
    ) -> Result<Option<Closed>, KernelError> {
        for (target, outer) in self.targets.clone() {
            let tested = self.test_towards(container, needs, (target, outer));
            let found = tested.map_err(|error| kernel_error("send a probe".to_owned(), error))?;
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    fn test_towards(
        &mut self,
        container: &mut Namespace,
        needs: &Needs,
        (target, outer): (IpAddr, Link),
    ) -> Result<Option<Closed>, RequestError> {
        let route = without_route(find_route(&mut container.socket, route_query(target)))?;
        let port = route.map(|it| self.port_of(container, it)).transpose()?;
        // Require a bridge only for IPv4, because not every gateway bridge has IPv6.
        let needs_bridge = needs.has_gateway && target.is_ipv4();
        let (route, port) = match route.zip(port.clone()) {
            // The route does not lead to the host: another container is the router, or the container has its own
            // tunnel.
            Some((_, None)) => return Ok(None),
            Some((route, Some(port))) if port.master != 0 || !needs_bridge => (route, port),
            Some(_) | None => {
                let is_closed = needs_bridge && !is_self_managed(container)?;
                return Ok(is_closed.then(|| Closed {
                    link: port.flatten().map(|it| it.name).unwrap_or_default(),
                    is_incoming: false,
                    block: Block::Disconnected,
                }));
            }
        };
        let Some(way) = self.way_of(container, route, port)? else {
            return Ok(None);
        };
        let mut passage = Passage {
            address: way.address,
            inner: way.link.name.clone(),
            outer: outer.name,
        };
        let is_disturbed = self
            .rules
            .is_some_and(|it| it.disturbs_test(&passage, target));
        let is_up = way.link.is_up && way.port.is_up;
        let passes = is_up && way.has_gateway && (is_disturbed || arrives(container, target)?);
        let block = match passes {
            true => self.check_routes(&way, target, &mut passage)?,
            false if is_self_managed(container)? => return Ok(None),
            false => Some(self.explain_loss(&way, target)),
        };
        let outgoing = block.or_else(|| self.check_way_out(&passage).filter(|_| needs.has_way_out));
        let is_incoming = !needs.has_way_out || outgoing.is_none();
        let block = outgoing.or_else(|| self.check_ports((&passage, &way.addresses), needs));
        Ok(block.map(|block| Closed {
            link: way.link.name,
            is_incoming,
            block,
        }))
    }

    /// Returns the other end of the interface that a route takes, if that end is in the host's namespace.
    fn port_of(
        &mut self,
        container: &mut Namespace,
        route: Route,
    ) -> Result<Option<Link>, RequestError> {
        let inner = links::get_index(&mut container.socket, route.link)?;
        let Some(inner) = inner.filter(|it| it.kind.as_deref() == Some("veth")) else {
            return Ok(None);
        };
        let port = links::get_index(&mut self.host, inner.peer)?;
        let number = links::namespace_number(&mut self.host, container.file())?;
        Ok(port
            .filter(|it| it.peer == inner.index && number.is_some() && it.peer_namespace == number))
    }

    /// Returns the container's connection to the host, or `None` unless the host is its gateway. A test packet for
    /// another gateway would leave the host.
    fn way_of(
        &mut self,
        container: &mut Namespace,
        route: Route,
        port: Link,
    ) -> Result<Option<Way>, RequestError> {
        let link = match port.master {
            0 => UplinkNumber::of_name(&port.name).map(|_| port.clone()),
            master => links::get_index(&mut self.host, master)?,
        };
        let own = addresses::list(&mut container.socket, None)?;
        let mut nets = own.iter().map(|it| it.1);
        let address = nets.find(|it| Some(it.addr()) == route.source);
        let (Some(link), Some(address), Some(gateway)) = (link, address, route.gateway) else {
            return Ok(None);
        };
        let held = addresses::list(&mut self.host, Some(link.index))?;
        let has_gateway = held.iter().any(|it| it.1.addr() == gateway);
        let is_of_docker = self.translation(address).is_some();
        let is_unaddressed = !held.iter().any(|it| address.contains(&it.1.addr()));
        let has_lost_gateway =
            is_unaddressed && (is_of_docker || link.name == DOCKER_GATEWAY || is_own(&link));
        Ok((has_gateway || has_lost_gateway).then(|| Way {
            gateway: IpNet::new_assert(gateway, address.prefix_len()),
            addresses: own.iter().map(|it| it.1.addr()).collect(),
            address,
            port,
            link,
            has_gateway,
        }))
    }

    /// Returns why a packet does not arrive.
    fn explain_loss(&mut self, way: &Way, target: IpAddr) -> Block {
        if let Some(down) = [&way.link, &way.port].into_iter().find(|it| !it.is_up) {
            return Block::Down(down.name.clone());
        }
        // A link without IPv6 cannot have an IPv6 gateway address, so its absence is not reported.
        if !way.has_gateway && (target.is_ipv4() || way.link.settings.has_ipv6) {
            return Block::Unaddressed(way.gateway);
        }
        if let Some(setting) = closing_setting(&way.link.name, target.is_ipv6(), false) {
            return Block::Setting(setting);
        }
        // Check the route for the gateway too, because the host answers ARP only if it has a route back.
        let from = way.address.addr();
        let mut routes = [target, way.gateway.addr()].into_iter();
        let wrong = routes.find_map(|to| self.route(to, from, &way.link).err());
        wrong.unwrap_or(Block::Unknown)
    }

    /// Checks the routes of replies, and stores the link that this container takes to the outside in `passage`.
    fn check_routes(
        &mut self,
        way: &Way,
        target: IpAddr,
        passage: &mut Passage,
    ) -> Result<Option<Block>, RequestError> {
        let address = way.address.addr();
        let is_v6 = target.is_ipv6();
        if let Some(setting) = closing_setting(&way.link.name, is_v6, !is_own(&way.link)) {
            return Ok(Some(Block::Setting(setting)));
        }
        if is_v6
            && !addresses::has_link_local(&addresses::list(&mut self.host, Some(way.link.index))?)
        {
            return Ok(way.link.link_local_address().map(Block::Unaddressed));
        }
        // The test packet has passed the routing, so a failed lookup here is no fault. It means that a firewall rule
        // marks the container's packets for another routing table, which this lookup does not use.
        let Ok(index) = self.route(target, address, &way.link) else {
            return Ok(None);
        };
        let Some(outer) = links::get_index(&mut self.host, index)? else {
            return Ok(None);
        };
        passage.outer.clone_from(&outer.name);
        if let Some(setting) = closing_setting(&outer.name, is_v6, false) {
            return Ok(Some(Block::Setting(setting)));
        }
        Ok(match self.route(address, target, &outer) {
            Ok(index) if index == way.link.index => None,
            Ok(_) => {
                let reason = "it leads to another interface".to_owned();
                Some(Block::Route(address, target, outer.name, reason))
            }
            Err(block) => Some(block),
        })
    }

    /// Returns the index of the link to which the host forwards a packet.
    fn route(&mut self, to: IpAddr, from: IpAddr, link: &Link) -> Result<u32, Block> {
        let found = find_route(&mut self.host, forwarding_query(to, from, link.index));
        let found = found.and_then(|it| it.ok_or_else(|| RequestError::custom("there is none")));
        let wrong =
            |error: RequestError| Block::Route(to, from, link.name.clone(), error.to_string());
        found.map(|it| it.link).map_err(wrong)
    }

    fn check_way_out(&self, passage: &Passage) -> Option<Block> {
        let rules = self.rules?;
        let is_missing =
            || self.translation(passage.address).is_some() && rules.lacks_masquerade(passage);
        let dropping = rules.closing_way_out(passage).map(Block::Rule);
        dropping.or_else(|| is_missing().then_some(Block::Masquerade))
    }

    fn check_ports(
        &self,
        way @ (passage, _): (&Passage, &[IpAddr]),
        needs: &Needs,
    ) -> Option<Block> {
        let rules = self.rules?;
        let protocols = BTreeSet::from_iter(needs.ports.iter().map(|it| it.0));
        let mut dropping = protocols
            .into_iter()
            .filter_map(|it| rules.closing_ports(passage, it));
        // Check only the first and the last port, because a range has thousands of ports, each with its own rule.
        let mut ends = needs.ports.first().into_iter().chain(needs.ports.last());
        dropping.next().map(Block::Rule).or_else(|| {
            let has_proxy = self.translation(passage.address)?.has_proxy;
            let (protocol, port) = ends.find(|it| rules.lacks_port(way, **it, has_proxy))?;
            Some(Block::Port(*protocol, *port))
        })
    }

    fn translation(&self, address: IpNet) -> Option<&Translated> {
        let mut all = self.translated.iter();
        all.find(|it| it.subnet.contains(&address.addr()))
    }
}

/// Adds the first address of each missing IP version to which the host has a route.
fn add_targets(
    host: &mut Socket,
    candidates: impl Iterator<Item = IpAddr>,
    targets: &mut Vec<(IpAddr, Link)>,
) -> Result<(), RequestError> {
    for ip in candidates {
        if targets.iter().all(|it| it.0.is_ipv6() != ip.is_ipv6())
            && let Some(index) = without_route(addresses::outgoing_link(host, ip))?
            && index != links::LOOPBACK
        {
            targets.extend(links::get_index(host, index)?.map(|it| (ip, it)));
        }
    }
    Ok(())
}

fn is_own(link: &Link) -> bool {
    is_own_bridge(link) || UplinkNumber::of_name(&link.name).is_some()
}

/// Returns true if the host's kernel does not decide about the packets of a container. That is so if the container has
/// a VPN, is a virtual machine, or has its own network stack that has taken over its addresses.
fn is_self_managed(container: &mut Namespace) -> Result<bool, RequestError> {
    let all = links::list_all(&mut container.socket)?;
    let has_tunnel = |it: &Link| it.is_wireguard() || it.kind.as_deref() == Some("tun");
    let mut own = addresses::list(&mut container.socket, None)?.into_iter();
    Ok(all.iter().any(has_tunnel)
        || !own.any(|(link, net)| link != links::LOOPBACK && net.addr().is_ipv4()))
}

/// Sends a test packet, and returns true if the host counts it. Also returns true if the container's own firewall
/// refuses the packet.
///
/// A filter that admits only the usual protocols drops the packet, although the container works. So TCP and UDP get a
/// try before the way counts as closed.
fn arrives(container: &Namespace, target: IpAddr) -> io::Result<bool> {
    let to = |port| SocketAddr::new(target, port).into();
    let open = |kind, protocol| {
        let domain = Domain::for_address(SocketAddr::new(target, 0));
        let socket = container.inside(|| IpSocket::new(domain, kind, protocol))?;
        match target {
            IpAddr::V4(_) => socket.set_ttl_v4(1)?,
            IpAddr::V6(_) => socket.set_unicast_hops_v6(1)?,
        }
        socket.set_nonblocking(true).map(|()| socket)
    };
    let before = expired(target.is_ipv6())?;
    let is_counted = |pauses: &[u64]| {
        for pause in pauses {
            thread::sleep(Duration::from_millis(*pause));
            if expired(target.is_ipv6())? != before {
                return Ok(true);
            }
        }
        io::Result::Ok(false)
    };
    let raw = open(Type::RAW, Some(EXPERIMENT.into()))?;
    if let Err(error) = raw.send_to(b"networkdb", &to(0)) {
        return Ok(Errno::from_io_error(&error) == Some(Errno::PERM));
    }
    if is_counted(&PAUSES)? {
        return Ok(true);
    }
    let [tcp, udp] = [open(Type::STREAM, None)?, open(Type::DGRAM, None)?];
    // Only the counter decides. The connection is never established.
    drop((tcp.connect(&to(WEB)), udp.send_to(b"networkdb", &to(WEB))));
    is_counted(&LAST_PAUSES)
}

/// Returns the host's counter of packets with a wrong header, among them the expired ones. Same as `nstat -az IpInHdrErrors`.
///
/// The counter is used instead of the kernel's ICMP message, because rate limits and filters can drop that message.
fn expired(is_v6: bool) -> io::Result<u64> {
    let (file, start, position) = match is_v6 {
        false => ("snmp", "Ip:", 4),
        true => ("snmp6", "Ip6InHdrErrors", 1),
    };
    let text = fs::read_to_string(format!("/proc/thread-self/net/{file}"))?;
    let mut lines = text.lines().filter(|it| it.starts_with(start));
    let count = lines.find_map(|it| it.split_whitespace().nth(position)?.parse().ok());
    count.ok_or_else(|| io::Error::other(format!("/proc/net/{file} lacks a counter")))
}
