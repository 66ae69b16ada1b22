//! Calls: direct requests to a node that check what another node has reported about it.
//!
//! A report about a node is not trusted. The report only causes a call, and the result of the call decides:
//!
//! * A node that others report becomes a member when it answers at the address that it has signed.
//! * A member is called if others report it as down, or if another member at its IP address has failed. The member is
//!   declared down if it does not answer. If this node has heard from the member within the last second, the report is
//!   ignored.
//! * A live member moves to a new address only if it does not answer at the old one. So a process with a copy of the
//!   member's state directory cannot displace the member.
//! * A process with this node's key or name at another address has to prove that it runs; see `refute.rs`.
//! * If a member has not answered a ping, a call measures its round trip; see `round_trips.rs`.
//!
//! A call sends two packets within the timeout of a probe. A call to a distant node sends more packets and waits
//! longer. At the first call to a node its round trip is unknown, so the timeout may be too short. An unanswered call
//! therefore continues as an *overdue* call: nothing waits for it, but a late answer still counts.
//!
//! A *statement* is the record that a node signs about itself: name, public key, epoch and address.
//!
//! [`CALLS_MAX`] and [`OVERDUE_MAX`] limit the number of calls. Implements `docs/internals/protocol.md`, section
//! "Calls".

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use rand::RngExt as _;

use super::{ClusterState, Node, Status, Wait};
use crate::engine::context::{Event, Io};
use crate::engine::deadlines::Deadline;
use crate::engine::io::{JoinToken, Output};
use crate::engine::membership::Member;
use crate::id::{Epoch, NodeTag};
use crate::identity::{Purpose, SignedNode};
use crate::record::NodeRecord;
use crate::wire::{self, Answer, Call, Message, Proof};

/// Largest number of running calls. Further calls are skipped. This is safe, because the next exchange of the cluster
/// state triggers the skipped calls again.
const CALLS_MAX: usize = 4_096;
/// Largest number of overdue calls. Further ones end at their timeout.
const OVERDUE_MAX: usize = 256;
/// Largest number of packets that a call sends before its timeout. An overdue call sends this many again.
const PACKETS_MAX: u32 = 8;
/// Interval between the packets of an overdue call. The called node may first challenge this node, to rule out replayed
/// packets. After the challenge it accepts only packets of the last 500 ms, so the interval must be shorter than that.
const OVERDUE_PAUSE: Duration = Duration::from_millis(400);
/// Mask of the nonce bits that number the packets of a call, so that an answer can be matched to its packet.
const PACKET_BITS: u8 = 0xf;
/// Time after a packet from a member during which reports that it is down are ignored.
const RECENT: Duration = Duration::from_secs(1);
/// A timer that is later than this means that the node was paused. A busy but healthy machine stays below it.
const LATE: Duration = Duration::from_millis(200);

/// This node broadcasts its attachments again when it has just admitted many new members: at least this number, and at
/// least half of all members.
const MANY_ADMITTED: usize = 10;

/// Reason for a call.
#[derive(Clone, Debug)]
pub(super) enum Reason {
    /// The node may become a member.
    Admit(SignedNode),
    /// The live member may have moved to the address in this statement. The call goes to its old address.
    Move(SignedNode),
    /// The member may be down.
    Down(Member),
    /// Another process may use this node's key or name.
    Duplicate(SignedNode),
    /// This node lacks the current statement of the called node, or wants to learn which source address the called node
    /// sees.
    Fetch,
    /// The member has not answered a ping in time.
    Measure(Member),
}

impl Reason {
    /// Returns a number for the kind of reason. A node has at most one running call of each kind.
    fn kind(&self) -> u8 {
        match self {
            Self::Admit(_) => 0,
            Self::Move(_) => 1,
            Self::Down(_) => 2,
            Self::Duplicate(_) => 3,
            Self::Fetch => 4,
            Self::Measure(_) => 5,
        }
    }

    fn wait(&self) -> Wait {
        match self {
            Self::Admit(_) | Self::Duplicate(_) | Self::Fetch => Wait::FirstCall,
            Self::Move(_) | Self::Down(_) | Self::Measure(_) => Wait::Call,
        }
    }
}

#[derive(Clone, Debug)]
struct Running {
    tag: NodeTag,
    to: SocketAddr,
    reason: Reason,
    /// Times at which the packets of the call were sent.
    sent: Vec<Instant>,
    /// Number of packets that remain to be sent.
    packets: u32,
    /// Time to wait after each packet.
    pause: Duration,
    is_overdue: bool,
}

/// The running calls, and the last signs of life of members.
#[derive(Debug, Default)]
pub(super) struct Calls {
    running: BTreeMap<u64, Running>,
    /// Nonces of the running calls by node and reason, without the overdue ones.
    by_subject: BTreeMap<(NodeTag, u8), u64>,
    /// Nodes and reasons of the overdue calls.
    overdue: BTreeSet<(NodeTag, u8)>,
    heard: BTreeMap<NodeTag, Instant>,
    /// Joins that have finished their exchange of the cluster state, but still wait for the newly reported nodes to
    /// answer.
    joins: Vec<JoinToken>,
    /// Number of nodes that became members during the current series of [`Reason::Admit`] calls.
    admitted: usize,
    /// Source address of this node's calls, as reported in the latest answer.
    seen_at: Option<IpAddr>,
}

impl Calls {
    /// Records a sign of life of a member.
    pub(super) fn heard(&mut self, tag: NodeTag, now: Instant) {
        self.heard.insert(tag, now);
    }

    /// Forgets a member that is down.
    pub(super) fn forget(&mut self, tag: NodeTag) {
        self.heard.remove(&tag);
    }

    fn has_heard(&self, tag: NodeTag, now: Instant) -> bool {
        let heard = self.heard.get(&tag);
        heard.is_some_and(|at| now.saturating_duration_since(*at) < RECENT)
    }

    fn remove(&mut self, nonce: u64, io: &mut Io) -> Option<Running> {
        let call = self.running.remove(&nonce)?;
        io.cancel_deadline(&Deadline::Call(nonce));
        let subject = (call.tag, call.reason.kind());
        if call.is_overdue {
            self.overdue.remove(&subject);
        } else {
            self.by_subject.remove(&subject);
        }
        Some(call)
    }

    /// Continues a call that has timed out as an overdue call. Does nothing for a call that checks a move or a failure,
    /// because there the timeout is the result. Also does nothing if an overdue call with the same node and reason
    /// exists.
    fn continue_overdue(&mut self, nonce: u64, call: &Running) {
        if !matches!(call.reason, Reason::Move(_) | Reason::Down(_))
            && self.overdue.len() < OVERDUE_MAX
            && self.overdue.insert((call.tag, call.reason.kind()))
        {
            let overdue = Running {
                packets: PACKETS_MAX,
                pause: OVERDUE_PAUSE,
                is_overdue: true,
                ..call.clone()
            };
            self.running.insert(nonce, overdue);
        }
    }

    fn is_admitting(&self) -> bool {
        let mut running = self.running.values();
        running.any(|call| matches!(call.reason, Reason::Admit(_)) && !call.is_overdue)
    }
}

impl ClusterState {
    /// Calls a node at an address, unless it is being called for the same reason.
    pub(super) fn call(
        &mut self,
        tag: NodeTag,
        to: SocketAddr,
        reason: Reason,
        now: Instant,
        io: &mut Io,
    ) {
        let subject = (tag, reason.kind());
        if let Some(nonce) = self.calls.by_subject.get(&subject) {
            if let Some(running) = self.calls.running.get_mut(nonce)
                && running.to == to
            {
                running.reason = reason;
            }
            return;
        }
        if self.calls.by_subject.len() >= CALLS_MAX {
            io.stats.refused_limit += 1;
            return;
        }
        let nonce = io.rng.random::<u64>() & !u64::from(PACKET_BITS);
        let shortest = self.config.probe_timeout;
        let timeout = shortest.max(self.wait_for(tag, reason.wait()));
        let packets = u32::try_from(2 * timeout.as_nanos() / shortest.as_nanos());
        let packets = packets.map_or(PACKETS_MAX, |packets| packets.min(PACKETS_MAX));
        // When a node joins, it calls all members and all members call it. The answer to a first call may therefore
        // wait in a queue behind many other answers, so the timeout grows with the number of members.
        let answers = match matches!(reason.wait(), Wait::FirstCall) {
            true => io.roster.count_members().max(self.calls.by_subject.len()),
            false => 1,
        };
        let timeout = timeout + io.queue_time(answers);
        let running = Running {
            tag,
            to,
            reason,
            sent: Vec::new(),
            packets,
            pause: timeout / packets,
            is_overdue: false,
        };
        self.calls.by_subject.insert(subject, nonce);
        self.calls.running.insert(nonce, running);
        self.send_call(nonce, now, io);
    }

    /// Calls a live member that others report as down.
    pub(super) fn doubt(&mut self, member: Member, now: Instant, io: &mut Io) {
        let known = self.nodes.with_tag(member.tag);
        let known = known.filter(|node| node.status == Status::Up && node.member() == member);
        if let Some(addr) = known.map(|node| node.signed.addr)
            && !self.calls.has_heard(member.tag, now)
        {
            self.call(member.tag, addr, Reason::Down(member), now, io);
        }
    }

    fn send_call(&mut self, nonce: u64, now: Instant, io: &mut Io) {
        let Some(running) = self.calls.running.get_mut(&nonce) else {
            return;
        };
        // Late timers can cause more packets than there are packet numbers. The extra packets share the last number.
        running.sent.truncate(PACKET_BITS.into());
        let number = running.sent.len() as u64;
        running.sent.push(now);
        running.packets = running.packets.saturating_sub(1);
        let (epoch, prove, caller) = match &running.reason {
            Reason::Admit(signed) => (signed.epoch, false, Some(self.own.clone())),
            Reason::Move(signed) => (signed.epoch, false, None),
            Reason::Down(member) | Reason::Measure(member) => (member.epoch, false, None),
            Reason::Duplicate(signed) => (signed.epoch, true, None),
            Reason::Fetch => (Epoch(0), false, None),
        };
        let call = Message::Call(Call {
            nonce: nonce | number,
            tag: running.tag,
            epoch,
            prove,
            caller,
        });
        io.send_gossip_to(running.tag, running.to, &call.encode());
        io.set_deadline(running.pause, Deadline::Call(nonce), now);
    }

    /// Repeats a call, or ends it without an answer.
    pub(crate) fn call_timer(&mut self, nonce: u64, due: Instant, now: Instant, io: &mut Io) {
        let Some(running) = self.calls.running.get(&nonce) else {
            return;
        };
        // If this node was paused, the answer may still be waiting in its socket, so the call gets more time.
        let is_late = now.saturating_duration_since(due) > LATE;
        if running.packets > 0 || is_late && !running.is_overdue {
            self.send_call(nonce, now, io);
            return;
        }
        let Some(call) = self.calls.remove(nonce, io).filter(|call| !call.is_overdue) else {
            return;
        };
        self.calls.continue_overdue(nonce, &call);
        self.send_call(nonce, now, io);
        match call.reason {
            Reason::Admit(signed) => {
                let known = self.nodes.get(&signed.node);
                if known.is_some_and(|known| known.status == Status::Heard) {
                    self.remove_node(&signed.node, io);
                }
            }
            Reason::Move(signed) => {
                self.call(call.tag, signed.addr, Reason::Admit(signed), now, io);
            }
            Reason::Down(member) => {
                self.detector(io, |detector| detector.declare_down(member));
            }
            Reason::Duplicate(signed) => self.end_duplicate_search(&signed, now, io),
            Reason::Measure(_) => self.round_trips.set_cut(call.tag),
            Reason::Fetch => {}
        }
        self.finish_joins(now, io);
    }

    /// Answers a call.
    pub(crate) fn receive_call(
        &mut self,
        call: &Call,
        from: SocketAddr,
        now: Instant,
        io: &mut Io,
    ) {
        let caller = call.caller.as_ref().map(|it| it.node.tag());
        if call.tag != io.me.tag() || caller.is_some_and(|it| self.is_barred(it)) {
            return;
        }
        if let Some(caller) = &call.caller {
            self.apply_node(&NodeRecord::new(caller.clone()), false, now, io);
        }
        let is_current = call.epoch == self.own.epoch;
        let proof = (call.prove && self.checks.allow(now)).then(|| self.prove(call.nonce));
        let answer = Message::Answer(Answer {
            nonce: call.nonce,
            statement: (!is_current).then(|| self.own.clone()),
            proof,
            caller_address: Some(from.ip().to_canonical()),
        });
        let mut messages = vec![answer.encode()];
        // The answer makes this node a member. The stamps of a program come first, or its last run's entries would show.
        let millis = self.retention.millis(now);
        let stamps = self
            .config
            .is_program
            .then(|| self.attachments.export_of(&io.me, millis));
        for record in stamps.into_iter().flatten() {
            messages.insert(0, Message::Attachment(record).encode());
            let bytes: usize = messages
                .iter()
                .map(|it| it.len() + wire::COMPOUND_OVERHEAD)
                .sum();
            if bytes > io.message_bytes_max() {
                io.send_gossip_to(NodeTag(0), from, &messages.remove(0));
            }
        }
        // The answer needs no receiver tag, because the nonce identifies the call and thus the caller.
        io.send_gossip_to(NodeTag(0), from, &wire::compound(messages));
    }

    /// Returns a signed proof for a call. The signature covers the nonce of the call and the time at which this node
    /// got its address.
    fn prove(&self, nonce: u64) -> Proof {
        let started = self.settled;
        let parts: [&[u8]; 2] = [&nonce.to_le_bytes(), &started.to_le_bytes()];
        let cluster = &self.config.cluster;
        Proof {
            started,
            signature: self.key.sign(Purpose::Proof, cluster, &parts),
        }
    }

    /// Handles the answer to a call.
    pub(crate) fn receive_answer(&mut self, answer: &Answer, now: Instant, io: &mut Io) {
        let number = answer.nonce.to_le_bytes()[0] & PACKET_BITS;
        let Some(call) = self.calls.remove(answer.nonce ^ u64::from(number), io) else {
            return;
        };
        self.calls.heard(call.tag, now);
        self.calls.seen_at = answer.caller_address.or(self.calls.seen_at);
        let newer = answer.statement.as_ref();
        let newer = newer.filter(|signed| signed.node.tag() == call.tag);
        match call.reason {
            // While the call was overdue, the node may have become a member at another address, or a node limit may
            // have been reached.
            Reason::Admit(signed)
                if call.is_overdue
                    && (io.roster.addr(&signed.node).is_some()
                        || !self.makes_room_for(&signed, now, io)) => {}
            Reason::Admit(signed) => {
                // The node has just answered at this address, so a newer statement with the same address needs no
                // further call.
                let newer = newer.filter(|newer| {
                    newer.addr == signed.addr
                        && newer.precedence(&signed).is_gt()
                        && newer.is_valid(&self.config.cluster)
                });
                self.admit(newer.unwrap_or(&signed).clone(), now, io);
            }
            Reason::Duplicate(signed) => {
                self.judge_duplicate(&signed, answer, now, io);
            }
            Reason::Move(_) | Reason::Down(_) | Reason::Fetch | Reason::Measure(_) => {
                if let Some(newer) = newer {
                    self.apply_node(&NodeRecord::new(newer.clone()), false, now, io);
                }
            }
        }
        let known = self.nodes.with_tag(call.tag);
        if known.is_some_and(|known| known.status == Status::Up && known.signed.addr == call.to)
            && let Some(sent) = call.sent.get(usize::from(number))
        {
            let measured = now.saturating_duration_since(*sent);
            self.round_trips.called(call.tag, measured);
        }
        self.finish_joins(now, io);
    }

    /// Admits a node as a member, because the node has answered at its address.
    ///
    /// If this node has declared the other node down, an answer under the same epoch is not enough, because most
    /// datagrams of the other node may still be getting lost. Instead the failure detector contacts the other node.
    /// The other node thus learns that it was declared down, and returns with a higher epoch.
    pub(super) fn admit(&mut self, signed: SignedNode, now: Instant, io: &mut Io) {
        let id = signed.node.clone();
        let addr = signed.addr;
        let known = self.nodes.get(&id);
        let is_outdated = known.is_some_and(|known| known.signed.precedence(&signed).is_gt());
        if is_outdated || signed.left || id == io.me || self.is_barred(id.tag()) {
            return;
        }
        let status = known.map(|known| known.status);
        let node = Node::up(signed.clone());
        let member = node.member();
        if self.membership.has_declared_down(member) {
            if status != Some(Status::Failed) {
                self.set_gone(node, Status::Failed, None, now, io);
            }
            self.detector(io, |detector| detector.call(member));
            return;
        }
        let was_up = status == Some(Status::Up);
        self.replace_nodes_at(addr, &id, now, io);
        io.roster.set_member(&id, Some(addr));
        let record = NodeRecord::new(signed.clone());
        self.set_node(Node::up(signed), io);
        if let Some(member) = self.nodes.get(&id).map(Node::member) {
            self.detector(io, |detector| detector.add(member));
        }
        self.calls.heard(id.tag(), now);
        io.emit(Event::Relay(record));
        if !was_up {
            self.calls.admitted += 1;
            self.round_trips.remove(id.tag());
            let node = id.clone();
            io.emit(Event::Output(Output::MemberUp { node, addr }));
            for network in self.attachments.networks_of(&id) {
                if self.attachments.is_attached(&network, &id) {
                    io.emit(Event::Attached { network });
                }
            }
            self.welcome(addr, now, io);
        }
    }

    /// Returns the source address that another node last saw in a call of this node. It is used only for the status.
    pub(crate) fn seen_at(&self) -> Option<IpAddr> {
        self.calls.seen_at
    }

    /// Returns true while this node is calling any candidate for membership.
    pub(crate) fn is_calling_newcomers(&self) -> bool {
        self.calls.is_admitting()
    }

    /// Reports the joins as done once the calls to all newly reported nodes were answered or have timed out.
    pub(super) fn end_joins(&mut self, joins: Vec<JoinToken>, now: Instant, io: &mut Io) {
        self.calls.joins.extend(joins);
        self.finish_joins(now, io);
    }

    fn finish_joins(&mut self, now: Instant, io: &mut Io) {
        if self.calls.is_admitting() {
            return;
        }
        // Without this broadcast, each new member would need an exchange to get the attachments of this node.
        if std::mem::take(&mut self.calls.admitted)
            >= MANY_ADMITTED.max(io.roster.count_members() / 2)
        {
            self.announce_attachments(now, io);
        }
        for join in std::mem::take(&mut self.calls.joins) {
            let result = Ok(());
            io.emit(Event::Output(Output::Joined { join, result }));
        }
    }
}
