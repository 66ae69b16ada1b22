//! Explains the targets that work on an engine's bridge, but are no container of the cluster. Does no I/O.

use std::net::IpAddr;

use libnetwork::engine::Rights;
use libnetwork::fault::shown;

use crate::api::check::{CheckStep, Outcome, Step};
use crate::api::cluster::{Cluster, ClusterContainer};
use crate::check::judge::failed;
use crate::check::judge::remedy::Remedy;

/// The names that engines have for a container's own host.
const HOST_NAMES: [&str; 2] = ["host.docker.internal", "host.containers.internal"];

/// Returns the last step for a target that matches no container and no service, if the manual explains it.
pub(super) fn explain(cluster: &Cluster, from: &ClusterContainer, to: &str) -> Option<CheckStep> {
    let address = to.parse::<IpAddr>().ok();
    let mut networks = cluster.networks.iter();
    if let Some(ip) = address
        && let Some(network) = networks.clone().find(|it| it.gateways.contains(&ip))
    {
        let text = format!(
            "{ip} is the gateway address of network {}; unlike on a bridge, it does not lead to the host",
            network.name
        );
        return Some(failed(Step::Name, text, None, way_to_host(from)));
    }
    let mut hosts = cluster.hosts.iter();
    let is_host = hosts.any(|it| it.name == to || address.is_some() && it.address == address);
    if is_host || HOST_NAMES.iter().any(|it| it.eq_ignore_ascii_case(to)) {
        let text = format!(
            "{} is a host, which {} reaches through its second interface; this check follows only the networks of the cluster",
            shown(to),
            from.name
        );
        let remedy = Remedy::from("connect to a container by its name").run(
            "for a published port of a service",
            "networkdb check HOST:PORT",
        );
        let mut step = failed(Step::Name, text, None, remedy);
        step.result = Outcome::Unknown;
        return Some(step);
    }
    let ip =
        address.filter(|ip| !networks.any(|it| it.subnets.iter().any(|it| it.contains(ip))))?;
    let text = format!(
        "no container or service in the cluster has the address {ip}, which is outside of its networks"
    );
    let remedy = "if a container has it on its second interface, as in docker_gwbridge, use the container's name, because other containers do not reach that interface";
    Some(failed(Step::Name, text, None, remedy.into()))
}

/// Returns the advice on how a container reaches the programs of its host.
fn way_to_host(from: &ClusterContainer) -> Remedy {
    let [of_docker, of_podman] = HOST_NAMES;
    match from.engine.as_deref() {
        Some("docker") => format!(
            "start {} with --add-host {of_docker}:host-gateway, and connect to that name",
            from.name
        )
        .into(),
        Some(engine) if engine == "podman" || Rights::user_of(engine).is_some() => {
            format!("connect to {of_podman}").into()
        }
        Some(_) | None => {
            Remedy::from("connect to the host's own address").run("to list it", "networkdb node ls")
        }
    }
}
