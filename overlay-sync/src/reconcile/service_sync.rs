//! The services of one network: their desired state, the last known state of the kernel, and the time of the next sync.
//!
//! It works like the sync of forwarding and neighbour rows, but through a [`Balancer`]. A *full sync* reads the kernel
//! and repairs all differences. An *increment* applies only the changes since the last sync. A draining backend is
//! removed as soon as its connections have closed, or when its drain time is over.

mod inherited;

use super::services::RefusedReport;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use networkdb::{Key, NetworkId};
use tracing::{info, warn};

use self::inherited::Inherited;
use super::backoff::FailureLog;
use super::report::SyncStats;
use super::{Clock, Timing, advance};
use crate::kernel::balancer::{Balancer, BalancerState};
use crate::kernel::fast_path::FastPath;
use crate::kernel::{KernelError, OpFailure};
use crate::model::network::NetworkConfig;
use crate::pace::{Pace, Stopwatch, Turn};
use crate::service::plan::{ServiceOp, plan};
use crate::service::table::{ServiceClaim, Services};
use crate::service::{BalancerConfig, DefinedService, Frontend, PortScopes, ReturnPaths, Target};

/// The pace at which connections to draining backends are counted. Drains can last for days.
const DRAIN_PERIOD: Duration = Duration::from_secs(1);
const DRAIN_PACE: Pace = Pace::share(50, Duration::MAX).with_period(DRAIN_PERIOD);

/// The pace at which the balancer looks for changes that the kernel does not report.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
const CHECK_PACE: Pace = Pace::share(100, Duration::MAX).with_period(CHECK_PERIOD);

/// The pace of full syncs while they find no differences.
const FULL_PACE: Pace = Pace::share(500, Duration::from_secs(300));

/// Longest time for which changes are collected after a slow increment.
const BATCH_MAX: Duration = Duration::from_millis(100);

/// Keeps the services of a network on this host in line with the tables.
#[derive(Debug)]
pub(super) struct ServiceSync {
    network: NetworkId,
    pub(super) services: Services,
    timing: Timing,
    /// Kernel state at the last dump, with the operations applied since.
    pub(super) last_known: BalancerState,
    /// The services that an earlier run has left in the kernel; `None` until the kernel was read.
    inherited: Option<Inherited>,
    /// Addresses of endpoints that have no record, and are known only from rows of an earlier run.
    pub(super) adopted: BTreeSet<IpAddr>,
    /// Frontends whose last operation has failed, with the reason.
    pub(super) failed: BTreeMap<Frontend, RefusedReport>,
    /// The scopes of the published ports, as last passed to the balancer.
    pub(super) scopes: PortScopes,
    /// False if `scopes` may be out of date and must be passed to the balancer again.
    has_scopes: bool,
    paths: Option<ReturnPaths>,
    /// False if the return paths in the kernel may differ from `paths`.
    has_paths: bool,
    /// Removed backends whose connections must still be ended.
    removed_targets: BTreeSet<(Frontend, Target)>,
    /// Removed backends of VIPs whose connections the fast path must still end.
    pub(super) ended: BTreeSet<(Frontend, Target)>,
    /// True if the balancer was read or changed since [`ServiceSync::sync`] last returned.
    is_changed: bool,
    /// True if the last full sync included removals. Differences that are found later are then external changes.
    pub(super) has_synced: bool,
    /// Time of the next increment.
    due: Option<Instant>,
    batch_until: Instant,
    full_due: Instant,
    /// Number of networks on this host. The more networks there are, the less often each is checked.
    pub(super) networks: usize,
    drain_due: Option<Instant>,
    /// Time of the next search for unreported changes; none if the kernel reports all.
    check_due: Option<Instant>,
    pub(super) failure_log: FailureLog,
    pub(super) drift: u64,
    pub(super) syncs: SyncStats,
    /// The reason why the balancer does not support the configuration, if it does not.
    pub(super) unsupported: Option<String>,
}

impl ServiceSync {
    pub(super) fn new(
        network: NetworkId,
        config: NetworkConfig,
        timing: Timing,
        now: Instant,
    ) -> Self {
        Self {
            network,
            services: Services::new(config, timing.drain),
            timing,
            last_known: BalancerState::default(),
            inherited: None,
            adopted: BTreeSet::new(),
            failed: BTreeMap::new(),
            scopes: PortScopes::default(),
            has_scopes: false,
            paths: None,
            has_paths: false,
            removed_targets: BTreeSet::new(),
            ended: BTreeSet::new(),
            is_changed: false,
            has_synced: false,
            due: None,
            batch_until: now,
            full_due: now,
            networks: 1,
            drain_due: None,
            check_due: Some(now),
            failure_log: FailureLog::default(),
            drift: 0,
            syncs: SyncStats::default(),
            unsupported: None,
        }
    }

    pub(super) fn reconfigure(&mut self, config: NetworkConfig, now: Instant) {
        self.services.reconfigure(config, now);
        // The next full sync applies our own changes, which must not be counted as external changes.
        self.has_synced = false;
        self.has_scopes = false;
        self.full_due = now;
    }

    /// Adds or replaces a record.
    pub(super) fn set(&mut self, key: Key, claim: ServiceClaim, now: Instant) {
        let is_changed = self.services.set(key, claim, now);
        self.schedule_changes(is_changed, now);
    }

    /// Returns true if a frontend has a target in the kernel or in the desired state. Both are checked, because some
    /// balancers do not keep draining targets in the kernel.
    pub(super) fn has_target(&self, (frontend, target): &(Frontend, Target)) -> bool {
        let both = [self.services.desired(), &self.last_known.config].into_iter();
        both.filter_map(|it| it.services.get(frontend))
            .any(|it| it.targets.contains_key(target))
    }

    /// Removes a record that was deleted or whose owner failed.
    pub(super) fn remove(&mut self, key: &Key, now: Instant) {
        let is_changed = self.services.remove(key, now);
        self.schedule_changes(is_changed, now);
    }

    /// Sets the balancer's own addresses by subnet.
    pub(super) fn set_sources(&mut self, sources: BTreeMap<IpNet, IpAddr>, now: Instant) {
        let is_changed = self.services.set_sources(sources, now);
        self.schedule_changes(is_changed, now);
    }

    /// Applies `change` to the desired state. `change` returns true if it has changed anything.
    pub(super) fn change(&mut self, now: Instant, change: impl FnOnce(&mut Services) -> bool) {
        let is_changed = change(&mut self.services);
        self.schedule_changes(is_changed, now);
    }

    /// Replaces the defined services.
    pub(super) fn define(&mut self, all: BTreeMap<String, DefinedService>, now: Instant) {
        self.services.define(all, now);
        self.has_scopes = false;
        self.schedule_changes(true, now);
    }

    /// Passes the scopes of ports to the balancer, and returns the frontends that it has to set again.
    fn pass_scopes(&mut self, balancer: &mut dyn Balancer) -> Vec<Frontend> {
        if std::mem::replace(&mut self.has_scopes, true) {
            return Vec::new();
        }
        let before = std::mem::replace(&mut self.scopes, self.services.port_scopes());
        balancer.set_port_scopes(&self.network, &self.scopes);
        let has_changed = |frontend: &Frontend| match frontend {
            Frontend::Address(_) => false,
            Frontend::Published(it) => {
                let port = (it.protocol, it.port);
                before.defined.get(&port) != self.scopes.defined.get(&port)
            }
        };
        let held = self.last_known.config.services.keys();
        held.copied().filter(has_changed).collect()
    }

    /// Sets the paths on which replies return to the clients of published ports.
    pub(super) fn set_return_paths(&mut self, paths: Option<ReturnPaths>, now: Instant) {
        if paths != self.paths {
            self.paths = paths;
            self.has_paths = false;
            self.schedule_changes(true, now);
        }
    }

    /// Returns true if a service lacks a frontend or a backend.
    pub(super) fn is_incomplete(&self, id: &str) -> bool {
        self.services.views().get(id).is_some_and(|view| {
            !view.lost_addresses.is_empty()
                || view.frontends.keys().any(|it| self.failed.contains_key(it))
                || !self.services.rejected_frontends(id).is_empty()
        })
    }

    /// Schedules a full sync soon, but limits the rate. Needed when devices were recreated or changed externally.
    pub(super) fn schedule_full_sync(&mut self, now: Instant) {
        let earliest = self.syncs.earliest_full(&self.timing, now);
        self.full_due = self.full_due.min(earliest);
    }

    /// Schedules the full sync that removes what the tables do not contain. Call it once all records are known.
    pub(super) fn allow_removals(&mut self, now: Instant) {
        self.full_due = now;
    }

    fn schedule_changes(&mut self, is_changed: bool, now: Instant) {
        if !self.services.draining().any(|_| true) {
            self.drain_due = None;
        } else {
            self.drain_due.get_or_insert(now + DRAIN_PERIOD);
        }
        if is_changed {
            let due = now.max(self.batch_until);
            advance(&mut self.due, due);
        }
    }

    /// Returns the time at which [`ServiceSync::sync`] must be called next.
    pub(super) fn deadline(&self) -> Instant {
        let others = [
            self.due,
            self.drain_due,
            self.check_due,
            self.services.deadline(),
        ];
        let others = others.into_iter().flatten();
        others.fold(self.full_due, Instant::min)
    }

    /// Does all work that is due. While `is_settling`, nothing is removed. Returns true if the balancer may have changed.
    pub(super) fn sync(
        &mut self,
        (balancer, fast): (&mut dyn Balancer, Option<&mut dyn FastPath>),
        is_settling: bool,
        clock: &Clock,
        now: Instant,
    ) -> bool {
        if self.services.deadline().is_some_and(|at| now >= at) {
            let is_changed = self.services.expire(now);
            self.schedule_changes(is_changed, now);
        }
        if self.drain_due.is_some_and(|due| now >= due) {
            self.check_drains((balancer, fast), clock, now);
        }
        if self.check_due.is_some_and(|due| now >= due) {
            self.find_unreported_changes(balancer, clock, now);
        }
        if now >= self.full_due {
            // The error can be dropped, because `failure_log` has recorded it.
            drop(self.full_sync(balancer, is_settling, clock));
        } else if self.due.is_some_and(|due| now >= due) {
            self.sync_pending(balancer, is_settling, clock);
        }
        std::mem::take(&mut self.is_changed)
    }

    /// Looks for changes that the kernel does not report. This takes at most one percent of the time.
    fn find_unreported_changes(
        &mut self,
        balancer: &mut dyn Balancer,
        clock: &Clock,
        now: Instant,
    ) {
        let found = balancer.has_unreported_change(&self.network);
        let ended = clock.now();
        let pause = CHECK_PACE.pause(Turn::costing(ended - now).one_of(self.networks));
        self.check_due = found.map(|_| ended + pause);
        if found == Some(true) {
            self.schedule_full_sync(now);
        }
    }

    /// Counts the connections of the draining backends, and finishes the drain of each backend that has none.
    fn check_drains(
        &mut self,
        (balancer, fast): (&mut dyn Balancer, Option<&mut dyn FastPath>),
        clock: &Clock,
        now: Instant,
    ) {
        self.drain_due = None;
        let stopwatch = Stopwatch::start();
        let counts = balancer.connections(&self.network).and_then(|mut counts| {
            for path in fast.map_or(Ok(Vec::new()), |it| it.connections(&self.network))? {
                *counts.entry(path).or_default() += 1;
            }
            Ok(counts)
        });
        match counts {
            Ok(counts) => {
                let is_changed = self.services.end_idle_drains(&counts, now);
                let took = (clock.now() - now).min(stopwatch.cost());
                self.drain_due = Some(now + DRAIN_PACE.pause(Turn::costing(took)));
                self.schedule_changes(is_changed, now);
            }
            Err(error) => {
                let pause = self.failure_log.record_read_error(&self.network, &error);
                self.drain_due = Some(now + pause.max(DRAIN_PERIOD));
            }
        }
    }

    fn sync_pending(&mut self, balancer: &mut dyn Balancer, is_settling: bool, clock: &Clock) {
        let began = clock.now();
        self.due = None;
        let mut changed = self.services.take_changed();
        changed.extend(self.failed.keys());
        let standby = balancer.set_standby(&self.network, &self.services.standby);
        for frontend in self.pass_scopes(balancer).into_iter().chain(standby) {
            self.last_known.unreachable.insert(frontend);
            changed.insert(frontend);
        }
        let some = Some(&changed).filter(|_| self.unsupported.is_none());
        let ops = self.plan_changes(balancer, some, is_settling);
        let failures = self.apply(balancer, &ops, is_settling);
        let ended = clock.now();
        // Collect the next changes into a batch. Otherwise each record of a burst would run the program `nft`.
        self.batch_until = ended + self.timing.batch_window.max((ended - began).min(BATCH_MAX));
        self.syncs.record_increment(ended, ended - began, ops.len());
        self.retry_after(&failures, ended);
    }

    /// Reads the services from the kernel, repairs all differences and returns the operations.
    pub(super) fn full_sync(
        &mut self,
        balancer: &mut dyn Balancer,
        is_settling: bool,
        clock: &Clock,
    ) -> Result<Vec<ServiceOp>, KernelError> {
        let began = clock.now();
        let was_pending = self.due.take().is_some() || !self.removed_targets.is_empty();
        self.has_scopes = false;
        self.pass_scopes(balancer);
        balancer.set_standby(&self.network, &self.services.standby);
        self.last_known = match balancer.read(&self.network) {
            Ok(held) => held,
            Err(error) => {
                let ended = clock.now();
                self.full_due = ended + self.failure_log.record_read_error(&self.network, &error);
                self.due = was_pending.then_some(self.full_due);
                return Err(error);
            }
        };
        let inherited = || Inherited(self.last_known.config.clone());
        self.inherited.get_or_insert_with(inherited);
        self.services.take_changed();
        self.has_paths &= self.paths.is_none();
        let ops = self.plan_changes(balancer, None, is_settling);
        if self.has_synced && !was_pending {
            self.count_drift(&ops);
        }
        self.has_synced = !is_settling;
        let failures = self.apply(balancer, &ops, is_settling);
        let ended = clock.now();
        self.batch_until = ended + self.timing.batch_window;
        self.syncs.record_full(ended, ended - began, ops.len());
        let pace = FULL_PACE.with_period(self.timing.full_sync_interval);
        let turn = Turn::among(0, ops.is_empty())
            .one_of(self.networks)
            .with_cost(ended - began);
        self.full_due = ended + pace.pause(turn);
        self.retry_after(&failures, ended);
        match failures.into_iter().next() {
            None => Ok(ops),
            Some(failure) => Err(failure.error),
        }
    }

    /// Compares desired and actual state without changing anything. Returns the actual state and the operations.
    pub(super) fn plan(
        &self,
        balancer: &mut dyn Balancer,
    ) -> Result<(BalancerState, Vec<ServiceOp>), KernelError> {
        let held = balancer.read(&self.network)?;
        let desired = self.supported(balancer, None).0;
        let ops = plan(&desired, &held, balancer.supports_zero_weight());
        Ok((held, ops))
    }

    /// Returns the desired state of the frontends in `some`, or of all frontends. If the balancer does not support that
    /// state, returns an empty state and the reason.
    fn supported(
        &self,
        balancer: &dyn Balancer,
        some: Option<&BTreeSet<Frontend>>,
    ) -> (BalancerConfig, Option<String>) {
        let desired = self.services.desired();
        let first = desired.services.values().next();
        match first.and_then(|service| balancer.unsupported_reason(service)) {
            Some(reason) => (BalancerConfig::default(), Some(reason.to_owned())),
            None => (part_of(desired, some), None),
        }
    }

    /// Plans the changes of the frontends in `some`, or of all frontends.
    fn plan_changes(
        &mut self,
        balancer: &dyn Balancer,
        some: Option<&BTreeSet<Frontend>>,
        is_settling: bool,
    ) -> Vec<ServiceOp> {
        self.removed_targets
            .extend(self.services.take_removed_targets());
        let (mut desired, refusal) = self.supported(balancer, some);
        if refusal.is_some() && refusal != self.unsupported {
            warn!(network = %self.network, reason = refusal, "load balancing disabled: the balancer does not support this configuration");
        }
        self.unsupported = refusal;
        match &mut self.inherited {
            Some(inherited) if is_settling => {
                inherited.keep(&mut desired, |it| some.is_none_or(|some| some.contains(it)));
            }
            Some(inherited) => inherited.keep_adopted(&mut desired, &self.adopted),
            None => {}
        }
        let held = BalancerState {
            config: part_of(&self.last_known.config, some),
            unreachable: self.last_known.unreachable.clone(),
            ..BalancerState::default()
        };
        let mut ops = plan(&desired, &held, balancer.supports_zero_weight());
        // An earlier run may have left backends that the tables do not contain.
        self.removed_targets
            .extend(unwanted_targets(&desired, &held.config));
        let ended = self.removed_targets.iter().copied();
        ops.extend(ended.map(|(frontend, target)| ServiceOp::EndConnections(frontend, target)));
        ops
    }

    fn apply(
        &mut self,
        balancer: &mut dyn Balancer,
        ops: &[ServiceOp],
        is_settling: bool,
    ) -> Vec<OpFailure> {
        let paths = match self.has_paths {
            true => Ok(()),
            false => balancer.set_return_paths(&self.network, self.paths.as_ref(), is_settling),
        };
        // While records are missing, the balancer removes no old paths, so the paths must be set again later.
        self.has_paths |= paths.is_ok() && !is_settling;
        let mut failures = match ops {
            [] => Vec::new(),
            ops => balancer.apply(&self.network, ops),
        };
        self.failed.clear();
        self.is_changed = true;
        let mut failed = failures.iter().peekable();
        for (index, op) in ops.iter().enumerate() {
            if let Some(failure) = failed.next_if(|failure| failure.index == index) {
                if let ServiceOp::Set(frontend, _) | ServiceOp::Remove(frontend) = op {
                    self.failed
                        .insert(*frontend, refusal(frontend, &failure.error));
                }
                while failed.next_if(|failure| failure.index == index).is_some() {}
                continue;
            }
            self.last_known.apply(op);
            if let ServiceOp::EndConnections(frontend, target) = op {
                self.removed_targets.remove(&(*frontend, *target));
                if matches!(frontend, Frontend::Address(_)) {
                    self.ended.insert((*frontend, *target));
                }
            }
        }
        let index = ops.len();
        failures.extend(paths.err().map(|error| OpFailure { index, error }));
        failures
    }

    fn retry_after(&mut self, failures: &[OpFailure], now: Instant) {
        if let Some(pause) = self.failure_log.record_apply(&self.network, failures) {
            self.has_synced = false;
            self.full_due = now + pause;
        }
    }

    /// Counts differences that no pending change explains: another program caused them.
    fn count_drift(&mut self, ops: &[ServiceOp]) {
        let foreign = ops
            .iter()
            .filter(|op| !matches!(op, ServiceOp::EndConnections(..)));
        let count = foreign.clone().count();
        self.drift += count as u64;
        if let Some(first) = foreign.clone().next() {
            info!(network = %self.network, changes = count, first = %first, "services were changed externally; repairing");
        }
    }
}

/// Returns a copy of `config` with only the frontends in `some`, or with all frontends.
fn part_of(config: &BalancerConfig, some: Option<&BTreeSet<Frontend>>) -> BalancerConfig {
    let Some(some) = some else {
        return config.clone();
    };
    let services = some.iter();
    let services = services.filter_map(|it| Some((*it, config.services.get(it)?.clone())));
    BalancerConfig {
        services: services.collect(),
        addresses: config.addresses.clone(),
        sources: config.sources.clone(),
    }
}

/// Returns the cause of an error, without the operation.
fn reason(error: &KernelError) -> String {
    if let KernelError::Refused { reason, .. } = error {
        return reason.clone();
    }
    error.to_string()
}

fn refusal(frontend: &Frontend, error: &KernelError) -> RefusedReport {
    let in_use = rustix::io::Errno::ADDRINUSE.raw_os_error();
    RefusedReport {
        frontend: frontend.to_string(),
        reason: reason(error),
        is_port_taken: matches!(error, KernelError::Refused { errno, .. } if *errno == in_use),
    }
}

/// Lists the backends in the kernel that the desired state lacks.
fn unwanted_targets<'a>(
    desired: &'a BalancerConfig,
    held: &'a BalancerConfig,
) -> impl Iterator<Item = (Frontend, Target)> + 'a {
    held.services.iter().flat_map(|(frontend, service)| {
        let wanted = desired.services.get(frontend);
        let is_wanted =
            move |target: &Target| wanted.is_some_and(|wanted| wanted.targets.contains_key(target));
        let targets = service.targets.keys();
        let unwanted = targets.filter(move |target| !is_wanted(target));
        unwanted.map(|target| (*frontend, *target))
    })
}

#[cfg(test)]
mod tests;
