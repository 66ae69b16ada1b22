//! The tables as readers on other threads see them.
//!
//! [`Tables`](super::Tables) is the only writer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::memory::{Memory, OWNER_BYTES, Share, Totals};
use super::table::{Lifespan, Lookup, Table};
use crate::id::{Key, NetworkId, TableName};
use crate::record::{Digest, Standing};
use crate::sync::RwLock;

/// All tables of the networks that this node is attached to. The engine writes them, any thread reads them.
#[derive(Debug)]
pub struct Store {
    networks: RwLock<BTreeMap<NetworkId, Arc<NetworkTables>>>,
    /// Bytes that all tables use.
    pub(super) memory: Arc<Totals>,
    /// The start of the engine, from which the times in its tables count.
    started: Instant,
}

impl Store {
    /// Returns the time at which an entry expires, if it has a time to live.
    pub(crate) fn expires(&self, lifespan: Lifespan) -> Option<Instant> {
        self.started
            .checked_add(Duration::from_millis(lifespan.end()?))
    }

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
        self.memory.all()
    }

    /// Returns true if this node has a lasting entry of a user in a network.
    #[must_use]
    pub fn has_lasting_entries(&self, network: &NetworkId) -> bool {
        let is_of_user = |table: &Arc<Table>| {
            let id = network.as_str();
            let is_reserved = table.name().is_reserved(network, id) && table.is_visible(id);
            table.name().is_lasting() && table.stats().entries > usize::from(is_reserved)
        };
        let tables = self.network(network).filter(|_| !network.is_of_agents());
        tables.is_some_and(|it| it.tables().iter().any(is_of_user))
    }

    /// Looks up a key in one twin.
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
    pub(super) fn new(started: Instant) -> Self {
        Self {
            networks: RwLock::default(),
            memory: Arc::default(),
            started,
        }
    }

    pub(super) fn insert(&self, network: &NetworkId, tables: &Arc<NetworkTables>) {
        let mut networks = self.networks.write();
        networks.insert(network.clone(), Arc::clone(tables));
    }

    pub(super) fn remove(&self, network: &NetworkId) {
        self.networks.write().remove(network);
    }
}

/// The tables of one name.
pub(crate) type Twins = Arc<[Arc<Table>]>;

/// The tables of one network.
#[derive(Debug)]
pub struct NetworkTables {
    id: NetworkId,
    tables: RwLock<BTreeMap<TableName, Arc<Table>>>,
    /// The same tables by their names without options.
    twins: RwLock<BTreeMap<Box<str>, Twins>>,
    /// Held by a reader for each step over several twins. See `merged.rs`.
    pub(super) steps: RwLock<()>,
    pub(super) memory: Arc<Memory>,
    /// Number of owners whose entries are hidden.
    hidden_owners: AtomicUsize,
    /// Number of callers that are about to detach this node. No other node may then count on this copy.
    pub(crate) leaving: AtomicUsize,
    is_complete: AtomicBool,
}

impl super::Tables {
    /// Returns true if this node has had the tables of a network.
    pub(crate) fn is_complete(&self, network: &NetworkId) -> bool {
        self.networks
            .get(network)
            .is_some_and(|it| it.tables.is_complete())
    }

    /// Notes that this node has the tables of a network. Returns true if that is new.
    pub(crate) fn set_complete(&self, network: &NetworkId) -> bool {
        let network = self.networks.get(network);
        network.is_some_and(|it| !it.tables.is_complete.swap(true, Ordering::AcqRel))
    }
}

impl NetworkTables {
    /// Returns true once this node has had the tables of its peers. Until then, a missing entry may exist.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Acquire)
    }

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

    pub(super) fn id(&self) -> &NetworkId {
        &self.id
    }

    pub(super) fn new(id: NetworkId, memory: Memory) -> Self {
        Self {
            id,
            twins: RwLock::default(),
            steps: RwLock::default(),
            tables: RwLock::default(),
            memory: Arc::new(memory),
            hidden_owners: AtomicUsize::new(0),
            leaving: AtomicUsize::new(0),
            is_complete: AtomicBool::new(false),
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
        let share = Share::of(&self.id, name);
        let table = Arc::new(Table::new(name.clone(), &self.memory, share));
        tables.insert(name.clone(), Arc::clone(&table));
        self.list_twins(&tables, name);
        table
    }

    /// Returns the tables of a name. The options of `name` do not matter.
    pub(crate) fn twins(&self, name: &TableName) -> Twins {
        let twins = self.twins.read();
        twins.get(name.as_str()).cloned().unwrap_or_default()
    }

    /// Removes tables without records.
    pub(super) fn remove_empty(&self) {
        let mut tables = self.tables.write();
        let empty = tables.values().filter(|table| table.is_empty());
        for table in empty.cloned().collect::<Vec<_>>() {
            tables.remove(table.name());
            table.retire();
            self.list_twins(&tables, table.name());
        }
    }

    /// Updates the list of the tables of a name, and notes in each whether there are several.
    fn list_twins(&self, tables: &BTreeMap<TableName, Arc<Table>>, name: &TableName) {
        let found = name.twins().filter_map(|it| tables.get(&it));
        let found: Twins = found.cloned().collect();
        for twin in found.iter() {
            twin.set_has_twins(found.len() > 1);
        }
        let mut twins = self.twins.write();
        match found.is_empty() {
            true => twins.remove(name.as_str()),
            false => twins.insert(name.as_str().into(), found),
        };
    }
}
