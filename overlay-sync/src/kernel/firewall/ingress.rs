//! The table `inet networkdb-ingress`, which forwards the published ports of services into the namespaces of their networks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use ipnet::IpNet;

use super::{flows, forwarding, host};
use crate::kernel::host::ports::ForwardedPort;
use crate::kernel::host::uplink::{UPLINK_PREFIX, UPLINK_RANGES, UplinkNumber};
use crate::kernel::nft;
use crate::kernel::sys::settings;
use crate::kernel::sys::socket::RequestError;
use crate::service::Published;

const TABLE: &str = "networkdb-ingress";

/// Number of rules in each chain.
const RULES: [(&str, usize); 7] = [
    ("choose", 2),
    ("prerouting", 1),
    ("output", 1),
    ("postrouting", 2),
    ("begin", 4),
    ("input", 1),
    ("forward", 1),
];

/// Published ports, with the links that they lead to.
type Ports = BTreeMap<Published, UplinkNumber>;

/// Settings of the table.
#[derive(Debug, Default)]
pub(in crate::kernel) struct Ingress {
    /// UDP port of the tunnels. The rules exclude its packets from connection tracking, which would otherwise follow
    /// every packet of the host and fill its table.
    pub(in crate::kernel) tunnel_port: Option<u16>,
}

impl Ingress {
    /// Adds the ports that the table lacks, in one transaction. Their links must exist. Other ports that lead to the link
    /// `renewed` are those of its predecessor, and are removed.
    pub(in crate::kernel) fn publish(
        &self,
        ports: &Ports,
        renewed: Option<UplinkNumber>,
    ) -> Result<(), RequestError> {
        let known = self.read_ports()?;
        let is_new = known.is_none();
        let definition = is_new.then(|| self.table_definition());
        let known = known.unwrap_or_default();
        let mut wanted = known.clone();
        wanted.retain(|_, to| Some(*to) != renewed);
        wanted.extend(ports);
        change(definition.unwrap_or_default(), &known, &wanted)?;
        match is_new || renewed.is_some() {
            true => host::reconcile(),
            false => host::reconcile_forwarding(),
        }
    }

    /// Stops forwarding some ports of a link. Returns the number of those that it keeps.
    pub(in crate::kernel) fn withdraw(
        &self,
        link: UplinkNumber,
        is_withdrawn: impl Fn(&Published) -> bool,
    ) -> Result<usize, RequestError> {
        let known = self.read_ports()?.unwrap_or_default();
        let mut wanted = known.clone();
        wanted.retain(|port, to| *to != link || !is_withdrawn(port));
        change(String::new(), &known, &wanted)?;
        Ok(wanted.values().filter(|to| **to == link).count())
    }

    /// Removes what a link has needed besides its ports.
    pub(in crate::kernel) fn link_removed() -> Result<(), RequestError> {
        host::reconcile()
    }

    /// Removes the table after the last link.
    pub(in crate::kernel) fn remove() -> Result<(), RequestError> {
        nft::remove(None, &[TABLE])?;
        flows::follow(&[], &UPLINK_RANGES.map(|it| it.parse().expect("a subnet")))?;
        host::reconcile()
    }

    /// Returns the chains that exclude tunnels from connection tracking, with their hook and port. The name contains
    /// the port, so a changed port creates the table again.
    fn untracked_chains(&self) -> impl Iterator<Item = (String, &'static str, u16)> {
        let hooks = ["prerouting", "output"].into_iter();
        hooks.filter_map(|hook| {
            let port = self.tunnel_port?;
            Some((format!("tunnels-{hook}-{port}"), hook, port))
        })
    }

    /// Reads the published ports from the table; returns `None` if the table is missing or incomplete.
    pub(in crate::kernel) fn read_ports(&self) -> Result<Option<Ports>, RequestError> {
        let Some(objects) = nft::list(None, TABLE)? else {
            return Ok(None);
        };
        let maps = objects.iter().filter_map(|object| object.get("map"));
        let ports = maps.clone().flat_map(nft::elements).filter_map(|element| {
            let (protocol, port) = nft::parse_port(&element[0])?;
            let to = element[1].as_str()?.parse().ok()?;
            let link = UplinkNumber::of_inner(to)?;
            let is_v6 = to.is_ipv6();
            let port = Published {
                is_v6,
                protocol,
                port,
            };
            Some((port, link))
        });
        let mut untracked = self.untracked_chains();
        // Release 86a5d80 has sets in their place.
        let is_intact = maps.count() == 2
            && nft::has_rules(&objects, &RULES)
            && untracked.all(|(chain, ..)| nft::has_rules(&objects, &[(&chain, 1)]));
        Ok(is_intact.then(|| ports.collect()))
    }

    /// Returns commands that create the table again.
    ///
    /// Packets with a local source address, and packets from the namespace that return to it, get the address of the
    /// link. Otherwise the replies would bypass the host. Containers cannot open connections to the host or beyond it,
    /// except to published ports. Neighbour discovery on the link is allowed, because IPv6 uses packets for it.
    fn table_definition(&self) -> String {
        let untracked: String = self
            .untracked_chains()
            .map(|(chain, hook, port)| {
                format!(
                    "
  chain {chain} {{ type filter hook {hook} priority raw; policy accept; udp dport {port} notrack; }}"
                )
            })
            .collect();
        format!(
            "table inet {TABLE}\ndelete table inet {TABLE}\ntable inet {TABLE} {{
  map ports4 {{ type inet_proto . inet_service : ipv4_addr; }}
  map ports6 {{ type inet_proto . inet_service : ipv6_addr; }}{untracked}
  chain choose {{
    meta nfproto ipv4 fib daddr type local dnat ip to meta l4proto . th dport map @ports4
    meta nfproto ipv6 ip6 daddr != ::1 fib daddr type local dnat ip6 to meta l4proto . th dport map @ports6
  }}
  chain prerouting {{ type nat hook prerouting priority dstnat; policy accept; jump choose; }}
  chain output {{ type nat hook output priority -100; policy accept; jump choose; }}
  chain postrouting {{
    type nat hook postrouting priority srcnat; policy accept;
    oifname \"{UPLINK_PREFIX}*\" fib saddr type local masquerade
    oifname \"{UPLINK_PREFIX}*\" iifname \"{UPLINK_PREFIX}*\" masquerade
  }}
  chain begin {{
    ct state established,related accept
    ct status dnat accept
    icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
    drop
  }}
  chain input {{ type filter hook input priority filter; policy accept; iifname \"{UPLINK_PREFIX}*\" jump begin; }}
  chain forward {{ type filter hook forward priority filter; policy accept; iifname \"{UPLINK_PREFIX}*\" jump begin; }}
}}\n"
        )
    }
}

/// Runs a script, and turns the `known` ports into the `wanted` ones in the same transaction.
fn change(mut script: String, known: &Ports, wanted: &Ports) -> Result<(), RequestError> {
    for (verb, from, other) in [("delete", known, wanted), ("add", wanted, known)] {
        for (port, to) in from.iter().filter(|(port, to)| other.get(port) != Some(to)) {
            let version = if port.is_v6 { 6 } else { 4 };
            let mut element = format!("{} . {}", port.protocol.name(), port.port);
            if verb == "add" {
                element = format!("{element} : {}", to.inner(port.is_v6));
            }
            writeln!(
                script,
                "{verb} element inet {TABLE} ports{version} {{ {element} }}"
            )
            .expect("writing to a string cannot fail");
        }
    }
    if script.is_empty() {
        return Ok(());
    }
    nft::apply(None, &script)?;
    // A table that is created again lacks the ports of networks that have not been synced yet. Their flows stay.
    let links: BTreeSet<_> = known.values().chain(wanted.values()).copied().collect();
    follow(wanted, links)
}

/// Makes the tracked flows through some links follow these ports, which are all that those have.
fn follow(
    ports: &Ports,
    links: impl IntoIterator<Item = UplinkNumber>,
) -> Result<(), RequestError> {
    let ports = ports.iter().map(|(port, to)| ForwardedPort {
        protocol: port.protocol,
        host_ip: None,
        host_port: port.port,
        to: (to.inner(port.is_v6), port.port).into(),
    });
    let targets = links.into_iter();
    let targets = targets.flat_map(|link| [false, true].map(|it| IpNet::from(link.inner(it))));
    flows::follow(&ports.collect::<Vec<_>>(), &targets.collect::<Vec<_>>())
}

/// Returns the setting that lets packets of the host to its own 127.0.0.1 use a link.
pub(in crate::kernel) fn localnet(link: &str) -> String {
    format!("ipv4/conf/{link}/route_localnet")
}

/// Returns false if an uplink exists and a setting of the host that it needs has another value.
pub(in crate::kernel) fn are_host_settings_right(link: &str) -> bool {
    let is_off = || forwarding::is_off(false) && settings::is_restorable("ipv4/ip_forward", "1");
    let key = localnet(link);
    !settings::exists(&key) || !(settings::is_restorable(&key, "1") || is_off())
}
