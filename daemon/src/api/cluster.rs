//! Resources of `/v1/cluster`, and the requests for them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use diagnostic::Call;
use ipnet::IpNet;
use overlay_sync::model::isolation::{Access, Isolation, RefusedConnection};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Finding, Note, RemedyStep};

/// The whole cluster, as its hosts have just described it.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Cluster {
    /// The id of the node that collected this report from the other nodes.
    pub node: String,
    /// The hosts, sorted by name.
    pub hosts: Vec<ClusterHost>,
    /// The networks of the cluster, and those of single hosts that have containers, sorted by name.
    pub networks: Vec<ClusterNetwork>,
    /// The services, sorted by name.
    pub services: Vec<ClusterService>,
    /// One element for each container and network, sorted by name and host. The containers of hosts that did not answer
    /// are missing.
    pub containers: Vec<ClusterContainer>,
    /// The containers that keep crashing, once for each network, without addresses; absent if there are none. While one
    /// runs, it is in `containers` too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub crashing: Vec<ClusterContainer>,
    /// The stopped containers of services, once for each network, without addresses; absent if there are none. Tasks of
    /// swarm, one-off containers of Compose and earlier versions are left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stopped: Vec<ClusterContainer>,
    /// The problems of all hosts, the most important first. A cause that several hosts share appears once. Empty if the
    /// cluster is healthy.
    pub findings: Vec<ClusterFinding>,
    /// The notes of all hosts, and the notes that come from comparing the hosts; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<Note>,
}

/// A host.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterHost {
    /// The id of the host's node.
    pub node: String,
    /// The name of the host. It includes the id if several hosts have the same name.
    pub name: String,
    /// The address of the host; absent if the host failed before this agent started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, required = false, nullable = false)]
    pub address: Option<IpAddr>,
    /// The state of the host.
    pub state: HostState,
    /// True if the host is drained; otherwise absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub drained: bool,
    /// The reason why the host did not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub reason: Option<String>,
    /// The Unix time at which the host went down; absent if the host is not down, or if no member has seen it fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub down_since: Option<u64>,
    /// Seconds since the host went down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub down_seconds: Option<u64>,
    /// Seconds since the host's agent started; absent if the host did not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub uptime_seconds: Option<u64>,
    /// For a host that did not answer, the containers that it last had in networks of the cluster; absent if the host
    /// has published none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub last_containers: Option<Vec<ClusterContainer>>,
    /// Number of containers that `last_containers` omits because the list is full; absent if no container is omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub last_containers_omitted: Option<usize>,
    /// Version of the host's agent.
    pub version: String,
    /// Round-trip time to the host from the host that collected this report, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub round_trip_ms: Option<f64>,
    /// The path to the host from the host that collected this report: `direct`, `relayed` or `none`. Absent for the
    /// collecting host itself, and if the path is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub path: Option<String>,
    /// The name of the host that relays the traffic, if `path` is `relayed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub relay: Option<String>,
    /// Number of containers on the host; absent if the host did not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub containers: Option<usize>,
    /// The WireGuard implementation of the host: `kernel` or `userspace`. Absent if the host has no WireGuard
    /// device, or did not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub wireguard: Option<String>,
    /// True if the fast path of the host is on; absent if the host did not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub fast_path: Option<bool>,
    /// The parts of the host's fast path that do not work, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fast_path_problems: Vec<String>,
    /// True if the host's agent is down, but its containers answer this node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub is_forwarding: bool,
    /// The tunnels that the host reports as broken.
    pub broken_tunnels: Vec<BrokenTunnel>,
}

/// State of a host.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum HostState {
    /// The host has answered.
    #[default]
    Up,
    /// The host is a live member, but has not answered.
    Silent,
    /// The host has failed, or its agent is stopped.
    Down,
}

/// A tunnel that does not work.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct BrokenTunnel {
    /// The id of the node at the other end of the tunnel.
    pub to: String,
    /// Id of the network.
    pub network: String,
    /// The state of the tunnel: `unreachable`, `lossy`, or `mtu-mismatch` if only large packets are lost.
    pub state: String,
}

/// A network.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterNetwork {
    /// The id of the network.
    pub id: String,
    /// The name of the network. It includes the id if several networks of the cluster have the same name.
    pub name: String,
    /// The subnets of the network.
    #[schema(value_type = Vec<String>)]
    pub subnets: Vec<IpNet>,
    /// For a network of the cluster, the gateway address of each subnet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub gateways: Vec<IpAddr>,
    /// True if the network's traffic between hosts is encrypted.
    #[serde(default)]
    pub encrypted: bool,
    /// For a network that exists on only one host, the id of that host's node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub node: Option<String>,
    /// For a network of the cluster, the number of addresses that new containers and services can get. The addresses of
    /// hosts that did not answer count as free.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub free_addresses: Option<usize>,
    /// Number of addresses that are held by hosts which are down; absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub held_addresses: Option<usize>,
    /// The isolation mode of the network; absent if the network is not isolated.
    #[serde(default, skip_serializing_if = "Isolation::is_off")]
    #[schema(schema_with = Isolation::schema, required = false)]
    pub isolated: Isolation,
    /// The connections that the network has recently refused, or would refuse, and that no label admits yet; absent if
    /// there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<RefusedConnection>,
    /// For the identity of each server in `refused`, the complete value of the label `networkdb.allow` that would admit
    /// the refused connections. A server is absent if no label can admit them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub suggested_labels: BTreeMap<String, String>,
}

/// A service.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterService {
    /// The name of the service.
    pub name: String,
    /// Id of the service's network.
    pub network: String,
    /// The virtual IP of the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, required = false, nullable = false)]
    pub vip: Option<IpAddr>,
    /// Additional names of the service.
    pub aliases: Vec<String>,
    /// The published ports of the service, such as `8080:80/tcp`.
    pub ports: Vec<String>,
}

/// A container in one network.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterContainer {
    /// The name of the container.
    pub name: String,
    /// The id of the node on whose host the container runs.
    pub node: String,
    /// Id of the network.
    pub network: String,
    /// The addresses of the container in the network.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpAddr>,
    /// Additional names of the container.
    pub aliases: Vec<String>,
    /// Ports of the host that are forwarded to the container, such as `8080:80/tcp`.
    pub ports: Vec<String>,
    /// Name of the container's first service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub service: Option<String>,
    /// All services of the container, each with the container's health in it; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<ContainerService>,
    /// The name of the container's image; absent if no engine reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub image: Option<String>,
    /// Seconds since the container started; absent if no engine reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub uptime_seconds: Option<u64>,
    /// For a container that keeps crashing, the exit code of its last run, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub exit_code: Option<i64>,
    /// The health of the container, which is `ready` if it is ready in any of its services; absent if the container
    /// runs and has no health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub health: Option<Health>,
    /// The engine of the container: `docker`, `podman`, `podman:USER` or `cni`; absent if the container was attached by a command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub engine: Option<String>,
    /// The identity of the container in an isolated network, such as `shop/db`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub identity: Option<String>,
    /// The value of the container's label `networkdb.allow` in an isolated network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub allow: Option<String>,
    /// The clients that the container admits in an isolated network, such as `shop/*` or `edge/proxy:80`; absent if
    /// there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub admits: Vec<String>,
    /// The names, in lower case, that the container does not get because they lead to other data; absent if there are
    /// none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub withheld: Vec<String>,
}

/// A container in one of its services.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct ContainerService {
    /// The name of the service.
    pub name: String,
    /// The state of the container in this service, with the word of the metrics: `ready`, `not-ready`, `failing`,
    /// `drained`, `crashing` or `stopped`; absent if its host did not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub health: Option<Health>,
    /// The reason for `not-ready`: `starting`, `unhealthy`, `paused` or `stopping`; absent if the container only fails the
    /// check of the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub reason: Option<Health>,
    /// True if the container gets new connections of this service, and is known to answer on one of its ports.
    pub serves: bool,
    /// The reason why the container fails its check, or does not answer on a port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub trouble: Option<String>,
}

/// Health of a container.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Health {
    /// The container gets the requests of its service.
    Ready,
    /// The container is in no service, and passes the health check of its engine.
    Healthy,
    /// The container has not passed the health check of its engine yet, or has not opened the port of its service.
    Starting,
    /// The container fails the health check of its engine.
    Unhealthy,
    /// The container does not pass the check of its service.
    NotReady,
    /// The container would be ready, but does not answer on a port of its service.
    Failing,
    /// The host of the container is drained.
    Drained,
    /// The container is restarted or replaced again and again, because it exits.
    Crashing,
    /// The processes of the container are frozen.
    Paused,
    /// The container has received the signal to stop.
    Stopping,
    /// The container exists, but does not run.
    Stopped,
}

/// A finding of one or more hosts.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterFinding {
    /// The finding. In it, "this host" is the one that has asked.
    #[serde(flatten)]
    pub finding: Finding,
    /// The code of the cause, such as `agent-stopped`.
    pub code: String,
    /// The steps of the remedy, the most likely fix first. A step that must run on a particular host names that host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<RemedyStep>,
    /// The id of the node that the finding is about, if it is about one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub about: Option<String>,
    /// The ids of the nodes that report the finding.
    pub nodes: Vec<String>,
}

impl Cluster {
    /// Requests the state of the cluster. With `is_full`, each host first runs its slow checks.
    #[must_use]
    pub fn get(is_full: bool) -> Call<Self> {
        Call::get(&["cluster"]).with_query("full", is_full)
    }

    /// Returns the name of a host, or its id if the name is not known.
    #[must_use]
    pub fn host_name<'a>(&'a self, node: &'a str) -> &'a str {
        let found = self.hosts.iter().find(|it| it.node == node);
        found.map_or(node, |it| &it.name)
    }

    pub(crate) fn isolation(&self, network: &str) -> Isolation {
        let found = self.networks.iter().find(|it| it.id == network);
        found.map_or(Isolation::Off, |it| it.isolated)
    }

    /// Returns the name of a network, or its id if the name is not known.
    #[must_use]
    pub(crate) fn network_name<'a>(&'a self, id: &'a str) -> &'a str {
        let found = self.networks.iter().find(|it| it.id == id);
        found.map_or(id, |it| &it.name)
    }
}

impl Health {
    /// Returns the health of a container in a service, as far as the service's records show it.
    #[must_use]
    pub fn in_service(is_ready: bool, has_trouble: bool, is_drained: bool) -> Self {
        match (is_ready, has_trouble) {
            (true, false) => Self::Ready,
            (true, true) => Self::Failing,
            (false, _) if is_drained => Self::Drained,
            (false, _) => Self::NotReady,
        }
    }
}

impl ContainerService {
    /// Returns the reason why the container is not ready, or else its state.
    pub(crate) fn detail(&self) -> Option<Health> {
        self.reason.or(self.health)
    }
}

impl ClusterContainer {
    /// Returns the container's membership in a service. Names are equal regardless of case.
    #[must_use]
    pub fn in_service(&self, name: &str) -> Option<&ContainerService> {
        let mut services = self.services.iter();
        services.find(|it| it.name.eq_ignore_ascii_case(name))
    }

    /// Returns true if both are the same container in the same network.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        (&self.name, &self.node, &self.network, &self.engine)
            == (&other.name, &other.node, &other.network, &other.engine)
    }

    /// Returns the container's identity and allow label in an isolated network; `None` if the identity is unknown.
    pub(crate) fn access(&self) -> Option<Access> {
        Some(Access::new(self.identity.as_ref()?, self.allow.as_deref()))
    }
}

impl fmt::Display for HostState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
