//! Decides the service of a container by its labels. A task of swarm needs none.

use super::{Facts, Plan, SHORTLY};
use crate::definitions::Name;
use crate::engine::{Attachment, Container};
use crate::fault::{Subject, codes};
use crate::services::{LABEL_PREFIX, Labels, Member, read_labels};

/// Returns the place of a container in a service of one of its networks. It has one in each, but publishes ports only in the
/// first: a port belongs to one service.
pub(super) fn member(
    facts: Facts<'_>,
    container: &Container,
    attachment: &Attachment,
) -> Option<Member> {
    let (service, mut labels) = read(container).0?;
    if first_network(facts, container) != Some(attachment) {
        labels.ports.clear();
    }
    Some(Member {
        service,
        is_ready: container.is_ready,
        labels: Some(labels),
    })
}

/// Reports the labels of a running container that have no effect.
pub(super) fn report(facts: Facts<'_>, container: &Container, plan: &mut Plan) {
    if container.labels.is_empty() {
        return;
    }
    let (member, mut errors) = read(container);
    if member.is_some() && first_network(facts, container).is_none() {
        errors.push("it is in no network of the cluster, so it is in no service".to_owned());
    }
    if !errors.is_empty() {
        let fault = codes::labels_invalid(&container.name, errors.join("; "))
            .of(Subject::Service(container.name.clone()));
        plan.report(format!("labels/{}", container.id), fault, SHORTLY);
    }
}

/// Reads the labels of a container. Without another service, a task is in the one with the name that it has in swarm.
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

/// Returns the first of a container's networks that have our driver, by name. Internal ones are the last.
fn first_network<'a>(facts: Facts<'_>, container: &'a Container) -> Option<&'a Attachment> {
    let ours = container.attachments.iter().filter_map(|attachment| {
        let network = facts.snapshot.network_of(attachment)?;
        let order = (network.settings.internal, &network.name);
        network.is_ours.then_some((order, attachment))
    });
    Some(ours.min_by_key(|(order, _)| *order)?.1)
}
