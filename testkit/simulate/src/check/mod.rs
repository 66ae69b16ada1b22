//! A simulated cluster that is checked after every step against the invariants and the reference model.
//!
//! During faults: versions on a node never go back, watchers see the same as readers, first reads are complete, and no queue
//! exceeds its limit. No two nodes get the same claim. After the faults: all invariants of `docs/internals/protocol.md` hold within a
//! time limit, and hold again after all dead records have expired.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use networkdb::internal::Version;
use networkdb::internal::engine::{Digest, NetworkTables, Table, value_hash};
use networkdb::{NetworkId, TableName};

use crate::model::Model;
use crate::op::{EntryRef, Op};
use crate::sim::{Setup, Sim};

use claims::Claims;
use first_read::Joins;
use stored::Stored;

mod apply;
mod claims;
mod first_read;
mod recovery;
mod stored;

/// Largest number of timers of a node, per node of the cluster and per network.
const TIMERS_PER_PEER: usize = 40;
/// Additional timers that a node may set.
const TIMERS_BASE: usize = 1_000;
/// Steps between two comparisons of watchers and readers.
const WATCH_EVERY: u64 = 256;

/// Tables of the keys with even and odd numbers.
const TABLES: [&str; 2] = ["even", "odd"];

/// A broken invariant.
#[derive(Clone, Debug)]
pub struct Failure {
    /// Number of the invariant in `docs/internals/protocol.md`.
    pub invariant: u8,
    /// Description of the failure.
    pub what: String,
    /// Virtual time.
    pub at: Duration,
    /// Number of operations before the failure.
    pub step: usize,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            invariant,
            what,
            at,
            step,
        } = self;
        write!(f, "step {step}, {at:?}: invariant {invariant}: {what}")
    }
}

/// Entries of one network on a node, as of the last check.
#[derive(Debug)]
struct Held {
    tables: Arc<NetworkTables>,
    /// Time at which the node has attached or started.
    since: Duration,
    /// Digest and number of records. The digest leaves out those that are about to expire.
    digest: (Digest, usize),
    versions: BTreeMap<usize, Version>,
    /// Versions in the stored table.
    stored: BTreeMap<usize, Version>,
}

/// A cluster under test.
#[derive(Debug)]
pub struct World {
    /// The cluster.
    pub sim: Sim,
    /// Expected state.
    pub model: Model,
    /// The operations so far, as lines of a scenario.
    pub history: Vec<String>,
    networks: Vec<NetworkId>,
    by_name: BTreeMap<NetworkId, usize>,
    tables: [TableName; 2],
    held: Vec<BTreeMap<usize, Held>>,
    in_cluster: Vec<bool>,
    joins: Joins,
    stored: Stored,
    claims: Claims,
    /// Nodes that were stopped in good order: their own entries are on disk.
    stopped: BTreeSet<usize>,
    /// Forged bytes may have been accepted, so the data is not checked.
    is_tampered: bool,
    /// The clocks ran at different rates.
    is_skewed: bool,
    steps: usize,
}

impl World {
    /// Starts a cluster whose nodes join the first three, and waits until it has formed.
    pub fn new(setup: Setup, nodes: usize, networks: usize) -> Result<Self, Failure> {
        let mut sim = Sim::new(setup);
        for node in 0..nodes {
            sim.add_node();
            let first: Vec<usize> = (0..node.min(3)).collect();
            sim.join_all(node, &first);
        }
        for node in 0..nodes.min(3) {
            let others: Vec<usize> = (0..nodes.min(3)).filter(|other| *other != node).collect();
            sim.join_all(node, &others);
        }
        let name = |n| NetworkId::new(format!("net{n}")).expect("a short name");
        let table = |n| TableName::new(n).expect("a short name");
        let mut world = Self {
            sim,
            model: Model::default(),
            history: Vec::new(),
            networks: (0..networks).map(name).collect(),
            by_name: (0..networks).map(|n| (name(n), n)).collect(),
            tables: TABLES.map(table),
            held: (0..nodes).map(|_| BTreeMap::new()).collect(),
            in_cluster: vec![true; nodes],
            joins: Joins::default(),
            stored: Stored::default(),
            claims: Claims::default(),
            stopped: BTreeSet::new(),
            is_tampered: false,
            is_skewed: false,
            steps: 0,
        };
        for node in 0..nodes {
            world.set_rule(node);
        }
        world.run_until("the cluster did not form", Self::check_members)?;
        Ok(world)
    }

    /// Applies the operations of a scenario. Skips empty lines and comments that start with `#`.
    pub fn run_scenario(&mut self, scenario: &str) -> Result<(), Failure> {
        for line in scenario.lines() {
            let line = line.split('#').next().unwrap_or_default().trim();
            let (at, words) = match line.strip_prefix('[').and_then(|l| l.split_once(']')) {
                Some((at, words)) => (at.trim().parse::<f64>().ok(), words),
                None => (None, line),
            };
            let words = words.split(" -> ").next().unwrap_or_default();
            if words.trim().is_empty() {
                continue;
            }
            if let Some(at) = at {
                self.run_to(Duration::from_secs_f64(at))?;
            }
            let op: Op = words.parse().expect("scenarios contain valid operations");
            self.apply(&op)?;
        }
        Ok(())
    }

    /// Runs until a virtual time after the start, and checks every step.
    pub fn run_to(&mut self, elapsed: Duration) -> Result<(), Failure> {
        while let Some(node) = self.sim.step_until(elapsed) {
            self.check_step(node)?;
        }
        Ok(())
    }

    /// Runs for a virtual time, and checks every step.
    pub fn run_for(&mut self, time: Duration) -> Result<(), Failure> {
        self.run_to(self.sim.elapsed() + time)
    }

    /// Returns the number of operations so far.
    #[must_use]
    pub fn steps(&self) -> usize {
        self.steps
    }

    /// Returns true if a node is a member of the cluster while it is up.
    #[must_use]
    pub fn is_in_cluster(&self, node: usize) -> bool {
        self.in_cluster[node]
    }

    fn failure(&self, invariant: u8, what: impl Into<String>) -> Failure {
        Failure {
            invariant,
            what: what.into(),
            at: self.sim.elapsed(),
            step: self.steps,
        }
    }

    /// Checks the state of the node that the last step changed.
    fn check_step(&mut self, node: usize) -> Result<(), Failure> {
        if let Some(violation) = self.sim.take_violation() {
            let (invariant, what) = match violation.strip_prefix("invariant ") {
                Some(rest) => rest.split_once(": ").unwrap_or(("7", rest)),
                None => ("7", violation.as_str()),
            };
            return Err(self.failure(invariant.parse().unwrap_or(7), what));
        }
        let changed: Vec<usize> = self.held[node]
            .iter()
            .filter(|(_, held)| digest_of(&held.tables) != held.digest)
            .map(|(network, _)| *network)
            .collect();
        for network in changed {
            self.check_versions(node, network)?;
        }
        self.check_bounds(node)?;
        self.check_claims(node)?;
        if !self.is_tampered {
            self.check_first_reads(node)?;
        }
        if self.sim.steps().is_multiple_of(WATCH_EVERY) {
            self.check_watch(node)?;
        }
        Ok(())
    }

    fn check_bounds(&self, node: usize) -> Result<(), Failure> {
        let peers = self.held.len() + self.networks.len();
        let timers = self.sim.timers(node);
        if timers > TIMERS_BASE + TIMERS_PER_PEER * peers {
            return Err(self.failure(7, format!("n{node} has {timers} timers set")));
        }
        let streams = self.sim.streams(node);
        // Streams that were just refused are not closed yet.
        if streams > 4 * self.sim.config().streams_max {
            return Err(self.failure(7, format!("n{node} has {streams} streams open")));
        }
        Ok(())
    }

    /// Compares the entries of a network with those of the last check: no version goes back, no own entry expires.
    fn check_versions(&mut self, node: usize, network: usize) -> Result<(), Failure> {
        let Some(held) = self.held[node].get_mut(&network) else {
            return Ok(());
        };
        let found = versions_in(&held.tables);
        held.digest = digest_of(&held.tables);
        let before = std::mem::replace(&mut held.versions, found.clone());
        let stored = stored::versions_in(&held.tables);
        let stored_before = std::mem::replace(&mut held.stored, stored.clone());
        for (key, old) in &stored_before {
            let at = self.sim.elapsed();
            self.check_successor((node, network, *key), old, stored.get(key), at)?;
        }
        let entry = |key| EntryRef { node, network, key };
        for (key, old) in &before {
            match found.get(key) {
                Some(new) if new < old => {
                    let what = format!("n{node} replaced {old:?} of {} by {new:?}", entry(*key));
                    return Err(self.failure(4, what));
                }
                Some(_) => {}
                None => {
                    let expired = self.model.expire(entry(*key));
                    expired.map_err(|what| self.failure(3, what))?;
                }
            }
        }
        for (key, version) in &found {
            if before.get(key) != Some(version) {
                self.model.hold(entry(*key), version);
            }
        }
        Ok(())
    }

    /// Compares the entries that a watcher has received with those that readers see.
    fn check_watch(&self, node: usize) -> Result<(), Failure> {
        let Some(engine) = self.sim.engine_if_up(node) else {
            return Ok(());
        };
        let seen = self.sim.seen(node);
        // The entries of the watcher that no reader has seen yet, by table and ordered by key.
        let mut unread: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let entries: Vec<_> = seen.iter().collect();
        for table in entries.chunk_by(|(a, _), (b, _)| (&a.0, &a.1) == (&b.0, &b.1)) {
            let (network, name, _) = table[0].0;
            let keys = table
                .iter()
                .map(|((.., key), value)| (key.as_str(), Some(&value[..])));
            unread.insert((network.clone(), name.clone()), keys.collect());
        }
        let mut wrong = None;
        for network in engine.store().networks() {
            let tables = engine.store().network(&network);
            for table in tables.map_or(Vec::new(), |tables| tables.tables()) {
                let name = (network.clone(), table.name().clone());
                let keys = unread.entry(name).or_default();
                table.walk(|record| {
                    let (key, Some(value)) = (record.key(), record.value()) else {
                        return;
                    };
                    let found = keys.binary_search_by_key(&key, |(key, _)| key);
                    let watched = found.ok().and_then(|index| keys[index].1.take());
                    if watched != Some(value) {
                        let name = table.name();
                        wrong.get_or_insert_with(|| format!(
                            "readers see {value:?} under {key} of {name} in {network}, the watcher has {watched:?}"
                        ));
                    }
                });
            }
        }
        let left = unread.iter().find_map(|((network, table), keys)| {
            let (key, _) = keys.iter().find(|(_, value)| value.is_some())?;
            Some(format!(
                "only the watcher has {key} of {table} in {network}"
            ))
        });
        match wrong.or(left) {
            Some(what) => Err(self.failure(5, format!("n{node}: {what}"))),
            None => Ok(()),
        }
    }

    /// Updates the list of networks that a node holds.
    fn update_held(&mut self, node: usize) {
        let names = self.sim.engine_if_up(node).map(|e| e.store().networks());
        let names = names.unwrap_or_default();
        let attached = names.iter().filter_map(|name| self.by_name.get(name));
        let concerned: BTreeSet<usize> = attached.chain(self.held[node].keys()).copied().collect();
        for network in concerned {
            let engine = self.sim.engine_if_up(node);
            let tables = engine.and_then(|e| e.store().network(&self.networks[network]));
            let known = self.held[node].get(&network);
            let is_same = match (&tables, known) {
                (Some(tables), Some(known)) => Arc::ptr_eq(tables, &known.tables),
                (None, None) => true,
                (Some(_), None) | (None, Some(_)) => false,
            };
            if is_same {
                continue;
            }
            if !self.stopped.contains(&node) {
                self.model.forget(node, Some(network));
            }
            self.held[node].remove(&network);
            if let Some(tables) = tables {
                let held = Held {
                    tables,
                    since: self.sim.elapsed(),
                    digest: (Digest::default(), 0),
                    versions: BTreeMap::new(),
                    stored: BTreeMap::new(),
                };
                self.held[node].insert(network, held);
            }
        }
        if self.sim.engine_if_up(node).is_some() {
            self.stopped.remove(&node);
        }
    }
}

fn digest_of(tables: &NetworkTables) -> (Digest, usize) {
    (tables.digest(), tables.len())
}

/// Returns the versions of all keys that the model tracks.
fn versions_in(tables: &NetworkTables) -> BTreeMap<usize, Version> {
    let mut found = BTreeMap::new();
    for table in tables_of_model(tables) {
        table.walk(|record| {
            if let Some(key) = key_number(table.name(), record.key()) {
                found.insert(key, record.version());
            }
        });
    }
    found
}

/// Returns the tables with keys that the model tracks.
fn tables_of_model(tables: &NetworkTables) -> Vec<Arc<Table>> {
    let mut tables = tables.tables();
    tables.retain(|table| TABLES.contains(&table.name().as_str()));
    tables
}

/// Returns the number of visible entries of a network, including those that the model does not track.
fn count_visible(tables: &NetworkTables) -> usize {
    let mut count = 0;
    for table in tables.tables() {
        table.walk(|record| count += usize::from(record.value().is_some()));
    }
    count
}

/// Returns the number of a key, or `None` if the model does not track it.
fn key_number(table: &TableName, key: &str) -> Option<usize> {
    let number: usize = key.strip_prefix('k')?.parse().ok()?;
    (table.as_str() == TABLES[number % 2]).then_some(number)
}

/// Returns the visible values that the model tracks, with their hashes.
fn visible_in(tables: &NetworkTables) -> BTreeMap<usize, (Bytes, u128)> {
    let mut visible = BTreeMap::new();
    for table in tables_of_model(tables) {
        table.walk(|record| {
            let key = key_number(table.name(), record.key());
            if let (Some(key), Some(value)) = (key, record.value()) {
                let hash = value_hash(b"", value);
                visible.insert(key, (Bytes::copy_from_slice(value), hash));
            }
        });
    }
    visible
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watcher_that_misses_a_write_is_found() {
        for missed in [
            "n0 create net0 k2 2",
            "n0 update net0 k0 2",
            "n0 delete net0 k0",
        ] {
            let mut world = World::new(Setup::new(1), 1, 1).unwrap();
            world
                .run_scenario("n0 attach net0\nn0 create net0 k0 1")
                .unwrap();
            world.check_watch(0).unwrap();
            world.sim.with(0, |engine, _| engine.set_watching(false));
            let checked = world
                .run_scenario(missed)
                .and_then(|()| world.check_watch(0));
            assert_eq!(checked.unwrap_err().invariant, 5, "{missed}");
        }
    }
}
