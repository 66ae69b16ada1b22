//! The API for programs that embed the database: typed tables on top of [`Node`].
//!
//! [`Db`] is a running node, [`Network`] a group of nodes that share tables, and [`Table`] reads and writes entries.
//! [`Watch`] reports changes, and [`Mirror`] is a decoded copy of a table that is kept up to date. Reads use the node's
//! copy of the tables directly. Writes go through the handle of the node.

use std::fmt;

use crate::engine::NetworkError;
use crate::id::{NetworkId, NodeId, TableName};
use crate::node::{Leaving, Node, StopReason};

mod builder;
mod codec;
mod keys;
mod members;
mod metrics;
mod mirror;
mod network;
mod snapshot;
mod table;
mod watch;
mod written;

pub use builder::{Builder, Preset};
pub use codec::{BoxError, Codec, Raw};
pub use keys::SetKeysError;
pub use members::{Member, MemberChange, MemberState, MemberWatch};
pub use metrics::Metrics;
pub use mirror::Mirror;
pub use network::Network;
pub use snapshot::Snapshot;
pub use table::{Entry, ReadError, Table};
pub use watch::{Change, Watch};
pub use written::Written;

/// A running node of a cluster. Cheap to clone.
///
/// The node stops when [`Db::close`] is called, or when all its [`Db`], [`Network`] and [`Table`] handles are dropped.
///
/// ```
/// # use networkdb::{BoxError, Db};
/// # #[tokio::main]
/// # async fn main() -> Result<(), BoxError> {
/// let first = Db::builder().start().await?;
/// let second = Db::builder().seeds([first.addr()]).start().await?;
///
/// let messages = first.network("app").await?.table::<String>("motd")?;
/// messages.put("today", &"hello".to_owned()).await?;
///
/// let messages = second.network("app").await?.table::<String>("motd")?;
/// assert_eq!(messages.get("today")?.map(|entry| entry.value).as_deref(), Some("hello"));
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Db {
    node: Node,
}

impl Db {
    /// Returns the settings of a new node. [`Builder::start`] starts it.
    pub fn builder() -> Builder {
        Builder::new()
    }

    /// Attaches this node to a network, so that it has a copy of the tables and may write. Returns when the copy is
    /// complete: it has every entry that the live nodes of the network had at the time of the call.
    ///
    /// Returns at once if the node is attached and has a complete copy. If the call fails or its future is dropped, the
    /// node may already be attached. The next call then continues to wait for the complete copy.
    pub async fn network(&self, name: &str) -> Result<Network, NetworkError> {
        let id = NetworkId::new(name)?;
        match self.node.join_network(&id).await {
            Err(NetworkError::AlreadyAttached { .. }) => self.node.synced(&id).await?,
            joined => joined?,
        }
        Ok(Network::new(self.clone(), id))
    }

    /// Returns a network if this node is attached to it. Attaches nothing and never waits.
    #[must_use]
    pub fn attached(&self, name: &str) -> Option<Network> {
        let id = NetworkId::new(name).ok()?;
        self.node.store().network(&id)?;
        Some(Network::new(self.clone(), id))
    }

    /// Returns the id of this node.
    #[must_use]
    pub fn id(&self) -> &NodeId {
        self.node.id()
    }

    /// Returns the address at which other nodes reach this one, for use as their seed.
    #[must_use]
    pub fn addr(&self) -> std::net::SocketAddr {
        self.node.advertised_addr()
    }

    /// Stops the node. Returns when the sockets are closed.
    ///
    /// A node without a [state directory](Builder::state_dir) leaves the cluster, and all other nodes remove its
    /// entries. A node with a state directory resumes at its next start. Until then the other nodes hide its entries,
    /// as after a failure. Its tables and mirrors keep their last entries.
    pub async fn close(&self) {
        self.node.close().await;
    }

    /// Leaves the cluster permanently and stops. All other nodes remove the entries of this node. The state directory
    /// is erased, so the next start creates a new node.
    ///
    /// If that would erase the last copy of lasting entries, the node stops like [`Db::close`] instead, and logs an error.
    /// [`Db::try_leave`] returns that error, and [`Network::discard`] drops the entries.
    pub async fn leave(&self) {
        if let Err(error) = self.try_leave().await {
            tracing::error!(%error, "stopping without erasing the state");
            self.close().await;
        }
    }

    /// Works like [`Db::leave`], but fails with [`NetworkError::LastCopy`] and keeps running if lasting entries would be
    /// lost.
    pub async fn try_leave(&self) -> Result<(), NetworkError> {
        let mut leaving = Vec::new();
        for network in self.node.networks() {
            leaving.push(self.prepare_leave(&network).await?);
        }
        self.node.depart().await;
        Ok(())
    }

    /// Checks that another node keeps the lasting entries of a network. Hold the result until this node has left.
    async fn prepare_leave(&self, network: &NetworkId) -> Result<Leaving, NetworkError> {
        let is_of_agents = |table: &TableName, key: &str| table.is_reserved(network, key);
        let prepared = self.node.prepare_leave(network, is_of_agents).await;
        prepared.map_err(|_| NetworkError::LastCopy {
            network: network.clone(),
        })
    }

    /// Returns the handle that the other crates of this repository use.
    #[doc(hidden)]
    #[must_use]
    pub fn into_node(self) -> Node {
        self.node
    }

    /// Waits until the node has stopped. Returns a reason if it stopped on its own.
    pub async fn stopped(&self) -> Option<StopReason> {
        self.node.stopped().await
    }
}

impl fmt::Debug for Db {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Db")
            .field("id", self.id())
            .finish_non_exhaustive()
    }
}

#[doc(hidden)]
impl From<Node> for Db {
    fn from(node: Node) -> Self {
        Self { node }
    }
}
