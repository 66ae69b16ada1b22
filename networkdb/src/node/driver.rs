//! Task that drives the engine: feeds it commands, datagrams, frames and timers, and carries out its outputs.
//!
//! The driver contains no protocol logic. It reads the clock in one place, [`now`]. All channels are bounded. When a
//! channel is full, callers of commands wait, connections stop reading frames, and datagrams are dropped and counted.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot, watch};
use tokio::task::JoinSet;

use super::callers::Callers;
use super::disk::Disk;
use super::history::{History, Position};
use super::member_signal::MemberSignal;
use super::report::{Report, log_progress};
use super::shared::SharedEngine;
use super::stop::{Stop, Stopping};
use super::table_limits::TableLimits;
use super::udp::SealedSocket;
use super::watch::{Shared, WatchEvent, Watcher, Watchers};
use super::{NodeStatus, Refusals, StopReason, Timings, tcp};
use crate::engine::{
    Accepted, Answers, ConsentError, ConsentRule, Engine, Input, Inspected, JoinProgress,
    MemberStatus, NetworkError, NetworkStats, Output, Question, RecordName, RemovalError,
    SeenError, StreamId, Timer, Write, WriteError,
};
use crate::histogram::Histogram;
use crate::id::{NetworkId, NodeId, NodeName, NodeTag, TableName};
use crate::keyring::Keyring;
use crate::stats::Stats;

/// Capacity of the queue for datagrams and frames. When it is full, datagrams are dropped and connections stop reading.
pub(crate) const EVENT_CAPACITY: usize = 4_096;
/// Capacity of the command queue. When it is full, callers wait.
pub(crate) const COMMAND_CAPACITY: usize = 1_024;
/// Number of queued inputs handled before timers and the other queue get a turn.
const INPUTS_PER_TURN: usize = 64;

/// Event from a socket task.
#[derive(Debug)]
pub(crate) enum Event {
    /// Payload of a datagram with a valid seal.
    Datagram {
        from: SocketAddr,
        payload: Bytes,
        /// Time of arrival.
        at: Instant,
    },
    StreamAccepted {
        stream: StreamId,
        peer: SocketAddr,
        handle: tcp::StreamHandle,
    },
    StreamFrame {
        stream: StreamId,
        payload: Bytes,
        /// Time of arrival.
        at: Instant,
        /// The frame's share of the memory budget for received frames, held until the engine has handled the frame.
        permit: OwnedSemaphorePermit,
    },
    FrameSent {
        stream: StreamId,
    },
    StreamClosed {
        stream: StreamId,
        error: Option<String>,
    },
}

/// Request from a handle. The reply is dropped if the caller no longer waits.
#[derive(Debug)]
pub(crate) enum Command {
    Write(Write, oneshot::Sender<Result<Accepted, WriteError>>),
    WriteMany(
        Vec<Write>,
        oneshot::Sender<Vec<Result<Accepted, WriteError>>>,
    ),
    JoinNetwork(NetworkId, oneshot::Sender<Result<(), NetworkError>>),
    /// Waits until this node has its peers' entries of a network that it is attached to.
    AwaitNetwork(NetworkId, oneshot::Sender<Result<(), NetworkError>>),
    LeaveNetwork(NetworkId, oneshot::Sender<Result<(), NetworkError>>),
    Join(SocketAddr, oneshot::Sender<Result<(), String>>),
    SetBootstrap(Vec<SocketAddr>),
    /// Says whether each name of a seed has an address.
    SetSeedsResolved(bool),
    Leave(oneshot::Sender<()>),
    /// Removes failed nodes, also those whose hosts answer probes if the flag is set.
    RemoveFailed(NodeName, bool, oneshot::Sender<Result<usize, RemovalError>>),
    /// Starts a watch, optionally from the position of an earlier one.
    Watch(Watcher, Option<Position>, oneshot::Sender<()>),
    /// Queues the next chunk of the snapshot of a watch.
    QueueSnapshot(Arc<Shared>),
    SetKeyring(Keyring, oneshot::Sender<()>),
    Mute,
    NetworkStats(NetworkId, oneshot::Sender<Option<NetworkStats>>),
    JoinProgress(NetworkId, oneshot::Sender<Option<JoinProgress>>),
    Inspect(Question, NodeId, oneshot::Sender<Result<Inspected, String>>),
    /// Waits until some or all other nodes hold a record.
    AwaitSeen(
        RecordName,
        Option<usize>,
        Duration,
        oneshot::Sender<Result<usize, SeenError>>,
    ),
    SetConsentRule(NetworkId, TableName, ConsentRule),
    CreateWithConsent(
        RecordName,
        Bytes,
        oneshot::Sender<Result<Answers, ConsentError>>,
    ),
    Stats(oneshot::Sender<Stats>),
    Timings(oneshot::Sender<Timings>),
    Status(oneshot::Sender<NodeStatus>),
    Members(oneshot::Sender<Vec<MemberStatus>>),
    MemberChanges(oneshot::Sender<watch::Receiver<bool>>),
    /// Lists the nodes attached to a network, failed ones included.
    AttachedNodes(NetworkId, oneshot::Sender<Vec<NodeId>>),
    HostsToProbe(oneshot::Sender<Vec<(NetworkId, NodeId)>>),
    HostAnswered(NetworkId, NodeId, oneshot::Sender<()>),
    Context(oneshot::Sender<Arc<tcp::Context>>),
    Stop(Stop),
}

/// State of the driver task.
pub(crate) struct Driver {
    pub engine: Arc<SharedEngine>,
    pub socket: Arc<SealedSocket>,
    pub context: Arc<tcp::Context>,
    pub commands: mpsc::Receiver<Command>,
    pub events: mpsc::Receiver<Event>,
    pub refusals: Arc<Refusals>,
    /// Tasks of the UDP receiver and the TCP listener. They hold the sockets, and end with the driver.
    pub socket_tasks: JoinSet<()>,
    pub disk: Disk,
    /// True if the node resumes at its next start.
    pub keeps_state: bool,
    /// Periodic log lines.
    pub report: Report,
    pub table_limits: TableLimits,
    /// Address of another process that has the same node id or key and takes precedence. If set, this node stops.
    pub duplicate: Option<SocketAddr>,
    /// Publishes the reason when the node stops on its own.
    pub stopped: watch::Sender<Option<StopReason>>,
    /// Recent events, for watches that resume.
    pub history: History,
    pub state: State,
}

/// Pending timers, streams and requests of the driver.
#[derive(Default)]
pub(crate) struct State {
    timers: BTreeMap<(Instant, u64), Timer>,
    next_timer: u64,
    streams: BTreeMap<StreamId, tcp::StreamHandle>,
    joins: Callers<Result<(), String>>,
    inspections: Callers<Result<Inspected, String>>,
    seen: Callers<Result<usize, SeenError>>,
    consents: Callers<Result<Answers, ConsentError>>,
    pub(super) networks: BTreeMap<NetworkId, Vec<oneshot::Sender<Result<(), NetworkError>>>>,
    pub(super) watchers: Watchers,
    members: MemberSignal,
    /// Counters of stream frames. All other counters in this `Stats` stay 0.
    frames: Stats,
    applying: Histogram,
    pub(super) is_muted: bool,
    pub(super) stopping: Option<Stopping>,
}

/// Reads the monotonic clock, which tests can pause.
pub(crate) fn now() -> Instant {
    base::tasks::now().into_std()
}

/// Waits until a deadline, or forever.
pub(crate) async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}

/// Answers a command. Does nothing if the caller no longer waits.
fn reply<T>(to: oneshot::Sender<T>, answer: T) {
    drop(to.send(answer));
}

impl Driver {
    /// Runs until the node is closed or the last handle is dropped.
    pub(crate) async fn run(mut self) {
        self.drain().await;
        let mut has_handles = true;
        while !self.may_stop() {
            let next_timer = self.state.timers.first_key_value().map(|((at, _), _)| *at);
            let end = self.state.stopping.as_ref().map(|it| it.until);
            let deadline = next_timer
                .into_iter()
                .chain(self.report.due)
                .chain(end)
                .min();
            // Back-pressure: accept no commands while many writes wait to be streamed to peers that are still reading.
            let is_open = has_handles && !self.engine.lock().is_congested(now());
            // The fixed order makes runs of a test cluster repeatable.
            tokio::select! {
                biased;
                command = self.commands.recv(), if is_open => match command {
                    Some(command) => self.handle_command(command).await,
                    None => {
                        has_handles = false;
                        self.state.begin_stop(Stop::DROPPED, &mut self.engine.lock());
                    }
                },
                Some(event) = self.events.recv() => self.handle_event(event),
                // A direct write left outputs; `drain` below handles them.
                () = self.engine.outputs_ready() => {}
                () = sleep_until(deadline) => {}
            }
            // Serve every kind of input in each turn, so that no kind can starve the others.
            if is_open {
                self.handle_pending_commands().await;
            }
            self.handle_pending_events();
            if deadline.is_some_and(|deadline| deadline <= now()) {
                self.fire_timers();
                let engine = self.engine.lock();
                self.engine
                    .set_health(engine.slowdown(), engine.awaits_link(now()));
                self.report.log_if_due(&engine, now());
                self.table_limits.log(&engine, now());
            }
            self.skip_obsolete_timer();
            self.drain().await;
            self.state.members.send_if_changed(&self.engine);
            if let Some(addr) = self.duplicate {
                let reason = StopReason::DuplicateNodeId { addr };
                self.stopped.send_replace(Some(reason));
                break;
            }
        }
        self.stop().await;
    }

    /// Handles queued commands together, so that their events share packets.
    async fn handle_pending_commands(&mut self) {
        for _ in 0..INPUTS_PER_TURN {
            let Ok(command) = self.commands.try_recv() else {
                return;
            };
            self.handle_command(command).await;
        }
    }

    fn handle_pending_events(&mut self) {
        for _ in 0..INPUTS_PER_TURN {
            let Ok(event) = self.events.try_recv() else {
                return;
            };
            self.handle_event(event);
        }
    }

    /// Delivers the next timer at once if the engine no longer needs it, which saves a wake-up.
    fn skip_obsolete_timer(&mut self) {
        let mut engine = self.engine.lock();
        if let Some(next) = self
            .state
            .timers
            .first_entry()
            .filter(|it| engine.is_obsolete(it.get()))
        {
            engine.handle(Input::Timer(next.remove()), now());
        }
    }

    fn fire_timers(&mut self) {
        let now = now();
        let unix = self.context.host.unix_time();
        self.engine.lock().set_wall_clock(unix, now);
        while let Some(entry) = self.state.timers.first_entry() {
            if entry.key().0 > now {
                return;
            }
            let timer = entry.remove();
            self.engine.lock().handle(Input::Timer(timer), now);
        }
    }

    async fn handle_command(&mut self, command: Command) {
        let is_snapshot = matches!(command, Command::Watch(..) | Command::QueueSnapshot(_));
        if is_snapshot {
            // Deliver pending changes first. The snapshot includes them, so a new watcher would get them twice.
            self.engine.set_direct_writes(false);
            self.drain().await;
        }
        self.execute(command);
        if is_snapshot {
            self.engine.set_direct_writes(true);
        }
    }

    fn execute(&mut self, command: Command) {
        let mut engine = self.engine.lock();
        let now = now();
        match command {
            Command::Write(write, to) => reply(to, engine.perform(write, now)),
            Command::WriteMany(writes, to) => {
                let writes = writes.into_iter();
                let results = writes.map(|write| engine.perform(write, now));
                reply(to, results.collect());
            }
            Command::JoinNetwork(network, to) => match engine.join_network(&network, now) {
                Ok(()) => self.state.networks.entry(network).or_default().push(to),
                Err(error) => reply(to, Err(error)),
            },
            Command::AwaitNetwork(network, to) => match engine.await_network(&network, now) {
                Ok(()) => self.state.networks.entry(network).or_default().push(to),
                Err(error) => reply(to, Err(error)),
            },
            Command::LeaveNetwork(network, to) => reply(to, engine.leave_network(&network, now)),
            Command::Join(addr, to) => engine.join(addr, self.state.joins.add(to), now),
            Command::SetBootstrap(addrs) => engine.set_bootstrap(addrs, now),
            Command::SetSeedsResolved(are_resolved) => engine.set_seeds_resolved(are_resolved, now),
            Command::Leave(to) => {
                engine.leave(now);
                reply(to, ());
            }
            Command::RemoveFailed(name, is_forced, to) => {
                reply(to, engine.remove_failed(&name, is_forced, now));
            }
            Command::Watch(watcher, from, to) => {
                engine.set_watching(true);
                watcher.subscribe(from, &mut self.history);
                self.queue_snapshot(watcher.shared(), &engine);
                self.state.watchers.add(watcher);
                reply(to, ());
            }
            Command::QueueSnapshot(watch) => self.queue_snapshot(&watch, &engine),
            Command::SetKeyring(keyring, to) => self.set_keyring(keyring, to),
            Command::Mute => self.state.is_muted = true,
            Command::NetworkStats(network, to) => reply(to, engine.network_stats(&network)),
            Command::JoinProgress(network, to) => reply(to, engine.join_progress(&network, now)),
            Command::Inspect(question, peer, to) => {
                engine.inspect(question, &peer, self.state.inspections.add(to), now);
            }
            Command::AwaitSeen(name, nodes, timeout, to) => {
                engine.await_seen(name, nodes, timeout, self.state.seen.add(to), now);
            }
            Command::SetConsentRule(network, table, rule) => {
                engine.set_consent_rule(&network, &table, rule);
            }
            Command::CreateWithConsent(name, value, to) => {
                engine.create_with_consent(name, value, self.state.consents.add(to), now);
            }
            Command::Stats(to) => reply(to, self.stats(&engine)),
            Command::Timings(to) => reply(to, self.timings(&engine, now)),
            Command::Status(to) => reply(to, self.status(&engine, now)),
            Command::Members(to) => reply(to, engine.members()),
            Command::MemberChanges(to) => reply(to, self.state.members.subscribe()),
            Command::AttachedNodes(network, to) => reply(to, engine.attached_nodes(&network)),
            Command::HostsToProbe(to) => reply(to, engine.hosts_to_probe(now)),
            Command::HostAnswered(network, node, to) => {
                engine.host_answered(&network, &node, now);
                reply(to, ());
            }
            Command::Context(to) => reply(to, Arc::clone(&self.context)),
            Command::Stop(stop) => self.state.begin_stop(stop, &mut engine),
        }
    }

    fn set_keyring(&self, keyring: Keyring, to: oneshot::Sender<()>) {
        self.socket.seal().set_keyring(keyring.clone());
        self.context.keyring.send_replace(Some(keyring));
        reply(to, ());
    }

    fn queue_snapshot(&self, watch: &Shared, engine: &Engine) {
        let tables = (&**engine.store(), &**engine.roster());
        let room = self.state.watchers.chunk_bytes();
        watch.queue_snapshot(tables, self.history.position(), room);
    }

    fn status(&self, engine: &Engine, now: Instant) -> NodeStatus {
        NodeStatus {
            hostname: self.report.hostname().to_owned(),
            cluster: self.context.cluster.clone(),
            epoch: engine.epoch(),
            has_left: engine.has_left(),
            is_sealed: self.context.keyring.borrow().is_some(),
            health_score: engine.health_score(),
            memory: engine.memory().0,
            memory_max: engine.memory().1,
            uptime: engine.uptime(now),
            refused: self.refusals.nodes(now),
            silent: engine.silent_nodes(now),
            unready: engine.unready_networks(),
            store_error: self.disk.error(),
            refusal: engine.refusal(),
        }
    }

    fn timings(&self, engine: &Engine, now: Instant) -> Timings {
        let differing = engine.differing(now);
        Timings {
            applying: self.state.applying,
            convergence: *engine.convergence(),
            differing: differing.map(|(id, since)| (id.clone(), since)).collect(),
        }
    }

    /// Returns the counters of the engine and the sockets.
    fn stats(&self, engine: &Engine) -> Stats {
        let frames = &self.state.frames;
        let mut stats = Stats {
            frames_sent: frames.frames_sent,
            frame_bytes_sent: frames.frame_bytes_sent,
            frames_received: frames.frames_received,
            frame_bytes_received: frames.frame_bytes_received,
            ..*engine.stats()
        };
        self.socket.add_to(&mut stats);
        self.refusals.add_to(&mut stats);
        stats
    }

    fn handle_event(&mut self, event: Event) {
        let input = match event {
            Event::Datagram { from, payload, at } => {
                self.handle_received(Input::Datagram { from, payload }, at);
                return;
            }
            Event::StreamAccepted {
                stream,
                peer,
                handle,
            } => {
                self.state.streams.insert(stream, handle);
                Input::StreamAccepted { stream, peer }
            }
            Event::StreamFrame {
                stream,
                payload,
                at,
                permit,
            } => {
                self.state.frames.frames_received += 1;
                self.state.frames.frame_bytes_received += payload.len() as u64;
                self.handle_received(Input::StreamFrame { stream, payload }, at);
                drop(permit);
                return;
            }
            Event::FrameSent { stream } => Input::FrameSent { stream },
            Event::StreamClosed { stream, error } => {
                self.state.streams.remove(&stream);
                Input::StreamClosed { stream, error }
            }
        };
        self.engine.lock().handle(input, now());
    }

    /// Passes data from a peer to the engine, and measures the time from arrival until its records are readable.
    fn handle_received(&mut self, input: Input, received: Instant) {
        let records = |stats: &Stats| stats.events_received + stats.sync_records_received;
        let mut engine = self.engine.lock();
        let before = records(engine.stats());
        engine.handle(input, now());
        if records(engine.stats()) > before {
            let took = now().saturating_duration_since(received);
            self.state.applying.observe(took);
        }
    }

    pub(super) async fn drain(&mut self) {
        loop {
            // Release the lock before handling the output.
            let output = self.engine.lock().poll_output();
            let Some(output) = output else { return };
            match output {
                Output::SendDatagram { .. } if self.state.is_muted => {}
                Output::OpenStream { stream, .. } if self.state.is_muted => {
                    let error = Some("this node is muted".to_owned());
                    self.handle_event(Event::StreamClosed { stream, error });
                }
                Output::SendDatagram { to, node, payload } => {
                    self.socket.send(to, node, &payload).await;
                }
                Output::SetTimer { after, timer } => self.set_timer(after, timer),
                Output::OpenStream { stream, to, node } => self.open_stream(stream, to, node),
                Output::SendFrame { stream, payload } => self.send_frame(stream, payload),
                Output::CloseStream { stream } => {
                    self.state.streams.remove(&stream);
                }
                Output::Notify(change) => self.notify_watchers(&WatchEvent::Change(change)),
                Output::Lost(entry) => self.notify_watchers(&WatchEvent::Lost(entry)),
                Output::DuplicateId { addr } => {
                    tracing::error!(%addr, "duplicate node id: another process uses the id or the key of this node, stopping");
                    self.duplicate = Some(addr);
                }
                Output::Joined { join, result } => self.state.joins.reply(join, result),
                Output::Inspected { token, result } => self.state.inspections.reply(token, result),
                Output::Seen { token, result } => self.state.seen.reply(token, result),
                Output::Consent { token, result } => self.state.consents.reply(token, result),
                Output::NetworkReady { network, is_synced } => {
                    if !is_synced && !self.engine.lock().unready_networks().contains(&network) {
                        tracing::warn!(%network, "some peers have not answered in time, entries may be missing until they do");
                    }
                    let incomplete = || NetworkError::Incomplete {
                        network: network.clone(),
                    };
                    for to in self.state.networks.remove(&network).unwrap_or_default() {
                        reply(to, is_synced.then_some(()).ok_or_else(incomplete));
                    }
                }
                Output::JoinProgress { network, progress } => log_progress(&network, &progress),
                Output::MemberUp { node, addr } => {
                    tracing::info!(%node, %addr, "member up");
                    self.notify_watchers(&WatchEvent::MemberUp { node, addr });
                }
                Output::MemberDown { node, left } => self.report_down(node, left),
                Output::RenewBootId => {
                    let boot = self.context.host.random_bytes();
                    self.socket.seal().renew(boot);
                }
                Output::CopyRequested => self.engine.copy_requested.notify_one(),
                Output::Persist => self.disk.store_state(),
                Output::SaveRecords => self.disk.save_records(self.engine.lock().has_own_unsaved()),
            }
        }
    }

    fn report_down(&mut self, node: NodeId, left: bool) {
        let members = self.engine.lock().roster().members();
        let is_replaced = members
            .iter()
            .any(|(it, _)| it.name() == node.name() && *it != node);
        match (is_replaced, left) {
            (true, _) => tracing::info!(%node, "member replaced"),
            (false, true) => tracing::info!(%node, "member left"),
            (false, false) => tracing::warn!(%node, "member failed"),
        }
        self.notify_watchers(&WatchEvent::MemberDown {
            node,
            left,
            is_replaced,
        });
    }

    fn notify_watchers(&mut self, event: &WatchEvent) {
        let number = self.history.record(event);
        self.state.watchers.push(event, number);
        if self.state.watchers.is_empty() && !self.history.record_unwatched() {
            self.engine.lock().set_watching(false);
        }
    }

    fn set_timer(&mut self, after: Duration, timer: Timer) {
        self.state.next_timer += 1;
        let at = now() + after;
        self.state.timers.insert((at, self.state.next_timer), timer);
    }

    fn open_stream(&mut self, stream: StreamId, to: SocketAddr, node: NodeTag) {
        let (handle, queue) = tcp::frame_queue();
        self.state.streams.insert(stream, handle);
        let context = Arc::clone(&self.context);
        tokio::spawn(tcp::connect(stream, (to, node), queue, context));
    }

    fn send_frame(&mut self, stream: StreamId, payload: Bytes) {
        let bytes = payload.len() as u64;
        let sent = self
            .state
            .streams
            .get(&stream)
            .is_some_and(|handle| handle.frames.try_send(payload).is_ok());
        if sent {
            self.state.frames.frames_sent += 1;
            self.state.frames.frame_bytes_sent += bytes;
        }
    }
}
