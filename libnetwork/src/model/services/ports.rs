//! Published ports of services: their syntax, and the rule that each port belongs to one service.
//!
//! A port that moves to another network is in both services for a moment. Two records cannot change together, and the
//! hosts need time to join the new network. The field `moves` keeps the port with the former service until that hands
//! it over.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_sync::model::record::{PortConfig, Protocol};

use super::{Ports, ServiceDefinition, excerpt};
use crate::model::networks::Name;

/// Limit on the published ports of a service.
pub(super) const PORTS_MAX: usize = 256;

/// A port that is published on every host: its protocol and its number.
pub(crate) type HostPort = (Protocol, u16);

/// Ports cannot be published.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct PortsError(pub(super) String);

impl PortsError {
    pub(crate) fn other_version(addresses: IpNet, network: &Name) -> Self {
        Self(format!(
            "network {network} has no subnet with the IP version of {addresses}"
        ))
    }
}

/// Parses ports in the syntax of `docker run -p` or `docker service create -p`. Several ports are separated by commas
/// or spaces. Refuses ports that need a [`PortRule`](super::PortRule).
pub fn parse_ports(text: &str) -> Result<Vec<PortConfig>, PortsError> {
    let ports: Ports = text.parse()?;
    if ports.iter().any(|it| it.addresses.is_some()) {
        return Err(PortsError(format!(
            "{:?} has an address, which only a port rule can have",
            excerpt(text)
        )));
    }
    checked_ports(ports.iter().map(|it| it.config).collect())
}

/// Converts `published=8080,target=80,protocol=udp` to `8080:80/udp`.
pub(super) fn shorten(text: &str) -> Result<String, &'static str> {
    let mut published = "";
    let mut target = "";
    let mut protocol = "tcp";
    for field in text.split(',') {
        match field.trim().split_once('=') {
            Some(("published", value)) => published = value,
            Some(("target", value)) => target = value,
            Some(("protocol", value)) => protocol = value,
            Some(("mode", "ingress")) => {}
            Some(_) | None => return Err("has other fields than published, target and protocol"),
        }
    }
    Ok(format!("{published}:{target}/{protocol}"))
}

/// Removes duplicates. Refuses too many ports, and a host port with two targets.
pub fn checked_ports(mut ports: Vec<PortConfig>) -> Result<Vec<PortConfig>, PortsError> {
    let mut seen = BTreeSet::new();
    ports.retain(|port| seen.insert(port.clone()));
    let mut targets = BTreeMap::new();
    for port in ports.iter().filter(|port| port.published_port != 0) {
        if *targets.entry(host_port(port)).or_insert(port.target_port) != port.target_port {
            let port = host_port_text(host_port(port));
            return Err(PortsError(format!("port {port} has two targets")));
        }
    }
    match ports.len() <= PORTS_MAX {
        true => Ok(ports),
        false => Err(PortsError(format!(
            "a service has at most {PORTS_MAX} ports"
        ))),
    }
}

/// Returns ports as [`parse_ports`] takes them.
#[must_use]
pub fn ports_text(ports: &[PortConfig]) -> String {
    let each = ports.iter().map(|port| {
        let published = port.published_port;
        let target = port.target_port;
        format!("{published}:{target}/{}", port.protocol.name())
    });
    each.collect::<Vec<_>>().join(",")
}

pub(crate) fn host_port(port: &PortConfig) -> HostPort {
    (port.protocol, port.published_port)
}

pub(crate) fn host_port_text((protocol, port): HostPort) -> String {
    format!("{port}/{}", protocol.name())
}

/// Returns the service that owns each port. Several services can want the same port after a partition, and while the
/// port moves to another network. A service that a command defined then wins over one that labels defined. Next the
/// [`Handover`](super::Handover) decides, and then the lower key.
pub(crate) fn port_owners<'a>(
    services: impl IntoIterator<Item = &'a ServiceDefinition>,
) -> BTreeMap<HostPort, &'a ServiceDefinition> {
    let services = services.into_iter().filter(|it| it.has_ports());
    let mut services: Vec<_> = services.collect();
    services.sort_by_cached_key(|it| (it.is_from_labels, it.handover, it.key()));
    let mut owners = BTreeMap::new();
    for service in services {
        for port in service.host_ports() {
            owners.entry(port).or_insert(service);
        }
    }
    owners
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_read_as_docker_writes_them() {
        for (text, expected) in [
            ("8080:80", "8080:80/tcp"),
            (" 53:53/UDP, 53:53 53:53/tcp", "53:53/udp,53:53/tcp"),
            ("80-81:90-91", "80:90/tcp,81:91/tcp"),
            ("target=80,published=8080,protocol=udp", "8080:80/udp"),
        ] {
            assert_eq!(ports_text(&parse_ports(text).unwrap()), expected);
        }
        for (text, reason) in [
            ("80", "needs one port of the hosts"),
            ("target=80", "needs one port of the hosts"),
            ("", "has no port"),
            ("127.0.0.1:80:80", "has an address"),
            ("0.0.0.0:80:80", "has an address"),
            ("80:80,80:81", "port 80/tcp has two targets"),
            ("1-300:1-300", "at most 256"),
            ("published=80,target=80,mode=host", "other fields"),
            ("80:http", "is not a valid published port"),
        ] {
            let error = parse_ports(text).unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
