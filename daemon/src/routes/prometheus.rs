//! `/v1/prometheus/targets`: the agents of the cluster, for the service discovery of Prometheus. Also provides the
//! metrics with the names of networks and the states of hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::NonZeroU16;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::HOST;
use axum::http::uri::Authority;
use diagnostic::Families;
use diagnostic::api::{Json, OpenApiRouter, Problem, QueryParams};
use libnetwork::hosts::membership::Membership;
use libnetwork::store::Definitions;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use crate::parts::Parts;
use crate::rpc::Rpc;

/// Port of the diagnostic server that `networkdb up` chooses.
const PORT: u16 = 2_000;

/// Query of the targets.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct TargetsQuery {
    /// Port of the diagnostic servers. The default is the port in the URL of this request, or 2000 if it has none.
    #[param(value_type = Option<u16>, minimum = 1, maximum = 65_535)]
    port: Option<NonZeroU16>,
}

/// An agent, as `http_sd_configs` of Prometheus reads it.
#[derive(Debug, Serialize, ToSchema)]
struct PrometheusTarget {
    /// The address and port of the agent.
    targets: Vec<String>,
    /// Labels of the target: `host` is the name of the agent's host, and `__meta_networkdb_node` is the id of its node.
    labels: BTreeMap<&'static str, String>,
}

/// Returns the route of this module with its OpenAPI description.
pub(super) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new().routes(routes!(targets))
}

/// Lists the agents of all hosts for Prometheus.
///
/// A host that is down stays in the list until it is removed from the cluster, so that the host's `up` series becomes
/// 0.
#[utoipa::path(get, path = "/v1/prometheus/targets", tag = "node", operation_id = "listPrometheusTargets", params(TargetsQuery), responses(
    (status = 200, description = "One group for each host.", body = Vec<PrometheusTarget>),
    (status = 400, description = "The query is invalid.", body = Problem, content_type = "application/problem+json"),
))]
async fn targets(
    State(Parts { definitions, .. }): State<Parts>,
    headers: HeaderMap,
    QueryParams(query): QueryParams<TargetsQuery>,
) -> Result<Json<Vec<PrometheusTarget>>, Problem> {
    let of_url = || {
        Authority::try_from(headers.get(HOST)?.as_bytes())
            .ok()?
            .port_u16()
    };
    let port = query.port.map(u16::from).or_else(of_url).unwrap_or(PORT);
    let hosts = definitions.hosts().await?;
    let targets = hosts.iter().map(|host| {
        let node = host.id.name().to_string();
        let name = host.name.clone().unwrap_or_else(|| node.clone());
        // If the address is unknown, use the host's name. The scrape may then fail, which is better than having no
        // series.
        let target = host.address.map_or(format!("{name}:{port}"), |ip| {
            SocketAddr::new(ip, port).to_string()
        });
        PrometheusTarget {
            targets: vec![target],
            labels: [("host", name), ("__meta_networkdb_node", node)].into(),
        }
    });
    Ok(Json(targets.collect()))
}

/// Returns the metric that maps the network ids in other series to names.
pub(super) fn families(definitions: &Definitions) -> Families {
    let mut families = Families::default();
    let networks = definitions.network_store.known();
    let networks: Vec<_> = networks
        .iter()
        .map(|it| (it.id(), it.name.as_str()))
        .collect();
    let rows: Vec<_> = networks
        .iter()
        .map(|(id, name)| [("network", id.as_str()), ("name", *name)])
        .collect();
    let help = "1 for each network of the cluster, with its id and its name.";
    families.labelled_gauges(
        "network_info",
        help,
        rows.iter().map(|labels| (&labels[..], 1.0)),
    );
    families
}

/// Returns the metric that names the hosts which are down or drained, as their scrape targets do.
pub(super) fn host_states(membership: &Membership) -> Families {
    let drained = membership.drained();
    let mut rows = BTreeSet::new();
    for host in membership.map().hosts().iter() {
        let name = host.name.as_deref().unwrap_or(host.id.as_str());
        let address = host.address.map(|it| it.to_string()).unwrap_or_default();
        let states = [
            ("down", !host.is_up),
            ("drained", drained.contains(&host.id.tag())),
        ];
        for (state, _) in states.into_iter().filter(|it| it.1) {
            rows.insert((name.to_owned(), address.clone(), state));
        }
    }
    let rows = rows
        .iter()
        .map(|(name, address, state)| [("name", &**name), ("address", address), ("state", state)]);
    let rows = Vec::from_iter(rows);
    let mut families = Families::default();
    families.labelled_gauges(
        "host_state",
        "1 for each host that is down, and for each that is drained.",
        rows.iter().map(|labels| (&labels[..], 1.0)),
    );
    families
}
