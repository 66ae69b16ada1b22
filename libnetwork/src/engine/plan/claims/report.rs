//! Reports the names that are withheld, that are shared without a label, or that have passed to other data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::quote::abridged;
use networkdb::NodeId;

use crate::engine::plan::{Facts, Plan};
use crate::fault::{Coded, Subject, codes, foreign, shown};
use crate::model::claims::{Claim, Contest, Decision, Standing};

/// Time for which the former holder's host reports that a name has passed to other data.
const PASSED_TIME: Duration = Duration::from_secs(24 * 3_600);

/// Limit on the names and on the hosts that a text lists.
const LISTED_MAX: usize = 8;

/// The reports by kind, network and id of the container.
#[derive(Debug, Default)]
pub(super) struct Reports(BTreeMap<(Kind, String, String), Report>);

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Kind {
    /// Other data have held the name first.
    Later,
    /// Other data have held the name first, and have no container now.
    Vacant,
    Displaced,
    /// The name has been shared since before the upgrade.
    Shared,
    /// The container is removed, and other data have got the name.
    Passed,
    /// The container is removed, and its project has running clients.
    Reserved,
}

/// The names of one container that have the same fate.
#[derive(Debug)]
struct Report {
    names: BTreeSet<String>,
    /// Clients may have reached the container by one of them.
    has_served: bool,
    /// The claim of this host for one of the names.
    own: (NodeId, Claim),
    /// The other holders of that name, the earliest first.
    holders: Vec<(NodeId, Claim)>,
}

impl Reports {
    /// Adds a contest that is decided. `keys` has the key of the decision for each of its wants.
    pub(super) fn add(&mut self, facts: Facts<'_>, contest: &Contest<'_>, keys: &[Option<String>]) {
        let claims = facts.claims;
        let running = contest.wants.iter().zip(keys).filter(|it| it.0.is_running);
        let running = BTreeSet::from_iter(running.filter_map(|(_, key)| key.as_ref()));
        for (key, decision) in &contest.decisions {
            let claim = &decision.claim;
            let mut holders = match decision.has_container {
                true if running.contains(key) => contest.holders(&claims.me, key),
                true => continue,
                false if claims.deleted.contains(key) => continue,
                false if decision.reserves && !has_clients(facts, claim) => continue,
                false if decision.reserves => contest.holders(&claims.me, key),
                false => contest.others.clone(),
            };
            holders.retain(|(_, it)| !claim.holds() || !claim.is_replica_of(it));
            holders.sort_by_key(|(host, it)| (it.since, *host));
            let Some(kind) = kind(decision, &holders, claims.now) else {
                continue;
            };
            let owned = |(host, it): &(&NodeId, &Claim)| ((*host).clone(), (*it).clone());
            let place = (
                kind,
                decision.network.clone(),
                decision.container_id.clone(),
            );
            let report = self.0.entry(place).or_insert_with(|| Report {
                names: BTreeSet::new(),
                has_served: false,
                own: owned(&(&claims.me, claim)),
                holders: holders.iter().map(owned).collect(),
            });
            report.has_served |= decision.has_served;
            report.names.insert(claim.bare_name().to_owned());
        }
    }

    pub(super) fn plan(self, plan: &mut Plan) {
        for ((kind, network, id), report) in self.0 {
            let subject = Subject::Container(report.own.1.container.clone());
            let withheld = plan.withheld.get(&(id.clone(), network.clone()));
            let is_in_project = withheld.is_some_and(|it| !it.in_project.is_empty());
            let fault = report.cause(kind, &network, is_in_project).of(subject);
            let key = format!("names/{id}/{network}/{kind:?}");
            plan.report(key, fault, Duration::ZERO);
        }
    }
}

impl Report {
    /// `is_in_project` is true if the container keeps a withheld name for the clients in its project.
    fn cause(&self, kind: Kind, network: &str, is_in_project: bool) -> Coded {
        let container = &self.own.1.container;
        let names = abridged(self.names.iter().map(|it| foreign(it)), LISTED_MAX);
        let place = |(host, it): &(NodeId, Claim)| {
            format!("{} on {}", foreign(&it.container), foreign(host.as_str()))
        };
        let holder = self.holders.first().map(place);
        let holder = holder.unwrap_or_else(|| "a container that is removed".to_owned());
        let mut all = Vec::from_iter(self.holders.iter().chain([&self.own]));
        // All hosts that share a name have the same text, so `status --all` prints it once.
        all.sort_by_key(|(host, it)| (!it.holds(), it.since, host));
        let mut hosts = Vec::from_iter(all.iter().map(|it| foreign(it.0.as_str())));
        hosts.dedup();
        let hosts = abridged(hosts, LISTED_MAX);
        let composed = self.own.1.composed.as_ref();
        let is_common = |it: &&String| all.iter().all(|of| of.1.composed.as_ref() == Some(*it));
        let what = match composed.filter(is_common) {
            Some(service) => format!("the Compose service {}", shown(service)),
            None => format!("a container called {}", shown(self.own.1.bare_name())),
        };
        let several = |effect| {
            let effect = format!("in network {}, {effect}", foreign(network));
            codes::volume_on_several_hosts(&what, &hosts, effect)
        };
        match kind {
            Kind::Later if self.has_served => several(format!(
                "only {holder} has the names {names}, but {} had them for a moment, so clients may have written to it",
                place(&self.own)
            )),
            Kind::Later if is_in_project => several(format!(
                "only {holder} has the names {names}, except in the project of {}",
                foreign(container)
            )),
            Kind::Later => several(format!("only {holder} has the names {names}")),
            Kind::Shared => several(format!("the names {names} lead to each of them")),
            Kind::Vacant => codes::name_withheld(container, &names, network),
            Kind::Displaced => codes::name_lost(container, &names, network, holder),
            Kind::Reserved => codes::name_reserved(&names, network, container),
            Kind::Passed => codes::name_passed(&names, network, container, holder),
        }
    }
}

/// Returns true if a container of the project in a claim's name runs.
fn has_clients(facts: Facts<'_>, claim: &Claim) -> bool {
    let project = claim.name.rsplit('@').next().unwrap_or_default();
    let mut containers = facts.snapshot.containers.iter();
    containers.any(|it| it.is_running && it.project(false) == project)
}

fn kind(decision: &Decision, holders: &[(&NodeId, &Claim)], now: Duration) -> Option<Kind> {
    let claim = &decision.claim;
    let is_news = |(_, it): &(&NodeId, &Claim)| !claim.may_join(it) && now < it.since + PASSED_TIME;
    let is_shared = |(_, it): &(&NodeId, &Claim)| claim.may_join(it);
    match (decision.has_container, claim.standing) {
        // The clients in other projects of an isolated network would find nothing, without a sign of the reason.
        (true, Standing::Later | Standing::Displaced) if decision.is_minor => {
            (holders.is_empty() && claim.name == claim.bare_name()).then_some(Kind::Vacant)
        }
        _ if decision.reserves => holders.is_empty().then_some(Kind::Reserved),
        _ if decision.is_minor => None,
        (true, Standing::Later) if holders.is_empty() => Some(Kind::Vacant),
        (true, Standing::Later) => Some(Kind::Later),
        (true, Standing::Displaced) => Some(Kind::Displaced),
        (true, Standing::Holds) => holders.iter().any(is_shared).then_some(Kind::Shared),
        (false, Standing::Holds) => holders.iter().any(is_news).then_some(Kind::Passed),
        (false, Standing::Later | Standing::Displaced) | (_, Standing::Reserves) => None,
    }
}
