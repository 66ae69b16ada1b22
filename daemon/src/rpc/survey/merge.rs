//! Merges the answers of all hosts into one description of the cluster. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::quote::one_line;
use libnetwork::hosts::inventory::Inventory;
use libnetwork::model::networks::Networks;
use libnetwork::model::services::{ServiceDefinition, ports_text};
use networkdb::NetworkId;
use overlay_sync::relay::is_inner;
use overlay_sync::relay::paths::{Path, Route};

use super::common::{self, Reported};
use crate::api::Kind;
use crate::api::cluster::{
    BrokenTunnel, Cluster, ClusterContainer, ClusterHost, ClusterNetwork, ClusterService,
    ContainerService, HostState,
};
use crate::findings::{Located, codes};
use crate::rpc::{Report, containers};
use crate::text::directory::Directory;
use crate::text::names::down_for;

/// A function that returns, for a network, the address offsets held by hosts that are down.
type Held<'a> = &'a dyn Fn(&NetworkId) -> BTreeSet<u32>;

/// A host with its report, or with the reason why the host has sent no report.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) node: String,
    /// The host's gossip address and its tunnel address.
    pub(super) addresses: [Option<IpAddr>; 2],
    pub(super) version: String,
    /// The state to show if the host does not answer.
    pub(super) state: HostState,
    pub(super) is_drained: bool,
    pub(super) round_trip: Option<Duration>,
    /// The path that this host has chosen to the other host.
    pub(super) path: Option<Path>,
    /// True if the host's agent is down, but its containers answer.
    pub(super) is_forwarding: bool,
    pub(super) report: Result<Arc<Report>, String>,
    /// The Unix time since which the host has been down, and the seconds since then.
    pub(super) outage: Option<(u64, u64)>,
    /// The containers that the host has last published. Set only if it has sent no report.
    pub(super) last: Option<Inventory>,
}

/// Returns the cluster as the node `me` sees it.
pub(super) fn cluster(
    me: &str,
    mut answers: Vec<Answer>,
    (networks, services): (&Networks, &[ServiceDefinition]),
    (directory, held): (&Directory, Held<'_>),
) -> Cluster {
    answers.sort_by_cached_key(|it| natural(directory.host(&it.node)));
    // If a live host and a failed host have the same address, the live host takes precedence.
    let mut order: Vec<usize> = (0..answers.len()).collect();
    order.sort_by_key(|at| answers[*at].report.is_ok());
    let located = order.into_iter().flat_map(|at| {
        let addresses = answers[at].addresses.into_iter().flatten();
        addresses.map(move |ip| (ip, at))
    });
    let located: BTreeMap<IpAddr, usize> = located.collect();
    let mut cluster = Cluster {
        node: me.to_owned(),
        ..Cluster::default()
    };
    for answer in &answers {
        let node_at = |ip| Some(answers[*located.get(&ip)?].node.clone());
        cluster.hosts.push(host(answer, directory, node_at));
        if let Ok(report) = &answer.report {
            let complete = |it| containers::complete(it, &answer.node);
            cluster
                .containers
                .extend(report.containers.iter().map(complete));
            cluster
                .crashing
                .extend(report.crashing.iter().map(complete));
            cluster.stopped.extend(report.stopped.iter().map(complete));
        }
    }
    let order = |it: &ClusterContainer| {
        let host = directory.host(&it.node);
        let network = directory.network(&it.network);
        [&it.name, host, network].map(natural)
    };
    cluster.containers.sort_by_cached_key(order);
    cluster.crashing.sort_by_cached_key(order);
    cluster.stopped = containers::missed(&cluster);
    cluster.stopped.sort_by_cached_key(order);
    cluster.services = services.iter().map(service).collect();
    cluster.services.sort_by_cached_key(|it| natural(&it.name));
    cluster.networks = all_networks(&cluster, &answers, networks, (directory, held));
    // Agents on one machine share an address, so the node and the reporting host come first.
    let about = |by: usize, found: &Located| {
        let ip = found.place.host?;
        let is_named = |it: &Answer| found.node.as_ref() == Some(&it.node);
        let own = answers[by].addresses.contains(&Some(ip)).then_some(by);
        (answers.iter().position(is_named).or(own)).or(located.get(&ip).copied())
    };
    let unanswered = unanswered(&cluster, &answers, about);
    let asker = answers
        .iter()
        .position(|it| it.node == me)
        .unwrap_or_default();
    let all = reported(&answers).chain(unanswered.iter().map(|found| (asker, found)));
    let all = all.map(|(by, found)| Reported {
        about: about(by, found),
        found,
        by,
    });
    cluster.findings = common::causes(all.collect(), &cluster);
    cluster.notes = super::notes::all(&answers, &cluster);
    cluster
}

/// Returns the findings of all hosts, each with the index of the host that reports it.
fn reported(answers: &[Answer]) -> impl Iterator<Item = (usize, &Located)> {
    answers.iter().enumerate().flat_map(|(by, answer)| {
        let findings = answer.report.iter().flat_map(|it| &it.findings);
        findings.map(move |found| (by, found))
    })
}

fn host(
    answer: &Answer,
    directory: &Directory,
    node_at: impl Fn(IpAddr) -> Option<String>,
) -> ClusterHost {
    let mut host = ClusterHost::default();
    host.node.clone_from(&answer.node);
    host.name = directory.host(&answer.node).to_owned();
    host.address = answer.addresses[0];
    host.drained = answer.is_drained;
    host.version = answer.version.clone();
    host.round_trip_ms = answer.round_trip.map(|it| it.as_micros() as f64 / 1e3);
    let path = match answer.path.map(|it| (it.route, it.works)) {
        Some((_, Some(false))) if answer.report.is_err() => Some("none"),
        Some((Route::Via(relay), Some(true))) => {
            host.relay = Some(
                node_at(relay)
                    .map_or_else(|| relay.to_string(), |it| directory.host(&it).to_owned()),
            );
            Some("relayed")
        }
        Some((Route::Direct, Some(true))) if answer.addresses[0].is_some_and(is_inner) => {
            Some("direct")
        }
        Some(_) | None => answer.round_trip.map(|_| "direct"),
    };
    host.path = path.map(str::to_owned);
    match &answer.report {
        Ok(report) => {
            let names: BTreeSet<&str> = report
                .containers
                .iter()
                .map(|it| it.name.as_str())
                .collect();
            host.containers = Some(names.len());
            host.wireguard = report.wireguard.clone();
            host.uptime_seconds = report.uptime;
            host.fast_path = Some(report.fast_path.is_some());
            host.fast_path_problems = report.fast_path.clone().unwrap_or_default();
            for found in &report.findings {
                let state = match found.finding.kind == Kind::Mtu {
                    true => "mtu-mismatch",
                    false if found.is(codes::Name::tunnel_lossy) => "lossy",
                    false => "unreachable",
                };
                let tunnels = found.networks().filter_map(|network| {
                    Some(BrokenTunnel {
                        to: node_at(found.place.host?)?,
                        network: network.clone(),
                        state: state.to_owned(),
                    })
                });
                host.broken_tunnels.extend(tunnels);
            }
        }
        Err(reason) => {
            host.state = answer.state;
            host.is_forwarding = answer.is_forwarding;
            (host.down_since, host.down_seconds) = answer.outage.unzip();
            if let Some(last) = &answer.last {
                host.last_containers = Some(last_containers(last, &answer.node));
                host.last_containers_omitted = Some(last.omitted).filter(|it| *it > 0);
            }
            host.reason = Some(one_line(reason));
        }
    }
    host
}

fn last_containers(inventory: &Inventory, node: &str) -> Vec<ClusterContainer> {
    let all = inventory
        .containers
        .iter()
        .cloned()
        .map(|it| ClusterContainer {
            services: Vec::from_iter(it.service.iter().chain(&it.other_services).map(|name| {
                ContainerService {
                    name: name.clone(),
                    ..ContainerService::default()
                }
            })),
            name: it.name,
            node: node.to_owned(),
            network: it.network.to_string(),
            addresses: it.addresses,
            service: it.service,
            ..ClusterContainer::default()
        });
    let mut all = Vec::from_iter(all);
    all.sort_by_cached_key(|it| natural(&it.name));
    all
}

fn service(defined: &ServiceDefinition) -> ClusterService {
    ClusterService {
        name: defined.name.to_string(),
        network: defined.network.to_string(),
        vip: defined.vip,
        aliases: defined.aliases.iter().map(ToString::to_string).collect(),
        ports: defined.ports.plain.chunks(1).map(ports_text).collect(),
        ..ClusterService::default()
    }
}

fn all_networks(
    cluster: &Cluster,
    answers: &[Answer],
    defined: &Networks,
    (directory, held): (&Directory, Held<'_>),
) -> Vec<ClusterNetwork> {
    let mut used: BTreeMap<&str, Vec<IpAddr>> = BTreeMap::new();
    for container in &cluster.containers {
        used.entry(&container.network)
            .or_default()
            .extend(&container.addresses);
    }
    for service in &cluster.services {
        used.entry(&service.network)
            .or_default()
            .extend(service.vip);
    }
    let mut all = BTreeMap::new();
    for answer in answers {
        let Ok(report) = &answer.report else { continue };
        for (network, addresses) in &report.reserved {
            used.entry(network).or_default().extend(addresses);
        }
        for mut network in report.networks.iter().cloned() {
            // Networks without subnets, `host` and `none`, exist on all hosts, so they get no node.
            network.node = (!network.subnets.is_empty()).then(|| answer.node.clone());
            all.insert(network.id.clone(), network);
        }
    }
    for definition in defined.iter() {
        let mut network = ClusterNetwork::default();
        network.id = definition.id().to_string();
        network.name = directory.network(&network.id).to_owned();
        network.subnets = definition.subnets.iter().collect();
        let gateways = definition.options.gateways_of(definition.subnets);
        network.gateways = gateways.map(|it| it.addr()).collect();
        network.encrypted = definition.options.encrypted;
        network.isolated = definition.options.isolated;
        if definition.is_isolated() {
            let id = network.id.clone();
            let reports = answers.iter().flat_map(|it| &it.report);
            let refused = reports.filter_map(|it| it.refused.get(&id)).flatten();
            super::refusals::add(&mut network, &cluster.containers, refused);
        }
        let used = used.remove(network.id.as_str()).unwrap_or_default();
        let held = held(&definition.id());
        network.held_addresses = Some(held.len()).filter(|it| *it > 0);
        let held = held
            .into_iter()
            .filter_map(|it| definition.subnets.addresses(it).next());
        let used = used.into_iter().chain(held.map(|it| it.addr()));
        network.free_addresses = Some(definition.free_addresses(used));
        all.insert(network.id.clone(), network);
    }
    let mut all: Vec<ClusterNetwork> = all.into_values().collect();
    all.sort_by_cached_key(|it| natural(&it.name));
    all
}

/// Returns a finding for each host that has not answered, unless another host reports why, or it is drained and down.
fn unanswered(
    cluster: &Cluster,
    answers: &[Answer],
    about: impl Fn(usize, &Located) -> Option<usize>,
) -> Vec<Located> {
    let explaining = reported(answers).filter(|(_, it)| {
        matches!(
            it.finding.kind,
            Kind::Down | Kind::Port | Kind::Refused | Kind::Silent
        )
    });
    let explained: BTreeSet<usize> = explaining.filter_map(|(by, it)| about(by, it)).collect();
    let hosts =
        cluster.hosts.iter().enumerate().filter(|(at, it)| {
            !(explained.contains(at) || it.drained && it.state == HostState::Down)
        });
    let findings = hosts.filter_map(|(_, host)| {
        let name = &host.name;
        let reason = host.reason.as_ref()?;
        let cause = match host.state {
            HostState::Down => {
                codes::report_of_down_host(name, reason, down_for(host.down_seconds))
            }
            HostState::Up | HostState::Silent => codes::report_unanswered(name, reason),
        };
        Some(Located::new(&cause, &|_| None))
    });
    findings.collect()
}

/// Returns a key by which `host2` sorts before `host10`.
pub(super) fn natural(name: &str) -> Vec<(usize, Vec<u8>)> {
    let runs = name
        .as_bytes()
        .chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
    let key = |run: &[u8]| match run[0].is_ascii_digit() {
        true => (run.len(), run.to_vec()),
        false => (usize::MAX, run.to_ascii_lowercase()),
    };
    runs.map(key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(number: u8, state: HostState, report: Option<Report>) -> Answer {
        let report = report.map(Arc::new).ok_or("timeout\n".to_owned());
        Answer {
            is_drained: false,
            outage: None,
            last: None,
            node: format!("host{number}"),
            addresses: [Some([192, 0, 2, number].into()), None],
            version: "1".to_owned(),
            state,
            round_trip: None,
            path: None,
            is_forwarding: false,
            report,
        }
    }

    /// Returns the cluster of three hosts that report every code twice, about themselves or about host3.
    fn troubled() -> Cluster {
        let answers = (1..=3).map(|number| {
            let mut report = Report::default();
            for (at, code) in codes::ALL
                .iter()
                .chain(libnetwork::fault::codes::ALL)
                .enumerate()
            {
                for value in [1, number] {
                    let arguments = code
                        .roles
                        .iter()
                        .map(|it| (*it, value.to_string()))
                        .collect();
                    let cause = libnetwork::fault::Coded { code, arguments };
                    if code.is_note() {
                        report
                            .notes
                            .push(crate::findings::CodedNote::new(&cause, &|_| None));
                        continue;
                    }
                    let mut found = Located::new(&cause, &|_| None);
                    found.place.host =
                        [None, Some(number), Some(3)][at % 3].map(|it| [192, 0, 2, it].into());
                    found.place.ports =
                        Vec::from_iter((at % 2 == 0).then(|| u16::try_from(at).unwrap()));
                    report.findings.push(found);
                }
            }
            let sent = serde_json::to_string(&report).unwrap();
            answer(number, HostState::Silent, serde_json::from_str(&sent).ok())
        });
        cluster(
            "host1",
            answers.collect(),
            (&Networks::default(), &[]),
            (&Directory::default(), &|_| BTreeSet::new()),
        )
    }

    #[test]
    fn groups_and_commands_do_not_depend_on_the_templates() {
        let rows = crate::text::messages::templates::with_both(|| {
            let Cluster {
                findings, notes, ..
            } = troubled();
            let findings = findings
                .into_iter()
                .map(|it| (it.code, it.about, it.nodes, it.steps));
            let all = findings.chain(
                notes
                    .into_iter()
                    .map(|it| (it.code, None, it.nodes, it.steps)),
            );
            Vec::from_iter(all.map(|(code, about, nodes, steps)| {
                (
                    code,
                    about,
                    nodes,
                    Vec::from_iter(steps.into_iter().map(|it| it.sudo_command)),
                )
            }))
        });
        assert!(rows.len() > 300 && rows.iter().any(|it| it.2.len() == 3));
    }

    #[test]
    fn this_host_is_only_the_one_that_asks() {
        let findings = troubled().findings;
        let others = Vec::from_iter(findings.iter().filter(|it| it.nodes[0] != "host1"));
        assert!(
            others
                .iter()
                .all(|it| !it.finding.text.contains("this host"))
        );
        assert!(
            others
                .iter()
                .any(|it| it.finding.text.starts_with(r#""host2" cannot"#))
        );
    }

    #[test]
    fn hosts_without_an_answer_are_named_once_and_the_rest_is_shown() {
        let container = ClusterContainer {
            name: "web".to_owned(),
            ..ClusterContainer::default()
        };
        let report = Report {
            containers: vec![container.clone(), container],
            findings: vec![common::tests::found(
                Kind::Down,
                "host3 is down",
                Some(3),
                "",
            )],
            ..Report::default()
        };
        let answers = vec![
            answer(10, HostState::Silent, None),
            answer(3, HostState::Down, None),
            answer(2, HostState::Silent, None),
            answer(1, HostState::Silent, Some(report)),
        ];
        let defined = (&Networks::default(), &[][..]);
        let cluster = cluster(
            "host1",
            answers,
            defined,
            (&Directory::default(), &|_| BTreeSet::new()),
        );
        let hosts = cluster
            .hosts
            .iter()
            .map(|it| format!("{} {} {:?}", it.name, it.state, it.containers));
        assert_eq!(
            hosts.collect::<Vec<_>>(),
            [
                "host1 up Some(1)",
                "host2 silent None",
                "host3 down None",
                "host10 silent None"
            ]
        );
        assert!(cluster.containers.iter().all(|it| it.node == "host1"));
        let texts: Vec<_> = cluster
            .findings
            .iter()
            .map(|it| it.finding.text.as_str())
            .collect();
        let unknown = "so its containers and findings are not known";
        assert_eq!(
            texts,
            [
                &format!(r#""host10" does not answer, {unknown}: timeout\u{{a}}"#),
                &format!(r#""host2" does not answer, {unknown}: timeout\u{{a}}"#),
                "host3 is down",
            ]
        );
    }
}
