//! Resources of `/v1/endpoints`, and the requests for them.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use diagnostic::{Call, Method};
use ipnet::IpNet;
use libnetwork::controller::{self, PortRange, PublishedPort};
use libnetwork::{Controller, Name};
use networkdb::NetworkId;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

/// Limit on the published ports of a container.
pub const PORTS_MAX: usize = 1_024;

/// The containers of this host that are attached to networks.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct AttachedEndpoints {
    /// The endpoints, sorted by network and name.
    pub endpoints: Vec<AttachedEndpoint>,
}

/// Connection of a container to a network.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct AttachedEndpoint {
    /// Id of the network.
    #[schema(value_type = String)]
    pub network: NetworkId,
    /// Name of the endpoint.
    #[schema(value_type = String)]
    pub name: Name,
    /// Additional names of the endpoint.
    #[schema(value_type = Vec<String>)]
    pub aliases: Vec<Name>,
    /// The addresses of the endpoint, one in each subnet, with their prefix lengths, for example 10.0.16.5/20.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpNet>,
    /// MAC address.
    pub mac: String,
    /// Name of the interface in the container. Empty if the container uses the interfaces of the host.
    pub interface: String,
    /// Ports of the host that lead to the container, for example `8080:80/tcp`.
    #[schema(value_type = Vec<String>)]
    pub ports: Vec<PublishedPort>,
    /// Network namespace of the container.
    #[schema(value_type = String)]
    pub netns: PathBuf,
    /// Address of the DNS server that knows the names of other containers. Absent if the container has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub name_server: Option<Ipv4Addr>,
}

/// A container to attach.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewAttachedEndpoint {
    /// Network namespace of the container: an absolute path, for example `/run/netns/NAME` or `/proc/PID/ns/net`.
    #[schema(value_type = String)]
    pub netns: PathBuf,
    /// The requested address. If absent, the agent chooses a free address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub ip: Option<IpAddr>,
    /// Other names of the endpoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub aliases: Vec<Name>,
    /// Ports of the host to forward to the container, as `[[ADDRESS:][HOST_PORT]:]PORT[/PROTOCOL]`. Ports can be
    /// ranges. Without `HOST_PORT`, the agent chooses the port of the host.
    #[serde(
        default,
        deserialize_with = "ranges",
        skip_serializing_if = "Vec::is_empty"
    )]
    #[schema(value_type = Vec<String>)]
    pub ports: Vec<PublishedPort>,
    /// The access of the endpoint to an isolated network. If it is refused, nothing is attached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub access: Option<EndpointAccess>,
}

/// The access of an endpoint to an isolated network.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct EndpointAccess {
    /// The identity of the endpoint, as `PROJECT/SERVICE`. If absent, the endpoint is identified by its name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    /// The clients that the endpoint admits, in the format of the label `networkdb.allow`. If absent, the endpoint
    /// admits the clients of its own project.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow: Option<String>,
}

impl EndpointAccess {
    /// Requests to set this access on an endpoint of this host.
    #[must_use]
    pub fn put(&self, network: &str, name: &Name) -> Call<()> {
        Call::new(
            Method::PUT,
            &["endpoints", network, name.as_str(), "access"],
        )
        .with_body(self)
    }
}

impl AttachedEndpoints {
    /// Requests the endpoints of this host.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["endpoints"])
    }
}

impl NewAttachedEndpoint {
    /// Requests to attach the container to a network, which is given by id or name.
    #[must_use]
    pub fn attach(&self, network: &str, name: &Name) -> Call<AttachedEndpoint> {
        let path = ["endpoints", network, name.as_str()];
        Call::new(Method::PUT, &path).with_body(self)
    }
}

/// Requests to detach a container.
#[must_use]
pub fn detach(network: &str, name: &Name) -> Call<()> {
    Call::new(Method::DELETE, &["endpoints", network, name.as_str()])
}

impl AttachedEndpoint {
    /// Describes an endpoint of this host.
    #[must_use]
    pub(crate) fn new(endpoint: controller::Endpoint, controller: &Controller) -> Self {
        Self {
            name_server: controller.name_server(&endpoint),
            mac: endpoint.mac().to_string(),
            network: endpoint.network,
            name: endpoint.name,
            aliases: endpoint.aliases,
            addresses: endpoint.addresses,
            interface: endpoint.interface,
            ports: endpoint.ports,
            netns: endpoint.namespace,
        }
    }
}

/// Reads published ports and ranges of them.
pub(super) fn ranges<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<PublishedPort>, D::Error> {
    let mut ports = Vec::new();
    for text in Vec::<String>::deserialize(from)? {
        ports.extend(text.parse::<PortRange>().map_err(D::Error::custom)?.ports());
        if ports.len() > PORTS_MAX {
            let text = format!("a container has at most {PORTS_MAX} published ports");
            return Err(D::Error::custom(text));
        }
    }
    Ok(ports)
}
