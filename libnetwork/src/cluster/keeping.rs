//! Keeps this host attached to a network while it holds lasting entries of users there.
//!
//! A host that has no other use for such a network is *idle* in it: it has no data path there, and does not restore the
//! definition. It leaves when the last lasting entry is deleted.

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
        self.node.leave_unless_lasting(network, is_copy)
    }
}
