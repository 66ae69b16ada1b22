//! `/v1/exposed`: the networks that the programs of this host use.

use axum::extract::State;
use axum::http::StatusCode;
use diagnostic::api::{Json, OpenApiRouter, PathParams, Problem};
use utoipa_axum::routes;

use super::definitions::{NetworkPath, change_problem};
use super::endpoints::{attach_problem, detach_problem};
use crate::api::exposed::ExposedNetwork;
use crate::parts::Parts;
use crate::rpc::Rpc;

/// Returns the routes of this module with their OpenAPI description.
pub(super) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new().routes(routes!(expose, unexpose))
}

/// Lets the programs of this host reach the containers of a network.
///
/// The host gets an endpoint with the name `networkdb-host`, which survives reboots. Repeating the request returns the
/// same result.
#[utoipa::path(put, path = "/v1/exposed/{network}", tag = "endpoints", operation_id = "exposeNetwork", params(NetworkPath), responses(
    (status = 200, description = "The network is exposed.", body = ExposedNetwork),
    (status = 404, description = "The network is not defined.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "No address is free, or this node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The network does not belong to the cluster, or a route of this host overlaps it.", body = Problem, content_type = "application/problem+json"),
    (status = 500, description = "The kernel rejected the interface.", body = Problem, content_type = "application/problem+json"),
))]
async fn expose(
    State(parts): State<Parts>,
    PathParams(path): PathParams<NetworkPath>,
) -> Result<Json<ExposedNetwork>, Problem> {
    let exposed = parts.controller()?.expose(&path.network).await;
    Ok(Json(exposed.map_err(attach_problem)?.into()))
}

/// Removes the access of this host's programs to a network.
#[utoipa::path(delete, path = "/v1/exposed/{network}", tag = "endpoints", operation_id = "unexposeNetwork", params(NetworkPath), responses(
    (status = 204, description = "The network is not exposed."),
    (status = 404, description = "The network is not defined.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
))]
async fn unexpose(
    State(parts): State<Parts>,
    PathParams(path): PathParams<NetworkPath>,
) -> Result<StatusCode, Problem> {
    let controller = parts.controller()?;
    // Look at the endpoints first, because the cluster may have lost the network's definition.
    let id = match controller
        .endpoints()
        .into_iter()
        .find(|it| it.network.as_str() == path.network)
    {
        Some(endpoint) => endpoint.network,
        None => parts
            .definitions
            .network_store
            .get(&path.network)
            .await
            .map_err(change_problem)?
            .id(),
    };
    controller.unexpose(&id).await.map_err(detach_problem)?;
    Ok(StatusCode::NO_CONTENT)
}
