//! `/v1/definitions` and `/v1/hosts`: the networks and hosts of the cluster.

use std::time::Duration;

use axum::extract::{FromRef, State};
use axum::http::StatusCode;
use axum::middleware::from_fn;
use diagnostic::api::{Json, JsonBody, OpenApiRouter, PathParams, Problem, no_query};
use libnetwork::NetworkDefinition;
use libnetwork::hosts::list::UnfitHosts;
use libnetwork::hosts::underlay::HIDES_ROUTES;
use libnetwork::model::networks::NetworkDraft;
use libnetwork::model::services::ServiceConflict;
use libnetwork::store::{ChangeError, CreateError, Definitions, EncryptionError, Run};
use networkdb::internal::engine::ConsentError;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::api::definitions;
use crate::api::hosts::{Host, Hosts};
use crate::api::networks::{NetworkDetails, NetworkList, NetworkRequest};
use crate::findings::tables::underlay::{hidden_routes, mtu_problem};
use crate::parts::Parts;
use crate::rpc::Rpc;
use crate::text::directory::named;

/// Interval between two attempts to remove a network that hosts are still attached to.
const REMOVAL_PERIOD: Duration = Duration::from_millis(100);
/// Limit on the retries of a network's removal.
const REMOVALS_MAX: u32 = 40;

/// Path parameters of a network.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct NetworkPath {
    /// Id or name of the network. A `GET` of the network also accepts its id in the Docker engine of this host.
    #[param(min_length = 1, max_length = 255)]
    pub(super) network: String,
}

impl FromRef<Rpc> for Parts {
    fn from_ref(rpc: &Rpc) -> Self {
        rpc.parts.clone()
    }
}

/// Returns the routes of this module with their OpenAPI descriptions.
pub(crate) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new()
        .routes(routes!(list_networks, create_network))
        .routes(routes!(check_network))
        .routes(routes!(get_network, remove_network))
        .routes(routes!(list_hosts))
        .route_layer(from_fn(no_query))
}

/// Lists the hosts of the cluster, with their versions and capabilities.
#[utoipa::path(get, path = "/v1/hosts", tag = "node", operation_id = "listHosts", responses(
    (status = 200, description = "The hosts.", body = Hosts)
))]
async fn list_hosts(State(parts): State<Parts>) -> Result<Json<Hosts>, Problem> {
    let known = parts.definitions.hosts().await?;
    let hosts = known.iter().cloned().map(|host| Host {
        node: host.id.name().clone(),
        name: host.name,
        address: host.address,
        up: host.is_up,
        drained: parts.definitions.membership.is_drained(&host.id),
        version: host.version,
        capabilities: host.capabilities,
        mtu: host.underlay.as_ref().and_then(|it| it.mtu),
        data_path_port: host.underlay.as_ref().and_then(|it| it.port),
        routes: host.underlay.map(|it| it.routes).unwrap_or_default(),
        sole_networks: match host.is_up {
            true => Vec::new(),
            false => super::last_copies::held_only_by(&parts, &[host.id]),
        },
    });
    let hosts = hosts.collect();
    Ok(Json(Hosts { hosts }))
}

/// Lists the networks of the cluster and of this host.
#[utoipa::path(get, path = "/v1/definitions/networks", tag = "definitions", operation_id = "listNetworkDefinitions", responses(
    (status = 200, description = "The networks.", body = NetworkList)
))]
async fn list_networks(State(parts): State<Parts>) -> Result<Json<NetworkList>, Problem> {
    // Ask first, because the definitions can arrive between the two reads.
    let incomplete = parts.definitions.membership.lacks_definitions().await?;
    let networks = parts.definitions.network_store.all().await?;
    let networks = networks.iter().cloned().map(Into::into);
    let of_host = parts.networks();
    let networks = networks.chain(of_host).collect();
    Ok(Json(NetworkList {
        networks,
        incomplete,
    }))
}

/// Creates a network.
///
/// With the driver `overlay`, all live hosts must accept the network, and all of them know it when the request returns.
/// An existing network is returned unchanged if it has the same name and driver, and also the VNI, the subnets and the
/// address options that the request gives.
///
/// `warnings` lists the requested settings that an existing network lacks, the routes of hosts that the subnets hide,
/// the hosts whose MTU is too small for the network, and the container engines in which it cannot be created.
#[utoipa::path(post, path = "/v1/definitions/networks", tag = "definitions", operation_id = "createNetworkDefinition",
    request_body = NetworkRequest, responses(
    (status = 200, description = "The network exists.", body = NetworkDetails),
    (status = 201, description = "The network was created.", body = NetworkDetails),
    (status = 409, description = "Another network has the name, the VNI or some of the addresses; a host needs an upgrade before a network can be `encrypted` or `isolated`; or this host does not know whether the cluster encrypts.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "A setting is invalid.", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "The tables have reached their memory limit. With the problem `not-stored`, the change is made, but the disk has refused it.", body = Problem, content_type = "application/problem+json"),
))]
async fn create_network(
    State(parts): State<Parts>,
    State(rpc): State<Rpc>,
    JsonBody(request): JsonBody<NetworkRequest>,
) -> Result<(StatusCode, Json<NetworkDetails>), Problem> {
    if request.driver != definitions::overlay() {
        return create_on_host(&parts, request).await;
    }
    let (status, mut details, network) = define(&parts, &request, Run::Real).await?;
    let warnings = &mut details.warnings;
    settle_podman(&parts, Some(network.name.as_str())).await;
    warnings.extend(super::engines::warnings_of(&rpc, &network).await?);
    if request.swarm
        && let Ok(docker) = parts.docker()
    {
        warnings.extend(docker.await_swarm(&network).await);
    }
    Ok((status, Json(details)))
}

/// Creates a network of the cluster, or finds the existing network. Returns the HTTP status, the body of the response,
/// and the network.
pub(super) async fn define(
    parts: &Parts,
    request: &NetworkRequest,
    run: Run,
) -> Result<(StatusCode, NetworkDetails, NetworkDefinition), Problem> {
    let draft = request.draft().map_err(create_problem)?;
    check_for_cluster(parts, request, &draft)?;
    let store = &parts.definitions.network_store;
    let created = store.create(&draft, run).await.map_err(create_problem)?;
    let network = created.definition;
    let mut details = with_warnings(&parts.definitions, &network).await?;
    let unmet = network.unmet(&draft.definition);
    details
        .warnings
        .extend(network.describe_unmet(&draft.definition, &unmet));
    Ok((status_of(created.is_new), details, network))
}

/// Checks a request to create a network with the driver `overlay`, without changing anything.
#[utoipa::path(post, path = "/v1/definitions/check-network", tag = "definitions", operation_id = "checkNetworkDefinition",
    request_body = NetworkRequest, responses(
    (status = 204, description = "The network would be created, or an existing network would be returned."),
    (status = 409, description = "The creation would be refused with a conflict.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "A setting is invalid.", body = Problem, content_type = "application/problem+json"),
))]
async fn check_network(
    State(parts): State<Parts>,
    JsonBody(request): JsonBody<NetworkRequest>,
) -> Result<StatusCode, Problem> {
    define(&parts, &request, Run::Dry).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Waits until Podman's networks match those of the cluster. Otherwise the next command of a script could reach Podman
/// before the change does.
async fn settle_podman(parts: &Parts, except: Option<&str>) {
    if let Ok(plugged) = parts.plugged() {
        plugged.podman.settle(except).await;
    }
}

/// Refuses a name or a setting that is not allowed for a network of the cluster.
fn check_for_cluster(
    parts: &Parts,
    new: &NetworkRequest,
    draft: &NetworkDraft,
) -> Result<(), Problem> {
    let name = new.name.as_str();
    if new.driver != definitions::overlay() {
        return Err(Problem::shape(
            "driver: a network of the cluster has the driver overlay",
        ));
    }
    if draft.definition.options.has_fixed() && !draft.has_subnets {
        return Err(Problem::shape(
            "ranges, gateways and auxiliary addresses need a subnet",
        ));
    }
    if !new.icc {
        return Err(Problem::shape(
            "icc: only a network of this host can separate its containers",
        ));
    }
    refuse_own_network(parts, name)?;
    if parts.docker().is_ok_and(|it| it.has_swarm_network(name)) {
        // Refuse a name that a network of Docker swarm has. Swarm creates its network on a worker only when a task
        // needs it. Our network would take the name on the worker first, and the worker would then refuse those tasks.
        return Err(Problem::defined(format!("swarm has a network {name}")));
    }
    Ok(())
}

/// Fails if a network of this host has the name.
pub(super) fn refuse_own_network(parts: &Parts, name: &str) -> Result<(), Problem> {
    let refusal = |it: NetworkDetails| format!("this host has a network {}", it.name);
    let refusal = parts.network(name).map(refusal);
    refusal.map_or(Ok(()), |it| Err(Problem::defined(it)))
}

/// Creates a network of this host.
async fn create_on_host(
    parts: &Parts,
    new: NetworkRequest,
) -> Result<(StatusCode, Json<NetworkDetails>), Problem> {
    let given = new.draft().map_err(create_problem)?.definition.given();
    if let Some(setting) = given.iter().find(|it| !it.is_basic) {
        let key = setting.key;
        return Err(Problem::shape(format!("{key}: needs the driver overlay")));
    }
    // The operator may create the gateway network to choose its subnet, but containers need it for external access.
    if new.name.as_str() == "networkdb-gateway" && (new.internal || new.driver != "bridge") {
        return Err(Problem::shape(
            "the name networkdb-gateway is reserved for a bridge that is not internal",
        ));
    }
    let (status, Json(mut network)) = parts.create_network(new).await?;
    let hosts = parts.definitions.hosts().await?;
    let own = hosts.iter().filter(|it| it.id == *parts.db.id());
    let own = own.cloned().collect();
    let name = network.name.as_str();
    let hidden = hidden_routes((name, name), network.subnets, &own, true);
    network.warnings.extend(hidden.map(|it| named(&it.text())));
    Ok((status, Json(network)))
}

/// Returns a network that was just written, with its warnings.
pub(super) async fn with_warnings(
    cluster: &Definitions,
    network: &NetworkDefinition,
) -> Result<NetworkDetails, Problem> {
    let hosts = cluster.hosts().await?;
    let name = network.name.as_str();
    let mut details = NetworkDetails::from(network.clone());
    if !network.labels.contains_key(HIDES_ROUTES) {
        let hidden = hidden_routes((name, name), network.subnets, &hosts, true);
        details.warnings.extend(hidden.map(|it| named(&it.text())));
    }
    let mtu = mtu_problem(network, &cluster.network_store.known(), &hosts);
    let mtu = mtu.map(|it| format!("{}; {}", named(&it.text()), it.remedy()));
    details.warnings.extend(mtu);
    Ok(details)
}

/// Returns a network of the cluster or of this host.
#[utoipa::path(get, path = "/v1/definitions/networks/{network}", tag = "definitions", operation_id = "getNetworkDefinition",
    params(NetworkPath), responses(
    (status = 200, description = "The network.", body = NetworkDetails),
    (status = 404, description = "There is no such network.", body = Problem, content_type = "application/problem+json"),
))]
async fn get_network(
    State(parts): State<Parts>,
    PathParams(path): PathParams<NetworkPath>,
) -> Result<Json<NetworkDetails>, Problem> {
    if let Some(network) = parts.network(&path.network) {
        return Ok(Json(network));
    }
    let id = parts.network_id(&path.network);
    let id = id.as_ref().map_or(path.network.as_str(), |id| id.as_str());
    let network = parts.definitions.network_store.get(id).await;
    Ok(Json(network.map_err(change_problem)?.into()))
}

/// Removes a network from the cluster or from this host.
#[utoipa::path(delete, path = "/v1/definitions/networks/{network}", tag = "definitions", operation_id = "removeNetworkDefinition",
    params(NetworkPath), responses(
    (status = 204, description = "The network was removed."),
    (status = 507, description = "The network was removed, but the disk has refused the change.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "There is no such network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Hosts are attached to the network, failed ones included, or services are defined in it.", body = Problem, content_type = "application/problem+json"),
))]
async fn remove_network(
    State(parts): State<Parts>,
    PathParams(path): PathParams<NetworkPath>,
) -> Result<StatusCode, Problem> {
    match parts.network(&path.network) {
        Some(network) => parts.remove_network(&network).await?,
        None => {
            if let Ok(docker) = parts.docker() {
                // Let the agent catch up with Docker, which may have removed the last container a moment ago.
                docker.settle().await;
            }
            settle_podman(&parts, None).await;
            let removed = remove_when_left(&parts.definitions, &path.network).await;
            removed.map_err(change_problem)?;
            settle_podman(&parts, None).await;
        }
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Removes a network. Retries while the network has no containers, but hosts are still attached. A host that was
/// attached only to publish the ports of the network's last service takes a moment to leave.
async fn remove_when_left(cluster: &Definitions, network: &str) -> Result<(), ChangeError> {
    for _ in 0..REMOVALS_MAX {
        match cluster.remove_network(network).await {
            Err(ChangeError::InUse(it)) if !it.has_services => {
                tokio::time::sleep(REMOVAL_PERIOD).await;
            }
            removed => return removed,
        }
    }
    cluster.remove_network(network).await
}

/// Returns the HTTP status for a request to create something: 201 if it is new, else 200.
pub(super) fn status_of(is_new: bool) -> StatusCode {
    match is_new {
        true => StatusCode::CREATED,
        false => StatusCode::OK,
    }
}

pub(super) fn create_problem(error: CreateError) -> Problem {
    match error {
        CreateError::Service(error @ ServiceConflict::Ports(_)) => Problem::shape(error),
        CreateError::Undefined(error) => Problem::undefined(error),
        CreateError::Config(error) => Problem::shape(error),
        CreateError::Vip(_)
        | CreateError::ReservedName(_)
        | CreateError::Options(_)
        | CreateError::SwarmName(_) => Problem::shape(error),
        CreateError::Consent(ConsentError::Write(error)) => error.into(),
        CreateError::Attach(error) => error.into(),
        CreateError::Change(error) => change_problem(*error),
        CreateError::Encryption(error) => encryption_problem(error),
        CreateError::VipInUse(error) => Problem::address_taken(error),
        CreateError::Hosts(error) => hosts_problem(error),
        CreateError::Closed(error) => error.into(),
        CreateError::Network(_)
        | CreateError::Service(_)
        | CreateError::Unmet(_)
        | CreateError::Fixed(_)
        | CreateError::Exhausted(_)
        | CreateError::Consent(ConsentError::Rejected { .. }) => Problem::defined(error),
        CreateError::Consent(ConsentError::NotReady) => Problem::starting(error),
        CreateError::Consent(ConsentError::Timeout { .. }) => {
            Problem::no_consent(format!("{error}. To see why, run: networkdb status")).with_retry()
        }
        CreateError::Consent(_) | _ => Problem::no_consent(error),
    }
}

/// Advises an upgrade only if a host is known to need one.
fn hosts_problem(error: UnfitHosts) -> Problem {
    match error.outdated.is_empty() {
        true => Problem::no_consent(error),
        false => Problem::upgrade_needed(error),
    }
}

pub(super) fn encryption_problem(error: EncryptionError) -> Problem {
    match error {
        EncryptionError::Hosts(error) => hosts_problem(error),
        EncryptionError::Change(error) => change_problem(*error),
        EncryptionError::NoGossipKey | EncryptionError::Mtu { .. } | _ => {
            Problem::no_data_path(error)
        }
    }
}

pub(super) fn change_problem(error: ChangeError) -> Problem {
    match error {
        ChangeError::Undefined(error) => Problem::undefined(error),
        ChangeError::InUse(error) if !error.has_services => Problem::network_in_use(format!(
            "{error}. A host without containers stays in it for the entries of `networkdb table`, until `networkdb table detach`"
        )),
        ChangeError::InUse(error) => Problem::network_in_use(error),
        ChangeError::Config(error) => Problem::shape(error),
        ChangeError::Service(error @ ServiceConflict::Ports(_)) => Problem::shape(error),
        ChangeError::Service(error) => Problem::defined(error),
        ChangeError::Plain(_) => Problem::shape(error),
        ChangeError::Refused(error) => create_problem(*error),
        ChangeError::Write(error) => error.into(),
        ChangeError::Attach(error) => error.into(),
        ChangeError::Closed(error) => error.into(),
        _ => Problem::closed(error),
    }
}
