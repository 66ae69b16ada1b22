//! Entries with a time to live.

use super::rules::{REAP, Rig, attachment, live, other, records_of, stamp};
use super::*;
use crate::engine::deadlines::Deadline;
use crate::id::{Key, TableName, TableOptions};
use crate::wire::Message;

const LIFETIME: Duration = Duration::from_secs(10);

fn put(rig: &mut Rig, table: &TableName, key: &str) -> Accepted {
    let write = Write {
        network: network(),
        table: table.clone(),
        key: Key::new(key).unwrap(),
        action: WriteAction::PutFor {
            value: "v".into(),
            lifetime: LIFETIME,
        },
    };
    rig.engine.perform(write, rig.now).unwrap()
}

/// Lets time pass, and ends the times to live that are due. Returns the outputs up to the call.
fn pass(rig: &mut Rig, time: Duration) -> Vec<Output> {
    let outputs = rig.outputs();
    rig.now += time;
    rig.engine.handle_if_due(Deadline::LifetimeEnd, rig.now);
    outputs
}

fn cluster_owned() -> TableName {
    let options = TableOptions {
        is_cluster_owned: true,
        ..TableOptions::default()
    };
    TableName::with_options("t", options).unwrap()
}

/// Returns the reasons of the removals in the notifications.
fn removals(outputs: Vec<Output>) -> Vec<Removal> {
    let removal = |output| {
        let Output::Notify(change) = output else {
            return None;
        };
        change.removal
    };
    outputs.into_iter().filter_map(removal).collect()
}

#[test]
fn owner_deletes_its_entry_when_the_time_is_over_unless_it_was_written_again() {
    let (mut rig, (table, _)) = (Rig::new(), place("k"));
    rig.engine.set_watching(true);
    put(&mut rig, &table, "k");
    put(&mut rig, &table, "renewed");
    pass(&mut rig, LIFETIME / 2);
    put(&mut rig, &table, "renewed");
    pass(&mut rig, LIFETIME / 2);
    let (key, renewed) = (rig.lookup("k"), rig.lookup("renewed"));
    assert_eq!(key, Lookup::Deleted);
    assert!(matches!(renewed, Lookup::Visible { .. }));
    let outputs = pass(&mut rig, LIFETIME / 2);
    assert_eq!(removals(outputs), [Removal::Expired]);
    assert_eq!(rig.lookup("renewed"), Lookup::Deleted);
    pass(&mut rig, LIFETIME);
    assert_eq!(rig.engine.due(&Deadline::LifetimeEnd), None);
}

#[test]
fn value_put_without_a_time_to_live_stays() {
    let (mut rig, (table, key)) = (Rig::new(), place("k"));
    put(&mut rig, &table, "k");
    let write = Write {
        network: network(),
        table,
        key,
        action: WriteAction::Put("w".into()),
    };
    rig.engine.perform(write, rig.now).unwrap();
    for _ in 0..3 {
        pass(&mut rig, LIFETIME);
    }
    assert!(matches!(rig.lookup("k"), Lookup::Visible { .. }));
}

#[test]
fn other_nodes_hide_the_entry_and_wait_for_its_owner() {
    let mut rig = Rig::new();
    rig.engine.set_watching(true);
    rig.meet_attached(&other(1));
    let theirs = |time| TableRecord {
        lifetime: Some(LIFETIME),
        ..live("z", stamp(1), time, "k", "v")
    };
    rig.receive(&Message::Table(theirs(60)));
    let digest = rig.digest();
    pass(&mut rig, LIFETIME);
    assert_eq!(rig.lookup("k"), Lookup::Deleted);
    assert_eq!(rig.digest(), digest, "the record is kept");
    rig.receive(&Message::Table(theirs(61)));
    assert!(matches!(rig.lookup("k"), Lookup::Visible { .. }));
    let outputs = pass(&mut rig, LIFETIME / 2);
    assert_eq!(removals(outputs), [Removal::Expired]);
}

#[test]
fn time_to_live_is_forgotten_with_the_entry() {
    let mut rig = Rig::new();
    rig.meet_attached(&other(1));
    let theirs = TableRecord {
        lifetime: Some(Duration::from_secs(1 << 30)),
        ..live("z", stamp(1), 60, "k", "v")
    };
    rig.receive(&Message::Table(theirs));
    assert_eq!(rig.engine.tables.lifetimes_of(&network()), 1);
    rig.receive(&Message::Attachment(attachment("z", stamp(1), true)));
    rig.pass(REAP);
    assert_eq!(rig.engine.tables.lifetimes_of(&network()), 0);
}

#[test]
fn remaining_time_travels_with_the_entry() {
    let (mut rig, (table, _)) = (Rig::new(), place("k"));
    put(&mut rig, &table, "k");
    rig.now += LIFETIME / 4;
    let tables = rig.engine.tables.table(&network(), &table).unwrap();
    let sent = tables.inspect("k", |held| {
        rig.engine.tables.export(&network(), &table, held, rig.now)
    });
    let lifetime = sent.flatten().unwrap().lifetime;
    assert_eq!(lifetime, Some(LIFETIME - LIFETIME / 4));
}

#[test]
fn all_nodes_write_the_same_tombstone_in_cluster_owned_tables_and_send_none() {
    let table = cluster_owned();
    let (mut writer, mut holder) = (Rig::new(), Rig::new());
    // The later one, so that no time is before the start of an engine.
    writer.now = holder.now;
    put(&mut writer, &table, "k");
    let held = writer.engine.tables.table(&network(), &table).unwrap();
    let sent = held.inspect("k", |held| {
        let tables = &writer.engine.tables;
        tables.export(&network(), &table, held, writer.now)
    });
    holder.receive(&Message::Table(sent.flatten().unwrap()));
    assert_eq!(holder.digest(), writer.digest());
    let before = writer.digest();
    pass(&mut writer, LIFETIME);
    pass(&mut holder, LIFETIME);
    assert_ne!(writer.digest(), before);
    assert_eq!(holder.digest(), writer.digest());
    for rig in [&mut writer, &mut holder] {
        let datagrams = rig.outputs().into_iter().filter_map(|output| {
            let Output::SendDatagram { payload, .. } = output else {
                return None;
            };
            Some(payload)
        });
        let messages = datagrams.flat_map(|payload| wire::decode(payload.slice(1..)).messages);
        assert_eq!(messages.flat_map(|it| records_of(&it)).count(), 0);
    }
}
