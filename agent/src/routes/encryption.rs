//! `/v1/encryption`, `/v1/keys`, and the encryption of a network that exists.

use agent::api::encryption::{Encryption, EncryptionSettings, Rotation, RotationRequest};
use agent::api::networks::NetworkDetails;
use axum::extract::State;
use axum::middleware::from_fn;
use diagnostic::api::{Json, JsonBody, OpenApiRouter, PathParams, Problem, QueryParams, no_query};
use networkdb::internal::tasks;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::definitions::{NetworkPath, encryption_problem};
use crate::containers::HostEndpoints;
use crate::findings::DataPathSource;
use crate::survey::Survey;
use crate::{encryption, keys};

#[derive(Clone, Debug)]
struct Parts {
    host: HostEndpoints,
    survey: Survey,
    source: Option<DataPathSource>,
}

/// Query of the request to encrypt a network.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct EncryptQuery {
    /// Change nothing, and return the network as it would be.
    #[serde(default)]
    #[param(required = false)]
    dry_run: bool,
}

/// Returns the endpoints with their part of the document.
pub(super) fn endpoints(
    host: &HostEndpoints,
    survey: &Survey,
    source: Option<DataPathSource>,
) -> OpenApiRouter {
    let (host, survey) = (host.clone(), survey.clone());
    OpenApiRouter::new()
        .routes(routes!(get_encryption, put_encryption))
        .routes(routes!(rotate))
        .route_layer(from_fn(no_query))
        .routes(routes!(encrypt_network))
        .with_state(Parts {
            host,
            survey,
            source,
        })
}

/// Returns whether new networks are encrypted, and how this host encrypts.
#[utoipa::path(get, path = "/v1/encryption", tag = "definitions", operation_id = "getEncryption", responses(
    (status = 200, description = "The state.", body = Encryption)
))]
async fn get_encryption(State(parts): State<Parts>) -> Result<Json<Encryption>, Problem> {
    let definitions = &parts.host.definitions;
    let has_networks = definitions
        .networks()
        .await?
        .iter()
        .any(|it| it.is_encrypted());
    let mut state = Encryption::default();
    let default = definitions.await_encryption_default().await;
    let default = default.map_err(encryption_problem)?;
    (state.new_networks, state.unknown) = (default == Some(true), default.is_none());
    if let Some(source) = parts.source {
        state.port = Some(source.wireguard_port);
        match source
            .wireguard
            .await_device(state.new_networks || has_networks)
            .await
        {
            Some(Ok(implementation)) => state.wireguard = Some(implementation.to_string()),
            Some(Err(error)) => state.error = Some(error.to_string()),
            None => {}
        }
    }
    Ok(Json(state))
}

/// Selects whether every new network of the cluster is encrypted.
#[utoipa::path(put, path = "/v1/encryption", tag = "definitions", operation_id = "putEncryption",
    request_body = EncryptionSettings, responses(
    (status = 200, description = "The state.", body = Encryption),
    (status = 409, description = "Members are old, or gossip has no key.", body = Problem, content_type = "application/problem+json"),
    (status = 413, description = "The body is too large.", body = Problem, content_type = "application/problem+json"),
    (status = 415, description = "The body is not JSON.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The body does not match the schema.", body = Problem, content_type = "application/problem+json"),
))]
async fn put_encryption(
    State(parts): State<Parts>,
    JsonBody(settings): JsonBody<EncryptionSettings>,
) -> Result<Json<Encryption>, Problem> {
    let set = parts
        .host
        .definitions
        .encrypt_new_networks(settings.new_networks);
    set.await.map_err(encryption_problem)?;
    get_encryption(State(parts)).await
}

/// Encrypts a network of the cluster, and waits until every attached host has confirmed.
///
/// Its MTU shrinks to what encryption leaves. A network never becomes plain again. The request can be repeated.
#[utoipa::path(post, path = "/v1/definitions/networks/{network}/encrypt", tag = "definitions", operation_id = "encryptNetwork",
    params(NetworkPath, EncryptQuery), responses(
    (status = 200, description = "The encrypted network.", body = NetworkDetails),
    (status = 400, description = "The query is invalid.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "There is no such network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Nothing has changed: members are old, gossip has no key, or an attached host is down or cannot encrypt.", body = Problem, content_type = "application/problem+json"),
))]
async fn encrypt_network(
    State(parts): State<Parts>,
    PathParams(path): PathParams<NetworkPath>,
    QueryParams(query): QueryParams<EncryptQuery>,
) -> Result<Json<NetworkDetails>, Problem> {
    let encrypted = encryption::encrypt((&parts.host, &parts.survey), &path.network, query.dry_run);
    Ok(Json(encrypted.await?.into()))
}

/// Replaces the gossip key on all members, which ends all earlier tokens.
///
/// The agent continues if the client disconnects.
#[utoipa::path(post, path = "/v1/keys/rotate", tag = "node", operation_id = "rotateKey", request_body = RotationRequest, responses(
    (status = 200, description = "Only the recipients have a valid key.", body = Rotation),
    (status = 400, description = "Several hosts have a name.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "A host to remove is not known.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Nothing has changed: members are down or old, the request removes this host, or it has no key file.", body = Problem, content_type = "application/problem+json"),
    (status = 413, description = "The body is too large.", body = Problem, content_type = "application/problem+json"),
    (status = 415, description = "The body is not JSON.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The body does not match the schema.", body = Problem, content_type = "application/problem+json"),
))]
async fn rotate(
    State(Parts { host, survey, .. }): State<Parts>,
    JsonBody(request): JsonBody<RotationRequest>,
) -> Result<Json<Rotation>, Problem> {
    let rotation = tasks::spawn_request(async move { keys::rotate(&host, &survey, request).await });
    Ok(Json(rotation.await.map_err(Problem::closed)??))
}
