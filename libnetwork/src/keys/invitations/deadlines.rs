//! Detects that an invitation has ended, because it has expired or the gossip keys were rotated. Remembers each end
//! until it is stored on the disk. Does no I/O.
//!
//! The clock and the gossip keys can both return to an earlier value, so the end cannot be recomputed later.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::ledger::{End, Ledger};

/// A moment on both the wall clock and the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Time {
    /// Seconds since the Unix epoch.
    pub(super) unix: u64,
    pub(super) monotonic: Instant,
}

/// The deadlines of the invitations that are still open in the file, by invitation number.
#[derive(Debug, Default)]
pub(super) struct Deadlines(BTreeMap<u64, Deadline>);

#[derive(Clone, Copy, Debug)]
struct Deadline {
    /// The invitation expires when either clock reaches this time, so setting the wall clock back does not extend it.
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

    /// Tracks exactly the invitations that are still open in `stored`.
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

    /// Marks invitations as expired, or as ended by a key rotation. Returns true if an end still has to be stored.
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
