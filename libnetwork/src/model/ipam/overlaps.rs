//! Resolves conflicts in which several hosts have the same address. This happens after a partition, or when a host
//! returns after its leases have expired.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use networkdb::NodeId;

use crate::model::addresses::Block;
use crate::model::ipam::leases::Lease;
use crate::model::ipam::pool::Pool;

/// Upper bound on the duration of a request for a lease. See [`Pool::resolve_overlaps`].
pub(crate) const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);

/// Changes of a host's leases and endpoints in a network.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Changes {
    /// Single leases that the host writes, or writes again, without asking other hosts. These writes come before any
    /// deletion.
    pub write: BTreeSet<Block>,
    /// Leases that the host deletes.
    pub delete: BTreeSet<Block>,
    /// The offsets of the endpoints that lose their address, each with the other host that keeps the address. This host
    /// deletes the records of such an endpoint, disconnects its container, and reports both owners.
    pub lost: BTreeMap<u32, NodeId>,
}

impl Pool<'_> {
    /// Returns the changes with which this host resolves conflicts over addresses that other hosts have too.
    ///
    /// Of two overlapping blocks, the host with the older lease keeps the block. The other host keeps only the single
    /// addresses of its endpoints. If both hosts use the same address, a running container wins over a stopped
    /// container. In a tie, the older lease wins.
    ///
    /// A pending request looks like a lease until it has been rejected. So the host makes these changes only if they
    /// are still the same after [`REQUEST_TIME_MAX`].
    #[must_use]
    pub(crate) fn resolve_overlaps(&self) -> Changes {
        let mut changes = Changes::default();
        for (offset, is_running) in self.endpoints {
            if let Some(keeper) = self.keeper(*offset, *is_running) {
                changes.lost.insert(*offset, keeper.clone());
            }
        }
        for lease in self.leases.iter().filter(|lease| lease.host == *self.me) {
            let is_lost = match lease.block.is_single() {
                true => changes.lost.contains_key(&lease.block.offsets().start),
                false => self
                    .leases_of_others()
                    .any(|other| other.excludes(lease) && other < lease),
            };
            if is_lost && self.granted.contains_key(&lease.block) {
                changes.delete.insert(lease.block);
                let endpoints = self.endpoints.range(lease.block.offsets());
                let kept = endpoints.filter(|(offset, _)| !changes.lost.contains_key(offset));
                let singles = kept.map(|(offset, _)| Block::single(*offset));
                let new = singles.filter(|single| !self.granted.contains_key(single));
                changes.write.extend(new);
            }
        }
        changes
    }

    /// Returns what a host does when its agent starts, or continues after a pause.
    ///
    /// The host deletes its unfinished requests. `is_current` is false if other hosts may have dropped this host's
    /// leases in the meantime. In that case the host keeps only single leases for its endpoints.
    #[must_use]
    pub(crate) fn resume(&self, is_current: bool) -> Changes {
        let endpoints = self.endpoints.keys().map(|offset| Block::single(*offset));
        let write: BTreeSet<Block> = endpoints.filter(|_| !is_current).collect();
        let own = self.leases.iter().filter(|lease| lease.host == *self.me);
        let is_kept = |block: &Block| match is_current {
            true => self.granted.contains_key(block),
            false => write.contains(block),
        };
        let delete = own.map(|lease| lease.block).filter(|block| !is_kept(block));
        Changes {
            delete: delete.collect(),
            write,
            lost: BTreeMap::new(),
        }
    }

    /// Returns the single leases that the host writes without asking, because an endpoint has an address outside its granted
    /// leases. This happens when an operator has removed a host that was not dead.
    #[must_use]
    pub(crate) fn missing_leases(&self) -> BTreeSet<Block> {
        let singles = self.endpoints.keys().map(|offset| Block::single(*offset));
        let is_missing = |single: &Block| !self.granted.keys().any(|block| block.overlaps(*single));
        singles.filter(is_missing).collect()
    }

    /// Returns the other host, if any, that wins the address of one of this host's endpoints. All hosts come to the
    /// same result.
    fn keeper(&self, offset: u32, is_running: bool) -> Option<&NodeId> {
        let runs = |lease: &Lease| match lease.host == *self.me {
            true => is_running,
            false => {
                let hosts = self.others.get(&offset);
                hosts.is_some_and(|hosts| hosts.contains(&lease.host))
            }
        };
        let single = Block::single(offset);
        let around = self
            .leases
            .iter()
            .filter(|lease| lease.block.overlaps(single));
        // A host claims the address if it runs a container with it, or has a single lease for it. A stopped container
        // in a block is no claim, because the other hosts cannot see that container and would reach another result.
        let claims = around.filter(|lease| lease.block.is_single() || runs(lease));
        let keeper = claims.max_by_key(|lease| (runs(lease), Reverse(*lease)))?;
        (keeper.host != *self.me).then_some(&keeper.host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ipam::leases::tests::{host, lease};
    use crate::model::ipam::pool::tests::TestPool;

    fn singles(offsets: &[u32]) -> BTreeSet<Block> {
        offsets.iter().copied().map(Block::single).collect()
    }

    fn block(first: u32) -> Block {
        Block::new(first, 8).unwrap()
    }

    /// Returns host 1 with a block at 8, a running container with the address 9 and a stopped one with 10.
    fn pool(time: u64) -> TestPool {
        let mut pool = TestPool::new("10.0.0.0/24");
        pool.grant(lease(time, 1, 8, 8));
        pool.endpoints.extend([(9, true), (10, false)]);
        pool
    }

    #[test]
    fn older_block_is_kept() {
        let mut pool = pool(5);
        pool.leases.push(lease(6, 2, 8, 8));
        assert_eq!(pool.get().resolve_overlaps(), Changes::default());
        assert_eq!(pool.allocate(|it| it.next_own()), None);
    }

    #[test]
    fn host_with_the_newer_block_keeps_the_addresses_that_it_uses() {
        let mut pool = pool(5);
        pool.leases.push(lease(4, 2, 8, 8));
        let changes = pool.get().resolve_overlaps();
        assert_eq!(changes.delete, [block(8)].into());
        assert_eq!(changes.write, singles(&[9, 10]));
        assert_eq!(changes.lost, BTreeMap::new());
    }

    #[test]
    fn container_of_the_newer_lease_is_disconnected_if_both_hosts_use_the_address() {
        let mut pool = pool(5);
        pool.leases.push(lease(4, 2, 8, 8));
        pool.others.insert(9, [host(2)].into());
        let changes = pool.get().resolve_overlaps();
        assert_eq!(changes.lost, [(9, host(2))].into());
        assert_eq!(changes.write, singles(&[10]));

        pool.leases.retain(|lease| lease.host == host(1));
        pool.leases.push(lease(6, 2, 8, 8));
        assert_eq!(pool.get().resolve_overlaps(), Changes::default());
    }

    #[test]
    fn running_container_wins_over_a_stopped_one_with_an_older_lease() {
        let mut pool = TestPool::new("10.0.0.0/24");
        pool.grant(lease(5, 1, 20, 1));
        pool.leases.push(lease(6, 2, 20, 1));
        pool.endpoints.insert(20, false);
        assert_eq!(pool.get().resolve_overlaps(), Changes::default());
        pool.others.insert(20, [host(2)].into());
        let changes = pool.get().resolve_overlaps();
        assert_eq!(changes.lost, [(20, host(2))].into());
        assert_eq!(changes.delete, singles(&[20]));
        pool.endpoints.insert(20, true);
        assert_eq!(pool.get().resolve_overlaps(), Changes::default());
    }

    #[test]
    fn restarted_host_keeps_granted_leases_only() {
        let mut pool = pool(5);
        pool.leases.push(lease(6, 1, 16, 8));
        let changes = pool.get().resume(true);
        assert_eq!(changes.delete, [block(16)].into());
        assert_eq!(changes.write, BTreeSet::new());
    }

    #[test]
    fn endpoint_outside_the_granted_leases_gets_a_lease_of_its_own() {
        let mut pool = pool(5);
        assert_eq!(pool.get().missing_leases(), BTreeSet::new());
        pool.endpoints.insert(16, true);
        assert_eq!(pool.get().missing_leases(), singles(&[16]));
    }

    #[test]
    fn host_that_was_away_for_long_keeps_the_addresses_of_its_endpoints() {
        let mut pool = pool(5);
        pool.grant(lease(6, 1, 10, 1));
        pool.grant(lease(7, 1, 30, 1));
        let changes = pool.get().resume(false);
        assert_eq!(changes.delete, [block(8), Block::single(30)].into());
        assert_eq!(changes.write, singles(&[9, 10]));
    }
}
