//! Observes the published ports of this host. A check needs this, and so does a command that confirms that ports are
//! closed.

use std::net::SocketAddr;
use std::time::Duration;

use base::tasks;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use libnetwork::controller::PublishedPort;
use libnetwork::engine::Container;
use libnetwork::model::services::{Port, Ports, ServiceDefinition};
use libnetwork::store::Definitions;
use overlay_sync::kernel::firewall::open_ports;
use overlay_sync::model::record::Protocol;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::parts::Parts;

/// Longest wait for ports to close.
pub(crate) const CLOSING_MAX: Duration = Duration::from_secs(4);
/// Interval between two checks during that wait.
const CLOSING_PERIOD: Duration = Duration::from_millis(50);

/// The state of one published port on a host.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct State {
    /// The addresses at which other programs listen on the port.
    pub(crate) users: Vec<SocketAddr>,
    /// The number of containers that get new connections, for IPv4 and for IPv6. `None` if the kernel does not forward
    /// the port.
    pub(crate) targets: [Option<usize>; 2],
    /// The reason why no container answers on the port.
    pub(crate) obstacle: Option<String>,
}

/// A container that has published a port of its host, as with `docker run -p`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Publisher {
    pub(crate) container: String,
    pub(crate) port: PublishedPort,
}

/// Returns the running containers of this host that have published a port.
pub(super) fn publishers(parts: &Parts, number: (Protocol, u16)) -> Vec<Publisher> {
    let endpoints = parts.endpoints().into_iter();
    let mut all = Vec::from_iter(endpoints.map(|it| (it.name.to_string(), it.ports)));
    for engine in parts.engines().values() {
        let ports = |it: &Container| Some((it.name.clone(), it.host_ports.clone()));
        all.append(&mut engine.select(ports));
    }
    let mut found = Vec::new();
    for (name, ports) in all {
        let ports = ports
            .into_iter()
            .filter(|it| (it.protocol, it.host_port) == number);
        found.extend(ports.map(|port| Publisher {
            container: name.clone(),
            port,
        }));
    }
    found
}

/// Returns the service that publishes a port, with one [`Port`] for each subnet on which it is published.
pub(crate) fn find(
    definitions: &Definitions,
    number: (Protocol, u16),
) -> Option<(ServiceDefinition, Vec<Port>)> {
    definitions
        .service_store
        .known()
        .into_iter()
        .find_map(|service| {
            let all = &service.ports;
            let ports: Vec<Port> = all
                .published()
                .filter(|it| (it.config.protocol, it.config.published_port) == number)
                .collect();
            (!ports.is_empty()).then_some((service, ports))
        })
}

pub(super) async fn observe(
    parts: &Parts,
    number @ (protocol, port): (Protocol, u16),
) -> Result<State, String> {
    let (service, ports) =
        find(&parts.definitions, number).ok_or("it does not know the service yet")?;
    let obstacle = ports
        .first()
        .and_then(|it| parts.definitions.backends.port_obstacle(&service, it));
    let ports = Ports::new(ports).map_err(|it| it.to_string())?;
    let users = users(parts, &ports).await?;
    let path = &parts
        .data_path
        .as_ref()
        .ok_or("it runs without a data path")?
        .path;
    let balanced = path
        .plan_services(&service.network)
        .await
        .map_err(|it| it.to_string())?;
    let targets = ["0.0.0.0", "[::]"].map(|any| {
        let frontend = format!("{any}:{port}/{}", protocol.name());
        let held = balanced
            .held
            .iter()
            .find(|it| it.frontend == frontend && !balanced.unreached.contains(&frontend))?;
        Some(held.targets.values().filter(|weight| **weight > 0).count())
    });
    let users = users.into_iter().map(|(_, at)| at).collect();
    Ok(State {
        users,
        targets,
        obstacle,
    })
}

/// Returns the sockets of other programs that keep this host from opening any of `ports`. A host without a data path
/// opens no port, so it has none.
pub(super) async fn users(
    parts: &Parts,
    ports: &Ports,
) -> Result<Vec<(Protocol, SocketAddr)>, String> {
    if parts.data_path.is_none() {
        return Ok(Vec::new());
    }
    let users = parts.definitions.feed.port_users(ports).await;
    users.map_err(|it| it.to_string())
}

/// Waits until the kernel no longer forwards any of `ports` at the addresses where they were published.
pub(super) async fn await_closed(parts: &Parts, ports: &Ports) -> Result<(), String> {
    if parts.data_path.is_none() {
        return Ok(());
    }
    let start = super::now();
    let all = [IpNet::from(Ipv4Net::default()), Ipv6Net::default().into()];
    loop {
        let open = tasks::blocking(open_ports)
            .await
            .map_err(|it| it.to_string())?;
        let is_open = |Port { addresses, config }: Port| {
            let mut scopes = addresses.map_or(all, |it| [it.trunc(); 2]).into_iter();
            scopes.any(|it| open.contains(&(config.protocol, config.published_port, it)))
        };
        if !ports.published().any(is_open) {
            return Ok(());
        }
        if super::now() - start >= CLOSING_MAX {
            return Err("its kernel still forwards it".to_owned());
        }
        sleep(CLOSING_PERIOD).await;
    }
}
