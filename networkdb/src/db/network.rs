//! A network that this node is attached to.

use super::table::Caller;
use super::{Codec, Db, Table};
use crate::engine::NetworkError;
use crate::id::{NameError, NetworkId, NodeId, TableName, TableOptions};

/// A group of nodes that share tables. Cheap to clone. Returned by [`Db::network`](super::Db::network).
///
/// Each attached node has a copy of all tables. Dropping this handle does not leave the network.
///
/// ```
/// # use networkdb::{BoxError, Db};
/// # #[tokio::main]
/// # async fn main() -> Result<(), BoxError> {
/// let db = Db::builder().start().await?;
/// let network = db.network("app").await?;
/// assert_eq!(network.members(), [db.id().clone()]);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Network {
    db: Db,
    id: NetworkId,
}

impl Network {
    pub(super) fn new(db: Db, id: NetworkId) -> Self {
        Self { db, id }
    }

    /// Returns a table. A table need not be created: it exists as soon as it has an entry.
    ///
    /// The type `C` selects the encoding; see [`Codec`]. A new entry is *owned*: it belongs to the node that wrote it last,
    /// and is removed when that owner stops or fails. An entry that is lasting stays so.
    pub fn table<C: Codec>(&self, name: &str) -> Result<Table<C>, NameError> {
        self.table_with(name, TableOptions::default())
    }

    /// Returns the same table as [`Network::table`], but each entry that it writes is *lasting*: only a delete or its
    /// expiry ends it.
    ///
    /// Each attached node with a [state directory](super::Builder::state_dir) stores it, and a write returns when this
    /// node has done so. If the cluster has agents, they attach until three nodes store it.
    pub fn lasting_table<C: Codec>(&self, name: &str) -> Result<Table<C>, NameError> {
        let name = TableName::new(name)?.lasting()?;
        Ok(self.db.node.merged_table(&self.id, &name))
    }

    /// Returns the same table as [`Network::table`], with options for the entries that it writes.
    ///
    /// With [`stored`](TableOptions::stored), each write on a node without a disk fails with
    /// [`WriteError::NoDisk`](crate::WriteError::NoDisk).
    pub fn table_with<C: Codec>(
        &self,
        name: &str,
        options: TableOptions,
    ) -> Result<Table<C>, NameError> {
        let name = TableName::with_options(name, options)?;
        let caller = match options.is_stored {
            true => Caller::Storing,
            false => Caller::Program,
        };
        Ok(Table::new(&self.db.node, &self.id, &name, caller))
    }

    /// Lists the live nodes of the network, this one included, sorted by id.
    #[must_use]
    pub fn members(&self) -> Vec<NodeId> {
        self.db.node.roster().attached(&self.id)
    }

    /// Returns the first of the [`members`](Self::members), for work that one node should do.
    ///
    /// This is a hint, not a lock: for some seconds after a failure, or during a partition, two nodes can both be
    /// first.
    #[must_use]
    pub fn leader_hint(&self) -> Option<NodeId> {
        self.members().into_iter().next()
    }

    /// Detaches this node from the network. All nodes remove the entries that this node owns in the network.
    ///
    /// Tables of the network refuse reads and writes until [`Db::network`](super::Db::network) attaches the node again.
    /// Fails with [`NetworkError::LastCopy`] if lasting entries would be lost.
    pub async fn leave(&self) -> Result<(), NetworkError> {
        let _leaving = self.db.prepare_leave(&self.id).await?;
        self.discard().await
    }

    /// Detaches this node like [`Network::leave`], even if it has the last copy of lasting entries.
    pub async fn discard(&self) -> Result<(), NetworkError> {
        self.db.node.leave_network(&self.id).await
    }
}
