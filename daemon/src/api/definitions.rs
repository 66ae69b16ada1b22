//! Parts of the resources of `/v1/definitions`. [`networks`](super::networks) and [`services`](super::services) have the
//! resources themselves.

use diagnostic::{Call, Method};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Returns the driver for networks of the cluster.
#[must_use]
pub fn overlay() -> String {
    "overlay".to_owned()
}

pub(super) fn yes() -> bool {
    true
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
