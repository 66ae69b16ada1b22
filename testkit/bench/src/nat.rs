//! Throughput of an encrypted network from behind a NAT, on a direct path and through a relay.
//!
//! Host 1 is the server. The others have a subnet each, and the switch routes them. It translates hosts 3 and 4 with random ports, so
//! they have no direct path to each other. Rates and rounds are those of `traffic`.

use std::net::{SocketAddr, TcpListener};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lab::e2e::process::{SOON, until};
use lab::hosts::{Hosts, enter_file, run_in};

use super::engine::{Engine, is_skipped};
use super::figure::{Report, Unit};
use super::rows::Mode;
use super::traffic::{PORT, add_with_spread, connections, container, serve, share_core, stream};

/// The ways, each with the positions of its client and of its server.
pub(super) const WAYS: [(&str, usize, usize); 3] = [
    ("without a NAT", 1, 0),
    ("direct through a NAT", 2, 0),
    ("relayed", 2, 3),
];

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    if is_skipped(mode)? {
        return Ok(());
    }
    let hosts = Hosts::up(&format!("benchnat{}", std::process::id() % 10_000), 4, 136)?;
    route(&hosts)?;
    let engines = (1..=4)
        .map(|host| Engine::start(&hosts, host))
        .collect::<Result<Vec<_>>>()?;
    engines[0].run("networkdb up --encrypted")?;
    for engine in &engines[1..] {
        engine.run(&engines[0].run("networkdb token")?)?;
    }
    engines[0].run("networkdb network create app")?;
    let mut ends = Vec::new();
    for engine in &engines {
        engine.wait_for("docker network inspect app")?;
        let (namespace, ip) = container(engine, "--network app")?;
        let listener = enter_file(&namespace, || TcpListener::bind(("0.0.0.0", PORT)))??;
        // An error ends one connection. The threads end with the process of the row.
        thread::spawn(move || {
            share_core().map(|()| listener.incoming().flatten().for_each(|it| drop(serve(it))))
        });
        ends.push((namespace, SocketAddr::from((ip, PORT))));
    }
    for (name, from, to) in WAYS {
        until(name, SOON, || {
            Ok(enter_file(&ends[from].0, || connections(ends[to].1, Duration::ZERO))?.is_ok())
        })?;
    }
    let (time, mut rates) = (
        Duration::from_millis(mode.pick(20, 300, 500)),
        WAYS.map(|_| Vec::new()),
    );
    for round in 0..mode.pick(1, 9, 25) {
        for index in (round..round + WAYS.len()).map(|turn| turn % WAYS.len()) {
            let (name, from, to) = WAYS[index];
            let rate = enter_file(&ends[from].0, || {
                share_core().and_then(|()| stream(ends[to].1, time))
            })?;
            rates[index].push(rate.context(name)?);
        }
    }
    for ((name, ..), rates) in WAYS.iter().zip(&rates) {
        add_with_spread(
            report,
            &format!("throughput: {name}"),
            Unit::BytesPerSecond,
            rates,
        );
    }
    for ((name, ..), other) in WAYS.iter().zip(&rates).skip(1) {
        let ratios: Vec<f64> = rates[0]
            .iter()
            .zip(other)
            .map(|(first, it)| first / it)
            .collect();
        add_with_spread(
            report,
            &format!("time per byte, {name}, relative to no NAT"),
            Unit::Number,
            &ratios,
        );
    }
    Ok(())
}

/// Makes the switch the router of all hosts.
pub(super) fn route(hosts: &Hosts) -> Result<()> {
    let [first, second, third, _] = hosts.address(1).octets();
    let (router, offloads) = (
        format!("{first}.{second}.{third}.1"),
        "ethtool -K eth0 tx on tso on gso on",
    );
    let of_switch = format!(
        "ip address replace {router}/24 dev br0
        sysctl -qw net.ipv4.ip_forward=1
        for host in 2 3 4; do ip link set p$host nomaster; ip address add 192.168.$host.1/24 dev p$host; done
        nft 'add table ip router
            add chain ip router out {{ type nat hook postrouting priority srcnat; }}
            add rule ip router out iifname p3 snat to 10.99.0.3 fully-random
            add rule ip router out iifname p4 snat to 10.99.0.4 fully-random
            add chain ip router through {{ type filter hook forward priority filter; }}
            add rule ip router through oifname {{ p3, p4 }} ct state new drop'"
    );
    run_in(&hosts.switch(), &of_switch)?;
    run_in(
        &hosts.namespace(1),
        &format!("{offloads}; ip route replace default via {router}"),
    )?;
    for host in 2..=4 {
        let script = format!(
            "{offloads}
            ip address flush dev eth0 scope global
            ip address add 192.168.{host}.2/24 dev eth0
            ip route replace default via 192.168.{host}.1"
        );
        run_in(&hosts.namespace(host), &script)?;
    }
    Ok(())
}
