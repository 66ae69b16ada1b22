//! The memory of the tables, and its limit.
//!
//! Every table adds up the memory of its records: keys, values, slots, buckets, the directory and the index of
//! tombstones, rounded up as the allocator does. A write of this node that exceeds `memory_max` is refused. Records of
//! other nodes may use an eighth more. So if all nodes have equal limits, the writing node refuses first, and the nodes
//! do not diverge. Deletes always work, and so does replacing a value by a smaller one.
//!
//! The tables of the agents have a *reserve*: they may always take a quarter of the limit, whatever users have stored.
//!
//! If records of a sync were refused, the network is *short* of memory: this node neither offers nor requests syncs of
//! that network for a while, because each sync would transfer the same refused records. The pause is brief, because a
//! sync also brings the deletes that free memory. It ends when the tables have shrunk to the limit.
//!
//! Implements `docs/internals/protocol.md`, section "Memory".

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::{NetworkTables, Store, Tables, WriteError};
use crate::config::CheckedConfig;
use crate::engine::context::Io;
use crate::id::{Key, NetworkId, TableName};
use crate::record::{Body, TableRecord};

/// Allocation unit in bytes. The size of an allocation, including its header, is rounded up to a multiple of this unit.
const UNIT_BYTES: usize = 16;
/// Memory of a slot, including its share of the unused slots in its bucket.
const SLOT_BYTES: usize = 48;
/// Memory of an index entry, including its share of the unused space in the B-tree.
const INDEX_BYTES: usize = 85;
/// Size of the header of a reference-counted string.
const SHARED_BYTES: usize = 16;
/// Memory of an owner, including its index entry.
pub(super) const OWNER_BYTES: usize = 256;

/// Digest rounds for which a network is at least short.
const SHORT_ROUNDS: u32 = 3;
/// Time by which each refused byte lengthens that pause. So refused records use at most 20 MB/s.
const SHORT_PER_BYTE: Duration = Duration::from_nanos(50);

/// Returns the memory of an allocation.
fn allocation(bytes: usize) -> usize {
    (bytes + UNIT_BYTES / 2)
        .next_multiple_of(UNIT_BYTES)
        .max(2 * UNIT_BYTES)
}

/// Returns the memory of a record. `key` and `data` are sizes in bytes, and `indexes` is the number of indexes that
/// list the record.
///
/// All indexes share one copy of the key, so that copy is counted once.
pub(super) fn record_bytes(key: usize, data: usize, indexes: usize) -> usize {
    let name = if indexes > 0 {
        allocation(SHARED_BYTES + key)
    } else {
        0
    };
    SLOT_BYTES + allocation(data) + indexes * INDEX_BYTES + name
}

/// Memory of a table.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Usage {
    /// All bytes.
    pub bytes: usize,
    /// The part that tombstones take.
    pub tombstone_bytes: usize,
}

/// The total to which a table adds, in addition to that of all tables.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Share {
    Agents,
    Releasable,
    Other,
}

impl Share {
    pub(super) fn of(network: &NetworkId, table: &TableName) -> Self {
        match table {
            _ if table.is_of_agents(network) => Self::Agents,
            _ if table.is_releasable(network) => Self::Releasable,
            _ => Self::Other,
        }
    }
}

/// Bytes in use by all networks.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    all: AtomicUsize,
    /// The part that the tables of the agents take.
    agents: AtomicUsize,
    /// The part that tombstones of users' lasting entries take.
    releasable: AtomicUsize,
}

impl Totals {
    pub(super) fn all(&self) -> usize {
        self.all.load(Ordering::Relaxed)
    }

    /// Returns true if the tables of the agents take less than their reserve.
    fn has_reserve(&self, config: &CheckedConfig) -> bool {
        self.agents.load(Ordering::Relaxed) < config.memory_max / 4
    }
}

fn resize(sum: &AtomicUsize, before: usize, after: usize) {
    sum.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
}

/// Counters of the memory in use: one for a single network, and those for all networks.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    network: AtomicUsize,
    totals: Arc<Totals>,
}

impl Memory {
    /// Returns the counters for a new network. Its memory is also added to `totals`.
    pub(super) fn in_total(totals: &Arc<Totals>) -> Self {
        Self {
            network: AtomicUsize::default(),
            totals: Arc::clone(totals),
        }
    }

    /// Returns the bytes in use by the network.
    pub(super) fn bytes(&self) -> usize {
        self.network.load(Ordering::Relaxed)
    }

    /// Records that an allocation has changed its size from `before` to `after` bytes.
    pub(super) fn resize(&self, before: usize, after: usize) {
        resize(&self.network, before, after);
        resize(&self.totals.all, before, after);
    }

    /// Records that a table has changed its size.
    pub(super) fn count(&self, share: Share, before: Usage, after: Usage) {
        self.resize(before.bytes, after.bytes);
        match share {
            Share::Agents => resize(&self.totals.agents, before.bytes, after.bytes),
            Share::Releasable => resize(
                &self.totals.releasable,
                before.tombstone_bytes,
                after.tombstone_bytes,
            ),
            Share::Other => {}
        }
    }
}

impl NetworkTables {
    /// Returns true if the tables of the agents take less than their reserve.
    pub(super) fn has_reserve(&self, config: &CheckedConfig) -> bool {
        self.memory.totals.has_reserve(config)
    }

    /// Returns the memory of the tables of a name.
    #[must_use]
    pub fn usage(&self, name: &TableName) -> Usage {
        let mut sum = Usage::default();
        for usage in self.twins(name).iter().map(|it| it.usage()) {
            sum.bytes += usage.bytes;
            sum.tombstone_bytes += usage.tombstone_bytes;
        }
        sum
    }
}

impl Store {
    /// Lists all tables with their memory, the largest one first.
    #[must_use]
    pub fn usages(&self) -> Vec<(Usage, NetworkId, TableName)> {
        let mut all = std::collections::BTreeSet::new();
        for tables in self.networks().iter().filter_map(|it| self.network(it)) {
            for name in tables.merged_tables().iter().map(|it| it.name()) {
                all.insert((tables.usage(name), tables.id().clone(), name.clone()));
            }
        }
        all.into_iter().rev().collect()
    }
}

impl Tables {
    /// Returns the bytes that the tables of all networks use.
    fn memory(&self) -> usize {
        self.store.memory()
    }

    /// Returns the bytes that the tables use, and the bytes that they may use.
    pub(crate) fn memory_and_limit(&self) -> (usize, usize) {
        (self.memory(), self.config.memory_max)
    }

    /// Returns true if storing a record under a key would exceed a memory limit. A dead record may always replace
    /// another record, and a smaller value a larger one.
    fn exceeds(&self, place: (&NetworkId, &TableName, &Key), body: &Body, max: usize) -> bool {
        let (network, table, key) = place;
        let key_bytes = key.as_str().len();
        let value_bytes = match body {
            Body::Value(value) => Some(value.len()),
            Body::Stub | Body::Tombstone => None,
        };
        let more = value_bytes.map_or(0, |it| record_bytes(key_bytes, key_bytes + it, 0));
        if self.memory().saturating_add(more) <= max
            || table.is_of_agents(network) && self.store.memory.has_reserve(&self.config)
        {
            return false;
        }
        let held = self.networks.get(network).and_then(|it| {
            let merged = it.tables.view(table, table.is_twin());
            merged.inspect(key.as_str(), |_, held| held.value_bytes())
        });
        held.is_none_or(|held| held < value_bytes)
    }

    /// Returns an error if there is no memory for a value that this node wants to write.
    pub(super) fn check_memory(
        &self,
        place: (&NetworkId, &TableName, &Key),
        body: &Body,
    ) -> Result<(), WriteError> {
        let bytes_max = self.config.memory_max;
        match body {
            Body::Value(_) if self.exceeds(place, body, bytes_max) => {
                Err(WriteError::OutOfMemory { bytes_max })
            }
            Body::Value(_) | Body::Stub | Body::Tombstone => Ok(()),
        }
    }

    /// Returns true if there is memory for a record of another node. Otherwise counts the refusal.
    ///
    /// Tombstones of lasting entries do not count, up to the size of the limit. They are released only when all nodes
    /// have the same records, so a node that refused records because of them would keep them.
    pub(crate) fn has_memory(&self, record: &TableRecord, io: &mut Io) -> bool {
        let max = self.config.memory_max;
        let releasable = self.store.memory.releasable.load(Ordering::Relaxed);
        let max = max.saturating_add(max / 8 + releasable.min(max));
        let place = (&record.network, &record.table, &record.key);
        let is_refused = self.exceeds(place, &record.body, max);
        io.stats.refused_memory += u64::from(is_refused);
        !is_refused
    }

    /// Pauses the syncs of a network, because one has brought a record that was refused.
    pub(crate) fn note_short(&mut self, record: &TableRecord, now: Instant) {
        let Some(network) = self.networks.get_mut(&record.network) else {
            return;
        };
        let bytes = match &record.body {
            Body::Value(value) => value.len(),
            Body::Stub | Body::Tombstone => 0,
        };
        let bytes = u32::try_from(SLOT_BYTES + bytes).unwrap_or(u32::MAX);
        let running = network.short_until.filter(|until| *until > now);
        let until = running.unwrap_or(now + self.config.digest_period * SHORT_ROUNDS);
        let latest = now + self.config.reap_interval / 6;
        network.short_until = Some(latest.min(until + SHORT_PER_BYTE * bytes));
    }

    /// Returns true if syncs of a network would only bring records that are refused.
    pub(crate) fn is_short(&self, network: &NetworkId, now: Instant) -> bool {
        let until = self.networks.get(network).and_then(|it| it.short_until);
        until.is_some_and(|until| now < until) && self.memory() > self.config.memory_max
    }
}
