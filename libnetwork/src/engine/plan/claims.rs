//! Publishes the claims of an engine, and withholds the names of containers that should have been refused. The rule is in
//! [`crate::model::claims`].

mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use networkdb::NodeId;

use super::{Action, Facts, Plan, groups};
use crate::engine::{Attachment, Container, Data, Mounts};
use crate::fault::{Subject, foreign};
use crate::model::claims::{self, Claim, Decision, Presence, Rivals, Withheld, withheld_by};
use crate::model::networks::NetworkDefinition;

/// Limit on the claims without a container. Beyond it the oldest are forgotten.
const REMEMBERED_MAX: usize = 1_024;

/// Limit on the names, and on the volumes, in a claim.
const LIST_MAX: usize = 32;

/// The claims that concern an engine.
#[derive(Clone, Debug)]
pub(in crate::engine) struct Claims {
    /// This host.
    pub(in crate::engine) me: NodeId,
    /// Name of the engine.
    pub(in crate::engine) engine: String,
    /// The Unix time.
    pub(in crate::engine) now: Duration,
    /// The decisions that release 0.1.7 has stored for the engine, by key.
    pub(in crate::engine) decisions: BTreeMap<String, Decision>,
    /// The published claims by key, each with its host. Those of hosts that are gone for good are left out.
    pub(in crate::engine) published: BTreeMap<String, (NodeId, Claim)>,
}

/// The containers of one claim.
#[derive(Debug)]
struct Present<'a> {
    facts: Claim,
    presence: Presence,
    data: Data,
    containers: Vec<(&'a Container, &'a Attachment)>,
}

impl Claims {
    /// Returns why a container must not start in a network, with the ways out.
    pub(in crate::engine) fn refusal(
        &self,
        network: &str,
        container: &Container,
        attachment: &Attachment,
    ) -> Option<String> {
        let data = container.mounts.data;
        let mut facts = self.facts_of(container, attachment, &container.mounts)?;
        facts.is_stateless = data != Data::Some;
        let is_older = self.decisions_for(network, &container.id).next().is_some();
        let own = self.own(network, &facts, &BTreeSet::new());
        let rivals = self.rivals(network, &facts);
        let (host, rival) = rivals.first(&facts, own.as_ref()).filter(|_| !is_older)?;
        Some(report::refusal(&facts, &foreign(host.as_str()), rival))
    }

    /// Returns the names that must wait until the engine describes a container: those for which it may be refused.
    pub(in crate::engine) fn doubtful<'a>(
        &self,
        network: &str,
        container_id: &str,
        names: impl Iterator<Item = &'a String>,
    ) -> Withheld {
        let mut withheld = withheld_by(self.decisions_for(network, container_id));
        let names = BTreeSet::from_iter(names.map(|it| it.to_ascii_lowercase()));
        for (host, claim) in self.of_network(network) {
            let facts = Claim {
                engine: self.engine.clone(),
                composed: claim.composed.clone(),
                ..Claim::default()
            };
            let name = claim.name.split('@').next().unwrap_or_default();
            if *host != self.me && names.contains(name) {
                let own = self.own(network, &facts, &BTreeSet::new());
                let rival = self.rivals(network, &facts).first(&facts, own.as_ref());
                let shared = claim.names.intersection(&names).map(String::as_str);
                let shared = shared.chain([name]).filter(|_| rival.is_some());
                withheld.names.extend(shared.map(str::to_owned));
            }
        }
        withheld
    }

    fn of_network(&self, network: &str) -> impl Iterator<Item = (&NodeId, &Claim)> + Clone {
        let prefix = claims::prefix(network);
        let from = self.published.range(prefix.clone()..);
        let all = from.take_while(move |(key, _)| key.starts_with(&prefix));
        all.map(|(_, (host, claim))| (host, claim))
    }

    /// Returns the claims of other hosts to the Compose service of `facts`.
    fn rivals(&self, network: &str, facts: &Claim) -> Rivals<'_> {
        let is_rival = |(host, it): &(&NodeId, &Claim)| {
            it.composed.is_some()
                && it.composed == facts.composed
                && **host != self.me
                && it.is_whole()
        };
        Rivals {
            me: &self.me,
            claims: self.of_network(network).filter(is_rival).collect(),
        }
    }

    /// Returns the claims that this engine has published, by key.
    pub(in crate::engine) fn published_here(&self) -> impl Iterator<Item = (&String, &Claim)> {
        let all = self.published.iter();
        let own = all.filter(|(_, (host, it))| *host == self.me && it.engine == self.engine);
        own.map(|(key, (_, it))| (key, it))
    }

    /// Returns the stored claim to the subject of `facts`, or the one that follows from release 0.1.7. `existing` has
    /// the ids of containers that are known to exist.
    fn own(&self, network: &str, facts: &Claim, existing: &BTreeSet<&str>) -> Option<Claim> {
        let key = facts.key(network, self.me.tag());
        if let Some((_, claim)) = self.published.get(&key) {
            return Some(claim.clone());
        }
        let earlier = self.earlier().filter(|it| it.0 == key);
        let earlier = earlier.map(|(_, stored_as, it)| {
            let published = self.published.get(stored_as);
            let has_container = existing.contains(it.container_id.as_str())
                || published.is_some_and(|it| it.1.holds());
            (has_container, &it.claim)
        });
        let (has_container, earlier) = earlier.max_by_key(|it| it.0)?;
        let name = earlier.name.split('@').next().unwrap_or_default();
        let mut earlier = Claim {
            name: name.to_owned(),
            names: [name.to_owned()].into(),
            is_spare: false,
            ..earlier.clone()
        };
        if !has_container {
            earlier = earlier.without_container();
        }
        Some(self.rivals(network, facts).inherited(&earlier, self.now))
    }

    /// Returns the decisions that stand for a claim, each with the key of that claim, and with its own key.
    fn earlier(&self) -> impl Iterator<Item = (String, &String, &Decision)> {
        let whole = self.decisions.iter().filter(|(_, it)| it.claim.is_whole());
        whole.map(|(stored_as, it)| {
            let subject = Claim {
                name: it.claim.container.to_ascii_lowercase(),
                ..it.claim.clone()
            };
            (subject.key(&it.network, self.me.tag()), stored_as, it)
        })
    }

    fn decisions_for<'a>(
        &'a self,
        network: &'a str,
        container_id: &'a str,
    ) -> impl Iterator<Item = &'a Decision> + Clone {
        let all = self.decisions.values();
        all.filter(move |it| it.network == network && it.container_id == container_id)
    }

    /// Describes a container as a claim without rights. Returns `None` if it needs no claim.
    fn facts_of(
        &self,
        container: &Container,
        attachment: &Attachment,
        mounts: &Mounts,
    ) -> Option<Claim> {
        let names = names_of(container, attachment);
        let label = |key: &str| {
            let labels = &container.details.labels;
            labels.get(&format!("com.docker.compose.{key}"))
        };
        // Compose gives project and service also to the images that it builds. Those are no identity.
        let access = container
            .claimed
            .as_ref()
            .map(|it| it.access(&container.name));
        let is_composed = |(project, service): &(&String, &String)| {
            let identity = format!("{project}/{service}");
            label("container-number").is_some() || access.is_some_and(|it| it.identity == identity)
        };
        let composed = label("project").zip(label("service")).filter(is_composed);
        let name = composed
            .map_or(&container.name, |it| it.1)
            .to_ascii_lowercase();
        let is_needed = match composed {
            Some(_) if label("oneoff").is_some_and(|it| it == "True") => names.contains(&name),
            Some(_) => true,
            None => container.task.is_none() && mounts.data != Data::None,
        };
        let names = [name.clone()].into_iter().chain(names);
        is_needed.then(|| Claim {
            engine: self.engine.clone(),
            container: container.name.clone(),
            composed: composed.map(|(project, it)| format!("{project:.100}/{it:.100}")),
            services: container.services(),
            names: names.take(LIST_MAX).collect(),
            project: container.project(false),
            volumes: mounts.volumes.iter().take(LIST_MAX).cloned().collect(),
            name,
            ..Claim::default()
        })
    }
}

/// Fills [`Plan::withheld`], and adds the steps that store the claims. The steps for networks must already be in the
/// plan.
pub(super) fn plan(facts: Facts<'_>, plan: &mut Plan) {
    let claims = facts.claims;
    let (present, is_complete) = gather(facts, plan);
    let existing = BTreeSet::from_iter(facts.snapshot.containers.iter().map(|it| it.id.as_str()));
    let mut wanted = BTreeMap::new();
    for (key, it) in &present {
        let network = network_in(key);
        let own = claims.own(network, &it.facts, &existing);
        let is_stateless = match it.data {
            Data::Unknown => own.as_ref().map(|it| it.is_stateless),
            Data::None => Some(true),
            Data::Some => Some(false),
        };
        let Some(is_stateless) = is_stateless else {
            continue;
        };
        let described = Claim {
            is_stateless,
            ..it.facts.clone()
        };
        // A sidecar starts after its owner, which seemed to have no data until then.
        let is_of_sidecar = it
            .containers
            .iter()
            .all(|it| it.0.mounts.data == Data::None);
        let own = own.map(
            |own| match own.is_stateless && !is_stateless && is_of_sidecar {
                true => own.without_new_rights(claims.now),
                false => own,
            },
        );
        let rivals = claims.rivals(network, &described);
        let rival = rivals.first(&described, own.as_ref());
        let claim = rivals.decide(Some((&described, it.presence)), own.as_ref(), claims.now);
        let projects = claims::projects(claims.of_network(network).map(|it| it.1));
        for (container, attachment) in &it.containers {
            let place = (container.id.clone(), network.to_owned());
            let withheld = plan.withheld.entry(place).or_default();
            match rival {
                Some(_) => withheld.names.extend(names_of(container, attachment)),
                None => withheld
                    .in_project
                    .extend(described.names_in_project(&projects)),
            }
        }
        if let Some(claim) = claim {
            report::present(claims, (key, &claim), rival, plan);
            wanted.insert(key.clone(), claim);
        }
    }
    add_absent(facts, (&present, is_complete), &mut wanted);
    report::volumes(claims, plan);
    let count = plan.steps.len();
    store(claims, wanted, plan);
    // The decisions are needed until the claims that follow from them are stored.
    if is_complete && plan.steps.len() == count {
        forget_decisions(claims, &existing, plan);
    }
    report::withheld_earlier(facts, plan);
}

/// Returns the names that a container does not get as usual in one of its networks.
pub(super) fn withheld(
    facts: Facts<'_>,
    plan: &Plan,
    container: &Container,
    attachment: &Attachment,
) -> Withheld {
    let Some(network) = definition(facts, plan, attachment) else {
        return Withheld::default();
    };
    let network = network.name.as_str();
    if container.is_undescribed {
        let names = attachment.names.iter().chain([&container.name]);
        return facts.claims.doubtful(network, &container.id, names);
    }
    let mut withheld = withheld_by(facts.claims.decisions_for(network, &container.id));
    if let Some(it) = plan
        .withheld
        .get(&(container.id.clone(), network.to_owned()))
    {
        withheld.names.extend(it.names.iter().cloned());
        withheld.in_project.extend(it.in_project.iter().cloned());
    }
    withheld
}

/// Returns the containers by the key of their claim, and true if the names and networks of all containers are known.
fn gather<'a>(facts: Facts<'a>, plan: &Plan) -> (BTreeMap<String, Present<'a>>, bool) {
    let (snapshot, claims) = (facts.snapshot, facts.claims);
    let mounts = mounts_by_owner(facts);
    let mut all = BTreeMap::<String, Present<'a>>::new();
    let mut is_complete = snapshot.containers.iter().all(|it| !it.is_undescribed);
    for container in snapshot.containers.iter().filter(|it| !it.is_undescribed) {
        let is_ours = |it: &&Attachment| snapshot.network_of(it).is_some_and(|it| it.is_ours);
        for attachment in container.attachments.iter().filter(is_ours) {
            let Some(network) = definition(facts, plan, attachment) else {
                is_complete = false;
                continue;
            };
            let (network, mounts) = (network.name.as_str(), &mounts[container.id.as_str()]);
            let decisions = claims.decisions_for(network, &container.id);
            let was_refused = decisions.clone().any(|it| !it.claim.holds())
                && !decisions.clone().any(|it| it.claim.is_whole());
            let described = claims.facts_of(plan.group(container), attachment, mounts);
            let Some(described) = described.filter(|_| !was_refused) else {
                continue;
            };
            let key = described.key(network, claims.me.tag());
            let new = Present {
                facts: described,
                presence: presence(container),
                data: mounts.data,
                containers: vec![(container, attachment)],
            };
            match all.get_mut(&key) {
                Some(present) => present.add(new),
                None => drop(all.insert(key, new)),
            }
        }
    }
    (all, is_complete)
}

impl Present<'_> {
    fn add(&mut self, other: Self) {
        let facts = &mut self.facts;
        facts.services.extend(other.facts.services);
        let room = |list: &BTreeSet<String>| LIST_MAX - list.len();
        let (names, volumes) = (room(&facts.names), room(&facts.volumes));
        facts
            .names
            .extend(other.facts.names.into_iter().take(names));
        facts
            .volumes
            .extend(other.facts.volumes.into_iter().take(volumes));
        self.presence = self.presence.max(other.presence);
        self.data = self.data.max(other.data);
        self.containers.extend(other.containers);
    }
}

fn presence(container: &Container) -> Presence {
    // The engines give a container that has never run the year 1 or 1970.
    let has_run = container.details.started.as_str() > "1971";
    match container.is_running && !container.details.is_entering {
        true => Presence::Running,
        false if has_run => Presence::Stopped,
        false => Presence::Created,
    }
}

/// Returns the names of a container in lower case. No other container has its short id, and no query can have an `@`.
fn names_of(container: &Container, attachment: &Attachment) -> BTreeSet<String> {
    let is_short_id = |it: &str| it.len() >= 12 && container.id.starts_with(it);
    let names = attachment.names.iter().chain([&container.name]);
    let names = names.filter(|it| !is_short_id(it) && !it.contains('@'));
    names.map(|it| it.to_ascii_lowercase()).collect()
}

/// Returns the mounts by the id of each container. Those of a sidecar count for its owner too, because it has its names.
fn mounts_by_owner(facts: Facts<'_>) -> BTreeMap<&str, Mounts> {
    let mut all = BTreeMap::<_, Mounts>::new();
    for container in &facts.snapshot.containers {
        let owner = groups::chain(facts.snapshot, container).pop();
        for it in owner.into_iter().chain([container]) {
            let mounts = all.entry(it.id.as_str()).or_default();
            mounts.data = mounts.data.max(container.mounts.data);
            mounts.volumes.extend(container.mounts.volumes.clone());
        }
    }
    all
}

/// Adds the claims for which the engine has no container.
fn add_absent(
    facts: Facts<'_>,
    (present, is_complete): (&BTreeMap<String, Present<'_>>, bool),
    wanted: &mut BTreeMap<String, Claim>,
) {
    let claims = facts.claims;
    let published = claims.published_here().filter(|it| !it.1.names.is_empty());
    let mut all = BTreeMap::from_iter(published.map(|(key, it)| (key.clone(), it.clone())));
    for (key, _, it) in claims.earlier().filter(|it| it.2.claim.composed.is_some()) {
        let own = claims.own(&it.network, &it.claim, &BTreeSet::new());
        all.extend(own.filter(|_| is_complete).map(|it| (key, it)));
    }
    all.retain(|key, _| !present.contains_key(key));
    let mut absent = BTreeMap::new();
    for (key, own) in all {
        let network = network_in(&key);
        // While its project has other containers here, their name must not lead to the data of another project.
        let mut containers = facts.snapshot.containers.iter();
        let is_reserved = containers.any(|it| it.project(false) == own.project) && {
            let projects = claims::projects(claims.of_network(network).map(|it| it.1));
            !own.names_in_project(&projects).is_empty()
        };
        let kept = match is_complete {
            false => Some(own),
            true if is_reserved => Some(own.without_container()),
            true => claims
                .rivals(network, &own)
                .decide(None, Some(&own), claims.now),
        };
        absent.extend(kept.map(|it| ((it.has_container(), it.since, key), it)));
    }
    let latest = absent.into_iter().rev().enumerate();
    let latest = latest.filter(|(at, (_, it))| *at < REMEMBERED_MAX || it.has_container());
    wanted.extend(latest.map(|(_, ((.., key), it))| (key, it)));
}

/// Adds a step for each claim that is not published as it should be.
fn store(claims: &Claims, mut wanted: BTreeMap<String, Claim>, plan: &mut Plan) {
    for (key, published) in claims.published_here() {
        if wanted.get(key) == Some(published) {
            wanted.remove(key);
        } else if !wanted.contains_key(key) && !claims.decisions.contains_key(key) {
            add_step(key, None, plan);
        }
    }
    for (key, claim) in wanted {
        add_step(&key, Some(claim), plan);
    }
}

/// Adds the steps that delete the decisions of release 0.1.7, except for containers that still lack a name.
fn forget_decisions(claims: &Claims, existing: &BTreeSet<&str>, plan: &mut Plan) {
    for (key, it) in &claims.decisions {
        let mut all = claims.decisions_for(&it.network, &it.container_id);
        if !existing.contains(it.container_id.as_str()) || all.all(|it| it.claim.holds()) {
            add_step(key, None, plan);
        }
    }
}

fn add_step(key: &str, claim: Option<Claim>, plan: &mut Plan) {
    let subject = Subject::Network(network_in(key).to_owned());
    let action = Action::Claim(key.to_owned(), claim.map(Box::new));
    plan.add(format!("right/{key}"), subject, action);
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
