//! Counts the records of a [`super::Table`].

use super::{Kind, RecordRef, Table};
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
        match (record.slot.kind, record.owner().standing()) {
            (Kind::Value | Kind::Timed, Standing::Live) => {
                self.entries += 1;
                self.value_bytes += record.slot.value().len();
            }
            (Kind::Value | Kind::Timed, Standing::Hidden) => self.hidden += 1,
            (Kind::Deleted | Kind::Expired | Kind::Elapsed, _) => self.tombstones += 1,
            (Kind::Stub, _) | (Kind::Value | Kind::Timed, Standing::Over) => self.stubs += 1,
        }
    }
}

impl Table {
    /// Returns true if any record has a value, visible or not.
    pub(crate) fn has_values(&self) -> bool {
        self.slots.read().values > 0
    }

    /// Counts the records by walking the table.
    #[must_use]
    pub(crate) fn stats(&self) -> TableStats {
        let mut stats = TableStats::default();
        self.walk(|record| stats.add(record));
        stats
    }
}
