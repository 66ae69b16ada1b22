//! Moves the containers of a bridge network to the network of the cluster that has the same name.
//!
//! A command requests a move by creating a placeholder for the bridge. The placeholder holds the settings of the
//! bridge's containers. The engine stores the placeholder, so a move survives an exit of the command or of the agent.
//! This module empties and removes the bridge. The module `networks` then creates our network, and the module `returns`
//! connects the containers to it.
//!
//! `obstacles`, `advice` and `warnings` word the refusals, the advised command and the warnings.
//!
//! Tests: `docker/move.bats`.

mod advice;
mod obstacles;
mod warnings;

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use super::{Action, Facts, Plan, networks, returns};
use crate::engine::{Attachment, Container, Network, Snapshot};
use crate::fault::foreign;
use crate::model::networks::NetworkDefinition;

/// Start of the refusal of a move that has not begun.
const NOT_MOVED: &str = "nothing was moved.";

/// The facts that decide about a move, and that a snapshot lacks. The default has none that speaks against a move.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct MoveFacts {
    /// The addresses that are in use in the cluster's network.
    pub used: Vec<IpAddr>,
    /// A host has not reported its addresses, so `used` may be incomplete.
    pub has_silent_host: bool,
    /// An IPv4 subnet that a new network can have.
    pub free_subnet: Option<IpNet>,
    /// Ids of the containers that have a chosen MAC address as a setting of their connection to the bridge. Before
    /// version 25, Docker stores that address with the container, where it survives a move.
    pub with_chosen_mac: BTreeSet<String>,
    /// The claims in the cluster's network.
    pub(in crate::engine) claims: Option<super::Claims>,
    /// Docker applies a MAC address when it connects a running container.
    connects_with_mac: bool,
    /// Docker prefers the gateway of an internal bridge to the gateway that it adds for our networks.
    prefers_internal_gateway: bool,
}

/// A network of the engine that is to be replaced, with its containers.
#[derive(Debug)]
struct Bridge<'a> {
    snapshot: &'a Snapshot,
    network: &'a Network,
    containers: Vec<&'a Container>,
}

impl MoveFacts {
    /// Sets the facts that follow from Docker's version, such as `26.1.5+dfsg1`. A version that cannot be read counts
    /// as one with all known faults.
    pub fn set_docker_version(&mut self, version: &str) {
        let mut numbers = version.split('.').map(|it| it.parse::<u32>().ok());
        let version = numbers.next().flatten().zip(numbers.next().flatten());
        self.prefers_internal_gateway = version.is_none_or(|it| it < (25, 0));
        self.connects_with_mac = version.is_some_and(|it| it >= (29, 3));
    }
}

/// The part of a move that remains to be done.
#[derive(Debug)]
#[non_exhaustive]
pub struct Move<'a> {
    /// The network of the engine that has the same name as our network.
    pub bridge: Option<&'a Network>,
    /// The containers that are in the bridge, or have left it and are not in our network yet.
    pub containers: Vec<&'a Container>,
    /// The bridge has placeholders with the settings of all these containers.
    pub is_requested: bool,
    /// The engine has our network, and no container waits for it.
    pub is_done: bool,
    snapshot: &'a Snapshot,
    target: &'a NetworkDefinition,
}

impl<'a> Move<'a> {
    /// Finds the state of the move to a network.
    #[must_use]
    pub fn new(snapshot: &'a Snapshot, target: &'a NetworkDefinition) -> Self {
        let name = target.local_name();
        let all = snapshot.networks.iter();
        let mut named = all.clone().filter(|it| it.name == name);
        let bridge = named.clone().find(|it| !it.is_ours);
        let kept = all.flat_map(|it| &it.placeholder);
        let kept = kept.filter(|it| it.name == name && bridge.is_none_or(|of| of.id == it.id));
        let kept = Vec::from_iter(kept);
        let containers = Vec::from_iter(snapshot.containers.iter().filter(|it| {
            bridge.is_some_and(|bridge| networks::uses(it, bridge))
                || kept.iter().any(|of| it.is_pinned_to(&of.id))
                || kept.iter().any(|of| returns::is_disconnected(it, of))
        }));
        let is_kept = |it: &&Container| kept.iter().any(|of| of.containers.contains(&it.id));
        Self {
            is_requested: !kept.is_empty() && containers.iter().all(is_kept),
            is_done: bridge.is_none() && containers.is_empty() && named.next().is_some(),
            bridge,
            containers,
            snapshot,
            target,
        }
    }

    /// Returns the message that refuses the move, if it cannot be made without a loss.
    #[must_use]
    pub fn refusal(&self, facts: &MoveFacts) -> Option<String> {
        let bridge = self.source()?;
        let obstacles = bridge.obstacles(self.target, facts);
        let is_inside = |it: &&Container| bridge.attachment(it).is_some();
        let start = match self.containers.iter().all(is_inside) {
            true => NOT_MOVED,
            false => "the move has begun, but cannot continue.",
        };
        (!obstacles.is_empty()).then(|| message(start, &obstacles))
    }

    /// Returns the message that refuses a move because the cluster has no network `name`. It also lists the obstacles
    /// that would remain after the network is created.
    #[must_use]
    pub fn refusal_without_network(snapshot: &Snapshot, name: &str, facts: &MoveFacts) -> String {
        let mut all = snapshot.networks.iter();
        let Some(network) = all.find(|it| it.name == name && !it.is_ours) else {
            let name = foreign(name);
            let reason = format!(
                "Docker has no bridge {name} on this host. To list its networks, run: docker network ls"
            );
            return message(NOT_MOVED, &[reason]);
        };
        let containers = snapshot.containers.iter();
        let bridge = Bridge {
            containers: Vec::from_iter(containers.filter(|it| networks::uses(it, network))),
            snapshot,
            network,
        };
        if let Some(reason) = bridge.unmovable() {
            return message(NOT_MOVED, &[reason]);
        }
        let mut lines = bridge.losses(facts);
        lines.push(bridge.advise_creation(facts));
        message(NOT_MOVED, &lines)
    }

    /// Returns what changes with the move, and what the user has to do about it. A warning can have several lines.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let bridge = self.source();
        bridge.map_or_else(Vec::new, |it| it.warnings(self.target))
    }

    fn source(&self) -> Option<Bridge<'a>> {
        Some(Bridge {
            snapshot: self.snapshot,
            network: self.bridge?,
            containers: self.containers.clone(),
        })
    }
}

impl<'a> Bridge<'a> {
    /// Returns the connection of a container to the bridge, `None` if the move has already disconnected it.
    fn attachment<'c>(&self, container: &'c Container) -> Option<&'c Attachment> {
        let mut all = container.attachments.iter();
        all.find(|it| it.is_in(self.network))
    }

    /// Returns the further networks of a container.
    fn other_networks(&self, container: &Container) -> Vec<&'a Network> {
        let all = container.attachments.iter();
        let all = all.filter_map(|it| self.snapshot.network_of(it));
        all.filter(|it| it.id != self.network.id).collect()
    }

    /// Returns the fixed addresses in the bridge, each with its container.
    fn fixed_addresses(&self) -> Vec<(&'a Container, IpAddr)> {
        let mut found = Vec::new();
        for container in &self.containers {
            let own = self.attachment(container).into_iter();
            found.extend(own.flat_map(|it| &it.fixed).map(|ip| (*container, *ip)));
        }
        found
    }

    /// Returns the number of containers that have no fixed address.
    fn automatic_addresses(&self) -> usize {
        let own = self.containers.iter().map(|it| self.attachment(it));
        own.filter(|it| it.is_none_or(|it| it.fixed.is_empty()))
            .count()
    }
}

/// Returns a message with one indented line for each reason.
fn message(start: &str, reasons: &[String]) -> String {
    format!("{start}\n  {}", reasons.join("\n  "))
}

/// Returns the networks that containers are moving to. This host joins them before it disconnects any container.
pub(super) fn targets(facts: Facts<'_>) -> impl Iterator<Item = &NetworkDefinition> {
    let all = facts.snapshot.networks.iter();
    let known = facts.definitions;
    let kept = all.flat_map(|it| &it.placeholder);
    kept.filter_map(|of| known.iter().find(|it| it.local_name() == of.name))
}

/// Adds the steps that remove the bridges whose move was requested.
pub(super) fn plan(facts: Facts<'_>, plan: &mut Plan) {
    for target in targets(facts).filter(|it| facts.attached.contains(&it.id())) {
        let found = Move::new(facts.snapshot, target);
        // The command has already checked the other hosts. Check again locally, as the network may have been replaced.
        let may_begin = found.is_requested && found.refusal(&MoveFacts::default()).is_none();
        let Some(bridge @ Network { id, name, .. }) = found.bridge.filter(|_| may_begin) else {
            continue;
        };
        let mut users = found.containers;
        users.retain(|it| it.is_running && networks::uses(it, bridge));
        if users.is_empty() {
            let key = networks::key(name);
            let action = Action::RemoveNetwork(id.clone());
            plan.add(key, networks::subject(name), action);
        }
        for user in users {
            let key = format!("container/{}", user.id);
            let action = Action::Disconnect(user.id.clone(), id.clone(), target.clone());
            plan.add(key, networks::subject(name), action);
        }
    }
}
