//! Each host publishes a list of its containers, so that other hosts can still show these containers while the host is
//! down.
//!
//! The endpoint records cannot serve for this: only the hosts in a network have them, and a host can be alone in a
//! network.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use networkdb::internal::Node;
use networkdb::{NetworkId, NodeId, Raw, Table, TableName};
use overlay_sync::pace::is_large;
use serde::{Deserialize, Serialize};

use crate::model::endpoint::Endpoint;
use crate::model::networks::Networks;
use crate::model::tables::{cluster, each_record, stored_table};

/// Largest number of elements in a list. The limit is low, because every host stores the lists of all hosts.
const LISTED_MAX: usize = 100;

/// Largest number of further services in a list.
const FURTHER_MAX: usize = 200;

/// The containers of a host in the networks of the cluster.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Inventory {
    /// One element for each container and network.
    pub containers: Vec<Item>,
    /// Number of elements that were omitted because of the limit.
    pub omitted: usize,
    /// The services that are not the first one of a listed container, each with its network. They belong to omitted containers, or to
    /// containers with several services.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    further_services: BTreeSet<(NetworkId, String)>,
}

/// A container in one network.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Item {
    /// The container's name.
    pub name: String,
    /// The network.
    pub network: NetworkId,
    /// The container's addresses in that network.
    pub addresses: Vec<IpAddr>,
    /// Name of its first service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Names of its other services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_services: Vec<String>,
}

impl Inventory {
    /// Returns the last list of a host, even if that host is down. A host that never had containers has no list.
    #[must_use]
    pub fn of(db: &Node, host: &NodeId) -> Option<Self> {
        let key = host.tag().to_string();
        let mut found = None;
        each_record(db.store(), &table_name(), &key, |record, value| {
            if record.owner().node == *host {
                found = serde_json::from_slice(value).ok();
            }
        });
        found
    }

    /// Returns this host's current list if it differs from the published list. The second value is the delay before
    /// publishing, during which further changes are batched.
    pub(crate) fn outdated(
        db: &Node,
        endpoints: &[Endpoint],
        networks: &Networks,
    ) -> Option<(Self, Duration)> {
        let is_listed =
            |it: &&Endpoint| it.is_of_container() && networks.get(&it.network).is_some();
        let own = Self::new(&Vec::from_iter(endpoints.iter().filter(is_listed)));
        let published = Self::of(db, db.id()).unwrap_or_default();
        let wait = own.wait(&published, is_large(db.member_count()))?;
        db.is_attached(&cluster()).then_some((own, wait))
    }

    fn new(endpoints: &[&Endpoint]) -> Self {
        let mut room = 0..FURTHER_MAX;
        let listed = endpoints.iter().take(LISTED_MAX).map(|it| Item {
            other_services: Vec::from_iter(
                (it.service_names().skip(1).zip(&mut room)).map(|it| it.0.to_string()),
            ),
            name: it.name.to_string(),
            network: it.network.clone(),
            addresses: it.addresses.iter().map(|net| net.addr()).collect(),
            service: it.service().map(ToString::to_string),
        });
        let mut new = Self {
            containers: listed.collect(),
            omitted: endpoints.len().saturating_sub(LISTED_MAX),
            further_services: BTreeSet::new(),
        };
        let mut further = BTreeSet::new();
        for it in endpoints {
            further.extend(
                it.services()
                    .map(|(name, _)| (it.network.clone(), name.to_string())),
            );
        }
        for (network, name) in new.services() {
            further.remove(&(network.clone(), name.to_owned()));
        }
        new.further_services = further.into_iter().take(FURTHER_MAX).collect();
        new
    }

    /// Returns the services of the containers, each with its network. A service can appear more than once.
    pub(crate) fn services(&self) -> impl Iterator<Item = (&NetworkId, &str)> {
        let first = self.containers.iter();
        let first = first.filter_map(|it| Some((&it.network, it.service.as_deref()?)));
        first.chain(
            self.further_services
                .iter()
                .map(|it| (&it.0, it.1.as_str())),
        )
    }

    /// Returns the delay before this list replaces the `published` list, or `None` if they are equal.
    fn wait(&self, published: &Self, is_large: bool) -> Option<Duration> {
        let has_new = self.omitted > published.omitted
            || !self.further_services.is_subset(&published.further_services)
            || (self.containers.iter()).any(|it| !published.containers.contains(it));
        let seconds = match (has_new, is_large) {
            (true, false) => 2,
            (true, true) => 30,
            // Removals wait long, so that a shutdown does not empty the list. A shutdown stops the containers before
            // the agent, and systemd gives the containers up to 90 s.
            (false, _) => 120,
        };
        (self != published).then_some(Duration::from_secs(seconds))
    }

    pub(crate) async fn publish(&self, db: &Node) -> Result<(), networkdb::WriteError> {
        let table: Table<Raw> = db.typed_table(&cluster(), &table_name()).unsynced();
        let value = serde_json::to_vec(self).expect("texts and addresses are JSON");
        table
            .put(&db.id().tag().to_string(), &value)
            .await
            .map(drop)
    }
}

/// Returns the name of the table. Its keys are the tags of the hosts.
pub(crate) fn table_name() -> TableName {
    stored_table("containers")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_has_the_services_of_omitted_containers_and_second_services() {
        let endpoint = |number: usize| -> Endpoint {
            let further = serde_json::json!([["second", {"ports": []}]]);
            let endpoint = serde_json::json!({
                "id": format!("{number:032}"), "network": "app", "name": "c", "aliases": [], "addresses": [],
                "interface": "eth0", "namespace": "c", "namespace_id": {"device": 1, "inode": number},
                "member": {"service": format!("s{number}"), "is_ready": true, "labels": {"ports": [], "further": further}},
            });
            serde_json::from_value(endpoint).unwrap()
        };
        let endpoints = Vec::from_iter((0..=LISTED_MAX).map(endpoint));
        let list = Inventory::new(&Vec::from_iter(&endpoints));
        let further = Vec::from_iter(list.services().skip(LISTED_MAX).map(|it| it.1));
        assert_eq!((list.omitted, further), (1, vec!["s100", "second"]));
    }

    #[test]
    fn list_outlasts_a_shutdown() {
        let list = |names: &str| Inventory {
            containers: Vec::from_iter(names.chars().map(|name| Item {
                name: name.to_string(),
                network: cluster(),
                addresses: Vec::new(),
                service: None,
                other_services: Vec::new(),
            })),
            ..Inventory::default()
        };
        let waits = ["ab", "ac", "a", ""].map(|it| list(it).wait(&list("ab"), false));
        let seconds = waits.map(|it| it.map(|it| it.as_secs()));
        assert_eq!(seconds, [None, Some(2), Some(120), Some(120)]);
    }
}
