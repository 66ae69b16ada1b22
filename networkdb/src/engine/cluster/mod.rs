//! Cluster state: which nodes exist, whether they are up, and to which networks they are attached.
//!
//! [`ClusterState`] decides which statement of a node counts, what the failure detector's findings mean, and what is
//! sent to other nodes about this node. The cluster state knows no record of a table and opens no stream. When another
//! part of the engine has to act, the cluster state emits an [`Event`](super::context::Event).
//!
//! A *statement* is the record that a node signs about itself: name, public key, epoch and address. Only the statement
//! with the highest epoch is kept. A node also signs its attachments (its memberships in networks). What others report
//! about a node is not trusted, but checked by a direct request, a *call* (`calls.rs`). The entries of a failed node
//! are hidden until it returns. The entries of a node that leaves are removed. If a new node answers at a known
//! address, the previous node at that address counts as stopped.
//!
//! Invariants:
//! * The known epoch of a node never falls. Neither does the node's *stamp* in a network (the Lamport time of its
//!   join).
//! * [`RangeSums`] hold the sums of all records that are exchanged.
//!
//! Implements `docs/internals/protocol.md`, sections "Nodes", "Attachments" and "Cluster state".
//!
//! Tests: `simulate rounds`, `simulate silent`, `simulate far`, `hosts/far-links.bats`.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Identity;
use super::context::{Event, Io};
use super::io::Output;
use super::membership::{Member, Membership, SwimError, SwimOutput, Turn};
use super::retention::Retention;
use crate::config::{CheckedConfig, Rule};
use crate::id::{Epoch, NodeId, NodeTag};
use crate::identity::{NodeKey, NodeStatement, SignedNode};
use crate::record::NodeRecord;
use crate::wire;

mod attach;
mod attachments;
mod barring;
mod calls;
mod checks;
mod exchange;
mod expiry;
mod health;
mod isolation;
mod join;
mod keepers;
mod members;
mod nodes;
mod owners;
mod refute;
mod removal;
pub(crate) mod roster;
mod round_trips;
mod silent;
#[cfg(feature = "simulation")]
mod simulation;
mod stopped;
mod sums;
mod suspicion;
pub(crate) mod trees;

pub use attach::NetworkError;
pub use barring::Barred;
pub(crate) use exchange::{LastFrame, Requested};
pub(crate) use keepers::Keeper;
#[cfg(feature = "node")]
pub(crate) use members::MemberSummary;
pub use members::{MemberState, MemberStatus};
pub use removal::RemovalError;
pub(crate) use round_trips::Wait;
pub use silent::HostProbe;

use attachments::Attachments;
use calls::Reason;
use nodes::{Node, Nodes, Status};
use round_trips::RoundTrips;
use sums::RangeSums;

/// Knowledge that simulated nodes share until one of them changes it. Real nodes share nothing.
#[cfg(feature = "simulation")]
type Shared<T> = simulation::Shared<T>;
#[cfg(not(feature = "simulation"))]
type Shared<T> = Box<T>;

/// All that this node knows of the cluster.
#[derive(Debug)]
pub(crate) struct ClusterState {
    config: CheckedConfig,
    retention: Retention,
    key: NodeKey,
    /// The last statement of this node.
    own: SignedNode,
    /// Time at which `own` was signed, `None` if it was signed at the start.
    signed_at: Option<Instant>,
    /// Wall-clock time since which the node has had its address, in microseconds. If two processes have the same key,
    /// the one with the later time stops.
    settled: u64,
    /// Deadline for the return of nodes that had failed before this process started. This node waits for them until
    /// then. The unit is milliseconds since the engine started.
    awaits_until: Option<u64>,
    /// True if this process has a new key and has not joined a cluster yet.
    is_new: bool,
    /// Address and epoch of the last suspected duplicate of this node that did not answer a call. A duplicate is
    /// suspected when a statement with this node's key names another address.
    absent: Option<(SocketAddr, Epoch)>,
    nodes: Shared<Nodes>,
    attachments: Shared<Attachments>,
    sums: Shared<RangeSums>,
    membership: Membership,
    /// Number of inputs that the failure detector has received.
    detector_inputs: u64,
    barred: Barred,
    calls: calls::Calls,
    checks: checks::Checks,
    round_trips: RoundTrips,
    clock_differences: members::ClockDifferences,
    health: health::Health,
    isolation: isolation::Isolation,
    suspicions: suspicion::Suspicions,
    probes: silent::HostProbes,
    /// Members that have announced that their process stops, each with the epoch in that notice.
    stopped: BTreeMap<NodeTag, Epoch>,
    bootstrap: join::Bootstrap,
    reconnects: join::Reconnects,
    comparisons: exchange::Comparisons,
}

impl ClusterState {
    /// Returns the state of a node that knows no other.
    pub(crate) fn new(
        config: CheckedConfig,
        retention: Retention,
        identity: &Identity,
        now: Instant,
        io: &mut Io,
    ) -> Self {
        let last = identity.last_run.as_ref();
        let is_new = last.is_none_or(|last| last.epoch == Epoch(0));
        let awaits = last.is_some_and(|last| last.awaits_failed);
        let last = last.map_or(0, |last| last.epoch.0.saturating_add(Epoch::RESTART));
        let unix = io.wall_clock.unix(now);
        let statement = NodeStatement {
            node: io.me.clone(),
            public: identity.key.public(),
            epoch: Epoch::after(Epoch(last), unix),
            addr: identity.advertise,
            left: false,
            protocol: NodeStatement::PROTOCOL,
            storage: config.storage,
        };
        let own = wire::sign_node(statement, &identity.key, &config.cluster);
        let me = Node::up(own.clone()).member();
        let rng = StdRng::seed_from_u64(io.rng.random());
        io.roster.set_member(&io.me, Some(identity.advertise));
        let mut state = Self {
            key: identity.key.clone(),
            signed_at: None,
            settled: refute::settled(identity, unix),
            awaits_until: awaits.then(|| retention.expires_at(None, config.reap_interval, now)),
            is_new,
            absent: None,
            nodes: Nodes::of(own.clone()).into(),
            own,
            attachments: Shared::default(),
            sums: Shared::default(),
            membership: Membership::new(me, config.clone(), rng),
            barred: Barred::default(),
            calls: calls::Calls::default(),
            checks: checks::Checks::default(),
            round_trips: RoundTrips::default(),
            detector_inputs: 0,
            clock_differences: members::ClockDifferences::default(),
            health: health::Health::default(),
            isolation: isolation::Isolation::default(),
            suspicions: suspicion::Suspicions::default(),
            probes: silent::HostProbes::default(),
            stopped: BTreeMap::new(),
            bootstrap: join::Bootstrap::default(),
            reconnects: join::Reconnects::default(),
            comparisons: exchange::Comparisons::default(),
            retention,
            config,
        };
        state.update_sum(&io.me);
        state
    }

    /// Returns the epoch of this node's last statement.
    pub(crate) fn epoch(&self) -> Epoch {
        self.own.epoch
    }

    /// Returns the epoch of another node's last statement.
    pub(crate) fn epoch_of(&self, node: &NodeId) -> Option<Epoch> {
        Some(self.nodes.with_tag(node.tag())?.signed.epoch)
    }

    /// Returns the number of known nodes, and then the number of known attachments. Both include dead records.
    pub(crate) fn len(&self) -> (usize, usize) {
        (self.nodes.len(), self.attachments.len())
    }

    /// Handles a packet of the failure detector.
    pub(crate) fn handle_packet(
        &mut self,
        packet: &[u8],
        from: SocketAddr,
        now: Instant,
        io: &mut Io,
    ) {
        let mut packet = match self.membership.read(packet) {
            Ok(Some(packet)) => packet,
            Ok(None) => return,
            Err(error) => {
                io.stats.swim_errors += 1;
                tracing::debug!(%from, %error, "malformed packet of the failure detector");
                return;
            }
        };
        let sender = packet.sender();
        let turn = packet.turn();
        let is_known = !self.is_barred(sender.tag) && self.knows_sender(sender, from, now, io);
        let names_stranger = packet.third().is_some_and(|third| !self.knows(third));
        // Drop the packet if it involves an unknown node. Also drop a notice that this node is down while the rate
        // limit forbids signing, because this node could refute the notice only by signing a new statement.
        if !is_known || names_stranger || turn == Turn::Down && !self.may_sign(now) {
            return;
        }
        self.calls.heard(sender.tag, now);
        self.note_contact(now, io);
        self.stopped.remove(&sender.tag);
        let is_answer =
            matches!(turn, Turn::Ack(number) if self.round_trips.answered(sender.tag, number, now));
        let mut doubted = Vec::new();
        packet.retain(|member, is_down| {
            if !is_down || !self.knows(member) {
                return self.knows(member);
            }
            if member.tag == io.me.tag() {
                return self.may_sign(now);
            }
            doubted.push(member);
            false
        });
        for member in doubted {
            self.doubt(member, now, io);
        }
        self.detector(io, |detector| detector.handle_packet(&packet));
        if is_answer {
            self.skip_indirect_probe(io);
        }
    }

    /// Returns true if this node has the member's statement with exactly this epoch.
    fn knows(&self, member: Member) -> bool {
        let known = self.nodes.with_tag(member.tag);
        known.is_some_and(|known| known.member() == member)
    }

    /// Returns true if this node has the same statement of a packet's sender that the sender itself uses. If this node
    /// has an older statement, it fetches the newer one. If the sender uses an older statement, this node sends it the
    /// newer one.
    fn knows_sender(
        &mut self,
        sender: Member,
        from: SocketAddr,
        now: Instant,
        io: &mut Io,
    ) -> bool {
        if sender.tag == io.me.tag() {
            // Another process has a copy of this node's key.
            let record = NodeRecord::new(self.own.clone());
            io.send_gossip_to(sender.tag, from, &wire::Message::Node(record).encode());
            return false;
        }
        let known = self.nodes.with_tag(sender.tag);
        let Some(known) = known.filter(|known| known.signed.epoch >= sender.epoch) else {
            self.call(sender.tag, from, Reason::Fetch, now, io);
            return false;
        };
        let is_gone = matches!(known.status, Status::Left | Status::Removed);
        let is_current = known.signed.epoch == sender.epoch && !is_gone;
        if !is_current {
            let record = known.record(self.retention.millis(now));
            io.send_gossip_to(sender.tag, from, &wire::Message::Node(record).encode());
        }
        is_current && known.status != Status::Heard
    }

    /// Calls the failure detector and counts its errors.
    fn detector(
        &mut self,
        io: &mut Io,
        call: impl FnOnce(&mut Membership) -> Result<(), SwimError>,
    ) {
        self.detector_inputs += 1;
        if let Err(error) = call(&mut self.membership) {
            io.stats.swim_errors += 1;
            tracing::debug!(%error, "failure detector refused its input");
        }
    }

    /// Handles the next output of the failure detector. Returns false if there is none.
    pub(crate) fn handle_next_output(&mut self, now: Instant, io: &mut Io) -> bool {
        let Some(output) = self.membership.poll_output(now) else {
            let epoch = self.membership.me().epoch;
            if epoch != self.own.epoch {
                // Another node declared this node down, and the failure detector has continued under a higher epoch.
                // Sign a statement for that epoch.
                self.renew(epoch, false, now, io);
            }
            return false;
        };
        match output {
            SwimOutput::Send(to, packet) => {
                if let Some(known) = self.nodes.with_tag(to.tag) {
                    self.round_trips.sent(to.tag, &packet, now);
                    io.send_swim(to.tag, known.signed.addr, &packet);
                }
            }
            SwimOutput::Timer(after, timer) => self.set_detector_timer(after, timer, now, io),
            SwimOutput::Down(member) => self.member_down(member, now, io),
        }
        true
    }

    fn member_down(&mut self, member: Member, now: Instant, io: &mut Io) {
        let known = self.nodes.with_tag(member.tag);
        let known = known.filter(|known| known.status == Status::Up && known.member() == member);
        let Some(known) = known.cloned() else {
            return;
        };
        let addr = known.signed.addr;
        self.begin_probes(&known.signed.node, now, io);
        self.set_gone(known, Status::Failed, None, now, io);
        io.stats.members_failed += 1;
        self.schedule_first_reconnect(now, io);
        io.emit(Event::Unreachable { addr });
        // The whole host may have failed, so check the other nodes at this IP address.
        if !addr.ip().is_loopback() {
            let neighbours = self.nodes.at_ip(addr.ip());
            let up = neighbours.filter(|node| node.status == Status::Up);
            for neighbour in up.map(Node::member).collect::<Vec<Member>>() {
                self.doubt(neighbour, now, io);
            }
        }
    }

    /// Records that a node is no longer up.
    fn set_gone(
        &mut self,
        node: Node,
        status: Status,
        residual: Option<std::time::Duration>,
        now: Instant,
        io: &mut Io,
    ) {
        let id = node.signed.node.clone();
        let was_up = node.status == Status::Up;
        let keep = match status {
            Status::Failed | Status::Heard | Status::Up => self.config.node_reap_interval,
            Status::Left | Status::Removed => self.config.reap_interval,
        };
        let node = Node {
            status,
            is_faded: false,
            expires: Some(self.retention.expires_at(residual, keep, now)),
            ..node
        };
        self.set_node(node, io);
        self.forget_surplus(status, io);
        self.calls.forget(id.tag());
        self.stopped.remove(&id.tag());
        if was_up {
            io.roster.set_member(&id, None);
            self.clock_differences.remove(&id.tag());
            io.clocks.writes.forget(id.tag());
            let left = status != Status::Failed;
            io.emit(Event::Output(Output::MemberDown { node: id, left }));
        }
    }

    /// Removes the previous nodes at an address, because the node `by` now answers there.
    fn replace_nodes_at(&mut self, addr: SocketAddr, by: &NodeId, now: Instant, io: &mut Io) {
        if !self.config.is_enabled(Rule::ReusedAddress) {
            return;
        }
        let others = self.nodes.at(addr).filter(|node| node.signed.node != *by);
        for other in others.cloned().collect::<Vec<Node>>() {
            let member = other.member();
            self.set_gone(other, Status::Removed, None, now, io);
            self.detector(io, |detector| detector.declare_down(member));
        }
    }

    /// Applies a received record about a node. Returns true if the record is news that other nodes may lack.
    ///
    /// `is_requested` is true if this node has requested the record. Signature checks of unrequested records are
    /// rate-limited.
    pub(crate) fn apply_node(
        &mut self,
        record: &NodeRecord,
        is_requested: bool,
        now: Instant,
        io: &mut Io,
    ) -> bool {
        let signed = &record.signed;
        if signed.node.tag() == io.me.tag() {
            self.receive_own(record, now, io);
            return false;
        }
        let known = self.nodes.with_tag(signed.node.tag()).cloned();
        let order = known.as_ref().map(|known| signed.precedence(&known.signed));
        match (order, &known) {
            (Some(Ordering::Less), _) => return false,
            (Some(Ordering::Equal), Some(known)) if record.removed => {
                return self.remove_reported(known.clone(), record, now, io);
            }
            // The statement is already known. It cannot revive a failed member either, because that takes a higher
            // epoch.
            (Some(Ordering::Equal), Some(known)) if known.status != Status::Heard => return false,
            (_, _) => {}
        }
        let keep = self.config.reap_interval;
        let is_stranger = known.is_none() && self.retention.is_last_part(record.residual, keep);
        let is_verified = known.as_ref().is_some_and(|known| known.signed == *signed);
        let is_renamed = known.is_some_and(|known| known.signed.node != signed.node);
        if is_stranger || is_renamed {
            return false;
        }
        if !is_verified
            && (!is_requested && !self.checks.allow(now) || !signed.is_valid(&self.config.cluster))
        {
            io.stats.refused_signature += 1;
            return false;
        }
        self.apply_statement(record, now, io)
    }

    /// Applies a valid statement. The caller has checked that the statement differs from the stored one, or that its
    /// node is not up.
    fn apply_statement(&mut self, record: &NodeRecord, now: Instant, io: &mut Io) -> bool {
        let signed = record.signed.clone();
        let known = self.nodes.get(&signed.node).cloned();
        let status = known.as_ref().map(|known| known.status);
        if signed.left || record.removed && status != Some(Status::Up) {
            let gone = if signed.left {
                Status::Left
            } else {
                Status::Removed
            };
            let (member, addr) = known.as_ref().map_or_else(
                || (Node::up(signed.clone()).member(), signed.addr),
                |known| (known.member(), known.signed.addr),
            );
            let before = Node {
                status: status.unwrap_or(Status::Heard),
                ..Node::up(signed)
            };
            self.set_gone(before, gone, record.residual, now, io);
            if status == Some(Status::Up) {
                io.emit(Event::Unreachable { addr });
                self.detector(io, |detector| detector.declare_down(member));
            }
            return true;
        }
        match known {
            Some(known) if status == Some(Status::Up) && known.signed.addr == signed.addr => {
                self.admit(signed, now, io);
            }
            Some(known) if status == Some(Status::Up) => {
                let tag = signed.node.tag();
                let addr = known.signed.addr;
                self.call(tag, addr, Reason::Move(signed), now, io);
            }
            _ => self.hear_of(signed, now, io),
        }
        false
    }

    /// Calls a node that is not a member. The node becomes a member when it answers.
    fn hear_of(&mut self, signed: SignedNode, now: Instant, io: &mut Io) {
        if self.is_barred(signed.node.tag()) || !self.makes_room_for(&signed, now, io) {
            return;
        }
        if self.nodes.get(&signed.node).is_none() {
            let node = Node {
                status: Status::Heard,
                ..Node::up(signed.clone())
            };
            self.set_node(node, io);
        }
        let tag = signed.node.tag();
        let addr = signed.addr;
        self.call(tag, addr, Reason::Admit(signed), now, io);
    }

    /// Handles a report that a node was removed. Returns true if it was news.
    fn remove_reported(
        &mut self,
        known: Node,
        record: &NodeRecord,
        now: Instant,
        io: &mut Io,
    ) -> bool {
        match known.status {
            Status::Up => self.doubt(known.member(), now, io),
            Status::Heard | Status::Failed => {
                self.set_gone(known, Status::Removed, record.residual, now, io);
                return true;
            }
            Status::Removed | Status::Left => {}
        }
        false
    }

    /// Records a node, and updates all that depends on it.
    fn set_node(&mut self, node: Node, io: &mut Io) {
        let id = node.signed.node.clone();
        let is_failed = |node: &Node| node.status == Status::Failed;
        let before = self.nodes.get(&id);
        // The state on disk has only one flag for "some node has failed". So save the state only when that flag
        // changes.
        let is_only = || {
            self.nodes
                .with(&[Status::Failed])
                .all(|it| it.signed.node == id)
        };
        if before.is_some_and(is_failed) != is_failed(&node) && is_only() {
            io.emit(Event::Output(Output::Persist));
        } else if before.and_then(Node::last_addr) != node.last_addr() {
            io.emit(Event::Output(Output::SaveRecords));
        }
        match node.signed.is_outdated() && node.last_addr().is_some() {
            true => io.outdated.insert(id.tag()),
            false => io.outdated.remove(&id.tag()),
        };
        self.nodes.set(node);
        self.update_sum(&id);
        self.update_owner(&id, io);
    }

    /// Forgets a node and its attachments.
    fn remove_node(&mut self, id: &NodeId, io: &mut Io) {
        self.nodes.remove(id.tag());
        io.outdated.remove(&id.tag());
        self.round_trips.remove(id.tag());
        for network in self.attachments.networks_of(id) {
            self.attachments.remove(&network, id);
            self.update_owner_in(&network, id, io);
        }
        self.update_sum(id);
    }

    /// Updates a node's part of the cluster digest: its record and its attachments. Nodes whose records are not sent to
    /// peers have no part.
    fn update_sum(&mut self, id: &NodeId) {
        let node = self.nodes.digest(id);
        let attachments = self.attachments.digest_of(id);
        self.sums.set(id, node.map(|node| node.plus(attachments)));
    }
}

#[cfg(test)]
mod tests;
