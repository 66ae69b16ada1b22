//! `/v1/datapath`: desired and actual state of the data path, its repair, and the endpoints of this host.

use axum::extract::State;
use axum::http::StatusCode;
use axum::middleware::from_fn;
use diagnostic::api::{
    Json, JsonBody, NetworkPath, OpenApiRouter, PathParams, Problem, QueryParams, no_query,
};
use networkdb::{Key, NetworkId};
use overlay_sync::desired::Refusal;
use overlay_sync::driver::{DataPath, DataPathError, RegisterError};
use overlay_sync::fast_path::FastPathReport;
use overlay_sync::model::record::PeerRecord;
use overlay_sync::reconcile::QueryError;
use overlay_sync::reconcile::report::PlanReport;
use overlay_sync::reconcile::rows::RowsReport;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::api::{Endpoint, Repaired, Report};

/// Path parameters of an endpoint.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct EndpointPath {
    /// Id of the network, percent-encoded, 1 to 255 bytes of UTF-8.
    #[param(value_type = String, min_length = 1, max_length = 255)]
    network: NetworkId,
    /// Id of the endpoint, which is the key of its record, percent-encoded, 1 to 255 bytes of UTF-8.
    #[param(value_type = String, min_length = 1, max_length = 255)]
    endpoint: Key,
}

/// Selects a page of rows.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RowsQuery {
    /// Largest number of rows to return.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u16>,
    /// Start of the page: `next` of the previous page.
    cursor: Option<String>,
}

/// Options of a registration.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct PutQuery {
    /// If true, the endpoint takes over its addresses from other endpoints, because it has moved to this host or
    /// replaces those endpoints.
    #[serde(default, rename = "move")]
    #[param(default = false)]
    is_move: bool,
}

/// Number of rows in a page: first the default, then the maximum.
const ROWS: [u16; 2] = [100, 1_000];

/// Returns the routes of this module with their OpenAPI description.
pub(super) fn endpoints(path: &DataPath) -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(report))
        .routes(routes!(fast_path))
        .routes(routes!(plan))
        .routes(routes!(repair))
        .routes(routes!(delete))
        .route_layer(from_fn(no_query))
        .routes(routes!(put))
        .routes(routes!(rows))
        .with_state(path.clone())
}

/// Returns the state of the data path: desired rows, conflicts, errors and times.
///
/// Reads the kernel only for the list of leftover namespaces.
#[utoipa::path(get, path = "/v1/datapath", tag = "datapath", operation_id = "getDatapath", responses(
    (status = 200, description = "The data path.", body = Report)
))]
async fn report(State(path): State<DataPath>) -> Result<Json<Report>, Problem> {
    let networks = path.reports().await.map_err(Problem::closed)?;
    let leftovers = path.leftovers().await.map_err(problem)?;
    Ok(Json(Report {
        local: path.local(),
        networks,
        leftovers: leftovers.into_iter().collect(),
    }))
}

/// Returns the state of the fast path, with its problems and its counters.
#[utoipa::path(get, path = "/v1/fast-path", tag = "datapath", operation_id = "getFastPath", responses(
    (status = 200, description = "The fast path.", body = FastPathReport)
))]
async fn fast_path(State(path): State<DataPath>) -> Result<Json<FastPathReport>, Problem> {
    Ok(Json(path.fast_path().await.map_err(Problem::closed)?))
}

/// Compares the desired state of a network with the kernel, without changing anything.
#[utoipa::path(get, path = "/v1/datapath/{network}/plan", tag = "datapath", operation_id = "getDatapathPlan",
    params(NetworkPath), responses(
    (status = 200, description = "The actual state, and the operations that would repair the differences.", body = PlanReport),
    (status = 404, description = "This node is not attached to the network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "The network has no data path on this node.", body = Problem, content_type = "application/problem+json"),
    (status = 500, description = "The kernel rejected the request.", body = Problem, content_type = "application/problem+json"),
))]
async fn plan(
    State(path): State<DataPath>,
    PathParams(of): PathParams<NetworkPath>,
) -> Result<Json<PlanReport>, Problem> {
    Ok(Json(path.plan(&of.network).await.map_err(problem)?))
}

/// Lists the forwarding rows and neighbours of a network in pages.
///
/// Each row has its desired state, its actual state and the record it comes from. Every page reads the kernel.
#[utoipa::path(get, path = "/v1/datapath/{network}/rows", tag = "datapath", operation_id = "getDatapathRows",
    params(NetworkPath, RowsQuery), responses(
    (status = 200, description = "A page of rows.", body = RowsReport),
    (status = 400, description = "The limit or the cursor is invalid.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "This node is not attached to the network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "The network has no data path on this node.", body = Problem, content_type = "application/problem+json"),
    (status = 500, description = "The kernel rejected the request.", body = Problem, content_type = "application/problem+json"),
))]
async fn rows(
    State(path): State<DataPath>,
    PathParams(of): PathParams<NetworkPath>,
    QueryParams(query): QueryParams<RowsQuery>,
) -> Result<Json<RowsReport>, Problem> {
    let [default, max] = ROWS;
    let limit = query.limit.unwrap_or(default);
    if limit == 0 || limit > max {
        return Err(Problem::bad_request(format!("limit must be 1 to {max}")));
    }
    let after = query.cursor.unwrap_or_default();
    let rows = path.rows(&of.network, after, limit.into()).await;
    Ok(Json(rows.map_err(problem)?))
}

/// Compares the desired state of a network with the kernel and repairs all differences.
#[utoipa::path(post, path = "/v1/datapath/{network}/repair", tag = "datapath", operation_id = "repairDatapath",
    params(NetworkPath), responses(
    (status = 200, description = "The applied operations. No differences are left.", body = Repaired),
    (status = 404, description = "This node is not attached to the network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "The network has no data path on this node.", body = Problem, content_type = "application/problem+json"),
    (status = 500, description = "The kernel rejected an operation; all others were applied.", body = Problem, content_type = "application/problem+json"),
))]
async fn repair(
    State(path): State<DataPath>,
    PathParams(of): PathParams<NetworkPath>,
) -> Result<Json<Repaired>, Problem> {
    let ops = path.repair(&of.network).await.map_err(problem)?;
    Ok(Json(Repaired::of(&ops)))
}

/// Announces an endpoint on this host to the cluster.
///
/// Replaces an earlier announcement of this host with the same id. An address of another endpoint is refused unless the
/// request says that the container has moved.
#[utoipa::path(put, path = "/v1/datapath/{network}/endpoints/{endpoint}", tag = "datapath", operation_id = "putEndpoint",
    params(EndpointPath, PutQuery), request_body = Endpoint, responses(
    (status = 204, description = "Accepted by this node; the others receive it by gossip."),
    (status = 404, description = "This node is not attached to the network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "The id, the IP address or the MAC address belongs to another endpoint, or the IP address to a service or a load balancer; the network has no data path on this node; or a configured limit is reached.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The IP address or the MAC address is invalid, or no endpoint of the network can have the IP address.", body = Problem, content_type = "application/problem+json"),
))]
async fn put(
    State(path): State<DataPath>,
    PathParams(of): PathParams<EndpointPath>,
    QueryParams(query): QueryParams<PutQuery>,
    JsonBody(endpoint): JsonBody<Endpoint>,
) -> Result<StatusCode, Problem> {
    let address = endpoint.address.parse().map_err(|_| {
        Problem::shape(
            "address: expected an IP address with a prefix length, for example 10.0.1.5/24",
        )
    })?;
    let mac = endpoint.mac.parse();
    let record = PeerRecord {
        endpoint: address,
        mac: mac.map_err(|error| Problem::shape(format!("mac: {error}")))?,
        vtep: path.local(),
        moves: 0,
    };
    // Reject records that other hosts would reject.
    let record = PeerRecord::decode(&record.encode()).map_err(Problem::shape)?;
    let registered = path.register(&of.network, &of.endpoint, &record, None, query.is_move);
    registered.await.map_err(register_problem)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Announces to the cluster that an endpoint was removed.
#[utoipa::path(delete, path = "/v1/datapath/{network}/endpoints/{endpoint}", tag = "datapath", operation_id = "deleteEndpoint",
    params(EndpointPath), responses(
    (status = 204, description = "Accepted by this node; the others receive it by gossip."),
    (status = 404, description = "There is no such endpoint, or this node is not attached to the network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "The endpoint is on another host.", body = Problem, content_type = "application/problem+json"),
))]
async fn delete(
    State(path): State<DataPath>,
    PathParams(of): PathParams<EndpointPath>,
) -> Result<StatusCode, Problem> {
    let deleted = path.unregister(&of.network, &of.endpoint);
    deleted.await.map_err(register_problem)?;
    Ok(StatusCode::NO_CONTENT)
}

fn register_problem(error: RegisterError) -> Problem {
    match error {
        RegisterError::DataPath(error) => problem(error),
        RegisterError::Write(error) => error.into(),
        error => Problem::kernel(error),
    }
}

pub(crate) fn problem(error: DataPathError) -> Problem {
    match error {
        DataPathError::Ended(error) => Problem::closed(error),
        DataPathError::Query(QueryError::NotAttached(network)) => {
            Problem::network_not_attached(&network)
        }
        DataPathError::Query(
            error @ (QueryError::NoDataPath { .. }
            | QueryError::NotBalanced(_)
            | QueryError::CannotBalance(..)),
        ) => Problem::no_data_path(error),
        DataPathError::Query(QueryError::Refused(error @ Refusal::Unusable(_))) => {
            Problem::unusable_address(error)
        }
        DataPathError::Query(QueryError::Refused(error)) => Problem::address_taken(error),
        DataPathError::Query(error) => Problem::kernel(error),
        error => Problem::kernel(error),
    }
}
