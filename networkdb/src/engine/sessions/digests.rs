//! Regular rounds of digests.
//!
//! Every few seconds the cluster's digest is sent to one random member. The same datagram has the digests of all
//! networks that both nodes are attached to. For each network that this datagram does not cover, a random attached peer
//! is chosen. That peer gets the digests of all uncovered networks that it is attached to. So every network is compared
//! with some peer, and a round is one datagram if all nodes are attached to the same networks. Implements
//! `docs/internals/protocol.md`, section "Anti-entropy".

use std::collections::BTreeMap;
use std::net::SocketAddr;

use rand::RngExt as _;

use super::{Sessions, View};
use crate::engine::cluster::roster::Scope;
use crate::engine::context::Io;
use crate::engine::io::TimerKind;
use crate::id::{NetworkId, NodeId};
use crate::record::Digest;
use crate::wire::{Digests, DigestsKind, Message};

/// Largest size of the fixed part of a digest message, without the sender's name: field tags, lengths, the cluster's
/// digest, a request number, the wall-clock time and the flags.
const HEAD_BYTES: usize = 70;
/// Largest size of one network's digest without its name.
const NETWORK_BYTES: usize = 26;

/// The number of a question that belongs to no first read.
const GREETING: u64 = u64::MAX;

impl Sessions {
    /// Sends each digest to a random peer that can compare it.
    pub(crate) fn digest_round(&self, view: View<'_>, io: &mut Io) {
        let networks = view.tables.networks();
        let offered = networks.filter(|network| {
            !view.tables.is_short(network, view.now) && !self.is_receiving(network)
        });
        let mut left: Vec<NetworkId> = offered.cloned().collect();
        if let Some((node, addr)) = io.random_peer(&Scope::Cluster) {
            let cluster = Some(view.cluster.digest());
            let shared = take_shared(&mut left, &node, view);
            send_digests(addr, notice(cluster, view, io), &shared, view, io);
        }
        while let Some(network) = left.pop() {
            let Some((node, addr)) = io.random_peer(&Scope::Network(network.clone())) else {
                continue;
            };
            let mut shared = take_shared(&mut left, &node, view);
            shared.push(network);
            send_digests(addr, notice(None, view, io), &shared, view, io);
        }
        self.schedule_digest_round(io);
    }

    /// Handles digests of the cluster and of networks.
    pub(crate) fn receive_digests(&mut self, digests: &Digests, view: View<'_>, io: &mut Io) {
        match digests.kind {
            DigestsKind::Notice => {
                if let Some(cluster) = digests.cluster {
                    self.receive_cluster_digest(&digests.node, cluster, view, io);
                }
                for (network, digest) in &digests.networks {
                    self.receive_network_digest(network, &digests.node, *digest, view, io);
                }
            }
            DigestsKind::Question(number) => self.answer(digests, number, view, io),
            DigestsKind::Answer(GREETING) => {}
            DigestsKind::Answer(number) => self.receive_answer(digests, number, view, io),
        }
    }

    /// Sends a member a question about no network. The question and its answer say whether their senders are searching.
    pub(crate) fn greet(&self, to: SocketAddr, view: View<'_>, io: &mut Io) {
        let question = Digests {
            kind: DigestsKind::Question(GREETING),
            ..notice(None, view, io)
        };
        send_digests(to, question, &[], view, io);
    }

    /// Answers a question with this node's digests of the cluster and of the same networks.
    fn answer(&self, question: &Digests, number: u64, view: View<'_>, io: &mut Io) {
        let Some(addr) = io.roster.addr(&question.node) else {
            return;
        };
        // A message has the networks with the same flags.
        let mut groups: BTreeMap<[bool; 3], Vec<NetworkId>> = BTreeMap::new();
        for (network, _) in &question.networks {
            if view.cluster.is_attached(network, &question.node) && !self.is_receiving(network) {
                let is_incomplete = !view.tables.is_complete(network);
                let awaits_holder = is_incomplete && view.cluster.absent_holder(network).is_some();
                let flags = [self.is_ready(network), is_incomplete, awaits_holder];
                groups.entry(flags).or_default().push(network.clone());
            }
        }
        // Send an answer even without networks, because the asker also needs the digest of the cluster.
        if groups.is_empty() {
            groups.insert([false; 3], Vec::new());
        }
        for ([is_ready, is_incomplete, awaits_holder], networks) in groups.into_iter().rev() {
            let answer = Digests {
                kind: DigestsKind::Answer(number),
                is_ready,
                is_incomplete,
                awaits_holder,
                ..notice(Some(view.cluster.digest()), view, io)
            };
            send_digests(addr, answer, &networks, view, io);
        }
    }

    /// Schedules the next round.
    pub(crate) fn schedule_digest_round(&self, io: &mut Io) {
        let jitter = io.rng.random_range(0.8..1.2);
        let after = self.config.digest_period.mul_f64(jitter);
        io.set_timer(after, TimerKind::DigestRound);
    }
}

/// Removes from `left` the networks that `node` is attached to, and returns them.
fn take_shared(left: &mut Vec<NetworkId>, node: &NodeId, view: View<'_>) -> Vec<NetworkId> {
    let is_shared = |network: &mut NetworkId| view.cluster.is_attached(network, node);
    left.extract_if(.., is_shared).collect()
}

fn notice(cluster: Option<Digest>, view: View<'_>, io: &Io) -> Digests {
    Digests {
        node: io.me.clone(),
        kind: DigestsKind::Notice,
        cluster,
        networks: Vec::new(),
        unix_ms: io.unix_ms(view.now),
        is_ready: false,
        is_searching: io.is_searching,
        is_incomplete: false,
        awaits_holder: false,
    }
}

/// Adds the digests of some networks to a message and sends it, in as few datagrams as possible.
pub(super) fn send_digests(
    to: SocketAddr,
    mut message: Digests,
    networks: &[NetworkId],
    view: View<'_>,
    io: &mut Io,
) {
    let head = HEAD_BYTES + io.me.as_str().len();
    let mut bytes = head;
    for network in networks {
        let Some(digest) = view.tables.digest(network) else {
            continue;
        };
        let more = NETWORK_BYTES + network.as_str().len();
        if bytes + more > io.message_bytes_max() {
            io.send_gossip(to, &Message::Digests(message.clone()).encode());
            message.cluster = None;
            bytes = head;
            message.networks.clear();
        }
        bytes += more;
        message.networks.push((network.clone(), digest));
    }
    io.send_gossip(to, &Message::Digests(message).encode());
}
