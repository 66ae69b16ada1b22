//! Reads the view of the recorder from the map of the hosts and from the tables. Decides nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use libnetwork::fault::foreign;
use libnetwork::hosts::inventory::Inventory;
use libnetwork::hosts::life::Life;
use libnetwork::hosts::membership::HostMap;
use libnetwork::model::services::ServiceDefinition;
use libnetwork::store::{CLUSTER, Definitions};
use networkdb::internal::engine::Digest;
use networkdb::internal::{Node, NodeTag};
use networkdb::{Closed, NetworkId, NodeId, TableName};
use overlay_sync::model::record::ENDPOINT_TABLE;

use super::event::{clean, fingerprint};
use super::view::{
    Container, Definition, End, FindingView, Host, HostView, Outage, Readiness, View, is_label,
};
use crate::api::Kind;
use crate::findings::Located;
use crate::findings::codes::Name;
use crate::text::directory::{self, Directory};

/// Prefix of the keys of networks and services in a view.
const DEFINITION: &str = "definition/";

/// The inputs of a view, in a form that is cheap to read and to compare.
#[derive(Debug)]
pub(super) struct Inputs {
    map: Arc<HostMap>,
    digests: Vec<(NetworkId, Option<Digest>)>,
    key: String,
}

impl Inputs {
    pub(super) fn read(db: &Node, map: Arc<HostMap>) -> Self {
        let endpoints = TableName::new(ENDPOINT_TABLE).expect("a short name");
        let digests = db.networks().into_iter().map(|network| {
            let digest = match network.as_str() == CLUSTER {
                true => db.digest(&network),
                false => db.table_digest(&network, &endpoints),
            };
            (network, digest)
        });
        let key = db.keyring().borrow().as_ref().map(|it| it.primary().id());
        Self {
            map,
            digests: digests.collect(),
            key: format!("{key:?}"),
        }
    }

    /// Returns true if both lead to the same view. Most new maps differ only in their round trips.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let has_same_hosts = || {
            let mut pairs = self.map.iter().zip(other.map.iter());
            std::ptr::eq(self.map.lives(), other.map.lives())
                && pairs.all(|(one, two)| one.is_present() == two.is_present())
        };
        (&self.digests, &self.key) == (&other.digests, &other.key)
            && (Arc::ptr_eq(&self.map, &other.map) || has_same_hosts())
    }
}

/// Reads the view, without the findings and the id of the boot. The second result is false if a network is still syncing.
pub(super) async fn view(
    db: &Node,
    definitions: &Definitions,
    inputs: &Inputs,
) -> Result<(View, bool), Closed> {
    let networks = definitions.network_store.known();
    let directory = directory::update(&inputs.map.hosts(), &networks);
    let mut view = View {
        me: host_key(db.id()),
        key: fingerprint(&inputs.key),
        ..View::default()
    };
    read_hosts(db, &inputs.map, &directory, &mut view);
    for network in networks.iter() {
        let definition = Definition {
            name: network.name.to_string(),
            ..with_settings(network.setting_texts())
        };
        let key = format!("{DEFINITION}{}", network.id());
        view.definitions.insert(key, definition);
    }
    let mut services: BTreeMap<NetworkId, Vec<ServiceDefinition>> = BTreeMap::new();
    for service in definitions.service_store.known() {
        let definition = Definition {
            name: service.name.to_string(),
            network: Some(directory.network(service.network.as_str()).to_owned()),
            is_from_labels: service.is_from_labels,
            ..with_settings(service.setting_texts())
        };
        view.definitions.insert(service_key(&service), definition);
        let of_network = services.entry(service.network.clone()).or_default();
        of_network.push(service);
    }
    let mut is_complete = true;
    let mut inventories = BTreeMap::new();
    for (network, services) in &services {
        if db.is_attached(network) {
            let ready = definitions.backends.ready_containers(network).await?;
            is_complete &= ready.is_some();
            if let Some(ready) = ready {
                read_ready(services, ready, &mut view);
            }
            continue;
        }
        let mut hosts = db.attached_nodes(network).await?;
        let has_hosts = hosts.iter().any(|it| !inputs.map.lives().has_ended(it));
        hosts.retain(|it| inputs.map.get(it).is_some_and(|it| it.is_present()));
        let mut listed = BTreeSet::new();
        for host in &hosts {
            let read = || Inventory::of(db, host).unwrap_or_default().containers;
            let containers = inventories.entry(host.clone()).or_insert_with(read).iter();
            let inside = containers.filter(|it| it.network == *network);
            listed
                .extend(inside.flat_map(|it| it.service.iter().chain(&it.other_services).cloned()));
        }
        view.readiness.extend(services.iter().map(|it| {
            let readiness = match (hosts.is_empty(), listed.contains(it.name.as_str())) {
                (true, _) if has_hosts => Readiness::Abandoned,
                (true, _) => Readiness::Unready,
                (false, true) => Readiness::Listed,
                (false, false) => Readiness::Unwatched,
            };
            (service_key(it), readiness)
        }));
    }
    Ok((view, is_complete))
}

/// Adds the readiness of the services of a network that this host is in.
fn read_ready(
    services: &[ServiceDefinition],
    mut ready: BTreeMap<String, BTreeSet<(String, NodeTag)>>,
    view: &mut View,
) {
    for service in services {
        let containers = ready.remove(&service.key()).unwrap_or_default();
        let readiness = match containers.is_empty() {
            true => Readiness::Unready,
            false => Readiness::Ready,
        };
        let containers = containers.into_iter().map(|(name, tag)| Container {
            name,
            host: format!("host/{tag}"),
        });
        view.readiness.insert(service_key(service), readiness);
        view.ready
            .insert(service_key(service), containers.collect());
    }
}

fn read_hosts(db: &Node, map: &HostMap, directory: &Directory, view: &mut View) {
    let outages = BTreeMap::from_iter(map.lives().outages());
    for host in map.hosts().iter() {
        let outage = (map.lives().of(&host.id) == Some(Life::Down)).then(|| {
            let inventory = Inventory::of(db, &host.id).unwrap_or_default();
            let is_forwarding = map.get(&host.id).is_some_and(|it| it.is_forwarding);
            let mut networks = inventory.containers.iter().map(|it| &it.network);
            let is_known = is_forwarding || networks.any(|it| db.is_attached(it));
            Outage {
                since_ms: outages.get(&host.id).map(|it| it.saturating_mul(1_000)),
                is_forwarding: is_known.then_some(is_forwarding),
                containers: container_names(&inventory),
            }
        });
        let release = host.name.as_ref().map(|_| host.version.clone());
        let seen = HostView {
            host: Host {
                node: host.id.to_string(),
                name: directory.host(host.id.as_str()).to_owned(),
                address: host.address,
                release: release.unwrap_or_default(),
            },
            is_described: host.name.is_some(),
            outage,
        };
        view.hosts.insert(host_key(&host.id), seen);
    }
    for (tag, life, is_revoked) in map.lives().ends() {
        let end = match (life, is_revoked) {
            (Life::Replaced, _) => End::Replaced,
            (_, true) => End::Revoked,
            (_, false) => End::Gone,
        };
        view.ended.insert(format!("host/{tag}"), end);
    }
}

fn container_names(inventory: &Inventory) -> String {
    let names = BTreeSet::from_iter(inventory.containers.iter().map(|it| foreign(&it.name)));
    let more = if inventory.omitted > 0 {
        " and more"
    } else {
        ""
    };
    Vec::from_iter(names).join(", ") + more
}

/// Returns the findings for a view. Those about hosts that are down are left out, because the outage is an event itself.
/// So is the flapping of this host, which the others report.
pub(super) fn findings(all: Vec<Located>) -> BTreeMap<String, FindingView> {
    let wanted = all
        .into_iter()
        .filter(|it| it.finding.kind != Kind::Down && !it.is(Name::own_flapping));
    let views = wanted.map(|it| {
        let key = fingerprint(&format!("{} {}", it.finding.kind, it.subject));
        let view = FindingView {
            // Events store the subject, and hosts compare it, so its text must not change.
            subject: (it.place.host).map(|_| format!("Some({:?}) {:?}", it.code, it.place)),
            code: Some(it.code),
            about: it.place.host,
            node: it.node,
            message: it.message.without("since"),
        };
        (format!("finding/{key}"), view)
    });
    views.collect()
}

/// Returns the node id of the host whose command has left a definition as it is now.
pub(super) fn author(definitions: &Definitions, key: &str, of: &Definition) -> Option<String> {
    let key = key.strip_prefix(DEFINITION)?;
    match of.network {
        Some(_) => definitions.service_author(key),
        None => definitions.network_author(key),
    }
}

fn with_settings(settings: BTreeMap<String, String>) -> Definition {
    let mut definition = Definition::default();
    for (name, value) in settings {
        let name = clean(&name);
        if !is_label(&name) {
            definition.values.insert(name.clone(), clean(&value));
        }
        definition.settings.insert(name, fingerprint(&value));
    }
    definition
}

fn host_key(node: &NodeId) -> String {
    format!("host/{}", node.tag())
}

fn service_key(service: &ServiceDefinition) -> String {
    format!("{DEFINITION}{}", service.key())
}
