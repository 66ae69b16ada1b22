//! `/v1/services`: desired and actual state of load balancing, and its repair.

use axum::extract::State;
use axum::middleware::from_fn;
use diagnostic::api::{Json, NetworkPath, OpenApiRouter, PathParams, Problem, no_query};
use overlay_sync::driver::DataPath;
use overlay_sync::reconcile::services::{Balanced, Balancing};
use utoipa_axum::routes;

use super::datapath::problem;
use crate::api::{Repaired, Services};

/// Returns the routes of this module with their OpenAPI description.
pub(super) fn endpoints(path: &DataPath) -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(show))
        .routes(routes!(repair))
        .route_layer(from_fn(no_query))
        .with_state(path.clone())
}

/// Returns the desired state of all services on this host, without reading the kernel.
#[utoipa::path(get, path = "/v1/services", tag = "services", operation_id = "getServices", responses(
    (status = 200, description = "The services.", body = Services)
))]
async fn list(State(path): State<DataPath>) -> Result<Json<Services>, Problem> {
    Ok(Json(Services {
        node: path.node().clone(),
        unavailable: match path.balancing() {
            Balancing::Unavailable(reason) => Some(reason.clone()),
            Balancing::On | Balancing::Off => None,
        },
        networks: path.services().await.map_err(Problem::closed)?,
    }))
}

/// Compares the services of a network with the kernel, without changing anything.
#[utoipa::path(get, path = "/v1/services/{network}", tag = "services", operation_id = "getServicesOfNetwork",
    params(NetworkPath), responses(
    (status = 200, description = "Desired state, actual state, and the operations that would repair the differences.", body = Balanced),
    (status = 404, description = "This node is not attached to the network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "The network has no data path on this node, or load balancing is off.", body = Problem, content_type = "application/problem+json"),
    (status = 500, description = "The kernel rejected the request.", body = Problem, content_type = "application/problem+json"),
))]
async fn show(
    State(path): State<DataPath>,
    PathParams(of): PathParams<NetworkPath>,
) -> Result<Json<Balanced>, Problem> {
    Ok(Json(
        path.plan_services(&of.network).await.map_err(problem)?,
    ))
}

/// Compares the services of a network with the kernel and repairs all differences.
#[utoipa::path(post, path = "/v1/services/{network}/repair", tag = "services", operation_id = "repairServices",
    params(NetworkPath), responses(
    (status = 200, description = "The applied operations. No differences are left.", body = Repaired),
    (status = 404, description = "This node is not attached to the network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "The network has no data path on this node, or load balancing is off.", body = Problem, content_type = "application/problem+json"),
    (status = 500, description = "The kernel rejected an operation; all others were applied.", body = Problem, content_type = "application/problem+json"),
))]
async fn repair(
    State(path): State<DataPath>,
    PathParams(of): PathParams<NetworkPath>,
) -> Result<Json<Repaired>, Problem> {
    let ops = path.repair_services(&of.network).await.map_err(problem)?;
    Ok(Json(Repaired::of(&ops)))
}
