//! Decides how [discovery](crate::discovery) lists a container.

use std::time::Duration;

use super::{Action, Facts, Plan};
use crate::controller::Endpoint;
use crate::discovery::{Listing, is_listed};
use crate::endpoint::Phase;
use crate::engine::{Container, Health};
use crate::fault::Subject;

/// Keeps the record of an endpoint in line with its container.
pub(super) fn plan(
    facts: Facts<'_>,
    (endpoint, phase): (&Endpoint, Phase),
    container: Option<&Container>,
    plan: &mut Plan,
) {
    let network = facts.definitions.find(endpoint.network.as_str());
    let wanted = match (network.and_then(|it| it.discovery()), container) {
        (None, _) => None,
        (Some(_), None) if phase == Phase::Ended => None,
        (Some(prefixes), Some(container)) if container.namespace.is_some() => {
            listing(endpoint, container).map(|mut it| {
                it.labels.retain(|label, _| is_listed(label, &prefixes));
                it
            })
        }
        // The snapshot is late, or the engine does not describe the container. It keeps what it has.
        (Some(_), _) => return,
    };
    if facts.listings.get(&endpoint.id) != wanted.is_some().then_some(&wanted) {
        let (subject, action) = (
            Subject::Container(endpoint.name.to_string()),
            Action::List(endpoint.id.clone(), wanted),
        );
        plan.add(
            format!("listing/{}", endpoint.id),
            subject,
            action,
            Duration::ZERO,
        );
    }
}

/// Describes a container with all labels. One that is being stopped is not listed.
fn listing(endpoint: &Endpoint, container: &Container) -> Option<Listing> {
    let health = match container.health {
        Some(Health::Stopping) => return None,
        Some(Health::Starting) => Some("starting"),
        Some(Health::Healthy) => Some("healthy"),
        Some(Health::Unhealthy | Health::Paused) => Some("unhealthy"),
        None => None,
    };
    let details = &container.details;
    let ports = details.ports.iter().map(|it| {
        if it.contains('/') {
            it.clone()
        } else {
            format!("{it}/tcp")
        }
    });
    Some(Listing {
        id: container.id.clone(),
        name: container.name.clone(),
        image: details.image.clone(),
        created: details.created.clone(),
        addresses: endpoint.addresses.clone(),
        ports: ports.collect(),
        labels: details.labels.clone(),
        health: health.map(str::to_owned),
    })
}
