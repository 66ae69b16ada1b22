//! Resources of `/v1/networks/{network}/copies`.

use networkdb::{Key, TableName};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A lasting entry that other hosts are to store.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CopyRequest {
    /// The name of the table.
    #[schema(value_type = String, min_length = 1, max_length = 255)]
    pub table: TableName,
    /// The key of the entry.
    #[schema(value_type = String, min_length = 1, max_length = 255)]
    pub key: Key,
}

/// The other hosts that have confirmed an entry.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Copies {
    /// The node ids of up to two hosts that have stored the entry.
    pub nodes: Vec<String>,
    /// The hosts that were asked in vain, each with the reason; absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub failures: Option<String>,
}
