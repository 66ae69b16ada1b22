//! Deadlines: timers that can be moved and cancelled.
//!
//! The driver, which performs the engine's I/O, cannot cancel a timer. A timer for each stream, call or time to live
//! would remain after its subject has ended, so the number of timers would grow with the rate of events. The engine
//! therefore keeps these deadlines itself, one for each subject. The engine asks the driver for a timer only for the
//! earliest deadline. Such a timer is called an *alarm*.
//!
//! Invariants:
//! * A subject has at most one deadline. The part of the engine that ends the subject also cancels the deadline.
//! * While there is a deadline, an alarm is set that is due no later than that deadline.
//! * At most [`EXACT_ALARMS`] + 65 alarms are set. The engine sets a new alarm only if it fires before all others. Once
//!   [`EXACT_ALARMS`] alarms are set, the engine rounds the delay of each new alarm down to a power of two nanoseconds.
//!   Each further alarm then needs a smaller power of two than the previous one, and there are only 64 powers and zero.
//!
//! Relies on: the driver delivers all timers, late ones included. Implements `docs/internals/protocol.md`, section "Timers".

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Engine;
use super::io::StreamId;
#[cfg(feature = "node")]
use super::io::{Timer, TimerKind};
use super::membership::SwimSlot;
use crate::id::NetworkId;

/// Number of alarms that are set for the exact time of a deadline. Further alarms may fire early and are then set
/// again.
const EXACT_ALARMS: usize = 16;

/// Subject and purpose of a deadline.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Deadline {
    /// Handle a timer of the failure detector.
    Swim(SwimSlot),
    /// Repeat a call, or end it.
    Call(u64),
    /// Repeat a request to the nodes attached to a network, or end it.
    Request(u64),
    /// Check whether a stream is idle.
    StreamIdle(StreamId),
    /// Send the digest of a network after a change.
    Digest(NetworkId),
    /// Send the digest of a network once more.
    RepeatDigest(NetworkId),
    /// Ask other members which records this node lacks in the networks that it has joined.
    Questions,
    /// Delete entries whose time to live has expired.
    LifetimeEnd,
    /// Wake an idle node, so that it can tell idleness from a pause.
    Heartbeat,
    /// Continue the search for the cluster.
    Search,
}

/// All deadlines, and the alarms that the driver holds.
#[derive(Debug, Default)]
pub(super) struct Deadlines {
    /// Ordered by time, then by sequence number.
    queue: BTreeMap<(Instant, u64), Deadline>,
    positions: BTreeMap<Deadline, (Instant, u64)>,
    /// Sequence number of the deadline that was set last.
    sequence: u64,
    /// Times of the alarms, the earliest last.
    alarms: Vec<Instant>,
}

impl Deadlines {
    /// Sets a deadline, or moves it.
    pub(super) fn set(&mut self, deadline: Deadline, due: Instant) {
        self.sequence += 1;
        let position = (due, self.sequence);
        if let Some(before) = self.positions.insert(deadline.clone(), position) {
            self.queue.remove(&before);
        }
        self.queue.insert(position, deadline);
    }

    /// Removes a deadline, if it is set.
    pub(super) fn cancel(&mut self, deadline: &Deadline) {
        if let Some(position) = self.positions.remove(deadline) {
            self.queue.remove(&position);
        }
    }

    /// Records a new alarm if none fires by the earliest deadline. Returns the delay of the new alarm.
    pub(super) fn add_alarm(&mut self, now: Instant) -> Option<Duration> {
        let (&(due, _), _) = self.queue.first_key_value()?;
        let due = due.max(now);
        if self.alarms.last().is_some_and(|alarm| *alarm <= due) {
            return None;
        }
        let mut after = due - now;
        if self.alarms.len() >= EXACT_ALARMS {
            let nanos = u64::try_from(after.as_nanos()).unwrap_or(u64::MAX);
            after = Duration::from_nanos(nanos.checked_ilog2().map_or(0, |log| 1 << log));
        }
        self.alarms.push(now + after);
        Some(after)
    }

    /// Forgets an alarm that has fired.
    fn remove_alarm(&mut self, alarm: Instant) {
        self.alarms.retain(|other| *other != alarm);
    }

    /// Removes and returns the earliest deadline with its time, if it is due and its sequence number is at most `last`.
    fn pop_due(&mut self, now: Instant, last: u64) -> Option<(Deadline, Instant)> {
        let first = self.queue.first_entry()?;
        let (due, sequence) = *first.key();
        if due > now || sequence > last {
            return None;
        }
        let deadline = first.remove();
        self.positions.remove(&deadline);
        Some((deadline, due))
    }
}

impl Engine {
    /// Returns the number of timers that the engine keeps itself, in addition to those that it has set with the driver.
    #[must_use]
    pub fn deadline_count(&self) -> usize {
        self.io.deadlines.queue.len()
    }

    /// Returns true if the timer is an alarm whose deadline was cancelled or has moved. A driver may deliver such an
    /// alarm at once, to avoid a needless wake-up.
    #[cfg(feature = "node")]
    pub(crate) fn is_obsolete(&self, timer: &Timer) -> bool {
        let deadlines = &self.io.deadlines;
        let first = deadlines.queue.first_key_value().map(|((due, _), _)| *due);
        deadlines.alarms.len() < EXACT_ALARMS
            && matches!(timer.0, TimerKind::Alarm(at) if first.is_none_or(|due| due > at))
    }

    /// Handles the deadlines that are due. A deadline that is set during this call waits for the next alarm, so that
    /// other inputs get a turn.
    pub(super) fn alarm_fired(&mut self, alarm: Instant, now: Instant) {
        self.io.lag.measure(alarm, now);
        let last = self.io.deadlines.sequence;
        while let Some((deadline, due)) = self.io.deadlines.pop_due(now, last) {
            self.route_deadline(deadline, due, now);
            self.finish(now);
        }
        // Remove the alarm only after the loop. While this past alarm is still listed, deadlines that the handlers set
        // do not ask the driver for new alarms. So one call of `set_alarm` serves all of them.
        self.io.deadlines.remove_alarm(alarm);
        self.io.set_alarm(now);
    }

    fn route_deadline(&mut self, deadline: Deadline, due: Instant, now: Instant) {
        let cluster = &mut self.cluster;
        let io = &mut self.io;
        match deadline {
            Deadline::Swim(slot) => cluster.handle_slot(slot, due, now, io),
            Deadline::Call(nonce) => cluster.call_timer(nonce, due, now, io),
            Deadline::Request(number) => self.repeat_store_request(number, now),
            Deadline::StreamIdle(stream) => self.sessions.check_idle(stream, now, io),
            Deadline::Digest(network) => {
                let (sessions, view, io) = self.sessions(now);
                sessions.digest_timer(&network, view, io);
            }
            Deadline::RepeatDigest(network) => {
                let (sessions, view, io) = self.sessions(now);
                sessions.repeat_timer(&network, view, io);
            }
            Deadline::Questions => {
                let (sessions, view, io) = self.sessions(now);
                sessions.question_round(view, io);
            }
            Deadline::Heartbeat => cluster.schedule_heartbeat(now, io),
            Deadline::Search => self.continue_search(now),
            Deadline::LifetimeEnd => self.end_lifetimes(now),
        }
    }
}

/// Shortcuts for tests that deliver no timers.
#[cfg(test)]
impl Engine {
    /// Returns the time of a deadline.
    pub(super) fn due(&self, deadline: &Deadline) -> Option<Instant> {
        let position = self.io.deadlines.positions.get(deadline);
        position.map(|(due, _)| *due)
    }

    /// Handles one deadline if it is due.
    pub(super) fn handle_if_due(&mut self, deadline: Deadline, now: Instant) {
        if let Some(due) = self.due(&deadline).filter(|due| *due <= now) {
            self.io.cancel_deadline(&deadline);
            self.route_deadline(deadline, due, now);
            self.finish(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_that_moves_ever_earlier_needs_few_alarms_and_is_met_on_time() {
        #[expect(clippy::disallowed_methods, reason = "only differences count")]
        let start = Instant::now();
        let mut deadlines = Deadlines::default();
        for seconds in (7..10_000).rev() {
            deadlines.set(Deadline::Questions, start + Duration::from_secs(seconds));
            deadlines.add_alarm(start);
        }
        assert!(deadlines.alarms.len() < 2 * EXACT_ALARMS);
        let met = (0..64).find_map(|_| {
            let now = *deadlines.alarms.last()?;
            let due = deadlines.pop_due(now, u64::MAX);
            deadlines.remove_alarm(now);
            deadlines.add_alarm(now);
            due.map(|_| now - start)
        });
        assert_eq!(met, Some(Duration::from_secs(7)));
    }
}
