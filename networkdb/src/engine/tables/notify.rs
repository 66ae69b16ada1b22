//! Notifies watchers when the visible entries of a table change.
//!
//! A watcher that applies every [`TableChange`] for its [`Audience`] in order has exactly what readers see.

use std::sync::Arc;

use bytes::Bytes;

use super::merged::newest;
use super::table::{Change, Lifespan, Owner, Table};
use super::{NetworkTables, Tables, Target};
use crate::engine::context::Io;
use crate::engine::io::{Audience, LostEntry, Output, Removal, TableChange};
use crate::id::{Key, NetworkId, NodeId};
use crate::record::TableRecord;

impl Tables {
    /// Returns the value that the merged table shows under the key of a record, and its owner, if watchers need them.
    pub(super) fn merged_value(
        &self,
        target: &Target,
        record: &TableRecord,
    ) -> Option<(Bytes, NodeId)> {
        if !self.is_watched || !target.has_twins() {
            return None;
        }
        let tables = &self.networks.get(&record.network)?.tables;
        let merged = tables.merged(&record.table);
        merged.inspect(record.key.as_str(), |_, held| {
            Some((
                Bytes::copy_from_slice(held.value()?),
                held.owner().node.clone(),
            ))
        })?
    }

    /// Notifies watchers of a change. `merged` is the result of [`Self::merged_value`] before the change. Also reports
    /// if another node has replaced or deleted an entry of this node.
    pub(super) fn notify_change(
        &self,
        (target, record): (&Target, &TableRecord),
        (change, lifespan): (&Change, Lifespan),
        merged: Option<(Bytes, NodeId)>,
        io: &mut Io,
    ) {
        let by = &record.version.owner;
        if change.owner_before.as_ref() == Some(&io.me) && *by != io.me {
            io.push(Output::Lost(LostEntry {
                network: record.network.clone(),
                table: record.table.clone(),
                key: record.key.clone(),
                by: by.clone(),
            }));
        }
        if !self.is_watched {
            return;
        }
        let mut notify = |previous: Option<Bytes>, owner: Option<&NodeId>, audience| {
            if previous.is_none() && change.after.is_none() {
                return;
            }
            let owner = owner.filter(|it| change.after.is_none() && *it != by);
            io.push(Output::Notify(TableChange {
                network: record.network.clone(),
                table: record.table.clone(),
                key: record.key.clone(),
                previous,
                value: change.after.clone(),
                removal: match &change.after {
                    Some(_) => None,
                    None if record.version.has_expired() => Some(Removal::Expired),
                    None if record.version.tombstone => Some(Removal::Deleted),
                    None => Removal::by_owner(target.owner.standing()),
                },
                removed_owner: owner.map(|it| Box::new(it.clone())),
                version: record.version.clone(),
                lifespan,
                audience,
            }));
        };
        let owner = change.owner_before.as_ref();
        if !target.has_twins() {
            return notify(change.before.clone(), owner, Audience::All);
        }
        notify(change.before.clone(), owner, Audience::Twin);
        let network = self.networks.get(&record.network);
        if network.is_some_and(|it| it.tables.is_newest(&target.table, &record.key)) {
            let (previous, owner) = merged.unzip();
            notify(previous, owner.as_ref(), Audience::Merged);
        }
    }
}

impl NetworkTables {
    /// Returns true if no other twin has a newer record under a key of `table`.
    fn is_newest(&self, table: &Table, key: &Key) -> bool {
        let is_it = |twin: &Arc<Table>| twin.name() == table.name();
        !table.has_twins() || newest(&self.twins(table.name()), key.as_str()).is_some_and(is_it)
    }

    /// Returns the watchers for which an entry of `table` appears or disappears without a new record.
    pub(super) fn audience(&self, table: &Table, key: &Key) -> Audience {
        match self.is_newest(table, key) {
            true => Audience::All,
            false => Audience::Twin,
        }
    }
}

/// Notifies watchers that all entries of an owner have become visible or invisible. The notice for an invisible entry
/// includes the reason.
pub(super) fn notify_all_of(
    owner: &Arc<Owner>,
    removal: Option<Removal>,
    network: &NetworkId,
    tables: &NetworkTables,
    io: &mut Io,
) {
    for table in tables.tables() {
        if table.name().is_internal() {
            continue;
        }
        // Collect first, because the search in the twins locks this table again.
        let mut entries = Vec::new();
        table.walk(|record| {
            if Arc::ptr_eq(record.owner(), owner)
                && let Some(value) = record.value_of_owner()
            {
                let key = Key::new(record.key()).expect("written from a key");
                let value = Bytes::copy_from_slice(value);
                entries.push((key, value, record.version(), record.lifespan(table.name())));
            }
        });
        for (key, value, version, lifespan) in entries {
            let (previous, value) = match removal {
                None => (None, Some(value)),
                Some(_) => (Some(value), None),
            };
            io.push(Output::Notify(TableChange {
                network: network.clone(),
                table: table.name().clone(),
                audience: tables.audience(&table, &key),
                key,
                previous,
                value,
                removal,
                removed_owner: None,
                version,
                lifespan,
            }));
        }
    }
}
