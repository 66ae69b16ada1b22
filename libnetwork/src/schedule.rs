//! Decides when the steps of a plan run, and which of them are faults. Times are durations since the start of a reconciler.

use std::collections::BTreeMap;
use std::time::Duration;

/// Pause before the second attempt. It doubles with each further attempt.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Time after a failing step's first attempt at which the step is reported as a fault.
const PATIENCE: Duration = Duration::from_secs(2);

/// Time after which a step is reported as a fault if its first attempt is still running, or if its attempts succeed but
/// have no effect.
const LONG_PATIENCE: Duration = Duration::from_secs(20);

/// Limit on the steps that run at the same time and have a [`Pace`].
const PACED_MAX: usize = 12;

/// The intervals between the starts of a step that is repeated whatever its result, such as a call to another host. The
/// interval doubles from `first` up to `longest`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Pace {
    pub(crate) first: Duration,
    pub(crate) longest: Duration,
}

/// A part of a plan.
pub(crate) trait Step: Clone + PartialEq {
    /// Returns the time for which every plan must contain the step before it is due.
    fn after(&self) -> Duration;

    /// Returns true if the step only reports a fault when it is due, and is never run.
    fn is_report(&self) -> bool;

    /// Returns true if `other` is of the same kind. If a step replaces a step of the same kind, its delay does not
    /// start again.
    fn is_like(&self, other: &Self) -> bool;

    /// Returns the step's own retry intervals, if it has any.
    fn pace(&self) -> Option<Pace> {
        None
    }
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
    /// Replaces the plan, and returns the steps to start now. A step that is still running is not replaced.
    pub(crate) fn update(&mut self, steps: BTreeMap<String, S>, now: Duration) -> Vec<(String, S)> {
        self.0
            .retain(|key, entry| entry.is_running || steps.contains_key(key));
        for (key, step) in steps {
            let entry = self
                .0
                .entry(key)
                .or_insert_with(|| Entry::new(step.clone(), now));
            if entry.is_running {
                continue;
            }
            if !entry.step.is_like(&step) {
                *entry = Entry::new(step, now);
            } else if entry.step != step {
                *entry = Entry::new(step, entry.since);
            }
        }
        let mut room = self.room();
        let mut due: Vec<_> = self
            .0
            .iter_mut()
            .filter(|(_, it)| it.due().is_some_and(|due| due <= now))
            .collect();
        // The paced steps that have waited longest get the free slots.
        due.sort_by_key(|(_, it)| it.step.pace().map(|_| it.retry));
        due.retain(|(_, it)| {
            it.step.pace().is_none() || room.checked_sub(1).inspect(|left| room = *left).is_some()
        });
        due.into_iter()
            .map(|(key, entry)| (key.clone(), entry.start(now)))
            .collect()
    }

    /// Returns the number of further paced steps that may start.
    fn room(&self) -> usize {
        let running = self
            .0
            .values()
            .filter(|it| it.is_running && it.step.pace().is_some());
        PACED_MAX.saturating_sub(running.count())
    }

    /// Records the end of an attempt.
    pub(crate) fn finish(&mut self, key: &str, result: Result<(), String>, now: Duration) {
        if let Some(entry) = self.0.get_mut(key) {
            if entry.step.pace().is_none() {
                entry.retry = now + entry.doubled(PAUSE_MIN).min(PAUSE_MAX);
            }
            entry.attempts = entry.attempts.saturating_add(1);
            entry.error = result.err();
            entry.is_running = false;
        }
    }

    /// Forgets a finished step, so that the same step in a later plan counts as new.
    pub(crate) fn forget(&mut self, key: &str) {
        self.0.remove(key);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Forgets all steps that are not running. It is called when the engine has stopped.
    pub(crate) fn clear(&mut self) {
        self.0.retain(|_, entry| entry.is_running);
    }

    /// Returns the time at which the next step is due.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        let has_room = self.room() > 0;
        let startable = self
            .0
            .values()
            .filter(|it| has_room || it.step.pace().is_none());
        startable.filter_map(Entry::due).min()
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
                (None, 0) => ("the attempt has not finished", LONG_PATIENCE),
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

    fn start(&mut self, now: Duration) -> S {
        self.is_running = true;
        self.first.get_or_insert(now);
        if let Some(pace) = self.step.pace() {
            self.retry = now + self.doubled(pace.first).min(pace.longest);
        }
        self.step.clone()
    }

    /// Returns a pause, doubled for each attempt so far.
    fn doubled(&self, pause: Duration) -> Duration {
        pause.saturating_mul(2_u32.saturating_pow(self.attempts))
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

    /// A call that is repeated after 1, 2 and then 4 seconds.
    #[derive(Clone, PartialEq)]
    struct Call;

    impl Step for Call {
        fn after(&self) -> Duration {
            Duration::ZERO
        }

        fn is_report(&self) -> bool {
            false
        }

        fn is_like(&self, _: &Self) -> bool {
            true
        }

        fn pace(&self) -> Option<Pace> {
            Some(Pace {
                first: seconds(1),
                longest: seconds(4),
            })
        }
    }

    #[test]
    fn paced_steps_take_turns_and_slow_down() {
        for (count, expected) in [(1, vec![0, 1, 3, 7, 11, 15]), (8 * PACED_MAX, vec![7, 15])] {
            let mut schedule = Schedule::default();
            let mut starts = Vec::new();
            for now in 0..16 {
                let due = schedule.update(
                    (0..count).map(|it| (format!("{it:03}"), Call)).collect(),
                    seconds(now),
                );
                assert!(
                    due.len() <= PACED_MAX
                        && schedule.next_due().is_none_or(|it| it > seconds(now))
                );
                for (key, _) in due {
                    starts.extend((key.parse() == Ok(count - 1)).then_some(now));
                    schedule.finish(&key, Ok(()), seconds(now + 1));
                }
            }
            assert_eq!(starts, expected);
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
        assert_eq!(errors(20), ["no", "the attempt has not finished"]);
    }
}
