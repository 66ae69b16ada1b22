//! A hostile member: it has the gossip key, knows the protocol, and sends extreme, contradictory and colliding values.
//!
//! It never answers, so it does not become a member. It leaves out what the protocol gives up; see `docs/internals/protocol.md`,
//! section "Trust": it does not overwrite entries in the name of other owners, and forges no records of nodes that have
//! restarted.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use networkdb::internal::Storage;
use networkdb::internal::engine::{
    AttachmentRecord, Body, Decision, Digest, Input, Member, NodeRecord, StreamId, TableRecord,
    WriteKind, forged_packet, value_hash,
};
use networkdb::internal::identity::NodeStatement;
use networkdb::internal::wire::{
    self, Answer, Call, ConfirmRequest, ConfirmResponse, Message, Offer, PushPull, Release,
    StoreRequest, StoreResponse,
};
use networkdb::internal::{Epoch, LamportTime, NodeKey, Stamp, Version};
use networkdb::{Key, NetworkId, NodeId, NodeName, TableName};
use prost::Message as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::Sim;
use super::intercept::{KIND_SWIM, gossip_payload};

/// Messages of one attack.
const MESSAGES: usize = 20;
/// Number of keys that the hostile member uses for its identities.
const IDENTITIES: u8 = 8;
/// Numbers of messages of the failure detector.
const SWIM_MESSAGES: std::ops::Range<u8> = 0..12;

/// Data that the hostile member sends.
enum Attack {
    Datagram(Bytes),
    /// Frames on a new stream, which stays open and silent.
    Stream(Vec<Bytes>),
}

/// The hostile member while it prepares a message.
struct Hostile<'a> {
    sim: &'a Sim,
    rng: StdRng,
    victim: usize,
}

impl Sim {
    /// Lets a hostile member send a node some messages. The seed selects them.
    pub fn attack(&mut self, victim: usize, seed: u64) {
        for number in 0..MESSAGES {
            if !self.is_running(victim) {
                return;
            }
            let mut hostile = Hostile {
                sim: self,
                rng: StdRng::seed_from_u64(seed.wrapping_add((number as u64) << 32)),
                victim,
            };
            match hostile.next() {
                Attack::Datagram(payload) => self.attack_with_datagram(victim, payload),
                Attack::Stream(frames) => self.attack_with_stream(victim, frames),
            }
        }
    }

    fn attack_with_datagram(&mut self, victim: usize, payload: Bytes) {
        let from = hostile_addr();
        self.with(victim, |engine, now| {
            engine.handle(Input::Datagram { from, payload }, now);
        });
    }

    fn attack_with_stream(&mut self, victim: usize, frames: Vec<Bytes>) {
        self.next_stream += 1;
        let (stream, peer) = (StreamId::Incoming(self.next_stream), hostile_addr());
        self.with(victim, |engine, now| {
            engine.handle(Input::StreamAccepted { stream, peer }, now);
            for payload in frames {
                engine.handle(Input::StreamFrame { stream, payload }, now);
            }
        });
    }
}

/// Address of the hostile member, where no node is.
fn hostile_addr() -> SocketAddr {
    ([10, 255, 0, 1], 7_946).into()
}

impl Hostile<'_> {
    fn next(&mut self) -> Attack {
        match self.rng.random_range(0..12) {
            0 => return Attack::Stream(self.frames()),
            1 | 2 => return Attack::Datagram(self.swim_packet()),
            _ => {}
        }
        let message = self.message().encode();
        Attack::Datagram(gossip_payload(&self.with_route(&message)))
    }

    /// Appends a route of a broadcast tree to half of the messages.
    fn with_route(&mut self, message: &[u8]) -> Bytes {
        let route = wire::proto::Route {
            tree: self.rng.random_range(0..4),
            first: self.number(0),
            last: self.number(u64::MAX),
        };
        [message, &route.encode_to_vec()].concat().into()
    }

    fn message(&mut self) -> Message {
        match self.rng.random_range(0..12) {
            0 => Message::Attachment(self.attachment()),
            1 => Message::Node(self.identity()),
            2 => Message::Node(self.report()),
            3 => Message::Call(self.call()),
            4 => Message::Answer(Answer {
                nonce: self.rng.random(),
                statement: Some(self.identity().signed),
                proof: None,
                caller_address: None,
            }),
            5 => Message::NetworkDigest {
                network: self.network(),
                node: self.sim.id(self.live()).clone(),
                digest: Digest(self.rng.random()),
            },
            6 => Message::ClusterDigest {
                node: self.sim.id(self.live()).clone(),
                digest: Digest(self.rng.random()),
            },
            7 => Message::Table(self.foreign_entry()),
            8 => self.confirmation(),
            9 => Message::StoreRequest(StoreRequest {
                node: self.sim.id(self.live()).clone(),
                number: self.rng.random(),
                record: self.foreign_entry(),
                needs_consent: self.rng.random(),
            }),
            10 => Message::StoreResponse(StoreResponse {
                node: self.sim.id(self.live()).clone(),
                number: self.rng.random(),
                decision: Decision::Reject("hostile".to_owned()),
            }),
            _ => match self.forged_entry() {
                Some(record) => Message::Table(record),
                None => Message::Table(self.foreign_entry()),
            },
        }
    }

    /// Returns a message about confirmed tombstones in the name of a node that is up.
    fn confirmation(&mut self) -> Message {
        let (network, node) = (self.network(), self.live());
        let node = self.sim.id(node).clone();
        // Few numbers, so that a release often follows its request.
        let round = self.rng.random_range(0..2);
        match self.rng.random_range(0..3) {
            0 => Message::ConfirmRequest(ConfirmRequest {
                network,
                node,
                round,
                attached: Digest(self.rng.random()),
                after: LamportTime(0),
                until: LamportTime(self.number(1_000)),
                digests: vec![0; 1 << self.rng.random_range(0..=6)],
                is_lasting: round == 1,
            }),
            1 => Message::ConfirmResponse(ConfirmResponse {
                network,
                node,
                round,
                ranges: u64::MAX,
                is_released: self.rng.random(),
            }),
            _ => Message::Release(Release {
                network,
                node,
                round,
                ranges: u64::MAX,
                lasting_until: (round == 1).then_some(LamportTime(u64::MAX)),
            }),
        }
    }

    /// Returns a number from the ends of its range, or near an honest one.
    fn number(&mut self, honest: u64) -> u64 {
        let near = self.rng.random_range(0..1 << 20);
        let all = [
            0,
            1,
            honest.saturating_sub(near),
            honest,
            honest.saturating_add(1),
            honest.saturating_add(near),
            honest.saturating_add(1 << 40),
            1 << 47,
            1 << 62,
            (1 << 63) - 1,
            u64::MAX,
        ];
        *all.choose(&mut self.rng).expect("not empty")
    }

    fn duration(&mut self) -> Option<Duration> {
        let millis = [1, 1_000, 1 << 40, u64::MAX];
        let millis = *millis.choose(&mut self.rng).expect("not empty");
        self.rng
            .random_bool(0.5)
            .then_some(Duration::from_millis(millis))
    }

    /// Returns a node that is up.
    fn live(&mut self) -> usize {
        let up = self.sim.up();
        *up.choose(&mut self.rng).unwrap_or(&self.victim)
    }

    fn network(&mut self) -> NetworkId {
        let known = self.sim.engine(self.victim).store().networks();
        match known.choose(&mut self.rng) {
            Some(network) if self.rng.random_bool(0.8) => network.clone(),
            _ => NetworkId::new("hostile").expect("a short name"),
        }
    }

    /// Returns a statement of one of the attacker's own keys, which may use the name or the address of another node.
    fn identity(&mut self) -> NodeRecord {
        let key = NodeKey::from_secret([self.rng.random_range(1..=IDENTITIES); 32]);
        let other = self.live();
        let name = match self.rng.random_range(0..3) {
            0 => self.sim.id(other).name().clone(),
            _ => NodeName::new("hostile").expect("a short name"),
        };
        let addr = match self.rng.random_range(0..3) {
            0 => self.sim.nodes[other].addr,
            1 => hostile_addr(),
            _ => ([10, 255, 1, self.rng.random()], 7_946).into(),
        };
        let statement = NodeStatement {
            node: key.id(name),
            public: key.public(),
            epoch: Epoch(self.number(1_800_000_000_000) % (1 << 48)),
            addr,
            left: self.rng.random_bool(0.3),
            protocol: self.rng.random(),
            storage: Storage::Offered,
        };
        let cluster = &self.sim.setup.config.cluster;
        NodeRecord {
            removed: self.rng.random_bool(0.2),
            residual: self.duration(),
            ..NodeRecord::new(wire::sign_node(statement, &key, cluster))
        }
    }

    /// Reports a live node as removed, or changes its statement.
    fn report(&mut self) -> NodeRecord {
        let node = self.live();
        let key = NodeKey::from_secret([IDENTITIES; 32]);
        let mut statement = NodeStatement {
            node: self.sim.id(node).clone(),
            public: self.sim.nodes[node].key.public(),
            epoch: self.member(node).epoch,
            addr: self.sim.nodes[node].addr,
            left: false,
            protocol: 2,
            storage: Storage::Memory,
        };
        let key = if self.rng.random_bool(0.5) {
            // With the right key this is the node's own statement.
            &self.sim.nodes[node].key
        } else {
            statement.epoch = Epoch(self.number(statement.epoch.0) % (1 << 48));
            statement.left = self.rng.random();
            &key
        };
        let cluster = &self.sim.setup.config.cluster;
        NodeRecord {
            removed: true,
            residual: self.duration(),
            ..NodeRecord::new(wire::sign_node(statement, key, cluster))
        }
    }

    fn member(&self, node: usize) -> Member {
        let id = self.sim.id(node);
        let members = self.sim.engine(node).members();
        let own = members.iter().find(|member| member.id == *id);
        Member {
            tag: id.tag(),
            epoch: own.expect("a node lists itself").epoch,
        }
    }

    /// Returns an attachment, or its end, that its node has not signed.
    fn attachment(&mut self) -> AttachmentRecord {
        let key = NodeKey::from_secret([self.rng.random_range(1..=IDENTITIES); 32]);
        let (node, network) = (self.live(), self.network());
        let stamp = Stamp(LamportTime(self.number(1_000)));
        let subject = (&network, self.sim.id(node), stamp);
        let cluster = &self.sim.setup.config.cluster;
        let left = self.rng.random();
        AttachmentRecord {
            residual: self.duration(),
            ..AttachmentRecord::sign(subject, left, &key, cluster)
        }
    }

    fn call(&mut self) -> Call {
        let victim = self.sim.id(self.victim).tag();
        Call {
            nonce: self.rng.random(),
            tag: victim,
            epoch: Epoch(self.number(1) % (1 << 48)),
            prove: self.rng.random(),
            caller: Some(self.identity().signed),
        }
    }

    /// Returns an entry of an unknown node under a key that no other node uses.
    fn foreign_entry(&mut self) -> TableRecord {
        let key = NodeKey::from_secret([self.rng.random_range(1..=IDENTITIES); 32]);
        let owner = key.id(NodeName::new("hostile").expect("a short name"));
        let name = format!("hostile-{}", self.rng.random_range(0..100));
        let table = TableName::new("hostile").expect("a short name");
        let key = Key::new(name).expect("a short name");
        let stamp = Stamp(LamportTime(self.number(1)));
        let version = self.version(&owner, stamp, 1);
        let network = self.network();
        self.entry((network, table, key), version)
    }

    /// Returns another version of an entry in the name of its owner.
    fn forged_entry(&mut self) -> Option<TableRecord> {
        let node = self.live();
        // A node that has restarted accepts its entries from others for a while.
        if self.sim.nodes[node].run > 1 {
            return None;
        }
        let (id, store) = (self.sim.id(node), self.sim.engine(node).store());
        let mut own = Vec::new();
        for network in store.networks() {
            let tables = store.network(&network).map(|tables| tables.tables());
            for table in tables.unwrap_or_default() {
                table.walk(|record| {
                    let version = record.version();
                    if version.owner == *id && !version.tombstone {
                        let key = Key::new(record.key()).expect("it is stored");
                        let name = (network.clone(), table.name().clone(), key);
                        own.push((name, version));
                    }
                });
            }
        }
        let (name, held) = own.choose(&mut self.rng)?.clone();
        let version = self.version(id, held.stamp, held.time.0);
        Some(self.entry(name, version))
    }

    fn version(&mut self, owner: &NodeId, stamp: Stamp, time: u64) -> Version {
        Version {
            time: LamportTime(self.number(time)),
            owner: owner.clone(),
            stamp,
            tombstone: self.rng.random(),
            value_hash: 0,
        }
    }

    fn entry(
        &mut self,
        (network, table, key): (NetworkId, TableName, Key),
        version: Version,
    ) -> TableRecord {
        let value = Bytes::from(format!("hostile {}", self.rng.random::<u8>()));
        let (hash, body, residual) = if version.tombstone {
            (
                0,
                Body::Tombstone,
                self.duration().or(Some(Duration::from_secs(1))),
            )
        } else {
            (value_hash(b"", &value), Body::Value(value), self.duration())
        };
        TableRecord {
            network,
            table,
            key,
            kind: WriteKind::Update,
            version: Version {
                value_hash: hash,
                ..version
            },
            body,
            extra: Bytes::new(),
            lifetime: None,
            residual,
        }
    }

    /// Returns a packet of the failure detector that accuses live members, or the victim itself.
    fn swim_packet(&mut self) -> Bytes {
        let (sender, victim) = (self.live(), self.victim);
        let updates: Vec<(Member, u16, u8)> = (0..self.rng.random_range(0..8))
            .map(|_| {
                let node = self.live();
                let mut member = self.member(node);
                if self.rng.random_bool(0.2) {
                    member.epoch = Epoch(self.number(member.epoch.0) % (1 << 48));
                }
                let incarnation = [0, 1, u16::MAX - 1, u16::MAX];
                let incarnation = *incarnation.choose(&mut self.rng).expect("not empty");
                (member, incarnation, self.rng.random_range(0..3))
            })
            .collect();
        let parties = (self.member(sender), self.member(victim));
        let message = self.rng.random_range(SWIM_MESSAGES);
        let packet = forged_packet(parties, message, &updates);
        [&[KIND_SWIM], &packet[..]].concat().into()
    }

    /// Returns the first frames of an exchange or a sync that is never finished, or messages out of turn.
    fn frames(&mut self) -> Vec<Bytes> {
        let node = self.sim.id(self.live()).clone();
        let time = LamportTime(self.number(1_000));
        let count = self.rng.random_range(1..4);
        let message = match self.rng.random_range(0..4) {
            0 => Message::Offer(Offer {
                network: self.network(),
                node,
                network_time: time,
                table_time: time,
                attachments: vec![self.attachment()],
                attachments_digest: Digest(self.rng.random()),
                tables: Vec::new(),
                more: self.rng.random(),
                state_hash: None,
            }),
            1 => Message::PushPull(PushPull {
                node,
                network_time: time,
                table_time: time,
                nodes: (0..10).map(|_| self.identity()).collect(),
                attachments: (0..10).map(|_| self.attachment()).collect(),
                compare: None,
                differing: None,
                more: self.rng.random(),
            }),
            2 => Message::Inspect {
                network: self.network(),
                node,
                hash_table: None,
            },
            _ => self.message(),
        };
        vec![message.encode(); count]
    }
}
