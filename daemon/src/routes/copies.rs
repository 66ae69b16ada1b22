//! `/v1/networks/{network}/copies`: waits until the other copies of a network have stored a lasting entry.

use axum::extract::State;
use diagnostic::api::{Json, JsonBody, NetworkPath, OpenApiRouter, PathParams, Problem};
use networkdb::NodeId;
use utoipa_axum::routes;

use crate::api::copies::{Copies, CopyRequest};
use crate::rpc::{Request, Rpc};
use crate::text::directory::list_hosts;

/// Number of other hosts that are waited for.
const OTHERS: usize = 2;

/// Why a host that is up has no copy.
const NO_COPY: &str = "it has no room, or runs an earlier release";

/// Returns the routes of this module with their OpenAPI descriptions.
pub(super) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new().routes(routes!(copy_entry))
}

/// Waits until two other hosts have stored a lasting entry, as far as the cluster has hosts that can.
///
/// The cluster makes these copies by itself, so the request only waits.
#[utoipa::path(post, path = "/v1/networks/{network}/copies", tag = "networks", operation_id = "copyEntry",
    params(NetworkPath), request_body = CopyRequest, responses(
    (status = 200, description = "The hosts that have the entry.", body = Copies),
    (status = 404, description = "This node has no such lasting entry.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The body does not match the schema.", body = Problem, content_type = "application/problem+json"),
))]
async fn copy_entry(
    State(rpc): State<Rpc>,
    PathParams(NetworkPath { network }): PathParams<NetworkPath>,
    JsonBody(CopyRequest { table, key }): JsonBody<CopyRequest>,
) -> Result<Json<Copies>, Problem> {
    let store = &rpc.parts.definitions.network_store;
    let write = store.lasting_write(&network, &table, &key).ok_or_else(|| {
        Problem::unknown_entry(format!(
            "this node has no lasting entry {key} in table {table}"
        ))
    })?;
    let db = &rpc.parts.db;
    let copies = db.recruited_copies(&network).await;
    let hosts = rpc.parts.definitions.hosts().await?;
    // A program that embeds the library answers no requests.
    let is_other_host = |id: &&NodeId| *id != db.id() && hosts.iter().any(|it| it.id == **id);
    let attached = [copies.up, copies.volatile].concat();
    let mut others = attached.iter().filter(is_other_host).peekable();
    let mut nodes = Vec::new();
    let mut failures = Vec::new();
    while nodes.len() < OTHERS && others.peek().is_some() {
        let asked = others.by_ref().take(OTHERS - nodes.len());
        let requests = asked.map(|it| (it, Request::Keep(write.clone()))).collect();
        for (node, answer) in rpc.ask_each::<()>(requests).await {
            match answer {
                Ok(()) => nodes.push(node.as_str().to_owned()),
                Err(reason) => failures.push((node, reason)),
            }
        }
    }
    for host in hosts
        .iter()
        .filter(|it| it.id != *db.id() && nodes.is_empty())
    {
        match (host.is_up, attached.contains(&host.id)) {
            (false, _) => failures.push((&host.id, "it is down".to_owned())),
            (true, false) => failures.push((&host.id, NO_COPY.to_owned())),
            (true, true) => {}
        }
    }
    let failures = list_hosts(failures);
    Ok(Json(Copies { nodes, failures }))
}
