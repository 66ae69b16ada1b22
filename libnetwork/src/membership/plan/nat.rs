//! Decides where a host sends join requests, whether it needs an inner address, and which of its paths are faults. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use networkdb::internal::NodeTag;
use overlay_sync::relay;
use overlay_sync::relay::paths::Path;

use super::Standing;
use crate::fault::{Coded, codes};
use crate::membership::address::{AddressHandle, HostView};
use crate::membership::join::JoinResponse;
use crate::sites::{ADDRESSES_MAX, Neighbour, Site, free_number, is_public, usual_subnet};

/// Endpoints that a fault names.
const NAMED_MAX: usize = 4;

/// This host.
pub(super) struct Own<'a> {
    pub(super) site: &'a Site,
    pub(super) may_move: bool,
    /// No member answers its probes.
    pub(super) is_alone: bool,
    /// The addresses of the members that reach it, or that only a firewall keeps out.
    pub(super) cleared: &'a BTreeSet<SocketAddr>,
}

/// The consequence of the answer to a join request, for a host without an inner address.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum Verdict {
    /// Its address is not the obstacle.
    Stay,
    /// It takes an inner address.
    Move,
    /// It needs one, and cannot have one.
    Refused(Coded),
}

/// Returns the site of a host that gossips at an address. Its number is a wish, unless its address is made from it.
pub(in crate::membership) fn site(
    me: NodeTag,
    own: SocketAddr,
    listens_on_all: bool,
    address: &AddressHandle,
) -> Option<Site> {
    let reachable = address.inner.is_none().then_some(own.ip());
    (!reachable.is_some_and(relay::is_reserved)).then(|| Site {
        number: address
            .inner
            .unwrap_or_else(|| free_number(me, [].into_iter())),
        is_inner: address.inner.is_some(),
        relay: address.relay,
        is_upgraded: address.is_upgraded,
        addresses: addresses(&address.state.borrow().host, reachable, listens_on_all),
        gossip_port: own.port(),
        observed: BTreeMap::new(),
    })
}

/// Returns the addresses of a site. `reachable` is the address of a host without an inner one.
fn addresses(host: &HostView, reachable: Option<IpAddr>, listens_on_all: bool) -> Vec<IpAddr> {
    let mut locals: Vec<_> = host
        .addresses
        .iter()
        .filter(|it| it.is_primary && !it.is_for_guests())
        .collect();
    locals.sort_by_key(|it| (!it.has_default_route, it.net.addr().is_ipv6()));
    let Some(own) = reachable else {
        return locals
            .iter()
            .map(|it| it.net.addr())
            .take(ADDRESSES_MAX)
            .collect();
    };
    // An operator who has chosen a private network must not get an open port on the public one.
    let interface = host.find(own).map(|it| &it.interface);
    let beside = locals
        .iter()
        .filter(|it| interface.map_or(it.has_default_route, |name| *name == it.interface));
    let mut others: Vec<IpAddr> = beside
        .map(|it| it.net.addr())
        .filter(|it| it.is_ipv4() != own.is_ipv4())
        .collect();
    others.retain(|it| listens_on_all && (is_public(own) || !is_public(*it)));
    others.sort_by_key(|it| !is_public(*it));
    [own].into_iter().chain(others.first().copied()).collect()
}

/// Returns the addresses to which a host sends join requests. `live` are those of the other live members.
///
/// A host with an inner address sends them where it finds no member. Another one does so to learn whether it needs such an address. A live member is no
/// proof of the contrary, because a relay can lead to it.
pub(super) fn join_addresses(
    own: &Own<'_>,
    peers: &[Neighbour],
    seeds: &[SocketAddr],
    live: &[SocketAddr],
) -> BTreeSet<SocketAddr> {
    let Some(address) = own.site.addresses.first() else {
        return BTreeSet::new();
    };
    let sites = || {
        peers
            .iter()
            .filter_map(|it| Some((it.is_up, it.site.as_ref()?)))
    };
    let is_found = |member: &SocketAddr| {
        let mut up = sites().filter(|(is_up, _)| *is_up);
        live.contains(member)
            || up.any(|(_, it)| {
                it.addresses.contains(&member.ip()) && it.gossip_port == member.port()
            })
    };
    let is_asked = |member: &SocketAddr| own.is_alone || !is_found(member);
    let mut asked: BTreeSet<SocketAddr> = seeds.iter().copied().filter(is_asked).collect();
    if own.site.is_inner {
        asked.extend(
            sites()
                .flat_map(|(_, it)| it.join_addresses())
                .filter(is_asked),
        );
    } else {
        asked.extend(sites().filter_map(|(_, it)| it.join_addresses().next()));
        let may_be_hidden = |member: &SocketAddr| {
            !is_public(*address) && !usual_subnet(*address).contains(&member.ip())
        };
        asked.retain(|it| {
            own.may_move && !own.cleared.contains(it) && (may_be_hidden(it) || own.is_alone)
        });
    }
    let is_own = |member: &SocketAddr| {
        own.site.addresses.contains(&member.ip()) && member.port() == own.site.gossip_port
    };
    asked.retain(|it| !is_own(it) && own.site.has_version_of(it.ip()));
    asked
}

/// Returns the gossip addresses of the peers that have a path, but are no members. The node may have called them before it had one.
pub(super) fn to_call(
    peers: &[Neighbour],
    paths: &BTreeMap<IpAddr, Path>,
    welcomed: impl Iterator<Item = SocketAddr>,
) -> BTreeSet<SocketAddr> {
    let down = peers.iter().filter(|it| !it.is_up);
    let down = down.filter_map(|it| {
        Some(SocketAddr::new(
            it.tunnel.ip(),
            it.site.as_ref()?.gossip_port,
        ))
    });
    let works = |addr: &SocketAddr| {
        paths
            .get(&addr.ip())
            .is_some_and(|it| it.works == Some(true))
    };
    down.chain(welcomed).filter(works).collect()
}

/// Judges the answer to a join request. An inner address would cut a plain network off.
pub(super) fn verdict(standing: &Standing<'_>, response: &JoinResponse) -> Verdict {
    let (own, host, plain) = (standing.address.ip(), standing.host, standing.plain);
    // A host that a firewall hides keeps its address, because a rule mends that.
    let is_hidden = response.is_reached == Some(false) && host.find(response.source).is_none();
    if !is_hidden && own.is_ipv4() == response.address.is_ipv4() {
        return Verdict::Stay;
    }
    match (&response.unable, plain) {
        (Some(hosts), _) => Verdict::Refused(codes::inner_address_refused(hosts, response.source)),
        (None, Some(network)) => Verdict::Refused(codes::inner_address_needs_encryption(
            response.address.ip(),
            network,
        )),
        (None, None) => Verdict::Move,
    }
}

/// Returns the faults of the paths. `is_answered` says that a member has answered a join request since this host is alone.
pub(super) fn troubles(
    own: &Own<'_>,
    peers: &[Neighbour],
    paths: &BTreeMap<IpAddr, Path>,
    is_answered: bool,
) -> Vec<Coded> {
    let is_broken = |peer: &&Neighbour| {
        paths
            .get(&peer.tunnel.ip())
            .is_some_and(|it| it.works == Some(false))
    };
    let sites = peers
        .iter()
        .filter(is_broken)
        .filter_map(|it| Some((it, it.site.as_ref()?)));
    if is_answered && paths.values().all(|it| it.works != Some(true)) {
        let ports = sites.flat_map(|(peer, site)| {
            site.join_addresses()
                .map(|it| SocketAddr::new(it.ip(), peer.tunnel.port()))
        });
        let ports = ports
            .filter(|it| own.site.has_version_of(it.ip()))
            .take(NAMED_MAX);
        let ports: Vec<String> = ports.map(|it| it.to_string()).collect();
        return Vec::from_iter((!ports.is_empty()).then(|| codes::udp_blocked(ports.join(" or "))));
    }
    let refuses_relays = |site: &Site| [own.site.relay, site.relay].contains(&Some(false));
    let may_need_relay = |site: &Site| {
        let has_version = site.addresses.iter().any(|it| own.site.has_version_of(*it));
        own.site.is_inner && site.is_inner || !has_version
    };
    // A host that starts without a path to this one is down here, although it runs.
    let may_run =
        |peer: &Neighbour, site| peer.is_up || refuses_relays(site) && may_need_relay(site);
    let lost =
        sites.filter(|(peer, site)| may_run(peer, site) && (own.site.is_inner || site.is_inner));
    let fault = |(peer, site): (&Neighbour, &Site)| match refuses_relays(site) {
        true => codes::path_needs_relay(peer.tunnel.ip()),
        false => codes::path_missing(peer.tunnel.ip(), peer.tunnel.port()),
    };
    lost.map(fault).collect()
}

#[cfg(test)]
mod tests {
    use networkdb::internal::NodeTag;
    use overlay_sync::relay::Number;
    use overlay_sync::relay::paths::Route;
    use serde_json::json;

    use super::*;
    use crate::membership::address::Local;

    fn host(address: &str, is_inner: bool, is_up: bool) -> Neighbour {
        let (ip, number) = (address.parse().unwrap(), Number::wrapping(1));
        let site = Site {
            number,
            is_inner,
            relay: None,
            is_upgraded: false,
            addresses: vec![ip],
            gossip_port: 1,
            observed: BTreeMap::new(),
        };
        Neighbour {
            tag: NodeTag(1),
            tunnel: (ip, 2).into(),
            is_up,
            site: Some(site),
        }
    }

    fn view(nets: &[(&str, &str)]) -> HostView {
        let local = |(net, interface): &(&str, &str)| Local {
            net: net.parse().unwrap(),
            interface: (*interface).to_owned(),
            is_primary: true,
            has_default_route: *interface == "eth0",
        };
        HostView {
            addresses: nets.iter().map(local).collect(),
            ..HostView::default()
        }
    }

    #[test]
    fn host_sends_join_requests_only_where_it_may_be_hidden() {
        let peers = [
            host("203.0.113.1", false, true),
            host("203.0.113.2", false, false),
            host("192.168.1.3", false, true),
            host("10.0.0.4", true, false),
        ];
        let (none, first) = (
            BTreeSet::new(),
            BTreeSet::from(["203.0.113.1:1".parse().unwrap()]),
        );
        for (address, is_inner, may_move, is_alone, cleared, expected) in [
            ("192.168.1.10", false, true, false, &none, &[1, 2][..]),
            ("192.168.1.10", false, true, false, &first, &[2]),
            ("192.168.1.10", false, false, true, &none, &[]),
            ("198.51.100.9", false, true, false, &none, &[]),
            ("198.51.100.9", false, true, true, &none, &[3, 1, 2]),
            ("192.168.1.10", true, true, false, &none, &[2]),
            ("192.168.1.10", true, true, true, &none, &[3, 1, 2]),
            ("2001:db8::9", true, true, true, &none, &[]),
        ] {
            let site = &host(address, is_inner, true).site.unwrap();
            let found = join_addresses(
                &Own {
                    site,
                    may_move,
                    is_alone,
                    cleared,
                },
                &peers,
                &[],
                &[],
            );
            let expected = expected
                .iter()
                .map(|it| (peers[it - 1].tunnel.ip(), 1).into());
            assert_eq!(
                found,
                expected.collect(),
                "{address} {is_inner} {may_move} {is_alone}"
            );
        }
    }

    #[test]
    fn only_a_nat_or_another_ip_version_is_a_reason_to_move() {
        let (host, own) = (
            view(&[("192.168.1.10/24", "eth0"), ("10.8.0.2/24", "wg0")]),
            [192, 168, 1, 10].into(),
        );
        let judge = |address: &str,
                     source: &str,
                     is_reached: Option<bool>,
                     unable: Option<&str>,
                     plain| {
            let response = json!({"address": address, "source": source, "is_reached": is_reached, "unable": unable, "attestations": []});
            let standing = Standing {
                address: SocketAddr::new(own, 1),
                host: &host,
                may_move: true,
                plain,
            };
            verdict(&standing, &serde_json::from_value(response).unwrap())
        };
        let (server, router) = ("203.0.113.1:1", "198.51.100.1");
        assert_eq!(
            judge(server, router, Some(false), None, None),
            Verdict::Move
        );
        assert_eq!(
            judge("[2001:db8::1]:1", "192.168.1.10", None, None, None),
            Verdict::Move
        );
        assert_eq!(judge(server, router, Some(true), None, None), Verdict::Stay);
        assert_eq!(
            judge(server, "192.168.1.10", None, Some("old"), None),
            Verdict::Stay
        );
        assert_eq!(
            judge(server, "10.8.0.2", Some(false), None, None),
            Verdict::Stay,
            "a firewall"
        );
        for (unable, plain) in [(Some("old"), None), (None, Some("app"))] {
            assert!(matches!(
                judge(server, router, Some(false), unable, plain),
                Verdict::Refused(_)
            ));
        }
    }

    #[test]
    fn refused_relay_is_named_also_for_a_host_that_seems_down() {
        let mut site = host("192.168.1.10", true, true).site.unwrap();
        for (relay, address, is_inner, is_up, expected) in [
            (
                Some(false),
                "10.0.0.4",
                true,
                true,
                Some("path_needs_relay"),
            ),
            (
                Some(false),
                "10.0.0.4",
                true,
                false,
                Some("path_needs_relay"),
            ),
            (
                Some(false),
                "2001:db8::4",
                false,
                false,
                Some("path_needs_relay"),
            ),
            (Some(false), "203.0.113.4", false, false, None),
            (None, "10.0.0.4", true, true, Some("path_missing")),
            (None, "10.0.0.4", true, false, None),
        ] {
            site.relay = relay;
            let own = Own {
                site: &site,
                may_move: true,
                is_alone: false,
                cleared: &BTreeSet::new(),
            };
            let peer = host(address, is_inner, is_up);
            let (route, works) = (Route::Direct, Some(false));
            let paths = [(peer.tunnel.ip(), Path { route, works })].into();
            let found = troubles(&own, &[peer], &paths, false);
            assert_eq!(
                found.first().map(|it| it.code.function),
                expected,
                "{relay:?} {address} {is_up}"
            );
        }
    }

    #[test]
    fn private_cluster_opens_no_public_address() {
        let host = view(&[
            ("203.0.113.1/24", "eth0"),
            ("2001:db8::1/64", "eth0"),
            ("10.8.0.1/24", "eth1"),
            ("2001:db8:8::1/64", "eth1"),
        ]);
        let listed =
            |own: &str, listens_on_all| addresses(&host, own.parse().ok(), listens_on_all).len();
        assert_eq!(
            [
                listed("203.0.113.1", true),
                listed("203.0.113.1", false),
                listed("10.8.0.1", true)
            ],
            [2, 1, 1]
        );
    }
}
