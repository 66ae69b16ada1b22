//! The table compared with a map, and its digests compared with sums.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::id::Stamp;

mod chosen;
mod order;
mod shared;

fn owner(name: &str) -> Arc<Owner> {
    let owner = Owner::new(NodeId::of_test(name), Stamp(LamportTime(1)));
    owner.set_standing(Standing::Live);
    Arc::new(owner)
}

fn key(number: u32) -> Key {
    Key::new(format!("key-{number}")).unwrap()
}

fn write(table: &Table, number: u32, time: u64, owner: &Arc<Owner>, body: &Body) -> Applied {
    let value_hash = match body {
        Body::Value(value) => crate::engine::value_hash(b"", value),
        Body::Stub | Body::Tombstone => 0,
    };
    let version = Version {
        time: LamportTime(time),
        owner: owner.node.clone(),
        stamp: owner.stamp,
        tombstone: *body == Body::Tombstone,
        value_hash,
    };
    table.apply(&RecordWrite {
        key: &key(number),
        version: &version,
        owner,
        body,
        extra: b"",
        expires: if version.tombstone { 99 } else { 0 },
        is_exchanged: true,
        expected: Expected::Anything,
        is_watched: true,
    })
}

fn value(text: &str) -> Body {
    Body::Value(Bytes::copy_from_slice(text.as_bytes()))
}

fn table() -> Table {
    Table::new(TableName::new("t").unwrap(), &Arc::default(), Share::Other)
}

fn sum(digests: &[Digest]) -> Digest {
    digests
        .iter()
        .fold(Digest::default(), |sum, d| sum.plus(*d))
}

#[test]
fn every_entry_is_found_and_walked_once_and_range_digests_add_up() {
    let (table, a) = (table(), owner("a"));
    for number in 0..1_000 {
        write(&table, number, 1, &a, &value("v"));
    }
    assert_eq!(table.len(), 1_000);
    assert!((0..1_000).all(|n| matches!(table.lookup(&key(n)), Lookup::Visible { .. })));
    let mut seen = BTreeMap::new();
    table.walk(|record| *seen.entry(record.key().to_owned()).or_insert(0) += 1);
    assert_eq!(seen.len(), 1_000);
    assert!(seen.values().all(|times| *times == 1));
    for bits in [0, 1, 4, 9, 12] {
        let digests = table.range_digests(bits);
        assert_eq!(digests.len(), 1 << bits);
        assert_eq!(sum(&digests), table.digest(), "{bits} bits");
    }
}

#[test]
fn range_digests_of_a_large_table_follow_its_writes() {
    let (table, a, b) = (table(), owner("a"), owner("b"));
    let write_all = |owner, time| {
        for number in 0..60_000 {
            write(&table, number, time, owner, &value("v"));
        }
    };
    let agree = || {
        let [ranges, finer] = [12, 13].map(|bits| table.range_digests(bits));
        let sums: Vec<Digest> = finer.chunks(2).map(sum).collect();
        assert_eq!(ranges, sums, "two digests of a finer range are computed");
        assert_eq!(table.digests_within(5, 6, 6), ranges[5 * 64..6 * 64]);
    };
    write_all(&a, 1);
    agree();
    write_all(&b, 2);
    table.set_exchanged_of(&a, false);
    agree();
    table.set_exchanged_of(&b, false);
    assert_eq!(sum(&table.range_digests(12)), Digest::default());
}

#[test]
fn digest_does_not_depend_on_the_order_of_arrival() {
    let (first, second, a, b) = (table(), table(), owner("a"), owner("b"));
    let writes = |number: u32| {
        [
            (number, 1, &a, value("old")),
            (number, 2, &b, value("new")),
            (number, 2, &a, Body::Tombstone),
        ]
    };
    for number in 0..200 {
        for (number, time, owner, body) in writes(number) {
            write(&first, number, time, owner, &body);
        }
        for (number, time, owner, body) in writes(199 - number).into_iter().rev() {
            write(&second, number, time, owner, &body);
        }
    }
    assert_eq!(first.digest(), second.digest());
    assert_eq!(first.range_digests(5), second.range_digests(5));
}

#[test]
fn owner_decides_between_equal_times_and_equal_record_changes_nothing() {
    let (table, a, b) = (table(), owner("a"), owner("b"));
    assert!(matches!(
        write(&table, 1, 5, &b, &value("b")),
        Applied::Newer(_)
    ));
    assert_eq!(write(&table, 1, 5, &a, &value("a")), Applied::Older);
    assert_eq!(write(&table, 1, 5, &b, &value("b")), Applied::Equal);
}

#[test]
fn hiding_an_owner_hides_its_entries_and_keeps_the_digest() {
    let (table, a) = (table(), owner("a"));
    write(&table, 1, 1, &a, &value("v"));
    let digest = table.digest();
    a.set_standing(Standing::Hidden);
    assert_eq!(table.lookup(&key(1)), Lookup::Hidden);
    a.set_standing(Standing::Over);
    assert_eq!(table.lookup(&key(1)), Lookup::Absent);
    table.drop_values_of(&a);
    assert_eq!(table.digest(), digest);
    a.set_standing(Standing::Live);
    assert_eq!(table.lookup(&key(1)), Lookup::Absent);
}

#[test]
fn tombstone_is_removed_when_its_expiry_is_due() {
    let (table, a) = (table(), owner("a"));
    write(&table, 1, 1, &a, &Body::Tombstone);
    let due = |record: &RecordRef<'_>| record.body() == (Body::Tombstone, Some(99));
    assert!(table.remove_if(key(1).as_str(), due));
    assert_eq!((table.len(), table.digest()), (0, Digest::default()));
}

#[test]
fn faded_tombstone_is_in_no_digest_until_it_is_renewed() {
    let (table, a) = (table(), owner("a"));
    write(&table, 1, 1, &a, &Body::Tombstone);
    let digest = table.digest();
    assert!(!table.renew(key(1).as_str(), 500));
    table.fade(key(1).as_str(), 98);
    assert_eq!(table.digest(), digest);
    table.fade(key(1).as_str(), 99);
    assert_eq!(table.digest(), Digest::default());
    assert!(table.renew(key(1).as_str(), 500));
    assert_eq!(table.digest(), digest);
    let renewed = |record: &RecordRef<'_>| record.body() == (Body::Tombstone, Some(500));
    assert!(table.remove_if(key(1).as_str(), renewed));
}

#[test]
fn records_of_an_owner_fade_together() {
    let (table, a, b) = (table(), owner("a"), owner("b"));
    write(&table, 1, 1, &b, &value("v"));
    let without = table.digest();
    for number in 2..40 {
        write(&table, number, 1, &a, &value("v"));
    }
    let with = table.digest();
    table.set_exchanged_of(&a, false);
    assert_eq!(table.digest(), without);
    assert_eq!(sum(&table.range_digests(3)), without);
    table.set_exchanged_of(&a, true);
    assert_eq!(table.digest(), with);
}

proptest! {
    #[test]
    fn table_behaves_like_a_map(
        writes in proptest::collection::vec((0_u32..300, 1_u64..6, any::<bool>(), any::<bool>()), 1..600),
    ) {
        let (table, a, b) = (table(), owner("a"), owner("b"));
        let mut model: BTreeMap<u32, (u64, &str, bool)> = BTreeMap::new();
        for (number, time, by_a, delete) in writes {
            let (owner, name) = if by_a { (&a, "a") } else { (&b, "b") };
            let body = if delete { Body::Tombstone } else { value("v") };
            write(&table, number, time, owner, &body);
            let record = (time, name, delete);
            let held = model.entry(number).or_insert(record);
            *held = record.max(*held);
        }
        prop_assert_eq!(table.len(), model.len());
        for (number, (_, _, deleted)) in model {
            let found = table.lookup(&key(number));
            prop_assert_eq!(found == Lookup::Deleted, deleted);
        }
        prop_assert_eq!(sum(&table.range_digests(7)), table.digest());
    }
}

proptest! {
    #[test]
    fn copy_that_reads_the_changed_keys_equals_the_table(steps in prop::collection::vec((0..8, 0..70_u32, any::<bool>()), 0..30)) {
        let (mut held, a) = (Arc::new(table()), owner("a"));
        let (mut copy, mut bookmark, mut behind) = (BTreeMap::new(), Bookmark::default(), 100);
        let read = |it: &RecordRef<'_>| it.kept_value().map(|_| (it.key().to_owned(), it.time()));
        for ((kind, number, reads), time) in steps.into_iter().zip(1..) {
            match kind {
                0 => held = Arc::new(table()),
                1 => held.drop_values_of(&a),
                2 => drop(held.remove_if(key(number).as_str(), |_| true)),
                3 => drop(write(&held, number, time, &a, &Body::Tombstone)),
                _ => (0..=number).for_each(|it| drop(write(&held, it, time, &a, &value("v")))),
            }
            behind += if kind < 3 { 100 } else { number + 1 };
            if !reads {
                continue;
            }
            let (mut all, is_close) = (BTreeMap::new(), std::mem::take(&mut behind) <= 64);
            held.walk(|it| all.extend(read(it)));
            let Some(keys) = held.changed_keys(&mut bookmark) else {
                prop_assert!(!is_close);
                copy = all;
                continue;
            };
            for key in keys {
                copy.remove(key.as_str());
                copy.extend(held.inspect(key.as_str(), read).flatten());
            }
            prop_assert_eq!(&copy, &all);
        }
    }
}
