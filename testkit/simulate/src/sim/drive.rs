//! Drives the engines in virtual time, as the driver of a real node does: delivers inputs and executes outputs.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use networkdb::internal::NodeTag;
use networkdb::internal::engine::{Audience, Engine, Input, Output, StreamId, TableChange};
use networkdb::internal::wire::Message;
use networkdb::internal::wire::frame::FRAME_BYTES_MAX;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Sim;
use super::intercept::gossip_payload;
use super::net::{Recorded, Recorder, changed};
use super::node::{Node, RemoteEnd};
use super::queue::Event;

/// Size of a forged datagram of constant bytes.
const NOISE_BYTES: usize = 120;

/// Time for which a node collects changed records before it saves them.
const SAVE_DELAY: Duration = Duration::from_millis(100);

/// Frames that fit into the socket buffers of a connection. Later frames wait until the receiver has read some.
const SOCKET_FRAMES: usize = 4;
/// Length of the listener's backlog: connections in addition to those that the node may have open.
const BACKLOG: usize = 64;

impl Sim {
    pub(super) fn handle_event(&mut self, number: usize, event: Event) {
        let node = &mut self.nodes[number];
        if node.engine.is_none() {
            return;
        }
        let Some(event) = node.defer(event) else {
            return;
        };
        let local = node.clock.read(self.now);
        if let Event::Timer(_, due) = event
            && due > local
        {
            let at = node.clock.when(due, self.now);
            self.schedule(at, number, event);
            return;
        }
        if matches!(event, Event::Save) {
            self.save(number);
            return;
        }
        for input in self.inputs_of(number, event) {
            if let Some(engine) = &mut self.nodes[number].engine {
                engine.handle(input, local);
            }
        }
        self.drain(number);
    }

    fn inputs_of(&mut self, number: usize, event: Event) -> Vec<Input> {
        let node = &mut self.nodes[number];
        vec![match event {
            Event::Datagram {
                from,
                bytes,
                is_forged,
            } => {
                let payloads = self.open_datagram(number, from, &bytes, is_forged);
                let inputs = payloads.into_iter();
                return inputs
                    .map(|payload| Input::Datagram { from, payload })
                    .collect();
            }
            Event::Timer(timer, _) => {
                node.timers -= 1;
                Input::Timer(timer)
            }
            Event::Accepted(stream, peer) => Input::StreamAccepted { stream, peer },
            Event::Frame(stream, payload) => {
                self.read_frame(number, stream);
                Input::StreamFrame { stream, payload }
            }
            Event::Save => return Vec::new(),
            Event::FrameSent(stream) => Input::FrameSent { stream },
            Event::Closed(stream, error) => {
                node.streams.remove(&stream);
                Input::StreamClosed { stream, error }
            }
            Event::ProbeHosts => {
                self.probe_hosts(number);
                return Vec::new();
            }
            Event::HostAnswered(network, node) => {
                self.host_answered(number, &network, &node);
                return Vec::new();
            }
        }]
    }

    /// Decrypts a datagram and answers a challenge. Reports a violation if a forged or replayed datagram is accepted.
    fn open_datagram(
        &mut self,
        number: usize,
        from: SocketAddr,
        bytes: &Bytes,
        is_forged: bool,
    ) -> Vec<Bytes> {
        let (node, rng) = (&mut self.nodes[number], &mut self.rng);
        let local = node.clock.read(self.now);
        let Ok(opened) = node.seal.open(bytes, from, local, || rng.random()) else {
            return Vec::new();
        };
        if let (Some(received), Some(from)) = (&mut self.received, self.by_addr.get(&from)) {
            let payloads = opened.payloads.iter().cloned();
            received.extend(payloads.map(|payload| (*from, number, payload)));
        }
        if self.setup.keyring.is_some() {
            let now = self.now;
            let is_replayed = self.recorder.as_mut().is_some_and(|all| {
                let mut replayed = opened.payloads.iter().map(|p| all.opened(number, p, now));
                replayed.any(|is_replayed| is_replayed)
            });
            if is_forged || is_replayed {
                let how = if is_forged { "forged" } else { "replayed" };
                self.report_violation(format!("invariant 8: n{number} accepted a {how} datagram"));
            }
        }
        if let (Some(reply), Some(to)) = (opened.reply, self.by_addr.get(&from).copied()) {
            self.deliver_sealed(number, to, &reply);
        }
        opened.payloads
    }

    pub(super) fn perform(&mut self, number: usize, output: Output) {
        match output {
            Output::SendDatagram { to, node, payload } => self.send(number, (to, node), &payload),
            Output::SetTimer { after, timer } => {
                let node = &mut self.nodes[number];
                node.timers += 1;
                let due = node.clock.read(self.now) + after;
                let at = node.clock.when(due, self.now);
                self.schedule(at, number, Event::Timer(timer, due));
            }
            Output::OpenStream { stream, to, node } => self.open(number, stream, (to, node)),
            Output::SendFrame { stream, payload } => self.send_frame(number, stream, payload),
            Output::CloseStream { stream } => self.close(number, stream),
            Output::Notify(change) if change.audience == Audience::Merged => {}
            Output::Notify(change) => self.notify_watcher(number, change),
            Output::Persist => {
                let node = &mut self.nodes[number];
                if let Some(state) = node.engine.as_ref().map(Engine::persistent) {
                    node.store(state);
                }
            }
            Output::SaveRecords => self.schedule(self.now + SAVE_DELAY, number, Event::Save),
            // No simulated node offers a copy.
            Output::CopyRequested => {}
            Output::RenewBootId => {
                let random = self.rng.random();
                self.nodes[number].seal.renew(random);
            }
            Output::DuplicateId { .. } => {
                self.nodes[number].is_duplicate = true;
                self.crash(number);
            }
            Output::Inspected { result, .. } => self.nodes[number].inspected = Some(result),
            Output::NetworkReady { network, is_synced } => {
                self.nodes[number].ready.push((network, is_synced));
            }
            Output::Consent { token, result } => {
                self.nodes[number].consents.push((token, result));
            }
            Output::Joined { .. }
            | Output::Seen { .. }
            | Output::JoinProgress { .. }
            | Output::MemberUp { .. }
            | Output::MemberDown { .. }
            | Output::Lost(_) => {}
        }
    }

    /// Applies a change to the entries of the node's watcher. Reports a violation if the previous value differs.
    fn notify_watcher(&mut self, number: usize, change: TableChange) {
        self.check_removal(number, &change);
        let name = (change.network, change.table, change.key);
        let seen = &mut self.nodes[number].seen;
        let before = match change.value {
            Some(value) => seen.insert(name.clone(), value),
            None => seen.remove(&name),
        };
        if before != change.previous {
            let previous = change.previous;
            self.report_violation(format!(
                "invariant 5: a watcher of n{number} had {before:?} under {name:?}, but the event says {previous:?}"
            ));
        }
    }

    fn send(&mut self, from: usize, (to, receiver): (SocketAddr, NodeTag), payload: &Bytes) {
        let Some(to) = self.by_addr.get(&to).copied() else {
            return;
        };
        if let Some(sent) = &mut self.sent {
            sent.push((from, to, payload.clone()));
        }
        let Some(payload) = &self.intercept_datagram((from, to), payload) else {
            return;
        };
        if let Some(recorder) = &mut self.recorder {
            recorder.sent(to, payload, self.now);
        }
        let node = &mut self.nodes[from];
        let now = node.clock.read(self.now);
        let datagram = node.seal.seal(payload, receiver, now);
        if datagram.len() > self.setup.config.datagram_bytes_max {
            let bytes = datagram.len();
            self.report_violation(format!(
                "invariant 7: n{from} sent a datagram of {bytes} bytes"
            ));
        }
        self.deliver_sealed(from, to, &datagram);
    }

    fn deliver_sealed(&mut self, from: usize, to: usize, datagram: &Bytes) {
        let addr = self.nodes[from].addr;
        if let Some(recorder) = &mut self.recorder {
            recorder.keep(Recorded {
                from: addr,
                to,
                bytes: datagram.clone(),
            });
        }
        let deliveries = self.network.deliveries(from, to, &mut self.rng);
        for delay in deliveries.into_iter().flatten() {
            let corrupted = self.network.corrupted(datagram, &mut self.rng);
            let event = Event::Datagram {
                from: addr,
                is_forged: corrupted.is_some(),
                bytes: corrupted.unwrap_or_else(|| datagram.clone()),
            };
            self.schedule(self.now + delay, to, event);
        }
    }

    /// Starts to record datagrams for [`Sim::replay`].
    pub fn record(&mut self) {
        self.recorder.get_or_insert_with(Recorder::default);
    }

    /// Sends a recorded datagram to its receiver again.
    pub fn replay(&mut self, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        let some = self.recorder.as_ref().and_then(|all| all.some(&mut rng));
        if let Some(Recorded { from, to, bytes }) = some {
            let is_forged = false;
            let event = Event::Datagram {
                from,
                bytes,
                is_forged,
            };
            self.schedule(self.now, to, event);
        }
    }

    /// Sends a datagram that no node sent: a modified recorded one, or noise.
    pub fn forge(&mut self, to: usize, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        let some = self.recorder.as_ref().and_then(|all| all.some(&mut rng));
        let noise = Recorded {
            from: self.nodes[0].addr,
            to,
            bytes: vec![1; NOISE_BYTES].into(),
        };
        let like = some.unwrap_or(noise);
        let event = Event::Datagram {
            from: like.from,
            bytes: changed(&like.bytes, &mut rng),
            is_forged: true,
        };
        self.schedule(self.now, to, event);
    }

    /// Delivers a gossip message to a node, as if a member had sent it.
    pub fn deliver(&mut self, to: usize, message: &Message) {
        let payload = gossip_payload(&message.encode());
        let from = self.nodes[0].addr;
        self.with(to, |engine, now| {
            engine.handle(Input::Datagram { from, payload }, now);
        });
    }

    fn open(&mut self, from: usize, stream: StreamId, (addr, called): (SocketAddr, NodeTag)) {
        let to = self.by_addr.get(&addr).copied();
        let delay = self
            .network
            .opening_delay(from, to.unwrap_or(from), &mut self.rng);
        let is_called = |node: &Node| called == NodeTag(0) || called == node.id.tag();
        let to = to.filter(|to| self.nodes[*to].engine.is_some() && is_called(&self.nodes[*to]));
        let room = 2 * self.setup.config.streams_max + BACKLOG;
        let is_open = |to: &usize| !self.is_cut(from, *to) && self.nodes[*to].streams.len() < room;
        let Some(to) = to.filter(is_open) else {
            let error = Some("connection refused".to_owned());
            self.schedule(self.now + delay, from, Event::Closed(stream, error));
            return;
        };
        self.next_stream += 1;
        let far_stream = StreamId::Incoming(self.next_stream);
        let at = self.now + delay;
        let (near_run, far_run) = (self.nodes[from].run, self.nodes[to].run);
        let end = |node, run, stream, busy_until: Instant| RemoteEnd {
            node,
            run,
            stream,
            busy_until,
            is_stalled: false,
            unread: 0,
            unsent: 0,
        };
        let near = end(to, far_run, far_stream, at);
        self.nodes[from].streams.insert(stream, near);
        let far = end(from, near_run, stream, at);
        self.nodes[to].streams.insert(far_stream, far);
        let peer = self.nodes[from].addr;
        self.schedule(at, to, Event::Accepted(far_stream, peer));
    }

    /// Returns true if no connection is possible, because one direction is blocked.
    fn is_cut(&self, from: usize, to: usize) -> bool {
        self.network.is_blocked(from, to) || self.network.is_blocked(to, from)
    }

    /// Sends a frame. Frames arrive in order. If the link is blocked, this frame and all later ones are lost.
    fn send_frame(&mut self, from: usize, stream: StreamId, payload: Bytes) {
        if payload.len() > FRAME_BYTES_MAX {
            let bytes = payload.len();
            self.report_violation(format!(
                "invariant 7: n{from} sent a frame of {bytes} bytes"
            ));
        }
        let Some(node) = self.nodes[from].streams.get(&stream).map(|far| far.node) else {
            return;
        };
        if self.count_frame(from) {
            return;
        }
        let delay = self.network.frame_delay(from, node, &mut self.rng);
        let is_cut = self.is_cut(from, node);
        let payload = self.intercept_frame((from, node), payload);
        let Some(far) = self.nodes[from].streams.get_mut(&stream) else {
            return;
        };
        far.is_stalled |= is_cut;
        far.busy_until = far.busy_until.max(self.now + delay);
        let (at, run, far_stream, is_stalled) =
            (far.busy_until, far.run, far.stream, far.is_stalled);
        let is_dropped = payload.is_none();
        far.unread += usize::from(!is_dropped);
        if far.unread > SOCKET_FRAMES {
            far.unsent += 1;
        } else {
            self.schedule(self.now, from, Event::FrameSent(stream));
        }
        if let Some(payload) = payload.filter(|_| !is_stalled) {
            let event = Event::Frame(far_stream, payload);
            self.queue.push(at, (node, run), event);
        }
    }

    /// Reads a frame, so that the other side may send another one.
    fn read_frame(&mut self, number: usize, stream: StreamId) {
        let Some(near) = self.nodes[number].streams.get(&stream) else {
            return;
        };
        let (sender, run, at_sender) = (near.node, near.run, near.stream);
        if self.nodes[sender].run != run {
            return;
        }
        let Some(far) = self.nodes[sender].streams.get_mut(&at_sender) else {
            return;
        };
        far.unread = far.unread.saturating_sub(1);
        if far.unsent > 0 {
            far.unsent -= 1;
            self.schedule(self.now, sender, Event::FrameSent(at_sender));
        }
    }

    /// Counts a frame of a node whose connections will be reset. Returns true if they were reset now.
    fn count_frame(&mut self, number: usize) -> bool {
        match self.nodes[number].frames_until_reset {
            None => false,
            Some(0) => {
                self.nodes[number].frames_until_reset = None;
                self.reset_streams(number);
                true
            }
            Some(left) => {
                self.nodes[number].frames_until_reset = Some(left - 1);
                false
            }
        }
    }

    /// Resets all connections of a node, on both sides.
    pub(super) fn reset_streams(&mut self, number: usize) {
        for (stream, far) in std::mem::take(&mut self.nodes[number].streams) {
            let error = || Some("connection reset".to_owned());
            if self.nodes[number].engine.is_some() {
                self.schedule(self.now, number, Event::Closed(stream, error()));
            }
            if self.network.is_blocked(number, far.node) {
                continue;
            }
            let delay = self.network.delay(number, far.node, &mut self.rng);
            let event = Event::Closed(far.stream, error());
            self.queue
                .push(self.now + delay, (far.node, far.run), event);
        }
    }

    fn close(&mut self, from: usize, stream: StreamId) {
        let Some(far) = self.nodes[from].streams.remove(&stream) else {
            return;
        };
        if !far.is_stalled && !self.is_cut(from, far.node) {
            let at = far.busy_until.max(self.now);
            let event = Event::Closed(far.stream, None);
            self.queue.push(at, (far.node, far.run), event);
        }
    }
}
