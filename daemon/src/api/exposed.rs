//! Resources of `/v1/exposed`, and the requests for them.

use std::net::IpAddr;

use diagnostic::{Call, Method};
use ipnet::IpNet;
use libnetwork::controller::Exposure;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A network whose containers the programs of this host can reach.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct ExposedNetwork {
    /// Name of the network.
    pub network: String,
    /// The interface of this host that leads to the network.
    pub interface: String,
    /// Addresses of this host in the network, with their prefix lengths.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpNet>,
    /// The DNS domain of the names in the network, for example `app.internal`.
    pub domain: String,
    /// Address of the DNS server that resolves the names in `domain`.
    #[schema(value_type = String)]
    pub name_server: IpAddr,
}

impl ExposedNetwork {
    /// Requests to expose a network, given by id or name.
    #[must_use]
    pub fn put(network: &str) -> Call<Self> {
        Call::new(Method::PUT, &["exposed", network])
    }

    /// Requests to stop exposing a network.
    #[must_use]
    pub fn remove(network: &str) -> Call<()> {
        Call::new(Method::DELETE, &["exposed", network])
    }
}

impl From<Exposure> for ExposedNetwork {
    fn from(exposure: Exposure) -> Self {
        Self {
            domain: format!("{}.internal", exposure.network),
            network: exposure.network.into(),
            interface: exposure.endpoint.interface,
            addresses: exposure.endpoint.addresses,
            name_server: exposure.name_server,
        }
    }
}
