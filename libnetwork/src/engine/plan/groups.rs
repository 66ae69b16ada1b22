//! Treats all containers that share a network namespace as one *group*, like the members of a pod.
//!
//! The group has the name and the networks of the container that owns the namespace, and the labels of all members. If
//! labels conflict, the oldest container wins. The group is ready while the owner and all members with labels are
//! ready. Members without labels affect readiness only if no member has labels and the group has a CNI endpoint, as in
//! a Nomad task group.
//!
//! An endpoint that CNI has made in the namespace gets the service of the group.
//!
//! Tests: `docker/move.bats`, `manual/deploy-tools.bats`.

use std::collections::BTreeMap;

use super::{Action, Facts, LATE, Plan, argument, containers};
use crate::controller::{Endpoint, EndpointChange};
use crate::engine::{Attachment, Container, Snapshot};
use crate::fault::{Subject, codes};
use crate::model::services::{LABEL_PREFIX, Member, read_labels};

/// Prefix of the name of the container that Nomad creates only to hold the namespace of a task group.
const NOMAD_HOLDER: &str = "nomad_init_";

/// Merges each group into one container. The result maps the id of each owner and each member to the merged container.
pub(super) fn merge(facts: Facts<'_>) -> BTreeMap<String, Container> {
    let snapshot = facts.snapshot;
    let mut by_owner = BTreeMap::new();
    for member in &snapshot.containers {
        if let Some(owner) = chain(snapshot, member).pop() {
            let (_, members) = by_owner.entry(&owner.id).or_insert((owner, Vec::new()));
            members.push(member);
        }
    }
    let mut groups = BTreeMap::new();
    for (owner, mut members) in by_owner.into_values() {
        let mut group = owner.clone();
        // The labels of stopped members count only if neither the owner nor a running member has labels. A stopped
        // member thus keeps the group in its service. But once a running member replaces it, it no longer makes the
        // group unready.
        let mut running = members.iter().filter(|it| it.is_running);
        let has_labels = !owner.labels.is_empty() || running.any(|it| !it.labels.is_empty());
        members.retain(|it| it.is_running || !has_labels && !it.labels.is_empty());
        // Docker omits trailing zeros in timestamps, so they sort correctly only without the final `Z`.
        members.sort_by_key(|it| it.details.created.trim_end_matches('Z'));
        let first = service(owner).or_else(|| members.iter().find_map(|it| service(it)));
        let is_unlabelled =
            owner.labels.is_empty() && members.iter().all(|it| it.labels.is_empty());
        let all_serve = is_unlabelled && !plugged(facts, owner).is_empty();
        let agrees = |it: &&&Container| service(it).is_none() || service(it) == first;
        for member in members.iter().filter(agrees) {
            // The labels of a member that is still starting may be unknown. Treat the group's namespace as unknown
            // meanwhile, because the plan leaves the endpoints of a container without a namespace unchanged.
            group.namespace.take_if(|_| member.details.is_entering);
            if !member.is_ready && (all_serve || !member.labels.is_empty()) {
                group.is_ready = false;
                group.health = member.health.or(group.health);
            }
            for (key, value) in member.labels.clone() {
                group.labels.entry(key).or_insert(value);
            }
        }
        members.push(owner);
        groups.extend(members.iter().map(|it| (it.id.clone(), group.clone())));
    }
    groups
}

/// Returns the label that names the services of a container.
pub(super) fn service(container: &Container) -> Option<&String> {
    container.labels.get(&format!("{LABEL_PREFIX}service"))
}

/// Updates the service of a container's CNI endpoints from its group. A service that the plugin has set is kept.
pub(super) fn plan(facts: Facts<'_>, owner: &Container, plan: &mut Plan) {
    for endpoint in plugged(facts, plan.group(owner)) {
        let group = plan.group(owner);
        let size = plan.groups.values().filter(|it| it.id == owner.id).count();
        // When Nomad stops a task group, it removes the tasks first and calls the CNI plugin later. In between, only
        // the container that holds the namespace is left. That container is ready, but must not make the group ready
        // again.
        let is_empty = size <= 1 && owner.name.starts_with(NOMAD_HOLDER);
        let (labelled, _) = read_labels(&group.labels);
        let member = match endpoint.member.clone().filter(|it| !it.is_of_group) {
            Some(given) => Some(Member {
                is_ready: group.is_ready && (given.is_ready || !is_empty),
                ..given
            }),
            None => labelled.map(|(service, labels)| Member {
                is_of_group: true,
                ..Member::new(service, Some(labels), group.is_ready)
            }),
        };
        if member != endpoint.member {
            let mut change = Box::<EndpointChange>::default();
            change.member = Some(member);
            let action = Action::Identify(endpoint.clone(), change);
            let key = containers::key(&endpoint.id);
            let name = owner.name.clone();
            plan.add(key, Subject::Container(name), action);
        }
    }
}

/// Reports a container that is left in the old namespace of a restarted owner. Docker gives the owner a new namespace
/// at each start.
pub(super) fn report_lost(facts: Facts<'_>, member: &Container, plan: &mut Plan) {
    let start = |it: &'_ Container| it.details.started.trim_end_matches('Z').to_owned();
    let has_started = |it: &Container| it.is_running && !it.details.is_entering;
    let owner = chain(facts.snapshot, member).pop();
    let owner =
        owner.filter(|it| has_started(it) && has_started(member) && start(it) > start(member));
    let is_ours = |it: &Attachment| facts.snapshot.network_of(it).is_some_and(|it| it.is_ours);
    if let Some(owner) =
        owner.filter(|it| !facts.snapshot.has_plugin && it.attachments.iter().any(is_ours))
    {
        let Container { id, name, .. } = member;
        let cause =
            codes::container_lost_namespace(name, &owner.name, facts.engine, argument(name, id));
        plan.report_after(
            format!("namespace/{id}"),
            cause.of(Subject::Container(name.clone())),
            LATE,
        );
    }
}

/// Returns the endpoints that the CNI plugin has created for a container.
pub(super) fn plugged<'a>(facts: Facts<'a>, of: &Container) -> &'a [Endpoint] {
    let found = of.namespace.as_ref().and_then(|it| facts.plugged.get(it));
    found.map_or(&[], Vec::as_slice)
}

/// Returns the container whose network `member` shares, then the container whose network that one shares, and so on.
pub(in crate::engine) fn chain<'a>(
    snapshot: &'a Snapshot,
    member: &Container,
) -> Vec<&'a Container> {
    let next = |of: &Container| {
        let shared = of.details.shares.as_ref()?;
        let mut all = snapshot.containers.iter();
        all.find(|it| it.id == *shared || it.name == *shared)
    };
    // Limit the length, because renamed containers can form a cycle.
    let chain = std::iter::successors(next(member), |it| next(it));
    chain.take(snapshot.containers.len()).collect()
}
