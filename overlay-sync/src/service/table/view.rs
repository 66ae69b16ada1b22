//! Combines the records of a service into its backends, its claimed frontends and its rejected frontends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use networkdb::Key;

use super::{ENDLESS, FrontendRejection, Rank, ServiceClaim, Services, Standing};
use crate::model::record::PortConfig;
use crate::service::near::Distance;
use crate::service::{
    DefinedService, Forwarding, Frontend, PortLimits, Published, SPARES_MAX, Standby, Target,
    VirtualService,
};

/// State of a backend.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum BackendState {
    /// Gets new connections.
    Active,
    /// Keeps its connections and gets no new ones.
    Draining,
    /// Has no connections and gets no new ones.
    Drained,
}

/// Backend of a service. It is identified by its address.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Backend {
    /// Key of the backend's newest enabled record, or of its newest record if none is enabled.
    pub key: Key,
    /// State of the backend.
    pub state: BackendState,
}

/// State of a service, combined from its records.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct ServiceView {
    pub(super) rank: Standing,
    /// Name of the service.
    pub name: String,
    /// Virtual IP.
    pub vip: Option<IpAddr>,
    /// Published ports.
    pub ports: Vec<PortConfig>,
    /// Additional names.
    pub aliases: Vec<String>,
    /// Backends by address.
    pub backends: BTreeMap<IpAddr, Backend>,
    /// Endpoint addresses that appear in this service's records, but belong to another service.
    pub lost_addresses: BTreeSet<IpAddr>,
    /// Claimed frontends with their targets.
    pub frontends: BTreeMap<Frontend, VirtualService>,
    /// Frontends that the service cannot have, regardless of other services.
    pub(super) rejected_frontends: BTreeMap<Frontend, FrontendRejection>,
    pub(super) standby: Standby,
}

impl ServiceView {
    /// Returns true if the service has a definition. Its frontends then exist even without backends, and refuse
    /// connections in that case.
    pub(super) fn is_defined(&self) -> bool {
        matches!(self.rank, Standing::Defined(_))
    }
}

impl Services {
    /// Returns the settings of a service, from its definition or its newest record.
    fn settings(&self, id: &str, keys: &BTreeSet<Key>) -> Option<(Standing, DefinedService)> {
        if let Some(defined) = self.defined.get(id) {
            return Some((Standing::Defined(id.to_owned()), defined.clone()));
        }
        let rank = self.records.newest(keys)?;
        let newest = self.records.get(&rank.1)?;
        let settings = DefinedService {
            name: newest.service_name.clone(),
            vip: newest.virtual_ip,
            ports: newest.ingress_ports.clone(),
            aliases: newest.aliases.clone(),
            ..DefinedService::default()
        };
        Some((Standing::Recorded(rank), settings))
    }

    /// Combines the definition and the records of a service; returns `None` if it has neither.
    pub(super) fn view(&self, id: &str) -> Option<ServiceView> {
        let none = BTreeSet::new();
        let keys = self.records.by_service.get(id).unwrap_or(&none);
        let (rank, settings) = self.settings(id, keys)?;
        let (backends, lost_addresses) = self.backends(id, keys);
        let mut view = ServiceView {
            name: settings.name,
            vip: settings.vip,
            ports: settings.ports,
            aliases: settings.aliases,
            rank,
            backends,
            lost_addresses,
            frontends: BTreeMap::new(),
            rejected_frontends: BTreeMap::new(),
            standby: Standby::new(),
        };
        let defined = self.defined.get(id);
        if let Some(vip) = view.vip {
            let frontend = Frontend::Address(vip);
            match self.check_vip(vip) {
                Some(reason) => drop(view.rejected_frontends.insert(frontend, reason)),
                None => self.add_vip(&mut view, vip),
            }
        }
        if self.publishes(&view) {
            self.add_ports(&mut view, defined);
        }
        for (frontend, service) in &mut view.frontends {
            service.scheduler = defined
                .and_then(|it| it.scheduler)
                .unwrap_or(service.scheduler);
            let is_failing =
                |target: &Target| self.is_failing((defined, &view.backends), frontend, target);
            if !avoid(service, is_failing) {
                continue;
            }
            let claim = |it: &Target| self.records.claims.get(&view.backends.get(&it.ip)?.key);
            if !self.lossy.is_empty() {
                avoid(service, |target| {
                    claim(target).is_some_and(|it| self.lossy.contains(&it.owner))
                });
            }
            if let Some(near) = defined.and_then(|it| it.near.as_ref()) {
                let far = prefer_near(service, |target| {
                    claim(target).map_or(Distance::Unknown, |it| near.of(&it.owner))
                });
                view.standby.insert(*frontend, far);
            }
        }
        Some(view)
    }

    /// Returns true if this host cannot reach a target, or if the target is known not to answer.
    fn is_failing(
        &self,
        (defined, backends): (Option<&DefinedService>, &BTreeMap<IpAddr, Backend>),
        frontend: &Frontend,
        target: &Target,
    ) -> bool {
        let is_closed = match (defined.and_then(|it| it.failing.get(&target.ip)), frontend) {
            (None, _) | (Some(Some(_)), Frontend::Address(_)) => false,
            (Some(None), _) => true,
            (Some(Some(ports)), Frontend::Published(port)) => {
                ports.contains(&(port.protocol, target.port))
            }
        };
        let claim = || self.records.claims.get(&backends.get(&target.ip)?.key);
        is_closed
            || !self.unreachable.is_empty()
                && claim().is_some_and(|it| self.unreachable.contains(&it.owner))
    }

    /// Returns the backends of a service, and the addresses that belong to other services.
    fn backends(
        &self,
        id: &str,
        keys: &BTreeSet<Key>,
    ) -> (BTreeMap<IpAddr, Backend>, BTreeSet<IpAddr>) {
        let mut best: BTreeMap<IpAddr, (bool, Rank)> = BTreeMap::new();
        for key in keys {
            let Some(ServiceClaim {
                record: Ok(record),
                version,
                ..
            }) = self.records.claims.get(key)
            else {
                continue;
            };
            let found = (!record.is_service_disabled, (version.clone(), key.clone()));
            let known = best.get(&record.endpoint_ip);
            if known.is_none_or(|known| *known < found) {
                best.insert(record.endpoint_ip, found);
            }
        }
        let mut backends = BTreeMap::new();
        let mut lost_addresses = BTreeSet::new();
        for (ip, (is_enabled, (_, key))) in best {
            if self.records.is_lost(ip, id) {
                lost_addresses.insert(ip);
                continue;
            }
            let drain = self.draining.get(&(id.to_owned(), ip));
            let state = match (is_enabled, drain) {
                (true, _) => BackendState::Active,
                (false, Some(Some(_))) => BackendState::Draining,
                (false, _) => BackendState::Drained,
            };
            backends.insert(ip, Backend { key, state });
        }
        (backends, lost_addresses)
    }

    fn check_vip(&self, vip: IpAddr) -> Option<FrontendRejection> {
        if self.config.subnet_of(vip).is_none() {
            return Some(FrontendRejection::NoSegment(vip));
        }
        if let Some(reason) = self.config.reserved(vip) {
            return Some(FrontendRejection::Reserved(vip, reason));
        }
        let endpoint = self.records.by_ip.get(&vip)?.first()?;
        Some(FrontendRejection::Endpoint(vip, endpoint.clone()))
    }

    fn service(&self, forwarding: Forwarding, targets: BTreeMap<Target, u32>) -> VirtualService {
        VirtualService {
            scheduler: self.config.services.scheduler,
            forwarding,
            targets,
        }
    }

    /// Returns the weight of a backend. Returns `None` if the backend must not be a target at all: its drain is over,
    /// or the balancer has no source address in its subnet yet.
    fn weight(&self, view: &ServiceView, ip: IpAddr, forwarding: Forwarding) -> Option<u32> {
        let has_source = || {
            let subnet = self.config.subnet_of(ip).map(|(subnet, _)| subnet);
            subnet.is_some_and(|subnet| self.sources.contains_key(&subnet))
        };
        if forwarding == Forwarding::Nat && !has_source() {
            return None;
        }
        match view.backends.get(&ip)?.state {
            BackendState::Active => Some(1),
            BackendState::Draining => Some(0),
            // With an unlimited drain time, keep the target. It may still have half-closed connections, which IPVS does
            // not count.
            BackendState::Drained => (self.drain >= ENDLESS).then_some(0),
        }
    }

    fn add_vip(&self, view: &mut ServiceView, vip: IpAddr) {
        let forwarding = self.config.services.forwarding;
        let same = view
            .backends
            .iter()
            .filter(|(ip, _)| ip.is_ipv4() == vip.is_ipv4());
        let targets = same.filter_map(|(ip, _)| {
            let weight = self.weight(view, *ip, forwarding)?;
            Some((Target { ip: *ip, port: 0 }, weight))
        });
        let service = self.service(forwarding, targets.collect());
        if !service.targets.is_empty() || view.is_defined() {
            view.frontends.insert(Frontend::Address(vip), service);
        }
    }

    fn add_ports(&self, view: &mut ServiceView, defined: Option<&DefinedService>) {
        let mut found: BTreeMap<Frontend, BTreeMap<Target, u32>> = BTreeMap::new();
        let limits = view.backends.iter().filter_map(|(ip, backend)| {
            let record = self.records.get(&backend.key)?;
            Some((ip, PortLimits::of_record(&record.ingress_ports)?))
        });
        let limits = BTreeMap::from_iter(limits);
        let everywhere = BTreeSet::new();
        for port in view.ports.iter().filter(|port| port.published_port != 0) {
            let frontend = |ip: IpAddr| {
                Frontend::Published(Published {
                    is_v6: ip.is_ipv6(),
                    protocol: port.protocol,
                    port: port.published_port,
                })
            };
            let scope = defined.and_then(|it| it.scopes.get(&(port.protocol, port.published_port)));
            let has_version = |ip: &IpAddr| scope.is_none_or(|it| it.has_version(ip.is_ipv6()));
            let of_subnets = self.config.subnets().map(IpNet::addr);
            for ip in of_subnets.filter(|it| view.is_defined() && has_version(it)) {
                found.entry(frontend(ip)).or_default();
            }
            let range = (port, scope.and_then(|it| it.last));
            let subnets = scope.map_or(&everywhere, |it| &it.subnets);
            let leads_to = |ip: &IpAddr| {
                let is_wide = |it: &PortLimits| it.admit(range, subnets, ip.is_ipv6());
                has_version(ip) && limits.get(ip).is_none_or(is_wide)
            };
            for (ip, backend) in view.backends.iter().filter(|(ip, _)| leads_to(ip)) {
                let Some(weight) = self.weight(view, *ip, Forwarding::Nat) else {
                    continue;
                };
                let target = Target {
                    ip: *ip,
                    port: self
                        .records
                        .target_port((!view.is_defined()).then_some(&backend.key), port),
                };
                found
                    .entry(frontend(*ip))
                    .or_default()
                    .insert(target, weight);
            }
        }
        let services = found.into_iter();
        let services =
            services.map(|(frontend, targets)| (frontend, self.service(Forwarding::Nat, targets)));
        view.frontends.extend(services);
    }
}

/// Gives the weight 0 to the failing targets. Does nothing and returns false if no healthy target would get
/// connections.
fn avoid(service: &mut VirtualService, is_failing: impl Fn(&Target) -> bool) -> bool {
    let mut targets = service.targets.iter();
    let has_others = targets.any(|(target, weight)| *weight > 0 && !is_failing(target));
    let failing = service
        .targets
        .iter_mut()
        .filter(|(it, _)| has_others && is_failing(it));
    failing.for_each(|(_, weight)| *weight = 0);
    has_others
}

/// Gives the weight 0 to the targets that are much farther away than the nearest active target. Returns the nearest of
/// them.
fn prefer_near(
    service: &mut VirtualService,
    distance: impl Fn(&Target) -> Distance,
) -> Vec<Target> {
    let active = service.targets.iter().filter(|(_, weight)| **weight > 0);
    let mut far = BTreeSet::from_iter(active.map(|(it, _)| (distance(it), *it)));
    if let Some(&(best, _)) = far.first() {
        far.retain(|(own, _)| !own.is_close_to(best));
    }
    service.targets.extend(far.iter().map(|(_, it)| (*it, 0)));
    far.iter().take(SPARES_MAX).map(|(_, it)| *it).collect()
}
