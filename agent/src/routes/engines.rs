//! `/v1/engines`: the container engines of this host.

use agent::api::engines::Engines;
use axum::extract::State;
use axum::http::StatusCode;
use axum::middleware::from_fn;
use diagnostic::api::{Json, OpenApiRouter, Problem, no_query};
use utoipa_axum::routes;

use crate::containers::HostEndpoints;

/// Returns all endpoints with their part of the document.
pub(crate) fn endpoints(host: &HostEndpoints) -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(list, connect, remove))
        .route_layer(from_fn(no_query))
        .with_state(host.clone())
}

/// Lists the container engines that run on this host.
#[utoipa::path(get, path = "/v1/engines", tag = "engines", operation_id = "listEngines", responses(
    (status = 200, description = "The engines.", body = Engines),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
))]
async fn list(State(host): State<HostEndpoints>) -> Result<Json<Engines>, Problem> {
    let docker = host.docker()?.status().await;
    let engines = docker.into_iter().collect();
    Ok(Json(Engines { engines }))
}

/// Gives the networks of the cluster to the engines of this host.
///
/// That is the case from the beginning, until they are removed.
#[utoipa::path(put, path = "/v1/engines", tag = "engines", operation_id = "connectEngines", responses(
    (status = 204, description = "Engines get the networks as soon as they run."),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
))]
async fn connect(State(host): State<HostEndpoints>) -> Result<StatusCode, Problem> {
    host.docker()?.connect().await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes the networks of the cluster from the engines of this host.
///
/// The cluster keeps them.
#[utoipa::path(delete, path = "/v1/engines", tag = "engines", operation_id = "removeEngines", responses(
    (status = 204, description = "The engines have no networks of the cluster."),
    (status = 409, description = "Containers use the networks, or this node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
))]
async fn remove(State(host): State<HostEndpoints>) -> Result<StatusCode, Problem> {
    let docker = host.docker()?;
    if let Err(error) = docker.remove().await {
        docker.connect().await?;
        return Err(Problem::in_use(format!("{error:#}")));
    }
    Ok(StatusCode::NO_CONTENT)
}
