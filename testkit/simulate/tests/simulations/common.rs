//! Clusters and helpers for all tests.

use std::time::Duration;

use bytes::Bytes;
use networkdb::internal::Stats;
use networkdb::internal::engine::Lookup;
use networkdb::{Key, NetworkId, TableName};
use simulate::sim::{Conditions, Setup, Sim};

/// Time limit for each step.
pub(crate) const BUDGET: Duration = Duration::from_secs(120);

pub(crate) fn network() -> NetworkId {
    NetworkId::new("net").expect("a valid name")
}

pub(crate) fn table() -> TableName {
    TableName::new("table").expect("a valid name")
}

pub(crate) fn key(number: usize) -> Key {
    Key::new(format!("key-{number}")).expect("a valid name")
}

/// Starts a cluster whose nodes are not attached to a network.
pub(crate) fn cluster(setup: Setup, nodes: usize) -> Sim {
    let mut sim = Sim::cluster(setup, nodes);
    members_agree(&mut sim);
    sim
}

/// Starts a cluster whose nodes are all attached to the network, and waits until it is idle.
pub(crate) fn attached(setup: Setup, nodes: usize) -> Sim {
    let mut sim = cluster(setup, nodes);
    for node in 0..nodes {
        attach(&mut sim, node);
    }
    sim.run_for(Duration::from_secs(1));
    for node in 0..nodes {
        let listed = sim.engine(node).roster().attached(&network()).len();
        assert_eq!(listed, nodes, "attachments did not spread");
    }
    sim
}

/// Waits until all running nodes list exactly the running nodes. Returns the time that it took.
pub(crate) fn members_agree(sim: &mut Sim) -> Duration {
    let agreed = sim.run_until(BUDGET, Sim::members_agree);
    agreed.expect("nodes list different members")
}

pub(crate) fn attach(sim: &mut Sim, node: usize) {
    sim.with(node, |engine, now| engine.join_network(&network(), now))
        .expect("the node is up")
        .expect("not attached yet");
}

/// Creates or updates keys at once.
pub(crate) fn write(
    sim: &mut Sim,
    node: usize,
    keys: impl IntoIterator<Item = usize>,
    value: impl Into<Bytes>,
) {
    let (network, table, value) = (network(), table(), value.into());
    sim.with(node, |engine, now| {
        for key in keys.into_iter().map(key) {
            let updated = engine.update_entry(&network, &table, &key, value.clone(), now);
            if updated.is_err() {
                let created = engine.create_entry(&network, &table, &key, value.clone(), now);
                created.expect("the key is free when it cannot be updated");
            }
        }
    })
    .expect("the node is up");
}

/// Creates or updates keys while all pushes are lost.
pub(crate) fn write_unpushed(
    sim: &mut Sim,
    node: usize,
    keys: impl IntoIterator<Item = usize>,
    value: &'static str,
) {
    sim.set_conditions(Conditions::lossy(1.0));
    write(sim, node, keys, value);
    // Digests are sent 10 ms after the last push.
    sim.run_for(Duration::from_millis(9));
    sim.set_conditions(Conditions::good());
}

pub(crate) fn delete(sim: &mut Sim, node: usize, number: usize) {
    sim.with(node, |engine, now| {
        engine.delete_entry(&network(), &table(), &key(number), now)
    })
    .expect("the node is up")
    .expect("the entry is visible");
}

pub(crate) fn lookup(sim: &Sim, node: usize, number: usize) -> Lookup {
    sim.lookup(node, &network(), &table(), &key(number))
}

pub(crate) fn is_visible(sim: &Sim, node: usize, number: usize) -> bool {
    matches!(lookup(sim, node, number), Lookup::Visible { .. })
}

/// Returns the number of records of the network on a node.
pub(crate) fn len(sim: &Sim, node: usize) -> usize {
    let tables = sim.engine(node).store().network(&network());
    tables.map_or(0, |tables| tables.len())
}

/// Returns the sum of a counter over all running nodes.
pub(crate) fn sum(sim: &Sim, counter: impl Fn(&Stats) -> u64) -> u64 {
    let up = sim.up().into_iter();
    up.map(|node| counter(sim.engine(node).stats())).sum()
}

/// Waits until all attached nodes hold the same records, and checks their watchers. Returns the time that it took.
pub(crate) fn agree(sim: &mut Sim) -> Duration {
    let took = sim.run_until(BUDGET, |sim| sim.network_agrees(&network()));
    let took = took.unwrap_or_else(|| panic!("no agreement within {BUDGET:?}"));
    for node in sim.up() {
        let seen = sim.seen(node).keys();
        let seen = seen.filter(|(of, ..)| *of == network()).count();
        let read = sim.table(node, &network(), &table()).len();
        assert_eq!(seen, read, "n{node}: watchers and readers");
    }
    took
}
