//! Decides which steps the endpoints of this host need. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::net::IpAddr;
use std::time::Duration;

use networkdb::{Key, NetworkId};
use overlay_sync::kernel::netns::NamespaceId;

use super::mtu::{Fitted, Interface, Wanted};
use super::multicast::Sender;
use crate::controller::services::{self, Backend, Census, Known, Verdict};
use crate::fault::{Fault, Subject, codes};
use crate::hosts::inventory::Inventory;
use crate::model::endpoint::Endpoint;
use crate::model::networks::{Name, Networks};
use crate::model::services::ServiceDefinition;
use crate::schedule::Step;
use crate::store::Trouble;

/// Delay before a service that is defined by labels is removed after its last container has gone. If a container is
/// replaced within this time, the service keeps its VIP.
const END_DELAY: Duration = Duration::from_secs(5);

/// Time that the hosts get to join the new network when a published port moves from one network to another.
const MOVE_DELAY: Duration = Duration::from_secs(2);

/// Interval between two looks at the multicast groups of a container.
const GROUPS_PERIOD: Duration = Duration::from_secs(15);

/// Interval at which the routes of replies are set again.
const ROUTES_PERIOD: Duration = Duration::from_secs(60);

/// Interval between two looks at the containers of hosts whose agents do not answer.
const OBSERVE_PERIOD: Duration = Duration::from_millis(1_500);

/// The inputs of a plan, except for the [`Memory`].
#[derive(Debug)]
pub(super) struct Facts<'a> {
    /// True if the node has left the private network in which this host stores its state.
    pub(super) has_left: bool,
    pub(super) endpoints: &'a [Endpoint],
    pub(super) mtus: Vec<Wanted>,
    pub(super) senders: BTreeMap<NamespaceId, Sender>,
    pub(super) networks: &'a Networks,
    /// The list of this host's containers if it has changed, and the delay before it is published.
    pub(super) inventory: Option<(Inventory, Duration)>,
    /// The facts about services. `None` until the services are known, and until then the plan has no steps for
    /// services.
    pub(super) services: Option<Services<'a>>,
    pub(super) now: Duration,
}

/// Facts about the services of the cluster.
#[derive(Debug)]
pub(super) struct Services<'a> {
    pub(super) known: &'a Known,
    pub(super) census: &'a Census,
    pub(super) is_drained: bool,
    /// This host opens published ports.
    pub(super) balances: bool,
    /// Networks that this host stays in for their published ports.
    pub(super) held: BTreeSet<NetworkId>,
    pub(super) attached: BTreeSet<NetworkId>,
    /// The troubles that this host has reported, by their keys.
    pub(super) reported: BTreeMap<String, Option<Trouble>>,
    /// The agent of a host does not answer, or did not at the last look.
    pub(super) has_absent_hosts: bool,
}

/// Notifications from other tasks, and the results of steps. This is not stored, so a restart repeats all steps.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// Networks that may differ from the kernel.
    pub(super) uninspected: BTreeSet<NetworkId>,
    /// Keys of the endpoints whose container has ended, or whose repair has failed.
    pub(super) suspects: BTreeSet<String>,
    /// Ids of the endpoints whose address now belongs to another host. Failures of these endpoints are not reported,
    /// because they would be attributed to the other host's container.
    pub(super) displaced: BTreeSet<Key>,
    /// For each endpoint that belongs to a service, the state with which its records were last written.
    pub(super) announced: BTreeMap<Key, Announced>,
    pub(super) backends: BTreeMap<Key, Prepared>,
    pub(super) mtus: BTreeMap<Interface, Fitted>,
    /// The time of the last look at the containers of hosts whose agents do not answer.
    pub(super) observed: Option<Duration>,
    /// The multicast route that was set for each container.
    pub(super) senders: BTreeMap<NamespaceId, Sender>,
    /// For each container: the time of the last check of its multicast groups, and the group, if any, that the
    /// container has joined only on its gateway interface.
    pub(super) groups: BTreeMap<NamespaceId, (Duration, Option<IpAddr>)>,
    /// Containers whose port on a gateway bridge may lack its filters.
    pub(super) unconfined: BTreeSet<NamespaceId>,
    /// Ids of the endpoints whose records and names are those of an isolated network.
    pub(super) isolated: BTreeSet<Key>,
}

/// The definitions of a container's services, and true if this host is drained.
type Announced = (Vec<Option<ServiceDefinition>>, bool);

/// A container that was prepared for the requests of its service.
#[derive(Debug)]
pub(super) struct Prepared {
    pub(super) backend: Backend,
    /// The time at which the container's reply routes were set. `None` if the container has got a new interface since.
    pub(super) routed: Option<Duration>,
    /// The result of the container's health check. `None` until the check has a result.
    pub(super) verdict: Option<Verdict>,
}

/// A step.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Action {
    /// Compare a network and its endpoints with the kernel, and repair them.
    Inspect(NetworkId),
    /// Repair the endpoint with a key, or remove it if its container has ended.
    Repair(String),
    /// Give an interface its MTU.
    Fit(Box<Wanted>),
    /// Route the multicast of a container.
    Route(Box<Sender>),
    /// Look for a group that a container has joined only on its gateway's interface.
    FindGroup(Box<Sender>),
    /// Isolate the container of an endpoint from the other containers on its gateway bridge.
    Confine(Box<Endpoint>),
    /// Give an endpoint the records and names of an isolated network (true) or of an open network (false).
    Isolate(Key, bool),
    /// Write the records of an endpoint, which list the services that it belongs to.
    Announce(Key, Announced),
    /// Set the routes for a backend's replies to clients, and start its health check.
    Prepare(Backend),
    /// Store and announce the services whose checks an endpoint passes.
    SetServing(Key, BTreeSet<Name>),
    /// Publish the trouble with this key, or withdraw it.
    SetTrouble(String, Option<Trouble>),
    /// Look at the containers of hosts whose agents do not answer.
    Observe,
    /// Change the service with this key. The last field is its current definition.
    Change(String, services::Step, Option<ServiceDefinition>),
    /// Keep this host in a network with published ports.
    Hold(NetworkId),
    /// Let this host leave a network that it held for published ports.
    Unhold(NetworkId),
    /// Publish the list of the containers of this host, after the given time.
    Publish(Inventory, Duration),
    /// Report a fault that only the operator can repair, once it has lasted for the given time.
    Report(Fault, Duration),
}

type Steps = BTreeMap<String, Action>;

impl Action {
    /// Returns the step that reports a fault at once.
    fn report(fault: Fault) -> Self {
        Self::Report(fault, Duration::ZERO)
    }

    /// Returns true for a step that a later plan can contain again, even though the step has succeeded.
    pub(super) fn is_periodic(&self) -> bool {
        matches!(
            self,
            Self::Inspect(_)
                | Self::Repair(_)
                | Self::Route(_)
                | Self::FindGroup(_)
                | Self::Confine(_)
                | Self::Observe
        )
    }
}

impl Step for Action {
    fn after(&self) -> Duration {
        if let Self::Report(_, after) | Self::Publish(_, after) = self {
            return *after;
        }
        if matches!(self, Self::Change(_, services::Step::HandOver(_), _)) {
            return MOVE_DELAY;
        }
        match matches!(self, Self::Change(_, services::Step::End, _)) {
            true => END_DELAY,
            false => Duration::ZERO,
        }
    }

    fn is_report(&self) -> bool {
        matches!(self, Self::Report(..))
    }

    fn is_like(&self, other: &Self) -> bool {
        discriminant(self) == discriminant(other) && self.after() == other.after()
    }
}

/// Returns the steps by their keys, and forgets removed endpoints and networks.
pub(super) fn plan(facts: &Facts<'_>, memory: &mut Memory) -> Steps {
    let mut steps = Steps::new();
    if facts.has_left {
        let fault = codes::controller_left().of(Subject::Program("agent".to_owned()));
        return [("left".to_owned(), Action::report(fault))].into();
    }
    for network in &memory.uninspected {
        let action = Action::Inspect(network.clone());
        steps.insert(format!("network/{network}"), action);
    }
    for key in &memory.suspects {
        steps.insert(format!("endpoint/{key}"), Action::Repair(key.clone()));
    }
    let exists = |id: &Key| facts.endpoints.iter().any(|it| it.id == *id);
    memory.displaced.retain(exists);
    let interfaces: BTreeSet<&Interface> = facts.mtus.iter().map(|it| &it.interface).collect();
    memory.mtus.retain(|it, _| interfaces.contains(it));
    for wanted in facts.mtus.iter().filter(|it| !it.is_met(&memory.mtus)) {
        let action = Action::Fit(Box::new(wanted.clone()));
        steps.insert(format!("mtu/{:?}", wanted.interface), action);
    }
    plan_containers(facts, memory, &mut steps);
    plan_groups(facts, memory, &mut steps);
    plan_access(facts, memory, &mut steps);
    if let Some((inventory, after)) = facts.inventory.clone() {
        steps.insert("inventory".to_owned(), Action::Publish(inventory, after));
    }
    if let Some(services) = &facts.services {
        let members = facts
            .endpoints
            .iter()
            .filter(|it| it.member.is_some() || !it.listed_ports.is_empty());
        let members: Vec<Endpoint> = members.cloned().collect();
        plan_members(facts, services, &members, memory, &mut steps);
        let plan = services::plan(services.known, facts.networks, &members, services.census);
        for (key, step) in plan.steps {
            let service = services.known.by_key.get(&key).cloned();
            steps.insert(format!("service/{key}"), Action::Change(key, step, service));
        }
        for (key, (fault, after)) in plan.faults {
            steps.insert(format!("labels/{key}"), Action::Report(fault, after));
        }
        plan_troubles(facts, services, &members, memory, &mut steps);
        plan_ports(facts, services, &mut steps);
    }
    steps
}

/// Plans the routes and the packet filters of each container. Also reports the labels that a plugin has found in a
/// container's image.
fn plan_containers(facts: &Facts<'_>, memory: &mut Memory, steps: &mut Steps) {
    memory.senders.retain(|id, it| {
        facts
            .senders
            .get(id)
            .is_some_and(|wanted| wanted.is_like(it))
    });
    let senders = facts.senders.iter();
    for (id, sender) in senders.filter(|(id, _)| !memory.senders.contains_key(id)) {
        let action = Action::Route(Box::new(sender.clone()));
        steps.insert(format!("multicast/{}", id.number()), action);
    }
    memory
        .unconfined
        .retain(|id| facts.senders.contains_key(id));
    for id in &memory.unconfined {
        let action = Action::Confine(Box::new(facts.senders[id].endpoint.clone()));
        steps.insert(format!("gateway/{}", id.number()), action);
    }
    for Endpoint { name, plug, .. } in facts.endpoints {
        if let Some(inherited) = plug.as_ref().and_then(|it| it.inherited.as_ref()) {
            let fault = inherited
                .cause(name.as_str())
                .of(Subject::Service(name.to_string()));
            steps.insert(format!("image/{name}"), Action::report(fault));
        }
    }
}

/// Updates the endpoints when the isolation of their network changes, and reports access labels that have no effect.
fn plan_access(facts: &Facts<'_>, memory: &mut Memory, steps: &mut Steps) {
    let network = |it: &Endpoint| facts.networks.get(&it.network);
    let is_isolated = |it: &Endpoint| network(it).is_some_and(|it| it.is_isolated());
    let ids = BTreeSet::from_iter(facts.endpoints.iter().map(|it| &it.id));
    memory.isolated.retain(|id| ids.contains(id));
    for endpoint in facts.endpoints.iter().filter(|it| !it.is_starting) {
        let Endpoint { id, name, .. } = endpoint;
        let is_wanted = is_isolated(endpoint);
        if is_wanted != memory.isolated.contains(id) {
            let action = Action::Isolate(id.clone(), is_wanted);
            steps.insert(format!("access/{id}"), action);
        }
        let Some(claimed) = &endpoint.claimed else {
            continue;
        };
        let mut all = facts
            .endpoints
            .iter()
            .filter(|it| it.is_in(&endpoint.namespace_id));
        let cause = match claimed.errors() {
            errors if is_wanted && !errors.is_empty() => {
                codes::labels_invalid(name, errors.join("; "))
            }
            _ if claimed.has_labels && !all.any(is_isolated) => {
                let network = network(endpoint).map(|it| it.name.as_str());
                codes::access_label_unused(name, network.unwrap_or("NETWORK"))
            }
            _ => continue,
        };
        let user = endpoint.user();
        let fault = cause
            .caused_by(user)
            .of(Subject::Container(name.to_string()));
        // Containers of different users can have the same name.
        let key = format!("allow/{name}/{}", user.unwrap_or_default());
        steps.insert(key, Action::report(fault));
    }
}

/// Reports the containers whose multicast cannot cross hosts, because a program has chosen the interface to the outside.
fn plan_groups(facts: &Facts<'_>, memory: &mut Memory, steps: &mut Steps) {
    memory
        .groups
        .retain(|id, _| facts.senders.get(id).is_some_and(|it| it.is_preferred));
    for (id, sender) in facts.senders.iter().filter(|(_, it)| it.is_preferred) {
        let (time, group) = *memory.groups.entry(*id).or_insert((facts.now, None));
        if facts.now >= time + GROUPS_PERIOD {
            let action = Action::FindGroup(Box::new(sender.clone()));
            steps.insert(format!("groups/{}", id.number()), action);
        }
        let Endpoint { name, network, .. } = &sender.endpoint;
        if let Some((group, own)) = group.zip(sender.endpoint.addresses.first()) {
            let network = services::network_name(facts.networks, network);
            let fault = codes::group_on_gateway(name, group, network, own.addr())
                .caused_by(sender.endpoint.user())
                .of(Subject::Container(name.to_string()));
            steps.insert(format!("group/{}", id.number()), Action::report(fault));
        }
    }
}

/// Keeps the records and health checks of this host's containers in line with their services. Containers that discovery
/// lists are checked too.
fn plan_members(
    facts: &Facts<'_>,
    &Services {
        known, is_drained, ..
    }: &Services<'_>,
    members: &[Endpoint],
    memory: &mut Memory,
    steps: &mut Steps,
) {
    let mut ids = BTreeSet::new();
    let mut backends = BTreeSet::new();
    for endpoint in members {
        let id = &endpoint.id;
        ids.insert(id);
        let services = known.of(endpoint);
        let is_current = |(before, was_drained): &Announced| {
            let before = before.iter().map(Option::as_ref);
            *was_drained == is_drained && before.eq(services.iter().copied())
        };
        if endpoint.member.is_some() && !memory.announced.get(id).is_some_and(is_current) {
            let services = services.iter().map(|it| it.cloned()).collect();
            let action = Action::Announce(id.clone(), (services, is_drained));
            steps.insert(format!("records/{id}"), action);
        }
        let network = facts.networks.get(&endpoint.network);
        let network = network.filter(|_| !memory.displaced.contains(id));
        let Some(backend) = network.and_then(|it| Backend::new(endpoint, &services, it)) else {
            continue;
        };
        let prepared = memory.backends.get(id).filter(|it| it.backend == backend);
        backends.extend(prepared.map(|_| id));
        let served = prepared.and_then(|it| Some(&it.verdict.as_ref()?.served));
        if let Some(served) = served.filter(|it| **it != endpoint.served()) {
            let action = Action::SetServing(id.clone(), served.clone());
            steps.insert(format!("serving/{id}"), action);
        }
        let is_old = |time| backend.has_ports() && facts.now >= time + ROUTES_PERIOD;
        if prepared.and_then(|it| it.routed).is_none_or(is_old) {
            steps.insert(format!("backend/{id}"), Action::Prepare(backend));
        }
    }
    memory.announced.retain(|id, _| ids.contains(id));
    memory.backends.retain(|id, _| backends.contains(id));
}

/// Publishes the failures that health checks have found, and checks the containers whose own agent is down.
fn plan_troubles(
    facts: &Facts<'_>,
    services: &Services<'_>,
    members: &[Endpoint],
    memory: &Memory,
    steps: &mut Steps,
) {
    let mut wanted = BTreeMap::new();
    let mut unchecked = BTreeSet::new();
    let ids = members.iter().map(|it| &it.id);
    for id in ids.filter(|id| !memory.displaced.contains(*id)) {
        match memory.backends.get(id).and_then(|it| it.verdict.as_ref()) {
            Some(verdict) => wanted.extend(&verdict.troubles),
            None => drop(unchecked.insert(id)),
        }
    }
    for key in services.reported.keys().chain(wanted.keys().copied()) {
        let trouble = wanted.get(key).map(|it| Trouble::clone(it));
        let is_known = troubled(key).is_none_or(|id| !unchecked.contains(&id));
        if is_known && services.reported.get(key) != trouble.is_some().then_some(&trouble) {
            let action = Action::SetTrouble(key.clone(), trouble);
            steps.insert(format!("trouble/{key}"), action);
        }
    }
    if services.has_absent_hosts
        && memory
            .observed
            .is_none_or(|time| facts.now >= time + OBSERVE_PERIOD)
    {
        steps.insert("observe".to_owned(), Action::Observe);
    }
}

/// Returns the id of the endpoint whose trouble has this key.
pub(super) fn troubled(key: &str) -> Option<Key> {
    Key::new(key.split('/').next()?).ok()
}

/// Keeps this host in exactly the networks with published ports.
fn plan_ports(facts: &Facts<'_>, services: &Services<'_>, steps: &mut Steps) {
    let Services { known, held, .. } = services;
    let published = known.published.iter().map(|key| &known.by_key[key]);
    let wanted = published.map(|it| it.network.clone());
    let wanted =
        wanted.filter(|id| services.balances && facts.networks.find(id.as_str()).is_some());
    let wanted: BTreeSet<NetworkId> = wanted.collect();
    for id in held.union(&wanted) {
        let action = match wanted.contains(id) {
            true if held.contains(id) && services.attached.contains(id) => continue,
            true => Action::Hold(id.clone()),
            false => Action::Unhold(id.clone()),
        };
        steps.insert(format!("hold/{id}"), action);
    }
}
