//! Describes the containers of this host for its report.

use std::cell::LazyCell;

use libnetwork::controller::Endpoint;
use libnetwork::engine::{ContainerSummary, Reconciler};
use libnetwork::{Name, engine, store};
use overlay_sync::model::isolation::Grant;

use crate::api::cluster::{Cluster, ClusterContainer, ContainerService, Health};
use crate::engines::parse_time;
use crate::parts::Parts;
use crate::process::unix_time;

/// Largest number of characters of an image's name. A user's Podman can report any text.
const IMAGE_MAX: usize = 300;

/// Largest number of crashing containers of one engine in a report, and of stopped ones.
const SUMMARIES_MAX: usize = 200;

/// Describes the containers that have endpoints.
pub(super) fn running(parts: &Parts, endpoints: &[Endpoint]) -> Vec<ClusterContainer> {
    let definitions = &parts.definitions;
    let services = LazyCell::new(|| store::known_services(&parts.db));
    let networks = definitions.network_store.known();
    let troubles = definitions.backends.own_trouble_causes();
    let is_drained = definitions.membership.is_drained(parts.db.id());
    let engines = parts.engines();
    let in_service = |endpoint: &Endpoint, name: &Name, of_engine: Option<Health>| {
        let mut inside = services.iter().filter(|it| it.network == endpoint.network);
        let service = inside.find(|it| it.name.as_str().eq_ignore_ascii_case(name.as_str()));
        let place = service.zip(endpoint.addresses.first());
        let trouble = place.and_then(|(it, net)| troubles.get(&(it.key(), net.addr())));
        let is_ready = !is_drained && endpoint.is_ready_in(name);
        let is_checked = endpoint.has_check(name) || service.is_some_and(|it| it.check.is_some());
        let health = Health::in_service(is_ready, trouble.is_some(), is_drained);
        let reason = of_engine.filter(|it| *it != Health::Healthy);
        let reason = reason.or((!is_checked).then_some(Health::Starting));
        ContainerService {
            name: name.to_string(),
            health: Some(health),
            reason: reason.filter(|_| health == Health::NotReady),
            serves: is_ready && !trouble.is_some_and(|(_, is_lost)| *is_lost),
            trouble: trouble.map(|(cause, _)| cause.clone()),
        }
    };
    let describe = |endpoint: &Endpoint| {
        let network = networks.find(endpoint.network.as_str());
        let mut container = of_endpoint(endpoint, network.is_some_and(|it| it.is_isolated()));
        let engine = endpoint.engine().and_then(|it| engines.get(it));
        if let Some((image, started)) = engine.and_then(|it| it.run_of(&container.name)) {
            container.image = image_name(&image);
            container.uptime_seconds = seconds_since(&started);
        }
        let of_engine = engine.and_then(|it| it.health(&container.name)).map(word);
        let names = endpoint.service_names();
        container.services = names
            .map(|it| in_service(endpoint, it, of_engine))
            .collect();
        container.health = of_engine;
        container
    };
    let started = endpoints.iter().filter(|it| !it.is_starting);
    started.map(describe).collect()
}

fn seconds_since(time: &str) -> Option<u64> {
    let time = parse_time(time).filter(|it| !it.is_zero());
    time.map(|it| unix_time().saturating_sub(it).as_secs())
}

/// Describes the containers that keep crashing.
pub(crate) fn crashing(parts: &Parts) -> Vec<ClusterContainer> {
    without_endpoints(parts, Reconciler::crashes, Health::Crashing)
}

/// Describes the containers of services that are stopped.
pub(super) fn stopped(parts: &Parts) -> Vec<ClusterContainer> {
    without_endpoints(parts, Reconciler::stopped_replicas, Health::Stopped)
}

fn without_endpoints(
    parts: &Parts,
    list: fn(&Reconciler) -> Vec<ContainerSummary>,
    health: Health,
) -> Vec<ClusterContainer> {
    let mut all = Vec::new();
    for (engine, reconciler) in parts.engines() {
        for found in list(&reconciler).into_iter().take(SUMMARIES_MAX) {
            let services = found.services.iter().map(|name| ContainerService {
                name: name.to_string(),
                health: Some(health),
                ..ContainerService::default()
            });
            all.push(ClusterContainer {
                network: found.network.to_string(),
                service: found.services.first().map(ToString::to_string),
                services: services.collect(),
                image: image_name(&found.image),
                exit_code: found.exit_code,
                uptime_seconds: seconds_since(&found.started).filter(|_| health == Health::Stopped),
                engine: Some(engine.clone()),
                name: found.name,
                aliases: found.aliases,
                health: Some(health),
                ..ClusterContainer::default()
            });
        }
    }
    all
}

/// Returns a container from the report of the host `node`, as the API shows it. The health in its services replaces
/// the health that its engine reports.
pub(crate) fn complete(container: &ClusterContainer, node: &str) -> ClusterContainer {
    let mut container = container.clone();
    node.clone_into(&mut container.node);
    let all = container.services.iter().filter_map(|it| it.detail());
    container.health = all
        .min_by_key(|it| *it != Health::Ready)
        .or(container.health);
    container
}

/// Returns the stopped containers of a cluster without those that it also lists as running or crashing, and without
/// earlier versions: their services run only other tags, and one of those has started later.
pub(super) fn missed(cluster: &Cluster) -> Vec<ClusterContainer> {
    let is_missed = |stopped: &&ClusterContainer| {
        let mut listed = cluster.containers.iter().chain(&cluster.crashing);
        let replicas = cluster.containers.iter();
        let replicas = replicas
            .filter(|it| (&it.network, &it.service) == (&stopped.network, &stopped.service));
        let mut uptimes = replicas.clone().filter_map(|it| it.uptime_seconds);
        let is_newest = stopped
            .uptime_seconds
            .is_some_and(|own| uptimes.all(|it| it > own));
        let images = Vec::from_iter(replicas.filter_map(|it| it.image.as_deref().map(tag)));
        let is_current = is_newest
            || images.is_empty()
            || images.contains(&tag(stopped.image.as_deref().unwrap_or_default()));
        is_current && !listed.any(|it| it.is_same(stopped))
    };
    let missed = cluster.stopped.iter().filter(is_missed);
    Vec::from_iter(missed.map(|it| ClusterContainer {
        uptime_seconds: None,
        ..it.clone()
    }))
}

/// Returns the tag or the digest of an image. The rest of its name differs between engines.
fn tag(image: &str) -> &str {
    let name = image.rsplit('/').next().unwrap_or(image);
    name.split_once(':').map_or("latest", |(_, tag)| tag)
}

fn of_endpoint(endpoint: &Endpoint, is_isolated: bool) -> ClusterContainer {
    let mut container = ClusterContainer {
        name: endpoint.name.to_string(),
        network: endpoint.network.to_string(),
        addresses: endpoint.addresses.iter().map(|net| net.addr()).collect(),
        aliases: endpoint.further_names().map(str::to_owned).collect(),
        withheld: endpoint.withheld_names().map(str::to_owned).collect(),
        ports: endpoint.ports.iter().map(ToString::to_string).collect(),
        service: endpoint.service().map(ToString::to_string),
        engine: endpoint.engine().map(str::to_owned),
        ..ClusterContainer::default()
    };
    if is_isolated {
        let access = endpoint.access();
        let text = |(group, ports): Grant| match ports {
            Some(ports) => format!("{group}:{ports}"),
            None => group,
        };
        container.admits = access.grants().into_iter().map(text).collect();
        container.identity = Some(access.identity).filter(|it| !it.is_empty());
        container.allow = access.allow;
    }
    container
}

fn image_name(image: &str) -> Option<String> {
    (!image.is_empty()).then(|| image.chars().take(IMAGE_MAX).collect())
}

fn word(of_engine: engine::Health) -> Health {
    match of_engine {
        engine::Health::Starting => Health::Starting,
        engine::Health::Unhealthy => Health::Unhealthy,
        engine::Health::Paused => Health::Paused,
        engine::Health::Stopping => Health::Stopping,
        engine::Health::Healthy | _ => Health::Healthy,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_container_is_missed_unless_other_hosts_run_only_another_version() {
        for (running, expected) in [
            (&[][..], 1),
            (&["shop:1"], 1),
            (&["shop:2", "registry:5000/team/shop:1"], 1),
            (&["shop:2", "shop"], 0),
        ] {
            let container = |node: &str, image: &str| ClusterContainer {
                node: node.to_owned(),
                image: Some(image.to_owned()),
                ..ClusterContainer::default()
            };
            let mut cluster = Cluster {
                containers: running.iter().map(|it| container("other", it)).collect(),
                stopped: vec![container("own", "shop:1")],
                ..Cluster::default()
            };
            assert_eq!(missed(&cluster).len(), expected, "{running:?}");
            cluster.crashing.clone_from(&cluster.stopped);
            assert_eq!(missed(&cluster), []);
        }
    }
}
