//! Large simulated clusters: time to form, and cost of an event per node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use networkdb::Key;
use networkdb::internal::engine::Lookup;
use networkdb::internal::wire::frame::DATAGRAM_OVERHEAD;
use networkdb::internal::wire::{self, Message};

use super::cluster::Simulated;
use super::figure::{Report, Unit};
use super::load::Load;
use super::rows::Mode;
use simulate::sim::{Conditions, KIND_GOSSIP, Setup, Sim};
use simulate::spread::{Spread, spread};

/// Virtual time limit for each step.
const LIMIT: Duration = Duration::from_secs(600);
/// Share of lost datagrams, and of failed nodes.
const FAULTS: f64 = 0.05;
/// Measured events.
const EVENTS: usize = 20;
/// Virtual time between two events, in which the first and its digests arrive.
const PAUSE: Duration = Duration::from_millis(200);

fn nodes_max(mode: Mode) -> usize {
    mode.nodes.unwrap_or(mode.pick(10, 100, 1_000))
}

pub(super) fn roster(mode: Mode, report: Report) -> Result<()> {
    let nodes = nodes_max(mode);
    let mut times = Vec::new();
    for seed in 0..mode.pick(1, 3, 1) {
        let setup = Setup {
            conditions: Conditions::lossy(0.01),
            ..Setup::new(seed)
        };
        let time = Sim::cluster(setup, nodes).run_until(LIMIT, Sim::members_agree);
        times.push(time.context("no agreement within ten virtual minutes")?);
    }
    report.times(format!("N={nodes} form a cluster, 1 % loss"), &times);
    Ok(())
}

pub(super) fn scale(mode: Mode, report: Report) -> Result<()> {
    for nodes in [10, 100, 1_000, 3_000, 10_000] {
        if nodes > nodes_max(mode) {
            break;
        }
        let cost = events(nodes)?;
        report.times(format!("N={nodes}: one key to all"), &cost.times);
        let add =
            |what, unit, values: &[f64]| report.add(format!("N={nodes}: {what}"), unit, values);
        add("hops to the last node", Unit::Number, &cost.hops);
        add(
            "copies of an event received by a node",
            Unit::Number,
            &[cost.copies],
        );
        add(
            "datagrams sent by a node for an event",
            Unit::Number,
            &[cost.datagrams],
        );
        add(
            "bytes sent by a node for an event",
            Unit::Bytes,
            &[cost.bytes],
        );
        add(
            "share of receptions in syncs",
            Unit::Percent,
            &[100.0 * cost.synced],
        );
    }
    Ok(())
}

/// Measures writes with 5 % loss and 5 % failed nodes.
pub(super) fn faults(mode: Mode, report: Report) -> Result<()> {
    for (nodes, writes) in [(100, mode.pick(1, 100, 100)), (1_000, 20), (10_000, 5)] {
        if nodes > nodes_max(mode).max(100) {
            break;
        }
        let spreads = spread(Setup::new(1), nodes, FAULTS, writes);
        for (at, share) in ["90 %", "99 %", "all"].into_iter().enumerate() {
            let times: Vec<Duration> = spreads.iter().map(|it| it.reached[at]).collect();
            report.times(format!("N={nodes}: virtual time to {share}"), &times);
        }
        let copies: Vec<f64> = spreads.iter().map(|it: &Spread| it.copies).collect();
        report.add(
            format!("N={nodes}: copies with faults"),
            Unit::Number,
            &copies,
        );
    }
    Ok(())
}

/// Cost of an event.
#[derive(Debug)]
struct Cost {
    times: Vec<Duration>,
    /// Hops from the writer to the last node that received the event by push.
    hops: Vec<f64>,
    copies: f64,
    datagrams: f64,
    bytes: f64,
    synced: f64,
}

fn events(nodes: usize) -> Result<Cost> {
    let mut cluster = Simulated::start(4, nodes)?;
    cluster.sim.run_for(Duration::from_secs(5));
    let before = totals(&cluster.sim);
    let (mut load, mut times, mut hops) = (Load::new(15), Vec::new(), Vec::new());
    let (mut datagrams, mut bytes) = (0, 0);
    for _ in 0..EVENTS {
        let ((key, value), writer) = (load.entry(), load.below(nodes));
        cluster.sim.sent = Some(Vec::new());
        cluster.sim.received = Some(Vec::new());
        cluster.create(writer, &key, value)?;
        times.push(run_until_visible(&mut cluster, &key)?);
        cluster.sim.run_for(PAUSE);
        let sent = cluster.sim.sent.take().unwrap_or_default();
        let received = cluster.sim.received.take().unwrap_or_default();
        for (_, _, payload) in sent.iter().filter(|(_, _, payload)| is_gossip(payload)) {
            datagrams += 1;
            bytes += payload.len() + DATAGRAM_OVERHEAD;
        }
        hops.push(f64::from(hops_of(&key, writer, &received)));
    }
    let (received, synced) = totals(&cluster.sim);
    let receptions = ((nodes - 1) * EVENTS) as f64;
    let everywhere = (nodes * EVENTS) as f64;
    Ok(Cost {
        times,
        hops,
        copies: (received - before.0) as f64 / receptions,
        datagrams: f64::from(datagrams) / everywhere,
        bytes: bytes as f64 / everywhere,
        synced: (synced - before.1) as f64 / receptions,
    })
}

fn is_gossip(payload: &Bytes) -> bool {
    payload.first() == Some(&KIND_GOSSIP)
}

/// Returns the longest path of a write, following for each node the datagram that brought the write first.
fn hops_of(key: &Key, writer: usize, received: &[(usize, usize, Bytes)]) -> u32 {
    let mut hops = BTreeMap::from([(writer, 0)]);
    let is_it = |message: &Message| {
        if let Message::Records(records) = message {
            return records.iter().any(|record| record.key == *key);
        }
        matches!(message, Message::Table(record) if record.key == *key)
    };
    for (from, to, payload) in received.iter().filter(|(_, _, p)| is_gossip(p)) {
        let Some(steps) = hops.get(from).copied().filter(|_| !hops.contains_key(to)) else {
            continue;
        };
        if wire::decode(payload.slice(1..)).messages.iter().any(is_it) {
            hops.insert(*to, steps + 1);
        }
    }
    hops.into_values().max().unwrap_or(0)
}

/// Runs the simulation until all nodes show a key. Returns the virtual time that passed.
fn run_until_visible(cluster: &mut Simulated, key: &Key) -> Result<Duration> {
    let (network, table) = (&cluster.network, &cluster.table);
    let mut missing: BTreeSet<usize> = (0..cluster.sim.count()).collect();
    let seen = cluster.sim.run_until(LIMIT, |sim| {
        missing.retain(|node| {
            let found = sim.lookup(*node, network, table, key);
            !matches!(found, Lookup::Visible { .. })
        });
        missing.is_empty()
    });
    seen.context("an event did not reach all")
}

/// Returns the events that all nodes received by push, and the new records that they received by sync.
fn totals(sim: &Sim) -> (u64, u64) {
    let stats = (0..sim.count()).map(|node| *sim.engine(node).stats());
    stats.fold((0, 0), |(events, synced), stats| {
        let taken = stats.sync_records_received - stats.sync_records_stale;
        (events + stats.events_received, synced + taken)
    })
}
