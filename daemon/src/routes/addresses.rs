//! `/v1/addresses`: assigns addresses to this host's endpoints, so that each address is unique in the cluster.

use axum::extract::State;
use axum::http::StatusCode;
use diagnostic::api::{Json, JsonBody, OpenApiRouter, PathParams, Problem};
use libnetwork::model::ipam::pool::FixedAddressError;
use libnetwork::store::ChangeError;
use libnetwork::store::leases::AssignError;
use networkdb::internal::engine::ConsentError;
use networkdb::{Key, NetworkId};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::api::addresses::{AddressRequest, Addresses, Assigned};
use crate::parts::Parts;
use crate::routes::definitions::change_problem;
use crate::rpc::Rpc;

/// Path parameters of an endpoint.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct EndpointPath {
    /// Id or name of the network.
    #[param(min_length = 1, max_length = 255)]
    network: String,
    /// Id of the endpoint, percent-encoded, 1 to 255 bytes of UTF-8.
    #[param(value_type = String, min_length = 1, max_length = 255)]
    endpoint: Key,
}

/// Returns the routes of this module with their OpenAPI description.
pub(crate) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(assign, release))
}

/// Lists the endpoints of this host that have addresses.
#[utoipa::path(get, path = "/v1/addresses", tag = "addresses", operation_id = "listAddresses", responses(
    (status = 200, description = "The endpoints.", body = Addresses)
))]
async fn list(State(parts): State<Parts>) -> Result<Json<Addresses>, Problem> {
    let endpoints = parts.addresses()?.endpoints().into_iter();
    let endpoints = endpoints.map(Into::into).collect();
    Ok(Json(Addresses { endpoints }))
}

/// Gives an address of a defined network to an endpoint of this host.
///
/// No other endpoint of the cluster has the same address. An endpoint that already has an address keeps it, even while
/// its container is stopped. The address is stored on the disk of this host before the request returns.
#[utoipa::path(put, path = "/v1/addresses/{network}/{endpoint}", tag = "addresses", operation_id = "putAddress",
    params(EndpointPath), request_body = AddressRequest, responses(
    (status = 200, description = "The addresses of the endpoint.", body = Assigned),
    (status = 404, description = "The network is not defined, or this node is not attached to it.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Another endpoint has the address, no address is free, another network has the VNI, or this node has no state directory.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "No endpoint of the network can have the address.", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "The tables have reached their memory limit.", body = Problem, content_type = "application/problem+json"),
))]
async fn assign(
    State(parts): State<Parts>,
    PathParams(EndpointPath { network, endpoint }): PathParams<EndpointPath>,
    JsonBody(request): JsonBody<AddressRequest>,
) -> Result<Json<Assigned>, Problem> {
    parts.require_state_dir()?;
    let addresses = parts.addresses()?;
    let network = parts.definitions.network_store.get(&network).await;
    let network = network.map_err(change_problem)?;
    let id = network.id();
    // Require that this node is attached. Otherwise other hosts could remove the network while the endpoint uses it.
    if !parts.db.is_attached(&id) {
        return Err(Problem::network_not_attached(&id));
    }
    let known = parts.definitions.network_store.known();
    if let Some(conflict) = known.attach_conflict(&network, &[]) {
        return Err(Problem::defined(format!(
            "{conflict}, because both were created during a partition; use that network, or create another one"
        )));
    }
    // Join the network before an endpoint uses it. From then on the network stays defined, even if another host removes
    // it at the same moment, for example on the other side of a partition.
    let kept = parts.definitions.network_store.join(&network).await;
    kept.map_err(change_problem)?;
    let assigned = addresses.assign(&id, network.subnets, &endpoint, None, request.ip);
    Ok(Json(Assigned {
        addresses: assigned.await.map_err(assign_problem)?,
        network: id,
        endpoint,
    }))
}

/// Frees the addresses of an endpoint that was deleted.
///
/// Does nothing if the endpoint has no addresses. If the definition of the network was removed, give the network by id.
#[utoipa::path(delete, path = "/v1/addresses/{network}/{endpoint}", tag = "addresses", operation_id = "deleteAddress",
    params(EndpointPath), responses(
    (status = 204, description = "The addresses are free."),
    (status = 404, description = "There is no such network.", body = Problem, content_type = "application/problem+json"),
))]
async fn release(
    State(parts): State<Parts>,
    PathParams(EndpointPath { network, endpoint }): PathParams<EndpointPath>,
) -> Result<StatusCode, Problem> {
    let addresses = parts.addresses()?;
    let id = match parts.definitions.network_store.get(&network).await {
        Ok(network) => network.id(),
        Err(error @ ChangeError::Undefined(_)) => {
            let used = addresses.endpoints().into_iter();
            let mut used = used.map(|used| used.network);
            let id = NetworkId::new(network).ok();
            let id = id.filter(|id| used.any(|used| used == *id));
            id.ok_or_else(|| change_problem(error))?
        }
        Err(error) => return Err(change_problem(error)),
    };
    addresses.release(&id, &endpoint).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) fn assign_problem(error: AssignError) -> Problem {
    match error {
        AssignError::Fixed(
            FixedAddressError::Outside(_)
            | FixedAddressError::Reserved(_)
            | FixedAddressError::Paired { .. }
            | FixedAddressError::Auxiliary { .. },
        ) => Problem::unusable_address(error),
        AssignError::Fixed(_)
        | AssignError::HasAddress(_)
        | AssignError::Taken(_)
        | AssignError::Held { .. }
        | AssignError::Exhausted => Problem::address_taken(error),
        AssignError::Write(error) => error.into(),
        AssignError::Request(ConsentError::NotReady) => Problem::starting(error),
        AssignError::Request(ConsentError::Timeout { .. }) => {
            Problem::no_consent(error).with_retry()
        }
        AssignError::Request(_) | _ => Problem::no_consent(error),
    }
}
