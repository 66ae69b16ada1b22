//! Tracks recent changes of counters. A counter never shrinks, so its value alone says nothing about the present.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// Time for which the growth of a counter is remembered.
const GROWTH_TIME: Duration = Duration::from_secs(30);

/// A counter, and the recent times at which it was seen to have grown.
#[derive(Debug)]
struct Counter {
    count: u64,
    grown: VecDeque<Instant>,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    counters: BTreeMap<String, Counter>,
}

impl History {
    /// Records the value of a counter. Returns how often the counter was seen to grow within the last half minute.
    pub(crate) fn growths(&mut self, name: impl Into<String>, count: u64, now: Instant) -> usize {
        let counter = self.counters.entry(name.into()).or_insert(Counter {
            count,
            grown: VecDeque::new(),
        });
        if count > counter.count {
            counter.grown.push_back(now);
        }
        counter.count = count;
        let is_recent = |at: &Instant| now.saturating_duration_since(*at) < GROWTH_TIME;
        counter.grown.retain(is_recent);
        counter.grown.len()
    }

    /// Returns true if no counter had grown lately when it was last seen.
    pub(crate) fn is_idle(&self) -> bool {
        self.counters.values().all(|it| it.grown.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "some instant to count from")]
    fn growth_is_forgotten() {
        let start = Instant::now();
        let mut history = History::default();
        let mut growths =
            |seconds, count| history.growths("a", count, start + Duration::from_secs(seconds));
        assert_eq!(growths(0, 7), 0, "it is not known when it grew");
        assert_eq!(growths(1, 9), 1);
        assert_eq!(growths(2, 10), 2);
        assert_eq!(growths(31, 10), 1);
        assert_eq!(growths(32, 10), 0);
    }
}
