//! The time in which a host stores its events. Does no I/O.
//!
//! It is the host's own clock, unless more than half of all hosts agree on another time. Without such a majority, the last
//! difference stays. So the time does not depend on which hosts are up, and a right clock is never moved by a wrong one.

use std::ops::RangeInclusive;
use std::time::Duration;

/// Largest difference between clocks that agree.
const AGREEMENT_MS: u64 = 1_000;

/// Smallest change of a clock that counts as a step.
const STEP_MS: u64 = 2_000;

/// Time after a step in which the measured differences can still be those from before it.
const MEASURING: Duration = Duration::from_secs(60);

/// One look at the clocks.
#[derive(Clone, Debug, Default)]
pub(super) struct Reading {
    /// The Unix time by this host's clock.
    pub(super) local_ms: u64,
    /// The time since the boot, which cannot be set.
    pub(super) elapsed: Duration,
    /// Milliseconds by which the clock of each other host is ahead; `None` if it is down or not measured yet.
    pub(super) others: Vec<Option<i64>>,
}

/// The times that a host has recorded with a wrong clock, and the milliseconds to add to them.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Correction(pub(super) RangeInclusive<u64>, pub(super) i64);

#[derive(Debug, Default)]
pub(super) struct Clock {
    /// Milliseconds by which the time of the events is ahead of this host's clock.
    pub(super) ahead_ms: i64,
    /// True if a majority has confirmed the time during an earlier run.
    was_confirmed: bool,
    /// True if a majority has confirmed the time during this run.
    is_confirmed: bool,
    /// The time of the first reading.
    start_ms: u64,
    /// `local_ms` and `elapsed` of the last reading.
    last: Option<(u64, Duration)>,
    measured_from: Duration,
    /// The corrections that the caller has not taken yet.
    pub(super) corrections: Vec<Correction>,
}

impl Clock {
    /// Continues with the difference that a majority has confirmed in an earlier run.
    pub(super) fn new(confirmed_ms: Option<i64>) -> Self {
        Self {
            ahead_ms: confirmed_ms.unwrap_or(0),
            was_confirmed: confirmed_ms.is_some(),
            ..Self::default()
        }
    }

    /// Returns the difference to this host's clock if a majority has confirmed it during this run.
    pub(super) fn confirmed_ms(&self) -> Option<i64> {
        self.is_confirmed.then_some(self.ahead_ms)
    }

    /// Returns the times of this run up to the last reading, if only they can be wrong because those of the earlier runs
    /// were confirmed. With a clock that is behind, the earlier times lie above this range.
    pub(super) fn doubtful(&self) -> Option<RangeInclusive<u64>> {
        let (local_ms, _) = self
            .last
            .filter(|_| self.was_confirmed && !self.is_confirmed)?;
        Some(self.start_ms..=local_ms.saturating_add_signed(self.ahead_ms))
    }

    /// Follows a reading, and returns the time.
    pub(super) fn read(&mut self, reading: &Reading) -> u64 {
        let &Reading {
            local_ms, elapsed, ..
        } = reading;
        let (was_sure, before_ms) = (self.is_confirmed, self.ahead_ms);
        let last = self.last.replace((local_ms, elapsed));
        let unstepped_ms = last.map_or(local_ms, |(ms, at)| {
            ms.saturating_add(super::millis(elapsed.saturating_sub(at)))
        });
        let step_ms = local_ms.wrapping_sub(unstepped_ms).cast_signed();
        if step_ms.unsigned_abs() >= STEP_MS {
            self.measured_from = elapsed + MEASURING;
            self.ahead_ms -= step_ms * i64::from(was_sure);
        }
        if let Some(ms) = majority(&reading.others).filter(|_| elapsed >= self.measured_from) {
            self.is_confirmed = true;
            if ms == 0 || ms.abs_diff(self.ahead_ms) >= STEP_MS {
                self.ahead_ms = ms;
            }
        }
        let time_ms = local_ms.saturating_add_signed(self.ahead_ms);
        let expected_ms = unstepped_ms.saturating_add_signed(before_ms);
        let jump_ms = time_ms.wrapping_sub(expected_ms).cast_signed();
        if last.is_none() {
            self.start_ms = time_ms;
        } else if !was_sure && jump_ms.unsigned_abs() >= STEP_MS {
            let correction = Correction(self.start_ms..=expected_ms, jump_ms);
            self.corrections.push(correction);
            self.start_ms = self.start_ms.saturating_add_signed(jump_ms);
        }
        time_ms
    }
}

/// Returns the milliseconds by which the clocks of a majority are ahead of this one; 0 if it is among them.
fn majority(others: &[Option<i64>]) -> Option<i64> {
    let mut all = Vec::from_iter(others.iter().flatten().copied().chain([0]));
    all.sort_unstable();
    let is_shared = |ms: &i64| {
        let close = all.iter().filter(|it| it.abs_diff(*ms) <= AGREEMENT_MS);
        !others.is_empty() && close.count() * 2 > others.len() + 1
    };
    [0, all[all.len() / 2]].into_iter().find(is_shared)
}
