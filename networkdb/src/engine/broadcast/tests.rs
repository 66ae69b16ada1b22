//! The queues by themselves, with peers that are only addresses.

use std::num::{NonZeroU32, NonZeroUsize};

use super::*;
use crate::config::Config;
use crate::engine::io::Output;
use crate::id::NodeId;
use crate::identity::NodeStatement;
use crate::record::NodeRecord;

/// [`Broadcast`] on a node with some peers.
struct TestBroadcast {
    part: Broadcast,
    now: Instant,
    io: Io,
}

fn addr(number: usize) -> SocketAddr {
    let port = u16::try_from(number).unwrap();
    ([127, 0, 0, 1], port).into()
}

fn record(name: &str, epoch: u64) -> ClusterRecord {
    let statement = NodeStatement::of_test(name, addr(1), epoch);
    ClusterRecord::Node(NodeRecord::new(statement.signed()))
}

impl TestBroadcast {
    fn new(peers: usize, config: Config) -> Self {
        #[expect(clippy::disallowed_methods, reason = "some instant to start at")]
        let now = Instant::now();
        let config = config.check().unwrap();
        let me = NodeId::of_test("me");
        let io = Io::of_test(me, &config, now);
        io.roster.add(&io.me, addr(0));
        for number in 1..=peers {
            let peer = NodeId::of_test(format!("p{number}"));
            io.roster.add(&peer, addr(number));
        }
        let part = Broadcast::new(config);
        Self { part, now, io }
    }

    /// Flushes the queue of the cluster. Returns the receivers and the messages of each packet.
    fn flush(&mut self) -> Vec<(SocketAddr, Vec<Message>)> {
        let (remaining, _) = self.part.begin_flush(self.now, &mut self.io);
        self.part.end_flush(remaining, &mut self.io);
        let outputs = std::iter::from_fn(|| self.io.next_output());
        let packets = outputs.filter_map(|output| {
            let Output::SendDatagram { to, payload, .. } = output else {
                return None;
            };
            Some((to, wire::decode(payload.slice(1..)).messages))
        });
        packets.collect()
    }

    fn push(&mut self, name: &str, epoch: u64, class: Class) {
        let record = record(name, epoch);
        self.part.push(record, class, self.now, &mut self.io);
    }
}

fn names(messages: &[Message]) -> Vec<(&str, u64)> {
    let names = messages.iter().filter_map(|message| {
        let Message::Node(record) = message else {
            return None;
        };
        Some((record.signed.node.as_str(), record.signed.epoch.0))
    });
    names.collect()
}

#[test]
fn newer_record_of_a_subject_replaces_the_queued_one_and_own_records_go_first() {
    let mut broadcast = TestBroadcast::new(1, Config::lan());
    broadcast.push("a", 1, Class::Relay);
    broadcast.push("b", 1, Class::Relay);
    broadcast.push("a", 2, Class::Relay);
    broadcast.push("me", 1, Class::Own);
    let packets = broadcast.flush();
    let [(to, messages)] = &packets[..] else {
        panic!("{packets:?}");
    };
    assert_eq!(*to, addr(1));
    assert_eq!(names(messages), [("me", 1), ("b", 1), ("a", 2)]);
}

#[test]
fn record_is_sent_to_all_peers_once_or_to_some_in_several_rounds() {
    let config = Config {
        push_direct_max: 5,
        ..Config::lan()
    };
    for (peers, expected) in [(5, [5, 0, 0, 0]), (80, [80, 0, 0, 0]), (81, [4, 4, 4, 0])] {
        let mut broadcast = TestBroadcast::new(peers, config.clone());
        broadcast.push("me", 1, Class::Own);
        let packets = [(); 4].map(|()| broadcast.flush().len());
        assert_eq!(packets, expected, "{peers} peers");
    }
}

#[test]
fn rounds_grow_with_the_logarithm_of_the_nodes() {
    let part = Broadcast::new(Config::lan().check().unwrap());
    let rounds = [65, 1_000, 1_200, 10_000, 50_000].map(|nodes| part.rounds(nodes));
    assert_eq!(rounds, [3, 3, 4, 4, 4]);
    let config = Config {
        push_fanout: NonZeroUsize::new(5).unwrap(),
        push_rounds: NonZeroU32::MIN,
        ..Config::lan()
    };
    let part = Broadcast::new(config.check().unwrap());
    assert_eq!(part.rounds(1), 1, "ln 1 + 5 copies are one round of five");
}

#[test]
fn flush_right_after_another_waits_for_the_timer() {
    let mut broadcast = TestBroadcast::new(1, Config::lan());
    broadcast.push("a", 1, Class::Own);
    assert!(broadcast.part.is_due());
    broadcast.flush();
    broadcast.push("b", 1, Class::Own);
    assert!(!broadcast.part.is_due());
    broadcast.part.timer_fired();
    assert!(broadcast.part.is_due());
}

#[test]
fn own_record_reaches_each_of_hundreds_of_members_once() {
    let mut broadcast = TestBroadcast::new(300, Config::lan());
    broadcast.push("a", 1, Class::Relay);
    broadcast.push("me", 1, Class::Own);
    let packets = (0..6).flat_map(|_| broadcast.flush());
    let (own, relayed): (Vec<_>, Vec<_>) = packets.partition(|(_, it)| names(it) == [("me", 1)]);
    let receivers = std::collections::BTreeSet::from_iter(own.iter().map(|(to, _)| to));
    assert_eq!((own.len(), receivers.len(), relayed.len()), (300, 300, 12));
}
