//! Messages of Docker's protocol for network plugins, version 1.
//!
//! Each call is a POST request with a JSON body to `/NetworkDriver.CALL` on the socket of the plugin. The answer to a refused call is
//! `{"Err": REASON}`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Answer to `/Plugin.Activate`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Activation {
    /// Kinds of drivers, such as `NetworkDriver`.
    pub implements: Vec<String>,
}

/// Body of `CreateNetwork`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct CreateNetwork {
    /// Id of the network.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// Options, for example `com.docker.network.internal`.
    pub options: BTreeMap<String, Value>,
    /// IPv4 subnets.
    #[serde(rename = "IPv4Data")]
    pub ipv4_data: Vec<Pool>,
    /// IPv6 subnets.
    #[serde(rename = "IPv6Data")]
    pub ipv6_data: Vec<Pool>,
}

/// Subnet of a network.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Pool {
    /// Name of the address space.
    pub address_space: String,
    /// The subnet.
    pub pool: String,
    /// Address of the gateway, with the prefix length of the subnet.
    pub gateway: String,
}

/// Body of `DeleteNetwork`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct DeleteNetwork {
    /// Id of the network.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
}

/// Body of `CreateEndpoint`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct CreateEndpoint {
    /// Id of the network.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// Id of the endpoint.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// Addresses that are already chosen.
    pub interface: EndpointInterface,
    /// Options of the endpoint.
    pub options: BTreeMap<String, Value>,
}

/// Addresses of an endpoint. An empty text means that the plugin can choose the address.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct EndpointInterface {
    /// IPv4 address, with a prefix length.
    pub address: String,
    /// IPv6 address, with a prefix length.
    #[serde(rename = "AddressIPv6")]
    pub address_ipv6: String,
    /// MAC address.
    pub mac_address: String,
}

/// Answer to `CreateEndpoint`: the addresses that the plugin has chosen.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct CreatedEndpoint {
    /// The addresses that the plugin has chosen. Addresses that the request already had are left out.
    pub interface: Option<EndpointInterface>,
}

/// Body of `Join`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Join {
    /// Id of the network.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// Id of the endpoint.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// Network namespace of the container.
    pub sandbox_key: String,
    /// Options of the endpoint.
    pub options: BTreeMap<String, Value>,
}

/// Answer to `Join`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Joined {
    /// The interface that the container gets. Without it, the container has none in the network.
    pub interface_name: Option<InterfaceName>,
    /// Gateway of the IPv4 default route.
    pub gateway: String,
    /// Gateway of the IPv6 default route.
    #[serde(rename = "GatewayIPv6")]
    pub gateway_ipv6: String,
}

/// An interface in the network namespace of the engine.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct InterfaceName {
    /// The interface's name.
    pub src_name: String,
    /// Start of its name in the container. A number follows.
    pub dst_prefix: String,
}

/// Body of `Leave` and `DeleteEndpoint`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct EndpointId {
    /// Id of the network.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// Id of the endpoint.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
}

/// Answer to a refused call.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Refusal {
    /// The reason. Empty if the call was accepted.
    pub err: String,
}
