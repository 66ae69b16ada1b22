//! Decides which services the labels of this host's containers define, and when those end.

use std::collections::{BTreeMap, BTreeSet};

use networkdb::NetworkId;
use overlay_sync::record::PortConfig;

use crate::cluster::ServiceSettings;
use crate::definitions::{Name, Networks};
use crate::endpoint::Endpoint;
use crate::fault::{Coded, Fault, Subject, codes};
use crate::services::{
    HostPort, ServiceDefinition, host_port, host_port_text, port_owners, ports_text,
};

/// The services of the cluster.
#[derive(Debug, Default)]
pub(in crate::controller) struct Known {
    pub(in crate::controller) by_key: BTreeMap<String, ServiceDefinition>,
    /// Keys of the services that labels have defined.
    pub(in crate::controller) of_labels: Vec<String>,
    /// Keys of the services with published ports.
    pub(in crate::controller) published: BTreeSet<String>,
    owners: BTreeMap<HostPort, String>,
    /// The lowest key for each one in lower case.
    spellings: BTreeMap<String, String>,
}

/// The ports in the records of all containers, by the key of their service. A network is missing unless all are known.
pub(in crate::controller) type Census = BTreeMap<NetworkId, BTreeMap<String, Vec<Vec<PortConfig>>>>;

/// A change of a service that labels define.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(in crate::controller) enum Step {
    Define(NetworkId, Name, ServiceSettings),
    SetPorts(Vec<PortConfig>),
    /// It has no containers.
    End,
}

#[derive(Debug, Default)]
pub(in crate::controller) struct Plan {
    /// At most one step for each key of a service.
    pub(in crate::controller) steps: BTreeMap<String, Step>,
    pub(in crate::controller) faults: Vec<Fault>,
}

impl Known {
    pub(in crate::controller) fn new(services: Vec<ServiceDefinition>) -> Self {
        let keys = |is_wanted: fn(&ServiceDefinition) -> bool| {
            let wanted = services.iter().filter(move |it| is_wanted(it));
            wanted.map(ServiceDefinition::key)
        };
        let owners = port_owners(&services).into_iter();
        let all: BTreeSet<String> = keys(|_| true).collect();
        Self {
            spellings: all
                .into_iter()
                .rev()
                .map(|it| (it.to_ascii_lowercase(), it))
                .collect(),
            owners: owners.map(|(port, it)| (port, it.key())).collect(),
            of_labels: keys(|it| it.options().is_from_labels).collect(),
            published: keys(|it| it.published().next().is_some()).collect(),
            by_key: services.into_iter().map(|it| (it.key(), it)).collect(),
        }
    }

    /// Returns the key of an endpoint's service. Names are equal regardless of case.
    pub(in crate::controller) fn key_of(&self, endpoint: &Endpoint) -> Option<String> {
        let key = endpoint.service_key()?;
        let other = self.spellings.get(&key.to_ascii_lowercase());
        Some(
            other
                .filter(|_| !self.by_key.contains_key(&key))
                .cloned()
                .unwrap_or(key),
        )
    }

    /// Returns the ports that no other service has.
    fn free(&self, key: &str, ports: &[PortConfig]) -> Vec<PortConfig> {
        let free = ports.iter().filter(|it| self.rival(key, it).is_none());
        free.cloned().collect()
    }

    /// Returns the other service that has a port.
    fn rival(&self, key: &str, port: &PortConfig) -> Option<&ServiceDefinition> {
        let owner = self.owners.get(&host_port(port))?;
        self.by_key.get(owner).filter(|_| owner != key)
    }
}

/// Returns the name of a network, or its id.
pub(in crate::controller) fn network_name(networks: &Networks, id: &NetworkId) -> String {
    let found = networks.find(id.as_str());
    found.map_or_else(|| id.to_string(), |it| it.name.to_string())
}

/// Compares the services with the labels of this host's `members`.
pub(in crate::controller) fn plan(
    known: &Known,
    networks: &Networks,
    members: &[Endpoint],
    census: &Census,
) -> Plan {
    let mut plan = Plan::default();
    for endpoint in members {
        plan.follow_labels(known, networks, endpoint, census);
    }
    let local: BTreeSet<String> = members.iter().filter_map(|it| known.key_of(it)).collect();
    for key in known.of_labels.iter().filter(|key| !local.contains(*key)) {
        let records = census.get(&known.by_key[key].network);
        if records.is_some_and(|records| !records.contains_key(key)) {
            plan.steps.insert(key.clone(), Step::End);
        }
    }
    for (key, service) in known.published.iter().map(|key| (key, &known.by_key[key])) {
        if census
            .get(&service.network)
            .is_some_and(|it| !it.contains_key(key))
            && !local.contains(key)
        {
            let network = network_name(networks, &service.network);
            let note = codes::service_without_containers(
                &service.name,
                network,
                ports_text(&service.ports),
            );
            plan.faults.push(note.of(Subject::Service(key.clone())));
        }
        let mut ports = service.published();
        if let Some((port, rival)) = ports.find_map(|it| Some((it, known.rival(key, it)?))) {
            let (name, network) = (&service.name, network_name(networks, &service.network));
            let (port, of) = (
                host_port_text(host_port(port)),
                network_name(networks, &rival.network),
            );
            let cause = codes::service_port_taken(name, network, port, &rival.name, of);
            plan.faults.push(cause.of(Subject::Service(key.clone())));
        }
    }
    plan
}

impl Plan {
    fn follow_labels(
        &mut self,
        known: &Known,
        networks: &Networks,
        endpoint: &Endpoint,
        census: &Census,
    ) {
        let Some((member, key)) = endpoint.member.as_ref().zip(known.key_of(endpoint)) else {
            return;
        };
        let Some(labels) = &member.labels else {
            return;
        };
        let (container, name) = (&endpoint.name, &member.service);
        let network = network_name(networks, &endpoint.network);
        let mut report = |cause: Coded| self.faults.push(cause.of(Subject::Service(key.clone())));
        let mut ports = labels.ports.iter();
        if let Some((port, rival)) = ports.find_map(|it| Some((it, known.rival(&key, it)?))) {
            let (port, of) = (
                host_port_text(host_port(port)),
                network_name(networks, &rival.network),
            );
            report(codes::label_port_taken(
                name,
                &network,
                container,
                port,
                &rival.name,
                of,
            ));
        }
        let free = |ports: &[PortConfig]| known.free(&key, ports);
        let wanted = free(&labels.ports);
        let Some(service) = known.by_key.get(&key) else {
            let settings = ServiceSettings {
                aliases: labels.aliases.clone(),
                ports: wanted,
            };
            let define = Step::Define(endpoint.network.clone(), name.clone(), settings);
            self.steps.entry(key).or_insert(define);
            return;
        };
        let (held, is_from_labels) = (numbers(&service.ports), service.options().is_from_labels);
        let records = census.get(&endpoint.network).and_then(|it| it.get(&key));
        // Only containers with a record have a say. Otherwise two of them would change the ports back and forth for ever.
        let has_record = |records: &&Vec<Vec<PortConfig>>| {
            records
                .iter()
                .any(|it| numbers(it) == numbers(&labels.ports))
        };
        let asks_for_held =
            |ports: &Vec<PortConfig>| numbers(ports) == held || numbers(&free(ports)) == held;
        // The ports follow the labels as soon as no container asks for the old ones.
        let is_outdated =
            records
                .filter(has_record)
                .is_some_and(|records| match wanted.is_empty() {
                    true => records.iter().all(Vec::is_empty),
                    false => held.is_empty() || !records.iter().any(asks_for_held),
                });
        if is_from_labels && is_outdated && numbers(&wanted) != held {
            self.steps.entry(key).or_insert(Step::SetPorts(wanted));
        } else if !numbers(&wanted).is_subset(&held) {
            let (own, others) = (ports_text(&wanted), ports_text(&service.ports));
            let others = if held.is_empty() { "none" } else { &others };
            let by = if is_from_labels {
                "other containers"
            } else {
                "the service"
            };
            let others = format!("{by} for {others}");
            report(codes::label_ports_differ(
                name, network, container, own, others,
            ));
        }
    }
}

/// Returns ports without their names and order.
fn numbers(ports: &[PortConfig]) -> BTreeSet<(HostPort, u16)> {
    let numbers = ports.iter().map(|it| (host_port(it), it.target_port));
    numbers.collect()
}

#[cfg(test)]
mod tests;
