//! The entries that this node has set aside, because the other nodes have forgotten their deletes, or because a key had
//! two values.

use bytes::Bytes;

use super::Node;
use crate::engine::{Write, WriteAction, WriteError};
use crate::id::{Key, NetworkId, TableName};

/// An entry that is no longer in its table. Only this node has it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SetAside {
    /// The lasting table.
    pub table: TableName,
    /// The key.
    pub key: Key,
    /// The value. Writing any value under the key ends the copy.
    pub value: Bytes,
}

impl Node {
    /// Lists the entries of a network that this node has set aside, sorted by table and key.
    #[must_use]
    pub fn set_aside(&self, network: &NetworkId) -> Vec<SetAside> {
        let tables = self.store.network(network);
        let tables = tables.map_or(Vec::new(), |it| it.with_local());
        let mut entries = Vec::new();
        for copies in tables.into_iter().filter(|it| it.name().is_set_aside()) {
            let table = copies
                .name()
                .lasting()
                .expect("the name had options before");
            let values = copies.copies(
                None,
                |it| it.value(),
                |key, value, version| (key, value.to_vec(), version),
            );
            entries.extend(values.map(|(key, value, _)| SetAside {
                table: table.clone(),
                key,
                value: value.into(),
            }));
        }
        entries
    }

    /// Sets an entry aside again, after a write that has ended its copy was withdrawn.
    pub async fn keep_set_aside(
        &self,
        network: &NetworkId,
        entry: &SetAside,
    ) -> Result<(), WriteError> {
        let write = Write {
            network: network.clone(),
            table: entry.table.set_aside(),
            key: entry.key.clone(),
            action: WriteAction::Put(entry.value.clone()),
        };
        self.perform(write).await.map(drop)
    }

    /// Drops the copy of an entry that was set aside. Fails with [`WriteError::Missing`] if there is none.
    pub async fn discard_set_aside(
        &self,
        network: &NetworkId,
        table: &TableName,
        key: &Key,
    ) -> Result<(), WriteError> {
        let write = Write {
            network: network.clone(),
            table: table.set_aside(),
            key: key.clone(),
            action: WriteAction::Delete,
        };
        self.perform(write).await.map(drop)
    }
}
