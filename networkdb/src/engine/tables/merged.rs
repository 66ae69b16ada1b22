//! Reads the twins of a name as one table.
//!
//! Options are part of a table's name, so one name can have four tables, its *twins*. The library keeps them apart. The
//! *merged table* has, under each key, the newest record of all twins. So a newer tombstone or hidden entry wins over
//! an older value. `twins.rs` has the writes.
//!
//! Readers on other threads lock one twin at a time. A write that moves a key stores the value before the tombstone, so
//! a reader that finds a tombstone looks once more.
//!
//! Implements `docs/internals/protocol.md`, section "Twins".

use std::collections::BTreeSet;
use std::sync::Arc;

use super::NetworkTables;
use super::table::{KeyRange, Lookup, RecordRef, Table, TableStats};
use crate::id::{Key, NodeId, TableName, Version};
use crate::record::Digest;

/// The twins of a name, read as one table.
#[derive(Debug)]
pub struct MergedTable<'a> {
    network: &'a NetworkTables,
    /// Names of the twins, whether they exist or not. The first one has no options.
    names: Vec<TableName>,
}

/// Numbers of the keys in a merged table.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct MergedStats {
    /// All keys, by their newest record.
    pub all: TableStats,
    /// Visible entries that are lasting.
    pub lasting: usize,
    /// Visible entries that end with the attachment of the counting node.
    pub own: usize,
}

impl NetworkTables {
    /// Returns the twins of a name as one table. The options of `name` do not matter.
    #[must_use]
    pub fn merged(&self, name: &TableName) -> MergedTable<'_> {
        MergedTable {
            network: self,
            names: name.twins().collect(),
        }
    }

    /// Returns one twin, for code that also reads merged tables.
    pub(crate) fn unmerged(&self, name: &TableName) -> MergedTable<'_> {
        MergedTable {
            network: self,
            names: vec![name.clone()],
        }
    }

    /// Lists the merged tables that hold records, sorted by name.
    #[must_use]
    pub fn merged_tables(&self) -> Vec<MergedTable<'_>> {
        let tables = self.tables();
        let names = tables.iter().filter_map(|table| table.name().merged());
        let names: BTreeSet<TableName> = names.collect();
        names.iter().map(|name| self.merged(name)).collect()
    }
}

impl MergedTable<'_> {
    /// Returns the name, without options.
    #[must_use]
    pub fn name(&self) -> &TableName {
        &self.names[0]
    }

    /// Returns the twins that hold records.
    #[must_use]
    pub(crate) fn twins(&self) -> Vec<Arc<Table>> {
        self.network.tables_named(&self.names)
    }

    /// Returns the digest of all records of all twins.
    #[must_use]
    pub fn digest(&self) -> Digest {
        let digests = self.twins().into_iter().map(|twin| twin.digest());
        digests.fold(Digest::default(), Digest::plus)
    }

    /// Looks up a key. Also returns true if its record is in the lasting twin.
    #[must_use]
    pub fn lookup(&self, key: &str) -> (Lookup, bool) {
        let found = self.inspect(key, |twin, record| (record.lookup(), twin.is_lasting()));
        found.unwrap_or((Lookup::Absent, false))
    }

    /// Calls `each` with the newest record under a key, and with the name of its twin.
    pub fn inspect<T>(
        &self,
        key: &str,
        mut each: impl FnMut(&TableName, &RecordRef<'_>) -> T,
    ) -> Option<T> {
        let twins = self.twins();
        if let [only] = &twins[..] {
            let found = only.inspect(key, |record| {
                (!record.id().tombstone).then(|| each(only.name(), record))
            });
            if let Some(found) = found.flatten() {
                return Some(found);
            }
        }
        loop {
            let (mut version, mut twin) = self.newest(key)?;
            if version.tombstone {
                (version, twin) = self.newest(key)?;
            }
            let found = twin.inspect(key, |record| {
                let is_current = record.version() == version;
                is_current.then(|| each(twin.name(), record))
            });
            if let Some(found) = found.flatten() {
                return Some(found);
            }
        }
    }

    /// Returns the highest version under a key, and the twin that has it.
    pub(super) fn newest(&self, key: &str) -> Option<(Version, Arc<Table>)> {
        let held = self.twins().into_iter().filter_map(|twin| {
            let version = twin.inspect(key, |record| record.version())?;
            Some((version, twin))
        });
        held.max_by(|a, b| a.0.cmp(&b.0))
    }

    /// Sorts some of the keys, for a caller that must not block. Returns true if all are sorted.
    #[must_use]
    pub fn sort_some(&self) -> bool {
        self.twins().iter().all(|twin| twin.sort_some())
    }

    /// Returns the first `limit` keys of a range under which a twin has a value, visible or not.
    #[must_use]
    pub fn keys_in(&self, range: &KeyRange, limit: usize) -> Vec<Key> {
        let twins = self.twins();
        let mut keys = Vec::from_iter(twins.iter().flat_map(|it| it.keys_in(range, limit)));
        if twins.len() > 1 {
            keys.sort();
            keys.dedup();
            keys.truncate(limit);
        }
        keys
    }

    /// Works like [`Table::walk_from`] on the newest records.
    pub(crate) fn walk_from(
        &self,
        position: u64,
        mut each: impl FnMut(&TableName, &RecordRef<'_>),
    ) -> Option<u64> {
        let twins = self.twins();
        if let [only] = &twins[..] {
            return only.walk_from(position, |record| each(only.name(), record));
        }
        let mut keys = BTreeSet::new();
        let ends = twins.iter().filter_map(|twin| {
            twin.walk_from(position, |record| {
                keys.insert((record.hash(), record.key().to_owned()));
            })
        });
        // The buckets of the twins differ in size. The step ends with the smallest one.
        let end = ends.min();
        for (hash, key) in keys {
            if end.is_none_or(|end| hash < end) {
                self.inspect(&key, &mut each);
            }
        }
        end
    }

    /// Calls `each` with the newest record of every key.
    pub fn walk(&self, mut each: impl FnMut(&TableName, &RecordRef<'_>)) {
        let mut position = Some(0);
        while let Some(from) = position {
            position = self.walk_from(from, &mut each);
        }
    }

    /// Counts the keys. `me` is the counting node. Only a name with several twins needs a walk.
    #[must_use]
    pub fn stats(&self, me: &NodeId) -> MergedStats {
        let mut stats = MergedStats::default();
        let mut add_visible = |twin: &TableName, all: usize, own: usize| {
            stats.lasting += if twin.is_lasting() { all } else { 0 };
            stats.own += if twin.options().is_cluster_owned {
                0
            } else {
                own
            };
        };
        let mut all = TableStats::default();
        if let [only] = &self.twins()[..] {
            all = only.stats();
            let own = only.stats_of(|owner| owner.node == *me);
            add_visible(only.name(), all.entries, own.entries);
        } else {
            self.walk(|twin, record| {
                all.add(record);
                if record.value().is_some() {
                    add_visible(twin, 1, usize::from(record.owner().node == *me));
                }
            });
        }
        MergedStats { all, ..stats }
    }
}
