//! Writes the peers of an overlay network to the kernel and verifies them; compares with `bridge -batch` in the same run.
//!
//! A peer is two kernel rows, a forwarding row and a neighbour row. `bridge` makes the forwarding rows only. The row uses
//! its own network namespaces. Other load on the machine matters: the kernel has one lock for all namespaces
//! (`rtnl_mutex`).

use std::fs;
use std::io::Write as _;
use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_sync::Mac;
use overlay_sync::desired::{Desired, DesiredSegment};
use overlay_sync::kernel::netlink::NetlinkKernel;
use overlay_sync::kernel::{Kernel as _, Op};
use overlay_sync::plan::plan;
use tokio::sync::mpsc;

use super::figure::{Report, Unit};
use super::host::{Host, apply, device};
use super::rows::Mode;
use lab::e2e::process::now;

/// Length of the notification queue, as in the data path.
const NOTIFICATIONS: usize = 4_096;

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let host = Host::start()?;
    // Notifications are enabled in operation and make each change more expensive. The queue is never read, as if the data
    // path was busy.
    let (sender, _notifications) = mpsc::channel(NOTIFICATIONS);
    let plain = || host.open(NetlinkKernel::new);
    let watched = || host.open(|dir| NetlinkKernel::with_notifications(dir, sender.clone()));
    let (peers, many_peers) = mode.pick((100, 100), (10_000, 100_000), (10_000, 100_000));
    let ours = || write(&host, plain()?, peers);
    let theirs = || bridge(&host, plain()?, peers);
    let (mut programmed, mut verified, mut notified) = (Vec::new(), Vec::new(), Vec::new());
    let (mut by_bridge, mut ratios) = (Vec::new(), Vec::new());
    for round in 0..mode.pick(1, 5, 30) {
        // The order alternates, so that neither side gets the quieter machine.
        let ((ours, checked), theirs) = if round % 2 == 0 {
            (ours()?, theirs()?)
        } else {
            let theirs = theirs()?;
            (ours()?, theirs)
        };
        programmed.push(ours);
        verified.push(checked);
        by_bridge.push(theirs);
        ratios.push(ours.as_secs_f64() / theirs.as_secs_f64());
        notified.push(write(&host, watched()?, peers)?.0);
    }
    let bridge = report.on("bridge -batch");
    bridge.times("10 k forwarding rows: programmed", &by_bridge);
    report.times("10 k peers: programmed", &programmed);
    report.times("10 k peers: verified", &verified);
    report.times("10 k peers: programmed, with notifications", &notified);
    let what = "10 k peers: programmed, relative to bridge";
    report.add(what, Unit::Number, &ratios);
    let many = (0..mode.pick(1, 1, 5)).map(|_| write(&host, plain()?, many_peers));
    let (programmed, verified): (Vec<_>, Vec<_>) = many.collect::<Result<_>>()?;
    report.times("100 k peers: programmed", &programmed);
    report.times("100 k peers: verified", &verified);
    Ok(())
}

/// Writes peers to a new device, verifies them, and removes the network. Returns the time of the first two steps.
fn write(host: &Host, mut kernel: NetlinkKernel, peers: u32) -> Result<(Duration, Duration)> {
    let desired = desired(peers)?;
    host.create_network(&mut kernel)?;
    let actual = kernel.dump(&host.network)?;
    let start = now();
    let ops = plan(Some(&desired), &actual);
    apply(&mut kernel, &host.network, &ops)?;
    let programmed = start.elapsed();
    ensure!(ops.len() == 2 * usize::try_from(peers)?, "{}", ops.len());
    let start = now();
    let actual = kernel.dump(&host.network)?;
    let rest = plan(Some(&desired), &actual);
    let verified = start.elapsed();
    ensure!(rest.is_empty(), "{} operations left", rest.len());
    apply(&mut kernel, &host.network, &[Op::RemoveNamespace])?;
    Ok((programmed, verified))
}

/// Makes the forwarding rows with `bridge`.
fn bridge(host: &Host, mut kernel: NetlinkKernel, peers: u32) -> Result<Duration> {
    host.create_network(&mut kernel)?;
    let desired = desired(peers)?;
    let segment = desired.segments.values().next().context("a segment")?;
    let number = segment.device.vni.number();
    let mut lines = Vec::new();
    for (mac, vtep) in &segment.fdb {
        writeln!(
            lines,
            "fdb add {mac} dev vxlan{number} dst {vtep} self permanent"
        )?;
    }
    let file = host.dir.join("batch");
    fs::write(&file, lines)?;
    let mut command = Command::new("nsenter");
    let namespace = kernel.namespace_path(&host.network);
    command.arg(format!("--net={}", namespace.display()));
    command.args(["bridge", "-batch"]).arg(&file);
    let start = now();
    let status = command.status().context("run bridge; is it installed?")?;
    let time = start.elapsed();
    ensure!(status.success(), "bridge -batch: {status}");
    let actual = kernel.dump(&host.network)?;
    let rows: usize = actual.segments.values().map(|held| held.fdb.len()).sum();
    ensure!(rows == segment.fdb.len(), "{rows} rows");
    apply(&mut kernel, &host.network, &[Op::RemoveNamespace])?;
    Ok(time)
}

/// Returns a network with one segment and `peers` peers on a hundred hosts.
fn desired(peers: u32) -> Result<Desired> {
    let device = device()?;
    let vni = device.vni;
    let mut segment = DesiredSegment {
        device,
        fdb: [].into(),
        neighbours: [].into(),
    };
    for peer in 1..=peers {
        let [_, a, b, c] = peer.to_be_bytes();
        let mac = Mac::new([2, 0x42, 10, a, b, c])?;
        segment.fdb.insert(mac, IpAddr::from([10, 77, 1, c % 100]));
        segment.neighbours.insert(IpAddr::from([10, a, b, c]), mac);
    }
    Ok(Desired {
        segments: [(vni, segment)].into(),
    })
}
