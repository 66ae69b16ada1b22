//! `/v1/grants`: the networks that the rootless Podman of each user has.

use axum::extract::State;
use axum::middleware::from_fn;
use base::tasks;
use diagnostic::api::{Json, JsonBody, OpenApiRouter, PathParams, Problem, QueryParams, no_query};
use libnetwork::Name;
use networkdb::WriteError;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::encryption::DryRunQuery;
use crate::api::grants::{Grant, GrantChange, Grants};
use crate::events::codes;
use crate::parts::Parts;
use crate::rpc::Rpc;

/// Path parameters of a user.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct UserPath {
    /// Name of the user.
    #[param(value_type = String, min_length = 1, max_length = 128)]
    user: Name,
}

/// Returns the routes of this module with their OpenAPI description.
pub(crate) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(revoke))
        .route_layer(from_fn(no_query))
        .routes(routes!(grant))
}

/// Lists the users whose rootless Podman has networks of the cluster.
#[utoipa::path(get, path = "/v1/grants", tag = "engines", operation_id = "listGrants", responses(
    (status = 200, description = "The grants.", body = Grants),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
))]
async fn list(State(parts): State<Parts>) -> Result<Json<Grants>, Problem> {
    let grants = parts.plugged()?.users.grants();
    Ok(Json(Grants { grants }))
}

/// Gives networks to the rootless Podman of a user.
///
/// The user's systemd also needs the units that `networkdb engine grant` installs.
#[utoipa::path(post, path = "/v1/grants/{user}", tag = "engines", operation_id = "grantNetworks",
    params(UserPath, DryRunQuery), request_body = GrantChange, responses(
    (status = 200, description = "The whole grant of the user.", body = Grant),
    (status = 400, description = "The query is invalid.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "There is no such user, network or Podman, or the user cannot have a grant.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The body does not match the schema.", body = Problem, content_type = "application/problem+json"),
))]
async fn grant(
    State(Rpc { parts, journal, .. }): State<Rpc>,
    PathParams(of): PathParams<UserPath>,
    QueryParams(query): QueryParams<DryRunQuery>,
    JsonBody(change): JsonBody<GrantChange>,
) -> Result<Json<Grant>, Problem> {
    let users = parts.plugged()?.reached_users()?;
    to_end(async move {
        let grant = users
            .grant(&of.user, &change.networks, query.dry_run)
            .await?;
        if !query.dry_run {
            journal.record(
                of.user.as_str(),
                &codes::grant_given(listed(&change), &of.user),
            );
        }
        Ok(grant)
    })
    .await
}

/// Takes networks from the rootless Podman of a user, and disconnects its containers from them.
///
/// An empty list takes all networks.
#[utoipa::path(post, path = "/v1/grants/{user}/revoke", tag = "engines", operation_id = "revokeNetworks",
    params(UserPath), request_body = GrantChange, responses(
    (status = 200, description = "The rest of the grant.", body = Grant),
    (status = 404, description = "There is no such grant or network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "This node has no data path or no state directory.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The body does not match the schema.", body = Problem, content_type = "application/problem+json"),
))]
async fn revoke(
    State(Rpc { parts, journal, .. }): State<Rpc>,
    PathParams(of): PathParams<UserPath>,
    JsonBody(mut change): JsonBody<GrantChange>,
) -> Result<Json<Grant>, Problem> {
    let users = parts.plugged()?.reached_users()?;
    to_end(async move {
        let rest = users.revoke(&of.user, &change.networks).await?;
        let is_all = change.networks.is_empty();
        change.networks.retain(|it| !rest.not_granted.contains(it));
        if is_all || !change.networks.is_empty() {
            journal.record(
                of.user.as_str(),
                &codes::grant_ended(listed(&change), &of.user),
            );
        }
        Ok(rest)
    })
    .await
}

/// Names the networks of a request in an event. The request has succeeded, so each is the name or the id of a network.
fn listed(change: &GrantChange) -> String {
    match change.networks.is_empty() {
        true => "all networks".to_owned(),
        false => change.networks.join(", "),
    }
}

/// Finishes a change even if the client disconnects.
async fn to_end(
    change: impl Future<Output = anyhow::Result<Grant>> + Send + 'static,
) -> Result<Json<Grant>, Problem> {
    let changed = tasks::joined(tasks::spawn_request(change).await).await;
    changed
        .map(Json)
        .map_err(|error| match error.downcast::<WriteError>() {
            Ok(error) => error.into(),
            Err(error) => Problem::undefined(format!("{error:#}")),
        })
}
