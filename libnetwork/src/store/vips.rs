//! Remembers the VIPs of removed services, and moves services whose VIP was given out twice during a partition.
//!
//! If several services have the same VIP, the live host with the lowest id moves all but one of them. If a service has
//! the address of a container, the container's host moves the service.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use networkdb::internal::Node;
use networkdb::internal::engine::Digest;
use networkdb::{Entry, NetworkId, WriteError};
use tracing::info;

use super::commands::await_creation;
use super::leases::{container_addresses, reach};
use super::{ServiceStore, cluster, service_in, table};
use crate::model::ipam::overlaps::REQUEST_TIME_MAX;
use crate::model::services::{ServiceDefinition, with_shared_vip};
use crate::model::tables::delete;

/// Table with the names of ended services, under `NETWORK/VIP`.
const FREED: &str = "freed-vips";

/// Time for which clients may still use the VIP of an ended service.
const FREED_TIME: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Returns the freed VIPs of a network with the names of their services, the oldest first.
pub(super) fn freed(db: &Node, network: &NetworkId) -> Vec<(IpAddr, String)> {
    let mut entries: Vec<_> = table(db, FREED).prefix(&format!("{network}/")).collect();
    entries.sort_by_key(|it| it.full_version().time);
    let parse = |it: Entry<Vec<u8>>| {
        Some((
            it.key.as_str().rsplit_once('/')?.1.parse().ok()?,
            String::from_utf8(it.value).ok()?,
        ))
    };
    entries.into_iter().filter_map(parse).collect()
}

/// Makes the oldest freed VIP of a network an ordinary address. Returns false if there is none.
pub(super) async fn forget_oldest(db: &Node, network: &NetworkId) -> Result<bool, WriteError> {
    let Some((vip, _)) = freed(db, network).into_iter().next() else {
        return Ok(false);
    };
    delete(&table(db, FREED), &format!("{network}/{vip}"))
        .await
        .map(|()| true)
}

/// Result of the last search for VIPs that were given out twice.
#[derive(Debug, Default)]
pub(super) struct CheckedVips {
    /// Digest of all definitions and leases.
    digest: Option<Digest>,
    /// Services that this host has to move, with the time at which it first found them.
    disputed: Vec<(ServiceDefinition, Duration)>,
}

impl ServiceStore {
    /// Reserves the VIP of a service that is being removed, in case the service is created again.
    pub(super) async fn free_vip(
        &self,
        service: Option<&ServiceDefinition>,
    ) -> Result<(), WriteError> {
        let Some((ServiceDefinition { network, name, .. }, vip)) =
            service.and_then(|it| Some((it, it.vip?)))
        else {
            return Ok(());
        };
        let table = table(&self.node, FREED).unsynced();
        let value = name.as_str().as_bytes().to_vec();
        table
            .put_for(&format!("{network}/{vip}"), &value, FREED_TIME)
            .await
            .map(drop)
    }

    /// Gives a new VIP to each service whose VIP was in conflict in both this call and the previous call. If a
    /// container has just got the same address, this delay gives the container time to release it.
    pub(super) async fn separate_vips(
        &self,
        checked: &mut CheckedVips,
        now: Duration,
    ) -> Result<(), WriteError> {
        let digest = self.node.digest(&cluster());
        if digest == checked.digest && checked.disputed.is_empty() {
            return Ok(());
        }
        let mut services: BTreeMap<_, Vec<ServiceDefinition>> = BTreeMap::new();
        for service in self.known() {
            let of_network = services.entry(service.network.clone()).or_default();
            of_network.push(service);
        }
        let mut disputed = Vec::new();
        for (network, services) in &services {
            for service in self.disputed(network, services) {
                let earlier = checked.disputed.iter().find(|(it, _)| *it == service);
                let since = earlier.map(|(_, since)| *since);
                if let Some(since) = since
                    && self.await_rivals(&service, now - since).await
                    && self.is_disputed(&service)
                {
                    self.move_vip(&service).await?;
                }
                disputed.push((service, since.unwrap_or(now)));
            }
        }
        *checked = CheckedVips { digest, disputed };
        Ok(())
    }

    /// Returns the services of a network that this host has to move.
    fn disputed(
        &self,
        network: &NetworkId,
        services: &[ServiceDefinition],
    ) -> Vec<ServiceDefinition> {
        let mut shared = with_shared_vip(services);
        shared.retain(|_| {
            let peers = self.node.peers(&cluster());
            peers.first().is_some_and(|peer| peer.id == *self.node.id())
        });
        let used = container_addresses(&self.node, network);
        let is_disputed = |it: &&ServiceDefinition| {
            shared.contains(it) || it.vip.is_some_and(|vip| used.contains(&vip))
        };
        services.iter().filter(is_disputed).cloned().collect()
    }

    fn is_disputed(&self, service: &ServiceDefinition) -> bool {
        let network = &service.network;
        let disputed = self.disputed(network, &self.of_network(network));
        disputed.contains(service)
    }

    /// Waits until the creation of every service with this service's VIP has finished. Returns false if a creation may
    /// still be running on a host that cannot be asked.
    ///
    /// A service must not be moved during its creation. If the creation fails, the creator deletes only the version of
    /// the record that it wrote. The version that the move wrote would remain, and keep the refused service alive.
    async fn await_rivals(&self, service: &ServiceDefinition, age: Duration) -> bool {
        let mut rivals = self.of_network(&service.network);
        rivals.retain(|rival| rival.vip == service.vip);
        for rival in &rivals {
            await_creation(&self.records, &rival.key()).await;
        }
        // The wait above does not ask hosts that this host considers failed, although such a host may still be creating
        // its service. So if such a host wrote a record, wait until the longest possible creation has passed.
        let live = self.node.peers(&cluster());
        let record = |rival: &ServiceDefinition| self.records.get(&rival.key()).ok()?;
        let mut records = rivals.iter().filter_map(record);
        age >= REQUEST_TIME_MAX || records.all(|it| live.iter().any(|peer| peer.id == it.owner))
    }

    /// Gives another VIP to a service. Does nothing if the service has changed since it was read, or if no address is
    /// free.
    async fn move_vip(&self, service: &ServiceDefinition) -> Result<(), WriteError> {
        let mut reach = reach(&self.node).await.map_err(|_| WriteError::Closed)?;
        // No other host is asked for consent, so the VIP must not come from their blocks.
        reach.live.retain(|host| host == self.node.id());
        let record = self.records.get(&service.key()).ok().flatten();
        let record = record.filter(|record| service_in(record).as_ref() == Some(service));
        let (Some(record), Ok((_, network))) =
            (record, self.networks.record(service.network.as_str()))
        else {
            return Ok(());
        };
        let known = self.addresses(&network);
        let offset = known.allocation().next_vip(&service.name, 1, &reach);
        let Some(vip) = offset.and_then(|offset| network.subnets.addresses(offset).next()) else {
            return Ok(());
        };
        let network = &network.name;
        let name = &service.name;
        let vip = vip.addr();
        info!(%network, service = %name, %vip, "service moved to another VIP, because its address was given out twice");
        let moved = ServiceDefinition {
            vip: Some(vip),
            ..service.clone()
        };
        let moved = self.log.edited_record(moved);
        self.records.amend(&record, &moved).await?;
        Ok(())
    }
}
