//! Decides which containers a host lists as unhealthy. The rule is the same as in the host's load balancer.
//!
//! A container that is not ready never gets requests. A container that does not answer gets requests only while no
//! replica is healthier.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use networkdb::NetworkId;
use overlay_sync::model::record::Protocol;

use super::{Listing, routes, trouble_key};
use crate::model::services::HostPort;
use crate::store::Troubles;

/// The TCP ports on which a container does not answer.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Closed {
    Ports(BTreeSet<u16>),
    All,
}

/// A record, with the observations of this host.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    pub(crate) listing: Listing,
    pub(crate) closed: Closed,
}

/// One address of a container in a service, as the balancer sees it. Discovery need not list the container.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    /// Key of the service.
    pub(crate) service: String,
    pub(crate) address: IpAddr,
    pub(crate) is_ready: bool,
    /// True if the tunnel to the container's host is broken.
    pub(crate) is_cut_off: bool,
}

/// A container that is ready.
#[derive(Debug)]
struct Candidate {
    at: usize,
    groups: BTreeSet<String>,
    closed: Closed,
}

impl Default for Closed {
    fn default() -> Self {
        Self::Ports(BTreeSet::new())
    }
}

impl From<Option<BTreeSet<HostPort>>> for Closed {
    fn from(ports: Option<BTreeSet<HostPort>>) -> Self {
        let tcp = |all: BTreeSet<HostPort>| {
            all.into_iter()
                .filter(|it| it.0 == Protocol::Tcp)
                .map(|it| it.1)
                .collect()
        };
        ports.map_or(Self::All, |all| Self::Ports(tcp(all)))
    }
}

impl Closed {
    /// Merges another observation into this one, and keeps only the ports in `kept`.
    fn with(self, other: &Self, kept: &BTreeSet<u16>) -> Self {
        match (self, other) {
            (Self::Ports(own), Self::Ports(others)) => Self::Ports(&(&own | others) & kept),
            (Self::All, _) | (_, Self::All) => Self::All,
        }
    }
}

impl Candidate {
    /// Returns true if the requests for this container should go to `other` instead.
    fn yields_to(&self, other: &Self) -> bool {
        match (&self.closed, &other.closed) {
            (_, Closed::All) => false,
            (Closed::All, Closed::Ports(_)) => !self.groups.is_disjoint(&other.groups),
            // Yield only if `other` is in all of this container's groups. Otherwise this container may be the only one
            // that serves some route on its open ports.
            (Closed::Ports(own), Closed::Ports(others)) => {
                own != others && own.is_superset(others) && self.groups.is_subset(&other.groups)
            }
        }
    }
}

/// Returns the list of a network.
pub(crate) fn list(
    network: &NetworkId,
    found: Vec<Found>,
    members: &[Member],
    troubles: &Troubles,
) -> Vec<Listing> {
    let mut all = Vec::new();
    let mut observed = Vec::new();
    for Found {
        mut listing,
        closed,
    } in found
    {
        all.append(&mut listing.sharers);
        all.push(listing);
        observed.resize(all.len(), closed);
    }
    routes::keep_apart(&mut all);
    let trouble = |key: &str, ip: IpAddr| {
        let found = troubles.get(&(key.to_owned(), ip));
        found.map_or_else(Closed::default, |it| it.ports.clone().into())
    };
    let is_lost = |it: &Member| it.is_cut_off || trouble(&it.service, it.address) == Closed::All;
    let mut by_address = BTreeMap::<IpAddr, Vec<&Member>>::new();
    let mut served = BTreeSet::new();
    for member in members {
        by_address.entry(member.address).or_default().push(member);
        if member.is_ready && !is_lost(member) {
            served.insert((&member.service, member.address.is_ipv6()));
        }
    }
    let mut candidates = Vec::new();
    let mut avoided = Vec::new();
    for (at, (container, closed)) in all.iter().zip(observed).enumerate() {
        let Some(ip) = container
            .address()
            .filter(|_| matches!(container.health.as_deref(), None | Some("healthy")))
        else {
            continue;
        };
        let own = by_address
            .get(&ip)
            .filter(|_| container.shares.is_none())
            .map_or(&[][..], Vec::as_slice);
        let is_left_out = |it: &&Member| {
            !it.is_ready || is_lost(it) && served.contains(&(&it.service, ip.is_ipv6()))
        };
        if own.iter().any(is_left_out) || container.is_member && own.is_empty() {
            avoided.push(at);
            continue;
        }
        let ports = routes::ports(container);
        let list = trouble_key(network);
        let keys = own.iter().map(|it| &it.service).chain([&list]);
        let closed = keys.fold(closed, |closed, key| closed.with(&trouble(key, ip), &ports));
        candidates.push(Candidate {
            at,
            groups: routes::groups(container),
            closed,
        });
    }
    let failing = candidates
        .iter()
        .filter(|it| it.closed != Closed::default());
    avoided.extend(
        failing
            .filter(|it| candidates.iter().any(|other| it.yields_to(other)))
            .map(|it| it.at),
    );
    for at in avoided {
        all[at].health = Some("unhealthy".to_owned());
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Trouble;

    fn ip(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    /// Returns containers such as `web:80`, each with its closed ports; `*` stands for all.
    fn found(text: &str) -> Vec<Found> {
        let one = |(last, text): (u8, &str)| {
            let (name, closed) = text.split_once(':').unwrap_or((text, ""));
            let listing = Listing {
                name: name.to_owned(),
                addresses: vec![ip(last).into()],
                ports: ["80/tcp", "81/tcp"].map(String::from).into(),
                ..Listing::default()
            };
            let ports = closed.split(',').filter_map(|it| it.parse().ok()).collect();
            Found {
                listing,
                closed: if closed == "*" {
                    Closed::All
                } else {
                    Closed::Ports(ports)
                },
            }
        };
        (1..).zip(text.split(' ')).map(one).collect()
    }

    fn unhealthy(found: Vec<Found>, members: &[Member], troubles: &Troubles) -> Vec<bool> {
        let all = list(&NetworkId::new("app").unwrap(), found, members, troubles);
        all.iter().map(|it| it.health.is_some()).collect()
    }

    #[test]
    fn container_is_avoided_only_while_a_replica_is_better() {
        for (text, expected) in [
            ("web web:*", [false, true]),
            ("web:80 web", [true, false]),
            ("web:* web:*", [false, false]),
            ("db web:*", [false, false]),
            ("web:81 web:80,81", [false, true]),
            ("web:80 web:81", [false, false]),
            ("web web:99", [false, false]),
        ] {
            assert_eq!(
                unhealthy(found(text), &[], &Troubles::new()),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn members_have_the_verdict_of_the_balancer() {
        let member = |last, is_ready, is_cut_off| Member {
            service: "app/shop".to_owned(),
            address: ip(last),
            is_ready,
            is_cut_off,
        };
        let trouble = Trouble {
            services: Vec::new(),
            addresses: Vec::new(),
            ports: None,
            cause: String::new(),
        };
        let troubles = [(("app/shop".to_owned(), ip(2)), trouble)].into();
        for (members, expected) in [
            (
                vec![member(1, true, false), member(2, true, false)],
                [false, true],
            ),
            (
                vec![member(1, false, false), member(2, true, false)],
                [true, false],
            ),
            (
                vec![member(1, true, true), member(2, true, false)],
                [false, false],
            ),
            (
                vec![
                    member(1, true, true),
                    member(2, true, false),
                    member(9, true, false),
                ],
                [true, true],
            ),
        ] {
            assert_eq!(
                unhealthy(found("one two"), &members, &troubles),
                expected,
                "{members:?}"
            );
        }
    }
}
