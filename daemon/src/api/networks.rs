//! Networks of `/v1/definitions` with their options, and the requests for them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use diagnostic::{Call, Method};
use ipnet::IpNet;
use libnetwork::drivers::Network;
use libnetwork::hosts::list::Hosts;
use libnetwork::model::networks::{NetworkDraft, NetworkOptions, OptionsError, SwarmNetwork};
use libnetwork::store::CreateError;
use libnetwork::{Name, NetworkDefinition, Subnets};
use networkdb::NetworkId;
use overlay_sync::Vni;
use overlay_sync::model::isolation::Isolation;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::definitions;

/// The networks of the cluster, and those of this host.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = NetworkDefinitions)]
#[non_exhaustive]
pub struct NetworkList {
    /// The networks of the cluster, sorted by id, followed by the networks of this host.
    pub networks: Vec<NetworkDetails>,
    /// True while this host lacks the definitions of its cluster, because it is new or has lost its state.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
}

/// The changeable settings of a network. An absent MTU and absent labels get their defaults.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkSettings {
    /// MTU of the containers, in bytes. If absent, it is derived from the MTUs of the hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 68, maximum = 65535)]
    pub mtu: Option<u32>,
    /// If true, containers reach only each other, and nothing outside of the network. If absent, it stays as it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub internal: Option<bool>,
    /// Labels to set on the network.
    pub labels: BTreeMap<String, String>,
}

/// Changes of a network. A setting that is absent stays as it is.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct NetworkChange {
    /// MTU of the containers; 0 selects the largest MTU that all hosts allow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// Labels to add or to replace. The value `null` removes a label.
    pub labels: BTreeMap<String, Option<String>>,
    /// If true, the traffic between hosts is encrypted from now on, and the MTU shrinks to leave room for encryption.
    /// Encryption cannot be turned off again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
    /// If true, multicast and broadcast reach the containers of all hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub multicast: Option<bool>,
    /// If true, every host lists the containers of the network with their labels, for service discovery.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub discovery: Option<bool>,
    /// Prefixes of the container labels that discovery lists. They replace the current prefixes, and turn discovery on.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub discovery_prefixes: Vec<String>,
    /// The isolation mode. In an isolated network, a container accepts only the connections that its label
    /// `networkdb.allow` admits.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(schema_with = Isolation::schema)]
    pub isolated: Option<Isolation>,
}

/// A network with its options. A network of the cluster exists until it is removed, whatever happens to the host that
/// created it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct NetworkDetails {
    /// The id of the network. Hosts with containers in the network attach to it under this id.
    #[schema(value_type = String)]
    pub id: NetworkId,
    /// The name of the network.
    #[schema(value_type = String)]
    pub name: Name,
    /// The driver. Networks with the driver `overlay` belong to the cluster, all others to this host.
    pub driver: String,
    /// VXLAN network identifier; absent for a network of this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>, required = false, nullable = false)]
    pub vni: Option<Vni>,
    /// The subnets, for example 10.0.16.0/20: one of IPv4, one of IPv6, or both.
    #[schema(value_type = Vec<String>)]
    pub subnets: Subnets,
    /// MTU of the containers, in bytes; absent if it is derived from the MTUs of the hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub mtu: Option<u32>,
    /// True if containers reach only each other, and nothing outside of the network.
    pub internal: bool,
    /// True if the containers of the network can reach each other (inter-container communication).
    pub icc: bool,
    /// Labels that the operator has set on the network.
    pub labels: BTreeMap<String, String>,
    /// The ranges from which addresses are assigned automatically; absent if the whole subnets are used.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>, required = false)]
    pub ip_ranges: Vec<IpNet>,
    /// The gateway addresses; absent if the gateway is the first address of each subnet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>, required = false)]
    pub gateways: Vec<IpAddr>,
    /// Addresses that no container and no service gets, by name; absent if there are none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>, required = false)]
    pub aux_addresses: BTreeMap<String, IpAddr>,
    /// Driver options that are passed on to the container engines; absent if there are none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub driver_options: BTreeMap<String, String>,
    /// True if the network's traffic between hosts is encrypted.
    #[serde(default)]
    pub encrypted: bool,
    /// True if multicast and broadcast reach the containers of all hosts; else absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub multicast: bool,
    /// True if every host lists the containers of the network with their labels, for service discovery; else absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discovery: bool,
    /// Prefixes of the container labels that discovery lists; absent without `discovery`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub discovery_prefixes: Vec<String>,
    /// The isolation mode of the network; absent if the network is not isolated.
    #[serde(default, skip_serializing_if = "Isolation::is_off")]
    #[schema(schema_with = Isolation::schema, required = false)]
    pub isolated: Isolation,
    /// The MTU that applies if `mtu` is absent: the largest MTU that all hosts allowed when the network was created or
    /// changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub default_mtu: Option<u32>,
    /// The name of the network in Docker swarm; absent if swarm services cannot use the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub swarm_name: Option<String>,
    /// The name under which Docker connects containers to the network without a swarm manager. Only a network with
    /// `swarm_name` has this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub local_name: Option<String>,
    /// Warnings about the network. Only the response to a creation or a change has warnings; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A network to create. A network of this host has no VNI, MTU, labels, ranges, gateways and auxiliary addresses.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = NewNetwork)]
#[non_exhaustive]
pub struct NetworkRequest {
    /// The name of the network.
    #[schema(value_type = String, pattern = r"^[A-Za-z0-9][A-Za-z0-9_.\-]{0,127}$(?!\n)")]
    pub name: Name,
    /// The driver: `overlay` for all hosts, `bridge` for this host only, or the name of a network plugin for Docker.
    #[serde(default = "definitions::overlay")]
    #[schema(min_length = 1, max_length = 64)]
    pub driver: String,
    /// VXLAN network identifier. The agent chooses it if it is absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>, minimum = 4096, maximum = 16777215)]
    pub vni: Option<Vni>,
    /// The subnets: one of IPv4, one of IPv6, or both. If absent, the agent chooses an IPv4 subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<String>>, min_items = 1, max_items = 2)]
    pub subnets: Option<Subnets>,
    /// MTU of the containers, in bytes. If absent, it is derived from the MTUs of the hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 68, maximum = 65535)]
    pub mtu: Option<u32>,
    /// If true, containers reach only each other, and nothing outside of the network.
    #[serde(default)]
    pub internal: bool,
    /// If true, containers can reach each other (inter-container communication). Only the driver `bridge` allows false.
    #[serde(default = "definitions::yes")]
    pub icc: bool,
    /// Labels to set on the network.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The ranges from which addresses are assigned automatically, at most one in each subnet, for example
    /// 10.0.17.0/24. Needs `subnets`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>, max_items = 2)]
    pub ip_ranges: Vec<IpNet>,
    /// The gateway addresses, at most one in each subnet. The default is the subnet's first address. Needs `subnets`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>, max_items = 2)]
    pub gateways: Vec<IpAddr>,
    /// Up to 256 addresses that no container and no service gets, by name. Needs `subnets`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub aux_addresses: BTreeMap<String, IpAddr>,
    /// If true, services of Docker swarm can use the network. On a node of the swarm, the response waits up to 45 s
    /// until the network is available to services.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub swarm: bool,
    /// If true, the traffic between hosts is encrypted. If the cluster encrypts all new networks, the traffic is
    /// encrypted regardless of this setting.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
    /// If true, multicast and broadcast reach the containers of all hosts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub multicast: bool,
    /// If true, every host lists the containers of the network with their labels, in the format of Docker's API.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discovery: bool,
    /// Prefixes of the container labels that discovery lists; by default `traefik.` and `prometheus.`. Giving prefixes
    /// turns discovery on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub discovery_prefixes: Vec<String>,
    /// The isolation mode. In an isolated network, a container accepts only the connections that its label
    /// `networkdb.allow` admits.
    #[serde(default, skip_serializing_if = "Isolation::is_off")]
    #[schema(schema_with = Isolation::schema, required = false)]
    pub isolated: Isolation,
    /// True if a user is creating the network through a container engine. The prune command of that engine may then
    /// remove the network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_engine: bool,
}

impl NetworkSettings {
    /// Gives a network these settings.
    pub(crate) fn apply(&self, network: &mut NetworkDefinition) {
        network.mtu = self.mtu;
        network.internal = self.internal.unwrap_or(network.internal);
        network.labels.clone_from(&self.labels);
    }
}

impl NetworkChange {
    /// Returns the change that turns the network `before` into the network `after`.
    #[must_use]
    pub fn between(before: &NetworkDefinition, after: &NetworkDefinition) -> Self {
        let old = &before.options;
        let new = &after.options;
        let mut labels = BTreeMap::new();
        for name in before.labels.keys().chain(after.labels.keys()) {
            let value = after.labels.get(name);
            if value != before.labels.get(name) {
                labels.insert(name.clone(), value.cloned());
            }
        }
        let encrypted = new.encrypted && !old.encrypted;
        // If the change turns encryption on, repeat a fixed MTU even if it stays the same. Otherwise the agent would
        // lower the MTU to make room for the encryption headers.
        let names_mtu = after.mtu != before.mtu || encrypted && after.mtu.is_some();
        let discovery = (new.discovery != old.discovery).then_some(new.discovery.is_some());
        let prefixes = discovery.and(new.discovery.clone());
        Self {
            mtu: names_mtu.then_some(after.mtu.unwrap_or(0)),
            labels,
            encrypted,
            multicast: (new.multicast != old.multicast).then_some(new.multicast),
            discovery,
            discovery_prefixes: prefixes.into_iter().flatten().collect(),
            isolated: (new.isolated != old.isolated).then_some(new.isolated),
        }
    }

    /// Applies this change to a network. Does not validate the result.
    pub(crate) fn apply(
        &self,
        network: &mut NetworkDefinition,
        hosts: &Hosts,
    ) -> Result<(), OptionsError> {
        if self.encrypted {
            network.encrypt(hosts);
        }
        network.mtu = self.mtu.or(network.mtu).filter(|mtu| *mtu > 0);
        for (name, value) in self.labels.clone() {
            match value {
                Some(value) => network.labels.insert(name, value),
                None => network.labels.remove(&name),
            };
        }
        // Keep the default MTU if only a feature such as multicast changes, because running containers use that MTU.
        if self.mtu.is_some() || !self.labels.is_empty() || *self == Self::default() {
            network.choose_default_mtu(hosts);
        }
        let options = &mut network.options;
        options.multicast = self.multicast.unwrap_or(options.multicast);
        options.isolated = self.isolated.unwrap_or(options.isolated);
        let is_implied = options.discovery.is_some() || !self.discovery_prefixes.is_empty();
        options.set_discovery(
            self.discovery.unwrap_or(is_implied),
            &self.discovery_prefixes,
        )
    }

    /// Requests the network as this change would leave it, with its warnings. Nothing changes.
    #[must_use]
    pub fn dry_run(&self, network: &str) -> Call<NetworkDetails> {
        NetworkDetails::patch(network, self).with_query("dry_run", true)
    }
}

impl NetworkList {
    /// Requests all networks.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["definitions", "networks"])
    }
}

impl NetworkDetails {
    /// Requests a network by id or name.
    #[must_use]
    pub fn get(network: &str) -> Call<Self> {
        Call::get(&["definitions", "networks", network])
    }

    /// Requests to remove a network, given by id or name.
    #[must_use]
    pub fn remove(network: &str) -> Call<()> {
        Call::new(Method::DELETE, &["definitions", "networks", network])
    }

    /// Describes a local network of this host. Returns `None` if the network has no subnets.
    #[must_use]
    pub(crate) fn of_host(network: Network) -> Option<Self> {
        Some(Self {
            id: network.id,
            name: network.name,
            driver: network.driver,
            vni: None,
            subnets: network.subnets?,
            mtu: None,
            internal: network.internal,
            icc: network.icc,
            labels: BTreeMap::new(),
            ip_ranges: Vec::new(),
            gateways: Vec::new(),
            aux_addresses: BTreeMap::new(),
            driver_options: BTreeMap::new(),
            encrypted: false,
            multicast: false,
            discovery: false,
            discovery_prefixes: Vec::new(),
            isolated: Isolation::Off,
            default_mtu: None,
            swarm_name: None,
            local_name: None,
            warnings: Vec::new(),
        })
    }

    /// Requests to replace the settings of a network, given by id or name.
    #[must_use]
    pub fn put(network: &str, settings: &NetworkSettings) -> Call<Self> {
        Call::new(Method::PUT, &["definitions", "networks", network]).with_body(settings)
    }

    /// Requests to change some settings of a network, given by id or name.
    #[must_use]
    pub fn patch(network: &str, change: &NetworkChange) -> Call<Self> {
        Call::new(Method::PATCH, &["definitions", "networks", network]).with_body(change)
    }

    /// Describes the settings in `wanted` that this network lacks. Returns `None` if the network has all of them.
    #[must_use]
    pub fn lacks(&self, wanted: &NetworkSettings) -> Option<String> {
        let own = self.definition();
        let mut asked = NetworkDefinition::new(own.name.clone(), own.vni, own.subnets);
        wanted.apply(&mut asked);
        own.describe_unmet(&asked, &own.unmet(&asked))
    }

    /// Returns the network with all settings that the API shows.
    #[must_use]
    pub fn definition(&self) -> NetworkDefinition {
        let shown = self.clone();
        let mut network = NetworkDraft::new(shown.name, shown.vni, Some(shown.subnets)).definition;
        network.mtu = shown.mtu;
        network.recorded_mtu = shown.default_mtu;
        network.internal = shown.internal;
        network.labels = shown.labels;
        network.swarm = shown.swarm_name.and_then(|it| SwarmNetwork::new(it).ok());
        let options = &mut network.options;
        options.ranges = shown.ip_ranges;
        options.gateways = shown.gateways;
        options.reserved = shown.aux_addresses;
        options.driver = shown.driver_options;
        options.encrypted = shown.encrypted;
        options.multicast = shown.multicast;
        options.discovery = shown
            .discovery
            .then(|| shown.discovery_prefixes.into_iter().collect());
        options.isolated = shown.isolated;
        network
    }
}

impl NetworkRequest {
    /// Returns a request for a network of the cluster with default settings.
    #[must_use]
    pub fn new(name: Name, vni: Option<Vni>, subnets: Option<Subnets>) -> Self {
        NetworkDraft::new(name, vni, subnets).into()
    }

    /// Requests to create this network.
    #[must_use]
    pub fn create(&self) -> Call<NetworkDetails> {
        Call::new(Method::POST, &["definitions", "networks"]).with_body(self)
    }

    /// Requests to check that the agent would create this network. Nothing changes.
    #[must_use]
    pub fn check(&self) -> Call<()> {
        Call::new(Method::POST, &["definitions", "check-network"]).with_body(self)
    }

    /// Returns the requested network, without validating it.
    pub fn draft(&self) -> Result<NetworkDraft, CreateError> {
        let new = self.clone();
        let mut options = NetworkOptions::default();
        options.ranges = new.ip_ranges.iter().map(IpNet::trunc).collect();
        options.gateways = new.gateways;
        options.reserved = new.aux_addresses;
        options.encrypted = new.encrypted;
        options.multicast = self.multicast;
        options.isolated = self.isolated;
        let has_discovery = self.discovery || !self.discovery_prefixes.is_empty();
        options.set_discovery(has_discovery, &self.discovery_prefixes)?;
        let swarm = self.swarm.then(|| SwarmNetwork::new(new.name.to_string()));
        let mut draft = NetworkDraft::new(new.name, new.vni, new.subnets);
        draft.is_strict = true;
        draft.definition.mtu = new.mtu;
        draft.definition.internal = new.internal;
        draft.definition.labels = new.labels;
        draft.definition.options = options;
        draft.definition.swarm = swarm.transpose()?;
        draft.definition.is_from_engine = self.from_engine;
        Ok(draft)
    }
}

impl From<NetworkDefinition> for NetworkDetails {
    fn from(network: NetworkDefinition) -> Self {
        Self {
            id: network.id(),
            multicast: network.has_multicast(),
            default_mtu: network.default_mtu(),
            local_name: network.swarm.as_ref().map(|_| network.local_name()),
            name: network.name,
            driver: definitions::overlay(),
            vni: Some(network.vni),
            subnets: network.subnets,
            mtu: network.mtu,
            internal: network.internal,
            icc: true,
            labels: network.labels,
            ip_ranges: network.options.ranges,
            gateways: network.options.gateways,
            aux_addresses: network.options.reserved,
            driver_options: network.options.driver,
            encrypted: network.options.encrypted,
            discovery: network.options.discovery.is_some(),
            discovery_prefixes: network.options.discovery.into_iter().flatten().collect(),
            isolated: network.options.isolated,
            swarm_name: network.swarm.map(|swarm| swarm.name.into()),
            warnings: Vec::new(),
        }
    }
}

impl From<NetworkDraft> for NetworkRequest {
    fn from(draft: NetworkDraft) -> Self {
        let network = draft.definition;
        let options = network.options;
        Self {
            name: network.name,
            driver: definitions::overlay(),
            vni: draft.has_vni.then_some(network.vni),
            subnets: draft.has_subnets.then_some(network.subnets),
            mtu: network.mtu,
            internal: network.internal,
            icc: true,
            labels: network.labels,
            ip_ranges: options.ranges,
            gateways: options.gateways,
            aux_addresses: options.reserved,
            swarm: network.swarm.is_some(),
            from_engine: network.is_from_engine,
            encrypted: options.encrypted,
            multicast: options.multicast,
            discovery: options.discovery.is_some(),
            discovery_prefixes: options.discovery.into_iter().flatten().collect(),
            isolated: options.isolated,
        }
    }
}
