//! Reads what this host knows about the addresses of a network, and uses it to answer the lease requests of other
//! hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use networkdb::internal::engine::{Answers, ConsentRule, Decision, Lookup, Store};
use networkdb::internal::{Node, Version};
use networkdb::{Closed, Key, NetworkId, NodeId};
use overlay_sync::model::record::{EndpointRecord, PeerRecord};
use overlay_sync::service::source::is_balancer;
use serde::Deserialize;

use super::disk::{self, Disk};
use super::{Place, earlier, table};
use crate::fault::foreign;
use crate::hosts::membership::life::failed_owners;
use crate::model::addresses::{BLOCK_MAX, Block, Subnets};
use crate::model::endpoint::EXPOSED_NAME;
use crate::model::ipam::allocation::{Allocation, Reach};
use crate::model::ipam::history::{Asker, History};
use crate::model::ipam::layout::Layout;
use crate::model::ipam::leases::{
    IF_UNUSED, Lease, answer_with_vips, silent_holder, vip_answer, vip_holder,
};
use crate::model::ipam::pool::{FixedAddressError, Grant, Pool};
use crate::model::networks::NetworkDefinition;
use crate::model::services::ServiceDefinition;
use crate::model::tables::{endpoint_table, peer_table};
use crate::store::copies::COPY_TABLE;
use crate::store::{NETWORKS, SERVICES, cluster, each_record, hosts, table_name};

/// The addresses of a network at one moment, as this host knows them.
#[derive(Debug)]
pub(crate) struct Known<'a> {
    pub(super) now: Duration,
    me: &'a NodeId,
    pub(super) layout: Layout,
    pub(super) leases: Vec<Lease>,
    pub(super) granted: BTreeMap<Block, Grant>,
    pub(super) endpoints: BTreeMap<u32, bool>,
    pub(super) others: BTreeMap<u32, BTreeSet<NodeId>>,
    pub(super) vips: BTreeMap<u32, String>,
    pub(in crate::store) freed: Vec<(u32, String)>,
    pub(super) history: History,
    pub(super) asker: Asker,
    /// See [`Allocation::reuses`].
    pub(super) reuses: bool,
}

/// The part of a service's record that leases need.
#[derive(Debug, Deserialize)]
struct Vip {
    name: String,
    vip: IpAddr,
}

impl<'a> Known<'a> {
    /// Reads a defined network, whose services have the VIPs `defined`.
    pub(crate) fn of(
        db: &'a Node,
        definition: &NetworkDefinition,
        defined: BTreeMap<u32, String>,
    ) -> Self {
        let network = &definition.id();
        let subnets = definition.subnets;
        Self::with_vips(db, &Disk::new(db), Place { network, subnets }, defined)
    }

    /// Reads the addresses of a network. Ignores a grant on this host's disk if another host has deleted the record of
    /// its lease.
    pub(super) fn read(db: &'a Node, disk: &Disk, place: Place<'_>) -> Self {
        let defined = defined_vips(db.store(), place.network, place.subnets);
        Self::with_vips(db, disk, place, defined)
    }

    fn with_vips(
        db: &'a Node,
        disk: &Disk,
        place: Place<'_>,
        mut vips: BTreeMap<u32, String>,
    ) -> Self {
        let me = db.id();
        let mut others = running(db, place);
        let leases = leases_in(db.store(), place.network);
        let mut granted = disk.grants(place.network);
        let own = leases.iter().filter(|lease| lease.host == *me);
        let own: BTreeSet<Block> = own.map(|lease| lease.block).collect();
        granted.retain(|block, _| own.contains(block));
        let mut endpoints = BTreeMap::new();
        for offset in disk.endpoints(place.network).into_keys() {
            // Take this host out of `others` only for the addresses of its own endpoints. If this host has a peer
            // record for any other address, another program wrote that record, and the address must still count as
            // used.
            let is_running = others
                .get_mut(&offset)
                .is_some_and(|hosts| hosts.remove(me));
            endpoints.insert(offset, is_running);
        }
        others.retain(|_, hosts| !hosts.is_empty());
        let defined = definition(db.store(), place.network);
        let defined = defined.filter(|defined| defined.subnets == place.subnets);
        for (offset, service) in served_vips(db, place) {
            vips.entry(offset).or_insert(service);
        }
        let freed = crate::store::vips::freed(db, place.network).into_iter();
        Self {
            freed: freed
                .filter_map(|(vip, name)| Some((place.subnets.offset_of(vip)?, name)))
                .collect(),
            now: db.unix_time(),
            me,
            layout: defined.map_or_else(|| Layout::plain(place.subnets), |it| Layout::of(&it)),
            leases,
            granted,
            endpoints,
            others,
            vips,
            history: earlier::history(db, disk, place.network),
            asker: Asker::Unknown,
            reuses: false,
        }
    }

    pub(super) fn pool(&self) -> Pool<'_> {
        Pool {
            now: self.now,
            me: self.me,
            subnets: self.layout.subnets,
            leases: &self.leases,
            granted: &self.granted,
            endpoints: &self.endpoints,
            others: &self.others,
        }
    }

    pub(crate) fn allocation(&self) -> Allocation<'_> {
        Allocation {
            pool: self.pool(),
            layout: &self.layout,
            vips: &self.vips,
            freed: &self.freed,
            history: &self.history,
            asker: &self.asker,
            reuses: self.reuses,
        }
    }
}

/// Returns which hosts can be asked for a lease, and whether all are up.
pub(crate) async fn reach(db: &Node) -> Result<Reach, Closed> {
    let hosts = hosts(db).await?;
    // A silent host counts as up, but requests to it time out, so it is treated like a host that is down.
    let is_any_silent = !db.status().await?.silent.is_empty();
    Ok(Reach {
        live: db.peers(&cluster()).into_iter().map(|it| it.id).collect(),
        are_all_up: !is_any_silent && hosts.iter().all(|host| host.is_up),
    })
}

/// Returns the addresses of this host's containers in a network.
pub(crate) fn container_addresses(db: &Node, network: &NetworkId) -> BTreeSet<IpAddr> {
    let disk = Disk::new(db);
    let Some(subnets) = disk.subnets(network) else {
        return BTreeSet::new();
    };
    let endpoints = disk.endpoints(network).into_iter();
    let containers = endpoints.filter(|(_, key)| !is_balancer(db.id().name(), key.as_str()));
    let addresses = containers.flat_map(|(offset, _)| subnets.addresses(offset));
    addresses.map(|address| address.addr()).collect()
}

/// The addresses in a network that are leased by hosts that are down.
#[derive(Clone, Debug, Default)]
pub struct Held {
    /// Their offsets in the subnet.
    pub offsets: BTreeSet<u32>,
    /// The hosts.
    pub hosts: BTreeSet<NodeId>,
}

/// Returns the leases of hosts that are not up.
#[must_use]
pub fn held_by_down_hosts(db: &Node, network: &NetworkId) -> Held {
    let failed = failed_owners(db.store());
    let mut held = Held::default();
    if failed.is_empty() {
        return held;
    }
    for lease in leases_in(db.store(), network) {
        if failed.contains(&lease.host) {
            held.offsets.extend(lease.block.offsets());
            held.hosts.insert(lease.host);
        }
    }
    held
}

/// Returns the answer with which this host accepts the VIP of a new service. Fails if an endpoint may have the address.
pub(crate) fn accept_vip(
    store: &Store,
    me: &NodeId,
    service: &ServiceDefinition,
) -> Result<Vec<u8>, FixedAddressError> {
    let network = &service.network;
    let (Some(ip), Some(defined)) = (service.vip, definition(store, network)) else {
        return Ok(Vec::new());
    };
    let offset = Layout::of(&defined).offset_of(ip)?;
    let is_own = disk::has_endpoint(store, me, network, offset).then_some(me);
    let leases = leases_in(store, network);
    let failed = failed_owners(store);
    let owner = is_own.or_else(|| vip_holder(offset, &leases, &failed));
    match owner.cloned() {
        Some(owner) if failed.contains(&owner) => Err(FixedAddressError::UsedBy {
            ip,
            user: format!("host {owner}"),
            is_down: true,
        }),
        Some(owner) => Err(FixedAddressError::InUse { ip, owner }),
        None => Ok(vip_answer(offset, &leases)),
    }
}

/// Returns an error if the VIP of a new service lies in a block of a host that has not consented to the service. This
/// can happen because this host does not ask the members that it considers down.
pub(crate) fn unasked_owner(
    db: &Node,
    service: &ServiceDefinition,
    answers: &Answers,
) -> Option<FixedAddressError> {
    let network = &service.network;
    let ip = service.vip?;
    let offset = definition(db.store(), network)?.subnets.offset_of(ip)?;
    let leases = leases_in(db.store(), network);
    let owner = silent_holder(offset, &leases, db.id(), answers)?;
    Some(name_user(
        db,
        network,
        FixedAddressError::InUse { ip, owner },
    ))
}

/// Adds to the refusal of a used address who has it, as far as the records of the network show that.
pub(crate) fn name_user(
    db: &Node,
    network: &NetworkId,
    error: FixedAddressError,
) -> FixedAddressError {
    let FixedAddressError::InUse { ip, owner } = error else {
        return error;
    };
    let mut user = format!("host {owner}");
    // The records of a container have the same offset in each subnet, but a balancer has only one of the addresses.
    let subnets = definition(db.store(), network).map(|it| it.subnets);
    let offset_of = |ip| subnets.and_then(|it| it.offset_of(ip));
    let is_same =
        |other| other == ip || offset_of(other).is_some_and(|it| Some(it) == offset_of(ip));
    walk_peers(db, network, |key, record, of| {
        if *of == owner && is_same(record.endpoint.addr()) && is_balancer(of.name(), key) {
            user = format!("the balancer of host {owner}");
        }
    });
    db.walk(network, &endpoint_table(), |_, value, of| {
        if let Ok(record) = EndpointRecord::decode(value)
            && *of == owner
            && is_same(record.endpoint_ip)
        {
            user = match record.name == EXPOSED_NAME {
                true => format!("`networkdb expose` on host {owner}"),
                false => format!("container {} on host {owner}", foreign(&record.name)),
            };
        }
    });
    let is_down = owner != *db.id() && db.cluster_peers().iter().all(|it| it.id != owner);
    FixedAddressError::UsedBy { ip, user, is_down }
}

/// Returns the leases in a network, those of failed hosts included.
pub(crate) fn leases_in(store: &Store, network: &NetworkId) -> Vec<Lease> {
    let mut leases = Vec::new();
    each_record(store, &table(), &format!("{network}/"), |record, _| {
        if let Ok(key) = Key::new(record.key()) {
            leases.extend(lease_in(network, &key, &record.version()));
        }
    });
    leases
}

/// Returns the rule by which this host answers lease requests. The rule captures only the store and the node's id,
/// because a `Node` handle in the rule would keep the node from stopping.
pub(super) fn consent_rule(db: &Node) -> ConsentRule {
    let store = Arc::clone(db.store());
    let me = db.id().clone();
    ConsentRule::new(move |new| {
        let lease = Lease::parse(&new.key, &new.version.owner, new.version.time);
        let Some((network, request)) = lease else {
            return Decision::Reject("the entry is no lease of its writer".to_owned());
        };
        let offset = request.block.offsets().start;
        if new.value == IF_UNUSED
            && disk::last_use(&store, &me, &network, offset)
                .is_some_and(|time| time > earlier::created(&store, &network))
        {
            return Decision::Reject(format!("host {me} has used the address"));
        }
        let has_endpoint = disk::has_endpoint(&store, &me, &network, offset);
        let endpoints = has_endpoint.then_some((offset, true)).into_iter().collect();
        let prefixes = prefixes_near(&network, request.block);
        let is_near =
            |key: &Key| Lease::place_in(key).is_some_and(|(_, it)| it.overlaps(request.block));
        let others = prefixes
            .iter()
            .flat_map(|it| new.others_with(it))
            .filter(|(key, ..)| is_near(key));
        let leases = others.filter_map(|(key, _, version)| lease_in(&network, &key, &version));
        let leases: Vec<Lease> = leases.collect();
        let vips =
            definition(&store, &network).map(|it| defined_vips(&store, &network, it.subnets));
        let vips = vips.unwrap_or_default();
        match answer_with_vips(&request, (&leases, &vips), &me, &endpoints) {
            Ok(answer) => Decision::Accept(answer),
            Err(reason) => Decision::Reject(reason),
        }
    })
}

/// Returns key prefixes that together match all leases that can overlap a block. No key matches two of the prefixes.
fn prefixes_near(network: &NetworkId, block: Block) -> Vec<String> {
    let offsets = block.offsets();
    let starts = offsets.start.saturating_sub(BLOCK_MAX - 1)..offsets.end;
    match starts.start < 100 {
        // A short prefix would also match many larger offsets, so each offset gets its full prefix.
        true => starts.map(|it| format!("{network}/{it}/")).collect(),
        false => (starts.start / 10..starts.end.div_ceil(10))
            .map(|tens| format!("{network}/{tens}"))
            .collect(),
    }
}

/// Returns the definition of a network, or `None` if there is none. If the definition was removed, the copy in the
/// network's own table is used, because an attached host will restore the definition from that copy.
pub(super) fn definition(store: &Store, network: &NetworkId) -> Option<NetworkDefinition> {
    let key = Key::new(network.as_str()).ok()?;
    let read = |of: &NetworkId, table| match store.lookup(of, &table_name(table), &key) {
        Lookup::Visible { value, .. } => NetworkDefinition::decode(&key, &value).ok(),
        Lookup::Deleted | Lookup::Hidden | Lookup::Absent => None,
    };
    read(&cluster(), NETWORKS).or_else(|| read(network, COPY_TABLE))
}

/// Returns the lease of a record, `None` if it is invalid or in another network.
fn lease_in(network: &NetworkId, key: &Key, version: &Version) -> Option<Lease> {
    let (of, lease) = Lease::parse(key, &version.owner, version.time)?;
    (of == *network).then_some(lease)
}

/// Returns the VIPs of the services that are defined in a network, or are being created.
fn defined_vips(store: &Store, network: &NetworkId, subnets: Subnets) -> BTreeMap<u32, String> {
    let mut vips = BTreeMap::new();
    let prefix = format!("{network}/");
    each_record(store, &table_name(SERVICES), &prefix, |_, value| {
        if let Ok(Vip { name, vip }) = serde_json::from_slice(value) {
            vips.extend(subnets.offset_of(vip).map(|offset| (offset, name)));
        }
    });
    vips
}

/// Returns the VIPs in the records of a network's endpoints. Programs can write these without a definition.
fn served_vips(db: &Node, place: Place<'_>) -> BTreeMap<u32, String> {
    let mut vips = BTreeMap::new();
    db.walk(place.network, &endpoint_table(), |_, value, _| {
        if let Ok(record) = EndpointRecord::decode(value)
            && let Some(offset) = record.virtual_ip.and_then(|it| place.subnets.offset_of(it))
        {
            vips.insert(offset, record.service_name);
        }
    });
    vips
}

/// Returns the hosts with a running container or a balancer for each address, from the records of the network.
fn running(db: &Node, place: Place<'_>) -> BTreeMap<u32, BTreeSet<NodeId>> {
    let mut running: BTreeMap<u32, BTreeSet<NodeId>> = BTreeMap::new();
    walk_peers(db, place.network, |_, record, owner| {
        if let Some(offset) = place.subnets.offset_of(record.endpoint.addr()) {
            running.entry(offset).or_default().insert(owner.clone());
        }
    });
    running
}

fn walk_peers(db: &Node, network: &NetworkId, mut each: impl FnMut(&str, PeerRecord, &NodeId)) {
    db.walk(network, &peer_table(), |key, value, owner| {
        if let Ok(record) = PeerRecord::decode(value) {
            each(key, record, owner);
        }
    });
}

#[cfg(test)]
mod tests {
    use networkdb::internal::NodeTag;

    use super::*;

    #[test]
    fn each_overlapping_lease_has_exactly_one_of_the_prefixes() {
        let network = "net".parse().unwrap();
        let host = NodeId::new("a".parse().unwrap(), NodeTag(1));
        let blocks = |starts: std::ops::Range<u32>| {
            starts.flat_map(|it| [1, BLOCK_MAX].map(|length| Block::new(it, length).unwrap()))
        };
        for block in blocks(0..200).chain(blocks(930..1_070)).step_by(3) {
            let prefixes = prefixes_near(&network, block);
            for other in blocks(0..1_200).filter(|it| it.overlaps(block)) {
                let key = Lease::key(&network, other, &host).unwrap();
                let found = prefixes.iter().filter(|it| key.as_str().starts_with(*it));
                assert_eq!(found.count(), 1, "{key} for {block:?}");
            }
        }
    }
}
