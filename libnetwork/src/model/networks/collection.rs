//! The set of all networks, and the conflicts between them.

use std::collections::BTreeMap;
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use networkdb::NetworkId;
use overlay_sync::Vni;
use sha2::{Digest as _, Sha256};

use super::{Conflict, Name, NetworkDefinition};
use crate::model::addresses::defaults::{
    CLUSTER_RANGES, SUBNET_PREFIX, free_subnet, overlapped, subnet_of, subnets_in,
};
use crate::model::addresses::{Subnets, overlap};

/// Lowest VNI that is chosen for a network. It is far above the VNIs of Docker's own overlays, which count up from
/// 4,096.
const VNI_MIN: u32 = 1 << 20;

/// All networks that a host knows, by id. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Networks(Arc<BTreeMap<NetworkId, Arc<NetworkDefinition>>>);

impl FromIterator<NetworkDefinition> for Networks {
    fn from_iter<T: IntoIterator<Item = NetworkDefinition>>(definitions: T) -> Self {
        let with_id = |definition: NetworkDefinition| (definition.id(), Arc::new(definition));
        definitions.into_iter().map(with_id).collect()
    }
}

impl FromIterator<(NetworkId, Arc<NetworkDefinition>)> for Networks {
    fn from_iter<T: IntoIterator<Item = (NetworkId, Arc<NetworkDefinition>)>>(all: T) -> Self {
        Self(Arc::new(all.into_iter().collect()))
    }
}

impl Networks {
    /// Returns all networks, sorted by id.
    pub fn iter(&self) -> impl Iterator<Item = &NetworkDefinition> {
        self.0.values().map(Arc::as_ref)
    }

    /// Returns the network with an id.
    pub(crate) fn get(&self, id: &NetworkId) -> Option<&NetworkDefinition> {
        self.0.get(id).map(Arc::as_ref)
    }

    /// Returns the network with an id or a name. If several networks have the name, returns the network with the lowest
    /// id.
    #[must_use]
    pub fn find(&self, id_or_name: &str) -> Option<&NetworkDefinition> {
        let by_name = || self.iter().find(|other| other.name.as_str() == id_or_name);
        self.0.get(id_or_name).map(Arc::as_ref).or_else(by_name)
    }

    /// Adds a network, or replaces the one with its id.
    pub fn insert(&mut self, network: NetworkDefinition) {
        Arc::make_mut(&mut self.0).insert(network.id(), Arc::new(network));
    }

    /// Returns the conflict that prevents the creation of `new`. Returns `None` if there is no conflict, or if the
    /// network exists already. Before a host creates a network, it asks all live hosts to make this check.
    #[must_use]
    pub(crate) fn conflict(&self, new: &NetworkDefinition) -> Option<Conflict> {
        let id = new.id();
        let mut others = self.0.iter().filter(|(other, _)| **other != id);
        others.find_map(|(_, other)| {
            let conflict = new.name_conflict(other).or_else(|| new.vni_conflict(other));
            conflict.or_else(|| new.subnets.conflict_with(other))
        })
    }

    /// Returns the VNI of a new network for which the creator gave none.
    #[must_use]
    pub(crate) fn default_vni(&self, name: &Name) -> Option<Vni> {
        let mut candidates = name.candidates(Vni::MAX + 1 - VNI_MIN);
        candidates.find_map(|number| {
            let vni = Vni::new(VNI_MIN + number)?;
            let is_used = self.0.values().any(|other| other.vni == vni);
            (!is_used).then_some(vni)
        })
    }

    /// Returns the subnet of a new network for which the creator gave none, `None` if no subnet is left.
    ///
    /// `occupied` has the addresses of all members and the routes of all hosts. The returned subnet contains none of
    /// them. It is in 10.0.0.0/8, or in 100.64.0.0/11 if routes cover the first range. It lies inside a larger route
    /// only as a last resort.
    #[must_use]
    pub fn default_subnet(&self, name: &Name, occupied: &[IpNet]) -> Option<Ipv4Net> {
        let candidates = CLUSTER_RANGES.into_iter().flat_map(|range| {
            // In a crowded range most candidates are used, so each must be rejected without a search.
            let is_used = overlapped(range, self.iter().flat_map(|other| other.subnets.iter()));
            let numbers = name.candidates(subnets_in(range));
            let unused = numbers.filter(move |number| !is_used[*number as usize]);
            unused.map(move |number| subnet_of(range, number))
        });
        free_subnet(candidates, &[], occupied)
    }

    /// Returns a unique local /64 (RFC 4193) for a new network for which the creator gave no IPv6 subnet. It follows
    /// from the name, and contains nothing of `occupied`.
    #[must_use]
    pub fn default_ipv6_subnet(&self, name: &Name, occupied: &[IpNet]) -> Option<IpNet> {
        let used: Vec<IpNet> = self.iter().flat_map(|other| other.subnets.iter()).collect();
        let mut candidates = (0..=u16::MAX).map(|number| {
            let hash = Sha256::digest(format!("{name} {number}"));
            let mut octets = [0; 16];
            octets[0] = 0xfd;
            octets[1..8].copy_from_slice(&hash[..7]);
            IpNet::new_assert(octets.into(), 64)
        });
        candidates.find(|subnet| {
            !used.iter().any(|other| overlap(subnet, other))
                && !occupied.iter().any(|other| subnet.contains(other))
        })
    }

    /// Returns why a container cannot be attached to a network. `attached` has the networks that the container is
    /// already in.
    #[must_use]
    pub fn attach_conflict(
        &self,
        network: &NetworkDefinition,
        attached: &[NetworkId],
    ) -> Option<Conflict> {
        let id = network.id();
        let mut lower = self.0.range::<NetworkId, _>(..&id);
        let mut attached = attached.iter().filter(|other| **other != id);
        let conflict = lower.find_map(|(_, other)| network.vni_conflict(other));
        conflict.or_else(|| {
            attached.find_map(|other| network.subnets.conflict_with(self.0.get(other)?))
        })
    }

    /// Returns the conflicts to show to the operator: each network whose name, VNI or subnets conflict with those of a
    /// network that has a lower id. Such a network keeps serving its containers. If it shares its name, it can be found
    /// only by id. If it shares its VNI, it gets no new containers.
    #[must_use]
    pub fn conflicts(&self) -> Vec<(NetworkId, Conflict)> {
        let mut conflicts = Vec::new();
        for (id, network) in self.0.iter() {
            let lower = || self.0.range::<NetworkId, _>(..id).map(|(_, other)| other);
            let name = lower().find_map(|other| network.name_conflict(other));
            let vni = lower().find_map(|other| network.vni_conflict(other));
            let mut others = lower().filter(|other| other.name != network.name);
            let subnet = others.find_map(|other| network.subnets.conflict_with(other));
            let found = name.into_iter().chain(vni).chain(subnet);
            conflicts.extend(found.map(|conflict| (id.clone(), conflict)));
        }
        conflicts
    }
}

impl NetworkDefinition {
    pub(super) fn name_conflict(&self, other: &Self) -> Option<Conflict> {
        if self.name == other.name {
            let name = other.name.clone();
            let id = other.id();
            return Some(Conflict::Name { name, id });
        }
        if self.name.as_str().eq_ignore_ascii_case(other.name.as_str()) {
            return Some(Conflict::Case(other.name.clone()));
        }
        let taken = self.common_engine_name(other)?;
        let name = other.name.clone();
        Some(Conflict::EngineName { name, taken })
    }

    pub(super) fn vni_conflict(&self, other: &Self) -> Option<Conflict> {
        (self.vni == other.vni).then(|| Conflict::Vni {
            vni: other.vni.number(),
            name: other.name.clone(),
        })
    }
}

impl Subnets {
    /// Returns the conflict if one of these subnets overlaps a subnet of the network `other`.
    pub(crate) fn conflict_with(self, other: &NetworkDefinition) -> Option<Conflict> {
        let (subnet, theirs) = self.overlap(other.subnets)?;
        let name = other.name.clone();
        Some(Conflict::Subnet {
            subnet,
            theirs,
            name,
        })
    }
}

/// Returns true for a subnet that [`Networks::default_subnet`] can return.
pub(crate) fn is_default_subnet(subnet: IpNet) -> bool {
    let mut ranges = CLUSTER_RANGES.into_iter().map(IpNet::V4);
    subnet.prefix_len() == SUBNET_PREFIX && ranges.any(|range| range.contains(&subnet))
}
