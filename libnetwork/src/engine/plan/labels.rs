//! Derives the services of a container from its labels. A swarm task is in a service even without labels.

use std::collections::BTreeSet;
use std::time::Duration;

use networkdb::NetworkId;

use super::groups::service;
use super::{Action, Facts, LATE, Plan, SHORTLY};
use crate::controller::Endpoint;
use crate::engine::{Attachment, Container, Role, Task};
use crate::fault::{Subject, codes, foreign};
use crate::model::networks::Name;
use crate::model::services::access::Claimed;
use crate::model::services::{LABEL_PREFIX, Labels, Member, is_for_containers, read_labels};

/// Reason why the labels for access have no effect.
const SHARED_ACCESS: &str = "it has its network from CNI or another container, so for access only the labels of that one count";

/// Returns the service membership of a container in one of its networks. The container is a member in each of its
/// networks, but publishes ports in only one, because a port belongs to a single service.
pub(super) fn member(
    facts: Facts<'_>,
    plan: &Plan,
    container: &Container,
    attachment: &Attachment,
) -> Option<Member> {
    let container = plan.group(container);
    let (service, mut labels) = read(container).0?;
    let keep_ports = |name: &Name, labels: &mut Labels| {
        if publishing_network(facts, plan, container, Some(name)) != Some(attachment) {
            labels.unpublish();
        }
    };
    keep_ports(&service, &mut labels);
    labels
        .further
        .iter_mut()
        .for_each(|(name, it)| keep_ports(name, it));
    Some(Member {
        is_implicit: container.labels.is_empty(),
        ..Member::new(service, Some(labels), container.is_ready)
    })
}

/// Returns the access settings of a container for the network of an endpoint. Returns `None` if the network does not
/// need them and the container has no access labels.
pub(super) fn claimed(
    facts: Facts<'_>,
    endpoint: &Endpoint,
    container: &Container,
) -> Option<Claimed> {
    let network = facts.definitions.get(&endpoint.network)?;
    let is_needed = network.is_isolated() || endpoint.claimed.is_some();
    let claimed = container
        .claimed
        .as_ref()
        .filter(|it| is_needed || it.has_labels);
    Some(claimed?.clone().named(&container.name))
}

/// Holds each service that is defined by labels, so that it is not removed. A service is held while any container,
/// running or stopped, has its labels, or while swarm has the service. Also reports labels that are meant for
/// containers but were put on a swarm service or on a network.
pub(super) fn plan(facts: Facts<'_>, plan: &mut Plan) {
    let mut wanted = BTreeSet::new();
    // Stopped tasks do not count, because swarm keeps their containers even on a node that it no longer uses.
    for container in facts
        .snapshot
        .containers
        .iter()
        .filter(|it| it.is_running || it.task.is_none())
    {
        let networks = container
            .attachments
            .iter()
            .filter_map(|it| plan.bound.get(&facts.snapshot.network_of(it)?.id));
        wanted.extend(keys(plan.group(container), networks));
    }
    let swarm = &facts.snapshot.swarm;
    for service in &swarm.services {
        let task = Task {
            service: service.name.clone(),
            short_name: None,
        };
        let template = Container {
            labels: service.labels.clone(),
            task: Some(task),
            ..Container::default()
        };
        wanted.extend(keys(
            &template,
            service.networks.iter().filter_map(|it| plan.bound.get(it)),
        ));
    }
    // After the agent starts, swarm's services are unknown until the node's role is known. So services are released
    // only after a delay.
    let is_unsure =
        swarm.role == Role::Unknown && facts.definitions.iter().any(|it| it.swarm.is_some());
    for key in wanted.symmetric_difference(facts.held_services) {
        let subject = Subject::Service(key.rsplit('/').next().unwrap_or(key).to_owned());
        plan.add_after(
            format!("service/{key}"),
            subject,
            Action::HoldService(key.clone(), wanted.contains(key)),
            if is_unsure && !wanted.contains(key) {
                LATE
            } else {
                Duration::ZERO
            },
        );
    }
    for (service, label) in &facts.snapshot.swarm.misplaced_labels {
        let fault =
            codes::label_on_swarm_service(label, service).of(Subject::Service(service.clone()));
        plan.report(format!("swarm-labels/{service}"), fault);
    }
    for network in facts.definitions.iter() {
        if let Some(label) = network.labels.keys().find(|it| is_for_containers(it)) {
            let fault = codes::label_on_network(label, &network.name)
                .of(Subject::Network(network.name.to_string()));
            plan.report(format!("network-labels/{}", network.name), fault);
        }
    }
}

/// Returns true if the labels of a container put it into a service.
pub(super) fn has_service(container: &Container) -> bool {
    read(container).0.is_some()
}

/// Returns the services that the labels of a container name.
pub(in crate::engine) fn service_names(container: &Container) -> Vec<Name> {
    let Some((first, labels)) = read(container).0 else {
        return Vec::new();
    };
    let further = labels.further.into_iter().map(|(name, _)| name);
    [first].into_iter().chain(further).collect()
}

/// Returns the lower-case keys of a container's services, for each of the given networks.
fn keys<'a>(container: &Container, networks: impl Iterator<Item = &'a NetworkId>) -> Vec<String> {
    let names = service_names(container);
    networks
        .flat_map(|network| names.iter().map(|name| lower_key(network, name)))
        .collect()
}

/// Returns the key of a service in lower case.
fn lower_key(network: &NetworkId, name: &Name) -> String {
    format!("{network}/{name}").to_ascii_lowercase()
}

/// Reports the labels of a running container that have no effect, or come from its image.
pub(super) fn report(facts: Facts<'_>, container: &Container, plan: &mut Plan) {
    let group = plan.group(container);
    let plugged = super::groups::plugged(facts, group).first();
    let is_in_cluster = plugged.is_some() || publishing_network(facts, plan, group, None).is_some();
    let inherited = container.inherited.iter().enumerate();
    for (number, it) in inherited.filter(|_| is_in_cluster) {
        let fault = it
            .cause(&container.name)
            .of(Subject::Service(container.name.clone()));
        plan.report(format!("image/{}/{number}", container.id), fault);
    }
    let has_access = container.claimed.as_ref().is_some_and(|it| it.has_labels);
    if container.labels.is_empty() && !has_access {
        return;
    }
    let group = plan.group(container);
    let (member, mut errors) = read(group);
    let given = plugged.and_then(|it| it.member.as_ref());
    let mut labels = container.labels.iter();
    if member.is_some() && given.is_some_and(|it| !it.is_of_group) {
        errors.push("its labels have no effect, because CNI has given it a service".to_owned());
    } else if service(container).is_some() && service(container) != service(group) {
        let reason = "an older container of its network namespace has another service";
        errors.push(format!("its labels have no effect: {reason}"));
    } else if let Some((key, _)) = labels.find(|it| group.labels.get(it.0) != Some(it.1)) {
        let reason = "another container of its network namespace has it too";
        errors.push(format!("label {} has no effect: {reason}", foreign(key)));
    }
    let effect = member.map(|_| "it is in no service");
    if has_access && (container.details.shares.is_some() || plugged.is_some()) {
        errors.push(SHARED_ACCESS.to_owned());
    } else if let Some(effect) = effect.or(has_access.then_some("no rule protects it"))
        && !is_in_cluster
        && !super::returns::is_waiting(facts.snapshot, group)
    {
        errors.push(format!("it is in no network of the cluster, so {effect}"));
    }
    if !errors.is_empty() {
        let fault = codes::labels_invalid(&container.name, errors.join("; "))
            .of(Subject::Service(container.name.clone()));
        plan.report_after(format!("labels/{}", container.id), fault, SHORTLY);
    }
}

/// Parses the labels of a container. Returns its service, and a list of errors. A swarm task without a service label
/// joins the service that is named after the task's swarm service.
fn read(container: &Container) -> (Option<(Name, Labels)>, Vec<String>) {
    let key = format!("{LABEL_PREFIX}service");
    let task = container.task.as_ref();
    let Some(task) = task.filter(|_| !container.labels.contains_key(&key)) else {
        return read_labels(&container.labels);
    };
    let mut labels = container.labels.clone();
    labels.insert(key, task.service.clone());
    let (mut member, errors) = read_labels(&labels);
    if let Some((_, labels)) = &mut member {
        let short_name = task.short_name.clone();
        labels
            .aliases
            .extend(short_name.and_then(|it| it.try_into().ok()));
    }
    (member, errors)
}

/// Returns the container's network in which a service publishes its ports. If the service has no ports yet, returns the
/// first of our networks in the order of names, with internal networks last.
fn publishing_network<'a>(
    facts: Facts<'_>,
    plan: &Plan,
    container: &'a Container,
    service: Option<&Name>,
) -> Option<&'a Attachment> {
    let ours = container.attachments.iter().filter_map(|attachment| {
        let network = facts.snapshot.network_of(attachment)?;
        // Look the network up in this plan first, and then in the memory of earlier plans. The memory alone is not
        // enough, because it is empty during the first plan after the agent's start.
        let earlier = facts.memory.bound.get(&network.id).map(|(id, _)| id);
        let place = plan.bound.get(&network.id).or(earlier).zip(service);
        let has_ports =
            place.is_some_and(|(id, name)| facts.published.contains(&lower_key(id, name)));
        let order = (!has_ports, network.settings.internal, &network.name);
        network.is_ours.then_some((order, attachment))
    });
    Some(ours.min_by_key(|(order, _)| *order)?.1)
}
