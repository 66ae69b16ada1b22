//! Origins of claims: visible records, records of failed hosts, and rows that an earlier run has left in the kernel.
//!
//! A leftover row may lead to a host whose agent is not running, so its record has not arrived yet. Until the state of
//! that host is known, the row makes a claim of its own. Such a claim loses to every record.

use std::collections::BTreeSet;
use std::net::IpAddr;

use networkdb::internal::{LamportTime, NodeTag, Stamp, Version};
use networkdb::{Key, NodeId, NodeName};

use super::{Claim, Overlay};
use crate::kernel::RowKey;
use crate::model::record::PeerRecord;

/// Origin of a claim. If several claims compete for one address, a later variant of this enum beats an earlier one.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Origin {
    /// An earlier run has left the rows in the kernel, and no record explains them.
    Kernel,
    /// The owner of the record has failed.
    Hidden,
    /// The record is visible.
    Visible,
}

/// Returns the owner of claims for rows that an earlier run has left. No node has this id.
#[must_use]
pub(crate) fn earlier_run() -> NodeId {
    let name = NodeName::new("kernel").expect("a short name");
    NodeId::new(name, NodeTag(0))
}

impl Overlay {
    /// Returns the keys and versions of the records whose owners have failed.
    pub(crate) fn hidden(&self) -> impl Iterator<Item = (&Key, &Version)> {
        let hidden = self.claims.iter();
        let hidden = hidden.filter(|(_, claim)| claim.origin == Origin::Hidden);
        hidden.map(|(key, claim)| (key, &claim.version))
    }

    /// Claims the address of an endpoint that an earlier run has left in the kernel.
    ///
    /// Does nothing if a record claims the address. Also does nothing if the endpoint's host has visible records,
    /// because the records of that host are then complete.
    pub(crate) fn adopt(&mut self, record: PeerRecord) {
        let ip = record.endpoint.addr();
        let is_explained = |vni| self.row_claims.contains_key(&RowKey::Neighbour(vni, ip));
        let segment = self.config.segment_of(record.endpoint);
        if segment.is_none_or(|segment| is_explained(segment.vni))
            || self.vteps.contains_key(&record.vtep)
        {
            return;
        }
        let owner = earlier_run();
        let time = LamportTime(0);
        let version = Version {
            time,
            owner: owner.clone(),
            stamp: Stamp(time),
            tombstone: false,
            value_hash: 0,
        };
        let claim = Claim {
            record: Ok(record),
            version,
            owner,
            origin: Origin::Kernel,
        };
        let key = Key::new(format!("kernel {ip}")).expect("short, and not empty");
        self.set(key, claim);
    }

    /// Returns the addresses that [`Overlay::adopt`] has claimed for hosts that still have no visible records.
    pub(crate) fn adopted(&self) -> BTreeSet<IpAddr> {
        let claims = self
            .claims
            .values()
            .filter(|it| it.origin == Origin::Kernel);
        let records = claims.filter_map(|it| it.record.as_ref().ok());
        let unknown = records.filter(|it| !self.vteps.contains_key(&it.vtep));
        unknown.map(|it| it.endpoint.addr()).collect()
    }

    /// Withdraws what [`Overlay::adopt`] has claimed for a host. Returns the rows whose desired value has changed.
    pub(crate) fn forget(&mut self, vtep: IpAddr) -> BTreeSet<RowKey> {
        let leads_there = |claim: &Claim| {
            let record = claim.record.as_ref();
            claim.origin == Origin::Kernel && record.is_ok_and(|record| record.vtep == vtep)
        };
        let adopted = self.claims.iter().filter(|(_, claim)| leads_there(claim));
        let adopted: Vec<Key> = adopted.map(|(key, _)| key.clone()).collect();
        adopted.iter().flat_map(|key| self.remove(key)).collect()
    }
}
