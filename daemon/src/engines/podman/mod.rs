//! Provides the networks of the cluster in this host's Podman.
//!
//! The plugin connects a container while Podman starts the container. Podman's request to the plugin lacks the labels
//! and the health of the container, and Podman calls no plugin when a network is removed. The
//! [reconciler](libnetwork::engine) gets these facts from Podman's API.
//!
//! | module | |
//! |---|---|
//! | `service` | finds Podman, and sends requests |
//! | `account` | sends them to the Podman of a user other than root |
//! | `changes`, `client`, `reading` | notice changes, and read them |
//! | `markers` | record the containers that the plugin has refused |
//! | `network`, `describe` | convert Podman's descriptions |
//!
//! Podman holds locks while a plugin runs, and Podman's API waits for these locks. To avoid a deadlock, no request of
//! the plugin waits for the API.
//!
//! Tests: `podman/containers.bats`, `oracle/podman.bats`.

pub(crate) mod account;
mod changes;
mod client;
mod describe;
pub mod markers;
pub mod network;
mod reading;
pub mod service;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use ipnet::IpNet;
use libnetwork::controller::{DetachError, Endpoint, PlugRequest};
use libnetwork::engine::{Engine as _, Reconciler, RequestError};
use libnetwork::fault::{Coded, codes};
use libnetwork::{Name, NetworkDefinition};
use networkdb::{Table, WriteError};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::account::Account;
use self::client::Client;
use self::service::Api;
use super::AgentParts;
use crate::api::engines::{Engine as Status, EngineState};

/// Longest wait for the version of Podman.
const VERSION_MAX: Duration = Duration::from_secs(5);

/// Longest wait until the Podman of a user has the networks of a new grant.
const COPIES_MAX: Duration = Duration::from_secs(20);
/// Pause between two checks for them.
const COPIES_PAUSE: Duration = Duration::from_millis(100);

/// The modes of `podman run --network`. Podman refuses a network with such a name.
const MODES: [&str; 9] = [
    "bridge",
    "container",
    "default",
    "host",
    "none",
    "ns",
    "pasta",
    "private",
    "slirp4netns",
];

/// The Podman of root, or of another user. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Podman {
    client: Arc<Client>,
    pub(crate) reconciler: Reconciler,
    /// Stored setting, which is false if Podman must not get the networks of the cluster.
    setting: Table<bool>,
    is_connected: Arc<watch::Sender<bool>>,
    /// Held while the reconciler runs.
    running: Arc<tokio::sync::Mutex<()>>,
    /// True if the plugin reaches this agent, and not another agent on the same machine.
    is_reached: bool,
}

impl Podman {
    /// Creates the engine. [`Podman::run`] connects it.
    pub(crate) fn new(agent: &AgentParts, is_reached: bool) -> Self {
        Self::with_api(agent, Api::Root, is_reached)
    }

    /// Creates the engine of a user with a grant.
    pub(crate) fn of_user(agent: &AgentParts, account: &Arc<Account>) -> Self {
        Self::with_api(agent, Api::User(account.clone()), true)
    }

    fn with_api(agent: &AgentParts, api: Api, is_reached: bool) -> Self {
        let client = Arc::new(Client::new(agent, api, is_reached));
        let setting = agent.controller.table("engines");
        let stored = setting.get(client.name()).ok().flatten();
        Self {
            reconciler: Reconciler::new(client.clone(), &agent.controller, &agent.definitions),
            is_connected: Arc::new(watch::Sender::new(stored.is_none_or(|it| it.value))),
            running: Arc::default(),
            client,
            setting,
            is_reached,
        }
    }

    /// Follows Podman until the node stops.
    pub(crate) async fn run(&self) {
        let mut is_connected = self.is_connected.subscribe();
        while is_connected.wait_for(|it| *it).await.is_ok() {
            let _running = self.running.lock().await;
            let _reporting = self.client.reporting();
            self.client.invalidate(None);
            tokio::select! {
                biased;
                // Stop on any change of `is_connected`, because the value may have turned false and already be true
                // again.
                _ = is_connected.changed() => {}
                _ = self.reconciler.run() => return,
                () = self.client.follow() => {}
            }
        }
    }

    /// Connects a container to the network that has the subnet `pool` in Podman.
    pub(crate) async fn plug(
        &self,
        pool: IpNet,
        request: PlugRequest,
    ) -> Result<Endpoint, RequestError> {
        let container = request.plug.container.clone();
        let plugged = self.reconciler.plug(pool, request).await;
        self.client.invalidate(Some(&container));
        plugged
    }

    /// Connects a container of a user, as far as the user's rights allow.
    pub(crate) async fn plug_granted(
        &self,
        request: PlugRequest,
    ) -> Result<Endpoint, RequestError> {
        let container = request.plug.container.clone();
        let plugged = self.reconciler.plug_granted(request).await;
        self.client.invalidate(Some(&container));
        plugged
    }

    /// Disconnects the containers of a user from the networks without a grant, and returns their names.
    pub(crate) async fn enforce_rights(&self) -> Result<Vec<Name>, RequestError> {
        let disconnected = self.reconciler.enforce_rights().await;
        // Root repeats a grant after the user has moved Podman's storage.
        self.client.forget_info();
        self.client.invalidate(None);
        disconnected
    }

    /// Waits for a limited time until the Podman of a user has the granted networks, if it runs.
    pub(crate) async fn await_copies(&self) {
        let Api::User(account) = &self.client.api else {
            return;
        };
        let has_copies = || {
            let present = self.reconciler.networks().into_iter().filter_map(|it| it.1);
            account.rights.lock().networks.is_subset(&present.collect())
        };
        let waiting = async {
            while account.is_listening() && !has_copies() {
                sleep(COPIES_PAUSE).await;
            }
        };
        // A copy that stays missing becomes a note.
        drop(timeout(COPIES_MAX, waiting).await);
    }

    /// Returns false if Podman has started a container, or does not have it. Podman does not answer during a start.
    pub(crate) async fn may_be_starting(&self, container: &str) -> bool {
        let path = format!("/containers/{container}/json");
        match self.client.api.get::<describe::Inspected>(&path).await {
            Ok(found) => found.is_some_and(|it| !it.has_process()),
            Err(_) => true,
        }
    }

    /// Removes an interface of a container, if it exists.
    pub(crate) async fn unplug(&self, container: &str, interface: &str) -> Result<(), DetachError> {
        let unplugged = self.reconciler.unplug(container, interface).await;
        self.client.invalidate(Some(container));
        unplugged
    }

    /// Prepares for a network that a user is creating. Finishes the removal of an earlier network of that name from the
    /// cluster.
    pub(crate) async fn announce(&self, name: &str) -> Result<()> {
        self.client.renew(name);
        self.reconciler
            .finish_removal(name)
            .await
            .map_err(|error| anyhow!(error))
    }

    /// Gives the networks of the cluster to Podman again.
    pub(crate) async fn connect(&self) -> Result<(), WriteError> {
        self.setting.put(self.client.name(), &true).await?;
        self.is_connected
            .send_if_modified(|it| !std::mem::replace(it, true));
        Ok(())
    }

    /// Stops reconciling, until [`Podman::connect`] is called.
    pub(crate) async fn pause(&self) {
        self.is_connected.send_replace(false);
        drop(self.running.lock().await);
    }

    /// Removes the networks of the cluster from Podman. After an error, reconciling stays paused.
    pub(crate) async fn remove(&self) -> Result<()> {
        self.pause().await;
        // A Podman that has never answered has no networks of ours.
        if self.is_reached && self.client.info().await.is_ok() {
            self.client.invalidate(None);
            self.reconciler
                .clear()
                .await
                .map_err(|error| anyhow!(error))?;
        }
        self.setting.put(self.client.name(), &false).await?;
        Ok(())
    }

    /// Waits until the reconciler has processed the latest changes in Podman and in the cluster. Returns at once while
    /// a user is creating the network `except` in Podman.
    pub(crate) async fn settle(&self, except: Option<&str>) {
        let is_used = self.running.try_lock().is_err()
            && service::has_plugin()
            && service::program().is_some();
        if is_used && !except.is_some_and(|name| self.client.is_renewed(name)) {
            self.client.invalidate(None);
            self.reconciler.settle().await;
        }
    }

    /// Returns the state of Podman, or `None` if this host has no Podman that supports plugins.
    pub(crate) async fn status(&self) -> Option<Status> {
        if !self.is_reached {
            return None;
        }
        let version = match timeout(VERSION_MAX, self.client.info()).await {
            Ok(Ok(info)) => info?.version.version,
            Ok(Err(_)) | Err(_) => "(does not answer)".to_owned(),
        };
        Some(self.status_with(version))
    }

    /// Returns the state of a user's Podman. It is not asked, because the user could delay the answer.
    pub(crate) fn last_status(&self) -> Status {
        let version = self.client.last_version();
        self.status_with(version.unwrap_or_else(|| service::NOT_RUNNING.to_owned()))
    }

    fn status_with(&self, version: String) -> Status {
        // A network for swarm exists under two names. Count it once.
        let networks = self
            .reconciler
            .networks()
            .into_iter()
            .filter_map(|(_, of)| of);
        Status {
            name: self.client.name().to_owned(),
            state: match *self.is_connected.borrow() && service::has_plugin() {
                true => EngineState::Connected,
                false => EngineState::Removed,
            },
            networks: networks.collect::<BTreeSet<_>>().len(),
            endpoints: self.reconciler.endpoints().len(),
            version,
        }
    }

    /// Returns the networks of the last reading, or `None` if there was none. Podman is not asked, because it does not
    /// answer while it calls the plugin.
    pub(crate) fn networks(&self) -> Option<Vec<libnetwork::engine::Network>> {
        let networks = Vec::from_iter(self.reconciler.networks().into_iter().map(|it| it.0));
        (!networks.is_empty()).then_some(networks)
    }

    /// Returns true if Podman has containers in our networks, but could not restart them because the plugin is missing.
    pub(crate) fn lacks_plugin(&self) -> bool {
        self.is_reached
            && !service::has_plugin()
            && service::program().is_some()
            && !self.reconciler.endpoints().is_empty()
    }
}

/// Returns why Podman cannot have a network, if it reserves the name.
pub(crate) fn reserved_name(network: &NetworkDefinition) -> Option<Coded> {
    let name = network.local_name();
    let reason = "podman reserves that name for a mode of --network";
    MODES
        .contains(&name.as_str())
        .then(|| codes::engine_network_reserved(name, "podman", reason, &network.name))
}
