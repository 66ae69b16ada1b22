//! Decides when the steps of a plan run, and which of them are faults. Times are durations since the start of the reconciler.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::time::Duration;

use super::plan::{Action, Step};

/// Pause before the second attempt. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// A step that has not had its effect for this time is a fault.
const PATIENCE: Duration = Duration::from_secs(2);

/// The same for a step whose first attempt has not ended, or that has succeeded without an effect.
const LONG_PATIENCE: Duration = Duration::from_secs(20);

/// The steps of the last plan, and those that still run.
#[derive(Debug, Default)]
pub(super) struct Schedule(BTreeMap<String, Entry>);

#[derive(Debug)]
struct Entry {
    step: Step,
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

impl Schedule {
    /// Replaces the plan, and returns the steps to start now. A step that runs is not replaced.
    pub(super) fn update(
        &mut self,
        steps: BTreeMap<String, Step>,
        now: Duration,
    ) -> Vec<(String, Action)> {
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
            if discriminant(&entry.step.action) != discriminant(&step.action) {
                *entry = Entry::new(step, now);
            } else if entry.step != step {
                *entry = Entry::new(step, entry.since);
            }
            if entry.due().is_some_and(|due| due <= now) {
                entry.is_running = true;
                entry.first.get_or_insert(now);
                due.push((key, entry.step.action.clone()));
            }
        }
        due
    }

    /// Records the end of an attempt.
    pub(super) fn finish(&mut self, key: &str, result: Result<(), String>, now: Duration) {
        if let Some(entry) = self.0.get_mut(key) {
            let pause = PAUSE_MIN.saturating_mul(2_u32.saturating_pow(entry.attempts));
            entry.retry = now + pause.min(PAUSE_MAX);
            entry.attempts = entry.attempts.saturating_add(1);
            entry.error = result.err();
            entry.is_running = false;
        }
    }

    /// Forgets the steps that do not run, because the engine has stopped.
    pub(super) fn clear(&mut self) {
        self.0.retain(|_, entry| entry.is_running);
    }

    /// Returns the time at which the next step is due.
    pub(super) fn next_due(&self) -> Option<Duration> {
        self.0.values().filter_map(Entry::due).min()
    }

    /// Returns true while the first attempt of a step runs.
    pub(super) fn is_busy(&self) -> bool {
        self.0.values().any(|it| it.is_running && it.attempts == 0)
    }

    /// Returns the error of a step's last attempt.
    pub(super) fn error(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.error.as_deref()
    }

    /// Returns the steps that are faults, each with its error.
    pub(super) fn overdue(&self, now: Duration) -> impl Iterator<Item = (&Step, &str)> {
        self.0.values().filter_map(move |entry| {
            let (error, patience) = match (&entry.error, entry.attempts) {
                (Some(error), _) => (error.as_str(), PATIENCE),
                (None, 0) => ("the attempt has not ended", LONG_PATIENCE),
                (None, _) => ("the attempts have no effect", LONG_PATIENCE),
            };
            let time = match entry.is_report() {
                true => entry.since + entry.step.after,
                false => entry.first? + patience,
            };
            (time <= now).then_some((&entry.step, error))
        })
    }
}

impl Entry {
    fn new(step: Step, since: Duration) -> Self {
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

    fn is_report(&self) -> bool {
        matches!(self.step.action, Action::Report(_))
    }

    /// Returns the time of the next attempt, `None` if there is nothing to start.
    fn due(&self) -> Option<Duration> {
        let is_idle = !self.is_running && !self.is_report();
        is_idle.then(|| self.retry.max(self.since + self.step.after))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Subject;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn plan(names: &[&str], after: u64) -> BTreeMap<String, Step> {
        let step = |name: &&str| {
            let step = Step {
                subject: Subject::Network((*name).to_owned()),
                action: Action::RemoveNetwork((*name).to_owned()),
                after: seconds(after),
            };
            ((*name).to_owned(), step)
        };
        names.iter().map(step).collect()
    }

    fn keys(due: Vec<(String, Action)>) -> Vec<String> {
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
        assert_eq!(schedule.overdue(seconds(1)).count(), 0);
        let errors = |now| {
            schedule
                .overdue(seconds(now))
                .map(|(_, error)| error)
                .collect::<Vec<_>>()
        };
        assert_eq!(errors(2), ["no"]);
        assert_eq!(errors(20), ["no", "the attempt has not ended"]);
    }
}
