//! Limits the log lines about refused attempts. Does no I/O.

use std::collections::BTreeSet;
use std::mem;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

/// In each period, the log gets at most one line for each pair of invitation and source address.
const PERIOD: Duration = Duration::from_secs(60);
/// Limit on the log lines in one period.
const LINES_MAX: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Attempts {
    period_end: Option<Instant>,
    logged: BTreeSet<(u64, IpAddr)>,
    omitted: u64,
}

impl Attempts {
    /// Counts a refused attempt. If it should be logged, returns the number of attempts omitted since the last line.
    pub(super) fn count(&mut self, number: u64, from: IpAddr, now: Instant) -> Option<u64> {
        if self.period_end.is_none_or(|it| it <= now) {
            self.period_end = Some(now + PERIOD);
            self.logged.clear();
        }
        if self.logged.len() < LINES_MAX && self.logged.insert((number, from)) {
            return Some(mem::take(&mut self.omitted));
        }
        self.omitted += 1;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_gets_few_lines_and_is_counted() {
        let mut attempts = Attempts::default();
        let start = base::tasks::now();
        let mut count = |host: u8, now| attempts.count(1, [192, 0, 2, host].into(), now);
        assert_eq!(
            [0, 0, 1].map(|it| count(it, start)),
            [Some(0), None, Some(1)]
        );
        assert_eq!((2..100).filter_map(|it| count(it, start)).count(), 8);
        assert_eq!(count(0, start + PERIOD), Some(90));
    }
}
