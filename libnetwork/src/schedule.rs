//! Decides when the steps of a plan run, and which of them are faults. Times are durations since the start of a reconciler.

use std::collections::BTreeMap;
use std::time::Duration;

/// Pause before the second attempt. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// A step that has not had its effect for this time is a fault.
const PATIENCE: Duration = Duration::from_secs(2);

/// The same for a step whose first attempt has not ended, or that has succeeded without an effect.
const LONG_PATIENCE: Duration = Duration::from_secs(20);

/// A part of a plan.
pub(crate) trait Step: Clone + PartialEq {
    /// Returns the time for which all plans must have it before it is due.
    fn after(&self) -> Duration;

    /// Returns true if it is a fault as soon as it is due, and nothing can be done.
    fn is_report(&self) -> bool;

    /// Returns true if another step is of the same sort. One that replaces it does not wait again.
    fn is_like(&self, other: &Self) -> bool;
}

/// The steps of the last plan, and those that still run.
#[derive(Debug)]
pub(crate) struct Schedule<S>(BTreeMap<String, Entry<S>>);

#[derive(Debug)]
struct Entry<S> {
    step: S,
    /// Time of the first plan with an action of this kind.
    since: Duration,
    /// Time of the first attempt of this very action.
    first: Option<Duration>,
    attempts: u32,
    /// Earliest time of the next attempt.
    retry: Duration,
    error: Option<String>,
    is_running: bool,
}

impl<S> Default for Schedule<S> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<S: Step> Schedule<S> {
    /// Replaces the plan, and returns the steps to start now. A step that runs is not replaced.
    pub(crate) fn update(&mut self, steps: BTreeMap<String, S>, now: Duration) -> Vec<(String, S)> {
        self.0
            .retain(|key, entry| entry.is_running || steps.contains_key(key));
        let mut due = Vec::new();
        for (key, step) in steps {
            let entry = self
                .0
                .entry(key.clone())
                .or_insert_with(|| Entry::new(step.clone(), now));
            if entry.is_running {
                continue;
            }
            if !entry.step.is_like(&step) {
                *entry = Entry::new(step, now);
            } else if entry.step != step {
                *entry = Entry::new(step, entry.since);
            }
            if entry.due().is_some_and(|due| due <= now) {
                entry.is_running = true;
                entry.first.get_or_insert(now);
                due.push((key, entry.step.clone()));
            }
        }
        due
    }

    /// Records the end of an attempt.
    pub(crate) fn finish(&mut self, key: &str, result: Result<(), String>, now: Duration) {
        if let Some(entry) = self.0.get_mut(key) {
            let pause = PAUSE_MIN.saturating_mul(2_u32.saturating_pow(entry.attempts));
            entry.retry = now + pause.min(PAUSE_MAX);
            entry.attempts = entry.attempts.saturating_add(1);
            entry.error = result.err();
            entry.is_running = false;
        }
    }

    /// Records the end of an attempt after which the same step would be a new one.
    pub(crate) fn forget(&mut self, key: &str) {
        self.0.remove(key);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Forgets the steps that do not run, because the engine has stopped.
    pub(crate) fn clear(&mut self) {
        self.0.retain(|_, entry| entry.is_running);
    }

    /// Returns the time at which the next step is due.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        self.0.values().filter_map(Entry::due).min()
    }

    /// Returns true while the first attempt of a step runs.
    pub(crate) fn is_busy(&self) -> bool {
        self.0.values().any(|it| it.is_running && it.attempts == 0)
    }

    /// Returns the error of a step's last attempt.
    pub(crate) fn error(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.error.as_deref()
    }

    /// Returns the steps that have not had their effect, each with its key, its error and the time from which it is a fault.
    pub(crate) fn faults(&self) -> impl Iterator<Item = (&str, &S, &str, Duration)> {
        self.0.iter().filter_map(|(key, entry)| {
            let (error, patience) = match (&entry.error, entry.attempts) {
                (Some(error), _) => (error.as_str(), PATIENCE),
                (None, 0) => ("the attempt has not ended", LONG_PATIENCE),
                (None, _) => ("the attempts have no effect", LONG_PATIENCE),
            };
            let time = match entry.step.is_report() {
                true => entry.since + entry.step.after(),
                false => entry.first? + patience,
            };
            Some((key.as_str(), &entry.step, error, time))
        })
    }
}

impl<S: Step> Entry<S> {
    fn new(step: S, since: Duration) -> Self {
        Self {
            step,
            since,
            first: None,
            attempts: 0,
            retry: Duration::ZERO,
            error: None,
            is_running: false,
        }
    }

    /// Returns the time of the next attempt, `None` if there is nothing to start.
    fn due(&self) -> Option<Duration> {
        let is_idle = !self.is_running && !self.step.is_report();
        is_idle.then(|| self.retry.max(self.since + self.step.after()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A step that is due after so many seconds.
    impl Step for u64 {
        fn after(&self) -> Duration {
            seconds(*self)
        }

        fn is_report(&self) -> bool {
            false
        }

        fn is_like(&self, _: &Self) -> bool {
            true
        }
    }

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn plan(names: &[&str], after: u64) -> BTreeMap<String, u64> {
        names.iter().map(|it| ((*it).to_owned(), after)).collect()
    }

    fn keys(due: Vec<(String, u64)>) -> Vec<String> {
        due.into_iter().map(|(key, _)| key).collect()
    }

    #[test]
    fn delay_starts_again_after_a_plan_without_the_step() {
        let mut schedule = Schedule::default();
        assert!(schedule.update(plan(&["a"], 10), seconds(0)).is_empty());
        assert!(schedule.update(plan(&[], 10), seconds(9)).is_empty());
        assert!(schedule.update(plan(&["a"], 10), seconds(10)).is_empty());
        assert_eq!(schedule.next_due(), Some(seconds(20)));
        assert_eq!(keys(schedule.update(plan(&["a"], 10), seconds(20))), ["a"]);
    }

    #[test]
    fn failed_step_is_repeated_alone_and_becomes_a_fault() {
        let mut schedule = Schedule::default();
        assert_eq!(
            keys(schedule.update(plan(&["a", "b"], 0), seconds(0))),
            ["a", "b"]
        );
        schedule.finish("a", Err("no".to_owned()), seconds(0));
        assert!(schedule.update(plan(&["a", "b"], 0), seconds(0)).is_empty());
        assert_eq!(
            keys(schedule.update(plan(&["a", "b", "c"], 0), seconds(1))),
            ["a", "c"]
        );
        let errors = |now| {
            schedule
                .faults()
                .filter(|it| it.3 <= seconds(now))
                .map(|it| it.2)
                .collect::<Vec<_>>()
        };
        assert!(errors(1).is_empty());
        assert_eq!(errors(2), ["no"]);
        assert_eq!(errors(20), ["no", "the attempt has not ended"]);
    }
}
