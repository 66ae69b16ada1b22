//! Rounds of digests.

use super::net::addr;
use super::rules::{Rig, attachment_to, member, node, other, stamp};
use super::*;
use crate::wire::{Digests, DigestsKind, Message};
use std::collections::BTreeSet;

fn other_network(number: usize) -> NetworkId {
    NetworkId::new(format!("net-{number}")).expect("a valid name")
}

/// Returns the receivers and the digests of one round.
fn round(rig: &mut Rig) -> Vec<(SocketAddr, Digests)> {
    rig.outputs();
    let timer = Timer(TimerKind::DigestRound);
    rig.engine.handle(Input::Timer(timer), rig.now);
    let sent = rig.outputs().into_iter().filter_map(|output| {
        let Output::SendDatagram { to, payload, .. } = output else {
            return None;
        };
        assert_eq!(payload[0], KIND_GOSSIP);
        Some((to, wire::decode(payload.slice(1..)).messages))
    });
    let sent = sent.flat_map(|(to, messages)| messages.into_iter().map(move |one| (to, one)));
    let digests = |message| {
        let Message::Digests(digests) = message else {
            panic!("{message:?}");
        };
        digests
    };
    sent.map(|(to, message)| (to, digests(message))).collect()
}

/// A node that knows two members and is attached to more networks than one datagram has room for digests.
fn attached_to_many() -> Rig {
    let mut rig = Rig::new();
    for number in 0..60 {
        let joined = rig.engine.join_network(&other_network(number), rig.now);
        joined.unwrap();
    }
    rig.meet_attached(&member("y", addr(1), 1));
    rig.meet_attached(&other(1));
    rig
}

#[test]
fn round_compares_the_cluster_and_all_shared_networks_with_one_member() {
    let mut rig = attached_to_many();
    let sent = round(&mut rig);
    assert_eq!(sent.len(), 1);
    let digests = &sent[0].1;
    assert_eq!(digests.cluster, Some(rig.engine.cluster_digest()));
    assert_eq!(digests.networks, [(network(), rig.digest())]);
}

#[test]
fn round_covers_every_network_with_another_attached_node() {
    let mut rig = attached_to_many();
    for number in 0..60 {
        let joined = attachment_to(&other_network(number), "z", stamp(1), false);
        rig.receive(&Message::Attachment(joined));
    }
    for _ in 0..8 {
        let sent = round(&mut rig);
        let clusters = sent.iter().filter(|(_, all)| all.cluster.is_some());
        assert_eq!(clusters.count(), 1);
        let all = sent.iter().flat_map(|(_, all)| &all.networks);
        let all: Vec<&NetworkId> = all.map(|(network, _)| network).collect();
        let each: BTreeSet<&&NetworkId> = all.iter().collect();
        assert_eq!((all.len(), each.len()), (61, 61));
        // 60 networks with at least 32 bytes each do not fit into one datagram.
        assert!((2..=3).contains(&sent.len()), "{}", sent.len());
    }
}

#[test]
fn lone_node_sends_no_digests() {
    assert_eq!(round(&mut Rig::new()), []);
}

#[test]
fn digests_in_one_message_are_counted_individually() {
    let mut rig = Rig::new();
    rig.meet_attached(&other(1));
    let before = *rig.engine.stats();
    let (equal, unknown) = (rig.digest(), other_network(1));
    rig.receive(&Message::Digests(Digests {
        node: node("z"),
        kind: DigestsKind::Notice,
        cluster: Some(rig.engine.cluster_digest()),
        networks: vec![
            (network(), equal),
            (network(), equal.plus(equal).plus(Digest(1))),
            (unknown, equal),
        ],
        unix_ms: 0,
        is_ready: false,
        is_searching: false,
        is_incomplete: false,
        awaits_holder: false,
    }));
    let stats = rig.engine.stats();
    assert_eq!(stats.digests_equal - before.digests_equal, 2);
    assert_eq!(stats.digests_different - before.digests_different, 1);
    assert_eq!(stats.refused_network - before.refused_network, 1);
}
