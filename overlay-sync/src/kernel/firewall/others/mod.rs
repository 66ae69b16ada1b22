//! Reads the filter rules of other programs, and finds those that drop our packets.
//!
//! A packet must pass every table, so none of our rules can overrule another table. Only the operator can fix such a
//! table.
//!
//! The module sends nothing. It builds *sample packets* like those that this host needs, and follows each through the
//! rules. A chain that drops one is an *obstacle*. The *owner* or *front end* of a table is the program with which the
//! operator changes it, such as ufw. An *uplink* is the veth pair between this host and the namespace of a network with
//! published ports.

mod iptables;
mod nftables;
mod passage;
mod ruleset;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use rustix::io::Errno;

pub use self::passage::Dropping;
pub(super) use self::passage::Passage;
pub use self::ruleset::Hook;
use self::ruleset::{Chains, Packet, Value};
use super::host::{OUTSIDE, OwnLink, outside, own_links};
use super::iptables::Iptables;
use crate::kernel::KernelError;
use crate::kernel::host::uplink::{UPLINK_RANGES, UplinkNumber};
use crate::kernel::nft::generation::Changes;
use crate::kernel::nft::sets::Set;
use crate::kernel::nft::{self, generation};
use crate::kernel::sys::socket::{RequestError, Socket, kernel_error};
use crate::kernel::sys::{addresses, links};
use crate::model::record::Protocol;

/// Destination port of the sample connection that represents the outgoing connections of containers.
const WEB: u16 = 443;

/// A table: its owner, its IP version (`Some(true)` for IPv6, `Some(false)` for IPv4, `None` for both), and its chains.
type Searched<'a> = (&'a Owner, Option<bool>, Cow<'a, Chains>);

/// The filter rules of the other programs on this host.
#[derive(Debug, Default)]
pub struct OtherRules {
    tables: Vec<(Owner, Option<bool>, Chains)>,
    /// The output of `-S` of each iptables variant, by program name.
    listings: BTreeMap<&'static str, String>,
    /// Our links that forward packets.
    links: Vec<OwnLink>,
    /// The tables of iptables other than `filter`, each with its name.
    further: Vec<(&'static str, Iptables, Chains)>,
    /// The port of VXLAN, if our rules exclude it from connection tracking.
    untracked: Option<u16>,
    /// Two values: a socket that receives the changes of rules since they were read, and the sets whose elements were
    /// read together with the rules. `None` if the socket could not be opened.
    changes: Option<(Changes, BTreeSet<Set>)>,
}

/// The program that an operator uses to change a table.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub enum Owner {
    /// Uncomplicated Firewall.
    Ufw,
    /// firewalld.
    Firewalld,
    /// A program such as `iptables` or `ip6tables-legacy`.
    Iptables(&'static str),
    /// `nft`, with the family and the name of the table.
    Nftables(String, String),
}

/// Packets that this host needs.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub enum Traffic {
    /// Packets between this host and others, to a port.
    Port(Protocol, u16),
    /// Connections of containers to the outside and to their published ports, through a link of this host.
    Link(String),
    /// Connections to the ports of services, which this host translates to addresses of a subnet.
    Translated(IpNet),
}

/// A chain of another program that drops packets of ours.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub struct Obstacle {
    /// The program that has made the chain.
    pub owner: Owner,
    /// Direction of the packets.
    pub hook: Hook,
    /// Name of the chain.
    pub chain: String,
    /// Position of the rule that drops, from 1. `None` for the policy of the chain.
    pub rule: Option<usize>,
    /// The packets.
    pub traffic: Traffic,
    /// False if an earlier rule, which this module does not understand, may accept the packets.
    pub is_certain: bool,
}

/// Returns a number that changes with each change of a rule, or `None` if the kernel has rules whose changes it does not count.
#[must_use]
pub fn generation() -> Option<u32> {
    let generation = generation::generation(&mut Socket::open_netfilter().ok()?);
    generation.filter(|_| !Iptables::has_legacy_tables())
}

/// Returns true if the kernel shows the rules of nftables to this process, which needs `CAP_NET_ADMIN` for that.
#[must_use]
pub fn may_read_rules() -> bool {
    Socket::open_netfilter().is_ok_and(|mut it| generation::generation(&mut it).is_some())
}

impl OtherRules {
    /// Reads the rules. This function runs external programs and blocks.
    pub fn read() -> Result<Self, KernelError> {
        let read = || {
            let changes = Changes::open().ok();
            let mut all = Self {
                links: own_links(&mut Socket::open()?)?,
                ..Self::default()
            };
            let mut objects = nft::list_all()?;
            all.changes = changes.zip(Some(nftables::read_sets(&mut objects)?));
            let mut tables = nftables::parse(&objects);
            let mut chains = objects.iter().filter_map(|it| it["chain"]["name"].as_str());
            all.untracked =
                chains.find_map(|it| it.strip_prefix("tunnels-prerouting-")?.parse().ok());
            for program in Iptables::in_use()? {
                let listing = program.list()?;
                let chains = iptables::parse(&listing);
                all.listings.insert(program.name, listing);
                let family = if program.is_v6 { "ip6" } else { "ip" };
                let same = tables.get_mut(&(family.to_owned(), "filter".to_owned()));
                if let Some(same) = same.filter(|_| !program.is_legacy) {
                    same.0.retain(|name, _| !chains.0.contains_key(name));
                }
                all.add(Owner::Iptables(program.name), Some(program.is_v6), chains);
                for (table, listing) in program.list_further()? {
                    let mut chains = iptables::parse(&listing);
                    chains
                        .0
                        .values_mut()
                        .for_each(|it| it.is_nat = table == "nat");
                    // Prefer the listing of iptables to that of `nft`, because it shows the addresses to which the
                    // rules translate.
                    if table == "nat" && !program.is_legacy && !chains.0.is_empty() {
                        tables.remove(&(family.to_owned(), table.to_owned()));
                    }
                    all.further.push((table, program.clone(), chains));
                }
            }
            all.add_tables(tables);
            Ok(all)
        };
        read().map_err(|error| kernel_error("read the rules of the firewall".to_owned(), error))
    }

    /// Returns true if no rule has changed since the last call, or since the rules were read. The addresses in sets may
    /// have changed.
    #[must_use]
    pub fn is_current(&self) -> bool {
        let changes = self
            .changes
            .as_ref()
            .filter(|_| !Iptables::has_legacy_tables());
        changes.is_some_and(|(changes, read)| changes.only_of_sets(|it| !read.contains(it)))
    }

    /// Returns the rule of an obstacle as iptables prints it.
    #[must_use]
    pub fn iptables_rule(&self, obstacle: &Obstacle) -> Option<&str> {
        let Owner::Iptables(program) = obstacle.owner else {
            return None;
        };
        let lines = self.listings.get(program)?.lines();
        let start = format!("-A {} ", obstacle.chain);
        lines
            .filter(|it| it.starts_with(&start))
            .nth(obstacle.rule? - 1)
    }

    fn add_tables(&mut self, tables: BTreeMap<nftables::TableId, Chains>) {
        for ((family, name), chains) in tables {
            let is_v6 = (family != "inet").then(|| family == "ip6");
            if !name.starts_with(super::TABLE_PREFIX) {
                self.add(Owner::Nftables(family, name), is_v6, chains);
            }
        }
    }

    fn add(&mut self, owner: Owner, is_v6: Option<bool>, chains: Chains) {
        if chains.0.values().any(|chain| chain.hook.is_some()) {
            self.tables.push((owner, is_v6, chains));
        }
    }

    /// Finds the chains that drop packets to `ports` between this host, which has the address `local`, and `peers`.
    ///
    /// Without peers, finds the chains that drop the packets of any host. Also finds the chains that forward nothing
    /// for our links.
    pub fn obstacles(
        &self,
        local: IpAddr,
        peers: &[IpAddr],
        ports: &[(Protocol, u16)],
    ) -> Result<BTreeSet<Obstacle>, KernelError> {
        if self.tables.is_empty() {
            return Ok(BTreeSet::new());
        }
        let packets = Routes::open().map(|mut routes| {
            let mut packets = routes.between_hosts(local, peers, ports);
            for (_, packet) in &mut packets {
                if packet.protocol == Protocol::Udp && packet.port == self.untracked {
                    packet.state = &["untracked"];
                }
            }
            packets.extend(
                self.links
                    .iter()
                    .flat_map(|link| routes.through(link, local)),
            );
            packets.extend(self.links.iter().flat_map(|link| routes.translated(link)));
            packets
        });
        let packets = packets.map_err(|error| kernel_error("read the routes".to_owned(), error))?;
        let searched = self.with_addresses(packets.iter().map(|it| &it.1));
        let found = packets.iter();
        Ok(found
            .flat_map(|(traffic, packet)| Self::judge(&searched, traffic, packet))
            .collect())
    }

    /// Returns the tables with their address sets filled in. For each set, the kernel is asked only about the addresses
    /// of `packets`.
    fn with_addresses<'a>(&self, packets: impl Iterator<Item = &'a Packet>) -> Vec<Searched<'_>> {
        let addresses = packets.flat_map(|it| [it.source, it.destination]).flatten();
        let addresses = BTreeSet::from_iter(addresses.chain(OUTSIDE));
        let mut known = BTreeMap::new();
        let mut search = |set: &Set| {
            let found = known
                .entry(set.clone())
                .or_insert_with(|| search(set, &addresses));
            found.clone()
        };
        let tables = self.tables.iter();
        tables
            .map(|(owner, is_v6, chains)| (owner, *is_v6, chains.with_elements(&mut search)))
            .collect()
    }

    fn judge(tables: &[Searched<'_>], traffic: &Traffic, packet: &Packet) -> Vec<Obstacle> {
        let mut found = Vec::new();
        let tables = tables.iter();
        for (owner, _, chains) in tables.filter(|(_, is_v6, _)| *is_v6 != Some(!packet.is_v6)) {
            let is_translated = matches!(traffic, Traffic::Translated(_));
            // For a packet of a service, also test a copy with an ordinary address in place of the translated one. A
            // rule that drops the copy too is the operator's decision about the service, so it is not reported.
            let intended = is_translated.then(|| chains.droppers(&packet.at_ordinary_address()));
            for (dropper, is_certain) in chains.droppers(packet) {
                let is_intended = intended.iter().flatten().any(|(it, _)| *it == dropper);
                // Of the rules that drop forwarded packets, report only a firewall's default. A more specific rule is
                // the operator's decision about the containers.
                let is_default = dropper.is_default_of_firewall();
                if !is_intended && (packet.hook != Hook::Forward || is_default || is_translated) {
                    found.push(Obstacle {
                        owner: owner.of_chain(chains, &dropper.chain, dropper.rule.is_none()),
                        hook: packet.hook,
                        chain: dropper.chain,
                        rule: dropper.rule,
                        traffic: traffic.clone(),
                        is_certain,
                    });
                }
            }
        }
        found
    }
}

/// Returns the values of a set, as far as they concern some addresses.
fn search(set: &Set, addresses: &BTreeSet<IpAddr>) -> Vec<Value> {
    let Ok(mut socket) = Socket::open_netfilter() else {
        return vec![Value::Unknown];
    };
    let mut answers = Vec::new();
    for ip in addresses {
        match set.contains(&mut socket, *ip) {
            Ok(is_element) => answers.push((*ip, is_element)),
            // Skip an address of the other IP version, for which the kernel returns these errors.
            Err(error) if error.is(Errno::INVAL) || error.is(Errno::RANGE) => {}
            Err(_) => return vec![Value::Unknown],
        }
    }
    let rest = if answers.is_empty() {
        Value::Unknown
    } else {
        Value::OtherAddresses
    };
    let found = answers.into_iter().filter(|(_, is_element)| *is_element);
    found
        .map(|(ip, _)| Value::Addresses(ip, ip))
        .chain([rest])
        .collect()
}

impl Owner {
    /// Returns the front end that has written a rule or a policy in a table of this program.
    fn of_chain(&self, chains: &Chains, chain: &str, is_policy: bool) -> Self {
        let has = |name: &str| chains.0.contains_key(name);
        let has_ufw = has("ufw-user-input") || has("ufw6-user-input");
        match self {
            Self::Nftables(_, table) if table == "firewalld" => Self::Firewalld,
            Self::Iptables(_) if has("INPUT_ZONES") && !chain.starts_with("DOCKER") => {
                Self::Firewalld
            }
            Self::Iptables(_) if has_ufw && (is_policy || chain.starts_with("ufw")) => Self::Ufw,
            Self::Ufw | Self::Firewalld | Self::Iptables(_) | Self::Nftables(..) => self.clone(),
        }
    }
}

/// Builds packets with the links that they take on this host.
#[derive(Debug)]
struct Routes {
    socket: Socket,
    addresses: Vec<(u32, IpNet)>,
}

impl Routes {
    fn open() -> Result<Self, RequestError> {
        let mut socket = Socket::open()?;
        let addresses = addresses::list(&mut socket, None)?;
        Ok(Self { socket, addresses })
    }

    fn name(&mut self, index: u32) -> Option<String> {
        Some(links::get_index(&mut self.socket, index).ok()??.name)
    }

    fn link_with(&mut self, ip: IpAddr) -> Option<String> {
        let (index, _) = self.addresses.iter().find(|(_, net)| net.addr() == ip)?;
        self.name(*index)
    }

    /// Returns the link that leads to an address; `None` without a route, which the kernel reports as an error.
    fn link_to(&mut self, ip: IpAddr) -> Option<String> {
        let index = addresses::outgoing_link(&mut self.socket, ip).ok()??;
        self.name(index)
    }

    fn outer_link(&mut self, is_v6: bool) -> Option<String> {
        let outside = outside(&mut self.socket, is_v6);
        self.link_to(outside)
    }

    fn between_hosts(
        &mut self,
        local: IpAddr,
        peers: &[IpAddr],
        ports: &[(Protocol, u16)],
    ) -> Vec<(Traffic, Packet)> {
        // `own` is the link with the address `local`. Behind a NAT, no link has that address.
        let own = self.link_with(local);
        let mut paths: Vec<_> = peers
            .iter()
            .map(|ip| (Some(*ip), self.link_to(*ip)))
            .collect();
        if paths.is_empty() {
            let link = own.clone();
            paths.push((None, link.or_else(|| self.outer_link(local.is_ipv6()))));
        }
        let mut packets = Vec::new();
        for (peer, link) in paths {
            let is_v6 = peer.unwrap_or(local).is_ipv6();
            let here = Some(local).filter(|ip| own.is_some() && ip.is_ipv6() == is_v6);
            for (protocol, port) in ports {
                let incoming = Packet {
                    hook: Hook::Input,
                    is_v6,
                    source: peer,
                    destination: here,
                    subnet: None,
                    protocol: *protocol,
                    port: Some(*port),
                    from_link: link.clone(),
                    to_link: None,
                    state: &["new"],
                };
                let outgoing = Packet {
                    hook: Hook::Output,
                    port: incoming.port,
                    ..incoming.reversed(&["new"])
                };
                let traffic = Traffic::Port(*protocol, *port);
                packets.extend([(traffic.clone(), incoming), (traffic, outgoing)]);
            }
        }
        packets
    }

    /// Returns the packets between the services behind an uplink and their clients on this host and outside.
    fn translated(&mut self, link: &OwnLink) -> Vec<(Traffic, Packet)> {
        let mut packets = Vec::new();
        let name = Some(link.name.clone());
        let Some(uplink) = UplinkNumber::of_name(&link.name) else {
            return packets;
        };
        for is_v6 in link.subnets.iter().map(|net| net.addr().is_ipv6()) {
            let range = UPLINK_RANGES[usize::from(is_v6)].parse().expect("a subnet");
            let forwarded = Packet {
                hook: Hook::Forward,
                is_v6,
                source: None,
                destination: Some(uplink.inner(is_v6)),
                subnet: None,
                protocol: Protocol::Tcp,
                port: None,
                from_link: self.outer_link(is_v6),
                to_link: name.clone(),
                state: &["new", "dnat"],
            };
            let reply = forwarded.reversed(&["established", "dnat"]);
            // For the host's own packets, the filter sees the output link of the untranslated address, which is `lo`.
            let own = Packet {
                hook: Hook::Output,
                to_link: Some("lo".to_owned()),
                ..forwarded.clone()
            };
            let own_reply = Packet {
                hook: Hook::Input,
                ..reply.clone()
            };
            let all = [forwarded, reply, own, own_reply];
            packets.extend(all.map(|packet| (Traffic::Translated(range), packet)));
        }
        packets
    }

    fn through(&mut self, link: &OwnLink, local: IpAddr) -> Vec<(Traffic, Packet)> {
        let mut packets = Vec::new();
        for net in link.subnets.iter().filter(|_| !link.is_internal) {
            let is_v6 = net.addr().is_ipv6();
            let to_link = self.outer_link(is_v6);
            let to_link =
                to_link.or_else(|| self.link_with(local).filter(|_| local.is_ipv6() == is_v6));
            if is_v6 && to_link.is_none() {
                continue;
            }
            let outgoing = Packet {
                hook: Hook::Forward,
                is_v6,
                source: net.hosts().find(|ip| *ip > net.addr()),
                destination: None,
                subnet: None,
                protocol: Protocol::Tcp,
                port: Some(WEB),
                from_link: Some(link.name.clone()),
                to_link,
                state: &["new"],
            };
            if link.has_ports {
                let incoming = outgoing.reversed(&["new", "dnat"]);
                packets.extend([incoming.reversed(&["established", "dnat"]), incoming]);
            }
            if link.has_outbound_path {
                packets.extend([outgoing.reversed(&["established", "snat"]), outgoing]);
            }
        }
        let traffic = Traffic::Link(link.name.clone());
        packets
            .into_iter()
            .map(|it| (traffic.clone(), it))
            .collect()
    }
}

impl Packet {
    /// Returns this packet of a service with its translated address replaced by an ordinary one that no rule treats
    /// specially.
    fn at_ordinary_address(&self) -> Self {
        let replace = |ip: Option<IpAddr>| {
            let is_translated = ip.and_then(UplinkNumber::of_inner).is_some();
            is_translated
                .then(|| OUTSIDE[usize::from(self.is_v6)])
                .or(ip)
        };
        Self {
            source: replace(self.source),
            destination: replace(self.destination),
            ..self.clone()
        }
    }

    /// Returns a packet in the other direction, to any port.
    fn reversed(&self, state: &'static [&'static str]) -> Self {
        Self {
            source: self.destination,
            destination: self.source,
            port: None,
            from_link: self.to_link.clone(),
            to_link: self.from_link.clone(),
            state,
            ..*self
        }
    }
}
