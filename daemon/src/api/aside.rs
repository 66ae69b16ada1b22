//! Resources of `/v1/set-aside`, and the requests for them.

use diagnostic::api::Base64;
use diagnostic::{Call, Method};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The entries that this host has set aside, because the other hosts removed them while this host was away.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct AsideList {
    /// Networks first, then services, then entries of tables.
    pub entries: Vec<AsideEntry>,
}

/// A network, a service or an entry of a table.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct AsideEntry {
    /// `network/NAME`, `service/NETWORK/NAME` or `table/NETWORK/TABLE`.
    pub name: String,
    /// The key of an entry of a table; absent for a network or a service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub key: Option<String>,
    /// The stored value.
    pub value: Base64,
}

impl AsideList {
    /// Requests the list.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["set-aside"])
    }

    /// Requests to restore (`POST`) or discard (`DELETE`) what has a name. `key` selects one entry of a table.
    #[must_use]
    pub fn end(method: Method, name: &str, key: Option<&str>) -> Call<()> {
        let call = Call::new(method, &["set-aside"]).with_query("name", name);
        key.into_iter()
            .fold(call, |call, key| call.with_query("key", key))
    }
}
