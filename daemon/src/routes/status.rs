//! `/v1/status`: the findings about this node and its host.

use axum::extract::State;
use diagnostic::api::{Json, OpenApiRouter, Problem, QueryParams};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::api::CodedStatus;
use crate::findings::Monitor;

/// Query of `/v1/status`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct StatusQuery {
    /// If true, the slow checks run now: they walk all tables, and compare the data path with the kernel. Otherwise the
    /// last results of these checks are used.
    #[param(default = false)]
    full: Option<bool>,
}

/// Returns the route of this module with its OpenAPI description.
pub(super) fn endpoints(monitor: &Monitor) -> OpenApiRouter {
    let router = OpenApiRouter::new().routes(routes!(status));
    router.with_state(monitor.clone())
}

/// Returns the problems of this node and its host, each with its remedy.
#[utoipa::path(get, path = "/v1/status", tag = "node", operation_id = "getStatus", params(StatusQuery), responses(
    (status = 200, description = "The findings.", body = CodedStatus),
    (status = 400, description = "The query is invalid.", body = Problem, content_type = "application/problem+json"),
))]
async fn status(
    State(monitor): State<Monitor>,
    QueryParams(query): QueryParams<StatusQuery>,
) -> Result<Json<CodedStatus>, Problem> {
    Ok(Json(monitor.ask(query.full.unwrap_or(false)).await?))
}
