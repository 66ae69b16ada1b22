//! Answers to records of this node that it did not write.

use super::nodes::{gossiped, known, quiet, with_z};
use super::rules::{REAP, Rig, attachment, dead, live, node, other, records_of, stamp};
use super::*;
use crate::id::{Stamp, Version};
use crate::wire::Message;
use std::time::Duration;

fn holding(rig: &Rig, key: &str) -> Version {
    let (table, key) = place(key);
    let tables = rig.engine.store().network(&network()).unwrap();
    tables.table(&table).unwrap().held(&key).unwrap().version
}

#[test]
fn entry_of_another_node_beaten_by_an_earlier_run_of_this_one_is_not_written_again() {
    // Also under a stamp that equals this node's.
    for theirs in [stamp(1), Rig::new().stamp()] {
        let mut rig = with_z();
        rig.receive(&Message::Attachment(attachment("z", theirs, false)));
        rig.receive(&Message::Table(live("z", theirs, 60, "k", "theirs")));
        rig.receive(&Message::Table(live("n", stamp(7), 5_000, "k", "then")));
        assert_eq!(holding(&rig, "k").stamp, stamp(7));
        assert_eq!(rig.lookup("k"), Lookup::Absent, "that run is over");
    }
}

#[test]
fn entry_beaten_by_a_tombstone_of_an_earlier_attachment_is_written_again_one_time_later() {
    let mut rig = with_z();
    rig.create("k", "now");
    let before = holding(&rig, "k");
    quiet(&mut rig);
    let earlier = dead("n", stamp(7), 5_000, "k");
    rig.receive(&Message::Table(earlier));
    let version = Version {
        time: LamportTime(5_001),
        ..before
    };
    assert_eq!(holding(&rig, "k"), version);
    let sent = gossiped(&mut rig);
    let record = TableRecord {
        kind: WriteKind::Update,
        version,
        ..live("n", rig.stamp(), 5_001, "k", "now")
    };
    assert!(
        sent.contains(&Message::Table(record.clone()))
            || sent.contains(&Message::Records(vec![record])),
        "{sent:?}"
    );
}

#[test]
fn veto_is_a_tombstone_at_the_time_of_the_vetoed_entry() {
    let mut rig = with_z();
    let lost = live("n", rig.stamp(), 60, "k", "v");
    let version = Version {
        tombstone: true,
        value_hash: 0,
        ..lost.version.clone()
    };
    rig.receive(&Message::Table(lost));
    assert_eq!(holding(&rig, "k"), version);
    let (sent, (table, _)) = (gossiped(&mut rig), place("k"));
    let records = records_of(&sent[0]);
    let record = &records[0];
    assert_eq!((&record.table, &record.version), (&table, &version));
    assert_eq!(
        (record.kind, &record.body),
        (WriteKind::Delete, &Body::Tombstone)
    );
    assert!(record.residual.unwrap() > REAP - Duration::from_millis(100));
}

#[test]
fn only_a_live_record_of_the_current_stamp_is_vetoed() {
    let mut rig = with_z();
    let hidden = TableRecord {
        residual: Some(Config::lan().node_reap_interval),
        ..live("n", rig.stamp(), 60, "a", "v")
    };
    rig.receive(&Message::Table(hidden));
    assert!(matches!(rig.lookup("a"), Lookup::Visible { .. }));
    let above = Stamp(LamportTime(rig.stamp().0.0 + 1));
    rig.receive(&Message::Table(live("n", above, 60, "b", "v")));
    assert_eq!(rig.lookup("b"), Lookup::Hidden);
    assert!(!holding(&rig, "b").tombstone);
}

#[test]
fn leave_of_a_network_that_this_node_is_not_attached_to_is_kept_and_not_answered() {
    let mut rig = Rig::resuming(Vec::new());
    rig.receive(&Message::Attachment(attachment("n", stamp(7), true)));
    assert_eq!(known(&rig, "n"), Some((stamp(7), true)));
    rig.meet(&other(1));
    rig.receive(&Message::Attachment(attachment("n", stamp(7), false)));
    quiet(&mut rig);
    let time = rig.engine.io.clocks.network.now();
    rig.receive(&Message::Attachment(attachment("n", stamp(7), false)));
    assert_eq!(gossiped(&mut rig), [], "it has been answered");
    assert_eq!(rig.engine.io.clocks.network.now(), time);
}

#[test]
fn leave_of_the_own_stamp_is_outdone_and_a_later_attachment_is_adopted() {
    let mut rig = with_z();
    rig.receive(&Message::Table(live("z", stamp(1), 60, "theirs", "v")));
    rig.create("mine", "v");
    let own = rig.stamp();
    rig.receive(&Message::Attachment(attachment("n", own, true)));
    assert!(rig.stamp() > own);
    assert_eq!(holding(&rig, "mine").stamp, rig.stamp());
    assert_eq!(holding(&rig, "theirs").owner, node("z"));
    let later = stamp(900);
    rig.receive(&Message::Attachment(attachment("n", later, false)));
    assert_eq!(rig.stamp(), later);
    assert_eq!(holding(&rig, "mine").stamp, later);
}

#[test]
fn entries_of_other_nodes_under_the_same_stamp_are_not_written_again() {
    let mut rig = with_z();
    let same = rig.stamp();
    rig.receive(&Message::Attachment(attachment("z", same, false)));
    rig.receive(&Message::Table(live("z", same, 60, "theirs", "v")));
    assert!(matches!(rig.lookup("theirs"), Lookup::Visible { .. }));
    rig.receive(&Message::Attachment(attachment("n", same, true)));
    assert_eq!(holding(&rig, "theirs").owner, node("z"));
}
