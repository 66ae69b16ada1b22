//! Notices the changes that concern the addresses of this host. A lease or a container elsewhere then costs it no pass over all others.

use std::ops::Range;
use std::sync::atomic::Ordering;

use networkdb::internal::engine::{Digest, Lookup};
use networkdb::internal::node::{WatchEvent, WatchFilter};
use networkdb::{Closed, Key, NetworkId, TableName};
use overlay_sync::record::{ENDPOINT_TABLE, EndpointRecord, PEER_TABLE, PeerRecord};

use super::{Host, cluster, table};
use crate::leases::Lease;
use crate::tables::{NETWORKS, SERVICES, table_name};

/// While it stays the same, no visible record has changed that concerns the addresses of this host.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Inputs {
    /// The digests of its disk, and of the definitions.
    digests: [Option<Digest>; 3],
    networks: Vec<NetworkId>,
    concerns: u64,
}

impl Host {
    pub(super) fn inputs(&self) -> Inputs {
        let defined = |name| self.db.table_digest(&cluster(), &table_name(name));
        Inputs {
            digests: [
                self.db.digest(self.disk.network()),
                defined(NETWORKS),
                defined(SERVICES),
            ],
            networks: self.db.networks(),
            concerns: self.concerns.load(Ordering::Relaxed),
        }
    }

    /// Counts the changes that concern this host, until the node stops.
    pub(super) async fn count_concerns(&self) -> Result<(), Closed> {
        let watch = |table, members| {
            self.db.watch(WatchFilter {
                network: None,
                table: Some(table),
                members,
            })
        };
        let named = |name| TableName::new(name).expect("a short name");
        let mut leases = watch(table(), true).await?;
        let mut peers = watch(named(PEER_TABLE), false).await?;
        let mut endpoints = watch(named(ENDPOINT_TABLE), false).await?;
        loop {
            let event = tokio::select! {
                biased;
                event = leases.next() => event,
                event = peers.next() => event,
                event = endpoints.next() => event,
            };
            let is_concerned = match event.ok_or(Closed)? {
                WatchEvent::Change(it) => self.is_concerned(&it.network, &it.table, &it.key),
                // The records of a new member follow as changes.
                WatchEvent::MemberUp { .. } => false,
                // It may be this host before it lost its disk.
                WatchEvent::MemberDown { node, .. } => node.name() == self.db.id().name(),
                WatchEvent::Resync | WatchEvent::Lost(_) => true,
            };
            self.concerns
                .fetch_add(is_concerned.into(), Ordering::Relaxed);
        }
    }

    fn is_concerned(&self, network: &NetworkId, table: &TableName, key: &Key) -> bool {
        if *table == super::table() {
            let leased = Lease::place_in(key);
            return leased
                .is_some_and(|(network, block)| self.has_some_of(&network, &block.offsets()));
        }
        let Some(subnets) = self.disk.subnets(network) else {
            return false;
        };
        let Lookup::Visible { value, .. } = self.db.lookup(network, table, key) else {
            return self.disk.offset_of(network, key).is_some();
        };
        let address = match table.as_str() {
            PEER_TABLE => PeerRecord::decode(&value).ok().map(|it| it.endpoint.addr()),
            _ => EndpointRecord::decode(&value)
                .ok()
                .and_then(|it| it.virtual_ip),
        };
        let offset = address.and_then(|it| subnets.offset_of(it));
        offset.is_some_and(|it| self.has_some_of(network, &(it..it.saturating_add(1))))
    }

    /// Returns true if a lease or an endpoint of this host has one of some addresses.
    fn has_some_of(&self, network: &NetworkId, offsets: &Range<u32>) -> bool {
        let mut blocks = self.disk.grants(network).into_keys().map(|it| it.offsets());
        blocks.any(|it| it.start < offsets.end && offsets.start < it.end)
            || self
                .disk
                .endpoints(network)
                .range(offsets.clone())
                .next()
                .is_some()
    }
}
