//! Finds the settings and labels of an engine that do not have their usual effect in the networks of the cluster.
//!
//! These findings are only notes, because the agent cannot see whether any program depends on the usual effect.

use std::collections::BTreeMap;

use super::plan::Plan;
use super::{Container, Network, Snapshot, SwarmService};
use crate::fault::{Fault, Subject, codes};
use crate::model::networks::Networks;

/// Prefixes of the labels for programs that take the addresses of tasks from swarm's API.
const READERS: [&str; 3] = ["traefik.", "caddy", "prometheus"];

/// Labels with which a service selects the network that one of the [`READERS`] uses.
const SELECTORS: [&str; 3] = [
    "traefik.swarm.network",
    "traefik.docker.network",
    "caddy_ingress_network",
];

/// Adds the notes to a plan.
pub(super) fn add(engine: &str, snapshot: &Snapshot, definitions: &Networks, plan: &mut Plan) {
    let of_services = snapshot.swarm.services.iter().filter_map(|service| {
        let (label, network) = expected_address(snapshot, service)?;
        let ours = definitions.get(plan.bound.get(&network.id)?)?;
        let cause = codes::swarm_api_without_address(&service.name, label, &ours.name);
        Some(cause.of(Subject::Service(service.name.clone())))
    });
    let mut all: Vec<Fault> = of_services.collect();
    all.extend(hairpin(snapshot));
    all.extend(overlaps(engine, snapshot));
    for (number, fault) in all.into_iter().enumerate() {
        plan.report(format!("note/{number}"), fault);
    }
}

/// Finds a swarm service's label that addresses one of the [`READERS`]. Returns the label, and one of our networks in
/// which that program may look for the service's address.
fn expected_address<'a>(
    snapshot: &'a Snapshot,
    service: &'a SwarmService,
) -> Option<(&'a String, &'a Network)> {
    let labels = &service.outer_labels;
    let mut readers = READERS.iter().filter(|it| !is_disabled(labels, it));
    readers.find_map(|prefix| {
        let label = labels.keys().find(|it| it.starts_with(prefix))?;
        let mut selectors = SELECTORS.iter().filter(|it| it.starts_with(prefix));
        let selected = selectors.find_map(|it| labels.get(*it));
        let network = snapshot.networks.iter().find(|it| {
            let is_selected = selected.is_none_or(|name| *name == it.name);
            it.is_ours && is_selected && service.networks.contains(&it.id)
        })?;
        Some((label, network))
    })
}

fn is_disabled(labels: &BTreeMap<String, String>, prefix: &str) -> bool {
    let value = labels.get(&format!("{prefix}enable"));
    value.is_some_and(|it| it.eq_ignore_ascii_case("false"))
}

/// Reports the bridges whose subnet overlaps a network of the cluster. This can happen because the engine does not know
/// that the cluster's subnets are taken.
fn overlaps<'a>(engine: &'a str, snapshot: &'a Snapshot) -> impl Iterator<Item = Fault> + 'a {
    let is_bridge =
        |it: &&Network| it.is_movable || snapshot.has_plugin && !it.is_ours && !it.is_permanent;
    snapshot
        .networks
        .iter()
        .filter(is_bridge)
        .filter_map(move |bridge| {
            let mut ours = snapshot
                .our_networks()
                .filter(|it| it.placeholder.is_none());
            let (network, (subnet, theirs)) =
                ours.find_map(|it| Some((it, it.settings.overlap(&bridge.settings.subnets)?)))?;
            let cause = codes::bridge_overlaps(&bridge.name, engine, theirs, &network.name, subnet);
            Some(cause.of(Subject::Network(bridge.name.clone())))
        })
}

/// Reports a container if the other containers on the gateway bridge cannot reach its published ports.
fn hairpin(snapshot: &Snapshot) -> Option<Fault> {
    let gateway = snapshot.networks.iter().find(|it| it.drops_hairpins)?;
    let uses_gateway = |container: &&Container| {
        let attachments = container.attachments.iter();
        let mut networks = attachments.clone().filter_map(|it| snapshot.network_of(it));
        networks.any(|it| it.is_ours) && !attachments.clone().any(|it| it.has_gateway)
    };
    let mut published = snapshot
        .containers
        .iter()
        .filter(|it| !it.host_ports.is_empty());
    let cause = codes::ports_need_userland_proxy(&published.find(uses_gateway)?.name);
    Some(cause.of(Subject::Network(gateway.name.clone())))
}
