//! `/v1/ports/closed`: asks all hosts whether ports of services are closed.

use axum::extract::State;
use diagnostic::api::{Json, JsonBody, OpenApiRouter, Problem};
use futures_util::future::join_all;
use libnetwork::hosts::list::Host;
use libnetwork::model::services::{Ports, checked_ports};
use tokio::time::timeout;
use utoipa_axum::routes;

use crate::api::services::{ClosedPorts, Confirmation, Unconfirmed};
use crate::rpc::published::CLOSING_MAX;
use crate::rpc::{Request, Rpc, no_answer};

/// Returns the routes of this module with their OpenAPI description.
pub(crate) fn endpoints() -> OpenApiRouter<Rpc> {
    OpenApiRouter::new().routes(routes!(confirm))
}

/// Lists the hosts that have not confirmed that the given ports are closed.
///
/// Each host checks its kernel, and waits a few seconds for a change that has not arrived yet. On a host without a
/// running agent, the ports stay open.
#[utoipa::path(post, path = "/v1/ports/closed", tag = "definitions", operation_id = "confirmClosedPorts",
    request_body = ClosedPorts, responses(
    (status = 200, description = "The hosts on which a port is open, or may be.", body = Confirmation),
    (status = 422, description = "A port is invalid.", body = Problem, content_type = "application/problem+json"),
))]
async fn confirm(
    State(rpc): State<Rpc>,
    JsonBody(closed): JsonBody<ClosedPorts>,
) -> Result<Json<Confirmation>, Problem> {
    let ports = Ports {
        plain: checked_ports(closed.ports).map_err(Problem::shape)?,
        rules: closed.port_rules,
    };
    let hosts = rpc.parts.definitions.hosts().await?;
    let answers = join_all(hosts.iter().map(async |host| {
        let reason = ask(&rpc, host, &ports).await.err()?;
        let host = host
            .name
            .clone()
            .unwrap_or_else(|| host.id.name().to_string());
        Some(Unconfirmed { host, reason })
    }));
    let mut unconfirmed: Vec<Unconfirmed> = answers.await.into_iter().flatten().collect();
    unconfirmed.sort_by(|one, other| one.host.cmp(&other.host));
    Ok(Json(Confirmation { unconfirmed }))
}

/// Asks a host to confirm that the ports are closed. The error is the reason why it has not confirmed.
async fn ask(rpc: &Rpc, host: &Host, ports: &Ports) -> Result<(), String> {
    if !host.is_up {
        return Err("its agent is down".to_owned());
    }
    let request = Request::Closed(ports.plain.clone(), ports.rules.clone());
    let limit = 2 * CLOSING_MAX;
    let answer = timeout(limit, rpc.ask(host.id.as_str(), request)).await;
    answer.unwrap_or_else(|_| Err(no_answer(limit)))
}
