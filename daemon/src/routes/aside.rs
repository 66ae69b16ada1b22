//! `/v1/set-aside`: the entries that the other hosts removed while this host was away for longer than deletes are kept.

use axum::extract::State;
use axum::http::StatusCode;
use axum::middleware::from_fn;
use diagnostic::api::{Base64, Json, OpenApiRouter, Problem, QueryParams, no_query};
use futures_util::future::join_all;
use libnetwork::fault::shown;
use libnetwork::store::{Aside, AsideKind, set_aside};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::definitions::{create_problem, refuse_own_network};
use crate::api::aside::{AsideEntry, AsideList};
use crate::parts::Parts;
use crate::rpc::Rpc;

/// Selects what is restored or discarded.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct AsideQuery {
    /// A name from the list.
    name: String,
    /// The key of one entry of a table. Without it, all entries of the table are selected.
    #[param(nullable = false)]
    key: Option<String>,
}

/// Returns the routes of this module with their OpenAPI descriptions.
pub(super) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new()
        .routes(routes!(list_aside))
        .route_layer(from_fn(no_query))
        .routes(routes!(restore_aside, discard_aside))
}

/// Lists the networks, services and entries that this host has set aside.
#[utoipa::path(get, path = "/v1/set-aside", tag = "definitions", operation_id = "listSetAside", responses(
    (status = 200, description = "The list.", body = AsideList)
))]
async fn list_aside(State(parts): State<Parts>) -> Json<AsideList> {
    let entries = set_aside(&parts.db).into_iter().map(|it| AsideEntry {
        key: key_of(&it).map(str::to_owned),
        name: it.name,
        value: Base64(it.entry.value),
    });
    let entries = entries.collect();
    Json(AsideList { entries })
}

/// Restores on all hosts what this host has set aside.
///
/// A network or a service passes the checks of a creation. If it is refused, it stays set aside.
#[utoipa::path(post, path = "/v1/set-aside", tag = "definitions", operation_id = "restoreSetAside", params(AsideQuery), responses(
    (status = 204, description = "It is restored."),
    (status = 400, description = "The query is invalid.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "Nothing with this name is set aside, or the network of the service is not defined.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Another definition has the name, the VNI, an address or a port.", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "The tables have reached their memory limit. With the problem `not-stored`, the change is made, but the disk has refused it.", body = Problem, content_type = "application/problem+json"),
))]
async fn restore_aside(
    State(parts): State<Parts>,
    QueryParams(query): QueryParams<AsideQuery>,
) -> Result<StatusCode, Problem> {
    for aside in select(&parts, &query)? {
        if let AsideKind::Network(network) = &aside.kind {
            refuse_own_network(&parts, network.name.as_str())?;
        }
        let restored = parts.definitions.restore(&aside).await;
        restored.map_err(create_problem)?;
    }
    parts.db.flush_to_disk().await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Discards what this host has set aside.
#[utoipa::path(delete, path = "/v1/set-aside", tag = "definitions", operation_id = "discardSetAside", params(AsideQuery), responses(
    (status = 204, description = "It is discarded."),
    (status = 400, description = "The query is invalid.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "Nothing with this name is set aside.", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "It is discarded, but the disk has refused the change.", body = Problem, content_type = "application/problem+json"),
))]
async fn discard_aside(
    State(parts): State<Parts>,
    QueryParams(query): QueryParams<AsideQuery>,
) -> Result<StatusCode, Problem> {
    let selected = select(&parts, &query)?;
    // Concurrent writes share one wait for the disk.
    let discarded = join_all(selected.iter().map(|it| parts.definitions.discard(it))).await;
    discarded.into_iter().collect::<Result<(), _>>()?;
    Ok(StatusCode::NO_CONTENT)
}

fn select(parts: &Parts, query: &AsideQuery) -> Result<Vec<Aside>, Problem> {
    let key = query.key.as_deref();
    let mut all = set_aside(&parts.db);
    all.retain(|it| it.name == query.name && (key.is_none() || key == key_of(it)));
    if all.is_empty() {
        let key = key.map(|it| format!("key {} of ", shown(it)));
        return Err(Problem::undefined(format!(
            "this host has not set aside {}{}; `networkdb aside ls` lists the names",
            key.unwrap_or_default(),
            shown(&query.name)
        )));
    }
    Ok(all)
}

fn key_of(aside: &Aside) -> Option<&str> {
    matches!(aside.kind, AsideKind::Entry).then(|| aside.entry.key.as_str())
}
