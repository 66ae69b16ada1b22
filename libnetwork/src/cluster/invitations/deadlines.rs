//! Notices the ends of invitations while the issuer runs, and remembers them until they are on the disk. Does no I/O.
//!
//! The clock and the gossip keys can both return to an earlier value, so an end cannot be computed from them afterwards.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::ledger::{End, Ledger};

/// A moment on both clocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Time {
    /// Seconds since the Unix epoch.
    pub(super) unix: u64,
    pub(super) monotonic: Instant,
}

/// The invitations that have no end in the file, by their numbers.
#[derive(Debug, Default)]
pub(super) struct Deadlines(BTreeMap<u64, Deadline>);

#[derive(Clone, Copy, Debug)]
struct Deadline {
    /// The earlier of the two counts, so a clock that is set back prolongs nothing.
    at: Time,
    end: Option<End>,
}

impl Deadlines {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn end(&self, number: u64) -> Option<End> {
        self.0.get(&number)?.end
    }

    /// Follows the content of the file.
    pub(super) fn track(&mut self, stored: &Ledger, now: Time) {
        let tracked = stored.unended().map(|it| {
            let left = it.expires.saturating_sub(now.unix.max(it.created));
            let at = Time {
                unix: it.expires,
                monotonic: now.monotonic + Duration::from_secs(left).min(super::LIFE_MAX),
            };
            let known = self.0.get(&it.number).copied();
            (it.number, known.unwrap_or(Deadline { at, end: None }))
        });
        self.0 = tracked.collect();
    }

    /// Notes the ends by the time and by a change of the gossip keys. Returns true if the file lacks an end.
    pub(super) fn observe(&mut self, now: Time, has_rotated: bool) -> bool {
        for Deadline { at, end } in self.0.values_mut() {
            let is_over = now.unix >= at.unix || now.monotonic >= at.monotonic;
            *end = end
                .or(is_over.then_some(End::Expired))
                .or(has_rotated.then_some(End::Rotated));
        }
        self.0.values().any(|it| it.end.is_some())
    }
}
