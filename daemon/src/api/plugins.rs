//! Resources below `/v1/engines/{engine}`, and the requests of the plugins for Podman and CNI.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use diagnostic::{Call, Method};
use ipnet::IpNet;
use libnetwork::controller::PublishedPort;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::endpoints::{AttachedEndpoint, ranges};

/// An engine that starts a plugin for each container.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum PluginEngine {
    /// Podman with netavark.
    Podman,
    /// Any runtime of CNI.
    Cni,
}

/// A container to connect.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NewPluggedEndpoint {
    /// Id or name of the network.
    pub network: String,
    /// The name of the network in the engine.
    pub engine_network: String,
    /// The IPv4 subnet of the network in the engine, if the engine has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub subnet: Option<IpNet>,
    /// Network namespace of the container, an absolute path.
    #[schema(value_type = String)]
    pub netns: PathBuf,
    /// The name of the container, followed by its additional names.
    #[serde(default)]
    pub names: Vec<String>,
    /// The requested addresses, at most one of each IP version.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub ips: Vec<IpAddr>,
    /// The requested MAC address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// Ports of the host that lead to the container, such as `8080:80/tcp`.
    #[serde(default, deserialize_with = "ranges")]
    #[schema(value_type = Vec<String>)]
    pub ports: Vec<PublishedPort>,
    /// Labels of the container. Only the labels that configure services are used.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The image of the container, if the runtime may have copied service labels from the image to the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub image: Option<Image>,
}

/// The image of a container.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Image {
    /// The name of the image.
    pub name: String,
    /// The labels of the image that configure services; absent if they are unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub labels: Option<BTreeMap<String, String>>,
    /// The time at which the container was created from the image (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub used_since: Option<String>,
}

/// The endpoints that the plugin of an engine has requested.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct PluggedEndpoints {
    /// The endpoints, sorted by network and name.
    pub endpoints: Vec<PluggedEndpoint>,
}

/// An endpoint that a plugin has requested.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct PluggedEndpoint {
    /// The endpoint.
    #[serde(flatten)]
    pub endpoint: AttachedEndpoint,
    /// Id of the container in the engine.
    pub container: String,
    /// Name of the network in the engine.
    pub engine_network: String,
}

/// Answer to the announcement of a network.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct AnnouncedNetwork {
    /// A free IPv4 subnet that the announced network can use; absent if none is left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, required = false, nullable = false)]
    pub free_subnet: Option<IpNet>,
    /// A free IPv6 subnet that the announced network can use; absent if none is left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, required = false, nullable = false)]
    pub free_ipv6_subnet: Option<IpNet>,
}

impl PluginEngine {
    /// Returns the name of the engine.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Podman => "podman",
            Self::Cni => "cni",
        }
    }

    /// Requests the endpoints that the plugin of this engine has created.
    #[must_use]
    pub fn endpoints(self) -> Call<PluggedEndpoints> {
        Call::get(&["engines", self.name(), "endpoints"])
    }

    /// Requests an interface for a container.
    #[must_use]
    pub fn plug(
        self,
        container: &str,
        interface: &str,
        new: &NewPluggedEndpoint,
    ) -> Call<AttachedEndpoint> {
        let path = ["engines", self.name(), "endpoints", container, interface];
        Call::new(Method::PUT, &path).with_body(new)
    }

    /// Requests to remove an interface of a container.
    #[must_use]
    pub fn unplug(self, container: &str, interface: &str) -> Call<()> {
        Call::new(
            Method::DELETE,
            &["engines", self.name(), "endpoints", container, interface],
        )
    }
}

impl PluggedEndpoint {
    /// Describes an endpoint. Returns `None` unless a plugin has requested the endpoint.
    #[must_use]
    pub(crate) fn new(
        endpoint: libnetwork::controller::Endpoint,
        controller: &libnetwork::Controller,
    ) -> Option<Self> {
        let plug = endpoint.plug()?.clone();
        Some(Self {
            endpoint: AttachedEndpoint::new(endpoint, controller),
            container: plug.container,
            engine_network: plug.network,
        })
    }
}

impl AnnouncedNetwork {
    /// Announces that a user is creating a network in Podman.
    #[must_use]
    pub fn post(name: &str) -> Call<Self> {
        Call::new(Method::POST, &["engines", "podman", "networks", name])
    }
}
