//! Resources of `/v1/addresses`, and the requests for them.

use std::net::IpAddr;

use diagnostic::{Call, Method};
use ipnet::IpNet;
use libnetwork::store::leases;
use networkdb::{Key, NetworkId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The addresses that the endpoints of this host have.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Addresses {
    /// The endpoints, sorted by network.
    pub endpoints: Vec<Assigned>,
}

/// The addresses of an endpoint.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct Assigned {
    /// Id of the network.
    #[schema(value_type = String)]
    pub network: NetworkId,
    /// Id of the endpoint.
    #[schema(value_type = String)]
    pub endpoint: Key,
    /// The addresses of the endpoint, one in each subnet, with their prefix lengths, for example 10.0.16.5/20.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpNet>,
}

/// An address to give to an endpoint.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AddressRequest {
    /// The requested address. If absent, the agent chooses a free address.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub ip: Option<IpAddr>,
}

impl Addresses {
    /// Requests the addresses of all endpoints of this host.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["addresses"])
    }
}

impl AddressRequest {
    /// Requests an address for an endpoint in a network, which is given by id or name.
    #[must_use]
    pub fn put(&self, network: &str, endpoint: &str) -> Call<Assigned> {
        Call::new(Method::PUT, &["addresses", network, endpoint]).with_body(self)
    }
}

/// Requests to free the addresses of an endpoint.
#[must_use]
pub fn release(network: &str, endpoint: &str) -> Call<()> {
    Call::new(Method::DELETE, &["addresses", network, endpoint])
}

impl From<leases::Assigned> for Assigned {
    fn from(assigned: leases::Assigned) -> Self {
        Self {
            network: assigned.network,
            endpoint: assigned.endpoint,
            addresses: assigned.addresses,
        }
    }
}
