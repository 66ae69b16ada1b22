//! Plans the services of a file. Does no I/O.
//!
//! The file says which service gets each port in the end, so a port can move from one service to another in one run.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::slice;

use daemon::api::definitions::EndpointMode;
use daemon::api::services::{ServiceChange, ServiceDetails, ServiceRequest};
use ipnet::IpNet;
use libnetwork::model::networks::Networks;
use libnetwork::model::services::{Port, Ports, ServiceDefinition};
use libnetwork::store::check_service;
use libnetwork::{Name, NetworkDefinition};
use overlay_sync::model::record::Protocol;

use super::file::{File, Network, Service};
use super::plan::{Present, Step, check_size};

/// The key of a service: the name of its network, and its own name in lower case.
type Key = (String, String);

type HostPort = (Protocol, u16);

/// The services of the cluster, and the ports and VIPs that they will have.
#[derive(Debug)]
pub(super) struct ServicePlanner<'a> {
    file: &'a File,
    present: &'a Present,
    /// The networks that the cluster will have after the planned steps.
    networks: &'a Networks,
    /// The existing services by key. A key can have several services, because earlier releases allowed names that
    /// differ only in case.
    held: BTreeMap<Key, Vec<&'a ServiceDetails>>,
    seen: BTreeSet<(&'a Name, String)>,
    /// The service that will own each port after all steps.
    ports: BTreeMap<HostPort, Rc<str>>,
    /// The service that owns each VIP, keyed by network name and address.
    vips: BTreeMap<(String, IpAddr), String>,
    /// The number of VIPs that the agent will choose in each network, by the name of the network.
    automatic_vips: BTreeMap<String, usize>,
    /// The ports of all services of the file.
    wanted: BTreeSet<HostPort>,
}

fn key(network: &str, name: &Name) -> Key {
    (network.to_owned(), name.as_str().to_ascii_lowercase())
}

/// Returns the host ports that `all` publishes, without duplicates.
fn host_ports(all: &[Ports]) -> impl Iterator<Item = HostPort> + use<> {
    let mut ranges = Vec::from_iter(all.iter().flat_map(Ports::host_ranges));
    let mut done: Option<HostPort> = None;
    ranges.sort_by_key(|(protocol, it)| (*protocol, *it.start()));
    ranges.into_iter().flat_map(move |(protocol, range)| {
        let known = done.filter(|it| *it >= (protocol, *range.start()));
        done = done.max(Some((protocol, *range.end())));
        let skipped = known.map_or(0, |(_, last)| usize::from(last - range.start()) + 1);
        range.skip(skipped).map(move |it| (protocol, it))
    })
}

impl<'a> ServicePlanner<'a> {
    pub(super) fn new(file: &'a File, present: &'a Present, networks: &'a Networks) -> Self {
        let listed: BTreeSet<Key> = file
            .services
            .iter()
            .map(|it| key(it.network.as_str(), &it.name))
            .collect();
        let wanted: Vec<Ports> = file.services.iter().flat_map(Service::ports).collect();
        let mut new = Self {
            held: BTreeMap::new(),
            seen: BTreeSet::new(),
            ports: BTreeMap::new(),
            vips: BTreeMap::new(),
            automatic_vips: BTreeMap::new(),
            networks,
            wanted: host_ports(&wanted).collect(),
            file,
            present,
        };
        let names: BTreeMap<_, _> = present
            .networks
            .iter()
            .map(|it| (&it.id, it.name.as_str()))
            .collect();
        for details in &present.services {
            let network = names
                .get(&details.network)
                .copied()
                .unwrap_or(details.network.as_str());
            let key = key(network, &details.name);
            let owner = format!("service {} of network {network}", details.name);
            if !listed.contains(&key) {
                let ports = host_ports(&[details.all_ports()]);
                let owner = Rc::from(&*owner);
                new.ports
                    .extend(ports.map(|port| (port, Rc::clone(&owner))));
            }
            new.vips
                .extend(details.vip.map(|vip| ((network.to_owned(), vip), owner)));
            new.held.entry(key).or_default().push(details);
        }
        new
    }

    /// Returns the steps that make a service of the cluster match the file.
    pub(super) fn plan(&mut self, service: &'a Service) -> Result<Vec<Step>, String> {
        let key = key(service.network.as_str(), &service.name);
        let ports = service.ports()?;
        let mut named = self.held.get(&key).into_iter().flatten().copied();
        let held = named
            .clone()
            .find(|it| it.name == service.name)
            .or(named.next());
        let name = held.map_or(key.1, |it| it.name.to_string());
        if !self.seen.insert((&service.network, name)) {
            return Err("it is in the file twice".to_owned());
        }
        let owner = format!("service {} of network {}", service.name, service.network);
        let shared = Rc::<str>::from(&*owner);
        for (protocol, port) in host_ports(slice::from_ref(&ports)) {
            let other = self
                .ports
                .entry((protocol, port))
                .or_insert_with(|| Rc::clone(&shared));
            if *other != shared {
                return Err(format!(
                    "port {port}/{} belongs to {other}",
                    protocol.name()
                ));
            }
        }
        let network = self.networks.find(service.network.as_str());
        let network = network.ok_or("neither the file nor the cluster has that network")?;
        let mut new = ServiceRequest::new(service.network.to_string(), service.name.clone());
        new.endpoint_mode = service.endpoint_mode;
        new.vip = service.vip;
        (new.scheduler, new.near) = service.scheduler()?.split();
        new.ports = ports.plain;
        new.port_rules = ports.rules;
        new.aliases = service.aliases.clone();
        new.check = service.check.clone();
        let wanted = new.definition(network.id())?;
        check_size(&wanted.encode())?;
        let held = held.map(ServiceDetails::definition);
        let before = held.as_ref().map(|it| it.ports.clone()).unwrap_or_default();
        // The ports were already checked for validity and for conflicts. So this check can fail only for a port whose
        // address has an IP version that the network lacks.
        check_service(&before, &wanted, Some(network), [])
            .map_err(|it| format!("its network lacks that IP version: {it}"))?;
        if let Some(held) = held {
            return self.update(service, &held, wanted);
        }
        self.take_vip(service, network, owner)?;
        self.check_room(service, network)?;
        Ok(vec![Step::CreateService(new)])
    }

    /// Reserves the VIP of a new service. Fails if the VIP is not a free address of the service's network.
    fn take_vip(
        &mut self,
        service: &Service,
        network: &NetworkDefinition,
        owner: String,
    ) -> Result<(), String> {
        let subnets = network.subnets;
        let Some(vip) = service.vip else {
            return Ok(());
        };
        if service.endpoint_mode == EndpointMode::Dnsrr {
            return Err("a service with the endpoint mode dnsrr has no VIP".to_owned());
        }
        let is_unchosen = |it: &Network| it.name == service.network && it.subnets.is_none();
        if self.present.network(&service.network).is_none()
            && self.file.networks.iter().any(is_unchosen)
        {
            return Err("it has a VIP, so its network needs subnets".to_owned());
        }
        let options = &network.options;
        let is_inside = |it: IpNet| {
            it.contains(&vip) && vip != it.network() && (vip.is_ipv6() || vip != it.broadcast())
        };
        let is_reserved = options.gateways_of(subnets).any(|it| it.addr() == vip)
            || options.reserved.values().any(|it| *it == vip);
        if is_reserved || !subnets.iter().any(is_inside) {
            return Err(format!("its network has no address {vip} for a service"));
        }
        let container = self
            .present
            .containers
            .get(&(network.id().to_string(), vip));
        let container = container.map(|name| format!("container {name}"));
        match container.or(self.vips.insert((service.network.to_string(), vip), owner)) {
            Some(other) => Err(format!("{other} has the address {vip}")),
            None => Ok(()),
        }
    }

    /// Counts a new service, and refuses it if the VIPs that the agent has to choose no longer fit into its network.
    fn check_room(&mut self, service: &Service, network: &NetworkDefinition) -> Result<(), String> {
        let name = service.network.as_str();
        let count = self.automatic_vips.entry(name.to_owned()).or_default();
        *count += usize::from(service.endpoint_mode == EndpointMode::Vip && service.vip.is_none());
        let taken = self.vips.keys().filter(|(of, _)| of == name);
        match *count > network.free_addresses(taken.map(|(_, vip)| *vip)) {
            true => Err("its network has no address left for a VIP".to_owned()),
            false => Ok(()),
        }
    }

    fn update(
        &self,
        service: &Service,
        held: &ServiceDefinition,
        wanted: ServiceDefinition,
    ) -> Result<Vec<Step>, String> {
        if held.vip.is_some() != (service.endpoint_mode == EndpointMode::Vip)
            || service.vip.is_some_and(|it| Some(it) != held.vip)
        {
            return Err("it exists with another VIP or endpoint mode, which cannot change; correct the file, or remove the service first".to_owned());
        }
        let differences = held.differences(&wanted);
        if differences.is_empty() {
            return Ok(Vec::new());
        }
        let network = &service.network;
        let name = &held.name;
        let mut steps = Vec::new();
        let own: BTreeSet<HostPort> = host_ports(slice::from_ref(&wanted.ports)).collect();
        let is_kept = |it: &Port| {
            let number = (it.config.protocol, it.config.published_port);
            own.contains(&number) || !self.wanted.contains(&number)
        };
        if !held.ports.iter().all(|it| is_kept(&it)) {
            let mut released = held.clone();
            released.ports = held.ports.filter(is_kept).map_err(|it| it.to_string())?;
            let release = ServiceChange::to(released);
            steps.push(Step::ReleasePorts(network.clone(), name.clone(), release));
        }
        let change = ServiceChange::to(wanted);
        steps.push(Step::UpdateService(
            network.clone(),
            name.clone(),
            change,
            differences,
        ));
        Ok(steps)
    }
}
