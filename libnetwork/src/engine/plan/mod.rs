//! Decides what has to change, by comparing the state of the engine, of the cluster and of this host.
//!
//! A snapshot can be outdated. A destructive step therefore has a delay, and runs only if every plan during that delay
//! contains it.
//!
//! * The start of a container has no time limit: the plan keeps an endpoint while the engine has its address in use.
//! * A host stays attached to the networks of its stopped containers, because a network with attached hosts cannot be
//!   removed.
//! * Only Docker's event removes a network from the cluster. A network that is merely absent may have been lost with
//!   Docker's data.
//!
//! Tests: `simulate-containers --only engines`.

mod claims;
mod containers;
mod groups;
mod labels;
mod listings;
mod moves;
mod names;
mod networks;
mod restrictions;
mod returns;
mod rights;
mod swarm;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use networkdb::{Key, NetworkId};
use overlay_sync::Mac;
use serde::{Deserialize, Serialize};

pub(super) use self::claims::{Claims, network_in};
pub(super) use self::labels::service_names;
pub use self::moves::{Move, MoveFacts};
pub use self::networks::copy_conflict;
pub use self::rights::Rights;
use super::{Container, Health, Settings, Snapshot, SwarmChange};
use crate::controller::{Endpoint, EndpointChange, PlugRequest};
use crate::discovery::Listing;
use crate::dns::View;
use crate::fault::{Fault, Subject};
use crate::model::claims::{Claim, Withheld};
use crate::model::endpoint::Phase;
use crate::model::networks::{Name, NetworkDefinition, Networks};

/// Time in which an engine normally reports a change.
const SHORTLY: Duration = Duration::from_secs(1);

/// Time in which an engine normally lists a network that a user is creating.
const CREATION: Duration = Duration::from_secs(3);

/// Time in which a busy engine reports a change, and a host that has just started learns the networks of the cluster.
const LATE: Duration = Duration::from_secs(10);

/// Time in which an engine finishes the creation of a network, or shows that it is starting a container.
const UNFINISHED: Duration = Duration::from_secs(60);

/// The inputs of a plan.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts<'a> {
    /// Name of the engine.
    pub(super) engine: &'a str,
    pub(super) snapshot: &'a Snapshot,
    pub(super) definitions: &'a Networks,
    /// All endpoints of this host.
    pub(super) endpoints: &'a [(Endpoint, Phase)],
    /// The endpoints that CNI has made in the namespaces of the engine's containers.
    pub(super) plugged: &'a BTreeMap<&'a PathBuf, Vec<Endpoint>>,
    /// The networks to which this host stays attached on behalf of the engine.
    pub(super) held: &'a BTreeSet<NetworkId>,
    /// Networks that this host is attached to.
    pub(super) attached: &'a BTreeSet<NetworkId>,
    /// The networks that users have created in the engine but that the cluster does not have yet, by their ids in the
    /// engine.
    pub(super) requested: &'a BTreeMap<String, Requested>,
    /// The ids of the present and the removed networks that have our driver. The ids are stored, because a container's
    /// settings do not name the driver of a removed network.
    pub(super) pinned: &'a BTreeSet<String>,
    /// The networks of the cluster that a [declared](super::Network::is_declared) network stood for when a user removed
    /// it. They get no copy, because the user's tool would use that without comparing it with its file.
    pub(super) withheld: &'a BTreeSet<NetworkId>,
    /// Services that this host keeps for the engine, by their keys in lower case.
    pub(super) held_services: &'a BTreeSet<String>,
    /// Services with published ports, by their keys in lower case.
    pub(super) published: &'a BTreeSet<String>,
    /// The discovery record of each endpoint. The value is `None` if the record must be written again.
    pub(super) listings: &'a BTreeMap<Key, Option<Listing>>,
    /// Networks of the engine whose containers should reach the outside over IPv6, by their ids.
    pub(super) with_ipv6: &'a BTreeSet<String>,
    pub(super) claims: &'a Claims,
    pub(super) memory: &'a Memory,
}

/// A network that a user has created in the engine, and that the cluster does not have yet. This fact is stored,
/// because the plan would otherwise assume that the cluster has removed the network, and would remove it from the
/// engine too.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Requested {
    /// The user has chosen the subnet.
    pub(super) is_subnet_given: bool,
}

/// Recent events, with their times. Networks of the engine are given by their ids.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// For each network of the engine: the network of the cluster that it corresponded to, and the time when that was
    /// last seen.
    pub(super) bound: BTreeMap<String, (NetworkId, Duration)>,
    /// Networks that users are creating in the engine.
    pub(super) creations: BTreeMap<String, Creation>,
    /// Networks that the reconciler has removed from the engine.
    pub(super) dropped: BTreeMap<String, Duration>,
    /// The present and the recently removed networks that are declared, except those that a prune has removed.
    pub(super) declared: BTreeSet<String>,
    /// Endpoints for containers that the engine has not reported yet.
    pub(super) starting: BTreeSet<Key>,
    /// Endpoints without a running container, whose address the engine still had in use at its last full reading.
    pub(super) reserved: BTreeSet<Key>,
    /// The addresses that the engine has released. They are remembered because an outdated snapshot still shows them in
    /// use.
    pub(super) released: BTreeMap<(NetworkId, IpAddr), Duration>,
    /// For each endpoint: the engine's instance at the time when its DNS view was set, and that view.
    pub(super) views: BTreeMap<Key, (String, View)>,
    /// The stage of each endpoint's container when the controller last looked at it.
    pub(super) revisited: BTreeMap<Key, Stage>,
    /// The short ids of the containers that may run although their label `networkdb.allow` has no effect. `None` until
    /// the first snapshot.
    pub(super) exempt: Option<BTreeSet<String>>,
}

/// The state of a container during its start. A change of this state shows that the engine may have added an interface.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Stage {
    is_ready: bool,
    health: Option<Health>,
    networks: Vec<String>,
}

/// A network that a user is creating in the engine.
#[derive(Clone, Debug)]
pub(super) struct Creation {
    pub(super) subnets: Vec<IpNet>,
    /// False while the engine's request for the network is being checked.
    pub(super) is_accepted: bool,
    pub(super) time: Duration,
}

/// The differences between what is and what should be.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// At most one step for each key.
    pub(super) steps: BTreeMap<String, Step>,
    /// The network of the cluster that each network of the engine stands for.
    pub(super) bound: BTreeMap<String, NetworkId>,
    /// The networks that both the engine and the cluster have removed. They must be forgotten, because a later network
    /// of the cluster can get the same id.
    pub(super) ended: BTreeSet<String>,
    /// The answer to requests for addresses, by the IPv4 subnet in the engine.
    pub(super) pools: BTreeMap<IpNet, Pool>,
    /// Endpoints whose container the engine reports.
    pub(super) started: BTreeSet<Key>,
    /// For the id of each container that shares a namespace, its whole group merged into one container.
    pub(super) groups: BTreeMap<String, Container>,
    /// The ids of the running containers that must have no endpoints. With false, that is not certain yet, and their
    /// endpoints stay unchanged.
    closed: BTreeMap<String, bool>,
    /// The names that differ from the usual ones, by the id of the container and the name of the network.
    withheld: BTreeMap<(String, String), Withheld>,
}

/// The answer to requests for addresses in a network of the engine.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Pool {
    /// The addresses come from this network of the cluster.
    Of(NetworkId),
    /// The step with this key has to finish first.
    Pending(String),
    /// The requests are refused for this reason.
    Refused(String),
}

/// An action with a delay. The action is due once all plans during the time `after` have contained it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Step {
    pub(super) subject: Subject,
    pub(super) action: Action,
    pub(super) after: Duration,
}

/// A change. Networks and containers of the engine are given by their ids.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Action {
    /// Create a network in the engine.
    CreateNetwork(NetworkDefinition),
    /// Remove a network from the engine.
    RemoveNetwork(String),
    /// Apply a change that swarm networks need.
    Swarm(SwarmChange),
    /// Remove the config network of a swarm network, if the engine allows that.
    RemoveConfig(String),
    /// Publish the id that a network has in swarm.
    ShareId(NetworkId, String),
    /// Create a network of the engine in the cluster.
    Define(String, Name, Settings),
    /// Remove a network from the cluster, because a user has removed it from the engine.
    Undefine(String, NetworkId),
    /// Forget that a user has created a network.
    ForgetRequest(String),
    /// Forget that a network of the cluster gets no copy.
    StopWithholding(NetworkId),
    /// Store (true) or forget (false) that the network with this id has our driver.
    Pin(String, bool),
    /// Keep this host in a network.
    Hold(NetworkId),
    /// Let this host leave a network.
    Unhold(NetworkId),
    /// Keep (true) or release (false) the service with this key, which the labels of containers define.
    HoldService(String, bool),
    /// Publish or withdraw the claim with this key.
    Claim(String, Option<Box<Claim>>),
    /// Create the endpoint of a running container.
    Reclaim(NetworkId, (IpAddr, Option<Mac>), PathBuf),
    /// Create the endpoint of a running container, for an engine with a plugin.
    Replug(NetworkId, PlugRequest),
    /// Give an endpoint the names and the namespace of its container. A CNI endpoint gets only its service.
    Identify(Endpoint, Box<EndpointChange>),
    /// Tell the name server about the networks of a container, and about the instance of the engine.
    SetView(Endpoint, String, View),
    /// Make the controller check a container again. The engine may have added an interface at the end of the
    /// container's start, or when it replaced one of the container's networks.
    Revisit(Endpoint, Stage),
    /// Write or delete the record by which discovery lists the endpoint with an id.
    List(Key, Option<Box<Listing>>),
    /// Remove an endpoint without a container, or one whose container must be closed.
    RemoveEndpoint(Endpoint),
    /// Start a container.
    Start(String),
    /// Disconnect a container from a bridge. Fails if the network that replaces the bridge is encrypted and this host
    /// cannot encrypt.
    Disconnect(String, String, NetworkDefinition),
    /// Connect a container to the network with a name.
    Reconnect(String, String),
    /// Create a placeholder that keeps the id of a network. The fields are the network's id and its name.
    KeepId(String, String),
    /// Report a fault that only the operator can repair.
    Report(Fault),
}

/// Returns the steps that bring the engine, the cluster and this host in line.
pub(super) fn plan(facts: Facts<'_>) -> Plan {
    let mut plan = Plan {
        groups: groups::merge(facts),
        ..Plan::default()
    };
    moves::plan(facts, &mut plan);
    networks::plan(facts, &mut plan);
    returns::plan(facts, &mut plan);
    restrictions::plan(facts, &mut plan);
    claims::plan(facts, &mut plan);
    containers::plan(facts, &mut plan);
    labels::plan(facts, &mut plan);
    plan
}

impl crate::schedule::Step for Step {
    fn after(&self) -> Duration {
        self.after
    }

    fn is_report(&self) -> bool {
        matches!(self.action, Action::Report(_))
    }

    fn is_like(&self, other: &Self) -> bool {
        discriminant(&self.action) == discriminant(&other.action)
    }
}

impl Plan {
    /// Returns a container together with those that share its namespace.
    pub(super) fn group<'a>(&'a self, container: &'a Container) -> &'a Container {
        self.groups.get(&container.id).unwrap_or(container)
    }

    /// Adds a step that is due at once, unless there is one with the key.
    fn add(&mut self, key: String, subject: Subject, action: Action) {
        self.add_after(key, subject, action, Duration::ZERO);
    }

    /// Adds a step that is due after a delay, unless there is one with the key.
    fn add_after(&mut self, key: String, subject: Subject, action: Action, after: Duration) {
        self.steps.entry(key).or_insert(Step {
            subject,
            action,
            after,
        });
    }

    pub(super) fn report(&mut self, key: String, fault: Fault) {
        self.report_after(key, fault, Duration::ZERO);
    }

    fn report_after(&mut self, key: String, fault: Fault, after: Duration) {
        self.add_after(key, fault.subject.clone(), Action::Report(fault), after);
    }
}

impl Memory {
    /// Notes the declared networks, and forgets the creations that have ended.
    pub(super) fn observe(&mut self, snapshot: &Snapshot, now: Duration) {
        self.declared
            .retain(|id| self.bound.contains_key(id) && !snapshot.pruned.contains(id));
        let declared = snapshot.networks.iter().filter(|it| it.is_declared);
        self.declared.extend(declared.map(|it| it.id.clone()));
        self.creations.retain(|id, creation| {
            let is_listed = snapshot.networks.iter().any(|it| it.id == *id);
            !is_listed
                && !snapshot.removed.contains(id)
                && now.saturating_sub(creation.time) < CREATION
        });
    }

    /// Records the results of a plan, and forgets old events.
    pub(super) fn update(&mut self, plan: &Plan, endpoints: &BTreeSet<Key>, now: Duration) {
        for (id, network) in &plan.bound {
            self.bound.insert(id.clone(), (network.clone(), now));
        }
        let is_within = |time: &Duration, limit| now.saturating_sub(*time) < limit;
        self.bound
            .retain(|id, (_, seen)| is_within(seen, UNFINISHED) && !plan.ended.contains(id));
        // An entry in `dropped` must outlast the network's entry in `bound`.
        self.dropped
            .retain(|id, time| self.bound.contains_key(id) || is_within(time, UNFINISHED));
        self.released.retain(|_, time| is_within(time, LATE));
        self.starting
            .retain(|id| endpoints.contains(id) && !plan.started.contains(id));
        self.views.retain(|id, _| endpoints.contains(id));
        self.revisited.retain(|id, _| endpoints.contains(id));
    }
}

/// Returns the text that names a network or a container in a shell command: the name, or the id if the name is not safe
/// in a shell.
pub(super) fn argument<'a>(name: &'a str, id: &'a str) -> &'a str {
    match Name::try_from(name.to_owned()) {
        Ok(_) => name,
        Err(_) => id,
    }
}
