//! Scenarios on simulated hosts: real servers that are written to while hosts, links and disks fail.
//!
//! At the end of each one, all tables must be equal, no acknowledged write lost, no entry orphaned, and the members
//! exact.

mod disk;
mod life;
mod links;
mod upgrade;

use anyhow::Result;
use lab::e2e::process::{networkdb_test_binary, note};
use lab::hosts;
use lab::scenario::{Cluster, Tally};

/// Creates a cluster whose servers save their state; returns `None` if the test is skipped.
fn up(what: &str, count: usize) -> Result<Option<Cluster>> {
    if hosts::is_skipped()? {
        return Ok(None);
    }
    Cluster::up(&name(what), count, &networkdb_test_binary()?).map(Some)
}

fn name(what: &str) -> String {
    format!("sc-{what}-{}", std::process::id())
}

/// Writes on all hosts during `trouble`, waits until they converge, and returns the number of writes.
fn under_writes(
    what: &str,
    cluster: &mut Cluster,
    trouble: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<Tally> {
    let (tallies, lag) = cluster.write_during(&cluster.all(), 1, trouble)?;
    let tally = tallies.into_values().fold(Tally::default(), Tally::and);
    note(&format!(
        "{what}: converged {lag:.1?} after the last of {} writes",
        tally.acknowledged,
    ));
    Ok(tally)
}
