//! Counts the records of a [`super::Table`].
//!
//! An owner's entries are hidden without a write to the table. So the table counts the entries of each owner, and a
//! reader adds up these counts.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Kind, Owner, RecordRef, Slot, Table};
use crate::record::Standing;

/// Numbers of records in a table, by what readers see of them.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct TableStats {
    /// Visible entries.
    pub entries: usize,
    /// Total size of the values of the visible entries.
    pub value_bytes: usize,
    /// Entries whose owner has failed.
    pub hidden: usize,
    /// Tombstones.
    pub tombstones: usize,
    /// Entries whose owner has left the network. They are kept without their values.
    pub stubs: usize,
}

impl TableStats {
    /// Counts a record.
    pub(crate) fn add(&mut self, record: &RecordRef<'_>) {
        let slot = record.slot;
        match slot.kind {
            Kind::Value | Kind::Timed => self.add_entries(&slot.owner, 1, slot.value().len()),
            Kind::Deleted | Kind::Expired | Kind::Elapsed => self.tombstones += 1,
            Kind::Stub => self.stubs += 1,
        }
    }

    fn add_entries(&mut self, owner: &Owner, entries: usize, value_bytes: usize) {
        match owner.standing() {
            Standing::Live => {
                self.entries += entries;
                self.value_bytes += value_bytes;
            }
            Standing::Hidden => self.hidden += entries,
            Standing::Over => self.stubs += entries,
        }
    }
}

/// Numbers of the records in a table, as its writes leave them.
#[derive(Debug, Default)]
pub(super) struct Counts {
    /// The owners that have entries, by their address in memory.
    owners: BTreeMap<usize, Owned>,
    /// Records that have a value, elapsed ones included.
    values: usize,
    tombstones: usize,
    /// Memory of the tombstones.
    pub(super) tombstone_bytes: usize,
    stubs: usize,
    /// Size of all keys and values.
    data_bytes: usize,
}

/// The entries of one owner.
#[derive(Debug)]
struct Owned {
    owner: Arc<Owner>,
    entries: usize,
    value_bytes: usize,
}

impl Counts {
    pub(super) fn insert(&mut self, slot: &Slot) {
        self.values += usize::from(slot.has_value());
        self.data_bytes += data_bytes(slot);
        if slot.is_tombstone() {
            self.tombstone_bytes += slot.bytes();
        }
        match slot.kind {
            Kind::Value | Kind::Timed => {
                let owned = self.owners.entry(Arc::as_ptr(&slot.owner).addr());
                let owned = owned.or_insert_with(|| Owned {
                    owner: Arc::clone(&slot.owner),
                    entries: 0,
                    value_bytes: 0,
                });
                owned.entries += 1;
                owned.value_bytes += slot.value().len();
            }
            Kind::Deleted | Kind::Expired | Kind::Elapsed => self.tombstones += 1,
            Kind::Stub => self.stubs += 1,
        }
    }

    pub(super) fn remove(&mut self, slot: &Slot) {
        self.values -= usize::from(slot.has_value());
        self.data_bytes -= data_bytes(slot);
        if slot.is_tombstone() {
            self.tombstone_bytes -= slot.bytes();
        }
        match slot.kind {
            Kind::Value | Kind::Timed => {
                let address = Arc::as_ptr(&slot.owner).addr();
                let owned = self.owners.get_mut(&address).expect("counted before");
                owned.entries -= 1;
                owned.value_bytes -= slot.value().len();
                if owned.entries == 0 {
                    self.owners.remove(&address);
                }
            }
            Kind::Deleted | Kind::Expired | Kind::Elapsed => self.tombstones -= 1,
            Kind::Stub => self.stubs -= 1,
        }
    }
}

fn data_bytes(slot: &Slot) -> usize {
    let value = slot.has_value().then(|| slot.value().len());
    slot.key_as_bytes().len() + value.unwrap_or(0)
}

impl Table {
    /// Returns the size of the keys and values of all records.
    #[cfg(feature = "disk")]
    pub(crate) fn data_bytes(&self) -> usize {
        self.slots.read().counts.data_bytes
    }

    /// Returns true if any record has a value, visible or not.
    pub(crate) fn has_values(&self) -> bool {
        self.slots.read().counts.values > 0
    }

    /// Counts the records.
    #[must_use]
    pub(crate) fn stats(&self) -> TableStats {
        self.stats_of(|_| true)
    }

    /// Counts the records, but of the entries only those of some owners.
    pub(crate) fn stats_of(&self, is_counted: impl Fn(&Owner) -> bool) -> TableStats {
        let counts = &self.slots.read().counts;
        let mut stats = TableStats {
            tombstones: counts.tombstones,
            stubs: counts.stubs,
            ..TableStats::default()
        };
        for owned in counts.owners.values().filter(|it| is_counted(&it.owner)) {
            stats.add_entries(&owned.owner, owned.entries, owned.value_bytes);
        }
        stats
    }
}
