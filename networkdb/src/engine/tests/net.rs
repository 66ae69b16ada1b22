//! A few engines and a network between them. Everything arrives a millisecond later, in order, and every timer fires when
//! it is due.

use super::*;
use crate::stats::Stats;
use crate::wire::Message;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

const DELAY: Duration = Duration::from_millis(1);

pub(super) struct Net {
    pub(super) engines: Vec<Engine>,
    pub(super) now: Instant,
    started: Instant,
    /// All datagrams are lost.
    pub(super) is_lossy: bool,
    /// All datagrams from and to this node are lost.
    pub(super) is_silent: Option<usize>,
    /// This node's frames stay in its sockets.
    pub(super) is_stuck: Option<usize>,
    /// Messages in frames and datagrams, with their senders.
    pub(super) messages: Vec<(usize, Message)>,
    /// All other outputs.
    pub(super) notices: Vec<(usize, Output)>,
    waiting: BTreeMap<(Instant, u64), (usize, Input)>,
    sequence: u64,
    /// Both ends of every stream.
    ends: BTreeMap<(usize, StreamId), (usize, StreamId)>,
}

pub(super) fn addr(number: usize) -> SocketAddr {
    let port = u16::try_from(number + 1).expect("a few engines");
    ([127, 0, 0, 1], port).into()
}

impl Net {
    /// Returns new nodes that do not know each other.
    pub(super) fn new(engines: usize, config: &Config) -> Self {
        let (_, now) = engine();
        let mut net = Self {
            engines: Vec::new(),
            now,
            started: now,
            is_lossy: false,
            is_silent: None,
            is_stuck: None,
            messages: Vec::new(),
            notices: Vec::new(),
            waiting: BTreeMap::new(),
            sequence: 0,
            ends: BTreeMap::new(),
        };
        for _ in 0..engines {
            net.add(config);
        }
        net
    }

    /// Returns idle members of one cluster that are all attached to the network.
    pub(super) fn attached(engines: usize, config: &Config) -> Self {
        let mut net = Self::new(engines, config);
        for number in 0..engines {
            if number > 0 {
                net.engines[number].join(addr(0), 0, net.now);
            }
            net.run(100);
            let joined = net.engines[number].join_network(&network(), net.now);
            joined.expect("not attached yet");
        }
        net.run(5_000);
        net
    }

    pub(super) fn add(&mut self, config: &Config) -> usize {
        let number = self.engines.len();
        let identity = Identity::of_test(&format!("n{number}"), addr(number));
        self.start(identity, config)
    }

    /// Starts an engine at the next address. Returns its number.
    pub(super) fn start(&mut self, identity: Identity, config: &Config) -> usize {
        let number = self.engines.len();
        let identity = Identity {
            unix: UNIX_START + (self.now - self.started),
            ..identity
        };
        let config = config.clone().check().expect("valid");
        let seed = number as u64;
        let mut engine = Engine::new(config, &identity, seed, self.now);
        engine.set_bootstrap(Vec::new(), self.now);
        self.engines.push(engine);
        number
    }

    /// Advances the time.
    pub(super) fn run(&mut self, millis: u64) {
        let until = self.now + Duration::from_millis(millis);
        self.drain();
        while let Some(next) = self.waiting.first_entry() {
            let at = next.key().0;
            if at > until {
                break;
            }
            let (to, input) = next.remove();
            self.now = at;
            self.engines[to].handle(input, at);
            self.drain();
        }
        self.now = until;
    }

    pub(super) fn clear_messages(&mut self) {
        self.drain();
        self.messages.clear();
        self.notices.clear();
    }

    fn drain(&mut self) {
        for number in 0..self.engines.len() {
            while let Some(output) = self.engines[number].poll_output() {
                self.perform(number, output);
            }
        }
    }

    fn perform(&mut self, from: usize, output: Output) {
        match output {
            Output::SendDatagram { to, payload, .. } => {
                if payload[0] == KIND_GOSSIP {
                    let decoded = wire::decode(payload.slice(1..));
                    let all = decoded.messages.into_iter();
                    self.messages.extend(all.map(|message| (from, message)));
                }
                let to = usize::from(to.port()) - 1;
                let is_lost = self.is_lossy || [from, to].map(Some).contains(&self.is_silent);
                if !is_lost && to < self.engines.len() {
                    let from = addr(from);
                    self.after(DELAY, to, Input::Datagram { from, payload });
                }
            }
            Output::SetTimer { after, timer } => self.after(after, from, Input::Timer(timer)),
            Output::OpenStream { stream, to, .. } => {
                let number = usize::from(to.port()) - 1;
                if number >= self.engines.len() {
                    let error = Some("refused".to_owned());
                    self.after(DELAY, from, Input::StreamClosed { stream, error });
                    return;
                }
                let StreamId::Outgoing(name) = stream else {
                    panic!("only an outgoing stream can be opened");
                };
                let there = StreamId::Incoming((from as u64) << 32 | name);
                self.ends.insert((from, stream), (number, there));
                self.ends.insert((number, there), (from, stream));
                let (stream, peer) = (there, addr(from));
                self.after(DELAY, number, Input::StreamAccepted { stream, peer });
            }
            Output::SendFrame { stream, payload } => {
                let all = wire::decode_frame(payload.clone()).messages.into_iter();
                self.messages.extend(all.map(|message| (from, message)));
                if self.is_stuck == Some(from) {
                    return;
                }
                self.after(DELAY, from, Input::FrameSent { stream });
                if let Some((to, stream)) = self.ends.get(&(from, stream)).copied() {
                    self.after(DELAY, to, Input::StreamFrame { stream, payload });
                }
            }
            Output::CloseStream { stream } => {
                if let Some((to, stream)) = self.ends.remove(&(from, stream)) {
                    self.ends.remove(&(to, stream));
                    let error = None;
                    self.after(DELAY, to, Input::StreamClosed { stream, error });
                }
            }
            notices @ (Output::Notify(_)
            | Output::Joined { .. }
            | Output::NetworkReady { .. }
            | Output::JoinProgress { .. }
            | Output::Inspected { .. }
            | Output::Seen { .. }
            | Output::Consent { .. }
            | Output::MemberUp { .. }
            | Output::MemberDown { .. }
            | Output::Lost(_)
            | Output::DuplicateId { .. }
            | Output::Persist
            | Output::SaveRecords
            | Output::CopyRequested
            | Output::RenewBootId) => self.notices.push((from, notices)),
        }
    }

    fn after(&mut self, delay: Duration, to: usize, input: Input) {
        self.sequence += 1;
        let at = (self.now + delay, self.sequence);
        self.waiting.insert(at, (to, input));
    }

    /// Lets a node receive a gossip message.
    pub(super) fn receive(&mut self, to: usize, message: &Message) {
        let payload = [&[KIND_GOSSIP][..], &message.encode()].concat().into();
        let from = addr(99);
        self.engines[to].handle(Input::Datagram { from, payload }, self.now);
    }

    pub(super) fn create(&mut self, by: usize, table: &str, key: &str, value: &[u8]) {
        let (table, key) = (
            crate::id::TableName::new(table).expect("a valid name"),
            crate::id::Key::new(key).expect("a valid name"),
        );
        let value = Bytes::copy_from_slice(value);
        let created = self.engines[by].create_entry(&network(), &table, &key, value, self.now);
        created.expect("the key is free");
    }

    pub(super) fn digest(&self, number: usize) -> Digest {
        let tables = self.engines[number].store().network(&network());
        tables.expect("attached").digest()
    }

    pub(super) fn assert_equal(&self) {
        for number in 1..self.engines.len() {
            assert_eq!(self.digest(number), self.digest(0), "of n{number}");
        }
    }

    /// Returns the number of a node's timers, including those that it keeps itself.
    pub(super) fn timers(&self, number: usize) -> usize {
        let is_timer =
            |(to, input): &&(usize, Input)| *to == number && matches!(input, Input::Timer(_));
        self.waiting.values().filter(is_timer).count() + self.engines[number].deadline_count()
    }

    pub(super) fn stats(&self, number: usize) -> Stats {
        *self.engines[number].stats()
    }

    /// Returns the sent messages for which `pick` returns a value.
    pub(super) fn all<T>(&self, pick: impl Fn(&Message) -> Option<T>) -> Vec<(usize, T)> {
        let messages = self.messages.iter();
        messages
            .filter_map(|(by, message)| Some((*by, pick(message)?)))
            .collect()
    }
}
