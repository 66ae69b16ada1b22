//! `/v1/networks/{network}/copies`: lets other hosts store the lasting entries of a network.

use std::time::Duration;

use axum::extract::State;
use base::tasks::now;
use diagnostic::api::{Json, JsonBody, NetworkPath, OpenApiRouter, PathParams, Problem};
use utoipa_axum::routes;

use crate::api::copies::{Copies, CopyRequest};
use crate::rpc::{Request, Rpc};
use crate::text::directory::list_hosts;

/// Number of other hosts that store an entry. With two, the loss of a host leaves no single copy.
const COPIES: usize = 2;

/// Time after which no further host is asked.
const ASKING_MAX: Duration = Duration::from_secs(20);

/// Returns the routes of this module with their OpenAPI descriptions.
pub(super) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new().routes(routes!(copy_entry))
}

/// Waits until two other hosts have stored a lasting entry, as far as the cluster has hosts that can.
///
/// Prefers hosts that are not ephemeral, and among them those that are attached. Any other host attaches to the
/// network without a data path, and leaves it when no lasting entry is left.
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
    let keepers = store.keepers(&network).await?;
    let mut keepers = keepers.iter();
    let mut nodes = Vec::new();
    let mut failures = Vec::new();
    let deadline = now() + ASKING_MAX;
    while nodes.len() < COPIES && keepers.len() > 0 && now() < deadline {
        let asked = keepers.by_ref().take(COPIES - nodes.len());
        let requests = asked.map(|it| (it, Request::Keep(write.clone()))).collect();
        for (node, answer) in rpc.ask_each::<()>(requests).await {
            match answer {
                Ok(()) => nodes.push(node.as_str().to_owned()),
                Err(reason) => failures.push((node, reason)),
            }
        }
    }
    let failures = list_hosts(&failures);
    Ok(Json(Copies { nodes, failures }))
}
