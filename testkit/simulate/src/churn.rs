//! A steady load: one node creates entries and deletes them a second later.
//!
//! It shows how much memory tombstones need while all nodes are up. The test suite runs it at a small scale, and the
//! program `simulate` at any.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use networkdb::{Key, NetworkId, TableName, WriteError};

use crate::sim::{Setup, Sim};

/// Time between two groups of writes.
const TICK: Duration = Duration::from_millis(10);
/// Groups of writes after which an entry is deleted.
const TICKS_KEPT: usize = 100;
/// Bytes of each value.
const VALUE: &[u8] = &[7; 64];

/// The load, and the cluster that it runs on.
#[derive(Clone, Copy, Debug)]
pub struct Churn {
    /// Nodes, all attached to one network.
    pub nodes: usize,
    /// Creates per second, and as many deletes.
    pub per_second: usize,
    /// Duration of the load.
    pub time: Duration,
    /// Limit for the memory of the tables of each node.
    pub memory_max: usize,
}

/// Outcome of a load.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Outcome {
    /// Largest size of the tables of a node in bytes.
    pub memory: usize,
    /// Largest number of records of a node, tombstones included.
    pub records: usize,
    /// Creates that were refused.
    pub refused: usize,
    /// Records received in syncs, by all nodes.
    pub synced: u64,
}

impl Churn {
    /// Runs the load. `report` is called with the time and the outcome so far, once per virtual minute.
    ///
    /// # Panics
    /// Panics if the cluster does not form or refuses a write for another reason than its limits.
    pub fn run(self, seed: u64, mut report: impl FnMut(Duration, Outcome)) -> Outcome {
        let mut setup = Setup::new(seed);
        setup.config.memory_max = self.memory_max;
        let network = NetworkId::new("net").expect("a short name");
        let mut sim = Sim::cluster(setup, self.nodes);
        sim.run_until(Duration::from_secs(60), Sim::members_agree)
            .expect("the cluster forms");
        for node in 0..self.nodes {
            let joined = sim.with(node, |engine, now| engine.join_network(&network, now));
            joined.expect("it is up").expect("it is not attached yet");
        }
        sim.run_for(Duration::from_secs(1));
        let (mut outcome, mut alive) = (Outcome::default(), VecDeque::new());
        let ticks = self.time.as_millis() / TICK.as_millis();
        for tick in 1..=ticks {
            let created = self.write(&mut sim, &network, tick, &mut alive);
            outcome.refused += created;
            sim.run_for(TICK);
            if tick % 100 == 0 {
                outcome.observe(&sim, &network);
            }
            if tick % 6_000 == 0 {
                report(TICK * u32::try_from(tick).expect("below a year"), outcome);
            }
        }
        outcome
    }

    /// Creates the entries of one tick and deletes those of an earlier one. Returns the number of refused creates.
    fn write(
        self,
        sim: &mut Sim,
        network: &NetworkId,
        tick: u128,
        alive: &mut VecDeque<Vec<Key>>,
    ) -> usize {
        let table = TableName::new("table").expect("a short name");
        let count = self.per_second / 100;
        let due = if alive.len() >= TICKS_KEPT {
            alive.pop_front()
        } else {
            None
        };
        // Not the node that leads the agreement about tombstones.
        let written = sim.with(self.nodes - 1, |engine, now| {
            let mut keys = Vec::with_capacity(count);
            for number in 0..count {
                let key = Key::new(format!("key-{tick:012}-{number:08}")).expect("a short name");
                let value = Bytes::from_static(VALUE);
                match engine.create_entry(network, &table, &key, value, now) {
                    Ok(()) => keys.push(key),
                    Err(WriteError::Full { .. } | WriteError::OutOfMemory { .. }) => {}
                    Err(error) => panic!("{error}"),
                }
            }
            for key in due.into_iter().flatten() {
                let deleted = engine.delete_entry(network, &table, &key, now);
                deleted.expect("deletes always work");
            }
            keys
        });
        let keys = written.expect("the node is up");
        let refused = count - keys.len();
        alive.push_back(keys);
        refused
    }
}

impl Outcome {
    fn observe(&mut self, sim: &Sim, network: &NetworkId) {
        self.synced = 0;
        for node in sim.up() {
            let engine = sim.engine(node);
            self.memory = self.memory.max(engine.memory().0);
            let stats = engine.network_stats(network).expect("it is attached");
            self.records = self.records.max(stats.entries);
            self.synced += engine.stats().sync_records_received;
        }
    }
}
