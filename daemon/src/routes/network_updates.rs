//! The routes that change a network of the cluster. Each route validates the change, stores it in a single write, and
//! supports a dry run.
//!
//! Encryption and isolation also need the consent of the hosts in the network. These hosts are asked before the write,
//! and confirm the new setting after the write.

use axum::extract::State;
use diagnostic::api::{Json, JsonBody, OpenApiRouter, PathParams, Problem, QueryParams};
use libnetwork::NetworkDefinition;
use libnetwork::hosts::list::Hosts;
use libnetwork::model::networks::OptionsError;
use libnetwork::store::Run;
use networkdb::{NetworkId, NodeId};
use utoipa_axum::routes;

use super::definitions::{NetworkPath, change_problem, with_warnings};
use super::encryption::DryRunQuery;
use crate::api::networks::{NetworkChange, NetworkDetails, NetworkSettings};
use crate::datapath::encryption::Question;
use crate::rpc::{Request, Rpc};
use crate::text::directory::list_hosts;

/// Returns the routes of this module with their OpenAPI descriptions.
pub(super) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new()
        .routes(routes!(change_network, edit_network))
        .routes(routes!(encrypt_network))
}

/// Replaces the changeable settings of a cluster network.
///
/// To change the name, the VNI or the subnets, remove the network and create it again.
#[utoipa::path(put, path = "/v1/definitions/networks/{network}", tag = "definitions", operation_id = "putNetworkDefinition",
    params(NetworkPath, DryRunQuery), request_body = NetworkSettings, responses(
    (status = 200, description = "The changed network.", body = NetworkDetails),
    (status = 400, description = "The query is invalid, or the body is not valid JSON.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "There is no such network.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "A setting is invalid.", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "The tables have reached their memory limit. With the problem `not-stored`, the change is made, but the disk has refused it.", body = Problem, content_type = "application/problem+json"),
))]
async fn change_network(
    State(rpc): State<Rpc>,
    PathParams(path): PathParams<NetworkPath>,
    QueryParams(query): QueryParams<DryRunQuery>,
    JsonBody(settings): JsonBody<NetworkSettings>,
) -> Result<Json<NetworkDetails>, Problem> {
    let edit = |network: &mut NetworkDefinition, hosts: &Hosts| {
        settings.apply(network);
        network.choose_default_mtu(hosts);
        Ok(())
    };
    write(&rpc, &path.network, edit, query.run()).await
}

/// Changes some settings of a network of the cluster.
///
/// The change is checked as a whole: if any part is refused, nothing changes. Concurrent changes of other settings are
/// kept. With `encrypted` or `isolated`, the response waits until all hosts of the network have confirmed that setting.
#[utoipa::path(patch, path = "/v1/definitions/networks/{network}", tag = "definitions", operation_id = "patchNetworkDefinition",
    params(NetworkPath, DryRunQuery), request_body = NetworkChange, responses(
    (status = 200, description = "The changed network.", body = NetworkDetails),
    (status = 400, description = "The query is invalid, or the body is not valid JSON.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "A host needs an upgrade, gossip has no key, or a host cannot encrypt or isolate its containers.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "There is no such network.", body = Problem, content_type = "application/problem+json"),
    (status = 422, description = "A setting is invalid.", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "The tables have reached their memory limit. With the problem `not-stored`, the change is made, but the disk has refused it.", body = Problem, content_type = "application/problem+json"),
))]
async fn edit_network(
    State(rpc): State<Rpc>,
    PathParams(path): PathParams<NetworkPath>,
    QueryParams(query): QueryParams<DryRunQuery>,
    JsonBody(change): JsonBody<NetworkChange>,
) -> Result<Json<NetworkDetails>, Problem> {
    patch(&rpc, &path.network, &change, query.run()).await
}

/// Encrypts a network of the cluster, and waits until every attached host has confirmed.
///
/// The MTU of the network shrinks to leave room for encryption. Encryption cannot be turned off again. The request is
/// idempotent.
#[utoipa::path(post, path = "/v1/definitions/networks/{network}/encrypt", tag = "definitions", operation_id = "encryptNetwork",
    params(NetworkPath, DryRunQuery), responses(
    (status = 200, description = "The encrypted network.", body = NetworkDetails),
    (status = 400, description = "The query is invalid.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "There is no such network.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "Nothing has changed: members run an old version, gossip has no key, an attached host is down or cannot encrypt, or a tunnel does not work.", body = Problem, content_type = "application/problem+json"),
))]
async fn encrypt_network(
    State(rpc): State<Rpc>,
    PathParams(path): PathParams<NetworkPath>,
    QueryParams(query): QueryParams<DryRunQuery>,
) -> Result<Json<NetworkDetails>, Problem> {
    let change = NetworkChange {
        encrypted: true,
        ..NetworkChange::default()
    };
    patch(&rpc, &path.network, &change, query.run()).await
}

/// Changes a network, given by id or name, if all its hosts can apply the change. Waits until they have applied it.
async fn patch(
    rpc: &Rpc,
    network: &str,
    change: &NetworkChange,
    run: Run,
) -> Result<Json<NetworkDetails>, Problem> {
    let store = &rpc.parts.definitions.network_store;
    let edit = |network: &mut NetworkDefinition, hosts: &Hosts| change.apply(network, hosts);
    let before = store.get(network).await.map_err(change_problem)?;
    let id = before.id();
    let planned = store.update(id.as_str(), edit, Run::Dry).await;
    ask_hosts(rpc, &id, &before, &planned.map_err(change_problem)?).await?;
    let details = write(rpc, id.as_str(), edit, run).await?;
    if run == Run::Real {
        await_hosts(rpc, &id, &before.name, change).await?;
    }
    Ok(details)
}

/// Writes a change, and returns the network with its warnings.
pub(super) async fn write(
    rpc: &Rpc,
    network: &str,
    edit: impl Fn(&mut NetworkDefinition, &Hosts) -> Result<(), OptionsError>,
    run: Run,
) -> Result<Json<NetworkDetails>, Problem> {
    let definitions = &rpc.parts.definitions;
    let store = &definitions.network_store;
    let changed = store.update(network, edit, run).await;
    let changed = changed.map_err(change_problem)?;
    Ok(Json(with_warnings(definitions, &changed).await?))
}

/// Refuses to encrypt or to isolate a network unless each of its hosts says that it can.
async fn ask_hosts(
    rpc: &Rpc,
    id: &NetworkId,
    before: &NetworkDefinition,
    after: &NetworkDefinition,
) -> Result<(), Problem> {
    let name = &before.name;
    let becomes_encrypted = after.options.encrypted && !before.options.encrypted;
    if becomes_encrypted && let Some(hosts) = tunnel_failures(rpc, id).await? {
        return Err(Problem::no_data_path(format!(
            "network {name} stays as it is, because its containers on these hosts would be cut off: {hosts}"
        )));
    }
    let becomes_isolated = after.is_isolated() && !before.is_isolated();
    if becomes_isolated && let Some(hosts) = refusals(rpc, id, Question::CanIsolate).await? {
        return Err(Problem::no_data_path(format!(
            "network {name} is still not isolated, because these hosts cannot isolate its containers: {hosts}. `networkdb node rm HOST` removes a host that will not return"
        )));
    }
    Ok(())
}

/// Tests the tunnels between all hosts that can encrypt, because each of them can attach to the network later. The hosts
/// of the network must be among them. Returns a text that lists the hosts on which the test fails.
async fn tunnel_failures(rpc: &Rpc, network: &NetworkId) -> Result<Option<String>, Problem> {
    let attached = rpc.parts.db.attached_nodes(network).await?;
    let hosts = rpc.parts.definitions.hosts().await?;
    let asked = hosts
        .iter()
        .filter(|it| it.is_up || attached.contains(&it.id));
    let mut able = Vec::from_iter(asked.map(|it| &it.id));
    let mut failed = ask(rpc, &able, &Question::HasDevice).await;
    able.retain(|id| failed.iter().all(|it| it.0 != *id));
    failed.retain(|it| attached.contains(it.0));
    if failed.is_empty() {
        let ids = able.iter().map(|it| it.as_str().to_owned()).collect();
        failed = ask(rpc, &able, &Question::Reaches(ids)).await;
    }
    Ok(list_hosts(failed))
}

/// Waits until all hosts of a network have applied the encryption and the isolation of a change. The error names the
/// hosts that have not confirmed.
async fn await_hosts(
    rpc: &Rpc,
    id: &NetworkId,
    name: &libnetwork::Name,
    change: &NetworkChange,
) -> Result<(), Problem> {
    if change.encrypted
        && let Some(hosts) = refusals(rpc, id, Question::Encrypts(id.clone())).await?
    {
        return Err(Problem::no_consent(format!(
            "network {name} is not encrypted everywhere yet, because these hosts have not confirmed it: {hosts}. Remove the cause, and run the command again"
        )));
    }
    if let Some(mode) = change.isolated
        && let Some(hosts) = refusals(rpc, id, Question::Isolates(id.clone(), mode)).await?
    {
        return Err(Problem::no_consent(format!(
            "network {name} has isolated={mode} now, but these hosts have not confirmed it: {hosts}. Each host applies it as soon as its agent can"
        )));
    }
    Ok(())
}

/// Asks all hosts that are attached to a network, including failed ones. Returns a text that lists the hosts which
/// refused or did not answer, or `None` if all agreed.
async fn refusals(
    rpc: &Rpc,
    network: &NetworkId,
    question: Question,
) -> Result<Option<String>, Problem> {
    let attached = rpc.parts.db.attached_nodes(network).await?;
    let hosts = rpc.parts.definitions.hosts().await?;
    // Ask only current hosts. The attached nodes also include revoked nodes, and the former node of a host that has
    // lost its state.
    let asked = hosts.iter().filter(|it| attached.contains(&it.id));
    let asked = Vec::from_iter(asked.map(|it| &it.id));
    Ok(list_hosts(ask(rpc, &asked, &question).await))
}

/// Returns the hosts that refuse a question or do not answer, each with the reason.
async fn ask<'a>(
    rpc: &Rpc,
    hosts: &[&'a NodeId],
    question: &Question,
) -> Vec<(&'a NodeId, String)> {
    let request = |id: &&'a NodeId| (*id, Request::Encryption(question.clone()));
    let answers = rpc.ask_each::<()>(hosts.iter().map(request).collect());
    let answers = answers.await.into_iter();
    answers.filter_map(|it| Some((it.0, it.1.err()?))).collect()
}
