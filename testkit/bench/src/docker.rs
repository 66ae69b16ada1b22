//! Starts containers with `docker run` on Docker's bridge, on its overlay and on a network of the cluster, in turn.
//!
//! One host runs them all. Each network has a running container, so no start pays for the first endpoint of a network.
//! Docker gives a container a second interface for its way out, except in an internal network. So that shows the cost of the interface.

use std::net::Ipv4Addr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use lab::e2e::process::now;
use lab::hosts::Hosts;

use super::cost::process_seconds;
use super::engine::{Engine, is_skipped};
use super::figure::{Report, Unit};
use super::rows::Mode;

const NETWORKS: [&str; 4] = ["local", "swarmed", "ours", "internal"];

/// Time for the work that follows a start or a removal.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    if is_skipped(mode)? {
        return Ok(());
    }
    let hosts = Hosts::up(&format!("benchdo{}", std::process::id() % 10_000), 1, 134)?;
    let host = Engine::start(&hosts, 1)?;
    create_networks(&host, hosts.address(1))?;
    for network in NETWORKS {
        start_container(&host, network, network)?;
    }
    let mut times = NETWORKS.map(|_| Vec::new());
    let (mut cpu, rounds) = ([0.0; NETWORKS.len()], mode.pick(1, 8, 60));
    let used = || {
        sleep(PAUSE);
        process_seconds(&[hosts.namespace(1)])
    };
    for round in 0..rounds {
        // A removal can slow the next start down, so the order changes.
        for turn in round..round + NETWORKS.len() {
            let (index, before) = (turn % NETWORKS.len(), used()?);
            times[index].push(start_container(&host, "timed", NETWORKS[index])?);
            // The kernel reports ticks of 10 ms, so a mean says more than a median.
            cpu[index] += (used()? - before) / rounds as f64;
            host.run("docker rm --force timed")?;
        }
    }
    for (what, figures) in [("time", times.map(|it| median(&it))), ("CPU time", cpu)] {
        let [bridge, overlay, ours, internal] = figures;
        for (report, figure) in [
            (report, ours),
            (report.on("ours, internal"), internal),
            (report.on("Docker's bridge"), bridge),
            (report.on("Docker's overlay"), overlay),
        ] {
            report.add(format!("docker run: {what}"), Unit::Seconds, &[figure]);
        }
        let what = format!("docker run: added {what}, relative to overlay");
        // With few rounds, the noise can exceed what the overlay adds. A negative ratio would meet the target.
        if overlay > bridge {
            report.add(what, Unit::Number, &[(ours - bridge) / (overlay - bridge)]);
        } else {
            println!("{what} is not measured: the overlay added nothing in this run");
        }
    }
    Ok(())
}

fn create_networks(host: &Engine, address: Ipv4Addr) -> Result<()> {
    host.run("docker network create local")?;
    host.run(&format!("docker swarm init --advertise-addr {address}"))?;
    host.run("docker network create --driver overlay --attachable swarmed")?;
    host.run("networkdb init --encrypted=false")?;
    host.run("networkdb network create ours --subnet 10.60.0.0/24")?;
    host.run("networkdb network create internal --internal --subnet 10.61.0.0/24")?;
    host.wait_for("docker network inspect internal")?;
    host.wait_for("docker network inspect ours")
}

/// Starts a container, and returns the time that Docker's client took.
fn start_container(host: &Engine, name: &str, network: &str) -> Result<Duration> {
    let start = now();
    host.start_container(&format!("--name {name} --network {network}"))?;
    Ok(start.elapsed())
}

pub(super) fn median(times: &[Duration]) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort();
    sorted[(sorted.len() - 1) / 2].as_secs_f64()
}
