//! The networks and containers of an engine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use ipnet::IpNet;
use networkdb::NetworkId;
use overlay_sync::Mac;

use crate::controller::PublishedPort;
use crate::model::addresses::{Subnets, overlap};
use crate::model::claims::Mounts;
use crate::model::networks::{Name, NetworkDefinition, NetworkDraft, NetworkOptions};
use crate::model::services::access::{Claimed, USER_PROJECT};
use crate::model::services::image::Inherited;
use crate::model::services::read_labels;

/// State of an engine.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Snapshot {
    /// Identifies the process of the engine. It changes with each restart.
    pub instance: String,
    /// The networks of all drivers.
    pub networks: Vec<Network>,
    /// Ids of the networks that a command has recently removed. A network that is missing but not listed here may have
    /// been lost with the engine's data.
    pub removed: BTreeSet<String>,
    /// The subset of `removed` that was removed by a prune command.
    pub pruned: BTreeSet<String>,
    /// Ids of the removed networks for which it is not known yet whether a prune removed them.
    pub perhaps_pruned: BTreeSet<String>,
    /// The containers, stopped ones included.
    pub containers: Vec<Container>,
    /// The engine's swarm state.
    pub swarm: Swarm,
    /// The engine calls a plugin for each container, and leaves interfaces, published ports and names to
    /// [`Reconciler::plug`](super::Reconciler::plug).
    pub has_plugin: bool,
}

/// The state of an engine in a Docker swarm.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Swarm {
    /// The engine's role.
    pub role: Role,
    /// State of the plugin through which swarm uses our driver: `None` if it is missing, true if it is enabled.
    pub plugin: Option<bool>,
    /// The plugin is enabled, but does not answer.
    pub is_plugin_silent: bool,
    /// The running nodes that have not reported the plugin, each with its role. Only a manager knows them.
    pub without_plugin: Vec<(String, Role)>,
    /// The swarm services that have a label which is meant for containers. Each pair has a service and its label. Only
    /// a manager knows them.
    pub misplaced_labels: Vec<(String, String)>,
    /// The services of the swarm, also those without tasks. Only a manager knows them.
    #[doc(hidden)]
    pub services: Vec<SwarmService>,
    /// Why the role is unknown.
    pub error: Option<String>,
}

/// A service of swarm.
#[derive(Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub struct SwarmService {
    /// The service's name.
    pub name: String,
    /// The labels of its containers that begin with `networkdb.`.
    pub labels: BTreeMap<String, String>,
    /// Ids of its networks.
    pub networks: Vec<String>,
    /// The labels of the service itself.
    pub outer_labels: BTreeMap<String, String>,
}

/// Role of an engine in a swarm.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum Role {
    /// The engine is in no swarm.
    #[default]
    Outside,
    /// The engine cannot change the swarm. This includes a manager without a quorum.
    Worker,
    /// The engine can change the swarm.
    Manager,
    /// The engine has not reported its role.
    Unknown,
}

/// The service of swarm that a container is a task of.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Task {
    /// Name of the service.
    pub service: String,
    /// The name of the service within its stack.
    pub short_name: Option<String>,
}

/// A network of an engine.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Network {
    /// The network's id in the engine.
    pub id: String,
    /// The network's name.
    pub name: String,
    /// The network has the driver for networks of the cluster.
    pub is_ours: bool,
    /// The network of the cluster that this one copies, if [`Engine::create_network`](super::Engine::create_network)
    /// created it.
    pub copy_of: Option<NetworkId>,
    /// The engine itself distributes the network to other hosts, as Docker does in a swarm.
    pub is_global: bool,
    /// The network only holds the settings of a global network.
    pub is_config: bool,
    /// Name of the config network that holds this network's settings.
    pub config_from: Option<String>,
    /// True for the engine's gateway network, through which containers in networks of the cluster reach the outside.
    /// The gateway network must not overlap those networks.
    pub is_gateway: bool,
    /// True for a gateway network that drops the connections from its containers to each other's published ports.
    #[doc(hidden)]
    pub drops_hairpins: bool,
    /// `Some` for a bridge whose outgoing connections should be masqueraded with the host's address. The value is true
    /// if a proxy of the engine also relays the published ports of the bridge.
    #[doc(hidden)]
    pub masquerade: Option<bool>,
    /// The engine refuses to remove it.
    pub is_permanent: bool,
    /// The network is a bridge whose containers can move to a network of the cluster.
    pub is_movable: bool,
    /// True if a tool creates the network from a file, and does not compare an existing network with that file.
    pub is_declared: bool,
    /// The network's settings.
    pub settings: Settings,
    /// The reason, if any, why a network of the cluster cannot have this network's settings.
    pub unsupported: Option<String>,
    /// Addresses of the name server that the engine runs for this network. Only an engine with a plugin reports them.
    pub name_servers: Vec<Ipv4Addr>,
    /// Set if the network is only a placeholder for a network that was removed.
    #[doc(hidden)]
    pub placeholder: Option<Placeholder>,
}

/// A record of a network that containers still need. The network is either a removed network of our driver, or a bridge
/// that one of our networks replaces.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Placeholder {
    /// The id of the original network in the engine.
    pub id: String,
    /// The name of the original network. Empty unless that network had running containers.
    pub name: String,
    /// Ids of the running containers that were disconnected from the original network. For a bridge, the ids of all its
    /// containers.
    pub containers: BTreeSet<String>,
}

/// Settings of a network.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Settings {
    /// The network's subnets, IPv4 first.
    pub subnets: Vec<IpNet>,
    /// Containers reach nothing outside of it.
    pub internal: bool,
    /// MTU of the containers, if one was given.
    pub mtu: Option<u32>,
    /// Labels of the operator.
    pub labels: BTreeMap<String, String>,
    /// Address ranges and options of the driver.
    pub options: NetworkOptions,
}

/// A container of an engine.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Container {
    /// The container's id in the engine.
    pub id: String,
    /// The container's name.
    pub name: String,
    /// The container runs, is paused, or is being started with its interfaces.
    pub is_running: bool,
    /// The container's network namespace while it runs, if that is known yet.
    pub namespace: Option<PathBuf>,
    /// The container's networks.
    pub attachments: Vec<Attachment>,
    /// The container has a restart policy, but is down because its start failed. The engine does not try again.
    pub is_refused: bool,
    /// The reason why a container with a restart policy is down, if its user may have wanted that. It is only reported.
    #[doc(hidden)]
    pub left_stopped: Option<String>,
    /// The restarts by its restart policy.
    #[doc(hidden)]
    pub restarts: Restarts,
    /// The container's labels that begin with `networkdb.`.
    pub labels: BTreeMap<String, String>,
    /// The container's service in swarm.
    pub task: Option<Task>,
    /// The container has started, is healthy if the engine checks that, and is neither paused nor being stopped.
    pub is_ready: bool,
    /// The container's health; `None` if it just runs and the engine does not check it.
    pub health: Option<Health>,
    /// The container's published ports, if the engine has a plugin.
    pub ports: Vec<PublishedPort>,
    /// The ports that an engine without a plugin has published for it.
    #[doc(hidden)]
    pub host_ports: Vec<PublishedPort>,
    /// The volumes and folders of its host that the container uses.
    #[doc(hidden)]
    pub mounts: Mounts,
    /// The engine has only listed the container so far, so its aliases, labels and volumes are not known.
    #[doc(hidden)]
    pub is_undescribed: bool,
    /// True if the engine has chosen a random host port for the container. The engine chooses a new port when the
    /// container's networks change.
    pub has_random_port: bool,
    /// True if the container's host name equals its container name. Docker then leaves the container's old address in
    /// `/etc/hosts` when the container is disconnected.
    #[doc(hidden)]
    pub keeps_hosts_entry: bool,
    /// The name servers that its user has chosen, if the engine has a plugin.
    pub name_servers: Vec<IpAddr>,
    /// True if its user has chosen name servers that the agent may not query. No other server may replace them.
    #[doc(hidden)]
    pub has_refused_name_servers: bool,
    /// The reason, if any, why the engine does not describe the container.
    pub error: Option<String>,
    /// The service labels that the container has inherited from its image. A Podman pod is reported as one container,
    /// so the list has one element for each member of the pod that has inherited such labels.
    #[doc(hidden)]
    pub inherited: Vec<Inherited>,
    /// The container's access to isolated networks; `None` until its labels are known.
    #[doc(hidden)]
    pub claimed: Option<Claimed>,
    /// Id of the network with which the container was created. The engine refuses to start or connect the container
    /// unless it finds a network under this id. A network whose name equals the id is enough.
    #[doc(hidden)]
    pub first_network: Option<String>,
    /// Further properties of the container.
    #[doc(hidden)]
    pub details: Details,
}

/// The restarts of a container by its restart policy.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Restarts {
    /// Their number since a command has started the container.
    pub count: u64,
    /// True while the container waits for its next restart.
    pub is_pending: bool,
    /// True if the container is down after a crash, because its policy allows no further restart.
    pub is_exhausted: bool,
    /// The exit code of the last run that has ended, if it is known.
    pub exit_code: Option<i64>,
}

/// Further properties of a container. Most of them are only needed to list the container for discovery.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Details {
    /// Name of its image.
    pub image: String,
    /// Id of its image, as in `sha256:…`.
    pub image_id: String,
    /// Time of its creation, in RFC 3339 format.
    pub created: String,
    /// Time of its last start, in RFC 3339 format.
    pub started: String,
    /// True while the description of a starting container is incomplete. That is so in two cases:
    ///
    /// * The container already has its network namespace, but the engine does not list it as running yet.
    /// * The container uses the namespace of another container, and the agent has only seen it in the engine's list of
    ///   containers, without inspecting it yet.
    pub is_entering: bool,
    /// Id or name of the container whose network namespace it uses.
    pub shares: Option<String>,
    /// All its labels.
    pub labels: BTreeMap<String, String>,
    /// The container's exposed ports, such as `80/tcp` or `80`.
    pub ports: BTreeSet<String>,
}

/// Health of a running container.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Health {
    /// The container has not passed a check yet.
    Starting,
    /// The container passes its checks.
    Healthy,
    /// The container fails its checks.
    Unhealthy,
    /// The container's processes are frozen.
    Paused,
    /// The container has got the signal to stop.
    Stopping,
}

/// Connection of a container to a network.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Attachment {
    /// Id of the network in the engine. If this is `None`, the name identifies the network.
    pub network: Option<String>,
    /// Name of the network.
    pub network_name: String,
    /// IPv4 address of a running container.
    pub address: Option<IpAddr>,
    /// The container's IPv6 address. Only an engine with a plugin reports it.
    pub ipv6_address: Option<IpAddr>,
    /// The fixed addresses that the user has chosen for the container, IPv4 first.
    pub fixed: Vec<IpAddr>,
    /// The container's MAC address in this network.
    pub mac: Option<Mac>,
    /// The engine may use the network for the default route and the published ports of the container.
    pub has_gateway: bool,
    /// Names of the container in this network, besides its own.
    pub names: Vec<String>,
    /// Names that only this container resolves, with the names that they stand for.
    pub links: BTreeMap<String, String>,
    /// Networks with a higher priority are searched for names first.
    pub priority: i64,
    /// The name that the user has chosen for the container's interface.
    #[doc(hidden)]
    pub interface_name: Option<String>,
}

impl Snapshot {
    /// Returns the containers that run.
    pub(super) fn running(&self) -> impl Iterator<Item = &Container> + Clone {
        self.containers.iter().filter(|it| it.is_running)
    }

    /// Returns the networks that have our driver.
    pub(super) fn our_networks(&self) -> impl Iterator<Item = &Network> {
        self.networks.iter().filter(|it| it.is_ours)
    }

    /// Returns the network of an attachment, `None` if it was removed.
    pub(super) fn network_of(&self, attachment: &Attachment) -> Option<&Network> {
        self.networks
            .iter()
            .find(|network| attachment.is_in(network))
    }
}

impl Container {
    /// Returns the services in the container's label `networkdb.service`, in lower case.
    pub(super) fn services(&self) -> BTreeSet<String> {
        let Some((first, labels)) = read_labels(&self.labels).0 else {
            return BTreeSet::new();
        };
        let all = labels.further.iter().map(|(it, _)| it).chain([&first]);
        all.map(|it| it.as_str().to_ascii_lowercase()).collect()
    }

    /// Returns the container's project, or an empty text. The project of a rootless user counts only for isolation.
    pub(super) fn project(&self, is_isolated: bool) -> String {
        let access = self.claimed.as_ref().map(|it| it.access(&self.name));
        let project = access.as_ref().map(|it| it.project());
        let project = project.filter(|it| is_isolated || !it.starts_with(USER_PROJECT));
        project.unwrap_or_default().to_owned()
    }

    /// Returns true if the container refers to a network by this id. Such a container cannot start after that network
    /// is removed.
    pub(super) fn is_pinned_to(&self, id: &str) -> bool {
        let mut attachments = self.attachments.iter();
        attachments.any(|it| it.network.as_deref() == Some(id))
    }
}

impl Attachment {
    pub(super) fn is_in(&self, network: &Network) -> bool {
        match &self.network {
            Some(id) => *id == network.id,
            None => self.network_name == network.name,
        }
    }
}

impl Settings {
    /// Returns the IPv4 subnet, by which an engine names a network when it requests an address.
    #[must_use]
    pub fn pool(&self) -> Option<IpNet> {
        self.subnets.iter().copied().find(|it| it.addr().is_ipv4())
    }

    /// Returns the request that defines a network in the cluster, after a user has created it in an engine with these
    /// settings.
    #[doc(hidden)]
    #[must_use]
    pub fn draft(&self, name: Name, subnets: Option<Subnets>) -> NetworkDraft {
        let mut draft = NetworkDraft::new(name, None, subnets);
        draft.definition.mtu = self.mtu;
        draft.definition.internal = self.internal;
        draft.definition.labels = self.labels.clone();
        draft.definition.options = self.options.clone();
        draft.definition.is_from_engine = true;
        draft
    }

    /// Returns the first overlapping pair: a subnet of these settings, and one of `others`.
    pub(super) fn overlap(&self, others: &[IpNet]) -> Option<(IpNet, IpNet)> {
        let mut pairs = self
            .subnets
            .iter()
            .flat_map(|own| others.iter().map(move |other| (*own, *other)));
        pairs.find(|(own, other)| overlap(own, other))
    }
}

impl From<&NetworkDefinition> for Settings {
    fn from(network: &NetworkDefinition) -> Self {
        Self {
            subnets: network.subnets.into(),
            internal: network.internal,
            mtu: network.mtu,
            labels: network.labels.clone(),
            options: network.options.clone(),
        }
    }
}
