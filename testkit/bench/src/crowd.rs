//! Cost of an agent with many networks or many containers: while it is idle, and for a further one.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use daemon::api::Report as DataPathReport;
use daemon::api::networks::NetworkRequest;
use lab::e2e::process::{now, until};
use lab::hosts::run_in;
use lab::overlay::{Container, Overlay};
use overlay_sync::probe::report::TunnelState;
use serde_json::json;

use super::figure::{Report, Unit};
use super::rows::Mode;

/// Time limit for the first results of all probes.
const LIMIT: Duration = Duration::from_secs(120);

/// Clock ticks of a second in `/proc` (`USER_HZ`).
const TICKS: f64 = 100.0;

/// Counts the VXLAN packets that a host sends. Idle containers send none, so all are probes and replies.
const COUNTER: &str = "nft 'table inet bench { chain sent { type filter hook output priority 0; udp dport 4789 counter; }; }'";

/// Cost of the agent of host 1.
struct Cost {
    percent: f64,
    resident_bytes: f64,
    probe_bytes_per_second: f64,
}

/// Two hosts with one container each in every network.
pub(super) fn networks(mode: Mode, report: Report) -> Result<()> {
    let (bed, count) = (start("benchnw", 133)?, mode.pick(2, 100, 100));
    let mut containers = add_network(&bed, 0)?;
    // Multiples of 4 s, in which there is one probe of each size.
    let one = measure(&bed, 1, mode.pick([0, 4], [1, 8], [5, 32]))?;
    fill(&bed, (count, "network"), report, |number| {
        containers.extend(add_network(&bed, number)?);
        Ok(())
    })?;
    let many = measure(&bed, count, mode.pick([0, 4], [4, 12], [40, 120]))?;
    for (what, cost) in [("1 network", &one), (&format!("{count} networks"), &many)] {
        cost.report(what, report);
        let bytes = [cost.probe_bytes_per_second];
        report.add(format!("{what}: probes"), Unit::BytesPerSecond, &bytes);
    }
    ensure!(one.probe_bytes_per_second > 0.0, "no probe was counted");
    let ratio = many.probe_bytes_per_second / one.probe_bytes_per_second;
    let what = format!("{count} networks: probes, relative to one");
    report.add(what, Unit::Number, &[ratio]);
    Ok(())
}

/// One network with many containers on host 1, and one on host 2.
pub(super) fn containers(mode: Mode, report: Report) -> Result<()> {
    let (bed, count) = (start("benchct", 134)?, mode.pick(2, 300, 300));
    let mut containers = add_network(&bed, 0)?;
    fill(&bed, (count, "container"), report, |number| {
        containers.push(bed.attached_container(1, "n0", &format!("c{number}"))?);
        Ok(())
    })?;
    let cost = measure(&bed, 1, mode.pick([0, 1], [4, 12], [40, 120]))?;
    cost.report(&format!("{count} containers"), report);
    Ok(())
}

/// Adds objects of some kind until there are `count`. Reports the CPU time of host 1 for one of the first tenth, and of the last.
fn fill(
    bed: &Overlay,
    (count, kind): (usize, &str),
    report: Report,
    mut add: impl FnMut(usize) -> Result<()>,
) -> Result<()> {
    let agent = bed.agent(1)?.id();
    let mut spent = vec![cpu_seconds(agent)?];
    for number in 1..count {
        add(number)?;
        spent.push(cpu_seconds(agent)?);
    }
    let tenth = count.div_ceil(10);
    for (what, end) in [("first", tenth), ("last", count - 1)] {
        let each = (spent[end] - spent[end - tenth]) / tenth as f64;
        let what = format!("CPU time for a {kind} of the {what} tenth");
        report.add(what, Unit::Seconds, &[each]);
    }
    Ok(())
}

impl Cost {
    fn report(&self, what: &str, report: Report) {
        let (cpu, memory) = ([self.percent], [self.resident_bytes]);
        report.add(format!("{what}: CPU of an idle agent"), Unit::Percent, &cpu);
        report.add(format!("{what}: memory of the agent"), Unit::Bytes, &memory);
    }
}

fn start(name: &str, subnet: u8) -> Result<Overlay> {
    let name = format!("{name}{}", std::process::id() % 10_000);
    let bed = Overlay::up(&name, 2, subnet, "{}", &[])?;
    run_in(&bed.hosts.namespace(1), COUNTER)?;
    Ok(bed)
}

/// Creates a network with a container on each host.
fn add_network(bed: &Overlay, number: usize) -> Result<Vec<Container>> {
    let name = format!("n{number}");
    let new: NetworkRequest = serde_json::from_value(json!({ "name": name }))?;
    bed.call(1, &new.create())?;
    let attach = |host| bed.attached_container(host, &name, &format!("on{host}"));
    [1, 2].into_iter().map(attach).collect()
}

/// Waits until the tunnels of all networks work and for some seconds more, and then measures for some seconds.
fn measure(bed: &Overlay, networks: usize, [calm, seconds]: [u64; 2]) -> Result<Cost> {
    until("all tunnels to work", LIMIT, || {
        let reports = bed.call(1, &DataPathReport::get())?.networks.into_iter();
        let tunnels = reports.flat_map(|report| report.tunnels.unwrap_or_default());
        Ok(tunnels
            .filter(|it| it.state == TunnelState::Passing)
            .count()
            == networks)
    })?;
    sleep(Duration::from_secs(calm));
    let agent = bed.agent(1)?.id();
    let (start, cpu, bytes) = (now(), cpu_seconds(agent)?, probe_bytes(bed)?);
    sleep(Duration::from_secs(seconds));
    let elapsed = start.elapsed().as_secs_f64();
    Ok(Cost {
        percent: 100.0 * (cpu_seconds(agent)? - cpu) / elapsed,
        resident_bytes: bed.agent(1)?.resident_bytes()? as f64,
        probe_bytes_per_second: (probe_bytes(bed)? - bytes) / elapsed,
    })
}

/// Returns the CPU time of a process, with that of the programs that it has run.
pub(super) fn cpu_seconds(pid: u32) -> Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat.rsplit_once(')').context("the name of the process")?;
    // `utime`, `stime`, `cutime` and `cstime` in proc_pid_stat(5).
    let times = fields.split_whitespace().skip(11).take(4);
    Ok(times.map(str::parse::<f64>).sum::<Result<f64, _>>()? / TICKS)
}

fn probe_bytes(bed: &Overlay) -> Result<f64> {
    let table = run_in(&bed.hosts.namespace(1), "nft list table inet bench")?;
    let mut words = table.split_whitespace().skip_while(|word| *word != "bytes");
    Ok(words.nth(1).context("the counter")?.parse()?)
}
