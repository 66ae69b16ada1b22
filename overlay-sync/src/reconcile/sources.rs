//! Chooses the balancer's own address in each subnet, and publishes it in `overlay_peer_table` like the address of a
//! container. The address is leased from the address management if the host has one. Otherwise a free one is selected.
//!
//! Connections to backends come from this address, so other hosts need a row for it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use networkdb::{Key, NetworkId, NodeName};
use tracing::warn;

use super::network::{Isolating, Network};
use super::service_sync::ServiceSync;
use super::{Reconciler, Timing, advance, running_mut};
use crate::desired::Overlay;
use crate::kernel::{Kernel, RowKey};
use crate::model::mac::Mac;
use crate::model::record::PeerRecord;
use crate::model::vni::Vni;
use crate::service::source::{self, SourceLease, SourceLeases, SourceNeeds};

/// Delay before an unpublished record is returned again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Delay before an exhausted subnet is searched again.
const EXHAUSTED_RETRY_DELAY: Duration = Duration::from_secs(30);

/// A record to write to or delete from the table.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct PendingRecord {
    pub(super) key: Key,
    /// The record to write, or `None` to delete the record.
    pub(super) record: Option<PeerRecord>,
}

/// The selection of the balancer's addresses in one network.
#[derive(Debug)]
pub(super) struct Sources {
    network: NetworkId,
    /// This node. The keys of its records contain its name.
    node: NodeName,
    batch_window: Duration,
    /// True if the balancer needs an address for the checks of containers, even without services.
    pub(super) has_discovery: bool,
    /// Subnets in which the balancer needs an address, each with the address that it uses.
    needs: BTreeMap<IpNet, Option<IpAddr>>,
    /// The answer of the address management for each subnet in `needs`; `None` if the host has no address management.
    pub(super) leases: Option<BTreeMap<IpNet, SourceLease>>,
    /// The balancer's own records to write to or delete from the table.
    pub(super) pending_records: Vec<PendingRecord>,
    /// Subnets without a free address for the balancer.
    pub(super) exhausted_subnets: BTreeSet<IpNet>,
    /// Time of the next selection; `None` while nothing has changed.
    pub(super) due: Option<Instant>,
    /// From this time on, an address is selected even if some records are not known yet.
    unsettled_from: Instant,
}

/// One subnet, with the records and services that have addresses in it.
struct Subnet<'a> {
    net: IpNet,
    vni: Vni,
    /// Key of the balancer's record for this subnet.
    key: Key,
    overlay: &'a Overlay,
    sync: &'a ServiceSync,
}

impl<K: Kernel> Reconciler<K> {
    /// Returns the subnets in which the balancer needs an address.
    pub(crate) fn source_needs(&self) -> SourceNeeds {
        let mut needs = SourceNeeds::new();
        for (id, network) in self.running_networks() {
            let of_network = network.sources.needs.iter();
            needs.extend(of_network.map(|(subnet, ip)| ((id.clone(), *subnet), *ip)));
        }
        needs
    }

    /// Replaces the leased addresses. From the first call on, the balancer waits for the answer of the address
    /// management before it selects an address.
    pub(crate) fn set_source_leases(&mut self, leases: SourceLeases) {
        let now = self.clock.now();
        for (id, network) in running_mut(&mut self.networks) {
            let leases = Some(leases_in(&leases, id));
            if network.sources.leases != leases {
                network.sources.leases = leases;
                network.sources.schedule(now);
            }
        }
        self.source_leases = Some(leases);
    }
}

impl Network {
    /// Selects the balancer's addresses, and passes them to the services.
    pub(super) fn select_addresses(&mut self, now: Instant) {
        let is_settling = self.is_settling();
        let paths = self.return_paths();
        let sources = &mut self.sources;
        sources.reset();
        match &mut self.service_sync {
            Some(sync) => {
                let published = sources.select(&self.overlay, sync, &self.rules, is_settling, now);
                sync.set_return_paths(paths, now);
                sync.set_sources(published, now);
                sync.change(now, |it| it.keep_sources(sources.has_discovery));
            }
            None => sources.withdraw(&self.overlay),
        }
        if !sources.pending_records.is_empty() {
            sources.due = Some(now + RETRY_DELAY);
        }
    }
}

impl Sources {
    pub(super) fn new(network: NetworkId, node: NodeName, timing: &Timing, now: Instant) -> Self {
        Self {
            network,
            node,
            batch_window: timing.batch_window,
            has_discovery: false,
            leases: None,
            needs: BTreeMap::new(),
            pending_records: Vec::new(),
            exhausted_subnets: BTreeSet::new(),
            due: Some(now),
            unsettled_from: now + timing.detection / 2,
        }
    }

    /// Schedules [`Network::select_addresses`]. Changes that follow closely share one run.
    pub(super) fn schedule(&mut self, now: Instant) {
        advance(&mut self.due, now + self.batch_window);
    }

    /// Forgets the results of the last selection.
    fn reset(&mut self) {
        self.due = None;
        self.pending_records.clear();
        self.exhausted_subnets.clear();
        self.needs.clear();
    }

    /// Lists the balancer's records for deletion, because load balancing is off.
    fn withdraw(&mut self, overlay: &Overlay) {
        for subnet in overlay.config.subnets() {
            let key = source::record_key(&self.node, &subnet.trunc());
            if overlay.claim(&key).is_some() {
                self.pending_records
                    .push(PendingRecord { key, record: None });
            }
        }
    }

    /// Lists the records to write, and returns the addresses that are published already.
    fn select(
        &mut self,
        overlay: &Overlay,
        sync: &ServiceSync,
        rules: &Isolating,
        is_settling: bool,
        now: Instant,
    ) -> BTreeMap<IpNet, IpAddr> {
        let mut needed = sync.services.needed_sources();
        let first = overlay.config.subnets().next();
        needed.extend(first.filter(|_| self.has_discovery).map(IpNet::trunc));
        let mut published = BTreeMap::new();
        for (net, vni) in overlay.config.subnets_with_vni() {
            let key = source::record_key(&self.node, &net);
            let subnet = Subnet {
                net,
                vni,
                key,
                overlay,
                sync,
            };
            match subnet.published_record() {
                Some(record) => {
                    let own = record.endpoint.addr();
                    published.insert(net, own);
                    self.needs.insert(net, Some(own));
                    if matches!(self.lease(&net), Some(SourceLease::Address(ip)) if ip != own) {
                        self.request_address(subnet, is_settling, now);
                    } else if rules.lacks_access(&subnet.key) {
                        self.pending_records.push(PendingRecord {
                            key: subnet.key,
                            record: Some(*record),
                        });
                    }
                }
                // The balancer has no correct record. Write one if a service needs it. Also rewrite an outdated record
                // that no service needs: such a record is never deleted, so it must follow a new address of this host.
                None if needed.contains(&net) || overlay.visible_record(&subnet.key).is_some() => {
                    self.needs.insert(net, subnet.held_address());
                    self.request_address(subnet, is_settling, now);
                }
                None => {}
            }
        }
        published
    }

    /// Returns the answer of the address management for a subnet, or `None` while it has not answered.
    fn lease(&self, subnet: &IpNet) -> Option<SourceLease> {
        match &self.leases {
            Some(leases) => leases.get(subnet).copied(),
            None => Some(SourceLease::Unmanaged),
        }
    }

    /// Chooses the balancer's address in a subnet, and lists its record. Lists nothing while the choice has to wait.
    fn request_address(&mut self, subnet: Subnet<'_>, is_settling: bool, now: Instant) {
        let net = subnet.net;
        let kept = subnet.held_address();
        let lease = self.lease(&net);
        let is_leased = matches!(lease, Some(SourceLease::Address(_)));
        if kept.is_none() && !is_leased && is_settling && now < self.unsettled_from {
            self.due = Some(self.unsettled_from);
            return;
        }
        let chosen = match lease {
            // The leased address is taken. Wait until the address management sends another lease.
            Some(SourceLease::Address(ip)) if subnet.is_taken(ip) => return,
            Some(SourceLease::Address(ip)) => Some(ip),
            None if kept.is_none() => return,
            Some(SourceLease::Exhausted) | None => kept,
            Some(SourceLease::Unmanaged) => {
                kept.or_else(|| source::choose_address(&self.node, &net, |ip| subnet.is_taken(ip)))
            }
        };
        let Some(endpoint) = chosen.and_then(|ip| IpNet::new(ip, net.prefix_len()).ok()) else {
            warn!(network = %self.network, subnet = %net, "no free address for the balancer of this host");
            self.due = Some(now + EXHAUSTED_RETRY_DELAY);
            self.exhausted_subnets.insert(net);
            return;
        };
        let local = subnet.overlay.underlay.local;
        let record = PeerRecord {
            endpoint,
            mac: Mac::of_bridge(subnet.vni, local),
            vtep: local,
            moves: 0,
        };
        self.pending_records.push(PendingRecord {
            key: subnet.key,
            record: Some(record),
        });
    }
}

impl<'a> Subnet<'a> {
    /// Returns the balancer's record if it is correct, and no other endpoint claims its address.
    fn published_record(&self) -> Option<&'a PeerRecord> {
        let record = self.overlay.visible_record(&self.key)?;
        let ip = record.endpoint.addr();
        let local = self.overlay.underlay.local;
        // The MAC address of the bridge is derived from the address of the host.
        let is_local = record.vtep == local && record.mac == Mac::of_bridge(self.vni, local);
        (is_local && self.net.contains(&ip) && !self.is_taken(ip)).then_some(record)
    }

    /// Returns the address that the balancer has in the kernel, if it is free. Existing connections come from that address.
    fn held_address(&self) -> Option<IpAddr> {
        let held = self.sync.last_known.config.sources.get(&self.net);
        held.copied().filter(|ip| !self.is_taken(*ip))
    }

    /// Returns true if an address is reserved, or belongs to another endpoint or to a service.
    fn is_taken(&self, ip: IpAddr) -> bool {
        let winner = self.overlay.winner(RowKey::Neighbour(self.vni, ip));
        winner.is_some_and(|(winner, _)| *winner != self.key)
            || self.overlay.config.reserved(ip).is_some()
            || self.sync.services.has_address(ip)
    }
}

/// Returns the leases for the subnets of one network.
pub(super) fn leases_in(
    leases: &SourceLeases,
    network: &NetworkId,
) -> BTreeMap<IpNet, SourceLease> {
    let own = leases.iter().filter(|((of, _), _)| of == network);
    own.map(|((_, subnet), lease)| (*subnet, *lease)).collect()
}
