//! Compares the plugin and the networks that Docker swarm needs with those that the engine has.
//!
//! | host | has, besides the local copy |
//! |---|---|
//! | node of a swarm | the plugin, and for each network a config network with its subnets |
//! | manager | also creates the global network. Swarm brings that to a node with the first task there |
//! | any other | a *stand-in*: a second copy with the name of the global network, so that this name works on all hosts |
//!
//! None of these networks ever causes a network of the cluster to be defined or removed.

use std::collections::BTreeSet;
use std::time::Duration;

use networkdb::NetworkId;

use super::networks::{key, subject, uses};
use super::{Action, Facts, LATE, Plan, SHORTLY, UNFINISHED, argument};
use crate::engine::{Network, Role, SwarmChange};
use crate::fault::{Coded, Subject, codes};
use crate::model::networks::{NetworkDefinition, SwarmNetwork};

/// A network of the cluster that swarm uses.
#[derive(Debug)]
struct Wanted<'a> {
    definition: &'a NetworkDefinition,
    id: NetworkId,
    swarm: SwarmNetwork,
    config_name: String,
}

/// Returns true if a network of our driver is a global one or a stand-in.
pub(super) fn is_for_swarm(facts: Facts<'_>, network: &Network) -> bool {
    let id = network.copy_of.as_ref();
    let swarm = id.and_then(|id| facts.definitions.find(id.as_str())?.swarm.as_ref());
    network.is_global || swarm.is_some_and(|it| it.name.as_str() == network.name)
}

/// Adds the steps for swarm. Inserts into `used` each swarm network that a container uses. The steps for the local
/// copies must already be in the plan.
pub(super) fn plan(facts: Facts<'_>, used: &mut BTreeSet<NetworkId>, plan: &mut Plan) {
    let all: Vec<Wanted<'_>> = facts.definitions.iter().filter_map(Wanted::new).collect();
    for wanted in &all {
        // After a partition, several networks can have the same name. Only the one with the lowest id is planned.
        let definition = wanted.definition;
        if facts.definitions.find(definition.name.as_str()) == Some(definition) {
            wanted.plan(facts, plan);
        }
    }
    for network in &facts.snapshot.networks {
        if network.is_config {
            plan_config(facts, network, &all, plan);
        } else if let Some(wanted) = all.iter().find(|it| it.is(network)) {
            plan.bound.insert(network.id.clone(), wanted.id.clone());
            if is_used(facts, network) {
                used.insert(wanted.id.clone());
            }
        } else if network.is_ours && network.is_global && facts.snapshot.swarm.role == Role::Manager
        {
            // Wait before removing a network that was never seen defined, because this host may not know all networks
            // yet.
            let was_defined = facts.memory.bound.contains_key(&network.id);
            let after = if was_defined { Duration::ZERO } else { LATE };
            let name = &network.name;
            let action = Action::RemoveNetwork(network.id.clone());
            plan.add_after(key(name), subject(name), action, after);
        }
    }
    plan_plugin(facts, !all.is_empty(), plan);
}

/// Removes a config network that nothing needs.
fn plan_config(facts: Facts<'_>, config: &Network, all: &[Wanted<'_>], plan: &mut Plan) {
    let name = &config.name;
    let snapshot = facts.snapshot;
    let is_wanted =
        snapshot.swarm.role != Role::Outside && all.iter().any(|it| it.config_name == *name);
    let mut networks = snapshot.networks.iter();
    let is_used = networks.any(|it| it.config_from.as_ref() == Some(name));
    let was_tried = facts.memory.dropped.contains_key(&config.id);
    if config.copy_of.is_some() && !is_wanted && !is_used && !was_tried {
        let action = Action::RemoveConfig(config.id.clone());
        plan.add_after(key(name), subject(name), action, LATE);
    }
}

fn plan_plugin(facts: Facts<'_>, has_networks: bool, plan: &mut Plan) {
    let engine = facts.engine;
    let swarm = &facts.snapshot.swarm;
    let subject = || Subject::Program(format!("{engine} swarm"));
    let mut change = |change, after| {
        plan.add_after("plugin".to_owned(), subject(), Action::Swarm(change), after);
    };
    let is_used = facts.snapshot.our_networks().any(|it| it.is_global);
    match (swarm.role, has_networks, swarm.plugin) {
        (Role::Worker | Role::Manager, true, None | Some(false)) => {
            change(SwarmChange::EnablePlugin, Duration::ZERO);
        }
        (Role::Outside, _, Some(_)) | (_, false, Some(_)) if !is_used => {
            change(SwarmChange::RemovePlugin, LATE);
        }
        (_, _, Some(true)) if swarm.is_plugin_silent => {
            change(SwarmChange::RestartPlugin, Duration::ZERO);
        }
        _ => {}
    }
    if !has_networks {
        return;
    }
    if let Some(error) = &swarm.error {
        let fault = codes::swarm_role_unknown(engine, error).of(subject());
        plan.report_after("role".to_owned(), fault, LATE);
    }
    let managers = swarm
        .without_plugin
        .iter()
        .filter(|it| it.1 == Role::Manager);
    for (name, _) in managers {
        let fault = codes::swarm_manager_without_plugin(name).of(subject());
        plan.report_after(format!("manager/{name}"), fault, UNFINISHED);
    }
}

impl<'a> Wanted<'a> {
    fn new(definition: &'a NetworkDefinition) -> Option<Self> {
        Some(Self {
            swarm: definition.swarm.clone()?,
            id: definition.id(),
            config_name: definition.config_name(),
            definition,
        })
    }

    /// Returns true if `network` is the global network or the stand-in for this definition.
    fn is(&self, network: &Network) -> bool {
        let is_of_it = match network.is_global {
            true => network.config_from.as_ref() == Some(&self.config_name),
            false => network.copy_of.as_ref() == Some(&self.id),
        };
        network.is_ours && is_of_it && network.name == self.swarm.name.as_str()
    }

    fn plan(&self, facts: Facts<'_>, plan: &mut Plan) {
        let snapshot = facts.snapshot;
        let name = self.swarm.name.as_str();
        let role = snapshot.swarm.role;
        let named = || snapshot.networks.iter().filter(|it| it.name == name);
        if role == Role::Unknown {
            return;
        }
        if let Some(other) = named().find(|it| !self.is(it)) {
            // An unused network of our driver is handled by its own steps.
            if !other.is_ours || is_used(facts, other) {
                let taken = codes::swarm_name_taken(name, facts.engine, argument(name, &other.id));
                self.report(taken, SHORTLY, plan);
            }
            return;
        }
        let stand_in = named().find(|it| !it.is_global);
        match (role, stand_in) {
            // Create the stand-in only once the local copy exists. Both have the same subnet, so if both were created
            // at once, the agent could not tell the engine's requests for them apart.
            (Role::Outside, None) if plan.bound.values().any(|id| *id == self.id) => {
                self.create(name, SwarmChange::CreateStandIn, plan);
            }
            (Role::Outside, None) => {}
            (Role::Outside, Some(it)) if self.has_settings(it) => {}
            (_, Some(it)) if is_used(facts, it) => {
                let local = self.definition.local_name();
                self.report(codes::swarm_name_in_use(name, local), Duration::ZERO, plan);
            }
            (_, Some(it)) => self.add(Action::RemoveNetwork(it.id.clone()), plan),
            (_, None) => self.plan_node(facts, named().next(), plan),
        }
    }

    /// Plans the networks for a node of the swarm. `global` is the global network, which a worker without tasks does
    /// not have.
    fn plan_node(&self, facts: Facts<'_>, global: Option<&Network>, plan: &mut Plan) {
        let swarm = &facts.snapshot.swarm;
        let mut networks = facts.snapshot.networks.iter();
        if !networks.any(|it| it.name == self.config_name) {
            return self.create(&self.config_name, SwarmChange::CreateConfig, plan);
        }
        match (swarm.role, global) {
            (Role::Manager, None) if swarm.plugin == Some(true) => {
                self.create(self.swarm.name.as_str(), SwarmChange::CreateGlobal, plan);
            }
            (Role::Manager, Some(it)) if !self.has_settings(it) => {
                self.add(Action::RemoveNetwork(it.id.clone()), plan);
            }
            (Role::Manager, Some(it)) if !self.swarm.ids.contains(&it.id) => {
                self.add(Action::ShareId(self.id.clone(), it.id.clone()), plan);
            }
            (Role::Worker, None) if self.swarm.ids.is_empty() => {
                self.report(
                    codes::swarm_without_manager(&self.swarm.name),
                    UNFINISHED,
                    plan,
                );
            }
            _ => {}
        }
    }

    /// Returns true if `internal` matches the definition. The other settings never change, or do not affect the engine.
    fn has_settings(&self, network: &Network) -> bool {
        network.settings.internal == self.definition.internal
    }

    fn create(&self, name: &str, change: fn(NetworkDefinition) -> SwarmChange, plan: &mut Plan) {
        let action = Action::Swarm(change(self.definition.clone()));
        plan.add(key(name), subject(self.swarm.name.as_str()), action);
    }

    fn add(&self, action: Action, plan: &mut Plan) {
        let name = self.swarm.name.as_str();
        plan.add(key(name), subject(name), action);
    }

    fn report(&self, cause: Coded, after: Duration, plan: &mut Plan) {
        let name = self.swarm.name.as_str();
        plan.report_after(format!("swarm/{name}"), cause.of(subject(name)), after);
    }
}

fn is_used(facts: Facts<'_>, network: &Network) -> bool {
    let mut containers = facts.snapshot.containers.iter();
    containers.any(|container| uses(container, network))
}
