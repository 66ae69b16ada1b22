//! Withholds the names of a container that lead to other data. The rules for one name are in [`crate::model::claims`].
//!
//! A container claims each name twice: as `NAME`, and as `NAME@PROJECT`, where the project can be empty. So two projects in one network
//! each keep their own `db`.

mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use networkdb::{NetworkId, NodeId};

use super::{Action, Facts, Plan, groups};
use crate::engine::{Attachment, Container};
use crate::fault::Subject;
use crate::model::claims::{Claim, Contest, Decision, Standing, Volume, Want, Withheld};
use crate::model::networks::{Name, NetworkDefinition};

/// Limit on the decisions for data without a container. Beyond it the oldest are forgotten, and refusals last.
const REMEMBERED_MAX: usize = 1_024;

/// Limit on the volumes that identify the data of a container.
const VOLUMES_MAX: usize = 32;

/// The contests by the name of the network and the name.
type Contests<'a> = BTreeMap<(String, String), Contest<'a>>;

/// The claims that concern an engine.
#[derive(Debug)]
pub(in crate::engine) struct Claims {
    /// This host.
    pub(in crate::engine) me: NodeId,
    /// The Unix time.
    pub(in crate::engine) now: Duration,
    /// The stored decisions of the engine, by key.
    pub(in crate::engine) decisions: BTreeMap<String, Decision>,
    /// The published claims by key, each with its host. Those of hosts that are gone for good are left out.
    pub(in crate::engine) published: BTreeMap<String, (NodeId, Claim)>,
    /// The keys of the decisions without a container whose volumes are deleted. Only contested names are examined.
    pub(in crate::engine) deleted: BTreeSet<String>,
    /// The aliases of the services in the labels of the engine's containers, by network and lower-case service.
    pub(in crate::engine) aliases: BTreeMap<(NetworkId, String), Vec<Name>>,
}

impl Claims {
    /// Returns the names that must wait until the engine describes the volumes of a container: those that any data
    /// claim, unless the container holds them.
    pub(in crate::engine) fn doubtful<'a>(
        &self,
        network: &str,
        container_id: &str,
        names: impl Iterator<Item = &'a String>,
    ) -> Withheld {
        let is_held = |key: &String| {
            let decision = self.decisions.get(key).filter(|it| it.claim.holds());
            decision.is_some_and(|it| it.container_id == container_id)
        };
        let published = self.published.iter().map(|(key, (_, it))| (key, it));
        let refused = self.decisions.iter().filter(|(_, it)| !it.claim.holds());
        let all = published.chain(refused.map(|(key, it)| (key, &it.claim)));
        let all = all.filter(|(key, _)| network_in(key) == network && !is_held(key));
        let claimed = BTreeSet::from_iter(all.map(|(_, it)| it.bare_name()));
        let names = names.map(|it| it.to_ascii_lowercase());
        Withheld {
            names: names.filter(|it| claimed.contains(it.as_str())).collect(),
            ..Withheld::default()
        }
    }

    /// Returns the names of a service in lower case.
    pub(super) fn names_of_service(&self, network: &NetworkId, service: &str) -> Vec<String> {
        let place = (network.clone(), service.to_ascii_lowercase());
        let aliases = self.aliases.get(&place).into_iter().flatten();
        let aliases = aliases.map(|it| it.as_str().to_ascii_lowercase());
        aliases.chain([place.1]).collect()
    }

    /// Returns the claim of an engine of this host that is published under a key.
    fn own(&self, engine: &str, key: &str) -> Option<&Claim> {
        let (host, claim) = self.published.get(key)?;
        (*host == self.me && claim.engine == engine).then_some(claim)
    }
}

/// Fills [`Plan::withheld`], and adds the steps that store the decisions. The steps for networks must already be in the
/// plan.
pub(super) fn plan(facts: Facts<'_>, plan: &mut Plan) {
    let Claims { me, now, .. } = facts.claims;
    let (mut contests, unknown) = gather(facts, plan);
    let mut reports = report::Reports::default();
    let mut decisions = BTreeMap::new();
    // `NAME` sorts before `NAME@PROJECT`.
    for ((network, name), contest) in &mut contests {
        let keys = contest.decide(me, &unknown, *now);
        for (want, key) in contest.wants.iter().zip(&keys) {
            let Some(decision) = key.as_ref().and_then(|it| contest.decisions.get_mut(it)) else {
                continue;
            };
            let place = (want.facts.container_id.clone(), network.clone());
            let withheld = plan.withheld.entry(place).or_default();
            let claim = &mut decision.claim;
            let bare = claim.bare_name().to_owned();
            // Without isolation, only the clients in a project prefer its names.
            let has_clients = *name != bare && !(decision.is_minor && name.ends_with('@'));
            let is_needed = has_clients && claim.holds() && withheld.contains(&bare);
            claim.is_spare = decision.is_minor && *name != bare && !is_needed;
            withheld.in_project.extend(is_needed.then(|| name.clone()));
            withheld.names.extend((!claim.holds()).then_some(bare));
        }
        for (key, it) in &mut contest.decisions {
            let was_needed = it.is_minor && name.contains('@') && !it.claim.is_spare;
            it.reserves = was_needed && !it.has_container && !facts.claims.deleted.contains(key);
        }
        reports.add(facts, contest, &keys);
        decisions.append(&mut contest.decisions);
    }
    reports.plan(plan);
    forget_oldest(&mut decisions);
    let is_stored = store(facts, &decisions, plan);
    if let Some(upgraded) = &facts.memory.upgraded
        && is_stored
        && unknown.iter().all(|it| !upgraded.contains(*it))
    {
        let subject = Subject::Program(facts.engine.to_owned());
        let key = "upgrade".to_owned();
        plan.add(key, subject, Action::EndUpgrade, Duration::ZERO);
    }
}

/// Returns the names that a container does not get in one of its networks.
pub(super) fn withheld(
    facts: Facts<'_>,
    plan: &Plan,
    container: &Container,
    attachment: &Attachment,
) -> Withheld {
    let Some(network) = definition(facts, plan, attachment) else {
        return Withheld::default();
    };
    if container.is_undescribed {
        let names = attachment.names.iter().chain([&container.name]);
        let network = network.name.as_str();
        return facts.claims.doubtful(network, &container.id, names);
    }
    let place = (container.id.clone(), network.name.to_string());
    plan.withheld.get(&place).cloned().unwrap_or_default()
}

/// Returns the contests of the engine, and the ids of the containers whose names or networks are not known.
fn gather<'a>(facts: Facts<'a>, plan: &Plan) -> (Contests<'a>, BTreeSet<&'a str>) {
    let snapshot = facts.snapshot;
    let mut contests = Contests::new();
    let mut unknown = BTreeSet::new();
    let volumes = volumes_by_owner(facts);
    // The tasks of a swarm service are replicas.
    let mut containers = Vec::from_iter(snapshot.containers.iter().filter(|it| it.task.is_none()));
    containers.sort_by_key(|it| (!it.is_running, it.details.started.trim_end_matches('Z')));
    for container in containers {
        if container.is_undescribed {
            unknown.insert(container.id.as_str());
        } else if let Some(volumes) = volumes.get(container.id.as_str()) {
            let is_ours = |it: &&Attachment| snapshot.network_of(it).is_some_and(|it| it.is_ours);
            for attachment in container.attachments.iter().filter(is_ours) {
                let Some(network) = definition(facts, plan, attachment) else {
                    unknown.insert(container.id.as_str());
                    continue;
                };
                for want in wants(facts, plan.group(container), (attachment, network), volumes) {
                    let place = (want.facts.network.clone(), want.facts.claim.name.clone());
                    contests.entry(place).or_default().wants.push(want);
                }
            }
        }
    }
    let claims = facts.claims;
    for (key, decision) in &claims.decisions {
        let published = claims.own(facts.engine, key);
        let decision = Decision {
            has_container: published.is_some_and(|it| it.standing != Standing::Reserves),
            ..decision.clone()
        };
        let place = (decision.network.clone(), decision.claim.name.clone());
        let contest = contests.entry(place).or_default();
        contest.decisions.insert(key.clone(), decision);
    }
    for (key, (host, claim)) in &claims.published {
        let place = (network_in(key).to_owned(), claim.name.clone());
        if let Some(contest) = contests.get_mut(&place)
            && claim.holds()
            && claims.own(facts.engine, key).is_none()
        {
            contest.others.push((host, claim));
        }
    }
    (contests, unknown)
}

/// Returns the volumes by the id of the container whose names lead to them. A sidecar has the names of its owner.
fn volumes_by_owner(facts: Facts<'_>) -> BTreeMap<&str, Vec<Volume>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let containers = facts.snapshot.containers.iter();
    for container in containers.filter(|it| !it.volumes.is_empty()) {
        let owner = groups::chain(facts.snapshot, container).pop();
        let of_owner = all.entry(owner.unwrap_or(container).id.as_str());
        let of_owner = of_owner.or_default();
        of_owner.extend(container.volumes.iter().cloned());
        of_owner.sort();
        of_owner.truncate(VOLUMES_MAX);
    }
    all
}

/// Returns a want for each name that a container with data has in a network.
fn wants(
    facts: Facts<'_>,
    container: &Container,
    (attachment, network): (&Attachment, &NetworkDefinition),
    volumes: &[Volume],
) -> Vec<Want> {
    let services = container.services();
    let id = network.id();
    let mut of_services: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for service in &services {
        for name in facts.claims.names_of_service(&id, service) {
            of_services.entry(name).or_default().insert(service.clone());
        }
    }
    let is_isolated = network.is_isolated();
    let project = container.project(is_isolated);
    let names = attachment.names.iter().chain([&container.name]);
    // No other container has the short id, and no query can have an `@`.
    let is_short_id = |it: &str| it.len() >= 12 && container.id.starts_with(it);
    let names = names.filter(|it| !is_short_id(it) && !it.contains('@'));
    let names = names.map(|it| it.to_ascii_lowercase());
    let names = BTreeSet::from_iter(names.chain(of_services.keys().cloned()));
    let label = |key| container.details.labels.get(key);
    let composed = label("com.docker.compose.project").zip(label("com.docker.compose.service"));
    let upgraded = facts.memory.upgraded.as_ref();
    let want = |name: String, services: &BTreeSet<String>, is_minor| Want {
        is_running: container.is_running,
        is_from_upgrade: upgraded.is_some_and(|it| it.contains(&container.id)),
        facts: Decision {
            claim: Claim {
                name,
                engine: facts.engine.to_owned(),
                container: container.name.clone(),
                composed: composed.map(|(project, it)| format!("{project:.100}/{it:.100}")),
                services: services.clone(),
                ..Claim::default()
            },
            network: network.name.to_string(),
            volumes: volumes.to_vec(),
            container_id: container.id.clone(),
            has_container: true,
            is_minor,
            ..Decision::default()
        },
    };
    let mut wants = Vec::new();
    for name in names {
        let of_name = of_services.get(&name);
        let services = of_name.unwrap_or(&services);
        wants.push(want(format!("{name}@{project}"), services, !is_isolated));
        // In an isolated network, a service has a rank of its own.
        if !(is_isolated && of_name.is_some()) {
            wants.push(want(name, services, is_isolated));
        }
    }
    wants
}

fn forget_oldest(decisions: &mut BTreeMap<String, Decision>) {
    let unused = decisions.iter().filter(|(_, it)| !it.has_container);
    let ranked = unused.map(|(key, it)| (!it.claim.holds(), it.claim.since, key.clone()));
    for (.., key) in BTreeSet::from_iter(ranked)
        .iter()
        .rev()
        .skip(REMEMBERED_MAX)
    {
        decisions.remove(key);
    }
}

/// Adds a step for each decision that is not stored or published as it should be. Returns true if there is none.
fn store(facts: Facts<'_>, decisions: &BTreeMap<String, Decision>, plan: &mut Plan) -> bool {
    let claims = facts.claims;
    let published = claims.published.keys();
    let published = published.filter(|it| claims.own(facts.engine, it).is_some());
    let keys = decisions.keys().chain(claims.decisions.keys());
    let count = plan.steps.len();
    for key in BTreeSet::from_iter(keys.chain(published)) {
        let decision = decisions.get(key);
        let claim = decision.and_then(Decision::published);
        if decision != claims.decisions.get(key) || claim.as_ref() != claims.own(facts.engine, key)
        {
            let subject = Subject::Network(network_in(key).to_owned());
            let action = Action::Decide(key.clone(), decision.cloned().map(Box::new));
            plan.add(format!("decision/{key}"), subject, action, Duration::ZERO);
        }
    }
    plan.steps.len() == count
}

fn definition<'a>(
    facts: Facts<'a>,
    plan: &Plan,
    attachment: &Attachment,
) -> Option<&'a NetworkDefinition> {
    let network = facts.snapshot.network_of(attachment)?;
    facts.definitions.get(plan.bound.get(&network.id)?)
}

/// Returns the name of the network in the key of a claim.
pub(in crate::engine) fn network_in(key: &str) -> &str {
    key.split('/').next().unwrap_or_default()
}
