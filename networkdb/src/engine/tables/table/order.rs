//! Reads in the order of the keys: prefixes, ranges and pages.
//!
//! The first such read sorts the keys of a table, and from then on each write keeps them sorted. So a table that is
//! never read in order pays nothing. The sorting takes the lock for one bucket at a time, and writes go on in between.
//!
//! The sorted keys do not count towards the memory limit. Otherwise a read could make one node refuse records that
//! all others accept.

use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds};

use smallvec::SmallVec;

use super::slots::{Slot, Slots};
use super::{RecordRef, Table};
use crate::id::Key;
use crate::record::key_hash;

/// Buckets that one call of [`Table::sort_some`] sorts. That takes a few milliseconds.
const BUCKETS_PER_STEP: usize = 256;

/// A key in the tree. A short one is inside its node, so a search misses the cache once for each node, not for each key.
type SortedKey = SmallVec<[u8; 36]>;

/// Consecutive keys, compared by their bytes.
#[derive(Clone, Debug)]
pub struct KeyRange {
    start: Bound<String>,
    end: Bound<String>,
    /// The common beginning of all keys. `start` is not before it.
    prefix: String,
}

impl KeyRange {
    /// Returns the keys that begin with `prefix`.
    #[must_use]
    pub fn prefix(prefix: &str) -> Self {
        Self {
            start: Bound::Included(prefix.to_owned()),
            end: Bound::Unbounded,
            prefix: prefix.to_owned(),
        }
    }

    /// Returns the keys between two bounds.
    #[must_use]
    pub fn between<'a>(bounds: &impl RangeBounds<&'a str>) -> Self {
        Self {
            start: bounds.start_bound().map(|key| (*key).to_owned()),
            end: bounds.end_bound().map(|key| (*key).to_owned()),
            prefix: String::new(),
        }
    }

    /// Drops `key` and the keys before it.
    pub fn skip_through(&mut self, key: &str) {
        if RangeBounds::<str>::contains(&(self.start(), Bound::Unbounded), key) {
            self.start = Bound::Excluded(key.to_owned());
        }
    }

    fn start(&self) -> Bound<&str> {
        self.start.as_ref().map(String::as_str)
    }

    fn select<'a>(&'a self, keys: &'a BTreeSet<SortedKey>) -> impl Iterator<Item = &'a str> {
        let up_to_end = (Bound::Unbounded, self.end.as_ref().map(String::as_str));
        let later = keys.range::<[u8], _>((self.start().map(str::as_bytes), Bound::Unbounded));
        let later = later.map(|key| str::from_utf8(key).expect("copied from a key"));
        later.take_while(move |key| {
            key.starts_with(&self.prefix) && RangeBounds::<str>::contains(&up_to_end, *key)
        })
    }
}

/// The sorted keys of a table.
#[derive(Debug)]
pub(super) struct Order {
    /// Keys of the records that have a value.
    values: BTreeSet<SortedKey>,
    /// Keys of tombstones and stubs. They are apart, so that a read does not pass over deleted entries.
    others: BTreeSet<SortedKey>,
    /// Position of the first bucket whose keys may be missing.
    unsorted: Option<u64>,
}

impl Order {
    fn new() -> Self {
        Self {
            values: BTreeSet::new(),
            others: BTreeSet::new(),
            unsorted: Some(0),
        }
    }

    pub(super) fn insert(&mut self, slot: &Slot) {
        let key = SortedKey::from_slice(slot.key_as_bytes());
        self.set_of(slot).insert(key);
    }

    pub(super) fn remove(&mut self, slot: &Slot) {
        self.set_of(slot).remove(slot.key_as_bytes());
    }

    fn set_of(&mut self, slot: &Slot) -> &mut BTreeSet<SortedKey> {
        match slot.has_value() {
            true => &mut self.values,
            false => &mut self.others,
        }
    }
}

impl Slots {
    /// Returns the order if it has all keys.
    fn complete_order(&self) -> Option<&Order> {
        self.order.as_ref().filter(|it| it.unsorted.is_none())
    }

    /// Sorts the keys of the next bucket. Returns true if all are sorted.
    pub(super) fn sort_bucket(&mut self) -> bool {
        let mut order = self.order.take().unwrap_or_else(Order::new);
        if let Some(position) = order.unsorted {
            let bucket = self.bucket(position);
            bucket.slots.iter().for_each(|slot| order.insert(slot));
            order.unsorted = self.range_end(position, bucket.depth);
        }
        self.order.insert(order).unsorted.is_none()
    }
}

impl Table {
    /// Sorts some of the keys, for a caller that must not block. Returns true if all are sorted.
    pub(crate) fn sort_some(&self) -> bool {
        let is_sorted = self.slots.read().complete_order().is_some();
        is_sorted || (0..BUCKETS_PER_STEP).any(|_| self.slots.write().sort_bucket())
    }

    /// Calls `read` with the sorted keys. Sorts them first if necessary.
    fn in_order<T>(&self, read: impl FnOnce(&Slots, &Order) -> T) -> T {
        loop {
            let slots = self.slots.read();
            if let Some(order) = slots.complete_order() {
                return read(&slots, order);
            }
            drop(slots);
            self.sort_some();
        }
    }

    /// Returns the first `limit` keys of a range whose records have a value, visible or not.
    pub(crate) fn keys_in(&self, range: &KeyRange, limit: usize) -> Vec<Key> {
        self.in_order(|_, order| {
            range
                .select(&order.values)
                .take(limit)
                .map(to_key)
                .collect()
        })
    }

    /// Calls `each` for every record whose key begins with `prefix`, in no particular order.
    pub fn walk_prefix(&self, prefix: &str, mut each: impl FnMut(&RecordRef<'_>)) {
        if prefix.is_empty() {
            return self.walk(each);
        }
        let range = KeyRange::prefix(prefix);
        let keys: Vec<Key> = self.in_order(|_, order| {
            let others = range.select(&order.others);
            range
                .select(&order.values)
                .chain(others)
                .map(to_key)
                .collect()
        });
        for key in keys {
            self.inspect(key.as_str(), &mut each);
        }
    }

    /// Calls `each` for the first `limit` records of a range that have a value. Returns the rest of the range, `None` at its end.
    pub(super) fn walk_in(
        &self,
        mut range: KeyRange,
        limit: usize,
        mut each: impl FnMut(&RecordRef<'_>),
    ) -> Option<KeyRange> {
        let last = self.in_order(|slots, order| {
            let mut keys = Vec::with_capacity(limit);
            keys.extend(range.select(&order.values).take(limit));
            let hashes = Vec::from_iter(keys.iter().map(|key| key_hash(key)));
            slots.prefetch(&hashes);
            for (key, hash) in keys.iter().zip(hashes) {
                let slot = slots.find(hash, key).expect("each sorted key has a record");
                each(&RecordRef { slot });
            }
            keys.get(limit - 1).map(|last| (*last).to_owned())
        })?;
        range.start = Bound::Excluded(last);
        Some(range)
    }
}

fn to_key(key: &str) -> Key {
    Key::new(key).expect("copied from a key")
}
