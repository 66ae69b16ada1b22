//! Decides how [discovery](crate::discovery) lists a container.

use std::collections::BTreeSet;

use super::{Action, Facts, Plan};
use crate::controller::Endpoint;
use crate::discovery::{Listing, is_listed};
use crate::engine::{Container, Health};
use crate::fault::Subject;
use crate::model::endpoint::Phase;

/// Keeps the record of an endpoint in line with its container.
pub(super) fn plan(
    facts: Facts<'_>,
    (endpoint, phase): (&Endpoint, Phase),
    container: Option<&Container>,
    plan: &mut Plan,
) {
    let wanted = match (prefixes(facts, endpoint), container) {
        (None, _) => None,
        (Some(_), None) if phase == Phase::Ended => None,
        (Some(prefixes), Some(container))
            if container.namespace.is_some() && !container.details.is_entering =>
        {
            Some(with_sharers(facts, endpoint, container, &prefixes))
        }
        // The snapshot is outdated, or the engine does not describe the container. The record stays unchanged.
        (Some(_), _) => return,
    };
    if facts.listings.get(&endpoint.id) != wanted.is_some().then_some(&wanted) {
        let subject = Subject::Container(endpoint.name.to_string());
        let action = Action::List(endpoint.id.clone(), wanted.map(Box::new));
        plan.add(format!("listing/{}", endpoint.id), subject, action);
    }
}

/// Returns the TCP ports of an endpoint to which the clients of discovery connect.
pub(super) fn ports(facts: Facts<'_>, endpoint: &Endpoint, container: &Container) -> BTreeSet<u16> {
    let listing = prefixes(facts, endpoint).map(|it| with_sharers(facts, endpoint, container, &it));
    listing.map(|it| it.all_ports()).unwrap_or_default()
}

fn prefixes(facts: Facts<'_>, endpoint: &Endpoint) -> Option<BTreeSet<String>> {
    facts
        .definitions
        .find(endpoint.network.as_str())?
        .options
        .discovery
        .clone()
}

/// Describes a container, together with the running containers that share its network namespace.
fn with_sharers(
    facts: Facts<'_>,
    endpoint: &Endpoint,
    owner: &Container,
    prefixes: &BTreeSet<String>,
) -> Listing {
    let snapshot = facts.snapshot;
    let mut found = listing(endpoint, owner, prefixes);
    for sharer in snapshot.running().filter(|it| !it.details.is_entering) {
        let chain = super::groups::chain(snapshot, sharer);
        if chain.last() == Some(&owner) && chain.iter().all(|it| it.is_running) {
            let shares = Some(chain[0].id.clone());
            let own = listing(endpoint, sharer, prefixes);
            found.sharers.push(Listing { shares, ..own });
        }
    }
    found.sharers.sort_by(|one, other| one.id.cmp(&other.id));
    found
}

/// Describes a container. A paused or stopping container is listed as unhealthy, so that proxies send it no requests.
fn listing(endpoint: &Endpoint, container: &Container, prefixes: &BTreeSet<String>) -> Listing {
    let health = container.health.map(|it| match it {
        Health::Starting => "starting",
        Health::Healthy => "healthy",
        Health::Unhealthy | Health::Paused | Health::Stopping => "unhealthy",
    });
    let details = &container.details;
    let ports = details.ports.iter().map(|it| {
        if it.contains('/') {
            it.clone()
        } else {
            format!("{it}/tcp")
        }
    });
    let mut labels = details.labels.clone();
    labels.retain(|label, _| is_listed(label, prefixes));
    Listing {
        id: container.id.clone(),
        name: container.name.clone(),
        image: details.image.clone(),
        image_id: details.image_id.clone(),
        created: details.created.clone(),
        started: details.started.clone(),
        addresses: endpoint.addresses.clone(),
        ports: ports.collect(),
        labels,
        health: health.map(str::to_owned),
        is_paused: container.health == Some(Health::Paused),
        is_member: details.shares.is_none() && super::labels::has_service(container),
        shares: None,
        sharers: Vec::new(),
    }
}
