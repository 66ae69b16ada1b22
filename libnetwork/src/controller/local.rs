//! Networks that only this host has, and the addresses of their endpoints.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use ipnet::IpNet;
use networkdb::internal::Node;
use networkdb::{Key, NetworkError, NetworkId, Table, WriteError};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::{ControllerState, CreateError, DetachError, GATEWAY};
use crate::drivers::{Driver, Network};
use crate::model::addresses::Subnets;
use crate::model::addresses::defaults::{HOST_RANGES, free_subnet, subnet_of, subnets_in};
use crate::model::ipam::layout::Layout;
use crate::model::ipam::pool::FixedAddressError;
use crate::model::networks::{Name, Networks};
use crate::model::tables::delete;
use crate::store::leases::{AssignError, disk};

/// A network to create on this host.
#[derive(Clone, Debug)]
pub struct NewNetwork {
    /// The network's name.
    pub name: Name,
    /// Name of its driver, for example `bridge`.
    pub driver: String,
    /// The network's subnets. By default the host chooses a free subnet.
    pub subnets: Option<Subnets>,
    /// Containers reach nothing outside of the network.
    pub internal: bool,
    /// Containers reach each other.
    pub icc: bool,
}

impl NewNetwork {
    /// Returns a network with a free subnet.
    #[must_use]
    pub fn new(driver: &str, name: Name) -> Self {
        Self {
            name,
            driver: driver.to_owned(),
            subnets: None,
            internal: false,
            icc: true,
        }
    }
}

/// State of a network on disk.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct StoredNetwork {
    pub(super) network: Network,
    /// False while the network is being created or removed. An incomplete network is removed after a crash.
    pub(super) is_complete: bool,
}

/// Stored tables of this host.
#[derive(Debug)]
pub(super) struct LocalNetworks {
    /// The networks, by id.
    networks: Table<StoredNetwork>,
    /// Endpoints by their address. Keys: `NETWORK/OFFSET`.
    addresses: Table<Key>,
    /// Held while a network is created, so that no two networks get the same name or subnet.
    creation: Mutex<()>,
    /// The address offsets that were freed most recently in each network.
    freed: parking_lot::Mutex<BTreeMap<NetworkId, VecDeque<u32>>>,
}

impl LocalNetworks {
    /// Opens the tables.
    pub(super) async fn open(db: &Node) -> Result<Self, NetworkError> {
        let own = disk::network_of(db.id());
        if !db.is_attached(&own) {
            db.join_network(&own).await?;
        }
        Ok(Self {
            networks: disk::own_table(db, "networks"),
            addresses: disk::own_table(db, "local-addresses"),
            creation: Mutex::default(),
            freed: parking_lot::Mutex::default(),
        })
    }

    /// Returns a network, given by id or name.
    pub(super) fn find(&self, id_or_name: &str) -> Option<Network> {
        let networks = self.list();
        let by_id = networks.iter().find(|it| it.id.as_str() == id_or_name);
        let by_name = || networks.iter().find(|it| it.name.as_str() == id_or_name);
        by_id.or_else(by_name).cloned()
    }

    /// Returns the state of a network, `None` if it was removed.
    pub(super) fn stored(&self, id: &NetworkId) -> Option<StoredNetwork> {
        let entry = self.networks.get(id.as_str()).ok().flatten();
        entry.map(|entry| entry.value)
    }

    /// Returns all networks, incomplete ones included.
    pub(super) fn all(&self) -> Vec<StoredNetwork> {
        self.networks.iter().map(|entry| entry.value).collect()
    }

    /// Returns the complete networks, sorted by name.
    pub(super) fn list(&self) -> Vec<Network> {
        let complete = self.all().into_iter().filter(|stored| stored.is_complete);
        let mut networks: Vec<Network> = complete.map(|stored| stored.network).collect();
        networks.sort_by(|one, other| one.name.cmp(&other.name));
        networks
    }

    async fn store(&self, network: &Network, is_complete: bool) -> Result<(), WriteError> {
        let stored = StoredNetwork {
            network: network.clone(),
            is_complete,
        };
        self.networks.put(network.id.as_str(), &stored).await?;
        Ok(())
    }

    /// Gives an address to an endpoint: the first free one, or `ip`.
    pub(super) async fn assign(
        &self,
        network: &Network,
        endpoint: &Key,
        ip: Option<IpAddr>,
    ) -> Result<Vec<IpNet>, AssignError> {
        let Some(subnets) = network.subnets else {
            return match ip {
                Some(ip) => Err(FixedAddressError::Outside(ip).into()),
                None => Ok(Vec::new()),
            };
        };
        let id = &network.id;
        let layout = Layout::plain(subnets);
        let wanted = ip.map(|ip| layout.offset_of(ip)).transpose()?;
        // Avoid recently freed addresses, because the container would have to wait until their conntrack flows are
        // deleted. Do so only in the gateway network. In other networks users see the addresses, and get the lowest
        // one.
        let recent = self.freed.lock().get(id).cloned();
        let recent = recent
            .filter(|_| network.name.as_str() == GATEWAY)
            .unwrap_or_default();
        loop {
            let used: BTreeSet<u32> = self.offsets(id).map(|(offset, _)| offset).collect();
            let free = || {
                let free = layout.automatic().filter(|offset| !used.contains(offset));
                free.take(recent.len() + 1)
                    .min_by_key(|it| recent.contains(it))
            };
            let offset = wanted.or_else(free).ok_or(AssignError::Exhausted)?;
            let key = format!("{id}/{offset}");
            match self.addresses.create(&key, endpoint).await {
                Ok(_) => return Ok(subnets.addresses(offset).collect()),
                // Another call has taken the address in the meantime.
                Err(WriteError::Exists { .. }) if ip.is_none() => {}
                Err(WriteError::Exists { .. }) => {
                    let reason = "another container of this host has the address";
                    return Err(AssignError::Taken(reason.to_owned()));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Frees the address of an endpoint. Does nothing if it has none.
    pub(super) async fn release(
        &self,
        network: &NetworkId,
        endpoint: &Key,
    ) -> Result<(), WriteError> {
        let found = self.offsets(network).find(|(_, of)| of == endpoint);
        let Some((offset, _)) = found else {
            return Ok(());
        };
        self.note_freed(network, offset);
        // No sync is needed here. The removal of the endpoint follows, and syncs the disk.
        delete(&self.addresses.unsynced(), &format!("{network}/{offset}")).await
    }

    fn note_freed(&self, network: &NetworkId, offset: u32) {
        /// Number of freed offsets that are remembered. An offset matters only until its conntrack flows are deleted,
        /// and fewer containers than this exit in that time.
        const FREED_MAX: usize = 32;
        let mut all = self.freed.lock();
        let freed = all.entry(network.clone()).or_default();
        freed.push_front(offset);
        freed.truncate(FREED_MAX);
    }

    /// Returns the offsets in use, with their endpoints.
    fn offsets(&self, network: &NetworkId) -> impl Iterator<Item = (u32, Key)> {
        let entries = self.addresses.prefix(&format!("{network}/"));
        entries.filter_map(|entry| {
            let (_, offset) = entry.key.as_str().rsplit_once('/')?;
            Some((offset.parse().ok()?, entry.value))
        })
    }

    /// Returns a subnet that neither a local network nor a network of the cluster uses. The subnet avoids the routes of
    /// this host.
    fn free_subnet(&self, cluster: &Networks) -> Option<Subnets> {
        let own = self.all().into_iter().filter_map(|it| it.network.subnets);
        let used = own.chain(cluster.iter().map(|network| network.subnets));
        let used: Vec<IpNet> = used.flat_map(Subnets::iter).collect();
        let all = |range| (0..subnets_in(range)).map(move |number| subnet_of(range, number));
        let candidates = HOST_RANGES.into_iter().flat_map(all);
        let free = free_subnet(candidates, &used, &crate::store::routes())?;
        Subnets::new([free.into()]).ok()
    }
}

impl ControllerState {
    /// Creates a network on this host.
    pub(super) async fn create_network(&self, new: NewNetwork) -> Result<Network, CreateError> {
        let driver = self.drivers.named(&new.driver);
        let driver = driver.ok_or(CreateError::NoDriver(new.driver))?;
        let _creation = self.networks.creation.lock().await;
        // Release 86a5d80 allowed a cluster network to have the gateway's name. Such a network must not block the
        // gateway network, so only local networks are checked for that name.
        let other = match new.name.as_str() {
            GATEWAY => self.networks.find(GATEWAY),
            name => self
                .drivers
                .network(name)
                .await
                .ok()
                .map(|(other, _)| other),
        };
        if let Some(other) = other {
            return Err(CreateError::Exists(other.name));
        }
        let free = || {
            self.networks
                .free_subnet(&crate::store::known_networks(&self.db))
        };
        let subnets = new.subnets.or_else(free);
        let id = self.new_id(new.name.as_str());
        let subnets = subnets.map(|subnets| self.add_gateway_subnet(&new.name, subnets));
        let network = Network {
            id: NetworkId::new(id.as_str()).expect("32 characters"),
            name: new.name,
            driver: driver.name().to_owned(),
            subnets: Some(subnets.ok_or(CreateError::NoSubnet)?),
            internal: new.internal,
            icc: new.icc,
        };
        // The lock keeps the reconciler from removing the network while it is incomplete.
        let _lock = self.network_locks.lock(network.id.as_str()).await;
        self.networks.store(&network, false).await?;
        if let Err(error) = driver.set_up(&network, &BTreeSet::new()).await {
            // An error of this cleanup is ignored, because the reconciler removes any leftovers.
            drop(self.clear_network(&*driver, &network.id).await);
            return Err(error.into());
        }
        self.networks.store(&network, true).await?;
        Ok(network)
    }

    /// Removes an incomplete network.
    pub(super) async fn clear_network(
        &self,
        driver: &dyn Driver,
        network: &NetworkId,
    ) -> Result<(), DetachError> {
        driver.tear_down(network).await?;
        self.networks.freed.lock().remove(network);
        delete(&self.networks.networks, network.as_str()).await?;
        Ok(())
    }

    /// Removes a network of this host.
    pub(super) async fn remove_network(&self, id_or_name: &str) -> Result<(), DetachError> {
        let found = self.networks.find(id_or_name);
        let network = found.ok_or_else(|| DetachError::NoNetwork(id_or_name.to_owned()))?;
        let _lock = self.network_locks.lock(network.id.as_str()).await;
        if self.endpoints.has_any_in(&network.id) {
            return Err(DetachError::InUse(network.name));
        }
        let driver = self.drivers.named(&network.driver);
        let driver = driver.ok_or(DetachError::NoDriver(network.driver.clone()))?;
        self.networks.store(&network, false).await?;
        self.clear_network(&*driver, &network.id).await
    }
}

#[cfg(test)]
mod tests {
    use networkdb::test::Cluster;

    use super::*;
    use crate::released::assert_kept;

    /// Returns the addresses of containers that each end before the next one starts.
    async fn addresses_in_turn(name: &str) -> Vec<String> {
        let cluster = Cluster::new(1);
        let db = cluster.start_agent("a").await.into_node();
        let networks = LocalNetworks::open(&db).await.unwrap();
        let network = Network {
            id: NetworkId::new("id").unwrap(),
            name: name.to_owned().try_into().unwrap(),
            driver: "bridge".to_owned(),
            subnets: Subnets::new(["172.28.0.0/24".parse().unwrap()]).ok(),
            internal: false,
            icc: true,
        };
        let endpoint = Key::new("container").unwrap();
        let mut all = Vec::new();
        for _ in 0..34 {
            let assigned = networks.assign(&network, &endpoint, None).await.unwrap();
            all.push(assigned[0].addr().to_string());
            networks.release(&network.id, &endpoint).await.unwrap();
        }
        all
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_gateway_network_skips_the_addresses_that_were_just_freed() {
        let turns = (2..35).chain([2]).map(|it| format!("172.28.0.{it}"));
        assert_eq!(addresses_in_turn(GATEWAY).await, Vec::from_iter(turns));
        assert_eq!(addresses_in_turn("app").await, ["172.28.0.2"; 34]);
    }

    #[test]
    fn released_networks_are_read_whole() {
        assert_kept::<StoredNetwork>("_host/networks");
        assert_kept::<Key>("_host/local-addresses");
    }
}
