//! Keeps a key in one twin of a name: decides the writes to a merged table, and which values a newer record ends.
//!
//! If two twins have a key, every node ends the older value with a tombstone. Otherwise that value would return when the
//! newer record is forgotten. Each node derives this tombstone itself. None is broadcast, and a sync sends the newer
//! value first, so no reader takes it for a delete.
//!
//! A value that was written to the merged table has a mark in its extra fields. An older value without the mark is set
//! aside, unless a marked one has replaced it: its writer kept the twins apart, and did not mean to lose it.
//!
//! Invariant: an ending tombstone is newer than the value that it ends, and older than the record that causes it. So it
//! never beats that record, in whichever order they reach a node.
//!
//! Implements `docs/internals/protocol.md`, section "Twins".

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::merged::newest;
use super::table::{Expected, RecordRef, Table};
use super::{Network, Prepared, Tables, Write, WriteAction, WriteError, unexpected};
use crate::engine::context::Io;
use crate::id::{LamportTime, NetworkId, Stamp, TableName, TableOptions, Version};
use crate::record::{Body, TableRecord, WriteKind};

/// Extra fields of a value that was written to a merged table: field 1 is true, in the encoding of protobuf.
const MARK: &[u8] = &[0x08, 0x01];

/// Selects the kind of entry for a write to a merged table, by the options of a twin.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Tenure {
    /// A visible entry keeps its kind, and a new one has this kind.
    IfNew(TableOptions),
    /// The entry gets this kind.
    Always(TableOptions),
}

impl Tenure {
    /// Returns the options of the twin for a value. `held` are those of the visible entry.
    fn options(self, held: Option<TableOptions>) -> TableOptions {
        let (Self::IfNew(asked) | Self::Always(asked)) = self;
        let Some(held) = held else { return asked };
        let is_moved = match (held.is_cluster_owned, asked.is_cluster_owned) {
            (true, true) => false,
            (false, false) => asked.is_stored,
            (true, false) | (false, true) => matches!(self, Self::Always(_)),
        };
        if is_moved { asked } else { held }
    }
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

impl Network {
    /// Returns true if a write can go to the table of the last one without a look at the twins.
    fn is_only_twin(&self, write: &Write, tenure: Tenure) -> bool {
        let latest = self.latest.as_ref();
        latest.is_some_and(|it| *it.table.name() == write.table && !it.has_twins())
            && tenure.options(None) == write.table.options()
            && write.action != WriteAction::DeleteKept
    }
}

impl Tables {
    /// Turns a write to a merged table into a record of one twin, or refuses it. For the delete of a hidden entry, also
    /// returns a tombstone for the lasting twin.
    #[inline(always)]
    pub(crate) fn prepare_merged(
        &self,
        (write, tenure): (Write, Tenure),
        stamp: Option<Stamp>,
        now: Instant,
        io: &Io,
    ) -> Result<(Prepared, Option<TableRecord>), WriteError> {
        let network = self.networks.get(&write.network);
        if write.table.is_reserved(&write.network, write.key.as_str()) {
            return Ok((self.prepare(write, b"", stamp, now, io)?, None));
        }
        let is_allowed = || !write.table.is_lasting() || self.is_staying(&write.network);
        if network.is_none_or(|it| it.is_only_twin(&write, tenure) && is_allowed()) {
            return Ok((self.prepare(write, MARK, stamp, now, io)?, None));
        }
        self.prepare_among_twins((write, tenure), stamp, now, io)
    }

    fn prepare_among_twins(
        &self,
        (mut write, tenure): (Write, Tenure),
        stamp: Option<Stamp>,
        now: Instant,
        io: &Io,
    ) -> Result<(Prepared, Option<TableRecord>), WriteError> {
        let held = self.held_in_twins(&write.network, &write.table, write.key.as_str());
        let newest = held.last();
        let visible = newest.filter(|it| it.is_visible);
        let is_update = matches!(
            write.action,
            WriteAction::Update(_) | WriteAction::UpdateIf { .. }
        );
        write.action = unconditional(&write, newest)?;
        let is_delete = write.action == WriteAction::DeleteKept;
        let options = tenure.options(visible.map(|it| it.twin.options()));
        match newest {
            Some(it) if is_delete || it.twin.options() == options => write.table = it.twin.clone(),
            _ if write.table.options() == options => {}
            _ => write.table = TableName::with_options(write.table.as_str(), options)?,
        }
        if write.table.is_lasting() && !self.is_staying(&write.network) {
            let network = write.network;
            return Err(WriteError::Detaching { network });
        }
        let mut prepared = self.prepare(write, MARK, stamp, now, io)?;
        let record = &mut prepared.record;
        if let Some(visible) = visible {
            let place = (&record.network, &visible.twin, &record.key);
            if is_update {
                record.lifetime = self.lifetime_left(place, now);
            }
            if !is_delete {
                record.kind = WriteKind::Update;
            }
        }
        if let Some(other) = newest.filter(|it| it.twin != record.table) {
            // Leave one tick free for the ending tombstone.
            record.version.time = record.version.time.max(other.version.time.next().next());
        }
        let is_hidden = newest.is_some_and(|it| it.is_hidden);
        let lasting = (is_delete && is_hidden).then(|| self.lasting_tombstone(record));
        Ok((prepared, lasting.flatten()))
    }

    /// Returns a second tombstone for the delete of a hidden entry. Its owner may return after the first has expired.
    fn lasting_tombstone(&self, delete: &TableRecord) -> Option<TableRecord> {
        let twin = delete.table.lasting().ok()?;
        // Other nodes would refuse a record beyond the limits.
        let network = self.networks.get(&delete.network)?;
        self.check_room(network, &twin, false).ok()?;
        let keep = self.retention.of_tombstones(&twin);
        Some(tombstone(delete, twin, just_before(&delete.version), keep))
    }

    /// Returns the records that end the older values under the key of `record`, and that set them aside. Call it after
    /// `record` was applied to a table that has twins.
    pub(crate) fn end_older_twins(&self, record: &TableRecord) -> Vec<TableRecord> {
        let (network, key) = (&record.network, record.key.as_str());
        let mut held = self.held_in_twins(network, &record.table, key);
        let newest = held.pop();
        let Some(newest) = newest.filter(|_| !record.table.is_reserved(network, key)) else {
            return Vec::new();
        };
        let mut records = Vec::new();
        for older in held.into_iter().filter(Held::has_value) {
            if !older.is_marked && !newest.is_marked {
                records.extend(self.copy_of((network, &older.twin, &record.key)));
            }
            let version = ending_version(&newest.version, &older);
            let keep = self.retention.of_delete(&older.twin, older.is_hidden);
            records.push(tombstone(record, older.twin, version, keep));
        }
        if !records.is_empty() {
            // Wait for the readers that may have missed the newer record.
            drop(self.networks[network].tables.steps.write());
        }
        records
    }

    /// Returns the value that has replaced a tombstone of `table` in another twin, as it is sent.
    pub(crate) fn successor_of(
        &self,
        tombstone: &TableRecord,
        now: Instant,
    ) -> Option<TableRecord> {
        let (network, key) = (&tombstone.network, tombstone.key.as_str());
        let twins = self.networks.get(network)?.tables.twins(&tombstone.table);
        let twin = newest(&twins, key).filter(|it| *it.name() != tombstone.table)?;
        let record = twin.inspect(key, |held| self.export(network, twin.name(), held, now))??;
        matches!(record.body, Body::Value(_)).then_some(record)
    }

    /// Returns the records of all twins under a key, the newest one last.
    fn held_in_twins(&self, network: &NetworkId, name: &TableName, key: &str) -> Vec<Held> {
        let network = self.networks.get(network);
        let twins = network.map(|it| it.tables.twins(name)).unwrap_or_default();
        let held = twins
            .iter()
            .filter_map(|twin| twin.inspect(key, |record| Held::of(twin, record)));
        let mut held: Vec<Held> = held.collect();
        held.sort_by(|a, b| a.version.cmp(&b.version));
        held
    }
}

/// Returns the version of the tombstone that ends `older`.
fn ending_version(newer: &Version, older: &Held) -> Version {
    let order = |it: &Version| (it.time, it.owner.clone(), it.stamp);
    let version = just_before(newer);
    if order(&version) > order(&older.version) {
        return version;
    }
    Version {
        // A tombstone with the very version of a lasting value would set that aside.
        stamp: match older.twin.is_lasting() {
            true => Stamp(older.version.stamp.0.next()),
            false => older.version.stamp,
        },
        tombstone: true,
        value_hash: 0,
        ..older.version.clone()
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
