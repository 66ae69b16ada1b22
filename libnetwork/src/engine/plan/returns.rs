//! Reconnects containers whose network was removed from the engine and has been recreated with another id.
//!
//! This happens when a host leaves and rejoins, when the package is reinstalled, and when a user removes a network that
//! other hosts use. A container is not reconnected merely because one of our networks has the name of its lost network,
//! since the lost network may have been a private bridge. The lost network must be known to have been ours: either this
//! host has stored its id, or a placeholder has that id.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::NetworkId;

use super::{Action, Facts, LATE, Plan, UNFINISHED, containers, networks};
use crate::engine::{Container, Placeholder, Snapshot};
use crate::fault::{Subject, codes};

/// Reason why a running container lacks a network: its move from a bridge is unfinished.
const MOVING: &str = "its move is unfinished; repeat `networkdb engine move`";
/// Reason why a running container lacks a network: the cluster does not define the network.
const UNDEFINED: &str =
    "it was disconnected when networkdb left this host, and this cluster has no such network";

/// The networks of the engine that matter here, by name.
#[derive(Debug)]
struct Known<'a> {
    facts: Facts<'a>,
    ours: BTreeMap<&'a str, NetworkId>,
    placeholders: BTreeMap<&'a str, &'a Placeholder>,
}

/// Adds the steps that reconnect containers and remove unused placeholders. The steps for networks must already be in
/// the plan.
pub(super) fn plan(facts: Facts<'_>, plan: &mut Plan) {
    let snapshot = facts.snapshot;
    let all = facts.snapshot.networks.iter();
    let ours = all
        .clone()
        .filter_map(|it| Some((it.name.as_str(), plan.bound.get(&it.id)?.clone())));
    let placeholders = all.filter_map(|it| Some((it.name.as_str(), it.placeholder.as_ref()?)));
    let known = Known {
        facts,
        ours: ours.collect(),
        placeholders: placeholders.collect(),
    };
    for container in &snapshot.containers {
        known.plan_container(container, plan);
    }
    pins(facts, plan);
    for network in &snapshot.networks {
        let is_needed = |kept: &&Placeholder| {
            snapshot.containers.iter().any(|it| {
                let is_described = !it.details.created.is_empty();
                !is_described
                    || it.first_network.as_ref() == Some(&network.name)
                    || is_disconnected(it, kept)
                    || it.is_pinned_to(&kept.id)
            })
        };
        if let Some(kept) = network.placeholder.as_ref().filter(|it| !is_needed(it)) {
            let name = &network.name;
            let action = Action::RemoveNetwork(network.id.clone());
            let after = delay(snapshot, kept);
            plan.add_after(networks::key(name), networks::subject(name), action, after);
        }
    }
}

/// Stores the id of each of our networks for as long as the engine has the network, or a container refers to the id.
fn pins(facts: Facts<'_>, plan: &mut Plan) {
    let snapshot = facts.snapshot;
    let ours = snapshot.our_networks().filter(|_| !snapshot.has_plugin);
    let ours = BTreeMap::from_iter(ours.map(|it| (&it.id, &it.name)));
    let mut add = |id: &String, name: &str, is_kept: bool, after: Duration| {
        let action = Action::Pin(id.clone(), is_kept);
        plan.add_after(format!("pin/{id}"), networks::subject(name), action, after);
    };
    for (id, name) in ours.iter().filter(|it| !facts.pinned.contains(*it.0)) {
        add(id, name, true, Duration::ZERO);
    }
    let is_named = |id: &str| {
        let mut containers = snapshot.containers.iter();
        containers.any(|it| it.error.is_some() || it.is_pinned_to(id))
    };
    for id in facts.pinned.iter().filter(|it| !ours.contains_key(it)) {
        if !is_named(id) {
            add(id, id, false, LATE);
        }
    }
}

impl Known<'_> {
    /// Returns true if a removed network is known to have had our driver.
    fn was_ours(&self, id: &String) -> bool {
        self.facts.pinned.contains(id)
            || self.facts.memory.bound.contains_key(id)
            || self.placeholders.values().any(|it| it.id == *id)
    }

    fn plan_container(&self, container: &Container, plan: &mut Plan) {
        let Container { id, name, .. } = container;
        let snapshot = self.facts.snapshot;
        let subject = Subject::Container(name.clone());
        let key = format!("container/{id}");
        let kept = self.placeholders.values();
        let mut kept = kept.filter(|it| is_disconnected(container, it));
        let attachments = container.attachments.iter();
        let removed = attachments.clone().filter(|it| {
            !container.is_running && container.task.is_none() && snapshot.network_of(it).is_none()
        });
        let removed = removed.filter(|it| it.network.as_ref().is_none_or(|id| self.was_ours(id)));
        let removed = removed.map(|it| (&it.network_name, Duration::ZERO));
        let mut lost = removed.chain(kept.clone().map(|it| (&it.name, delay(snapshot, it))));
        let is_ours = |name: &String| self.ours.contains_key(name.as_str());
        let lost = lost.find(|(name, _)| is_ours(name));
        let present = attachments
            .map(|it| &it.network_name)
            .find(|it| is_ours(it));
        let first = container.first_network.as_ref();
        let first = first
            .filter(|it| !has_id(snapshot, it) && !self.placeholders.contains_key(it.as_str()));
        if let Some((first, network)) = first.zip(lost.map(|it| it.0).or(present)) {
            let action = Action::KeepId(first.clone(), network.clone());
            plan.add(networks::key(first), subject, action);
        } else if let Some((network, after)) = lost {
            // First remove the old endpoints that the engine released while no agent ran. They hold the container's
            // names, and perhaps its fixed addresses. A repair could also give such an endpoint a new interface, with
            // the very name that Docker wants to use.
            let mut endpoints = self.facts.endpoints.iter().map(|(it, _)| it);
            let earlier = endpoints.find(|it| {
                let mut addresses = container.attachments.iter().filter_map(|it| it.address);
                !addresses.any(|ip| it.has_address(ip))
                    && it.is_of(self.facts.engine)
                    && container.namespace.as_ref() == Some(&it.namespace)
                    && !self.facts.memory.starting.contains(&it.id)
            });
            let (key, action) = match earlier {
                Some(it) => (containers::key(&it.id), Action::RemoveEndpoint(it.clone())),
                None => (key, Action::Reconnect(id.clone(), network.clone())),
            };
            plan.add_after(key, subject, action, after);
        } else if let Some(kept) = kept.next().filter(|_| container.is_running) {
            let is_moving = has_id(snapshot, &kept.id);
            let reason = if is_moving { MOVING } else { UNDEFINED };
            let fault = codes::container_lost_network(name, &kept.name, reason).of(subject);
            plan.report_after(key, fault, LATE);
        }
    }
}

/// Returns true if a container waits for a removed network. If the network does not return, this module reports the
/// container.
pub(super) fn is_waiting(snapshot: &Snapshot, container: &Container) -> bool {
    let mut kept = snapshot.networks.iter().flat_map(|it| &it.placeholder);
    kept.any(|it| is_disconnected(container, it))
}

/// Returns true if a container still lacks the network that a placeholder stands for. For a running container, a listed
/// network without an address counts as missing, because Docker lists it that way after a refused connect.
pub(super) fn is_disconnected(container: &Container, kept: &Placeholder) -> bool {
    let mut attachments = container.attachments.iter();
    kept.containers.contains(&container.id)
        && !attachments.any(|it| {
            it.network_name == kept.name && (it.address.is_some() || !container.is_running)
        })
}

/// Returns the delay of a step for a placeholder. The step is delayed while the original network exists, because the
/// command that created the placeholder may still be running.
fn delay(snapshot: &Snapshot, kept: &Placeholder) -> Duration {
    match has_id(snapshot, &kept.id) {
        true => UNFINISHED,
        false => Duration::ZERO,
    }
}

fn has_id(snapshot: &Snapshot, id: &str) -> bool {
    snapshot.networks.iter().any(|it| it.id == id)
}
