//! Selects the records that a sync has to send: those in the ranges of key hashes in which two nodes differ.
//!
//! A selection is read one frame at a time, so a large table is never copied as a whole. Records that are written in the
//! meantime may or may not be part of it. Implements `docs/internals/protocol.md`, section "Anti-entropy".

use std::time::Instant;

use super::stream::FRAME_BYTES;
use crate::engine::tables::Tables;
use crate::id::NetworkId;
use crate::record::{Body, Digest, TableRecord, range_bounds, range_of, record_digest};
use crate::wire::TableRanges;

/// The records of some ranges, except those that the other side holds.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub ranges: Vec<TableRanges>,
    /// Digests of excluded records, sorted when the walk begins.
    excluded: Vec<Digest>,
    cursor: Cursor,
}

/// Position of the walk through a selection.
#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    table: usize,
    range: usize,
    /// Position in the table, and the number of slots to skip in the bucket at that position.
    position: Option<(u64, usize)>,
}

impl Cursor {
    fn is_at_start(self) -> bool {
        self.table == 0 && self.range == 0 && self.position.is_none()
    }
}

impl Selection {
    /// Selects all records of some ranges.
    pub(super) fn of(ranges: Vec<TableRanges>) -> Self {
        Self {
            ranges,
            ..Self::default()
        }
    }

    /// Excludes records, before the walk begins.
    pub(super) fn exclude(&mut self, records: &[TableRecord]) {
        if !self.ranges.is_empty() {
            self.excluded.extend(records.iter().map(digest_of));
        }
    }

    /// Returns the next records until a frame is full. Returns an empty list at the end of the selection.
    pub(super) fn next_records(
        &mut self,
        network: &NetworkId,
        tables: &Tables,
        now: Instant,
    ) -> Vec<TableRecord> {
        let mut records = Vec::new();
        self.read_frame(network, tables, now, |record| records.push(record));
        records
    }

    /// Calls `each` with the next records until a frame is full. Does not call `each` at the end of the selection.
    pub(super) fn read_frame(
        &mut self,
        network: &NetworkId,
        tables: &Tables,
        now: Instant,
        mut each: impl FnMut(TableRecord),
    ) {
        let mut bytes = 0;
        if !tables.is_open(network) {
            return;
        }
        if self.cursor.is_at_start() {
            self.excluded.sort_unstable();
        }
        while bytes < FRAME_BYTES {
            let Some(ranges) = self.ranges.get(self.cursor.table) else {
                break;
            };
            let table = tables.table(network, &ranges.table);
            let step = table.zip(next_range(ranges, self.cursor));
            let Some((table, (from, end, bits))) = step else {
                self.cursor = Cursor {
                    table: self.cursor.table + 1,
                    ..Cursor::default()
                };
                continue;
            };
            // Stop within a bucket if necessary, because one bucket can hold more than a frame.
            let mut tombstone = None;
            let next = table.walk_while(from, |held| {
                if range_of(held.hash(), bits) != range_of(from.0, bits) {
                    return true;
                }
                let record = tables.export(network, table.name(), held, now);
                if let Some(record) = record.filter(|record| !has(&self.excluded, record)) {
                    bytes += record_bytes(&record);
                    if record.version.tombstone && table.has_twins() {
                        // The key may have moved. Its value must precede the tombstone, or that would look like a delete.
                        tombstone = Some(record);
                        return false;
                    }
                    each(record);
                }
                bytes < FRAME_BYTES
            });
            if let Some(tombstone) = tombstone {
                if let Some(successor) = tables.successor_of(&tombstone, now) {
                    bytes += record_bytes(&successor);
                    each(successor);
                }
                each(tombstone);
            }
            let is_inside = |(next, _): &(u64, usize)| end.is_none_or(|end| *next < end);
            match next.filter(is_inside) {
                Some(next) => self.cursor.position = Some(next),
                None => {
                    self.cursor.range += 1;
                    self.cursor.position = None;
                }
            }
        }
    }
}

/// Returns the next part of the walk, or `None` after the last range. The result has the position within the current
/// range, the end of that range, and the number of hash bits that divide the table into ranges.
fn next_range(ranges: &TableRanges, cursor: Cursor) -> Option<((u64, usize), Option<u64>, u8)> {
    let (range, bits) = if ranges.ranges.is_empty() {
        ((cursor.range == 0).then_some(0)?, 0)
    } else {
        (*ranges.ranges.get(cursor.range)?, ranges.bits)
    };
    let (first, end) = range_bounds(range, bits);
    Some((cursor.position.unwrap_or((first, 0)), end, bits))
}

fn digest_of(record: &TableRecord) -> Digest {
    record_digest(&record.table, record.key.as_str(), &record.version)
}

fn has(excluded: &[Digest], record: &TableRecord) -> bool {
    if excluded.is_empty() {
        return false;
    }
    excluded.binary_search(&digest_of(record)).is_ok()
}

/// Returns the approximate size of a record in a frame.
fn record_bytes(record: &TableRecord) -> usize {
    let value = match &record.body {
        Body::Value(value) => value.len(),
        Body::Stub | Body::Tombstone => 0,
    };
    value
        + record.extra.len()
        + record.key.as_str().len()
        + record.table.as_str().len()
        + record.network.as_str().len()
        + record.version.owner.as_str().len()
        + 48
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::id::{Key, LamportTime, NodeId, Stamp, TableName, Version};
    use crate::record::{WriteKind, value_hash};

    #[test]
    fn size_of_a_record_is_that_of_its_value_and_names_and_48_bytes() {
        let value = Bytes::from_static(&[7; 100]);
        let record = TableRecord {
            network: NetworkId::new("network").unwrap(),
            table: TableName::new("table").unwrap(),
            key: Key::new("key").unwrap(),
            version: Version {
                time: LamportTime(1),
                owner: NodeId::of_test("owner-of-it"),
                stamp: Stamp(LamportTime(1)),
                tombstone: false,
                value_hash: value_hash(b"", &value),
            },
            kind: WriteKind::Create,
            body: Body::Value(value),
            extra: Bytes::new(),
            lifetime: None,
            residual: None,
        };
        assert_eq!(record_bytes(&record), 100 + 7 + 5 + 3 + 11 + 48);
        let stub = TableRecord {
            body: Body::Stub,
            ..record
        };
        assert_eq!(record_bytes(&stub), 7 + 5 + 3 + 11 + 48);
    }
}
