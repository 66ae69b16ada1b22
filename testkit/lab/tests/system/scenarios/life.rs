//! Servers that are restarted, killed and paused.

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::e2e::process::{Signal, note};

use super::{under_writes, up};

#[test]
fn rolling_restart_under_writes_loses_nothing() -> Result<()> {
    let Some(mut cluster) = up("rolling", 5)? else {
        return Ok(());
    };
    let tally = under_writes("rolling restart", &mut cluster, |cluster| {
        for host in cluster.all() {
            cluster.end(host, Signal::TERM)?;
            cluster.restart(host)?;
            thread::sleep(Duration::from_millis(300));
        }
        Ok(())
    })?;
    ensure!(tally.acknowledged > 100, "{tally:?}");
    Ok(())
}

#[test]
#[ignore = "takes half a minute; a nightly step runs it"]
fn repeated_sigkill_loses_only_unsent_writes() -> Result<()> {
    let Some(mut cluster) = up("storm", 5)? else {
        return Ok(());
    };
    for struck in [&[1, 2][..], &[3, 4, 5], &[2, 3, 4], &[1, 2, 3, 4, 5]] {
        under_writes("kill -9 storm", &mut cluster, |cluster| {
            for _ in 0..3 {
                for host in struck {
                    cluster.end(*host, Signal::KILL)?;
                }
                for host in struck {
                    cluster.restart(*host)?;
                }
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn cluster_recovers_when_all_bootstrap_nodes_restart() -> Result<()> {
    let Some(mut cluster) = up("bootstrap", 5)? else {
        return Ok(());
    };
    let (tallies, lag) = cluster.write_during(&[4, 5], 1, |cluster| {
        for host in 1..=3 {
            cluster.end(host, Signal::KILL)?;
        }
        // Long enough for their peers to mark them as failed.
        thread::sleep(Duration::from_secs(5));
        // They do not join: they resume from their state, and the others reconnect to them.
        (1..=3).try_for_each(|host| cluster.start(host, &[]))
    })?;
    for tally in tallies.values() {
        ensure!(tally.unanswered + tally.unreachable == 0, "{tally:?}");
    }
    note(&format!(
        "bootstrap nodes restarted: converged {lag:.1?} after the last write"
    ));
    Ok(())
}

#[test]
fn three_second_pause_loses_nothing() -> Result<()> {
    let Some(mut cluster) = up("still", 5)? else {
        return Ok(());
    };
    under_writes("paused for 3 s", &mut cluster, |cluster| {
        cluster.hosts.add_faults("pause=3")?;
        thread::sleep(Duration::from_secs(3));
        cluster.hosts.clear_faults()
    })?;
    Ok(())
}
