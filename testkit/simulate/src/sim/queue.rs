//! Queue of future events, ordered by (time, sequence number).

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::net::SocketAddr;
use std::time::Instant;

use bytes::Bytes;
use networkdb::internal::engine::{StreamId, Timer};
use networkdb::{NetworkId, NodeId};

/// An event on a node.
#[derive(Debug)]
pub(super) enum Event {
    Datagram {
        from: SocketAddr,
        bytes: Bytes,
        is_forged: bool,
    },
    /// A timer, and the local time at which it is due.
    Timer(Timer, Instant),
    Accepted(StreamId, SocketAddr),
    Frame(StreamId, Bytes),
    FrameSent(StreamId),
    Closed(StreamId, Option<String>),
    /// The data path probes hosts.
    ProbeHosts,
    /// The host of a node has answered a probe in a network.
    HostAnswered(NetworkId, NodeId),
    /// Save changed records to the disk.
    Save,
}

/// A scheduled event.
#[derive(Debug)]
pub(super) struct Scheduled {
    pub at: Instant,
    sequence: u64,
    pub node: usize,
    /// Run of the node; later runs ignore the event.
    pub run: u64,
    pub event: Event,
}

impl Scheduled {
    fn order(&self) -> (Instant, u64) {
        (self.at, self.sequence)
    }
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.order() == other.order()
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.order().cmp(&other.order())
    }
}

/// All scheduled events.
#[derive(Debug, Default)]
pub(super) struct Queue {
    heap: BinaryHeap<Reverse<Scheduled>>,
    sequence: u64,
}

impl Queue {
    pub(super) fn push(&mut self, at: Instant, (node, run): (usize, u64), event: Event) {
        self.sequence += 1;
        self.heap.push(Reverse(Scheduled {
            at,
            sequence: self.sequence,
            node,
            run,
            event,
        }));
    }

    /// Removes the next event, unless it is later than `until`.
    pub(super) fn pop(&mut self, until: Instant) -> Option<Scheduled> {
        if self.heap.peek().is_none_or(|next| next.0.at > until) {
            return None;
        }
        self.heap.pop().map(|Reverse(next)| next)
    }
}
