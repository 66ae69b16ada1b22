//! Keeps a network defined while this host is attached to it.
//!
//! Another host may remove the definition because it does not know that this host is attached. Each network therefore
//! has a copy of its definition in one of its own tables, from which an attached host restores the definition.

use std::collections::BTreeSet;

use networkdb::internal::engine::{Lookup, Store};
use networkdb::{Key, NetworkError, NetworkId, NodeId, Raw, Table, WriteError};
use overlay_sync::driver::is_idle;
use tracing::info;

use super::commands::await_creation;
use super::leases::container_addresses;
use super::{ChangeError, NetworkStore, table_name};
use crate::model::networks::{NetworkDefinition, Networks};
use crate::model::tables::{NETWORKS, cluster, delete};

/// Table in which a network has its own definition.
pub const COPY_TABLE: &str = "definition";

impl NetworkStore {
    /// Attaches this host to a network. Call it before the host has an endpoint there. From then on the network stays
    /// defined, even if another host removes the network at the same moment.
    pub async fn join(&self, network: &NetworkDefinition) -> Result<(), ChangeError> {
        let id = network.id();
        if !self.node.is_attached(&id) {
            // Wait for a running creation of the network, because it can still fail, and a different network can then
            // get the name.
            await_creation(&self.records, id.as_str()).await;
            self.record(id.as_str())?;
        }
        self.correct_plain_network(&id).await?;
        if self.membership.is_inner()
            && !self
                .record(id.as_str())
                .map_or(network.options.encrypted, |it| it.1.options.encrypted)
        {
            return Err(ChangeError::Plain(network.name.clone()));
        }
        match self.node.join_network(&id).await {
            // An incomplete join counts as success, because the missing entries arrive later.
            Ok(())
            | Err(NetworkError::AlreadyAttached { .. } | NetworkError::Incomplete { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        let copies = self.copies(&id);
        if copies.get(id.as_str()).is_ok_and(|copy| copy.is_none()) {
            copies.put(id.as_str(), &network.encode()).await?;
        }
        self.keep_encryption(&id).await?;
        Ok(())
    }

    /// Returns the table in which a network has its own definition.
    pub(super) fn copies(&self, network: &NetworkId) -> Table<Raw> {
        self.node.typed_table(network, &table_name(COPY_TABLE))
    }

    fn set_aside_record(&self, id: &str) -> Option<Vec<u8>> {
        let mut all = self.node.set_aside(&cluster()).into_iter();
        let found = all.find(|it| it.table.as_str() == NETWORKS && it.key.as_str() == id);
        found.map(|it| it.value.to_vec())
    }

    /// Updates the copies of the networks that this host is attached to, and restores the definitions that were
    /// removed.
    ///
    /// The `resumed` networks, to which the host was already attached when it started, are not restored. The host may
    /// no longer use them: a host that starts from a backup is attached to networks that it left after the backup was
    /// made. Neither are networks in which it is idle.
    ///
    /// A network that this host has set aside was removed long ago. It is restored only for containers.
    pub(super) async fn keep_used(&self, resumed: &BTreeSet<NetworkId>) -> Result<(), WriteError> {
        for network in self.node.networks() {
            self.keep_encryption(&network).await?;
            let key = network.as_str();
            let copies = self.copies(&network);
            let (Ok(defined), Ok(copy)) = (self.records.get(key), copies.get(key)) else {
                continue;
            };
            let old = defined
                .is_none()
                .then(|| self.set_aside_record(key))
                .flatten();
            let is_old = old.is_some();
            match (defined, old.or(copy.map(|it| it.value))) {
                (None, Some(_)) if resumed.contains(&network) || self.is_idle(&network) => {}
                (None, Some(_))
                    if is_old && container_addresses(&self.node, &network).is_empty() =>
                {
                    delete(&copies, key).await?;
                }
                (None, Some(copy)) => {
                    info!(%network, "network defined again, because this host uses it");
                    self.records.put(key, &copy).await?;
                }
                (Some(defined), copy) if copy.as_ref() != Some(&defined.value) => {
                    copies.put(key, &defined.value).await?;
                }
                (Some(_) | None, _) => {}
            }
        }
        Ok(())
    }
}

/// Returns the networks that this host is attached to but that are missing from `defined`. The host is about to restore
/// their definitions.
pub(super) fn deleted_networks(store: &Store, me: &NodeId, defined: &Networks) -> Networks {
    let copies = table_name(COPY_TABLE);
    let copy = |network: NetworkId| {
        let key = Key::new(network.as_str()).ok()?;
        match store.lookup(&network, &copies, &key) {
            Lookup::Visible { value, .. } => NetworkDefinition::decode(&key, &value).ok(),
            Lookup::Hidden | Lookup::Absent | Lookup::Deleted => None,
        }
    };
    let mut attached = store.networks();
    attached
        .retain(|network| defined.find(network.as_str()).is_none() && !is_idle(store, me, network));
    attached.into_iter().filter_map(copy).collect()
}
