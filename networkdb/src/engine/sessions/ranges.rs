//! Ranges of key hashes: how a table is split to find the records that differ between two nodes.
//!
//! A table is cut into 2^bits ranges by the leading bits of the hash of the key. Two nodes compare one digest for each
//! range; equal digests mean equal records. The nodes begin with few ranges (the *offer*), and cut the differing ranges
//! twice more. So it costs little to find one record among many, and only that record and one or two others are sent.
//! Implements `docs/internals/protocol.md`, section "Anti-entropy".

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::engine::tables::table::Table;
use crate::id::TableName;
use crate::record::Digest;
use crate::wire::{STEP_BITS_MAX, TableDigest, TableNarrow, TableRanges};

/// Average number of records in a range that is not cut any further.
const RANGE_RECORDS: usize = 3;
/// Largest number of ranges in the offer of a table, as a power of two.
const OFFER_BITS: u8 = 6;

/// Returns the number of hash bits of the finest ranges, for a table with this number of records.
fn finest_bits(records: usize) -> u8 {
    let mut bits = 0;
    while bits < OFFER_BITS + 2 * STEP_BITS_MAX && records >> bits > RANGE_RECORDS {
        bits += 1;
    }
    bits
}

/// Returns the digests of a table for an offer.
pub(super) fn offer_of(table: &Table) -> TableDigest {
    let bits = finest_bits(table.len()).min(OFFER_BITS);
    let ranges = table.range_digests(bits);
    TableDigest {
        table: table.name().clone(),
        digest: table.digest(),
        bits,
        ranges: ranges.iter().map(|range| range.half()).collect(),
    }
}

/// Returns the ranges in which our tables differ from the offered ones.
pub(super) fn differing(tables: &[Arc<Table>], offered: &[TableDigest]) -> Vec<TableRanges> {
    let whole = |table: &TableName| TableRanges {
        table: table.clone(),
        bits: 0,
        ranges: Vec::new(),
    };
    let by_name: BTreeMap<_, _> = tables.iter().map(|it| (it.name(), it)).collect();
    let mut differing = Vec::new();
    for theirs in offered {
        let Some(ours) = by_name.get(&theirs.table) else {
            differing.extend((theirs.digest != Digest::default()).then(|| whole(&theirs.table)));
            continue;
        };
        if ours.digest() == theirs.digest {
            continue;
        }
        let digests = ours.range_digests(theirs.bits);
        let pairs = digests.iter().zip(&theirs.ranges).zip(0..);
        let ranges: Vec<u32> = pairs
            .filter(|((ours, theirs), _)| ours.half() != **theirs)
            .map(|(_, range)| range)
            .collect();
        if !ranges.is_empty() {
            differing.push(TableRanges {
                table: theirs.table.clone(),
                bits: theirs.bits,
                ranges,
            });
        }
    }
    let offered: BTreeSet<_> = offered.iter().map(|it| &it.table).collect();
    let only_ours = tables.iter().filter(|ours| !offered.contains(ours.name()));
    let only_ours = only_ours.filter(|ours| ours.digest() != Digest::default());
    differing.extend(only_ours.map(|ours| whole(ours.name())));
    differing
}

/// Cuts the differing ranges of a table. Returns `None` if the ranges are already small enough, or if the whole table
/// differs.
///
/// `cuts` is the number of times that the ranges will still be cut, including this call.
pub(super) fn narrowed(table: &Table, differing: &TableRanges, cuts: u8) -> Option<TableNarrow> {
    let left = finest_bits(table.len()).saturating_sub(differing.bits);
    if left == 0 || differing.ranges.is_empty() {
        return None;
    }
    Some(cut(
        table,
        differing,
        left.div_ceil(cuts).min(STEP_BITS_MAX),
    ))
}

/// Compares the other node's ranges with ours, and cuts the differing ranges once more. If more than half of the ranges
/// differ, they are not cut. Returns `None` if no range differs.
pub(super) fn narrowed_again(table: &Table, theirs: &TableNarrow) -> Option<TableNarrow> {
    let differing = differing_in(table, theirs);
    if differing.ranges.is_empty() {
        return None;
    }
    let is_dense = 2 * differing.ranges.len() > theirs.digests.len();
    let left = finest_bits(table.len()).saturating_sub(differing.bits);
    let step = if is_dense { 0 } else { left.min(STEP_BITS_MAX) };
    Some(cut(table, &differing, step))
}

fn cut(table: &Table, differing: &TableRanges, step: u8) -> TableNarrow {
    let ranges = differing.ranges.iter();
    let digests = ranges
        .flat_map(|range| table.digests_within(*range, differing.bits, step))
        .map(Digest::half);
    TableNarrow {
        digests: digests.collect(),
        differing: differing.clone(),
        step,
    }
}

/// Compares our table with the finer ranges that another node has sent. Returns the ranges that differ.
pub(super) fn differing_in(table: &Table, theirs: &TableNarrow) -> TableRanges {
    let TableNarrow {
        differing,
        step,
        digests,
    } = theirs;
    let mut found = TableRanges {
        table: differing.table.clone(),
        bits: differing.bits + step,
        ranges: Vec::new(),
    };
    for (range, theirs) in differing.ranges.iter().zip(digests.chunks(1 << step)) {
        let ours = table.digests_within(*range, differing.bits, *step);
        let pairs = ours.iter().zip(theirs).zip(range << step..);
        let smaller = pairs.filter(|((ours, theirs), _)| ours.half() != **theirs);
        found.ranges.extend(smaller.map(|(_, range)| range));
    }
    found
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::id::Key;
    use crate::record::{key_hash, range_of};

    fn key(number: u32) -> Key {
        Key::new(format!("key-{number}")).unwrap()
    }

    /// Returns two tables of `count` entries that differ in some.
    fn tables(count: u32, differ: &[u32]) -> (Arc<Table>, Arc<Table>) {
        let value = |number| match differ.contains(&number) {
            true => "other",
            false => "v",
        };
        let ours = (0..count).map(|number| (key(number), "v"));
        let theirs = (0..count).map(|number| (key(number), value(number)));
        (Table::with_values(ours), Table::with_values(theirs))
    }

    /// Returns the ranges that the answerer finds, and the number of digests that were sent.
    fn found(opener: &Arc<Table>, answerer: &Arc<Table>) -> (Vec<TableRanges>, usize) {
        let offer = offer_of(opener);
        let mut sent = offer.ranges.len();
        let mut all = Vec::new();
        for ranges in differing(&[Arc::clone(answerer)], &[offer]) {
            let Some(cut) = narrowed(answerer, &ranges, 2) else {
                all.push(ranges);
                continue;
            };
            sent += cut.digests.len();
            if let Some(again) = narrowed_again(opener, &cut) {
                sent += again.digests.len();
                all.push(differing_in(answerer, &again));
            }
        }
        (all, sent)
    }

    fn is_in(ranges: &[TableRanges], key: &Key) -> bool {
        let hash = key_hash(key.as_str());
        ranges.iter().any(|ranges| {
            let range = u32::try_from(range_of(hash, ranges.bits)).unwrap();
            ranges.ranges.is_empty() || ranges.ranges.contains(&range)
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn every_difference_is_found_in_tables_of_any_size(
            count in 1_u32..3_000,
            differ in proptest::collection::vec(0_u32..3_000, 0..40),
        ) {
            let (opener, answerer) = tables(count, &differ);
            let (ranges, _) = found(&opener, &answerer);
            for number in differ.into_iter().filter(|number| *number < count) {
                prop_assert!(is_in(&ranges, &key(number)), "{number} in {ranges:?}");
            }
        }
    }

    #[test]
    fn one_difference_among_many_records_costs_few_digests_and_records() {
        let (opener, answerer) = tables(20_000, &[777]);
        let (ranges, sent) = found(&opener, &answerer);
        let beside = (0..20_000).filter(|number| is_in(&ranges, &key(*number)));
        assert!(beside.count() <= 12);
        assert!(sent <= 64 + 128, "{sent} digests");
    }

    #[test]
    fn ranges_are_cut_until_they_hold_some_three_records_or_twice() {
        let cuts = [0, 3, 4, 7, 8, 1 << 20, 1 << 21, usize::MAX].map(finest_bits);
        assert_eq!(cuts, [0, 0, 1, 1, 2, 18, 18, 18]);
    }

    #[test]
    fn ranges_are_not_cut_again_if_nearly_all_differ() {
        let (table, _) = tables(4_000, &[]);
        let all = TableRanges {
            table: table.name().clone(),
            bits: 6,
            ranges: (0..64).collect(),
        };
        let equal = narrowed(&table, &all, 2).unwrap();
        assert_eq!((equal.step, equal.digests.len()), (2, 256));
        assert!(narrowed_again(&table, &equal).is_none());
        let again = |differ: usize| {
            let mut theirs = equal.clone();
            for digest in &mut theirs.digests[..differ] {
                *digest ^= 1;
            }
            narrowed_again(&table, &theirs).unwrap().step
        };
        assert_eq!([1, 128, 129, 256].map(again), [2, 2, 0, 0]);
    }
}
