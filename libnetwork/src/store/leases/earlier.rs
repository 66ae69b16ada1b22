//! Reads the [earlier uses](crate::model::ipam::history) of a network's addresses from the tables.

use std::collections::BTreeSet;

use networkdb::internal::engine::Store;
use networkdb::internal::{LamportTime, Node};
use networkdb::{Key, NetworkId};
use serde::Deserialize;

use super::disk::Disk;
use super::{cluster, each_record, table};
use crate::model::ipam::history::History;
use crate::model::ipam::leases::Lease;
use crate::model::networks::NetworkDefinition;
use crate::model::networks::record::unwrapped;
use crate::model::tables::table_name;
use crate::store::changes::Stored as _;

/// The part of a network's change that the history needs.
#[derive(Debug, Deserialize)]
struct Change {
    is_creation: bool,
}

/// Returns the names to which this host would return a freed address.
pub(crate) fn former_holders(db: &Node, network: &NetworkId) -> BTreeSet<String> {
    let disk = Disk::new(db);
    let Some(subnets) = disk.subnets(network) else {
        return BTreeSet::new();
    };
    let history = history(db, &disk, network);
    let returnable = history.returnable(subnets);
    returnable.map(|(name, ..)| name.to_owned()).collect()
}

pub(super) fn history(db: &Node, disk: &Disk, network: &NetworkId) -> History {
    let mut history = disk.history(network);
    history.since = created(db.store(), network);
    let tables = db.store().network(&cluster());
    let Some(leases) = tables.and_then(|it| it.table(&table())) else {
        return history;
    };
    let own = format!("/{}", db.id().tag());
    // A host that has lost its state knows no more of its earlier leases than the others do.
    let start = disk.history_start(network);
    leases.walk_prefix(&format!("{network}/"), |record| {
        if record.kept_value().is_none()
            && let Ok(key) = Key::new(record.key())
            && let Some((of, block)) = Lease::place_in(&key)
            && of == *network
        {
            let is_remembered = start.is_some_and(|it| it < record.time());
            let ended = match record.key().ends_with(&own) && is_remembered {
                true => &mut history.ended,
                false => &mut history.ended_elsewhere,
            };
            let time = ended.entry(block).or_default();
            *time = record.time().max(*time);
        }
    });
    history
}

/// Returns the table time at which a network was last created, or 0 if the cluster no longer has that change.
pub(super) fn created(store: &Store, network: &NetworkId) -> LamportTime {
    let mut time = LamportTime::default();
    let changes = table_name(NetworkDefinition::CHANGES);
    each_record(store, &changes, &format!("{network}/"), |record, value| {
        let change = serde_json::from_slice::<Change>(unwrapped(value).unwrap_or(value));
        if change.is_ok_and(|it| it.is_creation) {
            time = time.max(record.time());
        }
    });
    time
}
