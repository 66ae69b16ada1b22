//! Decides the names of an endpoint, and the order in which a container searches its networks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use networkdb::NetworkId;

use super::Facts;
use crate::controller::{Endpoint, temporary_name};
use crate::dns::{Origin, Source, View, Zone, line_of};
use crate::engine::{Attachment, Container, Network, Snapshot};
use crate::model::networks::Name;

/// Computes the views of the containers in one snapshot.
#[derive(Debug)]
pub(super) struct Views<'a> {
    snapshot: &'a Snapshot,
    bound: BTreeMap<String, NetworkId>,
    /// Cache of the container names in networks of other drivers.
    foreign: BTreeMap<&'a str, BTreeSet<String>>,
}

/// Returns the name of a container's endpoint, and its further names.
///
/// If another endpoint still has the container's name, this endpoint gets that name only as an alias. This happens when
/// two containers swap their names.
pub(super) fn names(
    facts: Facts<'_>,
    endpoint: &Endpoint,
    container: &Container,
    attachment: &Attachment,
) -> (Name, BTreeSet<String>) {
    let is_free = |name: &Name| {
        let mut others = facts.endpoints.iter().map(|(it, _)| it);
        *name == endpoint.name
            || !others.any(|it| it.network == endpoint.network && it.name == *name)
    };
    let name = Name::try_from(container.name.clone()).ok().filter(is_free);
    let name = name.unwrap_or_else(|| temporary_name(facts.engine, &endpoint.id));
    let all = attachment.names.iter().chain([&container.name]);
    let further = all.filter(|it| *it != name.as_str()).cloned().collect();
    (name, further)
}

impl<'a> Views<'a> {
    pub(super) fn new(snapshot: &'a Snapshot, bound: BTreeMap<String, NetworkId>) -> Self {
        Self {
            snapshot,
            bound,
            foreign: BTreeMap::new(),
        }
    }

    /// Returns the DNS view of a container. Its networks are in the order in which Docker would search them if they
    /// were all bridges.
    pub(super) fn of(&mut self, container: &Container) -> View {
        let snapshot = self.snapshot;
        let with_network = |it| Some((it, snapshot.network_of(it)?));
        let mut networks: Vec<(&Attachment, &Network)> = container
            .attachments
            .iter()
            .filter_map(with_network)
            .collect();
        networks.sort_by_key(|(attachment, network)| {
            let settings = &network.settings;
            let has_ipv6 = settings.subnets.iter().any(|it| it.addr().is_ipv6());
            let has_two_gateways = has_ipv6 && !settings.internal;
            (
                Reverse(attachment.priority),
                settings.internal,
                !has_two_gateways,
                &network.name,
            )
        });
        let mut view = View {
            project: Some(container.project(false)).filter(|it| !it.is_empty()),
            ..View::default()
        };
        if snapshot.has_plugin {
            let mut foreign = networks.iter().map(|(_, it)| it).filter(|it| !it.is_ours);
            view.replaced = foreign
                .clone()
                .flat_map(|it| &it.name_servers)
                .copied()
                .collect();
            view.has_way_out = foreign.any(|it| !it.settings.internal);
            view.upstream.clone_from(&container.name_servers);
            view.has_no_upstream = container.has_refused_name_servers;
        }
        let sources = networks.into_iter().map(|(attachment, network)| Source {
            links: attachment.links.clone(),
            names: match self.bound.get(&network.id) {
                Some(id) => Origin::Cluster(id.clone()),
                None if snapshot.has_plugin => Origin::Replaced(zone_of(snapshot, network)),
                None => Origin::Engine(self.names_in(network)),
            },
        });
        view.networks = sources.collect();
        view
    }

    fn names_in(&mut self, network: &'a Network) -> BTreeSet<String> {
        let names = self.foreign.entry(&network.id).or_insert_with(|| {
            let mut names = BTreeSet::new();
            for container in self.snapshot.running() {
                for attachment in container.attachments.iter().filter(|it| it.is_in(network)) {
                    for name in attachment.names.iter().chain([&container.name]) {
                        names.extend([name.clone(), format!("{name}.{}", network.name)]);
                    }
                }
            }
            names
        });
        names.clone()
    }
}

/// Returns the names that the engine's name server knows in one of the engine's networks.
fn zone_of(snapshot: &Snapshot, network: &Network) -> Zone {
    let mut lines = Vec::new();
    let is_listed = |it: &&Container| it.is_running && !network.name_servers.is_empty();
    for container in snapshot.containers.iter().filter(is_listed) {
        for attachment in container.attachments.iter().filter(|it| it.is_in(network)) {
            let names = [&container.name]
                .into_iter()
                .chain(&attachment.names)
                .cloned();
            let addresses = attachment
                .address
                .into_iter()
                .chain(attachment.ipv6_address);
            lines.extend(addresses.filter_map(|address| line_of(address, names.clone())));
        }
    }
    Zone::parse(&network.name, &lines.join("\n"))
}
