//! `/v1/definitions/services`: the services of the cluster.

use std::collections::BTreeMap;

use agent::api::definitions::EndpointMode;
use agent::api::services::{
    ServiceChange, ServiceContainer, ServiceDetails, ServiceList, ServiceRequest,
};
use axum::extract::State;
use axum::http::StatusCode;
use axum::middleware::from_fn;
use diagnostic::api::{Json, JsonBody, OpenApiRouter, PathParams, Problem, no_query};
use libnetwork::cluster::{self, Definitions, ServiceRecord, VipRequest};
use libnetwork::hosts::Capability;
use libnetwork::services::{ServiceOptions, checked_ports};
use libnetwork::{Name, ServiceDefinition};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::definitions::{change_problem, create_problem, reply};

/// Path parameters of a service.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct ServicePath {
    /// Id or name of the network.
    #[param(min_length = 1, max_length = 255)]
    network: String,
    /// Name of the service.
    #[param(min_length = 1, max_length = 255)]
    service: String,
}

/// Returns all endpoints with their part of the document.
pub(crate) fn endpoints(definitions: &Definitions) -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(list_services, create_service))
        .routes(routes!(get_service, change_service, remove_service))
        .route_layer(from_fn(no_query))
        .with_state(definitions.clone())
}

/// Lists the services of the cluster.
#[utoipa::path(get, path = "/v1/definitions/services", tag = "definitions", operation_id = "listServiceDefinitions", responses(
    (status = 200, description = "The services.", body = ServiceList)
))]
async fn list_services(
    State(definitions): State<Definitions>,
) -> Result<Json<ServiceList>, Problem> {
    let mut list = ServiceList::default();
    let services = definitions.services().await?;
    for services in services.chunk_by(|one, other| one.network == other.network) {
        let records = definitions.service_records(&services[0].network);
        let details = services
            .iter()
            .map(|it| with_containers(it.clone(), records.as_ref()));
        list.services.extend(details);
    }
    Ok(Json(list))
}

/// Creates a service.
///
/// All live hosts have to accept it, and know it afterwards. If the network has a service with the name and the endpoint mode,
/// and with the VIP if it is given, that is returned as it is.
#[utoipa::path(post, path = "/v1/definitions/services", tag = "definitions", operation_id = "createServiceDefinition",
    request_body = ServiceRequest, responses(
    (status = 200, description = "The service exists.", body = ServiceDetails),
    (status = 201, description = "The service was created.", body = ServiceDetails),
    (status = 404, description = "There is no such network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Another service has the name, the VIP or a port, an endpoint has the VIP, or hosts need an upgrade for it.", body = Problem, content_type = "application/problem+json"),
    (status = 413, description = "The body is too large.", body = Problem, content_type = "application/problem+json"),
    (status = 415, description = "The body is not JSON.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "A setting is invalid, or the address cannot be a VIP of the network.", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "The tables have reached their memory limit.", body = Problem, content_type = "application/problem+json"),
))]
async fn create_service(
    State(definitions): State<Definitions>,
    JsonBody(new): JsonBody<ServiceRequest>,
) -> Result<(StatusCode, Json<ServiceDetails>), Problem> {
    let vip = match (new.endpoint_mode, new.vip) {
        (EndpointMode::Vip, None) => VipRequest::Any,
        (EndpointMode::Vip, Some(vip)) => VipRequest::Fixed(vip),
        (EndpointMode::Dnsrr, None) => VipRequest::None,
        (EndpointMode::Dnsrr, Some(_)) => {
            return Err(Problem::shape(
                "a service with the endpoint mode dnsrr has no VIP",
            ));
        }
    };
    let mut options = ServiceOptions::default();
    options.check = new.check;
    let new = cluster::NewService {
        network: new.network,
        name: new.name,
        vip,
        settings: cluster::ServiceSettings {
            aliases: new.aliases,
            ports: checked_ports(new.ports).map_err(Problem::shape)?,
        },
    };
    let created = definitions.create_service_with(&new, &options).await;
    let (status, Json(service)) = reply(created.map_err(create_problem)?);
    Ok((status, with_warnings(&definitions, service).await?))
}

/// Returns a service of the cluster.
#[utoipa::path(get, path = "/v1/definitions/services/{network}/{service}", tag = "definitions", operation_id = "getServiceDefinition",
    params(ServicePath), responses(
    (status = 200, description = "The service.", body = ServiceDetails),
    (status = 404, description = "There is no such service.", body = Problem, content_type = "application/problem+json"),
))]
async fn get_service(
    State(definitions): State<Definitions>,
    PathParams(path): PathParams<ServicePath>,
) -> Result<Json<ServiceDetails>, Problem> {
    let service = definitions.service(&path.network, &path.service).await;
    let service = service.map_err(change_problem)?;
    let records = definitions.service_records(&service.network);
    Ok(Json(with_containers(service, records.as_ref())))
}

/// Replaces the settings of a service that can change.
///
/// A service that labels have defined no longer follows them, and stays until it is removed.
#[utoipa::path(put, path = "/v1/definitions/services/{network}/{service}", tag = "definitions", operation_id = "putServiceDefinition",
    params(ServicePath), request_body = ServiceChange, responses(
    (status = 200, description = "The changed service.", body = ServiceDetails),
    (status = 404, description = "There is no such service.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Another service has a port.", body = Problem, content_type = "application/problem+json"),
    (status = 413, description = "The body is too large.", body = Problem, content_type = "application/problem+json"),
    (status = 415, description = "The body is not JSON.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "A setting is invalid.", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "The tables have reached their memory limit.", body = Problem, content_type = "application/problem+json"),
))]
async fn change_service(
    State(definitions): State<Definitions>,
    PathParams(path): PathParams<ServicePath>,
    JsonBody(change): JsonBody<ServiceChange>,
) -> Result<Json<ServiceDetails>, Problem> {
    let ports = checked_ports(change.ports).map_err(Problem::shape)?;
    let ServicePath { network, service } = &path;
    let changed = definitions.edit_service(network, service, |held, options| {
        let previous = change.previous.as_ref();
        let (aliases, before) = (
            previous.map(|it| &it.aliases[..]),
            previous.map(|it| &it.ports[..]),
        );
        apply_difference(&mut held.aliases, aliases, &change.aliases, Name::eq);
        apply_difference(&mut held.ports, before, &ports, |one, two| {
            (one.protocol, one.published_port) == (two.protocol, two.published_port)
        });
        options.check = change.check.clone().unwrap_or(options.check.take());
    });
    with_warnings(&definitions, changed.await.map_err(change_problem)?.into()).await
}

/// Removes and adds what differs between two lists. An item replaces its `rival`. Without the first list, it replaces all.
fn apply_difference<T: Clone + PartialEq>(
    held: &mut Vec<T>,
    before: Option<&[T]>,
    after: &[T],
    is_rival: impl Fn(&T, &T) -> bool,
) {
    let Some(before) = before.filter(|it| it != held) else {
        return after.clone_into(held);
    };
    let added = after.iter().filter(|it| !before.contains(it));
    let removed = before.iter().filter(|it| !after.contains(it));
    let named = added.clone().chain(removed);
    held.retain(|own| !named.clone().any(|it| is_rival(it, own)));
    held.extend(added.cloned());
}

/// Removes a service from the cluster.
#[utoipa::path(delete, path = "/v1/definitions/services/{network}/{service}", tag = "definitions", operation_id = "removeServiceDefinition",
    params(ServicePath), responses(
    (status = 204, description = "The service was removed."),
    (status = 404, description = "There is no such service.", body = Problem, content_type = "application/problem+json"),
))]
async fn remove_service(
    State(definitions): State<Definitions>,
    PathParams(path): PathParams<ServicePath>,
) -> Result<StatusCode, Problem> {
    let removed = definitions.remove_service(&path.network, &path.service);
    removed.await.map_err(change_problem)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Describes a service. `records` has those of its network, if this host knows them.
fn with_containers(
    service: ServiceDefinition,
    records: Option<&BTreeMap<String, Vec<ServiceRecord>>>,
) -> ServiceDetails {
    let containers = records.map(|records| {
        let mut all: BTreeMap<_, ServiceContainer> = BTreeMap::new();
        let own = records.get(&service.key()).into_iter().flatten();
        for ServiceRecord { record, host, .. } in own.filter(|it| it.is_visible) {
            let container = all.entry((host, &record.name)).or_default();
            (container.name, container.node) = (record.name.clone(), host.name().to_string());
            container.addresses.push(record.endpoint_ip);
            container.ready = !record.is_service_disabled;
        }
        all.into_values().collect()
    });
    let mut details = ServiceDetails::from(service);
    details.containers = containers;
    details
}

/// Names the hosts that do not open the ports of a service.
async fn with_warnings(
    definitions: &Definitions,
    mut service: ServiceDetails,
) -> Result<Json<ServiceDetails>, Problem> {
    if !service.definition.ports.is_empty()
        && let Err(old) = definitions.require(Capability::Services).await?
    {
        let hosts = old.host_list();
        let warning = format!("its ports are closed on hosts with an older version: {hosts}");
        service.warnings.push(warning);
    }
    Ok(Json(service))
}
