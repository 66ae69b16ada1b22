//! One table of one network: entries ordered by the hash of their key, shared by the engine and all readers.
//!
//! An extendible hash table (Fagin et al. 1979): a directory of 2^depth places points to buckets of some 16 entries,
//! and a full bucket splits in two. The order by hash has three advantages. A lookup touches one bucket. The digest of
//! any range of hashes is a sum over buckets, so two nodes find their differences without listing equal records. The
//! position of a *walk* (an iteration) stays valid across writes, so a walk holds the lock for one bucket at a time.
//!
//! The engine is the only writer. A reader waits for at most one update of an entry, including a split. Visibility is not
//! stored with a record but read from its [`Owner`], so hiding or restoring all entries of a node is one atomic store.
//!
//! A record is *exchanged* if it is part of digests and syncs. Invariant: `digest` is the sum of the hashes of all
//! exchanged records. Implements `docs/internals/protocol.md`, section "Tables".

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use self::slots::{Kind, Slot, Slots, new_slot};
use super::memory::{Memory, Share, Usage};
use super::tombstones::TombstoneTimes;
use crate::id::{Key, LamportTime, NodeId, NodeTag, TableName, Version};
use crate::record::{Body, Digest, Standing, key_hash, range_of};
use crate::sync::{AtomicBool, RwLock};

mod copies;
mod count;
mod exchange;
mod order;
mod owner;
mod ranges;
mod recent;
mod slots;

pub(crate) use copies::{Each, Rest, copies};
pub use count::TableStats;
pub use order::KeyRange;
pub use owner::Owner;
pub use recent::Bookmark;

/// A record to be written, with its owner.
#[derive(Debug)]
pub(crate) struct RecordWrite<'a> {
    pub key: &'a Key,
    pub version: &'a Version,
    pub owner: &'a Arc<Owner>,
    pub body: &'a Body,
    /// Extra fields of a value.
    pub extra: &'a [u8],
    /// Expiry time in milliseconds since the engine started. For a tombstone, this is the end of its retention. For a
    /// value, this is the end of its time to live, or 0 if it has none.
    pub expires: u64,
    /// True if the record is part of digests and syncs.
    pub is_exchanged: bool,
    /// State of the key that the write requires.
    pub expected: Expected,
    /// True if the table is watched, so that the resulting [`Change`] needs the old and the new value.
    pub is_watched: bool,
}

/// Identifies one write among all with the same key, without a copy of its version.
#[derive(Clone, Debug)]
pub(crate) struct WriteId {
    pub time: LamportTime,
    pub owner: Arc<Owner>,
    pub tombstone: bool,
}

/// State of a key that a write requires.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Expected {
    Anything,
    Visible,
    NotVisible,
}

/// The record under a key, visible or not.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct HeldRecord {
    pub version: Version,
    /// The value, `None` for a stub or a tombstone.
    pub value: Option<Bytes>,
}

/// Outcome of a write.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Applied {
    /// The record was newer than the one held, and has replaced it.
    Newer(Change),
    /// The same record is held.
    Equal,
    /// A newer record is held, or the record has ended.
    Older,
    /// The record is beyond a limit of this node.
    Refused,
    /// The key is not in the state that the write requires.
    Unexpected,
}

/// Effect of a write on readers and on the key. The old and new values are set only if the table is watched.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Change {
    pub before: Option<Bytes>,
    pub after: Option<Bytes>,
    /// Owner of the entry that was visible before.
    pub owner_before: Option<NodeId>,
    /// Owner of the record that was replaced, visible or not.
    pub tag_before: Option<NodeTag>,
    /// True if there was no record under the key.
    pub is_new_key: bool,
    /// Times of the tombstone that was replaced.
    pub tombstone_before: Option<TombstoneTimes>,
    /// End of the time to live of the value that was replaced.
    pub lifetime_before: Option<u64>,
}

/// Result of a lookup.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Lookup {
    /// A visible entry.
    Visible {
        /// The value.
        value: Bytes,
        /// The version, with the owner.
        version: Version,
    },
    /// A tombstone.
    Deleted,
    /// An entry whose owner failed.
    Hidden,
    /// No entry.
    Absent,
}

/// The kind and the expiry of an entry.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Lifespan {
    is_lasting: bool,
    end: u64,
}

impl Lifespan {
    /// Returns the lifespan of an entry in a twin. `end` is 0 if the entry does not expire.
    pub(crate) fn new(twin: &TableName, end: u64) -> Self {
        let is_lasting = twin.is_lasting();
        Self { is_lasting, end }
    }

    /// Returns true if the entry outlasts the node that has written it.
    #[must_use]
    pub fn is_lasting(self) -> bool {
        self.is_lasting
    }

    /// Returns the end of the time to live, in milliseconds since the engine started.
    pub(super) fn end(self) -> Option<u64> {
        Some(self.end).filter(|end| *end > 0)
    }
}

/// A record in a table, for syncs and walks.
#[derive(Debug)]
pub struct RecordRef<'a> {
    slot: &'a Slot,
}

impl RecordRef<'_> {
    /// Returns the key.
    #[must_use]
    pub fn key(&self) -> &str {
        self.slot.key()
    }

    /// Returns the value of a visible entry, `None` for any other record.
    #[must_use]
    pub fn value(&self) -> Option<&[u8]> {
        self.slot.is_visible().then(|| self.slot.value())
    }

    /// Returns the value of an entry whose owner has failed, `None` for any other record.
    #[must_use]
    pub fn hidden_value(&self) -> Option<&[u8]> {
        let is_hidden = self.slot.owner.standing() == Standing::Hidden;
        self.value_of_owner().filter(|_| is_hidden)
    }

    /// Returns the value of a visible or a hidden entry. So the result does not change when the owner fails or returns.
    #[must_use]
    pub fn kept_value(&self) -> Option<&[u8]> {
        self.value_of_owner()
            .filter(|_| self.slot.owner.standing() != Standing::Over)
    }

    /// Returns the record as readers see it.
    #[must_use]
    pub fn lookup(&self) -> Lookup {
        let slot = self.slot;
        match (slot.kind, slot.owner.standing()) {
            (Kind::Value | Kind::Timed, Standing::Live) => Lookup::Visible {
                value: Bytes::copy_from_slice(slot.value()),
                version: slot.version(),
            },
            (Kind::Value | Kind::Timed, Standing::Hidden) => Lookup::Hidden,
            (Kind::Deleted | Kind::Expired | Kind::Elapsed, _) => Lookup::Deleted,
            (Kind::Stub, _) | (Kind::Value | Kind::Timed, Standing::Over) => Lookup::Absent,
        }
    }

    /// Returns the size of the value, visible or not.
    pub(super) fn value_bytes(&self) -> Option<usize> {
        self.slot.has_value().then(|| self.slot.value().len())
    }

    /// Returns the value that readers see while the owner is live.
    pub(super) fn value_of_owner(&self) -> Option<&[u8]> {
        let is_shown = matches!(self.slot.kind, Kind::Value | Kind::Timed);
        is_shown.then(|| self.slot.value())
    }

    /// Returns the owner.
    #[must_use]
    pub fn owner(&self) -> &Arc<Owner> {
        &self.slot.owner
    }

    /// Returns the leading half of the hash of the key.
    pub(crate) fn hash(&self) -> u64 {
        self.slot.hash()
    }

    /// Returns the version.
    #[must_use]
    pub fn version(&self) -> Version {
        self.slot.version()
    }

    /// Returns the time of the version.
    #[must_use]
    pub fn time(&self) -> LamportTime {
        self.slot.time
    }

    /// Returns the id of the write.
    pub(super) fn id(&self) -> WriteId {
        WriteId {
            time: self.slot.time,
            owner: Arc::clone(&self.slot.owner),
            tombstone: self.slot.is_tombstone(),
        }
    }

    /// Returns true if the record was written by this write.
    pub(super) fn is_of(&self, id: &WriteId) -> bool {
        self.slot.time == id.time
            && Arc::ptr_eq(&self.slot.owner, &id.owner)
            && self.slot.is_tombstone() == id.tombstone
    }

    /// Returns true if the record is part of digests and syncs.
    #[must_use]
    pub fn is_exchanged(&self) -> bool {
        self.slot.is_exchanged
    }

    /// Returns the body and, for a tombstone, its expiry in milliseconds since the engine started.
    pub(crate) fn body(&self) -> (Body, Option<u64>) {
        match self.slot.kind {
            Kind::Value | Kind::Timed | Kind::Elapsed => {
                let value = Bytes::copy_from_slice(self.slot.value());
                (Body::Value(value), None)
            }
            Kind::Stub => (Body::Stub, None),
            Kind::Deleted | Kind::Expired => (Body::Tombstone, self.slot.expires()),
        }
    }

    /// Returns the extra fields of a value.
    pub(crate) fn extra(&self) -> Bytes {
        match self.slot.has_value() {
            true => Bytes::copy_from_slice(self.slot.extra()),
            false => Bytes::new(),
        }
    }

    /// Returns what ends the entry. `twin` is the table that holds it.
    #[must_use]
    pub fn lifespan(&self, twin: &TableName) -> Lifespan {
        Lifespan::new(twin, self.lifetime_end().unwrap_or(0))
    }

    /// Returns the end of a value's time to live, in milliseconds since the engine started.
    pub(crate) fn lifetime_end(&self) -> Option<u64> {
        self.slot.lifetime_end()
    }
}

/// A table that the engine writes and any thread reads.
#[derive(Debug)]
pub struct Table {
    name: TableName,
    memory: Arc<Memory>,
    share: Share,
    slots: RwLock<Slots>,
    /// True if the table is no longer part of the store.
    is_retired: AtomicBool,
    /// True if the network has a table with the same name and other options.
    has_twins: AtomicBool,
}

impl Drop for Table {
    fn drop(&mut self) {
        let usage = self.usage();
        self.memory.count(self.share, usage, Usage::default());
    }
}

impl Table {
    pub(super) fn new(name: TableName, memory: &Arc<Memory>, share: Share) -> Self {
        Self {
            name,
            share,
            memory: Arc::clone(memory),
            slots: RwLock::new(Slots::new()),
            is_retired: AtomicBool::new(false),
            has_twins: AtomicBool::new(false),
        }
    }

    /// Returns true if the table was removed because the network was left or the table was empty. A caller that has
    /// cached a retired table has to look the table up again.
    #[must_use]
    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Acquire)
    }

    pub(super) fn retire(&self) {
        self.is_retired.store(true, Ordering::Release);
    }

    pub(crate) fn has_twins(&self) -> bool {
        self.has_twins.load(Ordering::Acquire)
    }

    pub(super) fn set_has_twins(&self, has_twins: bool) {
        self.has_twins.store(has_twins, Ordering::Release);
    }

    /// Returns the table's name.
    #[must_use]
    pub fn name(&self) -> &TableName {
        &self.name
    }

    /// Returns the memory of the table.
    pub(crate) fn usage(&self) -> Usage {
        self.slots.read().counted
    }

    /// Returns the number of records, dead ones included.
    #[must_use]
    pub fn len(&self) -> usize {
        self.slots.read().entries
    }

    /// Returns true if there is no record.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the digest of all records that are exchanged.
    #[must_use]
    pub(crate) fn digest(&self) -> Digest {
        self.slots.read().digest
    }

    /// Looks up a key as readers see it.
    #[must_use]
    pub fn lookup(&self, key: &Key) -> Lookup {
        let found = self.inspect(key.as_str(), |record| record.lookup());
        found.unwrap_or(Lookup::Absent)
    }

    /// Returns true if there is a visible entry under a key.
    pub(crate) fn is_visible(&self, key: &str) -> bool {
        let slots = self.slots.read();
        slots.find(key_hash(key), key).is_some_and(Slot::is_visible)
    }

    /// Returns true if there is any record under a key.
    pub(crate) fn holds(&self, key: &str) -> bool {
        self.slots.read().find(key_hash(key), key).is_some()
    }

    /// Returns the record under a key, visible or not.
    pub(crate) fn held(&self, key: &Key) -> Option<HeldRecord> {
        let slots = self.slots.read();
        let slot = slots.find(key_hash(key.as_str()), key.as_str())?;
        Some(slot.held())
    }

    /// Calls `each` with the record under a key, visible or not. Copies nothing.
    pub fn inspect<T>(&self, key: &str, each: impl FnOnce(&RecordRef<'_>) -> T) -> Option<T> {
        let slots = self.slots.read();
        let slot = slots.find(key_hash(key), key)?;
        Some(each(&RecordRef { slot }))
    }

    /// Calls `each` for every record of the bucket at `position`. Returns the next position, `None` at the end.
    ///
    /// Start at 0. The lock is held for one bucket. A record that stays in the table during the whole walk is seen once.
    pub(crate) fn walk_from(
        &self,
        position: u64,
        mut each: impl FnMut(&RecordRef<'_>),
    ) -> Option<u64> {
        let next = self.walk_while((position, 0), |record| {
            each(record);
            true
        });
        next.map(|(position, _)| position)
    }

    /// Works like [`Table::walk_from`], but skips the first `skip` slots and stops when `each` returns false. Returns
    /// the position and the `skip` with which to continue.
    ///
    /// A record may be missed if other records of its bucket are removed between two calls.
    pub(crate) fn walk_while(
        &self,
        (position, skip): (u64, usize),
        mut each: impl FnMut(&RecordRef<'_>) -> bool,
    ) -> Option<(u64, usize)> {
        let slots = self.slots.read();
        let bucket = slots.bucket(position);
        for (slot, after) in bucket.slots.iter().zip(1..).skip(skip) {
            // After a split between two calls, `position` may lie inside a bucket's range. Skip the records before it.
            if slot.hash() >= position && !each(&RecordRef { slot }) {
                return Some((position, after));
            }
        }
        let next = slots.range_end(position, bucket.depth);
        next.map(|next| (next, 0))
    }

    /// Calls `each` for every record.
    pub fn walk(&self, mut each: impl FnMut(&RecordRef<'_>)) {
        let mut position = Some(0);
        while let Some(from) = position {
            position = self.walk_from(from, &mut each);
        }
    }

    /// Returns one digest for each of the 2^`bits` ranges of hashes.
    #[must_use]
    pub(crate) fn range_digests(&self, bits: u8) -> Vec<Digest> {
        self.digests_within(0, 0, bits)
    }

    /// Works like [`Table::range_digests`] for the records up to a time. It visits all slots, but hashes only later ones.
    pub(super) fn digests_until(&self, bits: u8, until: LamportTime) -> Vec<Digest> {
        let mut digests = self.range_digests(bits);
        let slots = self.slots.read();
        let all = slots.buckets.iter().flat_map(|bucket| &bucket.slots);
        for slot in all.filter(|slot| slot.time > until && slot.is_exchanged) {
            let digest = &mut digests[range_of(slot.hash(), bits)];
            *digest = digest.minus(self.digest_of(slot));
        }
        digests
    }

    /// Splits one of 2^`bits` ranges of hashes into 2^`step` parts, and returns the digest of each part.
    #[must_use]
    pub(crate) fn digests_within(&self, range: u32, bits: u8, step: u8) -> Vec<Digest> {
        let slots = self.slots.read();
        slots.digests_within((range, bits), step, |slot| self.digest_of(slot))
    }

    fn digest_of(&self, slot: &Slot) -> Digest {
        slot.digest(&self.name)
    }

    /// Writes a record if it is newer than the one held and the key is in the expected state.
    pub(super) fn apply(&self, write: &RecordWrite<'_>) -> Applied {
        let hash = key_hash(write.key.as_str());
        let mut slots = self.slots.write();
        let (bucket, found) = slots.locate(hash, write.key.as_str());
        let held = found.map(|at| &slots.buckets[bucket].slots[at]);
        let was_visible = held.is_some_and(Slot::is_visible);
        match write.expected {
            Expected::Visible if !was_visible => return Applied::Unexpected,
            Expected::NotVisible if was_visible => return Applied::Unexpected,
            Expected::Anything | Expected::Visible | Expected::NotVisible => {}
        }
        match held.map(|held| held.cmp_version(write.version)) {
            None | Some(std::cmp::Ordering::Less) => {}
            Some(std::cmp::Ordering::Equal) => return Applied::Equal,
            Some(std::cmp::Ordering::Greater) => return Applied::Older,
        }
        let slot = new_slot(hash, write);
        let mut change = Change {
            is_new_key: found.is_none(),
            tag_before: held.map(|held| held.owner.node.tag()),
            tombstone_before: held.and_then(Slot::tombstone_times),
            lifetime_before: held.and_then(Slot::lifetime_end),
            ..Change::default()
        };
        if write.is_watched {
            change.before = held.and_then(Slot::visible_value);
            change.after = slot.visible_value();
        }
        if was_visible {
            change.owner_before = held.map(|held| held.owner.node.clone());
        }
        if slot.is_exchanged {
            let added = self.digest_of(&slot);
            slots.add_digest(bucket, hash, added);
        }
        match found {
            Some(at) => {
                let old = slots.replace(bucket, at, slot);
                if old.is_exchanged {
                    slots.subtract_digest(bucket, hash, self.digest_of(&old));
                }
            }
            None => {
                slots.push(bucket, hash, slot);
                self.split_while_full(&mut slots, hash);
            }
        }
        slots.note_change(Some(write.key));
        self.count_memory(&mut slots);
        Applied::Newer(change)
    }

    /// Removes a record if `is_due` returns true. Returns true if the record was removed.
    pub(super) fn remove_if(&self, key: &str, is_due: impl FnOnce(&RecordRef<'_>) -> bool) -> bool {
        let hash = key_hash(key);
        let mut slots = self.slots.write();
        let (bucket, found) = slots.locate(hash, key);
        let Some(at) = found else {
            return false;
        };
        let slot = &slots.buckets[bucket].slots[at];
        if !is_due(&RecordRef { slot }) {
            return false;
        }
        let removed = slots.remove(bucket, at);
        slots.note_change(None);
        if removed.is_exchanged {
            slots.subtract_digest(bucket, hash, self.digest_of(&removed));
        }
        self.count_memory(&mut slots);
        true
    }

    /// Hides an entry whose time to live is over. Returns the value that readers saw.
    pub(super) fn elapse(&self, key: &str) -> Option<Bytes> {
        let mut slots = self.slots.write();
        let (bucket, found) = slots.locate(key_hash(key), key);
        let slot = &slots.buckets[bucket].slots[found?];
        let value = slot.visible_value();
        if slot.kind == Kind::Timed {
            slots.elapse(bucket, found?);
            slots.note_change(None);
        }
        value
    }

    /// Drops the values of an owner whose attachment has ended. The records remain as stubs, which keep only the
    /// version.
    pub(super) fn drop_values_of(&self, owner: &Arc<Owner>) {
        let mut slots = self.slots.write();
        slots.make_stubs(owner);
        slots.note_change(None);
        self.count_memory(&mut slots);
    }

    /// Updates the memory counter by the amount that the table has grown or shrunk.
    fn count_memory(&self, slots: &mut Slots) {
        let usage = Usage {
            bytes: slots.bytes(),
            tombstone_bytes: slots.counts.tombstone_bytes,
        };
        let before = std::mem::replace(&mut slots.counted, usage);
        self.memory.count(self.share, before, usage);
    }

    fn split_while_full(&self, slots: &mut Slots, hash: u64) {
        while slots.can_split(slots.index(hash)) {
            let bucket = slots.index(hash);
            slots.split(bucket, hash, |slot| self.digest_of(slot));
        }
    }
}

#[cfg(test)]
impl Table {
    /// Returns a table of live entries of one owner, for tests of other parts.
    pub(crate) fn with_values<'a>(values: impl IntoIterator<Item = (Key, &'a str)>) -> Arc<Self> {
        let stamp = crate::id::Stamp::default();
        let owner = Arc::new(Owner::new(NodeId::of_test("n"), stamp));
        owner.set_standing(Standing::Live);
        let name = TableName::new("t").expect("a valid name");
        let table = Self::new(name, &Arc::default(), Share::Other);
        for (key, value) in values {
            let value = Bytes::copy_from_slice(value.as_bytes());
            let version = Version {
                time: LamportTime(1),
                owner: owner.node.clone(),
                stamp,
                tombstone: false,
                value_hash: crate::record::value_hash(b"", &value),
            };
            table.apply(&RecordWrite {
                key: &key,
                version: &version,
                owner: &owner,
                body: &Body::Value(value),
                extra: b"",
                expires: 0,
                is_exchanged: true,
                expected: Expected::Anything,
                is_watched: false,
            });
        }
        Arc::new(table)
    }
}

#[cfg(all(test, shuttle))]
mod orders;
#[cfg(test)]
mod tests;
