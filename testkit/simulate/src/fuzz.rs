//! The fuzz targets. `tests/simulations/fuzz_corpus.rs` runs them with the corpus.
//!
//! The targets for datagrams and streams read their input as a script: a list of operations, each with a length and that many
//! bytes. So the fuzzer can build up state. The targets are deterministic.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use networkdb::internal::engine::{
    Engine, Identity, Input, Lookup, Output, StreamId, Timer, Write, WriteAction,
};
use networkdb::internal::wire::Message;
use networkdb::internal::wire::frame::{DatagramSeal, HELLO_BYTES, Hello};
use networkdb::internal::{Config, NodeKey, wire};
use networkdb::{Key, Keyring, NetworkId, NodeId, NodeName, TableName};

/// Largest number of operations of a script; the rest is ignored.
const OPERATIONS_MAX: usize = 64;
/// Largest number of timers that fire after one operation.
const TIMERS_MAX: usize = 16;
/// Timers that a node may have set: one for each call, and some for each stream and network.
const PENDING_MAX: usize = 5_000;
/// Entries of the node under test; enough for a sync to split differing ranges.
const ENTRIES: usize = 32;
/// A keyring with one key.
const KEYS: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";

/// Returns the contents of the files in the corpus of a target.
#[must_use]
pub fn files(target: &str) -> Vec<Vec<u8>> {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus");
    let files = fs::read_dir(corpus.join(target)).expect("the target has a corpus");
    let read = |file: fs::DirEntry| fs::read(file.path()).expect("a readable file");
    files
        .map(|file| read(file.expect("a readable directory")))
        .collect()
}

/// Runs a target with each file, complete and truncated.
pub fn replay(target: &str, run: fn(&[u8])) {
    let files = files(target);
    for bytes in &files {
        for end in [bytes.len(), bytes.len() / 2, bytes.len().saturating_sub(1)] {
            run(&bytes[..end]);
        }
    }
    assert!(files.len() >= 10, "only {} files for {target}", files.len());
}

/// Splits a script into operations and their arguments.
pub fn script(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let next = move || {
        let [operation, high, low, rest @ ..] = bytes else {
            return None;
        };
        let length = usize::from(u16::from_be_bytes([*high, *low])).min(rest.len());
        let (argument, rest) = rest.split_at(length);
        bytes = rest;
        Some((*operation, argument))
    };
    std::iter::from_fn(next).take(OPERATIONS_MAX)
}

/// Returns the key of the node under test (1) or of its only peer (2).
fn key(number: u8) -> NodeKey {
    NodeKey::from_secret([number; 32])
}

fn id(number: u8) -> NodeId {
    let name = NodeName::new(format!("n{number}")).expect("a valid name");
    key(number).id(name)
}

/// Returns the address of the node under test (1) or of its only peer (2).
fn addr(last: u8) -> SocketAddr {
    ([127, 0, 0, last], 7_946).into()
}

/// An engine with entries and a virtual clock.
struct Node {
    engine: Engine,
    seal: DatagramSeal,
    now: Instant,
    timers: BTreeMap<(Instant, u64), Timer>,
    streams: Vec<StreamId>,
    count: u64,
}

impl Node {
    fn new() -> Self {
        let now = crate::sim::arbitrary_instant();
        let identity = Identity {
            name: id(1).name().clone(),
            key: key(1),
            advertise: addr(1),
            unix: Duration::from_secs(1_800_000_000),
            last_run: None,
        };
        let config = Config::lan().check().expect("the preset is valid");
        let mut engine = Engine::new(config, &identity, 1, now);
        engine.set_watching(true);
        let network = NetworkId::new("net").expect("a valid name");
        let table = TableName::new("table").expect("a valid name");
        let key = Key::new("key").expect("a valid name");
        let joined = engine.join_network(&network, now);
        joined.expect("not attached yet");
        let value = Bytes::from_static(b"value");
        let created = engine.create_entry(&network, &table, &key, value, now);
        created.expect("the key is free");
        let ring = Keyring::parse(KEYS).expect("a valid key");
        let mut node = Self {
            seal: DatagramSeal::new("default", id(1).tag(), Some(ring), [1; 8]),
            engine,
            now,
            timers: BTreeMap::new(),
            streams: Vec::new(),
            count: 0,
        };
        node.drain();
        node
    }

    /// Creates entries in a second table.
    fn fill(&mut self, entries: usize) {
        let network = NetworkId::new("net").expect("a valid name");
        let table = TableName::new("many").expect("a valid name");
        for number in 0..entries {
            let key = Key::new(format!("key-{number}")).expect("a valid name");
            let created = self
                .engine
                .create_entry(&network, &table, &key, Bytes::new(), self.now);
            created.expect("the key is free");
        }
        self.drain();
    }

    fn handle(&mut self, input: Input) {
        self.engine.handle(input, self.now);
        self.drain();
    }

    fn drain(&mut self) {
        while let Some(output) = self.engine.poll_output() {
            match output {
                Output::SetTimer { after, timer } => {
                    self.count += 1;
                    self.timers.insert((self.now + after, self.count), timer);
                }
                Output::OpenStream { stream, .. } => self.streams.push(stream),
                Output::SendFrame { stream, .. } => {
                    self.engine.handle(Input::FrameSent { stream }, self.now);
                }
                Output::SendDatagram { payload, .. } => {
                    drop(self.seal.seal(&payload, id(2).tag(), self.now));
                }
                Output::CloseStream { stream } => self.streams.retain(|other| *other != stream),
                Output::Notify(_)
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
                | Output::RenewBootId => {}
            }
        }
    }

    /// Advances the clock and fires at most [`TIMERS_MAX`] due timers.
    fn advance(&mut self, time: Duration) {
        self.now += time;
        for _ in 0..TIMERS_MAX {
            match self.timers.first_entry() {
                Some(entry) if entry.key().0 <= self.now => {
                    let timer = entry.remove();
                    self.handle(Input::Timer(timer));
                }
                Some(_) | None => return,
            }
        }
    }

    fn accept(&mut self) -> StreamId {
        self.count += 1;
        let stream = StreamId::Incoming(self.count);
        self.streams.push(stream);
        let peer = addr(2);
        self.handle(Input::StreamAccepted { stream, peer });
        stream
    }

    /// Executes one operation on streams, the engine or the clock.
    fn execute(&mut self, operation: u8, argument: &[u8]) {
        let payload = Bytes::copy_from_slice(argument);
        let number = u64::from(argument.first().copied().unwrap_or(0));
        let picked = |streams: &[StreamId]| {
            let at = usize::try_from(number)
                .unwrap_or(0)
                .min(streams.len().checked_sub(1)?);
            streams.get(at).copied()
        };
        match operation % 8 {
            0 => self.handle(Input::Datagram {
                from: addr(2),
                payload,
            }),
            1 => {
                let stream = self.accept();
                self.handle(Input::StreamFrame { stream, payload });
            }
            2 => {
                if let Some(stream) = self.streams.last().copied() {
                    self.handle(Input::StreamFrame { stream, payload });
                }
            }
            3 => self.advance(Duration::from_millis(number * number)),
            4 => {
                self.engine.join(addr(2), number, self.now);
                self.drain();
            }
            5 => {
                if let Some(stream) = picked(&self.streams) {
                    self.streams.retain(|other| *other != stream);
                    let error = (number > 128).then(|| "reset".to_owned());
                    self.handle(Input::StreamClosed { stream, error });
                }
            }
            6 => {
                if let Some(stream) = picked(&self.streams) {
                    let payload = payload.slice(1.min(payload.len())..);
                    self.handle(Input::StreamFrame { stream, payload });
                }
            }
            _ => self.open(&payload),
        }
    }

    /// Panics if the input has broken the node: it must still accept a write and show it, and its timers are bounded.
    fn check(&mut self) {
        let (network, value) = (NetworkId::new("net"), Bytes::from_static(b"after"));
        let write = Write {
            network: network.expect("a valid name"),
            table: TableName::new("table").expect("a valid name"),
            key: Key::new("after").expect("a valid name"),
            action: WriteAction::Put(value.clone()),
        };
        let (network, table, key) = (&write.network, &write.table, &write.key);
        let accepted = self.engine.perform(write.clone(), self.now);
        assert!(accepted.is_ok(), "{accepted:?}");
        let shown = self.engine.store().lookup(network, table, key);
        assert!(
            matches!(&shown, Lookup::Visible { value: shown, .. } if *shown == value),
            "{shown:?}"
        );
        assert!(self.timers.len() < PENDING_MAX, "{}", self.timers.len());
    }

    /// Decrypts a datagram and passes its payloads to the engine.
    fn open(&mut self, datagram: &[u8]) {
        let opened = self.seal.open(datagram, addr(2), self.now, || [7; 8]);
        for payload in opened.map_or(Vec::new(), |opened| opened.payloads) {
            self.handle(Input::Datagram {
                from: addr(2),
                payload,
            });
        }
    }
}

/// Delivers datagrams to a node: unencrypted payloads, raw bytes, and datagrams encrypted by a peer.
///
/// Operations modulo 4: 0 is a payload for the engine, 1 are raw bytes, 2 advances the clock, 3 is encrypted by the peer.
/// Above 127, one bit of an encrypted datagram is changed.
pub fn datagrams(bytes: &[u8]) {
    let mut node = Node::new();
    let ring = Keyring::parse(KEYS).expect("a valid key");
    let mut peer = DatagramSeal::new("default", id(2).tag(), Some(ring), [2; 8]);
    for (operation, argument) in script(bytes) {
        match operation % 4 {
            0 => node.execute(0, argument),
            1 => node.open(argument),
            2 => node.execute(3, argument),
            _ => {
                let mut datagram = peer.seal(argument, id(1).tag(), node.now).to_vec();
                if operation > 127 {
                    let at = argument.len() * 7 % datagram.len();
                    datagram[at] ^= 1 << (operation % 8);
                }
                // The peer may have to answer a challenge.
                let opened = node.seal.open(&datagram, addr(2), node.now, || [7; 8]);
                let Ok(opened) = opened else { continue };
                for payload in opened.payloads {
                    node.handle(Input::Datagram {
                        from: addr(2),
                        payload,
                    });
                }
                let Some(challenge) = opened.reply else {
                    continue;
                };
                let response = peer.open(&challenge, addr(1), node.now, || [8; 8]);
                let response = response.expect("a valid challenge is answered").reply;
                node.open(&response.expect("the peer has the key"));
            }
        }
    }
    node.check();
}

/// Delivers frames on several streams to a node that joins and syncs. Also parses each as a hello and an encrypted frame.
pub fn streams(bytes: &[u8]) {
    let mut node = Node::new();
    node.fill(ENTRIES);
    let ring = Keyring::parse(KEYS).expect("a valid key");
    for (operation, argument) in script(bytes) {
        node.execute(operation, argument);
        let Some((hello, frame)) = argument.split_first_chunk::<HELLO_BYTES>() else {
            continue;
        };
        let opening = Hello::opening("default", Some(&ring), id(2).tag(), [1; 16]);
        let answer = Hello::from_bytes(*hello);
        drop(opening.accept_answer(&answer, "default", Some(&ring)));
        for ring in [None, Some(&ring)] {
            let answered = Hello::answer(&answer, id(1).tag(), "default", ring, [2; 16]);
            let Ok((_, _, mut incoming)) = answered else {
                continue;
            };
            let Some((proof, frame)) = frame.split_at_checked(incoming.proof_bytes()) else {
                continue;
            };
            if incoming.check_proof(proof).is_ok()
                && let Some((length, body)) = frame.split_first_chunk::<4>()
                && incoming.body_bytes(*length).is_ok()
            {
                drop(incoming.open(body.to_vec()));
            }
        }
    }
    node.check();
}

/// Parses a key file. If it is valid, the keyring has all listed keys, and its primary key can be written and read again.
pub fn key_file(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    let Ok(ring) = Keyring::parse(text) else {
        return;
    };
    let written = ring.primary().to_base64();
    let again = Keyring::parse(&written).expect("a valid key can be written");
    assert_eq!(again.primary(), ring.primary());
    for key in ring.ids() {
        assert!(ring.key(key).is_some(), "{key:?} is in the ring");
    }
}

/// Returns a batch of one record as a single record, as it is encoded.
fn normalized(message: &Message) -> Message {
    if let Message::Records(records) = message
        && let [record] = &records[..]
    {
        return Message::Table(record.clone());
    }
    message.clone()
}

/// Decodes protobuf messages. Valid ones can be encoded and decoded again without a change.
pub fn messages(bytes: &[u8]) {
    let decoded = wire::decode(Bytes::copy_from_slice(bytes));
    let mut encoded = Vec::new();
    let messages: Vec<Message> = decoded.messages.iter().map(normalized).collect();
    for message in &messages {
        let bytes = message.encode();
        let again = wire::decode(bytes.clone());
        assert_eq!(again.messages, std::slice::from_ref(message));
        assert_eq!((again.malformed, again.unknown), (0, 0));
        encoded.push(bytes);
    }
    if !encoded.is_empty() {
        let again = wire::decode(wire::compound(encoded));
        assert_eq!(again.messages, messages);
    }
}
