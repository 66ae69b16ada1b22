//! Merges the connections that the hosts have refused in an isolated network, and finds the labels that would admit
//! them. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use overlay_sync::model::isolation::{Access, RefusedConnection};

use crate::api::cluster::{ClusterContainer, ClusterNetwork};

/// Limit on the refused connections that are listed for a network.
const REFUSED_MAX: usize = 4_096;

/// Adds to a network the refused connections that the current labels still do not admit, without duplicates.
pub(super) fn add<'a>(
    network: &mut ClusterNetwork,
    containers: &[ClusterContainer],
    refused: impl Iterator<Item = &'a RefusedConnection>,
) {
    let mut servers: BTreeMap<String, Vec<Access>> = BTreeMap::new();
    let inside = containers.iter().filter(|it| it.network == network.id);
    for access in inside.filter_map(ClusterContainer::access) {
        servers
            .entry(access.identity.clone())
            .or_default()
            .push(access);
    }
    let mut all = BTreeSet::new();
    // No server listens at the port 0, and no label can name it.
    for mut it in refused.filter(|it| it.port != 0).cloned() {
        // If the server container has exited, use the allow label that the container had when it refused the
        // connection.
        let last = vec![Access::new(&it.server, it.allow.as_deref())];
        let labels = servers.entry(it.server.clone()).or_insert(last);
        if !labels.iter().all(|own| it.is_admitted_by(own)) {
            it.allow.clone_from(&labels[0].allow);
            all.insert(it);
        }
    }
    network.refused = all.into_iter().take(REFUSED_MAX).collect();
    for same in network
        .refused
        .chunk_by(|one, other| one.server == other.server)
    {
        let server = &servers[&same[0].server][0];
        let clients = same
            .iter()
            .map(|it| (it.client.as_str(), Some((it.protocol, it.port))));
        let label = server.admitting(clients);
        network
            .suggested_labels
            .extend(label.map(|it| (server.identity.clone(), it)));
    }
}
