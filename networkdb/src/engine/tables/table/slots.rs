//! The extendible hash table inside a [`super::Table`]: slots, buckets and the directory that points to them.
//!
//! The hash function, XXH3, has no secret, so a client that chooses keys can make their hashes collide. To bound the
//! memory, the depth of the directory is limited by the number of entries. A bucket that exceeds [`BUCKET_ENTRIES`] at
//! that depth gets an index of its keys instead of splitting.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;

use super::count::Counts;
use super::order::Order;
use super::{HeldRecord, Owner, RecordWrite, TombstoneTimes};
use crate::engine::tables::memory::{Usage, record_bytes};
use crate::id::{LamportTime, TableName, Version};
use crate::record::{
    Body, Digest, EXPIRED, Standing, fixed_digest_part, key_hash, range_of, record_digest_of,
};

/// Entries in a bucket before it splits.
pub(super) const BUCKET_ENTRIES: usize = 16;
/// Number of slots by which a bucket grows. Doubling its size instead would leave a third of the slots empty.
const GROWTH: usize = 4;
/// Largest depth of the directory, which has 2^depth places.
const DEPTH_MAX: u32 = 24;
/// Limit on the size of the directory: it has at most 2^`PLACE_BITS` places for each entry. Only colliding keys reach
/// this limit.
const PLACE_BITS: u32 = 4;

/// Size of a table without records, with its name and its place in the store.
const TABLE_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Kind {
    Value,
    /// A value with a time to live.
    Timed,
    /// A value whose time to live is over. Readers do not see it.
    Elapsed,
    Stub,
    /// The tombstone of a deleted entry.
    Deleted,
    /// The tombstone of an entry whose time to live was over.
    Expired,
}

/// One entry. It takes 40 bytes, plus one allocation for its key and value.
#[derive(Debug)]
pub(super) struct Slot {
    /// The leading half of the key's hash.
    leading: u32,
    key_bytes: u8,
    extra_bytes: u8,
    pub(super) kind: Kind,
    pub(super) is_exchanged: bool,
    pub(super) time: LamportTime,
    pub(super) owner: Arc<Owner>,
    /// The key, followed by
    /// * for a value: its hash, the end of its time to live if there is one, the extra fields and the value,
    /// * for a stub: the hash of the value,
    /// * for a tombstone: its expiry.
    ///
    /// Times are in milliseconds since the engine started.
    data: Box<[u8]>,
}

/// Size of the hash of a value.
const HASH_BYTES: usize = 16;
/// Size of a time.
const TIME_BYTES: usize = 8;

impl Slot {
    /// Returns the leading 32 bits of the key's hash, padded with zeros. No range of hashes needs more bits.
    pub(super) fn hash(&self) -> u64 {
        u64::from(self.leading) << 32
    }

    pub(super) fn key_as_bytes(&self) -> &[u8] {
        &self.data[..usize::from(self.key_bytes)]
    }

    pub(super) fn key(&self) -> &str {
        std::str::from_utf8(self.key_as_bytes()).expect("written from a key, which is UTF-8")
    }

    /// Returns what follows the key.
    fn tail(&self) -> &[u8] {
        &self.data[usize::from(self.key_bytes)..]
    }

    pub(super) fn has_value(&self) -> bool {
        matches!(self.kind, Kind::Value | Kind::Timed | Kind::Elapsed)
    }

    pub(super) fn is_tombstone(&self) -> bool {
        matches!(self.kind, Kind::Deleted | Kind::Expired)
    }

    /// Returns two offsets into the bytes after the key: that of the time, and that of the extra fields.
    fn offsets(&self) -> (usize, usize) {
        match self.kind {
            Kind::Value | Kind::Stub => (HASH_BYTES, HASH_BYTES),
            Kind::Timed | Kind::Elapsed => (HASH_BYTES, HASH_BYTES + TIME_BYTES),
            Kind::Deleted | Kind::Expired => (0, TIME_BYTES),
        }
    }

    pub(super) fn extra(&self) -> &[u8] {
        let from = self.offsets().1;
        &self.tail()[from..from + usize::from(self.extra_bytes)]
    }

    pub(super) fn value(&self) -> &[u8] {
        &self.tail()[self.offsets().1 + usize::from(self.extra_bytes)..]
    }

    /// Returns the expiry of a tombstone, or the end of a value's time to live.
    pub(super) fn expires(&self) -> Option<u64> {
        let (from, end) = self.offsets();
        let time = self.tail()[from..end].try_into();
        time.map(u64::from_le_bytes).ok()
    }

    pub(super) fn set_expires(&mut self, expires: u64) {
        let (from, end) = self.offsets();
        let key_bytes = usize::from(self.key_bytes);
        let time = &mut self.data[key_bytes + from..key_bytes + end];
        if time.len() == TIME_BYTES {
            time.copy_from_slice(&expires.to_le_bytes());
        }
    }

    /// Returns the hash of the value, which is part of the version.
    pub(super) fn value_hash(&self) -> u128 {
        match self.kind {
            Kind::Value | Kind::Timed | Kind::Elapsed | Kind::Stub => {
                let hash = self.tail()[..HASH_BYTES].try_into();
                u128::from_le_bytes(hash.expect("written with a hash"))
            }
            Kind::Deleted => 0,
            Kind::Expired => EXPIRED,
        }
    }

    pub(super) fn version(&self) -> Version {
        Version {
            time: self.time,
            owner: self.owner.node.clone(),
            stamp: self.owner.stamp,
            tombstone: self.is_tombstone(),
            value_hash: self.value_hash(),
        }
    }

    /// Compares the version of the slot with another, in the order of [`Version`].
    pub(super) fn cmp_version(&self, other: &Version) -> Ordering {
        self.time
            .cmp(&other.time)
            .then_with(|| self.owner.node.cmp(&other.owner))
            .then_with(|| self.owner.stamp.cmp(&other.stamp))
            .then_with(|| self.is_tombstone().cmp(&other.tombstone))
            .then_with(|| self.value_hash().cmp(&other.value_hash))
    }

    pub(super) fn digest(&self, table: &TableName) -> Digest {
        let node = &self.owner.node;
        let stamp = self.owner.stamp;
        let tombstone = self.is_tombstone();
        let fixed = fixed_digest_part(self.time, (node, stamp), tombstone, self.value_hash());
        record_digest_of(table, self.key_as_bytes(), node, &fixed)
    }

    pub(super) fn held(&self) -> HeldRecord {
        HeldRecord {
            version: self.version(),
            value: self
                .has_value()
                .then(|| Bytes::copy_from_slice(self.value())),
        }
    }

    /// Returns the memory of the record.
    pub(super) fn bytes(&self) -> usize {
        let places = match self.kind {
            Kind::Value | Kind::Stub => 0,
            Kind::Timed | Kind::Elapsed => 1,
            Kind::Deleted | Kind::Expired => 2,
        };
        record_bytes(self.key_bytes.into(), self.data.len(), places)
    }

    /// Returns the times of a tombstone.
    pub(super) fn tombstone_times(&self) -> Option<TombstoneTimes> {
        let expires = self.expires().filter(|_| self.is_tombstone())?;
        let time = self.time;
        Some(TombstoneTimes { time, expires })
    }

    /// Returns the end of a value's time to live.
    pub(super) fn lifetime_end(&self) -> Option<u64> {
        self.expires().filter(|_| self.has_value())
    }

    pub(super) fn is_visible(&self) -> bool {
        matches!(self.kind, Kind::Value | Kind::Timed) && self.owner.standing() == Standing::Live
    }

    pub(super) fn visible_value(&self) -> Option<Bytes> {
        self.is_visible()
            .then(|| Bytes::copy_from_slice(self.value()))
    }

    /// Drops the value and keeps its hash, which is part of the version.
    fn make_stub(&mut self) {
        self.data = self.data[..usize::from(self.key_bytes) + HASH_BYTES].into();
        self.extra_bytes = 0;
        self.kind = Kind::Stub;
    }
}

/// Entries whose hashes begin with the same bits. The bucket fits one cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(super) struct Bucket {
    pub(super) depth: u8,
    /// The last byte of each key's hash, for the first [`BUCKET_ENTRIES`] slots. A lookup compares a whole key only if
    /// this byte matches.
    tags: [u8; BUCKET_ENTRIES],
    pub(super) digest: Digest,
    pub(super) slots: Vec<Slot>,
}

impl Bucket {
    fn new(depth: u8, slots: Vec<Slot>, digest: Digest) -> Self {
        let mut bucket = Self {
            depth,
            digest,
            slots,
            ..Self::default()
        };
        for (tag, slot) in bucket.tags.iter_mut().zip(&bucket.slots) {
            *tag = tag_of(key_hash(slot.key()));
        }
        bucket
    }

    /// Finds a key in a bucket without an index.
    fn find(&self, hash: u64, key: &[u8]) -> Option<usize> {
        let tag = tag_of(hash);
        let tagged = self.tags.iter().take(self.slots.len()).zip(0..);
        tagged
            .filter(|(known, _)| **known == tag)
            .map(|(_, at)| at)
            .find(|at: &usize| self.slots[*at].key_as_bytes() == key)
    }

    fn push(&mut self, hash: u64, slot: Slot) {
        if let Some(tag) = self.tags.get_mut(self.slots.len()) {
            *tag = tag_of(hash);
        }
        if self.slots.len() == self.slots.capacity() && self.slots.len() < BUCKET_ENTRIES {
            self.slots.reserve_exact(GROWTH);
        }
        self.slots.push(slot);
    }

    fn swap_remove(&mut self, at: usize) -> Slot {
        let removed = self.slots.swap_remove(at);
        if let (Some(tag), Some(moved)) = (self.tags.get_mut(at), self.slots.get(at)) {
            *tag = tag_of(key_hash(moved.key()));
        }
        removed
    }
}

/// Returns the last byte of a hash. The last byte is used because the keys in one bucket share their first bits.
fn tag_of(hash: u64) -> u8 {
    hash.to_le_bytes()[0]
}

#[derive(Debug)]
pub(super) struct Slots {
    pub(super) depth: u8,
    pub(super) directory: Vec<u32>,
    pub(super) buckets: Vec<Bucket>,
    /// Positions of the keys in the buckets that hold more than [`BUCKET_ENTRIES`].
    positions: BTreeMap<Box<[u8]>, usize>,
    /// The keys in order, once the table has been read in order.
    pub(super) order: Option<Order>,
    pub(super) recent: Option<super::recent::RecentKeys>,
    pub(super) entries: usize,
    pub(super) counts: Counts,
    pub(super) digest: Digest,
    /// Digests of ranges of hashes, see `ranges`. Empty in a small table.
    pub(super) sums: Vec<Digest>,
    /// Memory of all records.
    record_bytes: usize,
    /// Memory of the table when it was last counted.
    pub(super) counted: Usage,
}

pub(super) fn new_slot(hash: u64, write: &RecordWrite<'_>) -> Slot {
    let key = write.key.as_str().as_bytes();
    let expires = write.expires;
    let hash_of_value = write.version.value_hash;
    let time = expires.to_le_bytes();
    let value_hash = hash_of_value.to_le_bytes();
    let extra = write.extra;
    let (kind, data) = match write.body {
        Body::Value(value) if expires == 0 => {
            (Kind::Value, [key, &value_hash, extra, value].concat())
        }
        Body::Value(value) => {
            let data = [key, &value_hash, &time, extra, value].concat();
            (Kind::Timed, data)
        }
        Body::Stub => (Kind::Stub, [key, &value_hash].concat()),
        Body::Tombstone if hash_of_value == EXPIRED => (Kind::Expired, [key, &time].concat()),
        Body::Tombstone => (Kind::Deleted, [key, &time].concat()),
    };
    let has_extra = matches!(write.body, Body::Value(_));
    let extra_bytes = if has_extra { extra.len() } else { 0 };
    Slot {
        leading: u32::try_from(hash >> 32).expect("half of 64 bits"),
        time: write.version.time,
        owner: Arc::clone(write.owner),
        data: data.into(),
        key_bytes: u8::try_from(key.len()).expect("a key is at most 255 bytes"),
        extra_bytes: u8::try_from(extra_bytes).expect("extra fields are at most 255 bytes"),
        kind,
        is_exchanged: write.is_exchanged,
    }
}

impl Slots {
    pub(super) fn new() -> Self {
        Self {
            depth: 0,
            directory: vec![0],
            buckets: vec![Bucket::default()],
            positions: BTreeMap::new(),
            order: None,
            recent: None,
            entries: 0,
            counts: Counts::default(),
            digest: Digest::default(),
            sums: Vec::new(),
            record_bytes: 0,
            counted: Usage::default(),
        }
    }

    /// Returns the memory of the table.
    pub(super) fn bytes(&self) -> usize {
        let buckets = self.buckets.capacity() * size_of::<Bucket>();
        let directory = self.directory.capacity() * size_of::<u32>();
        let sums = self.sums.capacity() * size_of::<Digest>();
        TABLE_BYTES + self.record_bytes + buckets + directory + sums
    }

    pub(super) fn index(&self, hash: u64) -> usize {
        self.directory[range_of(hash, self.depth)] as usize
    }

    pub(super) fn bucket(&self, hash: u64) -> &Bucket {
        &self.buckets[self.index(hash)]
    }

    pub(super) fn find(&self, hash: u64, key: &str) -> Option<&Slot> {
        let (bucket, found) = self.locate(hash, key);
        found.map(|at| &self.buckets[bucket].slots[at])
    }

    /// Loads the records with some hashes into the processor's cache.
    ///
    /// A lookup in a large table waits for the memory four times in a row. Each loop here makes one of these loads for all
    /// hashes, and the processor waits for them together.
    pub(super) fn prefetch(&self, hashes: &[u64]) {
        let buckets = Vec::from_iter(hashes.iter().map(|hash| self.bucket(*hash)));
        black_box(buckets.iter().map(|it| it.slots.len()).sum::<usize>());
        let mut slots = Vec::with_capacity(hashes.len());
        for (bucket, hash) in buckets.iter().zip(hashes) {
            let tagged = bucket.tags.iter().position(|tag| *tag == tag_of(*hash));
            slots.extend(tagged.and_then(|at| bucket.slots.get(at)));
        }
        black_box(slots.iter().map(|it| it.data.len()).sum::<usize>());
        let ends = slots
            .iter()
            .map(|it| it.data[0] ^ it.data[it.data.len() - 1]);
        black_box(ends.fold(0, |all, byte| all ^ byte));
    }

    pub(super) fn locate(&self, hash: u64, key: &str) -> (usize, Option<usize>) {
        let bucket = self.index(hash);
        let key = key.as_bytes();
        let found = if self.buckets[bucket].slots.len() <= BUCKET_ENTRIES {
            self.buckets[bucket].find(hash, key)
        } else {
            self.positions.get(key).copied()
        };
        (bucket, found)
    }

    /// Adds an entry. The caller splits the bucket if [`Self::can_split`] returns true.
    pub(super) fn push(&mut self, bucket: usize, hash: u64, slot: Slot) {
        self.record_bytes += slot.bytes();
        self.counts.insert(&slot);
        if let Some(order) = &mut self.order {
            order.insert(&slot);
        }
        let at = self.buckets[bucket].slots.len();
        if at > BUCKET_ENTRIES {
            self.positions.insert(slot.key_as_bytes().into(), at);
        }
        self.buckets[bucket].push(hash, slot);
        self.entries += 1;
        if at == BUCKET_ENTRIES && !self.can_split(bucket) {
            self.index_keys(bucket);
        }
    }

    pub(super) fn remove(&mut self, bucket: usize, at: usize) -> Slot {
        self.entries -= 1;
        let removed = self.buckets[bucket].swap_remove(at);
        self.record_bytes -= removed.bytes();
        self.counts.remove(&removed);
        if let Some(order) = &mut self.order {
            order.remove(&removed);
        }
        let slots = &self.buckets[bucket].slots;
        if slots.len() < BUCKET_ENTRIES {
            return removed;
        }
        self.positions.remove(removed.key_as_bytes());
        if slots.len() == BUCKET_ENTRIES {
            self.forget_positions(bucket);
        } else if let Some(moved) = slots.get(at) {
            self.positions.insert(moved.key_as_bytes().into(), at);
        }
        removed
    }

    /// Replaces the record with the same key, and returns the old record.
    pub(super) fn replace(&mut self, bucket: usize, at: usize, slot: Slot) -> Slot {
        self.record_bytes += slot.bytes();
        self.counts.insert(&slot);
        let held = &mut self.buckets[bucket].slots[at];
        if let Some(order) = &mut self.order
            && held.has_value() != slot.has_value()
        {
            order.remove(held);
            order.insert(&slot);
        }
        let replaced = std::mem::replace(held, slot);
        self.record_bytes -= replaced.bytes();
        self.counts.remove(&replaced);
        replaced
    }

    /// Marks a value whose time to live is over.
    pub(super) fn elapse(&mut self, bucket: usize, at: usize) {
        let slot = &mut self.buckets[bucket].slots[at];
        self.counts.remove(slot);
        slot.kind = Kind::Elapsed;
        self.counts.insert(slot);
    }

    /// Turns the values of an owner into stubs.
    pub(super) fn make_stubs(&mut self, owner: &Arc<Owner>) {
        let slots = self.buckets.iter_mut().flat_map(|bucket| &mut bucket.slots);
        let is_due = |slot: &&mut Slot| slot.has_value() && Arc::ptr_eq(&slot.owner, owner);
        for slot in slots.filter(is_due) {
            self.record_bytes -= slot.bytes();
            self.counts.remove(slot);
            self.order.iter_mut().for_each(|order| order.remove(slot));
            slot.make_stub();
            self.order.iter_mut().for_each(|order| order.insert(slot));
            self.counts.insert(slot);
            self.record_bytes += slot.bytes();
        }
    }

    /// Indexes the keys of a bucket if it holds many entries.
    fn index_keys(&mut self, bucket: usize) {
        let slots = &self.buckets[bucket].slots;
        if slots.len() > BUCKET_ENTRIES {
            let keys = slots.iter().map(|slot| slot.key_as_bytes().into());
            self.positions.extend(keys.zip(0..));
        }
    }

    /// Removes a bucket's keys from the index. The index has either all keys of a bucket or none, so the loop ends at
    /// the first key that is not in the index.
    fn forget_positions(&mut self, bucket: usize) {
        for slot in &self.buckets[bucket].slots {
            if self.positions.remove(slot.key_as_bytes()).is_none() {
                break;
            }
        }
    }

    /// Returns true if the bucket with this hash has an index.
    #[cfg(test)]
    pub(super) fn has_index(&self, hash: u64) -> bool {
        let mut slots = self.bucket(hash).slots.iter();
        slots.all(|slot| self.positions.contains_key(slot.key_as_bytes()))
    }

    /// Returns true if a bucket is full, and the number of entries allows another bit of depth.
    pub(super) fn can_split(&self, bucket: usize) -> bool {
        let bucket = &self.buckets[bucket];
        let depth_max = (self.entries.max(1).ilog2() + PLACE_BITS).min(DEPTH_MAX);
        bucket.slots.len() > BUCKET_ENTRIES && u32::from(bucket.depth) < depth_max
    }

    /// Returns the first hash after the range of the bucket at `position`, `None` at the end.
    pub(super) fn range_end(&self, position: u64, depth: u8) -> Option<u64> {
        let range = range_of(position, depth) + 1;
        if range >= 1 << depth {
            return None;
        }
        Some((range as u64) << (64 - u32::from(depth)))
    }

    /// Adds the digest of a record with this hash.
    pub(super) fn add_digest(&mut self, bucket: usize, hash: u64, digest: Digest) {
        self.change_digests(bucket, hash, |sum| sum.plus(digest));
    }

    /// Subtracts the digest of a record with this hash.
    pub(super) fn subtract_digest(&mut self, bucket: usize, hash: u64, digest: Digest) {
        self.change_digests(bucket, hash, |sum| sum.minus(digest));
    }

    fn change_digests(&mut self, bucket: usize, hash: u64, change: impl Fn(Digest) -> Digest) {
        self.digest = change(self.digest);
        let bucket = &mut self.buckets[bucket];
        bucket.digest = change(bucket.digest);
        if let Some(sum) = self.sum_mut(hash) {
            *sum = change(*sum);
        }
    }

    /// Splits the bucket `index`, which holds `hash`, by the next bit of the hashes.
    pub(super) fn split(&mut self, index: usize, hash: u64, digest_of: impl Fn(&Slot) -> Digest) {
        let depth = self.buckets[index].depth;
        if depth == self.depth {
            self.directory = self.directory.iter().flat_map(|at| [*at, *at]).collect();
            self.depth += 1;
            self.keep_sums(&digest_of);
        }
        self.forget_positions(index);
        let bit = 1 << (63 - u32::from(depth));
        let slots = std::mem::take(&mut self.buckets[index].slots);
        let mut upper = Vec::new();
        let mut lower = Vec::new();
        let room = (slots.len() / 2).next_multiple_of(GROWTH);
        upper.reserve_exact(room);
        lower.reserve_exact(room);
        for slot in slots {
            let half = if slot.hash() & bit == 0 {
                &mut lower
            } else {
                &mut upper
            };
            if half.len() == half.capacity() && half.len() < BUCKET_ENTRIES {
                half.reserve_exact(GROWTH);
            }
            half.push(slot);
        }
        let upper_digest = upper
            .iter()
            .filter(|slot| slot.is_exchanged)
            .fold(Digest::default(), |sum, slot| sum.plus(digest_of(slot)));
        let lower_digest = self.buckets[index].digest.minus(upper_digest);
        self.buckets[index] = Bucket::new(depth + 1, lower, lower_digest);
        let new = self.buckets.len();
        self.buckets
            .push(Bucket::new(depth + 1, upper, upper_digest));
        self.index_keys(index);
        self.index_keys(new);
        let new = u32::try_from(new).expect("at most 2^25 buckets");
        // The places of the bucket in the directory are consecutive. The upper half now points to the new bucket.
        let places = 1_usize << (self.depth - depth);
        let first = range_of(hash, depth) * places;
        self.directory[first + places / 2..first + places].fill(new);
    }
}
