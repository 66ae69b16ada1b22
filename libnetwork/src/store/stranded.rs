//! Finds the *stranded* services: those whose known containers are all on hosts that are down.
//!
//! Only the hosts in a network have its records. Those of a host that is down are lost when the others restart, and a
//! shutdown deletes them. So the [lists of containers](crate::hosts::inventory) count too.

use std::collections::{BTreeMap, BTreeSet};

use networkdb::internal::Node;
use networkdb::{NetworkId, NodeId};

use super::service_records;
use crate::hosts::inventory::Inventory;
use crate::hosts::list::Hosts;
use crate::model::services::ServiceDefinition;

/// A service whose known containers are all on hosts that are down.
#[derive(Clone, Debug)]
pub struct Stranded {
    /// The network of the service.
    pub network: NetworkId,
    /// The name of the service.
    pub name: String,
    /// The hosts of its containers. The value is true if this host has hidden their records. Otherwise they may still run
    /// without an agent.
    pub hosts: BTreeMap<NodeId, bool>,
}

/// Returns the stranded ones among some services.
#[must_use]
pub fn stranded_services(
    db: &Node,
    hosts: &Hosts,
    services: &[ServiceDefinition],
) -> Vec<Stranded> {
    let down = BTreeSet::from_iter(hosts.iter().filter(|it| !it.is_up).map(|it| &it.id));
    if down.is_empty() {
        return Vec::new();
    }
    let key = |network: &NetworkId, name: &str| format!("{network}/{name}").to_ascii_lowercase();
    let mut lists = BTreeMap::new();
    for host in hosts.iter() {
        lists.extend(Inventory::of(db, &host.id).map(|it| (&host.id, it)));
    }
    let mut places: BTreeMap<String, BTreeMap<NodeId, bool>> = BTreeMap::new();
    for (&host, list) in lists.iter().filter(|it| down.contains(it.0)) {
        for (network, name) in list.services() {
            let of_service = places.entry(key(network, name)).or_default();
            of_service.insert(host.clone(), false);
        }
    }
    let mut running = BTreeSet::new();
    let mut unknown = BTreeSet::new();
    for network in BTreeSet::from_iter(services.iter().map(|it| &it.network)) {
        for found in service_records::read(db, network) {
            let key = found.record.service_id.to_ascii_lowercase();
            if found.is_visible {
                running.insert(key);
            } else if down.contains(&found.host) {
                places.entry(key).or_default().insert(found.host, true);
            }
        }
        if !db.is_attached(network) {
            for list in db.peers(network).iter().filter_map(|it| lists.get(&it.id)) {
                let inside = list.services().filter(|it| it.0 == network);
                running.extend(inside.map(|(_, name)| key(network, name)));
                // That host has the records, so it reports the services itself.
                unknown.extend((list.omitted > 0).then_some(network));
            }
        }
    }
    places.retain(|key, _| !running.contains(key));
    let known = services.iter().filter(|it| !unknown.contains(&it.network));
    let stranded = known.filter_map(|it| {
        Some(Stranded {
            hosts: places.remove(&key(&it.network, it.name.as_str()))?,
            network: it.network.clone(),
            name: it.name.to_string(),
        })
    });
    stranded.collect()
}
