//! The protocol without I/O: inputs and time go in, outputs come out.
//!
//! An [`Engine`] is one node. It reads no clock, opens no socket and draws random numbers only from its own seeded
//! generator, so the same inputs always give the same outputs. Call a method, then take all outputs with
//! [`Engine::poll_output`].
//!
//! The engine consists of four parts. Each owns its data, and the compiler keeps all other files from changing it:
//!
//! | part | decides |
//! |---|---|
//! | `tables` | which record is kept, what readers see of it, and when it expires |
//! | `broadcast` | which record is sent next, and to which peers |
//! | `cluster` | which nodes are up, and which are attached to which network |
//! | `sessions` | when two nodes compare their state, and what they exchange |
//!
//! No part calls the engine or changes another part. For each call, the engine lends a part the shared state (`Io`).
//! The engine then passes the `Event`s that the part has emitted to the other parts. The engine itself only routes:
//! this file routes inputs and events, and `apply.rs` routes records. Three features involve all parts: `confirm.rs`
//! removes tombstones that all nodes hold, `consent.rs` asks all nodes about a new entry, and `copies.rs` recruits nodes.
//! `founding.rs`, `resume.rs` and `stop.rs` have the beginning and the end of a run. The parts build on `io`
//! (inputs and outputs), `clocks`, `write_clock`, `deadlines`, `lag`, `retention`, and `membership`, the adapter around the failure
//! detector.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::config::{CheckedConfig, Rule};
use crate::id::{LamportTime, NetworkId, NodeId, NodeName, Stamp};
use crate::identity::NodeKey;

mod after_disk;
mod apply;
mod attach;
mod broadcast;
mod clocks;
mod cluster;
mod confirm;
mod consent;
mod context;
mod copies;
mod deadlines;
mod founding;
mod io;
mod lag;
mod membership;
mod messages;
mod requests;
mod resume;
mod retention;
mod sessions;
#[cfg(feature = "simulation")]
mod simulation;
mod status;
mod stop;
mod tables;
mod write_clock;

#[cfg(feature = "node")]
pub(crate) use cluster::MemberSummary;
pub use cluster::roster::Roster;
pub use cluster::{Barred, HostProbe, MemberState, MemberStatus, NetworkError, RemovalError};
pub use consent::{Answers, ConsentError, ConsentRule, Proposal};
pub use copies::Copies;
pub use founding::NotReady;
pub(crate) use io::OWN_ADDRESS;
pub use io::{
    Audience, Difference, Input, InspectToken, Inspected, JoinProgress, JoinToken, LostEntry,
    Output, Persistent, Question, Removal, RequestToken, StreamId, TableChange, Timer,
};
pub use membership::Member;
#[cfg(feature = "simulation")]
pub use membership::forged_packet;
pub use requests::SeenError;
pub use status::NetworkStats;
#[cfg(feature = "node")]
pub(crate) use tables::table::copies as copy_records;
pub use tables::table::{
    Bookmark, KeyRange, Lifespan, Lookup, Owner, RecordRef, Table, TableStats,
};
pub use tables::{
    Accepted, MergedStats, MergedTable, NetworkTables, RecordName, Store, Tenure, Unsaved, Usage,
    Write, WriteAction, WriteError,
};

#[cfg(feature = "node")]
pub(crate) use crate::record::key_position;
pub use crate::record::{
    AttachmentRecord, Body, Digest, NodeRecord, StateHash, TableRecord, WriteKind, short_hash,
    value_hash,
};
pub use crate::wire::Decision;

use after_disk::AfterDisk;
use broadcast::{Broadcast, Remaining};
use clocks::{Clocks, WallClock};
use cluster::ClusterState;
use cluster::roster::Scope;
use confirm::Confirmations;
use context::{ClusterRecord, Event, Io};
use copies::Recruiting;
use founding::Search;
use io::TimerKind;
use requests::Requests;
use retention::Retention;
use sessions::{Sessions, View};
use tables::Tables;
use write_clock::{Moment, WriteClock};

/// Identity of a node at its start.
#[derive(Clone, Debug)]
pub struct Identity {
    /// Its name.
    pub name: NodeName,
    /// Its key.
    pub key: NodeKey,
    /// The address at which other nodes reach it.
    pub advertise: SocketAddr,
    /// Wall-clock time at the start, since the Unix epoch.
    pub unix: Duration,
    /// State of the last run with this key. If the key is new, it is `None` or has the epoch 0.
    pub last_run: Option<Persistent>,
}

/// One node of the protocol.
///
/// Its methods are of three kinds. [`Engine::handle`] takes inputs of the driver. Commands such as [`Engine::perform`],
/// [`Engine::join`] and [`Engine::join_network`] come from callers. All others read. After an input or a command take all
/// outputs with [`Engine::poll_output`].
#[derive(Debug)]
pub struct Engine {
    io: Io,
    retention: Retention,
    tables: Tables,
    broadcast: Broadcast,
    cluster: ClusterState,
    sessions: Sessions,
    confirmations: Confirmations,
    requests: Requests,
    after_disk: AfterDisk,
    recruiting: Recruiting,
    search: Search,
    /// True if the ordinary owned entries of this node end with its run.
    is_program: bool,
    /// True once the node hands its records over.
    is_stopping: bool,
    /// The earliest time of the writes of this run.
    first_write: Option<LamportTime>,
    /// The time since the start, at the last input or command.
    running: Duration,
}

impl Engine {
    /// Creates a node that knows no other node.
    #[must_use]
    pub fn new(config: CheckedConfig, identity: &Identity, seed: u64, now: Instant) -> Self {
        let last = identity.last_run.clone().unwrap_or_default();
        let network = last.network_time_ceiling;
        let table = last.table_time_ceiling;
        let mut clocks = Clocks::starting_at(network, table, identity.unix);
        clocks.is_capped = config.is_enabled(Rule::ClockCap);
        clocks.has_floor = config.is_enabled(Rule::ClockFloor);
        clocks.writes = WriteClock::new(last.write_time, identity.unix);
        let wall_clock = WallClock::new(identity.unix, now);
        let rng = StdRng::seed_from_u64(seed);
        let me = identity.key.id(identity.name.clone());
        let mut io = Io::new(me, (clocks, wall_clock), rng, &config);
        let retention = Retention::new(config.clone(), now);
        let has_disk = config.storage.has_disk();
        let mut engine = Self {
            search: Search::default(),
            is_program: config.is_program,
            is_stopping: false,
            first_write: None,
            running: Duration::ZERO,
            cluster: ClusterState::new(config.clone(), retention.clone(), identity, now, &mut io),
            tables: Tables::new(config.clone(), retention.clone()),
            broadcast: Broadcast::new(config.clone()),
            sessions: Sessions::new(config.clone()),
            confirmations: Confirmations::new(config.clone()),
            requests: Requests::new(config),
            after_disk: AfterDisk::default(),
            recruiting: Recruiting::default(),
            retention,
            io,
        };
        for (network, stamp) in &last.attachments {
            // If the stored join time is above the cap of the clock, take a new join time, because no other node would
            // accept the stored one.
            let stamp = match engine.io.clocks.network.witness(stamp.0) {
                Ok(()) => *stamp,
                Err(_) => Stamp(engine.io.clocks.network.tick()),
            };
            engine.tables.open(network);
            if has_disk && !last.incomplete.contains(network) {
                engine.tables.set_complete(network);
            }
            engine.sessions.open_network(network, true);
            let cluster = &mut engine.cluster;
            let io = &mut engine.io;
            cluster.write_attachment(network, stamp, false, now, io);
            engine.route_events(now);
        }
        engine.cluster.remember(last.members, &mut engine.io);
        engine.sessions.schedule_digest_round(&mut engine.io);
        engine.schedule_expiry();
        engine.cluster.schedule_heartbeat(now, &mut engine.io);
        engine.finish(now);
        engine
    }

    /// Handles one input.
    pub fn handle(&mut self, input: Input, now: Instant) {
        self.note_input(now);
        // Refresh the clocks' upper limit on every input. A timer fires every few seconds, so the limit stays current.
        self.io.clocks.set_cap(self.io.wall_clock.unix(now));
        self.io.clocks.advance(self.retention.millis(now));
        match input {
            Input::Datagram { .. } if self.cluster.has_left() => {}
            Input::StreamAccepted { stream, .. } if self.cluster.has_left() => {
                self.io.push(Output::CloseStream { stream });
            }
            Input::Datagram { from, payload } => self.receive_datagram(from, payload, now),
            Input::Timer(timer) => self.timer_fired(timer, now),
            Input::StreamAccepted { stream, peer } => {
                self.sessions.accept(stream, peer, now, &mut self.io);
            }
            Input::StreamFrame { stream, payload } => self.receive_frame(stream, payload, now),
            Input::FrameSent { stream } => {
                let (sessions, view, io) = self.sessions(now);
                sessions.frame_sent(stream, view, io);
            }
            Input::StreamClosed { stream, error } => {
                self.sessions
                    .closed(stream, error.as_deref(), now, &mut self.io);
            }
        }
        self.finish(now);
    }

    /// Records an input. If this node was paused before it, starts to search for the other nodes again.
    fn note_input(&mut self, now: Instant) {
        if self.cluster.note_input(now) {
            self.cluster.search_again(now, &mut self.io);
            self.sessions.reset_ready();
        }
    }

    /// Corrects the wall clock. The driver reads it whenever timers fire, because it can be set while the node runs.
    pub(crate) fn set_wall_clock(&mut self, unix: Duration, now: Instant) {
        self.io.wall_clock = WallClock::new(unix, now);
    }

    fn timer_fired(&mut self, timer: Timer, now: Instant) {
        let cluster = &mut self.cluster;
        let io = &mut self.io;
        match timer.0 {
            TimerKind::Alarm(alarm) => self.alarm_fired(alarm, now),
            TimerKind::Swim(timer, due) => cluster.handle_timer(timer, due, now, io),
            TimerKind::ProbeSuspect(timer) => cluster.probe_suspect(timer, now, io),
            TimerKind::Rejoin => cluster.rejoin(io),
            TimerKind::Reconnect => cluster.reconnect(now, io),
            TimerKind::ClusterDigest => cluster.compare(io),
            TimerKind::Flush => self.broadcast.timer_fired(),
            TimerKind::DigestRound => {
                let (sessions, view, io) = self.sessions(now);
                sessions.digest_round(view, io);
                sessions.retry_stuck(view, io);
                sessions.fetch_missing_tables(view, io);
                io.clocks.writes.sort();
                self.confirm_tombstones(now);
                self.recruit_all(now);
            }
            TimerKind::Expire => {
                io.stats.reaped += self.tables.expire(now);
                cluster.expire(now, io);
                let (clock, moment) = (&self.io.clocks.writes, self.moment(now));
                let reached_by = |writer| clock.reached_by(writer, moment);
                let forgotten = self.tables.take_forgotten(reached_by);
                self.keep_locally(&forgotten, now);
                self.schedule_expiry();
            }
        }
    }

    fn schedule_expiry(&mut self) {
        let after = self.retention.check_interval();
        self.io.set_timer(after, TimerKind::Expire);
    }

    fn moment(&self, now: Instant) -> Moment {
        self.io.moment(self.retention.millis(now), now)
    }

    /// Lends the sessions what they need for one call.
    fn sessions(&mut self, now: Instant) -> (&mut Sessions, View<'_>, &mut Io) {
        let view = View {
            tables: &self.tables,
            cluster: &self.cluster,
            broadcast: &self.broadcast,
            now,
        };
        (&mut self.sessions, view, &mut self.io)
    }

    /// Ends an input or a command: routes the pending events of the parts, and sends queued records.
    fn finish(&mut self, now: Instant) {
        self.running = self.retention.elapsed(now);
        self.route_events(now);
        self.drain_detector(now);
        if self.broadcast.is_due() {
            self.flush_broadcast(now);
        }
        if self.io.clocks.network.ceiling_to_store().is_some() {
            self.io.push(Output::Persist);
        }
    }

    /// Handles all outputs of the failure detector.
    fn drain_detector(&mut self, now: Instant) {
        while self.cluster.handle_next_output(now, &mut self.io) {
            self.route_events(now);
        }
    }

    /// Routes the parts' events in order. Events caused by one event are routed before the next event.
    fn route_events(&mut self, now: Instant) {
        for event in self.io.take_events() {
            self.route_event(event, now);
            self.route_events(now);
        }
    }

    fn route_event(&mut self, event: Event, now: Instant) {
        match event {
            Event::Output(output) => self.io.push(output),
            Event::Broadcast(record, class) => {
                self.broadcast.push(record, class, now, &mut self.io);
            }
            Event::Relay(_) if self.broadcast.is_within_reach(&self.io) => {}
            Event::Relay(record) => {
                let record = ClusterRecord::Node(record);
                self.broadcast.relay(record, now, &mut self.io);
            }
            Event::OwnerChanged { network, node } => self.update_owner(&network, &node, now),
            Event::StampRenewed {
                network,
                old,
                new,
                why,
            } => self.rewrite_entries(&network, (old, new), why, now),
            Event::Attached { network } => {
                self.sessions.peer_attached(&network, now, &mut self.io);
            }
            Event::Unreachable { addr } => self.sessions.close_to(addr, now, &mut self.io),
            Event::Exchange { addr, join } => {
                let (sessions, view, io) = self.sessions(now);
                sessions.open_exchange(addr, join, view, io);
            }
            Event::ExchangeEnded(end) => {
                self.note_tried(end.peer, now);
                self.cluster.exchange_ended(end, now, &mut self.io);
            }
            Event::WritesFed { network, position } => {
                self.broadcast.remove_sent(&network, position);
            }
        }
    }

    /// Sends queued records.
    fn flush_broadcast(&mut self, now: Instant) {
        let (mut remaining, networks) = self.broadcast.begin_flush(now, &mut self.io);
        for network in networks {
            let scope = Scope::Network(network.clone());
            let mut receivers = self.broadcast.receivers(&scope, &mut self.io);
            let (sessions, view, io) = self.sessions(now);
            if sessions.feed(&network, &receivers, view, io) {
                remaining = remaining.max(Remaining::Rounds);
            }
            self.route_events(now);
            receivers.is_fed = self.sessions.has_feeds(&network);
            let tables = &self.tables;
            let io = &mut self.io;
            let flushed = self
                .broadcast
                .flush_network(&network, &receivers, tables, now, io);
            remaining = remaining.max(flushed);
            if self.broadcast.log(&network).is_none() {
                self.sessions.forget_feeds(&network);
            }
        }
        self.broadcast.end_flush(remaining, &mut self.io);
    }

    /// Joins the cluster of the node at an address. One [`Output::Joined`] with the token follows.
    pub fn join(&mut self, addr: SocketAddr, token: JoinToken, now: Instant) {
        self.cluster.join(addr, token, &mut self.io);
        self.finish(now);
    }

    /// Sets the addresses that are tried again and again while they are not live members.
    pub fn set_bootstrap(&mut self, addrs: Vec<SocketAddr>, now: Instant) {
        self.cluster.set_bootstrap(addrs, &mut self.io);
        self.finish(now);
    }

    /// Leaves the cluster and all networks: notifies every member, and begins a new run that may join again.
    pub fn leave(&mut self, now: Instant) {
        self.cluster.announce_leave(now, &mut self.io);
        self.route_events(now);
        self.broadcast.flush_to_all_members(&mut self.io);
        self.cluster.leave(&mut self.io);
        self.drain_detector(now);
        self.sessions.clear(now, &mut self.io);
        self.route_events(now);
        let networks: Vec<NetworkId> = self.tables.networks().cloned().collect();
        for network in networks {
            self.tables.close(&network, &mut self.io);
        }
        self.cluster.start_over(now, &mut self.io);
        self.broadcast.clear();
        self.finish(now);
    }

    /// Removes the failed nodes with a name, which will not return. Returns their number. With `is_forced` it also removes
    /// nodes whose hosts answer probes.
    pub(crate) fn remove_failed(
        &mut self,
        name: &NodeName,
        is_forced: bool,
        now: Instant,
    ) -> Result<usize, RemovalError> {
        let removed = self
            .cluster
            .remove_failed(name, is_forced, now, &mut self.io);
        self.finish(now);
        removed
    }

    /// Replaces the nodes that cannot become members.
    pub(crate) fn set_barred(&mut self, barred: Barred, now: Instant) {
        self.cluster.set_barred(barred, &mut self.io);
        self.finish(now);
    }

    /// Compares a network with the state of a peer. One [`Output::Inspected`] with the token follows, at once if the peer
    /// is not known or this node is not attached.
    pub fn inspect(
        &mut self,
        question: Question,
        peer: &NodeId,
        token: InspectToken,
        now: Instant,
    ) {
        let (sessions, view, io) = self.sessions(now);
        sessions.inspect(question, peer, token, view, io);
    }

    /// Returns the hosts that the data path has to probe now, each as a network and the host's node. The data path
    /// calls this several times a second. Without these calls, the entries of a failed node are hidden even if its host
    /// still forwards packets.
    pub fn hosts_to_probe(&mut self, now: Instant) -> Vec<(NetworkId, NodeId)> {
        let hidden = self.tables.hidden_owners();
        let due = self.cluster.hosts_to_probe(&hidden, now, &mut self.io);
        self.finish(now);
        due
    }

    /// Handles the answer of a node's host to a probe in a network.
    pub fn host_answered(&mut self, network: &NetworkId, node: &NodeId, now: Instant) {
        self.cluster.host_answered(network, node, now, &mut self.io);
        self.finish(now);
    }

    /// Returns the oldest output that was not taken yet.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.io.next_output()
    }

    /// Returns the number of outputs that were not taken yet.
    #[must_use]
    pub(crate) fn outputs_waiting(&self) -> usize {
        self.io.outputs_waiting()
    }
}

#[cfg(test)]
mod tests;
