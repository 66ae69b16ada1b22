//! Time until a crashed node is removed, and until a partition is repaired.
//!
//! A crash is the end of the node's own runtime: its tasks stop and its sockets are closed, as after SIGKILL. Real
//! partitions need root, so partitions are simulated, in virtual time.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use networkdb::internal::{Config, Node, NodeConfig};
use tokio::runtime::{Builder, Runtime};

use super::cluster::{self, Cluster, Simulated, wait_until};
use super::figure::Report;
use super::load::Load;
use super::rows::Mode;
use lab::e2e::process::now;
use simulate::sim::Sim;

/// Time limit for each step.
const LIMIT: Duration = Duration::from_secs(60);
/// Nodes of a cluster in which one crashes.
const NODES: usize = 5;
/// Entries per node in a partitioned cluster.
const ENTRIES: usize = 200;

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    for (name, protocol) in [("default", Config::lan()), ("fast", Config::fast())] {
        let with = NodeConfig {
            protocol,
            ..cluster::sealed()
        };
        let times = crashes(mode.pick(1, 6, 12), &with)?;
        let what = format!("crash of 1 of 5, {name} preset: removed by all");
        report.times(what, &times);
    }
    Ok(())
}

pub(super) fn heal(mode: Mode, report: Report) -> Result<()> {
    let length = Duration::from_secs(mode.pick(10, 10, 30));
    for (what, left) in [("3 | 3", 3), ("1 | 5", 1)] {
        let seeds = 0..mode.pick(1, 10, 50);
        let times = seeds.map(|seed| partition(seed, left, length));
        let times = times.collect::<Result<Vec<_>>>()?;
        let what = format!("partition {what}: virtual time until repaired");
        report.times(what, &times);
    }
    Ok(())
}

/// Starts several clusters and crashes one node of each. Returns the times until the others removed it.
fn crashes(clusters: usize, with: &NodeConfig) -> Result<Vec<Duration>> {
    let runtime = cluster::runtime()?;
    let mut alive = Vec::new();
    for _ in 0..clusters {
        alive.push(runtime.block_on(with_victim(with))?);
    }
    // The delays prevent that all crashes happen at the same point of a probe period.
    let mut crashing = Vec::new();
    for (number, (cluster, victim, handle)) in alive.into_iter().enumerate() {
        let delay = Duration::from_millis(137 * number as u64);
        crashing.push(runtime.spawn(async move {
            tokio::time::sleep(delay).await;
            victim.shutdown_background();
            let start = now();
            let is_removed = || {
                let mut nodes = cluster.nodes.iter();
                nodes.all(|node| node.cluster_peers().len() == NODES - 1)
            };
            let removed = wait_until("all to remove the crashed node", LIMIT, is_removed).await;
            // Dropping the handle earlier would make the node leave the cluster.
            drop(handle);
            removed.map(|()| start.elapsed())
        }));
    }
    let mut times = Vec::new();
    for crash in crashing {
        times.push(runtime.block_on(crash)??);
    }
    runtime.shutdown_timeout(Duration::from_secs(5));
    Ok(times)
}

/// Starts a cluster in which one node has its own runtime.
async fn with_victim(with: &NodeConfig) -> Result<(Cluster, Runtime, Node)> {
    let cluster = Cluster::start(NODES - 1, with).await?;
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let (with, seed) = (with.clone(), cluster.nodes[0].gossip_addr().to_string());
    let network = cluster.network.clone();
    let starting = runtime.spawn(async move {
        let node = Node::start(with).await?;
        node.join(&[seed]).await?;
        node.join_network(&network).await?;
        Ok::<_, anyhow::Error>(node)
    });
    let victim = starting.await??;
    let is_known = || {
        let mut nodes = cluster.nodes.iter().chain([&victim]);
        nodes.all(|node| node.cluster_peers().len() == NODES)
    };
    wait_until("all nodes to know the victim", LIMIT, is_known).await?;
    Ok((cluster, runtime, victim))
}

/// Partitions a cluster of six nodes. Returns the time from the end of the partition until every node shows all entries.
fn partition(seed: u64, left: usize, length: Duration) -> Result<Duration> {
    let mut cluster = Simulated::start(seed, 6)?;
    for (number, (key, value)) in Load::new(seed).entries(6 * ENTRIES).iter().enumerate() {
        cluster.create(number % 6, key, value.clone())?;
    }
    let Simulated {
        mut sim,
        network,
        table,
    } = cluster;
    let shows_all = |sim: &Sim| {
        let count = |node| sim.table(node, &network, &table).len();
        (0..6).all(|node| count(node) == 6 * ENTRIES) && sim.members_agree()
    };
    let agreed = sim.run_until(LIMIT, shows_all);
    agreed.context("the cluster never agreed")?;
    let nodes: Vec<usize> = (0..6).collect();
    sim.partition(&nodes[..left], &nodes[left..]);
    sim.run_for(length);
    ensure!(!shows_all(&sim), "the partition had no effect");
    sim.heal();
    sim.run_until(LIMIT, shows_all)
        .context("not repaired after a minute")
}
