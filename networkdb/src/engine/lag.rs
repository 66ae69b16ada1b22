//! Lag: the time for which this node has recently had to wait for a CPU core.
//!
//! The timeouts of the protocol are designed for lost packets. On a busy machine, packets are only delayed. Each retry,
//! suspicion or repair then adds work for all members and makes the overload worse. So a node of a large cluster
//! measures how late its timers fire, and the other parts of the engine back off by that time.
//!
//! The lag is the peak of these measurements, and halves about every two seconds. The lag is zero on a machine with a
//! free core, and in clusters of up to ten members. The lag only delays work, so the correctness of the protocol does
//! not depend on it.
//!
//! Implements `docs/internals/protocol.md`, section "Overload".
//!
//! Tests: `simulate overload`.

use std::time::{Duration, Instant};

use super::context::Io;

/// Lateness that is ignored, because the resolution of timers can cause it.
const NOISE: Duration = Duration::from_millis(5);

/// Largest lag. The limit ensures that a request is still repeated several times within its timeout.
const LAG_MAX: Duration = Duration::from_secs(1);

/// Time constant of the decay of the peak.
const DECAY: Duration = Duration::from_secs(3);

/// Processing time that is allowed for each awaited answer beyond [`FEW_ANSWERS`].
const ANSWER_TIME: Duration = Duration::from_millis(2);
/// Number of awaited answers that get no extra processing time.
const FEW_ANSWERS: usize = 10;

/// Multiple of the lag within which a broadcast is expected to reach all nodes.
const SPREAD_LAGS: u32 = 4;

/// Minimum time that a lagging node allows for a broadcast to reach all nodes. The lag only shows past delays, and the
/// next delay may be longer, so a small lag alone would give too short a time.
const SPREAD_MIN: Duration = Duration::from_millis(500);

/// The peak of the lateness, and the time of the last measurement.
#[derive(Debug, Default)]
pub(super) struct Lag {
    peak: Duration,
    measured: Option<Instant>,
}

/// The time since which a repair has been postponed.
#[derive(Debug, Default)]
pub(crate) struct Deferral(Option<Instant>);

impl Deferral {
    /// Returns true if a repair should be postponed, so that queued broadcasts can remove the difference first. A
    /// repair is postponed while this node lags, but no longer than `limit`.
    pub(crate) fn defers(&mut self, limit: Duration, now: Instant, io: &Io) -> bool {
        let defers = io.is_lagging() && now < *self.0.get_or_insert(now) + limit;
        self.0.take_if(|_| !defers);
        defers
    }
}

impl Lag {
    /// Records the lateness of an alarm.
    pub(super) fn measure(&mut self, due: Instant, now: Instant) {
        let passed = now.saturating_duration_since(self.measured.replace(now).unwrap_or(now));
        let fallen = self.peak.mul_f64(DECAY.div_duration_f64(DECAY + passed));
        let late = now.saturating_duration_since(due);
        self.peak = fallen.max(late.min(LAG_MAX + NOISE));
    }
}

impl Io {
    /// Returns the lag of this node.
    pub(crate) fn lag(&self) -> Duration {
        let lag = self.lag.peak.saturating_sub(NOISE);
        match !lag.is_zero() && self.roster.is_large() {
            true => lag,
            false => Duration::ZERO,
        }
    }

    /// Returns true while this node backs off.
    pub(crate) fn is_lagging(&self) -> bool {
        !self.lag().is_zero()
    }

    /// Returns the time for which this number of answers may wait in queues. Callers wait this long before a retry,
    /// because an earlier retry would only lengthen the queues.
    pub(crate) fn queue_time(&self, answers: usize) -> Duration {
        let many = u32::try_from(answers.saturating_sub(FEW_ANSWERS)).unwrap_or(u32::MAX);
        (LAG_MAX / 2).min(ANSWER_TIME * many) + self.lag() * 2
    }

    /// Returns the time for which a broadcast may wait in queues. During this time, different digests do not mean that
    /// a record was lost.
    pub(crate) fn spread_time(&self) -> Duration {
        match self.is_lagging() {
            true => SPREAD_MIN.max(self.lag() * SPREAD_LAGS),
            false => Duration::ZERO,
        }
    }
}
