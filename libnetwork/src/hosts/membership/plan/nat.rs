//! Decides the *site* of a host (the addresses at which others can reach it), and finds missing paths. Does no I/O.

use std::net::{IpAddr, SocketAddr};

use networkdb::internal::NodeTag;
use overlay_sync::relay;

use crate::hosts::membership::address::{AddressHandle, HostView};
use crate::hosts::membership::map::{Troubles, TunnelTrouble};
use crate::hosts::sites::{ADDRESSES_MAX, Neighbour, Site, free_number, is_public};

/// Returns the site of a host that gossips at `own`. The site's number is only a proposal, unless the host has an inner
/// address, which is derived from that number.
pub(in crate::hosts::membership) fn site(
    me: NodeTag,
    own: SocketAddr,
    listens_on_all: bool,
    address: &AddressHandle,
) -> Option<Site> {
    let reachable = address.inner.is_none().then_some(own.ip());
    let host = &address.state.borrow().host;
    let number = address
        .inner
        .unwrap_or_else(|| free_number(me, [].into_iter()));
    // Behind a NAT, also publish a LAN address, because the router may not support hairpinning.
    let is_translated = reachable.is_some_and(|it| host.find(it).is_none());
    let lan = addresses(host, None, listens_on_all)
        .into_iter()
        .filter(|it| is_translated && !is_public(*it));
    (!reachable.is_some_and(relay::is_reserved)).then(|| Site {
        is_inner: address.inner.is_some(),
        relay: address.relay,
        is_upgraded: address.is_upgraded,
        name: address.name.clone(),
        further: lan.take(1).collect(),
        ..Site::new(
            number,
            addresses(host, reachable, listens_on_all),
            own.port(),
        )
    })
}

/// Returns the addresses of a site. `reachable` is the host's gossip address, or `None` if that is an inner address.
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
    // Use only addresses of the same interface. An operator who has chosen a private network must not get an open port
    // on the public network.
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

/// Returns the peers that this host has no working path to. `is_broken` takes the tunnel address of a
/// peer, and returns true if the tunnel to that peer does not work.
pub(super) fn missing_paths(
    own: &Site,
    peers: &[Neighbour],
    is_broken: impl Fn(IpAddr) -> bool,
) -> Troubles {
    let sites = peers
        .iter()
        .filter_map(|it| Some((it, it.site.as_deref()?)));
    let refuses_relays = |site: &Site| [own.relay, site.relay].contains(&Some(false));
    let is_closed =
        |it: &Site| it.is_inner || it.addresses.first().is_some_and(|it| !is_public(*it));
    let may_need_relay = |site: &Site| {
        let has_version = site.addresses.iter().any(|it| own.has_version_of(*it));
        is_closed(own) && is_closed(site) || !has_version
    };
    // Also consider peers that appear to be down. A peer that started without a path to this host looks down, although
    // it runs.
    let live = || sites.clone().filter(|it| it.0.is_up).map(|it| it.1);
    let lacks_relay = live().any(|it| it.relay == Some(false))
        && live().all(|it| is_closed(it) || it.relay == Some(false));
    let may_run = |peer: &Neighbour, site| {
        peer.is_up || (lacks_relay || refuses_relays(site)) && may_need_relay(site)
    };
    let lost = sites.clone().filter(|(peer, site)| {
        may_run(peer, site) && (own.is_inner || site.is_inner) && is_broken(peer.tunnel.ip())
    });
    let trouble = |(peer, site): (&Neighbour, &Site)| match refuses_relays(site) {
        true => (peer.tunnel.ip(), TunnelTrouble::NeedsRelay),
        false => (peer.tunnel.ip(), TunnelTrouble::NoPath(peer.tunnel.port())),
    };
    lost.map(trouble).collect()
}

#[cfg(test)]
mod tests {
    use networkdb::internal::NodeTag;
    use overlay_sync::relay::Number;

    use super::*;
    use crate::hosts::membership::address::Local;

    fn host(address: &str, is_inner: bool, is_up: bool) -> Neighbour {
        let ip = address.parse().unwrap();
        let number = Number::wrapping(1);
        let site = Site {
            is_inner,
            ..Site::new(number, vec![ip], 1)
        };
        Neighbour {
            tag: NodeTag(1),
            tunnel: (ip, 2).into(),
            is_up,
            site: Some(site.into()),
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
    fn refused_relay_is_named_also_for_a_host_that_seems_down() {
        let mut site = Site::clone(&host("192.168.1.10", true, true).site.unwrap());
        for (relay, address, is_inner, is_up, expected) in [
            (
                Some(false),
                "10.0.0.4",
                true,
                true,
                Some(TunnelTrouble::NeedsRelay),
            ),
            (
                Some(false),
                "10.0.0.4",
                true,
                false,
                Some(TunnelTrouble::NeedsRelay),
            ),
            (
                Some(false),
                "2001:db8::4",
                false,
                false,
                Some(TunnelTrouble::NeedsRelay),
            ),
            (Some(false), "203.0.113.4", false, false, None),
            (None, "10.0.0.4", true, true, Some(TunnelTrouble::NoPath(2))),
            (None, "10.0.0.4", true, false, None),
        ] {
            site.relay = relay;
            let found = missing_paths(&site, &[host(address, is_inner, is_up)], |_| true);
            assert_eq!(
                found.into_values().next(),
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
