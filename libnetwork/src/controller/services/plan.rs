//! Decides when to create, change and remove the services that are defined by the labels of this host's containers.
//! Also finds the services that have no ready container.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use networkdb::NetworkId;

use crate::fault::{Coded, Fault, Subject, codes};
use crate::model::endpoint::Endpoint;
use crate::model::networks::{Name, Networks};
use crate::model::services::{
    HostPort, Labels, Port, Ports, Selection, ServiceDefinition, host_port, host_port_text,
    port_owners,
};
use crate::store::{Replica, Troubles, obstacle};

/// Time for which running containers may fail to answer before that is a fault. It is chosen so that the fault appears
/// within a minute.
const PATIENCE: Duration = Duration::from_secs(50);

/// The services of the cluster.
#[derive(Debug, Default)]
pub(in crate::controller) struct Known {
    pub(in crate::controller) by_key: BTreeMap<String, ServiceDefinition>,
    /// Keys of the services that labels have defined.
    pub(in crate::controller) of_labels: Vec<String>,
    /// Keys of the services with published ports.
    pub(in crate::controller) published: BTreeSet<String>,
    /// The ports on which each published service always listens.
    permanent: BTreeMap<String, Vec<Port>>,
    /// For each service that has lost a port to another service, one such port.
    lost: BTreeMap<String, HostPort>,
    owners: BTreeMap<HostPort, String>,
    /// Maps each service key in lower case to the real key. If several keys differ only in case, the lowest is used.
    spellings: BTreeMap<String, String>,
}

/// The known containers of the services that concern this host. These are the services that are defined by labels, that
/// have published ports, or that have a container on this host.
#[derive(Debug, Default)]
pub(in crate::controller) struct Census {
    /// The running containers, by network and service key. A network is missing until all its containers are known.
    pub(super) replicas: BTreeMap<NetworkId, BTreeMap<String, Vec<Replica>>>,
    /// The keys, in lower case, of the services that an engine holds for its containers.
    pub(super) held: BTreeSet<String>,
    pub(super) troubles: Troubles,
}

/// A change of a service that labels define.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(in crate::controller) enum Step {
    Define(Box<ServiceDefinition>),
    SetPorts(Ports),
    /// Take over the ports of the service with the same name in another network. The old service keeps the ports until
    /// its own `HandOver` step.
    Inherit(Ports),
    /// Leave new connections to this successor, as soon as the hosts have had time to join its network.
    HandOver(Box<ServiceDefinition>),
    SetScheduler(Option<Selection>),
    /// Remove the service, because it has no containers.
    End,
}

#[derive(Debug, Default)]
pub(in crate::controller) struct Plan {
    /// At most one step for each key of a service.
    pub(in crate::controller) steps: BTreeMap<String, Step>,
    /// Faults by a stable key, each with the time that it must last before it is reported.
    pub(in crate::controller) faults: BTreeMap<String, (Fault, Duration)>,
}

/// The inputs for planning one container's membership in one service.
#[derive(Clone, Copy, Debug)]
struct Asking<'a> {
    known: &'a Known,
    networks: &'a Networks,
    census: &'a Census,
    members: &'a [Endpoint],
    endpoint: &'a Endpoint,
    name: &'a Name,
    labels: &'a Labels,
}

impl Known {
    pub(in crate::controller) fn new(services: Vec<ServiceDefinition>) -> Self {
        let keys = |is_wanted: fn(&ServiceDefinition) -> bool| {
            let wanted = services.iter().filter(move |it| is_wanted(it));
            wanted.map(ServiceDefinition::key)
        };
        let owners = port_owners(&services);
        let all = BTreeSet::from_iter(keys(|_| true));
        let published = services.iter().filter(|it| it.has_ports());
        let lost = |service: &ServiceDefinition| {
            let port = service
                .host_ports()
                .into_iter()
                .find(|it| !std::ptr::eq(owners[it], service))?;
            Some((service.key(), port))
        };
        Self {
            spellings: all
                .into_iter()
                .rev()
                .map(|it| (it.to_ascii_lowercase(), it))
                .collect(),
            lost: published.clone().filter_map(lost).collect(),
            permanent: published
                .map(|it| (it.key(), it.ports.permanent().collect()))
                .collect(),
            owners: owners.iter().map(|(port, it)| (*port, it.key())).collect(),
            of_labels: keys(|it| it.is_from_labels).collect(),
            published: keys(ServiceDefinition::has_ports).collect(),
            by_key: services.into_iter().map(|it| (it.key(), it)).collect(),
        }
    }

    /// Returns the key of a service. Names are equal regardless of case.
    fn key_of(&self, network: &NetworkId, name: &Name) -> String {
        let key = format!("{network}/{name}");
        let other = self.spellings.get(&key.to_ascii_lowercase());
        other
            .filter(|_| !self.by_key.contains_key(&key))
            .cloned()
            .unwrap_or(key)
    }

    /// Returns the services of an endpoint, as far as they are defined.
    pub(in crate::controller) fn of(&self, endpoint: &Endpoint) -> Vec<Option<&ServiceDefinition>> {
        endpoint
            .services()
            .map(|(name, _)| self.by_key.get(&self.key_of(&endpoint.network, name)))
            .collect()
    }

    /// Returns the subset of `ports` that no other service has. Returns no ports at all if removing the taken ports
    /// would split the port ranges into too many pieces.
    fn free(&self, key: &str, ports: &Ports) -> Ports {
        match ports.iter().any(|it| self.rival(key, &it).is_some()) {
            true => ports
                .filter(|it| self.rival(key, it).is_none())
                .unwrap_or_default(),
            false => ports.clone(),
        }
    }

    /// Returns true if a service lacks a port only because the port is moving to it or has moved away.
    fn stands_by(&self, key: &str) -> bool {
        self.lost
            .get(key)
            .is_some_and(|port| self.by_key[key].stands_by_for(&self.by_key[&self.owners[port]]))
    }

    /// Returns the other service that has a port.
    fn rival(&self, key: &str, port: &Port) -> Option<&ServiceDefinition> {
        let owner = self.owners.get(&host_port(&port.config))?;
        self.by_key.get(owner).filter(|_| owner != key)
    }
}

impl Census {
    /// Returns the running containers of a service, `None` if they are not known.
    fn of(&self, service: &ServiceDefinition) -> Option<&[Replica]> {
        let of_network = self.replicas.get(&service.network)?;
        Some(of_network.get(&service.key()).map_or(&[], Vec::as_slice))
    }

    /// Returns why no container of a service answers, and the user who runs the container that this reason names. It
    /// names a container of root if there is one.
    fn obstacle(
        &self,
        service: &ServiceDefinition,
        port: Option<&Port>,
    ) -> Option<(String, &Replica)> {
        let key = service.key();
        let all = self.of(service)?;
        obstacle(&key, port, all, &self.troubles)?;
        let visible = all.iter().filter(|it| it.is_visible);
        // `None`, which stands for root, sorts first.
        let named = visible.min_by_key(|it| (&it.user, &it.name))?;
        let mut cause = obstacle(&key, port, std::slice::from_ref(named), &self.troubles)?;
        // A standby is healthy although it is not ready. The outage is then the real cause.
        if let Some(lost) = all.iter().find(|it| !it.is_visible && it.is_ready) {
            cause += &format!(", and container {} is on a host that is down", lost.name);
        }
        Some((cause, named))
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
    let mut local = BTreeSet::new();
    for endpoint in members {
        for (name, labels) in endpoint.services() {
            local.insert(known.key_of(&endpoint.network, name));
            if let Some(labels) = labels {
                Asking {
                    known,
                    networks,
                    census,
                    members,
                    endpoint,
                    name,
                    labels,
                }
                .follow(&mut plan);
            }
        }
    }
    let is_deserted = |key: &String| {
        !local.contains(key) && census.of(&known.by_key[key]).is_some_and(<[_]>::is_empty)
    };
    for key in &known.of_labels {
        if is_deserted(key) && !census.held.contains(&key.to_ascii_lowercase()) {
            plan.steps.entry(key.clone()).or_insert(Step::End);
        }
    }
    for (key, service) in known.published.iter().map(|key| (key, &known.by_key[key])) {
        let name = &service.name;
        let network = network_name(networks, &service.network);
        if known.stands_by(key) {
            continue;
        }
        if is_deserted(key) {
            let cause = codes::service_without_containers(name, &network, &service.ports);
            plan.report(key, "", cause);
        }
        if let Some(port) = known.lost.get(key) {
            let rival = &known.by_key[&known.owners[port]];
            let port = host_port_text(*port);
            let of = network_name(networks, &rival.network);
            let cause = codes::service_port_taken(name, &network, port, &rival.name, of);
            plan.report(key, "", cause);
        }
        let mut ports = known.permanent[key].iter();
        if let Some((port, (cause, replica))) =
            ports.find_map(|it| Some((it, census.obstacle(service, Some(it))?)))
        {
            let port = host_port_text(host_port(&port.config));
            let cause = codes::port_serves_nobody(port, name, &network, cause, replica.is_drained);
            plan.report_of(replica.user.as_deref(), (key, ""), cause, PATIENCE);
        }
    }
    report_unready(known, networks, members, census, &mut plan);
    plan
}

/// Reports each service that has a container on this host, but no ready container anywhere. A service with a published
/// port is left out, because every host reports that port instead.
fn report_unready(
    known: &Known,
    networks: &Networks,
    members: &[Endpoint],
    census: &Census,
    plan: &mut Plan,
) {
    let is_asked = |it: &&Endpoint| it.member.as_ref().is_some_and(|it| !it.is_implicit);
    let mut services = BTreeMap::new();
    for member in members.iter().filter(is_asked) {
        for service in known.of(member).into_iter().flatten() {
            let user = member.user();
            let (_, asker) = services.entry(service.key()).or_insert((service, user));
            // A container of root decides, and `None` sorts first.
            *asker = user.min(*asker);
        }
    }
    for (key, (service, user)) in services {
        if known.permanent.get(&key).is_none_or(Vec::is_empty)
            && let Some((cause, replica)) = census.obstacle(service, None)
        {
            let network = network_name(networks, &service.network);
            let cause = codes::service_not_ready(&service.name, network, cause, replica.is_drained);
            plan.report_of(user, (&key, ""), cause, PATIENCE);
        }
    }
}

impl Plan {
    fn report(&mut self, key: &str, container: &str, cause: Coded) {
        self.report_of(None, (key, container), cause, Duration::ZERO);
    }

    /// Reports a fault, or a note if `user` has caused it.
    fn report_of(
        &mut self,
        user: Option<&str>,
        (key, container): (&str, &str),
        cause: Coded,
        after: Duration,
    ) {
        let id = format!("{key}/{container}/{}", cause.code.function);
        let cause = cause.caused_by(user);
        self.faults
            .insert(id, (cause.of(Subject::Service(key.to_owned())), after));
    }
}

impl Asking<'_> {
    fn follow(self, plan: &mut Plan) {
        let Self {
            known,
            endpoint,
            name,
            labels,
            ..
        } = self;
        let key = known.key_of(&endpoint.network, name);
        let asked = labels.all_ports();
        if let Some((port, rival)) = asked
            .iter()
            .find_map(|it| Some((host_port(&it.config), known.rival(&key, &it)?)))
        {
            self.contend(&key, port, rival, plan);
        }
        if known.stands_by(&key) {
            return;
        }
        let wanted = known.free(&key, &asked);
        let Some(service) = known.by_key.get(&key) else {
            // Define the service without its port rules, and add those in a later step. A rule is refused if the
            // network lacks its IP version, and that must not prevent the creation of the service.
            let mut service = ServiceDefinition::new(endpoint.network.clone(), name.clone());
            service.aliases.clone_from(&labels.aliases);
            service.ports.plain = wanted.plain;
            service.is_from_labels = true;
            let define = Step::Define(Box::new(service));
            plan.steps.entry(key).or_insert(define);
            return;
        };
        // This container may change the service's settings only once a published record shows its labels. Before that,
        // other containers cannot see what it requests. They would undo the change, and it would repeat the change.
        let is_own = |it: &Replica| {
            numbers(&it.labels.all_ports()) == numbers(&asked)
                && it.labels.scheduler == labels.scheduler
        };
        let replicas = self
            .census
            .of(service)
            .filter(|it| service.is_from_labels && it.iter().any(is_own));
        self.follow_ports(service, wanted, replicas, plan);
        self.follow_scheduler(service, replicas, plan);
    }

    /// Takes over the ports of the service `former`, if that has the same name and its containers are moving from its
    /// network to this one. Returns false if the two services really compete for the port.
    ///
    /// The takeover begins when all containers of the former service are also in the new service, so that the ports
    /// always lead to a container.
    fn take_over(
        self,
        key: &str,
        port: HostPort,
        former: &ServiceDefinition,
        plan: &mut Plan,
    ) -> bool {
        let is_namesake = former.is_from_labels
            && former
                .name
                .as_str()
                .eq_ignore_ascii_case(self.name.as_str());
        let Some(leaving) = self.census.of(former).filter(|_| is_namesake) else {
            return false;
        };
        let is_in_both =
            |it: &Endpoint| it.network == former.network && it.is_in(&self.endpoint.namespace_id);
        if self.members.iter().any(is_in_both) {
            // This container is still in both networks, so this is a move in progress and no conflict.
            return true;
        }
        let service = self.known.by_key.get(key).filter(|it| it.is_from_labels);
        let staying = service
            .and_then(|it| self.census.of(it))
            .unwrap_or_default();
        let stays = |it: &Replica| {
            staying
                .iter()
                .any(|own| (&own.name, own.host) == (&it.name, it.host))
        };
        if !leaving.iter().all(stays) {
            return false;
        }
        let heir = service.filter(|it| it.host_ports().contains(&port));
        let asked = self.labels.all_ports();
        let is_available = |it: &Port| self.known.rival(key, it).is_none_or(|it| it == former);
        let (key, step) = match heir {
            Some(heir) if leaving.iter().any(|it| it.is_ready) => {
                (former.key(), Step::HandOver(Box::new(heir.clone())))
            }
            _ if heir.is_some() || leaving.is_empty() => {
                (former.key(), Step::SetPorts(Ports::default()))
            }
            // Wait until a record of the new service shows the requested ports. Otherwise the service's other
            // containers would see that no container requests the ports, and would remove them again.
            _ if staying.iter().all(|it| it.labels.all_ports().is_empty()) => return true,
            _ => {
                let ports = asked.filter(is_available).unwrap_or_default();
                (key.to_owned(), Step::Inherit(ports))
            }
        };
        plan.steps.insert(key, step);
        true
    }

    /// Handles a requested port that another service has: takes it over if possible, or reports the conflict.
    fn contend(self, key: &str, port: HostPort, rival: &ServiceDefinition, plan: &mut Plan) {
        if self.take_over(key, port, rival, plan) {
            return;
        }
        let [network, of] =
            [&self.endpoint.network, &rival.network].map(|it| network_name(self.networks, it));
        let container = &self.endpoint.name;
        let port = host_port_text(port);
        let cause = codes::label_port_taken(self.name, network, container, port, &rival.name, of);
        plan.report(key, container.as_str(), cause);
    }

    /// Changes the service's ports to those of the labels, as soon as no container requests the old ports.
    fn follow_ports(
        self,
        service: &ServiceDefinition,
        wanted: Ports,
        replicas: Option<&[Replica]>,
        plan: &mut Plan,
    ) {
        let key = service.key();
        let ports = &service.ports;
        let held = numbers(ports);
        let own = numbers(&wanted);
        let asks_for_held =
            |it: Ports| numbers(&it) == held || numbers(&self.known.free(&key, &it)) == held;
        let is_outdated = |all: &[Replica]| {
            let mut asked = all.iter().map(|it| it.labels.all_ports());
            match wanted.is_empty() {
                true => asked.all(|it| it.is_empty()),
                false => held.is_empty() || !asked.any(asks_for_held),
            }
        };
        if own != held && replicas.is_some_and(is_outdated) {
            plan.steps.entry(key).or_insert(Step::SetPorts(wanted));
        } else if !own.is_subset(&held) {
            let by = if service.is_from_labels {
                "other containers"
            } else {
                "the service"
            };
            let others = match held.is_empty() {
                true => format!("{by} for none"),
                false => format!("{by} for {ports}"),
            };
            let network = network_name(self.networks, &service.network);
            let container = &self.endpoint.name;
            let cause = codes::label_ports_differ(self.name, network, container, wanted, others);
            plan.report(&key, container.as_str(), cause);
        }
    }

    /// Changes the service's scheduler to the one that the labels request. If the containers disagree, a scheduler that
    /// always sends a client to the same container wins.
    fn follow_scheduler(
        self,
        service: &ServiceDefinition,
        replicas: Option<&[Replica]>,
        plan: &mut Plan,
    ) {
        let wanted = replicas.map(|all| all.iter().filter_map(|it| it.labels.scheduler).max());
        if let Some(wanted) = wanted.filter(|it| *it != service.scheduler) {
            plan.steps
                .entry(service.key())
                .or_insert(Step::SetScheduler(wanted));
        } else if let Some(own) = self
            .labels
            .scheduler
            .filter(|it| *it != service.scheduler.unwrap_or_default())
        {
            let network = network_name(self.networks, &service.network);
            let container = &self.endpoint.name;
            let cause = codes::label_scheduler_differs(container, own.name(), self.name, network);
            // For a container of root, this is a note if only rootless containers overrule its label.
            let stronger = replicas
                .unwrap_or_default()
                .iter()
                .filter(|it| it.labels.scheduler > Some(own));
            let rival = stronger.map(|it| it.user.as_deref()).min().flatten();
            let user = self.endpoint.user().or(rival);
            plan.report_of(
                user,
                (&service.key(), container.as_str()),
                cause,
                Duration::ZERO,
            );
        }
    }
}

/// Returns ports without their names and order.
fn numbers(ports: &Ports) -> BTreeSet<(HostPort, u16, Option<ipnet::IpNet>)> {
    let numbers = ports
        .iter()
        .map(|it| (host_port(&it.config), it.config.target_port, it.addresses));
    numbers.collect()
}

#[cfg(test)]
mod tests;
