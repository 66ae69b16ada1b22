//! The tables as readers on other threads see them.
//!
//! [`Tables`](super::Tables) is the only writer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::memory::{Memory, OWNER_BYTES};
use super::table::{Lookup, Table};
use crate::id::{Key, NetworkId, TableName};
use crate::record::{Digest, Standing};
use crate::sync::RwLock;

/// All tables of the networks that this node is attached to. The engine writes them, any thread reads them.
#[derive(Debug, Default)]
pub struct Store {
    networks: RwLock<BTreeMap<NetworkId, Arc<NetworkTables>>>,
    /// Bytes that all tables use.
    pub(super) memory: Arc<AtomicUsize>,
}

impl Store {
    /// Returns the tables of a network, `None` when this node is not attached to it.
    #[must_use]
    pub fn network(&self, network: &NetworkId) -> Option<Arc<NetworkTables>> {
        self.networks.read().get(network).cloned()
    }

    /// Lists the networks that this node is attached to.
    #[must_use]
    pub fn networks(&self) -> Vec<NetworkId> {
        self.networks.read().keys().cloned().collect()
    }

    /// Returns the bytes that the tables of all networks use.
    #[must_use]
    pub(crate) fn memory(&self) -> usize {
        self.memory.load(Ordering::Relaxed)
    }

    /// Looks up a key as readers see it.
    #[must_use]
    pub fn lookup(&self, network: &NetworkId, table: &TableName, key: &Key) -> Lookup {
        let networks = self.networks.read();
        let Some(tables) = networks.get(network) else {
            return Lookup::Absent;
        };
        let tables = tables.tables.read();
        let table = tables.get(table);
        table.map_or(Lookup::Absent, |table| table.lookup(key))
    }
}

impl Store {
    pub(super) fn insert(&self, network: &NetworkId, tables: &Arc<NetworkTables>) {
        let mut networks = self.networks.write();
        networks.insert(network.clone(), Arc::clone(tables));
    }

    pub(super) fn remove(&self, network: &NetworkId) {
        self.networks.write().remove(network);
    }
}

/// The tables of one network.
#[derive(Debug, Default)]
pub struct NetworkTables {
    tables: RwLock<BTreeMap<TableName, Arc<Table>>>,
    pub(super) memory: Arc<Memory>,
    /// Number of owners whose entries are hidden.
    hidden_owners: AtomicUsize,
    /// Number of callers that are about to detach this node. No other node may then count on this copy.
    pub(crate) leaving: AtomicUsize,
}

impl NetworkTables {
    /// Returns a table, `None` if it holds no record.
    #[must_use]
    pub fn table(&self, table: &TableName) -> Option<Arc<Table>> {
        self.tables.read().get(table).cloned()
    }

    /// Lists the tables, sorted by name.
    #[must_use]
    pub fn tables(&self) -> Vec<Arc<Table>> {
        let mut tables = self.with_local();
        tables.retain(|table| !table.name().is_local());
        tables
    }

    /// Lists the tables together with those that this node does not share.
    pub(crate) fn with_local(&self) -> Vec<Arc<Table>> {
        self.tables.read().values().cloned().collect()
    }

    /// Returns the bytes that the tables use.
    #[must_use]
    pub(crate) fn memory(&self) -> usize {
        self.memory.bytes()
    }

    /// Returns the number of records, dead ones included.
    #[must_use]
    pub fn len(&self) -> usize {
        self.tables.read().values().map(|table| table.len()).sum()
    }

    /// Returns true if there is no record.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the digest of all records that are exchanged.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.tables
            .read()
            .values()
            .fold(Digest::default(), |sum, table| sum.plus(table.digest()))
    }

    pub(super) fn new(memory: Memory) -> Self {
        Self {
            tables: RwLock::default(),
            memory: Arc::new(memory),
            hidden_owners: AtomicUsize::new(0),
            leaving: AtomicUsize::new(0),
        }
    }

    /// Returns true if any entry may be hidden. If it is false, callers can skip the search for hidden entries.
    #[must_use]
    pub fn has_hidden_owners(&self) -> bool {
        self.hidden_owners.load(Ordering::Acquire) > 0
    }

    /// Updates the count of hidden owners. Call it before an owner's visibility becomes `standing`.
    pub(super) fn begin_standing(&self, standing: Standing) {
        self.hidden_owners
            .fetch_add((standing == Standing::Hidden).into(), Ordering::AcqRel);
    }

    /// Updates the count of hidden owners. Call it after an owner has left `standing`, or was removed.
    pub(super) fn end_standing(&self, standing: Standing) {
        self.hidden_owners
            .fetch_sub((standing == Standing::Hidden).into(), Ordering::AcqRel);
    }

    /// Counts the memory of the owners of records.
    pub(super) fn count_owners(&self, before: usize, after: usize) {
        self.memory
            .resize(before * OWNER_BYTES, after * OWNER_BYTES);
    }

    pub(super) fn table_count(&self) -> usize {
        self.tables.read().len()
    }

    /// Returns a table, and creates it if necessary.
    pub(super) fn table_or_new(&self, name: &TableName) -> Arc<Table> {
        let mut tables = self.tables.write();
        if let Some(table) = tables.get(name) {
            return Arc::clone(table);
        }
        let table = Arc::new(Table::new(name.clone(), &self.memory));
        tables.insert(name.clone(), Arc::clone(&table));
        mark_twins(&tables, name);
        table
    }

    /// Returns those of some tables that exist.
    pub(super) fn tables_named(&self, names: &[TableName]) -> Vec<Arc<Table>> {
        let tables = self.tables.read();
        let found = names.iter().filter_map(|name| tables.get(name));
        found.cloned().collect()
    }

    /// Removes tables without records.
    pub(super) fn remove_empty(&self) {
        let mut tables = self.tables.write();
        let empty = tables.values().filter(|table| table.is_empty());
        for table in empty.cloned().collect::<Vec<_>>() {
            tables.remove(table.name());
            table.retire();
            mark_twins(&tables, table.name());
        }
    }
}

/// Notes in the tables of a name whether there are several of them.
fn mark_twins(tables: &BTreeMap<TableName, Arc<Table>>, name: &TableName) {
    let twins: Vec<_> = name.twins().filter_map(|it| tables.get(&it)).collect();
    for twin in &twins {
        twin.set_has_twins(twins.len() > 1);
    }
}
