//! Io: what all parts of the engine share.
//!
//! The engine lends [`Io`] to one of its parts for the duration of a call. `Io` holds the id of this node, the clocks,
//! the roster, the random generator, the counters, the deadlines, the outputs for the driver and the events for other
//! parts. It contains no protocol logic.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use rand::rngs::StdRng;

use super::clocks::{Clocks, WallClock};
use super::cluster::roster::{Roster, Scope};
use super::deadlines::{Deadline, Deadlines};
use super::io::{JoinToken, Output, Timer, TimerKind};
use super::lag::Lag;
use super::write_clock::Moment;
use crate::config::CheckedConfig;
use crate::id::{NetworkId, NodeId, NodeTag, Stamp};
use crate::record::{AttachmentRecord, NodeRecord};
use crate::stats::Stats;
use crate::wire::frame::DATAGRAM_OVERHEAD;
use crate::wire::{Message, Refusal};

/// Priority of a record. Own records are sent first.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Class {
    /// Written by this node.
    Own,
    /// Received from another node.
    Relay,
}

/// A record about the cluster, which all members need.
#[derive(Clone, Debug)]
pub(crate) enum ClusterRecord {
    Node(NodeRecord),
    Attachment(AttachmentRecord),
}

/// A notice from one part of the engine that another part has to handle. The engine passes events on in order.
#[derive(Debug)]
pub(crate) enum Event {
    /// An output that must follow the outputs of the events before it.
    Output(Output),
    /// All members need a record.
    Broadcast(ClusterRecord, Class),
    /// A node has become a member. In a large cluster its record is relayed.
    Relay(NodeRecord),
    /// The visibility of a node's entries in a network may have changed.
    OwnerChanged { network: NetworkId, node: NodeId },
    /// This node's attachment to a network has a new stamp (id). Its live entries have to be rewritten under that
    /// stamp.
    StampRenewed {
        network: NetworkId,
        old: Stamp,
        new: Stamp,
        why: Renewal,
    },
    /// Another node is attached to a network.
    Attached { network: NetworkId },
    /// The member at an address failed or left.
    Unreachable { addr: SocketAddr },
    /// Exchange the cluster state with the node at an address, and report the result to `join`.
    Exchange {
        addr: SocketAddr,
        join: Option<JoinToken>,
    },
    /// An exchange of the cluster state has ended.
    ExchangeEnded(ExchangeEnd),
    /// The feeds (write streams to peers) of a network have all sent this node's writes up to, but not including,
    /// `position`.
    WritesFed { network: NetworkId, position: u64 },
}

/// End of an exchange of the cluster state.
#[derive(Debug)]
pub(crate) struct ExchangeEnd {
    /// The address of the other node.
    pub peer: SocketAddr,
    pub is_ok: bool,
    /// True if the exchange brought records that this node did not have.
    pub is_news: bool,
    /// True if the other node already had this node's record and attachments.
    pub is_informed: bool,
    /// The contacted address, if it turned out to belong to this node.
    pub own_addr: Option<SocketAddr>,
    /// The limit on the number of nodes that made the other node refuse this node. `None` if this node was not refused.
    pub refusal: Option<Refusal>,
    /// The joins that were waiting for the exchange, if it succeeded.
    pub joins: Vec<JoinToken>,
}

/// Why this node takes another stamp in a network.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Renewal {
    /// The entries of the last run end.
    NewRun,
    /// The node has started from an old copy of its state, whose attachment has ended since.
    OutdatedState,
}

/// First byte of a datagram's payload: a packet of the failure detector.
pub(crate) const KIND_SWIM: u8 = 3;
/// First byte of a datagram's payload: a gossip message.
pub(crate) const KIND_GOSSIP: u8 = 2;
/// First byte of a datagram's payload: a stop notice.
pub(crate) const KIND_STOP: u8 = 4;

/// Values that the parts of the engine share. The engine lends them to a part for one call.
#[derive(Debug)]
pub(crate) struct Io {
    /// Id of this node.
    pub me: NodeId,
    pub clocks: Clocks,
    pub wall_clock: WallClock,
    pub roster: Arc<Roster>,
    /// The live and failed members whose protocol version is lower than this node's.
    pub outdated: BTreeSet<NodeTag>,
    /// True until this node has found or founded its cluster.
    pub is_searching: bool,
    pub rng: StdRng,
    pub stats: Stats,
    pub(super) deadlines: Deadlines,
    pub(super) lag: Lag,
    outputs: VecDeque<Output>,
    events: Vec<Event>,
    /// Largest message that fits into a datagram, within the configured size and the path MTU.
    message_bytes_max: usize,
    /// Largest message that fits into a datagram of the configured size, regardless of the path MTU.
    pub(super) reply_bytes_max: usize,
}

impl Io {
    pub(crate) fn new(
        me: NodeId,
        (clocks, wall_clock): (Clocks, WallClock),
        rng: StdRng,
        config: &CheckedConfig,
    ) -> Self {
        Self {
            me,
            clocks,
            wall_clock,
            roster: Arc::default(),
            outdated: BTreeSet::new(),
            is_searching: false,
            rng,
            stats: Stats::default(),
            deadlines: Deadlines::default(),
            lag: Lag::default(),
            outputs: VecDeque::new(),
            events: Vec::new(),
            message_bytes_max: config.datagram_bytes_max - DATAGRAM_OVERHEAD - 1,
            reply_bytes_max: config.datagram_bytes_max - DATAGRAM_OVERHEAD - 1,
        }
    }

    /// Brings the clocks up to date before a write. `running` is the time since the start, in milliseconds.
    pub(crate) fn prepare_clock(&mut self, running: u64, now: Instant) {
        self.clocks.advance(running);
        let moment = self.moment(running, now);
        self.clocks.raise_to_floor(moment.unix);
        self.clocks.writes.tick(moment);
    }

    /// Reads both clocks of this node. `running` is the time since the start, in milliseconds.
    pub(crate) fn moment(&self, running: u64, now: Instant) -> Moment {
        Moment {
            unix: self.wall_clock.unix(now),
            running: Duration::from_millis(running),
        }
    }

    /// Returns values for tests of one part: clocks at zero and a fixed seed.
    #[cfg(test)]
    pub(crate) fn of_test(me: NodeId, config: &CheckedConfig, now: Instant) -> Self {
        let unix = Duration::from_secs(1_800_000_000);
        let start = crate::id::LamportTime::default();
        let clocks = Clocks::starting_at(start, start, unix);
        let rng = rand::SeedableRng::seed_from_u64(1);
        Self::new(me, (clocks, WallClock::new(unix, now)), rng, config)
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    pub(crate) fn unix_ms(&self, now: Instant) -> u64 {
        u64::try_from(self.wall_clock.unix(now).as_millis()).unwrap_or(u64::MAX)
    }

    /// Adds an output for the driver.
    pub(crate) fn push(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    /// Returns the oldest output that the driver has not taken yet.
    pub(crate) fn next_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns the number of outputs that the driver has not taken yet.
    pub(crate) fn outputs_waiting(&self) -> usize {
        self.outputs.len()
    }

    /// Adds an event for other parts.
    pub(crate) fn emit(&mut self, event: Event) {
        self.events.push(event);
    }

    /// Emits an event that requests the broadcast of a record to all members.
    pub(crate) fn broadcast(&mut self, record: ClusterRecord, class: Class) {
        self.emit(Event::Broadcast(record, class));
    }

    /// Removes and returns the events since the last call, oldest first.
    pub(crate) fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Sets a timer.
    pub(crate) fn set_timer(&mut self, after: Duration, kind: TimerKind) {
        let timer = Timer(kind);
        self.push(Output::SetTimer { after, timer });
    }

    /// Sets a deadline. It replaces an existing deadline with the same subject.
    pub(crate) fn set_deadline(&mut self, after: Duration, deadline: Deadline, now: Instant) {
        self.deadlines.set(deadline, now + after);
        self.set_alarm(now);
    }

    /// Removes a deadline, if it is set.
    pub(crate) fn cancel_deadline(&mut self, deadline: &Deadline) {
        self.deadlines.cancel(deadline);
    }

    /// Sets a timer for the earliest deadline, unless an existing timer already fires by then.
    pub(super) fn set_alarm(&mut self, now: Instant) {
        if let Some(after) = self.deadlines.add_alarm(now) {
            self.set_timer(after, TimerKind::Alarm(now + after));
        }
    }

    /// Sends a packet of the failure detector.
    pub(crate) fn send_swim(&mut self, node: NodeTag, to: SocketAddr, packet: &[u8]) {
        self.send_datagram((node, to), KIND_SWIM, packet);
    }

    /// Sends a stop notice.
    pub(crate) fn send_stop(&mut self, node: NodeTag, to: SocketAddr, notice: &[u8]) {
        self.send_datagram((node, to), KIND_STOP, notice);
    }

    /// Sends an encoded message to the member at an address.
    pub(crate) fn send_gossip(&mut self, to: SocketAddr, message: &[u8]) {
        let node = self.roster.tag_at(to);
        self.send_gossip_to(node, to, message);
    }

    /// Sends a message to a member. Does nothing if it is not up.
    pub(crate) fn send_to_member(&mut self, node: &NodeId, message: &Message) {
        if let Some(addr) = self.roster.addr(node) {
            self.send_gossip(addr, &message.encode());
        }
    }

    /// Sends an encoded message to a node that need not be a member. With the tag 0, any node at the address accepts
    /// the message.
    pub(crate) fn send_gossip_to(&mut self, node: NodeTag, to: SocketAddr, message: &[u8]) {
        self.send_datagram((node, to), KIND_GOSSIP, message);
    }

    fn send_datagram(&mut self, (node, to): (NodeTag, SocketAddr), kind: u8, body: &[u8]) {
        let mut payload = BytesMut::with_capacity(body.len() + 1);
        payload.put_u8(kind);
        payload.put_slice(body);
        let payload: Bytes = payload.freeze();
        self.push(Output::SendDatagram { to, node, payload });
    }

    /// Returns the largest encoded message that fits into a datagram.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.message_bytes_max
    }

    /// Sets the largest datagram, within the limits of the configuration.
    #[cfg(feature = "node")]
    pub(super) fn limit_datagrams(&mut self, bytes: usize) {
        let message = bytes.max(crate::config::DATAGRAM_BYTES_MIN) - DATAGRAM_OVERHEAD - 1;
        self.message_bytes_max = message.min(self.reply_bytes_max);
    }

    /// Draws a random node of a scope other than this one.
    pub(crate) fn random_peer(&mut self, scope: &Scope) -> Option<(NodeId, SocketAddr)> {
        self.roster.draw(scope, 1, &self.me, &mut self.rng).pop()
    }
}
