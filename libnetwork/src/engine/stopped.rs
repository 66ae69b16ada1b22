//! Finds the stopped containers that their services miss. Does no I/O.
//!
//! Tests: `services/crashes.bats`.

use super::crashes::describe;
use super::plan::{Plan, service_names};
use super::{Container, ContainerSummary, Reconciler, Snapshot};

impl Reconciler {
    /// Returns the containers of services that exist, but do not run.
    #[doc(hidden)]
    #[must_use]
    pub fn stopped_replicas(&self) -> Vec<ContainerSummary> {
        self.state().stopped.clone()
    }
}

/// Describes the missed containers in each of their networks.
pub(super) fn replicas(snapshot: &Snapshot, plan: &Plan) -> Vec<ContainerSummary> {
    let owners = snapshot.containers.iter();
    let owners = owners.filter(|it| it.details.shares.is_none());
    let groups = Vec::from_iter(owners.map(|it| plan.group(it)));
    let missed = missed(&groups).into_iter();
    missed
        .flat_map(|it| describe(it, None, snapshot, plan))
        .collect()
}

/// Returns the stopped containers of services, except for those that will not start again: tasks of swarm, which
/// it replaces, one-off containers of Compose, and versions that the host no longer uses.
fn missed<'a>(containers: &[&'a Container]) -> Vec<&'a Container> {
    let is_one_off = |it: &Container| {
        let label = it.details.labels.get("com.docker.compose.oneoff");
        label.is_some_and(|it| it == "True")
    };
    let replicas = containers
        .iter()
        .filter(|it| it.task.is_none() && !is_one_off(it));
    let mut replicas = Vec::from_iter(replicas.map(|it| (*it, service_names(it))));
    replicas.retain(|(_, services)| !services.is_empty());
    let is_current = |(stopped, services): &&(&Container, Vec<_>)| {
        let same = || {
            replicas
                .iter()
                .filter(|it| it.1 == *services)
                .map(|it| it.0)
        };
        let last = same().max_by_key(|it| (it.is_running, &it.details.started));
        let mut used = same().filter(|it| it.is_running).chain(last);
        used.any(|it| it.details.image_id == stopped.details.image_id)
    };
    let stopped = replicas.iter().filter(|it| !it.0.is_running);
    stopped.filter(is_current).map(|it| it.0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Task;

    /// Returns the missed ones of containers like `web-v1-up`, which have started in this order.
    fn missed_of(names: &str) -> String {
        let containers = names.split(' ').zip(1..).map(|(name, order)| {
            let words = Vec::from_iter(name.split('-'));
            let mut container = Container {
                name: name.to_owned(),
                is_running: words.contains(&"up"),
                task: words.contains(&"task").then(Task::default),
                ..Container::default()
            };
            if words[0] != "none" {
                container.labels = [("networkdb.service".into(), words[0].into())].into();
            }
            if words.contains(&"once") {
                container.details.labels =
                    [("com.docker.compose.oneoff".into(), "True".into())].into();
            }
            container.details.image_id = words[1].to_owned();
            container.details.started = format!("2026-01-0{order}T00:00:00Z");
            container
        });
        let containers = Vec::from_iter(containers);
        let missed = missed(&Vec::from_iter(&containers));
        Vec::from_iter(missed.iter().map(|it| it.name.as_str())).join(" ")
    }

    #[test]
    fn stopped_container_is_missed_unless_it_is_replaced() {
        for (containers, expected) in [
            ("web-v1", "web-v1"),
            ("web-v1 web-v1-up", "web-v1"),
            ("web-v1 web-v2-up", ""),
            ("web-v1-up web-v2", ""),
            ("web-v1 web-v2", "web-v2"),
            ("web-v1 web-v1-up web-v2-up", "web-v1"),
            ("web-v1 db-v2-up", "web-v1"),
            ("web-v1 web-v2-once-up", "web-v1"),
            ("web-v1-once web-v1-task none-v1", ""),
        ] {
            assert_eq!(missed_of(containers), expected, "{containers}");
        }
    }
}
