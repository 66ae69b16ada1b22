//! Reads in order, and the counts, compared with a walk of the whole table.

use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds};

use super::*;

#[derive(Clone, Debug)]
enum Step {
    /// Writes consecutive keys as one of two owners.
    Write(u32, u32, bool, Body),
    Remove(u32),
    Hide(bool),
    DropValues,
    SortBucket,
}

fn step() -> impl Strategy<Value = Step> {
    let bodies = [value("v"), value("longer"), Body::Tombstone, Body::Stub];
    let body = prop::sample::select(bodies.to_vec());
    prop_oneof![
        8 => (0..300_u32, 1..60_u32, any::<bool>(), body).prop_map(|(a, b, c, d)| Step::Write(a, b, c, d)),
        4 => (0..300_u32).prop_map(Step::Remove),
        1 => any::<bool>().prop_map(Step::Hide),
        1 => Just(Step::DropValues),
        6 => Just(Step::SortBucket),
    ]
}

fn table_after(steps: Vec<Step>) -> Arc<Table> {
    let (table, owners) = (table(), [owner("a"), owner("b")]);
    for (step, time) in steps.into_iter().zip(1..) {
        match step {
            Step::Write(first, count, by, body) => {
                for number in first..first + count {
                    write(&table, number, time, &owners[usize::from(by)], &body);
                }
            }
            Step::Remove(number) => drop(table.remove_if(key(number).as_str(), |_| true)),
            Step::Hide(true) => drop(owners[0].set_standing(Standing::Hidden)),
            Step::Hide(false) => drop(owners[0].set_standing(Standing::Live)),
            Step::DropValues => table.drop_values_of(&owners[1]),
            Step::SortBucket => drop(table.slots.write().sort_bucket()),
        }
    }
    Arc::new(table)
}

fn walked(table: &Table, is_selected: impl Fn(&RecordRef<'_>) -> bool) -> Vec<String> {
    let mut keys = BTreeSet::new();
    table.walk(|record| keys.extend(is_selected(record).then(|| record.key().to_owned())));
    Vec::from_iter(keys)
}

fn copied(table: &Arc<Table>, range: KeyRange) -> Vec<String> {
    let copies = Arc::clone(table).copies(Some(range), |it| it.value(), |key, _, _| key.into());
    copies.collect()
}

fn bound() -> impl Strategy<Value = Bound<String>> {
    let key = "key-[0-9]{0,2}";
    prop_oneof![
        Just(Bound::Unbounded),
        key.prop_map(Bound::Included),
        key.prop_map(Bound::Excluded)
    ]
}

proptest! {
    #[test]
    fn writes_during_and_after_the_sorting_leave_reads_and_counts_equal_to_a_walk(
        steps in prop::collection::vec(step(), 0..80),
        prefix in "key-[0-9]{0,2}",
        after in "key-[0-9]{0,3}",
        (start, end) in (bound(), bound()),
    ) {
        let table = table_after(steps);
        let mut range = KeyRange::prefix(&prefix);
        range.skip_through(&after);
        let is_inside = |it: &RecordRef<'_>| it.key().starts_with(&prefix) && it.key() > after.as_str();
        prop_assert_eq!(copied(&table, range), walked(&table, |it| is_inside(it) && it.value().is_some()));

        let bounds = (start.as_ref().map(String::as_str), end.as_ref().map(String::as_str));
        let is_inside = |it: &RecordRef<'_>| RangeBounds::<str>::contains(&bounds, it.key()) && it.value().is_some();
        prop_assert_eq!(copied(&table, KeyRange::between(&bounds)), walked(&table, is_inside));

        let mut records = Vec::new();
        table.walk_prefix(&prefix, |it| records.push(it.key().to_owned()));
        records.sort();
        prop_assert_eq!(records, walked(&table, |it| it.key().starts_with(&prefix)));

        let mut stats = TableStats::default();
        table.walk(|record| stats.add(record));
        prop_assert_eq!(table.stats(), stats);
    }
}

#[test]
fn only_a_read_in_order_sorts_the_keys_and_it_uses_none_of_the_memory_limit() {
    let table = table_after(vec![Step::Write(0, 10_000, false, value("v"))]);
    assert_eq!(
        Arc::clone(&table)
            .copies(None, |it| it.value(), |_, _, _| ())
            .count(),
        10_000
    );
    assert_eq!(table.stats().entries, 10_000);
    assert!(table.slots.read().order.is_none());
    let bytes = table.slots.read().bytes();
    assert!(!table.sort_some(), "one step is short");
    assert_eq!(copied(&table, KeyRange::prefix("key-999")).len(), 11);
    assert_eq!(table.slots.read().bytes(), bytes);
}
