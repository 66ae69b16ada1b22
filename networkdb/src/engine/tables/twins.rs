//! Keeps a key in one twin of a name: decides the writes to a merged table, and which values a newer record ends.
//!
//! A value that was written to the merged table has a mark in its extra fields. If two twins have a key, and one of the
//! two records is marked, every node ends the older value with a tombstone. Otherwise that value would return when the
//! newer record is forgotten. Unmarked records do not end each other, because the library's twins are different tables.
//!
//! Invariant: an ending tombstone is newer than the value that it ends, and older than the record that causes it. So it
//! never beats that record, in whichever order they reach a node.
//!
//! Implements `docs/internals/protocol.md`, section "Twins".

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::table::{Expected, RecordRef, Table};
use super::{Prepared, Tables, Write, WriteAction, WriteError, unexpected};
use crate::engine::context::Io;
use crate::id::{LamportTime, NetworkId, Stamp, TableName, TableOptions, Version};
use crate::record::{Body, TableRecord, WriteKind, value_hash};

/// Extra fields of a value that was written to a merged table: field 1 is true, in the encoding of protobuf.
const MARK: &[u8] = &[0x08, 0x01];

/// Selects the twin for a write to a merged table.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Tenure {
    /// A visible entry stays in its twin, and a new entry is owned.
    #[default]
    Unchanged,
    /// The twin without options: the entry ends with the attachment of its writer.
    Owned,
    /// The stored, cluster-owned twin: only a delete ends the entry.
    Lasting,
    /// The twin with these options.
    In(TableOptions),
}

/// The record under a key in one twin.
#[derive(Debug)]
struct Held {
    twin: TableName,
    version: Version,
    is_visible: bool,
    is_hidden: bool,
    is_marked: bool,
}

impl Held {
    fn of(twin: &Table, record: &RecordRef<'_>) -> Self {
        Self {
            twin: twin.name().clone(),
            version: record.version(),
            is_visible: record.value().is_some(),
            is_hidden: record.hidden_value().is_some(),
            is_marked: record.extra().starts_with(MARK),
        }
    }

    fn has_value(&self) -> bool {
        self.is_visible || self.is_hidden
    }
}

impl TableRecord {
    /// Returns true for a value that was written to a merged table.
    pub(crate) fn is_marked(&self) -> bool {
        self.extra.starts_with(MARK)
    }
}

impl Tables {
    /// Turns a write to a merged table into a record of one twin, or refuses it. Also returns the tombstones that end
    /// the key in the other twins. The caller applies them after the record.
    pub(crate) fn prepare_merged(
        &self,
        (mut write, tenure): (Write, Tenure),
        stamp: Option<Stamp>,
        now: Instant,
        io: &Io,
    ) -> Result<(Prepared, Vec<TableRecord>), WriteError> {
        if stamp.is_none() {
            let network = write.network;
            return Err(WriteError::NotAttached { network });
        }
        let held = self.held_in_twins(&write.network, &write.table, write.key.as_str());
        let newest = held.last();
        let visible = newest.filter(|it| it.is_visible);
        let is_update = matches!(
            write.action,
            WriteAction::Update(_) | WriteAction::UpdateIf { .. }
        );
        write.action = unconditional(&write, newest)?;
        let is_delete = write.action == WriteAction::DeleteKept;
        let kept = if is_delete { newest } else { visible };
        write.table = match (tenure, kept) {
            (Tenure::Unchanged, Some(kept)) => kept.twin.clone(),
            (_, Some(kept)) if is_delete => kept.twin.clone(),
            (Tenure::Unchanged | Tenure::Owned, _) => TableName::new(write.table.as_str())?,
            (Tenure::Lasting, _) => lasting_twin(&write.table)?,
            (Tenure::In(options), _) => TableName::with_options(write.table.as_str(), options)?,
        };
        let mut prepared = self.prepare(write, stamp, now, io)?;
        let record = &mut prepared.record;
        if let Some(visible) = visible.filter(|_| is_update && tenure != Tenure::Lasting) {
            record.lifetime =
                self.lifetime_left((&record.network, &visible.twin, &record.key), now);
        }
        // Leave one tick free for the ending tombstones.
        let after = newest.map(|it| it.version.time.next());
        record.version.time = record.version.time.max(after.unwrap_or_default()).next();
        if let Body::Value(value) = &record.body {
            record.extra = Bytes::from_static(MARK);
            record.version.value_hash = value_hash(MARK, value);
            record.kind = visible.map_or(WriteKind::Create, |_| WriteKind::Update);
        }
        let others = held.iter().filter(|it| it.twin != record.table);
        let others = others.filter(|it| it.has_value());
        let mut endings: Vec<_> = others
            .filter_map(|it| self.ending(record, &record.version, it))
            .collect();
        let blind = self.blind_ending(record, newest, io);
        endings.extend(blind.filter(|it| endings.iter().all(|other| other.table != it.table)));
        Ok((prepared, endings))
    }

    /// Returns a tombstone for a twin in which this node holds no value, if the write needs one.
    fn blind_ending(
        &self,
        record: &TableRecord,
        before: Option<&Held>,
        io: &Io,
    ) -> Option<TableRecord> {
        let is_delete = record.version.tombstone;
        let was_lasting = before.is_some_and(|it| it.is_visible && it.twin.is_lasting());
        let twin = if record.table.is_lasting() && (is_delete || !was_lasting) {
            // A node that does not merge twins may have an entry that has not arrived here.
            TableName::new(record.table.as_str())
        } else if is_delete && before.is_some_and(|it| it.is_hidden) {
            // The owner may return after the tombstone in its own twin has expired.
            lasting_twin(&record.table)
        } else {
            return None;
        };
        let twin = twin.ok()?;
        // Other nodes would refuse a record beyond the limits.
        let network = self.networks.get(&record.network)?;
        self.check_room(network, &twin, false, io).ok()?;
        let keep = self.retention.of_tombstones(&twin);
        Some(tombstone(record, twin, just_before(&record.version), keep))
    }

    /// Returns the tombstones for the values that a newer record in another twin ends. Call it after `record` was
    /// applied to a table that has twins.
    pub(crate) fn end_older_twins(&mut self, record: &TableRecord) -> Vec<TableRecord> {
        let mut held = self.held_in_twins(&record.network, &record.table, record.key.as_str());
        let Some(newest) = held.pop() else {
            return Vec::new();
        };
        let mut endings = Vec::new();
        for older in held.into_iter().filter(Held::has_value) {
            let ending = self.ending(record, &newest.version, &older);
            match ending.filter(|_| newest.is_marked || older.is_marked) {
                Some(ending) => endings.push(ending),
                None => self.note_shadowed(&record.network, older.twin, &record.key),
            }
        }
        endings
    }

    /// Returns the tombstone that ends `older` under the key of `record`. Returns `None` if no version fits in between.
    fn ending(&self, record: &TableRecord, newer: &Version, older: &Held) -> Option<TableRecord> {
        let order = |it: &Version| (it.time, it.owner.clone(), it.stamp);
        let mut version = just_before(newer);
        if order(&version) <= order(&older.version) {
            // An owner would refute a tombstone in its name, but entries of the cluster have none.
            version = Version {
                stamp: Stamp(older.version.stamp.0.next()),
                tombstone: true,
                value_hash: 0,
                ..older.version.clone()
            };
            if !older.twin.options().is_cluster_owned || order(&version) >= order(newer) {
                return None;
            }
        }
        let keep = self.retention.of_delete(&older.twin, older.is_hidden);
        Some(tombstone(record, older.twin.clone(), version, keep))
    }

    /// Returns the records of all twins under a key, the newest one last.
    fn held_in_twins(&self, network: &NetworkId, name: &TableName, key: &str) -> Vec<Held> {
        let network = self.networks.get(network);
        let twins = network.map_or(Vec::new(), |it| it.tables.merged(name).twins());
        let held = twins
            .iter()
            .filter_map(|twin| twin.inspect(key, |record| Held::of(twin, record)));
        let mut held: Vec<Held> = held.collect();
        held.sort_by(|a, b| a.version.cmp(&b.version));
        held
    }
}

/// Checks the condition of a write against the newest record of its key. Returns the action without the condition.
fn unconditional(write: &Write, newest: Option<&Held>) -> Result<WriteAction, WriteError> {
    let place = (&write.network, &write.table, &write.key);
    let visible = newest.filter(|it| it.is_visible);
    let is_kept = newest.is_some_and(Held::has_value);
    match (&write.action, visible) {
        (WriteAction::Put(_) | WriteAction::PutFor { .. }, _) => Ok(write.action.clone()),
        (WriteAction::Create(value), None) => Ok(WriteAction::Put(value.clone())),
        (WriteAction::Create(_), Some(_)) => Err(unexpected(place, Expected::NotVisible)),
        (WriteAction::DeleteKept, _) if is_kept => Ok(WriteAction::DeleteKept),
        (WriteAction::UpdateIf { versions, .. } | WriteAction::DeleteIf { versions }, Some(it))
            if !versions.contains(&it.version.tag()) =>
        {
            Err(WriteError::Changed {
                network: write.network.clone(),
                table: write.table.clone(),
                key: write.key.clone(),
            })
        }
        (WriteAction::Update(value) | WriteAction::UpdateIf { value, .. }, Some(_)) => {
            Ok(WriteAction::Put(value.clone()))
        }
        (WriteAction::Delete | WriteAction::DeleteIf { .. }, Some(_)) => {
            Ok(WriteAction::DeleteKept)
        }
        (_, _) => Err(unexpected(place, Expected::Visible)),
    }
}

fn lasting_twin(name: &TableName) -> Result<TableName, crate::id::NameError> {
    let options = TableOptions::default().stored().cluster_owned();
    TableName::with_options(name.as_str(), options)
}

/// Returns the version of a tombstone that the writer of `version` could have written one tick earlier.
fn just_before(version: &Version) -> Version {
    Version {
        time: LamportTime(version.time.0.saturating_sub(1)),
        tombstone: true,
        value_hash: 0,
        ..version.clone()
    }
}

/// Returns a tombstone for the key of `record` in another twin.
fn tombstone(
    record: &TableRecord,
    twin: TableName,
    version: Version,
    keep: Duration,
) -> TableRecord {
    TableRecord {
        network: record.network.clone(),
        table: twin,
        key: record.key.clone(),
        version,
        kind: WriteKind::Delete,
        body: Body::Tombstone,
        extra: Bytes::new(),
        lifetime: None,
        residual: Some(keep),
    }
}
