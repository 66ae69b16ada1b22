//! Rules about a node's own records and about dead records, each with the message that would break it.

use bytes::{BufMut as _, Bytes, BytesMut};

use super::net::addr;
use super::*;
use crate::id::{Epoch, Key, Stamp, TableName, Version};
use crate::identity::{NodeStatement, SignedNode};
use crate::wire::{Message, PushPull};
use std::time::Duration;

pub(super) const REAP: Duration = Duration::from_secs(60);

pub(super) struct Rig {
    pub(super) engine: Engine,
    pub(super) now: Instant,
}

fn name(key: &str) -> (TableName, Key) {
    place(key)
}

pub(super) fn node(id: &str) -> NodeId {
    NodeId::of_test(id)
}

impl Rig {
    /// Returns node `n`, which has run before, attached to the network.
    pub(super) fn new() -> Self {
        Self::with_config(Config::lan())
    }

    /// Returns the same node with other settings.
    pub(super) fn with_config(config: Config) -> Self {
        let mut rig = Self::started(config, Vec::new());
        rig.engine.join_network(&network(), rig.now).unwrap();
        rig
    }

    /// Returns the same node, which was attached to these networks when it last ran.
    pub(super) fn resuming(attachments: Vec<(NetworkId, Stamp)>) -> Self {
        Self::started(Config::lan(), attachments)
    }

    fn started(config: Config, attachments: Vec<(NetworkId, Stamp)>) -> Self {
        let (_, now) = engine();
        let identity = Identity {
            last_run: Some(Persistent {
                epoch: Epoch(1),
                network_time_ceiling: LamportTime(50),
                table_time_ceiling: LamportTime(50),
                attachments,
                ..Persistent::default()
            }),
            ..Identity::of_test("n", own_addr())
        };
        let config = Config {
            reap_interval: REAP,
            // The records of these tests have small times.
            disabled_rules: [&config.disabled_rules[..], &[Rule::ClockFloor]].concat(),
            ..config
        };
        let config = config.check().unwrap();
        Self {
            engine: Engine::new(config, &identity, 1, now),
            now,
        }
    }

    pub(super) fn stamp(&self) -> Stamp {
        let engine = &self.engine;
        let stamp = engine.cluster.own_stamp(&network(), &engine.io);
        stamp.expect("attached")
    }

    pub(super) fn create(&mut self, key: &str, value: &'static str) {
        create(&mut self.engine, key, value, self.now).unwrap();
    }

    pub(super) fn receive(&mut self, message: &Message) {
        let mut payload = BytesMut::new();
        payload.put_u8(KIND_GOSSIP);
        payload.put_slice(&message.encode());
        let (from, payload) = (other_addr(), payload.freeze());
        let input = Input::Datagram { from, payload };
        self.engine.handle(input, self.now);
    }

    pub(super) fn lookup(&self, key: &str) -> Lookup {
        let (table, key) = name(key);
        self.engine.store().lookup(&network(), &table, &key)
    }

    /// Lets a node become a member, by an exchange that this node has opened to its address.
    pub(super) fn meet(&mut self, member: &SignedNode) {
        let part = PushPull {
            nodes: vec![NodeRecord::new(member.clone())],
            ..exchanged(member.node.clone())
        };
        let opened_to = Some(member.addr);
        self.engine.import_cluster(&part, opened_to, self.now);
    }

    /// Does the same with a node that is attached to the network.
    pub(super) fn meet_attached(&mut self, member: &SignedNode) {
        self.meet(member);
        let joined = attachment(member.node.as_str(), stamp(1), false);
        self.receive(&Message::Attachment(joined));
    }

    /// Lets a member fail.
    pub(super) fn lose(&mut self, member: &SignedNode) {
        let (cluster, io) = (&mut self.engine.cluster, &mut self.engine.io);
        cluster.lose(member, io);
        self.engine.drain_detector(self.now);
    }

    fn time_of(&self, key: &str) -> u64 {
        match self.lookup(key) {
            Lookup::Visible { version, .. } => version.time.0,
            other @ (Lookup::Deleted | Lookup::Hidden | Lookup::Absent) => {
                panic!("{key} is {other:?}")
            }
        }
    }

    /// Advances the time, and removes expired records in between.
    pub(super) fn pass(&mut self, time: Duration) {
        let until = self.now + time;
        while self.now < until {
            self.now += REAP / 60;
            self.engine
                .handle(Input::Timer(Timer(TimerKind::Expire)), self.now);
        }
    }

    pub(super) fn digest(&self) -> Digest {
        self.engine.store().network(&network()).unwrap().digest()
    }

    pub(super) fn outputs(&mut self) -> Vec<Output> {
        std::iter::from_fn(|| self.engine.poll_output()).collect()
    }
}

/// Returns the table records of a message.
pub(super) fn records_of(message: &Message) -> Vec<TableRecord> {
    if let Message::Records(records) = message {
        return records.clone();
    }
    if let Message::Table(record) = message {
        return vec![record.clone()];
    }
    Vec::new()
}

/// Address of node `n`.
pub(super) fn own_addr() -> SocketAddr {
    ([127, 0, 0, 1], 7_946).into()
}

/// Address of node `z`, from which all messages come.
pub(super) fn other_addr() -> SocketAddr {
    ([127, 0, 0, 1], 1).into()
}

/// Returns a statement of node `z`.
pub(super) fn other(epoch: u64) -> SignedNode {
    member("z", other_addr(), epoch)
}

/// Returns a statement of a node that is up.
pub(super) fn member(id: &str, addr: SocketAddr, epoch: u64) -> SignedNode {
    NodeStatement::of_test(id, addr, epoch).signed()
}

/// Returns the record of a node that has left the cluster.
pub(super) fn departed(id: &str, epoch: u64) -> NodeRecord {
    let statement = NodeStatement {
        left: true,
        ..NodeStatement::of_test(id, other_addr(), epoch)
    };
    NodeRecord {
        residual: Some(REAP),
        ..NodeRecord::new(statement.signed())
    }
}

/// Returns the last message of an exchange, without records.
pub(super) fn exchanged(node: NodeId) -> PushPull {
    PushPull {
        node,
        network_time: LamportTime(50),
        table_time: LamportTime(50),
        nodes: Vec::new(),
        attachments: Vec::new(),
        compare: None,
        differing: None,
        more: false,
    }
}

/// Returns a tombstone.
pub(super) fn dead(owner: &str, stamp: Stamp, time: u64, key: &str) -> TableRecord {
    let live = live(owner, stamp, time, key, "");
    TableRecord {
        version: Version {
            tombstone: true,
            value_hash: 0,
            ..live.version
        },
        kind: WriteKind::Delete,
        body: Body::Tombstone,
        residual: Some(REAP),
        ..live
    }
}

pub(super) fn live(
    owner: &str,
    stamp: Stamp,
    time: u64,
    key: &str,
    value: &'static str,
) -> TableRecord {
    let (table, key) = name(key);
    let value = Bytes::from_static(value.as_bytes());
    TableRecord {
        network: network(),
        table,
        key,
        version: Version {
            time: LamportTime(time),
            owner: node(owner),
            stamp,
            tombstone: false,
            value_hash: value_hash(b"", &value),
        },
        kind: WriteKind::Create,
        body: Body::Value(value),
        extra: Bytes::new(),
        lifetime: None,
        residual: None,
    }
}

/// Returns a node's record of its attachment to the network, or of its end.
pub(super) fn attachment(id: &str, stamp: Stamp, left: bool) -> AttachmentRecord {
    attachment_to(&network(), id, stamp, left)
}

pub(super) fn attachment_to(
    network: &NetworkId,
    id: &str,
    stamp: Stamp,
    left: bool,
) -> AttachmentRecord {
    let (subject, key) = ((network, &node(id), stamp), NodeKey::of_test(id));
    AttachmentRecord {
        residual: left.then_some(REAP),
        ..AttachmentRecord::sign(subject, left, &key, &Config::lan().cluster)
    }
}

pub(super) fn stamp(joined: u64) -> Stamp {
    Stamp(LamportTime(joined))
}

#[test]
fn unknown_live_entry_of_this_node_is_vetoed() {
    let mut rig = Rig::new();
    let lost = live("n", rig.stamp(), 3, "k", "v");
    rig.receive(&Message::Table(lost));
    assert_eq!(rig.lookup("k"), Lookup::Deleted);
}

#[test]
fn veto_does_not_beat_a_later_write_of_another_node() {
    let mut rig = Rig::new();
    let lost = live("n", rig.stamp(), 3, "k", "v");
    rig.receive(&Message::Table(lost));
    let taken_over = live("z", stamp(1), 3, "k", "theirs");
    rig.receive(&Message::Table(taken_over));
    let (table, key) = name("k");
    let tables = rig.engine.store().network(&network()).unwrap();
    let held = tables.table(&table).unwrap().held(&key).unwrap();
    assert_eq!(held.version.owner, node("z"));
}

#[test]
fn restarted_node_accepts_its_own_entries() {
    let mut rig = Rig::resuming(vec![(network(), stamp(40))]);
    assert_eq!(rig.stamp(), stamp(40));
    rig.receive(&Message::Table(live("n", stamp(40), 45, "k", "v")));
    assert!(matches!(rig.lookup("k"), Lookup::Visible { .. }));
}

#[test]
fn entry_beaten_by_an_earlier_attachment_of_this_node_is_written_again() {
    let mut rig = Rig::new();
    rig.create("k", "now");
    let earlier = live("n", stamp(7), 5_000, "k", "then");
    rig.receive(&Message::Table(earlier));
    assert_eq!(rig.time_of("k"), 5_001);
    let Lookup::Visible { value, .. } = rig.lookup("k") else {
        panic!("not visible");
    };
    assert_eq!(value, "now");
}

#[test]
fn leave_with_the_current_stamp_is_refuted_by_a_higher_one_and_entries_stay() {
    let mut rig = Rig::new();
    rig.create("k", "v");
    let before = (rig.stamp(), rig.time_of("k"));
    rig.receive(&Message::Attachment(attachment("n", before.0, true)));
    assert!(rig.stamp() > before.0);
    assert_eq!(rig.time_of("k"), before.1, "a refutation keeps the time");
}

#[test]
fn unknown_join_of_this_node_is_answered_with_a_leave() {
    let mut rig = Rig::resuming(Vec::new());
    rig.receive(&Message::Attachment(attachment("n", stamp(7), false)));
    let known = rig.engine.cluster.known_attachment(&network(), &node("n"));
    let known = known.map(|(stamp, left, _)| (stamp, left));
    assert_eq!(known, Some((stamp(7), true)));
}

#[test]
fn owner_of_a_replaced_entry_is_notified_of_the_new_owner() {
    let mut rig = Rig::new();
    rig.meet_attached(&other(1));
    rig.create("k", "mine");
    rig.outputs();
    rig.receive(&Message::Table(live("z", stamp(1), 900, "k", "theirs")));
    let lost: Vec<NodeId> = rig
        .outputs()
        .into_iter()
        .filter_map(|output| {
            let Output::Lost(entry) = output else {
                return None;
            };
            Some(entry.by)
        })
        .collect();
    assert_eq!(lost, [node("z")]);
}

#[test]
fn tombstone_fades_in_its_last_sixth_and_is_removed() {
    let mut rig = Rig::new();
    rig.create("k", "v");
    let (table, key) = name("k");
    rig.engine
        .delete_entry(&network(), &table, &key, rig.now)
        .unwrap();
    assert_ne!(rig.digest(), Digest::default());
    rig.pass(REAP * 11 / 12);
    assert_eq!(rig.lookup("k"), Lookup::Deleted);
    assert_eq!(rig.digest(), Digest::default());
    rig.pass(REAP / 6);
    assert_eq!(rig.lookup("k"), Lookup::Absent);
    assert_eq!(rig.engine.network_stats(&network()).unwrap().entries, 0);
}

#[test]
fn faded_tombstone_that_meets_an_older_live_entry_is_renewed() {
    let mut rig = Rig::new();
    rig.receive(&Message::Table(live("z", stamp(1), 60, "k", "v")));
    rig.receive(&Message::Table(TableRecord {
        version: Version {
            time: LamportTime(70),
            tombstone: true,
            value_hash: 0,
            ..live("z", stamp(1), 70, "k", "v").version
        },
        kind: WriteKind::Delete,
        body: Body::Tombstone,
        residual: Some(REAP),
        ..live("z", stamp(1), 70, "k", "v")
    }));
    rig.pass(REAP * 11 / 12);
    assert_eq!(rig.digest(), Digest::default());
    rig.receive(&Message::Table(live("z", stamp(1), 60, "k", "v")));
    assert_ne!(rig.digest(), Digest::default());
    rig.pass(REAP / 2);
    assert_eq!(
        rig.lookup("k"),
        Lookup::Deleted,
        "it has its full life again"
    );
}

#[test]
fn faded_record_is_refused_by_a_node_that_does_not_hold_it() {
    let mut rig = Rig::new();
    let tombstone = |residual| TableRecord {
        version: Version {
            time: LamportTime(70),
            owner: node("z"),
            stamp: stamp(1),
            tombstone: true,
            value_hash: 0,
        },
        kind: WriteKind::Delete,
        body: Body::Tombstone,
        residual: Some(residual),
        ..live("z", stamp(1), 70, "k", "v")
    };
    rig.receive(&Message::Table(tombstone(REAP / 7)));
    assert_eq!(rig.lookup("k"), Lookup::Absent);
    rig.receive(&Message::Table(tombstone(REAP / 5)));
    assert_eq!(rig.lookup("k"), Lookup::Deleted);
}

#[test]
fn overwritten_value_does_not_return_when_the_new_owner_leaves() {
    // The entry of the node that left stays as a stub and beats the older value.
    let mut rig = Rig::new();
    rig.meet_attached(&member("b", addr(1), 1));
    rig.meet_attached(&other(1));
    rig.receive(&Message::Table(live("b", stamp(1), 61, "k", "newer")));
    rig.receive(&Message::Attachment(attachment("b", stamp(1), true)));
    rig.receive(&Message::Table(live("z", stamp(1), 60, "k", "older")));
    assert_eq!(rig.lookup("k"), Lookup::Absent);
}

#[test]
fn exchange_carries_the_clocks() {
    let mut rig = Rig::new();
    let part = PushPull {
        network_time: LamportTime(7_000),
        table_time: LamportTime(8_000),
        ..exchanged(node("z"))
    };
    rig.engine.import_cluster(&part, None, rig.now);
    rig.create("k", "v");
    assert_eq!(rig.time_of("k"), 8_001);
}

#[test]
fn node_that_left_is_not_drawn_into_the_cluster_by_others() {
    // Seed 7 of the simulator: a member that did not know of the leave contacted the node, which answered.
    let mut rig = Rig::new();
    rig.engine.leave(rig.now);
    rig.outputs();
    let stream = StreamId::Incoming(1);
    let peer = ([127, 0, 0, 1], 1).into();
    rig.engine
        .handle(Input::StreamAccepted { stream, peer }, rig.now);
    assert!(matches!(rig.outputs()[..], [Output::CloseStream { .. }]));
    rig.receive(&Message::ClusterDigest {
        node: node("z"),
        digest: Digest(1),
    });
    assert_eq!(rig.engine.stats().digests_different, 0);
    rig.engine.set_bootstrap(vec![peer], rig.now);
    rig.receive(&Message::ClusterDigest {
        node: node("z"),
        digest: Digest(1),
    });
    assert_eq!(rig.engine.stats().digests_different, 1);
}

#[test]
fn forged_time_is_refused_and_counted() {
    let mut rig = Rig::new();
    rig.receive(&Message::Table(live("z", stamp(1), u64::MAX - 1, "k", "v")));
    assert_eq!(rig.lookup("k"), Lookup::Absent);
    assert_eq!(rig.engine.stats().refused_clock, 1);
}
