//! Histogram of durations with fixed buckets, as monitoring systems read them.

use std::time::Duration;

/// Upper bounds of the buckets, from 50 microseconds to 10 seconds. Each bound is 2 to 2.5 times the previous one.
const BOUNDS: [Duration; 17] = [
    Duration::from_micros(50),
    Duration::from_micros(100),
    Duration::from_micros(250),
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_micros(2_500),
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(25),
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_millis(2_500),
    Duration::from_secs(5),
    Duration::from_secs(10),
];

/// Counts durations per bucket.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Histogram {
    /// One count per bound. Durations above the last bound are counted in `overflow`.
    counts: [u64; BOUNDS.len()],
    overflow: u64,
    sum: Duration,
}

impl Histogram {
    /// Adds a duration.
    pub(crate) fn observe(&mut self, took: Duration) {
        let bucket = BOUNDS.partition_point(|bound| *bound < took);
        *self.counts.get_mut(bucket).unwrap_or(&mut self.overflow) += 1;
        self.sum = self.sum.saturating_add(took);
    }

    /// Returns each bound with the number of durations that do not exceed it.
    pub fn cumulative(&self) -> impl Iterator<Item = (Duration, u64)> {
        let mut sum = 0;
        BOUNDS
            .into_iter()
            .zip(self.counts)
            .map(move |(bound, count)| {
                sum += count;
                (bound, sum)
            })
    }

    /// Returns the number of durations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum::<u64>() + self.overflow
    }

    /// Returns the sum of all durations.
    #[must_use]
    pub fn sum(&self) -> Duration {
        self.sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_counts_for_every_bound_that_it_does_not_exceed() {
        let mut histogram = Histogram::default();
        for took in [
            Duration::ZERO,
            Duration::from_micros(50),
            Duration::from_micros(51),
            Duration::from_secs(11),
        ] {
            histogram.observe(took);
        }
        let cumulative: Vec<_> = histogram.cumulative().map(|(_, count)| count).collect();
        assert_eq!(cumulative[..2], [2, 3]);
        assert_eq!(cumulative.last(), Some(&3));
        assert_eq!(histogram.count(), 4);
        assert_eq!(histogram.sum(), Duration::from_micros(11_000_101));
    }

    #[test]
    fn bounds_are_sorted() {
        assert!(BOUNDS.is_sorted());
    }
}
