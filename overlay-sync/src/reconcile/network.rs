//! One overlay network: its desired state, the last known state of the kernel, and the time of the next sync.
//!
//! A *row* is a forwarding (FDB) or neighbour entry in the kernel. A *full sync* reads the kernel and repairs all
//! differences. *Drift* is a difference that another program has caused.

mod flooding;
mod ports;
mod records;
mod rules;

use std::collections::BTreeSet;
use std::time::Instant;

use ipnet::IpNet;
use networkdb::{Key, NetworkId, NodeName};
use tracing::{info, warn};

use self::flooding::Flooding;
use self::ports::Ports;
pub use self::records::{Record, RecordKey};
pub(super) use self::rules::Isolating;
use super::backoff::FailureLog;
use super::fast_path::FastNetwork;
use super::report::{Counts, NetworkReport, PlanReport, SyncReport, SyncStats};
use super::rows::{RowsReport, page};
use super::service_sync::ServiceSync;
use super::sources::Sources;
use super::{Clock, Timing, advance};
use crate::desired::{Overlay, OverlayError, Refusal, Underlay, earlier_run};
use crate::kernel::balancer::Balancer;
use crate::kernel::{Actual, Kernel, KernelError, Notification, Op, OpFailure, RowKey};
use crate::model::network::NetworkConfig;
use crate::model::record::PeerRecord;
use crate::model::vni::Vni;
use crate::pace::{Pace, Turn};
use crate::plan::{plan, plan_rows};
use crate::probe::targets::ProbeTargets;

/// One overlay network on this host.
#[derive(Debug)]
pub(crate) struct Network {
    pub(super) id: NetworkId,
    pub(super) config: NetworkConfig,
    /// True once the network has received a configuration with encryption, even if that configuration was refused.
    pub(super) is_encrypted: bool,
    pub(super) underlay: Underlay,
    pub(super) overlay: Overlay,
    /// A refused configuration, which replaces the current one as soon as it can be applied.
    pub(super) refused: Option<RefusedConfig>,
    pub(super) timing: Timing,
    /// The sync of the network's services; `None` if load balancing is off.
    pub(super) service_sync: Option<ServiceSync>,
    /// This node.
    pub(super) node: NodeName,
    pub(super) sources: Sources,
    /// Kernel state at the last dump, with the operations applied since.
    last_known: Actual,
    ports: Ports,
    flooding: Flooding,
    pub(super) rules: Isolating,
    pub(super) fast: FastNetwork,
    /// Rows that may differ from the desired state.
    pending: BTreeSet<RowKey>,
    /// True if the last full sync included removals. Differences that are found later are then external changes.
    has_synced: bool,
    /// True if the last operation on a device or namespace failed.
    has_failed_device: bool,
    /// Time of the next sync of pending rows.
    due: Option<Instant>,
    /// Time until which changes are collected into one batch.
    batch_until: Instant,
    /// Time of the next full sync.
    full_due: Instant,
    /// The numbers of hosts and networks, which scale the interval between full syncs.
    turn: Turn,
    /// Time until which nothing is removed, because some records are not known yet.
    removals_deferred_until: Option<Instant>,
    failure_log: FailureLog,
    counts: Counts,
    syncs: SyncStats,
}

/// A configuration that a running network does not use.
#[derive(Debug)]
pub(super) struct RefusedConfig {
    pub(super) config: NetworkConfig,
    pub(super) reason: String,
    /// Time of the next attempt.
    pub(super) retry_at: Instant,
}

/// Arguments for a new network.
#[derive(Debug)]
pub(super) struct Setup {
    pub(super) config: NetworkConfig,
    pub(super) underlay: Underlay,
    pub(super) timing: Timing,
    pub(super) node: NodeName,
    /// True if load balancing is on.
    pub(super) is_balanced: bool,
}

impl Network {
    /// Creates a network. Nothing is removed until [`Network::allow_removals`] is called or [`Timing::hold`] has
    /// passed.
    pub(super) fn new(id: NetworkId, setup: Setup, now: Instant) -> Result<Self, OverlayError> {
        let Setup { config, timing, .. } = setup;
        let service_sync = || ServiceSync::new(id.clone(), config.clone(), timing, now);
        Ok(Self {
            overlay: Overlay::new(config.clone(), setup.underlay.clone())?,
            refused: None,
            is_encrypted: config.encrypted,
            service_sync: setup.is_balanced.then(service_sync),
            sources: Sources::new(id.clone(), setup.node.clone(), &timing, now),
            node: setup.node,
            id,
            config,
            underlay: setup.underlay,
            last_known: Actual::default(),
            ports: Ports::default(),
            flooding: Flooding::default(),
            rules: Isolating::default(),
            fast: FastNetwork::default(),
            pending: BTreeSet::new(),
            has_synced: false,
            has_failed_device: false,
            due: None,
            batch_until: now,
            full_due: now,
            turn: Turn::default(),
            removals_deferred_until: Some(now + timing.hold),
            failure_log: FailureLog::default(),
            counts: Counts::default(),
            syncs: SyncStats::default(),
            timing,
        })
    }

    /// Replaces the configuration and the underlay. After an error, nothing has changed. A configuration that would cut
    /// off running containers is an error.
    pub(super) fn reconfigure(
        &mut self,
        config: NetworkConfig,
        underlay: Underlay,
        now: Instant,
    ) -> Result<(), OverlayError> {
        if config == self.config && underlay == self.underlay {
            return Ok(());
        }
        if config != self.config
            && let Some(cut_off) = self.overlay.cut_off_by(&config)
        {
            return Err(cut_off.into());
        }
        self.overlay.reconfigure(config.clone(), underlay.clone())?;
        if let Some(service_sync) = &mut self.service_sync {
            service_sync.reconfigure(config.clone(), now);
        }
        self.config = config;
        self.underlay = underlay;
        // The next full sync applies our own changes, which must not be counted as drift.
        self.has_synced = false;
        self.full_due = now;
        self.sources.schedule(now);
        Ok(())
    }

    /// Sets the numbers of networks and hosts. Larger numbers slow the periodic checks down, from the next check on.
    /// The checks of services depend only on the number of networks.
    pub(super) fn set_counts(&mut self, networks: usize, hosts: usize) {
        self.turn = Turn::among(hosts, true).one_of(networks);
        if let Some(service_sync) = &mut self.service_sync {
            service_sync.networks = networks;
        }
    }

    /// Allows removals, because all records are known.
    pub(super) fn allow_removals(&mut self, now: Instant) {
        if self.removals_deferred_until.take().is_some() {
            info!(network = %self.id, "all records known, removals allowed");
            self.full_due = now;
            if let Some(service_sync) = &mut self.service_sync {
                service_sync.allow_removals(now);
            }
            self.sources.schedule(now);
        }
    }

    fn mark_pending(&mut self, row_keys: BTreeSet<RowKey>, now: Instant) {
        if row_keys.is_empty() {
            return;
        }
        self.pending.extend(row_keys);
        // The first change is applied at once. Changes that follow closely are applied in one batch.
        advance(&mut self.due, now.max(self.batch_until));
    }

    /// Handles a change that the kernel reports. Echoes of our own operations are ignored.
    pub(super) fn handle_notification(&mut self, notice: &Notification, now: Instant) {
        let is_external = match notice {
            Notification::Fdb { vni, mac, row, .. } => {
                let row_key = RowKey::Fdb(*vni, *mac);
                let segment = self.overlay.desired().segments.get(vni);
                let wanted = segment.and_then(|segment| segment.fdb.get(mac));
                let is_correct = match (wanted, row) {
                    (Some(vtep), Some(row)) => {
                        row.vtep == *vtep && row.is_permanent && !row.has_extras
                    }
                    (Some(_), None) => false,
                    (None, Some(row)) => !row.is_ours,
                    (None, None) => true,
                };
                !is_correct && !self.pending.contains(&row_key)
            }
            Notification::Learned { vni, mac, .. } => {
                let segment = self.overlay.desired().segments.get(vni);
                if segment.is_some_and(|segment| !segment.fdb.contains_key(mac)) {
                    // After a container has moved here, a late packet can make the bridge learn the container's old
                    // host. The bridge would then send the container's packets to that host, so check the row again.
                    self.mark_pending([RowKey::Fdb(*vni, *mac)].into(), now);
                }
                return;
            }
            Notification::Neighbour { vni, ip, row, .. } => {
                let row_key = RowKey::Neighbour(*vni, *ip);
                let segment = self.overlay.desired().segments.get(vni);
                let wanted = segment.and_then(|segment| segment.neighbours.get(ip));
                let is_correct = match (wanted, row) {
                    (Some(mac), Some(row)) => row.mac == Some(*mac) && row.is_permanent,
                    (Some(_), None) => false,
                    (None, Some(row)) => !row.is_ours,
                    (None, None) => true,
                };
                !is_correct && !self.pending.contains(&row_key)
            }
            Notification::Address {
                vni,
                net,
                is_present,
                ..
            } => return self.check_address(*vni, net, *is_present, now),
            Notification::Interfaces(_) => {
                self.rules.schedule(now);
                return self.ports.schedule(&self.timing, now);
            }
            Notification::Network(_) => true,
            Notification::Rules { .. } | Notification::Uplink | Notification::Underlay => false,
        };
        if is_external {
            self.schedule_full_sync(now);
        }
        if matches!(notice, Notification::Network(_))
            && let Some(service_sync) = &mut self.service_sync
        {
            service_sync.schedule_full_sync(now);
        }
    }

    /// Schedules a full sync if an address of a bridge differs from the desired state. An address with a full-length
    /// prefix (/32 or /128) belongs to the services, and any other address is a gateway.
    fn check_address(&mut self, vni: Vni, net: &IpNet, is_present: bool, now: Instant) {
        if net.prefix_len() < net.max_prefix_len() {
            let segment = self.overlay.desired().segments.get(&vni);
            let is_wanted = segment.is_some_and(|segment| segment.device.gateways.contains(net));
            if is_wanted != is_present {
                self.schedule_full_sync(now);
            }
        } else if let Some(service_sync) = &mut self.service_sync {
            let wanted = service_sync.services.desired().addresses.get(&vni);
            if wanted.is_some_and(|ips| ips.contains(&net.addr())) != is_present {
                service_sync.schedule_full_sync(now);
            }
        }
    }

    /// Schedules a full sync soon, but limits the rate, because another program may keep changing the kernel.
    fn schedule_full_sync(&mut self, now: Instant) {
        let earliest = self.syncs.earliest_full(&self.timing, now);
        self.full_due = self.full_due.min(earliest);
    }

    /// Returns the time at which [`Network::sync`] must be called next.
    pub(super) fn deadline(&self) -> Instant {
        let services = self.service_sync.as_ref().map(ServiceSync::deadline);
        let others = [
            self.due,
            self.removals_deferred_until,
            services,
            self.sources.due,
            self.ports.due,
            self.rules.due,
        ];
        others
            .into_iter()
            .flatten()
            .fold(self.full_due, Instant::min)
    }

    /// Does all work that is due.
    pub(super) fn sync(
        &mut self,
        kernel: &mut dyn Kernel,
        balancer: Option<&mut (dyn Balancer + '_)>,
        clock: &Clock,
        now: Instant,
    ) {
        self.fast.is_on = kernel.fast_path().is_some_and(|it| it.is_on());
        if self.removals_deferred_until.is_some_and(|by| now >= by) {
            // The hold time normally expires on a host that is alone in a network.
            info!(network = %self.id, "no complete records of other hosts within the hold time; removals allowed");
            self.allow_removals(now);
        }
        // Sync the isolation rules before the rows, so that the first packet along a new row is not refused.
        if now < self.full_due && self.rules.due.is_some_and(|due| now >= due) {
            // The error can be dropped, because the network's report shows it.
            drop(self.sync_rules(kernel, clock, false));
        }
        if now >= self.full_due {
            // The error can be dropped, because `failure_log` has recorded it.
            drop(self.full_sync(kernel, clock));
        } else if self.due.is_some_and(|due| now >= due) {
            self.sync_pending(kernel, clock);
        }
        if self.ports.due.is_some_and(|due| now >= due) {
            // The error can be dropped, because `failure_log` has recorded it.
            drop(self.sync_ports(kernel, clock));
        }
        if self.sources.due.is_some_and(|due| now >= due) {
            self.select_addresses(now);
        }
        if let (Some(service_sync), Some(balancer)) = (&mut self.service_sync, balancer) {
            let is_settling = self.removals_deferred_until.is_some();
            let is_fast = self.fast.is_on;
            let fast = kernel.fast_path().filter(|_| is_fast);
            self.fast.is_changed |= service_sync.sync((balancer, fast), is_settling, clock, now);
            service_sync.ended.retain(|_| is_fast);
        }
    }

    /// Returns true until all records are known.
    pub(super) fn is_settling(&self) -> bool {
        self.removals_deferred_until.is_some()
    }

    fn sync_pending(&mut self, kernel: &mut dyn Kernel, clock: &Clock) {
        let began = clock.now();
        let row_keys = std::mem::take(&mut self.pending);
        self.due = None;
        let mut ops = plan_rows(self.overlay.desired(), &self.last_known, &row_keys);
        self.defer_removals(&mut ops);
        let failures = self.apply(kernel, &ops);
        let ended = clock.now();
        self.batch_until = ended + self.timing.batch_window;
        self.syncs.record_increment(ended, ended - began, ops.len());
        self.retry_after(&failures, ended);
        self.sync_flooding(kernel, false, ended);
    }

    /// Reads the rows and devices from the kernel, repairs all differences and returns the operations.
    pub(super) fn full_sync(
        &mut self,
        kernel: &mut dyn Kernel,
        clock: &Clock,
    ) -> Result<Vec<Op>, KernelError> {
        let began = clock.now();
        let dumped = kernel.dump(&self.id);
        let row_keys = std::mem::take(&mut self.pending);
        self.due = None;
        self.last_known = match dumped {
            Ok(actual) => actual,
            Err(error) => {
                let ended = clock.now();
                self.full_due = ended + self.failure_log.record_read_error(&self.id, &error);
                self.pending = row_keys;
                return Err(error);
            }
        };
        if !self.has_synced && self.removals_deferred_until.is_none() {
            self.adopt_rows();
        }
        let mut ops = plan(Some(self.overlay.desired()), &self.last_known);
        self.defer_removals(&mut ops);
        if self.has_synced {
            self.count_drift(&ops, &row_keys);
        }
        self.has_synced = self.removals_deferred_until.is_none();
        let failures = self.apply(kernel, &ops);
        let ended = clock.now();
        self.batch_until = ended + self.timing.batch_window;
        self.syncs.record_full(ended, ended - began, ops.len());
        self.full_due = ended + Pace::every(self.timing.full_sync_interval).pause(self.turn);
        self.retry_after(&failures, ended);
        self.sync_flooding(kernel, true, ended);
        let ports = self.sync_ports(kernel, clock);
        let rules = self.sync_rules(kernel, clock, true);
        match failures.into_iter().next() {
            None => {
                ops.extend(ports?);
                rules.map(|()| ops)
            }
            Some(failure) => Err(failure.error),
        }
    }

    /// Returns true if all devices exist and are correct in the last known state of the kernel.
    pub(super) fn has_devices(&self) -> bool {
        let mut wanted = self.overlay.desired().segments.iter();
        wanted.all(|(vni, wanted)| {
            let segment = self.last_known.segments.get(vni);
            segment.is_some_and(|it| {
                it.device.as_ref() == Some(&wanted.device) && it.faults.is_empty()
            })
        })
    }

    /// Drops removals from a plan until all records are known.
    fn defer_removals(&self, ops: &mut Vec<Op>) {
        if self.removals_deferred_until.is_some() {
            ops.retain(|op| !op.is_removal());
        }
    }

    fn apply(&mut self, kernel: &mut dyn Kernel, ops: &[Op]) -> Vec<OpFailure> {
        self.fast.is_changed = true;
        if ops.is_empty() {
            return Vec::new();
        }
        let failures = kernel.apply(&self.id, ops);
        let mut failed = failures.iter().map(|failure| failure.index).peekable();
        self.has_failed_device = false;
        for (index, op) in ops.iter().enumerate() {
            if failed.next_if_eq(&index).is_none() {
                self.last_known.apply(op);
                continue;
            }
            // Remember what has failed, so that the next full sync does not count the difference as drift.
            match op.row_key() {
                Some(row_key) => self.pending.extend([row_key]),
                None => self.has_failed_device = true,
            }
        }
        failures
    }

    fn retry_after(&mut self, failures: &[OpFailure], now: Instant) {
        if let Some(pause) = self.failure_log.record_apply(&self.id, failures) {
            self.full_due = now + pause;
        }
    }

    /// Counts differences that no pending change explains: another program caused them.
    fn count_drift(&mut self, ops: &[Op], pending: &BTreeSet<RowKey>) {
        let is_pending = |op: &&Op| match op.row_key() {
            Some(row_key) => pending.contains(&row_key),
            None => self.has_failed_device,
        };
        let drift: Vec<&Op> = ops.iter().filter(|op| !is_pending(op)).collect();
        for op in &drift {
            self.counts.count_drift(op);
        }
        if let Some(first) = drift.first() {
            warn!(network = %self.id, changes = drift.len(), first = %first, "kernel state was changed externally; repairing");
        }
    }

    /// Compares desired and actual state without changing anything.
    pub(super) fn plan(&self, kernel: &mut dyn Kernel) -> Result<PlanReport, KernelError> {
        let actual = kernel.dump(&self.id)?;
        let mut ops = plan(Some(self.overlay.desired()), &actual);
        let interfaces = kernel.interfaces(&self.id)?;
        ops.extend(self.ports.missing(&self.overlay, &interfaces));
        Ok(PlanReport::new(&ops, &actual))
    }

    /// Returns a page of rows.
    pub(super) fn rows(
        &self,
        kernel: &mut dyn Kernel,
        after: &str,
        limit: usize,
    ) -> Result<RowsReport, KernelError> {
        let actual = kernel.dump(&self.id)?;
        Ok(page(&self.overlay, &actual, after, limit))
    }

    /// Returns the state of the network without calling the kernel.
    pub(super) fn report(&self, now: Instant) -> NetworkReport {
        let of_rules = self.rules.error.as_ref().or(self.rules.read_error.as_ref());
        let of_rules = of_rules.map(ToString::to_string);
        let report = NetworkReport::new(
            &self.id,
            &self.overlay,
            Counts {
                failures: self.failure_log.operations,
                failed_syncs: self.failure_log.syncs,
                ..self.counts.clone()
            },
            SyncReport {
                last_error: of_rules.or_else(|| self.failure_log.last_error.clone()),
                ..self.syncs.report(now, self.pending.len())
            },
        );
        let reason = self.refused.as_ref().map(|refused| refused.reason.clone());
        let is_balanced = self.service_sync.is_some();
        NetworkReport {
            faults: self
                .ports
                .faults(&self.config, &self.last_known, is_balanced, now),
            reason,
            ..report.with_state(self.is_settling())
        }
    }

    /// Returns the hosts to probe. Nothing is probed while this host has no endpoints, because no other host then has a
    /// row for its reply. After a restart, rows of an earlier run count as proof that this host had endpoints.
    pub(super) fn probe_targets(&self) -> ProbeTargets {
        let hosts = &self.overlay.hosts;
        let vteps = self.overlay.vteps();
        let has_earlier_rows = hosts.of(earlier_run()).next().is_some();
        let has_endpoints = self.overlay.has_local_endpoints() || has_earlier_rows;
        let vni = self.overlay.probe_segment().filter(|_| has_endpoints);
        let segment = vni.and_then(|vni| self.overlay.desired().segments.get(&vni));
        let services = self.service_sync.as_ref().map(|sync| &sync.services);
        let with_backends = services
            .into_iter()
            .flat_map(|it| it.owners())
            .flat_map(|it| hosts.of(it));
        ProbeTargets {
            segment: segment.map(|segment| (segment.device.vni, segment.device.mtu)),
            hosts: vteps.keys().copied().collect(),
            owners: hosts.owners.clone(),
            has_earlier_rows,
            with_backends: with_backends.filter(|it| vteps.contains_key(it)).collect(),
        }
    }

    /// Checks the record of an endpoint of this host, and returns the one to write.
    pub(super) fn check_endpoint(
        &self,
        key: &Key,
        record: PeerRecord,
        is_move: bool,
    ) -> Result<PeerRecord, Refusal> {
        let address = record.endpoint.addr();
        let services = self.service_sync.as_ref().map(|sync| &sync.services);
        if let Some(service) = services.and_then(|services| services.service_with_vip(address)) {
            let service = service.to_owned();
            return Err(Refusal::Service { address, service });
        }
        self.overlay
            .check_endpoint(&self.node, key, record, is_move)
    }

    /// Returns the keys of all records in use.
    pub(super) fn record_keys(&self) -> Vec<RecordKey> {
        let peers = self.overlay.keys().cloned().map(RecordKey::Peer);
        let services = self.service_sync.iter().map(|sync| &sync.services);
        let endpoints = services
            .flat_map(|services| services.claims())
            .map(|(key, _)| RecordKey::Endpoint(key.clone()));
        peers.chain(endpoints).collect()
    }
}
