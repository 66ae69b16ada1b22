//! Refutes records that have this node's key or name, but that this process did not sign.
//!
//! A *statement* is the record that a node signs about itself: name, public key, epoch and address. A *stamp* is the
//! Lamport time at which a node joined a network. This node reacts to the following records:
//!
//! * An attachment of this node with a higher stamp than the current one: the node takes that stamp, or a
//!   higher one if it has ended. If the node is not attached, it signs a leave for the received stamp instead. Such
//!   records appear after a start with an old copy of the state directory.
//! * A statement of this node with a higher epoch, at the same address: the node signs a statement with a still higher
//!   epoch. The node does the same when it learns that another node has removed it from the cluster.
//! * A statement with this node's key at another address: either this node had that address earlier, or another process
//!   runs there with a copy of this node's state directory. The node calls the address to find out. If two processes
//!   run, the one that got its address later stops. The state directory stores since when the node has had its address,
//!   and a copy at a new address starts that time anew. So the copy stops, even if it was started before the original.
//! * A live node with the same name and another key: a process with a new key stops, because its operator has probably
//!   given one name to two hosts. The process checks this only in its first exchange, so the end of a partition stops
//!   no process.
//!
//! The tables refute single entries; see [`Tables::refute`](crate::engine::tables::Tables::refute). Implements
//! `docs/internals/protocol.md`, section "Self-refutation".

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::calls::Reason;
use super::{ClusterState, Node};
use crate::config::Rule;
use crate::engine::Identity;
use crate::engine::context::{Class, ClusterRecord, Event, Io, Renewal};
use crate::engine::io::Output;
use crate::engine::membership::Member;
use crate::id::{Epoch, Stamp};
use crate::identity::{NodeStatement, Purpose, SignedNode, is_signed};
use crate::record::{AttachmentRecord, NodeRecord};
use crate::wire::{self, Answer};

/// Shortest interval between two statements of this node. The limit exists because every member verifies each
/// statement.
const SIGN_PERIOD: Duration = Duration::from_secs(1);

/// Returns the time since which a starting node has had its address, in microseconds since the Unix epoch. If the
/// address has changed since the last run, the result is the current time. If the wall clock was set back, the result
/// is raised until it is later than the times that the last run has stored.
pub(super) fn settled(identity: &Identity, unix: Duration) -> u64 {
    let now = u64::try_from(unix.as_micros()).unwrap_or(u64::MAX);
    let last = identity.last_run.as_ref();
    match last.map(|last| (last.settled, last.epoch)) {
        Some((Some((addr, since)), _)) if addr == identity.advertise => since,
        Some((settled, epoch)) => {
            let since = settled.map_or(0, |(_, since)| since);
            now.max(since.max(epoch.0.saturating_mul(1_000)).saturating_add(1))
        }
        None => now,
    }
}

impl ClusterState {
    /// Refutes a received attachment record that is about this node, if the record is newer than this node's own.
    pub(super) fn refute_attachment(
        &mut self,
        record: &AttachmentRecord,
        now: Instant,
        io: &mut Io,
    ) {
        let known = self.attachments.get(&record.network, &io.me);
        let known = known.map(|known| (known.stamp, known.left));
        let is_newer = known < Some((record.stamp, record.left));
        if !is_newer
            || !self.config.is_enabled(Rule::SelfRefutation)
            || !record.is_valid(&self.key.public(), &self.config.cluster)
        {
            return;
        }
        if matches!(known, Some((_, false))) {
            // With the stamp of a later run, this node owns the entries of that run.
            let stamp = match record.left {
                true => Stamp(io.clocks.network.next_after(|| Some(record.stamp.0))),
                false => record.stamp,
            };
            self.renew_stamp(&record.network, (stamp, Renewal::OutdatedState), now, io);
        } else if !record.left {
            // The record is a join of a network that this node is not attached to. Write a leave, or the join would
            // stay for ever.
            self.write_attachment(&record.network, record.stamp, true, now, io);
        } else if !self
            .retention
            .is_last_part(record.residual, self.config.reap_interval)
        {
            // An earlier run has left the network. Keep its record like the other nodes, or the digests would differ.
            self.insert_attachment(record, now, io);
        }
    }

    /// Handles a received statement that has this node's key.
    pub(super) fn receive_own(&mut self, record: &NodeRecord, now: Instant, io: &mut Io) {
        let signed = &record.signed;
        if *signed == self.own {
            if record.removed {
                self.sign_after(signed.epoch, now, io);
            }
            return;
        }
        if !signed.is_valid(&self.config.cluster) {
            return;
        }
        let place = (signed.addr, signed.epoch);
        if signed.addr == self.own.addr || signed.left || self.absent == Some(place) {
            self.sign_above(signed, now, io);
        } else {
            let reason = Reason::Duplicate(signed.clone());
            self.call(io.me.tag(), signed.addr, reason, now, io);
        }
    }

    /// Searches the records of an exchange for a live node that has this node's name. Only a process with a new key
    /// does this, during its first join.
    pub(super) fn search_name(&mut self, nodes: &[NodeRecord], now: Instant, io: &mut Io) {
        if !self.is_new {
            return;
        }
        let is_other = |record: &&NodeRecord| {
            let signed = &record.signed;
            let is_same = signed.node.name() == io.me.name() && signed.node.tag() != io.me.tag();
            is_same && !signed.left && !record.removed && signed.addr != self.own.addr
        };
        if let Some(other) = nodes
            .iter()
            .find(is_other)
            .map(|other| other.signed.clone())
        {
            let tag = other.node.tag();
            let addr = other.addr;
            self.call(tag, addr, Reason::Duplicate(other), now, io);
        }
    }

    /// Verifies the proof of another process with the same key or name. The process that got its address later stops.
    pub(super) fn judge_duplicate(
        &mut self,
        signed: &SignedNode,
        answer: &Answer,
        now: Instant,
        io: &mut Io,
    ) {
        let Some(proof) = &answer.proof else {
            return;
        };
        let parts: [&[u8]; 2] = [&answer.nonce.to_le_bytes(), &proof.started.to_le_bytes()];
        let public = &signed.public;
        let cluster = &self.config.cluster;
        if !is_signed(public, &proof.signature, Purpose::Proof, cluster, &parts) {
            return;
        }
        let order = |started: u64, addr: SocketAddr| (started, addr);
        if order(proof.started, signed.addr) < order(self.settled, self.own.addr) {
            let addr = signed.addr;
            io.push(Output::DuplicateId { addr });
        } else {
            self.sign_above(signed, now, io);
            if signed.node.tag() == io.me.tag() {
                // The members may mistake the other process for this node, and then none of them sends it our
                // statement. So send the statement to the other process directly.
                let own = wire::Message::Node(NodeRecord::new(self.own.clone()));
                io.send_gossip_to(io.me.tag(), signed.addr, &own.encode());
            }
        }
    }

    /// Ends the search for a duplicate process, because no process has answered at the address in the statement.
    pub(super) fn end_duplicate_search(&mut self, signed: &SignedNode, now: Instant, io: &mut Io) {
        self.absent = Some((signed.addr, signed.epoch));
        self.sign_above(signed, now, io);
    }

    /// Signs a statement that supersedes `other`, if `other` has this node's key and outranks the current statement.
    fn sign_above(&mut self, other: &SignedNode, now: Instant, io: &mut Io) {
        let is_own = other.node.tag() == io.me.tag();
        if is_own && other.precedence(&self.own).is_gt() {
            self.sign_after(other.epoch, now, io);
        }
    }

    /// Signs a statement with a higher epoch, unless the last one is too recent.
    fn sign_after(&mut self, epoch: Epoch, now: Instant, io: &mut Io) {
        if self.may_sign(now) {
            let epoch = Epoch::after(epoch, io.wall_clock.unix(now));
            self.renew(epoch, false, now, io);
            let me = self.own_member();
            self.detector(io, |detector| detector.become_member(me));
        }
    }

    /// Returns true if [`SIGN_PERIOD`] has passed since this node signed its last statement.
    pub(super) fn may_sign(&self, now: Instant) -> bool {
        let since = |at| now.saturating_duration_since(at);
        self.signed_at.is_none_or(|at| since(at) >= SIGN_PERIOD)
    }

    /// Signs a new statement of this node and broadcasts it.
    pub(super) fn renew(&mut self, epoch: Epoch, left: bool, now: Instant, io: &mut Io) {
        let statement = NodeStatement {
            epoch,
            left,
            ..NodeStatement::clone(&self.own)
        };
        self.own = wire::sign_node(statement, &self.key, &self.config.cluster);
        self.signed_at = Some(now);
        if !left {
            self.set_node(Node::up(self.own.clone()), io);
        }
        let mut record = NodeRecord::new(self.own.clone());
        record.residual = left.then_some(self.config.reap_interval);
        io.broadcast(ClusterRecord::Node(record), Class::Own);
        io.emit(Event::Output(Output::Persist));
    }

    /// Returns this node as other nodes know it.
    pub(super) fn own_member(&self) -> Member {
        Member {
            tag: self.own.node.tag(),
            epoch: self.own.epoch,
        }
    }
}
