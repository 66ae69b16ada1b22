//! The one rule by which containers, services and balancers get their addresses.
//!
//! An address is *taken* if an endpoint, a single lease or a service has it. An address is *automatic* if the
//! [`Layout`] lets a host choose it without being asked for it. A container gets the first of these:
//!
//! 1. The automatic address that this host has released last. So a restarted container keeps its address.
//! 2. In a sequential network while all hosts are up, the lowest free address, as on Docker's bridge.
//! 3. An address of the host's own blocks. This needs no message, and is safe in a partition.
//! 4. An address of a new block, or a single one.
//!
//! Implements `docs/internals/protocol.md`, section "Leases".

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use networkdb::NodeId;

use crate::addresses::Block;
use crate::definitions::Name;
use crate::ipam::layout::Layout;
use crate::pool::{FixedAddress, FixedAddressError, Pool, preference};

/// Time within which a restarted container is expected to request its address again after releasing it.
const RESTART_TIME: Duration = Duration::from_secs(60);

/// Longest wait for the lease of a restarted container's address. The wait is long enough to detect a failed host.
const RESTART_WAIT: Duration = Duration::from_millis(4_700);

/// Longest wait for the lease of any other preferred address. A lease needs no answer from a host that is declared
/// down. But declaring a host down takes longer than this wait, so a lease granted in time has every host's consent.
const PREFERRED_WAIT: Duration = Duration::from_millis(1_500);

/// Longest pause after a rejection, in milliseconds.
const PAUSE_MILLIS_MAX: u64 = 40;

/// Number of addresses at the start of a range that containers get in order. The number is limited, because each of
/// these addresses needs a lease of its own.
const SEQUENTIAL_MAX: usize = 256;

/// Limit on the free addresses among which a host chooses by a hash.
const CANDIDATES_MAX: usize = 4_096;

/// Number of attempts in which a service requests its former VIP. Several are needed, because hosts that define the
/// service at the same time reject each other.
const FORMER_ATTEMPTS: u32 = 3;

/// Earlier uses of this host's addresses.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// Times at which addresses were released.
    pub(crate) released: BTreeMap<u32, Duration>,
    /// Offsets that the host has assigned or released, the latest first.
    pub(crate) order: Vec<u32>,
    /// Offsets that were last assigned as a fixed address, or to the balancer.
    pub(crate) fixed: BTreeSet<u32>,
}

/// State of the cluster, as this host sees it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reach {
    /// Hosts that answer requests.
    pub(crate) live: BTreeSet<NodeId>,
    /// No host is down, so there is no partition.
    pub(crate) are_all_up: bool,
}

/// The state from which this host chooses addresses in a network.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Allocation<'a> {
    pub(crate) pool: Pool<'a>,
    pub(crate) layout: &'a Layout,
    /// VIPs, with the names of their services.
    pub(crate) vips: &'a BTreeMap<u32, String>,
    /// The VIPs of removed services, each with the name of its service, the oldest first. Such a VIP is assigned
    /// automatically only to a service with that name.
    pub(crate) freed: &'a [(u32, String)],
    pub(crate) history: &'a History,
}

impl Allocation<'_> {
    /// Returns the addresses that the host can give out without asking, automatic or not.
    pub(crate) fn free(&self) -> BTreeSet<u32> {
        let mut free = self.pool.free();
        free.retain(|offset| self.layout.is_usable(*offset) && !self.vips.contains_key(offset));
        free
    }

    /// Returns a free automatic address from the granted blocks. Prefers the address that was released last, and then
    /// the lowest address. Addresses that were fixed come last, because their containers may return.
    pub(crate) fn next_own(&self) -> Option<u32> {
        let free = self.free_automatic();
        let is_fixed = |offset: &u32| self.history.fixed.contains(offset);
        let mut released = self.history.order.iter().copied();
        let released = released.find(|offset| free.contains(offset) && !is_fixed(offset));
        released.or_else(|| free.into_iter().min_by_key(is_fixed))
    }

    /// Returns how long to try for the address of [`Allocation::next_preferred`]. Returns `None` if the address of
    /// [`Allocation::next_own`] is just as good.
    pub(crate) fn patience(&self) -> Option<Duration> {
        let is_untaken = self.untaken();
        match self.returning().find(|(offset, _)| is_untaken(*offset)) {
            Some((offset, _)) if self.next_own() == Some(offset) => None,
            Some((_, true)) => Some(RESTART_WAIT),
            Some((_, false)) => Some(PREFERRED_WAIT),
            None => self.layout.is_sequential.then_some(PREFERRED_WAIT),
        }
    }

    /// Returns the address that a container should get instead of one from the host's own blocks. `tried` has the
    /// rejected addresses.
    pub(crate) fn next_preferred(
        &self,
        reach: &Reach,
        tried: &BTreeSet<Block>,
    ) -> Option<FixedAddress> {
        let free = self.free_automatic();
        let can_request = self.requestable(reach);
        let is_open = |offset: &u32| {
            let is_new = !tried.contains(&Block::single(*offset));
            is_new && (free.contains(offset) || can_request(*offset))
        };
        let returning = self.returning();
        let returning = returning.filter(|(_, is_restart)| *is_restart || reach.are_all_up);
        let returning = returning.map(|(offset, _)| offset).find(is_open);
        let lowest = || self.layout.automatic().take(SEQUENTIAL_MAX).find(is_open);
        let is_sequential = self.layout.is_sequential && reach.are_all_up;
        let offset = returning.or_else(|| is_sequential.then(lowest)?)?;
        Some(match free.contains(&offset) {
            true => FixedAddress::Own(offset),
            false => FixedAddress::Request(Block::single(offset)),
        })
    }

    /// Returns the pause after a preferred address was rejected. Hosts that request the same address reject each other,
    /// so the pause differs between hosts to break the tie.
    pub(crate) fn pause(&self, single: Block) -> Duration {
        Duration::from_millis(
            1 + preference(single.offsets().start, self.pool.me) % PAUSE_MILLIS_MAX,
        )
    }

    /// Returns the way in which the host can get the fixed address `ip` for a container.
    pub(crate) fn fixed(&self, ip: IpAddr) -> Result<FixedAddress, FixedAddressError> {
        let offset = self.unused_offset(ip)?;
        match self.vips.get(&offset).cloned() {
            Some(service) => Err(FixedAddressError::Vip { ip, service }),
            None if self.free().contains(&offset) => Ok(FixedAddress::Own(offset)),
            None => Ok(FixedAddress::Request(Block::single(offset))),
        }
    }

    /// Returns true if less than half a block is free. The host then requests the next block in advance.
    pub(crate) fn needs_block(&self) -> bool {
        !self.pool.endpoints.is_empty() && !self.pool.has_reserve(self.free_automatic().len())
    }

    /// Returns the block that the host requests next, `None` if no unleased block has a free address.
    ///
    /// A hash assigns each block to one of the known `hosts`, failed ones included. A host takes its own blocks first,
    /// so the two sides of a partition seldom take the same block. `tried` has the blocks that were rejected.
    pub(crate) fn next_block(
        &self,
        hosts: &BTreeSet<NodeId>,
        tried: &BTreeSet<Block>,
    ) -> Option<Block> {
        let leased = self.pool.indices(|_| true);
        let is_untaken = self.untaken();
        let is_free = |offset| offset > 1 && self.layout.is_usable(offset) && is_untaken(offset);
        let free = self.layout.blocks().filter(|block| {
            let index = self.pool.index(block.offsets().start);
            !leased.contains(&index) && !tried.contains(block) && block.offsets().any(is_free)
        });
        free.min_by_key(|block| {
            let preference = |host| preference(block.offsets().start, host);
            let mine = preference(self.pool.me);
            let is_foreign = hosts.iter().any(|host| preference(host) > mine);
            (is_foreign, Reverse(mine))
        })
    }

    /// Returns the single address that the host requests after it has found no free block. Returns `None` if no address
    /// is left. Addresses in the last sixteenth of the subnet are chosen last.
    pub(crate) fn next_single(&self, reach: &Reach, tried: &BTreeSet<Block>) -> Option<Block> {
        let can_request = self.requestable(reach);
        let free = self
            .layout
            .automatic()
            .filter(|offset| can_request(*offset) && !tried.contains(&Block::single(*offset)));
        let containers = self.layout.subnets.containers();
        let rank = |offset: &u32| {
            (
                containers.contains(offset),
                preference(*offset, self.pool.me),
            )
        };
        free.take(CANDIDATES_MAX)
            .max_by_key(rank)
            .map(Block::single)
    }

    /// Returns a lease that the host can delete, `None` if it needs all its leases.
    pub(crate) fn next_release(&self) -> Option<Block> {
        let free = Self {
            freed: &[],
            ..*self
        }
        .free_automatic();
        let released = &self.history.released;
        self.pool.unneeded_lease(&free, released)
    }

    /// Chooses the VIP of a service whose creator gave none. `attempt` starts at 1, and rises each time hosts reject
    /// the service.
    ///
    /// A sequential network has its VIPs among the lowest free addresses. Other networks have their VIPs in the last
    /// sixteenth of the subnet, where no host leases blocks.
    pub(crate) fn next_vip(&self, name: &Name, attempt: u32, reach: &Reach) -> Option<u32> {
        let layout = self.layout;
        let is_untaken = self.untaken();
        let vips = layout.subnets.vips();
        let in_last = || {
            let numbers = name.candidates(vips.end - vips.start);
            let mut offsets = numbers.map(|number| vips.start + number);
            offsets.find(|offset| layout.is_automatic(*offset) && is_untaken(*offset))
        };
        let failed = || self.pool.indices(|lease| !reach.live.contains(&lease.host));
        let mut former = self
            .freed
            .iter()
            .rev()
            .filter(|(_, of)| of.eq_ignore_ascii_case(name.as_str()));
        if let Some((offset, _)) = former.next()
            && attempt <= FORMER_ATTEMPTS
            && layout.is_usable(*offset)
            && (Self {
                freed: &[],
                ..*self
            })
            .untaken()(*offset)
            && !failed().contains(&self.pool.index(*offset))
        {
            return Some(*offset);
        }
        let among_lowest = |count: usize, closed: BTreeSet<u32>| {
            let is_open = |it: &u32| is_untaken(*it) && !closed.contains(&self.pool.index(*it));
            let free: Vec<u32> = layout.automatic().filter(is_open).take(count).collect();
            let chosen = name.candidates(u32::try_from(free.len()).ok()?).next()?;
            free.get(chosen as usize).copied()
        };
        // Avoid leased blocks, because only the owner of a block knows the addresses of its stopped containers.
        let outside_blocks = |count| among_lowest(count, self.pool.indices(|_| true));
        let usual = match (layout.is_sequential, reach.are_all_up) {
            (true, true) => outside_blocks(8_usize.saturating_pow(attempt - 1).min(CANDIDATES_MAX)),
            (true, false) => outside_blocks(SEQUENTIAL_MAX),
            (false, _) => in_last().or_else(|| outside_blocks(CANDIDATES_MAX)),
        };
        // The number of candidates doubles with each attempt, so that the attempts choose different addresses.
        let count = 2_usize.saturating_pow(attempt - 1).min(CANDIDATES_MAX);
        usual.or_else(|| among_lowest(count, failed()))
    }

    /// Returns the offset of an address that no endpoint and no single lease has, as far as this host knows.
    pub(crate) fn unused_offset(&self, ip: IpAddr) -> Result<u32, FixedAddressError> {
        let offset = self.layout.offset_of(ip)?;
        let pool = &self.pool;
        let is_own = pool.endpoints.contains_key(&offset).then_some(pool.me);
        let mut leases = pool.leases_of_others();
        let leased = leases.find(|lease| lease.block == Block::single(offset));
        let used = pool.others.get(&offset).and_then(BTreeSet::first);
        match is_own.or(leased.map(|lease| &lease.host)).or(used).cloned() {
            Some(owner) => Err(FixedAddressError::InUse { ip, owner }),
            None => Ok(offset),
        }
    }

    fn free_automatic(&self) -> BTreeSet<u32> {
        let mut free = self.free();
        free.retain(|offset| self.layout.is_automatic(*offset));
        for (offset, _) in self.freed {
            free.remove(offset);
        }
        free
    }

    /// Returns the released addresses that their containers may want back, the latest first. Each comes with a flag
    /// that is true if the address was released within [`RESTART_TIME`]. An address that was released longer ago is
    /// included only if the host has not assigned or released another address since.
    fn returning(&self) -> impl Iterator<Item = (u32, bool)> {
        let order = self.history.order.iter();
        let order = order.filter(|offset| !self.history.fixed.contains(offset));
        order.enumerate().filter_map(|(position, offset)| {
            let released = self.history.released.get(offset)?;
            let is_restart = self.pool.now.abs_diff(*released) < RESTART_TIME;
            let counts = (is_restart || position == 0) && self.layout.is_automatic(*offset);
            counts.then_some((*offset, is_restart))
        })
    }

    /// Returns a function that is true for offsets that are not taken.
    fn untaken(&self) -> impl Fn(u32) -> bool {
        let leases = self.pool.leases_of_others().map(|lease| lease.block);
        let singles: BTreeSet<Block> = leases.filter(|block| block.is_single()).collect();
        let freed: BTreeSet<u32> = self.freed.iter().map(|(offset, _)| *offset).collect();
        move |offset| {
            !freed.contains(&offset)
                && !singles.contains(&Block::single(offset))
                && !self.pool.endpoints.contains_key(&offset)
                && !self.pool.others.contains_key(&offset)
                && !self.vips.contains_key(&offset)
        }
    }

    /// Returns a function that is true for the offsets for which this host can get a single lease. An address in the
    /// block of a host that is not live is left out, because that host would have to accept the request.
    fn requestable(&self, reach: &Reach) -> impl Fn(u32) -> bool {
        let pool = &self.pool;
        let is_untaken = self.untaken();
        let closed = pool.indices(|it| it.host == *pool.me || !reach.live.contains(&it.host));
        // Offset 1 can always be requested, because no host gives it out from a block.
        move |offset| is_untaken(offset) && (offset == 1 || !closed.contains(&pool.index(offset)))
    }
}

#[cfg(test)]
mod tests;
