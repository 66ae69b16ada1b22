//! Provides the networks of the cluster in this host's Docker engine.
//!
//! The [reconciler](libnetwork::engine) makes the decisions. These modules translate between the reconciler and Docker.
//!
//! | module | |
//! |---|---|
//! | `plugin` | answers Docker in the shim, also while the agent does not run |
//! | `calls` | receives the calls that need the agent |
//! | `ipam`, `driver` | perform them |
//! | `subnets` | chooses the subnets of a new network |
//! | `client` | sends requests to Docker |
//! | `observer`, `removals`, `signals` | follow Docker's networks and containers |
//! | `describe`, `options` | convert Docker's descriptions and options |
//! | `images` | finds the labels that a container has from its image |
//! | `leftovers` | takes our networks out of Docker without the agent |
//! | `placeholders` | lets containers survive the removal of a network |
//! | `moves` | requests that the containers of a bridge move to our network |
//! | `probe` | checks that the socket of a driver answers |
//! | `process` | finds the daemon |
//! | `restarts` | finds out why a container does not run |
//! | `swarm` | the plugin through which services of swarm use the networks |
//!
//! Docker requests an address before it names the container, so an endpoint starts in the namespace of the host. When
//! Docker moves the interface into the container, the endpoint is updated to that namespace.
//!
//! A start does not wait for a plan:
//!
//! 1. Docker calls the plugin's socket. The shim holds that, and `plugin` passes each call to the agent, or waits for
//!    one that restarts.
//! 2. `calls` routes the call. `ipam` has the reconciler *reserve* the endpoint: the controller assigns an address, and
//!    creates the interface. If only one container can be the asker (`libnetwork/src/engine/asker.rs`), that gets its
//!    earlier address.
//! 3. In `driver`, `Join` returns the name of that interface, and Docker moves it into the container.
//! 4. At the same time, `enter` in `driver` waits until Docker has opened its name server in the container's namespace.
//!    It then gives the endpoint that namespace, and redirects the container's DNS queries to the shim. That usually
//!    happens before the first process of the container runs.
//! 5. `observer` gets Docker's event of the start, and reports a snapshot. The plan gives the endpoint the names of the
//!    container with that address. It also gives it the namespace, if step 4 has failed.
//!
//! `prepare_gateway` creates Docker's `docker_gwbridge` with a subnet and an MTU of its choice, if Docker's own would
//! not fit.
//!
//! Tests: `docker/containers.bats`, `docker/networks.bats`, `oracle/docker.bats`, `swarm/services.bats`.

mod calls;
mod client;
mod describe;
mod driver;
mod images;
mod ipam;
pub mod leftovers;
mod moves;
mod observer;
mod options;
mod placeholders;
mod plugin;
mod probe;
mod process;
mod removals;
mod restarts;
mod signals;
mod subnets;
pub mod swarm;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Result, anyhow};
use libnetwork::controller::{Endpoint, PublishedPort};
use libnetwork::engine::{Engine as _, Network, Reconciler, SwarmChange};
use libnetwork::fault::{Subject, codes};
use libnetwork::store::Definitions;
use networkdb::internal::Node;
use networkdb::{NetworkId, Table, WriteError};
use overlay_sync::kernel::firewall::Firewall;
use overlay_sync::kernel::firewall::ways::Translated;
use overlay_sync::pace::Pace;
use overlay_sync::shim::{Entry, Shim};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tracing::{debug, info};

use self::client::Client;
use self::ipam::Ipam;
pub(crate) use self::plugin::{PENDING, Plugin, SOCKET as SOCKET_KEY};
pub(crate) use self::probe::probe_driver;
use super::AgentParts;
use super::shared::REFUSED;
use crate::SHARED_SOCKET;
use crate::api::engines::{Engine as Status, EngineState};
use crate::state::private_file;

/// Length of the ids in the output of Docker.
pub(crate) const ID_MIN: usize = 12;

/// Name of our driver, and of its socket.
const DRIVER: &str = "networkdb";

/// Socket on which Docker finds the driver.
const SOCKET: &str = "/run/docker/plugins/networkdb.sock";

/// Text that marks the shim's socket entry if systemd has created the socket.
const OF_SYSTEMD: &str = "systemd";

/// Interval between two checks whether Docker runs.
const PERIOD: Duration = Duration::from_millis(500);

/// Interval between two checks for a newly started Docker. It must be well below the 15 s that Docker waits for a
/// plugin.
const SEARCH_PERIOD: Duration = Duration::from_secs(1);

/// Longest wait for the version or the networks of Docker.
const VERSION_MAX: Duration = Duration::from_secs(2);

/// Interval between two heartbeats to the shim.
const LIFE_PERIOD: Duration = Duration::from_secs(10);

/// The Docker engine of this host. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Docker {
    db: Node,
    client: Arc<Client>,
    pub(crate) reconciler: Reconciler,
    definitions: Definitions,
    ipam: Ipam,
    /// Endpoints that Docker has created but not joined yet, by Docker's endpoint id.
    created: Arc<Mutex<BTreeMap<String, Endpoint>>>,
    /// Held while Docker's gateway network is created.
    gateway: Arc<tokio::sync::Mutex<()>>,
    /// Stored setting, which is false if Docker must not get the networks of the cluster.
    setting: Table<bool>,
    is_connected: Arc<watch::Sender<bool>>,
    /// Held while the reconciler runs.
    running: Arc<tokio::sync::Mutex<()>>,
    shim: Shim,
    /// Unix socket of the diagnostic server.
    socket: Option<PathBuf>,
}

/// Returns the shim entry for the socket on which Docker finds the driver, if systemd has passed that socket to the
/// shim.
pub(crate) fn given_socket() -> Option<Entry> {
    let mut given = listenfd::ListenFd::from_env();
    let numbers = 0..given.len();
    let mut sockets = numbers.filter_map(|number| given.take_unix_listener(number).ok()?);
    Some(Entry {
        key: plugin::SOCKET.to_owned(),
        text: OF_SYSTEMD.to_owned(),
        descriptors: vec![sockets.next()?.into()],
    })
}

impl Docker {
    /// Returns true if an entry of the shim belongs to Docker.
    pub(crate) fn owns(entry: &Entry) -> bool {
        [plugin::SOCKET, plugin::AGENT].contains(&entry.key.as_str())
    }

    /// Creates the engine. [`Docker::run`] connects it.
    pub(crate) fn new(
        db: &Node,
        agent: &AgentParts,
        shim: Shim,
        socket: Option<PathBuf>,
        firewall: Firewall,
    ) -> Self {
        let setting = agent.controller.table("engines");
        let stored = setting.get(DRIVER).ok().flatten();
        let is_connected = stored.is_none_or(|stored| stored.value);
        let client = Arc::new(Client::new(agent, firewall));
        Self {
            db: db.clone(),
            reconciler: Reconciler::new(client.clone(), &agent.controller, &agent.definitions),
            definitions: agent.definitions.clone(),
            ipam: Ipam::default(),
            created: Arc::default(),
            is_connected: Arc::new(watch::Sender::new(is_connected)),
            running: Arc::default(),
            gateway: Arc::default(),
            client,
            setting,
            shim,
            socket,
        }
    }

    /// Connects the containers of Docker until the node stops. `held` are the entries of the shim that Docker [owns](Self::owns).
    pub(crate) async fn run(self, held: Vec<Entry>) {
        let socket = held.into_iter().find(|entry| entry.key == plugin::SOCKET);
        // Reuse the held socket only if it is still reachable. Another program may have removed its file.
        if let Some(socket) = socket.filter(|_| UnixStream::connect(SOCKET).is_ok()) {
            self.shim.put(socket);
        }
        let mut is_connected = self.is_connected.subscribe();
        while is_connected.wait_for(|it| *it).await.is_ok() {
            let opened = self.open().await;
            let _reporting = self.definitions.faults.while_running(DRIVER);
            let cause = opened
                .as_ref()
                .err()
                .map(|it| codes::docker_socket_unavailable(SOCKET, it));
            let fault = cause.map(|it| it.of(Subject::Program("docker".to_owned())));
            self.definitions.faults.set(DRIVER, "socket", fault);
            let Ok(calls) = opened else {
                sleep(PERIOD).await;
                continue;
            };
            info!("containers of Docker can use the networks of the cluster");
            let _running = self.running.lock().await;
            tokio::select! {
                biased;
                // Stop on any change of `is_connected`, because the value may have turned false and already be true
                // again.
                _ = is_connected.changed() => {}
                // The node has stopped. Leave the entry in the shim, which then waits for the next agent.
                _ = self.reconciler.run() => return calls.abort(),
                () = self.report_life() => {}
            }
            calls.abort();
            self.shim.remove(plugin::AGENT);
        }
    }

    /// Lets Docker reach this process through the shim, and returns the task that performs Docker's calls. If there is
    /// no socket yet, waits until Docker runs.
    async fn open(&self) -> io::Result<AbortHandle> {
        // Wait for the shim, because a shim that starts late can bring a socket from systemd.
        while !self.shim.is_connected() {
            sleep(PERIOD).await;
        }
        if self.shim.text(plugin::SOCKET).is_none() {
            while !process::runs_here() {
                let pace = Pace::every(SEARCH_PERIOD);
                sleep(self.definitions.membership.until_beat(pace)).await;
            }
            self.shim.put(listen()?);
        }
        let (agent, calls) = calls::serve(self.clone())?;
        self.shim.put(agent);
        Ok(calls)
    }

    /// Sends heartbeats to the shim. The shim uses a short timeout after the agent has missed a call, for example while
    /// the agent was suspended. A heartbeat tells the shim that the agent runs again.
    async fn report_life(&self) {
        loop {
            if let Err(error) = self.share_socket() {
                debug!(%error, "ssd in a container needs --net=host");
            }
            sleep(LIFE_PERIOD).await;
            self.shim.set_text(plugin::AGENT, String::new());
        }
    }

    /// Links the socket of the diagnostic server into the directory that `ssd` mounts into its container.
    fn share_socket(&self) -> io::Result<()> {
        let shared = Path::new(SHARED_SOCKET);
        let Some((socket, dir)) = self.socket.as_ref().zip(shared.parent()) else {
            return Ok(());
        };
        let inode = fs::metadata(socket)?.ino();
        if fs::metadata(shared).is_ok_and(|it| it.ino() == inode) || !process::runs_here() {
            return Ok(());
        }
        fs::create_dir_all(dir)?;
        // If the removal fails and the file remains, `hard_link` reports the error.
        drop(fs::remove_file(shared));
        fs::hard_link(socket, shared)
    }

    /// Gives the networks of the cluster to Docker again.
    pub(crate) async fn connect(&self) -> Result<(), WriteError> {
        self.setting.put(DRIVER, &true).await?;
        // Notify only on a real change, because a notification would interrupt the calls in progress.
        self.is_connected
            .send_if_modified(|it| !std::mem::replace(it, true));
        Ok(())
    }

    /// Stops reconciling, until [`Docker::connect`] is called.
    pub(crate) async fn pause(&self) {
        self.is_connected.send_replace(false);
        drop(self.running.lock().await);
    }

    /// Removes the networks of the cluster from Docker. After an error, reconciling stays paused.
    pub(crate) async fn remove(&self) -> Result<()> {
        self.pause().await;
        if let Ok(daemon) = self.client.daemon() {
            // If this fails, the last known state of the plugin is used.
            drop(daemon.swarm.read_plugin().await);
        }
        self.reconciler
            .clear()
            .await
            .map_err(|error| anyhow!(error))?;
        self.setting.put(DRIVER, &false).await?;
        fs::remove_file(SHARED_SOCKET).unwrap_or_default();
        let socket = self.shim.text(plugin::SOCKET);
        if socket.is_some_and(|text| text != OF_SYSTEMD) {
            self.shim.remove(plugin::SOCKET);
            fs::remove_file(SOCKET).unwrap_or_default();
        }
        Ok(())
    }

    /// Removes the swarm plugin, even if tasks use it. Swarm then schedules no such tasks on this host.
    pub(crate) async fn remove_plugin(&self) -> Result<()> {
        Ok(self
            .client
            .apply_to_swarm(&SwarmChange::RemovePlugin)
            .await?)
    }

    /// Returns the state of Docker, `None` if it does not run on this host.
    pub(crate) async fn status(&self) -> Option<Status> {
        if !process::runs_here() {
            return None;
        }
        // Use a timeout, because Docker does not answer while it starts its containers.
        let version = timeout(VERSION_MAX, self.client.version()).await;
        let version = version.ok().and_then(Result::ok);
        let is_connected = *self.is_connected.borrow();
        // A network for swarm exists in Docker under two names. Count it once.
        let ours = self
            .reconciler
            .networks()
            .into_iter()
            .filter(|(it, _)| it.is_ours);
        let ours = ours.map(|(it, of)| of.map_or(it.id, |id| id.to_string()));
        Some(Status {
            name: "docker".to_owned(),
            version: version.unwrap_or_else(|| "(starting)".to_owned()),
            state: match is_connected {
                true => EngineState::Connected,
                false => EngineState::Removed,
            },
            networks: ours.collect::<BTreeSet<_>>().len(),
            endpoints: self.reconciler.endpoints().len(),
        })
    }

    /// Returns the networks of Docker; `None` if Docker does not run or is not connected.
    pub(crate) async fn networks(&self) -> Option<Result<Vec<Network>>> {
        let client = self.is_connected.borrow().then_some(&self.client)?;
        let read = async { Ok(timeout(VERSION_MAX, client.observe(false)).await??) };
        Some(read.await.transpose()?.map(|it| it.networks))
    }

    /// Returns the published ports of Docker's containers, by network namespace.
    pub(crate) fn host_ports(&self) -> BTreeMap<PathBuf, Vec<PublishedPort>> {
        self.reconciler
            .select(|it| Some((it.namespace.clone()?, it.host_ports.clone())))
    }

    /// Returns the IPv4 subnets of the bridges that Docker should masquerade. IPv6 is left out, because IPv6
    /// masquerading depends on Docker's version.
    pub(crate) fn translated(&self) -> Vec<Translated> {
        let networks = self.reconciler.networks().into_iter();
        let translated = networks.filter_map(|(it, _)| {
            Some(Translated {
                has_proxy: it.masquerade?,
                subnet: it.settings.pool()?,
            })
        });
        translated.collect()
    }

    /// Returns false if the operator has turned off Docker's firewall rules.
    pub(crate) fn writes_rules(&self) -> bool {
        process::process().is_some_and(|it| process::writes_rules(&it))
    }

    /// Returns the cluster network for a Docker network id, which may be shortened as in `docker network ls`.
    pub(crate) fn network(&self, id: &str) -> Option<NetworkId> {
        let mut networks = self.reconciler.networks().into_iter();
        networks
            .find(|(it, _)| id.len() >= ID_MIN && it.id.starts_with(id))?
            .1
    }

    /// Returns true if a swarm network with another driver is called `name`.
    pub(crate) fn has_swarm_network(&self, name: &str) -> bool {
        let mut networks = self.reconciler.networks().into_iter();
        networks.any(|(it, _)| it.is_global && !it.is_ours && it.name == name)
    }

    /// Waits until the reconciler has processed the latest changes in Docker.
    pub(crate) async fn settle(&self) {
        if self.running.try_lock().is_err() {
            self.reconciler.settle().await;
        }
    }
}

/// Listens where Docker looks for the driver.
fn listen() -> io::Result<Entry> {
    let path = Path::new(SOCKET);
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let listener = private_file::listen(path)?;
    Ok(Entry {
        key: plugin::SOCKET.to_owned(),
        text: String::new(),
        descriptors: vec![listener.into()],
    })
}
