//! Finds the two ends of a check, its source and its target, in the cluster. Does no I/O.

mod answer;
mod differences;

use std::collections::BTreeSet;
use std::net::IpAddr;

use base::quote::one_line;
use libnetwork::fault::shown;
use libnetwork::model::endpoint::EXPOSED_NAME;
use overlay_sync::model::record::Protocol;

use super::judge::remedy::{Remedy, by_engine, run};
use super::judge::{STATUS, STATUS_ALL, failed, listed};
use crate::api::check::{CheckRequest, CheckStep, Outcome, Step};
use crate::api::cluster::{Cluster, ClusterContainer, ClusterService, ContainerService, HostState};
use crate::rpc::probe::Side;
use crate::text::directory;

/// Maximum length of the source or the target in a request, in bytes.
const TEXT_MAX: usize = 1_024;

/// Domain suffix under which the programs of a host resolve the names in an exposed network.
const INTERNAL: &str = ".internal";

/// Largest edit distance between an unknown name and a known name that the error suggests instead.
const TYPOS_MAX: usize = 2;

/// A parsed check request.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Wanted {
    from: Named,
    to: Named,
    port: Option<(Protocol, u16)>,
    network: Option<String>,
}

/// A name or an address, optionally on one host.
#[derive(Debug, Eq, PartialEq)]
struct Named {
    name: String,
    host: Option<String>,
}

/// The reason why a request resolves to no [`Flow`].
#[derive(Debug)]
pub(super) enum Unresolved {
    Failed(CheckStep),
    /// The request has several meanings.
    Ambiguous(String),
}

/// The source and the targets of a check, in one network that they share.
#[derive(Clone, Debug)]
pub(super) struct Flow<'a> {
    pub(super) from: &'a ClusterContainer,
    /// The target containers. Empty only if the target is a service without containers.
    pub(super) to: Vec<&'a ClusterContainer>,
    pub(super) service: Option<&'a ClusterService>,
    /// The containers whose own addresses the name returns besides the service.
    pub(super) beside: Vec<&'a ClusterContainer>,
    /// The name of the target in lower case, without its network.
    name: String,
    /// True if the request names the host of the target.
    is_on_one_host: bool,
    /// The name to resolve; `None` if an address was given.
    pub(super) query: Option<String>,
    pub(super) port: Option<(Protocol, u16)>,
    pub(super) is_v6: bool,
}

/// Reads a request.
pub(super) fn parse(request: &CheckRequest) -> Result<Wanted, String> {
    if request.from.len().max(request.to.len()) > TEXT_MAX {
        return Err(format!("a name has at most {TEXT_MAX} bytes"));
    }
    let mut to = request.to.trim();
    let mut port = None;
    for (scheme, default) in [("http://", 80), ("https://", 443)] {
        if let Some(rest) = to.strip_prefix(scheme) {
            to = rest.split('/').next().unwrap_or(rest);
            port = Some((Protocol::Tcp, default));
        }
    }
    let is_address = named(to).is_ok_and(|it| it.name.parse::<IpAddr>().is_ok());
    if let Some((name, text)) = to.rsplit_once(':').filter(|_| !is_address) {
        let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let protocols = [Protocol::Tcp, Protocol::Udp];
        let protocol = protocols
            .into_iter()
            .find(|it| it.name().eq_ignore_ascii_case(protocol));
        port = protocol.zip(number.parse().ok().filter(|number| *number > 0));
        if port.is_none() {
            return Err(format!(
                "{} is not a port: expected 1 to 65535, with /tcp or /udp",
                shown(text)
            ));
        }
        to = name;
    }
    Ok(Wanted {
        from: named(request.from.trim())?,
        to: named(to)?,
        network: request.network.clone(),
        port,
    })
}

fn named(text: &str) -> Result<Named, String> {
    let (name, host) = text
        .split_once('@')
        .map_or((text, None), |(name, host)| (name, Some(host)));
    let bare = name.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    // Docker shows names with a slash, and a name in DNS can end with a dot.
    let name = bare
        .unwrap_or(name)
        .trim_start_matches('/')
        .trim_end_matches('.');
    if name.is_empty() || host == Some("") {
        return Err(format!(
            "{} is not a name: expected NAME, NAME@HOST or an address",
            shown(text)
        ));
    }
    let name = name.to_owned();
    let host = host.map(str::to_owned);
    Ok(Named { name, host })
}

/// Returns the flows of a request, one for each network that both ends are in.
pub(super) fn flows<'a>(
    cluster: &'a Cluster,
    wanted: &Wanted,
) -> Result<Vec<Flow<'a>>, Unresolved> {
    let sources = sources(cluster, &wanted.from)?;
    let nodes = nodes(cluster, &wanted.to)?;
    let mut networks: Vec<&str> = cluster.networks.iter().map(|it| it.id.as_str()).collect();
    if let Some(only) = &wanted.network {
        networks.retain(|id| id == only || cluster.network_name(id) == only);
        if networks.is_empty() {
            return Err(Unresolved::Ambiguous(format!(
                "there is no network {}",
                shown(only)
            )));
        }
    }
    let address = wanted.to.name.parse::<IpAddr>().ok();
    let mut flows = Vec::new();
    let mut elsewhere = Vec::new();
    for network in networks {
        let Some((service, to)) = targets(cluster, network, &wanted.to.name, nodes.as_ref()) else {
            continue;
        };
        let mut from = sources.iter().filter(|it| !it.addresses.is_empty());
        let Some(from) = from.find(|it| it.network == network) else {
            elsewhere.push(network);
            continue;
        };
        let name = &wanted.to.name;
        let suffix = format!(".{}", cluster.network_name(network));
        let short = short_name(&name.to_lowercase(), &suffix.to_lowercase()).to_owned();
        let query = match wanted.network.is_some() && !name.contains('.') {
            _ if is_host(from) => format!("{short}{suffix}{INTERNAL}"),
            true => format!("{name}{suffix}"),
            false => name.clone(),
        };
        let known = address.or(service.and_then(|it| it.vip));
        flows.push(Flow {
            is_v6: known.unwrap_or(from.addresses[0]).is_ipv6(),
            query: address.is_none().then_some(query),
            port: wanted.port,
            beside: Vec::new(),
            name: short,
            is_on_one_host: nodes.is_some(),
            from,
            to,
            service,
        });
    }
    match (flows.is_empty(), elsewhere.is_empty()) {
        (false, _) => Ok(flows),
        (true, true) => Err(
            match differences::explain(cluster, sources[0], &wanted.to.name) {
                Some(step) => Unresolved::Failed(step),
                None => unknown(cluster, &wanted.to, "container or service"),
            },
        ),
        (true, false) => Err(apart(cluster, &sources, &wanted.to.name, &elsewhere)),
    }
}

/// Returns the nodes that match the `@HOST` part of a name; `None` if the name has no such part.
fn nodes(cluster: &Cluster, named: &Named) -> Result<Option<BTreeSet<String>>, Unresolved> {
    let Some(host) = &named.host else {
        return Ok(None);
    };
    let directory = directory::current();
    let hosts = cluster.hosts.iter();
    let found = directory.find_hosts(host);
    let nodes = hosts.filter(|it| it.name == *host || found.contains(&it.node.as_str()));
    let nodes: BTreeSet<String> = nodes.map(|it| it.node.clone()).collect();
    if nodes.is_empty() {
        let text = format!(
            "there is no host {}; `networkdb node ls` lists them",
            shown(host)
        );
        return Err(Unresolved::Ambiguous(text));
    }
    Ok(Some(nodes))
}

/// Returns the endpoints of the source container. Fails unless `named` matches exactly one container.
fn sources<'a>(
    cluster: &'a Cluster,
    named: &Named,
) -> Result<Vec<&'a ClusterContainer>, Unresolved> {
    let nodes = nodes(cluster, named)?;
    let all = cluster.containers.iter();
    let all = all.filter(|it| nodes.as_ref().is_none_or(|nodes| nodes.contains(&it.node)));
    let mut found: Vec<_> = all.clone().filter(|it| it.name == named.name).collect();
    let mut hosts = cluster
        .hosts
        .iter()
        .filter(|it| named.host.is_none() && it.name == named.name);
    if found.is_empty() {
        let is_member = |it: &ClusterContainer| it.in_service(&named.name).is_some();
        found = all
            .filter(|it| is_called(it, &named.name) || is_member(it))
            .collect();
    }
    if let Some(host) = hosts
        .next()
        .filter(|it| found.is_empty() && it.reason.is_none())
    {
        found = cluster
            .containers
            .iter()
            .filter(|it| it.node == host.node && is_host(it))
            .collect();
        if found.is_empty() {
            let name = shown(&host.name);
            let remedy = run("networkdb expose NETWORK").on(&host.name);
            let text = format!(
                "the programs of host {name} reach no network, because none is exposed there"
            );
            return Err(Unresolved::Failed(failed(
                Step::Network,
                text,
                Some(&host.name),
                remedy,
            )));
        }
    }
    let found: BTreeSet<(&str, &str)> = found.iter().map(|it| (&*it.name, &*it.node)).collect();
    if found.len() > 1 {
        let each = found.iter().map(|(name, node)| {
            // The display name of a host ends in "(ID)" if several hosts share the name. That suffix would need quotes
            // in a shell, so show the node id instead.
            let host = Some(cluster.host_name(node)).filter(|name| !name.ends_with(')'));
            one_line(&format!("{name}@{}", host.unwrap_or(node)))
        });
        let each = BTreeSet::from_iter(each).into_iter();
        let text = format!(
            "{} matches several containers: {}",
            shown(&named.name),
            listed(each)
        );
        return Err(Unresolved::Ambiguous(text));
    }
    let endpoints = cluster
        .containers
        .iter()
        .filter(|it| found.contains(&(&*it.name, &*it.node)));
    Some(endpoints.collect::<Vec<_>>())
        .filter(|all| !all.is_empty())
        .ok_or_else(|| unknown(cluster, named, "container"))
}

/// Returns the service that `text` names in a network, if any, and the target containers. Returns `None` if nothing
/// matches.
fn targets<'a>(
    cluster: &'a Cluster,
    network: &str,
    text: &str,
    nodes: Option<&BTreeSet<String>>,
) -> Option<(Option<&'a ClusterService>, Vec<&'a ClusterContainer>)> {
    let suffix = format!(".{}", cluster.network_name(network)).to_lowercase();
    let text = text.to_lowercase();
    let containers = cluster.containers.iter().filter(|it| it.network == network);
    let containers = containers.filter(|it| nodes.is_none_or(|nodes| nodes.contains(&it.node)));
    let service = |name: &str| {
        let mut services = cluster.services.iter().filter(|it| it.network == network);
        services.find(|it| {
            let mut names = [&it.name].into_iter().chain(&it.aliases);
            names.any(|it| it.eq_ignore_ascii_case(name))
                || it.vip.is_some_and(|ip| name.parse() == Ok(ip))
        })
    };
    let members = |service: &ClusterService| {
        let members = containers
            .clone()
            .filter(|it| it.in_service(&service.name).is_some());
        members.collect::<Vec<_>>()
    };
    let mut forms = [text.as_str(), short_name(&text, &suffix)].into_iter();
    forms.find_map(|name| {
        if let Some(service) = service(name) {
            return Some((Some(service), members(service)));
        }
        let task = name.strip_prefix("tasks.");
        let found = match task.and_then(service) {
            Some(service) => members(service),
            None => {
                let is_meant = |it: &&ClusterContainer| {
                    is_called(it, name) || task.is_some_and(|name| is_called(it, name))
                };
                containers.clone().filter(is_meant).collect()
            }
        };
        (!found.is_empty()).then_some((None, found))
    })
}

/// Returns a name without the `suffix` of its network and without `.internal`.
fn short_name<'a>(name: &'a str, suffix: &str) -> &'a str {
    let long = name
        .strip_suffix(INTERNAL)
        .and_then(|it| it.strip_suffix(suffix));
    long.or(name.strip_suffix(suffix)).unwrap_or(name)
}

/// Returns true for the endpoint that a host has in an exposed network.
pub(super) fn is_host(container: &ClusterContainer) -> bool {
    container.name == EXPOSED_NAME && container.engine.is_none()
}

fn is_called(container: &ClusterContainer, text: &str) -> bool {
    let mut names = [&container.name].into_iter().chain(&container.aliases);
    names.any(|it| it.eq_ignore_ascii_case(text))
        || text
            .parse()
            .is_ok_and(|ip| container.addresses.contains(&ip))
}

/// Returns the failed step for a name or an address that matches nothing in the cluster.
fn unknown(cluster: &Cluster, named: &Named, what: &str) -> Unresolved {
    let is_meant = |it: &&ClusterContainer| {
        let nodes = nodes(cluster, named).ok().flatten();
        (is_called(it, &named.name) || it.in_service(&named.name).is_some())
            && nodes.is_none_or(|nodes| nodes.contains(&it.node))
    };
    if let Some(container) = cluster.crashing.iter().find(is_meant) {
        return Unresolved::Failed(crashing(cluster, Step::Name, container));
    }
    let place = named
        .host
        .as_ref()
        .map_or("in the cluster".to_owned(), |host| {
            format!("on {}", shown(host))
        });
    let kind = if named.name.parse::<IpAddr>().is_ok() {
        "address"
    } else {
        "name"
    };
    let text = format!("no {what} {place} has the {kind} {}", shown(&named.name));
    let containers = cluster
        .containers
        .iter()
        .flat_map(|it| [&it.name].into_iter().chain(&it.aliases));
    let names = cluster.services.iter().map(|it| &it.name).chain(containers);
    let distance =
        |name: &String| strsim::osa_distance(&name.to_lowercase(), &named.name.to_lowercase());
    let near = names
        .map(|name| (distance(name), name))
        .min_by_key(|(distance, _)| *distance);
    let near = near.filter(|(distance, _)| {
        (1..=TYPOS_MAX).contains(distance) && *distance < named.name.len() / 2 + 1
    });
    let silent: Vec<_> = cluster
        .hosts
        .iter()
        .filter(|it| it.reason.is_some())
        .collect();
    let similar = near.map(|(_, name)| format!("a similar name is {}", shown(name)));
    let remedy = similar.map_or(Remedy::default(), Remedy::from);
    let Some(host) = silent.first() else {
        let remedy = remedy
            .tell("if it does not run, start it in a network of the cluster")
            .run("to list the running containers", "networkdb ps");
        return Unresolved::Failed(failed(Step::Name, text, None, remedy));
    };
    let names = listed(silent.iter().map(|it| shown(&it.name)));
    let text = format!(
        "{text}, but the containers of {names} are not known: {}",
        host.reason.as_deref().unwrap_or_default()
    );
    let mut step = failed(
        Step::Name,
        text,
        Some(&host.name),
        remedy.run("", STATUS_ALL),
    );
    // Containers keep running while their agent does not answer, so the name may exist on that host.
    if host.state != HostState::Down {
        step.result = Outcome::Unknown;
    }
    Unresolved::Failed(step)
}

/// Returns the failed step for a container that keeps crashing.
pub(super) fn crashing(cluster: &Cluster, step: Step, container: &ClusterContainer) -> CheckStep {
    let host = cluster.host_name(&container.node);
    let code = container
        .exit_code
        .map_or("unknown".to_owned(), |it| it.to_string());
    let name = &container.name;
    let text = format!("container {name} on {host} keeps crashing, with exit code {code}");
    failed(step, text, Some(host), run(STATUS).on(host))
}

/// Returns the failed step for a source and a target that share no network.
fn apart(cluster: &Cluster, from: &[&ClusterContainer], to: &str, networks: &[&str]) -> Unresolved {
    let own = listed(
        from.iter()
            .map(|it| one_line(cluster.network_name(&it.network))),
    );
    let theirs = listed(networks.iter().map(|id| one_line(cluster.network_name(id))));
    let name = one_line(&from[0].name);
    let host = cluster.host_name(&from[0].node);
    let text = format!(
        "{name} is in network {own}, and {} in network {theirs}: they have no network in common",
        one_line(to)
    );
    let mut shared = cluster
        .networks
        .iter()
        .filter(|it| networks.contains(&it.id.as_str()));
    let remedy = match shared.find(|it| it.free_addresses.is_some()) {
        Some(network) if is_host(from[0]) => {
            run(&format!("networkdb expose {}", network.name)).on(host)
        }
        Some(network) => by_engine(
            from[0],
            host,
            &format!("connect {name} to that network"),
            &format!("network connect {} {name}", one_line(&network.name)),
        ),
        None => Remedy::from("connect both to a network of the cluster")
            .run("to list the networks", "networkdb network ls"),
    };
    Unresolved::Failed(failed(Step::Network, text, Some(host), remedy))
}

impl<'a> Flow<'a> {
    pub(super) fn vip(&self) -> Option<IpAddr> {
        self.service?.vip
    }

    /// Returns the address of a container that this flow uses.
    pub(super) fn address(&self, container: &ClusterContainer) -> IpAddr {
        let mut addresses = container.addresses.iter().copied();
        let found = addresses.find(|ip| ip.is_ipv6() == self.is_v6);
        found.unwrap_or(IpAddr::from([0; 4]))
    }

    /// Returns the addresses to which the target's name should resolve.
    pub(super) fn expected(&self) -> Vec<IpAddr> {
        match self.vip() {
            Some(vip) => vec![vip],
            None => self.to.iter().map(|it| self.address(it)).collect(),
        }
    }

    /// Returns the containers that get the requests of a service.
    pub(super) fn ready(&self) -> Vec<&'a ClusterContainer> {
        let serves = |it: &&'a ClusterContainer| self.membership(it).is_some_and(|it| it.serves);
        self.to.iter().copied().filter(serves).collect()
    }

    /// Returns the membership of a container in the service that this flow leads to, or else in its first service.
    pub(super) fn membership(
        &self,
        container: &'a ClusterContainer,
    ) -> Option<&'a ContainerService> {
        let tasks = self
            .query
            .as_deref()
            .and_then(|it| it.strip_prefix("tasks."));
        let name = self.service.map(|it| it.name.as_str()).or(tasks);
        let named = name.and_then(|it| container.in_service(it));
        named.or(container.services.first())
    }

    /// Returns at most `count` target containers to check, spread over as many hosts as possible. If a service has
    /// ready containers, only those are chosen. The containers [beside](Self::beside) a service follow.
    pub(super) fn sample(&self, count: usize) -> Vec<&'a ClusterContainer> {
        let ready = Some(self.ready()).filter(|all| self.service.is_some() && !all.is_empty());
        let mut all = ready.unwrap_or_else(|| self.to.clone());
        let mut hosts = BTreeSet::new();
        all.sort_by_cached_key(|it| (!hosts.insert(&it.node), it.node == self.from.node));
        all.truncate(count);
        all.extend(self.beside.iter().take(count));
        all
    }

    /// Returns the port of a service to test if the request names no port: the target of a published port, or else a
    /// port on which the container listens.
    pub(super) fn default_port(&self, side: &Side) -> Option<(Protocol, u16)> {
        let published = self.published().next().map(|(_, target)| target);
        let open = side
            .servers()
            .map(|(protocol, addr)| (addr.ip().is_loopback(), *protocol, addr.port()));
        self.service
            .and(published.or(open.min().map(|(_, protocol, port)| (protocol, port))))
    }

    /// Returns the published ports of the target, each as the host port and the container's protocol and port.
    pub(super) fn published(&self) -> impl Iterator<Item = (u16, (Protocol, u16))> {
        let of_containers = self
            .to
            .iter()
            .filter(|_| self.service.is_none())
            .flat_map(|it| &it.ports);
        let all = self
            .service
            .into_iter()
            .flat_map(|it| &it.ports)
            .chain(of_containers);
        let all = all.filter_map(|text| text.parse::<libnetwork::controller::PublishedPort>().ok());
        all.map(|it| (it.host_port, (it.protocol, it.port)))
    }
}

#[cfg(test)]
pub(super) mod tests;
