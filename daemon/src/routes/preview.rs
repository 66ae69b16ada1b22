//! `/v1/definitions/preview-network` and `preview-service`: the warnings of a change, before it is made.

use axum::extract::State;
use diagnostic::api::{Json, JsonBody, OpenApiRouter, Problem};
use libnetwork::NetworkDefinition;
use libnetwork::hosts::list::Hosts;
use libnetwork::store::{CLUSTER, Run};
use networkdb::NetworkId;
use utoipa_axum::routes;

use super::definitions::define;
use super::network_updates::write;
use super::service_definitions::warnings_of;
use crate::api::definitions::Preview;
use crate::api::networks::NetworkRequest;
use crate::api::services::ServiceRequest;
use crate::rpc::Rpc;

/// Returns the routes of this module with their OpenAPI descriptions.
pub(crate) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new()
        .routes(routes!(preview_network))
        .routes(routes!(preview_service))
}

/// Returns the warnings that a network with these settings would get. Changes nothing.
#[utoipa::path(post, path = "/v1/definitions/preview-network", tag = "definitions", operation_id = "previewNetworkDefinition",
    request_body = NetworkRequest, responses(
    (status = 200, description = "The warnings.", body = Preview),
    (status = 409, description = "The network could not get these settings.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "A setting is invalid.", body = Problem, content_type = "application/problem+json"),
))]
async fn preview_network(
    State(rpc): State<Rpc>,
    JsonBody(request): JsonBody<NetworkRequest>,
) -> Result<Json<Preview>, Problem> {
    let name = request.name.as_str();
    if rpc
        .parts
        .definitions
        .network_store
        .known()
        .find(name)
        .is_some()
    {
        // The warnings of an existing network depend only on these three settings.
        let edit = |network: &mut NetworkDefinition, hosts: &Hosts| {
            network.options.encrypted |= request.encrypted;
            network.mtu = request.mtu;
            network.labels.clone_from(&request.labels);
            network.choose_default_mtu(hosts);
            Ok(())
        };
        let warnings = write(&rpc, name, edit, Run::Dry).await?.0.warnings;
        return Ok(Json(Preview { warnings }));
    }
    let (_, details, network) = define(&rpc.parts, &request, Run::Dry).await?;
    let mut warnings = details.warnings;
    warnings.extend(super::engines::warnings_of(&rpc, &network).await?);
    Ok(Json(Preview { warnings }))
}

/// Returns the warnings that a service with these ports would get. Changes nothing.
#[utoipa::path(post, path = "/v1/definitions/preview-service", tag = "definitions", operation_id = "previewServiceDefinition",
    request_body = ServiceRequest, responses(
    (status = 200, description = "The warnings.", body = Preview),
    (status = 422, description = "A setting is invalid.", body = Problem, content_type = "application/problem+json"),
))]
async fn preview_service(
    State(rpc): State<Rpc>,
    JsonBody(new): JsonBody<ServiceRequest>,
) -> Result<Json<Preview>, Problem> {
    // The network need not exist yet, and no warning depends on it.
    let any_network = NetworkId::new(CLUSTER).expect("a short name");
    let service = new.definition(any_network).map_err(Problem::shape)?;
    let warnings = warnings_of(&rpc, &service).await?;
    Ok(Json(Preview { warnings }))
}
