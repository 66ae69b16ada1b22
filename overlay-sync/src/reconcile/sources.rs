//! The balancer's own address in each subnet: takes the leased one or selects a free one, and publishes it in the table of endpoints.
//!
//! Connections to backends come from this address, so other hosts need a row for it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use networkdb::{Key, NetworkId};
use tracing::warn;

use super::network::Network;
use super::{AttachedNetwork, Reconciler};
use crate::kernel::{Kernel, RowKey};
use crate::mac::Mac;
use crate::record::PeerRecord;
use crate::service::source::{self, SourceLease, SourceLeases, SourceNeeds};
use crate::vni::Vni;

/// Delay before an unpublished record is returned again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Delay before an exhausted subnet is searched again.
const EXHAUSTED_RETRY_DELAY: Duration = Duration::from_secs(30);

/// A record to write to or delete from the table.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct PendingRecord {
    pub(super) key: Key,
    /// None to delete the record.
    pub(super) record: Option<PeerRecord>,
}

impl<K: Kernel> Reconciler<K> {
    /// Returns the subnets in which the balancer needs an address.
    pub(crate) fn source_needs(&self) -> SourceNeeds {
        let mut needs = SourceNeeds::new();
        for (id, network) in self.running_networks() {
            let of_network = network.source_needs.iter();
            needs.extend(of_network.map(|(subnet, ip)| ((id.clone(), *subnet), *ip)));
        }
        needs
    }

    /// Replaces the leased addresses. From the first call on, the balancer selects no address without an answer.
    pub(crate) fn set_source_leases(&mut self, leases: SourceLeases) {
        let now = self.clock.now();
        for (id, entry) in &mut self.networks {
            let leases = Some(leases_in(&leases, id));
            if let AttachedNetwork::Running(network) = entry
                && network.source_leases != leases
            {
                network.source_leases = leases;
                network.schedule_address_selection(now);
            }
        }
        self.source_leases = Some(leases);
    }
}

impl Network {
    /// Schedules [`Network::select_addresses`]. Changes that follow closely share one run.
    pub(super) fn schedule_address_selection(&mut self, now: Instant) {
        let due = now + self.timing.batch_window;
        self.selection_due = Some(self.selection_due.map_or(due, |at| at.min(due)));
    }

    /// Selects the balancer's addresses and lists the records to write or delete.
    pub(super) fn select_addresses(&mut self, now: Instant) {
        self.selection_due = None;
        self.pending_records.clear();
        self.exhausted_subnets.clear();
        self.source_needs.clear();
        let needed = self.service_sync.as_ref().map(|service_sync| {
            let mut needed = service_sync.services.needed_sources();
            let first = self.config.subnets().next().filter(|_| self.has_discovery);
            needed.extend(first.map(IpNet::trunc));
            needed
        });
        let mut sources = BTreeMap::new();
        let all: Vec<(IpNet, Vni)> = self
            .config
            .segments
            .iter()
            .flat_map(|segment| {
                let subnets = segment.subnets.iter();
                subnets.map(|subnet| (subnet.trunc(), segment.vni))
            })
            .collect();
        for (subnet, vni) in all {
            let key = source::record_key(&self.node, &subnet);
            match &needed {
                None if self.overlay.claim(&key).is_some() => {
                    self.pending_records
                        .push(PendingRecord { key, record: None });
                }
                Some(needed) => {
                    let own = self.published_address(&key, &subnet, vni);
                    sources.extend(own.map(|ip| (subnet, ip)));
                    if own.is_some() || needed.contains(&subnet) {
                        let current = own.or_else(|| self.held_address(&key, &subnet, vni));
                        self.source_needs.insert(subnet, current);
                    }
                    let is_replaced = matches!(self.lease(&subnet), Some(SourceLease::Address(ip)) if own != Some(ip));
                    if (own.is_none() && needed.contains(&subnet)) || (own.is_some() && is_replaced)
                    {
                        self.request_address(key, subnet, vni, now);
                    } else if own.is_some() && self.lacks_access(&key) {
                        let record = self
                            .overlay
                            .claim(&key)
                            .and_then(|it| it.record.clone().ok());
                        self.pending_records.push(PendingRecord { key, record });
                    }
                }
                None => {}
            }
        }
        if !self.pending_records.is_empty() {
            self.selection_due = Some(now + RETRY_DELAY);
        }
        let paths = self.return_paths();
        if let Some(service_sync) = &mut self.service_sync {
            service_sync.set_return_paths(paths, now);
            service_sync.set_sources(sources, now);
            service_sync.change(now, |it| it.keep_sources(self.has_discovery));
        }
    }

    /// Returns the balancer's address in a subnet if it is published and no other endpoint claims it.
    fn published_address(&self, key: &Key, subnet: &IpNet, vni: Vni) -> Option<IpAddr> {
        let record = self.overlay.claim(key)?.record.as_ref().ok()?;
        let ip = record.endpoint.addr();
        // The MAC address of the bridge follows the address of the host.
        let local = (
            self.underlay.local,
            Mac::of_bridge(vni, self.underlay.local),
        );
        let is_right = (record.vtep, record.mac) == local && subnet.contains(&ip);
        (is_right && !self.is_taken(key, ip, vni)).then_some(ip)
    }

    fn is_taken(&self, key: &Key, ip: IpAddr, vni: Vni) -> bool {
        let winner = self.overlay.winner(RowKey::Neighbour(vni, ip));
        let mut segments = self.config.segments.iter();
        let services = self
            .service_sync
            .as_ref()
            .map(|service_sync| &service_sync.services);
        winner.is_some_and(|(winner, _)| winner != key)
            || segments.any(|segment| segment.reserved(ip).is_some())
            || services.is_some_and(|services| services.has_address(ip))
    }

    /// Returns the answer for a subnet, `None` while there is none.
    fn lease(&self, subnet: &IpNet) -> Option<SourceLease> {
        match &self.source_leases {
            Some(leases) => leases.get(subnet).copied(),
            None => Some(SourceLease::Unmanaged),
        }
    }

    /// Returns the address that the balancer has in the kernel, if it is free. Existing connections come from it.
    fn held_address(&self, key: &Key, subnet: &IpNet, vni: Vni) -> Option<IpAddr> {
        let held = self
            .service_sync
            .as_ref()?
            .last_known
            .config
            .sources
            .get(subnet);
        held.copied().filter(|ip| !self.is_taken(key, *ip, vni))
    }

    fn request_address(&mut self, key: Key, subnet: IpNet, vni: Vni, now: Instant) {
        let is_free = |ip: &IpAddr| !self.is_taken(&key, *ip, vni);
        let kept = self.held_address(&key, &subnet, vni);
        let is_leased = matches!(self.lease(&subnet), Some(SourceLease::Address(_)));
        if kept.is_none() && !is_leased && self.is_settling() && now < self.selection_from {
            self.selection_due = Some(self.selection_from);
            return;
        }
        let chosen = match self.lease(&subnet) {
            Some(SourceLease::Address(ip)) if is_free(&ip) => Some(ip),
            // Another lease follows.
            Some(SourceLease::Address(_)) => return,
            None if kept.is_none() => return,
            Some(SourceLease::Exhausted) | None => kept,
            Some(SourceLease::Unmanaged) => {
                kept.or_else(|| source::choose_address(&self.node, &subnet, |ip| !is_free(&ip)))
            }
        };
        let Some(endpoint) = chosen.and_then(|ip| IpNet::new(ip, subnet.prefix_len()).ok()) else {
            warn!(network = %self.id, %subnet, "no free address for the balancer of this host");
            self.selection_due = Some(now + EXHAUSTED_RETRY_DELAY);
            self.exhausted_subnets.insert(subnet);
            return;
        };
        let record = PeerRecord {
            endpoint,
            mac: Mac::of_bridge(vni, self.underlay.local),
            vtep: self.underlay.local,
            moves: 0,
        };
        self.pending_records.push(PendingRecord {
            key,
            record: Some(record),
        });
    }
}

/// Returns the answers for the subnets of one network.
pub(super) fn leases_in(
    leases: &SourceLeases,
    network: &NetworkId,
) -> BTreeMap<IpNet, SourceLease> {
    let own = leases.iter().filter(|((of, _), _)| of == network);
    own.map(|((_, subnet), lease)| (*subnet, *lease)).collect()
}
