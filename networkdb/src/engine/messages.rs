//! Routes messages of other nodes to the parts of the engine.
//!
//! Some messages concern several parts. This file then calls them in order: first the parts that apply records, then
//! the session that answers.

use std::net::SocketAddr;
use std::time::Instant;

use bytes::Bytes;

use super::Engine;
use super::apply::Source;
use super::context::{KIND_GOSSIP, KIND_STOP, KIND_SWIM};
use super::io::{Question, StreamId};
use super::sessions::Received;
use crate::wire::{self, Message, Offer, PushPull, Route};

/// Reason for closing the stream of a barred node.
const BARRED: &str = "one of the two nodes was removed from the cluster";

impl Engine {
    /// Handles a datagram.
    pub(super) fn receive_datagram(&mut self, from: SocketAddr, mut payload: Bytes, now: Instant) {
        if payload.is_empty() {
            self.io.stats.refused_malformed += 1;
            return;
        }
        let body = payload.split_off(1);
        match payload[0] {
            KIND_SWIM => self.cluster.handle_packet(&body, from, now, &mut self.io),
            KIND_GOSSIP => self.receive_gossip(from, body, now),
            KIND_STOP => self.cluster.receive_stop(&body, now, &mut self.io),
            _ => self.io.stats.skipped_unknown += 1,
        }
    }

    fn receive_gossip(&mut self, from: SocketAddr, body: Bytes, now: Instant) {
        let broadcast = &mut self.broadcast;
        let stats = &mut self.io.stats;
        let decoded = wire::decode_unless(body.clone(), |message| {
            let is_repeat = broadcast.is_repeat(message, now);
            stats.events_repeated += u64::from(is_repeat);
            is_repeat
        });
        stats.skipped_unknown += decoded.unknown;
        stats.refused_malformed += decoded.malformed;
        // Forward along a broadcast tree only if the datagram has one message. Otherwise each message would be
        // forwarded separately, and one datagram would cause many.
        let route = Route::read(&body).filter(|_| decoded.messages.len() == 1);
        for message in decoded.messages {
            match message {
                Message::Table(record) => self.receive_writes(vec![record], route, now),
                Message::Records(records) => self.receive_writes(records, route, now),
                Message::Attachment(record) => self.receive_attachment(record, from, now),
                Message::Node(record) => self.receive_node(record, from, now),
                Message::Call(call) => {
                    self.cluster.receive_call(&call, from, now, &mut self.io);
                    self.route_events(now);
                }
                Message::Answer(answer) => {
                    self.cluster.receive_answer(&answer, now, &mut self.io);
                    self.route_events(now);
                }
                Message::NetworkDigest {
                    network,
                    node,
                    digest,
                } => {
                    let (sessions, view, io) = self.sessions(now);
                    sessions.receive_network_digest(&network, &node, digest, view, io);
                }
                Message::ClusterDigest { node, digest } => {
                    let (sessions, view, io) = self.sessions(now);
                    sessions.receive_cluster_digest(&node, digest, view, io);
                }
                Message::Digests(digests) => {
                    let node = digests.node.tag();
                    let unix_ms = digests.unix_ms;
                    self.cluster
                        .compare_clocks(node, unix_ms, now, &mut self.io);
                    self.note_search_of(&digests, now);
                    let (sessions, view, io) = self.sessions(now);
                    sessions.receive_digests(&digests, view, io);
                }
                Message::ConfirmRequest(request) => self.receive_confirm_request(&request, now),
                Message::ConfirmResponse(response) => self.receive_confirm_response(&response, now),
                Message::Release(release) => self.receive_release(&release, now),
                Message::CopyRequest(request) => self.receive_copy_request(request),
                Message::StoreRequest(request) => self.receive_store_request(&request, now),
                Message::StoreResponse(response) => self.receive_store_response(response, now),
                Message::PushPull(_)
                | Message::Offer(_)
                | Message::Narrow(_)
                | Message::Ranges(_)
                | Message::Attachments { .. }
                | Message::Inspect { .. }
                | Message::Refusal(_)
                | Message::SyncEnd { .. } => self.io.stats.skipped_unknown += 1,
            }
        }
    }

    /// Handles a frame of a stream.
    pub(super) fn receive_frame(&mut self, id: StreamId, payload: Bytes, now: Instant) {
        let route = Route::read(&payload);
        for message in self.sessions.decode(id, payload, now, &mut self.io) {
            if let Message::PushPull(PushPull { node, .. })
            | Message::Offer(Offer { node, .. })
            | Message::Inspect { node, .. } = &message
                && self.cluster.is_barred(node.tag())
            {
                self.sessions.abandon(id, BARRED, now, &mut self.io);
                self.route_events(now);
                return;
            }
            let (sessions, view, io) = self.sessions(now);
            if let Some(message) = sessions.receive_inspection(id, message, view, io) {
                self.receive_message(id, message, route, now);
            }
            self.route_events(now);
        }
        let (sessions, view, io) = self.sessions(now);
        sessions.send_frames(id, view, io);
    }

    fn receive_message(
        &mut self,
        id: StreamId,
        message: Message,
        route: Option<Route>,
        now: Instant,
    ) {
        match message {
            Message::PushPull(part) => self.receive_exchange(id, &part, now),
            Message::Offer(offer) => {
                let network = offer.network_time;
                let table = offer.table_time;
                self.io.clocks.follow(network, table);
                self.apply_attachments(&offer.attachments, false, now);
                let (sessions, view, io) = self.sessions(now);
                sessions.receive_offer(id, offer, view, io);
            }
            Message::Narrow(narrow) => {
                let (sessions, view, io) = self.sessions(now);
                sessions.receive_narrow(id, &narrow, view, io);
            }
            Message::Ranges(ranges) => {
                let network = ranges.network_time;
                let table = ranges.table_time;
                self.io.clocks.follow(network, table);
                let (sessions, view, io) = self.sessions(now);
                sessions.receive_ranges(id, ranges, view, io);
            }
            Message::Attachments {
                network,
                mut attachments,
            } => {
                let (sessions, view, io) = self.sessions(now);
                if sessions.receive_attachments(id, &network, &attachments, view, io) {
                    attachments.retain(|record| record.network == network);
                    self.apply_attachments(&attachments, true, now);
                }
            }
            Message::Inspect {
                network,
                node,
                hash_table,
            } => {
                let question = Question {
                    network,
                    hash_table,
                };
                let (sessions, view, io) = self.sessions(now);
                sessions.receive_question(id, question, &node, view, io);
            }
            Message::Records(records) => self.receive_records(id, records, route, now),
            Message::Table(record) => self.receive_records(id, vec![record], route, now),
            Message::Refusal(refusal) => {
                self.sessions
                    .receive_refusal(id, refusal, now, &mut self.io);
            }
            Message::SyncEnd { network } => {
                let (sessions, view, io) = self.sessions(now);
                sessions.receive_end(id, &network, view, io);
            }
            Message::Attachment(_)
            | Message::Node(_)
            | Message::Call(_)
            | Message::Answer(_)
            | Message::NetworkDigest { .. }
            | Message::ClusterDigest { .. }
            | Message::Digests(_)
            | Message::ConfirmRequest(_)
            | Message::ConfirmResponse(_)
            | Message::Release(_)
            | Message::CopyRequest(_)
            | Message::StoreRequest(_)
            | Message::StoreResponse(_) => self.io.stats.skipped_unknown += 1,
        }
    }

    fn receive_records(
        &mut self,
        id: StreamId,
        records: Vec<crate::record::TableRecord>,
        route: Option<Route>,
        now: Instant,
    ) {
        let (sessions, view, io) = self.sessions(now);
        match sessions.receive_records(id, records, route, view, io) {
            Some(Received::Fed(records)) => self.receive_writes(records, None, now),
            Some(Received::Routed(mut records)) => {
                records.retain(|record| self.receive_pushed(record, Source::Routed, now));
                let (sessions, view, io) = self.sessions(now);
                sessions.pass_on(id, &records, view, io);
            }
            Some(Received::Synced(records)) => self.receive_synced(records, now),
            None => {}
        }
    }

    /// Applies a message of an exchange of the cluster state, and answers it.
    fn receive_exchange(&mut self, id: StreamId, part: &PushPull, now: Instant) {
        let (sessions, view, io) = self.sessions(now);
        if !sessions.receive_exchange(id, part, view, io) {
            return;
        }
        if let Some(took) = self.sessions.take_exchange_age(id, now) {
            self.cluster.measure_exchange(took);
        }
        let before = self.cluster.digest();
        let opened_to = self.sessions.opened_to(id);
        self.import_cluster(part, opened_to, now);
        let is_news = self.cluster.digest() != before;
        let (sessions, view, io) = self.sessions(now);
        sessions.answer_exchange(id, part, is_news, view, io);
    }

    /// Applies what another node knows of the cluster. `opened_to` is that node's address if this node has opened the
    /// exchange.
    pub(super) fn import_cluster(
        &mut self,
        part: &PushPull,
        opened_to: Option<SocketAddr>,
        now: Instant,
    ) {
        // A node that returns must not be up before its new stamps have ended the entries of its last run.
        if self.io.roster.addr(&part.node).is_none() {
            let its_own = part.attachments.iter().filter(|it| it.node == part.node);
            self.apply_attachments(&Vec::from_iter(its_own.cloned()), opened_to.is_some(), now);
        }
        let is_accepted = self.cluster.import(part, opened_to, now, &mut self.io);
        self.route_events(now);
        self.drain_detector(now);
        if is_accepted {
            self.apply_attachments(&part.attachments, opened_to.is_some(), now);
        }
    }
}
