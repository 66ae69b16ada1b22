//! Resources of `/v1/hosts`, and the requests for them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use diagnostic::{Call, Method};
use ipnet::IpNet;
use networkdb::NodeName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The hosts of the cluster.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Hosts {
    /// The hosts, sorted by the id of their node. Failed and stopped hosts are included.
    pub hosts: Vec<Host>,
}

/// A host of the cluster.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Host {
    /// The id of the host's node.
    #[schema(value_type = String)]
    pub node: NodeName,
    /// The name of the host; absent if the host has published no record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub name: Option<String>,
    /// The last known address of the host; absent if none is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, required = false, nullable = false)]
    pub address: Option<IpAddr>,
    /// True if the agent of the host answers.
    pub up: bool,
    /// True if the host is drained; otherwise absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub drained: bool,
    /// Version of the host's agent. The value is `unknown` while the host has published no record about itself.
    pub version: String,
    /// The capabilities of the host's agent. Encryption, isolation and key rotation are refused until every host has
    /// all capabilities. The list is empty while the version is unknown.
    #[schema(value_type = Vec<String>)]
    pub capabilities: BTreeSet<String>,
    /// Largest container MTU that the interfaces of the host allow; absent if the host has not published it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub mtu: Option<u32>,
    /// The host's UDP port for VXLAN; absent if the host has not published it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub data_path_port: Option<u16>,
    /// Up to 128 routes of the host; absent if the host has published none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>, required = false)]
    pub routes: Vec<IpNet>,
    /// For a host that is down, the networks that no other host is attached to. Only this host has their lasting entries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub sole_networks: Vec<String>,
}

/// The result of draining or resuming a host.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Drain {
    /// The name of the host.
    pub host: String,
    /// Warnings about the containers that still get connections, the services that have lost their last ready container,
    /// and the hosts that have not confirmed the change.
    pub warnings: Vec<String>,
}

impl Drain {
    /// Requests to drain a host. With `force`, a service may lose its last ready container.
    #[must_use]
    pub fn begin(host: &NodeName, force: bool) -> Call<Self> {
        Call::new(Method::PUT, &["hosts", host.as_str(), "drain"]).with_query("force", force)
    }

    /// Requests to resume a host.
    #[must_use]
    pub fn end(host: &NodeName) -> Call<Self> {
        Call::new(Method::DELETE, &["hosts", host.as_str(), "drain"])
    }
}

impl Hosts {
    /// Requests all hosts.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["hosts"])
    }
}
