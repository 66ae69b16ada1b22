//! `/v1/engines`: the container engines of this host.

use axum::extract::State;
use axum::http::StatusCode;
use axum::middleware::from_fn;
use diagnostic::api::{Json, OpenApiRouter, PathParams, Problem, QueryParams, no_query};
use futures_util::future::join_all;
use libnetwork::NetworkDefinition;
use libnetwork::engine::MoveFacts;
use libnetwork::store::ChangeError;
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use super::definitions::{NetworkPath, change_problem};
use super::encryption::DryRunQuery;
use crate::api::engines::Engines;
use crate::api::plugins::PluginEngine;
use crate::engines::podman::Podman;
use crate::parts::Parts;
use crate::rpc::survey::{Depth, Survey};
use crate::rpc::{Request, Rpc};

/// Name of an engine.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, ToSchema)]
#[serde(rename_all = "lowercase")]
enum EngineName {
    Docker,
    Podman,
    Cni,
}

const ALL: [EngineName; 3] = [EngineName::Docker, EngineName::Podman, EngineName::Cni];

/// Path parameters of an engine.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct EnginePath {
    /// Name of the engine.
    #[param(inline)]
    engine: EngineName,
}

/// Returns the routes of this module with their OpenAPI description.
pub(crate) fn endpoints(survey: &Survey) -> OpenApiRouter<Rpc> {
    OpenApiRouter::new()
        .routes(routes!(list, connect, remove))
        .routes(routes!(remove_one))
        .routes(routes!(warnings))
        .routes(routes!(move_warnings))
        .route_layer(from_fn(no_query))
        .with_state(survey.rpc.clone())
        .routes(routes!(move_containers))
        .with_state(survey.clone())
}

/// Returns a warning for each network of the cluster that cannot be created in a container engine of this host.
#[utoipa::path(get, path = "/v1/engine-warnings", tag = "engines", operation_id = "listEngineWarnings", responses(
    (status = 200, description = "The warnings.", body = Vec<String>),
))]
async fn warnings(State(rpc): State<Rpc>) -> Result<Json<Vec<String>>, Problem> {
    let known = Vec::from_iter(
        rpc.parts
            .definitions
            .network_store
            .all()
            .await?
            .iter()
            .cloned(),
    );
    Ok(Json(rpc.engine_warnings(&known).await))
}

/// Returns a warning for each host whose engines cannot create the network.
pub(super) async fn warnings_of(rpc: &Rpc, of: &NetworkDefinition) -> Result<Vec<String>, Problem> {
    let hosts = rpc.parts.definitions.hosts().await?;
    let hosts = hosts.iter().filter(|it| it.is_up && it.underlay.is_some());
    let asked = hosts.map(async |host| {
        let request = Request::EngineWarnings(of.clone().into());
        let (host, found) = rpc.ask_briefly::<Vec<String>>(host, request).await;
        let found = found.unwrap_or_else(|it| vec![format!("the engines were not checked: {it}")]);
        Vec::from_iter(found.iter().map(|it| format!("on host {host}, {it}")))
    });
    Ok(join_all(asked).await.concat())
}

/// Moves the containers of a Docker bridge network to the cluster network of the same name, and removes the bridge.
///
/// The agent continues the move if the client disconnects, and resumes it after a restart.
#[utoipa::path(post, path = "/v1/engines/docker/networks/{network}/move", tag = "engines", operation_id = "moveContainers",
    params(NetworkPath, DryRunQuery), responses(
    (status = 200, description = "The names of the containers.", body = Vec<String>),
    (status = 400, description = "The query is invalid.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "The cluster has no such network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "A setting would be lost, Docker is not connected, the move is unfinished, or a container has restarted during it.", body = Problem, content_type = "application/problem+json"),
))]
async fn move_containers(
    State(survey): State<Survey>,
    PathParams(path): PathParams<NetworkPath>,
    QueryParams(query): QueryParams<DryRunQuery>,
) -> Result<Json<Vec<String>>, Problem> {
    let docker = survey.rpc.parts.docker()?;
    let definitions = &survey.rpc.parts.definitions;
    let target = definitions.network_store.get(&path.network).await;
    if let Err(ChangeError::Undefined(error)) = &target {
        let refusal = docker.refuse_move(&path.network).await;
        let refusal = refusal.unwrap_or_else(|it| format!("{error}; also, {it:#}"));
        return Err(Problem::undefined(refusal));
    }
    let target = target.map_err(change_problem)?;
    let cluster = survey.cluster(Depth::default()).await?;
    let id = target.id();
    let containers = cluster.containers.into_iter();
    let inside = containers.filter(|it| it.network == id.as_str());
    let mut facts = MoveFacts::default();
    facts.used.extend(inside.flat_map(|it| it.addresses));
    facts
        .used
        .extend(cluster.services.iter().filter_map(|it| it.vip));
    facts.has_silent_host = cluster.hosts.iter().any(|it| it.reason.is_some());
    let moved = docker.move_to(&target, facts, query.dry_run);
    let containers = moved
        .await
        .map_err(|it| Problem::in_use(format!("{it:#}")))?;
    Ok(Json(containers))
}

/// Returns what would change if the containers of a Docker bridge network were moved, and what to do about it.
#[utoipa::path(get, path = "/v1/engines/docker/networks/{network}/move-warnings", tag = "engines", operation_id = "listMoveWarnings",
    params(NetworkPath), responses(
    (status = 200, description = "The warnings. Each can have several lines.", body = Vec<String>),
    (status = 404, description = "The cluster has no such network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Docker is not connected.", body = Problem, content_type = "application/problem+json"),
))]
async fn move_warnings(
    State(parts): State<Parts>,
    PathParams(path): PathParams<NetworkPath>,
) -> Result<Json<Vec<String>>, Problem> {
    let docker = parts.docker()?;
    let target = parts.definitions.network_store.get(&path.network).await;
    let target = target.map_err(change_problem)?;
    let warnings = docker.move_warnings(&target).await;
    Ok(Json(
        warnings.map_err(|it| Problem::in_use(format!("{it:#}")))?,
    ))
}

/// Lists the container engines that run on this host.
#[utoipa::path(get, path = "/v1/engines", tag = "engines", operation_id = "listEngines", responses(
    (status = 200, description = "The engines.", body = Engines),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
))]
async fn list(State(parts): State<Parts>) -> Result<Json<Engines>, Problem> {
    let docker = parts.docker()?;
    let plugged = parts.plugged()?;
    let (docker, podman) = tokio::join!(docker.status(), plugged.podman.status());
    let engines = [docker, podman, plugged.status_of_cni()]
        .into_iter()
        .flatten()
        .chain(plugged.users.podmans().iter().map(Podman::last_status))
        .collect();
    Ok(Json(Engines { engines }))
}

/// Makes the networks of the cluster available in the container engines of this host.
///
/// The networks are available by default, so this request is needed only after they were removed from the engines.
#[utoipa::path(put, path = "/v1/engines", tag = "engines", operation_id = "connectEngines", responses(
    (status = 204, description = "Engines get the networks as soon as they run."),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
))]
async fn connect(State(parts): State<Parts>) -> Result<StatusCode, Problem> {
    parts.docker()?.connect().await?;
    let podman = parts.plugged()?.podman;
    podman.connect().await?;
    podman.settle(None).await;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes the networks of the cluster from the engines of this host.
///
/// The networks continue to exist in the cluster.
#[utoipa::path(delete, path = "/v1/engines", tag = "engines", operation_id = "removeEngines", responses(
    (status = 204, description = "The engines have no networks of the cluster."),
    (status = 409, description = "Containers use the networks, or this node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
))]
async fn remove(State(parts): State<Parts>) -> Result<StatusCode, Problem> {
    remove_from(&parts, &ALL).await
}

/// Removes the networks of the cluster from one engine of this host.
#[utoipa::path(delete, path = "/v1/engines/{engine}", tag = "engines", operation_id = "removeEngine", params(EnginePath), responses(
    (status = 204, description = "The engine has no networks of the cluster."),
    (status = 404, description = "There is no such engine.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Containers use the networks, or this node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
))]
async fn remove_one(
    State(parts): State<Parts>,
    PathParams(of): PathParams<EnginePath>,
) -> Result<StatusCode, Problem> {
    remove_from(&parts, &[of.engine]).await
}

/// Removes the networks from the given engines. If any removal fails, all of these engines get their networks back.
async fn remove_from(parts: &Parts, engines: &[EngineName]) -> Result<StatusCode, Problem> {
    let docker = parts.docker()?;
    let plugged = parts.plugged()?;
    let [of_docker, of_podman, of_cni] = ALL.map(|it| engines.contains(&it));
    let users = plugged.endpoints(PluginEngine::Cni);
    if let Some(user) = users.first().filter(|_| of_cni) {
        return Err(Problem::in_use(format!(
            "container {} of CNI uses a network",
            user.name
        )));
    }
    let removed = async {
        if of_docker {
            docker.remove().await?;
        }
        if of_podman {
            plugged.podman.remove().await?;
        }
        anyhow::Ok(())
    };
    let Err(error) = removed.await else {
        return Ok(StatusCode::NO_CONTENT);
    };
    if of_docker {
        docker.connect().await?;
    }
    if of_podman {
        plugged.podman.connect().await?;
    }
    Err(Problem::in_use(format!("{error:#}")))
}
