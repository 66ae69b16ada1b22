//! Leases and endpoints of a network from the point of view of one host: which addresses it can give out, and when it
//! releases a lease.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use networkdb::NodeId;
use serde::{Deserialize, Serialize};

use crate::model::addresses::{Block, Subnets};
use crate::model::ipam::leases::Lease;

/// A host keeps an unused block for this time.
pub const UNUSED_TIME: Duration = Duration::from_secs(600);

/// Time for which a host avoids the [excluded](Grant::excluded) addresses of a new block. After this time, gossip has
/// delivered the leases that other hosts have for these addresses, so the list is no longer needed.
const SYNC_TIME: Duration = Duration::from_secs(600);

/// The end of a refusal whose address belongs to a host that is down.
const DOWN_ADVICE: &str =
    "; that host is down, and if it stays so, `networkdb node rm` frees the address";

/// A lease that a host has been granted. The host keeps it on disk.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Grant {
    /// Time of the grant.
    pub time: Duration,
    /// Addresses in the block that other hosts may have, as `check_grant` returned them.
    pub excluded: BTreeSet<u32>,
}

/// All that a host knows about the addresses of a network. Times are durations since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub struct Pool<'a> {
    /// Current time.
    pub now: Duration,
    /// This host.
    pub me: &'a NodeId,
    /// Subnets of the network.
    pub subnets: Subnets,
    /// The leases of all hosts in the network. Includes pending requests, and the leases of failed hosts.
    pub leases: &'a [Lease],
    /// Granted leases of this host.
    pub granted: &'a BTreeMap<Block, Grant>,
    /// Addresses of this host's endpoints, and whether the container runs. A stopped container keeps its address.
    pub endpoints: &'a BTreeMap<u32, bool>,
    /// For each offset, the other hosts that run a container with that address, according to the records of the
    /// network.
    pub others: &'a BTreeMap<u32, BTreeSet<NodeId>>,
}

/// Way in which a host gets a fixed address for a container.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum FixedAddress {
    /// The address is in one of the host's own blocks, so the host just assigns it.
    Own(u32),
    /// The host requests a single lease.
    Request(Block),
}

/// Why no container of this host can have an address.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum FixedAddressError {
    /// The address is not in the subnets of the network.
    #[error("{0} is not in a subnet of the network")]
    Outside(IpAddr),
    /// The address is the gateway, the network address or the broadcast address.
    #[error("{0} is reserved: it is the gateway, the network address or the broadcast address")]
    Reserved(IpAddr),
    /// The address is an auxiliary address of the network.
    #[error("{ip} is reserved: it is the auxiliary address {name:?} of the network")]
    Auxiliary {
        /// The address.
        ip: IpAddr,
        /// Its name.
        name: String,
    },
    /// A container with this address would also get the address at the same offset in the other family, which is
    /// reserved.
    #[error(
        "{ip} cannot be used: a container has the same offset in both subnets, and {other} is reserved"
    )]
    Paired {
        /// The address.
        ip: IpAddr,
        /// The reserved address.
        other: IpAddr,
    },
    /// A service has it.
    #[error("service {} has the VIP {ip}", .service.escape_debug())]
    Vip {
        /// The address.
        ip: IpAddr,
        /// Name of the service.
        service: String,
    },
    /// An endpoint has it.
    #[error("host {owner} has the address {ip}")]
    InUse {
        /// The address.
        ip: IpAddr,
        /// Host of the endpoint.
        owner: NodeId,
    },
    /// An endpoint has it, and this host knows more than [`FixedAddressError::InUse`] says.
    #[error("{user} has the address {ip}{}", if *.is_down { DOWN_ADVICE } else { "" })]
    #[non_exhaustive]
    UsedBy {
        /// The address.
        ip: IpAddr,
        /// The endpoint and its host, in words.
        user: String,
        /// The host is down.
        is_down: bool,
    },
}

impl Pool<'_> {
    /// Returns a lease that the host can delete, or `None` if it needs all its leases. That is a single lease without
    /// an endpoint, or a block that was unused for [`UNUSED_TIME`] and is not needed as a reserve. A host without
    /// endpoints needs no reserve. Others need one of `free` addresses, and one of those that are `fresh`, too.
    pub(crate) fn unneeded_lease(
        &self,
        (free, fresh): (&BTreeSet<u32>, &BTreeSet<u32>),
        released: &BTreeMap<u32, Duration>,
    ) -> Option<Block> {
        let is_unneeded = |(block, grant): &(&Block, &Grant)| {
            let offsets = block.offsets();
            if self.endpoints.range(offsets.clone()).next().is_some() {
                return false;
            }
            let uses = released.range(offsets.clone()).map(|(_, time)| *time);
            // Times in the future are ignored; they are from before the clock was set back.
            let uses = uses.chain([grant.time]).filter(|time| *time <= self.now);
            let unused = self.now.saturating_sub(uses.max().unwrap_or_default());
            let rest = free.len() - free.range(offsets.clone()).count();
            let fresh_inside = fresh.range(offsets).count();
            let is_missed = !self.has_reserve(rest)
                || fresh_inside > 0 && !self.has_reserve(fresh.len() - fresh_inside);
            let is_reserve = !self.endpoints.is_empty() && is_missed;
            block.is_single() || (unused >= UNUSED_TIME && !is_reserve)
        };
        let mut granted = self.granted.iter();
        granted.find(is_unneeded).map(|(block, _)| *block)
    }

    pub(crate) fn leases_of_others(&self) -> impl Iterator<Item = &Lease> {
        self.leases.iter().filter(|lease| lease.host != *self.me)
    }

    /// Returns the addresses that the host can give out without asking. A block is left out while another host has a
    /// lease for the same block, as can happen after a partition.
    pub(crate) fn free(&self) -> BTreeSet<u32> {
        let containers = self.subnets.containers();
        let mut free = BTreeSet::new();
        for (block, grant) in self.granted {
            let mut others = self.leases_of_others().map(|lease| lease.block);
            let is_disputed = others.any(|other| !other.is_single() && other.overlaps(*block));
            if !block.is_single() && !is_disputed {
                let offsets = block.offsets().filter(|offset| containers.contains(offset));
                let is_new = self.now.saturating_sub(grant.time) < SYNC_TIME;
                free.extend(offsets.filter(|offset| !is_new || !grant.excluded.contains(offset)));
            }
        }
        for lease in self.leases_of_others() {
            if lease.block.is_single() {
                free.remove(&lease.block.offsets().start);
            }
        }
        free.retain(|offset| {
            !self.endpoints.contains_key(offset) && !self.others.contains_key(offset)
        });
        free
    }

    /// Returns true if `free` addresses are enough to last until the host has another block.
    pub(crate) fn has_reserve(&self, free: usize) -> bool {
        free >= self.subnets.block_length() as usize / 2
    }

    /// Returns the number of the block that an offset is in.
    pub(crate) fn index(&self, offset: u32) -> u32 {
        offset / self.subnets.block_length()
    }

    /// Returns the numbers of the blocks that have a lease for which `is_included` returns true.
    pub(crate) fn indices(&self, is_included: impl Fn(&Lease) -> bool) -> BTreeSet<u32> {
        let leases = self.leases.iter().filter(|lease| !lease.block.is_single());
        leases
            .filter(|lease| is_included(lease))
            .flat_map(|lease| lease.block.offsets())
            .map(|offset| self.index(offset))
            .collect()
    }
}

/// Returns a hash of an offset and a host. The host with the highest hash has the first right to the block.
pub(crate) fn preference(offset: u32, host: &NodeId) -> u64 {
    // This is the finalizer of SplitMix64. It is enough, because the tag of a host is already a hash.
    let mut hash = host.tag().0 ^ u64::from(offset).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

#[cfg(test)]
pub(crate) mod tests;
