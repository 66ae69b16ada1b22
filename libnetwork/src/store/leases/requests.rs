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
use super::{Asker, Host, Place, end_leases_of};
use crate::hosts::membership::life;
use crate::model::addresses::Block;
use crate::model::ipam::allocation::Allocation;
use crate::model::ipam::leases::{IF_UNUSED, Lease, check_grant};
use crate::model::ipam::pool::{FixedAddress, FixedAddressError, Grant};
use crate::store::vips;

/// Number of rejected lease requests in a row after which the host gives up.
const REJECTED_MAX: usize = 16;

/// Pauses before a fixed address is requested again. If another host has just released the address, that news can
/// arrive during a pause.
const FIXED_PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(250)];

/// Further pauses before a fixed address is requested again. They apply if another host still has the lease for the
/// address, but no container is known to use the address. If that host is busy, it needs this time to delete its lease.
const UNUSED_PAUSES: [Duration; 5] = [Duration::from_millis(500); 5];

/// An endpoint that needs an address.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request<'a> {
    pub(super) place: Place<'a>,
    pub(super) endpoint: &'a Key,
    pub(super) asker: &'a Asker,
    /// See [`Allocation::reuses`].
    pub(super) reuses: bool,
}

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
        request: Request<'_>,
        ip: Option<IpAddr>,
    ) -> Result<u32, AssignError> {
        let Request {
            place, endpoint, ..
        } = request;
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
            Some(ip) => self.assign_fixed(request, ip).await?,
            None => self.assign_automatic(request).await?,
        };
        let disk = &self.disk;
        disk.set_fixed(place.network, offset, ip.is_some()).await?;
        disk.forget_disconnected(place.network, endpoint).await?;
        Ok(offset)
    }

    /// Gives an endpoint its earlier address or an unused one. Failing that, takes the one that has been free longest.
    async fn assign_automatic(&self, request: Request<'_>) -> Result<u32, AssignError> {
        let reusing = Request {
            reuses: true,
            ..request
        };
        match self.assign_any(request).await {
            Err(AssignError::Exhausted | AssignError::Held { .. }) => {
                self.assign_any(reusing).await
            }
            Err(error @ AssignError::Request(_)) => self.assign_own(reusing).await?.ok_or(error),
            assigned => assigned,
        }
    }

    async fn assign_any(&self, request: Request<'_>) -> Result<u32, AssignError> {
        let known = self.known_for(request);
        let first = match (known.allocation().patience(), known.allocation().next_own()) {
            (Some(patience), _) => self.assign_preferred(request, patience).await?,
            (None, Some(own)) => self.give_out(request, own).await?.then_some(own),
            (None, None) => None,
        };
        if let Some(offset) = first {
            return Ok(offset);
        }
        loop {
            if let Some(offset) = self.assign_own(request).await? {
                return Ok(offset);
            }
            let _requests = self.requests.lock().await;
            let known = || self.known_for(request);
            // Another caller may have got a block in the meantime.
            if self.next_own(request).is_some() || self.request_block(request.place, known).await? {
                continue;
            }
            let offset = match self.request_single(request).await {
                Err(AssignError::Exhausted | AssignError::Held { .. })
                    if request.reuses
                        && vips::forget_oldest(&self.db, request.place.network).await? =>
                {
                    continue;
                }
                single => single?.offsets().start,
            };
            if self.set_endpoint(request, offset).await? {
                return Ok(offset);
            }
        }
    }

    /// Gives an endpoint an address of the host's own blocks. Returns `None` if they have none for it.
    async fn assign_own(&self, request: Request<'_>) -> Result<Option<u32>, WriteError> {
        while let Some(offset) = self.next_own(request) {
            if self.give_out(request, offset).await? {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }

    /// Gives an endpoint the preferred address: its earlier one, or the next in order. Returns `None` if there is no
    /// preference, or if the other hosts do not agree within `patience`. The caller then uses the host's own blocks.
    async fn assign_preferred(
        &self,
        request: Request<'_>,
        patience: Duration,
    ) -> Result<Option<u32>, AssignError> {
        let place = request.place;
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
            let mut known = self.known_for(request);
            // Hosts that have rejected each other leave tombstones, although none of them has used the address.
            for single in &rejected {
                known.history.ended.remove(single);
                known.history.ended_elsewhere.remove(single);
            }
            let single = match known.allocation().next_preferred(&reach, &tried) {
                None => break,
                Some(FixedAddress::Own(offset)) => match self.give_out(request, offset).await? {
                    true => return Ok(Some(offset)),
                    false => continue,
                },
                Some(FixedAddress::Request(single)) => single,
            };
            let if_unused = known.allocation().wants_unused(single);
            let leased = tokio::select! {
                biased;
                leased = self.hold_lease(place, single, if_unused) => leased,
                () = &mut deadline => {
                    self.delete_lease(place, single).await?;
                    break;
                }
            };
            let offset = single.offsets().start;
            match leased {
                Ok(()) if self.set_endpoint(request, offset).await? => {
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
    async fn assign_fixed(&self, request: Request<'_>, ip: IpAddr) -> Result<u32, AssignError> {
        let Request {
            place, endpoint, ..
        } = request;
        for pause in FIXED_PAUSES {
            match self.try_fixed(request, ip).await {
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
            match self.try_fixed(request, ip).await {
                Err(AssignError::Fixed(FixedAddressError::InUse { owner, .. }))
                    if owner != *self.db.id()
                        && !self.is_balancer(endpoint)
                        && is_up(&owner)
                        && is_unused() => {}
                assigned => return assigned,
            }
            sleep(pause).await;
        }
        self.try_fixed(request, ip).await
    }

    async fn try_fixed(&self, request: Request<'_>, ip: IpAddr) -> Result<u32, AssignError> {
        loop {
            let known = self.known_for(request);
            match known.allocation().fixed(ip)? {
                FixedAddress::Own(offset) => {
                    if self.give_out(request, offset).await? {
                        return Ok(offset);
                    }
                }
                FixedAddress::Request(single) => {
                    let offset = single.offsets().start;
                    let _requests = self.requests.lock().await;
                    self.hold_lease(request.place, single, false).await?;
                    if self.set_endpoint(request, offset).await? {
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

    /// Reads the addresses of a network for an endpoint. For the balancer, its own record does not count as a use.
    fn known_for(&self, request: Request<'_>) -> Known<'_> {
        let mut known = self.known(request.place);
        known.asker.clone_from(request.asker);
        known.reuses = request.reuses;
        if self.is_balancer(request.endpoint) {
            let own = self.published_offset(request.place, request.endpoint);
            let only_me = BTreeSet::from([self.db.id().clone()]);
            known
                .others
                .retain(|offset, hosts| Some(*offset) != own || *hosts != only_me);
        }
        known
    }

    /// Returns a free address of the own blocks.
    fn next_own(&self, request: Request<'_>) -> Option<u32> {
        self.known_for(request).allocation().next_own()
    }

    /// Writes to the disk that an endpoint has an address. Returns false if another endpoint has it.
    async fn set_endpoint(&self, request: Request<'_>, offset: u32) -> Result<bool, WriteError> {
        let user = (request.endpoint, request.asker.name());
        let network = request.place.network;
        self.disk.set_endpoint(network, offset, user).await
    }

    /// Gives the address at `offset` in one of the host's blocks to an endpoint. Returns false if it is no longer free.
    async fn give_out(&self, request: Request<'_>, offset: u32) -> Result<bool, WriteError> {
        let (disk, place) = (&self.disk, request.place);
        if !self.set_endpoint(request, offset).await? {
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
    async fn request_single(&self, request: Request<'_>) -> Result<Block, AssignError> {
        let place = request.place;
        let known = || self.known_for(request);
        let reach = reach(&self.db).await?;
        let next = |it: Allocation<'_>, tried: &BTreeSet<Block>| it.next_single(&reach, tried);
        if let Some(single) = self.request_first(place, known, next).await? {
            return Ok(single);
        }
        let held = held_by_down_hosts(&self.db, place.network);
        Err(match (held.hosts.len(), held.offsets.len()) {
            (0, _) => AssignError::Exhausted,
            (hosts, addresses) => AssignError::Held { hosts, addresses },
        })
    }

    /// Requests the next block that `known` offers. Returns false if there is none. The caller holds the lock `requests`.
    pub(super) async fn request_block<'a>(
        &self,
        place: Place<'_>,
        known: impl Fn() -> Known<'a>,
    ) -> Result<bool, AssignError> {
        let members = self.db.members().await?.into_iter();
        let hosts = members.filter(|member| member.state != MemberState::Left);
        let hosts: BTreeSet<NodeId> = hosts.map(|member| member.id).collect();
        let next = |it: Allocation<'_>, tried: &BTreeSet<Block>| it.next_block(&hosts, tried);
        Ok(self.request_first(place, known, next).await?.is_some())
    }

    /// Requests leases until one is granted. `next` gets the blocks that were rejected so far, and returns the next
    /// block to request.
    async fn request_first<'a>(
        &self,
        place: Place<'_>,
        known: impl Fn() -> Known<'a>,
        next: impl Fn(Allocation<'_>, &BTreeSet<Block>) -> Option<Block>,
    ) -> Result<Option<Block>, AssignError> {
        let mut tried = BTreeSet::new();
        while tried.len() < REJECTED_MAX {
            let known = known();
            let Some(block) = next(known.allocation(), &tried) else {
                break;
            };
            let if_unused = known.allocation().wants_unused(block);
            match self.hold_lease(place, block, if_unused).await {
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
    async fn hold_lease(
        &self,
        place: Place<'_>,
        block: Block,
        if_unused: bool,
    ) -> Result<(), AssignError> {
        match self.known(place).granted.contains_key(&block) {
            true => Ok(()),
            false => self.request_lease(place, block, if_unused).await,
        }
    }

    /// Requests a lease from all live hosts. With `if_unused`, a host that has freed the address rejects it.
    async fn request_lease(
        &self,
        place: Place<'_>,
        block: Block,
        if_unused: bool,
    ) -> Result<(), AssignError> {
        let me = self.db.id();
        let key = Lease::key(place.network, block, me)?;
        let value = if if_unused {
            IF_UNUSED.to_vec()
        } else {
            Vec::new()
        };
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
