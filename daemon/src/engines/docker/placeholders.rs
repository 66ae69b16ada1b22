//! Placeholders: Docker networks without a driver or an interface. They let containers survive the removal of one of
//! our networks from Docker.
//!
//! There are three kinds, by name:
//!
//! * The id of the removed network. Each time a container starts or is connected, Docker looks up the network with
//!   which the container was created, and fails if that network is gone. Compose names the network by its id. The
//!   lookup also matches network names, so it finds this placeholder. After `leave`, this placeholder also proves that
//!   the network was ours.
//! * `networkdb-was-ID`. Docker forgets the aliases of a running container that is disconnected. The labels of this
//!   placeholder keep them, even while this host has no state directory.
//! * `networkdb-move-TIME`. Keeps the same settings for the containers of a bridge, and requests their move.

use std::collections::BTreeMap;

use bollard::models::EndpointSettings;
use libnetwork::engine::{Network, Placeholder};
use overlay_sync::Mac;
use serde_json::{Value, json};

use super::{ID_MIN, describe};

/// Label with the id of the removed network.
const ID: &str = "io.networkdb.former.id";
/// Label with the name of the removed network.
const NAME: &str = "io.networkdb.former.name";
/// Prefix of the labels that each hold the settings of one container.
const CONTAINER: &str = "io.networkdb.former.container.";

/// Returns the request body that creates a placeholder whose name is the id of a removed network.
pub(super) fn for_id(id: &str) -> Value {
    request(id, &BTreeMap::from([(ID.to_owned(), id.to_owned())]))
}

/// Returns the request body that creates a placeholder with the settings of a network's running containers. `users`
/// pairs each container id with its settings.
pub(super) fn for_containers(network: &Network, users: Vec<(String, EndpointSettings)>) -> Value {
    let Network { id, name, .. } = network;
    let mut labels = BTreeMap::from([(ID.to_owned(), id.clone()), (NAME.to_owned(), name.clone())]);
    for (container, found) in users {
        let usual = found.ip_address.as_deref().and_then(describe::address);
        let usual = usual.map(|it| Mac::of_endpoint(it).to_string());
        let chosen = EndpointSettings {
            ipam_config: found.ipam_config,
            links: found.links,
            aliases: found.aliases,
            driver_opts: found.driver_opts,
            gw_priority: found.gw_priority,
            mac_address: found.mac_address.filter(|it| Some(it) != usual.as_ref()),
            ..EndpointSettings::default()
        };
        labels.insert(format!("{CONTAINER}{container}"), json!(chosen).to_string());
    }
    request(&format!("networkdb-was-{id:.ID_MIN$}"), &labels)
}

fn request(name: &str, labels: &BTreeMap<String, String>) -> Value {
    json!({"Name": name, "Driver": "null", "ConfigOnly": true, "CheckDuplicate": true, "Labels": labels})
}

/// Reads a placeholder from the labels of a network. Returns `None` if the network is not a placeholder.
pub(super) fn read(network: &Network) -> Option<Placeholder> {
    let labels = &network.settings.labels;
    let mut found = Placeholder::default();
    found.id = labels.get(ID).filter(|_| network.is_config)?.clone();
    found.name = labels.get(NAME).cloned().unwrap_or_default();
    let containers = labels.keys().filter_map(|it| it.strip_prefix(CONTAINER));
    found.containers = containers.map(str::to_owned).collect();
    Some(found)
}

/// Returns the settings that a container had in a network before it was disconnected.
pub(super) fn settings(all: &[Network], container: &str, name: &str) -> Option<EndpointSettings> {
    let mut kept = all
        .iter()
        .filter(|it| it.placeholder.as_ref().is_some_and(|it| it.name == name));
    let text = kept.find_map(|it| it.settings.labels.get(&format!("{CONTAINER}{container}")))?;
    serde_json::from_str(text).ok()
}
