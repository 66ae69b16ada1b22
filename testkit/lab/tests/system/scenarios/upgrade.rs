//! Rolling upgrade from the last release.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lab::e2e::process::{Signal, networkdb_test_binary};
use lab::hosts;
use lab::scenario::Cluster;

use super::{name, under_writes};

/// Variable with the path of `networkdb-test` of the last release, which `.ci/previous` builds.
const PREVIOUS: &str = "TESTKIT_PREVIOUS";

/// Time with mixed versions after each host.
const MIXED: Duration = Duration::from_secs(2);

#[test]
#[ignore = "run by .ci/nightly, which builds the last release"]
fn rolling_upgrade_under_writes_loses_nothing() -> Result<()> {
    let previous = std::env::var_os(PREVIOUS).map(PathBuf::from);
    let previous = previous
        .with_context(|| format!("{PREVIOUS} must name the program that .ci/previous builds"))?;
    if hosts::is_skipped()? {
        return Ok(());
    }
    let mut cluster = Cluster::up(&name("upgrade"), 4, &previous)?;
    cluster.program = networkdb_test_binary()?;
    under_writes("rolling upgrade", &mut cluster, |cluster| {
        for host in cluster.all() {
            cluster.end(host, Signal::TERM)?;
            cluster.restart(host)?;
            thread::sleep(MIXED);
        }
        Ok(())
    })?;
    Ok(())
}
