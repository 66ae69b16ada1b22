//! Each host publishes a list of its containers, so that other hosts can still show these containers while the host is
//! down.
//!
//! The endpoint records cannot serve for this: only the hosts in a network have them, and a host can be alone in a
//! network.

use std::net::IpAddr;
use std::time::Duration;

use networkdb::internal::NetworkDb;
use networkdb::{NetworkId, NodeId, Raw, Table, TableName, TableOptions};
use overlay_sync::pace::is_large;
use serde::{Deserialize, Serialize};

use crate::definitions::NetworkSpecs;
use crate::endpoint::Endpoint;
use crate::tables::{cluster, each_record};

/// Largest number of elements in a list. The limit is low, because every host stores the lists of all hosts.
const LISTED_MAX: usize = 100;

/// The containers of a host in the networks of the cluster.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Inventory {
    /// One element for each container and network.
    pub containers: Vec<Item>,
    /// Number of elements that were omitted because of the limit.
    pub omitted: usize,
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
    /// Name of its service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
}

impl Inventory {
    /// Returns the last list of a host, even if that host is down. A host that never had containers has no list.
    #[must_use]
    pub fn of(db: &NetworkDb, host: &NodeId) -> Option<Self> {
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
        db: &NetworkDb,
        endpoints: &[Endpoint],
        networks: &NetworkSpecs,
    ) -> Option<(Self, Duration)> {
        let mut all = endpoints
            .iter()
            .filter(|it| it.is_of_container() && networks.get(&it.network).is_some());
        let listed = all.by_ref().take(LISTED_MAX).map(|it| Item {
            name: it.name.to_string(),
            network: it.network.clone(),
            addresses: it.addresses.iter().map(|net| net.addr()).collect(),
            service: it.service().map(ToString::to_string),
        });
        let containers = listed.collect();
        let omitted = all.count();
        let own = Self {
            containers,
            omitted,
        };
        let published = Self::of(db, db.id()).unwrap_or_default();
        let wait = own.wait(&published, is_large(db.member_count()))?;
        db.is_attached(&cluster()).then_some((own, wait))
    }

    /// Returns the delay before this list replaces the `published` list, or `None` if they are equal.
    fn wait(&self, published: &Self, is_large: bool) -> Option<Duration> {
        let has_new = self.omitted > published.omitted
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

    pub(crate) async fn publish(&self, db: &NetworkDb) -> Result<(), networkdb::WriteError> {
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
    let options = TableOptions::default().stored();
    TableName::with_options("containers", options).expect("a short name")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_outlasts_a_shutdown() {
        let list = |names: &str| Inventory {
            containers: Vec::from_iter(names.chars().map(|name| Item {
                name: name.to_string(),
                network: cluster(),
                addresses: Vec::new(),
                service: None,
            })),
            omitted: 0,
        };
        let waits = ["ab", "ac", "a", ""].map(|it| list(it).wait(&list("ab"), false));
        let seconds = waits.map(|it| it.map(|it| it.as_secs()));
        assert_eq!(seconds, [None, Some(2), Some(120), Some(120)]);
    }
}
