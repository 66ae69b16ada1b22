//! Broadcasts: how full their packets are, how often they are sent, and what is not sent.

use super::net::{Net, addr};
use super::rules::{Rig, attachment, departed, live, member, node, records_of, stamp};
use super::*;
use crate::wire::Message;
use crate::wire::frame::DATAGRAM_OVERHEAD;
use bytes::Bytes;
use std::time::Duration;

/// Node `n` and other members, all attached to the network.
fn among(others: usize, config: Config) -> Rig {
    let mut rig = Rig::with_config(config);
    for number in 0..others {
        rig.meet_attached(&member(&format!("p{number}"), addr(number), 1));
    }
    settle(&mut rig);
    rig
}

/// Lets all queued records be sent.
fn settle(rig: &mut Rig) {
    for _ in 0..100 {
        fire(rig);
    }
    rig.now += Duration::from_secs(2);
    rig.outputs();
}

/// Fires the flush timer.
fn fire(rig: &mut Rig) -> Vec<(SocketAddr, Bytes)> {
    rig.now += Duration::from_millis(3);
    let timer = Timer(TimerKind::Flush);
    rig.engine.handle(Input::Timer(timer), rig.now);
    sent(rig)
}

/// Returns the gossip sent since the last call, without its first byte.
fn sent(rig: &mut Rig) -> Vec<(SocketAddr, Bytes)> {
    let sent = rig.outputs().into_iter().filter_map(|output| {
        let Output::SendDatagram { to, payload, .. } = output else {
            return None;
        };
        (payload[0] == KIND_GOSSIP).then(|| (to, payload.slice(1..)))
    });
    sent.collect()
}

fn messages(packet: &Bytes) -> Vec<Message> {
    wire::decode(packet.clone()).messages
}

/// Returns the attachments of node `n` to all networks.
fn own_attachments(rig: &Rig) -> Vec<AttachmentRecord> {
    let networks = rig.engine.store().networks().into_iter();
    let all = networks.flat_map(|network| rig.engine.cluster.attachments_to(&network, rig.now));
    all.filter(|record| record.node == node("n")).collect()
}

fn join(rig: &mut Rig, name: &str) {
    let network = NetworkId::new(name).unwrap();
    rig.engine.join_network(&network, rig.now).unwrap();
}

fn value(rig: &mut Rig, key: &str, bytes: usize) {
    let (table, key) = place(key);
    let value = vec![7; bytes].into();
    let created = rig
        .engine
        .create_entry(&network(), &table, &key, value, rig.now);
    created.unwrap();
}

#[test]
fn largest_message_fills_a_datagram() {
    let (engine, _) = engine();
    let bytes = engine.io.message_bytes_max() + 1 + DATAGRAM_OVERHEAD;
    assert_eq!(bytes, Config::lan().datagram_bytes_max);
}

#[test]
fn records_about_the_cluster_fill_their_packets() {
    let capacity = {
        let (engine, _) = engine();
        engine.io.message_bytes_max() - wire::COMPOUND_OVERHEAD
    };
    let mut is_full = false;
    for length in (4..120).step_by(5).chain(35..41) {
        let mut rig = among(1, Config::lan());
        // From here on all times are encoded in two bytes.
        rig.engine.io.clocks.network.follow(LamportTime(1_000));
        // The first one is sent alone.
        join(&mut rig, "first");
        sent(&mut rig);
        for number in 100..200 {
            join(&mut rig, &format!("{number}{}", "x".repeat(length)));
        }
        let one = own_attachments(&rig);
        let long = one
            .iter()
            .find(|record| record.network.as_str().starts_with("100"));
        let bytes = Message::Attachment(long.unwrap().clone()).encode().len();
        let fit = capacity / (bytes + wire::COMPOUND_OVERHEAD);
        is_full |= capacity % (bytes + wire::COMPOUND_OVERHEAD) == 0;
        let packets = fire(&mut rig);
        let counts: Vec<usize> = packets
            .iter()
            .map(|(_, packet)| messages(packet).len())
            .collect();
        let (last, full) = counts.split_last().unwrap();
        assert_eq!(counts.iter().sum::<usize>(), 100);
        assert!(
            full.iter().all(|count| *count == fit),
            "{counts:?} of {bytes} bytes"
        );
        assert!(*last <= fit);
        let max = rig.engine.io.message_bytes_max();
        assert!(packets.iter().all(|(_, packet)| packet.len() <= max));
    }
    assert!(is_full, "one length fills packets to the last byte");
}

#[test]
fn packets_beyond_the_limit_of_a_flush_wait_for_the_next_one() {
    let mut rig = among(1, Config::lan());
    join(&mut rig, "first");
    sent(&mut rig);
    for number in 0..500 {
        join(&mut rig, &format!("{number}{}", "x".repeat(240)));
    }
    let counts = [
        fire(&mut rig).len(),
        fire(&mut rig).len(),
        fire(&mut rig).len(),
    ];
    // A packet holds three of these records.
    assert_eq!(counts, [64, 64, 39]);
}

#[test]
fn direct_record_is_sent_once_to_each_member() {
    let mut rig = among(5, Config::lan());
    join(&mut rig, "another");
    let mut to: Vec<SocketAddr> = sent(&mut rig).into_iter().map(|(to, _)| to).collect();
    to.sort_unstable();
    let all: Vec<SocketAddr> = (0..5).map(addr).collect();
    assert_eq!(to, all);
    assert_eq!(fire(&mut rig), []);
}

#[test]
fn relayed_record_is_sent_to_some_peers_in_each_of_three_rounds() {
    let config = Config {
        push_direct_max: 1,
        ..Config::lan()
    };
    let mut rig = among(30, config);
    // Records about the cluster, two at a time.
    join(&mut rig, "another");
    let mut rounds = vec![sent(&mut rig)];
    join(&mut rig, "and-another");
    for _ in 0..5 {
        rounds.push(fire(&mut rig));
    }
    let counts = |rounds: &[Vec<(SocketAddr, Bytes)>]| {
        let count = |round: &Vec<(SocketAddr, Bytes)>| {
            let events = round.iter().map(|(_, packet)| messages(packet).len());
            (round.len(), events.sum())
        };
        rounds.iter().map(count).collect::<Vec<(usize, usize)>>()
    };
    let expected = [(4, 4), (4, 8), (4, 8), (4, 4), (0, 0), (0, 0)];
    assert_eq!(counts(&rounds), expected);
}

#[test]
fn received_record_about_the_cluster_is_relayed_once_and_only_in_large_clusters() {
    let left = NodeRecord {
        residual: None,
        ..departed("left", 1)
    };
    let joined = attachment("p0", stamp(2), false);
    let events = [Message::Node(left), Message::Attachment(joined)];
    for (push_direct_max, relays) in [(64, false), (1, true)] {
        let config = Config {
            push_direct_max,
            ..Config::lan()
        };
        for event in &events {
            let mut rig = among(3, config.clone());
            // A record that comes from its own node has reached all members.
            let payload = [&[KIND_GOSSIP][..], &event.encode()].concat().into();
            let from = ([127, 9, 9, 9], 1).into();
            rig.engine
                .handle(Input::Datagram { from, payload }, rig.now);
            assert_eq!(!sent(&mut rig).is_empty(), relays, "{event:?}");
            settle(&mut rig);
            // It is handled again, and is not new.
            rig.receive(event);
            assert_eq!(sent(&mut rig), [], "{event:?}");
        }
    }
}

#[test]
fn records_about_the_cluster_beyond_a_full_queue_are_counted() {
    let config = Config {
        push_queue_max: 2,
        ..Config::lan()
    };
    let mut rig = among(1, config);
    for name in ["first", "second", "third", "fourth"] {
        join(&mut rig, name);
    }
    // The first one was sent at once.
    assert_eq!(rig.engine.stats().dropped_push, 1);
    let events = |packets: Vec<(SocketAddr, Bytes)>| -> usize {
        packets
            .iter()
            .map(|(_, packet)| messages(packet).len())
            .sum()
    };
    assert_eq!([events(sent(&mut rig)), events(fire(&mut rig))], [1, 2]);
}

#[test]
fn write_is_sent_at_once_if_the_last_one_was_a_window_ago() {
    let mut rig = among(1, Config::lan());
    rig.create("a", "v");
    assert_eq!(sent(&mut rig).len(), 1);
    rig.now += Duration::from_millis(1);
    rig.create("b", "v");
    assert_eq!(sent(&mut rig).len(), 1);
    rig.now += Duration::from_micros(999);
    rig.create("c", "v");
    assert_eq!(sent(&mut rig), []);
}

#[test]
fn write_that_fits_a_datagram_is_sent_and_a_larger_one_is_announced() {
    let mut rig = among(1, Config::lan());
    let mut largest = 0;
    for bytes in 1_100..1_400 {
        value(&mut rig, &format!("k{bytes}"), bytes);
        let packets = sent(&mut rig);
        let [(_, packet)] = &packets[..] else {
            panic!("{packets:?}");
        };
        match &messages(packet)[..] {
            [Message::Table(_) | Message::Records(_)] => largest = largest.max(packet.len()),
            [Message::NetworkDigest { .. }] => break,
            other => panic!("{other:?}"),
        }
        settle(&mut rig);
    }
    let max = rig.engine.io.message_bytes_max();
    assert!((max - 50..=max).contains(&largest), "{largest} of {max}");
}

#[test]
fn write_is_sent_with_the_kind_that_its_writer_chose() {
    let mut rig = among(1, Config::lan());
    let kinds = |rig: &mut Rig| {
        let mut kinds = Vec::new();
        for (_, packet) in sent(rig) {
            for message in messages(&packet) {
                let records = records_of(&message);
                assert!(!records.is_empty(), "{message:?}");
                kinds.extend(records.iter().map(|record| record.kind));
            }
        }
        settle(rig);
        kinds
    };
    let (table, key) = place("k");
    rig.create("k", "v");
    assert_eq!(kinds(&mut rig), [WriteKind::Create]);
    let value = Bytes::from_static(b"w");
    rig.engine
        .update_entry(&network(), &table, &key, value, rig.now)
        .unwrap();
    assert_eq!(kinds(&mut rig), [WriteKind::Update]);
    rig.engine
        .delete_entry(&network(), &table, &key, rig.now)
        .unwrap();
    assert_eq!(kinds(&mut rig), [WriteKind::Delete]);
}

#[test]
fn tokens_add_up_however_often_the_bucket_is_filled() {
    let config = Config {
        push_burst_bytes: 1_400,
        push_bytes_per_second: std::num::NonZeroUsize::new(500).unwrap(),
        ..Config::lan()
    };
    let mut net = Net::attached(2, &config);
    for key in ["a", "b", "c"] {
        net.create(0, "t", key, &[7; 1_000]);
    }
    let queue = |net: &Net| net.engines[0].network_stats(&network()).unwrap().queue;
    net.run(10);
    assert_eq!(queue(&net), 1);
    // Some 700 bytes are missing, and half a byte is earned between two flushes.
    net.run(1_000);
    assert_eq!(queue(&net), 1);
    net.run(500);
    assert_eq!(queue(&net), 0);
}

#[test]
fn write_of_another_node_is_not_relayed_in_a_small_network() {
    let mut rig = among(2, Config::lan());
    let theirs = live("p0", stamp(1), 60, "k", "v");
    rig.receive(&Message::Table(theirs));
    assert_eq!(sent(&mut rig), []);
}
