//! Keeps a container engine, such as Docker, in line with the cluster.
//!
//! An [`Engine`] reports its networks and containers in a [`Snapshot`]. A pure function compares the snapshot with the
//! networks of the cluster and the endpoints of this host, and plans steps to change either side. The [`Reconciler`]
//! performs the steps. The step for each network and each container succeeds or fails independently, and is retried
//! after a failure. A difference that persists is reported as a [`Fault`](crate::fault::Fault).
//!
//! | file | content |
//! |---|---|
//! | `snapshot` | what an engine reports |
//! | `plan` | decides the steps, without I/O |
//! | `notes` | finds settings and labels that lack their usual effect, without I/O |
//! | `apply` | performs a step |
//! | `claims` | refuses a second set of data for a Compose service |
//! | `reconciler` | the loop |
//! | `requests` | what an engine asks while it creates a network, or starts or stops a container |
//! | `asker` | finds the container that such a request is for |
//!
//! **To connect another engine**, implement [`Engine`], run [`Reconciler::run`] in a task, and pass the calls of the
//! engine to the other methods of the reconciler. Use [`Reconciler::reserve`] if the engine configures interfaces
//! itself, and [`Reconciler::plug`] otherwise.
//!
//! An engine reports a snapshot after each event and every 10 s. The crate's `schedule` decides when a step runs, and
//! each step has its own task. An adapter only translates, and decides what is particular to its engine.

mod apply;
mod asker;
mod claims;
mod crashes;
mod loops;
mod notes;
mod plan;
mod reconciler;
mod requests;
mod restrictions;
mod snapshot;
mod stopped;

use std::fmt;
use std::net::IpAddr;

use async_trait::async_trait;

#[doc(hidden)]
pub use self::claims::SECOND_DATA;
#[doc(hidden)]
pub use self::plan::{Move, MoveFacts, Rights, copy_conflict};
pub use self::reconciler::Reconciler;
pub use self::requests::{NetworkRequest, RequestError};
pub use self::snapshot::{
    Attachment, Container, Health, Network, Role, Settings, Snapshot, Swarm, Task,
};
#[doc(hidden)]
pub use self::{
    crashes::{ContainerSummary, Exit},
    snapshot::{Details, Placeholder, Restarts, SwarmService},
};
use crate::NetworkDefinition;
#[doc(hidden)]
pub use crate::model::claims::{Data, Mounts};

/// A container engine of this host. Networks and containers are given by their ids in the engine.
#[async_trait]
pub trait Engine: fmt::Debug + Send + Sync {
    /// Returns the engine's name, which is also the name of its command.
    fn name(&self) -> &str;

    /// Returns the engine's rights if a user other than root controls it.
    #[doc(hidden)]
    fn rights(&self) -> Option<Rights> {
        None
    }

    /// Returns the engine's networks and containers, or `None` if the engine does not run.
    ///
    /// The snapshot shows the effect of all earlier calls for networks. Other changes may be missing for some seconds, unless
    /// `refresh` is true.
    async fn observe(&self, refresh: bool) -> Result<Option<Snapshot>, EngineError>;

    /// Returns the runs of containers that have ended since the last call, oldest first.
    #[doc(hidden)]
    fn take_exits(&self) -> Vec<Exit> {
        Vec::new()
    }

    /// Waits until the next snapshot may differ from the last one. Must be safe to cancel.
    async fn changed(&self);

    /// Returns the containers as they are now, also while one of them is locked. They need only their ids, names, states
    /// and attachments. Without this list, no container gets its earlier address back.
    #[doc(hidden)]
    async fn list_containers(&self) -> Option<Vec<Container>> {
        None
    }

    /// Waits while the engine starts a container or connects it to a network. Returns false if that is unknown.
    #[doc(hidden)]
    async fn await_unlocked(&self, _container: &str) -> bool {
        false
    }

    /// Creates the copy of a network with its [local name](NetworkDefinition::local_name), and returns its id. Fails if a network
    /// has that name.
    async fn create_network(&self, network: &NetworkDefinition) -> Result<String, EngineError>;

    /// Removes a network. Fails if running containers use it.
    async fn remove_network(&self, network: &str) -> Result<(), EngineError>;

    /// Starts a container.
    async fn start_container(&self, container: &str) -> Result<(), EngineError>;

    /// Connects a container to the network that has replaced a removed network of the same name, and keeps the
    /// container's settings. The container is normally stopped. It is running only if the engine has reported that the
    /// container was disconnected for the removal.
    async fn reconnect(&self, container: &str, network_name: &str) -> Result<(), EngineError>;

    /// Returns the addresses that the engine has in use in a network, including those of containers that it is still
    /// starting. An engine whose snapshots show these addresses can return none.
    #[doc(hidden)]
    async fn used_addresses(&self, _network: &str) -> Result<Vec<IpAddr>, EngineError> {
        Ok(Vec::new())
    }

    /// Disconnects a running container from a network that [is movable](Network::is_movable).
    #[doc(hidden)]
    async fn disconnect(&self, _container: &str, _network: &str) -> Result<(), EngineError> {
        Err(EngineError::Refused("it moves no containers".to_owned()))
    }

    /// Creates a [`Placeholder`] whose name is the id of a removed network.
    #[doc(hidden)]
    async fn create_placeholder(&self, _id: &str) -> Result<(), EngineError> {
        let text = format!("{} has no placeholders", self.name());
        Err(EngineError::Refused(text))
    }

    /// Applies a change that swarm networks need. An engine without swarm gets only [`SwarmChange::CreateStandIn`].
    async fn change_swarm(&self, _change: &SwarmChange) -> Result<(), EngineError> {
        let text = format!("{} has no networks for swarm", self.name());
        Err(EngineError::Refused(text))
    }
}

/// A change of an engine for the networks that swarm uses.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum SwarmChange {
    /// Install and enable the plugin, unless that is already done.
    EnablePlugin,
    /// Remove the plugin, also if it is in use.
    RemovePlugin,
    /// Create the config network, which holds the network's settings on this node.
    CreateConfig(NetworkDefinition),
    /// Create the network of the swarm.
    CreateGlobal(NetworkDefinition),
    /// On a host outside the swarm, create a second copy of the network under its name in swarm.
    CreateStandIn(NetworkDefinition),
    /// Restart the process of the plugin, unless the plugin has begun to answer again.
    RestartPlugin,
}

/// Why a call of an engine failed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// The engine has refused the call. Nothing changed.
    #[error("{0}")]
    Refused(String),
    /// There is no usable answer. The call may still take effect.
    #[error("{0}")]
    NoAnswer(String),
}
