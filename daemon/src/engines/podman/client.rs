//! Podman as an engine of the reconciler.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use base::quote::one_line;
use base::tasks::now;
use bytes::Bytes;
use diagnostic::Method;
use libnetwork::NetworkDefinition;
use libnetwork::controller::Endpoint;
use libnetwork::engine::{Engine, EngineError, Rights, Settings, Snapshot, SwarmChange};
use libnetwork::fault::{Fault, Reporting, Subject, codes};
use overlay_sync::pace::{Pace, Turn};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use super::changes::{Files, follow_events};
use super::describe::{self, Seen};
use super::markers;
use super::network::Network;
use super::reading::Reading;
use super::service::{self, Api, Info, list};
use crate::engines::AgentParts;

/// Shortest time between two readings that the hints of a user's Podman trigger.
const USER_HINT_PAUSE: Duration = Duration::from_millis(250);

/// Interval between two full readings of Podman's networks and containers. The first value applies while containers run
/// on our networks, and the second value otherwise.
const PERIODS: [Duration; 2] = [Duration::from_secs(60), Duration::from_secs(600)];

/// Rate limit for the readings that hints trigger. A hint is an event or a file change in Podman. The limit applies
/// after a reading that found no change. It is needed because every health check causes a hint.
const HINT_PACE: Pace = Pace::share(20, Duration::from_secs(3));

/// Time for which the removal of a network is reported.
const REMOVED_MAX: Duration = Duration::from_secs(30);

/// Time within which Podman restarts a container that has a restart policy.
const RESTART_MAX: Duration = Duration::from_secs(8);

/// Time without requests after which the API service has exited. The event stream takes up to 5 s to close, and the
/// service waits another 5 s.
const IDLE_EXIT: Duration = Duration::from_secs(15);

/// The API of a Podman of this host.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) api: Api,
    /// Name of the engine.
    name: String,
    /// The version that Podman has reported, or `None` while the Podman of a user does not run.
    version: Mutex<Option<String>>,
    agent: AgentParts,
    /// Podman's cached info, with the modification time that the `podman` program had when the info was read.
    info: tokio::sync::Mutex<Option<(Option<SystemTime>, Info)>>,
    reading: tokio::sync::Mutex<Reading>,
    wanted: Mutex<Wanted>,
    changed: Notify,
    /// True while containers run whose events matter. The event stream is followed only during that time.
    is_busy: watch::Sender<bool>,
    files: Option<Arc<Files>>,
}

/// Reasons for the next reading.
#[derive(Debug, Default)]
struct Wanted {
    /// Time of the next reading.
    due: Option<Instant>,
    /// Earliest time at which a hint may trigger a reading.
    resume: Option<Instant>,
    /// Containers to inspect again.
    stale: BTreeSet<String>,
    /// The networks that users are creating. Maps each network name to the time at which the plugin announced the
    /// creation. The announcement also stops snapshots from reporting the removal of an earlier network with that name,
    /// because that removal has been handled.
    renewed: BTreeMap<String, Instant>,
}

impl Client {
    pub(super) fn new(agent: &AgentParts, api: Api, is_watching: bool) -> Self {
        let files = is_watching.then(Files::new).transpose();
        let files = files.inspect_err(|error| warn!(%error, "changes in Podman are noticed late"));
        Self {
            name: match &api {
                Api::Root => "podman".to_owned(),
                Api::User(account) => account.rights.lock().engine(),
            },
            api,
            version: Mutex::default(),
            agent: agent.clone(),
            info: tokio::sync::Mutex::default(),
            reading: tokio::sync::Mutex::default(),
            wanted: Mutex::default(),
            changed: Notify::new(),
            is_busy: watch::Sender::new(false),
            files: files.unwrap_or_default().map(Arc::new),
        }
    }

    /// Returns a guard that clears this client's faults when it is dropped.
    pub(super) fn reporting(&self) -> Reporting {
        self.agent.definitions.faults.while_running(&self.part())
    }

    /// Returns the name under which this client reports to the fault registry.
    fn part(&self) -> String {
        format!("client/{}", self.name)
    }

    /// Returns the version that the last reading has found.
    pub(super) fn last_version(&self) -> Option<String> {
        self.version.lock().clone()
    }

    /// Returns the facts about Podman, or `None` if this host has no Podman that supports plugins.
    pub(super) async fn info(&self) -> Result<Option<Info>, EngineError> {
        let is_absent = matches!(&self.api, Api::User(account) if !account.is_listening());
        let Some(program) = service::program().filter(|_| !is_absent) else {
            return Ok(None);
        };
        let installed = program.metadata().and_then(|it| it.modified()).ok();
        let mut known = self.info.lock().await;
        if known.as_ref().is_none_or(|(time, _)| *time != installed) {
            *known = Some((installed, self.api.require("/info").await?));
        }
        Ok(known
            .clone()
            .map(|(_, info)| info)
            .filter(Info::has_plugins))
    }

    /// Drops the cached info, unless it is being read.
    pub(super) fn forget_info(&self) {
        if let Ok(mut known) = self.info.try_lock() {
            *known = None;
        }
    }

    /// Forces a new reading for the next snapshot. If `container` is given, that container is inspected again.
    pub(super) fn invalidate(&self, container: Option<&str>) {
        let mut wanted = self.wanted.lock();
        wanted.due = Some(now());
        wanted.stale.extend(container.map(str::to_owned));
        self.changed.notify_one();
    }

    /// Notes that a user is creating a network.
    pub(super) fn renew(&self, name: &str) {
        self.wanted.lock().renewed.insert(name.to_owned(), now());
        self.invalidate(None);
    }

    /// Returns true if a user has begun to create a network a moment ago.
    pub(super) fn is_renewed(&self, name: &str) -> bool {
        self.wanted
            .lock()
            .renewed
            .get(name)
            .is_some_and(|time| now() - *time < REMOVED_MAX)
    }

    fn hint(&self) {
        let mut wanted = self.wanted.lock();
        wanted.due = wanted.due.or(wanted.resume).or_else(|| Some(now()));
        self.changed.notify_one();
    }

    /// Turns the changes of Podman into hints.
    pub(super) async fn follow(&self) {
        let of_files = async {
            while let Some(files) = &self.files
                && files.changed().await.is_ok()
            {
                self.hint();
            }
        };
        let of_events = async {
            let mut is_busy = self.is_busy.subscribe();
            while is_busy.wait_for(|it| *it).await.is_ok() {
                tokio::select! {
                    _ = follow_events(&self.api, || self.hint()) => {}
                    _ = is_busy.changed() => {}
                }
            }
        };
        tokio::join!(of_files, of_events);
    }

    /// Reads the networks and containers if that is due.
    async fn update(&self, reading: &mut Reading, info: &Info) -> Result<(), EngineError> {
        let began = now();
        let period = PERIODS[usize::from(!*self.is_busy.borrow())];
        let is_full = reading.refreshed.is_none_or(|time| began - time >= period);
        {
            let mut wanted = self.wanted.lock();
            if !is_full && wanted.due.is_none_or(|due| due > began) {
                return Ok(());
            }
            let stale = std::mem::take(&mut wanted.stale);
            reading
                .inspected
                .retain(|id, _| !is_full && !stale.contains(id));
            wanted.due = None;
            wanted.resume = None;
            wanted
                .renewed
                .retain(|_, time| began - *time < 2 * REMOVED_MAX);
        }
        // After an error or a cancellation, the next reading is a full one.
        let refreshed = reading.refreshed.take().filter(|_| !is_full);
        // Watch the files only after this request, because the request makes Podman create its network directory.
        let networks = list(&self.api, "/networks/json").await?;
        if let Some(files) = &self.files {
            files.watch(&self.api, &info.store).await;
        }
        let has_other_networks = reading.set_networks(networks, now());
        let published = reading.published.clone();
        // Read root's markers first, so that a marker without a container is certainly a leftover.
        let of_root = matches!(self.api, Api::Root).then(markers::read_of_root);
        let (has_other_containers, faults) = reading
            .read_containers(&self.api, self.agent.image_labels)
            .await?;
        reading
            .read_markers(&self.api, of_root.unwrap_or_default())
            .await?;
        // A user may have chosen another port forwarder since the info was read.
        let mut current = None;
        if reading.published.is_some() && reading.published != published {
            *self.info.lock().await = None;
            current = self.info().await?;
        }
        self.report(faults, reading, current.as_ref().unwrap_or(info));
        reading.refreshed = refreshed.or(Some(began));
        if !has_other_networks && !has_other_containers {
            self.wanted.lock().resume = Some(HINT_PACE.next(Turn::costing(now() - began)));
        } else if matches!(self.api, Api::User(_)) {
            self.wanted.lock().resume = Some(now() + USER_HINT_PAUSE);
        }
        if reading.listed.is_empty() && self.has_endpoints() {
            // After `podman system reset`, a running service still reads the deleted database. Let it exit, and ask
            // the next one. Hints do not advance a reading that is due.
            self.wanted.lock().due.get_or_insert(now() + IDLE_EXIT);
        }
        let is_busy = reading
            .listed
            .iter()
            .any(|it| it.is_running() && (reading.is_ours(it) || !it.status.is_empty()));
        self.is_busy
            .send_if_modified(|it| std::mem::replace(it, is_busy) != is_busy);
        Ok(())
    }

    fn has_endpoints(&self) -> bool {
        let endpoints = self.agent.controller.endpoints();
        let mut plugs = endpoints.iter().filter_map(Endpoint::plug);
        plugs.any(|it| it.engine == self.name)
    }

    /// Reports the faults of a reading. For the Podman of a user, it reports one of them as a note.
    fn report(&self, mut faults: Vec<Fault>, reading: &Reading, info: &Info) {
        if let Some(user) = Rights::user_of(&self.name) {
            faults = Vec::from_iter(faults.pop().map(|it| it.of_user(user)));
            let closed = reading
                .published
                .iter()
                .filter(|_| info.forwards_with_pasta());
            faults.extend(closed.map(|name| {
                codes::user_ports_not_forwarded(user, name).of(Subject::Container(name.clone()))
            }));
        }
        let faults = faults.into_iter().map(|it| (it, Duration::ZERO));
        self.agent.definitions.faults.replace(&self.part(), faults);
    }

    async fn change(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Option<Bytes>, EngineError> {
        let answer = self.api.send(method, path, body).await;
        self.invalidate(None);
        answer
    }

    async fn create(&self, name: &str, network: &NetworkDefinition) -> Result<String, EngineError> {
        let copy = Network::copy(name, &network.id(), &Settings::from(network));
        let body = serde_json::to_vec(&copy).expect("texts are JSON");
        let created = self
            .change(Method::POST, "/networks/create", body.into())
            .await?;
        let created = serde_json::from_slice::<Network>(&created.unwrap_or_default());
        Ok(created
            .map_err(|error| EngineError::NoAnswer(error.to_string()))?
            .id)
    }
}

#[async_trait]
impl Engine for Client {
    fn name(&self) -> &str {
        &self.name
    }

    fn rights(&self) -> Option<Rights> {
        match &self.api {
            Api::Root => None,
            Api::User(account) => Some(account.rights.lock().clone()),
        }
    }

    async fn observe(&self, _refresh: bool) -> Result<Option<Snapshot>, EngineError> {
        let info = match service::has_plugin() {
            true => self.info().await,
            false => Ok(None),
        };
        let version = info.iter().flatten().next().map(|it| &it.version.version);
        *self.version.lock() = version.map(|it| one_line(&format!("{it:.32}")));
        let Ok(Some(info)) = info else {
            self.wanted.lock().due = None;
            // The next reading is a full one.
            self.wanted.lock().stale.clear();
            self.reading.lock().await.refreshed = None;
            return info.map(|_| None);
        };
        let mut reading = self.reading.lock().await;
        self.update(&mut reading, &info).await?;
        let renewed = self.wanted.lock().renewed.clone();
        reading.removed.retain(|_, it| {
            now() - it.time < REMOVED_MAX
                && renewed
                    .get(&it.name)
                    .is_none_or(|time| *time < it.first_seen)
        });
        let known = self.agent.definitions.network_store.known();
        let mut snapshot = Snapshot::default();
        snapshot.has_plugin = true;
        snapshot.networks = reading
            .networks
            .iter()
            .map(|it| describe::network(it, &known))
            .collect();
        let ended = reading.ended.iter();
        let overdue = ended.filter(|(_, it)| now() - it.time >= RESTART_MAX);
        let seen = Seen {
            refused: reading.refused.clone(),
            overdue: overdue
                .map(|(id, it)| (id.clone(), it.is_retried))
                .collect(),
            reports_stops: info.is_at_least([5, 0]),
        };
        snapshot.containers = describe::containers(&reading.listed, &reading.inspected, &seen);
        snapshot.removed = reading.removed.keys().cloned().collect();
        // Podman does not distinguish a prune from `podman network rm`, so treat every removal as a prune.
        snapshot.pruned.clone_from(&snapshot.removed);
        Ok(Some(snapshot))
    }

    fn take_exits(&self) -> Vec<libnetwork::engine::Exit> {
        // While another reading runs, the exits wait for the next call.
        let reading = self.reading.try_lock();
        reading
            .map(|mut it| std::mem::take(&mut it.exits))
            .unwrap_or_default()
    }

    async fn changed(&self) {
        loop {
            let due = self.wanted.lock().due;
            let until_due = async {
                match due {
                    Some(due) => sleep_until(due).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                () = until_due => return,
                () = self.changed.notified() => {}
            }
        }
    }

    async fn create_network(&self, network: &NetworkDefinition) -> Result<String, EngineError> {
        self.create(&network.local_name(), network).await
    }

    async fn remove_network(&self, network: &str) -> Result<(), EngineError> {
        // Remove by name. Given an id, Podman would remove the network even if containers use it.
        let Some(Network { name, .. }) = self.api.get(&format!("/networks/{network}/json")).await?
        else {
            return Ok(());
        };
        let path = format!("/networks/{name}");
        self.change(Method::DELETE, &path, Bytes::new())
            .await
            .map(drop)
    }

    async fn start_container(&self, container: &str) -> Result<(), EngineError> {
        let started = self
            .api
            .send(
                Method::POST,
                &format!("/containers/{container}/start"),
                Bytes::new(),
            )
            .await;
        self.invalidate(Some(container));
        started.map(drop)
    }

    async fn reconnect(&self, _container: &str, _network_name: &str) -> Result<(), EngineError> {
        // Podman's containers refer to a network by name, so they need no reconnection.
        Ok(())
    }

    async fn change_swarm(&self, change: &SwarmChange) -> Result<(), EngineError> {
        if let SwarmChange::CreateStandIn(network) = change
            && let Some(swarm) = &network.swarm
        {
            return self.create(swarm.name.as_str(), network).await.map(drop);
        }
        Err(EngineError::Refused("Podman has no swarm".to_owned()))
    }
}
