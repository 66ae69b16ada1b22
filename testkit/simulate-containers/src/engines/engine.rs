//! An engine in memory that treats its driver as Docker does. It can be late, refuse calls, and restart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use ipnet::IpNet;
use libnetwork::NetworkDefinition;
use libnetwork::engine::{
    Attachment, Container, Engine, EngineError, Network, NetworkRequest, Reconciler, Settings,
    Snapshot,
};
use overlay_sync::Mac;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::kernel::{HOST, Kernel};
use crate::agent::now;

/// The engine never has a network with this name, as Docker has none that is called `default`.
pub(super) const REFUSED_NAME: &str = "barred";

/// Duration of a call.
const CALL_TIME: Duration = Duration::from_millis(20);

/// Longest wait for the driver. It does not answer if its agent crashes during the call.
const DRIVER_MAX: Duration = Duration::from_secs(30);

/// The engine of a host. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct MemoryEngine {
    pub(super) state: Arc<Mutex<State>>,
    pub(super) kernel: Arc<Kernel>,
    changed: Arc<Notify>,
    /// Held while a container starts or stops.
    busy: Arc<tokio::sync::Mutex<()>>,
    /// Held while releases are passed on.
    releasing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) now: Snapshot,
    pub(super) is_down: bool,
    /// Time until a change of a container is reported.
    pub(super) lag: Duration,
    /// Number of the next calls of the reconciler that fail.
    pub(super) failures: u32,
    /// Ids of the containers with a restart policy.
    pub(super) with_policy: BTreeSet<String>,
    /// The reconciler of the running agent.
    pub(super) driver: Option<Reconciler>,
    /// The containers as they are reported, and later states with the time at which they are.
    reported: Vec<Container>,
    unreported: VecDeque<(Instant, Vec<Container>)>,
    /// Addresses that the shim has not passed on yet.
    releases: VecDeque<(IpNet, IpAddr)>,
    /// The lock of a container is held while it starts or is connected.
    locks: BTreeMap<String, Arc<tokio::sync::Mutex<()>>>,
    ids: u32,
}

impl State {
    fn new_id(&mut self) -> String {
        self.ids += 1;
        format!("id{}", self.ids)
    }

    fn container(&mut self, id: &str) -> Option<&mut Container> {
        self.now.containers.iter_mut().find(|it| it.id == id)
    }

    /// Returns the network of a container's attachment.
    pub(super) fn network_of(&self, attachment: &Attachment) -> Option<&Network> {
        let mut networks = self.now.networks.iter();
        networks.find(|it| {
            attachment
                .network
                .as_ref()
                .map_or(it.name == attachment.network_name, |id| *id == it.id)
        })
    }
}

impl MemoryEngine {
    /// Changes the state, and reports that after the lag.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let (lag, containers, changed) = (
            state.lag,
            state.now.containers.clone(),
            Arc::clone(&self.changed),
        );
        state.unreported.push_back((now() + lag, containers));
        self.changed.notify_one();
        tokio::spawn(async move {
            sleep(lag).await;
            changed.notify_one();
        });
        result
    }

    /// Changes a container.
    pub(super) fn edit(&self, id: &str, edit: impl FnOnce(&mut Container)) {
        self.change(|state| state.container(id).map(edit));
    }

    fn driver(&self) -> Result<Reconciler, String> {
        let driver = self.state.lock().driver.clone();
        driver.ok_or_else(|| "the agent does not answer".to_owned())
    }

    /// Creates a network for a user. Without a subnet it has another driver.
    pub(super) async fn create(
        &self,
        name: &str,
        subnet: Option<(IpNet, bool)>,
    ) -> Result<String, String> {
        let mut network = Network::default();
        (network.id, network.name) = (self.state.lock().new_id(), name.to_owned());
        self.check_name(name)?;
        if let Some((subnet, is_given)) = subnet {
            (network.is_ours, network.settings.subnets) = (true, vec![subnet]);
            let mut request = NetworkRequest::default();
            (request.id, request.settings) = (network.id.clone(), network.settings.clone());
            request.is_subnet_given = is_given;
            ask(self.driver()?.accept_network(request)).await?;
        }
        self.add(network)
    }

    fn check_name(&self, name: &str) -> Result<(), String> {
        let is_taken = self
            .state
            .lock()
            .now
            .networks
            .iter()
            .any(|it| it.name == name);
        match is_taken || name == REFUSED_NAME {
            true => Err(format!("the name {name} is taken")),
            false => Ok(()),
        }
    }

    fn add(&self, network: Network) -> Result<String, String> {
        self.check_name(&network.name)?;
        let id = network.id.clone();
        self.change(|state| state.now.networks.push(network));
        Ok(id)
    }

    /// Removes a network. It disappears a moment before the engine reports its removal.
    pub(super) async fn remove(&self, id: &str) -> Result<(), String> {
        let _busy = self.busy.lock().await;
        self.change(|state| {
            let running = state.now.containers.iter().filter(|it| it.is_running);
            let mut attachments = running.flat_map(|it| &it.attachments);
            if attachments.any(|it| it.network.as_deref() == Some(id)) {
                return Err("the network has active endpoints".to_owned());
            }
            state.now.networks.retain(|it| it.id != id);
            Ok(())
        })?;
        sleep(CALL_TIME).await;
        self.change(|state| state.now.removed.insert(id.to_owned()));
        Ok(())
    }

    /// Creates a stopped container, and returns its id.
    pub(super) fn create_container(
        &self,
        name: &str,
        networks: &[String],
        has_policy: bool,
    ) -> String {
        let mut container = Container::default();
        for network in networks {
            let mut attachment = Attachment::default();
            (attachment.network_name, attachment.names) =
                (network.clone(), vec!["alias".to_owned()]);
            container.attachments.push(attachment);
        }
        self.change(|state| {
            let id = state.new_id();
            (container.id, container.name) = (id.clone(), name.to_owned());
            state.with_policy.extend(has_policy.then(|| id.clone()));
            state.now.containers.push(container);
            id
        })
    }

    /// Starts a container, with a certain offset in each subnet if one is given.
    pub(super) async fn start(&self, id: &str, offset: Option<usize>) -> Result<(), String> {
        let _busy = self.busy.lock().await;
        self.run(id, offset).await
    }

    /// Starts all stopped containers at the same time.
    pub(super) async fn start_all(&self) -> Vec<Result<(), String>> {
        let _busy = self.busy.lock().await;
        let containers = self.state.lock().now.containers.clone();
        let starts = containers.into_iter().map(|container| {
            let engine = self.clone();
            tokio::spawn(async move { engine.run(&container.id, None).await })
        });
        let mut results = Vec::new();
        for start in Vec::from_iter(starts) {
            results.push(start.await.expect("starts do not panic"));
        }
        results
    }

    /// Connects a running container to a further network.
    pub(super) async fn connect(&self, id: &str, network: &str) -> Result<(), String> {
        let _busy = self.busy.lock().await;
        let _locked = self.lock_of(id).lock_owned().await;
        let found = self.state.lock().container(id).cloned();
        let mut container = found.ok_or("no such container")?;
        let path = container.namespace.clone().ok_or("it does not run")?;
        let mut attachment = Attachment::default();
        network.clone_into(&mut attachment.network_name);
        if let Err(error) = self
            .join(&mut attachment, (&container.name, &path), None)
            .await
        {
            self.leave(&mut attachment, &path, true);
            return Err(error);
        }
        container.attachments.push(attachment);
        self.replace(container);
        Ok(())
    }

    fn lock_of(&self, id: &str) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(self.state.lock().locks.entry(id.to_owned()).or_default())
    }

    async fn run(&self, id: &str, offset: Option<usize>) -> Result<(), String> {
        let _locked = self.lock_of(id).lock_owned().await;
        let found = self.state.lock().container(id).cloned();
        let Some(mut container) = found.filter(|it| !it.is_running) else {
            return Ok(());
        };
        let path = PathBuf::from(self.state.lock().new_id());
        self.kernel.create_namespace(&path);
        container.namespace = Some(path.clone());
        let mut started = Ok(());
        for attachment in &mut container.attachments {
            if started.is_ok() {
                started = self
                    .join(attachment, (&container.name, &path), offset)
                    .await;
            }
        }
        (
            container.is_running,
            container.is_ready,
            container.is_refused,
        ) = (true, true, false);
        if let Err(error) = &started {
            self.disconnect(&mut container, true);
            container.is_refused =
                self.state.lock().with_policy.contains(id) && error != "no such network";
        }
        self.replace(container);
        started
    }

    async fn join(
        &self,
        attachment: &mut Attachment,
        (name, path): (&str, &Path),
        offset: Option<usize>,
    ) -> Result<(), String> {
        let network = self.state.lock().network_of(attachment).cloned();
        let network = network.ok_or("no such network")?;
        attachment.network = Some(network.id);
        let Some(pool) = network.settings.pool() else {
            return Ok(());
        };
        self.pass_releases().await;
        let (driver, ip) = (self.driver()?, offset.and_then(|it| pool.hosts().nth(it)));
        let endpoint = ask(driver.reserve(pool, ip)).await?;
        (attachment.address, attachment.mac) =
            (Some(endpoint.addresses[0].addr()), Some(endpoint.mac()));
        sleep(CALL_TIME).await;
        // Without it, the container at most gets another address next time.
        drop(ask(driver.set_holder(&endpoint, name)).await);
        if !self.kernel.hand_over(&endpoint.id, path) {
            return Err("the interface is missing".to_owned());
        }
        // The container starts without it, too.
        drop(ask(driver.enter(&endpoint, path.to_owned())).await);
        Ok(())
    }

    /// Stops a container. An engine that is killed releases nothing.
    pub(super) async fn stop(&self, id: &str, releases: bool) {
        let _busy = self.busy.lock().await;
        let found = self.state.lock().container(id).cloned();
        if let Some(mut container) = found {
            self.disconnect(&mut container, releases);
            self.replace(container);
        }
    }

    /// Disconnects a running container from its last network.
    pub(super) async fn leave_network(&self, id: &str) {
        let _busy = self.busy.lock().await;
        let found = self.state.lock().container(id).cloned();
        if let Some(mut container) = found
            && let (Some(path), Some(mut attachment)) =
                (&container.namespace, container.attachments.pop())
        {
            self.leave(&mut attachment, path, true);
            self.replace(container);
        }
    }

    fn disconnect(&self, container: &mut Container, releases: bool) {
        (container.is_running, container.is_ready) = (false, false);
        if let Some(path) = container.namespace.take() {
            for attachment in &mut container.attachments {
                self.leave(attachment, &path, releases);
            }
            self.kernel.end_namespace(&path);
        }
    }

    fn leave(&self, attachment: &mut Attachment, path: &Path, releases: bool) {
        let mut state = self.state.lock();
        let pool = state
            .network_of(attachment)
            .and_then(|it| it.settings.pool());
        let (address, mac): (_, Option<Mac>) = (attachment.address.take(), attachment.mac.take());
        if let (Some(pool), Some(address), Some(mac), true) = (pool, address, mac, releases) {
            self.kernel.move_link(mac, path, HOST.as_ref());
            state.releases.push_back((pool, address));
            let engine = self.clone();
            tokio::spawn(async move { engine.pass_releases().await });
        }
    }

    /// Writes a container back. Its name may have changed in the meantime.
    fn replace(&self, container: Container) {
        self.change(|state| {
            if let Some(known) = state.container(&container.id) {
                let name = std::mem::replace(known, container).name;
                known.name = name;
            }
        });
    }

    /// Returns true while a command runs, or the agent has not got an address back that one has released.
    pub(super) fn is_busy(&self) -> bool {
        self.busy.try_lock().is_err() || !self.state.lock().releases.is_empty()
    }

    /// Passes released addresses to the agent, as the shim does.
    pub(super) async fn pass_releases(&self) {
        let _releasing = self.releasing.lock().await;
        loop {
            let next = self.state.lock().releases.front().copied();
            let (Some((pool, address)), Ok(driver)) = (next, self.driver()) else {
                return;
            };
            if ask(driver.release(pool, address)).await.is_err() {
                return;
            }
            self.state.lock().releases.pop_front();
        }
    }

    /// Begins a call of the reconciler.
    async fn receive(&self) -> Result<(), EngineError> {
        sleep(CALL_TIME).await;
        let mut state = self.state.lock();
        let fails = state.is_down || state.failures > 0;
        state.failures = state.failures.saturating_sub(1);
        match fails {
            true => Err(EngineError::NoAnswer("a simulated failure".to_owned())),
            false => Ok(()),
        }
    }
}

#[async_trait]
impl Engine for MemoryEngine {
    fn name(&self) -> &str {
        "engine"
    }

    async fn observe(&self, refresh: bool) -> Result<Option<Snapshot>, EngineError> {
        if self.state.lock().is_down {
            return Ok(None);
        }
        let snapshot = {
            let mut state = self.state.lock();
            while let Some((_, containers)) = state
                .unreported
                .pop_front_if(|(at, _)| refresh || *at <= now())
            {
                state.reported = containers;
            }
            let mut snapshot = state.now.clone();
            snapshot.containers.clone_from(&state.reported);
            snapshot
        };
        self.receive().await?;
        Ok(Some(snapshot))
    }

    async fn changed(&self) {
        self.changed.notified().await;
    }

    async fn list_containers(&self) -> Option<Vec<Container>> {
        self.receive().await.ok()?;
        Some(self.state.lock().now.containers.clone())
    }

    async fn await_unlocked(&self, container: &str) -> bool {
        drop(self.lock_of(container).lock_owned().await);
        self.receive().await.is_ok()
    }

    async fn create_network(&self, definition: &NetworkDefinition) -> Result<String, EngineError> {
        self.receive().await?;
        let mut network = Network::default();
        (network.id, network.name) = (self.state.lock().new_id(), definition.name.to_string());
        (network.is_ours, network.copy_of) = (true, Some(definition.id()));
        network.settings = Settings::from(definition);
        self.add(network).map_err(EngineError::Refused)
    }

    async fn remove_network(&self, network: &str) -> Result<(), EngineError> {
        self.receive().await?;
        let (engine, network) = (self.clone(), network.to_owned());
        finish(async move { engine.remove(&network).await }).await
    }

    async fn start_container(&self, container: &str) -> Result<(), EngineError> {
        self.receive().await?;
        let (engine, container) = (self.clone(), container.to_owned());
        finish(async move { engine.start(&container, None).await }).await
    }

    async fn reconnect(&self, container: &str, network_name: &str) -> Result<(), EngineError> {
        self.receive().await?;
        self.change(|state| {
            let stopped = state.container(container).filter(|it| !it.is_running);
            let attachments = stopped.into_iter().flat_map(|it| &mut it.attachments);
            for attachment in attachments.filter(|it| it.network_name == network_name) {
                attachment.network = None;
            }
        });
        Ok(())
    }
}

/// Performs a call to its end, also if the agent crashes.
async fn finish(
    call: impl Future<Output = Result<(), String>> + Send + 'static,
) -> Result<(), EngineError> {
    let done = tokio::spawn(call).await.expect("calls do not panic");
    done.map_err(EngineError::Refused)
}

/// Waits for the answer of the driver.
async fn ask<T>(request: impl Future<Output = Result<T, impl ToString>>) -> Result<T, String> {
    let answer = timeout(DRIVER_MAX, request).await;
    answer
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}
