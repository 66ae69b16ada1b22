//! Tables: the records of every network that this node is attached to.
//!
//! [`Tables`] decides which record is kept under a key, what readers and watchers see of it, and when it is removed.
//! The tables send nothing and know no peer. The caller passes in facts from other parts of the engine, such as the
//! [`OwnerState`] of a record's owner. The caller also broadcasts the changes.
//!
//! Only the version decides whether a record is kept. The record's *stamp* (the id of its owner's attachment) and the
//! state of its owner decide only whether readers see the record. If a node dropped a record because of its stamp, a
//! peer could later send an older record of the same key, and nothing would be left to beat that older record.
//!
//! Invariants:
//! * No record is ever replaced by an older one.
//! * A watcher that applies every [`TableChange`](super::TableChange) in order has exactly what readers see.
//!
//! Implements `docs/internals/protocol.md`, sections "Versions" and "Tables".
//!
//! Tests: `simulate rules`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use super::context::Io;
use super::io::Removal;
use super::retention::{OwnerState, Retention};
use crate::config::{CheckedConfig, Rule};
use crate::id::{Key, LamportTime, NetworkId, NodeId, Stamp, TableName};
use crate::record::{Body, Digest, Standing, StateHash, TableRecord, WriteKind};

mod aside;
mod expiry;
mod export;
mod lifetimes;
mod limits;
mod memory;
mod merged;
mod notify;
mod refute;
mod released;
mod saved;
mod state_hash;
mod store;
pub(crate) mod table;
mod tombstones;
mod twins;
mod write;

pub use memory::Usage;
pub use merged::{MergedStats, MergedTable};
pub use saved::{RecordName, Unsaved};
pub use store::{NetworkTables, Store};
pub use twins::Tenure;
pub use write::{Accepted, Write, WriteAction, WriteError};
pub(crate) use write::{Prepared, unexpected};

use crate::wire::Message;
use bytes::Bytes;
use memory::Memory;
use notify::notify_all_of;
use table::{Applied, Expected, HeldRecord, Lifespan, Owner, RecordWrite, Table, WriteId};
use tombstones::{TombstoneTimes, Tombstones};

/// The tables of all networks. Only the methods of this type change a record.
#[derive(Debug)]
pub(crate) struct Tables {
    config: CheckedConfig,
    retention: Retention,
    networks: BTreeMap<NetworkId, Network>,
    /// The same tables, for readers on other threads.
    store: Arc<Store>,
    is_watched: bool,
    /// Time for which the timer of the times to live is set. This is the time at which the next entry expires.
    lifetime_timer: Option<u64>,
    /// Changes that are not on disk yet. `None` if this node keeps no records on disk.
    unsaved: Option<Unsaved>,
    /// True if records were derived from those on the disk, before changes were listed.
    has_unlisted: bool,
}

/// The records of one network.
#[derive(Debug)]
struct Network {
    tables: Arc<NetworkTables>,
    /// Number of records, dead ones included.
    entries: usize,
    /// Number of records received by broadcast.
    events: u64,
    owners: BTreeMap<(NodeId, Stamp), KnownOwner>,
    /// Writers of entries in cluster-owned tables. These entries are live, whatever happens to their writers.
    writers: BTreeMap<(NodeId, Stamp), KnownOwner>,
    /// Ends of times to live, in milliseconds since the engine started.
    lifetimes: BTreeMap<(u64, TableName, Key), lifetimes::Origin>,
    tombstones: Tombstones,
    /// Tombstones of users' lasting entries.
    lasting_tombstones: Tombstones,
    /// Tombstones of the other stored tables, which are never removed early.
    stored_tombstones: Tombstones,
    /// Table and owner of the last write, cached for the next write.
    latest: Option<Target>,
    /// End of the pause after a sync whose records were refused.
    short_until: Option<Instant>,
}

/// An owner of stored records. An owner is one attachment of one node.
#[derive(Debug)]
struct KnownOwner {
    shared: Arc<Owner>,
    /// True if the owner's records have faded: they expire soon and are no longer sent.
    is_faded: bool,
}

impl KnownOwner {
    fn new(node: NodeId, stamp: Stamp, standing: Standing) -> Self {
        let shared = Owner::new(node, stamp);
        shared.set_standing(standing);
        Self {
            shared: Arc::new(shared),
            is_faded: false,
        }
    }
}

/// The table and the owner of a record.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    table: Arc<Table>,
    owner: Arc<Owner>,
}

/// A reference to a write in a table. If the write was superseded, [`Tables::read`] returns nothing.
#[derive(Clone, Debug)]
pub(crate) struct WriteRef {
    table: Arc<Table>,
    key: Key,
    id: WriteId,
    kind: WriteKind,
}

impl WriteRef {
    /// Returns the table time of the write.
    pub(crate) fn time(&self) -> LamportTime {
        self.id.time
    }
}

impl Target {
    /// Returns true if the network has a table with the same name and other options.
    pub(crate) fn has_twins(&self) -> bool {
        self.table.has_twins()
    }

    /// Returns a reference to a record that was written here.
    pub(crate) fn into_write(self, record: &TableRecord) -> WriteRef {
        WriteRef {
            table: self.table,
            key: record.key.clone(),
            id: WriteId {
                time: record.version.time,
                owner: self.owner,
                tombstone: record.version.tombstone,
            },
            kind: record.kind,
        }
    }
}

impl Tables {
    pub(crate) fn new(config: CheckedConfig, retention: Retention) -> Self {
        Self {
            store: Arc::new(Store::new(retention.started())),
            config,
            retention,
            networks: BTreeMap::new(),
            has_unlisted: false,
            is_watched: false,
            lifetime_timer: None,
            unsaved: None,
        }
    }

    /// Returns the tables for readers on other threads.
    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Enables or disables [`Output::Notify`].
    pub(crate) fn set_watched(&mut self, is_watched: bool) {
        self.is_watched = is_watched;
    }

    /// Creates the tables of a network that this node attaches to.
    pub(crate) fn open(&mut self, network: &NetworkId) {
        let memory = Memory::in_total(&self.store.memory);
        let new = Network {
            tables: Arc::new(NetworkTables::new(network.clone(), memory)),
            entries: 0,
            events: 0,
            owners: BTreeMap::new(),
            writers: BTreeMap::new(),
            lifetimes: BTreeMap::new(),
            tombstones: Tombstones::default(),
            lasting_tombstones: Tombstones::default(),
            stored_tombstones: Tombstones::default(),
            latest: None,
            short_until: None,
        };
        self.store.insert(network, &new.tables);
        self.networks.insert(network.clone(), new);
    }

    /// Drops the tables of a network that this node has left, and notifies watchers.
    pub(crate) fn close(&mut self, network: &NetworkId, io: &mut Io) {
        self.store.remove(network);
        let Some(closed) = self.networks.remove(network) else {
            return;
        };
        for table in closed.tables.with_local() {
            table.retire();
        }
        self.note_detached(network, io);
        closed.tables.count_owners(closed.owners.len(), 0);
        let owners = closed.owners.values().chain(closed.writers.values());
        let owners = owners.map(|owner| &owner.shared);
        for owner in owners.filter(|owner| owner.standing() == Standing::Live) {
            owner.set_standing(Standing::Over);
            if self.is_watched {
                notify_all_of(owner, Some(Removal::Detached), network, &closed.tables, io);
            }
        }
    }

    /// Returns true if this node is attached to a network.
    pub(crate) fn is_open(&self, network: &NetworkId) -> bool {
        self.networks.contains_key(network)
    }

    /// Returns true if this node is attached to a network, and is not about to detach.
    pub(crate) fn is_staying(&self, network: &NetworkId) -> bool {
        let network = self.networks.get(network);
        network.is_some_and(|it| it.tables.leaving.load(std::sync::atomic::Ordering::SeqCst) == 0)
    }

    /// Lists the networks that this node is attached to.
    pub(crate) fn networks(&self) -> impl Iterator<Item = &NetworkId> {
        self.networks.keys()
    }

    /// Returns the number of records in a network, and then the number of records that were received by broadcast.
    pub(crate) fn size(&self, network: &NetworkId) -> Option<(usize, u64)> {
        let network = self.networks.get(network)?;
        Some((network.entries, network.events))
    }

    /// Returns the tables of a network.
    pub(crate) fn tables_of(&self, network: &NetworkId) -> Vec<Arc<Table>> {
        let network = self.networks.get(network);
        network.map_or(Vec::new(), |network| network.tables.tables())
    }

    /// Returns the digest of all records of a network that are exchanged.
    pub(crate) fn digest(&self, network: &NetworkId) -> Option<Digest> {
        Some(self.networks.get(network)?.tables.digest())
    }

    /// Returns the digest of a network as a message for peers, which fetch what they lack.
    pub(crate) fn digest_message(&self, network: &NetworkId, io: &Io) -> Option<Bytes> {
        let message = Message::NetworkDigest {
            network: network.clone(),
            node: io.me.clone(),
            digest: self.digest(network)?,
        };
        Some(message.encode())
    }

    /// Returns a hash of what readers see of a table, `None` if it is too large.
    pub(crate) fn state_hash(&self, network: &NetworkId, table: &TableName) -> Option<StateHash> {
        StateHash::of(&self.networks.get(network)?.tables, table)
    }

    /// Returns a table, `None` if it holds no record.
    pub(crate) fn table(&self, network: &NetworkId, table: &TableName) -> Option<Arc<Table>> {
        self.networks.get(network)?.tables.table(table)
    }

    /// Counts a record that was received by broadcast.
    pub(crate) fn count_event(&mut self, network: &NetworkId) {
        if let Some(network) = self.networks.get_mut(network) {
            network.events += 1;
        }
    }

    /// Moves the clocks to the times of a record from this node's disk.
    pub(crate) fn note_times(&self, record: &TableRecord, io: &mut Io) {
        io.clocks.table.note(record.version.time);
        io.clocks.network.note(record.version.stamp.0);
    }

    /// Returns true if a record of another node may be applied. Refused records are counted.
    pub(crate) fn accepts(&self, record: &TableRecord, io: &mut Io) -> bool {
        let version = &record.version;
        let time = version.time;
        let joined = version.stamp.0;
        if !io.clocks.table.accepts(time) || !io.clocks.network.accepts(joined) {
            io.stats.refused_clock += 1;
            return false;
        }
        let Some(network) = self.networks.get(&record.network) else {
            io.stats.refused_network += 1;
            return false;
        };
        let is_large =
            matches!(&record.body, Body::Value(value) if value.len() > self.config.value_bytes_max);
        if is_large || record.table.is_local() {
            io.stats.refused_limit += 1;
            return false;
        }
        let is_value = matches!(record.body, Body::Value(_));
        if let Err(full) = self.check_room(network, &record.table, is_value)
            && !self.is_held(record)
        {
            full.count(&mut io.stats);
            return false;
        }
        // Move the clocks last, because refused records must not move them.
        io.clocks.table.witness(time).is_ok() && io.clocks.network.witness(joined).is_ok()
    }

    /// Returns the table and owner that were cached by the last write, if `record` has the same table and owner. That
    /// is nearly always the case.
    pub(crate) fn latest_target(&self, record: &TableRecord) -> Option<Target> {
        let latest = self.networks.get(&record.network)?.latest.as_ref()?;
        let is_same = *latest.table.name() == record.table
            && latest.owner.is(&record.version.owner, record.version.stamp)
            && latest.owner.standing() == Standing::Live
            && record.residual.is_none()
            && self.config.is_enabled(Rule::TotalOrder);
        is_same.then(|| latest.clone())
    }

    /// Finds the table and the owner of a record, and creates them if necessary. Returns `None` if the record must not be
    /// kept.
    pub(crate) fn target(
        &mut self,
        record: &TableRecord,
        state: OwnerState,
        now: Instant,
    ) -> Option<Target> {
        let owner = self.owner_of(record, state, now)?;
        let is_over = owner.standing() == Standing::Over;
        let is_live = owner.standing() == Standing::Live && !record.version.tombstone;
        let is_late = self.retention.is_faded(record) && !is_live;
        if is_late && !self.is_held(record) || is_over && !self.config.is_enabled(Rule::Stubs) {
            return None;
        }
        if !self.config.is_enabled(Rule::TotalOrder) && self.is_held_at(record) {
            return None;
        }
        let network = self.networks.get_mut(&record.network)?;
        let table = network.tables.table_or_new(&record.table);
        let target = Target { table, owner };
        // Local writes take their stamp from this cache. So do not cache a record of a cluster-owned table: its writer
        // counts as live even under an old stamp, and the next local write could reuse that old stamp.
        let is_current = !record.table.options().is_cluster_owned;
        network.latest = is_current.then(|| target.clone());
        Some(target)
    }

    fn owner_of(
        &mut self,
        record: &TableRecord,
        state: OwnerState,
        now: Instant,
    ) -> Option<Arc<Owner>> {
        let node = record.version.owner.clone();
        let stamp = record.version.stamp;
        // A new owner that is not live takes its expiry from the remaining time of this record. Exclude tombstones:
        // they can expire sooner than the owner's other records, which would then be removed too early.
        let residual = record.residual.filter(|_| !record.version.tombstone);
        let network = self.networks.get_mut(&record.network)?;
        if record.table.options().is_cluster_owned {
            let writer = network.writers.entry((node.clone(), stamp));
            let writer = writer.or_insert_with(|| KnownOwner::new(node, stamp, Standing::Live));
            return Some(Arc::clone(&writer.shared));
        }
        let before = network.owners.len();
        let owner = network.owners.entry((node.clone(), stamp));
        let owner = owner.or_insert_with(|| {
            network.tables.begin_standing(state.standing);
            let known = KnownOwner::new(node, stamp, state.standing);
            let expires = self.retention.owner_expires(state, residual, now);
            known.shared.set_expires(expires);
            known
        });
        let owner = Arc::clone(&owner.shared);
        network.tables.count_owners(before, network.owners.len());
        Some(owner)
    }

    /// Returns true if any record is stored under the key of `record`.
    fn is_held(&self, record: &TableRecord) -> bool {
        let table = self.table(&record.network, &record.table);
        table.is_some_and(|table| table.holds(record.key.as_str()))
    }

    /// Returns true if the record stored under the key of `record` has the same time.
    fn is_held_at(&self, record: &TableRecord) -> bool {
        let held = self.held(record);
        held.is_some_and(|held| held.version.time == record.version.time)
    }

    fn held(&self, record: &TableRecord) -> Option<HeldRecord> {
        self.table(&record.network, &record.table)?
            .held(&record.key)
    }

    /// Writes a record if it is newer than the stored record, and if the key is in the state that the writer expects.
    pub(crate) fn apply(
        &mut self,
        target: &Target,
        record: &TableRecord,
        expected: Expected,
        now: Instant,
        io: &mut Io,
    ) -> Applied {
        let version = &record.version;
        let standing = target.owner.standing();
        let is_stub = standing == Standing::Over && matches!(record.body, Body::Value(_));
        let expires = match &record.body {
            Body::Value(_) => self.lifetime_end(record.lifetime, now),
            Body::Stub | Body::Tombstone => self.retention.dead_until(record, now),
        };
        // A value is sent to peers unless its owner has faded on this node. The remaining time in the received record
        // is ignored for values, so that all values of one owner fade at the same time.
        let is_exchanged = if version.tombstone {
            !self.retention.is_faded(record)
        } else {
            standing == Standing::Live || !self.has_faded(&record.network, &target.owner)
        };
        let is_local = record.table.is_local();
        let merged = self.merged_value(target, record);
        let applied = target.table.apply(&RecordWrite {
            key: &record.key,
            version,
            owner: &target.owner,
            body: if is_stub { &Body::Stub } else { &record.body },
            extra: &record.extra,
            expires,
            is_exchanged: is_exchanged && !is_local,
            expected,
            is_watched: self.is_watched,
        });
        if let Applied::Newer(change) = &applied {
            if change.is_new_key
                && let Some(network) = self.networks.get_mut(&record.network)
            {
                network.entries += 1;
            }
            self.index_tombstone(record, change.tombstone_before, expires);
            if !version.tombstone {
                self.update_lifetime(record, expires, change, now, io);
            }
            self.note_unsaved(record, change.tag_before, io);
            if !record.table.is_internal() {
                let lifespan = Lifespan::new(&record.table, expires);
                self.notify_change((target, record), (change, lifespan), merged, io);
            }
        }
        applied
    }

    /// Updates the index of tombstones after a write.
    fn index_tombstone(
        &mut self,
        record: &TableRecord,
        before: Option<TombstoneTimes>,
        expires: u64,
    ) {
        let table = &record.table;
        let key = &record.key;
        let version = &record.version;
        if before.is_none() && !version.tombstone {
            return;
        }
        let Some(network) = self.networks.get_mut(&record.network) else {
            return;
        };
        let index = network.tombstones_of(table, &self.retention);
        // Remove the replaced tombstone from the index. Otherwise a key that is deleted again and again would leave
        // many index entries until they expire.
        if let Some(before) = before {
            index.remove(table, key, before);
        }
        if version.tombstone {
            let time = version.time;
            let times = TombstoneTimes { time, expires };
            index.insert(table, key, times);
        }
    }

    /// Lists the stamps under which a node has written in a network.
    pub(crate) fn stamps_of(&self, network: &NetworkId, node: &NodeId) -> Vec<Stamp> {
        let Some(network) = self.networks.get(network) else {
            return Vec::new();
        };
        let from = (node.clone(), Stamp::default());
        let owners = network.owners.range(from..).map(|(name, _)| name);
        let of_node = owners.take_while(|(owner, _)| owner == node);
        of_node.map(|(_, stamp)| *stamp).collect()
    }

    /// Returns the owners of hidden entries.
    pub(crate) fn hidden_owners(&self) -> BTreeSet<(NetworkId, NodeId)> {
        let mut hidden = BTreeSet::new();
        for (network, held) in &self.networks {
            let owners = held.owners.values().map(|owner| &owner.shared);
            let owners = owners.filter(|owner| owner.standing() == Standing::Hidden);
            debug_assert_eq!(owners.clone().count() > 0, held.tables.has_hidden_owners());
            if held.tables.has_hidden_owners() {
                hidden.extend(owners.map(|owner| (network.clone(), owner.node.clone())));
            }
        }
        hidden
    }

    /// Sets the visibility of all entries that a node wrote under a stamp, and notifies watchers.
    pub(crate) fn set_owner_state(
        &mut self,
        (network, node, stamp): (&NetworkId, &NodeId, Stamp),
        state: OwnerState,
        now: Instant,
        io: &mut Io,
    ) {
        let Some(held) = self.networks.get_mut(network) else {
            return;
        };
        let Some(owner) = held.owners.get_mut(&(node.clone(), stamp)) else {
            return;
        };
        let standing = state.standing;
        held.tables.begin_standing(standing);
        let before = owner.shared.set_standing(standing);
        held.tables.end_standing(before);
        if before == standing {
            return;
        }
        let expires = self.retention.owner_expires(state, None, now);
        owner.shared.set_expires(expires);
        let was_faded = std::mem::take(&mut owner.is_faded);
        let owner = Arc::clone(&owner.shared);
        let tables = held.tables.tables();
        let was_live = before == Standing::Live;
        let is_live = standing == Standing::Live;
        if self.is_watched && was_live != is_live {
            let removal = Removal::by_owner(standing);
            notify_all_of(&owner, removal, network, &held.tables, io);
        }
        for table in tables {
            if was_faded {
                table.set_exchanged_of(&owner, true);
            }
            if standing == Standing::Over {
                table.drop_values_of(&owner);
            }
            self.note_unsaved_of(&owner, network, &table, io);
        }
    }
}

#[cfg(test)]
mod tests;
