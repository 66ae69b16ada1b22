//! Endpoints for this node and the cluster.

use std::collections::BTreeMap;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use base::secret::hide_secrets;
use networkdb::internal::engine::{MemberState, MemberStatus};
use networkdb::{NodeId, NodeName};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::extract::{QueryParams, json};
use super::networks::{DetachQuery, check_all_copied};
use super::{Api, Json};
use crate::client::Call;
use crate::http::Problem;

/// Limit on the body of a join.
const JOIN_BYTES_MAX: usize = 1 << 20;

/// Largest number of members in a join request.
const MEMBERS_MAX: usize = 64;

/// This node.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Node {
    /// The node id.
    #[schema(value_type = String)]
    pub id: NodeName,
    /// The host name.
    pub hostname: String,
    /// The program version.
    pub version: String,
    /// The cluster name.
    pub cluster: String,
    /// True if the node is in a cluster. It becomes false when the node leaves, and true when the node joins again.
    pub in_cluster: bool,
    /// The address that this node advertises to other nodes.
    pub advertised_addr: String,
    /// The address of the gossip sockets.
    pub gossip_addr: String,
    /// True if gossip is encrypted.
    pub is_sealed: bool,
    /// The generation of the node, in hexadecimal. It grows with each start and when the node refutes a report that it is down.
    pub generation: String,
    /// Health score, 0 to 8: 0 is healthy; a higher score means that the node runs late and uses longer probe timeouts.
    pub health_score: u32,
    /// Seconds since the node started.
    pub uptime_seconds: f64,
}

/// The members that this node knows.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Members {
    /// The members, sorted by id.
    pub members: Vec<Member>,
}

/// A member of the cluster as seen by this node.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Member {
    /// The node id.
    #[schema(value_type = String)]
    pub id: NodeName,
    /// The last known address; null if this node never had contact with the member.
    pub addr: Option<String>,
    /// The state of the member.
    pub state: StateName,
    /// Number of suspicions that the member has refuted; null if unknown.
    pub incarnation: Option<u16>,
    /// The generation of the member, in hexadecimal.
    pub generation: String,
    /// Smoothed round-trip time of the failure detector's probes; null if none was measured.
    pub round_trip_ms: Option<f64>,
    /// The health score as in `/v1/node`; null for other nodes, which do not report it.
    pub health_score: Option<u32>,
}

/// State of a member.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[schema(as = MemberState)]
#[serde(rename_all = "lowercase")]
pub enum StateName {
    /// The member responds to probes.
    Alive,
    /// The member did not respond to a probe and has a limited time to refute the suspicion.
    Suspect,
    /// The member failed.
    Down,
    /// The member left the cluster.
    Left,
    /// The member is known only from other members; this node has had no contact with it.
    Heard,
}

/// Members through which to join a cluster.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Join {
    /// Addresses as `HOST[:PORT]`. One responding member is enough.
    #[schema(min_items = 1, max_items = 64)]
    members: Vec<Address>,
}

/// Address of a member as `HOST[:PORT]`.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(value_type = String, min_length = 1, max_length = 255, pattern = r"^[A-Za-z0-9._\-:\[\]]{1,255}$(?!\n)")]
struct Address(String);

impl Address {
    fn check(&self) -> Result<String, Problem> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:[]".contains(&byte);
        let text = &self.0;
        if text.is_empty() || text.len() > 255 || !text.bytes().all(is_allowed) {
            return Err(Problem::shape(
                "a member must be HOST[:PORT] with 1 to 255 characters",
            ));
        }
        Ok(text.clone())
    }
}

impl Node {
    /// Requests this resource.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["node"])
    }
}

impl Members {
    /// Requests this resource.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["members"])
    }
}

impl From<MemberState> for StateName {
    fn from(state: MemberState) -> Self {
        match state {
            MemberState::Alive => Self::Alive,
            MemberState::Suspect => Self::Suspect,
            MemberState::Down => Self::Down,
            MemberState::Left => Self::Left,
            MemberState::Heard => Self::Heard,
        }
    }
}

impl Member {
    fn of(status: &MemberStatus, me: &NodeId, my_score: u32) -> Self {
        Self {
            health_score: (status.id == *me).then_some(my_score),
            id: status.id.name().clone(),
            addr: status.addr.map(|addr| addr.to_string()),
            state: status.state.into(),
            incarnation: status.incarnation,
            generation: status.epoch.to_string(),
            round_trip_ms: status.round_trip.map(|trip| trip.as_secs_f64() * 1_000.0),
        }
    }
}

/// Returns information about this node.
#[utoipa::path(get, path = "/v1/node", tag = "node", operation_id = "getNode", responses(
    (status = 200, description = "This node.", body = Node)
))]
pub(crate) async fn node(State(api): State<Api>) -> Result<Json<Node>, Problem> {
    let db = &api.db;
    let status = api.db.status().await?;
    Ok(Json(Node {
        id: db.id().name().clone(),
        hostname: status.hostname,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster: hide_secrets(&status.cluster).into_owned(),
        in_cluster: !status.has_left,
        advertised_addr: db.advertised_addr().to_string(),
        gossip_addr: db.gossip_addr().to_string(),
        is_sealed: status.is_sealed,
        generation: status.epoch.to_string(),
        health_score: status.health_score,
        uptime_seconds: status.uptime.as_secs_f64(),
    }))
}

/// Lists all members that this node knows, including itself and members that failed or left.
#[utoipa::path(get, path = "/v1/members", tag = "node", operation_id = "listMembers", responses(
    (status = 200, description = "The members.", body = Members)
))]
pub(crate) async fn members(State(api): State<Api>) -> Result<Json<Members>, Problem> {
    let score = api.db.status().await?.health_score;
    let members = api
        .db
        .members()
        .await?
        .chunk_by(|a, b| a.id.name() == b.id.name())
        .flat_map(without_predecessors)
        .map(|status| Member::of(status, api.db.id(), score))
        .collect();
    Ok(Json(Members { members }))
}

/// Hides the earlier runs of a node. Among nodes with the same name, those that have left are dropped, but the most
/// current node is always kept.
///
/// A node without a state directory has a new key after each start, so its earlier runs would otherwise appear as
/// separate nodes that have left.
fn without_predecessors(nodes: &[MemberStatus]) -> impl Iterator<Item = &MemberStatus> {
    let has_left = |node: &MemberStatus| node.state == MemberState::Left;
    let current = nodes
        .iter()
        .max_by_key(|node| (!has_left(node), node.epoch));
    let current = current.map(|node| node.id.tag());
    let nodes = nodes.iter();
    nodes.filter(move |node| !has_left(node) || Some(node.id.tag()) == current)
}

/// Joins the cluster of the given members.
///
/// Returns when one of the members has responded. Members whose names resolve are retried in the background.
#[utoipa::path(post, path = "/v1/join", tag = "node", operation_id = "join", request_body = Join, responses(
    (status = 204, description = "One of the members has responded."), (status = 409, response = Problem),
    (status = 408, response = Problem), (status = 413, response = Problem),
    (status = 415, response = Problem), (status = 422, response = Problem),
))]
pub(crate) async fn join(State(api): State<Api>, request: Request) -> Result<StatusCode, Problem> {
    let join: Join = json(request, JOIN_BYTES_MAX).await?;
    if join.members.is_empty() || join.members.len() > MEMBERS_MAX {
        let count = join.members.len();
        return Err(Problem::shape(format!(
            "expected 1 to {MEMBERS_MAX} members, got {count}"
        )));
    }
    let members: Result<Vec<String>, Problem> = join.members.iter().map(Address::check).collect();
    api.db.join(&members?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes this node from the cluster.
///
/// Also detaches the node from all networks, so it is refused while the node has the only copy of lasting entries. The
/// process keeps running and can join again.
#[utoipa::path(post, path = "/v1/leave", tag = "node", operation_id = "leave", params(DetachQuery), responses(
    (status = 204, description = "The node has left."), (status = 409, response = Problem),
))]
pub(crate) async fn leave(
    State(api): State<Api>,
    QueryParams(query): QueryParams<DetachQuery>,
) -> Result<StatusCode, Problem> {
    let _leaving = match query.force {
        Some(true) => Vec::new(),
        Some(false) | None => check_all_copied(&api.db).await?,
    };
    api.db.leave().await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Counters of the node.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct Stats(networkdb::internal::Stats);

impl Stats {
    /// Requests the counters by name.
    #[must_use]
    pub fn get() -> Call<BTreeMap<String, u64>> {
        Call::get(&["stats"])
    }
}

impl utoipa::PartialSchema for Stats {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        let mut object = utoipa::openapi::ObjectBuilder::new()
            .description(Some("Counters since the node started, by name."));
        let names = serde_json::to_value(networkdb::internal::Stats::default()).unwrap_or_default();
        for name in names.as_object().into_iter().flat_map(|names| names.keys()) {
            object = object.property(name, u64::schema()).required(name);
        }
        object.into()
    }
}

impl ToSchema for Stats {}

/// Returns all counters.
#[utoipa::path(get, path = "/v1/stats", tag = "node", operation_id = "getStats", responses(
    (status = 200, description = "The counters.", body = Stats)
))]
pub(crate) async fn stats(State(api): State<Api>) -> Result<Json<Stats>, Problem> {
    Ok(Json(Stats(api.db.stats().await?)))
}

#[cfg(test)]
mod tests {
    use networkdb::internal::{Epoch, NodeTag};

    use super::*;

    #[test]
    fn node_that_left_is_listed_if_no_other_one_has_its_id() {
        let node = |tag, state| MemberStatus {
            clock_ahead_ms: None,
            id: NodeId::new("n1".parse().unwrap(), NodeTag(tag)),
            addr: None,
            state,
            is_removed: false,
            incarnation: None,
            epoch: Epoch(10 - tag),
            shortest_round_trip: None,
            round_trip: None,
        };
        let listed = |nodes: &[MemberStatus]| -> Vec<u64> {
            let listed = without_predecessors(nodes);
            listed.map(|node| node.id.tag().0).collect()
        };
        let mut nodes = vec![node(1, MemberState::Left), node(2, MemberState::Left)];
        assert_eq!(listed(&nodes), [1]);
        nodes.extend([node(3, MemberState::Down), node(4, MemberState::Alive)]);
        assert_eq!(listed(&nodes), [3, 4]);
    }
}
