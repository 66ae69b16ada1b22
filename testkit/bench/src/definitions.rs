//! CPU time that new services cost a host which did not create them: the first 50, and the last 50 of 1,000.

use std::fmt::Write as _;
use std::ops::Range;
use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use lab::e2e::process::{binary, until};
use lab::hosts::run_in;

use super::figure::{Report, Unit};
use super::fleet::Fleet;
use super::rows::Mode;

/// The published port of the first service.
const FIRST_PORT: usize = 10_000;

/// Time limit for opening the ports.
const LIMIT: Duration = Duration::from_secs(300);

/// Time in which the periodic loops of a host see a change.
const AFTERMATH: Duration = Duration::from_secs(3);

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let (batch, count) = mode.pick((2, 6), (50, 1_000), (50, 1_000));
    let mut fleet = Fleet::found(binary()?, 2, 141, &[])?;
    fleet.grow(2)?;
    // The first published port also creates the link and the rules that all ports share.
    apply(&fleet, count..count + 1)?;
    fleet.await_well()?;
    let first = apply(&fleet, 0..batch)?;
    apply(&fleet, batch..count - batch)?;
    sleep(mode.pick(0, 3, 3) * AFTERMATH);
    let last = apply(&fleet, count - batch..count)?;
    for (what, seconds) in [("first", first), ("last", last)] {
        let what = format!("CPU time of another host for the {what} {batch} services");
        report.add(what, Unit::Seconds, &[seconds]);
    }
    let what = format!("last {batch} of {count} services, relative to the first");
    report.add(what, Unit::Number, &[last / first.max(f64::EPSILON)]);
    Ok(())
}

/// Creates services with one port each on host 1. Returns the CPU time of host 2 until it has handled them.
fn apply(fleet: &Fleet, numbers: Range<usize>) -> Result<f64> {
    let mut text = "services:\n".to_owned();
    for number in numbers.clone() {
        let port = FIRST_PORT + number;
        writeln!(
            text,
            "  s{number}: {{networks: [app], ports: ['{port}:80']}}"
        )?;
    }
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, text)?;
    let before = fleet.cpu(2..=2)?[0];
    fleet.run(1, &["apply", &file.path().display().to_string()])?;
    let (first, last) = (FIRST_PORT + numbers.start, FIRST_PORT + numbers.end - 1);
    let sockets = format!("ss -Htan4 'sport >= {first} and sport <= {last}'");
    until("host 2 to open the ports", LIMIT, || {
        let listed = run_in(&fleet.hosts.namespace(2), &sockets)?;
        Ok(listed.lines().count() >= numbers.len())
    })?;
    sleep(AFTERMATH);
    Ok(fleet.cpu(2..=2)?[0] - before)
}
