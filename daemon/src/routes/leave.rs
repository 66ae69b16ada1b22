//! Removes this node from the cluster permanently and stops the agent, or removes another node that is dead.
//!
//! A node need not leave for a restart, because an agent with a state directory continues as the same node.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use base::quote::abridged;
use diagnostic::api::{OpenApiRouter, PathParams, Problem, QueryParams};
use libnetwork::fault::shown;
use libnetwork::hosts::membership::life::RemoveError;
use networkdb::internal::Node;
use networkdb::internal::node::Leaving;
use networkdb::{Key, NodeName, RemovalError, TableName};
use overlay_sync::driver::DataPath;
use overlay_sync::model::record::PEER_TABLE;
use overlay_sync::service::source::is_balancer;
use serde::Deserialize;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::events::codes;
use crate::parts::Parts;
use crate::routes::last_copies;
use crate::rpc::Rpc;
use crate::text::directory;

/// Maximum number of endpoints that a refusal names.
const NAMED_MAX: usize = 5;
/// Longest wait for the release of endpoints whose containers have just exited.
const RELEASE_MAX: Duration = Duration::from_secs(2);
/// Time limit for the data path to remove its networks.
const REMOVAL_MAX: Duration = Duration::from_secs(5);
/// Interval between two checks during either wait.
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// Query of the request.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct LeaveQuery {
    /// If true, the node leaves even if containers on this host use its networks. These containers are cut off.
    /// It then also leaves with the only copy of networks, services, lasting entries or entries that it has set aside.
    #[serde(default)]
    #[param(required = false)]
    force: bool,
    /// If true, the node cuts off containers as with `force`, but does not leave with the only copy of anything.
    #[serde(default)]
    #[param(required = false)]
    disconnect: bool,
}

/// Path parameters of a member.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct MemberPath {
    /// Id of the node, or name or address of its host, percent-encoded, 1 to 255 bytes of UTF-8.
    #[param(value_type = String, min_length = 1, max_length = 255)]
    member: NodeName,
}

/// Query of the request to remove a member.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RemoveQuery {
    /// If true, the node is removed even if its host still forwards packets.
    #[serde(default)]
    #[param(required = false)]
    force: bool,
}

/// Returns the routes of this module with their OpenAPI description.
pub(crate) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new()
        .routes(routes!(leave))
        .routes(routes!(remove))
}

/// Removes this node from the cluster permanently, and stops the agent.
///
/// Removes the node's entries and the networks of its data path, and erases its state. At its next start, the agent is
/// a new node.
#[utoipa::path(delete, path = "/v1/node", tag = "node", operation_id = "removeNode", params(LeaveQuery), responses(
    (status = 204, description = "The node has left, and the agent exits."),
    (status = 409, description = "Containers on this host use its networks, or it has the only copy of something that users have stored.", body = Problem, content_type = "application/problem+json"),
))]
async fn leave(
    State(Rpc { parts, journal, .. }): State<Rpc>,
    QueryParams(query): QueryParams<LeaveQuery>,
) -> Result<StatusCode, Problem> {
    let _leaving = match query.force {
        true => Vec::new(),
        false => check(&parts, query.disconnect).await?,
    };
    if parts.data_path.is_some() {
        parts.clear().await?;
    }
    info!("leaving the cluster for good");
    // Announce the departure first, because that needs the cluster's tables and, behind a NAT, WireGuard.
    if let Err(error) = parts.definitions.membership.end_own_life().await {
        warn!(%error, "the other hosts may list this one as down; `networkdb node rm` removes it");
    }
    if let Some(data_path) = parts.data_path.clone() {
        remove_networks(&parts.db, &data_path.path).await?;
        let remove = move || {
            data_path
                .firewall
                .remove()
                .and(data_path.wireguard.remove())
        };
        let removed = tokio::task::spawn_blocking(remove).await;
        if let Err(error) = removed.map_err(Problem::closed)? {
            warn!(%error, "rules are left in the kernel; `networkdb datapath cleanup` removes them");
        }
    }
    journal.erase().await;
    parts.db.depart().await;
    Ok(StatusCode::NO_CONTENT)
}

/// Fails if containers use the networks, or if this host has the only copy of anything. One refusal names both, because
/// `force` overrides both. It has the code of the loss.
async fn check(parts: &Parts, cuts_off: bool) -> Result<Vec<Leaving>, Problem> {
    let unused = match parts.data_path.is_some() && !cuts_off {
        true => await_unused(parts).await,
        false => Ok(()),
    };
    match (unused, last_copies::check_own(parts).await) {
        (Ok(()), copied) => copied.map_err(Problem::last_copy),
        (Err(problem), Ok(_)) => Err(problem),
        (Err(problem), Err(losses)) => {
            Err(Problem::last_copy(format!("{problem}. Also, {losses}")))
        }
    }
}

/// Fails if containers use the networks. Waits briefly first, because a container that was just removed takes a moment
/// to release its endpoints.
async fn await_unused(parts: &Parts) -> Result<(), Problem> {
    let mut waited = Duration::ZERO;
    loop {
        let db = parts.db.clone();
        let attached = parts.containers();
        let used = tokio::task::spawn_blocking(move || containers(&db, attached)).await;
        let used = used.map_err(Problem::closed)?;
        if used.is_empty() {
            return Ok(());
        }
        if waited >= RELEASE_MAX {
            return Err(Problem::in_use(refusal(&used)));
        }
        sleep(POLL_PERIOD).await;
        waited += POLL_PERIOD;
    }
}

/// Removes a failed node that will not return, and frees the addresses of its containers.
///
/// Without this request, the node stays down, and its addresses are freed a day after the failure. After this request, the
/// node stays out until it joins with an invitation, unless it is ephemeral.
#[utoipa::path(delete, path = "/v1/members/{member}", tag = "node", operation_id = "removeMember", params(MemberPath, RemoveQuery), responses(
    (status = 204, description = "The node is removed, and the other nodes learn it by gossip."),
    (status = 404, description = "No node with this id is known.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "The node is up, its host still forwards packets, or this host was removed itself.", body = Problem, content_type = "application/problem+json"),
))]
async fn remove(
    State(Rpc { parts, journal, .. }): State<Rpc>,
    PathParams(MemberPath { member }): PathParams<MemberPath>,
    QueryParams(query): QueryParams<RemoveQuery>,
) -> Result<StatusCode, Problem> {
    let definitions = &parts.definitions;
    if definitions.membership.is_kept_out() {
        return Err(Problem::member_up(
            "this host was removed itself, so the others only seem to be down; `networkdb status` says how it returns",
        ));
    }
    let hosts = definitions.hosts().await?;
    let directory = directory::update(&hosts, &definitions.network_store.known());
    let mut ids = directory.find_hosts(member.as_str());
    // Prefer hosts that are down, because a new host often has the same name as the host that it replaces.
    let is_down = |id: &&str| hosts.iter().any(|it| it.id.as_str() == *id && !it.is_up);
    if ids.iter().any(is_down) {
        ids.retain(is_down);
    }
    let member = match ids[..] {
        [] => member,
        [id] => NodeName::new(id).map_err(Problem::name)?,
        ref ids => {
            let text = format!("several hosts have the name {member}: {}", ids.join(", "));
            return Err(Problem::bad_request(format!("{text}; use an id")));
        }
    };
    let removed = definitions
        .membership
        .remove_host(&member, query.force)
        .await;
    removed.map_err(|error| match error {
        RemoveError::Refused(error) => removal_problem(error),
        RemoveError::Unknown => Problem::unknown_member(format!(
            "no host {member} is known; `networkdb node ls` lists them"
        )),
        RemoveError::Write(error) => error.into(),
        RemoveError::Closed(error) => error.into(),
    })?;
    // A host that joins again after its removal begins undrained.
    for host in hosts.iter().filter(|it| *it.id.name() == member) {
        definitions.membership.set_drained(&host.id, false).await?;
    }
    // The request also succeeds for a host that was removed before.
    if is_down(&member.as_str()) {
        journal.record(
            member.as_str(),
            &codes::removed(directory.host(member.as_str())),
        );
    }
    Ok(StatusCode::NO_CONTENT)
}

fn removal_problem(error: RemovalError) -> Problem {
    match error {
        RemovalError::Up { .. } => Problem::member_up(format!(
            "{error}. To take it out of the cluster, run `networkdb leave` on its host"
        )),
        RemovalError::Silent { .. } => Problem::member_up(format!(
            "{error}, so its containers run. Shut the host down first, or use --force"
        )),
        RemovalError::Closed | _ => Problem::closed(error),
    }
}

/// Lists the endpoints of containers on this host: those that this agent has `attached`, and those whose records other
/// programs have written.
fn containers(db: &Node, attached: BTreeMap<Key, Option<String>>) -> Vec<String> {
    let table = TableName::new(PEER_TABLE).expect("a short name");
    let mut found = Vec::new();
    for network in db.networks() {
        let name = shown(network.as_str());
        db.walk(&network, &table, |key, _, owner| {
            // The key of an endpoint's second address has the suffix `-2`. Strip the suffix to get the endpoint's key.
            let endpoint = key.strip_suffix("-2").unwrap_or(key);
            let is_listed = is_balancer(owner.name(), key) || attached.contains_key(endpoint);
            if owner == db.id() && !is_listed {
                found.push(format!("{} in network {name}", shown(key)));
            }
        });
    }
    found.extend(attached.into_values().flatten());
    found.sort();
    found
}

fn refusal(used: &[String]) -> String {
    let named = abridged(used, NAMED_MAX);
    format!(
        "containers on this host use its networks: endpoint {named}. Stop the containers first, or use --disconnect to cut them off. To \
         restart the agent, just stop it"
    )
}

/// Leaves all networks, and waits until the data path has removed them from the kernel.
async fn remove_networks(db: &Node, path: &DataPath) -> Result<(), Problem> {
    for network in db.networks() {
        db.leave_network(&network).await?;
    }
    let removed = async {
        while path.reports().await.is_ok_and(|left| !left.is_empty()) {
            sleep(POLL_PERIOD).await;
        }
    };
    if timeout(REMOVAL_MAX, removed).await.is_err() {
        warn!("networks are left in the kernel; `networkdb datapath cleanup` removes them");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_names_some_endpoints() {
        let used: Vec<String> = (1..=7).map(|number| format!("e{number}")).collect();
        assert!(refusal(&used[..2]).contains("endpoint e1, e2. Stop"));
        assert!(refusal(&used).contains("e4, e5 and 2 more. Stop"));
    }
}
