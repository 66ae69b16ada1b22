//! The report in which this host describes itself to the host that surveys the cluster.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use libnetwork::controller::Endpoint;
use libnetwork::{engine, store};
use overlay_sync::model::isolation::{Grant, RefusedConnection};
use serde::{Deserialize, Serialize};

use super::{Rpc, now};
use crate::api::Note;
use crate::api::cluster::{ClusterContainer, ClusterNetwork, Health};
use crate::findings::Located;
use crate::parts::Parts;

/// Largest number of findings in a report.
const FINDINGS_MAX: usize = 1_000;

/// The containers and findings of a host. The field `node` of the containers is left empty.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Report {
    pub(crate) containers: Vec<ClusterContainer>,
    /// The host's local networks that have containers.
    pub(crate) networks: Vec<ClusterNetwork>,
    /// Addresses that the host holds for balancers, stopped containers and other programs, by network.
    pub(crate) reserved: BTreeMap<String, Vec<IpAddr>>,
    pub(crate) findings: Vec<Located>,
    pub(crate) notes: Vec<Note>,
    /// The implementation of the host's WireGuard device.
    pub(crate) wireguard: Option<String>,
    /// Limits of the host's fast path; `None` if the fast path is off.
    pub(crate) fast_path: Option<Vec<String>>,
    /// The connections that the host has refused, by network.
    pub(crate) refused: BTreeMap<String, Vec<RefusedConnection>>,
    /// Seconds since the start of the host's agent.
    pub(crate) uptime: Option<u64>,
    /// Time that the host needed to make the report.
    pub(crate) took: Duration,
}

impl Rpc {
    /// Describes this host.
    pub(crate) async fn report(&self, is_full: bool) -> Result<Report, String> {
        let parts = &self.parts;
        let monitor = &self.monitor;
        let start = now();
        if is_full {
            monitor.ask(true).await.map_err(|it| it.to_string())?;
        }
        let endpoints = match parts.controller() {
            Ok(controller) => controller.endpoints(),
            Err(problem) if problem.is_starting() => return Err(problem.to_string()),
            // An agent without a controller has no containers.
            Err(_) => Vec::new(),
        };
        let containers = containers(parts, &endpoints);
        let used: BTreeSet<&str> = containers.iter().map(|it| it.network.as_str()).collect();
        let networks = parts.networks().into_iter();
        let networks = networks
            .filter(|it| used.contains(it.id.as_str()))
            .map(|own| ClusterNetwork {
                id: own.id.to_string(),
                name: own.name.to_string(),
                subnets: own.subnets.iter().collect(),
                ..ClusterNetwork::default()
            });
        let running = containers
            .iter()
            .flat_map(|it| it.addresses.iter().map(|ip| (it.network.as_str(), *ip)));
        let running: BTreeSet<(&str, IpAddr)> = running.collect();
        let mut reserved: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
        for assigned in parts.addresses().iter().flat_map(|it| it.endpoints()) {
            let network = assigned.network.as_str();
            let ip = assigned.addresses.first().map(|net| net.addr());
            if let Some(ip) = ip.filter(|ip| !running.contains(&(network, *ip))) {
                reserved.entry(network.to_owned()).or_default().push(ip);
            }
        }
        let device = parts
            .data_path
            .as_ref()
            .and_then(|it| it.wireguard.state().device?.ok());
        let fast_path = match &parts.data_path {
            Some(it) => it.path.fast_path().await.ok().filter(|it| it.on),
            None => None,
        };
        let refusals =
            OptionFuture::from(parts.data_path.as_ref().map(|it| it.path.refusals())).await;
        // Ignore the error of a stopped data path, which the findings already report.
        let refusals = refusals.into_iter().flatten().flatten();
        Ok(Report {
            uptime: parts.db.status().await.ok().map(|it| it.uptime.as_secs()),
            refused: refusals.map(|(id, (_, all))| (id.into(), all)).collect(),
            fast_path: fast_path.map(|it| it.problems),
            wireguard: device.map(|it| it.to_string()),
            networks: networks.collect(),
            reserved,
            findings: monitor.latest().into_iter().take(FINDINGS_MAX).collect(),
            notes: monitor.notes().into_iter().take(FINDINGS_MAX).collect(),
            took: now() - start,
            containers,
        })
    }
}

fn containers(parts: &Parts, endpoints: &[Endpoint]) -> Vec<ClusterContainer> {
    let services = LazyCell::new(|| store::known_services(&parts.db));
    let is_checked = |endpoint: &Endpoint| {
        let mut own = services.iter().filter(|it| it.network == endpoint.network);
        own.any(|it| Some(&it.name) == endpoint.service() && it.check.is_some())
    };
    let networks = parts.definitions.network_store.known();
    let failing = parts.definitions.backends.failing_endpoints();
    let describe = |endpoint: &Endpoint| {
        let mut container = ClusterContainer::default();
        if networks
            .find(endpoint.network.as_str())
            .is_some_and(|it| it.is_isolated())
        {
            let access = endpoint.access();
            let text = |(group, ports): Grant| match ports {
                Some(ports) => format!("{group}:{ports}"),
                None => group,
            };
            container.admits = access.grants().into_iter().map(text).collect();
            container.identity = Some(access.identity).filter(|it| !it.is_empty());
            container.allow = access.allow;
        }
        container.name = endpoint.name.to_string();
        container.network = endpoint.network.to_string();
        container.addresses = endpoint.addresses.iter().map(|net| net.addr()).collect();
        container.aliases = endpoint.further_names().map(str::to_owned).collect();
        container.withheld = endpoint.withheld_names().map(str::to_owned).collect();
        container.ports = endpoint.ports.iter().map(ToString::to_string).collect();
        container.service = endpoint.service().map(ToString::to_string);
        container.engine = endpoint.engine().map(str::to_owned);
        container.health = match parts.health(endpoint) {
            _ if endpoint.is_ready() && failing.contains(endpoint.id.as_str()) => {
                Some(Health::Failing)
            }
            _ if endpoint.is_ready() => Some(Health::Ready),
            Some(engine::Health::Starting) => Some(Health::Starting),
            Some(engine::Health::Unhealthy) => Some(Health::Unhealthy),
            Some(engine::Health::Paused) => Some(Health::Paused),
            Some(engine::Health::Stopping) => Some(Health::Stopping),
            of_engine if container.service.is_none() => of_engine.map(|_| Health::Healthy),
            _ if endpoint.has_check() || is_checked(endpoint) => Some(Health::Failing),
            _ => Some(Health::Starting),
        };
        container
    };
    endpoints
        .iter()
        .filter(|it| !it.is_starting)
        .map(describe)
        .collect()
}
