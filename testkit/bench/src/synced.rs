//! Cost of a write that is confirmed when the disk has it, as those of `/v1/` are, with one client and with many.

use std::fs::File;
use std::io::Write as _;
use std::time::Duration;

use anyhow::Result;
use lab::e2e::process::now;
use networkdb::internal::engine::{Tenure, Write, WriteAction};
use networkdb::internal::{Node, NodeConfig};
use networkdb::{NetworkId, TableName};
use tokio::task::JoinSet;

use super::cluster;
use super::figure::{Report, Unit};
use super::load::Load;
use super::rows::Mode;

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let writes = mode.pick(4, 100, 500);
    report.times("append and sync of a file", &file_syncs(writes)?);
    let runtime = cluster::runtime()?;
    let plain = networkdb::TableOptions::default();
    for (options, entry) in [
        (plain, "owned"),
        (plain.stored().cluster_owned(), "lasting"),
    ] {
        let tenure = Tenure::Always(options);
        for (clients, who) in [(1, "1 client"), (32, "32 clients")] {
            let (times, rate) = runtime.block_on(measure(tenure, clients, writes))?;
            report.times(format!("{entry} write, {who}"), &times);
            report.add(format!("{entry} writes, {who}"), Unit::PerSecond, &[rate]);
        }
    }
    Ok(())
}

/// Returns the times that the disk itself needs.
fn file_syncs(count: usize) -> Result<Vec<Duration>> {
    let dir = tempfile::tempdir()?;
    let mut file = File::create(dir.path().join("file"))?;
    let append = |_| {
        let start = now();
        file.write_all(&[1; 100])?;
        file.sync_data()?;
        Ok(start.elapsed())
    };
    (0..count).map(append).collect()
}

/// Lets each client make `writes` writes in turn. Returns the time of each write, and the writes per second.
async fn measure(tenure: Tenure, clients: u64, writes: usize) -> Result<(Vec<Duration>, f64)> {
    let dir = tempfile::tempdir()?;
    let config = NodeConfig {
        bind: ([127, 0, 0, 1], 0).into(),
        state_dir: Some(dir.path().to_owned()),
        ..NodeConfig::default()
    };
    let node = Node::start(config).await?;
    let (network, table) = (NetworkId::new("bench")?, TableName::new("table")?);
    node.join_network(&network).await?;
    let mut tasks = JoinSet::new();
    let start = now();
    for client in 0..clients {
        let (node, network, table) = (node.clone(), network.clone(), table.clone());
        tasks.spawn(async move {
            let mut times = Vec::new();
            for (key, value) in Load::new(client).entries(writes) {
                let write = Write {
                    network: network.clone(),
                    table: table.clone(),
                    key,
                    action: WriteAction::Merged(Box::new(WriteAction::Put(value)), tenure),
                };
                let start = now();
                node.unsynced().perform(write).await?;
                node.flush_to_disk().await?;
                times.push(start.elapsed());
            }
            anyhow::Ok(times)
        });
    }
    let times = tasks.join_all().await.into_iter();
    let times = times.collect::<Result<Vec<_>>>()?.concat();
    let rate = times.len() as f64 / start.elapsed().as_secs_f64();
    node.close().await;
    Ok((times, rate))
}
