//! An agent: a node with its definitions and addresses, and what it does for a container.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use libnetwork::NetworkDefinition;
use libnetwork::hosts::list::Hosts;
use libnetwork::model::ipam::leases::Lease;
use libnetwork::store::leases::Addresses;
use libnetwork::store::{CLUSTER, ChangeError, Definitions, Run};
use networkdb::internal::engine::RecordRef;
use networkdb::internal::{Node, Version};
use networkdb::{Db, Key, NetworkId, Raw, Table, TableName, TableOptions, WriteError};
use overlay_sync::model::record::{PEER_TABLE, PeerRecord};
use tokio::time::Instant;

use crate::addresses::allowed;

/// A running agent. After a crash, its tables are those on the disk of its host.
#[derive(Clone, Debug)]
pub(crate) struct Agent {
    pub db: Node,
    pub definitions: Definitions,
    pub addresses: Addresses,
}

/// Address of a container that has been started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Assigned {
    pub ip: IpAddr,
    /// Distance from the start of the subnet.
    pub offset: u32,
    /// Time that the host needed for the address.
    pub took: Duration,
    /// The options of the network allow the address.
    pub is_allowed: bool,
}

/// Reads the virtual clock.
#[expect(
    clippy::disallowed_methods,
    reason = "the simulation has a virtual clock"
)]
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// Returns the network that all hosts are attached to.
pub(crate) fn cluster() -> NetworkId {
    NetworkId::new(CLUSTER).expect("a short name")
}

fn table(name: &str, options: TableOptions) -> TableName {
    TableName::with_options(name, options).expect("a short name")
}

/// Calls `each` with every record of a table, also with deleted and hidden ones.
fn walk(db: &Node, table: &TableName, each: impl FnMut(&RecordRef<'_>)) {
    let tables = db.store().network(&cluster());
    if let Some(table) = tables.and_then(|tables| tables.table(table)) {
        table.walk(each);
    }
}

/// Returns the keys of a table of the cluster, each with its value unless it is deleted. Those of failed hosts are included.
pub(crate) fn entries(db: &Node, name: &str) -> Vec<(String, Option<Vec<u8>>)> {
    let (stored, mut found) = (TableOptions::default().stored(), Vec::new());
    for options in [stored, stored.cluster_owned()] {
        walk(db, &table(name, options), |record| {
            let value = record.value().or(record.hidden_value());
            found.push((record.key().to_owned(), value.map(<[u8]>::to_vec)));
        });
    }
    found
}

impl Agent {
    /// Starts the agent on a node. Returns `None` if the node stops in the meantime.
    pub(crate) async fn start(db: Db) -> Option<Self> {
        let db = db.into_node();
        let definitions = Definitions::open(&db).await.ok()?;
        tokio::spawn(definitions.clone().maintain());
        let addresses = Addresses::start(&db, definitions.faults.clone())
            .await
            .ok()?;
        Some(Self {
            db,
            definitions,
            addresses,
        })
    }

    /// Waits until the node has the records of the others in all its networks.
    pub(crate) async fn synced(&self) {
        for network in self.db.networks() {
            // A host may not answer. The records are compared with what is known then.
            drop(self.db.synced(&network).await);
        }
    }

    fn peers(&self, network: &NetworkId) -> Table<Raw> {
        let table = table(PEER_TABLE, TableOptions::default());
        self.db.typed_table(network, &table)
    }

    /// Starts a container that has an address or gets one.
    pub(crate) async fn run(
        &self,
        network: &NetworkDefinition,
        endpoint: &Key,
        offset: Option<u32>,
    ) -> Result<Assigned, String> {
        let (id, subnets) = (network.id(), network.subnets);
        let joined = self.definitions.network_store.join(network).await;
        joined.map_err(|error| error.to_string())?;
        let ip = offset.and_then(|offset| subnets.addresses(offset).next());
        let (since, ip) = (now(), ip.map(|ip| ip.addr()));
        let mut own = self.addresses.endpoints().into_iter();
        let is_fixed = ip.is_some() || own.any(|it| it.endpoint == *endpoint);
        let assigned = self
            .addresses
            .assign(&id, subnets, endpoint, None, ip)
            .await;
        let assigned = assigned.map_err(|error| error.to_string())?;
        let took = now() - since;
        let ip = assigned[0].addr();
        let written = self
            .peers(&id)
            .put(endpoint.as_str(), &self.record(ip))
            .await;
        written.map_err(|error| error.to_string())?;
        let offset = subnets.offset_of(ip).expect("an address of the subnet");
        let is_allowed = allowed(network, is_fixed).contains(&ip);
        Ok(Assigned {
            ip,
            offset,
            took,
            is_allowed,
        })
    }

    /// Deletes the records of a container that has stopped.
    pub(crate) async fn stop(&self, network: &NetworkId, endpoint: &Key) -> Result<(), WriteError> {
        match self.peers(network).delete(endpoint.as_str()).await {
            Ok(_) | Err(WriteError::Missing { .. } | WriteError::NotAttached { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Does the same, and frees its address.
    pub(crate) async fn delete(
        &self,
        network: &NetworkId,
        endpoint: &Key,
    ) -> Result<(), WriteError> {
        self.stop(network, endpoint).await?;
        self.addresses.release(network, endpoint).await
    }

    /// Writes the records of containers that are missing, and deletes those without a container. `containers` has those of this
    /// host that run, or that are being started or stopped at this moment. The latter have no address here.
    pub(crate) async fn update_records(
        &self,
        containers: &BTreeMap<Key, (NetworkId, Option<IpAddr>)>,
    ) -> Result<(), WriteError> {
        for network in self.db.networks() {
            let peers = self.peers(&network);
            let own = peers.iter().filter(|record| record.owner == *self.db.id());
            let own: Vec<Key> = own.map(|record| record.key).collect();
            for key in own.iter().filter(|key| !containers.contains_key(*key)) {
                peers.delete(key.as_str()).await?;
            }
            for (key, (of, ip)) in containers.iter().filter(|(key, _)| !own.contains(key)) {
                if let Some(ip) = ip.filter(|_| *of == network) {
                    peers.put(key.as_str(), &self.record(ip)).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the record of a container.
    fn record(&self, ip: IpAddr) -> Vec<u8> {
        let record = PeerRecord {
            endpoint: ip.into(),
            mac: "02:42:0a:00:00:01".parse().expect("a hardware address"),
            vtep: self.db.advertised_addr().ip(),
            moves: 0,
        };
        record.encode()
    }

    /// Returns the visible endpoints of a network with their addresses, sorted by key.
    pub(crate) fn endpoints(&self, network: &NetworkId) -> Vec<(String, IpAddr)> {
        let records = self.peers(network).iter().map(|record| {
            let address = PeerRecord::decode(&record.value).expect("written by an agent");
            (record.key.to_string(), address.endpoint.addr())
        });
        let mut endpoints: Vec<_> = records.collect();
        endpoints.sort();
        endpoints
    }

    /// Returns all leases, those of failed hosts included.
    pub(crate) fn leases(&self) -> Vec<(NetworkId, Lease)> {
        let (name, mut leases) = (
            table("leases", TableOptions::default().stored()),
            Vec::new(),
        );
        walk(&self.db, &name, |record| {
            if record.value().or(record.hidden_value()).is_some() {
                let (key, version) = (Key::new(record.key()), record.version());
                let key = key.expect("written from a key");
                leases.extend(Lease::parse(&key, &version.owner, version.time));
            }
        });
        leases.sort();
        leases
    }

    /// Returns the addresses in the leases of this host.
    pub(crate) fn leased_addresses(&self) -> Vec<(NetworkId, IpAddr)> {
        let (networks, mut leased) = (self.definitions.network_store.known(), Vec::new());
        for (id, lease) in self.leases() {
            let network = networks.find(id.as_str());
            if let Some(network) = network.filter(|_| lease.host == *self.db.id()) {
                let offsets = lease.block.offsets();
                let addresses = offsets.flat_map(|offset| network.subnets.addresses(offset));
                leased.extend(addresses.map(|address| (id.clone(), address.addr())));
            }
        }
        leased
    }

    /// Returns the records of definitions: their keys, versions, and values if they are not deleted.
    pub(crate) fn definitions_in(&self, name: &str) -> Vec<(String, Version, Option<Vec<u8>>)> {
        let name = table(name, TableOptions::default().stored().cluster_owned());
        let mut records = Vec::new();
        walk(&self.db, &name, |record| {
            let value = record.value().map(<[u8]>::to_vec);
            records.push((record.key().to_owned(), record.version(), value));
        });
        records.sort();
        records
    }
}

/// Gives a network an MTU and resets its other settings, as `PUT` of the API does.
pub(crate) async fn replace_settings(
    definitions: &Definitions,
    network: &str,
    mtu: u32,
) -> Result<NetworkDefinition, ChangeError> {
    let edit = |network: &mut NetworkDefinition, hosts: &Hosts| {
        network.mtu = Some(mtu);
        network.internal = false;
        network.labels.clear();
        network.choose_default_mtu(hosts);
        Ok(())
    };
    let store = &definitions.network_store;
    store.update(network, edit, Run::Real).await
}
