//! Two nodes with 100 k entries differ in a few: traffic and time until they are equal.
//!
//! The nodes have push queues of length 0, as if every push was lost: a digest has to find the difference. The digest is
//! sent about 10 ms after the last write. If it is lost as well, the next digest round finds the difference. That case is
//! simulated with a blocked link, because loopback loses nothing.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use networkdb::internal::{Config, NodeConfig};
use tokio::runtime::Runtime;

use super::cluster::{self, Cluster, Simulated, sent_bytes};
use super::figure::{Report, Unit};
use super::load::Load;
use super::rows::Mode;
use lab::e2e::process::now;

/// Time limit for one repair.
const LIMIT: Duration = Duration::from_secs(30);
/// Time in which all messages arrive.
const CALM: Duration = Duration::from_millis(60);
/// Longer than a push and the following digest, shorter than the time to a suspicion.
const BLOCKED: Duration = Duration::from_millis(100);

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let runtime = cluster::runtime()?;
    let with = NodeConfig {
        protocol: Config {
            push_queue_max: 0,
            ..Config::lan()
        },
        ..cluster::sealed()
    };
    let (mut load, entries) = (Load::new(13), mode.pick(1_000, 100_000, 100_000));
    let cluster = runtime.block_on(async {
        let cluster = Cluster::start(2, &with).await?;
        cluster.write(0, load.entries(entries)).await?;
        cluster.until_agreed(entries, LIMIT).await?;
        Ok::<_, anyhow::Error>(cluster)
    })?;
    for count in [1, 100] {
        let (mut times, mut bytes) = (Vec::new(), Vec::new());
        for _ in 0..mode.pick(1, 20, 100) {
            let (time, sent) = differ(&runtime, &cluster, &mut load, count)?;
            times.push(time);
            bytes.push(sent);
        }
        let what = |what| format!("{count} of 100 k differ: {what}");
        report.times(what("time until equal"), &times);
        let delay = with.protocol.digest_delay;
        let syncs: Vec<Duration> = times.iter().map(|it| it.saturating_sub(delay)).collect();
        report.times(what("time after the digest is due"), &syncs);
        report.add(what("bytes in both directions"), Unit::Bytes, &bytes);
    }
    runtime.shutdown_background();
    let what = "digest lost as well: virtual time until equal";
    report.times(what, &lost(mode)?);
    Ok(())
}

/// Makes the nodes differ in `count` entries. Returns the time until they are equal and the bytes that both sent.
fn differ(
    runtime: &Runtime,
    cluster: &Cluster,
    load: &mut Load,
    count: usize,
) -> Result<(Duration, f64)> {
    std::thread::sleep(CALM);
    let sent = || -> Result<u64> {
        Ok(runtime
            .block_on(cluster.stats())?
            .iter()
            .map(sent_bytes)
            .sum())
    };
    let (entries, before) = (load.entries(count), sent()?);
    let start = now();
    runtime.block_on(cluster.write(0, entries))?;
    ensure!(!cluster.agrees(), "the write was pushed");
    while !cluster.agrees() {
        ensure!(start.elapsed() < LIMIT, "still different after {LIMIT:?}");
        std::thread::yield_now();
    }
    let time = start.elapsed();
    std::thread::sleep(CALM);
    Ok((time, (sent()? - before) as f64))
}

/// Returns the repair times when the first digest is lost.
fn lost(mode: Mode) -> Result<Vec<Duration>> {
    let mut cluster = Simulated::start(3, 2)?;
    let (mut load, mut times) = (Load::new(14), Vec::new());
    for _ in 0..mode.pick(2, 100, 500) {
        let pause = load.below(3_000) as u64;
        cluster.sim.run_for(Duration::from_millis(pause));
        cluster.sim.partition(&[0], &[1]);
        let ((key, value), start) = (load.entry(), cluster.sim.elapsed());
        cluster.create(0, &key, value)?;
        let (sim, network) = (&mut cluster.sim, &cluster.network);
        sim.run_for(BLOCKED);
        ensure!(!sim.network_agrees(network), "the write was not lost");
        sim.heal();
        let repaired = sim.run_until(LIMIT, |sim| sim.network_agrees(network));
        repaired.context("still different")?;
        times.push(sim.elapsed() - start);
    }
    Ok(times)
}
