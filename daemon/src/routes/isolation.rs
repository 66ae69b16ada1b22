//! Sets the access of an endpoint to an isolated network.

use axum::extract::State;
use axum::http::StatusCode;
use diagnostic::api::{JsonBody, OpenApiRouter, PathParams, Problem};
use libnetwork::model::services::access::Claimed;
use utoipa_axum::routes;

use super::endpoints::{EndpointPath, attach_problem, find_endpoint};
use crate::api::endpoints::EndpointAccess;
use crate::parts::Parts;
use crate::rpc::Rpc;

/// Returns the routes of this module with their OpenAPI descriptions.
pub(crate) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new().routes(routes!(set_access))
}

/// Sets the identity of an endpoint of this host in an isolated network, and the clients that it admits.
///
/// A container of an engine uses the labels `networkdb.identity` and `networkdb.allow` instead.
#[utoipa::path(put, path = "/v1/endpoints/{network}/{endpoint}/access", tag = "endpoints", operation_id = "setEndpointAccess",
    params(EndpointPath), request_body = EndpointAccess, responses(
    (status = 204, description = "The rules of this host enforce the new access."),
    (status = 404, description = "There is no such endpoint on this host.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "A field of the body is malformed, no network of the container is isolated although `allow` turns clients away, or the container belongs to an engine.", body = Problem, content_type = "application/problem+json"),
))]
async fn set_access(
    State(parts): State<Parts>,
    PathParams(of): PathParams<EndpointPath>,
    JsonBody(wanted): JsonBody<EndpointAccess>,
) -> Result<StatusCode, Problem> {
    let controller = parts.controller()?;
    let network = parts.network_id(&of.network);
    let claimed = Claimed::of_flags(wanted.identity.as_deref(), wanted.allow.as_deref());
    let claimed = claimed.map_err(Problem::shape)?;
    let network = network
        .as_ref()
        .map_or(of.network.as_str(), |it| it.as_str());
    let endpoint = find_endpoint(&controller, network, &of.endpoint)?;
    if endpoint.engine().is_some() {
        return Err(Problem::shape(
            "a container of an engine has the labels networkdb.identity and networkdb.allow",
        ));
    }
    let checked = controller.check_access(network, &endpoint.namespace, &claimed);
    checked.await.map_err(attach_problem)?;
    let set = controller.claim(&endpoint, claimed).await;
    set.map(|()| StatusCode::NO_CONTENT).map_err(attach_problem)
}
