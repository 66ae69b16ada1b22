//! Cost of a write per key and receiver with 50 nodes, which get direct pushes, and with 100, which use broadcast trees.
//!
//! The cost is what all nodes send and compute until the last digests, minus that of the same time without writes. The two
//! clusters take turns.

use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;

use super::cluster::{self, Cluster, sent_bytes};
use super::figure::{Report, Unit};
use super::load::{Load, cpu_time};
use super::rows::Mode;
use lab::e2e::process::now;

/// Time limit for the keys of one turn.
const LIMIT: Duration = Duration::from_secs(60);
/// Time after the last write in which its digests and their repetitions are sent.
const AFTERMATH: Duration = Duration::from_secs(2);
/// Pause between single keys, in which the first digests are sent.
const PAUSE: Duration = Duration::from_millis(50);

/// Bytes and seconds of CPU time.
type Cost = [f64; 2];

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let sizes = mode.pick([3, 4], [50, 100], [50, 100]);
    let burst = mode.pick(100, 10_000, 10_000);
    let loads = [
        ("single keys", mode.pick(1, 40, 100), 1),
        ("burst", 1, burst),
    ];
    let mut costs: [[Vec<Cost>; 2]; 2] = Default::default();
    for _ in 0..mode.pick(1, 3, 5) {
        for (size, nodes) in sizes.into_iter().enumerate() {
            let runtime = cluster::runtime()?;
            runtime.block_on(async {
                let cluster = Cluster::start(nodes, &cluster::sealed()).await?;
                let (mut load, mut entries) = (Load::new(21), 0);
                // The first write creates the table.
                writes(&cluster, &mut load, (1, 1), &mut entries).await?;
                for (kind, (_, times, keys)) in loads.into_iter().enumerate() {
                    let cost = writes(&cluster, &mut load, (times, keys), &mut entries).await?;
                    costs[kind][size].push(cost);
                }
                anyhow::Ok(())
            })?;
            runtime.shutdown_timeout(Duration::from_secs(5));
        }
    }
    for ((name, ..), [small, large]) in loads.into_iter().zip(costs) {
        let parts = [("bytes", Unit::Bytes), ("CPU", Unit::Seconds)];
        for (at, (what, unit)) in parts.into_iter().enumerate() {
            for (nodes, costs) in sizes.into_iter().zip([&small, &large]) {
                let values: Vec<f64> = costs.iter().map(|cost| cost[at]).collect();
                report.add(
                    format!("N={nodes}, {name}: {what} per key and receiver"),
                    unit,
                    &values,
                );
            }
            let ratios: Vec<f64> = large
                .iter()
                .zip(&small)
                .map(|(it, to)| it[at] / to[at])
                .collect();
            report.add(
                format!("{name}: {what} at N=100, relative to N=50"),
                Unit::Number,
                &ratios,
            );
        }
    }
    Ok(())
}

/// Writes some keys several times, each time on the next node. Returns the cost per key and receiver.
async fn writes(
    cluster: &Cluster,
    load: &mut Load,
    (times, keys): (usize, usize),
    entries: &mut usize,
) -> Result<Cost> {
    let (start, before) = (now(), totals(cluster).await?);
    for turn in 0..times {
        cluster
            .write(turn % cluster.nodes.len(), load.entries(keys))
            .await?;
        sleep(PAUSE).await;
    }
    sleep(AFTERMATH).await;
    *entries += times * keys;
    cluster.until_agreed(*entries, LIMIT).await?;
    let (took, after) = (start.elapsed(), totals(cluster).await?);
    sleep(AFTERMATH).await;
    let (idle, share) = (totals(cluster).await?, took.div_duration_f64(AFTERMATH));
    let receptions = (times * keys * (cluster.nodes.len() - 1)) as f64;
    Ok([0, 1].map(|at| (after[at] - before[at] - (idle[at] - after[at]) * share) / receptions))
}

async fn totals(cluster: &Cluster) -> Result<Cost> {
    let bytes: u64 = cluster.stats().await?.iter().map(sent_bytes).sum();
    Ok([bytes as f64, cpu_time().as_secs_f64()])
}
