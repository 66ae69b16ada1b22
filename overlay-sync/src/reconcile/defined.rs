//! Passes the services and features that the cluster defines to the networks. Also computes the return paths, on which
//! replies travel back to the host that received a connection on a published port.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use networkdb::{NetworkId, NodeId};

use super::network::Network;
use super::services::ServicesReport;
use super::{Reconciler, running_mut};
use crate::kernel::{Kernel, RowKey};
use crate::model::features::Features;
use crate::model::mac::Mac;
use crate::service::source::record_key;
use crate::service::{DefinedService, DefinedServices, ReturnPaths};

impl<K: Kernel> Reconciler<K> {
    /// Replaces the defined services, also those of networks that this node attaches to later.
    pub(crate) fn define_services(&mut self, mut defined: DefinedServices) {
        let now = self.clock.now();
        for service in defined.values_mut().flat_map(BTreeMap::values_mut) {
            let scheduler = service.scheduler.unwrap_or_default();
            if self
                .balancer
                .as_ref()
                .is_some_and(|it| it.has_ranges(scheduler))
            {
                service.fold_ranges();
            }
        }
        for (id, network) in running_mut(&mut self.networks) {
            if defined.get(id) != self.defined.get(id) {
                network.define_services(defined.get(id), now);
            }
        }
        self.defined = defined;
    }

    /// Replaces the features of all networks, also of those that this node attaches to later.
    ///
    /// If `all` has no mode of isolation for a running network, the network keeps its current rules. Its definition may
    /// be missing only for a moment, and that must not open the network.
    pub(crate) fn set_features(&mut self, all: BTreeMap<NetworkId, Features>) {
        let now = self.clock.now();
        for (id, network) in running_mut(&mut self.networks) {
            let features = all.get(id).copied().unwrap_or_default();
            if let Some(mode) = features.isolation {
                network.change_isolation(&mut self.kernel, mode, now);
            }
            network.set_multicast(features.multicast, now);
            if network.sources.has_discovery != features.discovery {
                network.sources.has_discovery = features.discovery;
                network.sources.schedule(now);
            }
        }
        self.features = all;
    }

    /// Replaces the hosts that get multicast.
    pub(crate) fn set_present_hosts(&mut self, hosts: BTreeSet<NodeId>) {
        let now = self.clock.now();
        self.present_hosts = Arc::new(hosts);
        for (_, network) in running_mut(&mut self.networks) {
            network.set_present_hosts(&self.present_hosts, now);
        }
    }

    /// Returns the addresses of endpoints that are known only from rows of an earlier run. Returns `None` while some
    /// records of the network are not known yet.
    pub(crate) fn adopted(&mut self, network: &NetworkId) -> Option<BTreeSet<std::net::IpAddr>> {
        match self.running_network(network) {
            Some(network) => (!network.is_settling()).then(|| network.overlay.adopted()),
            None => Some(BTreeSet::new()),
        }
    }

    /// Sets the nodes whose containers this host does not reach, although they are not known to have failed.
    pub(crate) fn set_unreachable(&mut self, network: &NetworkId, nodes: BTreeSet<NodeId>) {
        let now = self.clock.now();
        let Some(network) = self.running_network(network) else {
            return;
        };
        network.fast.unreachable = nodes.clone();
        network.fast.is_changed = true;
        if let Some(sync) = &mut network.service_sync {
            sync.change(now, |services| services.set_unreachable(nodes, now));
        }
    }

    /// Sets the nodes whose tunnels lose many packets.
    pub(crate) fn set_lossy(&mut self, network: &NetworkId, nodes: BTreeSet<NodeId>) {
        let now = self.clock.now();
        let network = self.running_network(network);
        if let Some(sync) = network.and_then(|it| it.service_sync.as_mut()) {
            sync.change(now, |services| services.set_lossy(nodes, now));
        }
    }

    /// Returns the reports of all networks, with only the services that lack a frontend or a backend.
    pub(crate) fn incomplete_services(&self) -> Vec<ServicesReport> {
        let now = self.clock.now();
        let reports = self.running_networks().filter_map(|(id, network)| {
            let sync = network.service_sync.as_ref()?;
            let incomplete = |service: &str| sync.is_incomplete(service);
            Some(ServicesReport::of_some(id, network, sync, incomplete, now))
        });
        reports.collect()
    }
}

impl Network {
    /// Replaces the defined services.
    pub(super) fn define_services(
        &mut self,
        defined: Option<&BTreeMap<String, DefinedService>>,
        now: Instant,
    ) {
        if let Some(sync) = &mut self.service_sync {
            let defined = defined.cloned().unwrap_or_default();
            sync.define(defined, now);
            self.sources.schedule(now);
        }
    }

    /// Returns the return paths of replies. Returns `None` if no defined service has published ports. Only the first
    /// segment is examined, because the network of a defined service has only one.
    ///
    /// A failed host keeps its return path, as it keeps its rows. When that host recovers, its connections arrive here
    /// before this host learns of the recovery, and their replies need the path.
    pub(super) fn return_paths(&self) -> Option<ReturnPaths> {
        let services = &self.service_sync.as_ref()?.services;
        let segment = self.config.segments.first();
        let segment = segment.filter(|_| services.has_defined_ports())?;
        let subnets: Vec<_> = segment.subnets.iter().map(|it| it.trunc()).collect();
        let mut balancers: BTreeMap<Mac, BTreeSet<_>> = BTreeMap::new();
        let owners = self.overlay.hosts().values().flat_map(BTreeMap::keys);
        for owner in owners.filter(|owner| *owner.name() != self.node) {
            for subnet in &subnets {
                let key = record_key(owner.name(), subnet);
                if let Some(record) = self.overlay.record(&key)
                    && subnet.contains(&record.endpoint.addr())
                    && let row = RowKey::Neighbour(segment.vni, record.endpoint.addr())
                    && self
                        .overlay
                        .winner(row)
                        .is_some_and(|(winner, _)| *winner == key)
                {
                    let of_host = balancers.entry(record.mac).or_default();
                    of_host.insert(record.endpoint.addr());
                }
            }
        }
        Some(ReturnPaths {
            local: Mac::of_bridge(segment.vni, self.underlay.local),
            vni: segment.vni,
            subnets,
            balancers,
        })
    }
}
