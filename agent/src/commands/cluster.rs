//! `networkdb node ls` and `networkdb ps`: the hosts and containers of the whole cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::Result;
use base::quote::{abridged, one_line};
use daemon::api::cluster::{Cluster, ClusterContainer, ClusterHost, ContainerService};
use daemon::process::{print_error, print_line};
use daemon::text::directory;
use daemon::text::names::{down_for, span};
use diagnostic::Client;
use libnetwork::fault::{foreign, phrase, shown};
use serde::Serialize;

use super::args::{ListArgs, OutputFormat, PsArgs};
use super::remedy::is_read;
use super::report::{Refused, exit_code, print_columns, print_json, print_table};
use super::service::CRASHING_MAX;

/// A container with the names of its host and network.
#[derive(Debug, Serialize)]
pub(super) struct Listed<'a> {
    #[serde(flatten)]
    pub(super) container: &'a ClusterContainer,
    pub(super) host: &'a str,
    network_name: &'a str,
}

/// Runs `node ls`.
pub(crate) async fn nodes(args: &ListArgs) -> Result<ExitCode> {
    let client = args.server.client()?;
    let listed = async {
        let cluster = read(&client, false).await?;
        warn_of_silent(cluster.hosts.iter());
        if args.output == OutputFormat::Json {
            return print_json(&cluster.hosts);
        }
        let row = |host: &ClusterHost| {
            let mark = if host.node == cluster.node { " *" } else { "" };
            let state = format!(
                "{}{}",
                host.state,
                if host.drained { ",drained" } else { "" }
            );
            [
                format!("{}{mark}", host.name),
                or_dash(host.address),
                match host.down_seconds.filter(|_| is_read()) {
                    Some(seconds) => format!("{state} for {}", span(seconds)),
                    None => state,
                },
                host.version.clone(),
                or_dash(host.round_trip_ms.map(|it| format!("{it:.1} ms"))),
                match &host.relay {
                    Some(relay) => format!("via {relay}"),
                    None => or_dash(host.path.as_ref()),
                },
                host.containers.map_or("?".to_owned(), |it| it.to_string()),
                host.node.clone(),
            ]
        };
        let head = [
            "NAME",
            "ADDRESS",
            "STATE",
            "VERSION",
            "ROUND TRIP",
            "PATH",
            "CONTAINERS",
            "ID",
        ];
        print_table(head, cluster.hosts.iter().map(row));
        print_fast_paths(&cluster.hosts);
        Ok(())
    };
    Ok(exit_code(&client, listed.await))
}

/// Prints the hosts that have a fast path, each with the limits of its fast path. Prints nothing if no host has a fast
/// path.
fn print_fast_paths(hosts: &[ClusterHost]) {
    let on: Vec<_> = hosts
        .iter()
        .filter(|it| it.fast_path == Some(true))
        .collect();
    if on.len() == hosts.len() {
        print_line("\nThe fast path is on for all hosts.");
    } else if !on.is_empty() {
        let names: Vec<String> = on.iter().map(|it| shown(&it.name)).collect();
        print_line(&format!("\nThe fast path is on for {}.", names.join(", ")));
    }
    for host in on {
        for problem in &host.fast_path_problems {
            let name = shown(&host.name);
            let problem = phrase(problem);
            print_line(&format!("On {name} it is limited, because {problem}."));
        }
    }
}

/// Runs `ps`.
pub(crate) async fn containers(args: &PsArgs) -> Result<ExitCode> {
    let client = args.list.server.client()?;
    Ok(exit_code(&client, list_containers(&client, args).await))
}

async fn list_containers(client: &Client, args: &PsArgs) -> Result<()> {
    let mut cluster = read(client, false).await?;
    let mut nodes = BTreeSet::new();
    let mut networks = BTreeSet::new();
    for text in &args.nodes {
        nodes.insert(node_id(client, text).await?);
    }
    for text in &args.networks {
        let is_named = |name: &str| name == text || name.starts_with(&format!("{text} ("));
        let found = cluster
            .networks
            .iter()
            .filter(|it| it.id == *text || is_named(&it.name));
        let found: Vec<String> = found.map(|it| it.id.clone()).collect();
        if found.is_empty() {
            let text = format!(
                "there is no network {}; `networkdb network ls` lists them",
                shown(text)
            );
            return Err(Refused(text).into());
        }
        networks.extend(found);
    }
    let is_asked = |node: &String| nodes.is_empty() || nodes.contains(node);
    let hosts = cluster.hosts.iter_mut();
    for last in hosts.flat_map(|it| &mut it.last_containers) {
        last.retain(|it| networks.is_empty() || networks.contains(&it.network));
    }
    warn_of_silent(cluster.hosts.iter().filter(|it| is_asked(&it.node)));
    let is_wanted = |Listed { container, .. }: &Listed<'_>| {
        is_asked(&container.node) && (networks.is_empty() || networks.contains(&container.network))
    };
    let mut all = listed(&cluster);
    all.retain(is_wanted);
    if args.list.output == OutputFormat::Json {
        return print_json(&all);
    }
    // Show the last known and the crashed containers only at a terminal, because a script would take each row for a
    // running container.
    let last = cluster
        .hosts
        .iter()
        .filter(|_| is_read())
        .flat_map(|it| it.last_containers.iter().flatten());
    let is_down = |it: &&ClusterContainer| !cluster.containers.iter().any(|own| own.is_same(it));
    let mut crashing = with_names(&cluster, cluster.crashing.iter().filter(is_down));
    crashing.retain(is_wanted);
    if is_read() {
        all.extend(crashing);
    } else if !crashing.is_empty() {
        let names = BTreeSet::from_iter(crashing.iter().map(|it| one_line(&it.container.name)));
        print_error(&format!(
            "warning: the list lacks containers that keep crashing, and do not run at the moment: {}",
            abridged(names.into_iter(), CRASHING_MAX)
        ));
    }
    all.extend(with_names(&cluster, last));
    all.retain(is_wanted);
    print_containers(&cluster, &all, args.wide);
    Ok(())
}

/// Prints containers. The words of the column `HEALTH` belong to the services in `SERVICE`, in the same order.
fn print_containers(cluster: &Cluster, all: &[Listed<'_>], is_wide: bool) {
    let rows = all.iter().map(|it| {
        let container = it.container;
        let services = container.services.iter();
        let words = joined(services.clone().filter_map(state_with_reason));
        let health = match cluster.crashing.iter().find(|it| it.is_same(container)) {
            Some(crash) => or_dash(crash.health),
            None if cluster
                .hosts
                .iter()
                .any(|it| it.node == container.node && it.reason.is_some()) =>
            {
                "last known".to_owned()
            }
            None => words.unwrap_or_else(|| or_dash(container.health)),
        };
        [
            container.name.clone(),
            it.host.to_owned(),
            it.network_name.to_owned(),
            it.addresses(),
            or_dash(joined(services.map(|it| &it.name))),
            health,
            or_dash(container.engine.as_ref()),
            or_dash(container.uptime_seconds.map(span)),
            or_dash(container.image.as_ref()),
        ]
    });
    let head = [
        "CONTAINER",
        "HOST",
        "NETWORK",
        "ADDRESS",
        "SERVICE",
        "HEALTH",
        "ENGINE",
        "UPTIME",
        "IMAGE",
    ];
    print_columns(head.len() - 2 * usize::from(!is_wide), head, rows);
}

/// Returns the state of a container in a service, such as `ready` or `not-ready(paused)`. It is one word for scripts.
fn state_with_reason(service: &ContainerService) -> Option<String> {
    let reason = service.reason.map(|it| format!("({it})"));
    Some(format!("{}{}", service.health?, reason.unwrap_or_default()))
}

/// Requests the cluster from the agent.
pub(super) async fn read(client: &Client, is_full: bool) -> Result<Cluster> {
    Ok(daemon::call(client, &Cluster::get(is_full)).await?)
}

/// Returns the id of the host that an argument names. Fails unless exactly one host matches.
pub(super) async fn node_id(client: &Client, text: &str) -> Result<String, Refused> {
    match directory::load(client).await.find_hosts(text)[..] {
        [id] => Ok(id.to_owned()),
        [] => Err(Refused(format!(
            "there is no host {}; `networkdb node ls` lists them",
            shown(text)
        ))),
        ref ids => Err(Refused(format!(
            "several hosts have the name {}; use an id: {}",
            shown(text),
            one_line(&ids.join(", "))
        ))),
    }
}

/// Returns the containers with the names of their hosts and networks.
pub(super) fn listed(cluster: &Cluster) -> Vec<Listed<'_>> {
    with_names(cluster, cluster.containers.iter())
}

fn with_names<'a>(
    cluster: &'a Cluster,
    containers: impl Iterator<Item = &'a ClusterContainer>,
) -> Vec<Listed<'a>> {
    let hosts = cluster.hosts.iter().map(|it| (&it.node, &it.name));
    let networks = cluster.networks.iter().map(|it| (&it.id, &it.name));
    let (hosts, networks): (BTreeMap<_, _>, BTreeMap<_, _>) = (hosts.collect(), networks.collect());
    let all = containers.map(|container| Listed {
        host: hosts
            .get(&container.node)
            .copied()
            .unwrap_or(&container.node),
        network_name: networks
            .get(&container.network)
            .copied()
            .unwrap_or(&container.network),
        container,
    });
    all.collect()
}

/// Warns of each host that has not answered, and whose containers are therefore missing.
pub(super) fn warn_of_silent<'a>(hosts: impl Iterator<Item = &'a ClusterHost>) {
    for host in hosts {
        if let Some(reason) = &host.reason {
            let name = shown(&host.name);
            let state = host.state;
            let reason = one_line(reason);
            let since = down_for(host.down_seconds);
            let last = last_ran(host);
            print_error(&format!(
                "warning: host {name} is {state}, so its containers are not known: {reason}{since}{last}"
            ));
        }
    }
}

/// Returns a sentence about the containers that a host has last published; empty if the host has published no list.
fn last_ran(host: &ClusterHost) -> String {
    let Some(last) = &host.last_containers else {
        return String::new();
    };
    let mut names = Vec::from_iter(last.iter().map(|it| foreign(&it.name)));
    names.dedup();
    names.extend(host.last_containers_omitted.map(|_| "and more".to_owned()));
    match names.is_empty() {
        true => ". It ran no containers".to_owned(),
        false => format!(". It last ran {}", names.join(", ")),
    }
}

impl Listed<'_> {
    pub(super) fn addresses(&self) -> String {
        or_dash(joined(self.container.addresses.iter()))
    }
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |it| it.to_string())
}

/// Joins items with commas. Returns `None` if there are none.
fn joined(items: impl Iterator<Item = impl ToString>) -> Option<String> {
    let all = Vec::from_iter(items.map(|it| it.to_string()));
    (!all.is_empty()).then(|| all.join(","))
}
