//! Docker as an engine of the reconciler: requests to its API.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use bollard::errors::Error;
use bollard::models::{
    ContainerSummary, EndpointSettings, NetworkConnectRequest, NetworkCreateRequest,
    NetworkDisconnectRequest,
};
use bollard::query_parameters::ListContainersOptionsBuilder;
use bollard::{API_DEFAULT_VERSION, body_full};
use bytes::Bytes;
use ipnet::IpNet;
use libnetwork::NetworkDefinition;
use libnetwork::engine::{Container, Engine, EngineError, Snapshot, SwarmChange};
use networkdb::Table;
use overlay_sync::kernel::firewall::Firewall;
use overlay_sync::pace::until_beat;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::images::Images;
use super::observer::Observer;
use super::process::{SOCKET, process};
use super::{SEARCH_PERIOD, describe, placeholders};
use crate::engines::{AgentParts, has_status};
use crate::process::unix_time;

/// Longest wait for an answer, in seconds.
const ANSWER_SECONDS: u64 = 30;

/// The API of this host's Docker.
#[derive(Debug)]
pub(super) struct Client {
    observer: Mutex<Option<Arc<Observer>>>,
    changed: Arc<Notify>,
    /// The subnets of the networks for which the user gave only a subnet size, by network id. They are stored because
    /// Docker before version 29 shows such a subnet as `0.0.0.0/24`.
    subnets: Table<Vec<IpNet>>,
    agent: AgentParts,
    firewall: Firewall,
    images: Table<BTreeMap<String, String>>,
}

impl Client {
    pub(super) fn new(agent: &AgentParts, firewall: Firewall) -> Self {
        Self {
            firewall,
            observer: Mutex::default(),
            changed: Arc::default(),
            agent: agent.clone(),
            subnets: agent.controller.table("docker-subnets"),
            images: agent.controller.table("docker-images"),
        }
    }

    /// Stores the subnets of a new network, because Docker may not show them. Also deletes the stored subnets of
    /// removed networks.
    pub(super) async fn keep_subnets(&self, id: &str, subnets: &[IpNet]) -> anyhow::Result<()> {
        let snapshot = self.daemon()?.snapshot(true).await?;
        let stored: Vec<_> = self.subnets.iter().map(|entry| entry.key).collect();
        for id in stored {
            if snapshot.networks.iter().all(|it| it.id != id.as_str()) {
                self.subnets.delete(id.as_str()).await?;
            }
        }
        self.subnets.put(id, &subnets.to_vec()).await?;
        Ok(())
    }

    /// Returns the observer of the running daemon, or `None` if Docker does not run. Looks for the process, because a
    /// request to the socket would make systemd start Docker.
    fn running(&self) -> Result<Option<Arc<Observer>>, EngineError> {
        let mut observer = self.observer.lock();
        let Some(process) = process() else {
            *observer = None;
            return Ok(None);
        };
        if observer
            .as_ref()
            .is_none_or(|it| it.process != process || it.has_ended())
        {
            // No API version is negotiated. The bollard crate puts no version in its request paths, so each Docker
            // daemon answers in the daemon's own version.
            let api = connect().map_err(failure)?;
            let changed = Arc::clone(&self.changed);
            let images = Images {
                api: api.clone(),
                setting: self.agent.image_labels,
                known: self.images.clone(),
            };
            *observer = Some(Observer::start(api, process, changed, images));
        }
        Ok(observer.clone())
    }

    /// Returns the observer of the running daemon. Fails if Docker does not run.
    pub(super) fn daemon(&self) -> Result<Arc<Observer>, EngineError> {
        self.running()?
            .ok_or_else(|| EngineError::Refused("Docker does not run".to_owned()))
    }

    /// Creates a network, and returns its id.
    pub(super) async fn create(&self, request: &Value) -> Result<String, EngineError> {
        let daemon = self.daemon()?;
        let created = create(&daemon.api, request).await;
        daemon.networks_changed();
        created.map_err(failure)
    }

    pub(super) async fn version(&self) -> Result<String, EngineError> {
        let version = self.daemon()?.api.version().await.map_err(failure)?;
        Ok(version.version.unwrap_or_default())
    }
}

#[async_trait]
impl Engine for Client {
    fn name(&self) -> &str {
        "docker"
    }

    async fn observe(&self, refresh: bool) -> Result<Option<Snapshot>, EngineError> {
        // An observer that is up to date can return a snapshot without a request to Docker.
        let current = self.observer.lock().clone();
        let current = current.filter(|it| !refresh && it.is_current());
        let Some(daemon) = current.map_or_else(|| self.running(), |it| Ok(Some(it)))? else {
            return Ok(None);
        };
        let known = self.agent.definitions.network_store.known();
        daemon
            .swarm
            .set_wanted(known.iter().any(|it| it.swarm.is_some()));
        let mut snapshot = daemon.snapshot(refresh).await.map_err(failure)?;
        if let Some(assigned) = daemon.gateway_addresses().await.map_err(failure)? {
            self.firewall.set_docker_addresses(assigned);
        }
        for network in &mut snapshot.networks {
            if let Ok(Some(stored)) = self.subnets.get(&network.id) {
                network.settings.subnets = stored.value;
            }
        }
        Ok(Some(snapshot))
    }

    fn take_exits(&self) -> Vec<libnetwork::engine::Exit> {
        let observer = self.observer.lock().clone();
        observer.map(|it| it.take_exits()).unwrap_or_default()
    }

    async fn changed(&self) {
        // The notification also covers the exit of the daemon, because an exit closes the event stream.
        if self.observer.lock().is_some() {
            return self.changed.notified().await;
        }
        while process().is_none() {
            sleep(until_beat(unix_time(), SEARCH_PERIOD)).await;
        }
    }

    async fn list_containers(&self) -> Option<Vec<Container>> {
        let listed = all_containers(&self.daemon().ok()?.api).await;
        Some(listed.ok()?.into_iter().map(describe::listed).collect())
    }

    async fn await_unlocked(&self, container: &str) -> bool {
        let Some(daemon) = self.observer.lock().clone() else {
            return false;
        };
        // An inspection takes the lock of the container (`ContainerInspect` in moby's `daemon/inspect.go`).
        let found = daemon.api.inspect_container(container, None).await;
        found.err().is_none_or(|it| has_status(&it, 404))
    }

    async fn create_network(&self, network: &NetworkDefinition) -> Result<String, EngineError> {
        self.create(&describe::copy(network)).await
    }

    async fn remove_network(&self, network: &str) -> Result<(), EngineError> {
        let daemon = self.daemon()?;
        let removed = daemon.api.remove_network(network).await;
        daemon.networks_changed();
        removed.map_err(failure)
    }

    async fn start_container(&self, container: &str) -> Result<(), EngineError> {
        let daemon = self.daemon()?;
        let started = daemon.api.start_container(container, None).await;
        daemon.container_changed(container);
        started.map_err(failure)
    }

    async fn reconnect(&self, container: &str, network_name: &str) -> Result<(), EngineError> {
        let daemon = self.daemon()?;
        let found = daemon
            .api
            .inspect_container(container, None)
            .await
            .map_err(failure)?;
        let is_running = found.state.is_some_and(|it| it.running == Some(true));
        let earlier = found
            .network_settings
            .and_then(|it| it.networks?.remove(network_name));
        let earlier = match earlier {
            Some(earlier) if !is_running => Some(earlier),
            Some(earlier) if earlier.ip_address.as_ref().is_some_and(|it| !it.is_empty()) => None,
            Some(_) | None => {
                let networks = daemon.snapshot(false).await.map_err(failure)?.networks;
                placeholders::settings(&networks, container, network_name)
            }
        };
        let mut connected = Ok(());
        if let Some(earlier) = earlier {
            // Connect by name. For a stopped container, Docker then replaces the stored settings of the network with
            // that name.
            let request = NetworkConnectRequest {
                container: container.to_owned(),
                endpoint_config: Some(EndpointSettings {
                    network_id: None,
                    ..earlier
                }),
            };
            connected = daemon.api.connect_network(network_name, request).await;
        }
        daemon.container_changed(container);
        connected.map_err(failure)
    }

    async fn used_addresses(&self, network: &str) -> Result<Vec<IpAddr>, EngineError> {
        // Docker answers this while it starts a container, unlike an inspection of that container.
        let found = self.daemon()?.api.inspect_network(network, None).await;
        let endpoints = found.map_err(failure)?.containers.into_iter().flatten();
        let addresses = endpoints.filter_map(|(_, it)| describe::address(&it.ipv4_address?));
        Ok(addresses.collect())
    }

    async fn disconnect(&self, container: &str, network: &str) -> Result<(), EngineError> {
        let daemon = self.daemon()?;
        let mut request = NetworkDisconnectRequest::default();
        container.clone_into(&mut request.container);
        let disconnected = daemon.api.disconnect_network(network, request).await;
        daemon.container_changed(container);
        disconnected.map_err(failure)
    }

    async fn create_placeholder(&self, id: &str) -> Result<(), EngineError> {
        self.create(&placeholders::for_id(id)).await.map(drop)
    }

    async fn change_swarm(&self, change: &SwarmChange) -> Result<(), EngineError> {
        self.apply_to_swarm(change).await
    }
}

/// Creates a network, and returns its id. Sends `request` as the raw body, because bollard's request type lacks
/// `CheckDuplicate`.
pub(super) async fn create(api: &bollard::Docker, request: &Value) -> Result<String, Error> {
    let api = api.clone();
    let body = Bytes::from(request.to_string());
    let api = api.with_request_modifier(move |request| request.map(|_| body_full(body.clone())));
    let created = api.create_network(NetworkCreateRequest::default()).await?;
    Ok(created.id)
}

/// Lists the containers, the stopped ones included.
pub(super) async fn all_containers(api: &bollard::Docker) -> Result<Vec<ContainerSummary>, Error> {
    let options = ListContainersOptionsBuilder::new().all(true).build();
    api.list_containers(Some(options)).await
}

pub(super) fn failure(error: Error) -> EngineError {
    if let Error::DockerResponseServerError { message, .. } = error {
        return EngineError::Refused(message);
    }
    EngineError::NoAnswer(format!("{:#}", anyhow::Error::from(error)))
}

/// Returns a client of the socket of this host's Docker.
pub(super) fn connect() -> Result<bollard::Docker, Error> {
    bollard::Docker::connect_with_unix(SOCKET, ANSWER_SECONDS, API_DEFAULT_VERSION)
}
