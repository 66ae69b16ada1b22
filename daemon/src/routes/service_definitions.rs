//! `/v1/definitions/services`: the services of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::middleware::from_fn;
use diagnostic::Families;
use diagnostic::api::{Json, JsonBody, OpenApiRouter, PathParams, Problem, QueryParams, no_query};
use futures_util::future::join_all;
use libnetwork::model::services::ServiceDefinition;
use libnetwork::store::{Definitions, ServiceRecord, VipRequest};
use overlay_sync::model::record::Protocol;
use overlay_sync::reconcile::services::ServicesReport;
use serde::Deserialize;
use tokio::time::timeout;
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::definitions::{change_problem, create_problem, status_of};
use super::encryption::DryRunQuery;
use crate::api::cluster::{ContainerService, Health};
use crate::api::definitions::EndpointMode;
use crate::api::services::{
    ServiceChange, ServiceContainer, ServiceDetails, ServiceList, ServiceRequest,
};
use crate::parts::Parts;
use crate::rpc::{Request, Rpc};

/// Timeout for asking the data path which containers get this host's connections.
const DATA_PATH_MAX: Duration = Duration::from_secs(3);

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

/// Returns the routes of this module with their OpenAPI descriptions.
pub(crate) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new()
        .routes(routes!(list_services, create_service))
        .routes(routes!(get_service, remove_service))
        .route_layer(from_fn(no_query))
        .routes(routes!(change_service))
}

/// Lists the services of the cluster.
#[utoipa::path(get, path = "/v1/definitions/services", tag = "definitions", operation_id = "listServiceDefinitions", responses(
    (status = 200, description = "The services.", body = ServiceList)
))]
async fn list_services(State(rpc): State<Rpc>) -> Result<Json<ServiceList>, Problem> {
    let definitions = &rpc.parts.definitions;
    let mut services = describe_all(definitions, definitions.service_store.all().await?);
    mark_used(&rpc, &mut services).await;
    Ok(Json(ServiceList { services }))
}

/// Creates a service.
///
/// All live hosts must accept the service, and all of them know it when the request returns. An existing service of the
/// network is returned unchanged if it has the same name and endpoint mode, and also the VIP if the request gives one.
#[utoipa::path(post, path = "/v1/definitions/services", tag = "definitions", operation_id = "createServiceDefinition",
    request_body = ServiceRequest, responses(
    (status = 200, description = "The service exists.", body = ServiceDetails),
    (status = 201, description = "The service was created.", body = ServiceDetails),
    (status = 404, description = "There is no such network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Another service has the name, the VIP or a port, or an endpoint has the VIP.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "A setting is invalid, or the address cannot be a VIP of the network.", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "The tables have reached their memory limit. With the problem `not-stored`, the change is made, but the disk has refused it.", body = Problem, content_type = "application/problem+json"),
))]
async fn create_service(
    State(rpc): State<Rpc>,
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
    let definitions = &rpc.parts.definitions;
    let network = definitions.network_store.get(&new.network).await;
    let wanted = new
        .definition(network.map_err(change_problem)?.id())
        .map_err(Problem::shape)?;
    let created = definitions.service_store.create(&wanted, vip).await;
    let created = created.map_err(create_problem)?;
    let details = with_warnings(&rpc, created.definition).await?;
    Ok((status_of(created.is_new), details))
}

/// Returns a service of the cluster.
#[utoipa::path(get, path = "/v1/definitions/services/{network}/{service}", tag = "definitions", operation_id = "getServiceDefinition",
    params(ServicePath), responses(
    (status = 200, description = "The service.", body = ServiceDetails),
    (status = 404, description = "There is no such service.", body = Problem, content_type = "application/problem+json"),
))]
async fn get_service(
    State(rpc): State<Rpc>,
    PathParams(path): PathParams<ServicePath>,
) -> Result<Json<ServiceDetails>, Problem> {
    let definitions = &rpc.parts.definitions;
    let service = definitions
        .service_store
        .get(&path.network, &path.service)
        .await;
    let service = service.map_err(change_problem)?;
    let mut details = describe_all(definitions, vec![service]);
    mark_used(&rpc, &mut details).await;
    Ok(Json(details.remove(0)))
}

/// Replaces the changeable settings of a service.
///
/// If container labels defined the service, it stops following these labels, and stays until it is removed.
#[utoipa::path(put, path = "/v1/definitions/services/{network}/{service}", tag = "definitions", operation_id = "putServiceDefinition",
    params(ServicePath, DryRunQuery), request_body = ServiceChange, responses(
    (status = 200, description = "The changed service.", body = ServiceDetails),
    (status = 400, description = "The query is invalid, or the body is not valid JSON.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "There is no such service.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Another service has one of the ports.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "A setting is invalid.", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "The tables have reached their memory limit. With the problem `not-stored`, the change is made, but the disk has refused it.", body = Problem, content_type = "application/problem+json"),
))]
async fn change_service(
    State(rpc): State<Rpc>,
    PathParams(path): PathParams<ServicePath>,
    QueryParams(query): QueryParams<DryRunQuery>,
    JsonBody(change): JsonBody<ServiceChange>,
) -> Result<Json<ServiceDetails>, Problem> {
    let edit = change.edit().map_err(Problem::shape)?;
    let store = &rpc.parts.definitions.service_store;
    let changed = store.update(&path.network, &path.service, edit, query.run());
    with_warnings(&rpc, changed.await.map_err(change_problem)?).await
}

/// Removes a service from the cluster.
#[utoipa::path(delete, path = "/v1/definitions/services/{network}/{service}", tag = "definitions", operation_id = "removeServiceDefinition",
    params(ServicePath), responses(
    (status = 204, description = "The service was removed."),
    (status = 507, description = "The service was removed, but the disk has refused the change.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "There is no such service.", body = Problem, content_type = "application/problem+json"),
))]
async fn remove_service(
    State(Parts { definitions, .. }): State<Parts>,
    PathParams(path): PathParams<ServicePath>,
) -> Result<StatusCode, Problem> {
    let removed = definitions.remove_service(&path.network, &path.service);
    removed.await.map_err(change_problem)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the containers in the records of a network, by the keys of their services.
fn containers(
    records: &BTreeMap<String, Vec<ServiceRecord>>,
    troubles: &BTreeMap<(String, IpAddr), String>,
) -> BTreeMap<String, Vec<ServiceContainer>> {
    type Membership = (ContainerService, bool, Vec<IpAddr>);
    let mut all: BTreeMap<_, BTreeMap<&String, Membership>> = BTreeMap::new();
    for found in records.values().flatten().filter(|it| it.is_visible) {
        let record = &found.record;
        let services = all.entry((&found.host, &record.name)).or_default();
        let (service, is_ready, addresses) = services.entry(&record.service_id).or_default();
        addresses.push(record.endpoint_ip);
        *is_ready = !record.is_service_disabled;
        service.name.clone_from(&record.service_name);
        service.trouble = troubles
            .get(&(record.service_id.clone(), record.endpoint_ip))
            .cloned();
        service.health = Some(Health::in_service(
            *is_ready,
            service.trouble.is_some(),
            found.is_drained,
        ));
        service.serves = service.health == Some(Health::Ready);
    }
    let mut by_service: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for ((host, name), services) in &all {
        for (&key, (service, is_ready, addresses)) in services {
            let others = services.iter().filter(|it| *it.0 != key);
            by_service
                .entry(key.clone())
                .or_default()
                .push(ServiceContainer {
                    name: String::clone(name),
                    node: host.name().to_string(),
                    addresses: addresses.clone(),
                    ready: *is_ready,
                    health: service.health,
                    other_services: others.map(|(_, it)| it.0.clone()).collect(),
                    trouble: service.trouble.clone(),
                    ..ServiceContainer::default()
                });
        }
    }
    by_service
}

/// Sets `used` on the containers of the services with `near`: true if the data path of this host sends new connections
/// to the container. Adds a warning to these services if the data path does not answer.
async fn mark_used(rpc: &Rpc, services: &mut [ServiceDetails]) {
    let Some(parts) = rpc
        .parts
        .data_path
        .as_ref()
        .filter(|_| services.iter().any(|it| it.near))
    else {
        return;
    };
    let cause = match timeout(DATA_PATH_MAX, parts.path.services()).await {
        Ok(Ok(reports)) => return set_used(&reports, services),
        Ok(Err(_)) => "has ended".to_owned(),
        Err(_) => format!("has not answered within {} s", DATA_PATH_MAX.as_secs()),
    };
    let warning = format!("cannot tell which containers this host uses: its data path {cause}");
    for service in services.iter_mut().filter(|it| it.near) {
        service.warnings.push(warning.clone());
    }
}

fn set_used(reports: &[ServicesReport], services: &mut [ServiceDetails]) {
    let reports: BTreeMap<&str, _> = reports
        .iter()
        .flat_map(|it| &it.services)
        .map(|it| (it.id.as_str(), &it.frontends))
        .collect();
    for service in services.iter_mut().filter(|it| it.near) {
        let key = format!("{}/{}", service.network, service.name);
        let Some(frontends) = reports.get(key.as_str()).filter(|it| !it.is_empty()) else {
            continue;
        };
        let active = frontends
            .iter()
            .flat_map(|it| &it.targets)
            .filter(|(_, weight)| **weight > 0);
        let address = |text: &str| {
            text.parse()
                .ok()
                .or_else(|| Some(text.parse::<SocketAddr>().ok()?.ip()))
        };
        let used: BTreeSet<IpAddr> = active.filter_map(|(target, _)| address(target)).collect();
        for container in service.containers.iter_mut().flatten() {
            container.used = Some(container.addresses.iter().any(|it| used.contains(it)));
        }
    }
}

/// Returns a service that was just written, with its warnings.
async fn with_warnings(
    rpc: &Rpc,
    service: ServiceDefinition,
) -> Result<Json<ServiceDetails>, Problem> {
    let warnings = warnings_of(rpc, &service).await?;
    Ok(Json(ServiceDetails {
        warnings,
        ..service.into()
    }))
}

/// Returns warnings about hosts on which another program may be using one of the ports of a service.
pub(super) async fn warnings_of(
    rpc: &Rpc,
    service: &ServiceDefinition,
) -> Result<Vec<String>, Problem> {
    let ports = &service.ports;
    let hosts = rpc.parts.definitions.hosts().await?;
    let asked = hosts
        .iter()
        .filter(|it| !ports.is_empty() && it.is_up)
        .map(async |host| {
            let request = Request::PortUsers(ports.plain.clone(), ports.rules.clone());
            let asked = rpc.ask_briefly::<Vec<(Protocol, SocketAddr)>>(host, request);
            let (host, users) = asked.await;
            match users {
                Ok(users) => users.first().map(|(protocol, at)| {
                    format!(
                        "another program has {at}/{} on host {host}, and keeps it",
                        protocol.name()
                    )
                }),
                Err(error) => Some(format!(
                    "it is not known whether a program has its ports on host {host}: {error}"
                )),
            }
        });
    Ok(join_all(asked).await.into_iter().flatten().collect())
}

/// Returns the metrics that count the containers of each service. They cover the networks that this host is in, and
/// those that no running host is in, because no other host would report that these have no container.
pub(super) fn families(parts: &Parts) -> Families {
    let (db, definitions) = (&parts.db, &parts.definitions);
    let states = [
        Health::Ready,
        Health::Failing,
        Health::NotReady,
        Health::Drained,
    ];
    let states = states.map(|it| (it, it.to_string()));
    let mut families = Families::default();
    let mut rows = Vec::new();
    let services = describe_all(definitions, definitions.service_store.known());
    let networks = definitions.network_store.known();
    let is_known =
        |it: &&ServiceDetails| it.containers.is_some() || db.peers(&it.network).is_empty();
    for service in services.iter().filter(is_known) {
        let id = service.network.as_str();
        let name = service.name.as_str();
        let network = networks.find(id).map_or(id, |it| it.name.as_str());
        for (health, state) in &states {
            let all = service.containers.iter().flatten();
            let count = all.filter(|it| it.health == Some(*health)).count();
            rows.push((
                [("network", network), ("service", name), ("state", state)],
                count as f64,
            ));
        }
    }
    families.labelled_gauges(
        "service_containers",
        "Running containers of each service, by the names of network and service.",
        rows.iter().map(|(labels, count)| (&labels[..], *count)),
    );
    let mut crashing = BTreeMap::new();
    let of_host = crate::rpc::containers::crashing(parts);
    let known = services
        .iter()
        .map(|it| (it.network.as_str(), it.name.as_str()));
    crashing.extend(known.map(|it| (it, 0.0)));
    for container in &of_host {
        for service in &container.services {
            *crashing
                .entry((&container.network, &service.name))
                .or_default() += 1.0;
        }
    }
    let rows = Vec::from_iter(crashing.into_iter().map(|((id, service), count)| {
        let network = networks.find(id).map_or(id, |it| it.name.as_str());
        ([("network", network), ("service", service)], count)
    }));
    families.labelled_gauges(
        "service_containers_crashing",
        "Containers of each service that keep crashing on this host, whether or not they run at the moment.",
        rows.iter().map(|(labels, count)| (&labels[..], *count)),
    );
    families
}

/// Returns the services with their containers, sorted by key.
fn describe_all(
    definitions: &Definitions,
    mut services: Vec<ServiceDefinition>,
) -> Vec<ServiceDetails> {
    let troubles = definitions.backends.trouble_causes();
    let mut all = Vec::new();
    services.sort_by_cached_key(ServiceDefinition::key);
    for services in services.chunk_by(|one, other| one.network == other.network) {
        let records = definitions.service_records(&services[0].network);
        let mut known = records.map(|it| containers(&it, &troubles));
        for service in services {
            let mut details = ServiceDetails::from(service.clone());
            let own = known.as_mut().map(|it| it.remove(&service.key()));
            details.containers = own.map(Option::unwrap_or_default);
            all.push(details);
        }
    }
    all
}
