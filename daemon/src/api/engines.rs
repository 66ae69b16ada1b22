//! Resources of `/v1/engines`, and the requests for them.

use diagnostic::{Call, Method};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The container engines of this host.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Engines {
    /// The container engines that are running on this host.
    pub engines: Vec<Engine>,
}

/// A container engine.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct Engine {
    /// The name of the engine: `docker`, `podman`, `podman:USER` for a rootless one, or `cni` for all CNI runtimes.
    pub name: String,
    /// The version of the engine.
    pub version: String,
    /// State of the engine's connection to the cluster.
    pub state: EngineState,
    /// Number of cluster networks that the engine has.
    pub networks: usize,
    /// Number of connections from the engine's containers to cluster networks.
    pub endpoints: usize,
}

/// State of the connection between an engine and the cluster.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum EngineState {
    /// The engine has the networks of the cluster.
    Connected,
    /// `networkdb engine remove` has removed the networks of the cluster from the engine.
    Removed,
}

impl Engines {
    /// Requests the engines of this host.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["engines"])
    }

    /// Requests that all engines get the networks of the cluster.
    #[must_use]
    pub fn connect() -> Call<()> {
        Call::new(Method::PUT, &["engines"])
    }

    /// Requests to remove the networks of the cluster from all engines.
    #[must_use]
    pub fn remove() -> Call<()> {
        Call::new(Method::DELETE, &["engines"])
    }

    /// Requests a warning for each network that cannot be created in an engine.
    #[must_use]
    pub fn warnings() -> Call<Vec<String>> {
        Call::get(&["engine-warnings"])
    }

    /// Requests to move the containers of a Docker bridge network to the cluster network of the same name. The response
    /// lists the names of the containers.
    #[must_use]
    pub fn move_to(network: &str, is_dry_run: bool) -> Call<Vec<String>> {
        let path = ["engines", "docker", "networks", network, "move"];
        Call::new(Method::POST, &path).with_query("dry_run", is_dry_run)
    }

    /// Requests what would change with [`Engines::move_to`], and what to do about it.
    #[must_use]
    pub fn move_warnings(network: &str) -> Call<Vec<String>> {
        Call::get(&["engines", "docker", "networks", network, "move-warnings"])
    }

    /// Requests to remove the networks from one engine.
    #[must_use]
    pub fn remove_one(engine: &str) -> Call<()> {
        Call::new(Method::DELETE, &["engines", engine])
    }
}
