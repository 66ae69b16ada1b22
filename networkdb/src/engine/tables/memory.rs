//! The memory of the tables, and its limit.
//!
//! Every table adds up the memory of its records: keys, values, slots, buckets, the directory and the index of
//! tombstones, rounded up as the allocator does. A write of this node that exceeds `memory_max` is refused. Records of
//! other nodes may use an eighth more. So if all nodes have equal limits, the writing node refuses first, and the nodes
//! do not diverge. Deletes always work, and so does replacing a value by a smaller one.
//!
//! If records of a network were refused, the network is *short* of memory: this node neither offers nor requests syncs
//! of that network, because each sync would transfer the same refused records. The node syncs again when the tables
//! have shrunk to the limit. The node also retries periodically, because it may have missed deletes that would free
//! memory.
//!
//! Implements `docs/internals/protocol.md`, section "Memory".

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use super::{Tables, WriteError};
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

/// Counters of the memory in use: one for a single network, and one for the total of all networks.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    network: AtomicUsize,
    total: Arc<AtomicUsize>,
}

impl Memory {
    /// Returns the counters for a new network. Its memory is also added to `total`.
    pub(super) fn in_total(total: &Arc<AtomicUsize>) -> Self {
        Self {
            network: AtomicUsize::default(),
            total: Arc::clone(total),
        }
    }

    /// Returns the bytes in use by the network.
    pub(super) fn bytes(&self) -> usize {
        self.network.load(Ordering::Relaxed)
    }

    /// Records that an allocation has changed its size from `before` to `after` bytes.
    pub(super) fn resize(&self, before: usize, after: usize) {
        for sum in [&self.network, &*self.total] {
            sum.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        }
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

    /// Returns true if storing a value under a key would exceed a memory limit. A smaller value may always replace a
    /// larger one.
    fn exceeds(&self, place: (&NetworkId, &TableName, &Key), value: &[u8], max: usize) -> bool {
        let (network, table, key) = place;
        let key_bytes = key.as_str().len();
        let more = record_bytes(key_bytes, key_bytes + value.len(), 0);
        if self.memory().saturating_add(more) <= max {
            return false;
        }
        let table = self.table(network, table);
        let held = table.and_then(|table| table.inspect(key.as_str(), |held| held.value_bytes()));
        held.flatten().is_none_or(|held| held < value.len())
    }

    /// Returns an error if there is no memory for a value that this node wants to write.
    pub(super) fn check_memory(
        &self,
        place: (&NetworkId, &TableName, &Key),
        body: &Body,
    ) -> Result<(), WriteError> {
        let bytes_max = self.config.memory_max;
        match body {
            Body::Value(value) if self.exceeds(place, value, bytes_max) => {
                Err(WriteError::OutOfMemory { bytes_max })
            }
            Body::Value(_) | Body::Stub | Body::Tombstone => Ok(()),
        }
    }

    /// Returns true if there is memory for a record of another node. Otherwise counts the refusal, and pauses the syncs
    /// of the record's network.
    pub(crate) fn has_memory(&mut self, record: &TableRecord, now: Instant, io: &mut Io) -> bool {
        let max = self.config.memory_max;
        let max = max.saturating_add(max / 8);
        let is_refused = match &record.body {
            Body::Value(value) => {
                let place = (&record.network, &record.table, &record.key);
                self.exceeds(place, value, max)
            }
            Body::Stub | Body::Tombstone => self.memory() > max && !self.is_held(record),
        };
        if is_refused {
            io.stats.refused_memory += 1;
            if let Some(network) = self.networks.get_mut(&record.network) {
                network.short_since = Some(now);
            }
        }
        !is_refused
    }

    /// Returns true if syncs of a network would only bring records that are refused.
    pub(crate) fn is_short(&self, network: &NetworkId, now: Instant) -> bool {
        let since = self
            .networks
            .get(network)
            .and_then(|network| network.short_since);
        let pause = self.config.reap_interval / 6;
        since.is_some_and(|since| now.saturating_duration_since(since) < pause)
            && self.memory() > self.config.memory_max
    }
}
