//! Cost of a join and of an outage for each member, while a cluster grows.
//!
//! The cost of a join is the CPU time from its start until some seconds after its end, less that of an idle host. With `RELEASED`, that
//! release is measured first, at the smallest size.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use lab::e2e::process::{binary, now};
use lab::hosts::run_in;

use super::figure::{Report, Unit};
use super::fleet::{Fleet, released};
use super::rows::Mode;

/// The seconds of CPU time for one join, and the share of a core of an idle host.
type Cost = [f64; 2];

pub(super) fn plain(mode: Mode, report: Report) -> Result<()> {
    run(
        &[],
        mode.pick(&[2], &[20, 50][..], &[20, 100, 200]),
        mode,
        report,
    )
}

pub(super) fn encrypted(mode: Mode, report: Report) -> Result<()> {
    run(
        &["--encrypted"],
        mode.pick(&[2], &[20][..], &[20, 100]),
        mode,
        report,
    )
}

fn run(flags: &[&str], sizes: &[usize], mode: Mode, report: Report) -> Result<()> {
    let (joins, mut bases) = (mode.pick(1, 3, 5), Vec::new());
    if let Some(program) = released() {
        let mut fleet = Fleet::found(program, sizes[0] + joins, 139, flags)?;
        let what = format!("the release at {}", sizes[0]);
        let cost = measure(&mut fleet, (sizes[0], joins), mode)?;
        report_cost(&what, cost, &[], report);
        bases.push((what, cost));
    }
    let mut fleet = Fleet::found(binary()?, sizes[sizes.len() - 1] + joins, 139, flags)?;
    for &size in sizes {
        let (what, cost) = (
            format!("{size} hosts"),
            measure(&mut fleet, (size, joins), mode)?,
        );
        report_cost(&what, cost, &bases, report);
        if size == sizes[0] {
            bases.push((what, cost));
        }
        if size == sizes[sizes.len().min(2) - 1] {
            outage(&fleet, size, mode, report)?;
        }
    }
    fleet.await_well()?;
    fleet.check()
}

/// Grows a cluster to a size, and then lets some more hosts join, one after the other.
fn measure(fleet: &mut Fleet, (size, joins): (usize, usize), mode: Mode) -> Result<Cost> {
    fleet.grow(size)?;
    fleet.await_well()?;
    sleep(Duration::from_secs(mode.pick(0, 10, 20)));
    let (idle, seconds) = spent(fleet, size, |_| {
        sleep(Duration::from_secs(mode.pick(1, 10, 20)));
        Ok(())
    })?;
    let (busy, elapsed) = spent(fleet, size, |fleet| {
        (size + 1..=size + joins).try_for_each(|members| {
            fleet.grow(members)?;
            sleep(Duration::from_secs(mode.pick(0, 5, 5)));
            Ok(())
        })
    })?;
    let idle = idle / seconds;
    Ok([(busy - idle * elapsed) / joins as f64, idle])
}

/// Returns the mean CPU time of the first hosts during some work, and its duration.
fn spent(
    fleet: &mut Fleet,
    hosts: usize,
    work: impl FnOnce(&mut Fleet) -> Result<()>,
) -> Result<(f64, f64)> {
    let total = |fleet: &Fleet| fleet.cpu(1..=hosts).map(|all| all.iter().sum::<f64>());
    let (before, start) = (total(fleet)?, now());
    work(fleet)?;
    let elapsed = start.elapsed().as_secs_f64();
    Ok(((total(fleet)? - before) / hosts as f64, elapsed))
}

fn report_cost(what: &str, [join, idle]: Cost, bases: &[(String, Cost)], report: Report) {
    report.add(
        format!("{what}: CPU time for a join"),
        Unit::Seconds,
        &[join],
    );
    report.add(
        format!("{what}: CPU of an idle host"),
        Unit::Percent,
        &[100.0 * idle],
    );
    for (base, [joins, idles]) in bases {
        report.add(
            format!("{what}: join, relative to {base}"),
            Unit::Number,
            &[join / joins],
        );
        report.add(
            format!("{what}: idle, relative to {base}"),
            Unit::Number,
            &[idle / idles],
        );
    }
}

/// Turns the switch off for some time, and waits until all hosts are well.
fn outage(fleet: &Fleet, size: usize, mode: Mode, report: Report) -> Result<()> {
    let before = fleet.cpu(1..=size)?;
    run_in(&fleet.hosts.switch(), "ip link set br0 down")?;
    sleep(Duration::from_secs(mode.pick(0, 20, 20)));
    run_in(&fleet.hosts.switch(), "ip link set br0 up")?;
    let start = now();
    fleet.await_well()?;
    report.times(
        format!("{size} hosts: well after an outage"),
        &[start.elapsed()],
    );
    let spent = fleet
        .cpu(1..=size)?
        .into_iter()
        .zip(before)
        .map(|(after, before)| after - before);
    let what = format!("{size} hosts: CPU time for the outage");
    report.add(what, Unit::Seconds, &Vec::from_iter(spent));
    Ok(())
}
