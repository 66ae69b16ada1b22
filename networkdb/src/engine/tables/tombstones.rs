//! The tombstones of a network: when they expire, and which of them every attached node holds.
//!
//! A tombstone is kept for its retention time, unless all attached nodes confirm that they hold it. A confirmed
//! tombstone is *released*: it is in no digest and is not sent, and it is removed some digest rounds later. Until its
//! removal, the tombstone still beats an older live record. The arrival of such a record restarts the tombstone's
//! retention time. `engine/confirm.rs` explains why no deleted entry returns.
//!
//! Tombstones are compared in windows of table time, with one digest for each range of key hashes. If writes replace a
//! few tombstones during a comparison, only the ranges with these tombstones have to wait for a later release.
//!
//! Implements `docs/internals/protocol.md`, section "Expiry".

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::table::{RecordRef, Table};
use super::{Network, NetworkTables, Tables};
use crate::engine::context::Io;
use crate::id::{Key, LamportTime, NetworkId, NodeId, TableName};
use crate::record::{Body, TableRecord, key_hash, range_of};
use crate::wire::{ConfirmRequest, Release};

/// Number of ranges in which tombstones are compared, as a power of two.
const RANGE_BITS: u8 = 6;
/// Digest rounds in which a release reaches all nodes, and syncs that began before it end.
const RELEASE_ROUNDS: usize = 2;

/// Times of a tombstone.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct TombstoneTimes {
    /// Table time of the delete.
    pub time: LamportTime,
    /// Expiry in milliseconds since the engine started.
    pub expires: u64,
}

/// The tombstones that this node has confirmed, and the node that asked for the confirmation.
#[derive(Debug)]
struct Confirmed {
    by: NodeId,
    round: u64,
    bits: u8,
    /// The tombstones in the ranges that were equal on both nodes. One that is replaced leaves the set.
    tombstones: BTreeSet<(LamportTime, TableName, Key)>,
}

/// Index of the tombstones of one network.
#[derive(Debug, Default)]
pub(super) struct Tombstones {
    by_expiry: BTreeSet<(u64, TableName, Key)>,
    by_time: BTreeSet<(LamportTime, TableName, Key)>,
    /// Threshold for fading. A tombstone that expires at or before this time has faded: it is no longer in digests and
    /// is not sent.
    faded: u64,
    /// Latest table time of the tombstones that have faded since it was last taken.
    latest_faded: Option<LamportTime>,
    confirmed: Option<Confirmed>,
    /// Released tombstones with their expiries. There is one list for each digest round, the current one last.
    released: VecDeque<Vec<(u64, TableName, Key)>>,
}

/// Returns the smallest possible table name and key, as the lower bound of a range query.
fn lowest_names() -> (TableName, Key) {
    (
        TableName::decode("\0\0").expect("options and one byte"),
        Key::new("\0").expect("one byte"),
    )
}

/// Returns the index of the range that contains a key, if the hashes are divided into 2^`bits` ranges.
fn range_of_key(key: &Key, bits: u8) -> usize {
    range_of(key_hash(key.as_str()), bits)
}

/// Removes a tombstone from its table unless the tombstone was replaced or renewed. Returns the table time of the
/// removed tombstone.
fn remove_from(
    tables: &NetworkTables,
    table: &TableName,
    key: &Key,
    expires: u64,
) -> Option<LamportTime> {
    let mut time = None;
    tables.table(table)?.remove_if(key.as_str(), |held| {
        let is_due = held.body() == (Body::Tombstone, Some(expires));
        time = is_due.then(|| held.version().time);
        is_due
    });
    time
}

impl Tombstones {
    /// Returns the number of tombstones that were not released.
    pub(super) fn len(&self) -> usize {
        self.by_time.len()
    }

    pub(super) fn insert(&mut self, table: &TableName, key: &Key, times: TombstoneTimes) {
        let TombstoneTimes { time, expires } = times;
        let table = table.clone();
        let key = key.clone();
        self.by_expiry.insert((expires, table.clone(), key.clone()));
        self.by_time.insert((time, table, key));
    }

    pub(super) fn remove(&mut self, table: &TableName, key: &Key, times: TombstoneTimes) {
        let TombstoneTimes { time, expires } = times;
        let table = table.clone();
        let key = key.clone();
        self.by_expiry
            .remove(&(expires, table.clone(), key.clone()));
        let name = (time, table, key);
        self.by_time.remove(&name);
        if let Some(confirmed) = &mut self.confirmed {
            confirmed.tombstones.remove(&name);
        }
    }

    /// Takes tombstones out of digests and syncs if they expire at or before `until`.
    pub(super) fn fade(&mut self, until: u64, tables: &NetworkTables) {
        let after = |expires: u64| {
            let (table, key) = lowest_names();
            (expires + 1, table, key)
        };
        if until <= self.faded {
            return;
        }
        let due = self.by_expiry.range(after(self.faded)..after(until));
        for (expires, table, key) in due {
            if let Some(table) = tables.table(table) {
                table.fade(key.as_str(), *expires);
                let time = table.inspect(key.as_str(), |held| held.time());
                self.latest_faded = self.latest_faded.max(time);
            }
        }
        self.faded = until;
    }

    /// Returns the latest table time of the tombstones that have faded since the last call.
    pub(super) fn take_latest_faded(&mut self) -> Option<LamportTime> {
        self.latest_faded.take()
    }

    /// Removes tombstones that have expired from their tables. Returns how many it removed.
    pub(super) fn expire(&mut self, now: u64, tables: &NetworkTables) -> usize {
        let mut removed = 0;
        while self.by_expiry.first().is_some_and(|first| first.0 <= now) {
            let Some((expires, table, key)) = self.by_expiry.pop_first() else {
                break;
            };
            if let Some(time) = remove_from(tables, &table, &key, expires) {
                self.by_time.remove(&(time, table, key));
                removed += 1;
            }
        }
        removed
    }

    /// Lists the tombstones after one table time and up to another.
    fn within(
        &self,
        after: LamportTime,
        until: LamportTime,
    ) -> impl Iterator<Item = &(LamportTime, TableName, Key)> {
        let (table, key) = lowest_names();
        let first = LamportTime(after.0.saturating_add(1));
        let from = self.by_time.range((first, table, key)..);
        from.take_while(move |(time, ..)| *time <= until)
    }

    /// Returns one digest for each of 2^`bits` ranges of key hashes. A digest covers the range's tombstones in a window
    /// of table time, and is truncated to its low half.
    fn digests(
        &self,
        (after, until): (LamportTime, LamportTime),
        bits: u8,
        tables: &NetworkTables,
    ) -> Vec<u64> {
        let mut digests = vec![0_u64; 1 << bits];
        let mut latest: Option<Arc<Table>> = None;
        for (time, name, key) in self.within(after, until) {
            if latest.as_ref().is_none_or(|table| table.name() != name) {
                latest = tables.table(name);
            }
            let digest = latest
                .as_ref()
                .and_then(|table| table.tombstone_digest(key.as_str(), *time));
            if let Some(digest) = digest {
                let sum = &mut digests[range_of_key(key, bits)];
                *sum = sum.wrapping_add(digest.half());
            }
        }
        digests
    }

    /// Takes the tombstones that all attached nodes have confirmed out of digests and syncs. Returns their number.
    fn release(&mut self, release: &Release, tables: &NetworkTables) -> usize {
        let is_it = |confirmed: &mut Confirmed| {
            (confirmed.round, &confirmed.by) == (release.round, &release.node)
        };
        let Some(confirmed) = self.confirmed.take_if(is_it) else {
            return 0;
        };
        let due = confirmed.tombstones.into_iter().filter(|(time, _, key)| {
            release.ranges >> range_of_key(key, confirmed.bits) & 1 == 1
                && release.lasting_until.is_none_or(|until| *time <= until)
        });
        let mut released = Vec::new();
        for (time, table, key) in due {
            let held = tables.table(&table);
            let expires = held.and_then(|held| held.release(key.as_str(), time));
            if let Some(expires) = expires {
                self.remove(&table, &key, TombstoneTimes { time, expires });
                released.push((expires, table, key));
            }
        }
        let count = released.len();
        match self.released.back_mut() {
            Some(current) => current.extend(released),
            None => self.released.push_back(released),
        }
        count
    }

    /// Begins a digest round. Removes the tombstones that were released more than `keep` rounds ago, and returns them.
    fn begin_round(&mut self, keep: usize, tables: &NetworkTables) -> Vec<(u64, TableName, Key)> {
        if self.released.iter().all(Vec::is_empty) {
            self.released.clear();
            return Vec::new();
        }
        self.released.push_back(Vec::new());
        if self.released.len() <= keep + 1 {
            return Vec::new();
        }
        let mut due = self.released.pop_front().unwrap_or_default();
        due.retain(|(expires, table, key)| remove_from(tables, table, key, *expires).is_some());
        due
    }
}

impl Network {
    /// Returns the index of the tombstones of lasting entries, or of owned ones.
    fn index(&self, is_lasting: bool) -> &Tombstones {
        match is_lasting {
            true => &self.lasting_tombstones,
            false => &self.tombstones,
        }
    }

    fn index_mut(&mut self, is_lasting: bool) -> &mut Tombstones {
        match is_lasting {
            true => &mut self.lasting_tombstones,
            false => &mut self.tombstones,
        }
    }
}

impl Tables {
    /// Returns the number of tombstones of a network that can be released, and were not.
    pub(crate) fn tombstones(&self, network: &NetworkId, is_lasting: bool) -> usize {
        let network = self.networks.get(network);
        network.map_or(0, |network| network.index(is_lasting).len())
    }

    /// Returns the table time up to which the window (`after`, `until`] contains its `max` oldest tombstones. If the
    /// window has fewer tombstones, returns the time of the newest one. Returns `None` if the window has none.
    pub(crate) fn tombstones_until(
        &self,
        (network, is_lasting): (&NetworkId, bool),
        (after, until): (LamportTime, LamportTime),
        max: usize,
    ) -> Option<LamportTime> {
        let tombstones = self.networks.get(network)?.index(is_lasting);
        let last = tombstones.within(after, until).take(max).last();
        last.map(|(time, ..)| *time)
    }

    /// Returns this node's digests for the ranges of a request.
    pub(crate) fn request_digests(&self, request: &ConfirmRequest) -> Vec<u64> {
        let bits = bits_of(request);
        match self.networks.get(&request.network) {
            None => Vec::new(),
            Some(_) if request.is_lasting => {
                self.lasting_digests(&request.network, request.until, bits)
            }
            Some(network) => {
                let window = (request.after, request.until);
                network.tombstones.digests(window, bits, &network.tables)
            }
        }
    }

    /// Compares the digests of a request with ours. Returns a bit mask of the equal ranges, and remembers the
    /// tombstones in them for [`Self::release`], up to `max`.
    pub(crate) fn confirm(&mut self, request: &ConfirmRequest, max: usize) -> u64 {
        let Some(network) = self.networks.get(&request.network) else {
            return 0;
        };
        let index = network.index(request.is_lasting);
        let within = || index.within(request.after, request.until);
        if within().nth(max).is_some() {
            return 0;
        }
        let ours = self.request_digests(request);
        let pairs = ours.iter().zip(&request.digests).zip(0..);
        let equal = pairs.filter(|((ours, theirs), _)| ours == theirs);
        let ranges = equal.fold(0, |ranges, (_, range)| ranges | 1 << range);
        let bits = bits_of(request);
        let tombstones = within().filter(|(.., key)| ranges >> range_of_key(key, bits) & 1 == 1);
        let confirmed = Confirmed {
            by: request.node.clone(),
            round: request.round,
            bits,
            tombstones: tombstones.cloned().collect(),
        };
        if let Some(network) = self.networks.get_mut(&request.network) {
            network.index_mut(request.is_lasting).confirmed = Some(confirmed);
        }
        ranges
    }

    /// Takes the tombstones that all nodes have confirmed out of digests and syncs. Returns their number.
    pub(crate) fn release(&mut self, release: &Release) -> usize {
        let network = self.networks.get_mut(&release.network);
        network.map_or(0, |network| {
            let tables = Arc::clone(&network.tables);
            let index = network.index_mut(release.lasting_until.is_some());
            index.release(release, &tables)
        })
    }

    /// Returns true if a record is a tombstone that this node has released some rounds ago. Its sender has missed that
    /// release, or has restarted since.
    pub(super) fn is_release_missed(&self, record: &TableRecord) -> bool {
        let Some(network) = self.networks.get(&record.network) else {
            return false;
        };
        let index = network.index(record.table.is_releasable(&record.network));
        let mut latest = index.released.iter().rev().take(RELEASE_ROUNDS);
        if !record.version.tombstone || index.released.is_empty() || !latest.all(Vec::is_empty) {
            return false;
        }
        let is_released = |held: &RecordRef<'_>| {
            let has_faded = held.body().1 <= Some(index.faded);
            held.version() == record.version && !held.is_exchanged() && !has_faded
        };
        let table = network.tables.table(&record.table);
        table.is_some_and(|it| it.inspect(record.key.as_str(), is_released) == Some(true))
    }

    /// Begins a digest round. Removes the tombstones that were released more than `keep` rounds ago, and returns how many.
    pub(crate) fn remove_released(&mut self, keep: usize, io: &mut Io) -> u64 {
        let mut count = 0;
        let mut stored = Vec::new();
        for (id, network) in &mut self.networks {
            let owned = network.tombstones.begin_round(keep, &network.tables);
            let lasting = network
                .lasting_tombstones
                .begin_round(keep, &network.tables);
            network.entries -= owned.len() + lasting.len();
            count += owned.len() + lasting.len();
            let names = lasting.into_iter();
            stored.extend(names.map(|(_, table, key)| (id.clone(), table, key)));
        }
        for name in stored {
            self.note_removed(name, io);
        }
        count as u64
    }
}

/// Returns the number of ranges in a request, as a power of two. A request that is being built gets the most.
fn bits_of(request: &ConfirmRequest) -> u8 {
    let bits = request.digests.len().checked_ilog2();
    bits.map_or(RANGE_BITS, |it| u8::try_from(it).expect("at most 6"))
}
