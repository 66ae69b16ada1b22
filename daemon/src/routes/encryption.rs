//! Routes for the encryption of networks (`/v1/encryption`), the addresses for joining (`/v1/contacts`) and the
//! rotation of the gossip key (`/v1/keys`).

use axum::extract::State;
use axum::middleware::from_fn;
use base::tasks;
use diagnostic::api::{Json, JsonBody, OpenApiRouter, Problem, no_query};
use libnetwork::store::Run;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::definitions::encryption_problem;
use crate::api::encryption::{Contacts, Encryption, EncryptionSettings, Rotation, RotationRequest};
use crate::parts::Parts;
use crate::routes::rotation;
use crate::rpc::Rpc;

/// Query parameters of a change that supports a dry run.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct DryRunQuery {
    /// If true, nothing is changed, and the response shows what the result would be.
    #[serde(default)]
    #[param(required = false)]
    pub(super) dry_run: bool,
}

impl DryRunQuery {
    pub(super) fn run(&self) -> Run {
        match self.dry_run {
            true => Run::Dry,
            false => Run::Real,
        }
    }
}

/// Returns the routes of this module with their OpenAPI descriptions.
pub(super) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new()
        .routes(routes!(get_encryption, put_encryption))
        .routes(routes!(rotate))
        .routes(routes!(get_contacts))
        .route_layer(from_fn(no_query))
}

/// Returns whether new networks are encrypted, and how this host encrypts.
#[utoipa::path(get, path = "/v1/encryption", tag = "definitions", operation_id = "getEncryption", responses(
    (status = 200, description = "The state.", body = Encryption)
))]
async fn get_encryption(State(parts): State<Parts>) -> Result<Json<Encryption>, Problem> {
    let definitions = &parts.definitions;
    let has_networks = definitions
        .network_store
        .all()
        .await?
        .iter()
        .any(|it| it.options.encrypted);
    let mut state = Encryption {
        new_networks: definitions.network_store.await_encryption_default().await?,
        ..Encryption::default()
    };
    if let Some(data_path) = &parts.data_path {
        state.port = Some(data_path.wireguard_port);
        let is_needed = definitions.membership.expects_encrypted_networks() || has_networks;
        match data_path.wireguard.await_device(is_needed).await {
            Some(Ok(implementation)) => state.wireguard = Some(implementation.to_string()),
            Some(Err(error)) => state.error = Some(error.to_string()),
            None => {}
        }
    }
    Ok(Json(state))
}

/// Returns the addresses at which a new host can join.
#[utoipa::path(get, path = "/v1/contacts", tag = "definitions", operation_id = "getContacts", responses(
    (status = 200, description = "The addresses.", body = Contacts)
))]
async fn get_contacts(State(rpc): State<Rpc>) -> Result<Json<Contacts>, Problem> {
    let membership = &rpc.parts.definitions.membership;
    let inner_address = membership.is_inner();
    let addresses = membership.map().join_addresses();
    let of_token = membership.token_addresses();
    Ok(Json(Contacts {
        inner_address,
        addresses: addresses.iter().map(ToString::to_string).collect(),
        members: of_token.members.iter().map(ToString::to_string).collect(),
        further: of_token.further,
        never_joined: !membership.has_cluster().await?,
        is_searching: membership.map().is_searching(),
    }))
}

/// Selects whether every new network of the cluster is encrypted.
#[utoipa::path(put, path = "/v1/encryption", tag = "definitions", operation_id = "putEncryption",
    request_body = EncryptionSettings, responses(
    (status = 200, description = "The state.", body = Encryption),
    (status = 409, description = "Gossip has no key.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The body does not match the schema.", body = Problem, content_type = "application/problem+json"),
))]
async fn put_encryption(
    State(parts): State<Parts>,
    JsonBody(settings): JsonBody<EncryptionSettings>,
) -> Result<Json<Encryption>, Problem> {
    let set = parts
        .definitions
        .encrypt_new_networks(settings.new_networks);
    set.await.map_err(encryption_problem)?;
    get_encryption(State(parts)).await
}

/// Replaces the gossip key on all members, which invalidates all earlier tokens.
///
/// The agent continues if the client disconnects.
#[utoipa::path(post, path = "/v1/keys/rotate", tag = "node", operation_id = "rotateKey", request_body = RotationRequest, responses(
    (status = 200, description = "Only the recipients have a valid key.", body = Rotation),
    (status = 400, description = "The name of a host to remove is ambiguous.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "A host to remove is not known.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Nothing has changed: members are down or run an old version, the request removes this host, or it has no key file.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The body does not match the schema.", body = Problem, content_type = "application/problem+json"),
))]
async fn rotate(
    State(rpc): State<Rpc>,
    JsonBody(request): JsonBody<RotationRequest>,
) -> Result<Json<Rotation>, Problem> {
    let rotation = tasks::spawn_request(async move { rotation::rotate(&rpc, request).await });
    Ok(Json(rotation.await.map_err(Problem::closed)??))
}
