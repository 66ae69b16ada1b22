//! One simulated host: engine, clock, disk, and the events that wait while it is paused.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use networkdb::internal::NodeKey;
use networkdb::internal::engine::{
    Answers, ConsentError, Engine, Inspected, Persistent, RecordName, RequestToken, StreamId,
    TableRecord,
};
use networkdb::internal::wire::frame::DatagramSeal;
use networkdb::{NetworkId, NodeId};

use super::Seen;
use super::queue::Event;

/// Rate of an exact clock.
pub const RATE_TRUE: u32 = 1_000;
/// Datagrams that the socket of a paused node buffers; later ones are lost.
const SOCKET_DATAGRAMS: usize = 1_024;

/// A clock that may be fast, slow or stopped.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    local: Instant,
    global: Instant,
    /// In thousandths; zero while the host is suspended.
    rate: u32,
}

impl Clock {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            local: now,
            global: now,
            rate: RATE_TRUE,
        }
    }

    /// Returns the local time.
    pub(super) fn read(&self, now: Instant) -> Instant {
        let elapsed = now - self.global;
        match self.rate {
            RATE_TRUE => self.local + elapsed,
            rate => self.local + elapsed * rate / RATE_TRUE,
        }
    }

    /// Returns the global time at which the clock shows `due`; never too early.
    pub(super) fn when(&self, due: Instant, now: Instant) -> Instant {
        let left = due.saturating_duration_since(self.read(now));
        match self.rate {
            RATE_TRUE | 0 => now + left,
            rate => now + left * RATE_TRUE / rate + Duration::from_nanos(1),
        }
    }

    pub(super) fn set_rate(&mut self, rate: u32, now: Instant) {
        self.local = self.read(now);
        self.global = now;
        self.rate = rate;
    }
}

/// The other end of a stream.
#[derive(Debug)]
pub(super) struct RemoteEnd {
    pub node: usize,
    pub run: u64,
    pub stream: StreamId,
    /// Arrival time of the last frame.
    pub busy_until: Instant,
    /// A frame was lost on a blocked link, so all later ones are lost, too.
    pub is_stalled: bool,
    /// Sent frames that were not read yet.
    pub unread: usize,
    /// Frames beyond the socket buffers, which the sender regards as not sent.
    pub unsent: usize,
}

/// A record on a node's disk.
#[derive(Clone, Debug)]
pub(super) struct SavedRecord {
    pub record: TableRecord,
    /// Time at which it was saved.
    pub at: Instant,
    /// Time for which the node had run by then.
    pub ran: Duration,
}

/// The records on a node's disk.
pub(super) type SavedRecords = Arc<BTreeMap<RecordName, SavedRecord>>;

/// State of a node's disk after a crash.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Disk {
    /// The disk has the last stored state.
    Kept,
    /// The disk has the state before the last one.
    Stale,
    /// The disk is empty.
    Lost,
}

/// Running state of a node, with the waiting events.
#[derive(Debug)]
pub(super) enum RunState {
    Running,
    /// Stopped, while its clock continues.
    Paused(VecDeque<Event>),
    /// Stopped together with its clock.
    Suspended(VecDeque<Event>),
}

#[derive(Debug)]
pub(super) struct Node {
    pub id: NodeId,
    /// Key of the node, which is on its disk.
    pub key: NodeKey,
    pub addr: SocketAddr,
    /// `None` while the node is down.
    pub engine: Option<Engine>,
    pub seal: DatagramSeal,
    pub run: u64,
    /// Local time at the start of this run, and the time for which the node had run before.
    pub started: Instant,
    pub ran: Duration,
    pub streams: BTreeMap<StreamId, RemoteEnd>,
    pub seen: Seen,
    /// Networks whose join was answered, and if they were synced by then.
    pub ready: Vec<(NetworkId, bool)>,
    /// Results of entries that needed consent, by their tokens.
    pub consents: Vec<(RequestToken, Result<Answers, ConsentError>)>,
    /// Result of the last comparison.
    pub inspected: Option<Result<Inspected, String>>,
    pub clock: Clock,
    /// Rate of the clock while the host is not suspended.
    pub rate: u32,
    pub run_state: RunState,
    /// Time of the last start or resumption.
    pub steady_since: Instant,
    /// The kernel of the host forwards packets.
    pub is_host_up: bool,
    /// The last stored state, and the one before.
    pub disk: Option<Persistent>,
    pub disk_before: Option<Persistent>,
    /// Before this run the host was down, or its disk was restored to an earlier state.
    pub may_be_hidden: bool,
    /// The records on the disk, and those at the time of the state before.
    pub records: SavedRecords,
    pub records_before: SavedRecords,
    /// Time by which the wall clock is late.
    pub set_back: Duration,
    /// Addresses that the node joins when it starts.
    pub bootstrap: Vec<SocketAddr>,
    /// Number of pending timers.
    pub timers: usize,
    /// The node stopped because another one has the same id.
    pub is_duplicate: bool,
    /// Frames after which all connections are reset.
    pub frames_until_reset: Option<u32>,
}

impl Node {
    /// Returns the time for which the node has run.
    pub(super) fn running_time(&self, now: Instant) -> Duration {
        let this_run = self.clock.read(now).saturating_duration_since(self.started);
        match self.engine {
            Some(_) => self.ran + this_run,
            None => self.ran,
        }
    }

    /// Stores a new state, and keeps the one before.
    pub(super) fn store(&mut self, state: Persistent) {
        self.disk_before = self.disk.replace(state);
        self.records_before = Arc::clone(&self.records);
    }

    /// Returns the event if the node runs. Otherwise keeps it until the node is resumed.
    pub(super) fn defer(&mut self, event: Event) -> Option<Event> {
        let queue = match &mut self.run_state {
            RunState::Running => return Some(event),
            RunState::Paused(queue) | RunState::Suspended(queue) => queue,
        };
        let is_full = queue.len() >= SOCKET_DATAGRAMS;
        if !(is_full && matches!(event, Event::Datagram { .. })) {
            queue.push_back(event);
        }
        None
    }
}
