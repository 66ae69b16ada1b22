//! Keeps the cost of periodic checks from growing with the number of networks or hosts.
//!
//! These checks find only what the kernel does not report. Changes that it reports are repaired at once in any number of
//! networks.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Number of networks that are checked at the full rate.
pub(crate) const NETWORKS_PER_PERIOD: usize = 8;

/// Returns the factor by which the pause between two checks of a network grows on a host with so many networks.
pub(crate) fn pause_factor(networks: usize) -> u32 {
    let factor = networks.div_ceil(NETWORKS_PER_PERIOD).max(1);
    u32::try_from(factor).unwrap_or(u32::MAX)
}

/// Returns the factor by which the pause between two passes over all networks, or over all hosts, grows while nothing changes: one
/// for each 16 of them, up to five.
#[must_use]
pub fn calm_factor(count: usize) -> u32 {
    u32::try_from(count.div_ceil(16).clamp(1, 5)).unwrap_or(1)
}

/// Returns the time until the wall clock, which shows `unix`, reaches a multiple of `period` that is not very near.
///
/// Waking costs an idle process more than its checks do. Tasks that wait for this time wake together.
#[must_use]
pub fn until_beat(unix: Duration, period: Duration) -> Duration {
    let passed = (unix + period / 4).as_nanos() % period.as_nanos().max(1);
    period + period / 4 - Duration::from_nanos(u64::try_from(passed).unwrap_or_default())
}

/// Returns the CPU time of this process, which includes the threads that enter namespaces.
pub(crate) fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_that_start_at_different_times_wake_together() {
        let millis = Duration::from_millis;
        for (now, next) in [(7_000, 8_000), (7_740, 8_000), (7_999, 9_000)] {
            assert_eq!(
                millis(now) + until_beat(millis(now), millis(1_000)),
                millis(next)
            );
        }
    }
}
