//! The table `inet networkdb-services`, and the scripts that change it.
//!
//! A verdict map leads each frontend to a chain that picks a *slot*: an index into the frontend's list of targets. A
//! map that all frontends share holds the address of each slot. For published ports, a second map holds the port of
//! each slot, because nft 0.9.8 cannot define one map with both address and port. So a change of a service changes only
//! a few map elements, however large the table is.
//!
//! Round robin needs a counter, which belongs to a rule. The first frontends therefore have chains of their own. Many
//! chains make each change slow, so the remaining frontends share chains: one chain for each number of slots. A shared
//! chain picks a slot at random.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use super::super::INDEX_MIN;
use crate::kernel::host::uplink::UPLINK_RANGES;
use crate::kernel::nft::table::{ELEMENTS_MAX, nat_chains};
use crate::service::plan::ServiceOp;
use crate::service::{Frontend, Scheduler, Target, VirtualService};

/// Name of the table.
pub(super) const TABLE: &str = "networkdb-services";

/// Limit on the slots of a frontend. The number of slots of a target equals its weight.
pub(super) const SLOTS_MAX: u64 = 1 << 16;

/// Number of frontends with a chain of their own.
pub(super) const OWN_CHAINS: u32 = 256;

/// Seed of the hash over client addresses. It is constant, so that clients keep their target after a restart.
pub(in crate::kernel::balancer) const SEED: u32 = 0x6e_6462;

/// Number of rules in each fixed chain, without the second base chains.
pub(super) const RULES: [(&str, usize); 8] = [
    ("choose", 5),
    ("prerouting", 1),
    ("output", 1),
    ("postrouting", 1),
    ("to-vips4", 1),
    ("to-vips6", 1),
    ("to-ports4", 1),
    ("to-ports6", 1),
];

/// The hooks at which a connection gets its target.
pub(super) const HOOKS: [&str; 2] = [
    "nat hook prerouting priority dstnat",
    "nat hook output priority -100",
];

/// Contents of the table in one namespace.
#[derive(Clone, Debug, Default)]
pub(super) struct ServicesTable {
    /// True if the table in the kernel matches `entries`. If false, the next change creates the table again.
    pub(super) is_intact: bool,
    pub(super) entries: BTreeMap<Frontend, Entry>,
}

/// A frontend in the table.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Entry {
    pub(super) index: u32,
    pub(super) scheduler: Scheduler,
    pub(super) slots: Vec<Target>,
}

/// Commands of one transaction.
#[derive(Debug, Default)]
struct Script {
    /// Elements by verb and map.
    elements: BTreeMap<(&'static str, String), Vec<String>>,
    /// Rules by chain.
    new_chains: BTreeMap<String, String>,
    old_chains: BTreeSet<String>,
}

impl Entry {
    /// Returns the entry of a service. Targets keep the slots that they have in `before`. With source hashing, the
    /// slots are assigned afresh instead, because all hosts must have the same targets in the same slots.
    fn new(index: u32, service: &VirtualService, before: &[Target]) -> Self {
        let mut missing = service.targets.clone();
        let count = missing.values().map(|weight| *weight as usize).sum();
        let is_hashed = service.scheduler == Scheduler::SourceHash;
        let kept = (0..count).map(|slot| {
            let target = before.get(slot).filter(|_| !is_hashed)?;
            let left = missing.get_mut(target)?;
            *left = left.checked_sub(1)?;
            Some(*target)
        });
        let kept: Vec<Option<Target>> = kept.collect();
        let missing = missing.into_iter();
        let mut missing = missing.flat_map(|(it, left)| std::iter::repeat_n(it, left as usize));
        let slots = kept
            .into_iter()
            .filter_map(|it| it.or_else(|| missing.next()));
        Self {
            index,
            scheduler: service.scheduler,
            slots: slots.collect(),
        }
    }

    fn has_own_chain(&self) -> bool {
        self.index < INDEX_MIN + OWN_CHAINS
    }

    /// Returns the name of the entry's chain. The name determines the rule in the chain.
    pub(super) fn chain(&self, frontend: &Frontend) -> String {
        let scheduler = self.scheduler.name();
        let count = self.slots.len();
        let shared = format!("{scheduler}-{}-{count}", map_of(frontend));
        match self.has_own_chain() {
            true => format!("{shared}-{}", self.index),
            false => shared,
        }
    }

    /// Returns the rule of the entry's chain. If there is no target, the rule leaves the packet untranslated, so the
    /// kernel of the namespace refuses the connection.
    fn rule(&self, frontend: &Frontend) -> String {
        let count = self.slots.len();
        let map = map_of(frontend);
        let header = if frontend.ip().is_ipv4() { "ip" } else { "ip6" };
        let draw = match self.scheduler {
            _ if count == 0 => return "return".to_owned(),
            Scheduler::SourceHash => format!("jhash {header} saddr mod {count} seed {SEED}"),
            Scheduler::RoundRobin | Scheduler::WeightedRoundRobin | Scheduler::LeastConnections => {
                let order = if self.has_own_chain() {
                    "inc"
                } else {
                    "random"
                };
                format!("numgen {order} mod {count}")
            }
        };
        format!("meta mark set {draw} goto to-{map}")
    }
}

impl ServicesTable {
    /// Returns the services with their numbers.
    pub(super) fn services(&self) -> BTreeMap<Frontend, (u32, VirtualService)> {
        let services = self.entries.iter().map(|(frontend, entry)| {
            let mut service = VirtualService {
                scheduler: entry.scheduler,
                ..VirtualService::default()
            };
            for target in &entry.slots {
                *service.targets.entry(*target).or_default() += 1;
            }
            (*frontend, (entry.index, service))
        });
        services.collect()
    }

    pub(super) fn has_targets(&self, frontend: &Frontend) -> bool {
        let entry = self.entries.get(frontend);
        entry.is_some_and(|entry| !entry.slots.is_empty())
    }

    /// Updates the state and returns a script with the changes.
    pub(super) fn apply(&mut self, ops: &[ServiceOp]) -> String {
        let before = self.update(ops);
        if before.is_empty() {
            return String::new();
        }
        let mut script = Script::default();
        if !std::mem::replace(&mut self.is_intact, true) {
            for (frontend, entry) in &self.entries {
                script.change(frontend, None, Some(entry));
            }
            return definition() + &script.finish();
        }
        for (frontend, old) in &before {
            script.change(frontend, old.as_ref(), self.entries.get(frontend));
        }
        // Do not delete a chain that some frontend still uses, and do not create a chain that already exists.
        let old = before
            .iter()
            .filter_map(|(at, it)| Some((at, it.as_ref()?)));
        let others = self
            .entries
            .iter()
            .filter(|(at, _)| !before.contains_key(at));
        let others = chains(others);
        let existing = chains(old);
        let used = before
            .keys()
            .filter_map(|at| self.entries.get_key_value(at));
        let used = chains(used);
        let is_kept = |chain: &String| others.contains(chain) || used.contains(chain);
        script.old_chains.retain(|chain| !is_kept(chain));
        let exists = |chain: &String| others.contains(chain) || existing.contains(chain);
        script.new_chains.retain(|chain, _| !exists(chain));
        script.finish()
    }

    /// Applies operations to the entries. Returns the previous entry of each frontend that the operations touch.
    fn update(&mut self, ops: &[ServiceOp]) -> BTreeMap<Frontend, Option<Entry>> {
        let mut before = BTreeMap::new();
        let mut free = None;
        for op in ops {
            let (ServiceOp::Set(frontend, _) | ServiceOp::Remove(frontend)) = op else {
                continue;
            };
            let old = self.entries.get(frontend).cloned();
            if let ServiceOp::Set(_, service) = op {
                let index = old.as_ref().map(|old| old.index).or_else(|| {
                    let free = free.get_or_insert_with(|| self.free_indices());
                    free.next()
                });
                let index = index.expect("fewer frontends than numbers");
                let slots = old.as_ref().map_or(&[][..], |old| &old.slots);
                let entry = Entry::new(index, service, slots);
                self.entries.insert(*frontend, entry);
            } else {
                self.entries.remove(frontend);
            }
            before.entry(*frontend).or_insert(old);
        }
        before
    }

    fn free_indices(&self) -> impl Iterator<Item = u32> + use<> {
        let taken: BTreeSet<u32> = self.entries.values().map(|entry| entry.index).collect();
        (INDEX_MIN..).filter(move |index| !taken.contains(index))
    }
}

/// Returns the chains of some entries.
fn chains<'a>(entries: impl Iterator<Item = (&'a Frontend, &'a Entry)>) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    let distinct = entries.filter(|(frontend, entry)| {
        let own = entry.has_own_chain().then_some(entry.index);
        seen.insert((own, entry.slots.len(), entry.scheduler, map_of(frontend)))
    });
    distinct.map(|(at, entry)| entry.chain(at)).collect()
}

impl Script {
    /// Adds the commands that replace the entry of a frontend.
    fn change(&mut self, frontend: &Frontend, old: Option<&Entry>, new: Option<&Entry>) {
        let map = map_of(frontend);
        let key = key_of(frontend);
        let [old_chain, new_chain] = [old, new].map(|it| it.map(|it| it.chain(frontend)));
        if old_chain != new_chain {
            if let Some(chain) = old_chain {
                self.list("delete", map).push(key.clone());
                self.old_chains.insert(chain);
            }
            if let Some((chain, new)) = new_chain.zip(new) {
                self.list("add", map).push(format!("{key} : goto {chain}"));
                let rule = self.new_chains.entry(chain);
                rule.or_insert_with(|| new.rule(frontend));
            }
        }
        let [old, new] = [old, new].map(|it| it.map_or(&[][..], |it| &it.slots));
        let stale = (0..old.len()).filter(|slot| old.get(*slot) != new.get(*slot));
        let stale = stale.map(|slot| format!("{key} . {slot}"));
        let fresh = new.iter().enumerate();
        let fresh = fresh.filter(|(slot, target)| old.get(*slot) != Some(target));
        let slots = format!("slots-{map}");
        self.list("delete", &slots).extend(stale.clone());
        let addresses = fresh
            .clone()
            .map(|(slot, it)| format!("{key} . {slot} : {}", it.ip));
        self.list("add", &slots).extend(addresses);
        if let Frontend::Published(published) = frontend {
            let targets = format!("targets-{map}");
            self.list("delete", &targets).extend(stale);
            let port = |it: &Target| it.port_behind(*published);
            let ports = fresh.map(|(slot, it)| format!("{key} . {slot} : {}", port(it)));
            self.list("add", &targets).extend(ports);
        }
    }

    fn list(&mut self, verb: &'static str, map: &str) -> &mut Vec<String> {
        self.elements.entry((verb, map.to_owned())).or_default()
    }

    fn finish(self) -> String {
        let mut text = String::new();
        let mut push = |line: std::fmt::Arguments<'_>| {
            writeln!(text, "{line}").expect("writing to a string cannot fail");
        };
        for (chain, rule) in &self.new_chains {
            push(format_args!("add chain inet {TABLE} {chain}"));
            push(format_args!("add rule inet {TABLE} {chain} {rule}"));
        }
        // Iterate in reverse, because deletions must come first and `delete` sorts after `add`.
        for ((verb, map), elements) in self.elements.iter().rev() {
            for some in elements.chunks(ELEMENTS_MAX).map(|it| it.join(", ")) {
                push(format_args!(
                    "{verb} element inet {TABLE} {map} {{ {some} }}"
                ));
            }
        }
        for chain in &self.old_chains {
            push(format_args!("flush chain inet {TABLE} {chain}"));
            push(format_args!("delete chain inet {TABLE} {chain}"));
        }
        text
    }
}

/// Returns the name of the verdict map in which a frontend belongs.
fn map_of(frontend: &Frontend) -> &'static str {
    match frontend {
        Frontend::Address(ip) if ip.is_ipv4() => "vips4",
        Frontend::Address(_) => "vips6",
        Frontend::Published(port) if port.is_v6 => "ports6",
        Frontend::Published(_) => "ports4",
    }
}

fn key_of(frontend: &Frontend) -> String {
    match frontend {
        Frontend::Address(ip) => ip.to_string(),
        Frontend::Published(port) => format!("{} . {}", port.protocol.name(), port.port),
    }
}

/// Returns commands that create the table again. The rules store the slot in the mark of the packet. The chain
/// `postrouting` clears the mark, because the mark would also select the route of the encapsulated packet.
fn definition() -> String {
    let [v4, v6] = UPLINK_RANGES;
    let slot = "meta l4proto . th dport . meta mark";
    let versions = [(4, "ip"), (6, "ip6")].map(|(v, ip)| {
        format!(
            "  map vips{v} {{ type ipv{v}_addr : verdict; }}
  map ports{v} {{ type inet_proto . inet_service : verdict; }}
  map slots-vips{v} {{ type ipv{v}_addr . mark : ipv{v}_addr; }}
  map slots-ports{v} {{ type inet_proto . inet_service . mark : ipv{v}_addr; }}
  map targets-ports{v} {{ type inet_proto . inet_service . mark : inet_service; }}
  chain to-vips{v} {{ dnat {ip} to {ip} daddr . meta mark map @slots-vips{v}; }}
  chain to-ports{v} {{
    meta l4proto {{ tcp, udp, sctp }} dnat {ip} to {slot} map @slots-ports{v} : {slot} map @targets-ports{v}
  }}\n"
        )
    });
    let versions = versions.concat();
    let base_chains = base_chains();
    format!(
        "table inet {TABLE}\ndelete table inet {TABLE}\ntable inet {TABLE} {{\n{versions}  chain choose {{
    meta l4proto != {{ tcp, udp, sctp }} return
    ip daddr {v4} meta l4proto . th dport vmap @ports4
    ip6 daddr {v6} meta l4proto . th dport vmap @ports6
    ip daddr vmap @vips4
    ip6 daddr vmap @vips6
  }}
  chain postrouting {{ type filter hook postrouting priority filter; policy accept; meta mark set 0; }}
}}\n{base_chains}"
    )
}

/// Returns commands that add both base chains of each hook.
fn base_chains() -> String {
    let mut script = String::new();
    for hook in HOOKS {
        for name in nat_chains(hook) {
            script += &format!("add chain inet {TABLE} {name} {{ type {hook}; policy accept; }}\n");
            script += &format!("add rule inet {TABLE} {name} jump choose\n");
        }
    }
    script
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn set(number: u16, targets: impl IntoIterator<Item = (u8, u32)>) -> ServiceOp {
        let [high, low] = number.to_be_bytes();
        let target = |(last, weight)| {
            let ip = [10, 0, 0, last].into();
            (Target { ip, port: 0 }, weight)
        };
        let service = VirtualService {
            targets: targets.into_iter().map(target).collect(),
            ..VirtualService::default()
        };
        ServiceOp::Set(Frontend::Address([10, 1, high, low].into()), service)
    }

    #[test]
    fn change_of_a_large_table_has_few_commands() {
        let mut table = ServicesTable::default();
        let ops = (0..1_000).map(|number| set(number, (1..=50).map(|last| (last, 1))));
        let loaded = table.apply(&ops.collect::<Vec<_>>());
        assert_eq!(
            loaded
                .matches("add chain inet networkdb-services rr-")
                .count(),
            257
        );
        let expected = "\
add chain inet networkdb-services rr-vips4-49
add rule inet networkdb-services rr-vips4-49 meta mark set numgen random mod 49 goto to-vips4
delete element inet networkdb-services vips4 { 10.1.3.0 }
delete element inet networkdb-services slots-vips4 { 10.1.3.0 . 0, 10.1.3.0 . 49 }
add element inet networkdb-services vips4 { 10.1.3.0 : goto rr-vips4-49 }
add element inet networkdb-services slots-vips4 { 10.1.3.0 . 0 : 10.0.0.50 }
";
        let drained = [set(768, (2..=50).map(|last| (last, 1)))];
        assert_eq!(table.apply(&drained), expected);
        assert_eq!(table.apply(&drained), "");
        let removal = ServiceOp::Remove(Frontend::Address([10, 1, 3, 0].into()));
        let removed = table.apply(&[removal]);
        assert!(removed.ends_with("delete chain inet networkdb-services rr-vips4-49\n"));
    }

    proptest! {
        #[test]
        fn each_target_has_as_many_slots_as_its_weight(
            steps in prop::collection::vec(prop::collection::btree_map(1..8_u8, 0..4_u32, 0..6), 1..8),
        ) {
            let mut table = ServicesTable::default();
            for mut weights in steps {
                table.apply(&[set(1, weights.clone())]);
                weights.retain(|_, weight| *weight > 0);
                let (frontend, (_, held)) = table.services().pop_first().unwrap();
                prop_assert_eq!(ServiceOp::Set(frontend, held), set(1, weights));
            }
        }
    }
}
