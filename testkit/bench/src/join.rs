//! A node joins a network with entries: time until all entries are readable, and received traffic.
//!
//! The node is already a member of the cluster. The time starts with the call of `join_network`.

use std::time::Duration;

use anyhow::{Context as _, Result};
use networkdb::internal::Node;

use super::cluster::{self, Cluster, received_bytes, wait_until};
use super::figure::{Report, Unit};
use super::load::{Load, cpu_time};
use super::rows::Mode;
use lab::e2e::process::now;

/// Time limit for each step.
const LIMIT: Duration = Duration::from_secs(120);

/// Measurements of one join.
#[derive(Clone, Copy, Debug)]
struct Outcome {
    /// Time until `join_network` returned.
    answered: Duration,
    /// Time until the joiner held all entries.
    complete: Duration,
    bytes: f64,
    /// Records received by sync, per entry.
    copies: f64,
    /// CPU time of all nodes in `complete`.
    cpu: Duration,
}

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let entries = mode.pick(1_000, 100_000, 100_000);
    for (holders, entries, rounds) in [
        (1, entries, mode.pick(1, 3, 7)),
        (1, 1_000_000, mode.pick(0, 0, 2)),
        (5, entries, mode.pick(1, 2, 5)),
    ] {
        if rounds == 0 {
            continue;
        }
        let runtime = cluster::runtime()?;
        let outcomes = runtime.block_on(rounds_of(holders, entries, rounds))?;
        runtime.shutdown_timeout(Duration::from_secs(5));
        let times = |time: fn(&Outcome) -> Duration| outcomes.iter().map(time).collect::<Vec<_>>();
        let values = |value: fn(&Outcome) -> f64| outcomes.iter().map(value).collect::<Vec<_>>();
        let what = |what| format!("{entries} entries on N={holders}: {what}");
        report.times(what("all readable"), &times(|o| o.complete));
        report.times(what("join_network returns"), &times(|o| o.answered));
        report.times(what("CPU time of all"), &times(|o| o.cpu));
        report.add(what("bytes received"), Unit::Bytes, &values(|o| o.bytes));
        report.add(what("copies received"), Unit::Number, &values(|o| o.copies));
    }
    Ok(())
}

async fn rounds_of(holders: usize, entries: usize, rounds: usize) -> Result<Vec<Outcome>> {
    let cluster = Cluster::start(holders, &cluster::sealed()).await?;
    cluster.write(0, Load::new(11).entries(entries)).await?;
    cluster.until_agreed(entries, LIMIT).await?;
    let mut outcomes = Vec::new();
    for _ in 0..rounds {
        outcomes.push(once(&cluster, entries).await?);
    }
    Ok(outcomes)
}

async fn once(cluster: &Cluster, entries: usize) -> Result<Outcome> {
    let joiner = Node::start(cluster::sealed()).await?;
    let seed = cluster.nodes[0].gossip_addr().to_string();
    joiner.join(&[seed]).await?;
    let members = cluster.nodes.len() + 1;
    let knows = || joiner.peers(&cluster.network).len() + 1 == members;
    wait_until("the joiner to know all attachments", LIMIT, knows).await?;
    let known_by = |node: &Node| node.cluster_peers().len() == members;
    let is_known = || cluster.nodes.iter().all(known_by);
    wait_until("all nodes to know the joiner", LIMIT, is_known).await?;
    let before = joiner.stats().await?;
    let (start, cpu_before) = (now(), cpu_time());
    joiner.join_network(&cluster.network).await?;
    let answered = start.elapsed();
    let first = &cluster.nodes[0];
    let is_complete = || joiner.digest(&cluster.network) == first.digest(&cluster.network);
    wait_until("the joiner to hold all entries", LIMIT, is_complete).await?;
    let (complete, cpu) = (start.elapsed(), cpu_time() - cpu_before);
    let stats = joiner.network_stats(&cluster.network).await;
    let held = stats.context("the joiner is attached")?.entries;
    anyhow::ensure!(held == entries, "{held} entries, not {entries}");
    let after = joiner.stats().await?;
    let records = after.sync_records_received - before.sync_records_received;
    joiner.close().await;
    let has_left = || {
        cluster
            .nodes
            .iter()
            .all(|node| node.cluster_peers().len() < members)
    };
    wait_until("the joiner to leave", LIMIT, has_left).await?;
    Ok(Outcome {
        answered,
        complete,
        bytes: (received_bytes(&after) - received_bytes(&before)) as f64,
        copies: records as f64 / entries as f64,
        cpu,
    })
}
