//! Marks a host as *idle* in a network: it stays attached for the tables, and has no data path there.
//!
//! The mark is an entry that the host owns in the network itself. So it survives a restart, and ends with the attachment.

use networkdb::internal::Node;
use networkdb::internal::engine::Store;
use networkdb::{NetworkId, NodeId, Raw, TableName, WriteError};

/// Table of the idle hosts; the key is the id of the host's node.
pub const IDLE_TABLE: &str = "idle_hosts";

/// Returns true if a node is idle in a network.
#[must_use]
pub fn is_idle(store: &Store, node: &NodeId, network: &NetworkId) -> bool {
    let table = store
        .network(network)
        .and_then(|it| it.table(&table_name()));
    let is_marked = table.and_then(|table| {
        table.inspect(node.as_str(), |mark| {
            mark.value().is_some() && mark.owner().node == *node
        })
    });
    is_marked == Some(true)
}

/// Marks this host as idle in a network, or removes the mark. Returns when the disk has the change.
pub async fn set_idle(db: &Node, network: &NetworkId, idle: bool) -> Result<(), WriteError> {
    let marks = db.typed_table::<Raw>(network, &table_name());
    match (is_idle(db.store(), db.id(), network), idle) {
        (false, true) => marks.put(db.id().as_str(), &Vec::new()).await?,
        (true, false) => marks.delete(db.id().as_str()).await?,
        (true, true) | (false, false) => return Ok(()),
    };
    db.flush_to_disk().await
}

fn table_name() -> TableName {
    TableName::new(IDLE_TABLE).expect("a short name")
}
