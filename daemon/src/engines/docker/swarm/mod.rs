//! Lets the services of swarm use the networks of the cluster.
//!
//! Swarm accepts only managed plugins as drivers. Our plugin is the `forwarder`, which passes Docker's calls on to the
//! shim, and `install` puts it into Docker. Addresses come from the same IPAM driver as in local networks; swarm does
//! not see that driver.

pub mod forwarder;
pub(super) mod install;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::tasks;
use bollard::errors::Error;
use bollard::models::{LocalNodeState, Node, NodeState, ServiceSpec};
use libnetwork::NetworkDefinition;
use libnetwork::engine::{EngineError, Role, Swarm, SwarmChange, SwarmService};
use libnetwork::model::services::{is_for_containers, is_own_label};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::client::{Client, failure};
use super::{Docker, describe};

/// Name of the plugin. It differs from the name of our local driver, because with equal names the local networks would
/// fail after a restart of Docker.
pub(super) const PLUGIN: &str = "networkdb-swarm:latest";

/// Longest wait until swarm can use a new network. The wait is long, because a node reports its plugins only every 20
/// s.
const CREATION_MAX: Duration = Duration::from_secs(45);

/// Interval between two checks while waiting for a new network.
const CREATION_PERIOD: Duration = Duration::from_millis(500);

/// Tracks the role of a Docker daemon in its swarm. The state is read in the background, because a manager without a
/// quorum answers late.
#[derive(Debug)]
pub(super) struct Follower {
    api: bollard::Docker,
    changed: Arc<Notify>,
    known: Mutex<Swarm>,
    /// True if the cluster has networks for swarm. While this is false, `docker info` is not requested, because that
    /// request makes Docker start processes.
    is_wanted: AtomicBool,
    is_queued: AtomicBool,
    reading: tokio::sync::Mutex<()>,
}

impl Follower {
    /// Creates a follower that notifies `changed` after each change.
    pub(super) fn new(api: bollard::Docker, changed: Arc<Notify>) -> Arc<Self> {
        let mut known = Swarm::default();
        known.role = Role::Unknown;
        Arc::new(Self {
            known: Mutex::new(known),
            is_wanted: AtomicBool::new(false),
            is_queued: AtomicBool::new(false),
            reading: tokio::sync::Mutex::default(),
            api,
            changed,
        })
    }

    /// Returns the result of the last reading.
    pub(super) fn known(&self) -> Swarm {
        self.known.lock().clone()
    }

    pub(super) fn set_wanted(self: &Arc<Self>, is_wanted: bool) {
        if !self.is_wanted.swap(is_wanted, Ordering::Relaxed) && is_wanted {
            self.refresh();
        }
    }

    /// Reads the swarm state again in a background task.
    pub(super) fn refresh(self: &Arc<Self>) {
        if self.is_queued.swap(true, Ordering::Relaxed) {
            return;
        }
        let this = Arc::clone(self);
        tasks::spawn("docker-swarm", async move {
            let _alone = this.reading.lock().await;
            this.is_queued.store(false, Ordering::Relaxed);
            let plugin = this.read_plugin().await;
            let role = match this.is_wanted.load(Ordering::Relaxed) || matches!(plugin, Ok(Some(_)))
            {
                true => this.read_role().await,
                false => Ok((Role::Unknown, Vec::new())),
            };
            let specs = match role {
                Ok((Role::Manager, _)) => this.api.list_services(None).await,
                Ok(_) | Err(_) => Ok(Vec::new()),
            };
            let role = role.and_then(|role| specs.map(|specs| (role, specs)));
            this.update(|known| match plugin.and(role) {
                Ok((role, all)) => {
                    (known.role, known.without_plugin) = role;
                    known.error = None;
                    let specs = all.iter().filter_map(|it| it.spec.as_ref());
                    known.misplaced_labels = specs.clone().filter_map(misplaced_label).collect();
                    known.services = specs.filter_map(service).collect();
                    known.misplaced_labels.sort();
                    known.services.sort();
                }
                Err(error) => known.error = Some(failure(error).to_string()),
            });
        });
    }

    /// Reads the state of the plugin, and returns it.
    pub(super) async fn read_plugin(&self) -> Result<Option<bool>, Error> {
        let found = install::inspect(&self.api).await?;
        let plugin = found.as_ref().map(|it| it.enabled);
        let is_silent = install::silent_socket(found).await.is_some();
        self.update(|known| (known.plugin, known.is_plugin_silent) = (plugin, is_silent));
        Ok(plugin)
    }

    async fn read_role(&self) -> Result<(Role, Vec<(String, Role)>), Error> {
        let swarm = self.api.info().await?.swarm.unwrap_or_default();
        if let None | Some(LocalNodeState::EMPTY | LocalNodeState::INACTIVE) =
            swarm.local_node_state
        {
            return Ok((Role::Outside, Vec::new()));
        }
        if swarm.control_available != Some(true) || swarm.error.is_some_and(|it| !it.is_empty()) {
            return Ok((Role::Worker, Vec::new()));
        }
        let nodes = self.api.list_nodes(None).await?.into_iter();
        let mut lacking: Vec<_> = nodes.filter_map(lacks_plugin).collect();
        lacking.sort_by(|one, other| one.0.cmp(&other.0));
        Ok((Role::Manager, lacking))
    }

    fn update(&self, change: impl FnOnce(&mut Swarm)) {
        let mut known = self.known.lock();
        let before = known.clone();
        change(&mut known);
        if *known != before {
            self.changed.notify_one();
        }
    }
}

/// Describes a service.
fn service(spec: &ServiceSpec) -> Option<SwarmService> {
    let mut service = SwarmService::default();
    let task = spec.task_template.as_ref()?;
    service.name = spec.name.clone()?;
    let labels = task.container_spec.as_ref()?.labels.iter().flatten();
    service.labels = labels
        .filter(|(key, _)| is_own_label(key))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    let networks = task.networks.iter().chain(&spec.networks).flatten();
    service.networks = networks.filter_map(|it| it.target.clone()).collect();
    service.outer_labels = spec.labels.clone().into_iter().flatten().collect();
    Some(service)
}

/// Returns the name of a service, and a label that is set on the service although it belongs on the service's
/// containers. `deploy.labels` in a stack file causes this mistake.
fn misplaced_label(spec: &ServiceSpec) -> Option<(String, String)> {
    let inner = service(spec).unwrap_or_default().labels;
    let outer = spec.labels.as_ref()?.keys();
    let label = outer
        .filter(|it| is_for_containers(it) && !inner.contains_key(*it))
        .min()?;
    Some((spec.name.clone()?, label.clone()))
}

/// Returns the name and the role of a node that runs and has not reported the plugin.
fn lacks_plugin(node: Node) -> Option<(String, Role)> {
    let description = node.description?;
    let plugins = description.engine?.plugins.unwrap_or_default();
    let has_plugin = plugins.iter().any(|it| it.name.as_deref() == Some(PLUGIN));
    let role = node.manager_status.map_or(Role::Worker, |_| Role::Manager);
    (node.status?.state == Some(NodeState::READY) && !has_plugin)
        .then_some((description.hostname?, role))
}

impl Client {
    pub(super) async fn apply_to_swarm(&self, change: &SwarmChange) -> Result<(), EngineError> {
        let daemon = self.daemon()?;
        let reread = async |done| {
            daemon.swarm.read_plugin().await.map_err(failure)?;
            done
        };
        let request = match change {
            SwarmChange::EnablePlugin => return reread(install::enable(&daemon.api).await).await,
            SwarmChange::RestartPlugin => return reread(install::restart(&daemon.api).await).await,
            SwarmChange::RemovePlugin => return reread(install::remove(&daemon.api).await).await,
            SwarmChange::CreateConfig(network) => describe::config(network),
            SwarmChange::CreateGlobal(network) => describe::global(network),
            SwarmChange::CreateStandIn(network) => describe::stand_in(network),
            _ => return Err(EngineError::Refused(format!("unknown change {change:?}"))),
        };
        self.create(&request).await?;
        info!(
            network = request["Name"].as_str(),
            "network for swarm created in Docker"
        );
        Ok(())
    }
}

impl Docker {
    /// Waits until services can use a new network, as far as this host knows. Returns what is still missing.
    pub(crate) async fn await_swarm(&self, network: &NetworkDefinition) -> Option<String> {
        let mut missing = None;
        let waited = timeout(CREATION_MAX, async {
            while *self.is_connected.borrow() {
                let follower = Arc::clone(&self.client.daemon().ok()?.swarm);
                missing = self.missing_in_swarm(network, &follower.known());
                missing.as_ref()?;
                follower.refresh();
                sleep(CREATION_PERIOD).await;
            }
            Some(())
        });
        waited.await.err().and(missing)
    }

    fn missing_in_swarm(&self, network: &NetworkDefinition, swarm: &Swarm) -> Option<String> {
        let known = self.definitions.network_store.known();
        let wanted = known.find(network.id().as_str())?.swarm.as_ref()?;
        let networks = self.reconciler.networks();
        let has = |name: &str| networks.iter().any(|(it, _)| it.name == name);
        let is_there = match swarm.role {
            Role::Outside => has(wanted.name.as_str()),
            Role::Manager => has(wanted.name.as_str()) && !wanted.ids.is_empty(),
            Role::Worker => swarm.plugin == Some(true) && !wanted.ids.is_empty(),
            Role::Unknown | _ => false,
        };
        if !is_there || !has(&network.local_name()) {
            return Some(
                "Docker does not have it yet; `networkdb status --all` shows the cause".to_owned(),
            );
        }
        let nodes: Vec<&str> = swarm
            .without_plugin
            .iter()
            .map(|it| it.0.as_str())
            .collect();
        (!nodes.is_empty()).then(|| {
            let nodes = nodes.join(", ");
            format!(
                "its tasks cannot run on these nodes, which have no agent of this cluster: {nodes}"
            )
        })
    }
}
