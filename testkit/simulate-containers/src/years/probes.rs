//! The machine that the findings of an agent read. Its data path only probes the tunnels, and nothing else in it fails.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use daemon::findings::{self, DataPathFacts, Facts, MachineFacts};
use libnetwork::store::Definitions;
use networkdb::internal::Node;
use overlay_sync::probe::report::{TunnelReport, TunnelState};
use overlay_sync::reconcile::report::NetworkReport;
use serde_json::json;

use super::commands::APP;
use super::net::{WIREGUARD_PORT, WireGuard};

/// Number of probes in a row that a broken tunnel has lost.
const LOST: u64 = 3;

#[derive(Debug)]
pub(super) struct Probes {
    db: Node,
    definitions: Definitions,
    device: Arc<WireGuard>,
    /// The report of the network that each host has containers in, if they have any.
    report: Option<NetworkReport>,
    /// Number of the probes in a row that each tunnel has lost.
    lost: BTreeMap<IpAddr, u64>,
}

impl Probes {
    pub(super) fn new(
        db: &Node,
        definitions: &Definitions,
        device: &Arc<WireGuard>,
        has_containers: bool,
    ) -> Self {
        let drift = json!({"fdb": 0, "neighbours": 0, "devices": 0, "learned": 0});
        let report = json!({"network": APP, "state": "synced", "segments": [], "conflicts": [], "rejected": [], "faults": [],
            "counts": {"drift": drift, "failures": 0, "failed_syncs": 0}});
        Self {
            db: db.clone(),
            definitions: definitions.clone(),
            device: Arc::clone(device),
            report: has_containers.then(|| serde_json::from_value(report).expect("a report")),
            lost: BTreeMap::new(),
        }
    }

    /// Probes the tunnel to each host whose records are visible.
    fn probe(&mut self) -> Vec<TunnelReport> {
        let map = self.definitions.membership.map();
        let hosts = map
            .others()
            .filter(|it| it.is_present())
            .filter_map(|it| it.tunnel);
        let count = |host| match self.device.probe(host) {
            true => (host, 0),
            false => {
                self.device.doubt(host);
                (host, self.lost.get(&host).unwrap_or(&0) + 1)
            }
        };
        self.lost = hosts.map(count).collect();
        let reports = self.lost.iter().map(|(host, &lost)| TunnelReport {
            host: host.to_string(),
            state: match lost {
                ..LOST => TunnelState::Passing,
                LOST.. => TunnelState::Unreachable,
            },
            round_trip_ms: None,
            sent: lost,
            lost,
            loss_percent: None,
            mtu: 1_280,
            mtu_passes: None,
            mtu_lost: None,
            mtu_of_host: None,
        });
        reports.collect()
    }
}

#[async_trait]
impl findings::Machine for Probes {
    async fn read_data_path(&mut self, _: usize, _: bool) -> Option<DataPathFacts> {
        let mut facts = DataPathFacts::default();
        (facts.port, facts.wireguard_port) = (4_789, WIREGUARD_PORT);
        facts.wireguard = self.device.state(self.db.unix_time());
        let is_defined = self.definitions.network_store.known().find(APP).is_some();
        if let Some(mut report) = self.report.clone().filter(|_| is_defined) {
            report.tunnels = Some(self.probe());
            facts.encrypted.insert(APP.to_owned());
            facts.networks.push(report);
        }
        Some(facts)
    }

    async fn read(&mut self, _: &Facts) -> MachineFacts {
        let mut facts = MachineFacts::default();
        facts.faults = self.definitions.faults.list(|_| true);
        facts
    }

    fn doubt(&self, host: IpAddr) {
        self.device.doubt(host);
    }

    fn endpoint_name(&self, _: &str) -> Option<String> {
        None
    }

    fn has_threads(&self) -> bool {
        false
    }
}
