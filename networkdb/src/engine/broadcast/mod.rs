//! Broadcast: sends records to all nodes that need them, at once and in full packets.
//!
//! There is one queue for the cluster and one for each network. The first record after a pause is sent immediately.
//! Records that follow within `push_window` are packed together.
//!
//! * With up to `push_direct_max` peers, this node sends its records to each peer directly, and no peer relays them.
//! * With more peers, writes follow two broadcast trees (`routed.rs`).
//! * Other records go to `push_fanout` random peers in each of `push_rounds` rounds. Each receiver relays new records
//!   in the same way. So does the receiver of a write whose writer took the network for a small one. Rounds are added
//!   while fan-out times rounds is below ln N + 5.
//! * A node's records about itself are rare, so it sends them directly to up to [`ANNOUNCE_FACTOR`] times
//!   `push_direct_max` peers.
//!
//! A newer record of a subject replaces the older one in the queue, and own records are sent before relayed ones. Lost
//! packets are not retransmitted, because the comparison of digests repairs the loss. When many writes wait, they are
//! sent over *feeds* instead: one stream to each peer (`sessions/feed.rs`).
//!
//! Invariant: a record of a network is sent only to the nodes that are attached to that network. Implements
//! `docs/internals/protocol.md`, section "Push".
//!
//! Tests: `simulate cluster`, `simulate trees`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::cluster::roster::Scope;
use super::cluster::trees::Trees;
use super::context::{Class, ClusterRecord, Io};
use super::io::TimerKind;
use super::tables::{Tables, WriteRef};
use crate::config::CheckedConfig;
use crate::id::{LamportTime, NetworkId};
use crate::wire::{self, COMPOUND_OVERHEAD, Message};

mod bucket;
mod queue;
mod routed;
mod seen;

pub(crate) use queue::WriteLog;
pub(crate) use routed::fanout_max;

use bucket::TokenBucket;
use queue::{ClusterQueue, Item, NetworkQueue, QueuedWrite, Subject};
use seen::Seen;

/// Largest number of packets of the cluster's queue that one flush sends to a peer.
const FLUSH_PACKETS_MAX: usize = 64;

/// A node sends the records about itself directly to every member, as long as the cluster has at most
/// `ANNOUNCE_FACTOR * push_direct_max` other members.
const ANNOUNCE_FACTOR: usize = 16;

/// The queues of records that wait to be broadcast, and the schedule for flushing the queues.
#[derive(Debug)]
pub(crate) struct Broadcast {
    config: CheckedConfig,
    cluster: ClusterQueue,
    /// Networks with queued writes or open feeds.
    networks: BTreeMap<NetworkId, NetworkQueue>,
    /// Number of the last record that was queued for the cluster.
    sequence: u64,
    last_flush: Option<Instant>,
    is_timer_set: bool,
    /// True if a record was queued since the last flush.
    is_due: bool,
    bucket: TokenBucket,
    seen: Seen,
}

/// The nodes that receive the next records of a scope.
#[derive(Debug)]
pub(crate) struct Receivers {
    peers: Vec<SocketAddr>,
    /// True if `peers` contains all nodes of the scope, so that no receiver has to relay.
    is_direct: bool,
    /// The broadcast trees, if this node's own writes follow trees. Only relayed writes then go to `peers`.
    pub trees: Option<Arc<Trees>>,
    /// True if this node's own writes are sent over feeds (write streams) instead of datagrams.
    pub is_fed: bool,
    rounds: u32,
}

/// Records that a flush has left in the queues.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Remaining {
    Nothing,
    /// Records that wait for their next round.
    Rounds,
    /// Records that exceeded a limit of this flush.
    Records,
}

impl Receivers {
    /// Returns the peers if they are all nodes of the scope, otherwise an empty slice.
    pub(crate) fn direct_peers(&self) -> &[SocketAddr] {
        if self.is_direct { &self.peers } else { &[] }
    }
}

impl Remaining {
    fn of(is_queue_empty: bool, has_next_round: bool) -> Self {
        match (is_queue_empty, has_next_round) {
            (false, _) => Self::Records,
            (true, true) => Self::Rounds,
            (true, false) => Self::Nothing,
        }
    }
}

impl Broadcast {
    pub(crate) fn new(config: CheckedConfig) -> Self {
        Self {
            config,
            cluster: ClusterQueue::default(),
            networks: BTreeMap::new(),
            sequence: 0,
            last_flush: None,
            is_timer_set: false,
            is_due: false,
            bucket: TokenBucket::default(),
            seen: Seen::default(),
        }
    }

    /// Returns true if the same message was received within the last second.
    pub(crate) fn is_repeat(&mut self, message: &[u8], now: Instant) -> bool {
        self.seen.is_repeat(message, now)
    }

    /// Returns true if this node forwards the records that it receives for a scope.
    fn relays(&self, scope: &Scope, io: &Io) -> bool {
        io.roster.count(scope) > self.config.push_direct_max + 1
    }

    /// Returns true if this node forwards the writes that it receives for a network.
    pub(crate) fn relays_in(&self, network: &NetworkId, io: &Io) -> bool {
        io.roster.count_attached(network) > self.config.push_direct_max + 1
    }

    /// Returns true if each node sends the records about itself directly to all members. No other node then has to
    /// relay these records.
    pub(crate) fn is_within_reach(&self, io: &Io) -> bool {
        let peers = io.roster.count(&Scope::Cluster).saturating_sub(1);
        peers <= self.config.push_direct_max.saturating_mul(ANNOUNCE_FACTOR)
    }

    /// Queues a received record about a node or an attachment, if this node relays such records.
    pub(crate) fn relay(&mut self, record: ClusterRecord, now: Instant, io: &mut Io) {
        if self.relays(&Scope::Cluster, io) {
            self.push(record, Class::Relay, now, io);
        }
    }

    /// Returns the number of queued writes of a network.
    pub(crate) fn waiting(&self, network: &NetworkId) -> usize {
        self.networks.get(network).map_or(0, NetworkQueue::len)
    }

    /// Returns true if the queue of a network has no room for another write.
    pub(crate) fn is_full(&self, network: &NetworkId) -> bool {
        self.waiting(network) >= self.config.push_queue_max
    }

    /// Returns this node's queued writes to a network, `None` if the network has no queue.
    pub(crate) fn log(&self, network: &NetworkId) -> Option<&WriteLog> {
        Some(&self.networks.get(network)?.own)
    }

    /// Returns true if this node has sent all its writes to a network up to and including the table time `until`.
    pub(crate) fn has_sent(&self, network: &NetworkId, until: LamportTime) -> bool {
        let log = self.log(network);
        log.is_none_or(|log| log.since(log.first()).all(|write| write.time() > until))
    }

    /// Removes own writes before a position, because all feeds have sent them.
    pub(crate) fn remove_sent(&mut self, network: &NetworkId, position: u64) {
        if let Some(queue) = self.networks.get_mut(network) {
            queue.own.remove_before(position);
        }
    }

    /// Removes all queues.
    pub(crate) fn clear(&mut self) {
        let seen = std::mem::take(&mut self.seen);
        *self = Self::new(self.config.clone());
        self.seen = seen;
    }

    /// Removes the queue of a network.
    pub(crate) fn remove_network(&mut self, network: &NetworkId) {
        self.networks.remove(network);
    }

    /// Queues a record about a node or an attachment.
    pub(crate) fn push(&mut self, record: ClusterRecord, class: Class, now: Instant, io: &mut Io) {
        if self.cluster.len() >= self.config.push_queue_max {
            io.stats.dropped_push += 1;
            return;
        }
        let (subject, message) = match record {
            ClusterRecord::Node(record) => (
                Subject::Node(record.signed.node.clone()),
                Message::Node(record),
            ),
            ClusterRecord::Attachment(record) => (
                Subject::Attachment(record.network.clone(), record.node.clone()),
                Message::Attachment(record),
            ),
        };
        let message = message.encode();
        let rounds = 0;
        let item = Item {
            subject,
            message,
            rounds,
        };
        self.insert(class, item);
        self.schedule_flush(now, io);
    }

    fn insert(&mut self, class: Class, item: Item) {
        self.sequence += 1;
        self.cluster.insert((class, self.sequence), item);
    }

    /// Queues a write.
    pub(crate) fn push_write(
        &mut self,
        network: &NetworkId,
        write: WriteRef,
        class: Class,
        now: Instant,
        io: &mut Io,
    ) {
        let queue = match self.networks.get_mut(network) {
            Some(queue) => queue,
            None => self.networks.entry(network.clone()).or_default(),
        };
        if queue.len() >= self.config.push_queue_max {
            io.stats.dropped_push += 1;
            return;
        }
        queue.push(class, QueuedWrite { write, rounds: 0 });
        self.schedule_flush(now, io);
    }

    /// Schedules a flush for the end of this input. If the last flush was within `push_window`, sets a timer instead.
    fn schedule_flush(&mut self, now: Instant, io: &mut Io) {
        self.is_due = true;
        let window = self.config.push_window;
        let until = self.last_flush.map(|last| last + window);
        if let Some(until) = until.filter(|until| *until > now) {
            self.set_timer(until - now, io);
        }
    }

    fn set_timer(&mut self, after: Duration, io: &mut Io) {
        if !self.is_timer_set {
            self.is_timer_set = true;
            io.set_timer(after, TimerKind::Flush);
        }
    }

    /// Handles the flush timer.
    pub(crate) fn timer_fired(&mut self) {
        self.is_timer_set = false;
        self.is_due = true;
    }

    /// Returns true if the queues should be flushed at the end of this input.
    pub(crate) fn is_due(&self) -> bool {
        self.is_due && !self.is_timer_set
    }

    /// Begins a flush by sending the records about the cluster. Returns what remains in the cluster's queue, and the
    /// networks whose queues have to be flushed next.
    pub(crate) fn begin_flush(&mut self, now: Instant, io: &mut Io) -> (Remaining, Vec<NetworkId>) {
        self.is_due = false;
        self.last_flush = Some(now);
        self.bucket.fill(&self.config, now);
        let remaining = self.flush_cluster(io);
        (remaining, self.networks.keys().cloned().collect())
    }

    /// Ends a flush: sets a timer if there are records left.
    pub(crate) fn end_flush(&mut self, remaining: Remaining, io: &mut Io) {
        match remaining {
            Remaining::Nothing => {}
            Remaining::Rounds => self.set_timer(self.config.push_round_gap, io),
            Remaining::Records => self.set_timer(self.config.push_window, io),
        }
    }

    /// Chooses the nodes that receive the next records of a scope: all of them, or some if there are too many.
    pub(crate) fn receivers(&self, scope: &Scope, io: &mut Io) -> Receivers {
        let is_direct = !self.relays(scope, io);
        let peers = if is_direct {
            io.roster.others(scope, &io.me)
        } else {
            let fanout = self.config.push_fanout.get();
            let drawn = io.roster.draw(scope, fanout, &io.me, &mut io.rng);
            drawn.into_iter().map(|(_, addr)| addr).collect()
        };
        let rounds = if is_direct {
            1
        } else {
            self.rounds(io.roster.count(scope))
        };
        let trees = match scope {
            Scope::Network(network) => self.trees(network, io),
            Scope::Cluster => None,
        };
        Receivers {
            peers,
            is_direct,
            trees,
            is_fed: false,
            rounds,
        }
    }

    /// Returns the number of rounds in which a relayed record is sent in a scope of N `nodes`. Fan-out times rounds is
    /// at least ln N + 5, so that almost every node gets the record without a repair.
    fn rounds(&self, nodes: usize) -> u32 {
        let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
        let copies = f64::from(nodes).ln().max(0.0) + 5.0;
        let fanout = u32::try_from(self.config.push_fanout.get()).unwrap_or(u32::MAX);
        let mut rounds = self.config.push_rounds.get();
        while f64::from(rounds.saturating_mul(fanout)) < copies {
            rounds += 1;
        }
        rounds
    }

    fn flush_cluster(&mut self, io: &mut Io) -> Remaining {
        if self.cluster.len() == 0 {
            return Remaining::Nothing;
        }
        let receivers = self.receivers(&Scope::Cluster, io);
        if receivers.peers.is_empty() {
            self.cluster = ClusterQueue::default();
            return Remaining::Nothing;
        }
        if !receivers.is_direct
            && self.is_within_reach(io)
            && self.cluster.peek(Class::Own).is_some()
        {
            let all = Receivers {
                peers: io.roster.others(&Scope::Cluster, &io.me),
                is_direct: true,
                trees: None,
                is_fed: false,
                rounds: 1,
            };
            return self.send_cluster(&all, Class::Own, io);
        }
        self.send_cluster(&receivers, Class::Relay, io)
    }

    /// Sends the queued records about the cluster, from the class with the highest priority down to the class `last`.
    fn send_cluster(&mut self, receivers: &Receivers, last: Class, io: &mut Io) -> Remaining {
        let capacity = io.message_bytes_max() - COMPOUND_OVERHEAD;
        let mut packets = 0;
        let mut again = Vec::new();
        while packets < FLUSH_PACKETS_MAX && self.cluster.peek(last).is_some() {
            let mut messages: Vec<Bytes> = Vec::new();
            let mut bytes = 0;
            while let Some(next) = self.cluster.peek(last) {
                let more = next.message.len() + COMPOUND_OVERHEAD;
                if bytes + more > capacity && !messages.is_empty() {
                    break;
                }
                let Some((class, mut item)) = self.cluster.pop() else {
                    break;
                };
                bytes += more;
                messages.push(item.message.clone());
                item.rounds += 1;
                if item.rounds < receivers.rounds {
                    again.push((class, item));
                }
            }
            send(&receivers.peers, &wire::compound(messages), io);
            packets += 1;
        }
        let remaining = Remaining::of(self.cluster.len() == 0, !again.is_empty());
        for (class, item) in again {
            self.insert(class, item);
        }
        remaining
    }

    /// Sends queued writes of a network.
    pub(crate) fn flush_network(
        &mut self,
        network: &NetworkId,
        receivers: &Receivers,
        tables: &Tables,
        now: Instant,
        io: &mut Io,
    ) -> Remaining {
        let Some(mut queue) = self.networks.remove(network) else {
            return Remaining::Nothing;
        };
        if receivers.peers.is_empty() {
            return Remaining::Nothing;
        }
        let read = |write: &WriteRef| tables.read(network, write, now);
        let classes: &[Class] = match (&receivers.trees, receivers.is_fed) {
            (None, false) => &[Class::Own, Class::Relay],
            (Some(trees), false) => {
                self.flush_to_trees(network, &mut queue, trees, read, io);
                &[Class::Relay]
            }
            (_, true) => &[Class::Relay],
        };
        let mut again = Vec::new();
        while !self.bucket.is_empty() {
            let bytes_max = io.message_bytes_max();
            let peers = receivers.peers.len() as u64;
            let packed = queue.pack(network, classes, bytes_max, read, |class, mut queued| {
                match class {
                    Class::Own => io.stats.events_pushed += peers,
                    Class::Relay => io.stats.events_relayed += peers,
                }
                queued.rounds += 1;
                if queued.rounds < receivers.rounds {
                    again.push((class, queued));
                }
            });
            let Some(packet) = packed else {
                break;
            };
            self.bucket.take(packet.len());
            send(&receivers.peers, &packet, io);
        }
        let fed = if receivers.is_fed { queue.own.len() } else { 0 };
        let is_empty = queue.len() == fed;
        let remaining = Remaining::of(is_empty, !again.is_empty());
        for (class, queued) in again {
            queue.push(class, queued);
        }
        if is_empty
            && std::mem::take(&mut queue.has_large)
            && let Some(digest) = tables.digest_message(network, io)
        {
            send(&receivers.peers, &digest, io);
        }
        if queue.len() > 0 || receivers.is_fed {
            self.networks.insert(network.clone(), queue);
        }
        remaining
    }

    /// Sends the records about the cluster to every member, whatever the size of the cluster.
    pub(crate) fn flush_to_all_members(&mut self, io: &mut Io) {
        let peers = io.roster.others(&Scope::Cluster, &io.me);
        while let Some((_, item)) = self.cluster.pop() {
            send(&peers, &item.message, io);
        }
    }
}

/// Sends one packet to all peers. Drops a packet that is too large for a datagram, because digests repair the loss.
fn send(peers: &[SocketAddr], packet: &Bytes, io: &mut Io) {
    if packet.len() <= io.message_bytes_max() {
        for peer in peers {
            io.send_gossip(*peer, packet);
        }
    }
}

#[cfg(test)]
mod tests;
