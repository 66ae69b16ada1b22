//! Decides what a node keeps of its last run.
//!
//! The disk may be old, and the wall clock may be wrong. So what a node reads from its disk never beats what running
//! nodes know:
//!
//! * If the node has attached to a network again since its state was saved, the entries of users in that state have ended.
//! * If a time to live from the disk ends, the tombstone is *premature* until no running node objects (`tables/lifetimes.rs`).
//!
//! The ordinary owned entries of a program end with its run. Its node takes a new stamp at its start, which ends them on
//! all nodes before the node is up again.
//!
//! Implements `docs/internals/protocol.md`, section "Resuming".

use std::time::{Duration, Instant};

use super::Engine;
use super::apply::Source;
use super::context::Renewal;
use crate::id::{NetworkId, Stamp};
use crate::record::TableRecord;

/// Times to live that differ by at most this count as equal. A write takes time to arrive, also at a node that is paused.
pub(super) const SKEW_MAX: Duration = Duration::from_secs(10);

/// Hosts that start within this time have probably had the same power cut.
const COMMON_START: Duration = Duration::from_secs(5 * 60);

impl Engine {
    /// Applies a record that this node has kept on disk since its last run. Returns false if the record is no longer
    /// needed. For example, this node may have left the network, or may have written the record under an earlier
    /// identity or an earlier attachment.
    ///
    /// Call this method before the first input. The record is not broadcast, because other nodes already have it or
    /// will get it in a sync.
    pub fn restore(&mut self, record: &TableRecord, now: Instant) -> bool {
        let version = &record.version;
        let options = record.table.options();
        let stamp = self.cluster.own_stamp(&record.network, &self.io);
        let is_own = version.owner == self.io.me;
        let is_kept = record.table.is_stored() && (!is_own || version.tombstone);
        let is_current = |stamp| stamp == version.stamp || options.is_cluster_owned;
        let is_needed = stamp.is_some_and(|stamp| is_kept || is_own && is_current(stamp));
        let is_needed = is_needed && !self.ends_with_run(record);
        if is_needed && self.tables.restores(is_own) && self.apply_record(record, Source::Disk, now)
        {
            self.tables.note_restored(record, now);
        }
        is_needed
    }

    /// Ends the ordinary entries of a program's last run. Call it after [`Engine::restore`] and [`Engine::list_unsaved`].
    ///
    /// In a network with containers of this host, a new stamp would interrupt their traffic. There the node vetoes those
    /// entries when it receives them.
    pub fn begin_run(&mut self, now: Instant) {
        for network in Vec::from_iter(self.tables.networks().cloned()) {
            if self.is_only_program(&network) {
                let stamp = Stamp(self.io.clocks.network.tick());
                let renewal = (stamp, Renewal::NewRun);
                self.cluster
                    .renew_stamp(&network, renewal, now, &mut self.io);
            }
        }
        self.finish(now);
    }

    /// Returns true if this node belongs to a program, and has no records of containers in a network.
    pub(super) fn is_only_program(&self, network: &NetworkId) -> bool {
        self.is_program && !self.tables.has_agent_records(network, &self.io.me)
    }

    /// Returns true if a value of this node ends with the run that has written it.
    pub(super) fn ends_with_run(&self, record: &TableRecord) -> bool {
        let is_ordinary = !record.table.is_stored() && !record.table.is_of_agents(&record.network);
        self.is_program && is_ordinary && !record.version.tombstone
    }

    /// Rewrites those live entries of this node that remain under a new stamp. `stamps` is (old, new).
    pub(super) fn rewrite_entries(
        &mut self,
        network: &NetworkId,
        stamps: (Stamp, Stamp),
        why: Renewal,
        now: Instant,
    ) {
        let me = self.io.me.clone();
        let mut entries = self.tables.restamped(network, stamps, &me, now);
        if why == Renewal::OutdatedState {
            let is_of_this_run = |it: &TableRecord| {
                self.first_write
                    .is_some_and(|first| it.version.time >= first)
            };
            entries.retain(|it| it.table.is_of_agents(network) || is_of_this_run(it));
        }
        self.update_owner(network, &me, now);
        for record in entries {
            if self.apply_record(&record, Source::Local, now) && why == Renewal::NewRun {
                self.tables.note_restored(&record, now);
            }
        }
    }

    /// Returns the entry that overrides a premature tombstone, if this node still counts that entry down.
    pub(super) fn prolongation_of(
        &self,
        record: &TableRecord,
        now: Instant,
    ) -> Option<TableRecord> {
        if !record.version.has_expired() {
            return None;
        }
        let (clock, moment) = (&self.io.clocks.writes, self.moment(now));
        let age = self
            .retention
            .of_tombstones(&record.table)
            .saturating_sub(record.residual?);
        // Of two clocks, either may be wrong. Then the node that was running long before is right.
        let is_reliable = clock.missed(moment) <= SKEW_MAX
            && (clock.has_majority() || age <= moment.running + COMMON_START);
        self.tables.prolonged(record, now).filter(|_| is_reliable)
    }
}
