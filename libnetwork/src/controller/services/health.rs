//! Checks whether a container accepts connections, as a load balancer would see it.
//!
//! A *knock* is a TCP connection attempt that probes one port. Each host knocks at the ports of its own containers, and
//! reports failures to the other hosts. While a host's agent is down, each of the other hosts probes that host's
//! containers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::iter;
use networkdb::NetworkId;
use overlay_sync::model::record::Protocol;

use super::Known;
use crate::discovery::Closed;
use crate::drivers::{Driver, Knock};
use crate::model::services::{HostPort, ServiceDefinition, host_port_text};
use crate::store::{Definitions, Trouble};

/// Limit on the ports of a container at which a host knocks.
const KNOCKS_MAX: usize = 8;

/// Limit on the open ports that the description of a failure lists.
const LISTED_MAX: usize = 8;

/// Number of containers of other hosts at which a host knocks at a time.
pub(in crate::controller) const PARALLEL: usize = 64;

/// A port on which no server is expected. A refused connection to it shows that the container is reachable.
const UNUSED: u16 = 1;

/// A container's failure: the ports on which it does not answer (`None` means all ports), and the cause.
pub(super) type Failure = (Option<BTreeSet<HostPort>>, String);

/// The observations of one container.
#[derive(Debug, Default)]
pub(super) struct Seen {
    /// The ports on which the container should listen.
    pub(super) targets: BTreeSet<HostPort>,
    /// Further TCP ports, to which the clients of discovery connect. They do not affect the container's services.
    pub(super) listed: BTreeSet<u16>,
    pub(super) knocks: Vec<(u16, Knock)>,
    /// The ports on which the container listens, `None` if this host has not looked.
    pub(super) open: Option<BTreeSet<HostPort>>,
    /// The container has answered a knock before.
    pub(super) has_answered: bool,
}

/// Returns the ports on which the containers of a service should listen.
pub(super) fn targets(service: &ServiceDefinition) -> impl Iterator<Item = HostPort> + use<> {
    service
        .ports
        .permanent()
        .map(|it| (it.config.protocol, it.target()))
}

impl Seen {
    /// Knocks at the target ports and the listed ports. Without a TCP target, tries an open port, or else [`UNUSED`].
    pub(super) async fn knock(&mut self, (driver, network): (&dyn Driver, &NetworkId), ip: IpAddr) {
        let tcp = |all: &BTreeSet<HostPort>| {
            Vec::from_iter(all.iter().filter(|it| it.0 == Protocol::Tcp).map(|it| it.1))
        };
        let mut ports = tcp(&self.targets);
        if ports.is_empty() {
            ports.push(self.open.iter().flat_map(tcp).next().unwrap_or(UNUSED));
        }
        ports.truncate(KNOCKS_MAX);
        let further = self.listed.iter().filter(|it| !ports.contains(it));
        ports.extend(further.take(KNOCKS_MAX).collect::<Vec<_>>());
        let knocks = ports
            .into_iter()
            .map(async |port| Some((port, driver.knock(network, (ip, port).into()).await?)));
        self.knocks = join_all(knocks).await.into_iter().flatten().collect();
        self.has_answered |= self.knocks.iter().any(|(_, it)| *it != Knock::Unanswered);
    }

    /// Returns true if the knocks show that all is well.
    pub(super) fn is_conclusive(&self) -> bool {
        let is_accepted = |port: &HostPort| {
            port.0 == Protocol::Tcp && self.knocks.contains(&(port.1, Knock::Accepted))
        };
        self.knocks
            .first()
            .is_some_and(|it| it.1 == Knock::Accepted)
            && self.targets.iter().all(is_accepted)
            && self
                .listed
                .iter()
                .all(|it| is_accepted(&(Protocol::Tcp, *it)))
    }

    pub(super) fn failure(&self) -> Option<Failure> {
        let knock = |(protocol, port): &HostPort| {
            self.knocks
                .iter()
                .find(|it| *protocol == Protocol::Tcp && it.0 == *port)
                .map(|it| it.1)
        };
        let is_silent =
            !self.knocks.is_empty() && self.knocks.iter().all(|it| it.1 == Knock::Unanswered);
        // Silence is a failure only if the container has answered before, or if a target port was probed. Its firewall
        // may always drop packets to other ports.
        if is_silent && (self.has_answered || self.targets.iter().any(|it| knock(it).is_some())) {
            return Some((None, "does not answer its host: its interface is down, or its firewall drops the packets".to_owned()));
        }
        let is_missing = |port: &HostPort| {
            port.0 != Protocol::Sctp && self.open.as_ref().is_some_and(|it| !it.contains(port))
        };
        let is_closed = |port: &&HostPort| {
            knock(port).map_or_else(|| is_missing(port), |it| it != Knock::Accepted)
        };
        let closed: BTreeSet<HostPort> = self.targets.iter().filter(is_closed).copied().collect();
        if self.targets.is_empty() && self.open.as_ref().is_some_and(BTreeSet::is_empty) {
            return Some((None, "listens on no port".to_owned()));
        }
        let is_lost = !closed.is_empty() && closed == self.targets;
        let listed = self.listed.iter().map(|it| (Protocol::Tcp, *it));
        let listed: Vec<HostPort> = listed.filter(|it| is_closed(&it)).collect();
        let first = closed.first().or(listed.first())?;
        let open: Vec<String> = self
            .open
            .iter()
            .flatten()
            .take(LISTED_MAX)
            .map(|it| host_port_text(*it))
            .collect();
        let port = host_port_text(*first);
        let cause = match (is_missing(first), open.is_empty()) {
            (false, _) => format!("accepts no connection on {port}"),
            (true, true) => format!("does not listen on {port}, or only on its loopback address"),
            (true, false) => format!("does not listen on {port}, but on {}", open.join(", ")),
        };
        let ports = (!is_lost).then(|| closed.into_iter().chain(listed).collect());
        Some((ports, cause))
    }
}

/// Probes a network's containers on the hosts whose agents do not answer, and returns the troubles that it finds.
pub(in crate::controller) async fn observe_unattended(
    (definitions, known): (&Definitions, &Known),
    place @ (_, network): (&dyn Driver, &NetworkId),
) -> Vec<Trouble> {
    let records = definitions.backends.unattended(network).into_iter();
    let records =
        records.filter_map(|it| Some((known.by_key.get(&it.service_id)?, it.endpoint_ip)));
    let observed: Vec<_> = records
        .map(|(service, ip)| observe(place, service, ip))
        .collect();
    let troubles: Vec<_> = iter(observed).buffered(PARALLEL).collect().await;
    troubles.into_iter().flatten().collect()
}

/// Knocks at the listed ports of a container on another host. Returns `None` if this host cannot send the probes.
pub(in crate::controller) async fn observe_listed(
    place: (&dyn Driver, &NetworkId),
    ip: IpAddr,
    listed: BTreeSet<u16>,
) -> Option<Closed> {
    let mut seen = Seen {
        listed,
        has_answered: true,
        ..Seen::default()
    };
    seen.knock(place, ip).await;
    seen.knocks.first()?;
    Some(
        seen.failure()
            .map_or_else(Closed::default, |(ports, _)| ports.into()),
    )
}

async fn observe(
    place: (&dyn Driver, &NetworkId),
    service: &ServiceDefinition,
    ip: IpAddr,
) -> Option<Trouble> {
    let checked = service.check.as_ref().map(|it| (Protocol::Tcp, it.port));
    let mut seen = Seen {
        targets: targets(service).chain(checked).collect(),
        has_answered: true,
        ..Seen::default()
    };
    seen.knock(place, ip).await;
    let (ports, cause) = seen.failure()?;
    let ports = ports.filter(|closed| checked.is_none_or(|it| !closed.contains(&it)));
    let services = vec![service.key()];
    let addresses = vec![ip];
    Some(Trouble {
        services,
        addresses,
        ports,
        cause,
    })
}

#[cfg(test)]
mod tests {
    use Knock::{Accepted, Refused, Unanswered};

    use super::*;

    fn ports(text: &str) -> BTreeSet<HostPort> {
        let port = |it: &str| match it.strip_suffix('u') {
            Some(it) => (Protocol::Udp, it.parse().unwrap()),
            None => (Protocol::Tcp, it.parse().unwrap()),
        };
        text.split_whitespace().map(port).collect()
    }

    #[test]
    fn knocks_count_before_sockets_and_unknown_is_no_failure() {
        for (targets, knocks, open, expected) in [
            ("80", &[(80, Accepted)][..], Some(""), None),
            ("80", &[], None, None),
            ("53u", &[(UNUSED, Unanswered)], Some("53u"), None),
            ("", &[(80, Refused)], Some("81"), None),
            (
                "80",
                &[(80, Unanswered)],
                Some("80"),
                Some((None, "does not answer")),
            ),
            (
                "81",
                &[(81, Refused)],
                Some("80"),
                Some((None, "does not listen on 81/tcp, but on 80/tcp")),
            ),
            (
                "80 53u",
                &[(80, Accepted)],
                Some("80"),
                Some((Some("53u"), "does not listen on 53/udp")),
            ),
            (
                "80 81",
                &[(80, Accepted), (81, Unanswered)],
                Some("80 81"),
                Some((Some("81"), "accepts no connection")),
            ),
            (
                "",
                &[(80, Refused)],
                Some(""),
                Some((None, "listens on no port")),
            ),
        ] {
            let seen = Seen {
                targets: ports(targets),
                knocks: knocks.to_vec(),
                open: open.map(ports),
                ..Seen::default()
            };
            let found = seen.failure();
            assert_eq!(
                found.as_ref().map(|it| it.0.clone()),
                expected.map(|it| it.0.map(ports)),
                "{seen:?}"
            );
            assert!(
                found
                    .zip(expected)
                    .is_none_or(|(found, it)| found.1.starts_with(it.1)),
                "{seen:?}"
            );
        }
    }

    #[test]
    fn closed_port_of_discovery_takes_no_container_out_of_its_service() {
        for (targets, first, expected) in [
            ("", (81, Accepted), Some("80")),
            ("81", (81, Accepted), Some("80")),
            ("81", (81, Refused), None),
        ] {
            let seen = Seen {
                targets: ports(targets),
                listed: [80].into(),
                knocks: vec![first, (80, Refused)],
                ..Seen::default()
            };
            assert_eq!(seen.failure().unwrap().0, expected.map(ports), "{seen:?}");
        }
    }
}
