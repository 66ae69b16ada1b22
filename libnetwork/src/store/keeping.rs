//! Keeps this host attached to a network while it holds lasting entries of users there.
//!
//! A host that has no other use for such a network is *idle* in it: it has no data path there, and does not restore the
//! definition. It leaves when the last lasting entry is deleted, and the last one that it has set aside. A host becomes
//! idle after its last endpoint, or on the request of another host to keep a copy.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::internal::engine::Digest;
use networkdb::{Key, NetworkError, NetworkId, NodeId, TableName, WriteError};
use overlay_sync::driver::{is_idle, set_idle};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use tracing::info;

use super::copies::COPY_TABLE;
use super::{ChangeError, NetworkStore};
use crate::model::networks::NetworkDefinition;

/// Longest wait for a write that this host must store.
const ARRIVAL_MAX: Duration = Duration::from_secs(5);

/// Pause between two looks for that write.
const ARRIVAL_PAUSE: Duration = Duration::from_millis(10);

/// A write of a lasting entry.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct LastingWrite {
    network: NetworkId,
    table: TableName,
    key: Key,
    /// Table time of the write.
    time: u64,
}

/// Why this host has no stored copy of a write. It may be idle in the network nevertheless.
#[derive(Debug, thiserror::Error)]
pub enum KeepError {
    /// This host cannot attach to the network.
    #[error(transparent)]
    Attach(#[from] NetworkError),
    /// The tables or the disk are full.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The write has not arrived in time.
    #[error("it has not received the entry")]
    Missing,
}

/// A host that could keep a copy. The best one sorts first.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Keeper {
    is_down: bool,
    /// The host is ephemeral, or has no state directory.
    expires: bool,
    is_detached: bool,
    id: NodeId,
}

impl NetworkStore {
    /// Returns the latest write that this host has of a lasting entry. That can be its delete.
    #[must_use]
    pub fn lasting_write(
        &self,
        network: &NetworkId,
        table: &TableName,
        key: &Key,
    ) -> Option<LastingWrite> {
        let tables = self.node.store().network(network)?.tables();
        let mut lasting = tables.iter().filter(|it| it.name().is_lasting());
        let twin = lasting.find(|it| it.name().as_str() == table.as_str())?;
        Some(LastingWrite {
            time: twin.inspect(key.as_str(), |it| it.version().time.0)?,
            network: network.clone(),
            table: table.clone(),
            key: key.clone(),
        })
    }

    /// Returns the other hosts, beginning with the best place for a copy of a network.
    pub async fn keepers(&self, network: &NetworkId) -> Result<Vec<NodeId>, networkdb::Closed> {
        let map = self.membership.refresh().await?;
        let records = BTreeMap::from_iter(map.lives().records());
        let attached = self.node.peers(network);
        let hosts = map.hosts();
        let others = hosts.iter().filter(|it| it.id != *self.node.id());
        let mut all = Vec::from_iter(others.map(|host| Keeper {
            is_down: !host.is_up,
            expires: (records.get(&host.id)).is_none_or(|it| it.expires_after.is_some()),
            is_detached: attached.iter().all(|it| it.id != host.id),
            id: host.id.clone(),
        }));
        all.sort();
        Ok(all.into_iter().map(|it| it.id).collect())
    }

    /// Returns when the disk of this host has a write of another host, or a later one. If this host is not attached to
    /// the network, it becomes idle there.
    pub async fn keep(&self, write: &LastingWrite) -> Result<(), KeepError> {
        let network = &write.network;
        self.attach_idle(network).await?;
        let held = || self.lasting_write(network, &write.table, &write.key);
        let arrival = async {
            while held().is_none_or(|it| it.time < write.time) {
                sleep(ARRIVAL_PAUSE).await;
            }
        };
        let arrived = timeout(ARRIVAL_MAX, arrival).await;
        arrived.map_err(|_| KeepError::Missing)?;
        Ok(self.node.flush_to_disk().await?)
    }

    async fn attach_idle(&self, network: &NetworkId) -> Result<(), KeepError> {
        let _keeping = self.keeping.lock(network.as_str()).await;
        match self.node.join_network(network).await {
            Err(NetworkError::AlreadyAttached { .. }) => return Ok(()),
            Ok(()) | Err(NetworkError::Incomplete { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        info!(%network, "attached to keep a copy of the lasting entries");
        let marked = set_idle(&self.node, network, true).await;
        // Without the mark, this host would never leave.
        if !self.is_idle(network) {
            self.node.leave_network(network).await?;
        }
        Ok(marked?)
    }

    /// Returns true if this host is attached to a network only for its lasting entries.
    pub(crate) fn is_idle(&self, network: &NetworkId) -> bool {
        is_idle(self.node.store(), self.node.id(), network)
    }

    /// Returns true if this host is attached to a network, and is not idle in it.
    pub(crate) async fn is_active(&self, network: &NetworkId) -> bool {
        let _keeping = self.keeping.lock(network.as_str()).await;
        self.node.is_attached(network) && !self.is_idle(network)
    }

    /// Attaches this host to a network, or ends its idle time there.
    pub(crate) async fn activate(&self, network: &NetworkDefinition) -> Result<(), ChangeError> {
        let id = network.id();
        let _keeping = self.keeping.lock(id.as_str()).await;
        set_idle(&self.node, &id, false).await?;
        self.join(network).await
    }

    /// Leaves a network that this host no longer uses, or becomes idle in it.
    pub(crate) async fn release(&self, network: &NetworkId) -> Result<(), WriteError> {
        let _keeping = self.keeping.lock(network.as_str()).await;
        if !self.leave_unless_lasting(network) {
            info!(%network, "staying attached, because the network has lasting entries");
            set_idle(&self.node, network, true).await?;
        }
        Ok(())
    }

    /// Leaves the idle networks that have no lasting entry left. Skips those that still have the digest in `checked`,
    /// because a check reads all entries.
    pub(super) async fn leave_emptied(&self, checked: &mut BTreeMap<NetworkId, Digest>) {
        let before = std::mem::take(checked);
        for network in self.node.networks().iter().filter(|it| self.is_idle(it)) {
            let digest = self.node.digest(network);
            if digest.as_ref() != before.get(network) {
                let _keeping = self.keeping.lock(network.as_str()).await;
                if self.is_idle(network) && self.leave_unless_lasting(network) {
                    continue;
                }
            }
            checked.extend(digest.map(|it| (network.clone(), it)));
        }
    }

    fn leave_unless_lasting(&self, network: &NetworkId) -> bool {
        let is_copy =
            |table: &TableName, key: &str| table.as_str() == COPY_TABLE && key == network.as_str();
        let mut aside = self.node.set_aside(network).into_iter();
        aside.all(|it| is_copy(&it.table, it.key.as_str()))
            && self.node.leave_unless_lasting(network, is_copy)
    }
}

#[cfg(test)]
mod tests {
    use networkdb::Key;
    use networkdb::internal::node::SetAside;
    use networkdb::test::Cluster;

    use super::*;
    use crate::model::tables::table_name;
    use crate::store::Definitions;

    #[tokio::test(start_paused = true)]
    async fn host_stays_attached_for_an_entry_that_it_has_set_aside() {
        let cluster = Cluster::new(1);
        let node = cluster.start("a").await.into_node();
        let definitions = Definitions::open(&node).await.unwrap();
        let network = NetworkId::new("shop").unwrap();
        node.join_network(&network).await.unwrap();
        let entry = SetAside {
            table: table_name("config"),
            key: Key::new("color").unwrap(),
            value: "blue".into(),
        };
        node.keep_set_aside(&network, &entry).await.unwrap();
        definitions.network_store.release(&network).await.unwrap();
        assert_eq!(node.set_aside(&network).len(), 1);
        let discarded = node.discard_set_aside(&network, &entry.table, &entry.key);
        discarded.await.unwrap();
        let mut checked = BTreeMap::new();
        definitions.network_store.leave_emptied(&mut checked).await;
        assert!(!node.is_attached(&network));
    }
}
