//! Time of `networkdb ps` in a small and in a large cluster.

use anyhow::{Result, ensure};
use daemon::api::networks::NetworkRequest;
use lab::e2e::process::{binary, now};
use lab::overlay::Overlay;
use serde_json::json;

use super::figure::{Report, Unit};
use super::rows::Mode;

/// Runs the command on a host of both clusters. Each host has the same number of containers.
pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let each = mode.pick(1, 20, 20);
    let small = measure(mode.pick(1, 5, 5), each, mode, report)?;
    let large = measure(mode.pick(2, 50, 50), each, mode, report)?;
    let what = "ten times the hosts, relative";
    report.add(what, Unit::Number, &[large / small]);
    Ok(())
}

/// Returns the median time in seconds.
fn measure(hosts: usize, each: usize, mode: Mode, report: Report) -> Result<f64> {
    let name = format!("benchps{}", std::process::id() % 10_000);
    let (bed, mut containers) = (Overlay::up(&name, hosts, 136, "{}", &[])?, Vec::new());
    // As in real clusters, a network has a few hosts.
    for host in 1..=hosts {
        let network = format!("n{}", (host - 1) / 5);
        let new: NetworkRequest = serde_json::from_value(json!({ "name": network }))?;
        bed.call(host, &new.create())?;
        for number in 0..each {
            containers.push(bed.attached_container(
                host,
                &network,
                &format!("c{host}-{number}"),
            )?);
        }
    }
    let mut times = Vec::new();
    for _ in 0..mode.pick(1, 5, 11) {
        let mut ps = bed.on(1)?;
        ps.arg(binary()?).args(["ps", "--agent", "127.0.0.1:2000"]);
        // The agent has then closed its connections, as before a user's command.
        std::thread::sleep(std::time::Duration::from_secs(mode.pick(0, 6, 6)));
        let start = now();
        let printed = String::from_utf8(ps.output()?.stdout)?;
        times.push(start.elapsed());
        ensure!(printed.lines().count() == containers.len() + 1, "{printed}");
    }
    report.times(
        format!("{hosts} hosts, {} containers", containers.len()),
        &times,
    );
    times.sort();
    Ok(times[times.len() / 2].as_secs_f64())
}
