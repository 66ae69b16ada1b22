//! Keeps the cost of periodic checks from growing with the number of networks or hosts.
//!
//! These checks find only what the kernel and the database do not report. Reported changes are repaired at once in any number of
//! networks.

use std::sync::OnceLock;
use std::time::Duration;

use networkdb::internal::NetworkDb;
use rustix::time::{ClockId, clock_gettime};

/// Number of hosts up to which all checks run at the full rate.
const FEW_HOSTS: usize = 10;

/// Number of networks that are checked at the full rate.
pub(crate) const NETWORKS_PER_PERIOD: usize = 8;

/// Time by which the beats of this process precede those of the wall clock.
static PHASE: OnceLock<Duration> = OnceLock::new();

/// Gives this process the beats of its node. Otherwise all hosts would wake at the same moment, also those that share a machine.
#[doc(hidden)]
pub fn set_phase(db: &NetworkDb) {
    PHASE.get_or_init(|| Duration::from_nanos(db.id().tag().0));
}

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

/// Returns the factor by which the pause between two checks grows among so many hosts, while all is well.
#[doc(hidden)]
#[must_use]
pub fn host_factor(hosts: usize) -> u32 {
    if hosts > FEW_HOSTS { 5 } else { 1 }
}

/// Returns the time until the next check of a host that is well. It has the `period` among few hosts. All such checks share a wake-up.
#[doc(hidden)]
#[must_use]
pub fn until_calm_beat(db: &NetworkDb, period: Duration) -> Duration {
    until_beat(db.unix_time(), period * host_factor(db.member_count()))
}

/// Returns the time for which changes are collected for one pass over all hosts. It grows like the cost of a pass, so the work for
/// each second does not. It is long enough for the records of one join. Ten hosts have none.
#[doc(hidden)]
#[must_use]
pub fn merge_time(hosts: usize) -> Duration {
    const EACH: Duration = Duration::from_millis(10);
    const LONGEST: Duration = Duration::from_secs(2);
    const SHORTEST: Duration = Duration::from_millis(500);
    match hosts > FEW_HOSTS {
        true => (EACH * u32::try_from(hosts).unwrap_or(u32::MAX)).clamp(SHORTEST, LONGEST),
        false => Duration::ZERO,
    }
}

/// Returns the time until the next beat of a `period` that is not very near. The wall clock shows `unix`.
///
/// Waking costs an idle process more than its checks do. Tasks that wait for this time wake together.
#[must_use]
pub fn until_beat(unix: Duration, period: Duration) -> Duration {
    let phase = PHASE.get().copied().unwrap_or_default();
    let passed = (unix + phase + period / 4).as_nanos() % period.as_nanos().max(1);
    period + period / 4 - Duration::from_nanos(u64::try_from(passed).unwrap_or_default())
}

/// Returns the CPU time of the calling thread. Unlike the clock, it does not show that the machine is busy.
#[doc(hidden)]
#[must_use]
pub fn thread_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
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
