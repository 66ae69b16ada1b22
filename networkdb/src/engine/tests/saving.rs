//! Records that a node keeps on disk.

use super::rules::{Rig, attachment, dead, live, other, stamp};
use super::*;
use crate::id::{Key, TableName, TableOptions};
use crate::wire::Message;

/// Returns the keys under which something has changed, and for each the record on disk after a save.
fn save(rig: &mut Rig) -> Vec<(String, Option<TableRecord>)> {
    let unsaved = rig.engine.take_unsaved(rig.now);
    assert!(!unsaved.is_all);
    let saved = |name| {
        let store = rig.engine.store();
        store.saved_record(rig.engine.id(), name, unsaved.taken)
    };
    let names = unsaved.names.iter();
    names
        .map(|name| (name.2.to_string(), saved(name)))
        .collect()
}

fn is_announced(rig: &mut Rig) -> bool {
    let outputs = rig.outputs();
    let saves = |output: &Output| matches!(output, Output::SaveRecords);
    outputs.iter().any(saves)
}

#[test]
fn own_records_are_saved_and_removed_when_another_node_takes_over() {
    let mut rig = Rig::new();
    rig.meet_attached(&other(1));
    rig.outputs();
    rig.engine.list_unsaved(false, rig.now);
    assert!(!is_announced(&mut rig));
    rig.receive(&Message::Table(live("z", stamp(1), 60, "theirs", "v")));
    assert_eq!(save(&mut rig), []);
    rig.create("k", "v");
    rig.create("l", "v");
    assert!(is_announced(&mut rig));
    let (table, key) = place("l");
    rig.engine
        .delete_entry(&network(), &table, &key, rig.now)
        .unwrap();
    assert!(!is_announced(&mut rig), "the driver knows");
    let bodies = save(&mut rig).into_iter();
    let bodies = bodies.map(|(key, record)| (key, record.map(|record| record.body)));
    let value = Some(Body::Value("v".into()));
    let deleted = Some(Body::Tombstone);
    let expected = [("k", value), ("l", deleted.clone()), ("l", deleted)];
    let expected = expected.map(|(key, body)| (key.to_owned(), body));
    assert!(bodies.eq(expected));
    // A tombstone is no visible entry, and its successor belongs to another node, too.
    rig.receive(&Message::Table(live("z", stamp(1), 900, "k", "w")));
    rig.receive(&Message::Table(live("z", stamp(1), 901, "l", "w")));
    let gone = ["k", "l"].map(|key| (key.to_owned(), None));
    assert_eq!(save(&mut rig), gone);
    assert!(is_announced(&mut rig));
}

#[test]
fn leaving_a_network_is_listed_and_a_full_list_saves_everything() {
    let mut rig = Rig::new();
    rig.engine.list_unsaved(false, rig.now);
    rig.create("k", "v");
    rig.engine.leave_network(&network(), rig.now).unwrap();
    let left = rig.engine.take_unsaved(rig.now);
    assert!(!left.is_all && left.detached == [network()]);
    let mut full = Unsaved::default();
    let name = (
        network(),
        TableName::new("t").unwrap(),
        Key::new("k").unwrap(),
    );
    full.names = vec![name; 1 << 17];
    let mut unsaved = Unsaved::default();
    unsaved.extend(full);
    assert!(unsaved.is_all && unsaved.names.is_empty());
}

#[test]
fn restored_record_keeps_its_version_and_is_not_sent() {
    let mut rig = Rig::resuming(vec![(network(), stamp(7))]);
    let saved = live("n", stamp(7), 40, "k", "v");
    assert!(rig.engine.restore(&saved, rig.now));
    assert!(rig.engine.restore(&dead("n", stamp(7), 41, "l"), rig.now));
    for of_another in [
        live("n", stamp(6), 42, "m", "v"),
        live("z", stamp(7), 43, "m", "v"),
    ] {
        assert!(!rig.engine.restore(&of_another, rig.now));
    }
    assert!(matches!(rig.lookup("k"), Lookup::Visible { version, .. } if version.time.0 == 40));
    assert_eq!(rig.lookup("l"), Lookup::Deleted);
    assert_eq!(rig.lookup("m"), Lookup::Absent);
    rig.engine.list_unsaved(false, rig.now);
    rig.meet_attached(&other(1));
    let is_sent = |output: &Output| {
        let Output::SendDatagram { payload, .. } = output else {
            return false;
        };
        let decoded = wire::decode(payload.slice(1..));
        let mut messages = decoded.messages.iter();
        messages.any(|message| !rules::records_of(message).is_empty())
    };
    assert!(!rig.outputs().iter().any(is_sent));
    // A later record of another node wins.
    rig.receive(&Message::Table(dead("z", stamp(1), 45, "k")));
    assert_eq!(rig.lookup("k"), Lookup::Deleted);
}

fn in_stored_table(record: TableRecord) -> TableRecord {
    let options = TableOptions::default().stored();
    TableRecord {
        table: TableName::with_options("t", options).unwrap(),
        ..record
    }
}

#[test]
fn stored_tables_are_saved_whoever_has_written_them() {
    let mut rig = Rig::new();
    rig.meet_attached(&other(1));
    rig.engine.list_unsaved(false, rig.now);
    let keep = Some(Duration::from_secs(90_000));
    let deleted = TableRecord {
        residual: keep,
        ..dead("z", stamp(1), 61, "deleted")
    };
    for record in [live("z", stamp(1), 60, "kept", "v"), deleted] {
        rig.receive(&Message::Table(in_stored_table(record)));
    }
    let saved = save(&mut rig).into_iter();
    let mut saved: Vec<_> = saved
        .map(|(key, record)| (key, record.map(|record| record.residual)))
        .collect();
    saved.sort_unstable();
    let expected = [("deleted", Some(keep)), ("kept", Some(None))];
    assert_eq!(saved, expected.map(|(key, left)| (key.to_owned(), left)));
}

#[test]
fn end_of_an_owner_is_saved_with_its_entries_in_stored_tables() {
    let mut rig = Rig::new();
    rig.meet_attached(&other(1));
    rig.engine.list_unsaved(false, rig.now);
    let entry = in_stored_table(live("z", stamp(1), 60, "k", "v"));
    rig.receive(&Message::Table(entry.clone()));
    save(&mut rig);
    rig.lose(&other(1));
    let day = Config::lan().node_reap_interval;
    let hidden = TableRecord {
        residual: Some(day),
        ..entry
    };
    assert_eq!(save(&mut rig), [("k".to_owned(), Some(hidden.clone()))]);
    let left = attachment("z", stamp(1), true);
    rig.receive(&Message::Attachment(left));
    assert_eq!(save(&mut rig), [("k".to_owned(), None)]);
    // A restarted node does not know the owner.
    let mut rig = Rig::resuming(vec![(network(), stamp(7))]);
    assert!(rig.engine.restore(&hidden, rig.now));
    let lookup = |rig: &Rig| {
        let (network, key) = (network(), Key::new("k").unwrap());
        rig.engine.store().lookup(&network, &hidden.table, &key)
    };
    assert_eq!(lookup(&rig), Lookup::Hidden);
    rig.pass(day);
    assert_eq!(lookup(&rig), Lookup::Absent);
}

#[test]
fn no_limit_and_no_clock_refuses_a_record_from_disk() {
    let mut rig = Rig::resuming(vec![(network(), stamp(7))]);
    let late = LamportTime(u64::MAX / 2);
    let mut record = in_stored_table(live("z", stamp(1), 60, "k", "v"));
    record.version.time = late;
    rig.receive(&Message::Table(record.clone()));
    assert_eq!(rig.engine.stats().refused_clock, 1);
    assert!(rig.engine.restore(&record, rig.now));
    let stats = rig.engine.network_stats(&network()).unwrap();
    assert_eq!(stats.entries, 1);
}
