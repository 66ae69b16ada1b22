//! Reports whether this node's copy of a network is complete. If the copy is incomplete, other nodes may
//! have entries that this node lacks.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use networkdb::internal::Node;
use networkdb::internal::engine::MemberState;
use networkdb::internal::node::CheckOutcome;
use networkdb::{NetworkId, NotReady, TableName, TableOptions};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use utoipa::ToSchema;

use super::extract::{NetworkPath, PathParams};
use super::networks::{check_attached, tables_in};
use super::{Api, Json};
use crate::client::Call;
use crate::http::Problem;

/// Length of the search phase after a node starts. During this phase, a node without live members counts as still
/// searching for members.
const SEARCH_TIME: Duration = Duration::from_secs(10);
/// Length of the start phase of a node. During this phase, the node may have found its peers without having begun to
/// sync with them.
const START_TIME: Duration = Duration::from_secs(15);
/// Time limit for the answer of a peer or a name server.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// Longest time for which a request waits for the tables. A node that reaches its seeds has them much sooner.
const TABLES_WAIT: Duration = Duration::from_secs(3);

/// Completeness of this node's copy of a network.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Readiness {
    /// The state of the copy.
    pub state: ReadyState,
    /// Tables all of whose records every attached node stores.
    #[schema(value_type = Vec<String>)]
    pub tables_with_options: Vec<TableName>,
    /// True if entries may be hidden, because their owners are down.
    #[serde(default)]
    #[schema(required = true)]
    pub may_hide: bool,
}

/// State of this node's copy of a network.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ReadyState {
    /// This node has the entries of a peer, or there is no other node in the network.
    Ready,
    /// The first sync is not complete.
    Syncing,
    /// This node has not found its cluster, or has just started and has not found its members yet.
    Searching,
    /// This node reaches none of the other members, or all other nodes of the network are down.
    Alone,
    /// The tables have exceeded their memory limit, so this node drops the entries of others.
    Full,
}

impl Readiness {
    /// Requests the state of a network.
    #[must_use]
    pub fn get(network: &str) -> Call<Self> {
        Call::get(&["networks", network, "readiness"])
    }
}

/// Waits a moment until this node may say that an entry is absent, or fails. The agents' own tables are always shown,
/// because they explain why a host is cut off.
pub(super) async fn require(
    db: &Node,
    network: &NetworkId,
    table: Option<&TableName>,
) -> Result<(), Problem> {
    check_attached(db, network)?;
    if network.is_of_agents() || table.is_some_and(|it| it.is_read_by_agents(network)) {
        return Ok(());
    }
    Ok(await_tables(db, Some(network)).await??)
}

/// Works like [`require`] for all networks. A network whose nodes are down does not hold up the others.
pub(super) async fn require_all(db: &Node) -> Result<(), Problem> {
    match await_tables(db, None).await? {
        Ok(()) | Err(NotReady::HolderDown { .. }) => Ok(()),
        Err(reason) => Err(reason.into()),
    }
}

async fn await_tables(
    db: &Node,
    network: Option<&NetworkId>,
) -> Result<Result<(), NotReady>, Problem> {
    if db.readiness(network).is_ok() {
        return Ok(Ok(()));
    }
    let waiting = db.await_ready(network, |it| !matches!(it, NotReady::HolderDown { .. }));
    let waited = timeout(TABLES_WAIT, waiting).await;
    Ok(waited.unwrap_or_else(|_| Ok(db.readiness(network)))?)
}

/// Reports whether this node has found its cluster, and has the tables of all networks that it is attached to.
///
/// It is meant for readiness probes: it needs no token, and never waits. A node that has had its tables stays ready
/// while it is cut off.
#[utoipa::path(get, path = "/v1/ready", tag = "node", operation_id = "getReady", responses(
    (status = 204, description = "The node is ready."),
))]
pub(crate) async fn ready(State(api): State<Api>) -> Result<StatusCode, Problem> {
    match api.db.readiness(None) {
        // A network whose nodes are down does not hold up the others.
        Ok(()) | Err(NotReady::HolderDown { .. }) => Ok(StatusCode::NO_CONTENT),
        Err(reason) if reason.is_searching() => Err(reason.into()),
        // The other reasons name networks and nodes, which a client without a token must not learn.
        Err(_) => Err(Problem::not_ready(
            "this node lacks the tables of a network; a request for its entries names the cause",
        )),
    }
}

/// Returns true if this node reaches no other member, although it knows of members or seeds that it should reach.
async fn is_cut_off(db: &Node) -> Result<bool, Problem> {
    if db.cluster_peers().len() > 1 {
        return Ok(false);
    }
    let mut others = db.members().await?;
    others.retain(|member| member.id != *db.id());
    if !others.is_empty() {
        return Ok(others.iter().any(|it| it.state != MemberState::Left));
    }
    let own = [db.advertised_addr(), db.gossip_addr()];
    for seed in db.seeds() {
        let addrs = timeout(ANSWER_TIME, db.resolve_member(&seed)).await;
        let addrs = addrs.ok().and_then(Result::ok);
        if addrs.is_none_or(|addrs| !addrs.iter().any(|addr| own.contains(addr))) {
            return Ok(true);
        }
    }
    Ok(!db.remembered_members().is_empty())
}

async fn state_of(api: &Api, network: &NetworkId) -> Result<ReadyState, Problem> {
    let db = &api.db;
    let status = db.status().await?;
    let uptime = status.uptime;
    let is_cut_off = is_cut_off(db).await?;
    let progress = db.join_progress(network).await;
    let progress = progress.ok_or_else(|| Problem::network_not_attached(network))?;
    // Only the entries of others take a node beyond the limit.
    if status.memory > status.memory_max {
        return Ok(ReadyState::Full);
    }
    match db.readiness(Some(network)) {
        Ok(()) => {}
        Err(reason) if reason.is_searching() => return Ok(ReadyState::Searching),
        Err(NotReady::HolderDown { .. }) => return Ok(ReadyState::Alone),
        Err(_) => return Ok(ReadyState::Syncing),
    }
    match (is_cut_off, progress.is_done) {
        (true, _) if uptime < SEARCH_TIME => return Ok(ReadyState::Searching),
        (true, _) => return Ok(ReadyState::Alone),
        (false, false) => return Ok(ReadyState::Syncing),
        (false, true) => {}
    }
    if db.peer_count(network) == 1
        && (db.attached_nodes(network).await?.len() > 1
            || db.has_forgotten_hosts() && !network.is_of_agents())
    {
        return Ok(ReadyState::Alone);
    }
    // `progress.is_done` is also true if no sync has begun yet. A node that has just started therefore compares its
    // copy with the copies of its peers. If no peer confirms an equal copy, this node assumes that a sync will follow.
    if progress.elapsed.is_zero() && uptime < START_TIME {
        let _slot = api.checks.acquire().await;
        let checks = db.check(network, None, ANSWER_TIME).await?;
        if !checks.is_empty() && checks.iter().all(|it| it.outcome != CheckOutcome::Equal) {
            return Ok(ReadyState::Syncing);
        }
    }
    Ok(ReadyState::Ready)
}

/// Reports whether this node has the entries of the other nodes in a network.
///
/// In any state other than `ready`, an entry that this node lacks may still exist on another node.
#[utoipa::path(get, path = "/v1/networks/{network}/readiness", tag = "networks", operation_id = "getReadiness",
    params(NetworkPath), responses(
    (status = 200, description = "The state.", body = Readiness), (status = 404, response = Problem),
))]
pub(crate) async fn get(
    State(api): State<Api>,
    PathParams(names): PathParams<NetworkPath>,
) -> Result<Json<Readiness>, Problem> {
    let state = state_of(&api, &names.network).await?;
    let tables = api.db.tables(&names.network).into_iter();
    let (plain, mut others): (Vec<_>, Vec<_>) =
        tables.partition(|table| table.options() == TableOptions::default());
    others.retain(|table| plain.iter().all(|it| it.as_str() != table.as_str()));
    Ok(Json(Readiness {
        state,
        tables_with_options: others,
        may_hide: tables_in(&api.db, &names.network)?.has_hidden_owners(),
    }))
}
