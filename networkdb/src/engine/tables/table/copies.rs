//! Iterators that copy a few records at a time, so that no lock is held while their caller works.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::{KeyRange, Lifespan, RecordRef, Table};
use crate::id::{Key, TableName, Version};

/// Records that one step copies in the order of the keys.
const RECORDS_PER_STEP: usize = 32;
/// Size in bytes with which each buffer begins.
const SMALL_BYTES: usize = 1_024;

/// A key, the place of its value in a buffer, its version and its lifespan.
type Record = (Key, Range<usize>, Version, Lifespan);

/// A function that gets a record and the twin that holds it.
pub(crate) type Each<'a> = &'a mut dyn FnMut(&TableName, &RecordRef<'_>);

/// The records that one step has copied. Their values share one buffer.
#[derive(Debug)]
struct Copied {
    values: Vec<u8>,
    records: VecDeque<Record>,
}

impl Copied {
    fn push(&mut self, twin: &TableName, record: &RecordRef<'_>, value: Option<&[u8]>) {
        let Some(value) = value else { return };
        let start = self.values.len();
        self.values.extend_from_slice(value);
        let key = Key::new(record.key()).expect("written from a key");
        let place = start..self.values.len();
        self.records
            .push_back((key, place, record.version(), record.lifespan(twin)));
    }
}

/// The part of a table that has not been copied yet.
#[derive(Debug)]
pub(crate) enum Rest {
    FromHash(u64),
    /// The keys, and how many of them one step copies.
    Keys(KeyRange, usize),
}

/// Returns what `make` makes of each record for which `select` returns a value. With a range, it returns the keys of that
/// range in order. Without one, it returns all in no particular order, and does not sort them.
///
/// `step` reads the first records of the rest. Writes may happen between two steps. A record that is in the table all the
/// time is returned exactly once.
pub(crate) fn copies<T>(
    range: Option<KeyRange>,
    step: impl Fn(Rest, Each<'_>) -> Option<Rest>,
    select: impl for<'a> Fn(&'a RecordRef<'_>) -> Option<&'a [u8]>,
    make: impl Fn(Key, &[u8], Version, Lifespan) -> T,
) -> impl Iterator<Item = T> {
    let mut rest = Some(range.map_or(Rest::FromHash(0), |it| Rest::Keys(it, RECORDS_PER_STEP)));
    // Small enough for the allocator's fastest path, and large enough for a short prefix.
    let mut copied = Copied {
        values: Vec::with_capacity(SMALL_BYTES),
        records: VecDeque::with_capacity(SMALL_BYTES / size_of::<Record>()),
    };
    std::iter::from_fn(move || {
        loop {
            if let Some((key, place, version, lifespan)) = copied.records.pop_front() {
                return Some(make(key, &copied.values[place], version, lifespan));
            }
            copied.values.clear();
            rest = step(rest.take()?, &mut |twin, record| {
                copied.push(twin, record, select(record));
            });
        }
    })
}

impl Table {
    /// Calls `each` with the first records of the rest, and returns what remains.
    pub(crate) fn step(&self, rest: Rest, each: Each<'_>) -> Option<Rest> {
        let each = |record: &RecordRef<'_>| each(self.name(), record);
        match rest {
            Rest::FromHash(from) => self.walk_from(from, each).map(Rest::FromHash),
            Rest::Keys(keys, limit) => {
                let rest = self.walk_in(keys, limit, each)?;
                Some(Rest::Keys(rest, limit))
            }
        }
    }

    /// Works like [`copies`] on this table.
    pub(crate) fn copies<T>(
        self: Arc<Self>,
        range: Option<KeyRange>,
        select: impl for<'a> Fn(&'a RecordRef<'_>) -> Option<&'a [u8]>,
        make: impl Fn(Key, &[u8], Version) -> T,
    ) -> impl Iterator<Item = T> {
        copies(
            range,
            move |rest, each| self.step(rest, each),
            select,
            move |key, value, version, _| make(key, value, version),
        )
    }
}
