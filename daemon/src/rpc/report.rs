//! The report in which this host describes itself to the host that surveys the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use overlay_sync::model::isolation::RefusedConnection;
use serde::{Deserialize, Serialize};

use super::{Rpc, containers, now};
use crate::api::cluster::{ClusterContainer, ClusterNetwork};
use crate::findings::{CodedNote, Located};

/// Largest number of findings in a report.
const FINDINGS_MAX: usize = 1_000;

/// The containers and findings of a host. The field `node` of the containers is left empty.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Report {
    pub(crate) containers: Vec<ClusterContainer>,
    pub(crate) crashing: Vec<ClusterContainer>,
    pub(crate) stopped: Vec<ClusterContainer>,
    /// The host's local networks that have containers.
    pub(crate) networks: Vec<ClusterNetwork>,
    /// Addresses that the host holds for balancers, stopped containers and other programs, by network.
    pub(crate) reserved: BTreeMap<String, Vec<IpAddr>>,
    pub(crate) findings: Vec<Located>,
    pub(crate) notes: Vec<CodedNote>,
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
        let containers = containers::running(parts, &endpoints);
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
            crashing: containers::crashing(parts),
            stopped: containers::stopped(parts),
            containers,
        })
    }
}
