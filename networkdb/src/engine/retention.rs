//! Retention: how long dead records are kept.
//!
//! Tombstones, stubs (entries whose values were dropped because their owner left) and ended attachments are kept for
//! `reap_interval`, so that they beat older live copies. Failed and left nodes, their hidden entries, and records of
//! unknown nodes are kept for `node_reap_interval`. Tombstones of stored tables are kept for `stored_reap_interval`.
//! The remaining time is sent with the record and never grows when the record is passed on.
//!
//! In the last sixth of its retention time a record has *faded*: it is in no digest, is not sent, and is refused by
//! nodes that do not hold it. This rule is needed because a record expires at a slightly different time on each node.
//! Without the rule, a node that still holds the record would send it again to a node that has just removed it.
//!
//! The faded phase lasts 4 h at most, because it can delay convergence. If a node has a faded tombstone and a peer has
//! an older tombstone of the same key, the node neither sends its own tombstone nor accepts the older one.
//!
//! Implements `docs/internals/protocol.md`, section "Expiry".

use std::time::{Duration, Instant};

use crate::config::{CheckedConfig, Rule};
use crate::id::TableName;
use crate::record::{Body, Standing, TableRecord};

/// Longest time for which a record stays faded before it expires.
const FADE_MAX: Duration = Duration::from_secs(4 * 3_600);

/// Computes expiry times in milliseconds since the engine was created.
#[derive(Clone, Debug)]
pub(crate) struct Retention {
    config: CheckedConfig,
    started: Instant,
}

/// State of the owner of some records. The cluster state computes this value, and the tables apply it to the records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnerState {
    pub standing: Standing,
    /// Expiry time of the record that ended the owner's attachment or run. `None` if no such record is known.
    pub end_expires: Option<u64>,
}

/// Returns a duration in milliseconds.
fn millis_of(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the length of the final part of a retention time, in milliseconds. A record counts as faded during this
/// part.
fn last_part(keep: Duration) -> u64 {
    millis_of(FADE_MAX.min(keep / 6))
}

impl Retention {
    pub(crate) fn new(config: CheckedConfig, started: Instant) -> Self {
        Self { config, started }
    }

    /// Returns the time at which the engine was created.
    pub(crate) fn started(&self) -> Instant {
        self.started
    }

    /// Returns the time since the engine was created.
    pub(crate) fn elapsed(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.started)
    }

    /// Returns the time since the engine was created, in milliseconds.
    pub(crate) fn millis(&self, now: Instant) -> u64 {
        millis_of(self.elapsed(now))
    }

    /// Returns the interval between two searches for expired records.
    pub(crate) fn check_interval(&self) -> Duration {
        let interval = self.config.reap_interval / 60;
        interval.clamp(Duration::from_millis(100), Duration::from_secs(60))
    }

    /// Returns the time for which a restarted node accepts records that name it as their owner, but that it does not
    /// hold. The time is counted from the node's first sync.
    pub(crate) fn trusted_after_resume(&self) -> Duration {
        self.config.reap_interval * 5 / 6
    }

    /// Returns the retention time of the records of a failed (hidden) or departed owner, `None` for a live owner.
    pub(crate) fn of(&self, standing: Standing) -> Option<Duration> {
        match standing {
            Standing::Live => None,
            Standing::Hidden => Some(self.config.node_reap_interval),
            Standing::Over if !self.config.is_enabled(Rule::Stubs) => Some(Duration::ZERO),
            Standing::Over => Some(self.config.reap_interval),
        }
    }

    /// Returns true if tombstones of a table are kept for `stored_reap_interval`.
    pub(crate) fn is_long(&self, table: &TableName) -> bool {
        table.is_stored() && self.config.is_enabled(Rule::StoredTombstones)
    }

    /// Returns the retention time of the tombstones of a table.
    pub(crate) fn of_tombstones(&self, table: &TableName) -> Duration {
        match self.is_long(table) {
            true => self.config.stored_reap_interval,
            false => self.config.reap_interval,
        }
    }

    /// Returns the retention time of a new tombstone. If the deleted entry is hidden, the tombstone has to outlast the
    /// absence of its owner.
    pub(crate) fn of_delete(&self, table: &TableName, is_hidden: bool) -> Duration {
        let keep = self.of_tombstones(table);
        match is_hidden {
            true => keep.max(self.config.node_reap_interval),
            false => keep,
        }
    }

    /// Returns the expiry time of a tombstone or a stub.
    pub(crate) fn dead_until(&self, record: &TableRecord, now: Instant) -> u64 {
        let is_long =
            record.version.tombstone && record.residual > Some(self.of_tombstones(&record.table));
        self.expires_at(record.residual, self.of_delete(&record.table, is_long), now)
    }

    /// Returns the expiry time of a dead record. The record is kept for the remaining time that was sent with it, but
    /// no longer than `keep`.
    pub(crate) fn expires_at(
        &self,
        residual: Option<Duration>,
        keep: Duration,
        now: Instant,
    ) -> u64 {
        let residual = residual.filter(|_| self.config.is_enabled(Rule::Residual));
        let keep = residual.map_or(keep, |residual| residual.min(keep));
        self.millis(now).saturating_add(millis_of(keep))
    }

    /// Returns the expiry time of an owner's records, or `None` while the owner is live. The records expire no later
    /// than the record of the owner's failure or leave.
    pub(crate) fn owner_expires(
        &self,
        state: OwnerState,
        residual: Option<Duration>,
        now: Instant,
    ) -> Option<u64> {
        let keep = self.of(state.standing)?;
        let own = self.expires_at(residual, keep, now);
        Some(state.end_expires.map_or(own, |end| end.min(own)))
    }

    /// Returns the threshold for fading: at `now`, a record has faded if its expiry time is not later than the result.
    /// Returns `None` if fading is disabled.
    pub(crate) fn fades_until(&self, keep: Duration, now: u64) -> Option<u64> {
        let fades = self.config.is_enabled(Rule::LastSixth);
        fades.then(|| now + last_part(keep))
    }

    /// Returns true if a record with this expiry has faded.
    pub(crate) fn has_faded(&self, expires: u64, keep: Duration, now: u64) -> bool {
        self.fades_until(keep, now)
            .is_some_and(|until| expires <= until)
    }

    /// Returns true if a received record with this remaining time has faded.
    pub(crate) fn is_last_part(&self, residual: Option<Duration>, keep: Duration) -> bool {
        residual.is_some_and(|left| millis_of(left) <= last_part(keep))
            && self.config.is_enabled(Rule::LastSixth)
    }

    /// Returns true if a received table record has faded.
    pub(crate) fn is_faded(&self, record: &TableRecord) -> bool {
        let keep = match record.body {
            Body::Value(_) => self.config.node_reap_interval,
            Body::Stub => self.config.reap_interval,
            Body::Tombstone => self.of_tombstones(&record.table),
        };
        self.is_last_part(record.residual, keep)
    }
}
