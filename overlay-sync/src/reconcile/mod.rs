//! Keeps the kernel in line with the tables: full syncs on a timer, and incremental syncs in between.
//!
//! A *row* is a forwarding (FDB) or neighbour entry in the kernel. An *earlier run* is a previous process of the agent,
//! whose state is still in the kernel.
//!
//! The caller passes records, never operations. The first change is applied at once; changes that follow within some
//! milliseconds are applied together. A full sync also runs when the kernel reports an external change, and after a
//! failed operation. Nothing is removed until all records of a network are known.
//!
//! Tests: `system datapath`.

mod backoff;
mod defined;
mod fast_path;
mod isolation;
mod layout;
mod network;
pub mod report;
pub mod rows;
mod service_sync;
pub mod services;
mod sources;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use networkdb::internal::Version;
use networkdb::{Key, NetworkId, NodeId, NodeName};
use tracing::{error, info, warn};

use self::fast_path::FastSync;
use self::network::Network;
pub use self::network::{Record, RecordKey};
use self::report::{NetworkReport, PlanReport, State};
use self::rows::RowsReport;
use self::services::{Balanced, Balancing, ServicesReport};
use crate::desired::Refusal;
use crate::kernel::balancer::Balancer;
use crate::kernel::{Flavour, Kernel, KernelError, Notification, Op};
use crate::model::features::Features;
use crate::model::network::NetworkConfig;
use crate::model::record::PeerRecord;
use crate::pace::{Pace, Turn, is_large};
use crate::probe::targets::ProbeTargets;
use crate::service::DefinedServices;
use crate::service::plan::ServiceOp;
use crate::service::source::SourceLeases;
use crate::service::table::ServiceClaim;

/// Settings of a reconciler.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Settings {
    /// This node. Keys of the balancer's own records contain its id.
    pub node: NodeName,
    /// Address of this host that other hosts send packets to.
    pub local: IpAddr,
    /// UDP port of all VXLAN devices.
    pub port: u16,
    /// Handling of unknown addresses by the devices.
    pub flavour: Flavour,
    /// Adds rows to the bridges of other hosts, for probes through the tunnels. Must be the same on all hosts.
    pub probes: bool,
    /// Intervals and timeouts.
    pub timing: Timing,
}

/// Intervals and timeouts of a reconciler.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Timing {
    /// Time for which changes are collected after a change was applied. A longer window saves system calls, but delays
    /// rows. Default 5 ms.
    pub batch_window: Duration,
    /// Interval between full syncs, on a host with up to eight networks. It grows with their number. Default 30 s.
    pub full_sync_interval: Duration,
    /// Shortest interval between full syncs that external changes trigger, or four times the duration of a full sync if
    /// that is longer. Default 50 ms.
    pub full_sync_interval_min: Duration,
    /// Time in which the failure detector declares a dead host failed. Default 4 s.
    pub detection: Duration,
    /// Longest wait for all records after a start. Default 60 s.
    pub hold: Duration,
    /// Longest time for which connections to a draining endpoint are kept. By default there is no limit.
    pub drain: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            batch_window: Duration::from_millis(5),
            full_sync_interval: Duration::from_secs(30),
            full_sync_interval_min: Duration::from_millis(50),
            detection: Duration::from_secs(4),
            hold: Duration::from_secs(60),
            drain: crate::service::table::ENDLESS,
        }
    }
}

/// Source of the current time, provided by the caller.
#[derive(Clone, derive_more::Debug)]
#[debug("Clock")]
pub struct Clock(Arc<dyn Fn() -> Instant + Send + Sync>);

impl Clock {
    /// Creates a clock from a function that returns the current time.
    pub fn new(read: impl Fn() -> Instant + Send + Sync + 'static) -> Self {
        Self(Arc::new(read))
    }

    /// Returns the current time.
    #[must_use]
    pub(crate) fn now(&self) -> Instant {
        (self.0)()
    }
}

/// A network that this node is attached to.
#[derive(Debug)]
enum AttachedNetwork {
    Running(Box<Network>),
    /// The network has no configuration.
    Unconfigured,
    /// The configuration cannot be used. Kernel state from before stays.
    Refused {
        config: NetworkConfig,
        reason: String,
    },
}

/// Keeps the kernel of this host in line with the tables.
#[derive(Debug)]
pub struct Reconciler<K> {
    kernel: K,
    balancer: Option<Box<dyn Balancer>>,
    balancing: Balancing,
    settings: Settings,
    clock: Clock,
    networks: BTreeMap<NetworkId, AttachedNetwork>,
    /// Networks that have started, and whose records the caller has yet to pass.
    started: BTreeSet<NetworkId>,
    /// Addresses of the balancer; none if the host has no address management.
    source_leases: Option<SourceLeases>,
    defined: DefinedServices,
    /// The features of the networks that the cluster has defined.
    features: BTreeMap<NetworkId, Features>,
    /// The hosts that get multicast.
    present_hosts: Arc<BTreeSet<NodeId>>,
    /// Number of hosts in the cluster. In a large cluster, polling and full syncs run less often.
    hosts: usize,
    /// True if a network may have changed since the last call of [`Reconciler::take_changed`].
    is_changed: bool,
    fast: FastSync,
}

/// The error of a query about a network.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum QueryError {
    /// This node is not attached to the network.
    #[error("this host is not attached to network {0}")]
    NotAttached(NetworkId),
    /// The network has no data path on this node.
    #[error("network {network} has no data path on this host: {reason}")]
    NoDataPath {
        /// The network.
        network: NetworkId,
        /// The reason.
        reason: String,
    },
    /// Load balancing is off on this node.
    #[error("load balancing of network {0} is off on this host (--load-balancer off)")]
    NotBalanced(NetworkId),
    /// This node cannot balance services.
    #[error("services of network {0} are not balanced on this host: {1}")]
    CannotBalance(NetworkId, String),
    /// An endpoint cannot be registered.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// A kernel call failed.
    #[error(transparent)]
    Kernel(#[from] KernelError),
}

impl<K: Kernel> Reconciler<K> {
    /// Creates a reconciler without networks.
    pub fn new(kernel: K, settings: Settings, clock: Clock) -> Self {
        Self {
            fast: FastSync::new(clock.now()),
            kernel,
            balancer: None,
            balancing: Balancing::default(),
            settings,
            clock,
            networks: BTreeMap::new(),
            started: BTreeSet::new(),
            source_leases: None,
            defined: DefinedServices::new(),
            features: BTreeMap::new(),
            present_hosts: Arc::default(),
            hosts: 1,
            is_changed: false,
        }
    }

    /// Sets the balancer; call it before any network is attached. Unless load balancing is on, the balancer only removes
    /// what an earlier run has left.
    pub(crate) fn set_balancer(
        &mut self,
        balancer: Option<Box<dyn Balancer>>,
        balancing: Balancing,
    ) {
        self.balancer = balancer;
        self.balancing = balancing;
    }

    /// Removes all load balancing of a network, including that of an earlier run.
    fn clear_services(&mut self, network: &NetworkId) {
        let Some(balancer) = &mut self.balancer else {
            return;
        };
        if let Err(error) = balancer.clear(network) {
            warn!(%network, %error, "could not remove services");
        }
    }

    /// Stops the data path of a detached network and removes its namespace.
    pub(crate) fn detach(&mut self, network: &NetworkId) {
        self.started.remove(network);
        self.is_changed = true;
        self.fast.schedule(self.clock.now());
        if let Some(AttachedNetwork::Running(_)) = self.networks.remove(network) {
            self.clear_services(network);
            let failures = self.kernel.apply(network, &[Op::RemoveNamespace]);
            match failures.first() {
                None => info!(%network, "data path removed"),
                Some(failure) => {
                    error!(%network, error = %failure.error, "could not remove data path")
                }
            }
        }
        // Turning encryption off fails if devices of the network remain. These devices then stay encrypted.
        drop(self.kernel.set_encrypted(network, false));
    }

    /// Allows removals in a network, because all its records have been passed.
    pub fn allow_removals(&mut self, network: &NetworkId) {
        self.change_network(network, |it, now| it.allow_removals(now));
    }

    /// Adds a record, or replaces the one under its key.
    pub fn set(&mut self, network: &NetworkId, record: Record) {
        self.change_network(network, |it, now| it.set(record, now));
    }

    /// Adds many records of services.
    pub(crate) fn set_claims(&mut self, network: &NetworkId, mut claims: Vec<(Key, ServiceClaim)>) {
        // Sort by key, because inserting in the order of the table would miss the CPU cache for each record.
        claims.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        let now = self.clock.now();
        if let Some(network) = self.running_network(network)
            && let Some(sync) = &mut network.service_sync
        {
            sync.change(now, |services| services.set_all(claims, now));
            network.sources.schedule(now);
        }
    }

    /// Removes a deleted record.
    pub fn remove(&mut self, network: &NetworkId, key: &RecordKey) {
        self.change_network(network, |it, now| it.remove(key, now));
    }

    /// Handles a record that became hidden because its owner failed. Its rows stay.
    pub(crate) fn hide(&mut self, network: &NetworkId, key: &RecordKey) {
        self.change_network(network, |it, now| it.hide(key, now));
    }

    /// Removes the rows of an earlier run that lead to a host and that no record explains.
    pub(crate) fn forget_host(&mut self, network: &NetworkId, host: IpAddr) {
        self.change_network(network, |it, now| it.forget_host(host, now));
    }

    /// Returns the balancer's own records to write to the table; `None` stands for a record to delete. A record is
    /// returned again until the table has it.
    #[must_use]
    pub(crate) fn pending_records(&mut self) -> Vec<(NetworkId, Key, Option<PeerRecord>)> {
        let mut all = Vec::new();
        for (id, network) in running_mut(&mut self.networks) {
            let pending_records = std::mem::take(&mut network.sources.pending_records).into_iter();
            all.extend(pending_records.map(|it| (id.clone(), it.key, it.record)));
        }
        all
    }

    /// Handles a change that the kernel reports.
    pub(crate) fn handle_notification(&mut self, notice: &Notification) {
        let now = self.clock.now();
        let network = match notice {
            Notification::Fdb { network, .. }
            | Notification::Learned { network, .. }
            | Notification::Neighbour { network, .. }
            | Notification::Address { network, .. }
            | Notification::Interfaces(network)
            | Notification::Network(network) => network,
            Notification::Rules {
                network,
                generation,
            } => {
                let balancer = self.balancer.as_ref();
                let mut is_own = balancer.into_iter();
                if !is_own.any(|it| it.is_own_change(network.as_ref(), *generation)) {
                    self.schedule_service_sync(network.as_ref());
                    let network = network.as_ref().and_then(|it| self.running_network(it));
                    network.into_iter().for_each(|it| it.rules.schedule(now));
                }
                return;
            }
            Notification::Uplink => return self.schedule_service_sync(None),
            Notification::Underlay => return self.apply_underlay_change(),
        };
        if let Some(network) = self.running_network(network) {
            network.handle_notification(notice, now);
        }
    }

    /// Schedules a full sync of the services of the network `only`. `None` stands for a change on the host itself, and
    /// selects all networks that publish ports.
    fn schedule_service_sync(&mut self, only: Option<&NetworkId>) {
        let now = self.clock.now();
        for (id, network) in running_mut(&mut self.networks) {
            if let Some(sync) = &mut network.service_sync {
                let has_ports = || network.config.ingress || sync.services.has_defined_ports();
                if only.map_or_else(has_ports, |only| only == id) {
                    sync.schedule_full_sync(now);
                }
            }
        }
    }

    /// Sets the number of hosts in the cluster.
    pub(crate) fn set_host_count(&mut self, count: usize) {
        if is_large(std::mem::replace(&mut self.hosts, count)) != is_large(count) {
            let pause = Pace::every(Duration::from_secs(1)).pause(Turn::among(count, true));
            self.kernel.set_poll_period(pause);
        }
    }

    /// Does all work that is due. Returns the next deadline, or `None` if nothing is running.
    pub fn poll(&mut self) -> Option<Instant> {
        self.retry_refused_configs();
        let mut next: Option<Instant> = None;
        let count = self.networks.len();
        let mut now = self.clock.now();
        for (_, network) in running_mut(&mut self.networks) {
            network.set_counts(count, self.hosts);
            let mut at = network.deadline();
            if at <= now {
                let balancer = self.balancer.as_deref_mut();
                network.sync(&mut self.kernel, balancer, &self.clock, now);
                now = self.clock.now();
                self.is_changed = true;
                at = network.deadline();
            }
            advance(&mut next, at);
        }
        next.into_iter().chain(self.poll_fast_path()).min()
    }

    /// Returns the state of all networks.
    #[must_use]
    pub(crate) fn reports(&self) -> Vec<NetworkReport> {
        let now = self.clock.now();
        let report = |(id, entry): (&NetworkId, &AttachedNetwork)| match entry {
            AttachedNetwork::Running(network) => network.report(now),
            AttachedNetwork::Unconfigured => NetworkReport::without(id, State::Unconfigured, None),
            AttachedNetwork::Refused { reason, .. } => {
                NetworkReport::without(id, State::Refused, Some(reason.clone()))
            }
        };
        self.networks.iter().map(report).collect()
    }

    /// Compares desired and actual state without changing anything.
    pub(crate) fn plan(&mut self, network: &NetworkId) -> Result<PlanReport, QueryError> {
        let running = require_running(&mut self.networks, network)?;
        Ok(running.plan(&mut self.kernel)?)
    }

    /// Lists up to `limit` rows, desired and actual, that sort after the cursor `after`.
    pub(crate) fn rows(
        &mut self,
        network: &NetworkId,
        after: &str,
        limit: usize,
    ) -> Result<RowsReport, QueryError> {
        let running = require_running(&mut self.networks, network)?;
        Ok(running.rows(&mut self.kernel, after, limit)?)
    }

    /// Compares desired and actual state, repairs all differences and returns the operations. If one fails, the others
    /// are still done.
    pub(crate) fn repair(&mut self, network: &NetworkId) -> Result<Vec<Op>, QueryError> {
        let running = require_running(&mut self.networks, network)?;
        Ok(running.full_sync(&mut self.kernel, &self.clock)?)
    }

    /// Returns the file of a network's namespace, after creating its devices if they are missing.
    pub(crate) fn namespace(&mut self, network: &NetworkId) -> Result<PathBuf, QueryError> {
        let running = require_running(&mut self.networks, network)?;
        if !running.has_devices() {
            running.full_sync(&mut self.kernel, &self.clock)?;
        }
        Ok(self.kernel.namespace_path(network))
    }

    /// Returns the services of all networks without calling the kernel.
    #[must_use]
    pub(crate) fn services(&self) -> Vec<ServicesReport> {
        let now = self.clock.now();
        let networks = self.running_networks();
        let reports = networks.filter_map(|(id, network)| {
            let service_sync = network.service_sync.as_ref()?;
            Some(ServicesReport::new(id, network, service_sync, now))
        });
        reports.collect()
    }

    /// Compares desired and actual services of a network without changing anything.
    pub(crate) fn plan_services(&mut self, network: &NetworkId) -> Result<Balanced, QueryError> {
        let now = self.clock.now();
        let running = require_running(&mut self.networks, network)?;
        let Some((service_sync, balancer)) = running
            .service_sync
            .as_ref()
            .zip(self.balancer.as_deref_mut())
        else {
            return Err(not_balanced(network, &self.balancing));
        };
        let (held, ops) = service_sync.plan(balancer)?;
        let report = ServicesReport::new(network, running, service_sync, now);
        Ok(Balanced::new(
            report,
            balancer.name(),
            (&held, &service_sync.scopes),
            &ops,
        ))
    }

    /// Compares desired and actual services of a network, repairs all differences and returns the operations.
    pub(crate) fn repair_services(
        &mut self,
        network: &NetworkId,
    ) -> Result<Vec<ServiceOp>, QueryError> {
        let running = require_running(&mut self.networks, network)?;
        let is_settling = running.is_settling();
        let Some((service_sync, balancer)) = running
            .service_sync
            .as_mut()
            .zip(self.balancer.as_deref_mut())
        else {
            return Err(not_balanced(network, &self.balancing));
        };
        running.fast.is_changed = true;
        Ok(service_sync.full_sync(balancer, is_settling, &self.clock)?)
    }

    /// Returns the networks that have a namespace on this host, made by an agent, but no running data path.
    pub(crate) fn leftovers(&mut self) -> Result<BTreeSet<NetworkId>, KernelError> {
        let mut found = self.kernel.networks()?;
        found.retain(|id| !matches!(self.networks.get(id), Some(AttachedNetwork::Running(_))));
        Ok(found)
    }

    /// Returns true if the hosts to probe may have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.is_changed)
    }

    /// Returns the hosts to probe through the tunnels of each network.
    pub(crate) fn probe_targets(&self) -> BTreeMap<NetworkId, ProbeTargets> {
        let running = self.running_networks();
        running
            .map(|(id, network)| (id.clone(), network.probe_targets()))
            .collect()
    }

    /// Returns the keys and versions of the records of a network whose owners have failed.
    pub(crate) fn hidden_peers(&self, network: &NetworkId) -> BTreeMap<Key, Version> {
        let Some(AttachedNetwork::Running(network)) = self.networks.get(network) else {
            return BTreeMap::new();
        };
        network
            .overlay
            .hidden()
            .map(|(key, version)| (key.clone(), version.clone()))
            .collect()
    }

    /// Returns the keys of all records in use of a network.
    pub(crate) fn record_keys(&self, network: &NetworkId) -> Vec<RecordKey> {
        let Some(AttachedNetwork::Running(network)) = self.networks.get(network) else {
            return Vec::new();
        };
        network.record_keys()
    }

    /// Checks the record of an endpoint of this host, and returns the one to write. `is_move` allows the endpoint to take
    /// over addresses of others.
    pub(crate) fn check_endpoint(
        &mut self,
        network: &NetworkId,
        key: &Key,
        record: PeerRecord,
        is_move: bool,
    ) -> Result<PeerRecord, QueryError> {
        let running = require_running(&mut self.networks, network)?;
        Ok(running.check_endpoint(key, record, is_move)?)
    }

    /// Returns the settings.
    #[must_use]
    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Changes a network at the present time. Does nothing if the network has no data path.
    fn change_network(&mut self, id: &NetworkId, change: impl FnOnce(&mut Network, Instant)) {
        let now = self.clock.now();
        if let Some(network) = self.running_network(id) {
            change(network, now);
        }
    }

    fn running_network(&mut self, network: &NetworkId) -> Option<&mut Network> {
        self.is_changed = true;
        match self.networks.get_mut(network) {
            Some(AttachedNetwork::Running(network)) => Some(network),
            Some(AttachedNetwork::Unconfigured | AttachedNetwork::Refused { .. }) | None => None,
        }
    }

    fn running_networks(&self) -> impl Iterator<Item = (&NetworkId, &Network)> {
        self.networks.iter().filter_map(|(id, entry)| match entry {
            AttachedNetwork::Running(network) => Some((id, &**network)),
            AttachedNetwork::Unconfigured | AttachedNetwork::Refused { .. } => None,
        })
    }
}

fn not_balanced(network: &NetworkId, balancing: &Balancing) -> QueryError {
    match balancing {
        Balancing::Unavailable(reason) => {
            QueryError::CannotBalance(network.clone(), reason.clone())
        }
        Balancing::On | Balancing::Off => QueryError::NotBalanced(network.clone()),
    }
}

/// Sets a deadline to a time, unless the deadline is earlier.
fn advance(deadline: &mut Option<Instant>, to: Instant) {
    *deadline = Some(deadline.map_or(to, |earlier| earlier.min(to)));
}

/// Returns the networks that have a data path.
fn running_mut(
    networks: &mut BTreeMap<NetworkId, AttachedNetwork>,
) -> impl Iterator<Item = (&NetworkId, &mut Network)> {
    networks.iter_mut().filter_map(|(id, entry)| match entry {
        AttachedNetwork::Running(network) => Some((id, &mut **network)),
        AttachedNetwork::Unconfigured | AttachedNetwork::Refused { .. } => None,
    })
}

fn require_running<'a>(
    networks: &'a mut BTreeMap<NetworkId, AttachedNetwork>,
    id: &NetworkId,
) -> Result<&'a mut Network, QueryError> {
    let no_data_path = |reason: &str| QueryError::NoDataPath {
        network: id.clone(),
        reason: reason.to_owned(),
    };
    match networks.get_mut(id) {
        Some(AttachedNetwork::Running(network)) => Ok(network),
        Some(AttachedNetwork::Unconfigured) => Err(no_data_path("it has no configuration")),
        Some(AttachedNetwork::Refused { reason, .. }) => Err(no_data_path(reason)),
        None => Err(QueryError::NotAttached(id.clone())),
    }
}
