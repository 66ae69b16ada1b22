//! Converts the containers of Podman's API into the containers of the reconciler. A pod becomes one container, because
//! its members share one network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use libnetwork::engine::{self, Attachment, Container, Health, Mounts, Settings};
use libnetwork::model::networks::Networks;
use libnetwork::model::services::access::Claimed;
use libnetwork::model::services::image::Inherited;
use libnetwork::model::services::is_own_label;
use libnetwork::{Name, NetworkDefinition};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::markers::Markers;
use super::network::{DRIVER, Network, PortMapping, or_default};
use super::service::Api;
use crate::engines::mounts;
use crate::engines::shared::names_our_driver;
use crate::engines::stopped::{Stopped, has_no_restart_left, has_policy};

/// Id of Podman's default network, whatever its name is.
const DEFAULT_NETWORK: &str = "2f259bab93aaaaa2542ba43ef33eb990d0999ee1b9924b557b7be53c0b7a1bb9";

/// Limit on the networks of a user's container.
const NETWORKS_MAX: usize = 32;

/// Part of Podman's error for a container whose pod could not start.
const POD_FAILED: &str = "starting some containers";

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
    pub(super) started_at: i64,
    /// Unix time of the container's last exit.
    exited_at: i64,
    /// The exit code of the last run, while the container does not run.
    exit_code: i64,
    /// Number of Podman's attempts to restart the container by its policy, including those that have failed.
    pub(super) restarts: u64,
    /// The exit code of the run before the last restart. The list has it only until the container runs again.
    #[serde(skip)]
    pub(super) restarted_after: Option<i64>,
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
    #[serde(skip)]
    read: Mounts,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Volume {
    #[serde(deserialize_with = "or_default")]
    options: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Mount {
    name: String,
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
    #[serde(deserialize_with = "or_default")]
    labels: BTreeMap<String, IgnoredAny>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct State {
    pid: i64,
    error: String,
    stopped_by_user: bool,
    checkpointed: bool,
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
    maximum_retry_count: u64,
}

/// Facts about stopped containers that Podman's descriptions lack, by container id.
#[derive(Debug, Default)]
pub(super) struct Seen {
    /// Containers that were refused a network.
    pub(super) refused: BTreeSet<String>,
    /// Containers that exited so long ago that Podman should have restarted them. The value is true if it has tried.
    pub(super) overdue: BTreeMap<String, bool>,
    /// True if this version of Podman is known to report whether a command has stopped a container.
    pub(super) reports_stops: bool,
}

impl Inspected {
    pub(super) fn has_policy(&self) -> bool {
        has_policy(&self.host_config.restart_policy.name)
    }

    pub(super) fn has_process(&self) -> bool {
        self.state.pid > 0
    }

    /// Finds out what the container has mounted.
    pub(super) async fn read_mounts(&mut self, api: &Api) {
        let all = self.mounts.iter().map(|it| mounts::Mount {
            name: &it.name,
            driver: &it.driver,
            source: &it.source,
            is_writable: it.is_writable,
        });
        let all = Vec::from_iter(all);
        self.read.data = mounts::data(&all).await;
        let is_composed = self
            .config
            .labels
            .contains_key("com.docker.compose.project");
        let named = mounts::named_volumes(&all).into_iter();
        for name in named.filter(|it| is_composed && Name::try_from(it.clone()).is_ok()) {
            let volume = api.get::<Volume>(&format!("/volumes/{name}/json")).await;
            if volume.is_ok_and(|it| it.is_some_and(|it| it.options.is_empty())) {
                self.read.volumes.insert(name);
            }
        }
    }

    pub(super) fn is_stopped_by_user(&self) -> bool {
        self.state.stopped_by_user
    }

    pub(super) fn has_error(&self) -> bool {
        !self.state.error.is_empty()
    }
}

impl Listed {
    /// Returns true if the container has its network namespace.
    pub(super) fn is_running(&self) -> bool {
        ["initialized", "running", "paused", "stopping"].contains(&self.state.as_str())
    }

    /// Returns true if Podman has tried to restart this stopped container after `run`, and it has not run since.
    /// `was_retried` is the last result, because an attempt of the agent can reset Podman's count.
    pub(super) fn is_retried(&self, run: &Self, was_retried: bool) -> bool {
        self.started_at == run.started_at && (was_retried || self.restarts > run.restarts)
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

    /// Returns true if the container uses the namespace of a pod.
    pub(super) fn is_member(&self) -> bool {
        !self.pod.is_empty() && !self.is_infra && self.networks.is_empty()
    }

    /// Returns the container that has the networks of this one: the infra container of its pod, or itself.
    pub(super) fn owner<'a>(&'a self, all: &'a [Self]) -> Option<&'a Self> {
        match self.is_member() {
            true => all.iter().find(|it| it.is_infra && it.pod == self.pod),
            false => Some(self),
        }
    }

    /// Returns true while a command stops the container.
    pub(super) fn is_stopping(&self) -> bool {
        self.state == "stopping"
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
pub(super) fn network(found: &Network, known: &Networks) -> engine::Network {
    let mut network = engine::Network::default();
    network.id = found.id.clone();
    network.name = found.name.clone();
    network.is_ours = found.driver == DRIVER;
    network.copy_of = found.copy_of();
    network.is_permanent = found.id == DEFAULT_NETWORK;
    (network.settings, network.unsupported) = found.settings();
    let is_it = |it: &&NetworkDefinition| {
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
    let describe = |listed: &Listed| {
        let inspected = inspected.get(&listed.id).unwrap_or(&none);
        let mut container = container(listed, inspected);
        if !listed.is_running() {
            let stopped = stopped(listed, inspected, seen);
            container.is_refused = stopped.is_due();
            container.left_stopped = stopped.reason();
            let limit = inspected.host_config.restart_policy.maximum_retry_count;
            if !stopped.is_stopped_by_user
                && has_no_restart_left(listed.restarts, limit, listed.exit_code)
            {
                container.restarts.is_exhausted = true;
                container.restarts.exit_code = Some(listed.exit_code);
            }
        }
        container
    };
    // A pod member that the agent must start or report is listed as a sidecar of its pod, without labels.
    let members = all.iter().filter(|it| it.is_member()).map(describe);
    let refused = members.filter(|it| it.is_refused || it.left_stopped.is_some());
    let refused = refused.map(|mut it| {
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
            let described = members.iter().filter_map(|it| inspected.get(&it.id));
            let data = described.map(|it| it.read.data).max();
            container.mounts.data = container.mounts.data.max(data.unwrap_or_default());
        }
        container.health = container.health.filter(|_| container.is_running);
        container.is_ready =
            container.is_running && matches!(container.health, None | Some(Health::Healthy));
        container
    });
    described.chain(refused).collect()
}

fn container(listed: &Listed, inspected: &Inspected) -> Container {
    let Inspected {
        network_settings,
        host_config,
        created,
        config,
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
    container.restarts.count = listed.restarts;
    container.restarts.exit_code = listed.restarted_after;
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
    container.mounts = inspected.read.clone();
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

/// Collects the evidence for why a container does not run.
///
/// `podman stop --service` records no stop, and a reboot clears that record but keeps the error. So the error is no
/// evidence.
fn stopped<'a>(listed: &Listed, inspected: &'a Inspected, seen: &Seen) -> Stopped<'a> {
    let state = &inspected.state;
    let overdue = seen.overdue.get(&listed.id).filter(|_| seen.reports_stops);
    // The user has seen why a new container does not start.
    let is_news = listed.started_at > 0 || names_our_driver(&state.error);
    Stopped {
        policy: &inspected.host_config.restart_policy.name,
        error: if is_news { &state.error } else { "" },
        is_refused: seen.refused.contains(&listed.id),
        has_failed_restart: overdue == Some(&true),
        is_stopped_by_user: state.stopped_by_user || state.checkpointed,
        is_overdue: overdue.is_some(),
    }
}

/// Returns the ids of the stopped containers that the plugin has refused since their last run.
///
/// That includes the members of a refused pod that Podman has failed to start. They stay in the `earlier` result while
/// they have that error, because the pod loses its marker before they can start.
pub(super) fn refused(
    all: &[Listed],
    inspected: &BTreeMap<String, Inspected>,
    markers: &Markers,
    earlier: &BTreeSet<String>,
) -> BTreeSet<String> {
    // A marker from the time of the last run is that of a `podman network connect`.
    let is_marked = |it: &&Listed| {
        let time = markers.get(&it.id);
        time.is_some_and(|time| !(it.started_at..it.exited_at).contains(time))
    };
    let stopped = all.iter().filter(|it| !it.is_running());
    let marked = stopped.clone().filter(is_marked);
    let pods = BTreeSet::from_iter(marked.clone().filter(|it| it.is_infra).map(|it| &it.pod));
    let members = stopped.filter(|it| {
        let state = inspected.get(&it.id).map(|it| &it.state);
        let has_failed = state.is_some_and(|it| it.error.contains(POD_FAILED));
        it.is_member() && has_failed && (pods.contains(&it.pod) || earlier.contains(&it.id))
    });
    marked.chain(members).map(|it| it.id.clone()).collect()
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
    if let Some(member) = members.iter().max_by_key(|it| it.restarts) {
        pod.restarts.count = member.restarts;
        pod.restarts.exit_code = member.restarted_after;
    }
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
    use crate::engines::shared::NO_AGENT;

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
    fn member_is_started_only_if_podman_has_tried_and_no_command_has_stopped_it() {
        for (state, is_retried, reports_stops, expected) in [
            (json!({}), true, true, (true, false)),
            (json!({}), true, false, (false, false)),
            // `podman stop --service`
            (json!({}), false, true, (false, true)),
            (json!({"StoppedByUser": true}), true, true, (false, false)),
            (json!({"Checkpointed": true}), true, true, (false, false)),
            // A failed start before a reboot.
            (json!({"Error": NO_AGENT}), false, true, (false, true)),
        ] {
            let listed = json!([{"Id": "a", "Pod": "1", "State": "exited", "StartedAt": 1}]);
            let all: Vec<Listed> = serde_json::from_value(listed).unwrap();
            let inspected =
                json!({"a": {"State": state, "HostConfig": {"RestartPolicy": {"Name": "always"}}}});
            let seen = Seen {
                overdue: [("a".to_owned(), is_retried)].into(),
                reports_stops,
                ..Seen::default()
            };
            let found = containers(&all, &serde_json::from_value(inspected).unwrap(), &seen);
            let found = found.first();
            let found = found.map(|it| (it.is_refused, it.left_stopped.is_some()));
            assert_eq!(found.unwrap_or_default(), expected, "{state} {is_retried}");
        }
    }

    #[test]
    fn only_a_restart_after_the_last_run_counts() {
        let listed = |started_at, restarts| Listed {
            started_at,
            restarts,
            ..Listed::default()
        };
        let run = listed(10, 2);
        assert!(listed(10, 3).is_retried(&run, false) && listed(10, 0).is_retried(&run, true));
        assert!(!listed(10, 2).is_retried(&run, false) && !listed(20, 3).is_retried(&run, true));
    }

    #[test]
    fn marker_counts_for_the_members_of_a_pod_and_not_from_a_run() {
        let all = json!([
            {"Id": "pod", "Pod": "1", "IsInfra": true, "StartedAt": 10, "ExitedAt": 20},
            {"Id": "tried", "Pod": "1"},
            {"Id": "resting", "Pod": "1"},
        ]);
        let all: Vec<Listed> = serde_json::from_value(all).unwrap();
        let inspected = json!({"tried": {"State": {"Error": POD_FAILED}}, "resting": {}});
        let inspected = serde_json::from_value(inspected).unwrap();
        let found = |time, earlier: &_| {
            refused(
                &all,
                &inspected,
                &[("pod".to_owned(), time)].into(),
                earlier,
            )
        };
        let both = found(20, &BTreeSet::new());
        assert_eq!(Vec::from_iter(&both), ["pod", "tried"]);
        assert_eq!(found(15, &BTreeSet::new()).len(), 0);
        assert_eq!(Vec::from_iter(&found(15, &both)), ["tried"]);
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
