//! Endpoints for networks: list, attach, detach, peers, tables, digests and sync progress.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use networkdb::internal::Node;
use networkdb::internal::engine::{JoinProgress, MergedTable, NetworkTables};
use networkdb::internal::node::Leaving;
use networkdb::{NetworkError, NetworkId, NodeId, NodeName, Raw, TableName};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::extract::{NetworkPath, PathParams, QueryParams, TablePath};
use super::{Api, Json, run_blocking};
use crate::client::Call;
use crate::http::Problem;

/// Table in which an agent marks that it is attached to a network only to keep the lasting entries.
const IDLE_TABLE: &str = "idle_hosts";

/// The networks that this node is attached to.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Networks {
    /// Ids of the networks, sorted.
    #[schema(value_type = Vec<String>)]
    pub networks: Vec<NetworkId>,
    /// Ids of the networks that only other nodes are attached to, sorted, without those of the agents themselves.
    #[serde(default)]
    #[schema(value_type = Vec<String>, required = true)]
    pub elsewhere: Vec<NetworkId>,
    /// False if `elsewhere` may lack networks, because a host has been down since before this node started.
    #[schema(required = true, nullable = false)]
    pub is_complete: Option<bool>,
}

/// The nodes that are attached to a network.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Holders {
    /// Their ids, sorted.
    pub nodes: Vec<String>,
    /// Those that are up and have a disk. Each is a copy of the lasting entries.
    #[serde(default)]
    #[schema(required = true)]
    pub copies: Vec<String>,
    /// Number of copies that the cluster keeps while the network has lasting entries: 3, or one on each node that can.
    #[serde(default)]
    #[schema(required = true)]
    pub copies_wanted: usize,
    /// True if this node has lasting entries of users in the network.
    #[serde(default)]
    #[schema(required = true)]
    pub has_lasting_entries: bool,
}

/// A network that this node is attached to.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Network {
    /// The network id.
    #[schema(value_type = String)]
    pub network: NetworkId,
    /// Number of visible entries.
    pub entries: usize,
    /// Number of entries that are hidden because their owner failed.
    pub hidden: usize,
    /// Number of tombstones of deleted entries.
    pub tombstones: usize,
    /// Number of all records, including tombstones and stubs. A stub is an entry whose value was dropped because its
    /// owner has left.
    pub records: usize,
    /// Number of events queued for sending.
    pub queue: usize,
    /// Digest of all records, 32 hexadecimal digits. It is equal on nodes that hold the same records.
    #[schema(pattern = "^[0-9a-f]{32}$")]
    pub digest: String,
    /// Progress of the first sync.
    pub sync: Sync,
}

/// Progress of the first sync of a network.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Sync {
    /// The network id.
    #[schema(value_type = String)]
    pub network: NetworkId,
    /// True if the first sync is complete, or if there was no other node to sync with.
    pub is_done: bool,
    /// Number of records received, including those that changed nothing.
    pub records: u64,
    /// Duration of the sync so far, or in total if it is complete, in milliseconds.
    pub elapsed_ms: f64,
}

/// Progress of the first syncs of all networks.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Syncs {
    /// One element for each network, sorted by id.
    pub networks: Vec<Sync>,
    /// Number of syncs that this node completed.
    pub completed: u64,
    /// Number of syncs of this node that failed.
    pub failed: u64,
}

/// The nodes attached to a network.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Peers {
    /// Attached nodes that are up, including this one, sorted by id.
    pub peers: Vec<Peer>,
}

/// A node and its address.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Peer {
    /// The node id.
    #[schema(value_type = String)]
    pub id: NodeName,
    /// The address of the node.
    pub addr: String,
}

/// Digest of a network or table.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Digest {
    /// The digest, as 32 hexadecimal digits. It is equal on nodes that hold the same records.
    #[schema(pattern = "^[0-9a-f]{32}$")]
    pub digest: String,
}

/// The tables of a network.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Tables {
    /// The tables that hold records, including tombstones, sorted by name.
    pub tables: Vec<Table>,
}

/// Name and contents of a table.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Table {
    /// The name of the table.
    #[schema(value_type = String)]
    pub table: TableName,
    /// Number of visible entries.
    pub entries: usize,
    /// Number of visible entries that are lasting.
    #[serde(default)]
    #[schema(required = true)]
    pub lasting: usize,
    /// Number of visible entries that this node owns. They end when it detaches.
    #[serde(default)]
    #[schema(required = true)]
    pub own: usize,
    /// Total size of the values of visible entries, in bytes.
    pub value_bytes: usize,
    /// Number of entries that are hidden because their owner failed.
    pub hidden: usize,
    /// Number of tombstones of deleted entries.
    pub tombstones: usize,
    /// Number of stubs: entries whose value was dropped because their owner has left.
    pub stubs: usize,
    /// Bytes that the table takes of the memory limit.
    #[serde(default)]
    #[schema(required = true)]
    pub memory_bytes: usize,
}

/// Options of a detach.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct DetachQuery {
    /// `true` detaches the node even if it has the only copy of lasting entries.
    #[param(default = false)]
    pub(super) force: Option<bool>,
}

impl Networks {
    /// Requests this resource.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["networks"])
    }
}

impl Network {
    /// Requests a network.
    #[must_use]
    pub fn get(network: &str) -> Call<Self> {
        Call::get(&["networks", network])
    }
}

impl Syncs {
    /// Requests this resource.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["sync"])
    }
}

impl Holders {
    /// Requests the nodes attached to a network.
    #[must_use]
    pub fn get(network: &str) -> Call<Self> {
        Call::get(&["networks", network, "holders"])
    }
}

impl Peers {
    /// Requests the nodes attached to a network.
    #[must_use]
    pub fn get(network: &str) -> Call<Self> {
        Call::get(&["networks", network, "peers"])
    }
}

impl Digest {
    /// Requests the digest of a network.
    #[must_use]
    pub fn get(network: &str) -> Call<Self> {
        Call::get(&["networks", network, "digest"])
    }

    /// Requests the digest of a table.
    #[must_use]
    pub fn of_table(network: &str, table: &str) -> Call<Self> {
        Call::get(&["networks", network, "tables", table, "digest"])
    }
}

impl Tables {
    /// Requests the tables of a network.
    #[must_use]
    pub fn get(network: &str) -> Call<Self> {
        Call::get(&["networks", network, "tables"])
    }
}

impl Sync {
    fn of(network: NetworkId, progress: &JoinProgress) -> Self {
        Self {
            network,
            is_done: progress.is_done,
            records: progress.records,
            elapsed_ms: progress.elapsed.as_secs_f64() * 1_000.0,
        }
    }
}

/// Returns the digest of a network in hexadecimal.
pub(crate) fn digest_of(db: &Node, network: &NetworkId) -> Result<String, Problem> {
    let digest = db
        .digest(network)
        .ok_or_else(|| Problem::network_not_attached(network))?;
    Ok(format!("{:032x}", digest.0))
}

/// Returns a problem if this node is not attached to the network.
pub(crate) fn check_attached(db: &Node, network: &NetworkId) -> Result<(), Problem> {
    if db.is_attached(network) {
        return Ok(());
    }
    Err(Problem::network_not_attached(network))
}

/// Returns the tables of a network, or a problem if this node is not attached to it.
pub(crate) fn tables_in(db: &Node, network: &NetworkId) -> Result<Arc<NetworkTables>, Problem> {
    let tables = db.store().network(network);
    tables.ok_or_else(|| Problem::network_not_attached(network))
}

async fn tables_of(db: &Node, network: &NetworkId) -> Result<Vec<Table>, Problem> {
    let tables = tables_in(db, network)?;
    let me = db.id().clone();
    let count = move |tables: &NetworkTables, table: &MergedTable<'_>| {
        let stats = table.stats(&me);
        Table {
            table: table.name().clone(),
            entries: stats.all.entries,
            lasting: stats.lasting,
            own: stats.own,
            value_bytes: stats.all.value_bytes,
            hidden: stats.all.hidden,
            tombstones: stats.all.tombstones,
            stubs: stats.all.stubs,
            memory_bytes: tables.usage(table.name()).bytes,
        }
    };
    Ok(run_blocking(move || {
        tables
            .merged_tables()
            .iter()
            .map(|it| count(&tables, it))
            .collect()
    })
    .await)
}

/// Attaches this node to a network until a caller detaches it. An agent that is attached only to keep the lasting
/// entries would leave after their delete, so it counts as not attached.
pub async fn attach(db: &Node, network: &NetworkId) -> Result<(), NetworkError> {
    let table = TableName::new(IDLE_TABLE).expect("a short name");
    let marks = db.typed_table::<Raw>(network, &table);
    let was_idle = marks.delete(db.id().as_str()).await.is_ok();
    match db.join_network(network).await {
        Err(NetworkError::AlreadyAttached { .. }) if was_idle => Ok(()),
        joined => joined,
    }
}

/// Fails if a detach would discard the only copy of lasting entries, of their deletes, or of the definitions of networks
/// and services. `name` is for the message. Hold the result until the node has detached.
pub async fn check_copied(
    db: &Node,
    network: &NetworkId,
    name: &str,
) -> Result<Option<Leaving>, Problem> {
    let is_of_agents = network.is_of_agents();
    let is_ignored = |table: &TableName, key: &str| !is_of_user(network, table, key);
    let what = match db.prepare_leave(network, is_ignored).await {
        Ok(leaving) => return Ok(Some(leaving)),
        // A host that has missed the removal of a definition only keeps an unused network.
        Err(records) if is_of_agents && records.entries == 0 => return Ok(None),
        Err(_) if is_of_agents => "the networks and services of the cluster".to_owned(),
        Err(records) => match records.entries {
            0 => format!("deletes of lasting entries in network {name}"),
            1 => format!("1 lasting entry in network {name}"),
            entries => format!("{entries} lasting entries in network {name}"),
        },
    };
    Err(Problem::last_copy(format!(
        "this node has {what}, and no node that is up and stays has a full copy"
    )))
}

/// Works like [`check_copied`], and also fails if the node has set entries of the network aside.
pub(crate) async fn check_detach(
    db: &Node,
    network: &NetworkId,
) -> Result<Option<Leaving>, Problem> {
    let mut aside = db.set_aside(network).into_iter();
    if aside.any(|it| is_of_user(network, &it.table, it.key.as_str())) {
        return Err(Problem::last_copy(format!(
            "this node has set entries of network {network} aside, and no other node has them"
        )));
    }
    check_copied(db, network, network.as_str()).await
}

/// Returns true for a key of a lasting table that a person or a program has stored, and not the agents for themselves.
fn is_of_user(network: &NetworkId, table: &TableName, key: &str) -> bool {
    match network.as_str() {
        "_cluster" => ["networks", "services"].contains(&table.as_str()),
        _ => !table.is_reserved(network, key),
    }
}

/// Works like [`check_detach`] for all networks of the node.
pub(crate) async fn check_all_copied(db: &Node) -> Result<Vec<Leaving>, Problem> {
    let mut leaving = Vec::new();
    for network in db.networks() {
        leaving.extend(check_detach(db, &network).await?);
    }
    Ok(leaving)
}

async fn network_of(db: &Node, network: NetworkId) -> Result<Network, Problem> {
    let missing = || Problem::network_not_attached(&network);
    let stats = db.network_stats(&network).await.ok_or_else(missing)?;
    let progress = db.join_progress(&network).await.ok_or_else(missing)?;
    let digest = digest_of(db, &network)?;
    let tables = tables_of(db, &network).await?;
    let sum = |count: fn(&Table) -> usize| tables.iter().map(count).sum();
    Ok(Network {
        entries: sum(|table| table.entries),
        hidden: sum(|table| table.hidden),
        tombstones: sum(|table| table.tombstones),
        records: stats.entries,
        queue: stats.queue,
        digest,
        sync: Sync::of(network.clone(), &progress),
        network,
    })
}

/// Lists the networks that this node is attached to.
#[utoipa::path(get, path = "/v1/networks", tag = "networks", operation_id = "listNetworks", responses(
    (status = 200, description = "The networks.", body = Networks)
))]
pub(crate) async fn list(State(api): State<Api>) -> Json<Networks> {
    let networks = api.db.networks();
    let mut elsewhere = api.db.cluster_networks();
    elsewhere.retain(|it| !it.is_of_agents() && !api.db.is_attached(it));
    let is_searching = api.db.readiness(None).is_err_and(|it| it.is_searching());
    Json(Networks {
        networks,
        elsewhere,
        is_complete: Some(!is_searching && !api.db.has_forgotten_hosts()),
    })
}

/// Returns the state of a network on this node.
///
/// Walks all tables of the network.
#[utoipa::path(get, path = "/v1/networks/{network}", tag = "networks", operation_id = "getNetwork",
    params(NetworkPath), responses(
    (status = 200, description = "The network.", body = Network), (status = 404, response = Problem),
))]
pub(crate) async fn get(
    State(api): State<Api>,
    PathParams(names): PathParams<NetworkPath>,
) -> Result<Json<Network>, Problem> {
    network_of(&api.db, names.network).await.map(Json)
}

/// Attaches this node to a network.
///
/// Returns when this node has all entries of the attached nodes, or after 5 seconds if entries are still arriving.
/// A node with a state directory has then stored the attachment.
#[utoipa::path(put, path = "/v1/networks/{network}", tag = "networks", operation_id = "joinNetwork",
    params(NetworkPath), responses(
    (status = 200, description = "The node was already attached.", body = Network),
    (status = 201, description = "The node is attached.", body = Network),
    (status = 404, response = Problem), (status = 409, response = Problem), (status = 507, response = Problem),
))]
pub(crate) async fn put(
    State(api): State<Api>,
    PathParams(names): PathParams<NetworkPath>,
) -> Result<(StatusCode, Json<Network>), Problem> {
    let status = match attach(&api.db, &names.network).await {
        Ok(()) | Err(NetworkError::Incomplete { .. }) => StatusCode::CREATED,
        Err(NetworkError::AlreadyAttached { .. }) => StatusCode::OK,
        Err(error) => return Err(error.into()),
    };
    api.db.flush_to_disk().await?;
    // Returns 404 if another request has detached the node in the meantime.
    let network = network_of(&api.db, names.network).await?;
    Ok((status, Json(network)))
}

/// Detaches this node from a network.
///
/// The entries that this node owns there are removed on all nodes. Lasting entries stay on the other attached nodes. If
/// none of those that are up has them all, the request is refused. Until it answers, writes of lasting entries get 503.
#[utoipa::path(delete, path = "/v1/networks/{network}", tag = "networks", operation_id = "leaveNetwork",
    params(NetworkPath, DetachQuery), responses(
    (status = 204, description = "The node is detached."), (status = 404, response = Problem),
    (status = 409, response = Problem), (status = 507, response = Problem),
))]
pub(crate) async fn delete(
    State(api): State<Api>,
    PathParams(names): PathParams<NetworkPath>,
    QueryParams(query): QueryParams<DetachQuery>,
) -> Result<StatusCode, Problem> {
    let network = &names.network;
    check_attached(&api.db, network)?;
    let _leaving = match query.force {
        Some(true) => None,
        Some(false) | None => check_detach(&api.db, network).await?,
    };
    api.db.leave_network(network).await?;
    api.db.flush_to_disk().await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the nodes attached to a network, including this one.
#[utoipa::path(get, path = "/v1/networks/{network}/peers", tag = "networks", operation_id = "listPeers",
    params(NetworkPath), responses(
    (status = 200, description = "The nodes.", body = Peers), (status = 404, response = Problem),
))]
pub(crate) async fn peers(
    State(api): State<Api>,
    PathParams(names): PathParams<NetworkPath>,
) -> Result<Json<Peers>, Problem> {
    check_attached(&api.db, &names.network)?;
    let peers = api.db.peers(&names.network).into_iter();
    let peer = |peer: networkdb::internal::node::Peer| Peer {
        id: peer.id.name().clone(),
        addr: peer.addr.to_string(),
    };
    let peers = peers.map(peer).collect();
    Ok(Json(Peers { peers }))
}

/// Lists the nodes attached to a network, including those that are down. This node need not be attached.
#[utoipa::path(get, path = "/v1/networks/{network}/holders", tag = "networks", operation_id = "listHolders",
    params(NetworkPath), responses((status = 200, description = "The nodes.", body = Holders)))]
pub(crate) async fn holders(
    State(api): State<Api>,
    PathParams(names): PathParams<NetworkPath>,
) -> Result<Json<Holders>, Problem> {
    let nodes = api.db.attached_nodes(&names.network).await?;
    let copies = api.db.copies(&names.network);
    let ids = |nodes: &[NodeId]| nodes.iter().map(|it| it.as_str().to_owned()).collect();
    Ok(Json(Holders {
        nodes: ids(&nodes),
        copies: ids(&copies.up),
        copies_wanted: copies.wanted,
        has_lasting_entries: api.db.store().has_lasting_entries(&names.network),
    }))
}

/// Returns the digest of all records of a network.
///
/// The cost does not depend on the number of records.
#[utoipa::path(get, path = "/v1/networks/{network}/digest", tag = "networks", operation_id = "getNetworkDigest",
    params(NetworkPath), responses(
    (status = 200, description = "The digest.", body = Digest), (status = 404, response = Problem),
))]
pub(crate) async fn digest(
    State(api): State<Api>,
    PathParams(names): PathParams<NetworkPath>,
) -> Result<Json<Digest>, Problem> {
    let digest = digest_of(&api.db, &names.network)?;
    Ok(Json(Digest { digest }))
}

/// Lists the tables of a network with their sizes.
///
/// Walks all tables.
#[utoipa::path(get, path = "/v1/networks/{network}/tables", tag = "tables", operation_id = "listTables",
    params(NetworkPath), responses(
    (status = 200, description = "The tables.", body = Tables), (status = 404, response = Problem),
))]
pub(crate) async fn tables(
    State(api): State<Api>,
    PathParams(names): PathParams<NetworkPath>,
) -> Result<Json<Tables>, Problem> {
    super::readiness::require(&api.db, &names.network, None).await?;
    let tables = tables_of(&api.db, &names.network).await?;
    Ok(Json(Tables { tables }))
}

/// Returns the digest of all records of a table.
///
/// The digest is zero if the table was never written to.
#[utoipa::path(get, path = "/v1/networks/{network}/tables/{table}/digest", tag = "tables",
    operation_id = "getTableDigest", params(TablePath), responses(
    (status = 200, description = "The digest.", body = Digest), (status = 404, response = Problem),
))]
pub(crate) async fn table_digest(
    State(api): State<Api>,
    PathParams(names): PathParams<TablePath>,
) -> Result<Json<Digest>, Problem> {
    let tables = tables_in(&api.db, &names.network)?;
    let digest = format!("{:032x}", tables.merged(&names.table).digest().0);
    Ok(Json(Digest { digest }))
}

/// Returns the progress of the first sync of every network.
#[utoipa::path(get, path = "/v1/sync", tag = "networks", operation_id = "getSync", responses(
    (status = 200, description = "The progress.", body = Syncs)
))]
pub(crate) async fn sync(State(api): State<Api>) -> Result<Json<Syncs>, Problem> {
    let stats = api.db.stats().await?;
    let mut networks = Vec::new();
    for network in api.db.networks() {
        if let Some(progress) = api.db.join_progress(&network).await {
            networks.push(Sync::of(network, &progress));
        }
    }
    Ok(Json(Syncs {
        networks,
        completed: stats.syncs_completed,
        failed: stats.syncs_failed,
    }))
}
