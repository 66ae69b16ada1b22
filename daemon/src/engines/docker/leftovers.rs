//! Removes our networks from Docker on behalf of a command, which cannot rely on a running agent.
//!
//! Docker retries each call to a missing driver for 15 s, even during its own start. So our networks must be removed
//! before the driver is.

use std::fs;
use std::os::unix::net::{self, UnixStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use base::quote::one_line;
use bollard::errors::Error;
use bollard::models::NetworkDisconnectRequest;
use bollard::query_parameters::ListContainersOptionsBuilder;
use http_body_util::Full;
use hyper::Response;
use libnetwork::engine::Network;
use overlay_sync::kernel::lock;
use overlay_sync::program;
use serde_json::Value;
use tokio::net::UnixListener;

use super::client::{connect, create, failure};
use super::{SOCKET, describe, listen, placeholders, plugin, process, swarm};
use crate::engines::{has_status, plugged};
use crate::process::print_error;

/// Longest wait for an agent that is stopping.
const LOCK_WAIT: Duration = Duration::from_secs(2);

/// The networks of Docker that have our driver, except those of swarm.
#[derive(Debug)]
pub struct Leftovers {
    api: bollard::Docker,
    networks: Vec<Network>,
    /// The running containers in these networks, each with the index of its network in `networks`.
    users: Vec<(String, usize)>,
}

impl Leftovers {
    /// Reads the networks and their containers from Docker. Returns `None` if Docker does not run.
    pub async fn find() -> Result<Option<Self>> {
        if !process::runs_here() {
            return Ok(None);
        }
        let api = connect()?;
        let all = api
            .list_networks(None)
            .await
            .context("Docker does not list its networks")?;
        let networks = all
            .into_iter()
            .map(describe::network)
            .filter(|it| it.is_ours && !it.is_global);
        let networks = Vec::from_iter(networks);
        let mut users = Vec::new();
        for (at, network) in networks.iter().enumerate() {
            let found = api.inspect_network(&network.id, None).await;
            let containers = found.map_err(failure)?.containers.into_iter().flatten();
            users.extend(containers.map(|(id, it)| (it.name.unwrap_or(id), at)));
        }
        users.sort();
        Ok(Some(Self {
            api,
            networks,
            users,
        }))
    }

    pub fn are_used(&self) -> bool {
        !self.users.is_empty()
    }

    /// Disconnects the running containers, and prints each result. A network cannot be removed while a container is
    /// connected.
    pub async fn disconnect(&self) {
        for (at, network) in self.networks.iter().enumerate() {
            if let Err(error) = self.remember(at).await {
                let name = &network.name;
                let error = failure(error);
                print_error(&one_line(&format!(
                    "warning: the running containers of network {name} will not be connected again by themselves: {error}"
                )));
            }
        }
        for (container, at) in &self.users {
            let Network { id, name, .. } = &self.networks[*at];
            let request = NetworkDisconnectRequest {
                container: container.clone(),
                force: Some(true),
            };
            let disconnected = self.api.disconnect_network(id, request).await;
            print_error(&one_line(&match disconnected.map_err(failure) {
                Ok(()) => format!("container {container} is disconnected from network {name}"),
                Err(error) => format!("container {container} stays in network {name}: {error}"),
            }));
        }
    }

    /// Stores the settings that the running containers have in a network, so that a later agent connects them again.
    async fn remember(&self, at: usize) -> Result<(), Error> {
        let network = &self.networks[at];
        let mut users = Vec::new();
        for (container, _) in self.users.iter().filter(|it| it.1 == at) {
            let found = self.api.inspect_container(container, None).await?;
            let all = found.network_settings;
            let settings = all.and_then(|it| it.networks?.remove(&network.name));
            users.extend(found.id.zip(settings));
        }
        if users.is_empty() {
            return Ok(());
        }
        self.keep(&placeholders::for_containers(network, users))
            .await
    }

    /// Creates a placeholder with the id of a network that has stopped containers. The placeholder shows a later agent
    /// that the network was ours.
    async fn keep_id(&self, id: &str) -> Result<(), Error> {
        let options = ListContainersOptionsBuilder::new().all(true);
        let options = Some(options.filters(&[("network", vec![id])].into()).build());
        match self.api.list_containers(options).await?.is_empty() {
            true => Ok(()),
            false => self.keep(&placeholders::for_id(id)).await,
        }
    }

    async fn keep(&self, placeholder: &Value) -> Result<(), Error> {
        match create(&self.api, placeholder).await {
            // The placeholder exists already, because an interrupted command has created it.
            Err(error) if has_status(&error, 409) => Ok(()),
            created => created.map(drop),
        }
    }

    async fn remove(&self) -> Result<()> {
        self.disconnect().await;
        let mut errors = Vec::new();
        for Network { id, name, .. } in &self.networks {
            if let Err(error) = self.keep_id(id).await.map_err(failure) {
                print_error(&one_line(&format!(
                    "warning: the stopped containers of network {name} may not be connected again by themselves: {error}"
                )));
            }
            let error = self.api.remove_network(id).await.err();
            errors.extend(error.map(|it| format!("network {name}: {}", failure(it))));
        }
        if let Err(error) = swarm::install::remove(&self.api).await {
            errors.push(error.to_string());
        }
        ensure!(errors.is_empty(), one_line(&errors.join("; ")));
        Ok(())
    }
}

/// Disconnects the containers, and removes our networks and our plugin from Docker. Refuses while an agent runs.
pub async fn clear() -> Result<()> {
    let Some(found) = Leftovers::find().await? else {
        // Docker does not run. Its stored networks cannot be checked on disk, because its data directory is
        // configurable. So fail if Docker is installed at all.
        let is_installed =
            program::find("dockerd").is_some() || Path::new("/var/snap/docker").exists();
        ensure!(
            !is_installed,
            "Docker does not run, so it may still have networks of the cluster"
        );
        return Ok(());
    };
    if found.networks.is_empty() {
        return Ok(());
    }
    // A running agent would treat each removal as a removal from the whole cluster. Check the agent's socket as well as
    // its lock, because the lock only detects an agent that runs as root.
    let advice = "stop the agent first, or use `networkdb engine remove`";
    ensure!(UnixStream::connect(plugged::SOCKET).is_err(), advice);
    lock::lock_namespace(LOCK_WAIT).context(advice)?;
    if UnixStream::connect(SOCKET).is_ok() {
        return found.remove().await;
    }
    let socket = net::UnixListener::from(listen().context(SOCKET)?.descriptors.remove(0));
    socket.set_nonblocking(true)?;
    let answer = async |call: String, _| Response::new(Full::from(last_answer(&call)));
    let removed = tokio::select! {
        removed = found.remove() => removed,
        () = plugin::serve(UnixListener::from_std(socket)?, answer) => unreachable!("it serves for ever"),
    };
    removed.and(fs::remove_file(SOCKET).context(SOCKET))
}

/// Answers as a driver that only removes endpoints and networks.
fn last_answer(call: &str) -> String {
    match plugin::fixed_answer(call) {
        Some(answer) => answer.to_string(),
        None if call.starts_with("IpamDriver.Release") => "{}".to_owned(),
        None => plugin::refusal(&anyhow!("networkdb is being removed from this host")),
    }
}
