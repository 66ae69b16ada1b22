//! The table `inet networkdb-ingress`, which forwards the published ports of services into the namespaces of their networks.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;

use super::{flows, forwarding, host};
use crate::kernel::host::ports::ForwardedPort;
use crate::kernel::host::uplink::{UPLINK_PREFIX, UPLINK_RANGES, UplinkNumber};
use crate::kernel::nft;
use crate::kernel::nft::netlink::{INET, held_elements};
use crate::kernel::nft::table::{Table, element_changes, set_for};
use crate::kernel::sys::links::parse_ip;
use crate::kernel::sys::settings;
use crate::kernel::sys::socket::RequestError;
use crate::record::Protocol;
use crate::service::Published;

const TABLE: &str = "networkdb-ingress";

const MAPS: &str = "map ports4 { type inet_proto . inet_service : ipv4_addr; }
map ports6 { type inet_proto . inet_service : ipv6_addr; }";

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
        let known = held_ports()?;
        let mut wanted = known.clone();
        wanted.retain(|_, to| Some(*to) != renewed);
        wanted.extend(ports);
        let [changes, all] = [&known, &Ports::new()].map(|held| script(held, &wanted));
        let is_new = self.table().update(&changes, &all)?;
        if is_new || known != wanted {
            follow(&known, &wanted)?;
        }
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
        let known = held_ports()?;
        let mut wanted = known.clone();
        wanted.retain(|port, to| *to != link || !is_withdrawn(port));
        if known != wanted {
            nft::apply(None, &script(&known, &wanted))?;
            follow(&known, &wanted)?;
        }
        Ok(wanted.values().filter(|to| **to == link).count())
    }

    /// Removes what a link has needed besides its ports.
    pub(in crate::kernel) fn link_removed() -> Result<(), RequestError> {
        host::reconcile()
    }

    /// Removes the table after the last link.
    pub(in crate::kernel) fn remove() -> Result<(), RequestError> {
        nft::remove(None, INET, &[TABLE])?;
        flows::follow(&[], &UPLINK_RANGES.map(|it| it.parse().expect("a subnet")))?;
        host::reconcile()
    }

    /// Reads the ports that are forwarded. There are none if the rules differ.
    pub(in crate::kernel) fn read_ports(&self) -> Result<Ports, RequestError> {
        match self.table().is_intact()? {
            true => held_ports(),
            false => Ok(Ports::new()),
        }
    }

    /// Returns the table.
    ///
    /// Packets with a local source address, and packets from the namespace that return to it, get the address of the
    /// link. Otherwise the replies would bypass the host. Containers cannot open connections to the host or beyond it,
    /// except to published ports. Neighbour discovery on the link is allowed, because IPv6 uses packets for it.
    fn table(&self) -> Table {
        let mut table = Table::new(INET, TABLE, MAPS);
        for (port, hook) in self
            .tunnel_port
            .iter()
            .flat_map(|port| [(port, "prerouting"), (port, "output")])
        {
            // After a downgrade, release 9e4c7d8 looks for these names.
            let (name, rule) = (
                format!("tunnels-{hook}-{port}"),
                format!("udp dport {port} notrack"),
            );
            table = table.chain(&name, &format!("filter hook {hook} priority raw"), [rule]);
        }
        let choose = [
            "meta nfproto ipv4 fib daddr type local dnat ip to meta l4proto . th dport map @ports4",
            "meta nfproto ipv6 ip6 daddr != ::1 fib daddr type local dnat ip6 to meta l4proto . th dport map @ports6",
        ];
        let sources = [
            format!("oifname \"{UPLINK_PREFIX}*\" fib saddr type local masquerade"),
            format!("oifname \"{UPLINK_PREFIX}*\" iifname \"{UPLINK_PREFIX}*\" masquerade"),
        ];
        let begin = [
            "ct state established,related accept",
            "ct status dnat accept",
            "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
            "drop",
        ];
        let (all, inner) = (
            ["jump choose"],
            [format!("iifname \"{UPLINK_PREFIX}*\" jump begin")],
        );
        table
            .chain("choose", "", choose)
            .chain("prerouting", "nat hook prerouting priority dstnat", all)
            .chain("output", "nat hook output priority -100", all)
            .chain(
                "postrouting",
                "nat hook postrouting priority srcnat",
                sources,
            )
            .chain("begin", "", begin)
            .chain("input", "filter hook input priority filter", &inner)
            .chain("forward", "filter hook forward priority filter", &inner)
    }
}

/// Reads the ports in the maps. Each part of a key takes four bytes.
fn held_ports() -> Result<Ports, RequestError> {
    held_elements(TABLE, "ports", |key, to| {
        let ([protocol, _, _, _, high, low], to) = (*key.first_chunk()?, parse_ip(to)?);
        let port = Published {
            is_v6: to.is_ipv6(),
            protocol: Protocol::from_number(protocol)?,
            port: u16::from_be_bytes([high, low]),
        };
        Some((port, UplinkNumber::of_inner(to)?))
    })
}

/// Returns commands that turn the `known` ports into the `wanted` ones.
fn script(known: &Ports, wanted: &Ports) -> String {
    element_changes(TABLE, known, wanted, |port, link| {
        let to = link.inner(port.is_v6);
        let key = format!("{} . {}", port.protocol.name(), port.port);
        [set_for("ports", to), key, to.to_string()]
    })
}

/// Makes the tracked flows through the links of these ports follow the `wanted` ones.
fn follow(known: &Ports, wanted: &Ports) -> Result<(), RequestError> {
    // A new table lacks the ports of networks that have not been synced yet. Their flows stay.
    let links: BTreeSet<_> = known.values().chain(wanted.values()).collect();
    let ports = wanted.iter().map(|(port, to)| ForwardedPort {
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
