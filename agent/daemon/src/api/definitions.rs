//! Parts of the resources of `/v1/definitions`. [`networks`](super::networks) and [`services`](super::services) have the
//! resources themselves.

use std::collections::BTreeMap;
use std::net::IpAddr;

use diagnostic::{Call, Method};
use libnetwork::drivers::Network;
use libnetwork::{Name, Subnets, definitions};
use networkdb::NetworkId;
use overlay_sync::Vni;
use overlay_sync::record::PortConfig;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A network. A network of the cluster exists until it is removed, whatever happens to the host that created it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct NetworkDefinition {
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
}

/// Returns the driver for networks of the cluster.
#[must_use]
pub fn overlay() -> String {
    "overlay".to_owned()
}

pub(super) fn yes() -> bool {
    true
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

/// A service of the cluster: a name in a network.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct ServiceDefinition {
    /// Id of the network.
    #[schema(value_type = String)]
    pub network: NetworkId,
    /// The name of the service.
    #[schema(value_type = String)]
    pub name: Name,
    /// Virtual IP of the service; absent if its names resolve to the addresses of its containers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, required = false, nullable = false)]
    pub vip: Option<IpAddr>,
    /// Additional names of the service.
    #[schema(value_type = Vec<String>)]
    pub aliases: Vec<Name>,
    /// Published ports of the service.
    pub ports: Vec<PortConfig>,
}

/// Selects what the names of a service resolve to, as in Docker.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum EndpointMode {
    /// The names resolve to a virtual IP.
    #[default]
    Vip,
    /// The names resolve to the addresses of the containers (DNS round robin).
    Dnsrr,
}

/// The result of a dry run.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Preview {
    /// The warnings that the change would get.
    pub warnings: Vec<String>,
}

impl Preview {
    /// Requests the warnings that a network with these settings would get.
    #[must_use]
    pub fn network(network: &super::networks::NetworkRequest) -> Call<Self> {
        Call::new(Method::POST, &["definitions", "preview-network"]).with_body(network)
    }

    /// Requests the warnings that a service with these settings would get.
    #[must_use]
    pub fn service(service: &super::services::ServiceRequest) -> Call<Self> {
        Call::new(Method::POST, &["definitions", "preview-service"]).with_body(service)
    }
}

impl NetworkSettings {
    /// Gives a network these settings.
    pub(crate) fn apply(&self, network: &mut definitions::NetworkSpec) {
        network.mtu = self.mtu;
        network.internal = self.internal.unwrap_or(network.internal);
        network.labels.clone_from(&self.labels);
    }
}

impl NetworkDefinition {
    /// Describes a local network of this host. Returns `None` if the network has no subnets.
    #[must_use]
    pub fn of_host(network: Network) -> Option<Self> {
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
        })
    }
}
