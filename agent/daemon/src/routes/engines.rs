//! `/v1/engines`: the container engines of this host.

use axum::extract::State;
use axum::http::StatusCode;
use diagnostic::api::{Json, OpenApiRouter, PathParams, Problem};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use crate::api::engines::Engines;
use crate::api::plugins::PluginEngine;
use crate::parts::Parts;
use crate::rpc::Rpc;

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

/// Returns all endpoints with their part of the document.
pub(crate) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new()
        .routes(routes!(list, connect, remove))
        .routes(routes!(remove_one))
}

/// Lists the container engines that run on this host.
#[utoipa::path(get, path = "/v1/engines", tag = "engines", operation_id = "listEngines", responses(
    (status = 200, description = "The engines.", body = Engines),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
))]
async fn list(State(parts): State<Parts>) -> Result<Json<Engines>, Problem> {
    let (docker, plugged) = (parts.docker()?, parts.plugged()?);
    let (docker, podman) = tokio::join!(docker.status(), plugged.podman.status());
    let engines = [docker, podman, plugged.status_of_cni()]
        .into_iter()
        .flatten()
        .collect();
    Ok(Json(Engines { engines }))
}

/// Gives the networks of the cluster to the engines of this host.
///
/// That is the case from the beginning, until they are removed.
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
/// The cluster keeps them.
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

/// Removes the networks from all of some engines, or gives them back.
async fn remove_from(parts: &Parts, engines: &[EngineName]) -> Result<StatusCode, Problem> {
    let (docker, plugged) = (parts.docker()?, parts.plugged()?);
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
