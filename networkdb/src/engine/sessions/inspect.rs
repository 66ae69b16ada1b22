//! Comparison of a network with the state of one other node, key by key.
//!
//! The requester opens a stream, and the other node offers range digests of its tables, as in a sync. The requester
//! lists the ranges that differ, and receives the versions of the other node's records in those ranges, without values.
//! The requester compares these versions with its own. A record that both nodes hold in the same version is not a
//! difference, even if only one node shows it to readers. Nodes also differ for a moment while records are in flight,
//! so the caller repeats the comparison to find the lasting differences.
//!
//! Nothing changes on either side, with one exception. If readers of the two nodes see different entries of the
//! requested table although the table's digests are equal, a sync of the whole table follows.
//!
//! A node answers only requesters that are attached to the network, and only while it is not about to detach. Implements
//! `docs/internals/protocol.md`, section "Anti-entropy".

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::ranges::differing;
use super::selection::Selection;
use super::sync::offer_frames;
use super::{PROTOCOL_BROKEN, Purpose, Sessions, View};
use crate::engine::context::Io;
use crate::engine::io::{Difference, InspectToken, Inspected, Output, Question, StreamId};
use crate::id::{Key, NetworkId, NodeId, TableName, Version};
use crate::record::{Body, StateHash, TableRecord};
use crate::wire::{Message, Offer, Ranges, TableDigest, TableRanges};

/// Largest number of keys in the result.
const KEYS_MAX: usize = 1_000;

/// State of a comparison on the side that has requested it.
#[derive(Debug)]
pub(super) struct InspectRequest {
    token: InspectToken,
    question: Question,
    offered: Vec<TableDigest>,
    /// True once the differing ranges were sent. The other node is then listing its records in these ranges.
    is_listing: bool,
    /// Our records in the differing ranges, except the records that the other node holds too.
    selection: Selection,
    found: BTreeMap<(TableName, Key), (Option<Version>, Option<Version>)>,
    /// True if more keys differ than `found` may hold.
    is_cut: bool,
    hash: Option<StateHash>,
    is_hash_different: bool,
    is_done: bool,
}

/// State of a comparison on the side that answers.
#[derive(Debug)]
pub(super) struct InspectResponse {
    network: NetworkId,
    /// The records to be listed, once the ranges are known.
    selection: Option<Selection>,
    is_done: bool,
}

impl InspectRequest {
    fn new(token: InspectToken, question: Question) -> Self {
        Self {
            token,
            question,
            offered: Vec::new(),
            is_listing: false,
            selection: Selection::default(),
            found: BTreeMap::new(),
            is_cut: false,
            hash: None,
            is_hash_different: false,
            is_done: false,
        }
    }

    /// Records or updates the difference under a key, unless too many differences are recorded already.
    fn note(
        &mut self,
        table: &TableName,
        key: &Key,
        update: impl FnOnce(&mut (Option<Version>, Option<Version>)),
    ) {
        let name = (table.clone(), key.clone());
        if self.found.len() >= KEYS_MAX && !self.found.contains_key(&name) {
            self.is_cut = true;
        } else {
            update(self.found.entry(name).or_default());
        }
    }

    /// Handles a message. Returns false if the message is unexpected. Frames to be sent are added to `outbox`.
    fn receive(
        &mut self,
        message: Message,
        tables_max: usize,
        outbox: &mut VecDeque<Bytes>,
        view: View<'_>,
        io: &Io,
    ) -> bool {
        match message {
            Message::Offer(offer) => self.offered(offer, tables_max, outbox, view, io),
            Message::Records(records) => self.listed(&records, view),
            Message::Table(record) => self.listed(&[record], view),
            Message::SyncEnd { network } => self.list_ended(&network, view),
            Message::Attachment(_)
            | Message::Node(_)
            | Message::NetworkDigest { .. }
            | Message::ClusterDigest { .. }
            | Message::Digests(_)
            | Message::PushPull(_)
            | Message::Narrow(_)
            | Message::Ranges(_)
            | Message::Attachments { .. }
            | Message::Inspect { .. }
            | Message::Call(_)
            | Message::Answer(_)
            | Message::ConfirmRequest(_)
            | Message::ConfirmResponse(_)
            | Message::Release(_)
            | Message::CopyRequest(_)
            | Message::StoreRequest(_)
            | Message::StoreResponse(_)
            | Message::Refusal(_) => false,
        }
    }

    fn offered(
        &mut self,
        offer: Offer,
        tables_max: usize,
        outbox: &mut VecDeque<Bytes>,
        view: View<'_>,
        io: &Io,
    ) -> bool {
        let fits = self.offered.len() + offer.tables.len() <= tables_max;
        if self.question.network != offer.network || self.is_listing || !fits {
            return false;
        }
        self.offered.extend(offer.tables);
        self.hash = offer.state_hash;
        if offer.more {
            return true;
        }
        let tables = view.tables.tables_of(&offer.network);
        let ranges = differing(&tables, &std::mem::take(&mut self.offered));
        self.compare_hashes(&ranges, view);
        if ranges.is_empty() {
            self.is_done = true;
            return true;
        }
        self.is_listing = true;
        self.selection = Selection::of(ranges.clone());
        let message = Message::Ranges(Ranges {
            network: offer.network,
            node: io.me.clone(),
            network_time: io.clocks.network.now(),
            table_time: io.clocks.table.now(),
            tables: ranges,
        });
        outbox.push_back(message.encode());
        true
    }

    /// Compares the hashes of the requested table, but only if both nodes hold the same records in that table.
    fn compare_hashes(&mut self, differing: &[TableRanges], view: View<'_>) {
        let Question {
            network,
            hash_table,
        } = &self.question;
        if let (Some(theirs), Some(table)) = (self.hash, hash_table)
            && differing
                .iter()
                .all(|ranges| ranges.table.as_str() != table.as_str())
        {
            let ours = view.tables.state_hash(network, table);
            self.is_hash_different = ours.is_some_and(|ours| ours != theirs);
        }
    }

    /// Compares the versions that the other node has listed with ours.
    fn listed(&mut self, records: &[TableRecord], view: View<'_>) -> bool {
        if !self.is_listing {
            return false;
        }
        for record in records {
            let table = view.tables.table(&self.question.network, &record.table);
            let held =
                table.and_then(|table| table.inspect(record.key.as_str(), |held| held.version()));
            if held.as_ref() != Some(&record.version) {
                let there = record.version.clone();
                self.note(&record.table, &record.key, |(_, found)| {
                    *found = Some(there);
                });
            }
        }
        self.selection.exclude(records);
        true
    }

    /// Handles the end of the other node's list. Each of our records that was not in the list is added as a difference.
    fn list_ended(&mut self, network: &NetworkId, view: View<'_>) -> bool {
        if !self.is_listing || self.question.network != *network {
            return false;
        }
        let mut selection = std::mem::take(&mut self.selection);
        loop {
            let ours = selection.next_records(network, view.tables, view.now);
            if ours.is_empty() {
                self.is_done = true;
                return true;
            }
            for record in ours {
                let version = record.version;
                self.note(&record.table, &record.key, |(found, _)| {
                    *found = Some(version);
                });
            }
        }
    }

    /// Reports the result.
    pub(super) fn ended(self, outcome: Result<(), &str>, io: &mut Io) {
        let token = self.token;
        let result = match outcome {
            Err(reason) if !self.is_done => Err(reason.to_owned()),
            Ok(()) | Err(_) => Ok(self.into_result()),
        };
        io.push(Output::Inspected { token, result });
    }

    fn into_result(self) -> Inspected {
        let difference = |((table, key), (here, there))| Difference {
            table,
            key,
            here,
            there,
        };
        Inspected {
            differences: self.found.into_iter().map(difference).collect(),
            is_cut: self.is_cut,
            hash: self.hash,
            is_hash_different: self.is_hash_different,
        }
    }
}

impl InspectResponse {
    /// Handles a message. Returns false if it is unexpected.
    fn receive(&mut self, message: Message) -> bool {
        let Message::Ranges(ranges) = message else {
            return false;
        };
        if self.network != ranges.network || self.selection.is_some() || self.is_done {
            return false;
        }
        self.selection = Some(Selection::of(ranges.tables));
        true
    }

    /// Makes the next frame of the records to be listed.
    pub(super) fn next_frame(&mut self, view: View<'_>) -> Option<Bytes> {
        let selection = self.selection.as_mut().filter(|_| !self.is_done)?;
        let mut records = selection.next_records(&self.network, view.tables, view.now);
        for record in &mut records {
            if matches!(record.body, Body::Value(_)) {
                record.body = Body::Stub;
                // A stub (a record without a value) can only be encoded with a remaining retention time, so fill in
                // zero. The receiver ignores that time.
                record.residual = record.residual.or(Some(Duration::ZERO));
            }
        }
        self.is_done = records.is_empty();
        let message = if self.is_done {
            let network = self.network.clone();
            Message::SyncEnd { network }
        } else {
            Message::Records(records)
        };
        Some(message.encode())
    }
}

impl Sessions {
    /// Compares a network with the state of a peer. One [`Output::Inspected`] follows.
    pub(crate) fn inspect(
        &mut self,
        question: Question,
        peer: &NodeId,
        token: InspectToken,
        view: View<'_>,
        io: &mut Io,
    ) {
        let refuse = |reason: &str| Output::Inspected {
            token,
            result: Err(reason.to_owned()),
        };
        if !view.tables.is_open(&question.network) {
            io.push(refuse("this node is not attached to the network"));
            return;
        }
        let is_attached = view.cluster.is_attached(&question.network, peer);
        let Some(addr) = io.roster.addr(peer).filter(|_| is_attached) else {
            io.push(refuse("no member of this name is attached to the network"));
            return;
        };
        let message = Message::Inspect {
            network: question.network.clone(),
            node: io.me.clone(),
            hash_table: question.hash_table.clone(),
        };
        let request = Box::new(InspectRequest::new(token, question));
        let purpose = Purpose::InspectRequest(request);
        let outbox = VecDeque::from([message.encode()]);
        if self.open_stream(addr, purpose, outbox, view, io).is_none() {
            io.push(refuse("this node has too many streams open"));
        }
    }

    /// Answers another node that has requested a comparison.
    pub(crate) fn receive_question(
        &mut self,
        id: StreamId,
        question: Question,
        node: &NodeId,
        view: View<'_>,
        io: &mut Io,
    ) {
        let Question {
            network,
            hash_table,
        } = question;
        let is_entitled =
            view.tables.is_staying(&network) && view.cluster.is_attached(&network, node);
        let stream = self.streams.get_mut(id).filter(|stream| {
            let is_new = matches!(stream.purpose, Purpose::Unknown);
            is_new && matches!(id, StreamId::Incoming(_))
        });
        let Some(stream) = stream.filter(|_| is_entitled) else {
            self.abandon(id, "the request cannot be answered", view.now, io);
            return;
        };
        let hash = hash_table.and_then(|table| view.tables.state_hash(&network, &table));
        let offer = offer_frames(&network, None, hash, view, io);
        stream.outbox.extend(offer);
        stream.purpose = Purpose::InspectResponse(Box::new(InspectResponse {
            network,
            selection: None,
            is_done: false,
        }));
    }

    /// Handles a message if its stream carries a comparison. Otherwise returns the message to the caller.
    pub(crate) fn receive_inspection(
        &mut self,
        id: StreamId,
        message: Message,
        view: View<'_>,
        io: &mut Io,
    ) -> Option<Message> {
        let tables_max = self.config.all_tables_max();
        let Some(stream) = self.streams.get_mut(id) else {
            return Some(message);
        };
        let mut repair = None;
        let is_expected = match &mut stream.purpose {
            Purpose::InspectRequest(request) => {
                let outbox = &mut stream.outbox;
                let is_expected = request.receive(message, tables_max, outbox, view, io);
                stream.is_closing |= request.is_done;
                if request.is_done && request.is_hash_different {
                    repair = Some((request.question.clone(), stream.peer));
                }
                is_expected
            }
            Purpose::InspectResponse(response) => response.receive(message),
            Purpose::Unknown | Purpose::Exchange(_) | Purpose::Sync(_) | Purpose::Feed(_) => {
                return Some(message);
            }
        };
        if !is_expected {
            self.abandon(id, PROTOCOL_BROKEN, view.now, io);
        }
        if let Some((question, peer)) = repair {
            let table = question.hash_table.as_ref();
            self.open_sync(&question.network, table, peer, view, io);
        }
        None
    }
}
