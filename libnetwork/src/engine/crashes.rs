//! Finds the containers that their engine restarts again and again. Does no I/O.
//!
//! Such a container has no endpoint for most of the time, so no record shows it. Only restarts by the restart policy
//! count, so a container that its user has stopped is not reported.
//!
//! Tests: `services/crashes.bats`.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::NetworkId;

use super::plan::{Plan, argument, service_names};
use super::{Container, Snapshot};
use crate::fault::{Subject, codes};
use crate::model::networks::Name;

/// Number of restarts in a row that make a loop.
const RESTARTS: u64 = 3;

/// Time after which a run interrupts the row.
const LONG_RUN: Duration = Duration::from_secs(300);

/// Shortest run that ends a report. It must also be twice as long as the run before.
const CALM: Duration = Duration::from_secs(20);

/// Time for which a container may seem stopped between two runs. Podman has no state for that.
const GAP: Duration = Duration::from_secs(2);

/// A container that keeps crashing, in one network of the cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Crash {
    /// The name of the container.
    pub name: String,
    /// The name of its image.
    pub image: String,
    /// The network.
    pub network: NetworkId,
    /// The services in its labels.
    pub services: Vec<Name>,
    /// The exit code of its last run, if the engine has reported it.
    pub exit_code: Option<i64>,
}

/// The recent runs of the containers, by their ids.
#[derive(Debug, Default)]
pub(super) struct Crashes {
    runs: BTreeMap<String, Runs>,
    /// The result of the last snapshot.
    pub(super) found: Vec<Crash>,
}

#[derive(Debug)]
struct Runs {
    /// The engine's count of restarts.
    count: u64,
    /// Number of restarts since the last long run.
    in_row: u64,
    /// The time at which the current run was first seen.
    since: Option<Duration>,
    /// The duration of the run before.
    last_run: Duration,
    /// The time at which the container was first seen neither running nor waiting for a restart.
    stopped: Option<Duration>,
    exit_code: Option<i64>,
    is_loop: bool,
}

impl Crashes {
    /// Notes the restarts in a snapshot, and adds the reports to its plan.
    pub(super) fn update(
        &mut self,
        engine: &str,
        snapshot: &Snapshot,
        plan: &mut Plan,
        now: Duration,
    ) {
        let mut earlier = std::mem::take(&mut self.runs);
        self.found.clear();
        for container in snapshot.containers.iter().filter(|it| !it.is_undescribed) {
            let known = earlier.remove(&container.id);
            let known = known.filter(|it| it.count <= container.restarts.count);
            let mut runs = known.unwrap_or_else(|| Runs::new(container));
            runs.observe(container, now);
            if runs.is_loop {
                self.report((engine, snapshot), container, runs.exit_code, plan);
            }
            self.runs.insert(container.id.clone(), runs);
        }
    }

    fn report(
        &mut self,
        (engine, snapshot): (&str, &Snapshot),
        container: &Container,
        exit_code: Option<i64>,
        plan: &mut Plan,
    ) {
        let Container { id, name, .. } = container;
        let services = service_names(container);
        // A restart policy can also repeat a job.
        if services.is_empty() && exit_code == Some(0) {
            return;
        }
        let networks = plan.group(container).attachments.iter();
        let networks = networks.filter_map(|it| plan.bound.get(&snapshot.network_of(it)?.id));
        let found = Vec::from_iter(networks.map(|network| Crash {
            name: name.clone(),
            image: container.details.image.clone(),
            network: network.clone(),
            services: services.clone(),
            exit_code,
        }));
        if found.is_empty() {
            return;
        }
        self.found.extend(found);
        let code = exit_code.map_or("unknown".to_owned(), |it| it.to_string());
        let target = argument(name, id);
        let cause = match Vec::from_iter(services.iter().map(Name::as_str)).join(", ") {
            names if names.is_empty() => codes::container_crashing(name, code, engine, target),
            names => codes::replica_crashing(name, names, code, engine, target),
        };
        let fault = cause.of(Subject::Container(name.clone()));
        plan.report(format!("crashes/{id}"), fault, Duration::ZERO);
    }
}

impl Runs {
    /// Begins with a container that is new to this agent. Its earlier restarts may be years apart, so they count only
    /// if it waits for the next one.
    fn new(container: &Container) -> Self {
        let count = container.restarts.count;
        Self {
            count,
            in_row: count * u64::from(container.restarts.is_pending),
            since: None,
            last_run: Duration::ZERO,
            stopped: None,
            exit_code: None,
            is_loop: false,
        }
    }

    fn observe(&mut self, container: &Container, now: Duration) {
        let restarts = container.restarts;
        let new = restarts.count - self.count;
        if new > 0 || !container.is_running {
            let run = self.since.take().map(|it| now - it);
            self.last_run = run.unwrap_or(self.last_run);
            if run > Some(LONG_RUN) {
                (self.in_row, self.last_run) = (0, Duration::ZERO);
            }
        }
        self.in_row = self.in_row.saturating_add(new);
        self.count = restarts.count;
        self.exit_code = restarts.exit_code.or(self.exit_code);
        self.since = self.since.or(container.is_running.then_some(now));
        let is_stopped = !container.is_running && !restarts.is_pending;
        self.stopped = is_stopped.then(|| self.stopped.unwrap_or(now));
        let calm = CALM.max(self.last_run * 2);
        self.is_loop = match self.stopped {
            Some(stopped) => self.is_loop && now - stopped < GAP,
            None => self.in_row >= RESTARTS && self.since.is_none_or(|it| now - it < calm),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns for each observation whether the container is in a loop. An observation is a time in seconds, a count of
    /// restarts, and `r` for running, `w` for waiting or `s` for stopped.
    fn loops(history: &[(u64, u64, char)]) -> String {
        let mut runs = None;
        let each = history.iter().map(|&(seconds, count, state)| {
            let mut container = Container {
                is_running: state == 'r',
                ..Container::default()
            };
            container.restarts.count = count;
            container.restarts.is_pending = state == 'w';
            let now = Duration::from_secs(seconds);
            let runs = runs.get_or_insert_with(|| Runs::new(&container));
            runs.observe(&container, now);
            if runs.is_loop { '!' } else { '.' }
        });
        each.collect()
    }

    #[test]
    fn loop_lasts_through_long_pauses_and_ends_with_a_calm_run_or_a_stop() {
        let start = [(0, 0, 'r'), (1, 2, 'w'), (2, 3, 'w'), (70, 3, 'w')];
        let calm = [(71, 3, 'r'), (85, 3, 'r'), (95, 3, 'r'), (96, 3, 's')];
        assert_eq!(loops(&[&start[..], &calm].concat()), "..!!!!..");
        let stop = [(71, 3, 's'), (75, 3, 's')];
        assert_eq!(loops(&[&start[..], &stop].concat()), "..!!!.");
    }

    #[test]
    fn slow_loop_does_not_flap() {
        let runs = [0, 100, 200, 300].map(|it| (it, it / 100, 'r'));
        let later = [(399, 3, 'r'), (400, 4, 'r'), (601, 4, 'r')];
        assert_eq!(loops(&[&runs[..], &later].concat()), "...!!!.");
    }

    #[test]
    fn rare_and_earlier_crashes_are_no_loop() {
        assert_eq!(
            loops(&[0, 1, 2, 3, 4].map(|it| (it * 1_000, it, 'r'))),
            "....."
        );
        assert_eq!(loops(&[(0, 9, 'r'), (5, 10, 'r')]), "..");
        assert_eq!(loops(&[(0, 9, 's')]), ".");
        assert_eq!(loops(&[(0, 9, 'w')]), "!");
    }
}
