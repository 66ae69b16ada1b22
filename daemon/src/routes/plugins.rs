//! `/v1/engines/{engine}/…`: the requests of the plugins for Podman and CNI.

use axum::extract::State;
use axum::http::StatusCode;
use diagnostic::api::{Json, JsonBody, OpenApiRouter, PathParams, Problem};
use libnetwork::Name;
use libnetwork::controller::PlugRequest;
use libnetwork::engine::RequestError;
use libnetwork::model::services::access::Claimed;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::endpoints::{attach_problem, detach_problem};
use crate::api::endpoints::AttachedEndpoint;
use crate::api::plugins::{
    AnnouncedNetwork, NewPluggedEndpoint, PluggedEndpoint, PluggedEndpoints, PluginEngine,
};
use crate::parts::Parts;
use crate::rpc::Rpc;

/// Path parameters of an engine.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct EnginePath {
    /// Name of the engine.
    #[param(inline)]
    engine: PluginEngine,
}

/// Path parameters of a container's interface.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct InterfacePath {
    /// Name of the engine.
    #[param(inline)]
    engine: PluginEngine,
    /// Id of the container in the engine.
    #[param(min_length = 1)]
    container: String,
    /// Name of the interface in the container.
    #[param(min_length = 1)]
    interface: String,
}

/// Path parameters of a network.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct NetworkPath {
    /// Name of the network.
    #[param(value_type = String, min_length = 1, max_length = 128)]
    network: Name,
}

/// Returns the routes of this module with their OpenAPI description.
pub(crate) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(plug, unplug))
        .routes(routes!(announce))
}

/// Lists the endpoints that the plugin of an engine has requested.
#[utoipa::path(get, path = "/v1/engines/{engine}/endpoints", tag = "engines", operation_id = "listPluggedEndpoints",
    params(EnginePath), responses(
    (status = 200, description = "The endpoints.", body = PluggedEndpoints),
    (status = 404, description = "There is no such engine.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
))]
async fn list(
    State(parts): State<Parts>,
    PathParams(of): PathParams<EnginePath>,
) -> Result<Json<PluggedEndpoints>, Problem> {
    let controller = parts.controller()?;
    let endpoints = parts.plugged()?.endpoints(of.engine).into_iter();
    let endpoints = endpoints.filter_map(|it| PluggedEndpoint::new(it, &controller));
    let endpoints = endpoints.collect();
    Ok(Json(PluggedEndpoints { endpoints }))
}

/// Gives a container of an engine an interface in a network.
///
/// The endpoint exists until it is removed or the network namespace of the container is destroyed.
#[utoipa::path(put, path = "/v1/engines/{engine}/endpoints/{container}/{interface}", tag = "engines", operation_id = "plugEndpoint",
    params(InterfacePath), request_body = NewPluggedEndpoint, responses(
    (status = 200, description = "The endpoint.", body = AttachedEndpoint),
    (status = 404, description = "There is no such engine or network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Another endpoint has the address or a port, no address is free, or this node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The file is not a network namespace, or no endpoint can have the interface, the address or the labels.", body = Problem, content_type = "application/problem+json"),
    (status = 500, description = "The kernel rejected the interface.", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "The tables have reached their memory limit.", body = Problem, content_type = "application/problem+json"),
))]
async fn plug(
    State(parts): State<Parts>,
    PathParams(of): PathParams<InterfacePath>,
    JsonBody(new): JsonBody<NewPluggedEndpoint>,
) -> Result<Json<AttachedEndpoint>, Problem> {
    if !new.netns.is_absolute() {
        return Err(Problem::shape("netns: the path is not absolute"));
    }
    let mut request = PlugRequest::default();
    request.plug.engine = of.engine.name().to_owned();
    request.plug.container = of.container;
    request.plug.network = new.engine_network;
    request.namespace = new.netns;
    request.interface = of.interface;
    request.names = new.names;
    request.ips = new.ips;
    request.ports = new.ports;
    request.labels = new.labels;
    if let Some(image) = &new.image {
        let of_image = image
            .labels
            .as_ref()
            .ok_or("its runtime does not describe it");
        request.claimed = Some(Claimed::take(&mut request.labels, of_image));
        let created = image
            .used_since
            .as_deref()
            .and_then(crate::engines::parse_time);
        let setting = parts.plugged()?.agent.image_labels.for_container(created);
        request.plug.inherited = setting.apply(&mut request.labels, &image.name, of_image);
    }
    request.mac = new
        .mac
        .map(|it| it.parse())
        .transpose()
        .map_err(|error| Problem::shape(format!("the MAC address is {error}")))?;
    let plugged = parts.plugged()?;
    match plugged.plug(&new.network, new.subnet, request).await {
        Ok(endpoint) => Ok(Json(AttachedEndpoint::new(endpoint, &parts.controller()?))),
        Err(RequestError::Attach(error)) => Err(attach_problem(error)),
        Err(error) => Err(Problem::undefined(error)),
    }
}

/// Removes an interface of a container of an engine.
#[utoipa::path(delete, path = "/v1/engines/{engine}/endpoints/{container}/{interface}", tag = "engines", operation_id = "unplugEndpoint",
    params(InterfacePath), responses(
    (status = 204, description = "The container has no such interface, and its address is free."),
    (status = 404, description = "There is no such engine.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
    (status = 500, description = "The kernel does not remove the interface.", body = Problem, content_type = "application/problem+json"),
))]
async fn unplug(
    State(parts): State<Parts>,
    PathParams(of): PathParams<InterfacePath>,
) -> Result<StatusCode, Problem> {
    let unplugged = parts
        .plugged()?
        .unplug(of.engine, &of.container, &of.interface)
        .await;
    unplugged.map_err(detach_problem)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Announces that a user is creating a network in Podman.
///
/// If Podman had a cluster network with this name, that network is removed from the cluster, unless it is in use.
#[utoipa::path(post, path = "/v1/engines/podman/networks/{network}", tag = "engines", operation_id = "announcePodmanNetwork",
    params(NetworkPath), responses(
    (status = 200, description = "The network can be created.", body = AnnouncedNetwork),
    (status = 404, description = "No network can have the name.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "The earlier network cannot be removed, or this node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
))]
async fn announce(
    State(parts): State<Parts>,
    PathParams(of): PathParams<NetworkPath>,
) -> Result<Json<AnnouncedNetwork>, Problem> {
    let announced = parts.plugged()?.podman.announce(of.network.as_str()).await;
    announced.map_err(Problem::defined)?;
    let free_subnet = parts.definitions.free_subnet(&of.network).await?;
    let store = &parts.definitions.network_store;
    let taken = store.taken_subnets().await?;
    let free_ipv6_subnet = store.known().default_ipv6_subnet(&of.network, &taken);
    Ok(Json(AnnouncedNetwork {
        free_subnet,
        free_ipv6_subnet,
    }))
}
