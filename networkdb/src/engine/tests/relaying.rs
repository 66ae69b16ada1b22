//! Relaying along a broadcast tree, and the limit of the queue for a child that does not read.

use std::time::Duration;

use bytes::Bytes;

use super::net::addr;
use super::rules::{Rig, attachment, dead, live, other_addr, records_of, stamp};
use super::*;
use crate::identity::NodeStatement;
use crate::record::value_hash;
use crate::wire::{Message, Route, Tree};

const FEED: StreamId = StreamId::Incoming(1);

/// Returns node `n` with the attached peers `p` and `q`.
fn relay() -> Rig {
    let mut rig = Rig::new();
    for (number, name) in ["p", "q"].into_iter().enumerate() {
        let statement = NodeStatement::of_test(name, addr(number), 1);
        rig.meet_attached(&statement.signed());
    }
    rig.outputs();
    rig
}

fn routed(message: &[u8]) -> Bytes {
    Route::whole(Tree::First).append_to(message)
}

/// Returns the keys that the node has sent since the last call, in datagrams and in frames.
fn sent(rig: &mut Rig) -> Vec<String> {
    let payloads = rig.outputs().into_iter().filter_map(|output| {
        if let Output::SendFrame { payload, .. } = output {
            return Some(payload);
        }
        let Output::SendDatagram { payload, .. } = output else {
            return None;
        };
        (payload[0] == KIND_GOSSIP).then(|| payload.slice(1..))
    });
    let messages = payloads.flat_map(|payload| wire::decode_frame(payload).messages);
    let records = messages.flat_map(|message| records_of(&message));
    records.map(|record| record.key.to_string()).collect()
}

fn receive_datagram(rig: &mut Rig, message: &[u8]) -> Vec<String> {
    let payload = [&[KIND_GOSSIP][..], &routed(message)].concat().into();
    let from = other_addr();
    rig.engine
        .handle(Input::Datagram { from, payload }, rig.now);
    sent(rig)
}

/// Starts a feed to the node. Returns the streams to its children.
fn start_feed(rig: &mut Rig) -> Vec<StreamId> {
    let (stream, peer) = (FEED, other_addr());
    rig.engine
        .handle(Input::StreamAccepted { stream, peer }, rig.now);
    let payload = routed(&Message::Table(live("p", stamp(1), 60, "first", "v")).encode());
    rig.engine
        .handle(Input::StreamFrame { stream, payload }, rig.now);
    let opened = rig.outputs().into_iter().filter_map(|output| {
        let Output::OpenStream { stream, .. } = output else {
            return None;
        };
        Some(stream)
    });
    opened.collect()
}

fn feed(rig: &mut Rig, record: TableRecord) {
    let (stream, payload) = (FEED, Message::Table(record).encode());
    rig.engine
        .handle(Input::StreamFrame { stream, payload }, rig.now);
}

/// Lets a child read all that waits for it.
fn read(rig: &mut Rig, stream: StreamId) -> Vec<String> {
    rig.outputs();
    let mut all = Vec::new();
    loop {
        rig.engine.handle(Input::FrameSent { stream }, rig.now);
        let keys = sent(rig);
        if keys.is_empty() {
            return all;
        }
        all.extend(keys);
    }
}

#[test]
fn second_copy_is_passed_on_but_not_a_record_that_was_deleted() {
    let mut rig = relay();
    let write = Message::Table(live("p", stamp(1), 60, "k", "v")).encode();
    for _ in 0..2 {
        assert_eq!(receive_datagram(&mut rig, &write), ["k", "k"]);
    }
    rig.receive(&Message::Table(dead("p", stamp(1), 61, "k")));
    assert_eq!(receive_datagram(&mut rig, &write), [""; 0]);

    assert_eq!(start_feed(&mut rig).len(), 2);
    feed(&mut rig, live("p", stamp(1), 60, "k", "v"));
    feed(&mut rig, live("p", stamp(1), 60, "new", "v"));
    assert_eq!(sent(&mut rig), ["new", "new"]);
}

#[test]
fn compound_with_a_route_is_applied_and_not_passed_on() {
    let mut rig = relay();
    let writes = ["a", "b"].map(|key| Message::Table(live("p", stamp(1), 60, key, "v")).encode());
    assert_eq!(
        receive_datagram(&mut rig, &wire::compound(writes.into())),
        [""; 0]
    );
    assert!(matches!(rig.lookup("b"), Lookup::Visible { .. }));
}

#[test]
fn children_that_do_not_read_miss_the_oldest_frames_beyond_32_mib() {
    let mut rig = relay();
    let children = start_feed(&mut rig);
    let mut value = vec![0; 60_000];
    rand::Rng::fill_bytes(&mut rig.engine.io.rng, &mut value);
    let mut record = live("p", stamp(1), 60, "k", "");
    record.version.value_hash = value_hash(b"", &value);
    record.body = Body::Value(value.into());
    for number in 0..700 {
        let key = place(&format!("k{number}")).1;
        feed(
            &mut rig,
            TableRecord {
                key,
                ..record.clone()
            },
        );
    }
    let keys = read(&mut rig, children[0]);
    assert!((500..560).contains(&keys.len()), "{}", keys.len());
    assert_eq!(keys.last().unwrap(), "k699");
    assert!(rig.engine.stats().dropped_push > 2 * 100);
}

#[test]
fn frame_that_has_waited_for_the_stream_timeout_is_not_sent() {
    let mut rig = relay();
    let children = start_feed(&mut rig);
    for number in 0..50 {
        feed(
            &mut rig,
            live("p", stamp(1), 60, &format!("old{number}"), "v"),
        );
    }
    rig.now += Duration::from_secs(4);
    feed(&mut rig, live("p", stamp(1), 60, "new", "v"));
    rig.now += Duration::from_secs(1);
    assert_eq!(read(&mut rig, children[0]), ["new"]);
}

#[test]
fn record_is_relayed_unless_its_node_has_sent_it_to_all() {
    for (from, members, is_relayed) in [
        (addr(0), 70, false),
        (addr(1), 70, true),
        (addr(0), 1_030, true),
    ] {
        let mut rig = Rig::new();
        let statement = NodeStatement::of_test("p", addr(0), 1);
        rig.meet(&statement.signed());
        for number in 1..members {
            let at = ([127, 1, 0, 1], number).into();
            rig.engine
                .io
                .roster
                .add(&NodeId::of_test(format!("m{number}")), at);
        }
        rig.outputs();
        let joined = Message::Attachment(attachment("p", stamp(1), false)).encode();
        let payload = [&[KIND_GOSSIP][..], &joined].concat().into();
        rig.engine.handle(
            Input::Datagram { from, payload },
            rig.now + Duration::from_secs(1),
        );
        let has_it = |it: &Output| matches!(it, Output::SendDatagram { payload, .. } if payload.windows(joined.len()).any(|it| *it == joined));
        assert_eq!(
            rig.outputs().iter().any(has_it),
            is_relayed,
            "{from} {members}"
        );
    }
}
