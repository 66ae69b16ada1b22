//! Sessions: conversations with single nodes over streams, and the rules for when they start.
//!
//! A stream carries whole messages in order and has one [`Purpose`]: to exchange the cluster state, to sync or compare
//! a network, or to send a burst of writes to a peer (a *feed*). [`Sessions`] runs these streams. The type also decides
//! when a network is compared with a peer, what differs, and which records are sent. It reads the other parts of the
//! engine through a [`View`] and changes none of them: received records are returned to the caller, which applies them.
//!
//! Frames are passed to the driver a few at a time, and further frames are encoded when one has been sent. So a slow
//! peer costs a bounded amount of memory. A stream that is idle for `stream_timeout`, or whose peer goes down, is
//! closed. The next digest that differs opens a new stream.
//!
//! Implements `docs/internals/protocol.md`, section "Anti-entropy".
//!
//! Tests: `simulate sync`, `simulate first_read`.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use bytes::Bytes;

use super::broadcast::Broadcast;
use super::cluster::ClusterState;
use super::context::{Event, Io};
use super::deadlines::Deadline;
use super::io::{Output, StreamId};
use super::tables::Tables;
use crate::config::{CheckedConfig, Rule};
use crate::engine::lag::Deferral;
use crate::histogram::Histogram;
use crate::id::{NetworkId, NodeTag};
use crate::wire::{self, Message};

mod complete;
mod digests;
mod exchange;
mod feed;
mod first_read;
mod handover;
mod inspect;
mod progress;
mod questions;
mod ranges;
mod ready;
mod relay;
mod schedule;
mod selection;
mod stream;
mod sync;

pub(crate) use sync::Received;

use feed::Feeds;
use questions::Questions;
use relay::Relays;
use schedule::{NetworkSync, cancel_digests};
use stream::{FRAMES_IN_FLIGHT, Purpose, Stream, Streams};

/// Reason for closing a stream whose peer sent an unexpected message.
const PROTOCOL_BROKEN: &str = "the other node broke the protocol";

/// All streams, and the state of each network's syncs and feeds.
#[derive(Debug)]
pub(crate) struct Sessions {
    config: CheckedConfig,
    streams: Streams,
    /// The networks that this node is attached to.
    networks: BTreeMap<NetworkId, NetworkSync>,
    feeds: BTreeMap<NetworkId, Feeds>,
    relays: Relays,
    questions: Questions,
    cluster_repair: Deferral,
    convergence: Histogram,
}

/// The parts that sessions read, for one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View<'a> {
    pub tables: &'a Tables,
    pub cluster: &'a ClusterState,
    pub broadcast: &'a Broadcast,
    pub now: Instant,
}

impl Sessions {
    pub(crate) fn new(config: CheckedConfig) -> Self {
        Self {
            config,
            streams: Streams::default(),
            networks: BTreeMap::new(),
            feeds: BTreeMap::new(),
            relays: Relays::default(),
            questions: Questions::default(),
            cluster_repair: Deferral::default(),
            convergence: Histogram::default(),
        }
    }

    /// Creates the sync state for a network that this node attaches to.
    pub(crate) fn open_network(&mut self, network: &NetworkId, is_resumed: bool) {
        let is_resumed = is_resumed && self.config.is_enabled(Rule::AdoptOwnEntries);
        let new = NetworkSync::new(is_resumed);
        self.networks.insert(network.clone(), new);
    }

    /// Ends the first read, the scheduled digests and the feeds of a network that this node has left.
    pub(crate) fn close_network(&mut self, network: &NetworkId, view: View<'_>, io: &mut Io) {
        self.stop_first_read(network, view.now, io);
        self.networks.remove(network);
        cancel_digests(network, io);
        self.close_feeds(network, view, io);
        self.feeds.remove(network);
    }

    /// Opens a stream. Returns `None` if too many are open.
    fn open_stream(
        &mut self,
        peer: SocketAddr,
        purpose: Purpose,
        outbox: VecDeque<Bytes>,
        view: View<'_>,
        io: &mut Io,
    ) -> Option<StreamId> {
        if self.streams.count(true) >= self.config.streams_max {
            io.stats.refused_streams += 1;
            return None;
        }
        let stream = self.streams.next_id();
        // An exchange accepts any node at the address (tag 0), because one purpose of the exchange is to find out which
        // node is there.
        let node = match purpose {
            Purpose::Exchange(_) => NodeTag(0),
            Purpose::Unknown
            | Purpose::Sync(_)
            | Purpose::InspectRequest(_)
            | Purpose::InspectResponse(_)
            | Purpose::Feed(_) => io.roster.tag_at(peer),
        };
        io.push(Output::OpenStream {
            stream,
            to: peer,
            node,
        });
        let mut new = Stream::new(peer, purpose, outbox, view.now);
        new.round = self.questions.round;
        self.insert_stream(stream, new, io);
        self.send_frames(stream, view, io);
        Some(stream)
    }

    fn insert_stream(&mut self, id: StreamId, stream: Stream, io: &mut Io) {
        let timeout = self.config.stream_timeout;
        io.set_deadline(timeout, Deadline::StreamIdle(id), stream.active);
        self.streams.insert(id, stream);
    }

    /// Accepts a stream that another node has opened, or closes it if too many are open.
    pub(crate) fn accept(&mut self, id: StreamId, peer: SocketAddr, now: Instant, io: &mut Io) {
        if self.streams.count(false) >= self.config.streams_max {
            io.stats.refused_streams += 1;
            io.push(Output::CloseStream { stream: id });
            return;
        }
        let stream = Stream::new(peer, Purpose::Unknown, VecDeque::new(), now);
        self.insert_stream(id, stream, io);
    }

    /// Decodes a frame of a stream. The caller passes each message on, and then calls [`Self::send_frames`].
    pub(crate) fn decode(
        &mut self,
        id: StreamId,
        payload: Bytes,
        now: Instant,
        io: &mut Io,
    ) -> Vec<Message> {
        let Some(stream) = self.streams.get_mut(id) else {
            return Vec::new();
        };
        stream.active = now;
        let decoded = wire::decode_frame(payload);
        io.stats.skipped_unknown += decoded.unknown;
        io.stats.refused_malformed += decoded.malformed;
        if decoded.malformed > 0 {
            self.abandon(id, "the other node sent a malformed message", now, io);
            return Vec::new();
        }
        decoded.messages
    }

    /// Returns the address to which this node has opened a stream.
    pub(crate) fn opened_to(&self, id: StreamId) -> Option<SocketAddr> {
        let mut outgoing = self.streams.outgoing();
        let stream = outgoing.find(|(outgoing, _)| *outgoing == id);
        stream.map(|(_, stream)| stream.peer)
    }

    /// Handles the notice that a frame has been sent.
    pub(crate) fn frame_sent(&mut self, id: StreamId, view: View<'_>, io: &mut Io) {
        if let Some(stream) = self.streams.get_mut(id) {
            stream.in_flight = stream.in_flight.saturating_sub(1);
            stream.active = view.now;
            self.send_frames(id, view, io);
        }
    }

    /// Handles the end of a connection.
    pub(crate) fn closed(&mut self, id: StreamId, error: Option<&str>, now: Instant, io: &mut Io) {
        if let Some(stream) = self.streams.remove(id) {
            let is_done = stream.is_closing && error.is_none();
            let reason = error.unwrap_or("the connection was closed");
            let outcome = if is_done { Ok(()) } else { Err(reason) };
            self.ended(id, stream, outcome, now, io);
        }
    }

    /// Passes frames of a stream to the driver, as many as may be in flight.
    pub(crate) fn send_frames(&mut self, id: StreamId, view: View<'_>, io: &mut Io) {
        loop {
            let Some(stream) = self.streams.get_mut(id) else {
                return;
            };
            if stream.in_flight >= FRAMES_IN_FLIGHT {
                return;
            }
            let next = match stream.outbox.pop_front() {
                Some(frame) => Some(frame),
                None => self.next_frame(id, view, io),
            };
            let Some(stream) = self.streams.get_mut(id) else {
                return;
            };
            let Some(frame) = next else {
                if stream.is_closing && stream.in_flight == 0 {
                    self.close(id, Ok(()), view.now, io);
                }
                return;
            };
            stream.in_flight += 1;
            // Do not compress the frames of feeds here. They are shared between peers, and were compressed when they
            // were made.
            let payload = match matches!(stream.purpose, Purpose::Feed(_)) {
                true => frame,
                false => wire::compressed(frame),
            };
            io.push(Output::SendFrame {
                stream: id,
                payload,
            });
        }
    }

    /// Makes the next frame of a stream, as its purpose requires.
    fn next_frame(&mut self, id: StreamId, view: View<'_>, io: &mut Io) -> Option<Bytes> {
        let stream = self.streams.get_mut(id)?;
        match &mut stream.purpose {
            Purpose::Sync(sync) => {
                let frame = sync.next_frame(view, io)?;
                // The side that opened the stream sends last, so it closes the stream.
                stream.is_closing |= sync.is_done() && matches!(id, StreamId::Outgoing(_));
                Some(frame)
            }
            Purpose::InspectResponse(response) => response.next_frame(view),
            Purpose::Feed(_) if self.relays.is_branch(id) => {
                let timeout = self.config.stream_timeout;
                self.relays.next_frame(id, timeout, view.now, io)
            }
            Purpose::Feed(network) => {
                let feeds = self.feeds.get_mut(network)?;
                feeds.next_frame(id, network, view, io)
            }
            Purpose::Unknown | Purpose::Exchange(_) | Purpose::InspectRequest(_) => None,
        }
    }

    /// Closes a stream before its purpose is fulfilled.
    pub(crate) fn abandon(&mut self, id: StreamId, reason: &str, now: Instant, io: &mut Io) {
        self.close(id, Err(reason), now, io);
    }

    fn close(&mut self, id: StreamId, outcome: Result<(), &str>, now: Instant, io: &mut Io) {
        if let Some(stream) = self.streams.remove(id) {
            io.push(Output::CloseStream { stream: id });
            self.ended(id, stream, outcome, now, io);
        }
    }

    fn ended(
        &mut self,
        id: StreamId,
        stream: Stream,
        outcome: Result<(), &str>,
        now: Instant,
        io: &mut Io,
    ) {
        io.cancel_deadline(&Deadline::StreamIdle(id));
        if outcome.is_ok() {
            self.note_success(id, &stream, now, io);
        }
        match stream.purpose {
            Purpose::Unknown | Purpose::InspectResponse(_) => {}
            Purpose::InspectRequest(request) => request.ended(outcome, io),
            Purpose::Exchange(exchange) => {
                let end = exchange.ended(stream.peer, outcome, io);
                io.emit(Event::ExchangeEnded(end));
            }
            Purpose::Sync(sync) => self.sync_ended(sync.network(), outcome.is_ok(), now, io),
            Purpose::Feed(network) => {
                self.relay_ended(id, now, io);
                self.feed_ended(id, &network, outcome.is_err(), now, io);
            }
        }
    }

    /// Closes a stream that has been idle for too long.
    pub(crate) fn check_idle(&mut self, id: StreamId, now: Instant, io: &mut Io) {
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        let idle = stream.idle(now);
        let timeout = self.config.stream_timeout;
        if idle >= timeout {
            let reason = format!("no answer within {timeout:?}");
            self.abandon(id, &reason, now, io);
        } else {
            io.set_deadline(timeout - idle, Deadline::StreamIdle(id), now);
        }
    }

    /// Closes the streams that this node has opened to an address.
    pub(crate) fn close_to(&mut self, peer: SocketAddr, now: Instant, io: &mut Io) {
        let to_peer = self.streams.outgoing();
        let to_peer = to_peer.filter(|(_, stream)| stream.peer == peer);
        let to_peer: Vec<StreamId> = to_peer.map(|(id, _)| id).collect();
        for id in to_peer {
            self.abandon(id, "the other node went down", now, io);
        }
    }

    /// Closes all streams and forgets all networks, because this node leaves the cluster.
    pub(crate) fn clear(&mut self, now: Instant, io: &mut Io) {
        for id in self.streams.ids() {
            self.abandon(id, "this node left the cluster", now, io);
        }
        let networks: Vec<NetworkId> = self.networks.keys().cloned().collect();
        for network in networks {
            self.stop_first_read(&network, now, io);
            cancel_digests(&network, io);
        }
        self.networks.clear();
        self.feeds.clear();
    }
}

#[cfg(test)]
mod tests;
