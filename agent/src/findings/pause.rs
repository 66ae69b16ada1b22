//! Lets a check pause in proportion to its cost.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use super::now;

/// A check pauses for this multiple of its cost.
pub(super) const PAUSE_FACTOR: u32 = 300;

/// The same after it has found something, so that the finding ends soon after its cause.
const FOUND_FACTOR: u32 = 20;

/// Longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// A check that has begun. Its cost is its CPU time, because waiting for a busy machine must not delay the next finding.
#[derive(Clone, Copy, Debug)]
pub(super) struct Check {
    pub(super) start: Instant,
    /// CPU time of this process at its start. `None` if other processes do the work, so that all of its duration counts.
    cpu: Option<Duration>,
}

impl Check {
    pub(super) fn start() -> Self {
        Self {
            start: now(),
            cpu: cpu_time(),
        }
    }

    /// Returns one that runs other programs.
    pub(super) fn of_programs(start: Instant) -> Self {
        Self { start, cpu: None }
    }

    /// Returns the time at which it may run again.
    pub(super) fn next(self, is_well: bool) -> Option<Instant> {
        self.next_by(if is_well { PAUSE_FACTOR } else { FOUND_FACTOR })
    }

    pub(super) fn next_by(self, factor: u32) -> Option<Instant> {
        Some(self.next_after((now(), cpu_time()), factor))
    }

    fn next_after(self, (end, cpu): (Instant, Option<Duration>), factor: u32) -> Instant {
        let used = cpu.zip(self.cpu).map_or(Duration::MAX, |(after, before)| {
            after.saturating_sub(before)
        });
        end + PAUSE_MAX.min(end.saturating_duration_since(self.start).min(used) * factor)
    }
}

fn cpu_time() -> Option<Duration> {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_core_lengthens_no_pause() {
        let (start, millis) = (now(), Duration::from_millis);
        let end = (start + millis(80), Some(millis(7)));
        for (cpu, pause) in [(Some(millis(5)), 600), (None, 24_000)] {
            assert_eq!(
                Check { start, cpu }.next_after(end, PAUSE_FACTOR),
                end.0 + millis(pause)
            );
        }
    }
}
