//! Endpoint that compares the records of a network on all attached nodes and lists the differences.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::State;
use networkdb::internal::Version;
use networkdb::internal::engine::Difference;
use networkdb::internal::node::{CheckError, CheckOutcome, PeerCheck};
use networkdb::{Key, NetworkId, NodeName, TableName};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::extract::{NetworkPath, PathParams, QueryParams};
use super::{Api, Json, networks, run_blocking};
use crate::client::Call;
use crate::http::Problem;

/// Default time limit for each peer, in seconds.
const WITHIN: u8 = 5;
/// Largest time limit for each peer, in seconds.
const WITHIN_MAX: u8 = 30;
/// Largest number of concurrent checks. The limit is low, because each check queries every peer.
pub(crate) const CHECKS_MAX: usize = 4;

/// Options of a check.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct CheckQuery {
    /// Time limit for the response of each peer, in seconds.
    #[param(minimum = 1, maximum = 30, default = 5)]
    within: Option<u8>,
    /// Name of a table, 1 to 255 bytes of UTF-8. Every node then also returns a hash of the visible entries of this table.
    #[param(min_length = 1)]
    table: Option<String>,
}

/// Result of a consistency check of a network.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Consistency {
    /// The network.
    #[schema(value_type = String)]
    pub network: NetworkId,
    /// True if every peer has responded, holds the same records as this node, and shows the same entries of the requested
    /// table.
    pub is_consistent: bool,
    /// Digest of the network on this node at the end of the check.
    #[schema(pattern = "^[0-9a-f]{32}$")]
    pub digest: String,
    /// SHA-256 of the entries of the requested table that were visible on this node at the end of the check. The entries
    /// are sorted by key; each is hashed as the length of the key (8 bytes, big-endian), the key, the length of the value
    /// and the value. Absent if no table was requested, or if the table holds more than 50 000 records or 16 MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false, pattern = "^[0-9a-f]{64}$")]
    pub hash: Option<String>,
    /// The other attached nodes that are up, sorted by id.
    pub peers: Vec<CheckedPeer>,
}

/// Result for one peer.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct CheckedPeer {
    /// The node id.
    #[schema(value_type = String)]
    pub id: NodeName,
    /// The address of the peer.
    pub addr: String,
    /// The outcome of the comparison.
    pub outcome: OutcomeName,
    /// The reason, if the check of this peer failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub reason: Option<String>,
    /// The SHA-256 of the requested table on the peer when it responded, computed like `Consistency.hash` and absent in
    /// the same cases.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false, pattern = "^[0-9a-f]{64}$")]
    pub hash: Option<String>,
    /// Names of the tables that differ, sorted.
    #[schema(value_type = Vec<String>)]
    pub tables: BTreeSet<TableName>,
    /// Keys that differ, sorted by table and key; at most 1,000.
    pub differences: Vec<KeyDifference>,
    /// True if more keys differ than `differences` lists.
    pub is_cut: bool,
}

/// Outcome of the check of a peer.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[schema(as = CheckOutcome)]
#[serde(rename_all = "lowercase")]
pub enum OutcomeName {
    /// The peer holds the same records.
    Equal,
    /// The peer held different records for the whole duration of the check.
    Differs,
    /// The peer did not respond.
    Failed,
}

/// A key whose version differs between two nodes.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct KeyDifference {
    /// The table.
    #[schema(value_type = String)]
    pub table: TableName,
    /// The key.
    #[schema(value_type = String)]
    pub key: Key,
    /// The version on this node, or null if this node has no record under the key.
    pub here: Option<HeldVersion>,
    /// The version on the peer, or null if the peer has no record under the key.
    pub there: Option<HeldVersion>,
}

/// Version of a record on one node.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct HeldVersion {
    /// Lamport time of the write.
    pub time: u64,
    /// The node that wrote this version.
    #[schema(value_type = String)]
    pub owner: NodeName,
    /// True if the write was a delete.
    pub is_deleted: bool,
    /// The version in the format of `Entry.version`.
    #[schema(pattern = "^[0-9a-f]{32}$")]
    pub version: String,
}

impl Consistency {
    /// Requests a check of a network, with hashes of a table if one is given.
    #[must_use]
    pub fn get(network: &str, table: Option<&str>) -> Call<Self> {
        let call = Call::get(&["networks", network, "consistency"]);
        match table {
            Some(table) => call.with_query("table", table),
            None => call,
        }
    }
}

impl From<Version> for HeldVersion {
    fn from(version: Version) -> Self {
        Self {
            version: version.tag().to_string(),
            time: version.time.0,
            owner: version.owner.name().clone(),
            is_deleted: version.tombstone,
        }
    }
}

impl From<Difference> for KeyDifference {
    fn from(difference: Difference) -> Self {
        Self {
            table: difference.table,
            key: difference.key,
            here: difference.here.map(HeldVersion::from),
            there: difference.there.map(HeldVersion::from),
        }
    }
}

impl From<PeerCheck> for CheckedPeer {
    fn from(check: PeerCheck) -> Self {
        let mut tables = BTreeSet::new();
        let (name, reason, differences, is_cut) = match check.outcome {
            CheckOutcome::Equal => (OutcomeName::Equal, None, Vec::new(), false),
            CheckOutcome::Failed { reason } => {
                (OutcomeName::Failed, Some(reason), Vec::new(), false)
            }
            CheckOutcome::Differs {
                differences,
                is_cut,
                shown_differently,
            } => {
                tables.extend(shown_differently);
                (OutcomeName::Differs, None, differences, is_cut)
            }
        };
        tables.extend(differences.iter().filter_map(|it| it.table.merged()));
        Self {
            id: check.peer.id.name().clone(),
            addr: check.peer.addr.to_string(),
            outcome: name,
            reason,
            hash: check.hash.map(|hash| hash.to_string()),
            tables,
            differences: differences.into_iter().map(KeyDifference::from).collect(),
            is_cut,
        }
    }
}

impl From<CheckError> for Problem {
    fn from(error: CheckError) -> Self {
        match error {
            CheckError::NotAttached { network } => Self::network_not_attached(&network),
            CheckError::Closed(_) | _ => Self::closed(error),
        }
    }
}

/// Compares the records of a network on all attached nodes.
///
/// Lists the keys that differ. Only differences that last longer than half a second are reported, so that writes in transit
/// are ignored. If a peer holds the same records of the requested table but shows other entries, the table is synced again.
#[utoipa::path(get, path = "/v1/networks/{network}/consistency", tag = "networks", operation_id = "checkConsistency",
    params(NetworkPath, CheckQuery), responses(
    (status = 200, description = "The result for each peer.", body = Consistency), (status = 404, response = Problem),
))]
pub(crate) async fn check(
    State(api): State<Api>,
    PathParams(names): PathParams<NetworkPath>,
    QueryParams(query): QueryParams<CheckQuery>,
) -> Result<Json<Consistency>, Problem> {
    let within = query.within.unwrap_or(WITHIN);
    if !(1..=WITHIN_MAX).contains(&within) {
        return Err(Problem::bad_request(format!(
            "within must be 1 to {WITHIN_MAX} seconds"
        )));
    }
    let table = match query.table.as_deref() {
        Some("") => return Err(Problem::bad_request("table must not be empty")),
        Some(name) => Some(TableName::new(name).map_err(Problem::name)?),
        None => None,
    };
    let Ok(_slot) = api.checks.try_acquire() else {
        return Err(Problem::busy(format!(
            "limit of {CHECKS_MAX} concurrent checks reached"
        )));
    };
    let within = Duration::from_secs(within.into());
    let checks = api.db.check(&names.network, table.as_ref(), within).await?;
    let peers: Vec<_> = checks.into_iter().map(CheckedPeer::from).collect();
    let db = api.db.clone();
    let network = names.network.clone();
    let hash = move || table.and_then(|table| db.state_hash(&network, &table));
    let hash = run_blocking(hash).await;
    Ok(Json(Consistency {
        is_consistent: peers.iter().all(|it| it.outcome == OutcomeName::Equal),
        digest: networks::digest_of(&api.db, &names.network)?,
        hash: hash.map(|hash| hash.to_string()),
        network: names.network,
        peers,
    }))
}
