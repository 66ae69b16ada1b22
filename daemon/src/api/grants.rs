//! Resources of `/v1/grants`, and the requests for them.

use diagnostic::{Call, Method};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The grants of this host.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Grants {
    /// One for each user, sorted by name.
    pub grants: Vec<Grant>,
}

/// The networks that the rootless Podman of a user has.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Grant {
    /// Name of the user.
    pub user: String,
    /// Number of the user.
    pub uid: u32,
    /// Names of the networks, sorted.
    pub networks: Vec<String>,
    /// Names of the containers that this request has disconnected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disconnected: Vec<String>,
    /// The networks that this request was to revoke, but that the user did not have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_granted: Vec<String>,
}

/// The networks to grant or to revoke.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct GrantChange {
    /// Their names or ids.
    pub networks: Vec<String>,
}

impl Grants {
    /// Requests the grants of this host.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["grants"])
    }
}

impl Grant {
    /// Requests to add networks to the grant of a user.
    #[must_use]
    pub fn add(user: &str, networks: Vec<String>, is_dry_run: bool) -> Call<Self> {
        let call = Call::new(Method::POST, &["grants", user]);
        let call = call.with_query("dry_run", is_dry_run);
        call.with_body(&GrantChange { networks })
    }

    /// Requests to take networks from a user, or all of them if none is named.
    #[must_use]
    pub fn revoke(user: &str, networks: Vec<String>) -> Call<Self> {
        Call::new(Method::POST, &["grants", user, "revoke"]).with_body(&GrantChange { networks })
    }
}
