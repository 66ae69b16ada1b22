//! Cost of an idle host in a small and in a large cluster, which run at the same time.
//!
//! Each host has one container in a common network. Those of the first three are the replicas of a service. The bytes are all that
//! leave a host's interface. The CPU time is that of all its processes: agent, shim and WireGuard.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use lab::e2e::process::{binary, now};

use super::figure::{Report, Unit};
use super::fleet::{Fleet, REPLICAS};
use super::rows::Mode;

/// Sent bytes and seconds of CPU time of each host.
type Usage = Vec<[f64; 2]>;

pub(super) fn plain(mode: Mode, report: Report) -> Result<()> {
    run(&[], mode.pick(1, 20, 80), mode, report)
}

pub(super) fn encrypted(mode: Mode, report: Report) -> Result<()> {
    // WireGuard repeats its handshakes after 120 s.
    run(&["--encrypted"], mode.pick(1, 20, 160), mode, report)
}

fn run(flags: &[&str], seconds: u64, mode: Mode, report: Report) -> Result<()> {
    let sizes = [mode.pick(1, 10, 10), mode.pick(2, 30, 100)];
    let clusters = [up(sizes[0], 137, flags)?, up(sizes[1], 138, flags)?];
    sleep(Duration::from_secs(mode.pick(0, 15, 30)));
    let (start, before) = (now(), [usage(&clusters[0])?, usage(&clusters[1])?]);
    sleep(Duration::from_secs(seconds));
    let (elapsed, mut largest) = (start.elapsed().as_secs_f64(), Vec::new());
    let after = [usage(&clusters[0])?, usage(&clusters[1])?];
    for (before, after) in before.iter().zip(&after) {
        let rates = |at: usize| {
            let pairs = before.iter().zip(after);
            pairs.map(move |(before, after)| (after[at] - before[at]) / elapsed)
        };
        let (hosts, bytes) = (after.len(), Vec::from_iter(rates(0)));
        let cpu: Vec<f64> = rates(1).map(|share| 100.0 * share).collect();
        for (who, count) in [("any host", hosts), ("with a replica", REPLICAS.min(hosts))] {
            let what = |of| format!("{hosts} hosts, {who}: {of}");
            report.add(what("sent"), Unit::BytesPerSecond, &bytes[..count]);
            report.add(what("CPU"), Unit::Percent, &cpu[..count]);
        }
        largest.push([bytes, cpu].map(|all| all.into_iter().fold(0.0, f64::max)));
    }
    for (at, what) in ["bytes", "CPU time"].into_iter().enumerate() {
        if largest[0][at] > 0.0 {
            let what = format!("{} hosts: {what} of the busiest, relative", sizes[1]);
            report.add(what, Unit::Number, &[largest[1][at] / largest[0][at]]);
        }
    }
    clusters.iter().try_for_each(Fleet::check)
}

fn up(count: usize, subnet: u8, flags: &[&str]) -> Result<Fleet> {
    let mut fleet = Fleet::found(binary()?, count, subnet, flags)?;
    fleet.grow(count)?;
    fleet.await_well().map(|()| fleet)
}

fn usage(fleet: &Fleet) -> Result<Usage> {
    let both = fleet.sent()?.into_iter().zip(fleet.cpu(1..=fleet.members)?);
    Ok(both.map(<[f64; 2]>::from).collect())
}
