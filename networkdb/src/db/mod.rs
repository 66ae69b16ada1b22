//! The API for programs that embed the database: typed tables on top of [`Node`].
//!
//! [`Db`] is a running node, [`Network`] a group of nodes that share tables, and [`Table`] reads and writes entries.
//! [`Watch`] reports changes, and [`Mirror`] is a decoded copy of a table that is kept up to date. Reads use the node's
//! copy of the tables directly. Writes go through the handle of the node.

use std::fmt;

use crate::engine::{NetworkError, NotReady};
use crate::id::{NetworkId, NodeId, TableName};
use crate::node::{CloseError, Closed, Leaving, Node, StopReason};

mod builder;
mod codec;
mod entry;
mod error;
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
pub use codec::{AsValue, BoxError, Codec, Raw};
pub use entry::Entry;
pub use error::{Error, Result};
pub use keys::SetKeysError;
pub use members::{Member, MemberChange, MemberState, MemberWatch};
pub use metrics::Metrics;
pub use mirror::Mirror;
pub use network::Network;
pub use snapshot::Snapshot;
pub use table::{ReadError, Table};
pub use watch::{Change, Watch};
pub use written::Written;

/// The network of [`Db::table`].
const DEFAULT_NETWORK: &str = "default";

/// A running node of a cluster. Cheap to clone.
///
/// The node stops when [`Db::close`] is called, or when all its [`Db`], [`Network`] and [`Table`] handles are dropped.
///
/// ```
/// # use networkdb::Db;
/// # #[tokio::main]
/// # async fn main() -> networkdb::Result<()> {
/// let first = Db::builder().start().await?;
/// let second = Db::builder().seeds([first.addr()]).start().await?;
///
/// first.table::<String>("motd").await?.put("today", "hello").await?;
///
/// let messages = second.table::<String>("motd").await?;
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

    /// Returns a table of the network `default`, like [`Network::table`]. Waits for its entries like [`Db::network`].
    pub async fn table<C: Codec>(&self, name: &str) -> Result<Table<C>> {
        Ok(self.network(DEFAULT_NETWORK).await?.table(name)?)
    }

    /// Returns the same table as [`Db::table`], but the entries that it writes are [lasting](Network::lasting_table).
    pub async fn lasting_table<C: Codec>(&self, name: &str) -> Result<Table<C>> {
        Ok(self.network(DEFAULT_NETWORK).await?.lasting_table(name)?)
    }

    /// Attaches this node to a network, so that it has a copy of the tables and may write. Returns when the copy is
    /// complete: it has every entry that the live nodes of the network had at the time of the call.
    ///
    /// A node that has not found its cluster yet waits for that without a time limit; see [`Builder::seeds`]. The call
    /// fails if the nodes that have the tables are down.
    ///
    /// Returns at once if the node is attached and has a complete copy. If the call fails or its future is dropped, the
    /// node may already be attached. The next call then continues to wait for the complete copy.
    pub async fn network(&self, name: &str) -> Result<Network, NetworkError> {
        let id = NetworkId::new(name)?;
        let node = &self.node;
        let mut attached = node.attach(&id).await;
        if attached.is_ok() && node.readiness(Some(&id)).is_err() {
            let found = node.await_ready(Some(&id), NotReady::is_searching).await;
            found.map(drop).map_err(|_| NetworkError::Closed)?;
            attached = node.synced(&id).await;
        }
        attached?;
        node.readiness(Some(&id))?;
        Ok(Network::new(self.clone(), id))
    }

    /// Returns a network if this node is attached to it, and has its tables. Attaches nothing and never waits.
    #[must_use]
    pub fn attached(&self, name: &str) -> Option<Network> {
        let id = NetworkId::new(name).ok()?;
        let tables = self.node.store().network(&id)?;
        tables.is_complete().then(|| Network::new(self.clone(), id))
    }

    /// Returns the reason why this node may lack entries: it has not found its cluster, or lacks the tables of a network
    /// that it is attached to. Never waits, so it suits a readiness probe.
    ///
    /// A node that has had its tables stays ready while it is cut off.
    pub fn readiness(&self) -> Result<(), NotReady> {
        self.node.readiness(None)
    }

    /// Waits until [`Db::readiness`] succeeds.
    pub async fn ready(&self) -> Result<(), Closed> {
        self.node.await_ready(None, |_| true).await.map(drop)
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

    /// Stops the node. It refuses further writes, hands its entries over to the other nodes for up to 5 s, and closes its
    /// sockets. Call it before the program exits. It logs a warning if writes remain that no other node has taken.
    ///
    /// The other nodes remove the entries that this node owns at once. A node without a [state
    /// directory](Builder::state_dir) leaves the cluster. One with a state directory is down until its next start, and its
    /// tables and mirrors keep their last entries.
    pub async fn close(&self) {
        self.node.close().await;
    }

    /// Works like [`Db::close`], and returns that warning as an error. The node has stopped in either case.
    pub async fn try_close(&self) -> Result<(), CloseError> {
        self.node.try_close().await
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
