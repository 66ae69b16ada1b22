//! Words the refusal of a second set of data, and reports withheld names and volumes on several hosts.

use std::collections::{BTreeMap, BTreeSet};

use base::quote::{abridged, shell_word};
use networkdb::NodeId;

use super::{Claims, network_in};
use crate::engine::SECOND_DATA;
use crate::engine::plan::{Facts, Plan, SHORTLY};
use crate::fault::{Subject, codes, foreign, shown};
use crate::model::claims::{self, Claim, withheld_by};

/// Limit on the names and on the hosts that a text lists.
const LISTED_MAX: usize = 8;

/// Returns the error for a container that must not start, because `rival` is on `host`.
pub(super) fn refusal(facts: &Claim, host: &str, rival: &Claim) -> String {
    let composed = shown(facts.composed.as_deref().unwrap_or_default());
    let [service, engine, container] =
        [&facts.name, &rival.engine, &rival.container].map(|it| shell_word(&foreign(it)));
    let engine = if engine == "docker" {
        "docker"
    } else {
        "podman"
    };
    format!(
        "the Compose service {composed} has a container on {host}, and {SECOND_DATA}.\n\
         * To use that container, start only the other services here: docker compose up -d --no-deps SERVICE\n\
         * To move the service here, copy its data, and remove that container on {host}: {engine} rm -f {container}\n\
         * If {host} is down and will not return: sudo networkdb node rm {host}\n\
         * Only if these are replicas, add this label to the service: networkdb.service: {service}"
    )
}

/// Reports a claim whose containers lack their names, or share them with other data.
pub(super) fn present(
    all: &Claims,
    (key, claim): (&str, &Claim),
    rival: Option<(&NodeId, &Claim)>,
    plan: &mut Plan,
) {
    let network = network_in(key);
    let cause = match (rival, &claim.composed) {
        (Some((host, _)), Some(composed)) if claim.has_container() => codes::name_lost(
            &claim.container,
            network,
            shown(composed),
            foreign(host.as_str()),
        ),
        (_, Some(_)) => return,
        (_, None) => {
            let same = all.of_network(network).filter(|it| it.1.name == claim.name);
            let Some(hosts) = claims::namesakes(same).remove(&claim.name) else {
                return;
            };
            let hosts = abridged(hosts.iter().map(|it| foreign(it.as_str())), LISTED_MAX);
            codes::volume_on_several_hosts(&claim.name, network, hosts)
        }
    };
    let fault = cause.of(Subject::Container(claim.container.clone()));
    plan.report(format!("names/{key}"), fault);
}

/// Reports the running containers from which release 0.1.7 has withheld names.
pub(super) fn withheld_earlier(facts: Facts<'_>, plan: &mut Plan) {
    let decisions = facts.claims.decisions.values();
    let places = BTreeSet::from_iter(decisions.map(|it| (&it.network, &it.container_id)));
    for (network, id) in places {
        let names = withheld_by(facts.claims.decisions_for(network, id)).names;
        let mut containers = facts.snapshot.containers.iter();
        let container = containers.find(|it| it.id == *id && it.is_running);
        if let Some(container) = container.filter(|_| !names.is_empty()) {
            let names = abridged(names.iter().map(|it| foreign(it)), LISTED_MAX);
            let cause = codes::name_withheld(&container.name, names, network);
            let fault = cause.of(Subject::Container(container.name.clone()));
            plan.report(format!("names/{id}/{network}"), fault);
        }
    }
}

/// Reports the volumes of this engine that other services of their project use on other hosts.
pub(super) fn volumes(claims: &Claims, plan: &mut Plan) {
    let mut users = BTreeMap::<_, BTreeMap<&NodeId, BTreeSet<&str>>>::new();
    for (host, claim) in claims.published.values().filter(|it| it.1.holds()) {
        for volume in &claim.volumes {
            let hosts = users.entry((claim.compose_project(), volume)).or_default();
            hosts.entry(host).or_default().insert(&claim.name);
        }
    }
    let own = claims.published_here().map(|it| it.1);
    for claim in own.filter(|it| it.holds()) {
        for volume in &claim.volumes {
            let Some(project) = claim.compose_project() else {
                continue;
            };
            let hosts = &users[&(Some(project), volume)];
            if BTreeSet::from_iter(hosts.values()).len() < 2 {
                continue;
            }
            let place = |(host, services): (&&NodeId, &BTreeSet<&str>)| {
                let services = abridged(services.iter().map(|it| foreign(it)), LISTED_MAX);
                format!("{} ({services})", foreign(host.as_str()))
            };
            let places = abridged(hosts.iter().map(place), LISTED_MAX);
            let cause = codes::volume_not_shared(volume, project, places);
            let fault = cause.of(Subject::Program(claims.engine.clone()));
            plan.report_after(format!("names/volume/{volume}"), fault, SHORTLY);
        }
    }
}
