//! Exchanges of the cluster state.
//!
//! A member whose digest differs opens a stream. (1) The opener sends one digest for each range of nodes; nodes are
//! assigned to ranges by the hash of their id. (2) The other side lists the ranges that differ, and sends its records
//! in those ranges. (3) The opener sends its records in these ranges, except those that it has just received. Every
//! message also carries the sender's own record and its clocks. The cluster state provides and applies the records.
//!
//! Implements `docs/internals/protocol.md`, section "Cluster state".

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::{PROTOCOL_BROKEN, Purpose, Sessions, View};
use crate::engine::cluster::{LastFrame, Requested};
use crate::engine::context::{ExchangeEnd, Io};
use crate::engine::io::{JoinToken, OWN_ADDRESS, Output, StreamId};
use crate::engine::lag::Deferral;
use crate::id::NodeId;
use crate::record::{AttachmentRecord, Digest, NodeRecord};
use crate::wire::{Message, PushPull, Refusal};

/// Maximum number of concurrent exchanges that this node opens because digests differ. Further exchanges would bring
/// mostly the same records.
const EXCHANGES_MAX: usize = 2;

/// State of one exchange.
#[derive(Debug, Default)]
pub(super) struct Exchange {
    /// Requests to join that wait for the exchange.
    joins: Vec<JoinToken>,
    /// Digests of the records that were received in this exchange. These records are not sent back.
    received: Vec<Digest>,
    /// True if the exchange brought records that this node did not have.
    pub is_news: bool,
    /// True if the other node already had this node's record and attachments.
    pub is_informed: bool,
    /// True if the contacted address belongs to this node itself.
    is_own: bool,
    /// The limit on the number of nodes that made the other node refuse this node. `None` if this node was not refused.
    refusal: Option<Refusal>,
    /// Time at which this node opened the exchange. Cleared by the first answer.
    opened: Option<Instant>,
}

impl Exchange {
    /// Ends the exchange. A failure is reported to the waiting joins at once. A success is reported later by the
    /// cluster state, when the newly learned nodes have answered.
    pub(super) fn ended(
        self,
        peer: SocketAddr,
        outcome: Result<(), &str>,
        io: &mut Io,
    ) -> ExchangeEnd {
        let is_ok = outcome.is_ok();
        if is_ok {
            io.stats.push_pulls_completed += 1;
        } else {
            io.stats.push_pulls_failed += 1;
        }
        let mut joins = self.joins;
        if let Err(error) = outcome {
            for join in joins.drain(..) {
                let result = Err(error.to_owned());
                io.push(Output::Joined { join, result });
            }
        }
        ExchangeEnd {
            peer,
            is_ok,
            is_news: self.is_news,
            is_informed: self.is_informed,
            own_addr: self.is_own.then_some(peer),
            refusal: self.refusal,
            joins,
        }
    }
}

impl Sessions {
    /// Handles a digest of the cluster state that this node has not asked for.
    pub(crate) fn receive_cluster_digest(
        &mut self,
        node: &NodeId,
        digest: Digest,
        view: View<'_>,
        io: &mut Io,
    ) {
        if digest != view.cluster.digest()
            && self
                .cluster_repair
                .defers(self.config.digest_period, view.now, io)
        {
            io.stats.digests_different += 1;
            return;
        }
        self.cluster_repair = Deferral::default();
        self.compare_cluster(node, digest, view, io);
    }

    /// Compares another node's digest of the cluster state with ours, and opens an exchange if they differ.
    pub(super) fn compare_cluster(
        &mut self,
        node: &NodeId,
        digest: Digest,
        view: View<'_>,
        io: &mut Io,
    ) {
        if digest == view.cluster.digest() {
            io.stats.digests_equal += 1;
            return;
        }
        io.stats.digests_different += 1;
        let addr = io.roster.addr(node).filter(|_| *node != io.me);
        if let Some(addr) = addr
            && self.streams.exchanges().count() < EXCHANGES_MAX
        {
            self.open_exchange(addr, None, view, io);
        }
    }

    /// Exchanges the cluster state with the node at an address, and reports the result to `join`. Returns false if too many
    /// streams are open.
    pub(crate) fn open_exchange(
        &mut self,
        to: SocketAddr,
        join: Option<JoinToken>,
        view: View<'_>,
        io: &mut Io,
    ) -> bool {
        let running = self.streams.exchanges().find(|(_, peer)| *peer == to);
        if let Some((id, _)) = running
            && let Some(exchange) = self.streams.exchange(id)
        {
            exchange.joins.extend(join);
            return true;
        }
        let last = LastFrame {
            compare: Some(view.cluster.node_digests()),
            differing: None,
        };
        let nothing = Requested::Nothing;
        let outbox = view.cluster.frames(&nothing, &[], last, view.now, io);
        let exchange = Exchange {
            joins: join.into_iter().collect(),
            opened: Some(view.now),
            ..Exchange::default()
        };
        let opened = self.open_stream(to, Purpose::Exchange(exchange), outbox, view, io);
        if let (None, Some(join)) = (opened, join) {
            let result = Err("too many streams are open".to_owned());
            io.push(Output::Joined { join, result });
        }
        opened.is_some()
    }

    /// Accepts a message of an exchange, or closes the stream if the message is unexpected. Returns true if the message
    /// was accepted.
    ///
    /// The caller applies the records in the message, and then calls [`Self::answer_exchange`].
    pub(crate) fn receive_exchange(
        &mut self,
        id: StreamId,
        part: &PushPull,
        view: View<'_>,
        io: &mut Io,
    ) -> bool {
        let Some(stream) = self.streams.get_mut(id) else {
            return false;
        };
        if let Purpose::Exchange(exchange) = &mut stream.purpose
            && part.node == io.me
            && part
                .nodes
                .iter()
                .any(|record| view.cluster.has_signed(&record.signed))
        {
            exchange.is_own = true;
            self.abandon(id, OWN_ADDRESS, view.now, io);
            return false;
        }
        match &mut stream.purpose {
            Purpose::Unknown if matches!(id, StreamId::Incoming(_)) => true,
            Purpose::Exchange(exchange) if !stream.is_closing => {
                let nodes = part.nodes.iter().map(NodeRecord::digest);
                let attachments = part.attachments.iter().map(AttachmentRecord::digest);
                exchange.received.extend(nodes.chain(attachments));
                true
            }
            Purpose::Unknown
            | Purpose::Exchange(_)
            | Purpose::Sync(_)
            | Purpose::InspectRequest(_)
            | Purpose::InspectResponse(_)
            | Purpose::Feed(_) => {
                self.abandon(id, PROTOCOL_BROKEN, view.now, io);
                false
            }
        }
    }

    /// Ends an exchange because the other node has no room for this node. The joins that wait for the exchange fail
    /// with that reason.
    pub(crate) fn receive_refusal(
        &mut self,
        id: StreamId,
        refusal: Refusal,
        now: Instant,
        io: &mut Io,
    ) {
        let peer = self.opened_to(id);
        match self.streams.exchange(id).zip(peer) {
            Some((exchange, _)) => {
                exchange.refusal = Some(refusal);
                self.abandon(id, &refusal.to_string(), now, io);
            }
            None => self.abandon(id, PROTOCOL_BROKEN, now, io),
        }
    }

    /// Returns the time since this node opened an exchange. Returns `None` after the first call.
    pub(crate) fn take_exchange_age(&mut self, id: StreamId, now: Instant) -> Option<Duration> {
        let opened = self.streams.exchange(id)?.opened.take()?;
        Some(now.saturating_duration_since(opened))
    }

    /// Answers a message of an exchange whose records were applied.
    pub(crate) fn answer_exchange(
        &mut self,
        id: StreamId,
        part: &PushPull,
        is_news: bool,
        view: View<'_>,
        io: &mut Io,
    ) {
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        if !part.more {
            let mut is_over = true;
            let mut outbox = VecDeque::new();
            if matches!(stream.purpose, Purpose::Unknown) {
                stream.purpose = Purpose::Exchange(Exchange::default());
                // An opener that sends no digests has sent all its records instead. Such an opener gets all records of
                // this node.
                let compare = part.compare.as_ref();
                let differing = compare.map(|all| view.cluster.differing_nodes(all));
                is_over = differing.is_none();
                let requested = differing.clone();
                let requested = requested.map_or(Requested::Everything, Requested::Ranges);
                let last = LastFrame {
                    compare: None,
                    differing,
                };
                outbox = view.cluster.frames(&requested, &[], last, view.now, io);
                let opener = part.nodes.first().map(|record| &record.signed);
                let opener = opener.filter(|signed| signed.node == part.node);
                if let Some(refusal) = opener.and_then(|signed| view.cluster.refusal_of(signed)) {
                    outbox.push_front(Message::Refusal(refusal).encode());
                }
            } else if let (Some(differing), Purpose::Exchange(exchange)) =
                (&part.differing, &mut stream.purpose)
            {
                let mut received = std::mem::take(&mut exchange.received);
                received.sort_unstable();
                let requested = Requested::Ranges(differing.clone());
                let last = LastFrame::default();
                let cluster = view.cluster;
                exchange.is_informed = cluster.is_known_to(&requested, &received, view.now);
                outbox = cluster.frames(&requested, &received, last, view.now, io);
            }
            stream.is_closing = is_over;
            stream.outbox.extend(outbox);
        }
        if let Some(exchange) = self.streams.exchange(id) {
            exchange.is_news |= is_news;
        }
    }
}
