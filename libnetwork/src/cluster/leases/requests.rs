//! Gives addresses to endpoints, and requests leases from the other hosts.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use ipnet::IpNet;
use networkdb::internal::LamportTime;
use networkdb::internal::engine::{ConsentError, MemberState};
use networkdb::{Closed, Key, NameError, NodeId, WriteError};
use tokio::time::sleep;
use tracing::debug;

use super::known::{Known, held_by_down_hosts, leases_in, reach};
use super::{Host, Place, end_leases_of};
use crate::addresses::Block;
use crate::cluster::vips;
use crate::ipam::allocation::Allocation;
use crate::leases::{Lease, check_grant};
use crate::membership::life;
use crate::pool::{FixedAddress, FixedAddressError, Grant};

/// Number of rejected lease requests in a row after which the host gives up.
const REJECTED_MAX: usize = 16;

/// Pauses before a fixed address is requested again. If another host has just released the address, that news can
/// arrive during a pause.
const FIXED_PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(250)];

/// Further pauses before a fixed address is requested again. They apply if another host still has the lease for the
/// address, but no container is known to use the address. If that host is busy, it needs this time to delete its lease.
const UNUSED_PAUSES: [Duration; 5] = [Duration::from_millis(500); 5];

/// Why an endpoint did not get an address. After the error the endpoint has no address, unless the error is
/// [`WriteError::NotStored`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AssignError {
    /// No endpoint of this host can have the requested address.
    #[error(transparent)]
    Fixed(#[from] FixedAddressError),
    /// The endpoint has another address than the requested one.
    #[error("the endpoint has the address {0}")]
    HasAddress(IpNet),
    /// Another host has the requested address. The text names that host.
    #[error("{0}")]
    Taken(String),
    /// No address of the network is free.
    #[error("no address of the network is free")]
    Exhausted,
    /// No address of the network is free, and hosts that are down hold some.
    #[error(
        "no address of the network is free: {hosts} hosts that are down hold {addresses}. If they will not return, run: networkdb node prune"
    )]
    #[non_exhaustive]
    Held {
        /// Number of these hosts.
        hosts: usize,
        /// Number of their addresses.
        addresses: usize,
    },
    /// The other hosts have not answered a request.
    #[error("no address could be requested: {0}. To see why, run: networkdb status")]
    Request(#[source] ConsentError),
    /// The address cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl From<ConsentError> for AssignError {
    fn from(error: ConsentError) -> Self {
        match error {
            ConsentError::Rejected { reason, .. } => Self::Taken(reason),
            ConsentError::Write(error) => Self::Write(error),
            error @ (ConsentError::Timeout { .. }
            | ConsentError::NotReady
            | ConsentError::NoRule { .. }
            | ConsentError::Busy { .. }
            | _) => Self::Request(error),
        }
    }
}

impl From<Closed> for AssignError {
    fn from(_: Closed) -> Self {
        Self::Write(WriteError::Closed)
    }
}

impl From<NameError> for AssignError {
    fn from(error: NameError) -> Self {
        Self::Write(error.into())
    }
}

impl Host {
    /// Gives a free address, or `ip`, to an endpoint that has none. Returns the offset of its address.
    pub(super) async fn assign(
        &self,
        place: Place<'_>,
        endpoint: &Key,
        ip: Option<IpAddr>,
    ) -> Result<u32, AssignError> {
        self.resume_after_absence().await?;
        if let Some(offset) = self.disk.offset_of(place.network, endpoint) {
            let mut addresses = place.subnets.addresses(offset);
            return match ip.is_none_or(|ip| place.subnets.offset_of(ip) == Some(offset)) {
                true => Ok(offset),
                false => Err(addresses
                    .next()
                    .map_or(AssignError::Exhausted, AssignError::HasAddress)),
            };
        }
        let offset = match ip {
            Some(ip) => self.assign_fixed(place, endpoint, ip).await?,
            None => self.assign_any(place, endpoint).await?,
        };
        let disk = &self.disk;
        let is_fixed = ip.is_some() || self.is_balancer(endpoint);
        disk.set_fixed(place.network, offset, is_fixed).await?;
        disk.forget_disconnected(place.network, endpoint).await?;
        Ok(offset)
    }

    async fn assign_any(&self, place: Place<'_>, endpoint: &Key) -> Result<u32, AssignError> {
        let known = self.known_for(place, endpoint);
        let first = match (known.allocation().patience(), known.allocation().next_own()) {
            (Some(patience), _) => self.assign_preferred(place, endpoint, patience).await?,
            (None, Some(own)) => self.give_out(place, own, endpoint).await?.then_some(own),
            (None, None) => None,
        };
        if let Some(offset) = first {
            return Ok(offset);
        }
        loop {
            while let Some(offset) = self.next_own(place, endpoint) {
                if self.give_out(place, offset, endpoint).await? {
                    return Ok(offset);
                }
            }
            let _requests = self.requests.lock().await;
            // Another caller may have got a block in the meantime.
            if self.next_own(place, endpoint).is_some() || self.request_block(place).await? {
                continue;
            }
            let offset = match self.request_single(place).await {
                Err(AssignError::Exhausted | AssignError::Held { .. })
                    if vips::forget_oldest(&self.db, place.network).await? =>
                {
                    continue;
                }
                single => single?.offsets().start,
            };
            let disk = &self.disk;
            if disk.set_endpoint(place.network, offset, endpoint).await? {
                return Ok(offset);
            }
        }
    }

    /// Gives an endpoint the preferred address: the one released last, or the lowest. Returns `None` if there is no
    /// preference, or if the other hosts do not agree within `patience`. The caller then uses the host's own blocks.
    async fn assign_preferred(
        &self,
        place: Place<'_>,
        endpoint: &Key,
        patience: Duration,
    ) -> Result<Option<u32>, AssignError> {
        let mut deadline = pin!(sleep(patience));
        let _requests = tokio::select! {
            biased;
            lock = self.requests.lock() => lock,
            () = &mut deadline => return Ok(None),
        };
        let mut reach = reach(&self.db).await?;
        let mut tried = BTreeSet::new();
        // A host that lacks CPU time does not ask: the answers would be late, and each attempt loads all hosts.
        reach.are_all_up &= self.db.slowdown() == 1;
        let mut rejected = BTreeSet::new();
        while rejected.len() < REJECTED_MAX && !deadline.is_elapsed() {
            let known = self.known_for(place, endpoint);
            let single = match known.allocation().next_preferred(&reach, &tried) {
                None => break,
                Some(FixedAddress::Own(offset)) => {
                    match self.give_out(place, offset, endpoint).await? {
                        true => return Ok(Some(offset)),
                        false => continue,
                    }
                }
                Some(FixedAddress::Request(single)) => single,
            };
            let leased = tokio::select! {
                biased;
                leased = self.hold_lease(place, single) => leased,
                () = &mut deadline => {
                    self.delete_lease(place, single).await?;
                    break;
                }
            };
            let disk = &self.disk;
            let offset = single.offsets().start;
            match leased {
                Ok(()) if disk.set_endpoint(place.network, offset, endpoint).await? => {
                    return Ok(Some(offset));
                }
                Err(AssignError::Taken(_)) if rejected.insert(single) => {
                    sleep(known.allocation().pause(single)).await;
                }
                Ok(()) | Err(AssignError::Taken(_)) => drop(tried.insert(single)),
                Err(AssignError::Request(_)) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Gives the address `ip` to an endpoint. A refusal is retried, because another host may have just released it.
    async fn assign_fixed(
        &self,
        place: Place<'_>,
        endpoint: &Key,
        ip: IpAddr,
    ) -> Result<u32, AssignError> {
        for pause in FIXED_PAUSES {
            match self.try_fixed(place, endpoint, ip).await {
                Err(AssignError::Fixed(FixedAddressError::InUse { owner, .. }))
                    if owner != *self.db.id() => {}
                Err(AssignError::Taken(_)) => {}
                assigned => return assigned,
            }
            self.end_leases_of_predecessors(place, ip).await?;
            sleep(pause).await;
        }
        let is_unused = || {
            let offset = place.subnets.offset_of(ip);
            offset.is_some_and(|it| !self.known(place).others.contains_key(&it))
        };
        let is_up = |node: &NodeId| self.db.cluster_peers().iter().any(|it| it.id == *node);
        for pause in UNUSED_PAUSES {
            match self.try_fixed(place, endpoint, ip).await {
                Err(AssignError::Fixed(FixedAddressError::InUse { owner, .. }))
                    if owner != *self.db.id()
                        && !self.is_balancer(endpoint)
                        && is_up(&owner)
                        && is_unused() => {}
                assigned => return assigned,
            }
            sleep(pause).await;
        }
        self.try_fixed(place, endpoint, ip).await
    }

    async fn try_fixed(
        &self,
        place: Place<'_>,
        endpoint: &Key,
        ip: IpAddr,
    ) -> Result<u32, AssignError> {
        loop {
            let known = self.known_for(place, endpoint);
            match known.allocation().fixed(ip)? {
                FixedAddress::Own(offset) => {
                    if self.give_out(place, offset, endpoint).await? {
                        return Ok(offset);
                    }
                }
                FixedAddress::Request(single) => {
                    let disk = &self.disk;
                    let offset = single.offsets().start;
                    let _requests = self.requests.lock().await;
                    self.hold_lease(place, single).await?;
                    if disk.set_endpoint(place.network, offset, endpoint).await? {
                        return Ok(offset);
                    }
                }
            }
        }
    }

    /// If a removed or replaced host has a lease for `ip`, deletes that host's leases at once. The replaced host can be
    /// an earlier identity of this host, from before it lost its state.
    async fn end_leases_of_predecessors(
        &self,
        place: Place<'_>,
        ip: IpAddr,
    ) -> Result<(), AssignError> {
        let lives = life::lives(&self.db).await?;
        let offset = place.subnets.offset_of(ip);
        let has_address =
            |it: &Lease| offset.is_some_and(|offset| it.block.offsets().contains(&offset));
        let leases = leases_in(self.db.store(), place.network);
        for lease in leases.into_iter().filter(has_address) {
            if lives.has_ended(&lease.host) {
                end_leases_of(&self.db, |owner| *owner == lease.host).await?;
            }
        }
        Ok(())
    }

    /// Reads the addresses of a network for an endpoint. For the balancer, addresses that containers have released are
    /// not preferred, and its own record does not count as a use.
    fn known_for(&self, place: Place<'_>, endpoint: &Key) -> Known<'_> {
        let mut known = self.known(place);
        if self.is_balancer(endpoint) {
            let released = std::mem::take(&mut known.history.order);
            known.history.fixed.extend(released);
            let own = self.published_offset(place, endpoint);
            let only_me = BTreeSet::from([self.db.id().clone()]);
            known
                .others
                .retain(|offset, hosts| Some(*offset) != own || *hosts != only_me);
        }
        known
    }

    /// Returns a free address of the own blocks.
    fn next_own(&self, place: Place<'_>, endpoint: &Key) -> Option<u32> {
        self.known_for(place, endpoint).allocation().next_own()
    }

    /// Gives the address at `offset` in one of the host's blocks to an endpoint. Returns false if it is no longer free.
    async fn give_out(
        &self,
        place: Place<'_>,
        offset: u32,
        endpoint: &Key,
    ) -> Result<bool, WriteError> {
        let disk = &self.disk;
        if !disk.set_endpoint(place.network, offset, endpoint).await? {
            return Ok(false);
        }
        // Check again, because another host may have leased the address or made it a VIP, or this host may have
        // released the block.
        let mut known = self.known(place);
        known.endpoints.remove(&offset);
        if known.allocation().free().contains(&offset) {
            return Ok(true);
        }
        disk.release(place.network, offset, known.now, true).await?;
        Ok(false)
    }

    /// Requests any single address. The caller holds the lock `requests`.
    async fn request_single(&self, place: Place<'_>) -> Result<Block, AssignError> {
        let reach = reach(&self.db).await?;
        let next = |it: Allocation<'_>, tried: &BTreeSet<Block>| it.next_single(&reach, tried);
        if let Some(single) = self.request_first(place, next).await? {
            return Ok(single);
        }
        let held = held_by_down_hosts(&self.db, place.network);
        Err(match (held.hosts.len(), held.offsets.len()) {
            (0, _) => AssignError::Exhausted,
            (hosts, addresses) => AssignError::Held { hosts, addresses },
        })
    }

    /// Requests the next block. Returns false if there is none. The caller holds the lock `requests`.
    pub(super) async fn request_block(&self, place: Place<'_>) -> Result<bool, AssignError> {
        let members = self.db.members().await?.into_iter();
        let hosts = members.filter(|member| member.state != MemberState::Left);
        let hosts: BTreeSet<NodeId> = hosts.map(|member| member.id).collect();
        let next = |it: Allocation<'_>, tried: &BTreeSet<Block>| it.next_block(&hosts, tried);
        Ok(self.request_first(place, next).await?.is_some())
    }

    /// Requests leases until one is granted. `next` gets the blocks that were rejected so far, and returns the next
    /// block to request.
    async fn request_first(
        &self,
        place: Place<'_>,
        next: impl Fn(Allocation<'_>, &BTreeSet<Block>) -> Option<Block>,
    ) -> Result<Option<Block>, AssignError> {
        let mut tried = BTreeSet::new();
        while tried.len() < REJECTED_MAX
            && let Some(block) = next(self.known(place).allocation(), &tried)
        {
            match self.hold_lease(place, block).await {
                Ok(()) => return Ok(Some(block)),
                Err(AssignError::Taken(reason)) => {
                    debug!(network = %place.network, ?block, reason, "lease rejected");
                    tried.insert(block);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Requests a lease, unless this host still holds it. That happens just after the last endpoint with an address of
    /// the lease was deleted.
    async fn hold_lease(&self, place: Place<'_>, block: Block) -> Result<(), AssignError> {
        match self.known(place).granted.contains_key(&block) {
            true => Ok(()),
            false => self.request_lease(place, block).await,
        }
    }

    /// Requests a lease from all live hosts.
    async fn request_lease(&self, place: Place<'_>, block: Block) -> Result<(), AssignError> {
        let me = self.db.id();
        let key = Lease::key(place.network, block, me)?;
        let value = Vec::new();
        // No sync is needed here, because `Disk::set_endpoint` syncs the disk later.
        let leases = self.leases.unsynced();
        let answers = loop {
            match leases.create_with_consent(key.as_str(), &value).await {
                // The record is left from an earlier request that a crash interrupted, and another host has sent it
                // back. Delete it and try again.
                Err(ConsentError::Write(WriteError::Exists { .. })) => {
                    self.leases.delete(key.as_str()).await?;
                }
                answers => break answers?,
            }
        };
        let request = Lease {
            time: LamportTime::default(),
            host: me.clone(),
            block,
        };
        let leases = leases_in(self.db.store(), place.network);
        match check_grant(&request, &leases, &answers) {
            Ok(excluded) => {
                let time = self.db.unix_time();
                let grant = Grant { time, excluded };
                self.disk.add_grant(place, block, &grant).await?;
                Ok(())
            }
            Err(taken) => {
                self.leases.delete(key.as_str()).await?;
                Err(AssignError::Taken(taken.to_string()))
            }
        }
    }
}
