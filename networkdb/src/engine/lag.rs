//! Lag: the time for which this node has lately waited for a core.
//!
//! The timeouts of the protocol are made for lost packets. On a busy machine the packets only wait. Each repetition, suspicion or
//! repair then adds work for all members, and the overload feeds itself. So a node of a large cluster measures how late its alarms
//! fire, and the other parts back off by that time.
//!
//! The lag is the peak of these measurements, and halves about every two seconds. It is zero on a machine with a free core, and
//! among up to ten members. It only delays work, so no rule depends on it for safety.
//!
//! Implements `docs/internals/protocol.md`, section "Overload".

use std::time::{Duration, Instant};

use super::context::Io;

/// Lateness that the resolution of timers explains.
const NOISE: Duration = Duration::from_millis(5);

/// Largest lag. A request is still repeated several times within its time limit.
const LAG_MAX: Duration = Duration::from_secs(1);

/// Time constant with which the peak falls.
const DECAY: Duration = Duration::from_secs(3);

/// Time that a node may need for each of many answers, and the number of answers that need none.
const ANSWER_TIME: Duration = Duration::from_millis(2);
const FEW_ANSWERS: usize = 10;

/// Number of waits for a core within which a broadcast has reached all nodes.
const SPREAD_LAGS: u32 = 4;

/// Shortest time for that on a busy machine. The next burst of work may be longer than the last one.
const SPREAD_MIN: Duration = Duration::from_millis(500);

/// The peak of the lateness, and the time of the last measurement.
#[derive(Debug, Default)]
pub(super) struct Lag {
    peak: Duration,
    measured: Option<Instant>,
}

/// The time since which a repair has been put off.
#[derive(Debug, Default)]
pub(crate) struct Deferral(Option<Instant>);

impl Deferral {
    /// Returns true if a node that lags leaves a difference to the broadcasts, which it does for a limited time.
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

    /// Returns the time for which the answers of so many nodes may wait in queues. An earlier repetition would only lengthen these.
    pub(crate) fn queue_time(&self, answers: usize) -> Duration {
        let many = u32::try_from(answers.saturating_sub(FEW_ANSWERS)).unwrap_or(u32::MAX);
        (LAG_MAX / 2).min(ANSWER_TIME * many) + self.lag() * 2
    }

    /// Returns the time for which a broadcast may wait in queues. Digests differ in the meantime, although nothing is lost.
    pub(crate) fn spread_time(&self) -> Duration {
        match self.is_lagging() {
            true => SPREAD_MIN.max(self.lag() * SPREAD_LAGS),
            false => Duration::ZERO,
        }
    }
}
