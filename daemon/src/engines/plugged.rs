//! Performs the requests of the plugins for Podman and CNI.
//!
//! An engine does not repeat the removal of an interface. So if the agent does not answer, the plugin leaves a
//! [`Note`], which the agent handles later.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use diagnostic::api::Problem;
use ipnet::IpNet;
use libnetwork::controller::{DetachError, Endpoint, PlugRequest};
use libnetwork::engine::RequestError;
use overlay_sync::pace::Pace;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::time::sleep;
use tracing::{debug, info};

use super::podman::Podman;
pub use super::shared::NO_AGENT;
use super::users::Users;
use super::{AgentParts, cni};
use crate::api::engines::{Engine as Status, EngineState};
use crate::api::plugins::PluginEngine;

/// Socket of the agent.
pub const SOCKET: &str = "/run/networkdb/networkdb.sock";

/// Directory of the notes.
const NOTES: &str = "/run/networkdb/unplugged";

/// Interval between two checks for notes.
const PERIOD: Duration = Duration::from_secs(1);

/// The engines with a plugin. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Plugged {
    pub(crate) podman: Podman,
    pub(crate) users: Users,
    pub(crate) agent: AgentParts,
    /// True if the plugins reach this agent, and not another agent on the same machine.
    is_reached: bool,
    /// Held while notes are read.
    reading: Arc<tokio::sync::Mutex<()>>,
}

/// A file in which a plugin records an interface that it removed, or could not create, while the agent did not answer.
#[derive(Debug, Deserialize, Serialize)]
pub struct Note {
    pub engine: PluginEngine,
    pub container: String,
    pub interface: String,
    /// True if the container could not start.
    #[serde(default)]
    pub is_refused: bool,
}

impl Note {
    /// Writes the note for the agent. Does nothing if no agent has run since the machine started.
    pub fn leave(&self) -> io::Result<()> {
        match fs::create_dir(NOTES) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let json = serde_json::to_vec(self)?;
        let name = hex::encode(Sha256::digest(&json));
        let new = Path::new(NOTES).join(name);
        fs::write(&new, json)?;
        fs::rename(&new, new.with_extension("json"))
    }
}

impl Plugged {
    /// Creates the engines for an agent that listens on the Unix socket `socket`.
    pub(crate) fn new(agent: &AgentParts, socket: Option<&Path>) -> Self {
        let is_reached = socket == Some(SOCKET.as_ref());
        Self {
            podman: Podman::new(agent, is_reached),
            users: Users::new(agent),
            agent: agent.clone(),
            reading: Arc::default(),
            is_reached,
        }
    }

    /// Follows Podman and the notes until the node stops.
    pub(crate) async fn run(self) {
        let membership = &self.agent.definitions.membership;
        let notes = async {
            loop {
                self.read_notes().await;
                sleep(membership.until_beat(Pace::every(PERIOD))).await;
            }
        };
        if self.is_reached {
            self.users.start().await;
            tokio::select! {
                biased;
                () = notes => {}
                () = self.podman.run() => {}
            }
        }
    }

    /// Returns the users, unless their plugins would reach another agent on the same machine.
    pub(crate) fn reached_users(self) -> Result<Users, Problem> {
        let other = || Problem::no_data_path(format!("only the agent at {SOCKET} serves Podman"));
        self.is_reached.then_some(self.users).ok_or_else(other)
    }

    async fn read_notes(&self) {
        let _reading = self.reading.lock().await;
        let files = fs::read_dir(NOTES).into_iter().flatten().flatten();
        let files = files
            .map(|it| it.path())
            .filter(|it| it.extension().is_some_and(|it| it == "json"));
        for file in files.filter(|_| self.is_reached).collect::<Vec<PathBuf>>() {
            let note = fs::read(&file)
                .ok()
                .and_then(|json| serde_json::from_slice::<Note>(&json).ok());
            if let Some(note) = note {
                let engine = note.engine;
                let container = note.container;
                if let Err(error) = self.unplug(engine, &container, &note.interface).await {
                    debug!(container, %error, "cannot remove an endpoint; trying again");
                    continue;
                }
                if !note.is_refused {
                    info!(
                        engine = engine.name(),
                        container, "container has left while the agent was down"
                    );
                }
            }
            // If the removal fails, the next check handles the note again.
            drop(fs::remove_file(file));
        }
    }

    /// Connects a container to a network of the cluster, which has the subnet `pool` in the engine.
    pub(crate) async fn plug(
        &self,
        network: &str,
        pool: Option<IpNet>,
        request: PlugRequest,
    ) -> Result<Endpoint, RequestError> {
        // Handle pending notes first, because they can be about an earlier interface of this container.
        self.read_notes().await;
        match pool.filter(|_| request.plug.engine == PluginEngine::Podman.name()) {
            Some(pool) => self.podman.plug(pool, request).await,
            None => Ok(self.agent.controller.plug(network, request).await?),
        }
    }

    /// Removes an interface of a container, if it exists.
    pub(crate) async fn unplug(
        &self,
        engine: PluginEngine,
        container: &str,
        interface: &str,
    ) -> Result<(), DetachError> {
        let controller = &self.agent.controller;
        match engine {
            PluginEngine::Podman => self.podman.unplug(container, interface).await,
            PluginEngine::Cni => controller.unplug(engine.name(), container, interface).await,
        }
    }

    /// Returns the endpoints of an engine.
    pub(crate) fn endpoints(&self, engine: PluginEngine) -> Vec<Endpoint> {
        let mut endpoints = self.agent.controller.endpoints();
        endpoints.retain(|it| it.engine() == Some(engine.name()));
        endpoints
    }

    /// Returns the state of CNI; `None` if this host has neither a CNI configuration of ours nor a CNI container.
    pub(crate) fn status_of_cni(&self) -> Option<Status> {
        let networks = cni::written().map_or(0, |files| files.len());
        let endpoints = self.endpoints(PluginEngine::Cni).len();
        (self.is_reached && networks + endpoints > 0).then(|| Status {
            name: PluginEngine::Cni.name().to_owned(),
            version: cni::NEWEST.to_owned(),
            state: EngineState::Connected,
            networks,
            endpoints,
        })
    }
}
