//! The earlier uses of a network's addresses, which clients may still remember.
//!
//! A host knows the addresses that its own endpoints have freed, and their names. Of other hosts it knows the leases
//! that have ended, whose tombstones every host keeps for 30 days. Uses from before the network was last created do not
//! count: no client outlives its network, and a stack that stores addresses needs the same ones again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use networkdb::internal::LamportTime;

use crate::model::addresses::{Block, Subnets};

/// Number of freed addresses that a host remembers outside of its leases.
const FREED_MAX: usize = 256;

/// The party that requests an address.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Asker {
    /// A container that its engine does not name.
    Unknown,
    /// The container with this name.
    Container(String),
    /// The agent itself, for the purpose with this name.
    Agent(String),
}

/// An address that an endpoint of this host has freed.
#[derive(Clone, Debug)]
pub(crate) struct Freed {
    /// Unix time.
    pub(crate) time: Duration,
    /// Table time, which orders uses even if the wall clock is set back.
    pub(crate) order: LamportTime,
    /// The name of the [`Asker`] that had the address.
    pub(crate) holder: Option<String>,
}

/// The earlier uses that a host knows.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// Table time at which the network was last created.
    pub(crate) since: LamportTime,
    pub(crate) freed: BTreeMap<u32, Freed>,
    /// Offsets that were last assigned as a fixed address.
    pub(crate) fixed: BTreeSet<u32>,
    /// Table times at which leases of this host have ended.
    pub(crate) ended: BTreeMap<Block, LamportTime>,
    /// Table times at which leases of other hosts have ended.
    pub(crate) ended_elsewhere: BTreeMap<Block, LamportTime>,
}

impl Asker {
    pub(crate) fn name(&self) -> Option<&str> {
        match self {
            Self::Unknown => None,
            Self::Container(name) | Self::Agent(name) => Some(name),
        }
    }

    pub(crate) fn is_agent(&self) -> bool {
        matches!(self, Self::Agent(_))
    }
}

impl History {
    /// Returns the table time until which an address may have been in use, `None` if it is *unused*.
    pub(crate) fn last_use(&self, offset: u32, subnets: Subnets) -> Option<LamportTime> {
        let own = self.freed.get(&offset).map(|it| it.order).or_else(|| {
            // While no freed address is forgotten, the others in an ended block of this host were never used.
            match self.freed.len() < FREED_MAX {
                true => self.ended.get(&Block::single(offset)).copied(),
                false => latest(&self.ended, offset, subnets),
            }
        });
        let last = own.max(latest(&self.ended_elsewhere, offset, subnets));
        last.filter(|time| *time > self.since)
    }

    /// Returns the freed addresses that no other host may have used since, each with the name that had it.
    pub(crate) fn returnable(&self, subnets: Subnets) -> impl Iterator<Item = (&str, u32, &Freed)> {
        self.freed.iter().filter_map(move |(offset, freed)| {
            let is_last = self.last_use(*offset, subnets) == Some(freed.order);
            Some((freed.holder.as_deref().filter(|_| is_last)?, *offset, freed))
        })
    }

    /// Returns the freed addresses that the host can forget, because the tombstones of its leases cover them.
    pub(crate) fn surplus(&self, is_leased: impl Fn(u32) -> bool) -> Vec<u32> {
        let mut outside = Vec::from_iter(self.freed.keys().copied().filter(|it| !is_leased(*it)));
        outside.sort_by_key(|offset| self.freed[offset].order);
        outside.truncate(outside.len().saturating_sub(FREED_MAX));
        outside
    }
}

/// Returns the time at which the last lease around an address has ended.
fn latest(
    ended: &BTreeMap<Block, LamportTime>,
    offset: u32,
    subnets: Subnets,
) -> Option<LamportTime> {
    let length = subnets.block_length();
    let block = Block::new(offset / length * length, length);
    let around = block.into_iter().chain([Block::single(offset)]);
    around.filter_map(|it| ended.get(&it).copied()).max()
}
