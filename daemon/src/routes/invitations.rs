//! `/v1/invitations`. Each invitation is stored on the host that has issued it, so these requests ask other hosts.

use std::collections::BTreeSet;

use axum::extract::State;
use base::tasks;
use diagnostic::api::{Json, JsonBody, OpenApiRouter, PathParams, Problem};
use libnetwork::fault::shown;
use libnetwork::hosts::membership::HostEntry;
use libnetwork::keys::invitations::{End, Issued, Record, show};
use networkdb::NodeId;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::api::invitations::{Invitation, InvitationRequest, Invitations, IssuedInvitation};
use crate::rpc::{Request, Rpc};
use crate::text::directory::{self, list_hosts};

/// Number of reachable members that a host behind a NAT tries as issuers.
const ISSUERS_MAX: usize = 3;

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct InvitationPath {
    /// Id of the invitation.
    invitation: String,
}

/// Returns the routes of this module with their OpenAPI description.
pub(super) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new()
        .routes(routes!(list, create))
        .routes(routes!(revoke))
}

/// Lists the invitations of all hosts.
#[utoipa::path(get, path = "/v1/invitations", tag = "node", operation_id = "listInvitations", responses(
    (status = 200, description = "The invitations.", body = Invitations)
))]
async fn list(State(rpc): State<Rpc>) -> Result<Json<Invitations>, Problem> {
    let mut list = Invitations::default();
    let hosts = issuers(&rpc).await?;
    let own = rpc.parts.db.id();
    let others = hosts.iter().filter(|it| *it != own);
    let requests = others.map(|it| (it, Request::Invitations));
    let mut answers = rpc.ask_each::<Vec<Record>>(requests.collect()).await;
    answers.push((own, change(&rpc, own, Request::Invitations).await?));
    let mut held = Vec::new();
    for (node, answer) in answers {
        match answer {
            Ok(records) => held.extend(records.into_iter().map(|it| (node, it))),
            Err(reason) => list.missing.extend(list_hosts([(node, reason)])),
        }
    }
    // A cloned host can hold a copy of an invitation's record, so list only the record of the issuer. The sort is
    // stable, so invitations with the same expiry stay in creation order.
    let is_issuer = |node: &NodeId, it: &Record| rpc.parts.invitations.is_issuer(node.tag(), it);
    let issued = held.iter().filter(|(node, it)| is_issuer(node, it));
    let mut listed = BTreeSet::from_iter(issued.map(|(_, it)| it.number));
    held.retain(|(node, it)| is_issuer(node, it) || listed.insert(it.number));
    list.invitations = held.iter().map(|(node, it)| describe(node, it)).collect();
    list.invitations.sort_by_key(|it| it.expires);
    Ok(Json(list))
}

/// Creates an invitation. A host behind a NAT asks a reachable member to issue the invitation.
#[utoipa::path(post, path = "/v1/invitations", tag = "node", operation_id = "createInvitation", request_body = InvitationRequest, responses(
    (status = 200, description = "The invitation, without its secret.", body = IssuedInvitation),
    (status = 409, description = "A limit is exceeded, or the issuer cannot store it.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "The body does not match the schema.", body = Problem, content_type = "application/problem+json"),
))]
async fn create(
    State(rpc): State<Rpc>,
    JsonBody(asked): JsonBody<InvitationRequest>,
) -> Result<Json<IssuedInvitation>, Problem> {
    let able = issuers(&rpc).await?;
    let own = rpc.parts.db.id();
    let map = rpc.parts.definitions.membership.map();
    let behind_nat = map.get(own).is_some_and(HostEntry::is_hidden);
    let reachable = able
        .iter()
        .filter(|it| behind_nat && map.get(it).is_some_and(|it| it.is_up() && !it.is_hidden()));
    let mut failures = Vec::new();
    for node in reachable.take(ISSUERS_MAX).chain([own]) {
        let request = Request::Invite {
            seconds: asked.seconds,
            uses: asked.uses,
        };
        match change::<Issued>(&rpc, node, request).await? {
            Ok(issued) => {
                return Ok(Json(IssuedInvitation {
                    invitation: describe(node, &issued.record),
                    issuer_tag: node.tag().to_string(),
                    issuer_fingerprint: hex::encode(issued.fingerprint.0),
                    key_id: format!("{:08x}", issued.record.key),
                    addresses: issued.addresses,
                    behind_nat: behind_nat && node == own,
                }));
            }
            Err(reason) => failures.push((node, reason)),
        }
    }
    Err(Problem::invitation(format!(
        "no invitation from {}",
        list_hosts(failures).unwrap_or_default()
    )))
}

/// Revokes an invitation of any host. Hosts that have already joined with the invitation stay members.
#[utoipa::path(delete, path = "/v1/invitations/{invitation}", tag = "node", operation_id = "revokeInvitation", params(InvitationPath), responses(
    (status = 200, description = "The invitation admits no further host.", body = Invitation),
    (status = 404, description = "No host has the invitation.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "The invitation may still be valid, because hosts have not confirmed the request.", body = Problem, content_type = "application/problem+json"),
))]
async fn revoke(
    State(rpc): State<Rpc>,
    PathParams(path): PathParams<InvitationPath>,
) -> Result<Json<Invitation>, Problem> {
    let unknown = || {
        Problem::undefined(format!(
            "no host has the invitation {}; `networkdb invite ls` lists them. To revoke those of a host that was removed or replaced by a copy, run: networkdb key rotate",
            shown(&path.invitation)
        ))
    };
    let number = u64::from_str_radix(&path.invitation, 16).map_err(|_| unknown())?;
    let hosts = issuers(&rpc).await?;
    let own = rpc.parts.db.id();
    let mut answers = vec![(own, change(&rpc, own, Request::Revoke(number)).await?)];
    let is_issuer = |node: &NodeId, it: &Record| rpc.parts.invitations.is_issuer(node.tag(), it);
    if !matches!(&answers[0].1, Ok(Some(it)) if is_issuer(own, it)) {
        let requests = hosts
            .iter()
            .filter(|it| *it != own)
            .map(|it| (it, Request::Revoke(number)));
        answers.extend(rpc.ask_each::<Option<Record>>(requests.collect()).await);
    }
    let mut failures = Vec::new();
    let mut other = None;
    for (node, answer) in answers {
        match answer {
            Ok(Some(it)) if is_issuer(node, &it) => return Ok(Json(describe(node, &it))),
            Ok(Some(it)) => other = Some(describe(node, &it)),
            Ok(None) => {}
            Err(reason) => failures.push((node, reason)),
        }
    }
    // The issuer has not confirmed the revocation, but another host may have revoked its copy of the invitation. That
    // suffices only if every host has answered, because a host that has not answered could be the issuer.
    if let Some(ended) = other.filter(|_| failures.is_empty()) {
        return Ok(Json(ended));
    }
    Err(list_hosts(failures).map_or_else(unknown, |hosts| {
        Problem::invitation(format!("the invitation is not revoked, because one of these hosts may be its issuer: {hosts}. Start them, and run the command again. To revoke all invitations and cut these hosts off, run: networkdb key rotate --force"))
    }))
}

/// Sends a change to a host. The request runs in its own task, because a write on this host must not be cancelled
/// halfway when the client disconnects.
async fn change<T: DeserializeOwned + Send + 'static>(
    rpc: &Rpc,
    node: &NodeId,
    request: Request,
) -> Result<Result<T, String>, Problem> {
    let rpc = rpc.clone();
    let node = node.to_string();
    tasks::spawn_request(async move { rpc.ask(&node, request).await })
        .await
        .map_err(Problem::closed)
}

/// Returns all hosts, because each can issue invitations. Also updates the directory of host names.
async fn issuers(rpc: &Rpc) -> Result<Vec<NodeId>, Problem> {
    let definitions = &rpc.parts.definitions;
    let hosts = definitions.hosts().await?;
    directory::update(&hosts, &definitions.network_store.known());
    Ok(hosts.iter().map(|it| it.id.clone()).collect())
}

fn describe(issuer: &NodeId, record: &Record) -> Invitation {
    let state = match record.end() {
        None => "open",
        Some(End::Used) => "used",
        Some(End::Expired) => "expired",
        Some(End::Revoked) => "revoked",
        Some(End::Rotated) => "rotated",
    };
    let host = |(ip, name): &(_, String)| format!("{ip} {}", shown(name));
    Invitation {
        id: show(record.number),
        issuer: directory::current().host(issuer.as_str()).to_owned(),
        state: state.to_owned(),
        expires: record.expires,
        uses: record.uses,
        used: record.used,
        used_by: record.hosts.iter().map(host).collect(),
    }
}
