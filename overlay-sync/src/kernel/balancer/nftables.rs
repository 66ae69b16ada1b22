//! Selects targets with nftables, for kernels without IPVS.
//!
//! The table `inet networkdb-services` has a map from each VIP and published port to a chain. The only rule of the
//! chain translates the destination: `numgen inc` distributes connections in turn, a hash of the client's address keeps
//! clients on one target. The rule applies to the first packet of a connection; connection tracking handles the others.
//! A target that is removed from a rule therefore keeps its connections, and those to a removed endpoint must be
//! deleted explicitly.
//!
//! All changes of a call are one transaction, so packets never see an intermediate state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::File;
use std::net::IpAddr;

use serde_json::Value;

use super::super::netns::{self, NamespaceId};
use super::super::socket::RequestError;
use super::conntrack::{self, Connections};
use super::{INDEX_MIN, TargetSelector, nft};
use crate::service::plan::{ServiceOp, is_up_to_date};
use crate::service::{Forwarding, Frontend, Published, Scheduler, Target, UPLINK, VirtualService};

/// Name of the table.
pub(super) const TABLE: &str = "networkdb-services";

/// Prefix of the chain names; the number of the frontend follows.
const CHAIN_PREFIX: &str = "s";

/// Seed of the hash over client addresses. It is constant, so that clients keep their target after a restart.
const SEED: u32 = 0x6e_6462;

/// Number of rules in each fixed chain.
const RULES: [(&str, usize); 3] = [("choose", 4), ("prerouting", 1), ("output", 1)];

/// Selects targets with nftables.
#[derive(Debug, Default)]
pub(super) struct Nftables {
    /// Tables by namespace, as last read and changed since.
    tables: BTreeMap<NamespaceId, ServicesTable>,
}

/// Contents of the table in one namespace.
#[derive(Clone, Debug, Default)]
struct ServicesTable {
    /// The fixed rules are complete.
    is_intact: bool,
    /// Number of each frontend's chain.
    chains: BTreeMap<Frontend, u32>,
    /// Services by chain number; `None` if the rule has an unknown form.
    services: BTreeMap<u32, Option<VirtualService>>,
}

impl Nftables {
    /// Checks that nftables can be used in a namespace.
    pub(super) fn check_support(namespace: Option<&File>) -> Result<(), RequestError> {
        match nft::unavailable_reason(namespace) {
            Some(reason) => Err(RequestError::custom(&reason)),
            None => Ok(()),
        }
    }
}

impl TargetSelector for Nftables {
    fn name(&self) -> &'static str {
        "nftables"
    }

    fn table(&self) -> &'static str {
        TABLE
    }

    fn supports_zero_weight(&self) -> bool {
        false
    }

    fn unsupported_reason(&self, service: &VirtualService) -> Option<&'static str> {
        match (service.scheduler, service.forwarding) {
            (Scheduler::LeastConnections, _) => {
                Some("the scheduler lc requires IPVS: nftables does not count connections")
            }
            (_, Forwarding::Direct) => {
                Some("direct routing requires IPVS: nftables translates addresses")
            }
            (_, Forwarding::Nat) => None,
        }
    }

    fn read(
        &mut self,
        namespace: &File,
    ) -> Result<BTreeMap<Frontend, (u32, VirtualService)>, RequestError> {
        let table = ServicesTable::read(namespace)?;
        let chains = table.chains.iter().filter(|_| table.is_intact);
        let found = chains.filter_map(|(frontend, index)| {
            let service = table.services.get(index)?.clone()?;
            Some((*frontend, (*index, service)))
        });
        let found = found.collect();
        self.tables.insert(netns::id_of(namespace)?, table);
        Ok(found)
    }

    fn apply(
        &mut self,
        namespace: &File,
        script: &str,
        ops: &[ServiceOp],
    ) -> Result<Vec<(usize, RequestError)>, RequestError> {
        match self.transact(namespace, script, ops) {
            Ok(()) => return Ok(Vec::new()),
            Err(error) if ops.is_empty() => return Err(error),
            Err(_) => {}
        }
        // Applied one by one, valid operations succeed.
        nft::apply(Some(namespace), script)?;
        let each = ops.iter().enumerate().filter_map(|(at, op)| {
            let op = std::slice::from_ref(op);
            Some((at, self.transact(namespace, "", op).err()?))
        });
        Ok(each.collect())
    }

    fn connections(
        &mut self,
        namespace: &File,
    ) -> Result<BTreeMap<(Frontend, Target), u64>, RequestError> {
        conntrack::inside(namespace, Connections::count)
    }

    fn clear(&mut self, namespace: &File) -> Result<(), RequestError> {
        self.tables.remove(&netns::id_of(namespace)?);
        Ok(())
    }
}

impl Nftables {
    /// Applies a script and operations in one transaction.
    fn transact(
        &mut self,
        namespace: &File,
        script: &str,
        ops: &[ServiceOp],
    ) -> Result<(), RequestError> {
        let id = netns::id_of(namespace)?;
        // If another program has changed the table, the script fails and is built again from the actual state.
        let done = self.tables.remove(&id).and_then(|mut table| {
            let changes = table.apply_ops(ops);
            nft::apply(Some(namespace), &format!("{script}{changes}")).ok()?;
            Some(table)
        });
        let table = match done {
            Some(table) => table,
            None => {
                let mut table = ServicesTable::read(namespace)?;
                let changes = table.apply_ops(ops);
                nft::apply(Some(namespace), &format!("{script}{changes}"))?;
                table
            }
        };
        self.tables.insert(id, table);
        let forgotten = ops.iter().filter_map(|op| match op {
            ServiceOp::EndConnections(frontend, target) => Some((*frontend, *target)),
            ServiceOp::Set(..)
            | ServiceOp::Remove(_)
            | ServiceOp::AddAddress(..)
            | ServiceOp::RemoveAddress(..)
            | ServiceOp::SetSource(..)
            | ServiceOp::RemoveSource(..) => None,
        });
        let forgotten: Vec<_> = forgotten.collect();
        if forgotten.is_empty() {
            return Ok(());
        }
        conntrack::inside(namespace, |connections| {
            connections.delete_paths(&forgotten)
        })
    }
}

impl ServicesTable {
    fn read(namespace: &File) -> Result<Self, RequestError> {
        let objects = nft::list(Some(namespace), TABLE)?;
        Ok(Self::parse(&objects.unwrap_or_default()))
    }

    /// Parses the output of `nft -j list table` (libnftables-json(5)). Unknown objects are ignored.
    fn parse(objects: &[Value]) -> Self {
        let mut table = Self {
            is_intact: nft::has_rules(objects, &RULES),
            ..Self::default()
        };
        let counts = nft::count_rules(objects);
        for object in objects {
            if let Some(map) = object.get("map") {
                table.read_map(map);
            }
            let rule = &object["rule"];
            let chain = rule["chain"].as_str().unwrap_or_default();
            if let Some(index) = parse_chain_name(chain) {
                let is_only = counts.get(chain) == Some(&1);
                let service = parse_service(rule).filter(|_| is_only);
                table.services.insert(index, service);
            }
        }
        table
    }

    fn read_map(&mut self, map: &Value) {
        let is_v6 = map["name"].as_str().is_some_and(|name| name.ends_with('6'));
        for element in nft::elements(map) {
            let chain = element[1]["goto"]["target"].as_str().unwrap_or_default();
            let found = parse_frontend(&element[0], is_v6).zip(parse_chain_name(chain));
            self.chains.extend(found);
        }
    }

    /// Updates the state and returns a script with the changes.
    fn apply_ops(&mut self, ops: &[ServiceOp]) -> String {
        let mut script = String::new();
        if ops.is_empty() {
            return script;
        }
        if !self.is_intact {
            *self = Self {
                is_intact: true,
                ..Self::default()
            };
            script.push_str(&table_definition());
        }
        for op in ops {
            match op {
                ServiceOp::Set(frontend, service) => self.set(*frontend, service, &mut script),
                ServiceOp::Remove(frontend) => self.remove(frontend, &mut script),
                ServiceOp::EndConnections(..)
                | ServiceOp::AddAddress(..)
                | ServiceOp::RemoveAddress(..)
                | ServiceOp::SetSource(..)
                | ServiceOp::RemoveSource(..) => {}
            }
        }
        script
    }

    /// Appends commands that set the targets of a frontend.
    fn set(&mut self, frontend: Frontend, service: &VirtualService, script: &mut String) {
        let existing = self.chains.get(&frontend).copied();
        let held = existing.and_then(|index| self.services.get(&index)?.as_ref());
        if held.is_some_and(|held| is_up_to_date(service, held, false)) {
            return;
        }
        let rule = format_rule(&frontend, service);
        let index = existing.unwrap_or_else(|| self.free_index());
        let chain = format!("inet {TABLE} {CHAIN_PREFIX}{index}");
        let outcome = match existing {
            Some(_) => writeln!(script, "flush chain {chain}\nadd rule {chain} {rule}"),
            None => {
                let (map, key) = map_entry(&frontend);
                writeln!(
                    script,
                    "add chain {chain}\nflush chain {chain}\nadd rule {chain} {rule}\n\
                     add element inet {TABLE} {map} {{ {key} : goto {CHAIN_PREFIX}{index} }}"
                )
            }
        };
        outcome.expect("writing to a string cannot fail");
        self.chains.insert(frontend, index);
        self.services.insert(index, Some(service.clone()));
    }

    fn remove(&mut self, frontend: &Frontend, script: &mut String) {
        let Some(index) = self.chains.remove(frontend) else {
            return;
        };
        self.services.remove(&index);
        let (map, key) = map_entry(frontend);
        let chain = format!("inet {TABLE} {CHAIN_PREFIX}{index}");
        writeln!(
            script,
            "delete element inet {TABLE} {map} {{ {key} }}\nflush chain {chain}\ndelete chain {chain}"
        )
        .expect("writing to a string cannot fail");
    }

    fn free_index(&self) -> u32 {
        let taken: BTreeSet<u32> = self.chains.values().copied().collect();
        let mut free = (INDEX_MIN..).filter(|index| !taken.contains(index));
        free.next().expect("fewer frontends than numbers")
    }
}

/// Returns commands that create the table again.
fn table_definition() -> String {
    let (v4, v6) = (UPLINK.v4[1], UPLINK.v6[1]);
    format!(
        "table inet {TABLE}\ndelete table inet {TABLE}\ntable inet {TABLE} {{
  map vips4 {{ type ipv4_addr : verdict; }}
  map vips6 {{ type ipv6_addr : verdict; }}
  map ports4 {{ type inet_proto . inet_service : verdict; }}
  map ports6 {{ type inet_proto . inet_service : verdict; }}
  chain choose {{
    ip daddr {v4} meta l4proto . th dport vmap @ports4
    ip6 daddr {v6} meta l4proto . th dport vmap @ports6
    meta l4proto {{ tcp, udp, sctp }} ip daddr vmap @vips4
    meta l4proto {{ tcp, udp, sctp }} ip6 daddr vmap @vips6
  }}
  chain prerouting {{ type nat hook prerouting priority dstnat; policy accept; jump choose; }}
  chain output {{ type nat hook output priority -100; policy accept; jump choose; }}
}}\n"
    )
}

/// Returns the map that contains a frontend, and its key in the map.
fn map_entry(frontend: &Frontend) -> (&'static str, String) {
    match frontend {
        Frontend::Address(ip) if ip.is_ipv4() => ("vips4", ip.to_string()),
        Frontend::Address(ip) => ("vips6", ip.to_string()),
        Frontend::Published(published) => {
            let key = format!("{} . {}", published.protocol.name(), published.port);
            (if published.is_v6 { "ports6" } else { "ports4" }, key)
        }
    }
}

/// Returns the rule of a frontend's chain. Without an active target, the packet stays in the namespace, whose kernel
/// rejects it because no process listens.
fn format_rule(frontend: &Frontend, service: &VirtualService) -> String {
    let comment = service.scheduler.name();
    let active = service.targets.iter().filter(|(_, weight)| **weight > 0);
    let mut elements = Vec::new();
    let mut total: u64 = 0;
    for (target, weight) in active {
        let last = total + u64::from(*weight) - 1;
        let range = match *weight {
            1 => total.to_string(),
            _ => format!("{total}-{last}"),
        };
        let to = match target.port {
            0 => target.ip.to_string(),
            port => format!("{} . {port}", target.ip),
        };
        elements.push(format!("{range} : {to}"));
        total = last + 1;
    }
    if elements.is_empty() {
        return format!("return comment \"{comment}\"");
    }
    let family = if frontend.ip().is_ipv4() { "ip" } else { "ip6" };
    let protocol = match frontend {
        Frontend::Published(published) => {
            format!("meta l4proto {} ", published.protocol.name())
        }
        Frontend::Address(_) => String::new(),
    };
    let by = match service.scheduler {
        Scheduler::SourceHash => format!("jhash {family} saddr mod {total} seed {SEED}"),
        Scheduler::RoundRobin | Scheduler::WeightedRoundRobin | Scheduler::LeastConnections => {
            format!("numgen inc mod {total}")
        }
    };
    let elements = elements.join(", ");
    // nft 0.9.8 does not see from the map that it has ports.
    let has_ports = service.targets.keys().any(|target| target.port != 0);
    let fields = if has_ports { " addr . port" } else { "" };
    format!("{protocol}dnat {family}{fields} to {by} map {{ {elements} }} comment \"{comment}\"")
}

fn parse_chain_name(chain: &str) -> Option<u32> {
    chain.strip_prefix(CHAIN_PREFIX)?.parse().ok()
}

fn parse_frontend(key: &Value, is_v6: bool) -> Option<Frontend> {
    if let Some(ip) = key.as_str() {
        return Some(Frontend::Address(ip.parse().ok()?));
    }
    let (protocol, port) = nft::parse_port(key)?;
    Some(Frontend::Published(Published {
        is_v6,
        protocol,
        port,
    }))
}

/// Parses the rule of a frontend's chain; returns `None` unless [`format_rule`] could have written it.
fn parse_service(rule: &Value) -> Option<VirtualService> {
    let mut service = VirtualService {
        scheduler: Scheduler::from_name(rule["comment"].as_str()?)?,
        ..VirtualService::default()
    };
    let expressions = rule["expr"].as_array()?;
    if expressions.iter().any(|one| one.get("return").is_some()) {
        return Some(service);
    }
    let map = &expressions.last()?["dnat"]["addr"]["map"];
    let is_hash = map["key"].get("jhash").is_some();
    if is_hash != (service.scheduler == Scheduler::SourceHash) {
        return None;
    }
    for element in map["data"]["set"].as_array()? {
        let weight = match element[0]["range"].as_array().map(Vec::as_slice) {
            Some([first, last]) => last
                .as_u64()?
                .checked_sub(first.as_u64()?)?
                .checked_add(1)?,
            Some(_) => return None,
            None => 1,
        };
        let target = parse_target(&element[1])?;
        service.targets.insert(target, u32::try_from(weight).ok()?);
    }
    Some(service)
}

fn parse_target(value: &Value) -> Option<Target> {
    let ip = |value: &Value| value.as_str()?.parse::<IpAddr>().ok();
    let Some(parts) = value["concat"].as_array() else {
        return Some(Target {
            ip: ip(value)?,
            port: 0,
        });
    };
    let [address, port] = parts.as_slice() else {
        return None;
    };
    Some(Target {
        ip: ip(address)?,
        port: u16::try_from(port.as_u64()?).ok()?,
    })
}
