//! Keeps the definitions that a host uses.
//!
//! * It is attached to [`CLUSTER`](super::CLUSTER), and publishes its own record there.
//! * It writes the definition of a network again while it is attached to it. Another host may have removed the definition
//!   because it did not know of this one. Each network therefore has a copy of its definition in a table of its own.
//! * If services got the same VIP during a partition, the live host with the lowest id moves all but one. If a service got
//!   the address of a container, the host of the container moves the service.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use networkdb::internal::engine::Digest;
use networkdb::{Closed, NetworkError, NetworkId, Raw, Table, WriteError};
use overlay_sync::pace::{calm_factor, until_beat};
use tokio::time::{MissedTickBehavior, interval};
use tracing::{debug, info};

use super::leases::{Known, container_addresses, reach};
use super::{COPY_TABLE, ChangeError, Definitions, service_in, table_name};
use crate::definitions::NetworkDefinition;
use crate::services::{ServiceDefinition, with_shared_vip};

/// Interval between two checks.
const PERIOD: Duration = Duration::from_secs(1);

/// Number of checks between two searches for stale records of hosts, and for copies of definitions that have changed. The
/// latter grows with the number of networks.
const STALE_CHECKS: u64 = 10;

/// Time after its start in which a host leaves the networks that only its stored state says it uses.
const RESUME_TIME: Duration = Duration::from_secs(20);

/// Result of the last search for VIPs that were given out twice.
#[derive(Debug, Default)]
struct CheckedVips {
    /// Digest of all definitions and leases.
    digest: Option<Digest>,
    /// Services with the address of a container of this host.
    disputed: Vec<ServiceDefinition>,
}

impl Definitions {
    /// Publishes the record of this host, and keeps the definitions that are in use. Ends when the node stops.
    pub async fn maintain(self) {
        let mut tick = interval(PERIOD);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut checked, mut stale) = (CheckedVips::default(), Vec::new());
        let mut resumed: BTreeSet<NetworkId> = self.resumed.iter().cloned().collect();
        let (mut local, mut kept) = (self.local.subscribe(), None);
        for check in 1_u64.. {
            tokio::select! {
                biased;
                _ = tick.tick() => tick.reset_after(until_beat(self.node.unix_time(), PERIOD)),
                _ = local.changed() => {}
            }
            let status = match self.node.status().await {
                Ok(status) if status.has_left => continue,
                Ok(status) => status,
                Err(Closed) => return,
            };
            resumed.retain(|network| status.uptime < RESUME_TIME && self.node.is_attached(network));
            match self.attach().await {
                Ok(()) => {}
                Err(NetworkError::Closed) => return,
                Err(error) => {
                    debug!(%error, "no definitions yet");
                    continue;
                }
            }
            if let Err(error) = self.publish_host(status).await {
                debug!(%error, "could not publish the record of this host; trying again");
            }
            if check.is_multiple_of(STALE_CHECKS) {
                match self.delete_stale_hosts(&stale).await {
                    Ok(found) => stale = found,
                    Err(error) => {
                        debug!(%error, "could not delete the record of a host; trying again")
                    }
                }
            }
            let state = (
                self.node.digest(&self.cluster),
                self.node.networks(),
                resumed.len(),
            );
            let copy_checks = STALE_CHECKS * u64::from(calm_factor(state.1.len()));
            if kept.as_ref() != Some(&state) || check.is_multiple_of(copy_checks) {
                let done = self.keep_used_networks(&resumed).await;
                let done = done.inspect_err(
                    |error| debug!(%error, "could not keep a definition; trying again"),
                );
                kept = done.ok().map(|()| state);
            }
            if let Err(error) = self.separate_vips(&mut checked).await {
                debug!(%error, "could not move a VIP; trying again");
            }
        }
    }

    /// Attaches this host to a network before it has an endpoint there. From now on the network stays defined, also if another
    /// host removes it at this moment.
    pub async fn join(&self, network: &NetworkDefinition) -> Result<(), ChangeError> {
        let id = network.id();
        if !self.node.is_attached(&id) {
            // The creation of the network can still fail, and another one can get its name.
            self.await_creation(&self.networks, id.as_str()).await;
            self.network_record(id.as_str())?;
        }
        match self.node.join_network(&id).await {
            // Missing entries arrive later.
            Ok(())
            | Err(NetworkError::AlreadyAttached { .. } | NetworkError::Incomplete { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        let copies = self.copies(&id);
        if copies.get(id.as_str()).is_ok_and(|copy| copy.is_none()) {
            copies.put(id.as_str(), &network.encode()).await?;
        }
        self.keep_encryption(&id).await?;
        Ok(())
    }

    /// Returns the table in which a network has its own definition.
    pub(super) fn copies(&self, network: &NetworkId) -> Table<Raw> {
        self.node.typed_table(network, &table_name(COPY_TABLE))
    }

    /// Copies the definitions of the networks that this host is attached to, and writes those again that were removed.
    ///
    /// It may not use the `resumed` ones: after a restored backup, it is attached to networks that it has left since.
    async fn keep_used_networks(&self, resumed: &BTreeSet<NetworkId>) -> Result<(), WriteError> {
        for network in self.node.networks() {
            self.keep_encryption(&network).await?;
            let (key, copies) = (network.as_str(), self.copies(&network));
            let (Ok(defined), Ok(copy)) = (self.networks.get(key), copies.get(key)) else {
                continue;
            };
            match (defined, copy) {
                (None, Some(copy)) if !resumed.contains(&network) => {
                    info!(%network, "network defined again, because this host uses it");
                    self.networks.put(key, &copy.value).await?;
                }
                (Some(defined), copy)
                    if copy.as_ref().map(|copy| &copy.value) != Some(&defined.value) =>
                {
                    copies.put(key, &defined.value).await?;
                }
                (Some(_) | None, _) => {}
            }
        }
        Ok(())
    }

    /// Moves services whose VIP another service has, or a container of this host. `checked` is the state of the last call.
    async fn separate_vips(&self, checked: &mut CheckedVips) -> Result<(), WriteError> {
        let digest = self.node.digest(&self.cluster);
        if digest == checked.digest && checked.disputed.is_empty() {
            return Ok(());
        }
        let peers = self.node.peers(&self.cluster);
        let is_first = peers.first().is_some_and(|peer| peer.id == *self.node.id());
        let mut services: BTreeMap<_, Vec<ServiceDefinition>> = BTreeMap::new();
        for service in self.known_services() {
            let of_network = services.entry(service.network.clone()).or_default();
            of_network.push(service);
        }
        let mut disputed = Vec::new();
        for (network, services) in &services {
            for service in with_shared_vip(services).into_iter().filter(|_| is_first) {
                self.move_vip(service).await?;
            }
            let used = container_addresses(&self.node, network);
            let is_used = |it: &&ServiceDefinition| it.vip.is_some_and(|vip| used.contains(&vip));
            disputed.extend(services.iter().filter(is_used).cloned());
        }
        // A container that has just got the address gives way, and a service that is being created is rejected.
        for service in disputed.iter().filter(|it| checked.disputed.contains(it)) {
            self.await_creation(&self.services, &service.key()).await;
            self.move_vip(service).await?;
        }
        *checked = CheckedVips { digest, disputed };
        Ok(())
    }

    /// Gives another VIP to a service, unless it has changed or no address is free.
    async fn move_vip(&self, service: &ServiceDefinition) -> Result<(), WriteError> {
        let mut reach = reach(&self.node).await.map_err(|_| WriteError::Closed)?;
        // No host is asked, so the blocks of all others are closed.
        reach.live.retain(|host| host == self.node.id());
        let record = self.services.get(&service.key()).ok().flatten();
        let record = record.filter(|record| service_in(record).as_ref() == Some(service));
        let (Some(record), Ok((_, network))) =
            (record, self.network_record(service.network.as_str()))
        else {
            return Ok(());
        };
        let known = Known::of(&self.node, &network);
        let offset = known.allocation().next_vip(&service.name, 1, &reach);
        let Some(vip) = offset.and_then(|offset| network.subnets.addresses(offset).next()) else {
            return Ok(());
        };
        let (network, name, vip) = (&network.name, &service.name, vip.addr());
        info!(%network, service = %name, %vip, "service moved to another VIP, because its address was given out twice");
        let moved = ServiceDefinition {
            vip: Some(vip),
            ..service.clone()
        };
        self.services.update_if(&record, &moved.encode()).await?;
        Ok(())
    }
}
