//! Keeps the networks, endpoints and services of this host as they should be.
//!
//! One loop gathers the facts, lets the pure `plan` compare them, and starts the steps that are due (`apply`). The
//! [schedule](crate::schedule) retries a step that fails, and reports it as a fault. Other tasks only notify the loop:
//! of changes in the kernel, of changed definitions, and of the results of health checks.
//!
//! The steps repair networks and endpoints, set MTUs, make services follow labels, and announce the verdicts of health
//! checks.
//!
//! Tests: `simulate-containers --only engines`.

mod apply;
mod mtu;
mod multicast;
mod plan;
mod repair;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::opaque::Opaque;
use base::tasks::{self, now};
use networkdb::internal::Node;
use networkdb::{Closed, Key, NetworkId};
use overlay_sync::kernel::container::Kept;
use overlay_sync::pace::{PORT_PAUSE, Pace};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;

pub use self::multicast::Sender;
use self::plan::{Action, Facts, Memory, Services};
pub(super) use self::repair::NetworkRepair;
use super::services::{Backend, Counter, HOLDER, Known};
use super::{
    Controller, ControllerState, Drivers, ENDPOINTS, Endpoints, LocalNetworks, Namespaces,
};
use crate::drivers::{Change, Driver};
use crate::hosts::inventory::Inventory;
use crate::schedule::Schedule;
use crate::store::Definitions;
use crate::store::leases::disk;

/// Polling interval for changes that cause no event: exited containers, and the records of other hosts.
const TICK: Duration = Duration::from_secs(1);

/// Number of ticks in the slow interval. At this interval the loop plans again while a service has published ports, and
/// retries the name servers that failed to open.
const SLOW_TICKS: usize = 5;

/// Number of pending steps up to which each tick makes a plan. Each published service without containers has a note.
const STEPS_PER_TICK: usize = 100;

/// Number of ticks between two inspections of all networks, for each [`ENDPOINTS_PER_TICK`] endpoints.
const INSPECTION_TICKS: usize = 30;

/// Number of containers that one tick checks for having exited. Further containers are checked in later ticks.
const ENDPOINTS_PER_TICK: usize = 32;

/// Pause after a driver has reported a change. All changes during the pause are handled by one inspection.
const CHANGE_PAUSE: Duration = Duration::from_millis(100);

/// Pause after a plan, per endpoint beyond [`ENDPOINTS_PER_TICK`]. Each plan visits all endpoints, so the pause batches
/// changes into fewer plans.
const PLAN_PAUSE: Duration = Duration::from_micros(100);

/// Number of steps of one sort that use the kernel at the same time.
const PARALLEL: usize = 4;

/// The part of the reconciler that its loop shares with the tasks that notify the loop. It performs the steps that only
/// configure containers, and remembers the effects of all steps.
#[derive(Debug)]
pub(super) struct Executor {
    db: Node,
    endpoints: Arc<Endpoints>,
    networks: Arc<LocalNetworks>,
    drivers: Arc<Drivers>,
    namespaces: Arc<dyn Namespaces>,
    memory: Mutex<Memory>,
    /// The definitions of the cluster. `None` until the controller follows the cluster.
    definitions: Mutex<Option<Definitions>>,
    /// The services of the cluster, and a flag that is true if this host runs a load balancer. `None` until the
    /// services are known.
    services: Mutex<Option<(Arc<Known>, bool)>>,
    /// The health check task of each backend. Dropping the `JoinSet` stops the task.
    checks: Mutex<BTreeMap<Key, (Backend, JoinSet<()>)>>,
    /// The open namespaces of the containers that are being set up, by endpoint id. Each has the time at which it will
    /// be closed.
    kept: Mutex<BTreeMap<Key, (Instant, Arc<Kept>)>>,
    /// Ends the wait for the next plan.
    wake: Notify,
    inspections: Semaphore,
    repairs: Semaphore,
    /// Held while a service is changed.
    service_lock: tokio::sync::Mutex<()>,
    /// Held while an MTU is changed.
    mtu_lock: tokio::sync::Mutex<()>,
    start: Instant,
}

/// State of the loop.
#[derive(Debug)]
struct Reconciler {
    controller: Controller,
    schedule: Schedule<Action>,
    running: JoinSet<Ended>,
    counter: Counter,
    ticks: usize,
    /// The tick of the last inspection of all networks.
    inspected: usize,
}

/// A finished step: its key, whether it is periodic, and its result.
type Ended = (String, bool, Result<(), String>);

impl Executor {
    pub(super) fn new(
        db: &Node,
        endpoints: &Arc<Endpoints>,
        networks: &Arc<LocalNetworks>,
        drivers: &Arc<Drivers>,
        namespaces: &Arc<dyn Namespaces>,
    ) -> Self {
        Self {
            db: db.clone(),
            endpoints: Arc::clone(endpoints),
            networks: Arc::clone(networks),
            drivers: Arc::clone(drivers),
            namespaces: Arc::clone(namespaces),
            memory: Mutex::default(),
            definitions: Mutex::default(),
            services: Mutex::default(),
            checks: Mutex::default(),
            kept: Mutex::default(),
            wake: Notify::new(),
            inspections: Semaphore::new(PARALLEL),
            repairs: Semaphore::new(PARALLEL),
            service_lock: tokio::sync::Mutex::default(),
            mtu_lock: tokio::sync::Mutex::default(),
            start: now(),
        }
    }

    /// Keeps the namespace of an endpoint open for one or two ticks. `None` closes it.
    pub(super) fn keep(&self, endpoint: &Key, namespace: Option<Arc<Kept>>) {
        let mut kept = self.kept.lock();
        kept.remove(endpoint);
        kept.extend(namespace.map(|it| (endpoint.clone(), (now() + TICK, it))));
    }

    /// Makes the next plan set a container's reply and multicast routes again, as after it has joined another network.
    pub(super) fn reroute(&self, endpoint: &super::Endpoint) {
        self.report(|memory| {
            memory.senders.remove(&endpoint.namespace_id);
            if let Some(prepared) = memory.backends.get_mut(&endpoint.id) {
                prepared.routed = None;
            }
        });
    }

    fn has_left(&self) -> bool {
        !self.db.is_attached(&disk::network_of(self.db.id()))
    }

    /// Changes the memory, and requests another plan.
    fn report(&self, change: impl FnOnce(&mut Memory)) {
        change(&mut self.memory.lock());
        self.wake.notify_one();
    }

    /// Returns whether the services are known and pass `test`.
    fn has_services(&self, test: impl FnOnce(&Known) -> bool) -> bool {
        let services = self.services.lock();
        services.as_ref().is_some_and(|(known, _)| test(known))
    }

    /// Returns true if this host must check the containers of other hosts. That is the case if services exist and some
    /// host's agent does not answer, or if failures from an earlier such check are still recorded.
    fn has_absent_hosts(&self) -> bool {
        let has_services = self.has_services(|it| !it.by_key.is_empty());
        let definitions = self.definitions.lock();
        definitions.as_ref().is_some_and(|it| {
            has_services && it.backends.has_absent_hosts()
                || !it.backends.observed.borrow().is_empty()
        })
    }

    fn now(&self) -> Duration {
        now() - self.start
    }
}

/// Reconciles until the node stops.
pub(super) async fn run(controller: Controller) {
    let state = controller.0.clone();
    let executor = &state.executor;
    let mut endpoints = state.endpoints.watch();
    let mut reconciler = Reconciler {
        schedule: Schedule::default(),
        running: JoinSet::new(),
        counter: Counter::default(),
        ticks: 0,
        inspected: 0,
        controller,
    };
    let next_tick = || now() + Pace::every(TICK).until_beat(&state.db, false);
    let mut tick = next_tick();
    loop {
        while let Some(ended) = reconciler.running.try_join_next() {
            reconciler.finish(ended).await;
        }
        endpoints.mark_unchanged();
        if reconciler.round().await.is_err() {
            return;
        }
        let many = state.endpoints.len().saturating_sub(ENDPOINTS_PER_TICK);
        if many > 0 {
            sleep(PLAN_PAUSE * u32::try_from(many).unwrap_or(u32::MAX)).await;
        }
        tick = tick.min(next_tick());
        let due = reconciler
            .schedule
            .next_due()
            .map(|due| executor.start + due);
        loop {
            tokio::select! {
                biased;
                _ = state.db.stopped() => return,
                () = sleep_until(tick) => {
                    let needs_plan = reconciler.tick();
                    tick = now() + reconciler.until_tick();
                    if !needs_plan {
                        continue;
                    }
                }
                Some(ended) = reconciler.running.join_next() => reconciler.finish(ended).await,
                () = executor.wake.notified() => {}
                _ = endpoints.changed() => {}
                () = sleep_until(due.unwrap_or(tick)), if due.is_some() => {}
            }
            break;
        }
    }
}

/// Requests an inspection of all networks of a driver, and later of each network in which it reports a change.
pub(super) async fn follow_driver(state: Opaque<ControllerState>, driver: Arc<dyn Driver>) {
    let follow = async {
        let mut next = Some(Change::Anything);
        while let Some(change) = next {
            let mut own = Vec::new();
            let mut used = state.used_networks();
            if let Change::LinksOf(networks) = &change {
                used.retain(|it| networks.contains(it));
            }
            for network in used {
                let found = state.drivers.of(&network).await;
                if found.is_ok_and(|it| it.name() == driver.name()) {
                    own.push(network);
                }
            }
            if change == Change::Anything {
                own.iter()
                    .for_each(|it| state.endpoints.forget_checks_in(it));
            }
            state.executor.report(|it| it.uninspected.extend(own));
            let count = u32::try_from(state.endpoints.len()).unwrap_or(u32::MAX);
            sleep(CHANGE_PAUSE.max(PORT_PAUSE * count)).await;
            next = driver.changed().await;
        }
    };
    tokio::select! {
        biased;
        _ = state.db.stopped() => {}
        () = follow => {}
    }
}

impl Reconciler {
    /// Plans, starts the steps that are due, and reports those that are faults.
    async fn round(&mut self) -> Result<(), Closed> {
        let controller = &self.controller;
        let state = &self.controller.0;
        let executor = &state.executor;
        let definitions = executor.definitions.lock().clone();
        let known = executor.services.lock().clone();
        let mut services = None;
        if let Some((definitions, (known, balances))) = definitions.as_ref().zip(known.as_ref()) {
            let members = state.endpoints.filter(|it| it.member.is_some());
            services = Some(Services {
                census: self
                    .counter
                    .count((&state.db, definitions), known, &members)
                    .await?,
                is_drained: definitions.membership.is_drained(state.db.id()),
                held: controller.held(HOLDER),
                attached: controller.attached(),
                reported: definitions.backends.own_troubles(),
                has_absent_hosts: executor.has_absent_hosts(),
                balances: *balances,
                known,
            });
        }
        let networks = definitions.as_ref().map(|it| it.network_store.known());
        let now = executor.now();
        let networks = networks.unwrap_or_default();
        let endpoints = state.endpoints.filter(|_| true);
        let facts = Facts {
            has_left: executor.has_left(),
            endpoints: &endpoints,
            inventory: definitions
                .as_ref()
                .and_then(|_| Inventory::outdated(&state.db, &endpoints, &networks)),
            mtus: definitions
                .map(|it| executor.wanted_mtus(&it, &endpoints))
                .unwrap_or_default(),
            senders: executor.senders(&networks, &endpoints),
            networks: &networks,
            services,
            now,
        };
        let steps = {
            let mut memory = executor.memory.lock();
            let steps = plan::plan(&facts, &mut memory);
            let is_current = |id: &Key, it: &Backend| {
                memory
                    .backends
                    .get(id)
                    .is_some_and(|known| known.backend == *it)
            };
            executor
                .checks
                .lock()
                .retain(|id, (backend, _)| is_current(id, backend));
            steps
        };
        for (key, action) in self.schedule.update(steps, now) {
            let controller = controller.clone();
            self.running.spawn(async move {
                let is_periodic = action.is_periodic();
                let applied = controller.apply(action).await;
                (key, is_periodic, applied.map_err(|it| it.to_string()))
            });
        }
        self.report_faults(now);
        Ok(())
    }

    fn report_faults(&self, now: Duration) {
        let state = &self.controller.0;
        // Skip the faults that are due after the next tick. A later round reports them, because rounds keep running
        // while steps are pending.
        let due = self
            .schedule
            .faults()
            .filter(|(.., from)| *from <= now + TICK);
        let faults = due.filter_map(|(key, action, error, from)| {
            let has_failed = self.schedule.error(key).is_some();
            let fault = state.executor.fault(action, (error, has_failed))?;
            Some((fault, from.saturating_sub(now)))
        });
        state.faults.replace(ENDPOINTS, faults.collect::<Vec<_>>());
    }

    async fn finish(&mut self, ended: Result<Ended, JoinError>) {
        let (key, is_periodic, result) = tasks::joined(ended).await;
        if let Err(error) = &result {
            debug!(step = key, error, "step failed; trying again");
        }
        match is_periodic && result.is_ok() {
            true => self.schedule.forget(&key),
            false => self
                .schedule
                .finish(&key, result, self.controller.0.executor.now()),
        }
    }

    /// Returns the time until the next tick. In a large cluster, the ticks slow down. They do not slow down while this
    /// host has work that runs only every few ticks, because that work would then be delayed too long.
    fn until_tick(&self) -> Duration {
        let state = &self.controller.0;
        let executor = &self.controller.0.executor;
        let has_ports = executor.has_services(|it| !it.published.is_empty());
        let is_busy =
            has_ports || state.endpoints.len() > ENDPOINTS_PER_TICK || state.names.prune_faults();
        Pace::every(TICK).until_beat(&state.db, !is_busy)
    }

    /// Polls for changes that cause no event. Returns true if a new plan is needed.
    fn tick(&mut self) -> bool {
        let state = &self.controller.0;
        self.ticks += 1;
        state.executor.kept.lock().retain(|_, it| it.0 > now());
        let is_slow = self.ticks.is_multiple_of(SLOW_TICKS);
        let turns = state.endpoints.len().div_ceil(ENDPOINTS_PER_TICK).max(1);
        let lacks_names = state.names.prune_faults();
        let is_due =
            self.ticks - self.inspected >= INSPECTION_TICKS * turns || is_slow && lacks_names;
        // Poll for exited containers. The kernel reports no event for them, because the name server's sockets keep
        // their namespaces alive.
        let first = self.ticks % turns * ENDPOINTS_PER_TICK;
        let own = state.endpoints.range(first, ENDPOINTS_PER_TICK, |it| {
            !it.is_of_engine && !it.is_starting
        });
        let ended = own.iter().filter(|it| !state.namespaces.is_running(it));
        let ended: Vec<_> = ended
            .flat_map(|it| {
                state
                    .endpoints
                    .filter(|other| other.is_in(&it.namespace_id))
            })
            .collect();
        let services = state.executor.services.lock().clone();
        let has_services = services
            .is_some_and(|(it, _)| !it.of_labels.is_empty() || is_slow && !it.published.is_empty())
            || state.executor.has_absent_hosts();
        let mut memory = state.executor.memory.lock();
        memory
            .suspects
            .extend(ended.iter().map(super::Endpoint::key));
        if is_due {
            self.inspected = self.ticks;
            for network in state.used_networks() {
                state.endpoints.forget_checks_in(&network);
                memory.uninspected.insert(network);
            }
        }
        // The kernel reports no event when a container joins a multicast group.
        let has_senders = is_slow && !memory.groups.is_empty();
        is_due
            || has_services
            || has_senders
            || !ended.is_empty()
            || !self.schedule.is_empty() && (is_slow || self.schedule.len() <= STEPS_PER_TICK)
            || state.executor.has_left()
    }
}

impl Controller {
    /// Makes the interfaces of running containers follow the MTU of their networks and of this host, while the node runs.
    /// [`Definitions::serve_data_path`] has to run as well.
    ///
    /// Also serves the services of the cluster. If `balances` is true, this host stays in the networks with published
    /// ports.
    #[doc(hidden)]
    pub async fn follow_cluster(&self, definitions: &Definitions, balances: bool) {
        tokio::select! {
            biased;
            Err(Closed) = self.follow_networks(definitions) => {}
            Err(Closed) = self.follow_services(definitions, balances) => {}
            () = self.0.names.follow_near(definitions) => {}
        }
    }

    async fn follow_networks(&self, definitions: &Definitions) -> Result<(), Closed> {
        let executor = &self.0.executor;
        let mut networks = definitions.watch_networks().await?;
        let mut local = definitions.feed.local.subscribe();
        let mut drains = definitions.membership.watch_drains().await?;
        *executor.definitions.lock() = Some(definitions.clone());
        loop {
            executor.wake.notify_one();
            tokio::select! {
                biased;
                changed = networks.changed() => changed?,
                changed = drains.changed() => changed?,
                _ = local.changed() => {}
            }
        }
    }

    async fn follow_services(
        &self,
        definitions: &Definitions,
        balances: bool,
    ) -> Result<(), Closed> {
        // Waits for the services of the other hosts. After an error, they arrive later as changes.
        drop(definitions.service_store.all().await);
        let executor = &self.0.executor;
        let mut services = definitions.service_store.watch().await?;
        loop {
            let known = Arc::new(Known::new(services.services()));
            *executor.services.lock() = Some((known, balances));
            executor.wake.notify_one();
            services.changed().await?;
        }
    }
}

impl ControllerState {
    /// Returns the local networks, the networks with endpoints of this host, and the networks that this host holds
    /// without an endpoint. Held networks are included because, after a loss of state, they can still contain the
    /// interfaces of stopped containers.
    fn used_networks(&self) -> BTreeSet<NetworkId> {
        let network_of = |key: &str| NetworkId::new(key.split('/').next()?).ok();
        let mut used = BTreeSet::new();
        self.endpoints.each(|key, _| used.extend(network_of(key)));
        let held = self.held.iter();
        used.extend(held.filter_map(|it| network_of(it.key.as_str())));
        used.extend(self.networks.all().into_iter().map(|it| it.network.id));
        used
    }
}
