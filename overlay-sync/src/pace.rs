//! Decides how often a periodic loop runs, so that its cost does not grow with the number of networks or hosts.
//!
//! A loop declares its [`Pace`], reports each iteration as a [`Turn`], and gets the time of its next iteration. These
//! loops only look for faults that the kernel and the database do not report. Reported changes are repaired at once,
//! regardless of the number of networks.
//!
//! A *beat* is a periodic point in time at which all cheap loops of a process wake together.
//!
//! A pace is a period and a share of a core. A turn says whether all is well, and what it has cost. While all is well,
//! a loop pauses five times as long in a cluster that `is_large`.
//!
//! Tests: `simulate-containers work`, `bench --only joins`, `bench --only busy`.

use std::sync::OnceLock;
use std::time::Duration;

use base::tasks::now;
use networkdb::internal::Node;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// Pause after reading the ports of a bridge, per port. A reading takes longer on a host with many ports, but is then
/// also rarer. So during a burst of container starts, reading uses the same CPU share on a full and an empty host.
pub const PORT_PAUSE: Duration = Duration::from_millis(4);

/// Number of hosts up to which all loops run at the full rate.
const FEW_HOSTS: usize = 10;

/// Factor by which a loop that finds nothing slows down in a large cluster.
const CALM_FACTOR: u32 = 5;

/// Scales the pause after a pass over all networks that found no fault. The pause is one period for every
/// `NETWORKS_PER_PASS` networks, and at most [`CALM_FACTOR`] periods.
const NETWORKS_PER_PASS: usize = 16;

/// Number of networks that are checked at the full rate, if each has a loop of its own.
pub(crate) const NETWORKS_PER_PERIOD: usize = 8;

/// A loop that has found a fault may use 1/`ALERT_PARTS` of a core, so that it soon notices when the fault is over.
const ALERT_PARTS: u32 = 20;

/// Offset of this process's beats: they come this much earlier than the multiples of their period on the wall clock.
static PHASE: OnceLock<Duration> = OnceLock::new();

/// The period of a loop, and its share of a core.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    period: Duration,
    parts: u32,
    longest: Duration,
}

/// One iteration of a loop.
#[derive(Clone, Copy, Debug, Default)]
pub struct Turn {
    /// The iteration has found no fault, and the loop is not waiting for anything.
    pub is_well: bool,
    /// Number of hosts in the cluster; 0 if the loop's rate does not depend on it.
    pub hosts: usize,
    /// Number of networks that the iteration has checked.
    pub networks: usize,
    /// Number of networks that each run their own copy of this loop. With many copies, each slows down, even after a
    /// fault.
    pub siblings: usize,
    /// Time that the iteration has taken.
    pub cost: Duration,
}

/// Measures the cost of a turn.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch {
    start: Instant,
    cpu: Duration,
}

impl Pace {
    /// Returns the pace of a loop whose turns cost little.
    #[must_use]
    pub const fn every(period: Duration) -> Self {
        Self::share(0, Duration::ZERO).with_period(period)
    }

    /// Returns the pace of a loop that uses 1/`parts` of a core. The pause that achieves this is capped at `longest`.
    #[must_use]
    pub const fn share(parts: u32, longest: Duration) -> Self {
        let period = Duration::ZERO;
        Self {
            period,
            parts,
            longest,
        }
    }

    /// Sets the shortest pause.
    #[must_use]
    pub const fn with_period(self, period: Duration) -> Self {
        Self { period, ..self }
    }

    /// Returns the pause after a turn.
    #[must_use]
    pub fn pause(self, turn: Turn) -> Duration {
        let (factor, parts) = match turn.is_well {
            true if is_large(turn.hosts) => (CALM_FACTOR, self.parts * CALM_FACTOR),
            true => (
                steps(turn.networks, NETWORKS_PER_PASS).min(CALM_FACTOR),
                self.parts,
            ),
            false => (1, self.parts.min(ALERT_PARTS)),
        };
        let turns = steps(turn.siblings, NETWORKS_PER_PERIOD);
        (self.period * factor.max(turns)).max(self.longest.min(turn.cost * parts * turns))
    }

    /// Returns the time of the next turn.
    #[must_use]
    pub fn next(self, turn: Turn) -> Instant {
        now() + self.pause(turn)
    }

    /// Returns the time until the next turn of a cheap loop. All cheap loops of a node wake together.
    #[must_use]
    pub fn until_beat(self, db: &Node, is_well: bool) -> Duration {
        until_beat(
            db.unix_time(),
            self.pause(Turn::among(db.member_count(), is_well)),
        )
    }
}

impl Turn {
    /// Returns a turn in a cluster with this number of hosts.
    #[must_use]
    pub fn among(hosts: usize, is_well: bool) -> Self {
        Self {
            is_well,
            hosts,
            ..Self::default()
        }
    }

    /// Returns a turn that has found no fault, for a loop whose rate does not depend on the number of hosts.
    #[must_use]
    pub fn costing(cost: Duration) -> Self {
        Self {
            cost,
            ..Self::among(0, true)
        }
    }

    /// Sets the number of networks.
    #[must_use]
    pub fn over(self, networks: usize) -> Self {
        Self { networks, ..self }
    }

    /// Sets the number of networks that each run their own copy of the loop.
    #[must_use]
    pub(crate) fn one_of(self, siblings: usize) -> Self {
        Self { siblings, ..self }
    }

    /// Sets the cost.
    #[must_use]
    pub fn with_cost(self, cost: Duration) -> Self {
        Self { cost, ..self }
    }
}

impl Stopwatch {
    /// Begins a turn.
    #[must_use]
    pub fn start() -> Self {
        Self {
            start: now(),
            cpu: cpu_time(),
        }
    }

    /// Returns the CPU time of this process since the start, capped at the elapsed time. Waiting for a core does not
    /// count.
    #[must_use]
    pub fn cost(self) -> Duration {
        (now() - self.start).min(cpu_time().saturating_sub(self.cpu))
    }
}

/// Returns true if a cluster has so many hosts that its agents trade some speed for less work.
#[must_use]
pub fn is_large(hosts: usize) -> bool {
    hosts > FEW_HOSTS
}

/// Derives the offset of this process's beats from its node id. Without an offset, all hosts would wake at the same
/// moment, including hosts that share a machine.
pub fn set_phase(db: &Node) {
    PHASE.get_or_init(|| Duration::from_nanos(db.id().tag().0));
}

/// Returns how long changes are batched before one pass over all hosts handles them.
///
/// The time grows with the number of hosts, as the cost of a pass does, so the work per second stays constant. It is
/// long enough to collect the records of one join. Clusters of up to ten hosts do not batch.
#[must_use]
pub fn merge_time(hosts: usize) -> Duration {
    const EACH: Duration = Duration::from_millis(10);
    const LONGEST: Duration = Duration::from_secs(2);
    const SHORTEST: Duration = Duration::from_millis(500);
    match is_large(hosts) {
        true => (EACH * u32::try_from(hosts).unwrap_or(u32::MAX)).clamp(SHORTEST, LONGEST),
        false => Duration::ZERO,
    }
}

/// Returns the time until the next beat of a `period`, skipping a beat that is less than a quarter period away. `unix`
/// is the current time of the wall clock.
///
/// In an idle process, waking up costs more than the periodic checks themselves. All tasks that sleep for the returned
/// time wake together, so the process pays that cost only once.
#[must_use]
pub fn until_beat(unix: Duration, period: Duration) -> Duration {
    let phase = PHASE.get().copied().unwrap_or_default();
    let passed = (unix + phase + period / 4).as_nanos() % period.as_nanos().max(1);
    period + period / 4 - Duration::from_nanos(u64::try_from(passed).unwrap_or_default())
}

/// Returns the CPU time of the calling thread. Unlike elapsed time, it does not grow when the machine is busy.
#[must_use]
pub fn thread_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// Returns the CPU time of this process, which includes the threads that work for the caller.
fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

fn steps(count: usize, size: usize) -> u32 {
    u32::try_from(count.div_ceil(size).max(1)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_follows_the_cluster_the_networks_and_the_cost_only_while_all_is_well() {
        let millis = Duration::from_millis;
        let pace = Pace::share(300, millis(30_000)).with_period(millis(1_000));
        for (hosts, networks, cost, well, alert) in [
            (10, 16, 1, 1_000, 1_000),
            (11, 1, 1, 5_000, 1_000),
            (3, 33, 1, 3_000, 1_000),
            (3, 1_000, 1, 5_000, 1_000),
            (3, 1, 10, 3_000, 1_000),
            (11, 1, 10, 15_000, 1_000),
            (3, 1, 200, 30_000, 4_000),
        ] {
            let turn = |is_well| {
                Turn::among(hosts, is_well)
                    .over(networks)
                    .with_cost(millis(cost))
            };
            assert_eq!(
                [true, false].map(|it| pace.pause(turn(it))),
                [well, alert].map(millis)
            );
        }
        assert_eq!(
            pace.pause(Turn::among(11, true).one_of(100)),
            millis(13_000)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_costs_nothing() {
        let stopwatch = Stopwatch::start();
        tokio::time::sleep(Duration::from_hours(1)).await;
        assert!(stopwatch.cost() < Duration::from_mins(1));
    }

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
