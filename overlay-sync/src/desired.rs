//! Desired state of one overlay network, updated with each record.
//!
//! The desired state consists of devices and *rows*, which are entries of the kernel's forwarding and neighbour tables.
//!
//! Every record claims that an address belongs to an endpoint on a host. If several records claim one address, the
//! oldest wins, so that a mistake cannot divert the packets of a running container. The exception is a newer record
//! that says that the container has moved. The order of arrival does not matter, so all hosts agree. The record of a
//! local endpoint programs no row, but still competes: a container that moved to this host beats the record of its old
//! host.
//!
//! Records of failed hosts are *hidden*. They still count, because a host that does not answer may still forward
//! packets. A visible record beats a hidden one.

mod hosts;
mod layout;
mod origin;
mod registration;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use networkdb::internal::Version;
use networkdb::{Key, NodeId};

use self::hosts::RemoteHosts;
pub(crate) use self::hosts::SharedOwners;
use crate::kernel::{Device, RowKey};
use crate::model::mac::Mac;
use crate::model::network::NetworkConfig;
use crate::model::record::{PeerRecord, RecordError};
use crate::model::vni::Vni;
use crate::service::source;

pub(crate) use layout::CutOff;
use layout::without_endpoints;
pub use origin::Origin;
pub(crate) use origin::earlier_run;
pub use registration::Refusal;

pub use crate::model::underlay::Underlay;

/// Desired state of one segment.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DesiredSegment {
    /// The VXLAN device and the bridge.
    pub device: Device,
    /// Hosts of remote endpoints.
    pub fdb: BTreeMap<Mac, IpAddr>,
    /// Hardware addresses of remote endpoints.
    pub neighbours: BTreeMap<IpAddr, Mac>,
}

/// Desired state of one overlay network.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Desired {
    /// The segments.
    pub segments: BTreeMap<Vni, DesiredSegment>,
}

/// A record with its version and owner, which decide conflicts.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Claim {
    /// The decoded value, or the reason why it is invalid.
    pub record: Result<PeerRecord, RecordError>,
    /// The version of the entry.
    pub version: Version,
    /// The node that wrote the record.
    pub owner: NodeId,
    /// The origin of the claim: a visible record, a hidden record, or rows found in the kernel.
    pub origin: Origin,
}

/// Why a record is not used.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The value is invalid.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The endpoint's address is in no subnet of the network.
    #[error("endpoint address {0} is in no subnet of the network")]
    NoSegment(ipnet::IpNet),
    /// The endpoint's address is reserved.
    #[error("endpoint address {0} is {1}")]
    Reserved(IpAddr, &'static str),
    /// The endpoint's host has another IP version than this one.
    #[error("tunnel endpoint {vtep} and this host's {local} have different IP versions")]
    Family {
        /// The endpoint's host.
        vtep: IpAddr,
        /// This host.
        local: IpAddr,
    },
}

/// Why a configuration cannot be used on this host.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum OverlayError {
    /// The configuration would cut off running containers.
    #[error(transparent)]
    CutOff(#[from] CutOff),
    /// The configured MTU is larger than the underlay allows.
    #[error("MTU {mtu} is too large: the underlay has {underlay}, which leaves {available}")]
    MtuTooLarge {
        /// The configured MTU.
        mtu: u32,
        /// MTU of the underlay.
        underlay: u32,
        /// MTU that the underlay leaves.
        available: u32,
    },
    /// The MTU of the underlay is too small for the network.
    #[error("underlay MTU {underlay} is too small: it leaves {available}, the network needs {min}")]
    UnderlayMtuTooSmall {
        /// MTU of the underlay.
        underlay: u32,
        /// MTU that the underlay leaves.
        available: u32,
        /// Smallest MTU of the network.
        min: u32,
    },
}

/// A row that several records claim with different values.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Conflict {
    /// The row.
    pub row_key: RowKey,
    /// The record in use.
    pub winner: Claimant,
    /// The other records, in the order in which they would win.
    pub losers: Vec<Claimant>,
}

/// A record that claims a row.
#[derive(Clone, Debug, Eq, PartialEq, derive_more::Display)]
#[display("endpoint {key} on host {vtep} (node {})", owner.name())]
pub struct Claimant {
    /// The record's key.
    pub key: Key,
    /// The node that wrote it.
    pub owner: NodeId,
    /// The host of its endpoint.
    pub vtep: IpAddr,
}

/// Order of competing records; the greatest one wins.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Rank {
    origin: Origin,
    /// False for the record of a host's balancer. A balancer yields to an endpoint, because it can select another
    /// address.
    is_endpoint: bool,
    /// See [`PeerRecord::moves`].
    moves: u32,
    /// Version and key of the record. The oldest one wins.
    age: Reverse<(Version, Key)>,
}

impl Rank {
    fn key(&self) -> &Key {
        let Reverse((_, key)) = &self.age;
        key
    }
}

/// The records that claim a row. Nearly always there is only one, which is stored without a B-tree.
#[derive(Debug)]
enum RowClaims {
    One(Key),
    Many(Box<CompetingClaims>),
}

/// Several records that claim a row.
#[derive(Debug, Default)]
struct CompetingClaims {
    /// The claimed values; the last one wins.
    by_rank: BTreeMap<Rank, ClaimedValue>,
    /// Number of visible records that claim each value.
    counts: BTreeMap<ClaimedValue, usize>,
}

/// The value that one record claims for a row. The row gets this value if the record wins.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct ClaimedValue {
    value: RowValue,
    /// The endpoint is on this host, so the row must not exist.
    is_local: bool,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum RowValue {
    Host(IpAddr),
    Address(Mac),
}

impl CompetingClaims {
    fn add(&mut self, (rank, claimed): (Rank, ClaimedValue)) {
        if rank.origin == Origin::Visible {
            adjust_count(&mut self.counts, &claimed, true);
        }
        self.by_rank.insert(rank, claimed);
    }

    fn remove(&mut self, rank: &Rank) {
        if let Some(claimed) = self.by_rank.remove(rank)
            && rank.origin == Origin::Visible
        {
            adjust_count(&mut self.counts, &claimed, false);
        }
    }

    /// Returns the key of the only record, if there is one left.
    fn only_key(&self) -> Option<Key> {
        let rank = self.by_rank.keys().next()?;
        (self.by_rank.len() == 1).then(|| rank.key().clone())
    }
}

/// All records of one network, and the desired state that follows from them.
#[derive(Debug)]
pub(crate) struct Overlay {
    pub(crate) config: NetworkConfig,
    pub(crate) underlay: Underlay,
    claims: BTreeMap<Key, Claim>,
    rejected: BTreeMap<Key, Rejection>,
    /// Claims by row.
    row_claims: BTreeMap<RowKey, RowClaims>,
    /// Rows that are claimed with different values.
    contested: BTreeSet<RowKey>,
    /// Numbers of usable visible records of other hosts, by host.
    vteps: BTreeMap<IpAddr, usize>,
    /// Numbers of all usable records of other hosts, by host and owner.
    pub(crate) hosts: RemoteHosts,
    /// Number of usable records of this host.
    local_records: usize,
    /// The forwarding rows that carry probes to the bridges of other hosts. Each row maps to the other host's address.
    bridges: BTreeMap<RowKey, IpAddr>,
    desired: Desired,
}

impl Overlay {
    /// Creates a network without records.
    pub(crate) fn new(config: NetworkConfig, underlay: Underlay) -> Result<Self, OverlayError> {
        Ok(Self {
            desired: without_endpoints(&config, &underlay)?,
            config,
            underlay,
            claims: BTreeMap::new(),
            rejected: BTreeMap::new(),
            row_claims: BTreeMap::new(),
            contested: BTreeSet::new(),
            vteps: BTreeMap::new(),
            hosts: RemoteHosts::default(),
            local_records: 0,
            bridges: BTreeMap::new(),
        })
    }

    /// Replaces configuration and underlay, and keeps the records. On an error nothing has changed.
    pub(crate) fn reconfigure(
        &mut self,
        config: NetworkConfig,
        underlay: Underlay,
    ) -> Result<(), OverlayError> {
        let mut rebuilt = Self::new(config, underlay)?;
        for (key, claim) in std::mem::take(&mut self.claims) {
            rebuilt.set(key, claim);
        }
        *self = rebuilt;
        Ok(())
    }

    /// Adds or replaces a record. Returns the rows whose desired value has changed.
    pub(crate) fn set(&mut self, key: Key, claim: Claim) -> BTreeSet<RowKey> {
        let mut touched = self.withdraw_record(&key);
        let resolved = self.resolve(&claim);
        self.claims.insert(key.clone(), claim);
        match resolved {
            Ok((record, vni)) => {
                touched.extend(self.count_record(&record, &key, true));
                for row_key in row_keys(vni, &record) {
                    self.add_row_claim(row_key, &key);
                    touched.insert(row_key);
                }
            }
            Err(rejection) => drop(self.rejected.insert(key, rejection)),
        }
        touched.retain(|row_key| self.select_winner(*row_key));
        touched
    }

    /// Removes a record. Returns the rows whose desired value has changed.
    pub(crate) fn remove(&mut self, key: &Key) -> BTreeSet<RowKey> {
        let mut touched = self.withdraw_record(key);
        touched.retain(|row_key| self.select_winner(*row_key));
        touched
    }

    /// Removes a record and its claims. Returns the claimed rows, which need a new winner.
    fn withdraw_record(&mut self, key: &Key) -> BTreeSet<RowKey> {
        self.rejected.remove(key);
        let resolved = self.claims.get(key).map(|claim| self.resolve(claim));
        let mut touched = BTreeSet::new();
        if let Some(Ok((record, vni))) = resolved {
            touched.extend(self.count_record(&record, key, false));
            for row_key in row_keys(vni, &record) {
                self.remove_row_claim(row_key, key);
                touched.insert(row_key);
            }
        }
        self.claims.remove(key);
        touched
    }

    /// Adds a record to the claims of a row.
    fn add_row_claim(&mut self, row_key: RowKey, key: &Key) {
        let row_claims = match self.row_claims.remove(&row_key) {
            None => RowClaims::One(key.clone()),
            Some(RowClaims::One(other)) => {
                let mut competing = CompetingClaims::default();
                let both = [&other, key].into_iter();
                both.filter_map(|key| self.claimed_value(row_key, key))
                    .for_each(|ranked| competing.add(ranked));
                RowClaims::Many(Box::new(competing))
            }
            Some(RowClaims::Many(mut competing)) => {
                if let Some(ranked) = self.claimed_value(row_key, key) {
                    competing.add(ranked);
                }
                RowClaims::Many(competing)
            }
        };
        self.row_claims.insert(row_key, row_claims);
    }

    /// Removes a record from the claims of a row.
    fn remove_row_claim(&mut self, row_key: RowKey, key: &Key) {
        let Some(RowClaims::Many(mut competing)) = self.row_claims.remove(&row_key) else {
            return;
        };
        if let Some((rank, _)) = self.claimed_value(row_key, key) {
            competing.remove(&rank);
        }
        let left = match competing.only_key() {
            Some(last) => RowClaims::One(last),
            None => RowClaims::Many(competing),
        };
        self.row_claims.insert(row_key, left);
    }

    /// Returns the value that a record claims for a row, with its rank.
    fn claimed_value(&self, row_key: RowKey, key: &Key) -> Option<(Rank, ClaimedValue)> {
        let claim = self.claims.get(key)?;
        let record = claim.record.as_ref().ok()?;
        let value = match row_key {
            RowKey::Fdb(..) => RowValue::Host(record.vtep),
            RowKey::Neighbour(..) => RowValue::Address(record.mac),
        };
        let is_local = record.vtep == self.underlay.local;
        let rank = Rank {
            origin: claim.origin,
            is_endpoint: !source::is_balancer(claim.owner.name(), key.as_str()),
            moves: record.moves,
            age: Reverse((claim.version.clone(), key.clone())),
        };
        Some((rank, ClaimedValue { value, is_local }))
    }

    /// Returns a record and its segment, or why it cannot be used.
    fn resolve(&self, claim: &Claim) -> Result<(PeerRecord, Vni), Rejection> {
        let record = claim.record.clone()?;
        Ok((record, self.segment_of(&record)?))
    }

    /// Returns the segment of a record's endpoint, or why the record cannot be used.
    fn segment_of(&self, record: &PeerRecord) -> Result<Vni, Rejection> {
        let local = self.underlay.local;
        let vtep = record.vtep;
        if vtep.is_ipv4() != local.is_ipv4() {
            return Err(Rejection::Family { vtep, local });
        }
        let segment = self
            .config
            .segment_of(record.endpoint)
            .ok_or(Rejection::NoSegment(record.endpoint))?;
        let ip = record.endpoint.addr();
        match segment.reserved(ip) {
            Some(what) => Err(Rejection::Reserved(ip, what)),
            None => Ok(segment.vni),
        }
    }

    /// Updates the record counts of a host and an owner. If the record is the first or the last one of its host,
    /// returns the forwarding row to that host's bridge.
    fn count_record(&mut self, record: &PeerRecord, key: &Key, is_added: bool) -> Option<RowKey> {
        let claim = self.claims.get(key)?;
        let vtep = record.vtep;
        if vtep == self.underlay.local {
            self.local_records = if is_added {
                self.local_records + 1
            } else {
                self.local_records - 1
            };
            return None;
        }
        if claim.origin == Origin::Visible {
            adjust_count(&mut self.vteps, &vtep, is_added);
        }
        let (before, after) = self.hosts.count(vtep, &claim.owner, is_added);
        let vni = self.probe_segment().filter(|_| self.underlay.probes)?;
        let row_key = RowKey::Fdb(vni, Mac::of_bridge(vni, vtep));
        match (before, after) {
            (false, true) => drop(self.bridges.insert(row_key, vtep)),
            (true, false) => drop(self.bridges.remove(&row_key)),
            (false, false) | (true, true) => return None,
        }
        Some(row_key)
    }

    /// Returns the segment that probes use. One segment is enough, because all segments take the same path.
    #[must_use]
    pub(crate) fn probe_segment(&self) -> Option<Vni> {
        self.desired.segments.keys().next().copied()
    }

    /// Returns key and owner of the record that wins a row.
    #[must_use]
    pub(crate) fn winner(&self, row_key: RowKey) -> Option<(&Key, &NodeId)> {
        let key = match self.row_claims.get(&row_key)? {
            RowClaims::One(key) => key,
            RowClaims::Many(competing) => competing.by_rank.keys().next_back()?.key(),
        };
        Some((key, &self.claims.get(key)?.owner))
    }

    /// Returns the number of a segment's forwarding rows that lead to another host's bridge and that no record claims.
    #[must_use]
    pub(crate) fn bridge_rows(&self, vni: Vni) -> usize {
        let leads_there = |row_key: &&RowKey| match row_key {
            RowKey::Fdb(of, _) => *of == vni && !self.row_claims.contains_key(row_key),
            RowKey::Neighbour(..) => false,
        };
        self.bridges.keys().filter(leads_there).count()
    }

    /// Returns true if this host has endpoints. Only then do other hosts have a forwarding row to this host.
    #[must_use]
    pub(crate) fn has_local_endpoints(&self) -> bool {
        self.local_records > 0
    }

    /// Sets the desired value of a row to that of the winning record. Returns true if it has changed.
    fn select_winner(&mut self, row_key: RowKey) -> bool {
        let (winner, is_contested) = match self.row_claims.get(&row_key) {
            None => (None, false),
            Some(RowClaims::One(key)) => {
                let claimed = self.claimed_value(row_key, key);
                (claimed.map(|(_, claimed)| claimed), false)
            }
            Some(RowClaims::Many(competing)) => {
                let last = competing.by_rank.last_key_value();
                (
                    last.map(|(_, claimed)| *claimed),
                    competing.counts.len() > 1,
                )
            }
        };
        let remote = winner.filter(|claimed| !claimed.is_local);
        let bridge = || self.bridges.get(&row_key).copied().map(RowValue::Host);
        let value = remote.map(|claimed| claimed.value).or_else(bridge);
        if is_contested {
            self.contested.insert(row_key);
        } else {
            self.contested.remove(&row_key);
        }
        let (RowKey::Fdb(vni, _) | RowKey::Neighbour(vni, _)) = row_key;
        let Some(segment) = self.desired.segments.get_mut(&vni) else {
            return false;
        };
        match (row_key, value) {
            (RowKey::Fdb(_, mac), Some(RowValue::Host(vtep))) => {
                segment.fdb.insert(mac, vtep) != Some(vtep)
            }
            (RowKey::Neighbour(_, ip), Some(RowValue::Address(mac))) => {
                segment.neighbours.insert(ip, mac) != Some(mac)
            }
            (RowKey::Fdb(_, mac), _) => segment.fdb.remove(&mac).is_some(),
            (RowKey::Neighbour(_, ip), _) => segment.neighbours.remove(&ip).is_some(),
        }
    }

    /// Returns the desired state.
    #[must_use]
    pub(crate) fn desired(&self) -> &Desired {
        &self.desired
    }

    /// Returns the visible record under a key.
    #[must_use]
    pub(crate) fn claim(&self, key: &Key) -> Option<&Claim> {
        let claim = self.claims.get(key);
        claim.filter(|claim| claim.origin == Origin::Visible)
    }

    /// Returns the visible record under a key, if it could be decoded.
    pub(crate) fn visible_record(&self, key: &Key) -> Option<&PeerRecord> {
        self.claim(key)?.record.as_ref().ok()
    }

    /// Returns all records.
    pub(crate) fn claims(&self) -> impl Iterator<Item = (&Key, &Claim)> {
        self.claims.iter()
    }

    /// Returns the keys of all records, without the claims for rows of an earlier run.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &Key> {
        let claims = self.claims.iter();
        let records = claims.filter(|(_, claim)| claim.origin != Origin::Kernel);
        records.map(|(key, _)| key)
    }

    /// Returns the rows that are claimed with different values.
    #[must_use]
    pub(crate) fn conflicts(&self) -> Vec<Conflict> {
        let conflict = |row_key: &RowKey| {
            let Some(RowClaims::Many(competing)) = self.row_claims.get(row_key) else {
                return None;
            };
            let winner_first = competing.by_rank.keys().rev();
            let visible = winner_first.filter(|rank| rank.origin == Origin::Visible);
            let mut claimants = visible.filter_map(|rank| self.claimant(rank.key()));
            Some(Conflict {
                row_key: *row_key,
                winner: claimants.next()?,
                losers: claimants.collect(),
            })
        };
        self.contested.iter().filter_map(conflict).collect()
    }

    /// Returns the records that cannot be used, with their owners and the reasons.
    pub(crate) fn rejected(&self) -> impl Iterator<Item = (&Key, &NodeId, &Rejection)> {
        self.rejected.iter().filter_map(|(key, reason)| {
            let claim = self.claims.get(key)?;
            Some((key, &claim.owner, reason))
        })
    }

    /// Returns the other hosts with their numbers of usable visible records.
    #[must_use]
    pub(crate) fn vteps(&self) -> &BTreeMap<IpAddr, usize> {
        &self.vteps
    }

    /// Returns the other hosts that rows lead to, each with the number of records per owner.
    #[must_use]
    pub(crate) fn hosts(&self) -> &BTreeMap<IpAddr, BTreeMap<NodeId, usize>> {
        &self.hosts.counts
    }
}

fn adjust_count<T: Clone + Ord>(counts: &mut BTreeMap<T, usize>, of: &T, is_added: bool) {
    if is_added {
        *counts.entry(of.clone()).or_default() += 1;
        return;
    }
    if let Some(count) = counts.get_mut(of) {
        *count -= 1;
        if *count == 0 {
            counts.remove(of);
        }
    }
}

fn row_keys(vni: Vni, record: &PeerRecord) -> [RowKey; 2] {
    let ip = record.endpoint.addr();
    [RowKey::Fdb(vni, record.mac), RowKey::Neighbour(vni, ip)]
}

#[cfg(test)]
mod tests;
