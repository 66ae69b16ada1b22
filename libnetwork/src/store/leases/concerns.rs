//! Detects the changes that affect the addresses of this host, so that unrelated leases and containers do not trigger a
//! scan of all leases.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

use networkdb::internal::engine::{Digest, Lookup};
use networkdb::internal::node::{WatchEvent, WatchFilter};
use networkdb::{Closed, Key, NetworkId, TableName};
use overlay_sync::model::record::{EndpointRecord, PEER_TABLE, PeerRecord};

use super::{Host, cluster, table};
use crate::model::addresses::Subnets;
use crate::model::ipam::leases::Lease;
use crate::model::tables::{NETWORKS, SERVICES, endpoint_table, peer_table, table_name};

/// A fingerprint of all visible records that affect the addresses of this host.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Inputs {
    /// The digests of this host's local tables, of the networks and of the services.
    digests: [Option<Digest>; 3],
    networks: Vec<NetworkId>,
    concerns: u64,
}

/// A cache of this host's addresses, valid while the digest of its local tables is unchanged.
#[derive(Debug, Default)]
struct OwnAddresses {
    digest: Option<Digest>,
    /// For each network that was read: its subnets, and the offsets of this host's leases and endpoints.
    networks: BTreeMap<NetworkId, (Subnets, Vec<Range<u32>>)>,
}

impl OwnAddresses {
    /// Returns the subnets of a network and this host's offsets in them. Returns `None` if this host has no leases
    /// there.
    fn of(&mut self, host: &Host, network: &NetworkId) -> Option<&(Subnets, Vec<Range<u32>>)> {
        let digest = host.db.digest(&host.disk.network);
        if std::mem::replace(&mut self.digest, digest) != digest {
            self.networks.clear();
        }
        if !self.networks.contains_key(network) {
            let subnets = host.disk.subnets(network)?;
            let blocks = host.disk.grants(network).into_keys().map(|it| it.offsets());
            let endpoints = host
                .disk
                .endpoints(network)
                .into_keys()
                .map(|it| it..it.saturating_add(1));
            self.networks.insert(
                network.clone(),
                (subnets, blocks.chain(endpoints).collect()),
            );
        }
        self.networks.get(network)
    }
}

impl Host {
    pub(super) fn inputs(&self) -> Inputs {
        let defined = |name| self.db.table_digest(&cluster(), &table_name(name));
        Inputs {
            digests: [
                self.db.digest(&self.disk.network),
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
                table: Some(table),
                members,
                ..WatchFilter::default()
            })
        };
        let mut leases = watch(table(), true).await?;
        let mut peers = watch(peer_table(), false).await?;
        let mut endpoints = watch(endpoint_table(), false).await?;
        let mut own = OwnAddresses::default();
        loop {
            let event = tokio::select! {
                biased;
                event = leases.next() => event,
                event = peers.next() => event,
                event = endpoints.next() => event,
            };
            let is_concerned = match event.ok_or(Closed)? {
                WatchEvent::Change(it) => {
                    self.is_concerned(&mut own, &it.network, &it.table, &it.key)
                }
                // A new member can be ignored, because its records arrive as separate events.
                WatchEvent::MemberUp { .. } => false,
                // A failed node with our name may be this host's identity from before it lost its disk.
                WatchEvent::MemberDown { node, .. } => node.name() == self.db.id().name(),
                WatchEvent::Resync | WatchEvent::Lost(_) => true,
            };
            self.concerns
                .fetch_add(is_concerned.into(), Ordering::Relaxed);
        }
    }

    fn is_concerned(
        &self,
        own: &mut OwnAddresses,
        network: &NetworkId,
        table: &TableName,
        key: &Key,
    ) -> bool {
        if *table == super::table() {
            let leased = Lease::place_in(key);
            return leased.is_some_and(|(network, block)| {
                let leased = block.offsets();
                let held = own.of(self, &network);
                held.is_some_and(|(_, held)| {
                    held.iter()
                        .any(|it| it.start < leased.end && leased.start < it.end)
                })
            });
        }
        let Some((subnets, held)) = own.of(self, network) else {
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
        offset.is_some_and(|offset| held.iter().any(|it| it.contains(&offset)))
    }
}
