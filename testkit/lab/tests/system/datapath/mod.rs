//! The data path on a real kernel: containers on several hosts that communicate over VXLAN, also during failures.
//!
//! Each test has its own simulated hosts with real agents; see `lab::overlay`.

mod access;
mod attach;
mod crashes;
mod definitions;
mod lasting;
mod life;
mod mistakes;
mod names;
mod repair;
mod sabotage;
mod shim;
mod tunnels;

use std::net::{IpAddr, SocketAddr};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{SOON, Signal, binary, note, stays, until};
use lab::hosts::{self, run_in};
use lab::overlay::{self, Container, Echo, Overlay, PingStats, Pinger};
use lab::skip;

/// A network with IPv4 and IPv6.
const CONFIG: &str = r#"{"overlay-networks": {"ov1": {"segments":
    [{"vni": 4097, "subnets": ["10.0.1.0/24", "fd00:1::/64"]}]}}}"#;

/// Its subnets.
const SUBNETS: [&str; 2] = ["10.0.1.0/24", "fd00:1::/64"];

/// Creates hosts that are attached to one network; returns `None` if the test is skipped.
fn up(name: &str, count: usize, subnet: u8) -> Result<Option<Overlay>> {
    up_with(name, count, subnet, CONFIG, &["--network", "ov1"])
}

fn up_with(
    name: &str,
    count: usize,
    subnet: u8,
    config: &str,
    args: &[&str],
) -> Result<Option<Overlay>> {
    if hosts::is_skipped()? {
        return Ok(None);
    }
    let name = format!("dp{name}{}", std::process::id() % 10_000);
    Overlay::up(&name, count, subnet, config, args).map(Some)
}

/// Waits until a container reaches an address.
fn wait_reachable(from: &Container, to: IpAddr) -> Result<()> {
    until(&format!("{to} to respond"), SOON, || {
        let pinger = Pinger::start(from, to, Duration::from_millis(20))?;
        thread::sleep(Duration::from_millis(50));
        let ping = pinger.stop()?;
        Ok(ping.lost < ping.sent)
    })?;
    Ok(())
}

/// Sends requests to an address for some time.
fn ping(from: &Container, to: IpAddr, time: Duration) -> Result<PingStats> {
    let pinger = Pinger::start(from, to, Duration::from_millis(5))?;
    thread::sleep(time);
    pinger.stop()
}

/// Sends a stream between two containers and returns its rate in Mbit/s.
fn stream(from: &Container, to: &Container, index: usize) -> Result<f64> {
    let addr = SocketAddr::new(to.ip(index)?, 5_001);
    overlay::stream(&from.path(), &to.path(), addr, 64)
}

/// Starts `count` containers on hosts in turn, each with an [`Echo`], and waits until all reach each other over IPv4
/// and IPv6.
fn connected(bed: &Overlay, hosts: u8, count: u8) -> Result<(Vec<Container>, Vec<Echo>)> {
    let (mut containers, mut echoes) = (Vec::new(), Vec::new());
    for number in 0..count {
        let host = usize::from(number % hosts) + 1;
        let container = bed.container(host, "ov1", 11 + number, &SUBNETS)?;
        for index in 0..2 {
            echoes.push(Echo::start(&container, index)?);
        }
        containers.push(container);
    }
    for from in &containers {
        for to in &containers {
            for index in 0..2 {
                wait_reachable(from, to.ip(index)?)?;
            }
        }
    }
    Ok((containers, echoes))
}

#[test]
fn containers_reach_each_other_over_ipv4_and_ipv6() -> Result<()> {
    let Some(bed) = up("reach", 3, 101)? else {
        return Ok(());
    };
    let (containers, _echoes) = connected(&bed, 3, 6)?;
    for index in 0..2 {
        let rate = stream(&containers[0], &containers[4], index)?;
        note(&format!("a stream over VXLAN: {rate:.0} Mbit/s"));
    }
    Ok(())
}

#[test]
fn unknown_destinations_are_not_flooded() -> Result<()> {
    // Probes use the device whose packets are counted.
    let args = ["--network", "ov1", "--data-path-probe", "off"];
    let Some(bed) = up_with("flood", 3, 102, CONFIG, &args)? else {
        return Ok(());
    };
    let one = bed.container(1, "ov1", 11, &SUBNETS)?;
    let other = bed.container(2, "ov1", 12, &SUBNETS)?;
    let _echo = Echo::start(&other, 0)?;
    wait_reachable(&one, other.ip(0)?)?;
    let before = sent(&bed)?;
    // An unanswered ARP request, then a neighbour without a host (unknown unicast).
    ping(&one, "10.0.1.200".parse()?, Duration::from_millis(300))?;
    let neighbour = "ip neigh replace 10.0.1.201 lladdr 02:00:00:00:99:99 dev eth0";
    run_in(&one.path(), neighbour)?;
    ping(&one, "10.0.1.201".parse()?, Duration::from_millis(300))?;
    let flooded = sent(&bed)? - before;
    note(&format!("{flooded} packets sent for unknown addresses"));
    // Allows for late echo responses and multicast from the kernels of the containers.
    ensure!(flooded <= 2, "{flooded} packets were flooded");
    Ok(())
}

/// Returns the number of frames that the VXLAN device of host 1 has sent.
fn sent(bed: &Overlay) -> Result<u64> {
    let text = bed.run_in_network(1, "ov1", "cat /proc/net/dev")?;
    let line = text
        .lines()
        .find(|line| line.trim_start().starts_with("vx"));
    let counts = line
        .and_then(|line| line.split_once(':'))
        .context("a VXLAN device")?
        .1;
    let sent = counts.split_whitespace().nth(9).context("counts")?;
    Ok(sent.parse()?)
}

#[test]
fn networks_with_equal_subnets_are_isolated() -> Result<()> {
    let config = r#"{"overlay-networks": {
        "ov1": {"segments": [{"vni": 4097, "subnets": ["10.0.1.0/24"]}]},
        "ov2": {"segments": [{"vni": 4098, "subnets": ["10.0.1.0/24"]}]}}}"#;
    // The only test that sends traffic through Docker-compatible devices.
    let networks = ["--network", "ov1", "--network", "ov2", "--compat", "docker"];
    let Some(bed) = up_with("apart", 2, 103, config, &networks)? else {
        return Ok(());
    };
    let subnet = ["10.0.1.0/24"];
    let from = bed.container(1, "ov1", 11, &subnet)?;
    let same = bed.container(2, "ov1", 12, &subnet)?;
    // `twin` has the address of `same` in the other network; the address of `alone` exists only there.
    let twin = bed.container(2, "ov2", 12, &subnet)?;
    let alone = bed.container(2, "ov2", 13, &subnet)?;
    let other = bed.container(1, "ov2", 11, &subnet)?;
    let echo = Echo::start(&same, 0)?;
    let _echo = Echo::start(&alone, 0)?;
    wait_reachable(&from, same.ip(0)?)?;
    wait_reachable(&other, alone.ip(0)?)?;
    let stray = ping(&from, alone.ip(0)?, Duration::from_millis(300))?;
    ensure!(stray.lost == stray.sent, "{stray:?}");
    drop(echo);
    let _twin = Echo::start(&twin, 0)?;
    wait_reachable(&other, twin.ip(0)?)?;
    until("the other network's echo to end", SOON, || {
        let stray = ping(&from, twin.ip(0)?, Duration::from_millis(100))?;
        Ok(stray.lost == stray.sent)
    })?;
    Ok(())
}
