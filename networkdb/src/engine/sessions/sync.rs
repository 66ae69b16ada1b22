//! One sync of one network: finds the records that differ between two nodes, and exchanges them.
//!
//! The node that opens the stream, the opener, offers its attachment and, for each table, one digest for each range of
//! key hashes. The other side, the answerer, cuts the differing ranges into smaller ones (*narrows* them). The opener
//! cuts what still differs once more (see [`super::ranges`]). Then the answerer lists the remaining ranges and sends
//! its records in those ranges. The opener sends its records in these ranges, except those that it has just received.
//! So only the small ranges that contain a difference are transferred.
//!
//! Relies on: frames of a stream arrive in order. Implements `docs/internals/protocol.md`, section "Anti-entropy".

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use super::ranges::{differing, differing_in, narrowed, narrowed_again, offer_of};
use super::selection::Selection;
use super::{PROTOCOL_BROKEN, Purpose, Sessions, View};
use crate::engine::context::Io;
use crate::engine::io::StreamId;
use crate::id::{NetworkId, TableName};
use crate::record::{AttachmentRecord, Digest, StateHash, TableRecord};
use crate::wire::{
    BatchWriter, Message, Narrow, Offer, RANGE_BITS_MAX, Ranges, Route, TableDigest, TableNarrow,
    TableRanges,
};

/// Number of times that differing ranges are cut: once by the answerer, once by the opener.
const NARROWINGS: u8 = 2;
/// Maximum number of digests in one `Narrow` message. A single table with more digests is still sent as one message.
const NARROW_DIGESTS: usize = 16 * 1_024;
/// Range digests in one offer message.
const OFFER_RANGES: usize = 1 << RANGE_BITS_MAX;
/// Attachments in one message.
const ATTACHMENTS: usize = 500;
/// Maximum number of attachments that the answerer may list.
const LISTED_MAX: usize = 1 << 20;

/// Progress of a sync.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Phase {
    /// Offers are sent or received.
    Offer,
    /// The answerer has cut the differing ranges and waits for the opener to do the same.
    Narrow,
    /// Records are received.
    Receive,
    /// Records are sent.
    Send,
    /// This side has sent everything, and waits for the other side to finish.
    Done,
}

/// One sync of one network.
#[derive(Debug)]
pub(super) struct Sync {
    network: NetworkId,
    phase: Phase,
    /// True if the two sides know different attachments.
    do_attachments_differ: bool,
    /// Digests of the attachments that the answerer has listed.
    listed: BTreeSet<Digest>,
    offered: Vec<TableDigest>,
    /// Ranges that the opener has cut so far.
    narrow: Vec<TableNarrow>,
    /// The differing ranges, and which of their records have not been sent yet.
    selection: Selection,
}

/// Records that a session has received, for the caller to apply.
#[derive(Debug)]
pub(crate) enum Received {
    /// Writes from a peer's feed (its stream of writes). They are applied like broadcast writes.
    Fed(Vec<TableRecord>),
    /// Writes from a feed that follows a broadcast tree. The caller forwards those that it keeps.
    Routed(Vec<TableRecord>),
    /// Records of a sync.
    Synced(Vec<TableRecord>),
}

impl Sync {
    pub(super) fn new(network: NetworkId) -> Self {
        Self {
            network,
            phase: Phase::Offer,
            do_attachments_differ: false,
            listed: BTreeSet::new(),
            offered: Vec::new(),
            narrow: Vec::new(),
            selection: Selection::default(),
        }
    }

    pub(super) fn network(&self) -> &NetworkId {
        &self.network
    }

    /// Returns true if this side has sent everything.
    pub(super) fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    /// Encodes the next frame of records, or the end marker after the last record.
    pub(super) fn next_frame(&mut self, view: View<'_>, io: &mut Io) -> Option<Bytes> {
        if self.phase != Phase::Send {
            return None;
        }
        let network = &self.network;
        let mut batch = BatchWriter::new(network.clone());
        self.selection
            .read_frame(network, view.tables, view.now, |record| batch.push(&record));
        if batch.count() == 0 {
            self.phase = Phase::Done;
            let network = network.clone();
            return Some(Message::SyncEnd { network }.encode());
        }
        io.stats.sync_records_sent += batch.count() as u64;
        Some(batch.finish())
    }

    /// Ends the search for differences on the answerer's side: sends the list of differing ranges. The answerer's
    /// records in these ranges are sent next.
    fn send_ranges(&mut self, ranges: Vec<TableRanges>, view: View<'_>, io: &Io) -> Vec<Bytes> {
        let mut frames = if self.do_attachments_differ {
            attachment_frames(&self.network, &BTreeSet::new(), view)
        } else {
            Vec::new()
        };
        let answer = Message::Ranges(Ranges {
            network: self.network.clone(),
            node: io.me.clone(),
            network_time: io.clocks.network.now(),
            table_time: io.clocks.table.now(),
            tables: ranges.clone(),
        });
        frames.push(answer.encode());
        self.phase = Phase::Send;
        self.selection.ranges = ranges;
        frames
    }

    /// Compares the offered tables with ours. Returns the frames of the answer.
    fn compare(&mut self, view: View<'_>, io: &Io) -> Vec<Bytes> {
        let tables = view.tables.tables_of(&self.network);
        let mut narrow = Vec::new();
        let mut rest = Vec::new();
        let mut all = differing(&tables, &std::mem::take(&mut self.offered));
        let mut frames = self.released_frames(&mut all, view);
        for differing in all {
            let table = view.tables.table(&self.network, &differing.table);
            match table.and_then(|table| narrowed(&table, &differing, NARROWINGS)) {
                Some(narrowed) => narrow.push(narrowed),
                None => rest.push(differing),
            }
        }
        if narrow.is_empty() {
            frames.extend(self.send_ranges(rest, view, io));
            return frames;
        }
        self.phase = Phase::Narrow;
        self.selection.ranges = rest;
        frames.extend(narrow_frames(&self.network, narrow));
        frames
    }

    /// Takes the times of released tombstones out of the differing tables. Returns their records if the opener has the
    /// same lasting entries as this node. `tables/released.rs` has the reason.
    fn released_frames(&self, differing: &mut Vec<TableRanges>, view: View<'_>) -> Vec<Bytes> {
        let network = &self.network;
        let times = differing.extract_if(.., |it| it.table.is_released());
        let mut times = Selection::of(times.collect());
        if differing.iter().any(|it| it.table.is_releasable(network)) {
            return Vec::new();
        }
        let next = || {
            let mut batch = BatchWriter::new(network.clone());
            times.read_frame(network, view.tables, view.now, |it| batch.push(&it));
            (batch.count() > 0).then(|| batch.finish())
        };
        std::iter::from_fn(next).collect()
    }

    /// Cuts the differing ranges once more, as the opener. Returns the frames of the answer.
    fn narrow_again(&mut self, narrow: &Narrow, view: View<'_>) -> Vec<Bytes> {
        for theirs in &narrow.tables {
            let table = view.tables.table(&self.network, &theirs.differing.table);
            let again = table.and_then(|table| narrowed_again(&table, theirs));
            self.narrow.extend(again);
        }
        if narrow.more {
            return Vec::new();
        }
        narrow_frames(&self.network, std::mem::take(&mut self.narrow))
    }

    /// Finds the smaller ranges that still differ, as the answerer. Returns the frames of the answer.
    fn finish_narrowing(&mut self, narrow: &Narrow, view: View<'_>, io: &Io) -> Vec<Bytes> {
        for theirs in &narrow.tables {
            let table = view.tables.table(&self.network, &theirs.differing.table);
            let smaller = table.map(|table| differing_in(&table, theirs));
            let smaller = smaller.filter(|found| !found.ranges.is_empty());
            self.selection.ranges.extend(smaller);
        }
        if narrow.more {
            return Vec::new();
        }
        let ranges = std::mem::take(&mut self.selection.ranges);
        self.send_ranges(ranges, view, io)
    }
}

impl Sessions {
    /// Handles an offer, as the answerer. The caller has already applied the clocks and attachments in the offer.
    pub(crate) fn receive_offer(
        &mut self,
        id: StreamId,
        offer: Offer,
        view: View<'_>,
        io: &mut Io,
    ) {
        let is_entitled = view.tables.is_open(&offer.network)
            && view.cluster.is_attached(&offer.network, &offer.node);
        let known = view.cluster.attachments_digest(&offer.network, view.now);
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        let is_incoming = matches!(id, StreamId::Incoming(_));
        if is_incoming && matches!(stream.purpose, Purpose::Unknown) {
            stream.purpose = Purpose::Sync(Box::new(Sync::new(offer.network.clone())));
        }
        let Purpose::Sync(sync) = &mut stream.purpose else {
            self.abandon(id, PROTOCOL_BROKEN, view.now, io);
            return;
        };
        let is_expected =
            is_incoming && sync.phase == Phase::Offer && sync.network == offer.network;
        let fits = sync.offered.len() + offer.tables.len() <= self.config.all_tables_max();
        if !is_expected || !is_entitled || !fits {
            self.abandon(id, "the offer cannot be accepted", view.now, io);
            return;
        }
        sync.offered.extend(offer.tables);
        sync.do_attachments_differ = offer.attachments_digest != known;
        if !offer.more {
            let frames = sync.compare(view, io);
            stream.outbox.extend(frames);
        }
    }

    /// Handles ranges that the other side has cut.
    pub(crate) fn receive_narrow(
        &mut self,
        id: StreamId,
        narrow: &Narrow,
        view: View<'_>,
        io: &mut Io,
    ) {
        let expected = match id {
            StreamId::Outgoing(_) => Phase::Offer,
            StreamId::Incoming(_) => Phase::Narrow,
        };
        let sync = self.streams.sync(id);
        let sync = sync.filter(|sync| sync.phase == expected && sync.network == narrow.network);
        let Some(sync) = sync else {
            self.abandon(id, PROTOCOL_BROKEN, view.now, io);
            return;
        };
        let frames = match id {
            StreamId::Outgoing(_) => sync.narrow_again(narrow, view),
            StreamId::Incoming(_) => sync.finish_narrowing(narrow, view, io),
        };
        if let Some(stream) = self.streams.get_mut(id) {
            stream.outbox.extend(frames);
        }
    }

    /// Handles the list of differing ranges, as the opener.
    pub(crate) fn receive_ranges(
        &mut self,
        id: StreamId,
        ranges: Ranges,
        view: View<'_>,
        io: &mut Io,
    ) {
        let is_outgoing = matches!(id, StreamId::Outgoing(_));
        let sync = self.streams.sync(id).filter(|sync| {
            is_outgoing && sync.phase == Phase::Offer && sync.network == ranges.network
        });
        let Some(sync) = sync else {
            self.abandon(id, PROTOCOL_BROKEN, view.now, io);
            return;
        };
        let listed = std::mem::take(&mut sync.listed);
        sync.phase = Phase::Receive;
        // Skip tables that are empty on this node. This node has no records of such a table to send back, so it need
        // not remember which records it has received.
        let holds_records = |differing: &TableRanges| {
            let table = view.tables.table(&ranges.network, &differing.table);
            table.is_some_and(|table| !table.is_empty())
        };
        let tables = ranges.tables.into_iter();
        sync.selection.ranges = tables.filter(holds_records).collect();
        if !listed.is_empty()
            && let Some(stream) = self.streams.get_mut(id)
        {
            let rest = attachment_frames(&ranges.network, &listed, view);
            stream.outbox.extend(rest);
        }
    }

    /// Handles a list of attachments, which is sent when the two sides know different attachments. Returns true if the
    /// caller should apply the listed attachments.
    ///
    /// The answerer lists all attachments that it knows. Then the opener lists those that were missing from that list.
    pub(crate) fn receive_attachments(
        &mut self,
        id: StreamId,
        network: &NetworkId,
        attachments: &[AttachmentRecord],
        view: View<'_>,
        io: &mut Io,
    ) -> bool {
        let is_from_answerer = matches!(id, StreamId::Outgoing(_));
        let sync = self.streams.sync(id).filter(|sync| {
            sync.network == *network
                && (sync.phase == Phase::Offer) == is_from_answerer
                && sync.listed.len() < LISTED_MAX
        });
        let Some(sync) = sync else {
            self.abandon(id, PROTOCOL_BROKEN, view.now, io);
            return false;
        };
        if is_from_answerer {
            let digests = attachments.iter().map(AttachmentRecord::digest);
            sync.listed.extend(digests);
        }
        true
    }

    /// Accepts records of a sync or a feed, or closes the stream if the records are unexpected. The caller applies the
    /// accepted records.
    pub(crate) fn receive_records(
        &mut self,
        id: StreamId,
        mut records: Vec<TableRecord>,
        route: Option<Route>,
        view: View<'_>,
        io: &mut Io,
    ) -> Option<Received> {
        let is_incoming = matches!(id, StreamId::Incoming(_));
        let stream = self.streams.get_mut(id)?;
        // A stream that begins with records is a feed.
        if let (true, Purpose::Unknown, Some(first)) =
            (is_incoming, &stream.purpose, records.first())
        {
            stream.purpose = Purpose::Feed(first.network.clone());
            if let Some(route) = route {
                self.open_relay(id, &first.network, route, view, io);
            }
        }
        match &mut self.streams.get_mut(id)?.purpose {
            Purpose::Feed(network) if self.relays.is_routed(id) => {
                records.retain(|record| record.network == *network);
                Some(Received::Routed(records))
            }
            Purpose::Feed(_) if is_incoming => Some(Received::Fed(records)),
            Purpose::Sync(sync) => {
                if !is_incoming {
                    sync.selection.exclude(&records);
                }
                let network = sync.network.clone();
                let received = records.len();
                records.retain(|record| record.network == network);
                self.count_received(&network, received, view.now, io);
                self.extend_first_read(&network, id, view.now, io);
                Some(Received::Synced(records))
            }
            Purpose::Unknown
            | Purpose::Exchange(_)
            | Purpose::InspectRequest(_)
            | Purpose::InspectResponse(_)
            | Purpose::Feed(_) => {
                self.abandon(id, PROTOCOL_BROKEN, view.now, io);
                None
            }
        }
    }

    /// Handles the notice that the other side of a sync has sent all its records.
    pub(crate) fn receive_end(
        &mut self,
        id: StreamId,
        network: &NetworkId,
        view: View<'_>,
        io: &mut Io,
    ) {
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        if let Purpose::Sync(sync) = &mut stream.purpose
            && sync.network == *network
        {
            match (id, sync.phase) {
                (StreamId::Outgoing(_), Phase::Receive) => {
                    sync.phase = Phase::Send;
                    return;
                }
                (StreamId::Incoming(_), Phase::Done) => {
                    stream.is_closing = true;
                    return;
                }
                (_, Phase::Offer | Phase::Narrow | Phase::Receive | Phase::Send | Phase::Done) => {}
            }
        }
        self.abandon(id, PROTOCOL_BROKEN, view.now, io);
    }
}

/// Encodes an offer of a network. If the hash of a table was requested, the offer includes the hash of that table's
/// visible entries.
///
/// The table `whole` is left out of the offer. So the answerer treats that entire table as different, and all its
/// records are exchanged.
pub(super) fn offer_frames(
    network: &NetworkId,
    whole: Option<&TableName>,
    state_hash: Option<StateHash>,
    view: View<'_>,
    io: &Io,
) -> VecDeque<Bytes> {
    let mut attachments = view.cluster.attachments_to(network, view.now);
    attachments.retain(|record| record.node == io.me);
    let mut offer = Offer {
        network: network.clone(),
        node: io.me.clone(),
        network_time: io.clocks.network.now(),
        table_time: io.clocks.table.now(),
        attachments,
        attachments_digest: view.cluster.attachments_digest(network, view.now),
        tables: Vec::new(),
        more: true,
        state_hash: None,
    };
    let mut frames = VecDeque::new();
    let mut ranges = 0;
    let tables = view.tables.tables_of(network).into_iter();
    for table in tables.filter(|table| Some(table.name()) != whole) {
        let digest = offer_of(&table);
        if ranges > 0 && ranges + digest.ranges.len() > OFFER_RANGES {
            frames.push_back(Message::Offer(offer.clone()).encode());
            offer.attachments.clear();
            offer.tables.clear();
            ranges = 0;
        }
        ranges += digest.ranges.len();
        offer.tables.push(digest);
    }
    offer.more = false;
    offer.state_hash = state_hash;
    frames.push_back(Message::Offer(offer).encode());
    frames
}

/// Encodes the attachments to a network, except those that the other side has listed.
fn attachment_frames(network: &NetworkId, listed: &BTreeSet<Digest>, view: View<'_>) -> Vec<Bytes> {
    let mut records = view.cluster.attachments_to(network, view.now);
    records.retain(|record| !listed.contains(&record.digest()));
    let message = |records: &[AttachmentRecord]| {
        let network = network.clone();
        let attachments = records.to_vec();
        let message = Message::Attachments {
            network,
            attachments,
        };
        message.encode()
    };
    records.chunks(ATTACHMENTS).map(message).collect()
}

/// Encodes narrowed tables in messages of bounded size. Always returns at least one message.
fn narrow_frames(network: &NetworkId, tables: Vec<TableNarrow>) -> Vec<Bytes> {
    let mut parts = vec![Vec::new()];
    let mut digests = 0;
    for table in tables {
        if digests > 0 && digests + table.digests.len() > NARROW_DIGESTS {
            parts.push(Vec::new());
            digests = 0;
        }
        digests += table.digests.len();
        if let Some(part) = parts.last_mut() {
            part.push(table);
        }
    }
    let last = parts.len() - 1;
    let message = |(at, tables)| {
        let network = network.clone();
        let more = at < last;
        Message::Narrow(Narrow {
            network,
            tables,
            more,
        })
        .encode()
    };
    parts.into_iter().enumerate().map(message).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::TableName;

    fn table(digests: usize) -> TableNarrow {
        TableNarrow {
            differing: TableRanges {
                table: TableName::new("t").unwrap(),
                bits: 18,
                ranges: (0..).take(digests).collect(),
            },
            step: 0,
            digests: vec![0; digests],
        }
    }

    /// Returns for each message the number of digests and tables, and whether more messages follow.
    fn frames(tables: &[usize]) -> Vec<(usize, usize, bool)> {
        let network = NetworkId::new("net").unwrap();
        let tables = tables.iter().map(|digests| table(*digests)).collect();
        let frames = narrow_frames(&network, tables).into_iter();
        let parts = frames.map(|frame| {
            let mut decoded = crate::wire::decode_frame(frame).messages;
            let Some(Message::Narrow(narrow)) = decoded.pop() else {
                panic!("not a narrow");
            };
            let digests = narrow.tables.iter().map(|table| table.digests.len());
            (digests.sum(), narrow.tables.len(), narrow.more)
        });
        parts.collect()
    }

    #[test]
    fn narrowed_tables_are_sent_in_messages_of_bounded_size_and_at_least_one() {
        let half = NARROW_DIGESTS / 2;
        assert_eq!(frames(&[]), [(0, 0, false)]);
        assert_eq!(frames(&[half, half]), [(2 * half, 2, false)]);
        let more = [(2 * half, 2, true), (half + 1, 2, false)];
        assert_eq!(frames(&[half, half, half, 1]), more);
        let large = [(1, 1, true), (3 * half, 1, true), (1, 1, false)];
        assert_eq!(frames(&[1, 3 * half, 1]), large);
    }
}
