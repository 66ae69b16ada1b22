//! Lamport clocks: network time for attachments and nodes, table time for the records that agents own.
//!
//! A clock ticks on every local write and follows every time that it receives, so a write is later than everything its
//! writer has seen. The agents need that for leases and endpoints, whose times they compare across keys. All other
//! writes take their times from `write_clock.rs`, which follows no record.
//!
//! **The floor.** A write also takes at least the microseconds since 2020 by the wall clock. So it is later than the
//! earlier writes that its writer has *not* seen. A node writes about once per microsecond at most, so a burst does not
//! carry its clock far ahead. The table clock also advances by one tick per millisecond, which orders the writes of nodes
//! that have met even if a wrong wall clock has made the floor useless.
//!
//! **The cap.** The wall clock also sets an upper limit for both clocks: 2^40 for each day since 2020. A clock follows
//! received times only up to the cap. A record is accepted only if the cap will reach the record's time within one
//! minute. So a forged time cannot exhaust the range of a clock. A forged time moves the clock to the cap at most, and
//! the cap rises faster than any cluster writes. The lowest cap is above the highest floor, so no wall clock makes a node
//! refuse the writes of another.
//!
//! A local write never waits for the wall clock. If the stored record under the same key is ahead of the clock, the
//! write gets a time after that record (see [`LamportClock::next_after`]).
//!
//! **The ceiling.** The state directory holds an upper bound for each clock, so a restarted node does not write with
//! times that it has used before. The table clock needs a reserve only while it is ahead of the floor.
//!
//! Invariant: a clock never moves back. Implements `docs/internals/protocol.md`, section "Clocks".
//!
//! Tests: `simulate-history`.

use std::time::{Duration, Instant};

use super::write_clock::WriteClock;
use crate::id::LamportTime;

/// Base-2 logarithm of the number of ticks by which the cap rises in a day.
const DAY_BITS: u32 = 40;
/// Number of ticks by which the cap rises in a minute.
const MINUTE: u64 = (1 << DAY_BITS) / (24 * 60);
/// Start of the first day, in seconds since the Unix epoch: 2020-01-01.
const FIRST_DAY: u64 = 1_577_836_800;
/// Upper limit for the number of days in the computation of the cap. The limit keeps the cap below 2^63, so that a tick
/// cannot overflow.
const DAYS_MAX: u64 = (1 << (63 - DAY_BITS)) - 1;
const DAY_SECONDS: u64 = 24 * 3_600;

/// Highest floor, which is reached in 2091. Times stay exact in JavaScript, whose integers end at 2^53.
const FLOOR_MAX: u64 = 1 << 51;
/// Lowest cap.
const CAP_MIN: u64 = FLOOR_MAX + (1 << DAY_BITS);

/// Distance of a new ceiling from the clock.
const RESERVE: u64 = 1 << 16;

/// A time that the wall clock does not allow yet.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
#[error("lamport time {0} is above the cap")]
pub(crate) struct TooFarAhead(pub LamportTime);

/// Returns the cap: the highest time that a Lamport clock adopts from other nodes. `unix` is the wall-clock time since
/// the Unix epoch.
fn cap_at(unix: Duration) -> u64 {
    let seconds = unix.as_secs().saturating_sub(FIRST_DAY);
    let days = seconds / DAY_SECONDS;
    let rest = seconds % DAY_SECONDS;
    let of_day = (rest << DAY_BITS) / DAY_SECONDS;
    ((days.min(DAYS_MAX) << DAY_BITS) + of_day).max(CAP_MIN)
}

/// Returns the floor: the earliest time of a write.
pub(super) fn floor_at(unix: Duration) -> u64 {
    let since = unix.saturating_sub(Duration::from_secs(FIRST_DAY));
    u64::try_from(since.as_micros()).map_or(FLOOR_MAX, |floor| floor.min(FLOOR_MAX))
}

/// A Lamport clock.
#[derive(Debug, Default)]
pub(crate) struct LamportClock {
    now: u64,
    /// Highest time of any accepted record. This time can exceed `now` for a minute, because `now` stops at the cap.
    latest: u64,
    cap: u64,
    ceiling: u64,
}

impl LamportClock {
    /// Returns a clock that starts at `time`, or at the cap of the wall clock if that is lower.
    #[must_use]
    pub(crate) fn starting_at(time: LamportTime, unix: Duration) -> Self {
        let cap = cap_at(unix);
        Self {
            now: time.0.min(cap),
            cap,
            ..Self::default()
        }
    }

    /// Returns the time of the clock.
    #[must_use]
    pub(crate) fn now(&self) -> LamportTime {
        LamportTime(self.now)
    }

    /// Returns the time for the next write. `held` returns the time of the record that the write replaces. `held` is
    /// only called if some accepted record is later than the clock.
    #[must_use]
    pub(crate) fn next_after(&self, held: impl FnOnce() -> Option<LamportTime>) -> LamportTime {
        let held = if self.latest > self.now { held() } else { None };
        LamportTime(self.now.max(held.map_or(0, |held| held.0))).next()
    }

    /// Returns `time`, or the time after `held` if that is later. `held` is only called if some accepted record is.
    #[must_use]
    pub(crate) fn at_or_after(
        &self,
        time: LamportTime,
        held: impl FnOnce() -> Option<LamportTime>,
    ) -> LamportTime {
        let held = if self.latest >= time.0 { held() } else { None };
        held.map_or(time, |held| time.max(held.next()))
    }

    /// Advances the clock by one, and returns the new time.
    pub(crate) fn tick(&mut self) -> LamportTime {
        self.now = self.now().next().0;
        self.now()
    }

    /// Returns true if a record with this time may be accepted.
    #[must_use]
    pub(crate) fn accepts(&self, time: LamportTime) -> bool {
        time.0 <= self.cap.saturating_add(MINUTE)
    }

    /// Moves the clock to the time of a received record, or refuses the record.
    pub(crate) fn witness(&mut self, time: LamportTime) -> Result<(), TooFarAhead> {
        if !self.accepts(time) {
            return Err(TooFarAhead(time));
        }
        self.note(time);
        Ok(())
    }

    /// Moves the clock to the time of a record that is held.
    pub(crate) fn note(&mut self, time: LamportTime) {
        self.latest = self.latest.max(time.0);
        self.follow(time);
    }

    /// Moves the clock to the time of another node's clock, but not above the cap.
    pub(crate) fn follow(&mut self, time: LamportTime) {
        self.now = self.now.max(time.0.min(self.cap));
    }

    /// Returns a new ceiling if the clock has outgrown the stored ceiling.
    pub(crate) fn ceiling_to_store(&mut self) -> Option<LamportTime> {
        if self.now < self.ceiling {
            return None;
        }
        self.ceiling = self.now.saturating_add(RESERVE).min(LamportTime::END.0 - 1);
        Some(LamportTime(self.ceiling))
    }

    /// Returns the time at which the next run begins.
    #[must_use]
    pub(crate) fn ceiling(&self) -> LamportTime {
        LamportTime(self.ceiling.max(self.now))
    }
}

/// The wall clock, as the driver last read it. The monotonic clock advances it in between.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WallClock {
    unix: Duration,
    read: Instant,
}

impl WallClock {
    /// Returns a wall clock that showed the time `unix` (since the Unix epoch) at the instant `read`.
    pub(crate) fn new(unix: Duration, read: Instant) -> Self {
        Self { unix, read }
    }

    /// Returns the time since the Unix epoch.
    pub(crate) fn unix(&self, now: Instant) -> Duration {
        self.unix + now.saturating_duration_since(self.read)
    }
}

/// The clocks of a node.
#[derive(Debug)]
pub(crate) struct Clocks {
    /// Time of attachments and node events.
    pub network: LamportClock,
    /// Time of the records that agents own. It has also seen the times of all other records.
    pub table: LamportClock,
    /// Time of all other writes.
    pub writes: WriteClock,
    /// True if the cap applies. Only simulations disable the cap.
    pub is_capped: bool,
    /// True if the floor applies. Only simulations disable the floor.
    pub has_floor: bool,
    /// The floor at the last write.
    floor: u64,
    /// Running time up to which the table clock has advanced, in milliseconds.
    advanced: u64,
}

impl Clocks {
    /// Returns the clocks of a starting node. A stored time above the cap is lowered to the cap, because the node
    /// cannot have written with such a time.
    pub(crate) fn starting_at(network: LamportTime, table: LamportTime, unix: Duration) -> Self {
        let cap = cap_at(unix);
        if network.0.max(table.0) > cap {
            tracing::warn!(%network, %table, cap, "stored clocks are above the cap; starting at the cap");
        }
        Self {
            network: LamportClock::starting_at(network, unix),
            table: LamportClock::starting_at(table, unix),
            writes: WriteClock::new(LamportTime::default(), unix),
            is_capped: true,
            has_floor: true,
            floor: 0,
            advanced: 0,
        }
    }

    /// Advances the table clock by the milliseconds since the last call. `running` is the time since the start.
    pub(crate) fn advance(&mut self, running: u64) {
        let passed = running.saturating_sub(self.advanced);
        self.advanced += passed;
        if self.has_floor {
            self.table
                .follow(LamportTime(self.table.now.saturating_add(passed)));
        }
    }

    /// Raises the table clock to the floor, before a write.
    pub(crate) fn raise_to_floor(&mut self, unix: Duration) {
        self.floor = if self.has_floor { floor_at(unix) } else { 0 };
        self.table.follow(LamportTime(self.floor));
    }

    /// Moves the table clock to the time of a local write. Returns true if a new ceiling must be stored, because the floor
    /// of the next run might be lower than this time.
    pub(crate) fn note_write(&mut self, time: LamportTime) -> bool {
        self.table.note(time);
        let is_ahead = self.floor == 0 || self.table.now > self.floor + RESERVE;
        is_ahead && self.table.ceiling_to_store().is_some()
    }

    /// Sets the cap of both clocks.
    pub(crate) fn set_cap(&mut self, unix: Duration) {
        let cap = if self.is_capped {
            cap_at(unix)
        } else {
            u64::MAX
        };
        self.network.cap = cap;
        self.table.cap = cap;
    }

    /// Moves both clocks to those of another node, but not above the cap.
    pub(crate) fn follow(&mut self, network: LamportTime, table: LamportTime) {
        self.network.follow(network);
        self.table.follow(table);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 1 << 40;
    /// A day in 2028, counted from the start of 2020.
    const TODAY: u64 = 3_000;

    /// Returns the wall-clock time at a number of seconds after the start of 2020.
    fn after(seconds: u64) -> Duration {
        Duration::from_secs(FIRST_DAY + seconds)
    }

    fn clock(now: u64, days: u64) -> LamportClock {
        LamportClock::starting_at(LamportTime(now), after(days * DAY_SECONDS))
    }

    #[test]
    fn cap_rises_by_2_to_the_40_a_day_and_has_both_ends() {
        assert_eq!(cap_at(Duration::ZERO), CAP_MIN);
        assert_eq!(cap_at(after(DAY_SECONDS / 2)), CAP_MIN);
        assert_eq!(cap_at(after(TODAY * DAY_SECONDS)), TODAY * DAY);
        assert_eq!(
            cap_at(after(TODAY * DAY_SECONDS + DAY_SECONDS / 2)),
            TODAY * DAY + DAY / 2
        );
        let second = cap_at(after(TODAY * DAY_SECONDS + 1)) - TODAY * DAY;
        assert!((12_000_000..13_000_000).contains(&second), "{second}");
        assert!(cap_at(Duration::MAX) < 1 << 63);
    }

    #[test]
    fn tick_is_later_than_every_witnessed_time() {
        let mut clock = clock(0, TODAY);
        clock.witness(LamportTime(41)).unwrap();
        clock.witness(LamportTime(7)).unwrap();
        assert_eq!(clock.tick(), LamportTime(42));
    }

    #[test]
    fn records_are_accepted_for_a_minute_above_the_cap_and_the_clock_follows_to_the_cap() {
        let mut clock = clock(5, TODAY);
        let cap = TODAY * DAY;
        for time in [cap + MINUTE + 1, u64::MAX] {
            let time = LamportTime(time);
            assert_eq!(clock.witness(time), Err(TooFarAhead(time)));
        }
        assert_eq!(clock.now(), LamportTime(5));
        assert_eq!(clock.witness(LamportTime(cap + MINUTE)), Ok(()));
        assert_eq!(clock.now(), LamportTime(cap));
        clock.follow(LamportTime(u64::MAX));
        assert_eq!(clock.now(), LamportTime(cap));
    }

    #[test]
    fn write_is_later_than_the_record_it_replaces_even_above_the_cap() {
        let mut clock = clock(5, TODAY);
        let late = LamportTime(TODAY * DAY + 9);
        assert_eq!(clock.next_after(|| unreachable!()), LamportTime(6));
        clock.witness(late).unwrap();
        assert_eq!(clock.next_after(|| Some(late)), late.next());
        assert_eq!(clock.next_after(|| None), LamportTime(TODAY * DAY + 1));
    }

    #[test]
    fn stored_time_above_the_cap_starts_at_the_cap() {
        for stored in [TODAY * DAY + 1, u64::MAX] {
            let mut clock = clock(stored, TODAY);
            assert_eq!(clock.now(), LamportTime(TODAY * DAY));
            assert_eq!(clock.tick(), LamportTime(TODAY * DAY + 1));
        }
    }

    #[test]
    fn clock_does_not_move_back_with_the_wall_clock() {
        let mut clocks = Clocks::starting_at(LamportTime(TODAY * DAY), LamportTime(0), after(0));
        clocks.set_cap(after(TODAY * DAY_SECONDS));
        clocks.table.witness(LamportTime(TODAY * DAY)).unwrap();
        clocks.set_cap(Duration::ZERO);
        clocks.table.follow(LamportTime((TODAY - 1) * DAY));
        assert_eq!(clocks.table.tick(), LamportTime(TODAY * DAY + 1));
    }

    #[test]
    fn ceiling_is_stored_before_the_clock_reaches_it() {
        let mut clock = clock(0, TODAY);
        assert_eq!(clock.ceiling_to_store(), Some(LamportTime(RESERVE)));
        assert_eq!(clock.ceiling_to_store(), None);
        clock.witness(LamportTime(RESERVE)).unwrap();
        assert_eq!(clock.ceiling_to_store(), Some(LamportTime(2 * RESERVE)));
    }

    fn started(stored: LamportTime, unix: Duration) -> Clocks {
        Clocks::starting_at(LamportTime(0), stored, unix)
    }

    /// Makes a write. Returns its time, and whether it needs a write to the disk.
    fn write(clocks: &mut Clocks, unix: Duration) -> (LamportTime, bool) {
        clocks.raise_to_floor(unix);
        let time = clocks.table.next_after(|| None);
        (time, clocks.note_write(time))
    }

    #[test]
    fn every_wall_clock_accepts_the_writes_of_every_other_and_times_fit_javascript() {
        let times = [
            Duration::ZERO,
            after(0),
            after(TODAY * DAY_SECONDS),
            after(100_000 * DAY_SECONDS),
            Duration::MAX,
        ];
        for (writer, receiver) in times
            .iter()
            .flat_map(|one| times.map(|other| (*one, other)))
        {
            let (time, _) = write(&mut started(LamportTime(0), writer), writer);
            assert!(time.0 < 1 << 53, "{writer:?}");
            let mut other = started(LamportTime(0), receiver);
            assert_eq!(other.table.witness(time), Ok(()), "{writer:?} {receiver:?}");
            assert!(write(&mut other, receiver).0 > time);
        }
    }

    #[test]
    fn writes_and_restarts_neither_store_a_ceiling_nor_carry_the_clock_ahead() {
        let (mut unix, mut stored) = (after(TODAY * DAY_SECONDS), LamportTime(0));
        for _ in 0..100 {
            let mut clocks = started(stored, unix);
            for pause in [0, 1, 1, 0, 90_000, 2, 5_000_000] {
                unix += Duration::from_micros(pause);
                let (time, is_stored) = write(&mut clocks, unix);
                assert!(!is_stored && (1..5).contains(&(time.0 - floor_at(unix))));
            }
            stored = clocks.table.ceiling();
        }
    }

    #[test]
    fn clock_that_is_ahead_of_the_floor_stores_a_ceiling_above_its_writes() {
        let mut clocks = started(LamportTime(5 * DAY), after(DAY_SECONDS));
        assert!(write(&mut clocks, after(DAY_SECONDS)).1);
        let stored = clocks.table.ceiling();
        let (last, is_stored) = write(&mut clocks, after(DAY_SECONDS));
        assert!(!is_stored);
        assert!(write(&mut started(stored, Duration::ZERO), Duration::ZERO).0 > last);
    }
}
