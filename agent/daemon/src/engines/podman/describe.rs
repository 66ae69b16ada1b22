//! Converts the containers of Podman's API into the containers of the reconciler. A pod becomes one container, because
//! its members share one network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use libnetwork::definitions::{Name, NetworkSpec, NetworkSpecs};
use libnetwork::engine::{self, Attachment, Container, Health, Settings};
use libnetwork::services::access::Claimed;
use libnetwork::services::image::Inherited;
use libnetwork::services::is_own_label;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::network::{DRIVER, Network, PortMapping, or_default};
use crate::engines::shared::{Stopped, service_with_volume};

/// Id of Podman's default network, whatever its name is.
const DEFAULT_NETWORK: &str = "2f259bab93aaaaa2542ba43ef33eb990d0999ee1b9924b557b7be53c0b7a1bb9";

/// Limit on the networks of a user's container.
const NETWORKS_MAX: usize = 32;

/// A container in Podman's list.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Listed {
    pub(super) id: String,
    #[serde(deserialize_with = "or_default")]
    names: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) networks: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    ports: Vec<PortMapping>,
    pub(super) created: String,
    pub(super) image: String,
    #[serde(rename = "ImageID")]
    pub(super) image_id: String,
    #[serde(skip)]
    pub(super) inherited: Option<Inherited>,
    #[serde(skip)]
    pub(super) claimed: Claimed,
    pod: String,
    pod_name: String,
    /// True for the infra container, which holds the namespace of its pod.
    is_infra: bool,
    pub(super) pid: i64,
    /// Unix time of the container's last start.
    started_at: i64,
    state: String,
    /// Result of the container's health check, such as `healthy`.
    pub(super) status: String,
}

/// An image.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Image {
    #[serde(deserialize_with = "or_default")]
    pub(super) labels: BTreeMap<String, String>,
}

/// Details of a container that the list lacks.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Inspected {
    state: State,
    network_settings: NetworkSettings,
    host_config: HostConfig,
    created: String,
    #[serde(deserialize_with = "or_default")]
    config: Config,
    #[serde(deserialize_with = "or_default")]
    mounts: Vec<Mount>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Mount {
    source: String,
    driver: String,
    #[serde(rename = "RW")]
    is_writable: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Config {
    #[serde(deserialize_with = "or_default")]
    exposed_ports: BTreeMap<String, IgnoredAny>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct State {
    error: String,
    stopped_by_user: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NetworkSettings {
    sandbox_key: PathBuf,
    #[serde(deserialize_with = "or_default")]
    networks: BTreeMap<String, Connection>,
    /// The ports of the container. Podman 4 lists the exposed ports only in this field.
    #[serde(deserialize_with = "or_default")]
    ports: BTreeMap<String, IgnoredAny>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Connection {
    #[serde(rename = "IPAddress")]
    address: String,
    #[serde(rename = "GlobalIPv6Address")]
    ipv6_address: String,
    #[serde(rename = "MacAddress")]
    mac: String,
    #[serde(rename = "Aliases", deserialize_with = "or_default")]
    aliases: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HostConfig {
    network_mode: String,
    #[serde(deserialize_with = "or_default")]
    dns: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    restart_policy: RestartPolicy,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct RestartPolicy {
    name: String,
}

/// Facts about stopped containers that Podman's descriptions lack. The sets hold container ids.
#[derive(Debug, Default)]
pub(super) struct Seen {
    /// Containers that were refused a network.
    pub(super) refused: BTreeSet<String>,
    /// Containers that exited so long ago that Podman should have restarted them.
    pub(super) overdue: BTreeSet<String>,
    /// True if this version of Podman is known to report whether a command has stopped a container.
    pub(super) reports_stops: bool,
}

impl Listed {
    /// Returns true if the container has its network namespace.
    pub(super) fn is_running(&self) -> bool {
        ["initialized", "running", "paused", "stopping"].contains(&self.state.as_str())
    }

    fn health(&self) -> Option<Health> {
        match (self.state.as_str(), self.status.as_str()) {
            ("paused", _) => Some(Health::Paused),
            ("initialized" | "created", _) | ("running", "starting") => Some(Health::Starting),
            ("running", "healthy") => Some(Health::Healthy),
            ("running", "unhealthy") => Some(Health::Unhealthy),
            ("running", _) => None,
            _ => Some(Health::Stopping),
        }
    }

    /// Returns true if the container runs and may be using the network namespace of another container.
    pub(super) fn may_share(&self) -> bool {
        self.is_running() && self.pod.is_empty() && self.networks.is_empty()
    }

    /// Returns true if the container is a member of a pod and does not run.
    pub(super) fn is_stopped_member(&self) -> bool {
        self.is_member() && !self.is_running()
    }

    /// Returns true if the container uses the namespace of a pod.
    fn is_member(&self) -> bool {
        !self.pod.is_empty() && !self.is_infra && self.networks.is_empty()
    }

    fn own_labels(&self) -> impl Iterator<Item = (String, String)> {
        let own = self.labels.iter().filter(|(key, _)| is_own_label(key));
        own.map(|(key, value)| (key.clone(), value.clone()))
    }
}

/// Bounds the work for the list of a user's Podman, which the user can forge. Returns the name of a running container
/// for which `is_ours` holds and that has published ports, if there is one.
pub(super) fn bound(all: &mut Vec<Listed>, is_ours: impl Fn(&Listed) -> bool) -> Option<String> {
    // Each pod gets a copy of the labels of its members.
    let mut pods = BTreeSet::new();
    all.retain(|it| {
        Name::try_from(it.id.clone()).is_ok() && (!it.is_infra || pods.insert(it.pod.clone()))
    });
    let mut published = None;
    for container in all {
        container.networks.truncate(NETWORKS_MAX);
        // One mapping can stand for thousands of ports. Podman forwards them itself.
        let has_ports = !std::mem::take(&mut container.ports).is_empty();
        if has_ports && container.is_running() && is_ours(container) {
            published = container.names.first().cloned();
        }
    }
    published
}

/// Describes a network.
pub(super) fn network(found: &Network, known: &NetworkSpecs) -> engine::Network {
    let mut network = engine::Network::default();
    network.id = found.id.clone();
    network.name = found.name.clone();
    network.is_ours = found.driver == DRIVER;
    network.copy_of = found.copy_of();
    network.is_permanent = found.id == DEFAULT_NETWORK;
    (network.settings, network.unsupported) = found.settings();
    let is_it = |it: &&NetworkSpec| {
        it.subnets
            .iter()
            .eq(network.settings.subnets.iter().copied())
    };
    if let Some(definition) = known.iter().find(is_it) {
        // Podman cannot store these options, so copy them from the network's definition. Podman does not need the
        // options, because the agent assigns the addresses.
        let own = &mut network.settings.options;
        let hidden = Settings::from(definition).options;
        own.reserved = hidden.reserved;
        own.driver = hidden.driver;
    }
    let servers = found.subnets.iter().filter_map(|it| match it.gateway? {
        IpAddr::V4(gateway) if found.dns_enabled => Some(gateway),
        IpAddr::V4(_) | IpAddr::V6(_) => None,
    });
    network.name_servers = servers.collect();
    network
}

/// Describes all containers and pods. `inspected` has the details of the containers that were inspected, by id.
pub(super) fn containers(
    all: &[Listed],
    inspected: &BTreeMap<String, Inspected>,
    seen: &Seen,
) -> Vec<Container> {
    let none = Inspected::default();
    let describe = |it: &Listed| container(it, inspected.get(&it.id).unwrap_or(&none), seen);
    // A pod member that the agent must start is reported as a sidecar of its pod, without labels.
    let members = all.iter().filter(|it| it.is_member()).map(describe);
    let refused = members.filter(|it| it.is_refused).map(|mut it| {
        it.labels.clear();
        it
    });
    let described = all.iter().filter(|it| !it.is_member()).map(|listed| {
        let mut container = describe(listed);
        if listed.is_infra {
            let members: Vec<_> = all
                .iter()
                .filter(|it| it.is_member() && it.pod == listed.pod)
                .collect();
            add_members(&mut container, &members);
        }
        container.health = container.health.filter(|_| container.is_running);
        container.is_ready =
            container.is_running && matches!(container.health, None | Some(Health::Healthy));
        container
    });
    described.chain(refused).collect()
}

fn container(listed: &Listed, inspected: &Inspected, seen: &Seen) -> Container {
    let Inspected {
        network_settings,
        host_config,
        created,
        config,
        mounts,
        ..
    } = inspected;
    let mut container = Container::default();
    container.id.clone_from(&listed.id);
    container.name = match listed.is_infra {
        true => listed.pod_name.clone(),
        false => listed.names.first().cloned().unwrap_or_default(),
    };
    container.is_running = listed.is_running();
    container.health = listed.health();
    container.labels = listed.own_labels().collect();
    container.inherited.extend(listed.inherited.clone());
    container.claimed = Some(listed.claimed.clone());
    let details = &mut container.details;
    details.image = listed.image.clone();
    details.created = created.clone();
    details.labels = listed.labels.clone();
    if !listed.image_id.is_empty() {
        details.image_id = format!("sha256:{}", listed.image_id);
    }
    let started = UNIX_EPOCH
        + Duration::from_secs(u32::try_from(listed.started_at).unwrap_or_default().into());
    details.started = humantime::format_rfc3339_seconds(started).to_string();
    details.is_entering = listed.state == "initialized";
    details.shares = host_config
        .network_mode
        .strip_prefix("container:")
        .map(str::to_owned);
    details.ports = config
        .exposed_ports
        .keys()
        .chain(network_settings.ports.keys())
        .cloned()
        .collect();
    container.namespace = Some(network_settings.sandbox_key.clone()).filter(|it| it.is_absolute());
    container.name_servers = host_config
        .dns
        .iter()
        .filter_map(|it| it.parse().ok())
        .collect();
    let ports = listed.ports.iter().flat_map(PortMapping::texts);
    container.ports = ports.filter_map(|it| it.parse().ok()).collect();
    let written = mounts
        .iter()
        .filter(|it| it.is_writable && ["", "local"].contains(&it.driver.as_str()));
    container.service_with_volume =
        service_with_volume(&listed.labels, written.map(|it| it.source.as_str()));
    container.is_refused = is_refused(listed, inspected, seen);
    for name in &listed.networks {
        let found = network_settings
            .networks
            .get(name)
            .cloned()
            .unwrap_or_default();
        let mut attachment = Attachment::default();
        attachment.network_name.clone_from(name);
        attachment.address = found.address.parse().ok();
        attachment.ipv6_address = found.ipv6_address.parse().ok();
        attachment.mac = found.mac.parse().ok();
        attachment.names = found.aliases;
        container.attachments.push(attachment);
    }
    container
}

/// Returns true if a container is stopped although its restart policy requires it to run.
fn is_refused(listed: &Listed, inspected: &Inspected, seen: &Seen) -> bool {
    let stopped = Stopped {
        policy: &inspected.host_config.restart_policy.name,
        error: &inspected.state.error,
        has_crashed: seen.reports_stops && listed.started_at > 0,
    };
    // Podman keeps no error if a restart by the policy fails, so an overdue restart counts as refused.
    let is_overdue =
        stopped.has_crashed && stopped.is_permanent() && seen.overdue.contains(&listed.id);
    let is_noted = stopped.has_policy() && seen.refused.contains(&listed.id);
    let is_down = !listed.is_running() && !inspected.state.stopped_by_user;
    is_down && (stopped.is_refused() || is_overdue || is_noted)
}

/// Gives a pod the labels of its members. The pod's health comes from the members that have our labels, or else from
/// all running members.
fn add_members(pod: &mut Container, members: &[&Listed]) {
    let has_labels = |it: &&&Listed| it.own_labels().next().is_some();
    // If only some members have our labels, those members are the servers. But `podman kube play` copies the pod's
    // labels to every member, even to a member that is meant to exit. So ignore the members' labels if the pod has
    // labels itself.
    let adds_labels = |it: &&&Listed| has_labels(it) && pod.labels.is_empty();
    let mut serving: Vec<_> = members.iter().filter(adds_labels).collect();
    if serving.is_empty() {
        serving = members.iter().filter(|it| it.is_running()).collect();
    }
    let of_members = serving.iter().filter_map(|it| it.health());
    let health = pod
        .health
        .into_iter()
        .chain(of_members)
        .min_by_key(|it| *it == Health::Healthy);
    pod.health = health.or(serving.is_empty().then_some(Health::Starting));
    pod.inherited
        .extend(members.iter().filter_map(|it| it.inherited.clone()));
    members
        .iter()
        .for_each(|it| pod.claimed.get_or_insert_default().merge(&it.claimed));
    for (key, value) in members.iter().flat_map(|it| it.own_labels()) {
        pod.labels.entry(key).or_insert(value);
    }
    for (key, value) in members.iter().flat_map(|it| it.labels.clone()) {
        pod.details.labels.entry(key).or_insert(value);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(labels: &Value, members: &[(&str, &str, &Value)]) -> Container {
        let infra = json!({"Pod": "1", "PodName": "shop", "IsInfra": true, "State": "running", "Networks": ["app"], "Labels": labels});
        let members = members.iter().map(|(state, health, labels)| json!({"Pod": "1", "State": state, "Status": health, "Labels": labels}));
        let all: Vec<Listed> = serde_json::from_value(members.chain([infra]).collect()).unwrap();
        let [pod] = containers(&all, &BTreeMap::new(), &Seen::default())
            .try_into()
            .unwrap();
        pod
    }

    #[test]
    fn member_that_podman_has_not_restarted_is_started_unless_a_command_has_stopped_it() {
        for (policy, is_stopped, reports_stops, expected) in [
            ("always", false, true, true),
            ("always", true, true, false),
            ("always", false, false, false),
            ("on-failure", false, true, false),
        ] {
            let listed = json!([{"Id": "a", "Pod": "1", "State": "exited", "StartedAt": 1}]);
            let all: Vec<Listed> = serde_json::from_value(listed).unwrap();
            let inspected = json!({"a": {"State": {"StoppedByUser": is_stopped}, "HostConfig": {"RestartPolicy": {"Name": policy}}}});
            let seen = Seen {
                overdue: ["a".to_owned()].into(),
                reports_stops,
                ..Seen::default()
            };
            let found = containers(&all, &serde_json::from_value(inspected).unwrap(), &seen);
            assert_eq!(found.iter().any(|it| it.is_refused), expected, "{policy}");
        }
    }

    #[test]
    fn pod_is_ready_when_the_members_that_serve_are() {
        let web = &json!({"networkdb.service": "web", "other": "x"});
        let none = &Value::Null;
        let of_member = pod(
            none,
            &[("running", "healthy", web), ("running", "unhealthy", none)],
        );
        assert_eq!(
            (
                of_member.name.as_str(),
                of_member.labels.len(),
                of_member.is_ready
            ),
            ("shop", 1, true)
        );
        assert!(!pod(none, &[("exited", "", web), ("running", "", none)]).is_ready);
        assert!(
            !pod(
                web,
                &[("running", "healthy", none), ("running", "unhealthy", none)]
            )
            .is_ready
        );
        assert!(!pod(web, &[("stopping", "healthy", none)]).is_ready);
        assert!(!pod(web, &[]).is_ready);
        assert!(pod(web, &[("exited", "", web), ("running", "", web)]).is_ready);
    }
}
