//! The local state of a host: the addresses of its endpoints, and its granted leases.
//!
//! The state is in stored tables of a network that no other node joins. Nothing is gossiped, a write is on disk when it
//! returns, and a restarted agent finds the entries again. The name of the network contains the tag of the node's key,
//! so a host that has lost its disk starts without leases.

use std::collections::BTreeMap;
use std::time::Duration;

use ipnet::IpNet;
use networkdb::internal::engine::{Lookup, Store};
use networkdb::internal::{LamportTime, Node};
use networkdb::{Codec as _, Entry, Key, NetworkId, NodeId, NodeName, Table, WriteError};
use overlay_sync::driver::HOST_NETWORK_PREFIX;
use serde::{Deserialize, Serialize};

use super::Place;
use crate::model::addresses::{Block, Subnets};
use crate::model::ipam::history::{Freed, History};
use crate::model::ipam::leases::Lease;
use crate::model::ipam::pool::Grant;
use crate::model::tables::{ignore_changed, ignore_missing, stored_table};

/// Key of the only entry in the table `contact`.
const LAST: &str = "last";

/// The addresses of an endpoint of this host.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Assigned {
    /// Network of the endpoint.
    pub network: NetworkId,
    /// The endpoint.
    pub endpoint: Key,
    /// One address of each subnet, with its prefix length.
    pub addresses: Vec<IpNet>,
}

/// An endpoint that has lost its address, because another host had given out the same one during a partition.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Disconnected {
    /// Network of the endpoint.
    pub network: NetworkId,
    /// The endpoint.
    pub endpoint: Key,
    /// The endpoint's former addresses.
    pub addresses: Vec<IpNet>,
    /// The other host, whose endpoint keeps the addresses.
    pub keeper: NodeName,
}

/// Use of an address within the leases of this host.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
enum Use {
    /// An endpoint has the address. Its key is also the name to which the address returns.
    Endpoint(Key),
    /// An endpoint has the address for the [`Asker`](super::Asker) with this name.
    Held(Key, String),
    /// The address was released at this time, and returns to no name.
    Released(Duration),
    /// The address was released at this time, and returns to this name.
    Freed(Duration, String),
}

impl Use {
    fn new(endpoint: &Key, holder: Option<&str>) -> Self {
        match holder.filter(|it| *it != endpoint.as_str()) {
            Some(holder) => Self::Held(endpoint.clone(), holder.to_owned()),
            None => Self::Endpoint(endpoint.clone()),
        }
    }

    fn endpoint(&self) -> Option<&Key> {
        match self {
            Self::Endpoint(endpoint) | Self::Held(endpoint, _) => Some(endpoint),
            Self::Released(_) | Self::Freed(..) => None,
        }
    }

    fn holder(&self) -> Option<String> {
        match self {
            Self::Endpoint(endpoint) => Some(endpoint.to_string()),
            Self::Held(_, holder) | Self::Freed(_, holder) => Some(holder.clone()),
            Self::Released(_) => None,
        }
    }
}

/// Tables that only this host has.
#[derive(Debug)]
pub(super) struct Disk {
    me: NodeId,
    /// The network that has the tables.
    pub(super) network: NetworkId,
    /// Subnets of the networks in which the host has leases, or remembers released addresses.
    subnets: Table<Subnets>,
    /// Granted leases, under the keys of their records.
    grants: Table<Grant>,
    /// Uses of addresses. Keys: `NETWORK/OFFSET`.
    uses: Table<Use>,
    /// Addresses that were last used as a fixed address. Keys: `NETWORK/OFFSET`.
    fixed: Table<()>,
    /// Endpoints that have lost their address to another host. Keys: `NETWORK/ENDPOINT`.
    pub(super) disconnected: Table<Disconnected>,
    /// The last time at which another host was up to receive this host's leases.
    contact: Table<Duration>,
}

/// Returns the network that only this host joins.
pub(crate) fn network_of(me: &NodeId) -> NetworkId {
    NetworkId::new(format!("{HOST_NETWORK_PREFIX}{}", me.tag())).expect("a short name")
}

/// Opens a stored table that only this host has.
pub(crate) fn own_table<C: networkdb::Codec>(db: &Node, name: &str) -> Table<C> {
    db.typed_table(&network_of(db.id()), &stored_table(name))
}

fn use_key(network: &NetworkId, offset: u32) -> String {
    format!("{network}/{offset}")
}

/// Returns the entries of a table with the keys `NETWORK/OFFSET`.
fn by_offset<C: networkdb::Codec>(
    table: &Table<C>,
    network: &NetworkId,
) -> impl Iterator<Item = (u32, Entry<C::Value>)> {
    let entries = table.prefix(&format!("{network}/"));
    entries.filter_map(move |entry| {
        let (of, offset) = entry.key.as_str().rsplit_once('/')?;
        let offset = offset.parse().ok()?;
        (of == network.as_str()).then_some((offset, entry))
    })
}

/// Returns true if an endpoint of this host has an address.
pub(super) fn has_endpoint(store: &Store, me: &NodeId, network: &NetworkId, offset: u32) -> bool {
    use_of(store, me, network, offset).is_some_and(|(it, _)| it.endpoint().is_some())
}

/// Returns the table time at which an endpoint of this host has last got or freed an address.
pub(super) fn last_use(
    store: &Store,
    me: &NodeId,
    network: &NetworkId,
    offset: u32,
) -> Option<LamportTime> {
    use_of(store, me, network, offset).map(|(_, time)| time)
}

fn use_of(
    store: &Store,
    me: &NodeId,
    network: &NetworkId,
    offset: u32,
) -> Option<(Use, LamportTime)> {
    let key = Key::new(use_key(network, offset)).ok()?;
    match store.lookup(&network_of(me), &stored_table("addresses"), &key) {
        Lookup::Visible { value, version } => Some((Use::decode(&value).ok()?, version.time)),
        Lookup::Deleted | Lookup::Hidden | Lookup::Absent => None,
    }
}

impl Disk {
    pub(super) fn new(db: &Node) -> Self {
        Self {
            me: db.id().clone(),
            subnets: own_table(db, "subnets"),
            grants: own_table(db, "grants"),
            uses: own_table(db, "addresses"),
            fixed: own_table(db, "fixed"),
            disconnected: own_table(db, "disconnected"),
            contact: own_table(db, "contact"),
            network: network_of(db.id()),
        }
    }

    /// Returns the networks in which this host has leases.
    pub(super) fn networks(&self) -> Vec<(NetworkId, Subnets)> {
        let entries = self.subnets.iter();
        let networks = entries
            .filter_map(|entry| Some((NetworkId::new(entry.key.as_str()).ok()?, entry.value)));
        let mut networks: Vec<_> = networks.collect();
        networks.sort_by(|(one, _), (other, _)| one.cmp(other));
        networks
    }

    /// Returns the subnets of a network in which this host has leases.
    pub(super) fn subnets(&self, network: &NetworkId) -> Option<Subnets> {
        let entry = self.subnets.get(network.as_str()).ok().flatten();
        entry.map(|entry| entry.value)
    }

    /// Returns the table time since which the disk has each use of an address in a network.
    pub(super) fn history_start(&self, network: &NetworkId) -> Option<LamportTime> {
        let entry = self.subnets.get(network.as_str()).ok().flatten();
        entry.map(|entry| entry.full_version().time)
    }

    /// Records that the disk may lack uses from before now.
    pub(super) async fn start_history(&self, place: Place<'_>) -> Result<(), WriteError> {
        let subnets = self.subnets.unsynced();
        subnets.put(place.network.as_str(), &place.subnets).await?;
        Ok(())
    }

    /// Returns the granted leases in a network.
    pub(super) fn grants(&self, network: &NetworkId) -> BTreeMap<Block, Grant> {
        let entries = self.grants.prefix(&format!("{network}/"));
        let grants = entries.filter_map(|entry| {
            let (of, lease) = Lease::parse(&entry.key, &self.me, LamportTime::default())?;
            (of == *network).then_some((lease.block, entry.value))
        });
        grants.collect()
    }

    /// Records that a lease was granted. The grant reaches the disk before any endpoint gets an address from the lease.
    pub(super) async fn add_grant(
        &self,
        place: Place<'_>,
        block: Block,
        grant: &Grant,
    ) -> Result<(), WriteError> {
        if self.subnets(place.network) != Some(place.subnets) {
            self.start_history(place).await?;
        }
        let key = Lease::key(place.network, block, &self.me)?;
        self.grants.unsynced().put(key.as_str(), grant).await?;
        Ok(())
    }

    /// Records that a lease has ended. From now on no endpoint gets an address of it.
    pub(super) async fn delete_grant(
        &self,
        network: &NetworkId,
        block: Block,
    ) -> Result<(), WriteError> {
        delete(&self.grants, Lease::key(network, block, &self.me)?.as_str()).await
    }

    /// Forgets a network in which this host has no leases, and the addresses that it has used there.
    pub(super) async fn forget_network(&self, network: &NetworkId) -> Result<(), WriteError> {
        for offset in self.history(network).freed.into_keys() {
            self.forget_use(network, offset).await?;
        }
        delete(&self.subnets, network.as_str()).await
    }

    /// Forgets a freed address, unless an endpoint has got it again.
    pub(super) async fn forget_use(
        &self,
        network: &NetworkId,
        offset: u32,
    ) -> Result<(), WriteError> {
        let found = self.uses.get(&use_key(network, offset)).ok().flatten();
        let Some(freed) = found.filter(|it| it.value.endpoint().is_none()) else {
            return Ok(());
        };
        self.set_fixed(network, offset, false).await?;
        ignore_changed(self.uses.unsynced().delete_if(&freed).await)
    }

    /// Records whether an address is fixed. This only changes the order of later addresses, so it does not wait for the disk.
    pub(super) async fn set_fixed(
        &self,
        network: &NetworkId,
        offset: u32,
        is_fixed: bool,
    ) -> Result<(), WriteError> {
        let fixed = self.fixed.unsynced();
        let key = use_key(network, offset);
        match is_fixed {
            true => fixed.put(&key, &()).await.map(drop),
            false => delete(&fixed, &key).await,
        }
    }

    /// Returns the endpoints in a network, by the offset of their addresses.
    pub(super) fn endpoints(&self, network: &NetworkId) -> BTreeMap<u32, Key> {
        let uses = by_offset(&self.uses, network);
        uses.filter_map(|(offset, of)| Some((offset, of.value.endpoint()?.clone())))
            .collect()
    }

    /// Returns the endpoints in all networks.
    pub(super) fn all_endpoints(&self) -> Vec<Assigned> {
        let mut all = Vec::new();
        for (network, subnets) in self.networks() {
            for (offset, endpoint) in self.endpoints(&network) {
                all.push(Assigned {
                    network: network.clone(),
                    endpoint,
                    addresses: subnets.addresses(offset).collect(),
                });
            }
        }
        all
    }

    /// Returns the part of the history that is about the endpoints of this host.
    pub(super) fn history(&self, network: &NetworkId) -> History {
        let freed = by_offset(&self.uses, network).filter_map(|(offset, entry)| {
            let (Use::Released(time) | Use::Freed(time, _)) = entry.value else {
                return None;
            };
            let freed = Freed {
                time,
                order: entry.full_version().time,
                holder: entry.value.holder(),
            };
            Some((offset, freed))
        });
        History {
            freed: freed.collect(),
            fixed: by_offset(&self.fixed, network).map(|it| it.0).collect(),
            ..History::default()
        }
    }

    /// Returns the offset of an endpoint's address.
    pub(super) fn offset_of(&self, network: &NetworkId, endpoint: &Key) -> Option<u32> {
        let mut endpoints = self.endpoints(network).into_iter();
        let found = endpoints.find(|(_, other)| other == endpoint);
        found.map(|(offset, _)| offset)
    }

    /// Gives an address to an endpoint. Returns false if another endpoint has the address.
    pub(super) async fn set_endpoint(
        &self,
        network: &NetworkId,
        offset: u32,
        (endpoint, holder): (&Key, Option<&str>),
    ) -> Result<bool, WriteError> {
        let key = use_key(network, offset);
        let new = Use::new(endpoint, holder);
        let written = match self.uses.get(&key).ok().flatten() {
            Some(before) if before.value.endpoint().is_some() => return Ok(false),
            Some(before) => self.uses.update_if(&before, &new).await,
            None => self.uses.create(&key, &new).await,
        };
        match written {
            Ok(_) => Ok(true),
            Err(
                WriteError::Exists { .. } | WriteError::Changed { .. } | WriteError::Missing { .. },
            ) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Sets the name to which the address of an endpoint returns. Does not wait for the disk.
    pub(super) async fn set_holder(
        &self,
        network: &NetworkId,
        endpoint: &Key,
        holder: &str,
    ) -> Result<(), WriteError> {
        let new = Use::new(endpoint, Some(holder));
        let found =
            by_offset(&self.uses, network).find(|it| it.1.value.endpoint() == Some(endpoint));
        let Some((_, before)) = found.filter(|it| it.1.value != new) else {
            return Ok(());
        };
        ignore_changed(self.uses.unsynced().update_if(&before, &new).await)
    }

    /// Takes an address from its endpoint.
    pub(super) async fn release(
        &self,
        network: &NetworkId,
        offset: u32,
        now: Duration,
        is_synced: bool,
    ) -> Result<(), WriteError> {
        let key = use_key(network, offset);
        let unsynced = self.uses.unsynced();
        let uses = if is_synced { &self.uses } else { &unsynced };
        let before = self.uses.get(&key).ok().flatten();
        let holder = before.and_then(|it| it.value.holder());
        let new = holder.map_or(Use::Released(now), |holder| Use::Freed(now, holder));
        uses.put(&key, &new).await?;
        Ok(())
    }

    /// Records that an endpoint has lost its address.
    pub(super) async fn add_disconnected(&self, lost: &Disconnected) -> Result<(), WriteError> {
        let key = format!("{}/{}", lost.network, lost.endpoint);
        self.disconnected.put(&key, lost).await?;
        Ok(())
    }

    /// Returns true if an endpoint has lost its address.
    pub(super) fn is_disconnected(&self, network: &NetworkId, endpoint: &Key) -> bool {
        let found = self.disconnected.get(&format!("{network}/{endpoint}"));
        found.is_ok_and(|found| found.is_some())
    }

    /// Forgets that an endpoint has lost its address.
    pub(super) async fn forget_disconnected(
        &self,
        network: &NetworkId,
        endpoint: &Key,
    ) -> Result<(), WriteError> {
        delete(&self.disconnected, &format!("{network}/{endpoint}")).await
    }

    /// Returns the last time at which another host was up to receive this host's leases.
    pub(super) fn last_contact(&self) -> Option<Duration> {
        let entry = self.contact.get(LAST).ok().flatten();
        entry.map(|entry| entry.value)
    }

    pub(super) async fn set_last_contact(&self, time: Duration) -> Result<(), WriteError> {
        self.contact.put(LAST, &time).await?;
        Ok(())
    }
}

/// Deletes an entry if there is one.
async fn delete<C: networkdb::Codec>(table: &Table<C>, key: &str) -> Result<(), WriteError> {
    if table.get(key).is_ok_and(|entry| entry.is_none()) {
        return Ok(());
    }
    ignore_missing(table.delete(key).await)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::released::assert_kept;

    #[test]
    fn released_leases_are_read_whole() {
        assert_kept::<Subnets>("_host/subnets");
        assert_kept::<Grant>("_host/grants");
        assert_kept::<Use>("_host/addresses");
    }
}
