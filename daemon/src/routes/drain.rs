//! `/v1/hosts/{host}/drain`: takes the containers of a host out of their services, and puts them back.
//!
//! Tests: `hosts/drain.bats`, `hosts/maintenance.bats`.

use std::collections::BTreeSet;

use axum::extract::State;
use axum::middleware::from_fn;
use base::quote::abridged;
use diagnostic::api::{Json, OpenApiRouter, PathParams, Problem, QueryParams, no_query};
use libnetwork::fault::{foreign, shown};
use libnetwork::hosts::list::{Host, Hosts};
use libnetwork::model::endpoint::{EXPOSED_NAME, is_temporary_name};
use networkdb::NodeName;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::api::cluster::{Cluster, ClusterContainer, ContainerService, Health, HostState};
use crate::api::hosts::Drain;
use crate::events::codes;
use crate::rpc::survey::{Depth, Survey};
use crate::rpc::{Request, Rpc};
use crate::text::directory;

/// Largest number of services, containers or hosts that one sentence names.
const NAMED_MAX: usize = 20;

/// Path parameters of a host.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct HostPath {
    /// Name or address of the host, or id of its node, percent-encoded, 1 to 255 bytes of UTF-8.
    #[param(value_type = String, min_length = 1, max_length = 255)]
    host: NodeName,
}

/// Query of the request to drain a host.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct DrainQuery {
    /// If true, the host is drained even if a service loses its last ready container.
    #[serde(default)]
    #[param(required = false)]
    force: bool,
}

/// Returns the routes of this module with their OpenAPI description.
pub(super) fn endpoints(survey: &Survey) -> OpenApiRouter<Rpc> {
    let router = OpenApiRouter::new().routes(routes!(resume));
    let router = router.route_layer(from_fn(no_query));
    router.routes(routes!(drain)).with_state(survey.clone())
}

/// Drains a host: its containers get no new connections of their services, and open ones continue.
///
/// The request returns when all running hosts have confirmed the change, or after a few seconds with a warning. The host
/// stays drained across reboots. While it is down, that is a note and no finding.
#[utoipa::path(put, path = "/v1/hosts/{host}/drain", tag = "node", operation_id = "drainHost", params(HostPath, DrainQuery), responses(
    (status = 200, description = "The host is drained.", body = Drain),
    (status = 400, description = "The query is invalid, or several hosts have the name.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "There is no such host.", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "A service would lose its last ready container.", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "The change is made, but the disk has refused it.", body = Problem, content_type = "application/problem+json"),
))]
async fn drain(
    State(survey): State<Survey>,
    PathParams(path): PathParams<HostPath>,
    QueryParams(query): QueryParams<DrainQuery>,
) -> Result<Json<Drain>, Problem> {
    let rpc = &survey.rpc;
    let (hosts, host, name) = find(rpc, &path.host).await?;
    let node = host.id.as_str();
    // Each command announces its drain before it asks for the others. So of two at the same time, at least one sees the other.
    let _announced = rpc.draining.announce(node);
    let up = hosts.iter().filter(|it| it.is_up);
    let asked = up.map(|it| (&it.id, Request::Draining)).collect();
    let answers = rpc.ask_each::<Vec<String>>(asked).await.into_iter();
    let mut leaving = BTreeSet::from_iter(answers.filter_map(|(_, it)| it.ok()).flatten());
    leaving.remove(node);
    let cluster = survey.cluster(Depth::default()).await?;
    let lost = losses(&cluster, node, &leaving);
    if let Some(mut reason) = obstacle(&cluster, node, &lost).filter(|_| !query.force) {
        if let Some(other) = leaving.first() {
            let other = foreign(cluster.host_name(other));
            reason =
                format!("another command is about to drain {other}; without that host, {reason}");
        }
        return Err(Problem::last_ready(reason));
    }
    let was_drained = rpc.parts.definitions.membership.is_drained(&host.id);
    let mut warnings = set(rpc, &hosts, &host, true).await?;
    if !was_drained {
        rpc.journal.record(node, &codes::drained(&name));
    }
    let lost = abridged(lost, NAMED_MAX);
    warnings.extend((!lost.is_empty()).then(|| format!("no ready container is left in {lost}")));
    warnings.extend(unaffected(&cluster, node));
    Ok(Json(Drain {
        host: name,
        warnings,
    }))
}

/// Resumes a drained host: its ready containers get new connections again.
#[utoipa::path(delete, path = "/v1/hosts/{host}/drain", tag = "node", operation_id = "resumeHost", params(HostPath), responses(
    (status = 200, description = "The host is not drained.", body = Drain),
    (status = 400, description = "Several hosts have the name.", body = Problem, content_type = "application/problem+json"),
    (status = 404, description = "There is no such host.", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "The change is made, but the disk has refused it.", body = Problem, content_type = "application/problem+json"),
))]
async fn resume(
    State(Survey { rpc, .. }): State<Survey>,
    PathParams(path): PathParams<HostPath>,
) -> Result<Json<Drain>, Problem> {
    let (hosts, host, name) = find(&rpc, &path.host).await?;
    let mut warnings = Vec::new();
    if rpc.parts.definitions.membership.is_drained(&host.id) {
        warnings = set(&rpc, &hosts, &host, false).await?;
        rpc.journal.record(host.id.as_str(), &codes::resumed(&name));
    }
    Ok(Json(Drain {
        host: name,
        warnings,
    }))
}

/// Returns all hosts, the one that a text names, and its name.
async fn find(rpc: &Rpc, text: &NodeName) -> Result<(Hosts, Host, String), Problem> {
    let definitions = &rpc.parts.definitions;
    // This waits for the records of hosts that have just started.
    drop(definitions.membership.require_fit().await?);
    let hosts = definitions.hosts().await?;
    let directory = directory::update(&hosts, &definitions.network_store.known());
    let ids = directory.find_hosts(text.as_str());
    let text = shown(text.as_str());
    let found = hosts.iter().filter(|it| ids.contains(&it.id.as_str()));
    match Vec::from_iter(found.cloned()).as_slice() {
        [host] => Ok((
            hosts,
            host.clone(),
            directory.host(host.id.as_str()).to_owned(),
        )),
        [] => Err(Problem::unknown_member(format!(
            "no host {text} is known; `networkdb node ls` lists them"
        ))),
        _ => Err(Problem::bad_request(format!(
            "several hosts have the name {text}; use an id of `networkdb node ls`"
        ))),
    }
}

/// Writes the mark of a host, and waits for the running hosts. Returns warnings about those that have not confirmed it.
async fn set(
    rpc: &Rpc,
    hosts: &Hosts,
    host: &Host,
    is_drained: bool,
) -> Result<Vec<String>, Problem> {
    let membership = &rpc.parts.definitions.membership;
    membership.set_drained(&host.id, is_drained).await?;
    let up = hosts.iter().filter(|it| it.is_up);
    let asked = up.map(|it| (&it.id, Request::Drained(host.id.to_string(), is_drained)));
    let answers = rpc.ask_each::<()>(asked.collect()).await;
    let directory = directory::current();
    let warning = |node: &str, error| {
        let name = foreign(directory.host(node));
        format!("{name} has not confirmed the change: {error}")
    };
    let failed = answers
        .into_iter()
        .filter_map(|(node, it)| Some(warning(node.as_str(), it.err()?)));
    let down = "it is down, so the change reaches its containers when its agent starts";
    let down = (!host.is_up).then(|| warning(host.id.as_str(), down.to_owned()));
    Ok(down.into_iter().chain(failed.take(NAMED_MAX)).collect())
}

/// Describes the services that the host `node` serves, and that have no ready container on a host that stays. The hosts
/// `leaving` are about to be drained.
fn losses(cluster: &Cluster, node: &str, leaving: &BTreeSet<String>) -> Vec<String> {
    let services = |container: &ClusterContainer, counts: fn(&ContainerService) -> bool| {
        let names = container.services.iter().filter(|it| counts(it));
        Vec::from_iter(names.map(|it| (container.network.clone(), it.name.to_ascii_lowercase())))
    };
    let mut own = BTreeSet::new();
    let mut others = BTreeSet::new();
    for host in cluster.hosts.iter().filter(|it| !it.drained) {
        let containers = cluster.containers.iter().filter(|it| it.node == host.node);
        if host.node == node {
            own.extend(containers.flat_map(|it| services(it, |it| it.serves)));
            // Containers keep serving without their agent, and return with their host.
            let last = host.last_containers.iter().flatten();
            own.extend(last.flat_map(|it| services(it, |_| true)));
        } else if !leaving.contains(&host.node) {
            // A container cannot take over if it keeps crashing, or answers only on some ports.
            let steady =
                containers.filter(|it| !cluster.crashing.iter().any(|other| other.is_same(it)));
            others
                .extend(steady.flat_map(|it| services(it, |it| it.health == Some(Health::Ready))));
        }
    }
    let lost = own.difference(&others).map(|(network, name)| {
        let network = foreign(cluster.network_name(network));
        format!("service {} of network {network}", foreign(name))
    });
    lost.collect()
}

/// Returns the reason why draining a host needs `force`.
fn obstacle(cluster: &Cluster, node: &str, lost: &[String]) -> Option<String> {
    let host = cluster.hosts.iter().find(|it| it.node == node)?;
    let name = foreign(&host.name);
    let is_unlisted = host.last_containers.is_none() || host.last_containers_omitted.is_some();
    if host.state == HostState::Silent || host.is_forwarding && is_unlisted && !host.drained {
        return Some(format!(
            "{name} does not answer, so it is not known whether it has the last ready container of a service. Try again, or use --force"
        ));
    }
    let lost = abridged(lost, NAMED_MAX);
    let has = match host.state == HostState::Down {
        true => "is down, but had the last",
        false => "has the last ready",
    };
    (!lost.is_empty()).then(|| {
        format!(
            "{name} {has} container of {lost}. Make one ready on another host first, or use --force"
        )
    })
}

/// Returns a warning about the containers of a host that are in no service.
fn unaffected(cluster: &Cluster, node: &str) -> Option<String> {
    let own = cluster
        .containers
        .iter()
        .filter(|it| it.node == node && it.name != EXPOSED_NAME && !is_temporary_name(&it.name));
    let (members, others): (Vec<_>, Vec<_>) = own.partition(|it| !it.services.is_empty());
    let is_local = |it: &&ClusterContainer| {
        let mut networks = cluster.networks.iter();
        networks.any(|network| network.id == it.network && network.gateways.is_empty())
    };
    let others = others
        .into_iter()
        .filter(|it| !is_local(it) && members.iter().all(|own| own.name != it.name));
    let names = abridged(
        BTreeSet::from_iter(others.map(|it| foreign(&it.name))),
        NAMED_MAX,
    );
    (!names.is_empty()).then(|| {
        format!("these containers are in no service, so their names still lead to them: {names}")
    })
}
