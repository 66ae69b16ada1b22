//! Sets aside the entries of lasting tables that return after their tombstones have expired.
//!
//! A node that was away for longer than tombstones are kept still has entries that the others have deleted. No record
//! says so any more. So each node remembers, for each writer, the time of the latest value that it has seen replaced
//! (*ended*). When a tombstone fades, these times become *forgotten*, up to the time of the tombstone.
//!
//! A value that arrives for a key without a value, and that is not later than its writer's forgotten time, is
//! *vetoed*: the node writes a tombstone with the very version of the value. That tombstone beats no other write. Each
//! node that holds the value keeps a copy of it, from which the user can restore it.
//!
//! * A node's writes during its absence are later than all its values that the others have seen, so they spread as usual.
//! * A node writes later than its own forgotten time, and only times that are long past for their writer become forgotten.
//! * Tombstones fade only while a node runs, so a cluster that was off as a whole vetoes nothing.
//! * A node has times only for the values that it has held since it attached. So a new node vetoes nothing that it is
//!   about to receive.
//!
//! Tombstones that are released early have forgotten times of their own; see `released.rs`.
//!
//! The times and the copies are records of *local* tables, which are stored and never sent. So they reach the disk in the
//! same transaction as the records that they describe. Implements `docs/internals/protocol.md`, section "Stored tables".

use std::time::Duration;

use bytes::Bytes;

use super::Tables;
use super::table::RecordRef;
use crate::config::Rule;
use crate::engine::clocks::floor_at;
use crate::id::{Key, LamportTime, NetworkId, NodeId, NodeTag, TableName, Version};
use crate::record::{Body, TableRecord, WriteKind, value_hash};

/// Local table with the time of each writer's latest value that was replaced.
pub(super) const ENDED: &str = "ended";
/// Local table with the time up to which the deletes of each writer's values may be forgotten.
const FORGOTTEN: &str = "forgotten";

impl Tables {
    /// Returns a tombstone for a received value if this node has deleted it, or has seen that, and has forgotten the
    /// tombstone.
    pub(crate) fn veto_of(&self, record: &TableRecord) -> Option<TableRecord> {
        let place = (&record.network, &record.table);
        let forgotten = self.forgotten_time(place, &record.version.owner);
        let forgotten = forgotten.filter(|_| !record.version.tombstone)?;
        // An older tombstone may be the veto of an earlier value, which has returned first.
        let is_vacant = || {
            let table = self.table(&record.network, &record.table);
            let held = table.and_then(|it| it.inspect(record.key.as_str(), |it| it.version()));
            held.is_none_or(|held| held.tombstone && held < record.version)
        };
        let is_back = record.version.time <= forgotten && is_vacant();
        is_back.then(|| self.tombstone_at(record, record.table.clone()))
    }

    /// Returns the time up to which the deletes of a writer's values in a table may be forgotten.
    pub(super) fn forgotten_time(
        &self,
        (network, table): (&NetworkId, &TableName),
        writer: &NodeId,
    ) -> Option<LamportTime> {
        if !table.is_lasting() {
            return None;
        }
        let time_in = |table: TableName| {
            let times = self.table(network, &table)?;
            times.inspect(writer_key(writer).as_str(), |it| it.time())
        };
        let released = table
            .is_releasable(network)
            .then(|| time_in(TableName::released()));
        time_in(TableName::of_times(FORGOTTEN)).max(released.flatten())
    }

    /// Returns the local records to write if `record` turns out to be newer than the one that is held. `reached_by`
    /// returns the wall clock of a writer.
    pub(crate) fn traces_of(
        &self,
        record: &TableRecord,
        reached_by: impl Fn(NodeTag) -> Duration,
    ) -> Vec<TableRecord> {
        if !record.table.is_lasting() || !self.config.is_enabled(Rule::SetAside) {
            return Vec::new();
        }
        let ended = || TableName::of_times(ENDED);
        let (new, aside) = (&record.version, record.table.set_aside());
        let mut traces = Vec::new();
        let copies = self.table(&record.network, &aside);
        if !new.tombstone && copies.is_some_and(|it| it.is_visible(record.key.as_str())) {
            traces.push(self.tombstone_at(record, aside.clone()));
        }
        let table = self.table(&record.network, &record.table);
        let of_held = |held: &RecordRef<'_>| {
            let old = held.version();
            // A later value of the same writer leaves a later time when it ends.
            let has_ended = !old.tombstone && (new.tombstone || new.owner != old.owner);
            // A time that a wrong clock has put far ahead says nothing about the other values of its writer.
            let limit = || reached_by(old.owner.tag()) + self.config.stored_reap_interval;
            if has_ended && old.time.0 <= floor_at(limit()) {
                traces.push(time_record(&record.network, ended(), &old, old.time));
            }
            let is_same = (new.time, &new.owner, new.stamp) == (old.time, &old.owner, old.stamp);
            if let Some(value) = held
                .value()
                .filter(|_| is_same && new.tombstone && !new.has_expired())
            {
                let place = (&record.network, aside, record.key.clone());
                traces.push(local_record(place, &old, Bytes::copy_from_slice(value)));
            }
        };
        table.and_then(|table| table.inspect(record.key.as_str(), of_held));
        traces
    }

    /// Returns the record that sets the value under a key aside.
    pub(super) fn copy_of(
        &self,
        (network, table, key): (&NetworkId, &TableName, &Key),
    ) -> Option<TableRecord> {
        let held = self.table(network, table)?.held(key)?;
        let place = (network, table.set_aside(), key.clone());
        Some(local_record(place, &held.version, held.value?))
    }

    /// Returns the local records to write after tombstones of stored tables have faded. `reached_by` returns the wall
    /// clock of a writer.
    pub(crate) fn take_forgotten(
        &mut self,
        reached_by: impl Fn(NodeTag) -> Duration,
    ) -> Vec<TableRecord> {
        // A tombstone fades so late that only a wrong clock can have given it a later time.
        let age = self.config.stored_reap_interval * 3 / 4;
        let latest = |writer| LamportTime(floor_at(reached_by(writer).saturating_sub(age)));
        let mut records = Vec::new();
        for (id, network) in &mut self.networks {
            let faded = network.stored_tombstones.take_latest_faded();
            let faded = faded.max(network.lasting_tombstones.take_latest_faded());
            let ended = network.tables.table(&TableName::of_times(ENDED));
            if let Some((faded, ended)) = faded.zip(ended) {
                ended.walk(|it| {
                    records.push(time_record(
                        id,
                        TableName::of_times(FORGOTTEN),
                        &it.version(),
                        it.time().min(faded).min(latest(it.owner().node.tag())),
                    ))
                });
            }
        }
        records
    }

    /// Returns a tombstone in `table` that beats the value `record`, and no later one.
    fn tombstone_at(&self, record: &TableRecord, table: TableName) -> TableRecord {
        TableRecord {
            version: Version {
                tombstone: true,
                value_hash: 0,
                ..record.version.clone()
            },
            kind: WriteKind::Delete,
            body: Body::Tombstone,
            extra: Bytes::new(),
            lifetime: None,
            residual: Some(self.retention.of_tombstones(&table)),
            network: record.network.clone(),
            key: record.key.clone(),
            table,
        }
    }
}

fn writer_key(writer: &NodeId) -> Key {
    Key::new(writer.tag().to_string()).expect("a tag is short")
}

/// Returns a record whose version is the time for a writer. The table keeps the highest version, and so the latest time.
pub(super) fn time_record(
    network: &NetworkId,
    table: TableName,
    of: &Version,
    time: LamportTime,
) -> TableRecord {
    let place = (network, table, writer_key(&of.owner));
    local_record(place, &Version { time, ..of.clone() }, Bytes::new())
}

fn local_record(
    (network, table, key): (&NetworkId, TableName, Key),
    of: &Version,
    value: Bytes,
) -> TableRecord {
    TableRecord {
        network: network.clone(),
        table,
        key,
        version: Version {
            value_hash: value_hash(b"", &value),
            ..of.clone()
        },
        kind: WriteKind::Create,
        body: Body::Value(value),
        extra: Bytes::new(),
        lifetime: None,
        residual: None,
    }
}
