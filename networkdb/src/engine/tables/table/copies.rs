//! Iterators that copy a few records at a time, so that no lock is held while their caller works.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::{KeyRange, RecordRef, Table};
use crate::id::{Key, Version};

/// Records that one step copies in the order of the keys.
const RECORDS_PER_STEP: usize = 32;
/// Size in bytes with which each buffer begins.
const SMALL_BYTES: usize = 1_024;

/// A key, the place of its value in a buffer, and its version.
type Record = (Key, Range<usize>, Version);

/// The records that one step has copied. Their values share one buffer.
#[derive(Debug)]
struct Copied {
    values: Vec<u8>,
    records: VecDeque<Record>,
}

impl Copied {
    fn push(&mut self, record: &RecordRef<'_>, value: Option<&[u8]>) {
        let Some(value) = value else { return };
        let start = self.values.len();
        self.values.extend_from_slice(value);
        let key = Key::new(record.key()).expect("written from a key");
        let place = start..self.values.len();
        self.records.push_back((key, place, record.version()));
    }
}

/// The part of a table that has not been copied yet.
#[derive(Debug)]
enum Rest {
    FromHash(u64),
    Keys(KeyRange),
}

impl Table {
    /// Returns what `make` makes of each record for which `select` returns a value. With a range, it returns the keys of that
    /// range in order. Without one, it returns all in no particular order, and does not sort them.
    ///
    /// Writes may happen in the meantime. A record that is in the table all the time is returned exactly once.
    pub(crate) fn copies<T, S, M>(
        self: Arc<Self>,
        range: Option<KeyRange>,
        select: S,
        make: M,
    ) -> impl Iterator<Item = T> + use<T, S, M>
    where
        S: for<'a> Fn(&'a RecordRef<'_>) -> Option<&'a [u8]>,
        M: Fn(Key, &[u8], Version) -> T,
    {
        let mut rest = Some(range.map_or(Rest::FromHash(0), Rest::Keys));
        // Small enough for the allocator's fastest path, and large enough for a short prefix.
        let mut copied = Copied {
            values: Vec::with_capacity(SMALL_BYTES),
            records: VecDeque::with_capacity(SMALL_BYTES / size_of::<Record>()),
        };
        std::iter::from_fn(move || {
            loop {
                if let Some((key, place, version)) = copied.records.pop_front() {
                    return Some(make(key, &copied.values[place], version));
                }
                copied.values.clear();
                let copy = |record: &RecordRef<'_>| copied.push(record, select(record));
                rest = match rest.take()? {
                    Rest::FromHash(from) => self.walk_from(from, copy).map(Rest::FromHash),
                    Rest::Keys(keys) => self.walk_in(keys, RECORDS_PER_STEP, copy).map(Rest::Keys),
                };
            }
        })
    }
}
