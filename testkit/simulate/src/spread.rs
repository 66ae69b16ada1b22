//! The spread of one write in a large network, with and without faults.
//!
//! The nodes have no failure detector here. So those that have failed stay in every tree and list, as in the first seconds after
//! a failure.

use std::time::Duration;

use networkdb::internal::engine::Lookup;
use networkdb::{Key, NetworkId, TableName};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use crate::sim::{Conditions, Setup, Sim};

/// Virtual time after which a write counts as lost.
const LIMIT: Duration = Duration::from_secs(60);
/// Virtual time after a write has reached all nodes, in which its last copies and digests arrive.
const PAUSE: Duration = Duration::from_secs(2);

/// Spread of one write.
#[derive(Clone, Copy, Debug)]
pub struct Spread {
    /// Virtual time until 90 %, 99 % and all of the live nodes had it; a minute if they had not by then.
    pub reached: [Duration; 3],
    /// Copies that a live node has received on average, in pushes and in syncs.
    pub copies: f64,
}

/// Writes some keys one after the other, each on another node. `faults` is the share of datagrams that are lost, and also
/// the share of nodes that have failed.
#[must_use]
pub fn spread(setup: Setup, nodes: usize, faults: f64, writes: usize) -> Vec<Spread> {
    let network = NetworkId::new("net").expect("a valid name");
    let table = TableName::new("table").expect("a valid name");
    let mut order: Vec<usize> = (0..nodes).collect();
    order.shuffle(&mut StdRng::seed_from_u64(setup.seed));
    let mut sim = Sim::acquainted(setup, nodes, &network);
    sim.run_for(Duration::from_secs(1));
    let failed = (0..nodes).take_while(|count| (*count as f64) < faults * nodes as f64 - 0.5);
    let (failed, live) = order.split_at(failed.count());
    failed.iter().for_each(|node| sim.crash(*node));
    sim.set_conditions(Conditions::lossy(faults));
    let writers = live.iter().cycle().take(writes).enumerate();
    let spreads = writers.map(|(number, writer)| {
        let key = Key::new(format!("key-{number}")).expect("a valid name");
        let before = copies(&sim, live);
        let created = sim.with(*writer, |engine, now| {
            engine.create_entry(&network, &table, &key, vec![7; 64].into(), now)
        });
        created.expect("the node is up").expect("the key is new");
        let (start, mut missing) = (sim.elapsed(), live.to_vec());
        let reached = [90, 99, 100].map(|percent| {
            let is_reached = sim.run_until(LIMIT, |sim| {
                let found = |node| sim.lookup(node, &network, &table, &key);
                missing.retain(|node| !matches!(found(*node), Lookup::Visible { .. }));
                100 * (live.len() - missing.len()) >= percent * live.len()
            });
            is_reached.map_or(LIMIT, |_| sim.elapsed() - start)
        });
        sim.run_for(PAUSE);
        let copies = (copies(&sim, live) - before) as f64 / (live.len() - 1) as f64;
        Spread { reached, copies }
    });
    spreads.collect()
}

fn copies(sim: &Sim, nodes: &[usize]) -> u64 {
    let stats = nodes.iter().map(|node| sim.engine(*node).stats());
    stats
        .map(|it| it.events_received + it.sync_records_received)
        .sum()
}
