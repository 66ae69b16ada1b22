//! The loop: observe the engine, plan, and start the steps that are due.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use base::opaque::Opaque;
use base::tasks::now;
use ipnet::IpNet;
use networkdb::{BoxError, Closed, Key, NetworkId, Table};
use overlay_sync::kernel::netns::NamespaceId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};

use super::apply::fault;
use super::claims::ClaimTables;
use super::crashes::Crashes;
use super::loops::{self, StoredLoop};
use super::plan::{Facts, Memory, Plan, Pool, Requested, Step, plan};
use super::{Container, Engine, Network, Rights, Snapshot, SwarmChange};
use crate::controller::{Controller, Endpoint};
use crate::fault::{Fault, Subject, codes};
use crate::model::endpoint::{CNI, Phase};
use crate::model::locks::Locks;
use crate::model::networks::Networks;
use crate::schedule::Schedule;
use crate::store::Definitions;

/// Interval between two full readings of the engine. A full reading finds the changes that the engine's events have
/// missed.
const PERIOD: Duration = Duration::from_secs(10);

/// Pause after the engine has not answered.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Time without an answer after which the engine is reported as a fault. It is long, because Docker does not answer
/// while it starts its containers.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Longest wait of [`Reconciler::settle`].
const SETTLE_MAX: Duration = Duration::from_secs(3);

/// Limit on the notes about the engine of a user.
const NOTES_MAX: usize = 16;

/// Keeps an engine in line with the cluster. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Reconciler(pub(super) Opaque<Shared>);

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) controller: Controller,
    pub(super) definitions: Definitions,
    /// The networks that users have created in the engine and the cluster lacks, by their ids in the engine.
    pub(super) requested: Table<Requested>,
    /// The present and removed networks of our driver, by their ids in the engine.
    pub(super) pinned: Table<bool>,
    /// The networks of the cluster that get no copy in the engine, by their ids in the cluster.
    pub(super) withheld: Table<bool>,
    pub(super) claims: ClaimTables,
    pub(super) loops: Table<StoredLoop>,
    /// Ends the wait for the next round.
    pub(super) wake: Notify,
    /// Changes at the end of each round.
    pub(super) progress: watch::Sender<Progress>,
    /// The lock of a network is held while that network is removed from the cluster.
    pub(super) removals: Locks,
    /// The lock of a network is held during a search for the container that requests an address there.
    pub(super) searches: Locks,
    state: Mutex<State>,
    start: Instant,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) memory: Memory,
    /// The networks of the last snapshot.
    pub(super) networks: Vec<Network>,
    /// The containers of the last snapshot, by name. A container that shares its namespace stands for the whole group.
    containers: BTreeMap<String, Container>,
    /// The endpoints seen running since the last full reading: id, namespace, and start time of the container.
    running: BTreeSet<(Key, NamespaceId, String)>,
    /// The answers to address requests, by subnet in the engine. `None` until the engine has answered for the first
    /// time.
    pub(super) pools: Option<BTreeMap<IpNet, Pool>>,
    schedule: Schedule<Step>,
    pub(super) crashes: Crashes,
    pub(super) stopped: Vec<super::ContainerSummary>,
    /// Number of full readings that callers have asked for.
    asked: u64,
    /// Set while the engine does not answer: the start time of the first failed reading, and the last error.
    silence: Option<(Duration, String)>,
}

impl State {
    /// Returns the answer to requests for addresses in a subnet of the engine.
    pub(super) fn pool(&self, pool: IpNet) -> Option<&Pool> {
        self.pools.as_ref()?.get(&pool)
    }
}

/// Result of the last round.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// True once each running container has its endpoints, or an attempt to create them has failed.
    pub(super) has_settled: bool,
    /// Number of full readings that were asked for before the round began.
    answered: u64,
    is_busy: bool,
}

/// Steps that run, each with its key.
type Running = JoinSet<(String, Result<(), String>)>;

impl Reconciler {
    /// Creates the reconciler of an engine. The controller needs the driver for networks of the cluster.
    #[must_use]
    pub fn new(
        engine: Arc<dyn Engine>,
        controller: &Controller,
        definitions: &Definitions,
    ) -> Self {
        let mut state = State::default();
        let loops;
        (loops, state.crashes) = loops::load(controller, engine.name());
        Self(Opaque::new(Shared {
            requested: controller.table(&format!("{}-requests", engine.name())),
            pinned: controller.table(&format!("{}-networks", engine.name())),
            withheld: controller.table(&format!("{}-withheld", engine.name())),
            claims: ClaimTables::new(controller, engine.name()),
            controller: controller.clone(),
            definitions: definitions.clone(),
            wake: Notify::new(),
            progress: watch::Sender::default(),
            removals: Locks::default(),
            searches: Locks::default(),
            state: Mutex::new(state),
            loops,
            start: now(),
            engine,
        }))
    }

    /// Reconciles until the node stops. To pause, drop the future; it can be called again.
    pub async fn run(&self) -> Closed {
        let Ok(mut definitions) = self.0.definitions.watch_networks().await else {
            return Closed;
        };
        // Waits for the networks of the other hosts. After an error, they arrive later as changes.
        drop(self.0.definitions.network_store.all().await);
        let Ok(mut claims) = self.0.claims.published.mirror("").await else {
            return Closed;
        };
        self.state().schedule = Schedule::default();
        let _reporting = self
            .0
            .controller
            .registry()
            .while_running(self.0.engine.name());
        let mut keys = self.0.controller.node().keyring();
        let mut running = Running::new();
        let mut next_refresh = Duration::ZERO;
        loop {
            while let Some(ended) = running.try_join_next() {
                self.finish(ended);
            }
            let began = self.now();
            let asked = self.state().asked;
            let refresh = began >= next_refresh || asked > self.0.progress.borrow().answered;
            if refresh {
                next_refresh = began + PERIOD;
            }
            let mut next = match self.round(refresh, &mut running).await {
                true => self
                    .state()
                    .schedule
                    .next_due()
                    .map_or(next_refresh, |due| due.min(next_refresh)),
                false => self.now() + RETRY_PAUSE,
            };
            // A crash loop ends without an event.
            if !self.state().crashes.found.is_empty() {
                next = next.min(self.now() + RETRY_PAUSE);
            }
            self.report();
            self.store_loops().await;
            let is_busy = self.state().schedule.is_busy();
            self.0.progress.send_modify(|progress| {
                progress.has_settled |= !is_busy;
                progress.answered = asked;
                progress.is_busy = is_busy;
            });
            tokio::select! {
                biased;
                changed = definitions.changed() => if changed.is_err() {
                    return Closed;
                },
                Some(ended) = running.join_next() => self.finish(ended),
                () = self.0.wake.notified() => {}
                Ok(()) = keys.changed() => {}
                Ok(()) = claims.changed() => {}
                () = self.0.engine.changed() => {}
                () = sleep(next.saturating_sub(self.now())) => {}
            }
        }
    }

    /// Observes the engine, and starts the steps that are due. Returns false if the engine does not answer.
    async fn round(&self, refresh: bool, running: &mut Running) -> bool {
        self.state()
            .silence
            .get_or_insert((self.now(), "no answer".to_owned()));
        self.report();
        let observed = self.0.engine.observe(refresh).await;
        if let Ok(Some(snapshot)) = &observed {
            self.read_exempt(snapshot).await;
            if refresh {
                self.read_reserved(snapshot).await;
            }
        }
        let mut state = self.state();
        state.running.retain(|_| !refresh);
        match observed {
            Ok(Some(snapshot)) => self.start_steps(&mut state, snapshot, running),
            Ok(None) => {
                state.schedule.clear();
                state.crashes = Crashes::default();
            }
            Err(error) => {
                state.silence = state
                    .silence
                    .take()
                    .map(|(since, _)| (since, error.to_string()));
                return false;
            }
        }
        state.silence = None;
        true
    }

    /// Queries the engine about the endpoints that no running container has. Normally there is none.
    async fn read_reserved(&self, snapshot: &Snapshot) {
        let attachments = snapshot.running().flat_map(|it| &it.attachments);
        let claimed = BTreeSet::from_iter(attachments.filter_map(|it| it.address));
        let mut unclaimed = self.endpoints();
        unclaimed.retain(|it| {
            it.addresses
                .iter()
                .all(|net| !claimed.contains(&net.addr()))
        });
        let mut reserved = BTreeSet::new();
        for network in snapshot.our_networks() {
            let is_inside = |it: &&Endpoint| {
                let mut addresses = it.addresses.iter();
                addresses.any(|net| network.settings.subnets.contains(&net.trunc()))
            };
            let mut inside = Vec::from_iter(unclaimed.iter().filter(is_inside));
            // After an error the endpoints stay, and the next full reading asks again.
            if !inside.is_empty()
                && let Ok(used) = self.0.engine.used_addresses(&network.id).await
            {
                inside.retain(|it| used.iter().any(|ip| it.has_address(*ip)));
            }
            reserved.extend(inside.iter().map(|it| it.id.clone()));
        }
        self.state().memory.reserved = reserved;
    }

    fn start_steps(&self, state: &mut State, mut snapshot: Snapshot, running: &mut Running) {
        let shared = &*self.0;
        let now = self.now();
        let engine = shared.engine.name();
        let controller = &shared.controller;
        let rights = shared.engine.rights();
        let mut definitions = shared.definitions.network_store.known();
        let mut ignored = Vec::new();
        if let Some(rights) = &rights {
            definitions = rights.visible(&definitions);
            ignored = rights.confine(&mut snapshot, &self.endpoints());
        }
        let endpoints = self.with_phases(state, &snapshot);
        state.memory.observe(&snapshot, now);
        let requested = shared.requested.iter();
        // The published services are needed only if a container may have several networks to publish its ports in.
        let containers = snapshot.containers.iter();
        let mut labelled = containers.clone().filter(|it| !it.labels.is_empty());
        let has_choice = labelled.any(|it| it.attachments.len() > 1 || it.details.shares.is_some());
        let services = has_choice
            .then(|| shared.definitions.service_store.known())
            .into_iter()
            .flatten();
        let published = services
            .filter(|it| it.has_ports())
            .map(|it| it.key().to_ascii_lowercase())
            .collect();
        let with_ipv6 = snapshot.networks.iter().filter(|it| {
            shared
                .definitions
                .feed
                .needs_ipv6_gateway(&it.settings.subnets)
        });
        let has_cni = endpoints.iter().any(|it| it.0.is_of(CNI));
        let paths = containers.flat_map(|it| &it.namespace).filter(|_| has_cni);
        let mut plan = plan(Facts {
            engine,
            snapshot: &snapshot,
            definitions: &definitions,
            endpoints: &endpoints,
            plugged: &paths.map(|it| (it, controller.plugged(it))).collect(),
            held: &controller.held(engine),
            attached: &controller.attached(),
            requested: &requested.map(|it| (it.key.to_string(), it.value)).collect(),
            pinned: &shared.pinned.iter().map(|it| it.key.to_string()).collect(),
            withheld: &self.withheld(),
            held_services: &shared.definitions.backends.services_held_by(engine),
            published: &published,
            listings: &controller.own_listings(endpoints.iter().map(|(it, _)| it)),
            with_ipv6: &with_ipv6.map(|it| it.id.clone()).collect(),
            claims: &self.all_claims(),
            memory: &state.memory,
        });
        super::notes::add(engine, &snapshot, &definitions, &mut plan);
        let crashes = &mut state.crashes;
        for exit in shared.engine.take_exits() {
            crashes.note(&exit, &snapshot, &state.containers, &plan, now);
        }
        crashes.update(engine, &snapshot, &mut plan, now);
        state.stopped = super::stopped::replicas(&snapshot, &plan);
        if let Some(rights) = &rights {
            rights.restrict(&mut plan, ignored);
        }
        let ids: BTreeSet<_> = endpoints.into_iter().map(|(it, _)| it.id).collect();
        state.memory.update(&plan, &ids, now);
        self.adopt(state, plan, snapshot, running);
    }

    /// Starts the steps of a plan that are due, and keeps what the requests of the engine need.
    fn adopt(&self, state: &mut State, mut plan: Plan, snapshot: Snapshot, running: &mut Running) {
        let now = self.now();
        for (key, step) in state.schedule.update(plan.steps, now) {
            let reconciler = self.clone();
            running.spawn(async move {
                let applied = reconciler.apply(step.action).await;
                (key, applied.map_err(|error| describe(&*error)))
            });
        }
        for pool in plan.pools.values_mut() {
            if let Pool::Pending(key) = pool
                && let Some(error) = state.schedule.error(key)
            {
                *pool = Pool::Refused(format!("the network is missing in the cluster: {error}"));
            }
        }
        state.pools = Some(plan.pools);
        state.networks = snapshot.networks;
        let groups = plan.groups.into_values();
        let containers = snapshot.containers.into_iter().chain(groups);
        state.containers = containers.map(|it| (it.name.clone(), it)).collect();
    }

    /// Returns all endpoints with their phases. If an endpoint was already seen running, its namespace is not read
    /// again.
    fn with_phases(&self, state: &mut State, snapshot: &Snapshot) -> Vec<(Endpoint, Phase)> {
        let running = snapshot.running();
        let starts = running.filter_map(|it| Some((it.namespace.as_ref()?, &it.details.started)));
        let starts = BTreeMap::from_iter(starts);
        let controller = &self.0.controller;
        let with_phase = |it: Endpoint| {
            let start = starts.get(&it.namespace);
            let run = start.map(|start| (it.id.clone(), it.namespace_id, (*start).clone()));
            let phase = match &run {
                Some(run) if state.running.contains(run) => Phase::Running,
                Some(_) | None => controller.phase(&it),
            };
            state
                .running
                .extend(run.filter(|_| phase == Phase::Running));
            (it, phase)
        };
        controller.endpoints().into_iter().map(with_phase).collect()
    }

    fn finish(&self, ended: Result<(String, Result<(), String>), tokio::task::JoinError>) {
        let (key, result) = ended.expect("steps do not panic");
        if let Err(error) = &result {
            debug!(step = key, error, "step failed; trying again");
        }
        self.state().schedule.finish(&key, result, self.now());
    }

    /// Reads the engine again, and waits for the steps that are due immediately. Waits a few seconds at most.
    pub async fn settle(&self) {
        let asked = {
            let mut state = self.state();
            state.asked += 1;
            state.asked
        };
        self.0.wake.notify_one();
        let mut progress = self.0.progress.subscribe();
        let settled = progress.wait_for(|it| it.answered >= asked && !it.is_busy);
        // After a timeout, the caller continues with the current state.
        drop(timeout(SETTLE_MAX, settled).await);
    }

    /// Removes the networks of the cluster from the engine. The cluster keeps the networks. Do not call this function
    /// while [`Reconciler::run`] is running.
    pub async fn clear(&self) -> Result<(), BoxError> {
        let engine = &self.0.engine;
        let controller = &self.0.controller;
        let snapshot = engine.observe(true).await?.unwrap_or_default();
        let mut errors = Vec::new();
        let (global, local): (Vec<&Network>, _) =
            snapshot.networks.iter().partition(|it| it.is_global);
        for network in global.iter().filter(|it| it.is_ours) {
            let mut users = snapshot.running();
            match users.find(|it| it.attachments.iter().any(|it| it.is_in(network))) {
                Some(user) => errors.push(format!(
                    "network {}: container {} uses it",
                    network.name, user.name
                )),
                // Errors are ignored: swarm keeps the network for services on other nodes, and other managers recreate
                // it.
                None => drop(self.remove_network(&network.id).await),
            }
        }
        for network in local.iter().filter(|it| it.is_ours) {
            // The stored ids are lost when this host leaves, so a placeholder keeps the id for stopped containers.
            let mut stopped = snapshot.containers.iter().filter(|it| !it.is_running);
            if stopped.any(|it| it.is_pinned_to(&network.id))
                && snapshot.networks.iter().all(|it| it.name != network.id)
                && let Err(error) = engine.create_placeholder(&network.id).await
            {
                warn!(network = network.name, %error, "stopped containers may not be connected again");
            }
            let removed = self.remove_network(&network.id).await;
            errors.extend(
                removed
                    .err()
                    .map(|error| format!("network {}: {error}", network.name)),
            );
        }
        if !errors.is_empty() {
            return Err(errors.join("; ").into());
        }
        for config in local
            .iter()
            .filter(|it| it.is_config && it.copy_of.is_some())
        {
            self.remove_config(&config.id).await?;
        }
        if snapshot.swarm.plugin.is_some() {
            engine.change_swarm(&SwarmChange::RemovePlugin).await?;
        }
        let backends = &self.0.definitions.backends;
        for key in backends.services_held_by(engine.name()) {
            backends.hold_service(engine.name(), &key, false).await?;
        }
        self.withdraw_claims(&Networks::default()).await?;
        for network in controller.held(engine.name()) {
            controller.unhold(engine.name(), &network).await?;
        }
        let mut state = self.state();
        state.schedule = Schedule::default();
        state.silence = None;
        state.networks.clear();
        state.pools = None;
        Ok(())
    }

    /// Returns the lasting differences between the engine and the cluster, as faults.
    #[must_use]
    pub fn faults(&self) -> Vec<Fault> {
        let engine = self.0.engine.name();
        self.0.controller.registry().list(|part| part == engine)
    }

    /// Passes the pending steps to the fault registry, each with the time after which it counts as a fault.
    fn report(&self) {
        let state = self.state();
        let now = self.now();
        let engine = self.0.engine.name();
        let steps = state.schedule.faults();
        let steps = steps.map(|(_, step, error, from)| (fault(engine, step, error), from));
        let silence = state.silence.iter().map(|(since, error)| {
            let subject = Subject::Program(engine.to_owned());
            (
                codes::engine_silent(engine, error).of(subject),
                *since + SILENCE_MAX,
            )
        });
        let faults = steps
            .chain(silence)
            .map(|(fault, from)| (fault, from.saturating_sub(now)));
        let registry = self.0.controller.registry();
        match Rights::user_of(engine) {
            Some(user) => {
                let notes = faults.map(|(fault, delay)| (fault.of_user(user), delay));
                registry.replace(engine, notes.take(NOTES_MAX));
            }
            None => registry.replace(engine, faults),
        }
    }

    /// Returns the networks of the engine when it was last read, each with the network of the cluster that it stands for.
    #[must_use]
    pub fn networks(&self) -> Vec<(Network, Option<NetworkId>)> {
        let state = self.state();
        let bound = |network: &Network| {
            state
                .memory
                .bound
                .get(&network.id)
                .map(|(id, _)| id.clone())
        };
        state
            .networks
            .iter()
            .map(|it| (it.clone(), bound(it)))
            .collect()
    }

    /// Returns the networks of the cluster that have no copy in the engine, because a tool is to create them from its file.
    pub(super) fn withheld(&self) -> BTreeSet<NetworkId> {
        let keys = self.0.withheld.iter().map(|it| it.key);
        keys.filter_map(|it| NetworkId::new(it.as_str()).ok())
            .collect()
    }

    /// Returns the health of a container when the engine was last read.
    #[must_use]
    pub fn health(&self, container: &str) -> Option<super::Health> {
        self.state().containers.get(container)?.health
    }

    /// Returns the name of the engine.
    #[must_use]
    pub fn engine_name(&self) -> &str {
        self.0.engine.name()
    }

    /// Returns the image of a container, and the time of its last start in RFC 3339 format.
    #[doc(hidden)]
    #[must_use]
    pub fn run_of(&self, container: &str) -> Option<(String, String)> {
        let state = self.state();
        let details = &state.containers.get(container)?.details;
        Some((details.image.clone(), details.started.clone()))
    }

    /// Returns what `select` finds in the containers that ran when the engine was last read.
    #[doc(hidden)]
    pub fn select<T, C: FromIterator<T>>(&self, select: impl FnMut(&Container) -> Option<T>) -> C {
        let state = self.state();
        let running = state.containers.values().filter(|it| it.is_running);
        running.filter_map(select).collect()
    }

    /// Returns the endpoints of the engine's containers.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let mut endpoints = self.0.controller.endpoints();
        endpoints.retain(|endpoint| endpoint.is_of(self.0.engine.name()));
        endpoints
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    /// Returns the time since the start.
    pub(super) fn now(&self) -> Duration {
        now() - self.0.start
    }
}

/// Returns the text of an error with its causes.
fn describe(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |it| (*it).source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
