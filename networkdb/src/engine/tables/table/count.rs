//! Counts the records of a [`super::Table`].

use super::{Kind, Table};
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

impl Table {
    /// Returns true if any record has a value, visible or not.
    pub(crate) fn has_values(&self) -> bool {
        self.slots.read().values > 0
    }

    /// Counts the records by walking the table.
    #[must_use]
    pub fn stats(&self) -> TableStats {
        let mut stats = TableStats::default();
        self.walk(
            |record| match (record.slot.kind, record.owner().standing()) {
                (Kind::Value | Kind::Timed, Standing::Live) => {
                    stats.entries += 1;
                    stats.value_bytes += record.slot.value().len();
                }
                (Kind::Value | Kind::Timed, Standing::Hidden) => stats.hidden += 1,
                (Kind::Deleted | Kind::Expired | Kind::Elapsed, _) => stats.tombstones += 1,
                (Kind::Stub, _) | (Kind::Value | Kind::Timed, Standing::Over) => stats.stubs += 1,
            },
        );
        stats
    }
}
