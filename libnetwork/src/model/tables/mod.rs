//! The tables that all hosts of a cluster store, and the ways to read them.

mod decoded;

use networkdb::internal::engine::{RecordRef, Store};
use networkdb::internal::{Node, NodeTag};
use networkdb::{Codec, Entry, NetworkId, NodeId, Raw, Table, TableName, TableOptions, WriteError};
use overlay_sync::model::record::{ENDPOINT_TABLE, PEER_TABLE};

pub(crate) use self::decoded::Decoded;
use crate::model::networks::NetworkDefinition;

/// Network that all hosts are attached to. It has no containers.
pub const CLUSTER: &str = overlay_sync::driver::CLUSTER_NETWORK;

/// Table of [`CLUSTER`] with the definitions of networks.
pub(crate) const NETWORKS: &str = "networks";
/// Table of [`CLUSTER`] with the definitions of services.
pub(crate) const SERVICES: &str = "services";
/// Table with the setting that encrypts new networks, and with the revoked hosts.
pub(crate) const SECURITY: &str = "security";

pub(crate) fn cluster() -> NetworkId {
    NetworkId::new(CLUSTER).expect("a short name")
}

/// Returns a table of [`CLUSTER`]. All hosts store it, and its entries stay until they are deleted.
pub(crate) fn table(node: &Node, name: &str) -> Table<Raw> {
    node.typed_table(&cluster(), &table_name(name))
}

pub(crate) fn table_name(name: &str) -> TableName {
    let options = TableOptions::default().stored().cluster_owned();
    TableName::with_options(name, options).expect("a short name")
}

/// Calls `each` with every record of a table of [`CLUSTER`] whose key begins with `prefix`. The records of failed hosts
/// are included.
pub(crate) fn each_record(
    store: &Store,
    table: &TableName,
    prefix: &str,
    mut each: impl FnMut(&RecordRef<'_>, &[u8]),
) {
    let tables = store.network(&cluster());
    if let Some(table) = tables.and_then(|tables| tables.table(table)) {
        table.walk_prefix(prefix, |record| {
            if let Some(value) = record.kept_value() {
                each(record, value);
            }
        });
    }
}

/// Decodes the record of a network. Ignores invalid ones.
pub(crate) fn network_in(entry: &Entry<Vec<u8>>) -> Option<NetworkDefinition> {
    NetworkDefinition::decode(&entry.key, &entry.value).ok()
}

/// Lets a command go on after a write that is made, but not on the disk. The command must wait for the disk at its end.
pub(crate) fn made(written: Result<(), WriteError>) -> Result<(), WriteError> {
    match written {
        Err(WriteError::NotStored { .. }) => Ok(()),
        written => written,
    }
}

/// Accepts a deletion that has failed because the entry no longer exists.
pub(crate) fn ignore_missing<T>(deleted: Result<T, WriteError>) -> Result<(), WriteError> {
    match deleted {
        Ok(_) | Err(WriteError::Missing { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Accepts a conditional write that has failed because its entry was changed or deleted since it was read.
pub(crate) fn ignore_changed<T>(written: Result<T, WriteError>) -> Result<(), WriteError> {
    match written {
        Err(WriteError::Changed { .. }) => Ok(()),
        written => ignore_missing(written),
    }
}

/// Deletes an entry if there is one.
pub(crate) async fn delete<C: Codec>(table: &Table<C>, key: &str) -> Result<(), WriteError> {
    match table.get(key) {
        Ok(Some(_)) => ignore_missing(table.delete(key).await),
        Ok(None) | Err(_) => Ok(()),
    }
}

/// Deletes the entries that the selected failed hosts have in a table. Returns the number of deleted entries.
pub(crate) async fn delete_hidden(
    db: &Node,
    table: &TableName,
    is_selected: impl Fn(&NodeId) -> bool,
) -> Result<usize, WriteError> {
    let mut hidden = Vec::new();
    each_record(db.store(), table, "", |record, _| {
        let owner = &record.owner().node;
        if record.hidden_value().is_some() && is_selected(owner) && owner != db.id() {
            hidden.push(record.key().to_owned());
        }
    });
    let entries = db.typed_table::<Raw>(&cluster(), table);
    let mut deleted = 0;
    for key in hidden {
        // Overwrite the entry first, because that fails if its host has returned in the meantime.
        match entries.unsynced().create(&key, &Vec::new()).await {
            Ok(_) => {}
            Err(WriteError::Exists { .. }) => continue,
            Err(error) => return Err(error),
        }
        entries.delete(&key).await?;
        deleted += 1;
    }
    Ok(deleted)
}

/// Returns the name of a table that is stored on disk.
pub(crate) fn stored_table(name: &str) -> TableName {
    let options = TableOptions::default().stored();
    TableName::with_options(name, options).expect("a short name")
}

/// Returns the name of the table of all leases.
pub(crate) fn lease_table() -> TableName {
    stored_table("leases")
}

/// Returns the name of a network's table with the addresses of its containers.
pub(crate) fn peer_table() -> TableName {
    TableName::new(PEER_TABLE).expect("a short name")
}

/// Returns the name of a network's table with the names and services of its containers.
pub(crate) fn endpoint_table() -> TableName {
    TableName::new(ENDPOINT_TABLE).expect("a short name")
}

/// Returns the tag of the node that the key of a record names.
pub(crate) fn tag_in(key: &str) -> Option<NodeTag> {
    // A tag is written as 16 lower-case hexadecimal digits.
    let is_shown = key.len() == 16
        && key
            .bytes()
            .all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
    u64::from_str_radix(key, 16)
        .ok()
        .filter(|_| is_shown)
        .map(NodeTag)
}
