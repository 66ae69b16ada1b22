//! The sessions by themselves: two nodes without an engine, which exchange frames.

use std::time::Duration;

use super::*;
use crate::config::Config;
use crate::engine::Identity;
use crate::engine::retention::Retention;
use crate::engine::tables::table::Expected;
use crate::engine::tables::{Write, WriteAction};
use crate::id::{Key, LamportTime, NodeId, TableName};
use crate::identity::{NodeKey, NodeStatement};
use crate::record::{AttachmentRecord, TableRecord};

/// Access for the tests of the whole engine.
impl Sessions {
    /// Lists the streams that this node has opened, with their peers.
    pub(crate) fn opened(&self) -> Vec<(StreamId, SocketAddr)> {
        let opened = self.streams.outgoing();
        opened.map(|(id, stream)| (id, stream.peer)).collect()
    }

    /// Returns the number of open streams.
    pub(crate) fn open_streams(&self) -> usize {
        self.streams.ids().len()
    }

    /// Returns the number of open feeds of a network.
    pub(crate) fn open_feeds(&self, network: &NetworkId) -> usize {
        let feeds = self.streams.all().filter(|stream| stream.feeds(network));
        feeds.count()
    }
}

/// The four parts of a node without an engine. Only the sessions act.
struct TestNode {
    tables: Tables,
    cluster: ClusterState,
    broadcast: Broadcast,
    sessions: Sessions,
    io: Io,
}

const PEER: StreamId = StreamId::Incoming(1);

fn network() -> NetworkId {
    NetworkId::new("net").unwrap()
}

fn name(number: u16) -> String {
    format!("n{number}")
}

fn node(number: u16) -> NodeId {
    NodeId::of_test(name(number))
}

fn addr(number: u16) -> SocketAddr {
    ([127, 0, 0, 1], number).into()
}

impl TestNode {
    /// Returns a node that is attached to the network, and knows another one that is attached too.
    fn new(number: u16, other: u16, now: Instant) -> Self {
        let config = Config::lan().check().unwrap();
        let mut io = Io::of_test(node(number), &config, now);
        let me = Identity::of_test(&name(number), addr(number));
        let retention = Retention::new(config.clone(), now);
        let mut cluster = ClusterState::new(config.clone(), retention.clone(), &me, now, &mut io);
        cluster.attach(&network(), now, &mut io).unwrap();
        let stamp = cluster.own_stamp(&network(), &io).unwrap();
        let statement = NodeStatement::of_test(&name(other), addr(other), 1);
        cluster.meet(&statement.signed(), now, &mut io);
        let (subject, key) = (
            (&network(), &node(other), stamp),
            NodeKey::of_test(name(other)),
        );
        let theirs = AttachmentRecord::sign(subject, false, &key, &config.cluster);
        cluster.apply_attachment(&theirs, false, now, &mut io);
        let mut tables = Tables::new(config.clone(), retention);
        tables.open(&network());
        let mut sessions = Sessions::new(config.clone());
        sessions.open_network(&network(), false);
        io.take_events();
        while io.next_output().is_some() {}
        Self {
            tables,
            cluster,
            broadcast: Broadcast::new(config),
            sessions,
            io,
        }
    }

    fn write(&mut self, key: &str, now: Instant) {
        let write = Write {
            network: network(),
            table: TableName::new("t").unwrap(),
            key: Key::new(key).unwrap(),
            action: WriteAction::Create("v".into()),
        };
        let stamp = self.cluster.own_stamp(&network(), &self.io);
        let prepared = self
            .tables
            .prepare(write, b"", stamp, now, &self.io)
            .unwrap();
        self.io.clocks.table.tick();
        self.apply(&prepared.record, now);
    }

    fn apply(&mut self, record: &TableRecord, now: Instant) {
        let (owner, stamp) = (&record.version.owner, record.version.stamp);
        let state = self.cluster.owner_state(&network(), owner, stamp);
        let target = self.tables.target(record, state, now).unwrap();
        let io = &mut self.io;
        self.tables
            .apply(&target, record, Expected::Anything, now, io);
    }

    fn parts(&mut self, now: Instant) -> (&mut Sessions, View<'_>, &mut Io) {
        let view = View {
            tables: &self.tables,
            cluster: &self.cluster,
            broadcast: &self.broadcast,
            now,
        };
        (&mut self.sessions, view, &mut self.io)
    }

    /// Handles a message as the engine does, without the exchange of the cluster state.
    fn receive(&mut self, id: StreamId, message: Message, now: Instant) {
        let (sessions, view, io) = self.parts(now);
        if let Message::Offer(offer) = message {
            sessions.receive_offer(id, offer, view, io);
        } else if let Message::Narrow(narrow) = message {
            sessions.receive_narrow(id, &narrow, view, io);
        } else if let Message::Ranges(ranges) = message {
            sessions.receive_ranges(id, ranges, view, io);
        } else if let Message::SyncEnd { network } = message {
            sessions.receive_end(id, &network, view, io);
        } else if let Message::Records(records) = message {
            self.receive_records(id, records, now);
        } else if let Message::Table(record) = message {
            self.receive_records(id, vec![record], now);
        } else {
            panic!("unexpected: {message:?}");
        }
    }

    fn receive_records(&mut self, id: StreamId, records: Vec<TableRecord>, now: Instant) {
        let (sessions, view, io) = self.parts(now);
        let received = sessions.receive_records(id, records, None, view, io);
        if let Some(Received::Synced(records)) = received {
            for record in records {
                self.apply(&record, now);
            }
        }
    }

    /// Returns the frames that were sent since the last call.
    fn sent(&mut self) -> Vec<(StreamId, Bytes)> {
        let outputs = std::iter::from_fn(|| self.io.next_output());
        let frames = outputs.filter_map(|output| {
            let Output::SendFrame { stream, payload } = output else {
                return None;
            };
            Some((stream, payload))
        });
        frames.collect()
    }
}

/// Passes frames between the opener of a stream and the other side until both are silent.
fn run(opener: &mut TestNode, answerer: &mut TestNode, now: Instant) {
    let mut opened = None;
    loop {
        let mut is_silent = true;
        for (id, payload) in opener.sent() {
            opened = Some(id);
            is_silent = false;
            deliver(answerer, PEER, payload, now);
            let (sessions, view, io) = opener.parts(now);
            sessions.frame_sent(id, view, io);
        }
        for (id, payload) in answerer.sent() {
            is_silent = false;
            deliver(opener, opened.expect("the opener began"), payload, now);
            let (sessions, view, io) = answerer.parts(now);
            sessions.frame_sent(id, view, io);
        }
        if is_silent {
            return;
        }
    }
}

fn deliver(to: &mut TestNode, id: StreamId, payload: Bytes, now: Instant) {
    for message in to.sessions.decode(id, payload, now, &mut to.io) {
        to.receive(id, message, now);
    }
    let (sessions, view, io) = to.parts(now);
    sessions.send_frames(id, view, io);
}

#[expect(clippy::disallowed_methods, reason = "some instant to start at")]
fn start() -> Instant {
    Instant::now()
}

#[test]
fn sync_makes_two_nodes_equal_and_ends_on_both_sides() {
    let now = start();
    let (mut a, mut b) = (TestNode::new(1, 2, now), TestNode::new(2, 1, now));
    for key in ["x", "y"] {
        a.write(key, now);
    }
    b.write("z", now);
    let digest = a.tables.digest(&network()).unwrap();
    let (sessions, view, io) = b.parts(now);
    sessions.receive_network_digest(&network(), &node(1), digest, view, io);
    a.sessions.accept(PEER, addr(2), now, &mut a.io);
    run(&mut b, &mut a, now);
    assert_eq!(a.tables.digest(&network()), b.tables.digest(&network()));
    assert_eq!(a.tables.size(&network()), Some((3, 0)));
    for node in [&a, &b] {
        assert_eq!(node.io.stats.syncs_completed, 1);
        assert_eq!(node.sessions.open_streams(), 0);
    }
}

#[test]
fn equal_digest_opens_no_sync() {
    let now = start();
    let mut a = TestNode::new(1, 2, now);
    a.write("x", now);
    let digest = a.tables.digest(&network()).unwrap();
    let (sessions, view, io) = a.parts(now);
    sessions.receive_network_digest(&network(), &node(2), digest, view, io);
    assert_eq!(a.sessions.open_streams(), 0);
    assert_eq!(a.io.stats.digests_equal, 1);
}

#[test]
fn idle_stream_is_closed_after_its_timeout() {
    let now = start();
    let mut a = TestNode::new(1, 2, now);
    a.sessions.accept(PEER, addr(2), now, &mut a.io);
    let timeout = Config::lan().stream_timeout;
    let before = now + timeout - Duration::from_millis(1);
    a.sessions.check_idle(PEER, before, &mut a.io);
    assert_eq!(a.sessions.open_streams(), 1);
    a.sessions.check_idle(PEER, now + timeout, &mut a.io);
    assert_eq!(a.sessions.open_streams(), 0);
}

#[test]
fn message_out_of_turn_closes_the_stream() {
    let now = start();
    let mut a = TestNode::new(1, 2, now);
    a.sessions.accept(PEER, addr(2), now, &mut a.io);
    let network = network();
    a.receive(PEER, Message::SyncEnd { network }, now);
    assert_eq!(a.sessions.open_streams(), 0);
    assert_eq!(a.io.clocks.network.now(), LamportTime(1));
}
