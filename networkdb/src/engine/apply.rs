//! The apply path: every record passes through here, whether this node has written it, or it was broadcast or received in a
//! sync.
//!
//! This file calls the parts of the engine in order. The tables decide which record is kept, the cluster state knows
//! the status of the record's owner, and the broadcast queues decide which nodes get the record next.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::context::{Class, ClusterRecord};
use super::resume::SKEW_MAX;
use super::tables::table::{Applied, Expected};
use super::tables::{
    Accepted, Prepared, Target, Unsaved, Write, WriteAction, WriteError, WriteRef, unexpected,
};
use super::{Engine, Output};
use crate::id::{NetworkId, NodeId, Version};
use crate::identity::SignedNode;
use crate::record::{AttachmentRecord, Body, NodeRecord, Standing, TableRecord, WriteKind};
use crate::wire::Route;

/// Origin of a record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Source {
    /// A write of this node.
    Local,
    /// The disk of this node, or a record that only this node keeps.
    Disk,
    /// A broadcast.
    Push,
    /// A broadcast that follows a broadcast tree, or that is part of a request to every node. The receiver does not
    /// relay such a record to random peers.
    Routed,
    /// A sync.
    Sync,
    /// A rule by which every node derives the same record from those that it holds.
    Derived,
    /// The end of the time to live of a lasting entry.
    Expiry,
}

impl Engine {
    /// Applies a write of this node and queues it for broadcast. If the write is refused, nothing changes.
    pub fn perform(&mut self, mut write: Write, now: Instant) -> Result<Accepted, WriteError> {
        if self.is_stopping {
            return Err(WriteError::Closed);
        }
        self.io.prepare_clock(self.retention.millis(now), now);
        let stamp = self.tables.latest_stamp(&write.network, &self.io);
        let stamp = stamp.or_else(|| self.cluster.own_stamp(&write.network, &self.io));
        let (mut tenure, mut ttl) = (None, None);
        while let WriteAction::Merged(action, chosen) = write.action {
            (write.action, tenure) = (*action, Some(chosen));
        }
        while let WriteAction::Expiring(action, chosen) = write.action {
            (write.action, ttl) = (*action, Some(chosen));
        }
        let Some(tenure) = tenure else {
            return match self.tables.prepare(write, b"", stamp, now, &self.io) {
                Ok(prepared) => self.commit(prepared, ttl, None, now),
                Err(error) => Err(self.count_refusal(error)),
            };
        };
        match self
            .tables
            .prepare_merged((write, tenure), stamp, now, &self.io)
        {
            Ok((prepared, second)) => self.commit(prepared, ttl, second.as_ref(), now),
            Err(error) => Err(self.count_refusal(error)),
        }
    }

    fn count_refusal(&mut self, error: WriteError) -> WriteError {
        error.count(&mut self.io.stats);
        error
    }

    /// Applies a local write, and then the second tombstone of a delete.
    #[inline(always)]
    fn commit(
        &mut self,
        Prepared {
            mut record,
            expected,
        }: Prepared,
        ttl: Option<Duration>,
        second: Option<&TableRecord>,
        now: Instant,
    ) -> Result<Accepted, WriteError> {
        if ttl.is_some() && !record.version.tombstone {
            record.lifetime = ttl;
        }
        match self.apply(&record, expected, Source::Local, now) {
            Applied::Newer(_) => {
                let tick = self.io.clocks.writes.last().min(record.version.time);
                self.first_write = Some(self.first_write.map_or(tick, |it| it.min(tick)));
                if self.io.clocks.note_write(record.version.time) {
                    self.io.push(Output::Persist);
                }
                if let Some(second) = second {
                    self.apply_record(second, Source::Local, now);
                }
                if record.table.is_lasting() {
                    self.recruit_if_new(&record.network, now);
                }
                self.finish(now);
                Ok(Accepted {
                    kind: record.kind,
                    version: record.version,
                    table: record.table,
                    ttl: record.lifetime,
                })
            }
            Applied::Unexpected => {
                let place = (&record.network, &record.table, &record.key);
                Err(unexpected(place, expected))
            }
            // This case cannot occur, because a local write always gets a later time than the stored record. If it did
            // occur, the error `Changed` would let the caller retry.
            Applied::Equal | Applied::Older | Applied::Refused => Err(WriteError::Changed {
                network: record.network,
                table: record.table,
                key: record.key,
            }),
        }
    }

    /// Starts tracking changes of the records that this node keeps on disk. With `is_all`, all existing records count
    /// as unsaved.
    pub fn list_unsaved(&mut self, is_all: bool, now: Instant) {
        self.tables.list_unsaved(is_all, &mut self.io);
        self.finish(now);
    }

    /// Enables or disables [`Output::Notify`].
    pub fn set_watching(&mut self, is_watched: bool) {
        self.tables.set_watched(is_watched);
    }

    /// Takes the list of changes since the last call.
    pub fn take_unsaved(&mut self, now: Instant) -> Unsaved {
        self.after_disk.begin_saving();
        let moment = self.moment(now);
        let mut unsaved = self.tables.take_unsaved(self.retention.millis(now));
        let ahead = moment
            .unix
            .saturating_sub(self.io.clocks.writes.median(moment));
        unsaved.clock_ahead = if ahead > SKEW_MAX {
            ahead
        } else {
            Duration::ZERO
        };
        unsaved
    }

    /// Applies a record that was broadcast. Returns true if this node now holds exactly this record.
    pub(super) fn receive_pushed(
        &mut self,
        record: &TableRecord,
        source: Source,
        now: Instant,
    ) -> bool {
        self.io.stats.events_received += 1;
        self.tables.count_event(&record.network);
        let applied = self.apply(record, Expected::Anything, source, now);
        self.io.stats.events_stale += u64::from(!matches!(applied, Applied::Newer(_)));
        matches!(applied, Applied::Newer(_) | Applied::Equal)
    }

    /// Applies the records of a datagram. If the datagram has a route in a broadcast tree, also forwards the records
    /// along that route.
    pub(super) fn receive_writes(
        &mut self,
        mut records: Vec<TableRecord>,
        route: Option<Route>,
        now: Instant,
    ) {
        let source = route.map_or(Source::Push, |_| Source::Routed);
        records.retain(|record| self.receive_pushed(record, source, now));
        if let Some(route) = route {
            self.broadcast.pass_on(&records, route, &mut self.io);
        }
    }

    /// Applies the records of a sync.
    pub(super) fn receive_synced(&mut self, mut records: Vec<TableRecord>, now: Instant) {
        // If a key has moved to another twin, watchers must get its value before its tombstone.
        records.sort_by_key(|record| !record.is_marked());
        let mut refused = BTreeMap::new();
        for record in &records {
            self.io.stats.sync_records_received += 1;
            if record.table.is_released() {
                self.inherit(record, now);
                continue;
            }
            let name = (record.table.as_str(), &record.key);
            // Without the value that it goes with, a tombstone of another twin would look like a delete.
            let applied = match refused.get(&name) > Some(&&record.version) {
                true => Applied::Refused,
                false => self.apply(record, Expected::Anything, Source::Sync, now),
            };
            self.io.stats.sync_records_stale += u64::from(!matches!(applied, Applied::Newer(_)));
            if applied == Applied::Refused {
                self.tables.note_short(record, now);
                if matches!(record.body, Body::Value(_)) {
                    refused.insert(name, &record.version);
                }
            }
        }
    }

    /// Applies a record if it is newer than the stored one. Returns true if the record was applied.
    pub(super) fn apply_record(
        &mut self,
        record: &TableRecord,
        source: Source,
        now: Instant,
    ) -> bool {
        let applied = self.apply(record, Expected::Anything, source, now);
        matches!(applied, Applied::Newer(_))
    }

    /// Applies a record if it is newer than the one held and the key is in the expected state.
    fn apply(
        &mut self,
        record: &TableRecord,
        expected: Expected,
        source: Source,
        now: Instant,
    ) -> Applied {
        let tables = &mut self.tables;
        let io = &mut self.io;
        match source {
            Source::Local | Source::Derived | Source::Expiry => {}
            // Records from disk bypass the limits, because the disk may hold the only copy.
            Source::Disk => tables.note_times(record, io),
            Source::Push | Source::Routed | Source::Sync => {
                let is_unsafe = source != Source::Sync && record.table.is_released();
                if is_unsafe || !tables.accepts(record, io) || !tables.has_memory(record, io) {
                    return Applied::Refused;
                }
                let refutation = self.refutation_of(record, now);
                if let Some(refutation) = refutation.or_else(|| self.prolongation_of(record, now)) {
                    self.io.clocks.table.note(refutation.version.time);
                    return self.apply(&refutation, expected, Source::Local, now);
                }
                if let Some(veto) = self.tables.veto_of(record) {
                    self.apply_record(&veto, Source::Local, now);
                    return Applied::Older;
                }
            }
        }
        let Some(target) = self.target_of(record, now) else {
            return Applied::Older;
        };
        let (clock, moment) = (&self.io.clocks.writes, || self.moment(now));
        let reached_by = |writer| clock.reached_by(writer, moment());
        let traces = self.tables.traces_of(record, reached_by);
        let applied = self
            .tables
            .apply(&target, record, expected, now, &mut self.io);
        match &applied {
            Applied::Newer(_) => {
                self.count_change(record.kind, source);
                let has_twins = target.has_twins();
                self.broadcast_applied(record, target, source, now);
                self.sessions.touch(&record.network, now, &mut self.io);
                self.keep_locally(&traces, now);
                if has_twins {
                    self.end_older_twins(record, now);
                }
            }
            Applied::Older if source != Source::Local => {
                if let Some(renewed) = self.tables.renew(record, now, &mut self.io) {
                    self.broadcast_write(&record.network, renewed, Class::Relay, now);
                }
            }
            Applied::Equal if source == Source::Sync && record.version.tombstone => {
                self.tables.renew(record, now, &mut self.io);
            }
            Applied::Older | Applied::Refused | Applied::Equal | Applied::Unexpected => {}
        }
        applied
    }

    /// Writes records to local tables.
    pub(super) fn keep_locally(&mut self, records: &[TableRecord], now: Instant) {
        for record in records {
            let is_new = self.apply_record(record, Source::Disk, now);
            if is_new && record.table.is_set_aside() && !record.version.tombstone {
                let TableRecord {
                    network,
                    table,
                    key,
                    ..
                } = record;
                tracing::warn!(%network, table = table.as_str(), key = key.as_str(), "entry set aside, because it was deleted or replaced without this node");
            }
        }
    }

    /// Ends the values under the key of `record` that a newer record in another twin has replaced.
    fn end_older_twins(&mut self, record: &TableRecord, now: Instant) {
        for derived in self.tables.end_older_twins(record) {
            self.tables.note_derived();
            if derived.table.is_local() {
                self.keep_locally(&[derived], now);
            } else {
                self.apply_record(&derived, Source::Derived, now);
            }
        }
    }

    /// Returns a refutation: a new record that overrides `record`. A refutation is needed if `record` names this node
    /// as its owner, although this node did not write it.
    fn refutation_of(&self, record: &TableRecord, now: Instant) -> Option<TableRecord> {
        let Version { owner, stamp, .. } = &record.version;
        if owner.name() != self.io.me.name() {
            return None;
        }
        let network = &record.network;
        let is_live =
            || self.cluster.owner_state(network, owner, *stamp).standing == Standing::Live;
        if *owner != self.io.me && is_live() {
            return None;
        }
        let current = self.cluster.own_stamp(network, &self.io)?;
        let window = self.retention.trusted_after_resume();
        let is_trusted =
            self.sessions.is_resumed_within(network, window, now) && !self.ends_with_run(record);
        self.tables
            .refute(record, (current, is_trusted), now, &self.io)
    }

    fn target_of(&mut self, record: &TableRecord, now: Instant) -> Option<Target> {
        if let Some(target) = self.tables.latest_target(record) {
            return Some(target);
        }
        let network = &record.network;
        let version = &record.version;
        let state = self
            .cluster
            .owner_state(network, &version.owner, version.stamp);
        self.tables.target(record, state, now)
    }

    fn broadcast_applied(
        &mut self,
        record: &TableRecord,
        target: Target,
        source: Source,
        now: Instant,
    ) {
        let network = &record.network;
        let class = match source {
            Source::Local => Class::Own,
            Source::Push if self.broadcast.relays_in(network, &self.io) => Class::Relay,
            Source::Push
            | Source::Routed
            | Source::Sync
            | Source::Disk
            | Source::Derived
            | Source::Expiry => return,
        };
        self.broadcast_write(network, target.into_write(record), class, now);
    }

    fn broadcast_write(
        &mut self,
        network: &NetworkId,
        write: WriteRef,
        class: Class,
        now: Instant,
    ) {
        if self.broadcast.is_full(network) {
            self.sessions
                .close_slowest_feeds(network, now, &mut self.io);
            self.route_events(now);
        }
        self.broadcast
            .push_write(network, write, class, now, &mut self.io);
    }

    fn count_change(&mut self, kind: WriteKind, source: Source) {
        let stats = &mut self.io.stats;
        let count = match (source, kind) {
            (Source::Disk | Source::Derived, _) => return,
            (Source::Local, WriteKind::Create) => &mut stats.local_creates,
            (Source::Local, WriteKind::Update) => &mut stats.local_updates,
            (Source::Local, WriteKind::Delete) => &mut stats.local_deletes,
            (Source::Push | Source::Routed, WriteKind::Create) => &mut stats.pushed_creates,
            (Source::Push | Source::Routed, WriteKind::Update) => &mut stats.pushed_updates,
            (Source::Push | Source::Routed, WriteKind::Delete) => &mut stats.pushed_deletes,
            (Source::Sync | Source::Expiry, WriteKind::Create) => &mut stats.synced_creates,
            (Source::Sync | Source::Expiry, WriteKind::Update) => &mut stats.synced_updates,
            (Source::Sync | Source::Expiry, WriteKind::Delete) => &mut stats.synced_deletes,
        };
        *count += 1;
    }

    /// Updates the visibility of all entries that a node wrote in a network.
    pub(super) fn update_owner(&mut self, network: &NetworkId, node: &NodeId, now: Instant) {
        for stamp in self.tables.stamps_of(network, node) {
            let state = self.cluster.owner_state(network, node, stamp);
            let owner = (network, node, stamp);
            self.tables.set_owner_state(owner, state, now, &mut self.io);
        }
    }

    /// Deletes the entries whose time to live has expired.
    pub(super) fn end_lifetimes(&mut self, now: Instant) {
        for tombstone in self.tables.end_lifetimes(now, &mut self.io) {
            // In a cluster-owned table every node writes a tombstone itself, so it is not broadcast.
            let source = match tombstone.table.options().is_cluster_owned {
                true => Source::Expiry,
                false => Source::Local,
            };
            self.apply_record(&tombstone, source, now);
        }
    }

    /// Applies a broadcast record about a node, and relays the record if it is new.
    pub(super) fn receive_node(&mut self, record: NodeRecord, from: SocketAddr, now: Instant) {
        let is_new = self.cluster.apply_node(&record, false, now, &mut self.io);
        self.route_events(now);
        self.drain_detector(now);
        if is_new && !self.is_announcement(&record.signed, from) {
            let record = ClusterRecord::Node(record);
            self.broadcast.relay(record, now, &mut self.io);
        }
    }

    /// Applies a broadcast record about an attachment, and relays the record if it is new.
    pub(super) fn receive_attachment(
        &mut self,
        record: AttachmentRecord,
        from: SocketAddr,
        now: Instant,
    ) {
        let is_new = self
            .cluster
            .apply_attachment(&record, false, now, &mut self.io);
        self.route_events(now);
        let subject = self.cluster.statement_of(&record.node);
        if is_new && !subject.is_some_and(|it| self.is_announcement(it, from)) {
            let record = ClusterRecord::Attachment(record);
            self.broadcast.relay(record, now, &mut self.io);
        }
    }

    /// Returns true if a record is an announcement: it came directly from the node that it describes, and that node
    /// sends the record to all members itself.
    fn is_announcement(&self, subject: &SignedNode, from: SocketAddr) -> bool {
        subject.addr == from && self.broadcast.is_within_reach(&self.io)
    }

    /// Applies records of attachments.
    pub(super) fn apply_attachments(
        &mut self,
        records: &[AttachmentRecord],
        is_requested: bool,
        now: Instant,
    ) {
        for record in records {
            self.cluster
                .apply_attachment(record, is_requested, now, &mut self.io);
            self.route_events(now);
        }
    }
}
