//! One key written on one node: time until it is visible on all nodes.
//!
//! The time includes the write. A thread polls one node after the other and yields its core between two polls.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::runtime::Runtime;

use super::cluster::{self, Cluster};
use super::figure::Report;
use super::load::Load;
use super::rows::Mode;
use lab::e2e::process::now;

/// Time limit for one key.
const LIMIT: Duration = Duration::from_secs(10);
/// Pause between two keys, in which the digests of the first are sent.
pub(super) const PAUSE: Duration = Duration::from_millis(20);

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let runtime = cluster::runtime()?;
    for nodes in [3, 10, 30, 100].into_iter().take(mode.pick(1, 4, 4)) {
        for (with, how) in [
            (cluster::sealed(), "sealed"),
            (cluster::on_loopback(), "plain"),
        ] {
            let cluster = runtime.block_on(Cluster::start(nodes, &with))?;
            let times = spread(&runtime, &cluster, mode.pick(2, 100, 500))?;
            report.times(format!("one key to all of N={nodes}, {how}"), &times);
        }
    }
    runtime.shutdown_background();
    Ok(())
}

/// Writes keys one after the other. Returns the time of each until it is visible on all nodes.
pub(super) fn spread(runtime: &Runtime, cluster: &Cluster, keys: usize) -> Result<Vec<Duration>> {
    let mut load = Load::new(9);
    // The first write creates the table and does not count.
    let mut times = Vec::new();
    for number in 0..=keys {
        let (key, value) = load.entry();
        let node = cluster.nodes[number % cluster.nodes.len()].clone();
        let start = now();
        let write = cluster.create(key.clone(), value);
        let written = runtime.spawn(async move { node.perform(write).await });
        for node in &cluster.nodes {
            while !cluster.shows(node, &key) {
                ensure!(start.elapsed() < LIMIT, "not on all nodes after {LIMIT:?}");
                std::thread::yield_now();
            }
        }
        if number > 0 {
            times.push(start.elapsed());
        }
        runtime.block_on(written)??;
        std::thread::sleep(PAUSE);
    }
    Ok(times)
}
