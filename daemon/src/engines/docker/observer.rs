//! Follows the networks and containers of one run of the Docker daemon.
//!
//! An event only says what to read again. Docker does not answer an inspection while it starts or stops the container,
//! so each container is inspected in its own task. Until the inspection finishes, the container keeps its last
//! description, or the short description from Docker's container list.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::tasks;
use bollard::errors::Error;
use bollard::models::{ContainerInspectResponse, EventMessage, EventMessageTypeEnum};
use bollard::query_parameters::EventsOptions;
use futures_util::StreamExt as _;
use libnetwork::engine::{Container, Exit, Health, Network, Snapshot};
use overlay_sync::kernel::firewall::Assigned;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};

use super::client::all_containers;
use super::describe;
use super::images::Images;
use super::removals::{Removals, Remover};
use super::restarts::{self, Commands, Verdict};
use super::signals::{self, Signals, StopSettings};
use super::swarm::Follower;
use crate::engines::has_status;
use crate::engines::shared::EXITS_MAX;
use crate::process::unix_time;

/// The events that change networks, containers and plugins.
const EVENTS: [&str; 17] = [
    "prune",
    "enable",
    "disable",
    "remove",
    "create",
    "start",
    "die",
    "destroy",
    "rename",
    "update",
    "connect",
    "disconnect",
    "kill",
    "stop",
    "pause",
    "unpause",
    "health_status",
];

/// Limit on the containers that are inspected at the same time. Further inspections wait.
const INSPECTIONS_MAX: u32 = 64;

/// Longest wait for the first description of all containers.
const FIRST_INSPECTIONS: Duration = Duration::from_secs(1);

/// Longest wait for the list of networks on a swarm node, if no event has announced a change. The wait is limited
/// because a manager without a quorum takes 20 s to answer.
const SWARM_LIST_MAX: Duration = Duration::from_secs(1);

/// Pause after the event stream has closed, before the daemon is read again.
const END_PAUSE: Duration = Duration::from_millis(200);

/// Longest time between two events of `docker network prune`. Docker sends the `prune` event only after it has removed
/// the last network, so the cause of a removal is unknown until then.
const PRUNE_GAP: Duration = Duration::from_secs(3);

/// Follows one run of the Docker daemon, from its start to its exit.
#[derive(Debug)]
pub(super) struct Observer {
    pub(super) api: bollard::Docker,
    /// Directory of the daemon in `/proc`.
    pub(super) process: PathBuf,
    pub(super) swarm: Arc<Follower>,
    changed: Arc<Notify>,
    pub(super) images: Images,
    inspections: Semaphore,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// A logical clock that ticks at each change and each request. An answer of Docker is outdated if a change has a
    /// later time than the request, and must not undo that change.
    clock: u64,
    has_ended: bool,
    is_listed: bool,
    networks: Vec<Network>,
    /// Logical time of the last change of the networks.
    networks_changed: u64,
    /// Logical time of the request that has returned `networks`.
    networks_listed: u64,
    removed: Removals,
    containers: BTreeMap<String, Known>,
    /// The logical time of the last request for the containers on the gateway bridge, and the ids of those containers.
    gateway: Option<(u64, BTreeSet<String>)>,
    signals: Signals,
    /// The runs that have ended since the reconciler last asked.
    exits: Vec<Exit>,
}

#[derive(Debug, Default)]
struct Known {
    container: Option<Container>,
    verdict: Verdict,
    /// True if the container has `CAP_NET_ADMIN`, and so can change the addresses of its interfaces.
    has_net_admin: bool,
    stop: StopSettings,
    /// Unix time of an event `die` in nanoseconds, until a later inspection has succeeded.
    died: Option<i64>,
    /// The exit code in the last event `die`. An inspection lacks it once the container runs again.
    exit_code: Option<i64>,
    /// Logical time at which an inspection of the container was last requested.
    changed: u64,
    /// Logical time at which the last inspection of the container finished.
    described: u64,
    is_inspecting: bool,
}

impl State {
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Returns true if Docker must be asked for the addresses that it has assigned on the gateway bridge.
    ///
    /// The address inside a container can differ from the assigned address if the container ran before this agent, or
    /// if it has `CAP_NET_ADMIN`. Docker is not asked at every container start, because the cost of the request grows
    /// with the number of containers.
    fn doubts_gateway(&self) -> bool {
        let Some((asked, listed)) = &self.gateway else {
            return true;
        };
        self.containers.iter().any(|(id, known)| {
            let is_running = known.container.as_ref().is_some_and(|it| it.is_running);
            is_running && known.described > *asked && (known.has_net_admin || listed.contains(id))
        })
    }

    /// Records an event `die`.
    fn end_run(&mut self, id: &str, time: Option<i64>, exit_code: Option<i64>) {
        let known = self.containers.entry(id.to_owned()).or_default();
        (known.died, known.exit_code) = (time, exit_code);
        let is_stopped = self.signals.stops(id, &known.stop, "", unix_time());
        if self.exits.len() < EXITS_MAX {
            self.exits.push(Exit {
                container: id.to_owned(),
                code: exit_code.filter(|_| !is_stopped),
            });
        }
    }
}

impl Observer {
    /// Starts to follow the events of a daemon. `changed` is notified after each change.
    pub(super) fn start(
        api: bollard::Docker,
        process: PathBuf,
        changed: Arc<Notify>,
        images: Images,
    ) -> Arc<Self> {
        let observer = Arc::new(Self {
            inspections: Semaphore::new(INSPECTIONS_MAX as usize),
            state: Mutex::default(),
            swarm: Follower::new(api.clone(), Arc::clone(&changed)),
            images,
            api,
            process,
            changed,
        });
        let since = unix_time().as_secs().cast_signed();
        tasks::spawn("docker-events", Arc::clone(&observer).follow(since));
        observer
    }

    /// Returns true if the event stream has closed.
    pub(super) fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    /// Returns true if the event stream is open, and the networks have not changed since they were last listed.
    pub(super) fn is_current(&self) -> bool {
        let state = self.state.lock();
        !state.has_ended && state.is_listed && state.networks_listed > state.networks_changed
    }

    /// Returns true if Docker has finished starting the container that has the network namespace `namespace`.
    pub(super) fn has_started(&self, namespace: &Path) -> bool {
        let state = self.state.lock();
        let mut all = state.containers.values().flat_map(|it| &it.container);
        all.any(|it| it.namespace.as_deref() == Some(namespace) && !it.details.is_entering)
    }

    /// Returns the runs that have ended since the last call.
    pub(super) fn take_exits(&self) -> Vec<Exit> {
        std::mem::take(&mut self.state.lock().exits)
    }

    async fn follow(self: Arc<Self>, since: i64) {
        let filters = [
            ("type", &["container", "network", "plugin", "service"][..]),
            ("event", &EVENTS),
        ];
        let filters = filters.map(|(name, values)| {
            let values = values.iter().map(ToString::to_string).collect();
            (name.to_owned(), values)
        });
        let mut events = self.api.events(Some(EventsOptions {
            // Docker may answer the first list requests before this subscription. Its last 256 events
            // show the containers that are being stopped, and those that have crashed.
            since: Some("1".to_owned()),
            until: None,
            filters: Some(filters.into()),
        }));
        while let Some(Ok(event)) = events.next().await {
            self.note_signal(&event);
            if event.time.is_none_or(|time| time >= since) {
                self.take(event);
            }
        }
        sleep(END_PAUSE).await;
        self.state.lock().has_ended = true;
        self.changed.notify_one();
    }

    fn note_signal(self: &Arc<Self>, event: &EventMessage) {
        let Some(id) = event.actor.as_ref().and_then(|it| it.id.as_ref()) else {
            return;
        };
        let mut state = self.state.lock();
        let known = state.containers.get(id);
        let health = known.and_then(|it| it.container.as_ref()?.health);
        let was_refused = known.is_some_and(|it| it.verdict.left_stopped.is_some());
        if state
            .signals
            .note(id, event, health == Some(Health::Paused))
        {
            self.changed.notify_one();
        }
        // The first inspection can be faster than the past events.
        if was_refused {
            self.inspect(&mut state, id.clone());
        }
    }

    fn take(self: &Arc<Self>, event: EventMessage) {
        let actor = event.actor.unwrap_or_default();
        let id = actor.id.clone().unwrap_or_default();
        if let Some(EventMessageTypeEnum::PLUGIN | EventMessageTypeEnum::SERVICE) = event.typ {
            return self.swarm.refresh();
        }
        if event.action.as_deref() == Some("prune") {
            if event.typ == Some(EventMessageTypeEnum::NETWORK) {
                self.state.lock().removed.blame(Remover::Prune);
                self.changed.notify_one();
            }
            return;
        }
        if event.typ != Some(EventMessageTypeEnum::NETWORK) {
            let mut state = self.state.lock();
            if event.action.as_deref() == Some("die") {
                state.end_run(&id, event.time_nano, describe::exit_code(&actor));
                self.changed.notify_one();
            }
            return self.inspect(&mut state, id);
        }
        if let Some(container) = actor.attributes.and_then(|mut it| it.remove("container")) {
            return self.inspect(&mut self.state.lock(), container);
        }
        if event.action.as_deref() == Some("destroy") {
            self.state.lock().removed.add(id.clone());
            tasks::spawn_request(Arc::clone(self).await_prune(id));
        }
        self.networks_changed();
        // Read the swarm state again. When a host joins or leaves a swarm, the only event concerns the ingress network.
        self.swarm.refresh();
    }

    /// Waits for [`PRUNE_GAP`], and then attributes the unexplained network removals to `docker network rm`. Does
    /// nothing if a prune event or another removal has arrived in the meantime.
    async fn await_prune(self: Arc<Self>, id: String) {
        sleep(PRUNE_GAP).await;
        let mut state = self.state.lock();
        if !state.has_ended && state.removed.last() == Some(&id) {
            state.removed.blame(Remover::Rm);
            self.changed.notify_one();
        }
    }

    /// Marks the networks as changed, so that the next snapshot lists them again.
    pub(super) fn networks_changed(&self) {
        let mut state = self.state.lock();
        state.networks_changed = state.tick();
        self.changed.notify_one();
    }

    /// Inspects a container again.
    pub(super) fn container_changed(self: &Arc<Self>, id: &str) {
        self.inspect(&mut self.state.lock(), id.to_owned());
    }

    fn inspect(self: &Arc<Self>, state: &mut State, id: String) {
        let now = state.tick();
        let known = state.containers.entry(id.clone()).or_default();
        known.changed = now;
        if !std::mem::replace(&mut known.is_inspecting, true) {
            tasks::spawn("docker-inspection", Arc::clone(self).run_inspection(id));
        }
    }

    async fn describe(
        &self,
        id: &str,
        mut found: ContainerInspectResponse,
        stop: &StopSettings,
        earlier: &Verdict,
    ) -> Result<(Container, Verdict), Error> {
        let config = found.config.get_or_insert_default();
        let mut labels = config.labels.take().into_iter().flatten().collect();
        let image = [&found.image, &config.image].map(|it| it.as_deref().unwrap_or_default());
        let created = found
            .created
            .as_deref()
            .and_then(crate::engines::parse_time);
        let separated = self.images.separate(&mut labels, image.into(), created);
        let (claimed, inherited) = separated.await?;
        config.labels = Some(labels.into_iter().collect());
        let commands = || {
            let by_itself = self.state.lock().signals.has_ended_by_itself(id, stop);
            Some(Commands::read(&found, &self.process)?.without_signals(&found, by_itself))
        };
        let verdict = restarts::judge(&found, earlier, commands);
        let is_exhausted = restarts::is_exhausted(&found, commands);
        let mounts = describe::read_mounts(&self.api, &found).await;
        let mut container = describe::inspected(found, &self.process);
        container.mounts = mounts;
        container.restarts.is_exhausted = is_exhausted;
        container.is_refused = verdict.is_due;
        container.left_stopped.clone_from(&verdict.left_stopped);
        container.inherited.extend(inherited);
        container.claimed = Some(claimed);
        Ok((container, verdict))
    }

    /// Inspects a container. Repeats the inspection if the container has changed during the request.
    async fn run_inspection(self: Arc<Self>, id: String) {
        let _permit = self.inspections.acquire().await;
        loop {
            let asked = self.state.lock().tick();
            let known = |state: &State| state.containers.get(&id).map(|it| it.verdict.clone());
            let earlier = known(&self.state.lock()).unwrap_or_default();
            let found = self.api.inspect_container(&id, None).await;
            let config = found.as_ref().ok().and_then(|it| it.config.as_ref());
            let stop = StopSettings {
                signal: config.and_then(|it| it.stop_signal.clone()),
                timeout: config.and_then(|it| it.stop_timeout),
            };
            let has_net_admin = found.as_ref().is_ok_and(describe::has_net_admin);
            let found = match found {
                Ok(found) => self.describe(&id, found, &stop, &earlier).await,
                Err(error) => Err(error),
            };
            let is_described = found.is_ok();
            let mut state = self.state.lock();
            let now = state.tick();
            let known = state.containers.entry(id.clone()).or_default();
            let before = known.container.clone();
            match found {
                Ok((container, verdict)) => {
                    known.container = Some(container);
                    known.verdict = verdict;
                    known.has_net_admin = has_net_admin;
                    known.stop = stop;
                }
                Err(error) if has_status(&error, 404) => known.container = None,
                Err(error) => known
                    .container
                    .iter_mut()
                    .for_each(|it| it.error = Some(error.to_string())),
            }
            known.described = now;
            if known.container != before {
                self.changed.notify_one();
            }
            if known.changed < asked {
                known.is_inspecting = false;
                if known.died.take_if(|_| is_described).is_some() {
                    self.changed.notify_one();
                }
                return;
            }
        }
    }

    /// Marks a container as running while Docker is still starting it. The container then has its DNS names and links
    /// before its program begins.
    pub(super) fn enter(
        self: &Arc<Self>,
        name: &str,
        (network, address): (&str, IpAddr),
        namespace: PathBuf,
    ) {
        let mut state = self.state.lock();
        let network = state
            .networks
            .iter()
            .find(|it| it.id == network)
            .map(|it| it.name.clone());
        let mut containers = state
            .containers
            .values_mut()
            .filter_map(|it| it.container.as_mut());
        let Some(container) = containers.find(|it| it.name == name) else {
            return;
        };
        let mut attachments = container.attachments.iter_mut();
        if let Some(attachment) = attachments.find(|it| Some(&it.network_name) == network.as_ref())
        {
            attachment.address = Some(address);
            attachment.mac = None;
            // The description may be from the container's previous run, so it stays ready only if the namespace is
            // unchanged.
            container.is_ready &= container.namespace.as_ref() == Some(&namespace);
            container.details.is_entering |= container.namespace.as_ref() != Some(&namespace);
            container.is_running = true;
            container.namespace = Some(namespace);
            self.changed.notify_one();
        }
        // Inspect the container again, because its start can still fail.
        let id = container.id.clone();
        self.inspect(&mut state, id);
    }

    /// Returns the networks and containers. With `refresh`, compares them with Docker's lists first.
    pub(super) async fn snapshot(self: &Arc<Self>, refresh: bool) -> Result<Snapshot, Error> {
        let is_first = !self.state.lock().is_listed;
        if refresh || is_first {
            self.list_containers().await?;
            self.swarm.refresh();
        }
        let (is_current, is_in_swarm) = {
            let state = self.state.lock();
            let is_in_swarm = state.networks.iter().any(|it| it.is_global);
            (state.networks_listed > state.networks_changed, is_in_swarm)
        };
        if !is_current || refresh && !is_in_swarm {
            self.list_networks().await?;
        } else if refresh {
            let this = Arc::clone(self);
            let listed = tasks::spawn("docker-networks", async move { this.list_networks().await });
            if let Ok(Ok(listed)) = timeout(SWARM_LIST_MAX, listed).await {
                listed?;
            }
        }
        if is_first {
            // Wait only briefly for the first inspections. Slower inspections are reported later, as changes.
            let all_done = self.inspections.acquire_many(INSPECTIONS_MAX);
            drop(timeout(FIRST_INSPECTIONS, all_done).await);
        }
        let mut state = self.state.lock();
        let mut snapshot = Snapshot::default();
        state.is_listed = true;
        state
            .containers
            .retain(|_, it| it.is_inspecting || it.container.is_some());
        snapshot.instance = self.process.display().to_string();
        snapshot.networks = state.networks.clone();
        snapshot.swarm = self.swarm.known();
        snapshot.removed = state.removed.all();
        snapshot.pruned = state.removed.by(Remover::Prune);
        snapshot.perhaps_pruned = state.removed.by(Remover::Unknown);
        let containers = state.containers.iter().filter_map(|(id, known)| {
            let mut container = known.container.clone()?;
            container.restarts.exit_code = known.exit_code.or(container.restarts.exit_code);
            let started = &container.details.started;
            let has_died = known
                .died
                .is_some_and(|it| !signals::is_before(it, started));
            if has_died || state.signals.stops(id, &known.stop, started, unix_time()) {
                let health = if state.signals.in_pause.contains(id) {
                    Health::Paused
                } else {
                    Health::Stopping
                };
                container.is_ready = false;
                container.health = Some(health);
            }
            Some(container)
        });
        snapshot.containers = containers.collect();
        Ok(snapshot)
    }

    /// Returns the addresses that Docker has assigned on its gateway bridge, by network namespace. Returns `None`
    /// without asking Docker if there is no gateway bridge, or if [`State::doubts_gateway`] is false.
    pub(super) async fn gateway_addresses(
        &self,
    ) -> Result<Option<BTreeMap<PathBuf, Assigned>>, Error> {
        let (asked, gateway) = {
            let mut state = self.state.lock();
            let gateway = state.networks.iter().find(|it| it.is_gateway);
            let Some(gateway) = gateway.filter(|_| state.doubts_gateway()) else {
                return Ok(None);
            };
            let gateway = gateway.id.clone();
            (state.tick(), gateway)
        };
        // Inspect the network by id. Given a name, a swarm manager would wait for its quorum.
        let listed = self.api.inspect_network(&gateway, None).await?.containers;
        let assigned = BTreeMap::from_iter(listed.unwrap_or_default());
        let mut state = self.state.lock();
        let by_namespace = assigned.iter().filter_map(|(id, endpoint)| {
            let namespace = state
                .containers
                .get(id)?
                .container
                .as_ref()?
                .namespace
                .clone();
            namespace.zip(describe::assigned(endpoint))
        });
        let by_namespace = by_namespace.collect();
        state.gateway = Some((asked, assigned.into_keys().collect()));
        Ok(Some(by_namespace))
    }

    async fn list_networks(&self) -> Result<(), Error> {
        let asked = self.state.lock().tick();
        let found = self.api.list_networks(None).await?;
        let mut state = self.state.lock();
        if asked > state.networks_listed {
            state.networks = found.into_iter().map(describe::network).collect();
            state.networks_listed = asked;
        }
        Ok(())
    }

    /// Reads Docker's container list. Inspects each container whose description differs from the list, and forgets the
    /// containers that are not listed.
    async fn list_containers(self: &Arc<Self>) -> Result<(), Error> {
        let asked = self.state.lock().tick();
        let mut unused = self.images.stored();
        let listed = all_containers(&self.api).await?;
        unused.retain(|id| {
            listed
                .iter()
                .all(|it| it.image_id.as_deref() != Some(id.as_str()))
        });
        self.images.forget(unused).await;
        let listed = listed.into_iter().map(describe::listed);
        let listed: BTreeMap<String, Container> = listed.map(|it| (it.id.clone(), it)).collect();
        let mut state = self.state.lock();
        for (id, known) in &mut state.containers {
            if !listed.contains_key(id) && known.described < asked {
                known.container = None;
            }
        }
        for (id, listed) in listed {
            let known = state.containers.entry(id.clone()).or_default();
            // A failed start has no event and does not show in the list. So always inspect a stopped container that has
            // a restart policy.
            let may_be_refused = known.verdict.has_policy && !listed.is_running;
            let is_current = known
                .container
                .as_ref()
                .is_some_and(|it| describe::agrees(it, &listed));
            if known.container.is_none() && known.described < asked {
                known.container = Some(listed);
            }
            if may_be_refused || !is_current {
                self.inspect(&mut state, id);
            }
        }
        Ok(())
    }
}
