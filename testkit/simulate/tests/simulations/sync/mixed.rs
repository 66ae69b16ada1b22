//! Nodes that differ from the others: messages and fields of a later version are skipped and counted, and a node that gets
//! no questions is asked over streams.

use std::time::Duration;

use bytes::Bytes;
use networkdb::internal::wire;
use networkdb::internal::wire::proto::{Digests, GossipMessage, MessageType};
use prost::Message as _;
use simulate::sim::{InFlight, Setup, Sim};

use crate::common::{
    BUDGET, agree, attach, attached, len, members_agree, network, sum, table, write, write_unpushed,
};

/// The node that differs.
const OTHER: usize = 2;
/// A message type that does not exist.
const TYPE_UNKNOWN: i32 = 99;
/// The unknown field 127 of a message.
const FIELD_UNKNOWN: &[u8] = b"\xfa\x07\x03new";

fn encode(kind: i32, data: Bytes) -> Vec<u8> {
    let message = GossipMessage { r#type: kind, data };
    message.encode_to_vec()
}

/// Imitates a later version: all messages have unknown fields, and are sent together with messages of an unknown type.
fn from_newer(message: &InFlight) -> Option<Bytes> {
    if message.from != OTHER {
        return Some(message.bytes.clone());
    }
    let GossipMessage { r#type: kind, data } = GossipMessage::decode(&message.bytes[..]).ok()?;
    let data = [&data[..], FIELD_UNKNOWN].concat().into();
    let message = Bytes::from([&encode(kind, data)[..], FIELD_UNKNOWN].concat());
    // A compressed message must be the only one of its frame.
    if [MessageType::Compound, MessageType::Compressed]
        .map(i32::from)
        .contains(&kind)
    {
        return Some(message);
    }
    let news = Bytes::from(encode(TYPE_UNKNOWN, Bytes::from_static(b"news")));
    Some(wire::compound(vec![news.clone(), message, news]))
}

/// Drops the questions to one node.
fn without_questions(message: &InFlight) -> Option<Bytes> {
    let GossipMessage { r#type: kind, data } = GossipMessage::decode(&message.bytes[..]).ok()?;
    let is_digests = message.to == OTHER && kind == i32::from(MessageType::Digests);
    let is_question = is_digests && Digests::decode(data).ok()?.question != 0;
    (!is_question).then(|| message.bytes.clone())
}

#[test]
fn unknown_messages_and_fields_of_a_newer_node_are_skipped() {
    let mut sim = Sim::new(Setup::new(1));
    sim.set_interceptor(Some(from_newer));
    for node in 0..4 {
        sim.add_node();
        sim.join(node, node.saturating_sub(1));
    }
    members_agree(&mut sim);
    for node in 0..4 {
        attach(&mut sim, node);
    }
    sim.run_for(Duration::from_secs(1));
    // Tests pushes, feeds and syncs.
    write(&mut sim, OTHER, 0..10, "push");
    agree(&mut sim);
    write(&mut sim, OTHER, 0..3_000, "feed");
    agree(&mut sim);
    write_unpushed(&mut sim, OTHER, 0..20, "sync");
    write_unpushed(&mut sim, 0, 20..40, "sync");
    let took = agree(&mut sim);
    assert!(took < Duration::from_secs(5), "{took:?}");
    assert_eq!(sim.table(0, &network(), &table())["key-39"], "sync");
    for node in [0, 1, 3] {
        let stats = sim.engine(node).stats();
        assert!(stats.skipped_unknown > 0, "n{node} counts");
        assert_eq!(stats.refused_malformed, 0, "n{node} parses the rest");
    }
    assert_eq!(sum(&sim, |stats| stats.syncs_failed), 0);
}

#[test]
fn node_that_receives_no_questions_does_not_make_a_join_incomplete() {
    let mut sim = attached(Setup::new(3), 4);
    write(&mut sim, 0, 0..100, "v");
    agree(&mut sim);
    sim.set_interceptor(Some(without_questions));
    let late = sim.add_node();
    sim.join(late, 0);
    members_agree(&mut sim);
    attach(&mut sim, late);
    let is_ready = |sim: &Sim| sim.ready(late) == [(network(), true)];
    let took = sim.run_until(BUDGET, is_ready).expect("all answer");
    assert!(took < Duration::from_secs(1), "{took:?}");
    assert_eq!(len(&sim, late), 100);
}
