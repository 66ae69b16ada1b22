//! The background task that maintains the leases of this host.
//!
//! The task runs after each change of an endpoint, and in periodic rounds. It requests the next block in advance,
//! deletes unneeded leases, and resolves conflicts. Every change of a lease holds the lock `requests`.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;

use networkdb::internal::engine::Lookup;

use networkdb::{Key, NetworkId, Raw, WriteError};
use overlay_sync::pace::is_large;
use tokio::sync::mpsc;
use tokio::time::interval;
use tracing::{info, warn};

use super::concerns::Inputs;
use super::known::definition;
use super::{
    AssignError, Disconnected, Host, Place, StartError, cluster, each_record, end_leases, table,
};
use crate::fault::report;
use crate::model::addresses::Block;
use crate::model::ipam::leases::Lease;
use crate::model::ipam::overlaps::{Changes, REQUEST_TIME_MAX};
use crate::model::ipam::pool::Grant;
use crate::model::tables::{endpoint_table, ignore_changed, ignore_missing, peer_table};

/// While nothing changes, the task skips one round for each group of this many networks after the first group.
const NETWORKS_PER_SKIP: usize = 4;

/// While nothing changes, one more round is skipped per this many endpoints.
const ENDPOINTS_PER_SKIP: usize = 50;

/// Smallest number of additional rounds that the task skips in a large cluster while nothing changes. Rounds cannot
/// stop altogether, because [`Inputs`] reflects neither the passing of time nor changes in the records of failed hosts.
const HOST_SKIPS: usize = 11;

/// In a large cluster, at least one round is skipped per this many hosts, because a round reads the leases of all
/// hosts.
const HOSTS_PER_SKIP: usize = 5;

/// Task that looks after the leases of this host.
#[derive(Debug)]
pub(super) struct Upkeep {
    host: Arc<Host>,
    changed: mpsc::Receiver<NetworkId>,
    /// The changes that the last round has proposed to resolve conflicts. They are applied if the next round proposes
    /// them too.
    proposed: BTreeMap<NetworkId, Changes>,
    /// The inputs before the last complete round.
    checked: Option<Inputs>,
    /// Number of rounds that can still be skipped.
    skips: usize,
    /// The result of the requests for spare blocks since the last round began.
    reserved: Result<(), AssignError>,
}

impl Upkeep {
    pub(super) fn new(host: Arc<Host>, changed: mpsc::Receiver<NetworkId>) -> Self {
        Self {
            host,
            changed,
            proposed: BTreeMap::new(),
            checked: None,
            skips: 0,
            reserved: Ok(()),
        }
    }

    /// Runs until all handles are dropped or the node stops.
    pub(super) async fn run(self) {
        let host = Arc::clone(&self.host);
        tokio::select! {
            biased;
            _ = host.count_concerns() => {}
            () = self.run_rounds() => {}
        }
    }

    async fn run_rounds(mut self) {
        let host = Arc::clone(&self.host);
        let mut round = interval(REQUEST_TIME_MAX);
        loop {
            let done = tokio::select! {
                biased;
                _ = host.db.stopped() => return,
                changed = self.changed.recv() => match changed {
                    Some(network) => self.look_after(&network).await.map_err(StartError::Write),
                    None => return,
                },
                _ = round.tick() => {
                    let done = self.round().await;
                    report(&host.faults, "update its leases of addresses", &done);
                    report(&host.faults, "reserve addresses for further containers", &self.reserved);
                    round.reset();
                    done
                }
            };
            match done {
                // The node has left the cluster, or stops.
                Ok(())
                | Err(
                    StartError::Closed(_)
                    | StartError::Write(WriteError::NotAttached { .. } | WriteError::Closed),
                ) => {}
                Err(error) => {
                    warn!(%error, "could not update the leases of this host");
                    self.checked = None;
                }
            }
        }
    }

    async fn round(&mut self) -> Result<(), StartError> {
        if mem::replace(&mut self.reserved, Ok(())).is_err() {
            self.checked = None;
        }
        if self.host.db.status().await?.has_left {
            return Ok(());
        }
        self.host.attach().await?;
        let state = Some(self.host.inputs());
        let networks = self.host.db.networks().len();
        let is_calm = state == self.checked && self.proposed.is_empty() && self.host.is_current();
        if is_calm && self.skips > 0 {
            self.skips -= 1;
            return Ok(());
        }
        self.checked = None;
        self.skips = networks.saturating_sub(NETWORKS_PER_SKIP) / NETWORKS_PER_SKIP;
        if is_large(self.host.db.member_count()) {
            self.skips += HOST_SKIPS.max(self.host.db.member_count() / HOSTS_PER_SKIP);
        }
        // After an error in one network, continue with the other networks. Stop only if this host was absent for so
        // long that the other hosts may have dropped its leases.
        let mut done = self.host.resume().await;
        if done.is_err() && !self.host.is_current() {
            return Ok(done?);
        }
        // Delete the leases that this host had under an earlier key, before it lost its disk.
        let ended = end_leases(&self.host.db, self.host.db.id().name()).await;
        if let Ok(ended @ 1..) = ended {
            info!(ended, "leases of an earlier key of this host ended");
        }
        done = done.and(ended.map(drop));
        for (network, subnets) in self.host.disk.networks() {
            let network = &network;
            done = done.and(self.resolve_overlaps(Place { network, subnets }).await);
            done = done.and(self.look_after(network).await);
            self.skips += self.host.disk.endpoints(network).len() / ENDPOINTS_PER_SKIP;
        }
        self.checked = state;
        Ok(done?)
    }

    async fn look_after(&mut self, network: &NetworkId) -> Result<(), WriteError> {
        let host = Arc::clone(&self.host);
        let _requests = host.requests.lock().await;
        let Some(subnets) = host.disk.subnets(network) else {
            return Ok(());
        };
        let place = Place { network, subnets };
        let mut known = host.known(place);
        while let Some(block) = known.allocation().next_release() {
            host.delete_lease(place, block).await?;
            known = host.known(place);
        }
        let grants = host.disk.grants(network);
        if grants.is_empty() && definition(host.db.store(), network).is_none() {
            return host.disk.forget_network(network).await;
        }
        let is_leased = |offset| grants.keys().any(|it| it.offsets().contains(&offset));
        for offset in known.history.surplus(is_leased) {
            host.disk.forget_use(network, offset).await?;
        }
        // Addresses that were used before make a reserve only if no block has unused ones.
        for reuses in [false, true] {
            known.reuses = reuses;
            if grants.is_empty() || !known.allocation().needs_block() {
                break;
            }
            let current = || {
                let mut known = host.known(place);
                known.reuses = reuses;
                known
            };
            match host.request_block(place, current).await {
                Ok(false) => continue,
                Ok(true) => {}
                Err(error) => self.reserved = Err(error),
            }
            break;
        }
        Ok(())
    }

    /// Resolves conflicts with the leases of other hosts, once two consecutive rounds have found the same conflicts.
    async fn resolve_overlaps(&mut self, place: Place<'_>) -> Result<(), WriteError> {
        let host = Arc::clone(&self.host);
        let _requests = host.requests.lock().await;
        let changes = host.known(place).pool().resolve_overlaps();
        let before = self.proposed.remove(place.network);
        if before.as_ref() == Some(&changes) {
            return host.apply(place, &changes).await;
        }
        if changes != Changes::default() {
            self.proposed.insert(place.network.clone(), changes);
        }
        Ok(())
    }
}

impl Host {
    /// Calls [`Host::resume`] if the other hosts may have dropped this host's leases.
    pub(super) async fn resume_after_absence(&self) -> Result<(), WriteError> {
        match self.is_current() {
            true => Ok(()),
            false => self.resume().await,
        }
    }

    /// Returns false if the other hosts may have dropped this host's leases. By default, they drop the leases of a
    /// failed host after 24 hours. To be safe, this function returns false after 20 hours without contact, and also if
    /// the clock was set back.
    fn is_current(&self) -> bool {
        let absence_max = self.db.protocol().node_reap_interval * 5 / 6;
        self.disk.last_contact().is_none_or(|last| {
            let absence = self.db.unix_time().checked_sub(last);
            absence.is_some_and(|absence| absence <= absence_max)
        })
    }

    /// Deletes unfinished requests, and the leases that the other hosts may have dropped while this host was absent.
    /// Endpoints keep their addresses.
    pub(super) async fn resume(&self) -> Result<(), WriteError> {
        let _requests = self.requests.lock().await;
        for network in self.networks() {
            if !self.db.is_attached(&network) {
                return Err(WriteError::NotAttached { network });
            }
        }
        let now = self.db.unix_time();
        let last = self.disk.last_contact();
        let is_current = self.is_current();
        let mut done = Ok(());
        for (network, subnets) in self.disk.networks() {
            let network = &network;
            done = done.and(self.resume_in(Place { network, subnets }, is_current).await);
        }
        for key in self.unknown_leases() {
            done = done.and(self.delete_record(&key).await);
        }
        let has_contact = self.db.peer_count(&cluster()) > 1;
        // With the default settings, the contact is stored once per hour.
        let period = self.db.protocol().node_reap_interval / 24;
        let is_due = last.is_none_or(|last| now.saturating_sub(last) >= period);
        // After a long absence, record a new contact only when all old leases are deleted, because the contact marks
        // the host's leases as valid again.
        let is_contact = match is_current {
            true => has_contact && is_due,
            false => done.is_ok(),
        };
        if is_contact {
            self.disk.set_last_contact(now).await?;
        }
        done
    }

    /// Does the work of [`Host::resume`] in one network. The caller holds the lock `requests`.
    async fn resume_in(&self, place: Place<'_>, is_current: bool) -> Result<(), WriteError> {
        let known = self.known(place);
        let mut changes = known.pool().resume(is_current);
        changes.write.extend(known.pool().missing_leases());
        let is_forgotten = |it: &Block| !it.is_single() && !known.granted.contains_key(it);
        let has_gap = changes.delete.iter().any(is_forgotten);
        self.apply(place, &changes).await?;
        if has_gap {
            self.disk.start_history(place).await?;
        }
        for block in self.disk.grants(place.network).into_keys() {
            if !self.known(place).granted.contains_key(&block) {
                self.disk.delete_grant(place.network, block).await?;
            }
        }
        Ok(())
    }

    /// Returns this host's lease records in networks for which its disk has no leases. Such records exist after the
    /// disk was replaced by an older copy.
    fn unknown_leases(&self) -> Vec<Key> {
        let networks = self.disk.networks();
        let me = self.db.id();
        let mut unknown = Vec::new();
        each_record(self.db.store(), &table(), "", |record, _| {
            let key = Key::new(record.key());
            let version = record.version();
            if let Ok(key) = key
                && let Some((network, lease)) = Lease::parse(&key, &version.owner, version.time)
                && lease.host == *me
                && networks.iter().all(|(other, _)| *other != network)
            {
                unknown.push(key);
            }
        });
        unknown
    }

    /// Makes changes of leases and endpoints. The caller holds the lock `requests`.
    async fn apply(&self, place: Place<'_>, changes: &Changes) -> Result<(), WriteError> {
        for block in &changes.write {
            self.write_lease(place, *block).await?;
        }
        for (offset, keeper) in &changes.lost {
            self.disconnect(place, *offset, keeper.as_str()).await?;
        }
        for block in &changes.delete {
            self.delete_lease(place, *block).await?;
        }
        Ok(())
    }

    /// Writes a lease without asking the other hosts.
    async fn write_lease(&self, place: Place<'_>, block: Block) -> Result<(), WriteError> {
        let key = Lease::key(place.network, block, self.db.id())?;
        self.leases.put(key.as_str(), &Vec::new()).await?;
        let grant = Grant {
            time: self.db.unix_time(),
            ..Grant::default()
        };
        self.disk.add_grant(place, block, &grant).await
    }

    /// Deletes a lease. An endpoint that has just got an address from it keeps that address under a lease of its own.
    pub(super) async fn delete_lease(
        &self,
        place: Place<'_>,
        block: Block,
    ) -> Result<(), WriteError> {
        self.disk.delete_grant(place.network, block).await?;
        let missing = self.known(place).pool().missing_leases();
        for single in &missing {
            self.write_lease(place, *single).await?;
        }
        if missing.contains(&block) {
            return Ok(());
        }
        let key = Lease::key(place.network, block, self.db.id())?;
        self.delete_record(&key).await
    }

    /// Deletes the record of one of this host's leases. The record can be hidden if it comes from an earlier run that
    /// is no longer on the disk. A hidden record is first rewritten to make it visible.
    async fn delete_record(&self, key: &Key) -> Result<(), WriteError> {
        let found = self.db.store().lookup(&cluster(), &table(), key);
        if matches!(found, Lookup::Hidden) {
            self.leases
                .unsynced()
                .put(key.as_str(), &Vec::new())
                .await?;
        }
        ignore_missing(self.leases.delete(key.as_str()).await)
    }

    /// Takes the address from an endpoint, because an endpoint on the host `keeper` has the same address. Deletes the
    /// endpoint's records, so that all hosts forward to the keeper.
    async fn disconnect(
        &self,
        place: Place<'_>,
        offset: u32,
        keeper: &str,
    ) -> Result<(), WriteError> {
        let network = place.network;
        let Some(endpoint) = self.disk.endpoints(network).remove(&offset) else {
            return Ok(());
        };
        let addresses = place.subnets.addresses(offset).collect();
        warn!(%network, %endpoint, ?addresses, keeper, "endpoint disconnected, because another host has given out its address");
        let lost = Disconnected {
            network: network.clone(),
            endpoint,
            addresses,
            keeper: keeper.parse()?,
        };
        // The balancer is not recorded as disconnected, because it gets another address by itself.
        if !self.is_balancer(&lost.endpoint) {
            self.disk.add_disconnected(&lost).await?;
        }
        for table in [peer_table(), endpoint_table()] {
            let records = self.db.typed_table::<Raw>(network, &table);
            let record = records.get(lost.endpoint.as_str()).ok().flatten();
            if let Some(record) = record.filter(|record| record.owner == *self.db.id()) {
                ignore_changed(records.delete_if(&record).await)?;
            }
        }
        let now = self.db.unix_time();
        self.disk.release(network, offset, now, true).await
    }
}
