//! Load balancing on simulated hosts: VIPs and published ports, draining, failures and repair.
//!
//! Each test has its own simulated hosts with real agents; see `lab::overlay`. The balancer is the one that this
//! kernel supports; `vm` tests IPVS in a virtual machine.

mod drain;
mod ingress;
mod repair;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use daemon::api::Services;
use lab::e2e::process::{SOON, Signal, note, now, until};
use lab::hosts;
use lab::overlay::{
    Container, EchoConnection, Overlay, Server, count_tcp, count_udp, endpoint_record, query_udp,
};
use overlay_sync::model::record::{EndpointRecord, PortConfig, Protocol};
use overlay_sync::reconcile::services::ServicesReport;

/// A network with IPv4 and IPv6.
const CONFIG: &str = r#"{"overlay-networks": {"ov1": {"ingress": true, "segments":
    [{"vni": 4097, "subnets": ["10.0.1.0/24", "fd00:1::/64"]}]}}}"#;

/// Its subnets.
const SUBNETS: [&str; 2] = ["10.0.1.0/24", "fd00:1::/64"];

/// Addresses of the service.
const VIPS: [&str; 2] = ["10.0.1.201", "fd00:1::201"];

/// Port of the servers.
const PORT: u16 = 80;

/// Port at which each host publishes the service over TCP and UDP.
const PUBLISHED: u16 = 8_080;

/// Time limit of a connection.
const WITHIN: Duration = Duration::from_secs(3);

/// A container with a server.
struct Replica {
    container: Container,
    name: String,
    host: usize,
    _servers: Vec<Server>,
}

/// Creates hosts that are attached to one network; returns `None` if the test is skipped.
fn up(name: &str, count: usize, subnet: u8, args: &[&str]) -> Result<Option<Overlay>> {
    if hosts::is_skipped()? {
        return Ok(None);
    }
    let name = format!("sv{name}{}", std::process::id() % 10_000);
    let all = [&["--network", "ov1"], args].concat();
    Overlay::up(&name, count, subnet, CONFIG, &all).map(Some)
}

/// Creates hosts with a replica on each, and a client on the first one. The replica on host 1 is named r11, and so on.
fn service<const N: usize>(
    name: &str,
    subnet: u8,
    args: &[&str],
) -> Result<Option<(Overlay, [Replica; N], Container)>> {
    let Some(bed) = up(name, N, subnet, args)? else {
        return Ok(None);
    };
    let replicas = replicas(&bed)?;
    let client = bed.container(1, "ov1", 50, &SUBNETS)?;
    let all: Vec<usize> = (1..=N).collect();
    wait_balanced(&bed, &all, N)?;
    until("all addresses to be known on all hosts", SOON, || {
        let reached = client.enter(|| count_tcp(vip(1), 2 * N, WITHIN))?;
        Ok(reached.is_ok() && client.enter(|| count_tcp(vip(0), 2 * N, WITHIN))?.is_ok())
    })?;
    Ok(Some((bed, replicas, client)))
}

/// Starts a replica on each of the first `N` hosts.
fn replicas<const N: usize>(bed: &Overlay) -> Result<[Replica; N]> {
    let started: Result<Vec<_>> = (1..=N).map(|host| Replica::start(bed, host)).collect();
    started?.try_into().ok().context("N replicas were started")
}

/// Returns the address of the service, over IPv4 or IPv6.
fn vip(index: usize) -> SocketAddr {
    SocketAddr::new(VIPS[index].parse().expect("an address"), PORT)
}

impl Replica {
    /// Starts a container with a server and registers it.
    fn start(bed: &Overlay, host: usize) -> Result<Self> {
        let number = 10 + u8::try_from(host)?;
        let container = bed.container(host, "ov1", number, &SUBNETS)?;
        let name = format!("r{number}");
        let mut servers = Vec::new();
        for index in 0..2 {
            let addr = SocketAddr::new(container.ip(index)?, PORT);
            servers.push(container.enter(|| Server::start(addr, &name))??);
        }
        let replica = Self {
            container,
            name,
            host,
            _servers: servers,
        };
        replica.register(bed, |_| ())?;
        Ok(replica)
    }

    /// Returns its endpoint records and their keys.
    fn records(&self) -> Result<Vec<(String, EndpointRecord)>> {
        let port = |protocol| PortConfig {
            name: String::new(),
            protocol,
            target_port: PORT,
            published_port: PUBLISHED,
        };
        let record = |(index, vip): (usize, &str)| {
            let record = EndpointRecord {
                service_name: "s1".to_owned(),
                service_id: format!("id{index}"),
                virtual_ip: Some(vip.parse()?),
                ingress_ports: vec![port(Protocol::Tcp), port(Protocol::Udp)],
                ..endpoint_record(&self.name, self.container.ip(index)?)
            };
            Ok((format!("{}-{index}", self.name), record))
        };
        VIPS.into_iter().enumerate().map(record).collect()
    }

    /// Writes its endpoint records.
    fn register(&self, bed: &Overlay, change: impl Fn(&mut EndpointRecord)) -> Result<()> {
        for (key, mut record) in self.records()? {
            change(&mut record);
            bed.write_endpoint(self.host, "ov1", &key, &record)?;
        }
        Ok(())
    }

    /// Deletes its endpoint records.
    fn unregister(&self, bed: &Overlay) -> Result<()> {
        let records = self.records()?.into_iter();
        records
            .into_iter()
            .try_for_each(|(key, _)| bed.delete_endpoint(self.host, "ov1", &key))
    }
}

/// Returns the report of the first network with services on a host.
fn report(bed: &Overlay, host: usize) -> Result<ServicesReport> {
    let networks = bed.call(host, &Services::get())?.networks;
    networks
        .into_iter()
        .next()
        .context("a network with services")
}

/// Waits until hosts balance both VIPs over `targets` replicas.
fn wait_balanced(bed: &Overlay, hosts: &[usize], targets: usize) -> Result<()> {
    for host in hosts {
        // Waits until the agent has added the network, which takes a moment after its start.
        bed.report(*host, "ov1")?;
        until(&format!("host {host} to balance"), SOON, || {
            let report = bed.call(*host, &daemon::api::balanced("ov1"))?;
            let vips = report.held.iter().filter(|held| {
                let active = held.targets.values().filter(|weight| **weight > 0);
                VIPS.contains(&held.frontend.as_str()) && active.count() == targets
            });
            Ok(report.operations == 0 && vips.count() == VIPS.len())
        })?;
    }
    Ok(())
}

/// Returns true if the replicas got equal shares. One more or less is allowed, because a lost first packet uses up a
/// turn.
fn is_even(counts: &BTreeMap<String, usize>, replicas: usize) -> bool {
    let share = counts.values().sum::<usize>() / replicas;
    let mut counted = counts.values();
    counts.len() == replicas && counted.all(|count| count.abs_diff(share) <= 1)
}

#[test]
fn vip_balances_over_all_replicas() -> Result<()> {
    let Some((_bed, replicas, client)) = service::<3>("vip", 131, &[])? else {
        return Ok(());
    };
    // From a separate container, and from each replica, which may reach itself.
    let clients = replicas.iter().map(|replica| &replica.container);
    for from in clients.chain([&client]) {
        for vip in [vip(0), vip(1)] {
            let tcp = from.enter(|| count_tcp(vip, 30, WITHIN))??;
            let udp = from.enter(|| count_udp(vip, 30, WITHIN))??;
            ensure!(
                is_even(&tcp, 3) && is_even(&udp, 3),
                "{vip}: {tcp:?} {udp:?}"
            );
        }
    }
    // Other ports are refused by the replicas at once.
    let other = SocketAddr::new(vip(0).ip(), 81);
    let refused = client.enter(|| EchoConnection::open(other, WITHIN))?;
    let refused = format!("{:#}", refused.err().context("somebody answered")?);
    ensure!(refused.contains("refused"), "{refused}");
    Ok(())
}
