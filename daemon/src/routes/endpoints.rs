//! `/v1/endpoints`: the containers of this host that are attached to networks.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use diagnostic::api::{Json, JsonBody, OpenApiRouter, PathParams, Problem};
use libnetwork::controller::{self, AttachError, CreateError, DetachError, NewEndpoint};
use libnetwork::drivers::Remote;
use libnetwork::fault::shown;
use libnetwork::model::services::access::Claimed;
use libnetwork::store::leases::AssignError;
use libnetwork::{Controller, Name};
use networkdb::WriteError;
use overlay_sync::driver::RegisterError;
use serde::Deserialize;
use tracing::warn;
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::datapath;
use crate::api::endpoints::{
    AttachedEndpoint, AttachedEndpoints, EndpointAccess, NewAttachedEndpoint,
};
use crate::api::networks::{NetworkDetails, NetworkRequest};
use crate::api::services::Membership;
use crate::parts::Parts;
use crate::routes::addresses::assign_problem;
use crate::routes::definitions::change_problem;
use crate::rpc::Rpc;

/// Path parameters of an endpoint.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct EndpointPath {
    /// Id or name of the network.
    #[param(min_length = 1, max_length = 255)]
    pub(super) network: String,
    /// Name of the endpoint: up to 128 letters, digits, `_`, `.` and `-`.
    #[param(value_type = String, min_length = 1, max_length = 128)]
    pub(super) endpoint: String,
}

impl Parts {
    /// Creates a network of this host.
    pub(crate) async fn create_network(
        &self,
        new: NetworkRequest,
    ) -> Result<(StatusCode, Json<NetworkDetails>), Problem> {
        if new.vni.is_some() || new.mtu.is_some() || !new.labels.is_empty() {
            return Err(Problem::shape(
                "a network of one host has no VNI, MTU and labels",
            ));
        }
        if !new.icc && new.driver != "bridge" {
            return Err(Problem::shape(
                "icc: only the driver bridge can separate its containers",
            ));
        }
        let controller = self.controller()?;
        if let Some(existing) = self.network(new.name.as_str())
            && existing.driver == new.driver
            && (existing.internal, existing.icc) == (new.internal, new.icc)
            && new
                .subnets
                .is_none_or(|subnets| subnets == existing.subnets)
        {
            return Ok((StatusCode::OK, Json(existing)));
        }
        if !controller.has_driver(&new.driver) {
            let plugin = Remote::find(&self.db.clone().into(), &new.driver).await;
            controller.add_driver(Arc::new(plugin.map_err(Problem::shape)?));
        }
        let created = controller.create_network(controller::NewNetwork {
            name: new.name,
            driver: new.driver,
            subnets: new.subnets,
            internal: new.internal,
            icc: new.icc,
        });
        let created = NetworkDetails::of_host(created.await.map_err(create_problem)?);
        let created = created.ok_or_else(|| Problem::shape("the driver has no networks"))?;
        Ok((StatusCode::CREATED, Json(created)))
    }

    /// Removes a network of this host.
    pub(crate) async fn remove_network(&self, network: &NetworkDetails) -> Result<(), Problem> {
        let removed = self.controller()?.remove_network(network.id.as_str()).await;
        removed.map_err(detach_problem)
    }

    /// Disconnects all containers, and removes the networks of this host.
    pub(crate) async fn clear(&self) -> Result<(), Problem> {
        let (Ok(controller), docker) = (self.controller(), self.docker().ok()) else {
            return Ok(());
        };
        let revoked = self.plugged()?.users.revoke_all().await;
        revoked.map_err(|error| Problem::kernel(format!("{error:#}")))?;
        if let Some(docker) = &docker {
            // Pause the Docker reconciler, which would otherwise connect the containers again.
            docker.pause().await;
        }
        let podman = self.plugged()?.podman;
        podman.pause().await;
        let cleared = controller.clear().await.map_err(detach_problem);
        if cleared.is_err() {
            podman.connect().await?;
        } else if let Err(error) = podman.remove().await {
            warn!(%error, "cannot remove the networks from Podman");
        }
        match docker {
            Some(docker) if cleared.is_err() => docker.connect().await?,
            Some(docker) => {
                if let Err(error) = docker.remove().await {
                    warn!(%error, "cannot remove the networks from Docker");
                    if let Err(error) = docker.remove_plugin().await {
                        warn!(%error, "cannot remove the plugin for swarm from Docker");
                    }
                }
            }
            None => {}
        }
        cleared
    }
}

/// Returns the routes of this module with their OpenAPI description.
pub(crate) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(attach, detach))
        .routes(routes!(join_service))
}

/// Lists the containers of this host that are attached to networks.
#[utoipa::path(get, path = "/v1/endpoints", tag = "endpoints", operation_id = "listEndpoints", responses(
    (status = 200, description = "The endpoints.", body = AttachedEndpoints),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
))]
async fn list(State(parts): State<Parts>) -> Result<Json<AttachedEndpoints>, Problem> {
    let controller = parts.controller()?;
    let endpoints = controller.endpoints().into_iter();
    let endpoints = endpoints.map(|endpoint| AttachedEndpoint::new(endpoint, &controller));
    let endpoints = endpoints.collect();
    Ok(Json(AttachedEndpoints { endpoints }))
}

/// Attaches a container of this host to a network.
///
/// Creates an interface in the network namespace of the container, with an address that no other container of the
/// cluster has. The endpoint exists until it is detached or the namespace is destroyed. Repeating the request returns
/// the same endpoint.
#[utoipa::path(put, path = "/v1/endpoints/{network}/{endpoint}", tag = "endpoints", operation_id = "attachEndpoint",
    params(EndpointPath), request_body = NewAttachedEndpoint, responses(
    (status = 200, description = "The endpoint.", body = AttachedEndpoint),
    (status = 404, description = "The network is not defined.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Another endpoint has the name or the address, no address is free, another network of the container has common addresses, or this node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The file is not a network namespace, or no endpoint can have the name, the address or the access.", body = Problem, content_type = "application/problem+json"),
    (status = 500, description = "The kernel rejected the interface.", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "The tables have reached their memory limit.", body = Problem, content_type = "application/problem+json"),
))]
async fn attach(
    State(parts): State<Parts>,
    PathParams(of): PathParams<EndpointPath>,
    JsonBody(new): JsonBody<NewAttachedEndpoint>,
) -> Result<Json<AttachedEndpoint>, Problem> {
    let name = Name::try_from(of.endpoint).map_err(Problem::shape)?;
    if !new.netns.is_absolute() {
        return Err(Problem::shape("netns: the path is not absolute"));
    }
    let read = |it: EndpointAccess| Claimed::of_flags(it.identity.as_deref(), it.allow.as_deref());
    let claimed = new.access.map(read).transpose().map_err(Problem::shape)?;
    let new = NewEndpoint {
        aliases: new.aliases,
        ip: new.ip,
        ports: new.ports,
        ..NewEndpoint::new(name, new.netns)
    };
    let controller = parts.controller()?;
    if let Some(claimed) = &claimed {
        let checked = controller.check_access(&of.network, &new.namespace, claimed);
        checked.await.map_err(attach_problem)?;
    }
    let attached = controller.attach(&of.network, new).await;
    let attached = attached.map_err(attach_problem)?;
    if let Some(claimed) = claimed {
        let set = controller.claim(&attached, claimed).await;
        set.map_err(attach_problem)?;
    }
    Ok(Json(AttachedEndpoint::new(attached, &controller)))
}

/// Detaches a container of this host from a network.
#[utoipa::path(delete, path = "/v1/endpoints/{network}/{endpoint}", tag = "endpoints", operation_id = "detachEndpoint",
    params(EndpointPath), responses(
    (status = 204, description = "The container has no interface in the network, and its address is free."),
    (status = 404, description = "There is no such endpoint on this host.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
    (status = 500, description = "The kernel does not remove the interface.", body = Problem, content_type = "application/problem+json"),
))]
async fn detach(
    State(parts): State<Parts>,
    PathParams(of): PathParams<EndpointPath>,
) -> Result<StatusCode, Problem> {
    let detached = parts.controller()?.detach(&of.network, &of.endpoint).await;
    detached.map_err(detach_problem)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Adds an endpoint of this host to a service of its network.
///
/// The endpoint gets requests as soon as it is ready, until it is detached. Containers of an engine use labels instead.
#[utoipa::path(put, path = "/v1/endpoints/{network}/{endpoint}/service", tag = "endpoints", operation_id = "joinService",
    params(EndpointPath), request_body = Membership, responses(
    (status = 204, description = "The endpoint is in the service."),
    (status = 404, description = "There is no such service, or no such endpoint on this host.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The name is invalid, or the container belongs to an engine.", body = Problem, content_type = "application/problem+json"),
))]
async fn join_service(
    State(parts): State<Parts>,
    PathParams(of): PathParams<EndpointPath>,
    JsonBody(wanted): JsonBody<Membership>,
) -> Result<StatusCode, Problem> {
    let controller = parts.controller()?;
    let service = parts
        .definitions
        .service_store
        .get(&of.network, wanted.service.as_str());
    let service = service.await.map_err(change_problem)?;
    let endpoint = find_endpoint(&controller, service.network.as_str(), &of.endpoint)?;
    if endpoint.engine().is_some() {
        return Err(Problem::shape(
            "a container of an engine joins with the label networkdb.service",
        ));
    }
    let joined = controller.join_service(&endpoint, service.name).await;
    joined.map_err(attach_problem)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the endpoint called `name` in the network with the id `network`.
pub(super) fn find_endpoint(
    controller: &Controller,
    network: &str,
    name: &str,
) -> Result<controller::Endpoint, Problem> {
    let mut endpoints = controller.endpoints().into_iter();
    let found = endpoints.find(|it| it.network.as_str() == network && it.name.as_str() == name);
    let missing = || format!("this host has no endpoint {} in that network", shown(name));
    found.ok_or_else(|| Problem::unknown_endpoint(missing()))
}

pub(super) fn attach_problem(error: AttachError) -> Problem {
    match error {
        AttachError::NoNetwork(_) => Problem::undefined(error),
        AttachError::Network(error) => change_problem(error),
        AttachError::Conflict(_) | AttachError::Overlap { .. } => Problem::defined(error),
        AttachError::Exists { .. }
        | AttachError::Attached(_)
        | AttachError::PortTaken { .. }
        | AttachError::MacTaken { .. } => Problem::address_taken(error),
        AttachError::NoPorts(_) | AttachError::Request(_) => Problem::shape(error),
        AttachError::Namespace { .. }
        | AttachError::HostNamespace(_)
        | AttachError::OwnNamespace(_) => Problem::namespace(error),
        // The endpoint is removed again, so the change is not made.
        AttachError::Address(AssignError::Write(WriteError::NotStored { reason }))
        | AttachError::Write(WriteError::NotStored { reason })
        | AttachError::Register(RegisterError::Write(WriteError::NotStored { reason })) => {
            Problem::closed(format!(
                "nothing is attached, because the disk of this host refuses writes: {reason}"
            ))
        }
        AttachError::Address(error) => assign_problem(error),
        AttachError::DataPath(error) | AttachError::Register(RegisterError::DataPath(error)) => {
            datapath::problem(error)
        }
        AttachError::Write(error) | AttachError::Register(RegisterError::Write(error)) => {
            error.into()
        }
        AttachError::Detach(error) => detach_problem(error),
        AttachError::Kernel(_) | AttachError::Register(_) | _ => Problem::kernel(error),
    }
}

fn create_problem(error: CreateError) -> Problem {
    match error {
        CreateError::Exists(_) | CreateError::NoSubnet => Problem::defined(error),
        CreateError::NoDriver(_) => Problem::shape(error),
        CreateError::Driver(error) => attach_problem(error),
        CreateError::Write(error) => error.into(),
        _ => Problem::kernel(error),
    }
}

pub(super) fn detach_problem(error: DetachError) -> Problem {
    match error {
        DetachError::InUse(_) => Problem::network_in_use(error),
        DetachError::Missing(error) => Problem::unknown_endpoint(error),
        DetachError::Write(error) => error.into(),
        DetachError::Kernel(_) | _ => Problem::kernel(error),
    }
}
