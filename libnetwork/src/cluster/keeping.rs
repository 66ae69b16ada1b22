//! Keeps this host attached to a network while it holds lasting entries of users there.
//!
//! A host that has no other use for such a network is *idle* in it: it has no data path there, and does not restore the
//! definition. It leaves when the last lasting entry is deleted, and the last one that it has set aside.

use networkdb::{NetworkId, TableName, WriteError};
use overlay_sync::driver::{is_idle, set_idle};
use tracing::info;

use super::NetworkStore;
use super::copies::COPY_TABLE;

impl NetworkStore {
    /// Returns true if this host is attached to a network only for its lasting entries.
    pub(crate) fn is_idle(&self, network: &NetworkId) -> bool {
        is_idle(self.node.store(), self.node.id(), network)
    }

    /// Leaves a network that this host no longer uses, or becomes idle in it.
    pub(crate) async fn release(&self, network: &NetworkId) -> Result<(), WriteError> {
        let _keeping = self.keeping.lock().await;
        if !self.leave_unless_lasting(network) {
            info!(%network, "staying attached, because the network has lasting entries");
            set_idle(&self.node, network, true).await?;
        }
        Ok(())
    }

    /// Ends the idle time of this host in a network, if it is still attached.
    pub(crate) async fn wake(&self, network: &NetworkId) -> Result<(), WriteError> {
        let _keeping = self.keeping.lock().await;
        set_idle(&self.node, network, false).await
    }

    /// Leaves a network in which this host is idle, if no lasting entry is left.
    pub(super) async fn leave_if_emptied(&self, network: &NetworkId) {
        let _keeping = self.keeping.lock().await;
        if self.is_idle(network) {
            self.leave_unless_lasting(network);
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
    use crate::cluster::Definitions;
    use crate::tables::table_name;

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
        definitions.network_store.leave_if_emptied(&network).await;
        assert!(!node.is_attached(&network));
    }
}
