//! `/v1/cluster`, `/v1/events` and `/v1/check`: the requests that ask other hosts.

use std::time::Duration;

use axum::extract::State;
use axum::middleware::from_fn;
use diagnostic::api::{Json, JsonBody, OpenApiRouter, Problem, QueryParams, no_query};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::api::check::{CheckReport, CheckRequest, PortCheckRequest};
use crate::api::cluster::Cluster;
use crate::api::events::{Events, Selection};
use crate::rpc::survey::{Depth, Survey};

/// Query of `/v1/cluster`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ClusterQuery {
    /// If true, each host first runs its slow checks, as with `full` of `/v1/status`.
    #[param(default = false)]
    full: Option<bool>,
    /// Milliseconds to wait for a slow host before its previous answer is used. Meant for clients that poll. Has no
    /// effect with `full`.
    #[param(maximum = 65_535)]
    wait: Option<u16>,
}

/// Returns the routes of this module with their OpenAPI description.
pub(super) fn endpoints(survey: &Survey) -> OpenApiRouter {
    let checks = OpenApiRouter::new()
        .routes(routes!(check))
        .routes(routes!(check_port));
    let router = checks
        .route_layer(from_fn(no_query))
        .routes(routes!(cluster))
        .routes(routes!(events));
    router.with_state(survey.clone())
}

/// Asks all hosts for their containers and findings.
///
/// A host that does not answer within 3 s has a state other than `up`, and a finding.
#[utoipa::path(get, path = "/v1/cluster", tag = "node", operation_id = "getCluster", params(ClusterQuery), responses(
    (status = 200, description = "The cluster.", body = Cluster),
    (status = 400, description = "The query is invalid.", body = Problem, content_type = "application/problem+json"),
))]
async fn cluster(
    State(survey): State<Survey>,
    QueryParams(query): QueryParams<ClusterQuery>,
) -> Result<Json<Cluster>, Problem> {
    let depth = Depth {
        is_full: query.full.unwrap_or(false),
        wait: query
            .wait
            .map(|millis| Duration::from_millis(millis.into())),
    };
    Ok(Json(survey.cluster(depth).await?))
}

/// Asks all hosts for the events that they have seen.
///
/// A host that does not answer within 3 s has a state other than `up`.
#[utoipa::path(get, path = "/v1/events", tag = "node", operation_id = "getEvents", params(Selection), responses(
    (status = 200, description = "The events.", body = Events),
    (status = 400, description = "The query is invalid.", body = Problem, content_type = "application/problem+json"),
))]
async fn events(
    State(survey): State<Survey>,
    QueryParams(selection): QueryParams<Selection>,
) -> Result<Json<Events>, Problem> {
    Ok(Json(survey.events(selection).await?))
}

/// Checks the path from a container to another container or to a service, with real packets.
///
/// Needs the same permissions as a request that changes something.
#[utoipa::path(post, path = "/v1/check", tag = "node", operation_id = "check", request_body = CheckRequest, responses(
    (status = 200, description = "The steps, up to the first one that fails.", body = CheckReport),
    (status = 400, description = "A name or the port is malformed, a host or network is unknown, or `from` means several containers.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The body does not match the schema.", body = Problem, content_type = "application/problem+json"),
))]
async fn check(
    State(survey): State<Survey>,
    JsonBody(request): JsonBody<CheckRequest>,
) -> Result<Json<CheckReport>, Problem> {
    Ok(Json(crate::check::run(&survey, &request).await?))
}

/// Checks the path from this host through a published port to the containers of its service.
#[utoipa::path(post, path = "/v1/check/port", tag = "node", operation_id = "checkPort", request_body = PortCheckRequest, responses(
    (status = 200, description = "The steps, up to the first one that fails.", body = CheckReport),
    (status = 400, description = "The port is malformed, or the host is unknown.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The body does not match the schema.", body = Problem, content_type = "application/problem+json"),
))]
async fn check_port(
    State(survey): State<Survey>,
    JsonBody(request): JsonBody<PortCheckRequest>,
) -> Result<Json<CheckReport>, Problem> {
    Ok(Json(crate::check::run_published(&survey, &request).await?))
}
