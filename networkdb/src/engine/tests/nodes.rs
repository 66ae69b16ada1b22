//! Records of nodes and attachments that other nodes send.

use super::net::{Net, addr};
use super::rules::{
    REAP, Rig, attachment, departed, exchanged, live, node, other, own_addr, stamp,
};
use super::*;
use crate::id::Stamp;
use crate::identity::{NodeKey, NodeStatement};
use crate::wire::{Message, PushPull, sign_node};
use std::time::Duration;

const TOO_FAR: Stamp = Stamp(LamportTime(1 << 52));

/// Returns the messages that were gossiped since the last call, each once.
pub(super) fn gossiped(rig: &mut Rig) -> Vec<Message> {
    rig.now += Duration::from_millis(5);
    let timer = Timer(TimerKind::Flush);
    rig.engine.handle(Input::Timer(timer), rig.now);
    let mut gossiped = Vec::new();
    for output in rig.outputs() {
        let Output::SendDatagram { payload, .. } = output else {
            continue;
        };
        if payload[0] == KIND_GOSSIP {
            for message in wire::decode(payload.slice(1..)).messages {
                if !gossiped.contains(&message) {
                    gossiped.push(message);
                }
            }
        }
    }
    gossiped
}

/// Node `n`, which knows `z` and has nothing more to send.
pub(super) fn with_z() -> Rig {
    let mut rig = Rig::new();
    rig.meet_attached(&other(1));
    quiet(&mut rig);
    rig
}

pub(super) fn quiet(rig: &mut Rig) {
    while !gossiped(rig).is_empty() {}
    rig.now += Duration::from_secs(2);
}

pub(super) fn known(rig: &Rig, id: &str) -> Option<(Stamp, bool)> {
    let known = rig.engine.cluster.known_attachment(&network(), &node(id));
    known.map(|(stamp, left, _)| (stamp, left))
}

fn is_member(rig: &Rig, id: &str) -> bool {
    rig.engine.roster().addr(&node(id)).is_some()
}

fn ups(rig: &mut Rig) -> usize {
    let is_up = |output: &&Output| matches!(output, Output::MemberUp { .. });
    rig.outputs().iter().filter(is_up).count()
}

#[test]
fn record_refused_for_its_time_or_a_limit_is_counted_once() {
    let mut rig = Rig::new();
    rig.receive(&Message::Attachment(attachment("z", TOO_FAR, false)));
    assert_eq!(rig.engine.stats().refused_clock, 1);
    let config = Config {
        nodes_max: 1,
        ..Config::lan()
    };
    let mut rig = Rig::with_config(config);
    rig.receive(&Message::Node(NodeRecord::new(other(1))));
    assert_eq!(rig.engine.stats().refused_limit, 1);
    assert_eq!(rig.engine.cluster_records().0, 1);
}

#[test]
fn repeats_and_stream_messages_in_datagrams_are_counted_and_dropped() {
    let mut rig = with_z();
    let joined = Message::Attachment(attachment("y", stamp(1), false));
    for _ in 0..3 {
        rig.receive(&joined);
    }
    assert_eq!(rig.engine.stats().events_repeated, 2);
    rig.receive(&Message::SyncEnd { network: network() });
    assert_eq!(rig.engine.stats().skipped_unknown, 1);
}

#[test]
fn state_is_stored_again_when_an_own_write_reaches_the_ceiling() {
    let mut rig = with_z();
    let before = rig.engine.persistent();
    assert_eq!(before.attachments, [(network(), rig.stamp())]);
    let late = before.table_time_ceiling.0 + 1;
    rig.receive(&Message::Table(live("z", stamp(1), late, "k", "v")));
    let is_persist = |output: &Output| matches!(output, Output::Persist);
    assert!(!rig.outputs().iter().any(is_persist));
    rig.create("l", "v");
    assert!(rig.outputs().iter().any(is_persist));
    let after = rig.engine.persistent();
    assert!(after.table_time_ceiling.0 > late);
    assert_eq!(after.network_time_ceiling, before.network_time_ceiling);
    assert!(before.network_time_ceiling.0 > 1_000);
}

#[test]
fn attachment_of_an_unknown_node_or_without_its_signature_is_ignored() {
    let mut rig = Rig::new();
    let joined = Message::Attachment(attachment("z", stamp(1), false));
    rig.receive(&joined);
    assert_eq!(known(&rig, "z"), None);
    rig.meet(&other(1));
    let forged = AttachmentRecord {
        node: node("z"),
        ..attachment("y", stamp(1), false)
    };
    rig.receive(&Message::Attachment(forged));
    assert_eq!(known(&rig, "z"), None);
    assert_eq!(rig.engine.stats().refused_signature, 1);
    rig.now += Duration::from_secs(2);
    rig.receive(&joined);
    assert_eq!(known(&rig, "z"), Some((stamp(1), false)));
}

#[test]
fn own_attachments_are_announced_except_ended_ones() {
    let mut rig = with_z();
    let another = NetworkId::new("another").unwrap();
    rig.engine.join_network(&another, rig.now).unwrap();
    rig.engine.leave_network(&another, rig.now).unwrap();
    quiet(&mut rig);
    rig.engine
        .cluster
        .repeat_attachments(rig.now, &mut rig.engine.io);
    rig.engine.route_events(rig.now);
    let own = attachment("n", rig.stamp(), false);
    assert_eq!(gossiped(&mut rig), [Message::Attachment(own)]);
}

#[test]
fn leave_is_sent_again_for_an_older_join_only_if_it_has_faded() {
    let mut rig = with_z();
    let (join, leave) = (stamp(1), stamp(2));
    rig.receive(&Message::Attachment(attachment("z", leave, true)));
    rig.receive(&Message::Attachment(attachment("z", join, false)));
    assert_eq!(gossiped(&mut rig), []);
    rig.pass(REAP * 11 / 12);
    quiet(&mut rig);
    rig.receive(&Message::Attachment(attachment("z", join, true)));
    assert_eq!(gossiped(&mut rig), [], "it is dead as well");
    rig.receive(&Message::Attachment(attachment("z", join, false)));
    assert!(
        matches!(&gossiped(&mut rig)[..], [Message::Attachment(sent)] if sent.left && sent.stamp == leave)
    );
}

#[test]
fn node_record_is_sent_until_it_fades_or_expires() {
    let mut rig = with_z();
    rig.receive(&Message::Node(departed("z", 1)));
    let expires = rig.engine.cluster.node_expires(&node("z")).unwrap();
    let export = |rig: &Rig, at| rig.engine.cluster.exported_node(&node("z"), at);
    assert!(export(&rig, expires - 1).is_some());
    assert!(export(&rig, expires).is_none());
    rig.pass(REAP * 11 / 12);
    assert!(export(&rig, expires - 1).is_none());
}

#[test]
fn digest_covers_only_live_and_departed_nodes() {
    let mut rig = Rig::new();
    let alone = rig.engine.cluster_digest();
    rig.receive(&Message::Node(NodeRecord::new(other(1))));
    assert_eq!(rig.engine.cluster_digest(), alone, "it has not answered");
    rig.meet(&other(1));
    let up = rig.engine.cluster_digest();
    assert_ne!(up, alone);
    rig.lose(&other(1));
    assert_eq!(rig.engine.cluster_digest(), alone, "it failed");
    rig.meet(&other(2));
    assert_ne!(rig.engine.cluster_digest(), up, "it has a new statement");
    rig.receive(&Message::Node(departed("z", 3)));
    assert_ne!(rig.engine.cluster_digest(), alone);
}

#[test]
fn member_is_reported_as_up_only_if_it_was_not_up() {
    let mut rig = Rig::new();
    rig.receive(&Message::Node(NodeRecord::new(other(1))));
    assert_eq!(ups(&mut rig), 0, "it has not answered");
    rig.meet(&other(1));
    assert_eq!(ups(&mut rig), 1);
    rig.meet(&other(2));
    assert_eq!(ups(&mut rig), 0, "with another statement");
    rig.lose(&other(2));
    assert_eq!(rig.engine.stats().members_failed, 1);
    assert!(!is_member(&rig, "z"));
    rig.meet(&other(3));
    assert_eq!(ups(&mut rig), 1);
    assert!(is_member(&rig, "z"));
}

#[test]
fn node_that_left_comes_up_only_with_a_later_statement() {
    for (left, back, is_up) in [(2, 2, false), (2, 1, false), (2, 3, true)] {
        let mut rig = Rig::new();
        rig.receive(&Message::Node(departed("z", left)));
        rig.meet(&other(back));
        assert_eq!(is_member(&rig, "z"), is_up, "{back} after {left}");
    }
}

#[test]
fn member_that_left_is_declared_down_and_one_with_a_later_statement_is_not() {
    let mut rig = with_z();
    rig.receive(&Message::Node(NodeRecord::new(other(2))));
    assert!(is_member(&rig, "z"));
    let mut rig = with_z();
    rig.engine.open_exchange(other(1).addr, rig.now);
    rig.engine.open_exchange(addr(9), rig.now);
    let failed = rig.engine.stats().push_pulls_failed;
    rig.receive(&Message::Node(departed("z", 1)));
    assert!(!is_member(&rig, "z"));
    assert_eq!(rig.engine.stats().push_pulls_failed - failed, 1);
    let opened = rig.engine.sessions.opened();
    assert!(opened.iter().all(|(_, peer)| *peer == addr(9)));
    // The record of another node changes nothing.
    let mut rig = with_z();
    rig.receive(&Message::Node(departed("y", 1)));
    assert!(is_member(&rig, "z"));
}

#[test]
fn stream_opened_by_a_failed_node_stays_open() {
    let mut rig = with_z();
    let (stream, peer) = (StreamId::Incoming(1), other(1).addr);
    let input = Input::StreamAccepted { stream, peer };
    rig.engine.handle(input, rig.now);
    rig.lose(&other(1));
    assert_eq!(rig.engine.sessions.open_streams(), 1);
}

#[test]
fn leaving_the_cluster_clears_all_knowledge_of_it() {
    let mut rig = with_z();
    rig.engine.join(addr(9), 7, rig.now);
    rig.outputs();
    rig.engine.leave(rig.now);
    let roster = rig.engine.roster();
    assert_eq!(roster.members(), [(node("n"), own_addr())]);
    assert_eq!(roster.attached(&network()), []);
    assert_eq!(rig.engine.sessions.open_streams(), 0);
    let failed = |output: &Output| {
        matches!(
            output,
            Output::Joined {
                join: 7,
                result: Err(_)
            }
        )
    };
    assert!(rig.outputs().iter().any(failed));
}

#[test]
fn node_announces_itself_after_a_join_and_not_after_other_exchanges() {
    let mut net = Net::new(2, &Config::lan());
    net.engines[1].join_network(&network(), net.now).unwrap();
    net.run(100);
    let announced = |net: &Net| {
        let runs = net.all(|message| matches!(message, Message::Node(_)).then_some(()));
        runs.into_iter().map(|(by, ())| by).collect::<Vec<usize>>()
    };
    net.engines[1].join(addr(0), 7, net.now);
    net.run(1_000);
    assert_eq!(announced(&net), [1]);
    net.engines[1].open_exchange(addr(0), net.now);
    net.engines[0].join(addr(9), 8, net.now);
    net.run(1_000);
    assert_eq!(announced(&net), [1], "that failed");
}

#[test]
fn exchange_with_a_node_whose_clocks_are_too_far_ahead_brings_its_records() {
    let mut rig = Rig::new();
    let part = PushPull {
        network_time: TOO_FAR.0,
        table_time: TOO_FAR.0,
        nodes: vec![NodeRecord::new(other(1))],
        ..exchanged(node("z"))
    };
    rig.engine.import_cluster(&part, None, rig.now);
    assert_eq!(rig.engine.cluster_records().0, 2);
    for clock in [&rig.engine.io.clocks.network, &rig.engine.io.clocks.table] {
        assert!(clock.now() < TOO_FAR.0);
        assert!(clock.now() > LamportTime(1 << 50), "the cap");
    }
}

#[test]
fn failed_node_is_removed_on_all_members_and_can_return() {
    let mut net = Net::attached(3, &Config::lan());
    let gone = net.engines[2].id().clone();
    let remove = |net: &mut Net| {
        let now = net.now;
        net.engines[0].remove_failed(gone.name(), false, now)
    };
    let states = |net: &Net| {
        let state = |number: usize| {
            let mut members = net.engines[number].members().into_iter();
            members.find(|member| member.id == gone).unwrap().state
        };
        [0, 1].map(state)
    };
    let refused = remove(&mut net).unwrap_err();
    assert_eq!(refused.to_string(), "node n2 is up at 127.0.0.1:3");
    net.is_silent = Some(2);
    net.run(6_000);
    assert_eq!(states(&net), [MemberState::Down; 2]);
    assert_eq!(remove(&mut net), Ok(1));
    net.run(100);
    assert_eq!(states(&net), [MemberState::Left; 2]);
    assert_eq!(remove(&mut net), Ok(0));
    net.is_silent = None;
    net.run(20_000);
    assert_eq!(states(&net), [MemberState::Alive; 2]);
}

#[test]
fn barred_node_stays_out_until_the_bar_is_lifted() {
    for bars_itself in [false, true] {
        let mut net = Net::attached(3, &Config::lan());
        let tag = net.engines[2].id().tag();
        let bar = |net: &mut Net, is_on: bool| {
            let now = net.now;
            let (engines, barred) = match bars_itself {
                true => (&mut net.engines[2..], Barred::All),
                false => (&mut net.engines[..2], Barred::Nodes([tag].into())),
            };
            let barred = if is_on { barred } else { Barred::default() };
            for engine in engines {
                engine.set_barred(barred.clone(), now);
            }
        };
        let members = |net: &Net| [0, 1, 2].map(|it| net.engines[it].roster().members().len());
        bar(&mut net, true);
        net.run(20_000);
        for _ in 0..400 {
            net.run(100);
            assert_eq!(members(&net), [2, 2, 1], "{bars_itself}");
        }
        bar(&mut net, false);
        net.run(60_000);
        assert_eq!(members(&net), [3; 3], "{bars_itself}");
    }
}

#[cfg(feature = "simulation")]
#[test]
fn acquainted_nodes_know_each_other_and_their_attachments() {
    let mut net = Net::new(3, &Config::lan());
    for engine in &mut net.engines {
        engine.join_network(&network(), net.now).unwrap();
    }
    let mut all: Vec<&mut Engine> = net.engines.iter_mut().collect();
    Engine::acquaint(&mut all, net.now);
    for engine in &net.engines {
        assert_eq!(engine.cluster_records(), (3, 3));
        assert_eq!(engine.roster().members().len(), 3);
        assert_eq!(engine.roster().attached(&network()).len(), 3);
    }
}

#[test]
fn failed_node_is_removed_although_another_one_has_its_name() {
    let mut rig = with_z();
    rig.lose(&other(1));
    let name = node("z").name().clone();
    // A host that has lost its disk returns with another key, here at another address.
    let key = NodeKey::of_test("new");
    let statement = NodeStatement {
        node: key.id(name.clone()),
        public: key.public(),
        ..NodeStatement::of_test("new", addr(7), 1)
    };
    rig.meet(&sign_node(statement, &key, &Config::lan().cluster));
    assert_eq!(rig.engine.remove_failed(&name, false, rig.now), Ok(1));
    let refused = rig.engine.remove_failed(&name, false, rig.now);
    assert!(
        matches!(refused, Err(RemovalError::Up { .. })),
        "{refused:?}"
    );
}
