//! Reads the twins of a name as one table.
//!
//! The kind of an entry is part of its table's name in memory, on the disk and on the wire. So one name can have four
//! tables, its *twins*. Programs see only the *merged table*, which has the newest record of all twins under each key.
//! `twins.rs` has the writes.
//!
//! A write that moves a key stores the value, waits until no reader is within a step, and then ends the old value. So
//! each step finds one of the two, although it locks one twin at a time.
//!
//! Implements `docs/internals/protocol.md`, section "Twins".

use std::collections::BTreeSet;
use std::sync::Arc;

use super::NetworkTables;
use super::store::Twins;
use super::table::{Each, KeyRange, RecordRef, Rest, Table, TableStats};
use crate::id::{Key, NodeId, TableName};
use crate::record::Digest;

/// The twins of a name, read as one table.
#[derive(Debug)]
pub struct MergedTable<'a> {
    network: &'a NetworkTables,
    name: TableName,
    /// False if only the twin `name` is read.
    is_merged: bool,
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
        self.view(name, true)
    }

    /// Returns a table as the library and Docker's calls read it: merged, except in the networks of the agents.
    #[must_use]
    pub fn of_programs(&self, name: &TableName) -> MergedTable<'_> {
        self.view(name, !self.id().is_of_agents())
    }

    /// Returns the merged table, or only the twin `name`.
    pub(crate) fn view(&self, name: &TableName, is_merged: bool) -> MergedTable<'_> {
        MergedTable {
            network: self,
            name: name.clone(),
            is_merged,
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
    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &TableName {
        &self.name
    }

    /// Returns the twins that hold records.
    #[must_use]
    pub(crate) fn twins(&self) -> Twins {
        match self.is_merged {
            true => self.network.twins(&self.name),
            false => self.network.table(&self.name).into_iter().collect(),
        }
    }

    /// Calls `read` with the twins. No key loses its value to another twin in the meantime.
    fn in_step<T>(&self, read: impl FnOnce(&[Arc<Table>]) -> T) -> T {
        let _step = self.network.steps.read();
        read(&self.twins())
    }

    /// Returns the digest of all records of all twins.
    #[must_use]
    pub fn digest(&self) -> Digest {
        let twins = self.twins();
        let digests = twins.iter().map(|twin| twin.digest());
        digests.fold(Digest::default(), Digest::plus)
    }

    /// Calls `each` with the newest record under a key, and with the name of its twin.
    pub fn inspect<T>(
        &self,
        key: &str,
        each: impl FnOnce(&TableName, &RecordRef<'_>) -> T,
    ) -> Option<T> {
        self.in_step(|twins| inspect(twins, key, each))
    }

    /// Sorts some of the keys, for a caller that must not block. Returns true if all are sorted.
    #[must_use]
    pub fn sort_some(&self) -> bool {
        self.twins().iter().all(|twin| twin.sort_some())
    }

    /// Returns the first `limit` keys of a range under which a twin has a value, visible or not.
    #[must_use]
    pub fn keys_in(&self, range: &KeyRange, limit: usize) -> Vec<Key> {
        while !self.sort_some() {}
        self.in_step(|twins| keys_in(twins, range, limit))
    }

    /// Calls `each` for the newest records under the first `limit` keys of a range. Returns the rest of the range, if it
    /// may have more keys.
    pub fn step_through(
        &self,
        range: KeyRange,
        limit: usize,
        each: &mut dyn FnMut(&TableName, &RecordRef<'_>),
    ) -> Option<KeyRange> {
        match self.step(Rest::Keys(range, limit), each)? {
            Rest::Keys(rest, _) => Some(rest),
            Rest::FromHash(_) => None,
        }
    }

    /// Works like [`Table::step`] on the newest records.
    pub(crate) fn step(&self, rest: Rest, each: Each<'_>) -> Option<Rest> {
        while matches!(rest, Rest::Keys(..)) && !self.sort_some() {}
        self.in_step(|twins| match (twins, rest) {
            ([only], rest) => only.step(rest, each),
            (_, Rest::FromHash(position)) => walk_from(twins, position, each).map(Rest::FromHash),
            (_, Rest::Keys(mut range, limit)) => {
                let keys = keys_in(twins, &range, limit);
                for key in &keys {
                    inspect(twins, key.as_str(), &mut *each);
                }
                range.skip_through(keys.get(limit - 1)?.as_str());
                Some(Rest::Keys(range, limit))
            }
        })
    }

    /// Works like [`Table::walk_from`] on the newest records.
    pub(crate) fn walk_from(
        &self,
        position: u64,
        mut each: impl FnMut(&TableName, &RecordRef<'_>),
    ) -> Option<u64> {
        match self.step(Rest::FromHash(position), &mut each)? {
            Rest::FromHash(next) => Some(next),
            Rest::Keys(..) => None,
        }
    }

    /// Calls `each` with the newest record of every key.
    pub fn walk(&self, mut each: impl FnMut(&TableName, &RecordRef<'_>)) {
        let mut position = Some(0);
        while let Some(from) = position {
            position = self.walk_from(from, &mut each);
        }
    }

    /// Returns the number of visible entries. It needs no walk, because a key has a value in only one twin.
    pub(crate) fn entries(&self) -> usize {
        self.in_step(|twins| twins.iter().map(|it| it.stats().entries).sum())
    }

    /// Counts the keys. `me` is the counting node. Only a name with several twins needs a walk.
    #[must_use]
    pub fn stats(&self, me: &NodeId) -> MergedStats {
        let mut stats = MergedStats::default();
        let mut add_visible = |twin: &TableName, all: usize, own: usize| match twin.is_lasting() {
            true => stats.lasting += all,
            false => stats.own += own,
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

fn inspect<T>(
    twins: &[Arc<Table>],
    key: &str,
    each: impl FnOnce(&TableName, &RecordRef<'_>) -> T,
) -> Option<T> {
    let twin = match twins {
        [only] => only,
        _ => newest(twins, key)?,
    };
    twin.inspect(key, |record| each(twin.name(), record))
}

/// Returns the twin that has the highest version under a key.
pub(super) fn newest<'a>(twins: &'a [Arc<Table>], key: &str) -> Option<&'a Arc<Table>> {
    let held = twins.iter().filter_map(|twin| {
        let version = twin.inspect(key, |record| record.version())?;
        Some((version, twin))
    });
    held.max_by(|a, b| a.0.cmp(&b.0)).map(|(_, twin)| twin)
}

fn keys_in(twins: &[Arc<Table>], range: &KeyRange, limit: usize) -> Vec<Key> {
    let mut keys = Vec::from_iter(twins.iter().flat_map(|it| it.keys_in(range, limit)));
    if twins.len() > 1 {
        keys.sort();
        keys.dedup();
        keys.truncate(limit);
    }
    keys
}

fn walk_from(twins: &[Arc<Table>], position: u64, each: Each<'_>) -> Option<u64> {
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
            inspect(twins, &key, &mut *each);
        }
    }
    end
}
