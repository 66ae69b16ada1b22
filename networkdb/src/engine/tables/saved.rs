//! Records that a node keeps on disk: those that it has written, and all records of stored tables. Tombstones are included.
//!
//! [`Unsaved`] lists the names of records that have changed. A thread outside the engine takes the list, reads the
//! current records from the [`Store`], and writes them to disk. So the engine never waits for the disk, and an entry
//! that is written often is saved once. When the list is longer than the tables, all records are saved again.
//!
//! Implements `docs/internals/protocol.md`, section "Resuming".

use std::sync::Arc;
use std::time::Duration;

use super::table::{Owner, RecordRef, Table};
use super::{Store, Tables};
use crate::config::Rule;
use crate::engine::context::Io;
use crate::engine::io::Output;
use crate::id::{Key, NetworkId, NodeId, NodeTag, TableName};
use crate::record::{Body, Standing, TableRecord, WriteKind};

/// Number of names that the list can always hold. It also holds two for each record.
const NAMES_MAX: usize = 1 << 17;

/// Name of a record: network, table and key.
pub type RecordName = (NetworkId, TableName, Key);

/// Changes of the records that a node keeps on disk, since they were last saved.
#[derive(Clone, Debug, Default)]
pub struct Unsaved {
    /// Names of the records that have changed. A name can occur more than once.
    pub names: Vec<RecordName>,
    /// The networks that this node has left. Their records are removed from disk before `names` are saved.
    pub detached: Vec<NetworkId>,
    /// True if `names` is incomplete. All current records must then be saved, and any other record must be removed from
    /// disk.
    pub is_all: bool,
    /// Time at which the list was taken, in milliseconds since the engine started.
    pub taken: u64,
    /// The time by which the wall clock is ahead of those of the other members.
    pub clock_ahead: Duration,
    /// Number of records in the tables when the list was taken.
    records: usize,
    /// True if the driver was notified that the list is not empty.
    is_announced: bool,
    /// True if the list has a change of this node's own records. Such a change is more urgent, because it may exist
    /// nowhere else.
    has_own: bool,
}

impl Unsaved {
    /// Returns true if nothing has changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.detached.is_empty() && !self.is_all
    }

    /// Adds later changes.
    pub(crate) fn extend(&mut self, later: Self) {
        self.names.extend(later.names);
        self.detached.extend(later.detached);
        self.is_all |= later.is_all;
        (self.taken, self.clock_ahead) = (later.taken, later.clock_ahead);
        self.limit_to(later.records);
    }

    fn limit_to(&mut self, records: usize) {
        self.records = records;
        if self.is_all || self.names.len() >= NAMES_MAX.max(2 * self.records) {
            self.is_all = true;
            (self.names, self.detached) = Default::default();
        }
    }

    fn add(&mut self, name: RecordName) {
        if !self.is_all {
            self.names.push(name);
        }
    }
}

impl Tables {
    /// Returns true if records are restored from disk. `is_own` selects whether the question is about this node's own
    /// records or about the records of other nodes.
    pub(crate) fn restores(&self, is_own: bool) -> bool {
        self.config.is_enabled(match is_own {
            true => Rule::RecordsOnDisk,
            false => Rule::StoredTables,
        })
    }

    /// Begins to list changes of the records that this node keeps on disk.
    pub(crate) fn list_unsaved(&mut self, is_all: bool, io: &mut Io) {
        self.unsaved = Some(Unsaved {
            is_all: is_all || self.has_unlisted,
            ..Unsaved::default()
        });
        self.announce_unsaved(io);
    }

    /// Notes that a record was derived from others, which may happen while they are restored.
    pub(crate) fn note_derived(&mut self) {
        self.has_unlisted |= self.unsaved.is_none();
    }

    /// Returns true if this node keeps records on disk.
    pub(crate) fn is_saving(&self) -> bool {
        self.unsaved.is_some()
    }

    /// Returns true if the list has a change that this node has made.
    #[cfg(feature = "node")]
    pub(crate) fn has_own_unsaved(&self) -> bool {
        self.unsaved.as_ref().is_some_and(|it| it.has_own)
    }

    /// Takes the list of changes.
    pub(crate) fn take_unsaved(&mut self, now: u64) -> Unsaved {
        let unsaved = self.unsaved.as_mut().map(std::mem::take);
        Unsaved {
            taken: now,
            records: self.count_records(),
            ..unsaved.unwrap_or_default()
        }
    }

    fn count_records(&self) -> usize {
        self.networks.values().map(|it| it.entries).sum()
    }

    /// Marks a record as unsaved if it is on disk or belongs there. `before` is the owner of the previous record under
    /// the same key.
    pub(super) fn note_unsaved(
        &mut self,
        record: &TableRecord,
        before: Option<NodeTag>,
        io: &mut Io,
    ) {
        let me = io.me.tag();
        if let Some(unsaved) = &mut self.unsaved
            && (record.version.owner.tag() == me || before == Some(me) || record.table.is_stored())
        {
            unsaved.add((
                record.network.clone(),
                record.table.clone(),
                record.key.clone(),
            ));
            let is_own = record.version.owner.tag() == me || before == Some(me);
            unsaved.is_announced &= unsaved.has_own || !is_own;
            unsaved.has_own |= is_own;
            self.announce_unsaved(io);
        }
    }

    /// Marks the records of an owner in a stored table as unsaved, because their retention time has begun or ended.
    pub(super) fn note_unsaved_of(
        &mut self,
        owner: &Arc<Owner>,
        network: &NetworkId,
        table: &Table,
        io: &mut Io,
    ) {
        let is_stored = table.name().is_stored();
        let Some(unsaved) = self.unsaved.as_mut().filter(|_| is_stored) else {
            return;
        };
        table.walk(|held| {
            if Arc::ptr_eq(held.owner(), owner) {
                let key = Key::new(held.key()).expect("written from a key");
                unsaved.add((network.clone(), table.name().clone(), key));
            }
        });
        self.announce_unsaved(io);
    }

    /// Marks a record of a stored table as unsaved, because it was removed.
    pub(super) fn note_removed(&mut self, name: RecordName, io: &mut Io) {
        if let Some(unsaved) = &mut self.unsaved {
            unsaved.add(name);
            self.announce_unsaved(io);
        }
    }

    /// Notes that this node has left a network.
    pub(super) fn note_detached(&mut self, network: &NetworkId, io: &mut Io) {
        if let Some(unsaved) = &mut self.unsaved {
            unsaved.is_announced &= unsaved.has_own;
            unsaved.has_own = true;
            unsaved.detached.push(network.clone());
            self.announce_unsaved(io);
        }
    }

    fn announce_unsaved(&mut self, io: &mut Io) {
        if self
            .unsaved
            .as_ref()
            .is_some_and(|it| it.names.len() >= NAMES_MAX)
        {
            let records = self.count_records();
            self.unsaved.iter_mut().for_each(|it| it.limit_to(records));
        }
        if let Some(unsaved) = &mut self.unsaved
            && !unsaved.is_announced
            && !unsaved.is_empty()
        {
            unsaved.is_announced = true;
            io.push(Output::SaveRecords);
        }
    }
}

impl Store {
    /// Returns the record under a name if the node `me` keeps it on disk. `now` is in milliseconds since the engine
    /// started.
    #[must_use]
    pub fn saved_record(
        &self,
        me: &NodeId,
        (network, table, key): &RecordName,
        now: u64,
    ) -> Option<TableRecord> {
        let table = self.network(network)?.table(table)?;
        let save = |held: &RecordRef<'_>| saved_form(me, network, &table, held, now);
        table.inspect(key.as_str(), save).flatten()
    }

    /// Estimates the size of the records that the node `me` keeps on disk, if each needs `overhead` bytes more than its
    /// key and value.
    #[cfg(feature = "disk")]
    pub(crate) fn saved_bytes(&self, me: &NodeId, overhead: usize) -> u64 {
        let networks = self
            .networks()
            .into_iter()
            .filter_map(|it| self.network(&it));
        let sizes = networks.flat_map(|it| it.with_local()).map(|table| {
            let all = table.data_bytes() + overhead * table.len();
            if table.name().is_stored() {
                return all;
            }
            let own = table.stats_of(|it| it.node == *me);
            let others = table.stats().value_bytes.saturating_sub(own.value_bytes);
            let rest = all.saturating_sub(own.value_bytes + others) / table.len().max(1);
            own.value_bytes + rest * (own.entries + own.tombstones)
        });
        sizes.sum::<usize>() as u64
    }

    /// Calls `each` with all records that the node `me` keeps on disk, until `each` fails. `now` is in milliseconds
    /// since the engine started. No lock is held during `each`, so a slow `each` does not block writers.
    pub fn each_saved_record<E>(
        &self,
        me: &NodeId,
        now: u64,
        mut each: impl FnMut(TableRecord) -> Result<(), E>,
    ) -> Result<(), E> {
        for network in self.networks() {
            let tables = self.network(&network);
            for table in tables.map_or(Vec::new(), |tables| tables.with_local()) {
                let mut position = Some(0);
                while let Some(from) = position {
                    let mut found = Vec::new();
                    let save = |held: &RecordRef<'_>| {
                        found.extend(saved_form(me, &network, &table, held, now));
                    };
                    position = table.walk_from(from, save);
                    found.into_iter().try_for_each(&mut each)?;
                }
            }
        }
        Ok(())
    }
}

/// Returns a record as it is kept on disk, `None` if it does not belong there or has expired.
fn saved_form(
    me: &NodeId,
    network: &NetworkId,
    table: &Table,
    held: &RecordRef<'_>,
    now: u64,
) -> Option<TableRecord> {
    let owner = held.owner();
    let is_stored = table.name().is_stored();
    let is_live = owner.standing() == Standing::Live;
    if !is_stored && (owner.node != *me || !is_live) {
        return None;
    }
    let left = |end: u64| Duration::from_millis(end.saturating_sub(now).max(1));
    let (body, expires) = held.body();
    let expires = expires.or_else(|| owner.expires());
    if body == Body::Stub || expires.is_some_and(|expires| expires <= now) {
        return None;
    }
    Some(TableRecord {
        network: network.clone(),
        table: table.name().clone(),
        key: Key::new(held.key()).expect("written from a key"),
        version: held.version(),
        kind: match body {
            Body::Value(_) | Body::Stub => WriteKind::Create,
            Body::Tombstone => WriteKind::Delete,
        },
        body,
        extra: held.extra(),
        lifetime: held.lifetime_end().map(left),
        residual: expires.map(left),
    })
}
