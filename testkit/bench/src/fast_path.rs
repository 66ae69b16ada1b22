//! The fast path and our firewall rules, relative to the hosts' network and to Docker.
//!
//! | hosts | have |
//! |---|---|
//! | 1, 2 | Docker and the agent, first without the fast path and then with it |
//! | 3, 4 | Docker in a swarm |
//! | 5, 6 | no rules. Host 5 is also the client of a published port of host 1, whose container is on host 2, and of ports with local containers |
//!
//! The ways take turns, and each ratio is the median of those of the rounds. [`cost`](super::cost) has the method.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{SOON, until};
use lab::hosts::{Hosts, enter_file, run_in};
use overlay_sync::fast_path::FastPathReport;

use super::cost::{LOADS, Way, group_of};
use super::engine::{Engine, is_skipped};
use super::figure::{Report, Unit};
use super::rows::Mode;
use super::traffic::{PORT, container};

const PUBLISHED: u16 = 8_080;
const NEAR_PORT: u16 = 8_081;
const PLAIN_PORT: u16 = 8_082;

/// A port that is not published.
const OTHER_PORT: u16 = 81;

// Names of the ways.
const BARE: &str = "bare hosts";
const DOCKER: &str = "Docker's hosts";
const OVERLAY: &str = "Docker's overlay";
const BRIDGE: &str = "Docker's bridge";
const LOCAL: &str = "local container";
const HOSTS: &str = "our hosts";
const CONTAINER: &str = "container";
const VIP: &str = "VIP";
const PORT_WAY: &str = "published port";
const NEAR: &str = "near port";
const OTHER_NEAR: &str = "other near port";
const DOCKER_PORT: &str = "docker run -p";

/// Each way whose rates are divided by those of another one.
const RATIOS: [(&str, &str); 9] = [
    (CONTAINER, HOSTS),
    (VIP, HOSTS),
    (PORT_WAY, HOSTS),
    (NEAR, HOSTS),
    (NEAR, DOCKER_PORT),
    (LOCAL, BRIDGE),
    (CONTAINER, OVERLAY),
    (HOSTS, BARE),
    (DOCKER, BARE),
];

type Ways = BTreeMap<&'static str, Way>;

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    if is_skipped(mode)? {
        return Ok(());
    }
    let hosts = Hosts::up(&format!("benchfp{}", std::process::id() % 10_000), 6, 137)?;
    let mut ways = Ways::new();
    for (name, host) in [(HOSTS, 1), (DOCKER, 3), (BARE, 5)] {
        let [from, server] = [host, host + 1].map(|it| hosts.namespace(it));
        for namespace in [&from, &server] {
            run_in(namespace, "ethtool -K eth0 tx on tso on gso on")?;
        }
        let to = (hosts.address(host + 1), OTHER_PORT);
        ways.insert(name, Way::new((from, None), to, (&server, OTHER_PORT))?);
    }
    let pair = |host| {
        anyhow::Ok([
            Engine::start(&hosts, host)?,
            Engine::start(&hosts, host + 1)?,
        ])
    };
    let (ours, docker) = (pair(1)?, pair(3)?);
    ways.insert(OVERLAY, swarm(&docker, hosts.address(3))?);
    docker[0].run("docker network create local")?;
    ways.insert(BRIDGE, within_host(&docker[0], "--network local")?);
    ways.extend(cluster(&hosts, &ours)?);
    ways.insert(LOCAL, within_host(&ours[0], "--network ours")?);
    ways.extend(local_ports(&hosts, &ours)?);

    measure(&ways, mode, ("ordinary", report))?;
    for engine in &ours {
        engine.run("networkdb up --fast-path")?;
        until("the fast path", SOON, || {
            let state = state(engine)?;
            Ok(state.control_groups > 0 && state.addresses == state.control_groups)
        })?;
    }
    for (host, port) in [(1, PUBLISHED), (1, NEAR_PORT), (2, NEAR_PORT)] {
        wait_for_port(&hosts, host, port)?;
    }
    measure(&ways, mode, ("fast", report))?;
    let [client, server] = [state(&ours[0])?, state(&ours[1])?];
    let is_used = client.connections > 0 && client.fast_packets > 0 && server.fast_packets > 0;
    ensure!(is_used, "the fast path is unused: {client:?}, {server:?}");
    Ok(())
}

fn measure(ways: &Ways, mode: Mode, (path, report): (&str, Report)) -> Result<()> {
    let mut times = BTreeMap::<_, Vec<_>>::new();
    for round in 0..mode.pick(1, 33, 201) {
        for (name, way) in ways.iter().cycle().skip(round).take(ways.len()) {
            let turn = way.measure().context(*name)?;
            times.entry(*name).or_default().push(turn);
        }
    }
    for (one, other) in RATIOS {
        for (at, (load, ..)) in LOADS.iter().enumerate() {
            let pairs = times[one].iter().zip(&times[other]);
            let ratios: Vec<f64> = pairs.map(|(one, other)| other[at] / one[at]).collect();
            let what = format!("{path}: {load}, {one} / {other}");
            report.add(what, Unit::Number, &ratios);
        }
    }
    Ok(())
}

/// Returns the way through Docker's overlay.
fn swarm([first, second]: &[Engine; 2], address: Ipv4Addr) -> Result<Way> {
    first.run(&format!("docker swarm init --advertise-addr {address}"))?;
    let token = first.run("docker swarm join-token --quiet worker")?;
    second.run(&format!("docker swarm join --token {token} {address}"))?;
    first.run("docker network create --driver overlay --attachable swarmed")?;
    let (client, _) = container(first, "--network swarmed")?;
    let (server, ip) = container(second, "--network swarmed")?;
    Way::new((client, None), (ip, PORT), (&server, PORT))
}

/// Returns the way between two containers of one host.
fn within_host(engine: &Engine, options: &str) -> Result<Way> {
    let (client, _) = container(engine, options)?;
    let (server, ip) = container(engine, options)?;
    Way::new((client, None), (ip, PORT), (&server, PORT))
}

/// Returns the ways through our network.
fn cluster(hosts: &Hosts, [first, second]: &[Engine; 2]) -> Result<[(&'static str, Way); 3]> {
    first.run("networkdb init --encrypted=false")?;
    second.run(&first.run("networkdb token")?)?;
    first.run("networkdb network create ours --subnet 10.60.0.0/24")?;
    let create = "networkdb service create --network ours --publish";
    let vip: Ipv4Addr = first
        .run(&format!("{create} {PUBLISHED}:{PORT} web"))?
        .parse()?;
    first.wait_for("docker network inspect ours")?;
    second.wait_for("docker network inspect ours")?;
    let (namespace, _) = container(first, "--network ours --name client")?;
    let group = group_of(&first.run("docker inspect --format {{.State.Pid}} client")?)?;
    let client = || -> (PathBuf, _) { (namespace.clone(), Some(group.clone())) };
    let (plain, ip) = container(second, "--network ours")?;
    let (member, _) = container(second, "--network ours --label networkdb.service=web")?;
    let (outside, port) = ((hosts.namespace(5), None), (hosts.address(1), PUBLISHED));
    let ways = [
        (CONTAINER, Way::new(client(), (ip, PORT), (&plain, PORT))?),
        (
            VIP,
            Way::new(client(), (vip, OTHER_PORT), (&member, OTHER_PORT))?,
        ),
        (PORT_WAY, Way::new(outside, port, (&member, PORT))?),
    ];
    wait_for_port(hosts, 1, PUBLISHED)?;
    Ok(ways)
}

/// Returns the ways from outside to a container of the same host: through a service with a container on each host, and through Docker.
fn local_ports(hosts: &Hosts, engines: &[Engine; 2]) -> Result<Ways> {
    let way = |host: usize, port, options: &str| {
        let (server, _) = container(&engines[host - 1], options)?;
        let way = Way::new(
            (hosts.namespace(5), None),
            (hosts.address(host), port),
            (&server, PORT),
        )?;
        wait_for_port(hosts, host, port).map(|()| way)
    };
    engines[0].run(&format!("networkdb service create --network ours --publish {NEAR_PORT}:{PORT} --scheduler near local"))?;
    let member = "--network ours --label networkdb.service=local";
    Ok(Ways::from([
        (NEAR, way(1, NEAR_PORT, member)?),
        (OTHER_NEAR, way(2, NEAR_PORT, member)?),
        (
            DOCKER_PORT,
            way(1, PLAIN_PORT, &format!("-p {PLAIN_PORT}:{PORT}"))?,
        ),
    ]))
}

/// Waits until a published port of a host has a backend.
fn wait_for_port(hosts: &Hosts, host: usize, port: u16) -> Result<()> {
    let port = (hosts.address(host), port).into();
    let connect = || TcpStream::connect_timeout(&port, Duration::from_secs(1)).is_ok();
    until("the port", SOON, || {
        enter_file(&hosts.namespace(5), connect)
    })
    .map(drop)
}

fn state(engine: &Engine) -> Result<FastPathReport> {
    let text =
        engine.run("curl -s --unix-socket /run/networkdb/networkdb.sock localhost/v1/fast-path")?;
    Ok(serde_json::from_str(&text)?)
}
