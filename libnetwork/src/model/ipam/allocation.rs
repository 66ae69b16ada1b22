//! The one rule by which containers, services and balancers get their addresses.
//!
//! An address is *taken* if an endpoint, a single lease or a service has it. An address is *automatic* if the
//! [`Layout`] lets a host choose it without being asked for it. A container gets the first of these:
//!
//! 1. The automatic address that the same name has freed on this host. So a restarted container keeps its address.
//! 2. In a sequential network while all hosts are up, the lowest free address, as on Docker's bridge.
//! 3. An address of the host's own blocks. This needs no message, and is safe in a partition.
//! 4. An address of a new block, or a single one.
//!
//! Clients remember addresses, so steps 2 to 4 first choose only among *unused* ones, which no endpoint has had as far
//! as the [`History`] shows. If there is none, they are repeated for the address that has been free longest.
//!
//! The agent takes high addresses for its own purposes, because Compose files fix the low ones.
//!
//! Implements `docs/internals/protocol.md`, section "Leases".

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use networkdb::NodeId;
use networkdb::internal::LamportTime;

use crate::model::addresses::Block;
use crate::model::ipam::history::{Asker, History};
use crate::model::ipam::layout::{Layout, SEQUENTIAL_MAX};
use crate::model::ipam::pool::{FixedAddress, FixedAddressError, Pool, preference};
use crate::model::networks::Name;

/// Time within which a restarted container is expected to request its address again after releasing it.
const RESTART_TIME: Duration = Duration::from_secs(60);

/// Longest wait for the lease of a restarted container's address. The wait is long enough to detect a failed host.
const RESTART_WAIT: Duration = Duration::from_millis(4_700);

/// Longest wait for the lease of any other preferred address. A lease needs no answer from a host that is declared
/// down. But declaring a host down takes longer than this wait, so a lease granted in time has every host's consent.
const PREFERRED_WAIT: Duration = Duration::from_millis(1_500);

/// Longest pause after a rejection, in milliseconds.
const PAUSE_MILLIS_MAX: u64 = 40;

/// Limit on the free addresses among which a host chooses by a hash.
const CANDIDATES_MAX: usize = 4_096;

/// Number of attempts in which a service requests its former VIP. Several are needed, because hosts that define the
/// service at the same time reject each other.
const FORMER_ATTEMPTS: u32 = 3;

/// The rank of an address, the best first: whether it is too low for the asker, whether it was fixed, so that its
/// container may return, and its last use.
type Rank = (bool, bool, Option<LamportTime>);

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
    pub(crate) asker: &'a Asker,
    /// No unused address is available, so the asker may get one that another endpoint had.
    pub(crate) reuses: bool,
}

impl Allocation<'_> {
    /// Returns the addresses that the host can give out without asking, automatic or not.
    pub(crate) fn free(&self) -> BTreeSet<u32> {
        let mut free = self.pool.free();
        free.retain(|offset| self.layout.is_usable(*offset) && !self.vips.contains_key(offset));
        free
    }

    /// Returns a free automatic address from the granted blocks: the one that the asker had, or else the best.
    pub(crate) fn next_own(&self) -> Option<u32> {
        let free = self.free_automatic();
        let returning = self.returning().map(|(offset, _)| offset);
        returning.filter(|it| free.contains(it)).or_else(|| {
            let free = free.iter().copied();
            match self.asker.is_agent() {
                true => self.best(free.rev()),
                false => self.best(free),
            }
        })
    }

    /// Returns how long to try for the address of [`Allocation::next_preferred`]. Returns `None` if the address of
    /// [`Allocation::next_own`] is just as good.
    pub(crate) fn patience(&self) -> Option<Duration> {
        let is_untaken = self.untaken();
        match self.returning().filter(|(offset, _)| is_untaken(*offset)) {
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
        let returning = returning.map(|(offset, _)| offset).filter(is_open);
        let in_order = || {
            let is_foreign = self.foreign();
            let first = self.in_order().take(SEQUENTIAL_MAX as usize);
            self.best(first.filter(|it| is_open(it) && !is_foreign(*it)))
        };
        let is_sequential = self.layout.is_sequential && reach.are_all_up;
        let offset = returning.or_else(|| is_sequential.then(in_order)?)?;
        Some(match free.contains(&offset) {
            true => FixedAddress::Own(offset),
            false => FixedAddress::Request(Block::single(offset)),
        })
    }

    /// Returns true if the host wants a lease only as long as no other host has used its address.
    pub(crate) fn wants_unused(&self, block: Block) -> bool {
        block.is_single() && !self.reuses && self.last_use(block.offsets().start).is_none()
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

    /// Returns true if less than half a block is left to give out. The host then requests the next block in advance.
    pub(crate) fn needs_block(&self) -> bool {
        let free = self.free_automatic().into_iter();
        let left = free.filter(|offset| self.admits(*offset)).count();
        !self.pool.endpoints.is_empty() && !self.pool.has_reserve(left)
    }

    /// Returns the block that the host requests next, `None` if no unleased block has a free address.
    ///
    /// A hash assigns each block to one of the known `hosts`, failed ones included. A host takes its own blocks first,
    /// so the two sides of a partition seldom take the same block. The low blocks come last among those. `tried` has
    /// the blocks that were rejected.
    pub(crate) fn next_block(
        &self,
        hosts: &BTreeSet<NodeId>,
        tried: &BTreeSet<Block>,
    ) -> Option<Block> {
        let leased = self.pool.indices(|_| true);
        let is_untaken = self.untaken();
        let is_free = |offset| offset > 1 && self.layout.is_usable(offset) && is_untaken(offset);
        let unleased = self.layout.blocks().filter(|block| {
            let index = self.pool.index(block.offsets().start);
            !leased.contains(&index) && !tried.contains(block)
        });
        let ranked = unleased.filter_map(|block| {
            let best = self.best(block.offsets().filter(|offset| is_free(*offset)))?;
            let start = block.offsets().start;
            let mine = preference(start, self.pool.me);
            let is_foreign = hosts.iter().any(|host| preference(start, host) > mine);
            let is_low = self.layout.is_low(start);
            Some(((is_foreign, self.rank(best), is_low, Reverse(mine)), block))
        });
        ranked.min().map(|(_, block)| block)
    }

    /// Returns the single address that the host requests after it has found no free block. Returns `None` if no address
    /// is left. Among equal ones, addresses in the last sixteenth of the subnet and in the blocks of other hosts come last.
    pub(crate) fn next_single(&self, reach: &Reach, tried: &BTreeSet<Block>) -> Option<Block> {
        let can_request = self.requestable(reach);
        let is_foreign = self.foreign();
        let free = self.in_order().filter(|offset| {
            self.admits(*offset) && can_request(*offset) && !tried.contains(&Block::single(*offset))
        });
        let containers = self.layout.subnets.containers();
        let order = |offset: &u32| {
            let place = (is_foreign(*offset), !containers.contains(offset));
            let preference = Reverse(preference(*offset, self.pool.me));
            (self.rank(*offset), place, preference)
        };
        let best = free.take(CANDIDATES_MAX).min_by_key(order);
        best.map(Block::single)
    }

    /// Returns a lease that the host can delete, `None` if it needs all its leases.
    pub(crate) fn next_release(&self) -> Option<Block> {
        let free = Self {
            freed: &[],
            ..*self
        }
        .free_automatic();
        let mut unused = free.clone();
        unused.retain(|offset| self.last_use(*offset).is_none());
        let freed = self.history.freed.iter();
        let released = freed.map(|(offset, it)| (*offset, it.time)).collect();
        self.pool.unneeded_lease((&free, &unused), &released)
    }

    /// Chooses the VIP of a service whose creator gave none. `attempt` starts at 1, and rises each time hosts reject
    /// the service.
    ///
    /// A sequential network has its VIPs among the highest free addresses. Other networks have their VIPs in the last
    /// sixteenth of the subnet, where no host leases blocks.
    pub(crate) fn next_vip(&self, name: &Name, attempt: u32, reach: &Reach) -> Option<u32> {
        let layout = self.layout;
        let is_untaken = self.untaken();
        let vips = layout.subnets.vips();
        let in_last = || {
            let numbers = name.candidates(vips.end - vips.start);
            let mut offsets = numbers.map(|number| vips.start + number);
            offsets.find(|offset| {
                layout.is_automatic(*offset)
                    && is_untaken(*offset)
                    && self.last_use(*offset).is_none()
            })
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
        let among_highest = |count: usize, closed: BTreeSet<u32>| {
            let is_open = |it: &u32| is_untaken(*it) && !closed.contains(&self.pool.index(*it));
            let open = || layout.highest().filter(is_open).take(CANDIDATES_MAX);
            let rank = |offset: &u32| (self.last_use(*offset), layout.is_low(*offset));
            let ideal = open().filter(|offset| rank(offset) == (None, false));
            let mut free = Vec::from_iter(ideal.take(count));
            if free.is_empty() {
                free.extend(open());
                free.sort_by_cached_key(rank);
                // Only a later attempt needs other candidates than the best.
                let best = free.first().map(rank);
                free.retain(|offset| attempt > 1 || Some(rank(offset)) == best);
                free.truncate(count);
            }
            let chosen = name.candidates(u32::try_from(free.len()).ok()?).next()?;
            free.get(chosen as usize).copied()
        };
        // Avoid leased blocks, because only the owner of a block knows the addresses of its stopped containers.
        let outside_blocks = |count| among_highest(count, self.pool.indices(|_| true));
        let usual = match (layout.is_sequential, reach.are_all_up) {
            (true, true) => outside_blocks(8_usize.saturating_pow(attempt - 1).min(CANDIDATES_MAX)),
            (true, false) => outside_blocks(SEQUENTIAL_MAX as usize),
            (false, _) => in_last().or_else(|| outside_blocks(CANDIDATES_MAX)),
        };
        // The number of candidates doubles with each attempt, so that the attempts choose different addresses.
        let count = 2_usize.saturating_pow(attempt - 1).min(CANDIDATES_MAX);
        usual.or_else(|| among_highest(count, failed()))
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

    /// Returns the address that the asker has freed last, and whether that was within [`RESTART_TIME`].
    fn returning(&self) -> Option<(u32, bool)> {
        let returnable = self.history.returnable(self.layout.subnets);
        let own = returnable.filter(|(name, ..)| Some(*name) == self.asker.name());
        let (_, offset, freed) = own.max_by_key(|(.., freed)| freed.order)?;
        let is_restart = self.pool.now.abs_diff(freed.time) < RESTART_TIME;
        let is_suitable = self.layout.is_automatic(offset) && !self.is_too_low(offset);
        is_suitable.then_some((offset, is_restart))
    }

    /// Returns the automatic offsets in the order in which the asker prefers them.
    fn in_order(&self) -> Box<dyn Iterator<Item = u32> + '_> {
        match self.asker.is_agent() {
            true => Box::new(self.layout.highest()),
            false => Box::new(self.layout.automatic()),
        }
    }

    /// Returns the first of the best offsets that the asker may get.
    fn best(&self, mut offsets: impl Iterator<Item = u32>) -> Option<u32> {
        match self.reuses {
            true => offsets.min_by_key(|offset| self.rank(*offset)),
            false => offsets.find(|offset| self.admits(*offset)),
        }
    }

    /// Returns true if the asker may get a free address that it did not have before.
    fn admits(&self, offset: u32) -> bool {
        self.reuses || self.rank(offset) == Rank::default()
    }

    fn rank(&self, offset: u32) -> Rank {
        let last_use = self.last_use(offset);
        let is_fixed = last_use.is_some() && self.history.fixed.contains(&offset);
        (self.is_too_low(offset), is_fixed, last_use)
    }

    fn is_too_low(&self, offset: u32) -> bool {
        self.asker.is_agent() && self.layout.is_low(offset)
    }

    fn last_use(&self, offset: u32) -> Option<LamportTime> {
        self.history.last_use(offset, self.layout.subnets)
    }

    /// Returns a function that is true for the offsets in the blocks of other hosts. Only the owner of a block knows
    /// which of them are unused.
    fn foreign(&self) -> impl Fn(u32) -> bool {
        let blocks = self.pool.indices(|it| it.host != *self.pool.me);
        move |offset| blocks.contains(&self.pool.index(offset))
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
