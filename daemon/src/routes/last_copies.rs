//! Finds what only this host has, before it leaves, and what only other hosts have, before they are removed.

use base::quote::{abridged, shell_word};
use diagnostic::api::check_copied;
use libnetwork::fault::shown;
use libnetwork::store::set_aside;
use networkdb::internal::node::Leaving;
use networkdb::{NetworkId, NodeId};

use crate::parts::Parts;

/// Maximum number of items of one kind that a refusal names.
const NAMED_MAX: usize = 10;

/// Checks that other hosts have everything that users have stored on this one. Hold the result until the node has left.
/// The error names all that would be lost, and the ways to keep it.
pub(crate) async fn check_own(parts: &Parts) -> Result<Vec<Leaving>, String> {
    let mut leaving = Vec::new();
    let mut losses = Vec::new();
    for network in parts.db.networks() {
        let name = shell_word(&name_of(parts, &network));
        match check_copied(&parts.db, &network, &name).await {
            Ok(copied) => leaving.extend(copied),
            Err(_) if network.is_of_agents() => losses.push(definitions(parts)),
            Err(problem) => losses.push(format!(
                "{problem}. To keep them, save the output of `networkdb table export`, or on another host run `networkdb table ls {name} --attach`"
            )),
        }
    }
    let mut aside = Vec::from_iter(set_aside(&parts.db).iter().map(|it| shown(&it.name)));
    aside.dedup();
    if !aside.is_empty() {
        losses.push(format!(
            "only this host has what it has set aside: {}. To keep that, run `networkdb aside restore NAME`",
            abridged(&aside, NAMED_MAX)
        ));
    }
    match losses.is_empty() {
        true => Ok(leaving),
        false => Err(format!("{}; --force erases them", losses.join("; "))),
    }
}

/// Returns the names of the networks whose tables only the `nodes` hold.
pub(crate) fn held_only_by(parts: &Parts, nodes: &[NodeId]) -> Vec<String> {
    let networks = parts.db.networks_only_of(nodes).into_iter();
    let networks = networks.filter(|it| !it.is_of_agents());
    networks.map(|it| name_of(parts, &it)).collect()
}

fn definitions(parts: &Parts) -> String {
    let networks = parts.definitions.network_store.known();
    let networks = networks.iter().map(|it| format!("network {}", it.name));
    let services = parts.definitions.service_store.known().into_iter();
    let services = services.map(|it| format!("service {}", it.name));
    let lists = [abridged(networks, NAMED_MAX), abridged(services, NAMED_MAX)];
    let named = Vec::from_iter(lists.into_iter().filter(|it| !it.is_empty()));
    format!(
        "no other host that is up and stays has the definitions of the cluster: {}. To keep them, start another host, or save the output of `networkdb export`",
        named.join(", ")
    )
}

fn name_of(parts: &Parts, network: &NetworkId) -> String {
    let defined = parts.definitions.network_store.known();
    let found = defined.find(network.as_str());
    found.map_or_else(|| network.to_string(), |it| it.name.to_string())
}
