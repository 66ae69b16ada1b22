//! Source addresses of connections to targets, independent of the target selector.
//!
//! A target replies to the source address of a connection. If that were the client's address, the reply would bypass
//! the balancer and reach the client from an unknown address. Connections to targets therefore come from an address of
//! the balancer. Each host has its own balancer address in every subnet.
//!
//! The table also has the rules of [`retries`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

use super::retries::{self, Spares};
use crate::kernel::firewall::can_rewrite_headers;
use crate::kernel::host::uplink::{NAMESPACE_END, UplinkNumber};
use crate::kernel::nft;
use crate::kernel::nft::generation::ReadAt;
use crate::kernel::nft::table::{Table, element_changes, set_for};
use crate::kernel::sys::socket::RequestError;
use crate::service::Frontend;
use crate::service::plan::ServiceOp;

/// Name of the table.
pub(super) const TABLE: &str = "networkdb-sources";

const SETS: &str = "map sources4 { type ipv4_addr : ipv4_addr; flags interval; }
map sources6 { type ipv6_addr : ipv6_addr; flags interval; }
set frontends4 { type ipv4_addr; }
set frontends6 { type ipv6_addr; }
set guarded4 { type ipv4_addr; }
set guarded6 { type ipv6_addr; }";

/// Contents of the table.
#[derive(Clone, Debug, Default)]
pub(super) struct SourceNat {
    /// True if the table in the kernel has the expected fixed rules.
    is_intact: bool,
    pub(super) read_at: ReadAt,
    /// Address of the balancer in each subnet.
    pub(super) sources: BTreeMap<IpNet, IpAddr>,
    /// Original destinations of connections to targets.
    frontends: BTreeSet<IpAddr>,
    /// The *guarded* addresses of the uplink, which accept only connections that the host has translated. An address is
    /// added only after the host has the rule that marks such connections.
    guarded: BTreeSet<IpAddr>,
    pub(super) spares: Spares,
}

impl SourceNat {
    /// Reads the table of a namespace.
    pub(super) fn read(namespace: &File) -> Result<Self, RequestError> {
        let mut nat = Self {
            read_at: ReadAt::now(namespace)?,
            is_intact: nft::inside(Some(namespace), || table().is_intact())?,
            ..Self::default()
        };
        for object in nft::list(Some(namespace), TABLE)?.unwrap_or_default() {
            if let Some(map) = object.get("map") {
                nat.sources
                    .extend(nft::elements(map).filter_map(parse_source));
                nat.spares.read(map);
            }
            if let Some(set) = object.get("set") {
                let ips = nft::elements(set).filter_map(|one| one.as_str()?.parse().ok());
                let ips: Vec<IpAddr> = ips.collect();
                let name = set["name"].as_str();
                match name.is_some_and(|it| it.starts_with("guarded")) {
                    true => nat.guarded.extend(ips),
                    false => nat.frontends.extend(ips),
                }
            }
        }
        Ok(nat)
    }

    /// Returns true if the table translates the source address of connections to the frontend address `ip`.
    pub(super) fn translates(&self, ip: IpAddr) -> bool {
        self.is_intact && self.frontends.contains(&ip)
    }

    /// Returns true if the table translates the source address of connections to the uplink address `ip`, and `ip` is
    /// guarded.
    pub(super) fn publishes(&self, ip: IpAddr) -> bool {
        self.translates(ip) && self.guarded.contains(&ip)
    }

    /// Creates the table or replaces its rules. Does nothing if the rules are intact.
    pub(super) fn repair(&mut self, namespace: &File) -> Result<(), RequestError> {
        if !self.is_intact {
            // `all` has no spares. Each frontend gets them again when it is set.
            let changes = self.spares.clear();
            let mut all = source_changes(&BTreeMap::new(), &self.sources);
            all.extend(self.frontends.iter().map(|ip| frontend_change("add", *ip)));
            all.extend(self.guarded.iter().map(|ip| guard(*ip)));
            nft::inside(Some(namespace), || table().update(&changes, &all))?;
            self.is_intact = true;
        }
        Ok(())
    }

    /// Updates the state and returns a script with the changes.
    pub(super) fn script<'a>(
        &mut self,
        uplink: UplinkNumber,
        ops: impl Iterator<Item = &'a ServiceOp>,
    ) -> String {
        let mut script = String::new();
        let held = self.sources.clone();
        for op in ops {
            match op {
                ServiceOp::SetSource(subnet, ip) => drop(self.sources.insert(*subnet, *ip)),
                ServiceOp::RemoveSource(subnet) => drop(self.sources.remove(subnet)),
                ServiceOp::Set(Frontend::Address(ip), _) => script += &self.set_frontend(*ip, true),
                ServiceOp::Remove(Frontend::Address(ip)) => {
                    script += &self.set_frontend(*ip, false)
                }
                ServiceOp::Set(Frontend::Published(port), _) => {
                    let ip = uplink.inner(port.is_v6);
                    script += &self.set_frontend(ip, true);
                    script.extend(self.guarded.insert(ip).then(|| guard(ip)));
                }
                // The address of the uplink stays in the set.
                ServiceOp::Remove(Frontend::Published(_))
                | ServiceOp::AddAddress(..)
                | ServiceOp::RemoveAddress(..)
                | ServiceOp::EndConnections(..) => {}
            }
        }
        script + &source_changes(&held, &self.sources)
    }

    /// Adds or removes a frontend. Returns the nft command for the change, or an empty string if nothing changes.
    fn set_frontend(&mut self, ip: IpAddr, is_wanted: bool) -> String {
        match is_wanted {
            true if self.frontends.insert(ip) => frontend_change("add", ip),
            false if self.frontends.remove(&ip) => frontend_change("delete", ip),
            _ => String::new(),
        }
    }
}

/// Returns true if an operation may change the table.
pub(super) fn is_concerned(op: &ServiceOp) -> bool {
    match op {
        ServiceOp::Set(..)
        | ServiceOp::Remove(_)
        | ServiceOp::SetSource(..)
        | ServiceOp::RemoveSource(_) => true,
        ServiceOp::AddAddress(..)
        | ServiceOp::RemoveAddress(..)
        | ServiceOp::EndConnections(..) => false,
    }
}

fn frontend_change(verb: &str, ip: IpAddr) -> String {
    let set = set_for("frontends", ip);
    format!("{verb} element inet {TABLE} {set} {{ {ip} }}\n")
}

fn guard(ip: IpAddr) -> String {
    let set = set_for("guarded", ip);
    format!("add element inet {TABLE} {set} {{ {ip} }}\n")
}

fn source_changes(held: &BTreeMap<IpNet, IpAddr>, wanted: &BTreeMap<IpNet, IpAddr>) -> String {
    element_changes(TABLE, held, wanted, |subnet, ip| {
        [
            set_for("sources", *ip),
            subnet.trunc().to_string(),
            ip.to_string(),
        ]
    })
}

/// Returns the table.
///
/// - Directly routed packets keep the frontend as their destination, so the rules do not translate their source.
/// - The MSS of TCP connections is reduced, because packets from outside may be larger than the tunnels carry.
/// - Packets that leave through the uplink get the uplink's address as their source, because the host has no route to
///   containers.
/// - A connection from the uplink needs the [largest hop limit](crate::kernel::firewall), so a neighbour cannot reach a
///   port while the rules of the host are missing. If the host cannot set the hop limit, a filter at the host's end of
///   the uplink replaces this check.
fn table() -> Table {
    let sources = [
        "ct original ip daddr @frontends4 ip daddr != @frontends4 snat ip to ip daddr map @sources4",
        "ct original ip6 daddr @frontends6 ip6 daddr != @frontends6 snat ip6 to ip6 daddr map @sources6",
        &format!("oifname \"{NAMESPACE_END}\" meta nfproto ipv4 masquerade"),
        &format!("oifname \"{NAMESPACE_END}\" meta nfproto ipv6 masquerade"),
    ];
    let clamp = "tcp flags syn tcp option maxseg size set rt mtu";
    let untrusted = [
        "ip daddr @guarded4 ct state new ip ttl != 255 drop",
        "ip6 daddr @guarded6 ct state new ip6 hoplimit != 255 drop",
    ];
    let untrusted = untrusted.into_iter().filter(|_| can_rewrite_headers());
    retries::table(SETS, clamp)
        .chain("uplink", "", untrusted)
        .base_chain(
            "filter hook prerouting priority mangle - 10",
            [format!("iifname \"{NAMESPACE_END}\" jump uplink")],
        )
        .base_chain("nat hook postrouting priority srcnat", sources)
}

fn parse_source(element: &Value) -> Option<(IpNet, IpAddr)> {
    let prefix = &element[0]["prefix"];
    let subnet = IpNet::new(
        prefix["addr"].as_str()?.parse().ok()?,
        u8::try_from(prefix["len"].as_u64()?).ok()?,
    );
    Some((subnet.ok()?, element[1].as_str()?.parse().ok()?))
}
