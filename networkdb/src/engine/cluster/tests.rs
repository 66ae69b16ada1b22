//! The cluster state by itself: other nodes are records and packets.

use super::*;
use crate::config::Config;
use crate::engine::context::{Class, ClusterRecord};
use crate::id::LamportTime;
use crate::id::{NetworkId, Stamp};
use crate::record::AttachmentRecord;
use crate::record::Standing;

/// Access for the tests of the whole engine.
impl ClusterState {
    /// Returns stamp, end and expiry of the last known attachment of a node.
    pub(crate) fn known_attachment(
        &self,
        network: &NetworkId,
        node: &NodeId,
    ) -> Option<(Stamp, bool, Option<u64>)> {
        let known = self.attachments.get(network, node)?;
        Some((known.stamp, known.left, known.expires))
    }

    /// Returns the record of a node as it is sent at some time.
    pub(crate) fn exported_node(&self, node: &NodeId, millis: u64) -> Option<NodeRecord> {
        self.nodes.export(node, millis)
    }

    /// Returns the expiry of a node that is gone.
    pub(crate) fn node_expires(&self, node: &NodeId) -> Option<u64> {
        self.nodes.get(node)?.expires
    }

    /// Lets a node become a member.
    pub(crate) fn meet(&mut self, member: &SignedNode, now: Instant, io: &mut Io) {
        self.admit(member.clone(), now, io);
    }

    /// Declares a member down.
    pub(crate) fn lose(&mut self, member: &SignedNode, io: &mut Io) {
        let member = Node::up(member.clone()).member();
        self.detector(io, |detector| detector.declare_down(member));
    }

    pub(crate) fn repeat_attachments(&self, now: Instant, io: &mut Io) {
        self.announce_attachments(now, io);
    }
}

impl roster::Roster {
    /// Adds a member, for tests of other parts.
    pub(crate) fn add(&self, node: &NodeId, addr: SocketAddr) {
        self.set_member(node, Some(addr));
    }
}

/// [`ClusterState`] of node `me`.
struct TestCluster {
    part: ClusterState,
    now: Instant,
    io: Io,
}

fn node(id: &str) -> NodeId {
    NodeId::of_test(id)
}

fn network() -> NetworkId {
    NetworkId::new("net").unwrap()
}

fn addr(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

fn member(id: &str, port: u16, epoch: u64) -> SignedNode {
    NodeStatement::of_test(id, addr(port), epoch).signed()
}

impl TestCluster {
    fn new() -> Self {
        #[expect(clippy::disallowed_methods, reason = "some instant to start at")]
        let now = Instant::now();
        let config = Config::lan().check().unwrap();
        let mut io = Io::of_test(node("me"), &config, now);
        let retention = Retention::new(config.clone(), now);
        let identity = Identity::of_test("me", addr(1));
        let part = ClusterState::new(config, retention, &identity, now, &mut io);
        Self { part, now, io }
    }

    fn meet(&mut self, other: &SignedNode) {
        self.part.meet(other, self.now, &mut self.io);
        self.drain();
    }

    fn drain(&mut self) {
        while self.part.handle_next_output(self.now, &mut self.io) {}
    }

    fn attach(&mut self, id: &str) -> Stamp {
        let stamp = Stamp(LamportTime(5));
        self.apply_attachment(id, stamp, false);
        stamp
    }

    fn apply_attachment(&mut self, id: &str, stamp: Stamp, left: bool) {
        let (subject, key) = ((&network(), &node(id), stamp), NodeKey::of_test(id));
        let record = AttachmentRecord::sign(subject, left, &key, &Config::lan().cluster);
        let (now, io) = (self.now, &mut self.io);
        self.part.apply_attachment(&record, false, now, io);
    }

    fn standing(&self, id: &str, stamp: Stamp) -> Standing {
        self.part.owner_state(&network(), &node(id), stamp).standing
    }

    fn events(&mut self, is_wanted: impl Fn(&Event) -> bool) -> usize {
        let events = self.io.take_events();
        events.iter().filter(|event| is_wanted(event)).count()
    }
}

#[test]
fn entries_are_live_while_their_owner_is_up_hidden_when_it_fails_and_dead_when_it_leaves() {
    let (mut cluster, z) = (TestCluster::new(), member("z", 2, 1));
    cluster.meet(&z);
    let stamp = cluster.attach("z");
    assert_eq!(cluster.standing("z", stamp), Standing::Live);
    assert_eq!(cluster.io.roster.attached(&network()), [node("z")]);
    cluster.part.lose(&z, &mut cluster.io);
    cluster.drain();
    assert_eq!(cluster.standing("z", stamp), Standing::Hidden);
    assert_eq!(cluster.io.roster.attached(&network()), []);
    let left = NodeStatement {
        left: true,
        ..NodeStatement::of_test("z", addr(2), 1)
    };
    let (left, now) = (NodeRecord::new(left.signed()), cluster.now);
    cluster.apply_attachment("z", stamp, true);
    let is_news = cluster.part.apply_node(&left, false, now, &mut cluster.io);
    assert!(is_news);
    assert_eq!(cluster.standing("z", stamp), Standing::Over);
    // The node attaches again and joins. Its attachment arrives first.
    let next = Stamp(stamp.0.next());
    cluster.apply_attachment("z", next, false);
    assert_eq!(cluster.standing("z", next), Standing::Hidden);
    cluster.meet(&member("z", 2, 2));
    assert_eq!(cluster.standing("z", next), Standing::Live);
    assert_eq!(cluster.standing("z", stamp), Standing::Over);
}

/// After a restart a host answers before its node does. The node may have left the network in the meantime.
#[test]
fn entries_of_a_returning_node_are_live_until_it_must_have_announced_its_attachments() {
    let (mut cluster, stamp) = (TestCluster::new(), Stamp(LamportTime(5)));
    let (network, z) = (network(), node("z"));
    let hidden = [(network.clone(), z.clone())].into();
    let (now, io) = (cluster.now, &mut cluster.io);
    cluster.part.hosts_to_probe(&hidden, now, io);
    cluster.part.host_answered(&network, &z, now, io);
    cluster.meet(&member("z", 2, 1));
    for (seconds, standing) in [
        (1, Standing::Live),
        (9, Standing::Live),
        (12, Standing::Hidden),
    ] {
        let now = cluster.now + std::time::Duration::from_secs(seconds);
        cluster.part.hosts_to_probe(&hidden, now, &mut cluster.io);
        cluster
            .part
            .host_answered(&network, &z, now, &mut cluster.io);
        assert_eq!(cluster.standing("z", stamp), standing, "{seconds} s");
    }
}

#[test]
fn streams_to_a_failed_member_are_reported_as_unreachable_once() {
    let (mut cluster, z) = (TestCluster::new(), member("z", 2, 1));
    cluster.meet(&z);
    cluster.io.take_events();
    for _ in 0..2 {
        cluster.part.lose(&z, &mut cluster.io);
        cluster.drain();
    }
    let is_unreachable =
        |event: &Event| matches!(event, Event::Unreachable { addr } if *addr == z.addr);
    assert_eq!(cluster.events(is_unreachable), 1);
}

#[test]
fn node_with_the_address_of_another_replaces_it() {
    let mut cluster = TestCluster::new();
    cluster.meet(&member("old", 2, 1));
    cluster.meet(&member("new", 2, 1));
    let members = cluster.io.roster.members();
    let ids: Vec<&str> = members.iter().map(|(id, _)| id.as_str()).collect();
    assert_eq!(ids, ["me", "new"]);
    let removed = cluster.part.exported_node(&node("old"), 0);
    assert!(removed.is_some_and(|record| record.removed));
}

#[test]
fn unknown_attachment_of_this_node_is_answered_with_a_leave() {
    let mut cluster = TestCluster::new();
    let stamp = cluster.attach("me");
    let known = cluster.part.known_attachment(&network(), &node("me"));
    assert_eq!(
        known.map(|(stamp, left, _)| (stamp, left)),
        Some((stamp, true))
    );
    let is_leave = |event: &Event| matches!(event, Event::Broadcast(ClusterRecord::Attachment(record), Class::Own) if record.left);
    assert_eq!(cluster.events(is_leave), 1);
}

#[test]
fn statement_of_this_node_above_its_own_is_answered_with_a_higher_one() {
    let mut cluster = TestCluster::new();
    let later = Epoch(cluster.part.epoch().0 + 9);
    let signed = member("me", 1, later.0);
    let (now, io) = (cluster.now, &mut cluster.io);
    cluster
        .part
        .apply_node(&NodeRecord::new(signed), false, now, io);
    assert!(cluster.part.epoch() > later);
}

/// The failure detector ignores its earlier epoch for ever, and would not detect its next failure.
#[test]
fn failed_member_returns_under_a_higher_epoch_only() {
    let (mut cluster, z) = (TestCluster::new(), member("z", 2, 1));
    cluster.meet(&z);
    cluster.part.lose(&z, &mut cluster.io);
    cluster.drain();
    cluster.meet(&z);
    assert_eq!(cluster.io.roster.members().len(), 1);
    cluster.meet(&member("z", 2, 2));
    assert_eq!(cluster.io.roster.members().len(), 2);
}
