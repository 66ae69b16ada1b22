//! The table `inet networkdb-ranges`, which balances long ranges of published ports with one rule each.
//!
//! The table is used with both IPVS and the nftables selector, because either would need an entry for each port. A
//! range is identified by its first port. The name of a range's chain contains the scheduler and the first and last
//! port, and a map holds the targets. So a restarted process can read the ranges back from the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::IpAddr;

use super::nftables::SEED;
use crate::kernel::conntrack::{self, Connections};
use crate::kernel::host::uplink::UPLINK_RANGES;
use crate::kernel::nft;
use crate::kernel::nft::netlink::{INET, chains, held_elements};
use crate::kernel::nft::table::{self, Table, element_scripts, set_for, set_of};
use crate::kernel::sys::links::parse_ip;
use crate::kernel::sys::socket::RequestError;
use crate::model::record::Protocol;
use crate::service::plan::ServiceOp;
use crate::service::{Frontend, Published, Scheduler, Target, VirtualService};

/// Name of the table.
pub(super) const TABLE: &str = "networkdb-ranges";

/// Definitions of the maps that hold the weight of each target.
const MAPS: &str = "map targets4 { type inet_proto . inet_service . ipv4_addr : mark; }
map targets6 { type inet_proto . inet_service . ipv6_addr : mark; }";

/// A set of paths. A path is a frontend together with one of its targets.
pub(super) type Paths = BTreeSet<(Frontend, Target)>;

/// The ranges of a namespace, by their first ports.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Ranges(pub(super) BTreeMap<Published, Range>);

/// A range of published ports. Each target in `service` carries the first port of the range as its port.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Range {
    pub(super) last: u16,
    pub(super) service: VirtualService,
}

/// The effect of some operations. Does no I/O before [`Change::apply`].
#[derive(Debug, Default)]
pub(super) struct Change {
    before: Ranges,
    after: Ranges,
    /// True if some operation concerns a range, so that [`Change::apply`] has work to do.
    is_needed: bool,
    /// The operations for the selector, each with its position in the whole batch.
    rest: Vec<(usize, ServiceOp)>,
    /// The paths whose connections must be ended. A range is listed here port by port.
    pub(super) ended: Paths,
}

impl Ranges {
    /// Reads the ranges of a namespace.
    pub(super) fn read(namespace: &File) -> Result<Self, RequestError> {
        nft::inside(Some(namespace), || {
            let mut all =
                BTreeMap::from_iter(chains(INET, TABLE)?.iter().filter_map(|it| parse_chain(it)));
            if !all.is_empty() {
                for ((first, ip), weight) in held_elements(TABLE, "targets", parse_element)? {
                    if let Some(range) = all.get_mut(&first) {
                        let port = first.port;
                        range.service.targets.insert(Target { ip, port }, weight);
                    }
                }
            }
            Ok(Self(all))
        })
    }

    /// Returns true if the kernel has the rules for these ranges.
    pub(super) fn are_intact(&self, namespace: &File) -> Result<bool, RequestError> {
        Ok(self.0.is_empty() || nft::inside(Some(namespace), || self.table().is_intact())?)
    }

    /// Counts the open connections of the ranges by target.
    pub(super) fn connections(
        &self,
        namespace: &File,
    ) -> Result<BTreeMap<(Frontend, Target), u64>, RequestError> {
        let mut counts = BTreeMap::new();
        if !self.0.is_empty() {
            for ((frontend, target), count) in conntrack::inside(namespace, Connections::count)? {
                if let Some((first, _)) = self.covering(frontend) {
                    let target = Target {
                        port: first.port,
                        ..target
                    };
                    *counts
                        .entry((Frontend::Published(first), target))
                        .or_default() += count;
                }
            }
        }
        Ok(counts)
    }

    /// Returns the range that contains the port of `frontend`, together with the first port of that range.
    fn covering(&self, frontend: Frontend) -> Option<(Published, &Range)> {
        let Frontend::Published(port) = frontend else {
            return None;
        };
        let (first, range) = self
            .0
            .range(Published { port: 0, ..port }..=port)
            .next_back()?;
        (port.port <= range.last).then_some((*first, range))
    }

    /// Returns true if some range forwards the port of `frontend` to `target`.
    fn serves(&self, (frontend, target): (Frontend, Target)) -> bool {
        self.covering(frontend).is_some_and(|(first, range)| {
            let ip = target.ip;
            let port = first.port;
            frontend == with_port(first, target.port)
                && range.service.targets.contains_key(&Target { ip, port })
        })
    }

    fn elements(&self) -> BTreeMap<(Published, IpAddr), u32> {
        let each = self.0.iter().flat_map(|(first, range)| {
            let targets = range.service.targets.iter();
            targets.map(|(target, weight)| ((*first, target.ip), *weight))
        });
        each.collect()
    }

    fn table(&self) -> Table {
        let mut table = Table::new(INET, TABLE, MAPS);
        let mut choose = Vec::new();
        for (first, range) in &self.0 {
            let (ip, version) = if first.is_v6 { ("ip6", 6) } else { ("ip", 4) };
            let protocol = first.protocol.name();
            let ports = format!("{}-{}", first.port, range.last);
            let name = format!(
                "{}-{version}-{protocol}-{ports}",
                range.service.scheduler.name()
            );
            let uplinks = UPLINK_RANGES[usize::from(first.is_v6)];
            choose.push(format!(
                "{ip} daddr {uplinks} {protocol} dport {ports} goto {name}"
            ));
            table = table.chain(&name, "", range.rule(ip));
        }
        // The priority is later than that of the selector, so a single port takes precedence over a range.
        table.nat_chains("nat hook prerouting priority dstnat + 1", &choose)
    }
}

impl Range {
    /// Returns the rule of the range, or `None` if the range has no target. Without a rule, the packet stays
    /// untranslated, so the kernel of the namespace refuses the connection.
    fn rule(&self, ip: &str) -> Option<String> {
        let targets = self.service.targets.iter();
        let slots = targets.flat_map(|(it, weight)| std::iter::repeat_n(it.ip, *weight as usize));
        let slots: Vec<_> = slots
            .enumerate()
            .map(|(at, it)| format!("{at} : {it}"))
            .collect();
        // The hash has the seed of the nftables selector, so a client gets the same target on all ports of the service.
        let draw = match (slots.len(), self.service.scheduler) {
            (0, _) => return None,
            (count, Scheduler::SourceHash) => format!("jhash {ip} saddr mod {count} seed {SEED}"),
            (count, _) => format!("numgen inc mod {count}"),
        };
        Some(format!("dnat {ip} to {draw} map {}", set_of(slots)))
    }

    fn has_targets(&self) -> bool {
        self.service.targets.values().any(|it| *it > 0)
    }
}

impl Change {
    /// Splits operations into changes of ranges and operations for the selector.
    ///
    /// `last` returns `Some(Some(end))` for the first port of a range, `Some(None)` for a single port, and `None` if
    /// the scope of the port is unknown.
    pub(super) fn new<'a>(
        before: Ranges,
        ops: impl Iterator<Item = (usize, &'a ServiceOp)> + Clone,
        last: impl Fn(Published) -> Option<Option<u16>>,
        keeps_zero_weights: bool,
    ) -> Self {
        let mut change = Self {
            after: before.clone(),
            before,
            ..Self::default()
        };
        let mut single = Paths::new();
        for (at, op) in ops.clone() {
            match op {
                ServiceOp::Set(frontend @ Frontend::Published(port), service) => {
                    let held = change.after.0.remove(port);
                    change.is_needed |= held.is_some();
                    let Some(last) = last(*port).unwrap_or(held.as_ref().map(|it| it.last)) else {
                        single.extend(service.targets.keys().map(|it| (*frontend, *it)));
                        change.rest.push((at, op.clone()));
                        continue;
                    };
                    let mut service = service.clone();
                    service
                        .targets
                        .retain(|_, weight| keeps_zero_weights || *weight > 0);
                    change.after.0.insert(*port, Range { last, service });
                    change.is_needed = true;
                    change.rest.push((at, ServiceOp::Remove(*frontend)));
                }
                ServiceOp::Remove(Frontend::Published(port)) => {
                    change.is_needed |= change.after.0.remove(port).is_some();
                    change.rest.push((at, op.clone()));
                }
                ServiceOp::Set(..) | ServiceOp::Remove(_) => change.rest.push((at, op.clone())),
                ServiceOp::AddAddress(..)
                | ServiceOp::RemoveAddress(..)
                | ServiceOp::SetSource(..)
                | ServiceOp::RemoveSource(_)
                | ServiceOp::EndConnections(..) => {}
            }
        }
        for (at, op) in ops {
            if let ServiceOp::EndConnections(frontend, target) = op {
                change.end(at, (*frontend, *target));
            }
        }
        change.end_dropped_ports();
        // Keep a connection if its port has only moved to another range, or has become a single port.
        change
            .ended
            .retain(|it| !single.contains(it) && !change.after.serves(*it));
        change
    }

    /// Returns two lists of operations for the selector: the first to run before [`Change::apply`], the second after.
    /// Removals come last, so that a port that enters or leaves a range always has a rule.
    pub(super) fn for_selector(&self) -> [Vec<(usize, ServiceOp)>; 2] {
        let all = self.rest.iter().cloned();
        let (last, first) = all.partition(|(_, op)| self.is_needed && op.is_removal());
        [first, last]
    }

    /// Returns the operations that set services of the selector. Each keeps its ended targets, with the weight 0.
    pub(super) fn draining(&self) -> Vec<(usize, ServiceOp)> {
        let mut ops = self.rest.clone();
        ops.retain(|(_, op)| !op.is_removal());
        let mut services = BTreeMap::new();
        for (_, op) in &mut ops {
            if let ServiceOp::Set(frontend, service) = op {
                services.insert(*frontend, service);
            }
        }
        for (frontend, target) in &self.ended {
            if let Some(service) = services.get_mut(frontend) {
                service.targets.entry(*target).or_insert(0);
            }
        }
        ops
    }

    /// Ends the connections of a frontend to a target.
    fn end(&mut self, at: usize, path @ (frontend, target): (Frontend, Target)) {
        if let Frontend::Published(first) = frontend
            && let Some(range) = self
                .after
                .0
                .get(&first)
                .filter(|_| target.port == first.port)
        {
            self.ended
                .extend(paths(first, first.port..=range.last, target.ip));
            self.is_needed = true;
        } else if !self.after.serves(path) {
            self.ended.insert(path);
            self.rest
                .push((at, ServiceOp::EndConnections(frontend, target)));
        }
    }

    /// Ends the connections of the ports that have left their range.
    fn end_dropped_ports(&mut self) {
        for (first, range) in &self.before.0 {
            let kept = self.after.0.get(first).map(|it| it.last);
            let dropped = (first.port..=range.last).filter(|it| Some(*it) > kept);
            let targets = range.service.targets.keys();
            for target in targets.filter(|_| kept < Some(range.last)) {
                self.ended.extend(paths(*first, dropped.clone(), target.ip));
            }
        }
    }

    /// Writes the table.
    pub(super) fn write(&self, namespace: &File) -> Result<(), RequestError> {
        if !self.is_needed {
            return Ok(());
        }
        nft::inside(Some(namespace), || {
            if self.after.0.is_empty() {
                return table::remove(INET, TABLE);
            }
            let held = held_elements(TABLE, "targets", parse_element)?;
            let wanted = self.after.elements();
            let [changes, all] = element_scripts(TABLE, &held, &wanted, |(first, ip), weight| {
                let key = format!("{} . {} . {ip}", first.protocol.name(), first.port);
                [set_for("targets", *ip), key, weight.to_string()]
            });
            self.after.table().update(&changes, &all).map(drop)
        })
    }

    /// Writes the table, and deletes the tracked connections in `ended`. If a range has just got its first target or
    /// more ports, also deletes the tracked connections to the range that had found no target.
    pub(super) fn apply(&self, namespace: &File) -> Result<(), RequestError> {
        if !self.is_needed {
            return Ok(());
        }
        self.write(namespace)?;
        let was_open = |first, last| {
            self.before
                .0
                .get(first)
                .is_some_and(|it| it.has_targets() && it.last >= last)
        };
        let opened = self
            .after
            .0
            .iter()
            .filter(|(first, it)| it.has_targets() && !was_open(*first, it.last));
        let opened = opened
            .flat_map(|(first, it)| (first.port..=it.last).map(|port| with_port(*first, port)));
        let ended = Vec::from_iter(self.ended.iter().copied());
        let opened = BTreeSet::from_iter(opened);
        match ended.is_empty() && opened.is_empty() {
            true => Ok(()),
            false => conntrack::inside(namespace, |it| it.delete_paths(&ended, &opened)),
        }
    }
}

/// Returns the paths from some ports of a range to a backend.
fn paths(
    first: Published,
    ports: impl Iterator<Item = u16>,
    ip: IpAddr,
) -> impl Iterator<Item = (Frontend, Target)> {
    ports.map(move |port| (with_port(first, port), Target { ip, port }))
}

/// Returns the frontend of `port` in the range that starts at `first`.
fn with_port(first: Published, port: u16) -> Frontend {
    Frontend::Published(Published { port, ..first })
}

/// Parses a name such as `rr-4-udp-50000-60000`.
fn parse_chain(name: &str) -> Option<(Published, Range)> {
    let [scheduler, version, protocol, first, last] = Vec::from_iter(name.split('-'))[..] else {
        return None;
    };
    let first = Published {
        is_v6: version == "6",
        protocol: Protocol::from_name(protocol)?,
        port: first.parse().ok()?,
    };
    let service = VirtualService {
        scheduler: Scheduler::from_name(scheduler)?,
        ..VirtualService::default()
    };
    let last = last.parse().ok()?;
    Some((first, Range { last, service }))
}

/// Parses an element. Each part of its key takes a multiple of four bytes.
fn parse_element(key: &[u8], weight: &[u8]) -> Option<((Published, IpAddr), u32)> {
    let ([protocol, _, _, _, high, low, _, _], ip) = key.split_first_chunk()?;
    let ip = parse_ip(ip)?;
    let first = Published {
        is_v6: ip.is_ipv6(),
        protocol: Protocol::from_number(*protocol)?,
        port: u16::from_be_bytes([*high, *low]),
    };
    Some(((first, ip), u32::from_ne_bytes(*weight.first_chunk()?)))
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    /// The first port of each frontend, with the last one of a range and the backends.
    type Layout = BTreeMap<u16, (Option<u16>, BTreeSet<u8>)>;

    /// Divides the ports from 100 on into ranges, single ports and gaps.
    fn layout() -> impl Strategy<Value = Layout> {
        (
            vec((1..5_u16, any::<bool>()), 0..5),
            btree_set(1..4_u8, 0..3),
        )
            .prop_map(|(parts, backends)| {
                let mut all = Layout::new();
                let mut first = 100;
                for (length, is_published) in parts {
                    all.extend(is_published.then(|| {
                        (
                            first,
                            ((length > 1).then_some(first + length - 1), backends.clone()),
                        )
                    }));
                    first += length;
                }
                all
            })
    }

    fn port(port: u16) -> Published {
        Published {
            is_v6: false,
            protocol: Protocol::Udp,
            port,
        }
    }

    /// Returns the paths of the frontends, or those of all their ports.
    fn paths_of(layout: &Layout, is_whole: bool) -> Paths {
        let each = layout.iter().flat_map(|(first, (last, backends))| {
            let last = last.filter(|_| is_whole).unwrap_or(*first);
            backends
                .iter()
                .flat_map(move |it| paths(port(*first), *first..=last, [10, 0, 0, *it].into()))
        });
        each.collect()
    }

    /// Runs the operations that the reconciler would plan.
    fn change(held: Ranges, before: &Layout, after: &Layout) -> Change {
        let old = paths_of(before, false);
        let new = paths_of(after, false);
        let mut ops = Vec::new();
        for first in after.keys().filter(|it| before.get(it) != after.get(it)) {
            let frontend = Frontend::Published(port(*first));
            let targets = new
                .iter()
                .filter(|it| it.0 == frontend)
                .map(|it| (it.1, 1))
                .collect();
            ops.push(ServiceOp::Set(
                frontend,
                VirtualService {
                    targets,
                    ..VirtualService::default()
                },
            ));
        }
        let removed = before.keys().filter(|it| !after.contains_key(it));
        ops.extend(removed.map(|it| ServiceOp::Remove(Frontend::Published(port(*it)))));
        ops.extend(
            old.difference(&new)
                .map(|it| ServiceOp::EndConnections(it.0, it.1)),
        );
        Change::new(
            held,
            ops.iter().enumerate(),
            |it| after.get(&it.port).map(|it| it.0),
            false,
        )
    }

    #[test]
    fn ended_target_drains_first() {
        let layout = |backends: &[u8]| [(100, (None, backends.iter().copied().collect()))].into();
        let changed = change(Ranges::default(), &layout(&[1, 2]), &layout(&[2]));
        let ops = Vec::from_iter(changed.draining().iter().map(|it| it.1.to_string()));
        let expected = "set service 0.0.0.0:100/udp rr 10.0.0.1:100=0 10.0.0.2:100=1";
        assert_eq!(ops, [expected]);
    }

    proptest! {
        #[test]
        fn exactly_the_connections_of_removed_paths_end(before in layout(), after in layout()) {
            let held = change(Ranges::default(), &Layout::new(), &before).after;
            let changed = change(held, &before, &after);
            let old = paths_of(&before, true);
            let new = paths_of(&after, true);
            prop_assert_eq!(&changed.ended & &old, &old - &new);
            prop_assert!(changed.ended.is_disjoint(&new));
            prop_assert_eq!(changed.after, change(Ranges::default(), &Layout::new(), &after).after);
        }
    }
}
