//! Recent changes of counters and epochs. A counter alone never shrinks, so it says nothing about the present.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use networkdb::NodeId;
use networkdb::internal::Epoch;
use networkdb::internal::node::MemberStatus;

/// Time for which the growth of a counter is remembered.
const GROWTH_TIME: Duration = Duration::from_secs(30);

/// Time for which the return of a member is remembered.
const RETURN_TIME: Duration = Duration::from_secs(300);

/// A counter, and the recent times at which it was seen to have grown.
#[derive(Debug)]
struct Counter {
    count: u64,
    grown: VecDeque<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct History {
    counters: BTreeMap<String, Counter>,
    epochs: BTreeMap<NodeId, (Epoch, VecDeque<Instant>)>,
}

fn forget(times: &mut VecDeque<Instant>, after: Duration, now: Instant) {
    times.retain(|at| now.saturating_duration_since(*at) < after);
}

impl History {
    /// Takes the value of a counter. Returns how often it was seen to have grown within the last half minute.
    pub(super) fn growths(&mut self, name: impl Into<String>, count: u64, now: Instant) -> usize {
        let counter = self.counters.entry(name.into()).or_insert(Counter {
            count,
            grown: VecDeque::new(),
        });
        if count > counter.count {
            counter.grown.push_back(now);
        }
        counter.count = count;
        forget(&mut counter.grown, GROWTH_TIME, now);
        counter.grown.len()
    }

    /// Takes the members. Returns how often each was declared down and came back without a new process within the last five
    /// minutes.
    pub(super) fn returns(
        &mut self,
        members: &[MemberStatus],
        now: Instant,
    ) -> BTreeMap<NodeId, usize> {
        let known: BTreeSet<&NodeId> = members.iter().map(|member| &member.id).collect();
        self.epochs.retain(|id, _| known.contains(id));
        let mut returns = BTreeMap::new();
        for MemberStatus { id, epoch, .. } in members {
            let new = || (*epoch, VecDeque::new());
            let (last, times) = self.epochs.entry(id.clone()).or_insert_with(new);
            let later = epoch.0.saturating_sub(last.0);
            // A member that was declared down continues under the next epoch.
            if later < Epoch::RESTART {
                times.extend((0..later).map(|_| now));
            }
            *last = *epoch;
            forget(times, RETURN_TIME, now);
            returns.insert(id.clone(), times.len());
        }
        returns
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::member;
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "some instant to count from")]
    fn growth_is_forgotten() {
        let (start, mut history) = (Instant::now(), History::default());
        let mut growths =
            |seconds, count| history.growths("a", count, start + Duration::from_secs(seconds));
        assert_eq!(growths(0, 7), 0, "it is not known when it grew");
        assert_eq!(growths(1, 9), 1);
        assert_eq!(growths(2, 10), 2);
        assert_eq!(growths(31, 10), 1);
        assert_eq!(growths(32, 10), 0);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "some instant to count from")]
    fn returns_are_counted_and_restarts_are_not() {
        let (start, mut history) = (Instant::now(), History::default());
        let mut returns = |epoch| {
            let member = MemberStatus {
                epoch: Epoch(epoch),
                ..member("n1", 1)
            };
            let returns = history.returns(std::slice::from_ref(&member), start);
            returns[&member.id]
        };
        assert_eq!(returns(1_000), 0);
        assert_eq!(returns(1_001), 1);
        assert_eq!(returns(9_000), 1, "a new process");
        assert_eq!(returns(9_002), 3);
    }
}
