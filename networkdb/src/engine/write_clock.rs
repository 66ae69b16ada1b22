//! The clock that orders writes by the time at which they were made.
//!
//! A write takes the microseconds since 2020 by the wall clock. It is also later than the record that it replaces, but
//! that does not move the clock. So a wrong wall clock affects only the keys that its node writes, and only its own time.
//!
//! The wall clocks of the other members correct this node's in three ways. A single wrong one causes none of them:
//!
//! * A node whose clock is behind the *median* writes with the median.
//! * The clock never moves back, except when it is ahead of the wall clocks of this node and of all others.
//! * A time becomes forgotten only when it is past for its writer too.
//!
//! Implements `docs/internals/protocol.md`, section "Clocks".
//!
//! Tests: `simulate-history`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::clocks::floor_at;
use crate::id::{LamportTime, NodeTag};

/// Clocks that differ by at most this number of microseconds count as equal.
const TOLERANCE: u64 = 1_000_000;

/// Up to this number of members, each reading of a clock counts at once. Otherwise it counts from the next digest round.
const MEMBERS_AT_ONCE: usize = 16;

/// A moment, by the two clocks of this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub unix: Duration,
    /// The time since this node has started.
    pub running: Duration,
}

/// The clock of the writes of this node.
#[derive(Debug)]
pub(crate) struct WriteClock {
    /// The time of the last write, or a later one that this node has confirmed.
    last: u64,
    /// The time on the wall clock when this node started.
    started: Duration,
    /// For each live member, what its clock has shown when this node started.
    members: BTreeMap<NodeTag, Duration>,
    /// Those times in their order.
    sorted: Vec<Duration>,
    /// The last of them. It stays when no member is left.
    latest: Option<Duration>,
}

impl WriteClock {
    pub(crate) fn new(last: LamportTime, started: Duration) -> Self {
        Self {
            last: last.0,
            started,
            members: BTreeMap::new(),
            sorted: Vec::new(),
            latest: None,
        }
    }

    /// Notes the wall clock of a live member.
    pub(crate) fn compare(&mut self, member: NodeTag, unix: Duration, now: Moment) {
        self.members
            .insert(member, unix.saturating_sub(now.running));
        if self.members.len() <= MEMBERS_AT_ONCE {
            self.sort();
        }
    }

    /// Forgets the wall clock of a member that is no longer live.
    pub(crate) fn forget(&mut self, member: NodeTag) {
        if self.members.remove(&member).is_some() && self.members.len() <= MEMBERS_AT_ONCE {
            self.sort();
        }
    }

    /// Forgets the wall clocks of all members.
    pub(crate) fn forget_all(&mut self) {
        self.members.clear();
        self.sort();
    }

    /// Lets all readings count.
    pub(crate) fn sort(&mut self) {
        self.sorted = self.members.values().copied().collect();
        self.sorted.sort_unstable();
        self.latest = self.sorted.last().copied().or(self.latest);
    }

    /// Returns the median of the wall clocks of this node and the live members. Of two clocks, it is the earlier one.
    pub(crate) fn median(&self, now: Moment) -> Duration {
        let middle = self.sorted.len() / 2;
        let at = |index: usize| self.sorted.get(index).map(|it| *it + now.running);
        let below = middle.checked_sub(1).and_then(at).unwrap_or_default();
        now.unix.clamp(below, at(middle).unwrap_or(Duration::MAX))
    }

    /// Returns a time that the further writes of a node will not precede. The clock of a third node cannot lower it.
    pub(crate) fn reached_by(&self, writer: NodeTag, now: Moment) -> Duration {
        let its_own = self.members.get(&writer).map(|it| *it + now.running);
        let earlier = now.unix.min(its_own.unwrap_or(Duration::MAX));
        earlier.max(self.median(now))
    }

    /// Returns true if enough clocks are known to outvote a wrong one.
    pub(crate) fn has_majority(&self) -> bool {
        self.sorted.len() >= 2
    }

    /// Returns how much less time this node has counted since its start than the median shows. That happens if it has
    /// started with a clock that was behind, or if its machine was suspended.
    pub(crate) fn missed(&self, now: Moment) -> Duration {
        self.median(now).saturating_sub(self.started + now.running)
    }

    /// Advances the clock for a write, and returns its time.
    pub(crate) fn tick(&mut self, now: Moment) -> LamportTime {
        let wall = now.unix.max(self.median(now));
        if let Some(latest) = self.latest {
            let limit = floor_at(wall.max(latest + now.running));
            if self.last > limit + TOLERANCE {
                self.last = limit;
            }
        }
        self.last = self.last.max(floor_at(wall)).saturating_add(1);
        LamportTime(self.last)
    }

    /// Returns the time of the last tick.
    pub(crate) fn last(&self) -> LamportTime {
        LamportTime(self.last)
    }

    /// Makes all further writes later than `time`. Returns false if that time is still to come.
    pub(crate) fn confirm(&mut self, time: LamportTime, now: Moment) -> bool {
        let wall = floor_at(now.unix.max(self.median(now)));
        let is_past = time.0 <= self.last.max(wall + TOLERANCE);
        if is_past {
            self.last = self.last.max(time.0);
        }
        is_past
    }

    /// Returns the time at which the next run begins. A clock that is ahead of all others is not kept.
    pub(crate) fn to_store(&self, running: Duration) -> LamportTime {
        let limit = self.latest.map(|it| floor_at(it + running) + TOLERANCE);
        LamportTime(self.last.min(limit.unwrap_or(u64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: Duration = Duration::from_secs(1_800_000_000);
    const YEAR: Duration = Duration::from_secs(365 * 24 * 3_600);

    fn at(unix: Duration) -> Moment {
        Moment {
            unix,
            running: Duration::from_secs(10),
        }
    }

    fn among(others: &[Duration]) -> WriteClock {
        let mut clock = WriteClock::new(LamportTime::default(), NOW);
        for (unix, tag) in others.iter().zip(1..) {
            clock.compare(NodeTag(tag), *unix, at(NOW));
        }
        clock
    }

    proptest! {
        #[test]
        fn one_wrong_member_changes_no_time_of_a_write(right in 0..9_usize, wrong in 10..4_000_000_000_u64) {
            let mut others = vec![NOW; right];
            others.push(Duration::from_secs(wrong));
            let mut clock = among(&others);
            prop_assert_eq!(clock.tick(at(NOW)).0, floor_at(NOW) + 1);
            prop_assert!(!clock.confirm(LamportTime(floor_at(NOW + YEAR)), at(NOW)));
            prop_assert!(clock.median(at(NOW)) <= NOW);
            prop_assert_eq!(clock.reached_by(NodeTag(99), at(NOW)), NOW);
        }
    }

    #[test]
    fn clock_returns_after_a_correction_but_not_with_a_wall_clock_that_falls_behind() {
        let mut clock = among(&[NOW]);
        assert!(clock.tick(at(NOW + YEAR)).0 > floor_at(NOW + YEAR));
        assert!(clock.to_store(at(NOW).running).0 <= floor_at(NOW) + TOLERANCE);
        clock.forget(NodeTag(1));
        assert_eq!(clock.tick(at(NOW)).0, floor_at(NOW) + 1);
        assert_eq!(clock.tick(at(NOW - YEAR)).0, floor_at(NOW) + 2);
    }

    #[test]
    fn node_that_is_behind_a_majority_writes_with_its_time() {
        let mut clock = among(&[NOW, NOW]);
        assert_eq!(clock.tick(at(NOW - YEAR)).0, floor_at(NOW) + 1);
    }
}
