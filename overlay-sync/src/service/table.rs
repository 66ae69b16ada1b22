//! Computes the desired load balancing state of one network from its endpoint records.
//!
//! A service consists of all records with the same service id. Its VIP, name and ports come from its definition.
//! Without a definition, they come from its newest record.
//!
//! The backends of a service are addresses, not records. A backend is active if any of its records is enabled, so an
//! address that is used again gets connections at once, whatever its older records say. If all of its records are
//! disabled, the backend is *draining*: it keeps its connections until they close or the drain time is over. A backend
//! without records is removed at once.
//!
//! Several services may claim the same endpoint address, VIP or published port. For a VIP or a port, a service with a
//! definition wins. In all other cases the newest record wins, so that all hosts agree.

mod records;
mod settings;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use networkdb::internal::Version;
use networkdb::{Key, NodeId};

use self::records::Records;
pub(crate) use self::view::ServiceView;
pub(crate) use self::view::{Backend, BackendState};
use super::{BalancerConfig, DefinedService, Frontend, Standby, Target};
use crate::model::network::NetworkConfig;
use crate::model::record::{EndpointRecord, EndpointRecordError};
use crate::model::vni::Vni;

/// Endpoint record with its version and owner, which decide conflicts.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ServiceClaim {
    /// Parsed record, or the reason why it is invalid.
    pub record: Result<EndpointRecord, EndpointRecordError>,
    /// Version of the entry.
    pub version: Version,
    /// Node that wrote the entry.
    pub owner: NodeId,
}

/// Reason why a record is not used for load balancing.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum ServiceRejection {
    /// The record is invalid.
    #[error(transparent)]
    Record(#[from] EndpointRecordError),
    /// No segment of the network contains the address.
    #[error("endpoint address {0} is in no subnet of the network")]
    NoSegment(IpAddr),
    /// The address is reserved.
    #[error("endpoint address {0} is {1}")]
    Reserved(IpAddr, &'static str),
}

/// Reason why a service does not get a frontend.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum FrontendRejection {
    /// No segment of the network contains the VIP.
    #[error("{0} is in no subnet of the network")]
    NoSegment(IpAddr),
    /// The VIP is reserved.
    #[error("{0} is {1}")]
    Reserved(IpAddr, &'static str),
    /// An endpoint has the address of the VIP.
    #[error("{0} is the address of endpoint {1}")]
    Endpoint(IpAddr, Key),
    /// Another service with a newer record has the frontend.
    #[error("{0} belongs to service {1}, which has a newer record")]
    Taken(Frontend, String),
}

/// A drain time that stands for no limit.
pub(crate) const ENDLESS: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);

/// Decides conflicts between records: first by version, then by key.
type Rank = (Version, Key);

/// Decides conflicts between services. A service with a definition wins; otherwise the service with the newest record
/// wins.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Standing {
    Recorded(Rank),
    Defined(String),
}

/// Endpoint records of one network and the desired state computed from them.
#[derive(Debug)]
pub struct Services {
    config: NetworkConfig,
    /// Longest time for which disabled backends keep their connections.
    drain: Duration,
    records: Records,
    /// End of the drain time by service id and backend; `None` once the drain has ended.
    draining: BTreeMap<(String, IpAddr), Option<Instant>>,
    views: BTreeMap<String, ServiceView>,
    /// Ids of the services by their VIP.
    by_vip: BTreeMap<IpAddr, BTreeSet<String>>,
    defined: BTreeMap<String, DefinedService>,
    unreachable: BTreeSet<NodeId>,
    lossy: BTreeSet<NodeId>,
    contenders: BTreeMap<Frontend, BTreeMap<Standing, String>>,
    /// Addresses of the balancer by subnet.
    sources: BTreeMap<IpNet, IpAddr>,
    desired: BalancerConfig,
    pub(crate) standby: Standby,
    /// The namespace keeps the addresses in `sources` even if it has no services.
    keeps_sources: bool,
    changed: BTreeSet<Frontend>,
    removed_targets: BTreeSet<(Frontend, Target)>,
}

impl Services {
    /// Creates the state of a network without records.
    #[must_use]
    pub fn new(config: NetworkConfig, drain: Duration) -> Self {
        Self {
            config,
            drain,
            records: Records::default(),
            draining: BTreeMap::new(),
            views: BTreeMap::new(),
            by_vip: BTreeMap::new(),
            defined: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            lossy: BTreeSet::new(),
            changed: BTreeSet::new(),
            contenders: BTreeMap::new(),
            sources: BTreeMap::new(),
            keeps_sources: false,
            desired: BalancerConfig::default(),
            standby: Standby::new(),
            removed_targets: BTreeSet::new(),
        }
    }

    /// Changes the configuration of the network and keeps the records.
    pub(crate) fn reconfigure(&mut self, config: NetworkConfig, now: Instant) {
        let mut new = Self::new(config, self.drain);
        let subnets: BTreeSet<IpNet> = new.config.subnets().map(IpNet::trunc).collect();
        new.draining = std::mem::take(&mut self.draining);
        new.sources = std::mem::take(&mut self.sources);
        new.keeps_sources = self.keeps_sources;
        new.sources.retain(|subnet, _| subnets.contains(subnet));
        new.removed_targets = std::mem::take(&mut self.removed_targets);
        new.unreachable = std::mem::take(&mut self.unreachable);
        new.lossy = std::mem::take(&mut self.lossy);
        new.set_all(std::mem::take(&mut self.records.claims), now);
        new.define(std::mem::take(&mut self.defined), now);
        for (frontend, service) in &self.desired.services {
            let kept = new.desired.services.get(frontend);
            let is_kept =
                |target: &Target| kept.is_some_and(|kept| kept.targets.contains_key(target));
            let removed = service.targets.keys().filter(|target| !is_kept(target));
            new.removed_targets
                .extend(removed.map(|target| (*frontend, *target)));
        }
        *self = new;
    }

    /// Adds or replaces a record. Returns true if the desired state changed.
    pub fn set(&mut self, key: Key, claim: ServiceClaim, now: Instant) -> bool {
        self.set_all([(key, claim)], now)
    }

    /// Adds a record and returns the ids of the affected services.
    fn insert_claim(&mut self, key: Key, claim: ServiceClaim) -> BTreeSet<String> {
        let mut touched = self.remove_claim(&key);
        if let Some(ip) = self.records.insert(key, claim, &self.config) {
            touched.extend(self.affected_services(ip));
        }
        touched
    }

    /// Removes a record. Returns true if the desired state changed.
    pub(crate) fn remove(&mut self, key: &Key, now: Instant) -> bool {
        let touched = self.remove_claim(key);
        self.update_services(&touched, now)
    }

    /// Sets the addresses of the balancer by subnet. Returns true if they changed.
    pub fn set_sources(&mut self, sources: BTreeMap<IpNet, IpAddr>, now: Instant) -> bool {
        if sources == self.sources {
            return false;
        }
        self.sources = sources;
        let all: BTreeSet<String> = self.views.keys().cloned().collect();
        self.update_services(&all, now);
        self.update_addresses();
        true
    }

    /// Sets whether the balancer keeps its addresses when there are no services. Returns true if the desired state
    /// changed.
    pub(crate) fn keep_sources(&mut self, is_on: bool) -> bool {
        let before = self.desired.sources.len();
        self.keeps_sources = is_on;
        // With services, the balancer has its addresses anyway. Skip the update then, because it iterates over all VIPs
        // and this function runs after each batch of records.
        if self.desired.services.is_empty() {
            self.update_addresses();
        }
        self.desired.sources.len() != before
    }

    /// Ends drains whose time is over. Returns true if the desired state changed.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        let over = |until: &Option<Instant>| until.is_some_and(|until| now >= until);
        self.end_drains(|_, until| over(until), now)
    }

    /// Ends the drains of backends without open connections. Returns true if the desired state changed.
    pub(crate) fn end_idle_drains(
        &mut self,
        connections: &BTreeMap<(Frontend, Target), u64>,
        now: Instant,
    ) -> bool {
        let busy: BTreeSet<(Frontend, IpAddr)> = connections
            .iter()
            .filter(|(_, count)| **count > 0)
            .map(|((frontend, target), _)| (*frontend, target.ip))
            .collect();
        let mut idle = BTreeSet::new();
        for (service, ip) in self.draining() {
            let frontends = self.views.get(service).map(|view| &view.frontends);
            let mut frontends = frontends.into_iter().flat_map(BTreeMap::keys);
            if !frontends.any(|frontend| busy.contains(&(*frontend, ip))) {
                idle.insert((service.to_owned(), ip));
            }
        }
        self.end_drains(|member, _| idle.contains(member), now)
    }

    fn end_drains(
        &mut self,
        is_over: impl Fn(&(String, IpAddr), &Option<Instant>) -> bool,
        now: Instant,
    ) -> bool {
        let mut touched = BTreeSet::new();
        for (member, until) in &mut self.draining {
            if until.is_some() && is_over(member, until) {
                *until = None;
                touched.insert(member.0.clone());
            }
        }
        self.update_services(&touched, now)
    }

    /// Returns the service id and address of each draining backend.
    pub(crate) fn draining(&self) -> impl Iterator<Item = (&str, IpAddr)> {
        let all = self.draining.iter();
        let draining = all.filter(|(_, until)| until.is_some());
        draining.map(|((service, ip), _)| (service.as_str(), *ip))
    }

    /// Returns the time at which [`Services::expire`] must be called next.
    #[must_use]
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.draining.values().flatten().min().copied()
    }

    /// Returns the subnets in which the balancer needs an address.
    #[must_use]
    pub fn needed_sources(&self) -> BTreeSet<IpNet> {
        let is_needed = |subnet: &IpNet| {
            self.views.values().any(|view| {
                let mut backends = view.backends.range(subnet.network()..=subnet.broadcast());
                let has_vip = view.vip.is_some_and(|vip| subnet.contains(&vip));
                match view.is_defined() {
                    // A defined service needs the address even without backends, so that its first backend does not
                    // wait.
                    true => has_vip || self.publishes(view),
                    false => {
                        (view.vip.is_some() || self.publishes(view)) && backends.next().is_some()
                    }
                }
            })
        };
        let subnets = self.config.subnets().map(IpNet::trunc);
        subnets.filter(is_needed).collect()
    }

    fn publishes(&self, view: &ServiceView) -> bool {
        (self.config.ingress || view.is_defined()) && !view.ports.is_empty()
    }

    /// Removes a record and returns the ids of the affected services.
    fn remove_claim(&mut self, key: &Key) -> BTreeSet<String> {
        let Some(record) = self.records.remove(key) else {
            return BTreeSet::new();
        };
        let mut touched = self.affected_services(record.endpoint_ip);
        if !record.service_id.is_empty() {
            touched.insert(record.service_id);
        }
        touched
    }

    /// Returns the ids of the services that use an address as backend or VIP.
    fn affected_services(&self, ip: IpAddr) -> BTreeSet<String> {
        let keys = self.records.by_ip.get(&ip).into_iter().flatten();
        let members = keys.filter_map(|key| self.records.get(key));
        let members = members.map(|record| record.service_id.clone());
        let named = self.by_vip.get(&ip).into_iter().flatten().cloned();
        members.chain(named).filter(|id| !id.is_empty()).collect()
    }

    /// Recomputes services. Returns true if the desired state changed.
    fn update_services(&mut self, services: &BTreeSet<String>, now: Instant) -> bool {
        let mut frontends = BTreeSet::new();
        for id in services {
            self.update_drains(id, now);
            let view = self.view(id);
            let old = match &view {
                Some(view) => self.views.insert(id.clone(), view.clone()),
                None => self.views.remove(id),
            };
            if let Some(old) = old {
                if let Some(vip) = &old.vip {
                    remove_key(&mut self.by_vip, vip, id);
                }
                for frontend in old.frontends.keys() {
                    self.set_contender(*frontend, &old.rank, None);
                    frontends.insert(*frontend);
                }
            }
            if let Some(view) = view {
                if let Some(vip) = view.vip {
                    self.by_vip.entry(vip).or_default().insert(id.clone());
                }
                for frontend in view.frontends.keys() {
                    self.set_contender(*frontend, &view.rank, Some(id));
                    frontends.insert(*frontend);
                }
            }
        }
        let before = self.desired.services.len();
        let mut is_changed = false;
        let mut has_come = false;
        for frontend in frontends {
            let was_there = self.desired.services.contains_key(&frontend);
            is_changed |= self.select_winner(frontend);
            has_come |= !was_there && self.desired.services.contains_key(&frontend);
        }
        if has_come || self.desired.services.len() != before {
            self.update_addresses();
        }
        is_changed
    }

    fn set_contender(&mut self, frontend: Frontend, rank: &Standing, service: Option<&String>) {
        let claims = self.contenders.entry(frontend).or_default();
        match service {
            Some(service) => drop(claims.insert(rank.clone(), service.clone())),
            None => drop(claims.remove(rank)),
        }
        if claims.is_empty() {
            self.contenders.remove(&frontend);
        }
    }

    /// Starts the drain of backends whose records are all disabled, and cancels the drain of all other backends.
    fn update_drains(&mut self, id: &str, now: Instant) {
        let mut ending: BTreeMap<IpAddr, bool> = BTreeMap::new();
        let keys = self.records.by_service.get(id).into_iter().flatten();
        for record in keys.filter_map(|key| self.records.get(key)) {
            let all = ending.entry(record.endpoint_ip).or_insert(true);
            *all &= record.is_service_disabled;
        }
        let is_ending = |ip: &IpAddr| ending.get(ip).copied().unwrap_or_default();
        self.draining
            .retain(|(service, ip), _| service != id || is_ending(ip));
        for ip in ending.keys().filter(|ip| is_ending(ip)) {
            let until = Some(now + self.drain.min(ENDLESS));
            let member = (id.to_owned(), *ip);
            self.draining.entry(member).or_insert(until);
        }
    }

    /// Assigns a frontend to the service with the highest [`Standing`]. Returns true if its service or targets changed.
    fn select_winner(&mut self, frontend: Frontend) -> bool {
        let winner = self.contenders.get(&frontend);
        let winner = winner.and_then(|claims| claims.values().next_back());
        let view = winner.and_then(|service| self.views.get(service));
        let wanted = view.and_then(|view| view.frontends.get(&frontend)).cloned();
        let held = match &wanted {
            Some(service) => self.desired.services.insert(frontend, service.clone()),
            None => self.desired.services.remove(&frontend),
        };
        let standby = view.and_then(|view| view.standby.get(&frontend));
        let former = self.standby.remove(&frontend);
        self.standby
            .extend(standby.map(|it| (frontend, it.clone())));
        if held == wanted {
            return former.as_ref() != standby;
        }
        let is_kept = |target: &Target| {
            let wanted = wanted.as_ref();
            wanted.is_some_and(|service| service.targets.contains_key(target))
        };
        let old = held.into_iter().flat_map(|service| service.targets);
        let removed = old.filter(|(target, _)| !is_kept(target));
        let removed = removed.map(|(target, _)| (frontend, target));
        self.removed_targets.extend(removed);
        for target in wanted.iter().flat_map(|service| service.targets.keys()) {
            self.removed_targets.remove(&(frontend, *target));
        }
        self.changed.insert(frontend);
        true
    }

    fn update_addresses(&mut self) {
        let mut addresses: BTreeMap<Vni, BTreeSet<IpAddr>> = BTreeMap::new();
        let vips = self.desired.services.keys();
        let vips = vips.filter_map(|frontend| match frontend {
            Frontend::Address(ip) => Some(*ip),
            Frontend::Published(_) => None,
        });
        let has_services = !self.desired.services.is_empty();
        let sources = self
            .sources
            .iter()
            .filter(|_| has_services || self.keeps_sources);
        self.desired.sources = sources.clone().map(|(net, ip)| (*net, *ip)).collect();
        for ip in vips.chain(sources.map(|(_, ip)| *ip)) {
            if let Some((_, vni)) = self.config.subnet_of(ip) {
                addresses.entry(vni).or_default().insert(ip);
            }
        }
        self.desired.addresses = addresses;
    }

    /// Returns the desired state.
    #[must_use]
    pub fn desired(&self) -> &BalancerConfig {
        &self.desired
    }

    /// Returns the targets that were removed from frontends since the last call.
    pub(crate) fn take_removed_targets(&mut self) -> BTreeSet<(Frontend, Target)> {
        std::mem::take(&mut self.removed_targets)
    }

    /// Returns the services by id.
    #[must_use]
    pub(crate) fn views(&self) -> &BTreeMap<String, ServiceView> {
        &self.views
    }

    /// Returns the frontends that a service claims but does not get, with the reasons.
    #[must_use]
    pub(crate) fn rejected_frontends(&self, id: &str) -> Vec<(Frontend, FrontendRejection)> {
        let Some(view) = self.views.get(id) else {
            return Vec::new();
        };
        let refused = view.rejected_frontends.iter();
        let mut all: Vec<_> = refused.map(|(at, why)| (*at, why.clone())).collect();
        for frontend in view.frontends.keys() {
            let claims = self.contenders.get(frontend);
            let winner = claims.and_then(|claims| claims.values().next_back());
            if let Some(winner) = winner.filter(|winner| *winner != id) {
                let why = FrontendRejection::Taken(*frontend, winner.clone());
                all.push((*frontend, why));
            }
        }
        all
    }

    /// Returns the records that cannot be used, with their owners and the reasons.
    pub(crate) fn rejected(&self) -> impl Iterator<Item = (&Key, &NodeId, &ServiceRejection)> {
        self.records.rejected.iter().filter_map(|(key, reason)| {
            let claim = self.records.claims.get(key)?;
            Some((key, &claim.owner, reason))
        })
    }

    /// Returns the record with a key.
    #[must_use]
    pub(crate) fn claim(&self, key: &Key) -> Option<&ServiceClaim> {
        self.records.claims.get(key)
    }

    /// Returns all records.
    pub(crate) fn claims(&self) -> impl Iterator<Item = (&Key, &ServiceClaim)> {
        self.records.claims.iter()
    }

    /// Returns the name of the service with a VIP, or its id if it has no name.
    #[must_use]
    pub(crate) fn service_with_vip(&self, ip: IpAddr) -> Option<&str> {
        let (id, view) = self.views.get_key_value(self.by_vip.get(&ip)?.first()?)?;
        Some(match view.name.as_str() {
            "" => id,
            name => name,
        })
    }

    /// Returns true if the address belongs to an endpoint or a VIP.
    #[must_use]
    pub(crate) fn has_address(&self, ip: IpAddr) -> bool {
        self.records.by_ip.contains_key(&ip) || self.by_vip.contains_key(&ip)
    }
}

fn remove_key<T: Ord, K: Ord>(map: &mut BTreeMap<T, BTreeSet<K>>, of: &T, key: &K) {
    if let Some(keys) = map.get_mut(of) {
        keys.remove(key);
        if keys.is_empty() {
            map.remove(of);
        }
    }
}

#[cfg(test)]
mod tests;
