//! Partitions and frame loss.

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::{under_writes, up};

/// Duration of the partition.
const APART: Duration = Duration::from_secs(30);

#[test]
#[ignore = "waits for half a minute; a nightly step runs it"]
fn conflicting_writes_converge_after_a_30_s_partition() -> Result<()> {
    let Some(mut cluster) = up("halves", 6)? else {
        return Ok(());
    };
    let tally = under_writes("halves apart for 30 s", &mut cluster, |cluster| {
        cluster.hosts.add_faults("partition=1,2,3|4,5,6")?;
        thread::sleep(APART);
        cluster.hosts.clear_faults()
    })?;
    ensure!(
        tally.unanswered + tally.unreachable == 0,
        "writes are local: {tally:?}"
    );
    Ok(())
}

#[test]
#[ignore = "takes half a minute; a nightly step runs it"]
fn twenty_percent_frame_loss_loses_no_write() -> Result<()> {
    let Some(mut cluster) = up("loss", 5)? else {
        return Ok(());
    };
    let tally = under_writes("20 % loss", &mut cluster, |cluster| {
        cluster.hosts.add_faults("loss=20% seed=20")?;
        thread::sleep(Duration::from_secs(8));
        Ok(())
    })?;
    ensure!(
        tally.unanswered + tally.unreachable == 0,
        "writes are local: {tally:?}"
    );
    // The hosts have converged during the loss.
    cluster.hosts.clear_faults()
}

#[test]
fn hosts_converge_after_one_way_partitions() -> Result<()> {
    let Some(mut cluster) = up("deaf", 5)? else {
        return Ok(());
    };
    under_writes("one way for 8 s", &mut cluster, |cluster| {
        cluster.hosts.add_faults("one-way=1,2>3,4,5")?;
        thread::sleep(Duration::from_secs(4));
        cluster.hosts.add_faults("one-way=5>1")?;
        thread::sleep(Duration::from_secs(4));
        cluster.hosts.clear_faults()
    })?;
    Ok(())
}
