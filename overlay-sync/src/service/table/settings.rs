//! Inputs of [`Services`] other than single records: definitions, batches of records, and unreachable hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use ipnet::IpNet;
use networkdb::{Key, NodeId};

use super::{ServiceClaim, Services};
use crate::service::{DefinedService, Frontend, PortScopes};

impl Services {
    /// Adds or replaces many records, and computes each service once. Returns true if the desired state changed.
    pub(crate) fn set_all(
        &mut self,
        claims: impl IntoIterator<Item = (Key, ServiceClaim)>,
        now: Instant,
    ) -> bool {
        let mut touched = BTreeSet::new();
        for (key, claim) in claims {
            // Skip unchanged records, because a new watch of the table delivers all records again.
            if self.records.claims.get(&key) != Some(&claim) {
                touched.extend(self.insert_claim(key, claim));
            }
        }
        self.update_services(&touched, now)
    }

    /// Replaces the defined services, by id. Returns true if the desired state changed.
    pub fn define(&mut self, all: BTreeMap<String, DefinedService>, now: Instant) -> bool {
        let before = std::mem::replace(&mut self.defined, all);
        let ids = before.keys().chain(self.defined.keys());
        let touched = ids.filter(|id| before.get(*id) != self.defined.get(*id));
        self.update_services(&touched.cloned().collect(), now)
    }

    /// Returns the scopes of all published ports.
    pub(crate) fn port_scopes(&self) -> PortScopes {
        let defined = self.defined.values().flat_map(|service| {
            let ports = service
                .ports
                .iter()
                .map(|it| (it.protocol, it.published_port));
            ports.map(|port| (port, service.scopes.get(&port).cloned().unwrap_or_default()))
        });
        PortScopes {
            defined: defined.collect(),
            opens_others: self.config.ingress,
            subnets: self.config.subnets().map(IpNet::trunc).collect(),
        }
    }

    /// Returns true if a defined service has published ports.
    pub(crate) fn has_defined_ports(&self) -> bool {
        self.defined.values().any(|it| !it.ports.is_empty())
    }

    /// Sets the unreachable nodes. A backend on such a node gets new connections only if its service has no other
    /// backends. Returns true if the desired state changed.
    pub fn set_unreachable(&mut self, nodes: BTreeSet<NodeId>, now: Instant) -> bool {
        let changed = &self.unreachable ^ &nodes;
        self.unreachable = nodes;
        self.update_services_on(&changed, now)
    }

    /// Sets the nodes whose tunnels lose many packets. A backend on such a node gets new connections only if its
    /// service has no other backend that answers. Returns true if the desired state changed.
    pub(crate) fn set_lossy(&mut self, nodes: BTreeSet<NodeId>, now: Instant) -> bool {
        let changed = &self.lossy ^ &nodes;
        self.lossy = nodes;
        self.update_services_on(&changed, now)
    }

    fn update_services_on(&mut self, nodes: &BTreeSet<NodeId>, now: Instant) -> bool {
        let keys = nodes
            .iter()
            .filter_map(|node| self.records.by_owner.get(node))
            .flatten();
        let touched = keys.filter_map(|key| Some(self.records.get(key)?.service_id.clone()));
        self.update_services(&touched.collect(), now)
    }

    /// Returns the nodes with backends.
    pub(crate) fn owners(&self) -> BTreeSet<NodeId> {
        self.records.by_owner.keys().cloned().collect()
    }

    /// Returns the frontends that have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<Frontend> {
        std::mem::take(&mut self.changed)
    }
}
