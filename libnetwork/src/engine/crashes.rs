//! Finds the containers that keep crashing. Does no I/O.
//!
//! Such a container has no endpoint for most of the time, so no record shows it. A loop has one of two forms:
//!
//! * The engine restarts one container by its restart policy, and counts the restarts. If the policy gives up, the report stays.
//! * Swarm, systemd or Nomad replaces the container after each crash. Its successors have the same name, so the failed
//!   runs are counted by name.
//!
//! A container that its user has stopped is not reported.
//!
//! Tests: `services/crashes.bats`, `swarm/services.bats`.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::NetworkId;
use serde::{Deserialize, Serialize};

use super::plan::{Plan, argument, service_names};
use super::{Container, Snapshot};
use crate::fault::{Subject, codes};
use crate::model::networks::Name;

/// Number of crashes in a row that make a loop.
const RESTARTS: u64 = 3;

/// Time after which a run interrupts the row.
pub(super) const LONG_RUN: Duration = Duration::from_secs(300);

/// Shortest run that ends a report. It must also be twice as long as the run before.
const CALM: Duration = Duration::from_secs(20);

/// Time for which a container may seem stopped between two runs. Podman has no state for that.
const GAP: Duration = Duration::from_secs(2);

/// Longest wait for the successor of a crashed container. The engine does not know whether one will come.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Limit on the names whose crashes are counted. Beyond it, the name with the oldest crash is forgotten.
const REPLICAS_MAX: usize = 1_024;

/// The end of a container's run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Exit {
    /// The id of the container.
    pub container: String,
    /// The exit code, or `None` if a command has stopped the container.
    pub code: Option<i64>,
}

/// A container in one network of the cluster, described without its endpoint.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct ContainerSummary {
    /// The name of the container.
    pub name: String,
    /// Its further names in the network.
    pub aliases: Vec<String>,
    /// The name of its image.
    pub image: String,
    /// The network.
    pub network: NetworkId,
    /// The services in its labels.
    pub services: Vec<Name>,
    /// The exit code of its last run, if the engine has reported it.
    pub exit_code: Option<i64>,
    /// The start of its last run, as the engine reports it.
    pub started: String,
}

/// The facts with which the next agent continues a loop.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Loop {
    /// True if the container is replaced after each crash.
    is_replaced: bool,
    /// The duration of a run.
    interval: Duration,
    exit_code: Option<i64>,
}

/// The recent runs of the containers.
#[derive(Debug, Default)]
pub(super) struct Crashes {
    /// By the id of the container.
    runs: BTreeMap<String, Runs>,
    /// By [`replica_name`].
    replicas: BTreeMap<String, Replica>,
    /// The result of the last snapshot.
    pub(super) found: Vec<ContainerSummary>,
    /// The loops in the last snapshot, by [`replica_name`].
    pub(super) loops: BTreeMap<String, Loop>,
    /// The loops of the agent before, whose containers this agent has not seen yet.
    inherited: BTreeMap<String, Loop>,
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
    /// True during a run that began before this agent, so that its duration is not known.
    is_inherited: bool,
    /// The time at which the container was first seen neither running nor waiting for a restart.
    stopped: Option<Duration>,
    exit_code: Option<i64>,
    is_loop: bool,
}

/// The crashes in a row of the containers that replace each other.
#[derive(Debug, Default)]
struct Replica {
    count: u64,
    /// The time of the last crash.
    crashed: Duration,
    /// The time between the last two crashes.
    interval: Duration,
    /// True until the first crash that this agent sees of an inherited loop. `crashed` is not exact until then.
    is_inherited: bool,
    /// The last crash, for each network.
    crashes: Vec<ContainerSummary>,
}

impl Crashes {
    /// Returns a detector that continues the loops of the agent before.
    pub(super) fn continuing(loops: BTreeMap<String, Loop>) -> Self {
        Self {
            inherited: loops.clone(),
            loops,
            ..Self::default()
        }
    }

    /// Counts the end of a run. If the container was removed, `earlier` has it from the snapshot before.
    pub(super) fn note(
        &mut self,
        exit: &Exit,
        snapshot: &Snapshot,
        earlier: &BTreeMap<String, Container>,
        plan: &Plan,
        now: Duration,
    ) {
        let mut known = snapshot.containers.iter().chain(earlier.values());
        let Some(container) = known.find(|it| it.id == exit.container) else {
            return;
        };
        let name = replica_name(container);
        let before = self.replicas.remove(name);
        if exit.code.is_none_or(|it| it == 0) {
            return;
        }
        if self.replicas.len() == REPLICAS_MAX {
            let oldest = self.replicas.values().map(|it| it.crashed).min();
            self.replicas.retain(|_, it| Some(it.crashed) != oldest);
        }
        let before = before.filter(|it| now - it.crashed <= LONG_RUN);
        let mut replica = before.unwrap_or_default();
        replica.crash(now);
        replica.crashes = describe(container, exit.code, snapshot, plan);
        self.replicas.insert(name.to_owned(), replica);
    }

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
        self.inherited.retain(|_, _| now < PAUSE_MAX);
        self.loops.clone_from(&self.inherited);
        for container in snapshot.containers.iter().filter(|it| !it.is_undescribed) {
            let name = replica_name(container);
            let known = earlier.remove(&container.id);
            let known = known.filter(|it| it.count <= container.restarts.count);
            let mut runs = known.unwrap_or_else(|| Runs::new(container));
            let inherited = container.is_running.then(|| self.inherited.remove(name));
            match inherited.flatten() {
                Some(found) if found.is_replaced => {
                    let replica = Replica {
                        count: RESTARTS,
                        crashed: now,
                        interval: found.interval,
                        is_inherited: true,
                        crashes: describe(container, found.exit_code, snapshot, plan),
                    };
                    self.replicas.insert(name.to_owned(), replica);
                }
                // A start by a command resets the count.
                Some(found) if container.restarts.count > 0 => runs.inherit(found),
                Some(_) | None => {}
            }
            runs.observe(container, now);
            if runs.is_loop {
                let found = Loop {
                    is_replaced: false,
                    interval: runs.last_run,
                    exit_code: runs.exit_code,
                };
                // The engine itself keeps that a policy has given up.
                if !container.restarts.is_exhausted {
                    self.loops.insert(name.to_owned(), found);
                }
                let crashes = describe(container, runs.exit_code, snapshot, plan);
                let target = argument(&container.name, &container.id);
                report(&crashes, engine, target, plan);
                self.found.extend(crashes);
            }
            self.runs.insert(container.id.clone(), runs);
        }
        self.update_replicas(engine, snapshot, plan, now);
    }

    /// Reports the replicas whose containers keep crashing, and forgets those that are calm.
    fn update_replicas(
        &mut self,
        engine: &str,
        snapshot: &Snapshot,
        plan: &mut Plan,
        now: Duration,
    ) {
        self.replicas.retain(|_, it| now - it.crashed <= LONG_RUN);
        // `Runs` judges a container with a restart policy.
        for container in snapshot
            .containers
            .iter()
            .filter(|it| it.restarts.count > 0)
        {
            self.replicas.remove(replica_name(container));
        }
        for (name, replica) in self.replicas.iter().filter(|it| it.1.is_loop(true, now)) {
            let current = snapshot.running().find(|it| replica_name(it) == name);
            if replica.is_loop(current.is_some(), now) {
                report(&replica.crashes, engine, "", plan);
                self.loops.extend(replica.crashes.first().map(|it| {
                    let found = Loop {
                        is_replaced: true,
                        interval: replica.interval,
                        exit_code: it.exit_code,
                    };
                    (name.clone(), found)
                }));
                // With the name of the running container, commands count the replica once.
                self.found
                    .extend(replica.crashes.iter().map(|it| ContainerSummary {
                        name: current.map_or(name, |it| &it.name).clone(),
                        ..it.clone()
                    }));
            }
        }
    }
}

impl Replica {
    fn crash(&mut self, now: Duration) {
        self.count += 1;
        if !std::mem::take(&mut self.is_inherited) {
            self.interval = now - self.crashed;
        }
        self.crashed = now;
    }

    fn is_loop(&self, is_running: bool, now: Duration) -> bool {
        let calm = CALM.max(self.interval * 2);
        let limit = if is_running {
            calm
        } else {
            calm.min(PAUSE_MAX)
        };
        self.count >= RESTARTS && now - self.crashed < limit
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
            is_inherited: false,
            stopped: None,
            exit_code: None,
            is_loop: false,
        }
    }

    fn inherit(&mut self, found: Loop) {
        self.in_row = RESTARTS;
        self.last_run = found.interval;
        self.exit_code = found.exit_code;
        self.is_inherited = true;
    }

    fn observe(&mut self, container: &Container, now: Duration) {
        let restarts = container.restarts;
        let new = restarts.count - self.count;
        if new > 0 || !container.is_running {
            let run = self.since.take().map(|it| now - it);
            let is_whole = run.is_some() && !std::mem::take(&mut self.is_inherited);
            self.last_run = run.filter(|_| is_whole).unwrap_or(self.last_run);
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
            Some(_) if restarts.is_exhausted => true,
            Some(stopped) => self.is_loop && now - stopped < GAP,
            None => self.in_row >= RESTARTS && self.since.is_none_or(|it| now - it < calm),
        };
    }
}

/// Returns the name that a container shares with its successors. Swarm calls a task `SERVICE.SLOT.ID`.
fn replica_name(container: &Container) -> &str {
    let parts = container.task.as_ref().and(container.name.rsplit_once('.'));
    parts.map_or(&container.name, |(slot, _)| slot)
}

/// Describes a container in each network of the cluster that it is in.
pub(super) fn describe(
    container: &Container,
    exit_code: Option<i64>,
    snapshot: &Snapshot,
    plan: &Plan,
) -> Vec<ContainerSummary> {
    let services = service_names(container);
    // A restart policy can also repeat a job.
    if services.is_empty() && exit_code == Some(0) {
        return Vec::new();
    }
    let networks = plan.group(container).attachments.iter();
    let networks =
        networks.filter_map(|it| Some((plan.bound.get(&snapshot.network_of(it)?.id)?, &it.names)));
    Vec::from_iter(networks.map(|(network, names)| ContainerSummary {
        aliases: names.clone(),
        name: replica_name(container).to_owned(),
        image: container.details.image.clone(),
        network: network.clone(),
        services: services.clone(),
        exit_code,
        started: container.details.started.clone(),
    }))
}

/// Adds the report of one container. `target` selects it in commands, and is empty if it is replaced after each crash.
fn report(crashes: &[ContainerSummary], engine: &str, target: &str, plan: &mut Plan) {
    let Some(crash @ ContainerSummary { name, .. }) = crashes.first() else {
        return;
    };
    let code = crash
        .exit_code
        .map_or("unknown".to_owned(), |it| it.to_string());
    let cause = match Vec::from_iter(crash.services.iter().map(Name::as_str)).join(", ") {
        names if names.is_empty() => codes::container_crashing(name, code, engine, target),
        names => codes::replica_crashing(name, names, code, engine, target),
    };
    let fault = cause.of(Subject::Container(name.clone()));
    plan.report(format!("crashes/{name}"), fault);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Task;

    /// Returns true if a swarm service is in a loop at `now`, after its tasks have ended. An end is a time in seconds, a
    /// slot, and an exit code.
    fn is_replaced_in_loop(ends: &[(u64, u8, Option<i64>)], is_running: bool, now: u64) -> bool {
        let mut crashes = Crashes::default();
        for (number, &(seconds, slot, code)) in ends.iter().enumerate() {
            let removed = Container {
                id: number.to_string(),
                name: format!("web.{slot}.task{number}"),
                task: Some(Task::default()),
                ..Container::default()
            };
            let exit = Exit {
                container: removed.id.clone(),
                code,
            };
            let earlier = [(removed.name.clone(), removed)].into();
            let time = Duration::from_secs(seconds);
            crashes.note(
                &exit,
                &Snapshot::default(),
                &earlier,
                &Plan::default(),
                time,
            );
        }
        let mut replicas = crashes.replicas.values();
        replicas.any(|it| it.is_loop(is_running, Duration::from_secs(now)))
    }

    #[test]
    fn replaced_containers_are_a_loop_if_one_replica_fails_three_times_in_a_row() {
        let every = |seconds: u64| [0, 1, 2].map(|it| (it * seconds, 1, Some(3)));
        let fast = every(5);
        let then = |code| [&fast[..], &[(15, 1, code), (20, 1, Some(3))]].concat();
        for (ends, is_running, now, expected) in [
            (&fast[..], false, 29, true),
            (&fast, false, 30, false),
            (&fast, true, 30, false),
            (&fast[..2], false, 5, false),
            (&every(100), true, 399, true),
            (&every(100), false, 260, false),
            (&every(301), true, 602, false),
            (&[1, 2, 3].map(|it| (0, it, Some(3))), false, 0, false),
            (&then(Some(4)), false, 20, true),
            (&then(Some(0)), false, 20, false),
            (&then(None), false, 20, false),
        ] {
            let found = is_replaced_in_loop(ends, is_running, now);
            assert_eq!(found, expected, "{ends:?} at {now}");
        }
    }

    /// Returns for each observation whether the container is in a loop. An observation is a time in seconds, a count of
    /// restarts, and `r` for running, `w` for waiting, `s` for stopped or `x` for given up.
    fn loops(history: &[(u64, u64, char)]) -> String {
        let mut runs = None;
        let each = history.iter().map(|&(seconds, count, state)| {
            let mut container = Container {
                is_running: state == 'r',
                ..Container::default()
            };
            container.restarts.count = count;
            container.restarts.is_pending = state == 'w';
            container.restarts.is_exhausted = state == 'x';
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
    fn report_stays_after_the_policy_has_given_up() {
        let history = [(0, 0, 'r'), (1, 2, 'x'), (900, 2, 'x'), (901, 2, 'r')];
        assert_eq!(loops(&history), ".!!.");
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
