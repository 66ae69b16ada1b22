//! Starts containers with `docker run` on Docker's bridge, on its overlay and on a network of the cluster, in turn.
//!
//! One host runs all three. Each network has a running container, so no start pays for the first endpoint of a network.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::Result;
use lab::e2e::process::now;
use lab::hosts::Hosts;

use super::engine::{Engine, is_skipped};
use super::figure::{Report, Unit};
use super::rows::Mode;

const NETWORKS: [&str; 3] = ["local", "swarmed", "ours"];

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
    for round in 0..mode.pick(1, 6, 60) {
        // A removal can slow the next start down, so the order changes.
        for turn in round..round + NETWORKS.len() {
            let index = turn % NETWORKS.len();
            times[index].push(start_container(&host, "timed", NETWORKS[index])?);
            host.run("docker rm --force timed")?;
        }
    }
    let [bridge, overlay, ours] = times;
    report.times("docker run", &ours);
    report.on("Docker's bridge").times("docker run", &bridge);
    report.on("Docker's overlay").times("docker run", &overlay);
    let added = |times: &[Duration]| median(times) - median(&bridge);
    let what = "docker run: added time, relative to overlay";
    report.add(what, Unit::Number, &[added(&ours) / added(&overlay)]);
    Ok(())
}

fn create_networks(host: &Engine, address: Ipv4Addr) -> Result<()> {
    host.run("docker network create local")?;
    host.run(&format!("docker swarm init --advertise-addr {address}"))?;
    host.run("docker network create --driver overlay --attachable swarmed")?;
    host.run("networkdb up")?;
    host.run("networkdb network create ours --subnet 10.60.0.0/24")?;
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
