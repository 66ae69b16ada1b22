//! Compares the networks of the engine with those of the cluster.
//!
//! Each engine has its own network ids. A *copy* is a network that the agent has created in the engine; it records
//! which network of the cluster it copies. Any other network of the engine corresponds to the cluster's network with
//! the same name. If two hosts create a network at the same time, as Compose does, the subnet of one host wins. The
//! other host's engine keeps showing its own subnet until no container uses the network.

use std::collections::BTreeSet;
use std::time::Duration;

use networkdb::NetworkId;

use super::swarm::{self, is_for_swarm};
use super::{Action, CREATION, Facts, LATE, Plan, Pool, Requested, SHORTLY, UNFINISHED, argument};
use crate::engine::{Container, Network, Settings};
use crate::fault::{Coded, Subject, codes};
use crate::model::networks::{Name, NetworkDefinition};

/// A network of our driver in the engine.
#[derive(Clone, Copy, Debug)]
struct Found<'a> {
    network: &'a Network,
    /// Containers are connected to it, running or not.
    is_used: bool,
    /// True if some container refers to the network by its id. A container that refers to it by name can use any
    /// network with that name.
    is_pinned: bool,
    requested: Option<Requested>,
}

/// Adds the steps for networks.
pub(super) fn plan(facts: Facts<'_>, plan: &mut Plan) {
    let leaving = removals(facts, plan);
    let ours = facts.snapshot.our_networks();
    let ours = ours.filter(|it| !is_for_swarm(facts, it));
    let mut ours: Vec<Found<'_>> = ours.map(|network| Found::new(facts, network)).collect();
    // If several networks have the same name, only the first one in this list stays. Prefer a network that a container
    // refers to by id, and then a network that a user has created.
    ours.sort_by_key(|it| (!it.is_pinned, it.network.copy_of.is_some()));
    let can_join = |it: &&NetworkDefinition| facts.definitions.attach_conflict(it, &[]).is_none();
    let awaited = super::moves::targets(facts).filter(can_join);
    let mut wanted = BTreeSet::from_iter(awaited.map(NetworkDefinition::id));
    for found in ours {
        match found.definition(facts) {
            Some((id, _)) if leaving.contains(&id) => found.wait(plan),
            Some((id, definition)) => {
                let is_bound = found.compare(facts, (&id, definition), plan);
                if is_bound && found.is_used && can_join(&definition) {
                    wanted.insert(id);
                }
            }
            None => found.plan_undefined(facts, plan),
        }
    }
    let present: BTreeSet<NetworkId> = plan.bound.values().cloned().collect();
    let mut names = BTreeSet::new();
    for definition in facts.definitions.iter() {
        // After a partition, several networks can have the same name. Only the one with the lowest id gets a copy.
        if names.insert(&definition.name) && !present.contains(&definition.id()) {
            plan_missing(facts, definition, plan);
        }
    }
    for id in facts.withheld {
        let mut bound = plan.bound.iter();
        let is_back = bound.any(|(own, of)| of == id && !facts.requested.contains_key(own));
        if is_back || facts.definitions.get(id).is_none() {
            let action = Action::StopWithholding(id.clone());
            plan.add(format!("withheld/{id}"), subject(id.as_str()), action);
        }
    }
    swarm::plan(facts, &mut wanted, plan);
    gateway_overlaps(facts, plan);
    for id in facts.requested.keys() {
        if facts.snapshot.networks.iter().all(|it| it.id != *id) {
            let subject = Subject::Network(id.clone());
            let action = Action::ForgetRequest(id.clone());
            plan.add_after(format!("request/{id}"), subject, action, UNFINISHED);
        }
    }
    holds(facts, &wanted, plan);
}

/// Plans to remove from the cluster the networks that users have removed from the engine. Returns the ids of these
/// networks.
///
/// Networks for swarm stay in the cluster, because a service without tasks still needs its network, and users often
/// prune the networks of a node. A prune removes a network from the cluster only if it was created through an engine.
fn removals(facts: Facts<'_>, plan: &mut Plan) -> BTreeSet<NetworkId> {
    let memory = facts.memory;
    let snapshot = facts.snapshot;
    let is_present = |id: &String| snapshot.networks.iter().any(|it| it.id == *id);
    let mut leaving = BTreeSet::new();
    for (id, (network, _)) in &memory.bound {
        let is_removed = snapshot.removed.contains(id) && !memory.dropped.contains_key(id);
        if !is_present(id) && facts.definitions.find(network.as_str()).is_none() {
            plan.ended.insert(id.clone());
        }
        let mut others = memory.bound.iter();
        if is_removed
            && !others.any(|(other, (of, _))| of == network && is_present(other))
            && let Some(definition) = facts.definitions.find(network.as_str())
            && definition.swarm.is_none()
            && (definition.is_from_engine
                || !(snapshot.pruned.contains(id) || snapshot.perhaps_pruned.contains(id)))
        {
            let name = definition.name.as_str();
            let action = Action::Undefine(id.clone(), network.clone());
            plan.add(key(name), subject(name), action);
            leaving.insert(network.clone());
        }
    }
    leaving
}

/// Creates the copy of a network, unless another network of the engine is in the way.
fn plan_missing(facts: Facts<'_>, definition: &NetworkDefinition, plan: &mut Plan) {
    let engine = facts.engine;
    let local_name = definition.local_name();
    let id = definition.id();
    let name = local_name.as_str();
    let networks = facts.snapshot.networks.iter();
    let others = networks.filter(|it| it.name == name || !is_for_swarm(facts, it));
    if let Some(cause) = copy_conflict(engine, others, definition) {
        return plan.report_after(key(name), cause.of(subject(name)), SHORTLY);
    }
    if facts.withheld.contains(&id) && !is_awaited(facts, name) {
        return;
    }
    let memory = facts.memory;
    let mut earlier = memory
        .bound
        .iter()
        .filter(|(_, (of, _))| *of == id)
        .peekable();
    let is_open = |(of_engine, _): (&String, _)| {
        facts.snapshot.perhaps_pruned.contains(of_engine) && !memory.dropped.contains_key(of_engine)
    };
    if definition.swarm.is_none() && earlier.clone().any(is_open) {
        return;
    }
    let is_returning = earlier.peek().is_some();
    let mut creations = memory.creations.values();
    let after = if creations.any(|it| it.is_accepted || is_returning) {
        // Wait, because a user may be creating this very network.
        CREATION
    } else if earlier.any(|(of_engine, _)| {
        !memory.dropped.contains_key(of_engine) && !facts.snapshot.pruned.contains(of_engine)
    }) {
        // Wait, because a user may have removed the network. The engine reports a removal only a moment after the
        // network has disappeared.
        SHORTLY
    } else {
        Duration::ZERO
    };
    let action = Action::CreateNetwork(definition.clone());
    plan.add_after(key(name), subject(name), action, after);
}

/// Returns true if a container needs a network with this name, which the engine lacks.
fn is_awaited(facts: Facts<'_>, name: &str) -> bool {
    let snapshot = facts.snapshot;
    let mut attachments = snapshot.containers.iter().flat_map(|it| &it.attachments);
    let mut placeholders = snapshot.networks.iter().flat_map(|it| &it.placeholder);
    attachments.any(|it| it.network_name == name) || placeholders.any(|it| it.name == name)
}

/// Returns the reason why an engine that has the networks `others` cannot have a copy of `definition`.
pub fn copy_conflict<'a>(
    engine: &str,
    mut others: impl Iterator<Item = &'a Network>,
    definition: &NetworkDefinition,
) -> Option<Coded> {
    let name = definition.local_name();
    let Some(pool) = Settings::from(definition).pool() else {
        return Some(codes::engine_needs_ipv4(name, engine));
    };
    let has_pool = |it: &Network| it.is_ours && it.settings.pool() == Some(pool);
    let other = others.find(|it| it.name == name || has_pool(it))?;
    let reason = match other.name == name {
        true => format!("{engine} has another network with that name"),
        false => format!("its network {:?} has the subnet {pool}", other.name),
    };
    let ours = &definition.name;
    let target = argument(&other.name, &other.id);
    Some(match other.is_permanent {
        true => codes::engine_network_reserved(name, engine, reason, ours),
        false => codes::engine_network_taken(name, engine, reason, ours, target, other.is_movable),
    })
}

/// Reports the networks that overlap the engine's gateway network, because a container cannot be in both.
fn gateway_overlaps(facts: Facts<'_>, plan: &mut Plan) {
    let engine = facts.engine;
    let uses_gateway = |it: &&Network| !it.settings.internal && !is_for_swarm(facts, it);
    for gateway in facts.snapshot.networks.iter().filter(|it| it.is_gateway) {
        for network in facts.snapshot.our_networks().filter(uses_gateway) {
            if let Some((own, theirs)) = network.settings.overlap(&gateway.settings.subnets) {
                let name = &network.name;
                let other = &gateway.name;
                let cause = codes::engine_gateway_overlaps(name, own, theirs, other, engine);
                plan.report(format!("gateway/{name}"), cause.of(subject(name)));
            }
        }
    }
}

/// Keeps this host in the networks that containers are connected to, so that no other host removes them.
fn holds(facts: Facts<'_>, wanted: &BTreeSet<NetworkId>, plan: &mut Plan) {
    for id in wanted.union(facts.held) {
        // A held network may still lack its attachment: the host stores the hold before it attaches, and can crash in
        // between. The step is then repeated.
        let is_complete = facts.held.contains(id) && facts.attached.contains(id);
        let action = match wanted.contains(id) {
            true if is_complete => continue,
            true => Action::Hold(id.clone()),
            false => Action::Unhold(id.clone()),
        };
        let definition = facts.definitions.find(id.as_str());
        let name = definition.map_or(id.as_str(), |it| it.name.as_str());
        plan.add(format!("hold/{id}"), subject(name), action);
    }
}

impl<'a> Found<'a> {
    fn new(facts: Facts<'a>, network: &'a Network) -> Self {
        let mut containers = facts.snapshot.containers.iter();
        let mut attachments = containers.clone().flat_map(|it| &it.attachments);
        Self {
            is_pinned: attachments.any(|it| it.network.as_ref() == Some(&network.id)),
            is_used: containers.any(|container| uses(container, network)),
            requested: facts.requested.get(&network.id).copied(),
            network,
        }
    }

    /// Returns the network of the cluster that this network of the engine stands for.
    fn definition(self, facts: Facts<'a>) -> Option<(NetworkId, &'a NetworkDefinition)> {
        let network = self.network;
        let earlier = facts.memory.bound.get(&network.id).map(|(id, _)| id);
        let named = || {
            facts
                .definitions
                .iter()
                .filter(|it| it.name.as_str() == network.name)
        };
        let has_pool =
            |it: &&NetworkDefinition| it.subnets.iter().next() == network.settings.pool();
        let found = match network.copy_of.as_ref().or(earlier) {
            Some(id) => facts
                .definitions
                .find(id.as_str())
                .or_else(|| named().find(has_pool)),
            None => named().find(has_pool).or_else(|| named().next()),
        };
        found.map(|definition| (definition.id(), definition))
    }

    /// Plans a network that the cluster also has. Returns true if the engine's network is bound to that definition.
    fn compare(
        self,
        facts: Facts<'_>,
        (id, definition): (&NetworkId, &NetworkDefinition),
        plan: &mut Plan,
    ) -> bool {
        let network = self.network;
        let wanted = Settings::from(definition);
        let engine = facts.engine;
        let name = &network.name;
        let own = &network.settings;
        let differs = |what: &str| codes::engine_network_differs(name, what, engine);
        if own.options.encrypted && !wanted.options.encrypted {
            self.refuse(
                codes::engine_network_not_encrypted(name, engine, &definition.name),
                plan,
            );
            return false;
        }
        if let Some(requested) = self.requested {
            let mut own = own.clone();
            if facts.withheld.contains(id) {
                // The file of a returning network lacks an MTU that `network update` has set.
                own.mtu = own.mtu.or(wanted.mtu);
            }
            if let Some(what) = conflict(&own, definition, requested) {
                self.refuse(differs(what), plan);
                return false;
            }
            let forget = Action::ForgetRequest(network.id.clone());
            self.add(forget, Duration::ZERO, plan);
        }
        // Docker before version 25 can create two networks with one name at the same moment.
        let is_second = plan.bound.values().any(|other| other == id);
        let has_lost_name = facts.definitions.find(definition.name.as_str()) != Some(definition)
            || *name != definition.local_name();
        plan.bound.insert(network.id.clone(), id.clone());
        let remove = Action::RemoveNetwork(network.id.clone());
        if let Some(reason) = &network.unsupported {
            self.report(codes::engine_option_unsupported(name, reason), plan);
        } else if is_second {
            self.plan_second(engine, plan);
        } else if !self.is_used && (has_lost_name || own.internal != wanted.internal) {
            self.add(remove, Duration::ZERO, plan);
        } else if wanted.internal && !own.internal {
            self.refuse(codes::engine_network_not_internal(name, engine), plan);
            return true;
        } else if let Some(what) = ignored(own, &wanted) {
            self.report(differs(what), plan);
        } else if !self.is_used && !is_copy(own, &wanted) {
            self.add(remove, LATE, plan);
        }
        // An address request names only the subnet. So do not answer for this subnet while a new network with the same
        // subnet is being created, because its requests would be mistaken for requests for this network.
        let is_rival = |it: &Network| {
            facts.requested.contains_key(&it.id)
                && it.name != *name
                && it.settings.pool() == own.pool()
        };
        if let Some(pool) = own
            .pool()
            .filter(|_| !facts.snapshot.networks.iter().any(is_rival))
        {
            plan.pools.insert(pool, Pool::Of(id.clone()));
        }
        true
    }

    /// Plans a duplicate: another network of the engine already stands for the same network of the cluster.
    fn plan_second(self, engine: &str, plan: &mut Plan) {
        let Network { id, name, .. } = self.network;
        if self.is_pinned {
            return self.report(codes::engine_network_twice(name, engine), plan);
        }
        self.add(Action::RemoveNetwork(id.clone()), Duration::ZERO, plan);
    }

    /// Plans a network that the cluster does not have.
    fn plan_undefined(self, facts: Facts<'_>, plan: &mut Plan) {
        let engine = facts.engine;
        let network = self.network;
        if self.requested.is_none() && !self.is_used {
            let was_defined = facts.memory.bound.contains_key(&network.id);
            let after = if was_defined { Duration::ZERO } else { LATE };
            return self.add(Action::RemoveNetwork(network.id.clone()), after, plan);
        }
        let name = Name::try_from(network.name.clone()).map_err(|error| error.to_string());
        match network.unsupported.clone().map_or(name, Err) {
            Ok(name) => {
                // If no user has requested the network, wait before defining it. Containers use the network, but this
                // host may not know all networks of the cluster yet.
                let after = if self.requested.is_some() {
                    Duration::ZERO
                } else {
                    LATE
                };
                let action = Action::Define(network.id.clone(), name, network.settings.clone());
                self.add(action, after, plan);
                self.wait(plan);
            }
            Err(reason) => {
                let name = &network.name;
                let target = argument(&network.name, &network.id);
                self.refuse(
                    codes::engine_network_invalid(name, engine, reason, target),
                    plan,
                );
            }
        }
    }

    fn add(self, action: Action, after: Duration, plan: &mut Plan) {
        let name = &self.network.name;
        plan.add_after(key(name), subject(name), action, after);
    }

    fn report(self, cause: Coded, plan: &mut Plan) {
        let name = &self.network.name;
        plan.report(key(name), cause.of(subject(name)));
    }

    /// Reports a fault for the network, and refuses addresses to its containers.
    fn refuse(self, cause: Coded, plan: &mut Plan) {
        let reason = format!("{}; {}", cause.text(), cause.remedy());
        self.answer(Pool::Refused(reason), plan);
        self.report(cause, plan);
    }

    /// Makes requests for addresses wait until the network's step has finished.
    fn wait(self, plan: &mut Plan) {
        self.answer(Pool::Pending(key(&self.network.name)), plan);
    }

    fn answer(self, answer: Pool, plan: &mut Plan) {
        if let Some(pool) = self.network.settings.pool() {
            plan.pools.entry(pool).or_insert(answer);
        }
    }
}

/// Returns the setting in which a network that a user has just created contradicts the cluster's definition.
fn conflict(
    own: &Settings,
    defined: &NetworkDefinition,
    requested: Requested,
) -> Option<&'static str> {
    let wanted = &Settings::from(defined);
    let mut asked = defined.clone();
    asked.options = own.options.clone();
    let subnets_differ = match requested.is_subnet_given {
        true => own.subnets != wanted.subnets,
        false => own.subnets.len() != wanted.subnets.len(),
    };
    if subnets_differ {
        Some("other subnets")
    } else if own.internal != wanted.internal {
        Some("another value of `internal`")
    } else if own.mtu != wanted.mtu {
        Some("another MTU")
    } else if defined.unmet(&asked).iter().any(|it| it.flag.is_some()) {
        Some("other settings for multicast, discovery or isolation")
    } else if requested.is_subnet_given {
        ignored(own, wanted)
    } else {
        None
    }
}

/// Returns a setting of the engine's network that differs from the cluster's definition, and that other hosts therefore
/// ignore.
fn ignored(own: &Settings, wanted: &Settings) -> Option<&'static str> {
    let mine = &own.options;
    let theirs = &wanted.options;
    if own.internal && !wanted.internal {
        Some("another value of `internal`")
    } else if !mine.ranges.is_empty() && mine.ranges != theirs.ranges {
        Some("another address range")
    } else if !mine.reserved.is_empty() && mine.reserved != theirs.reserved {
        Some("other auxiliary addresses")
    } else {
        None
    }
}

/// Returns true if a network has all the settings that a new copy would have. Additional driver options are allowed,
/// because an engine can add its own.
fn is_copy(own: &Settings, wanted: &Settings) -> bool {
    // Compare only the fixed options, because the engine need not know the options that can change.
    let mut options = wanted.options.clone();
    options.copy_fixed(&own.options);
    options
        .driver
        .retain(|name, _| wanted.options.driver.contains_key(name));
    let own = Settings {
        options,
        ..own.clone()
    };
    own == *wanted
}

pub(super) fn uses(container: &Container, network: &Network) -> bool {
    container.attachments.iter().any(|it| it.is_in(network))
}

/// Returns the key of all steps for networks with a name, so that they run one after the other.
pub(super) fn key(name: &str) -> String {
    format!("network/{name}")
}

pub(super) fn subject(name: &str) -> Subject {
    Subject::Network(name.to_owned())
}
