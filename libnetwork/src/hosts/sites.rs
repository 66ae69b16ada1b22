//! Decides the site number of this host, and the addresses at which this host looks for other hosts. Does no I/O.
//!
//! A [`Site`] describes how to reach a host. Each host adds its site to the signed statement about its keys.
//! The site's *number* identifies the host to relays. The number also determines the host's
//! *inner address*, which exists only inside the tunnels. A host chooses its number without asking others. If two hosts
//! have the same number, a fixed rule tells both which of them must choose again.
//!
//! A host chooses its number alone. Consent is impossible before it is a member, and a partition would need the rule
//! for equal numbers anyway.

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use networkdb::internal::NodeTag;
use overlay_sync::relay::{self, Number, Topology};
use serde::{Deserialize, Serialize};

/// Number of hosts, for each IP version, that publish the source endpoints from which they see the packets of other
/// hosts.
const OBSERVERS_MAX: usize = 3;

/// Limit on the addresses of a host that are used.
pub(crate) const ADDRESSES_MAX: usize = 4;
/// Limit on the endpoints that are tried for a host.
const ENDPOINTS_MAX: usize = 6;

/// Limit on the length of each of the lists [`Site::further`] and [`Site::former`].
const MORE_MAX: usize = 3;

/// Addresses that the Internet does not route: those of RFC 1918, 3927, 4193, 4291 and 6598.
const PRIVATE: [IpNet; 8] = [
    v4(10, 0, 8),
    v4(100, 64, 10),
    v4(127, 0, 8),
    v4(169, 254, 16),
    v4(172, 16, 12),
    v4(192, 168, 16),
    v6(0xfc00, 7),
    v6(0xfe80, 10),
];

/// A host's statement about how other hosts can reach it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Site {
    /// The site number.
    pub number: Number,
    /// True if other hosts cannot connect to the host, which therefore gossips through the tunnels. Such a host has an
    /// inner address, unless `is_hidden` is true.
    pub is_inner: bool,
    /// True if the host has kept its real address although `is_inner` is true.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_hidden: bool,
    /// The host's value of `--relay`.
    pub relay: Option<bool>,
    /// True if the host has run a release without relays. The users of such a release were promised that no member
    /// reads the traffic of other members.
    pub is_upgraded: bool,
    /// The host's addresses outside of the tunnels. Other hosts reach the host there, unless it has an inner address.
    pub addresses: Vec<IpAddr>,
    /// The host's port for gossip.
    pub gossip_port: u16,
    /// The source endpoints from which other hosts reach this host, keyed by the inner addresses of those hosts.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub observed: BTreeMap<IpAddr, SocketAddr>,
    /// The DNS name that the operator has given for the host's address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Other addresses that lead to the host: one address in its LAN, and the addresses at which other hosts have
    /// called it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub further: Vec<IpAddr>,
    /// The host's earlier addresses, the latest one first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<IpAddr>,
}

/// A host with a WireGuard device.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Neighbour {
    /// The host's node.
    pub tag: NodeTag,
    /// The host's tunnel address, and the port of WireGuard.
    pub tunnel: SocketAddr,
    /// The host's agent is a live member.
    pub is_up: bool,
    /// The host's site. `None` if the host publishes no site, for example because it runs with `--data-path-addr`.
    pub site: Option<Arc<Site>>,
}

/// The site that this host publishes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct OwnSite {
    pub(crate) site: Site,
    /// The new site number that this host must take, because another host has the present number. The new number also
    /// means a new inner address.
    pub(crate) next_number: Option<Number>,
}

impl Site {
    /// Returns the site of a host that others reach at some addresses.
    pub(crate) fn new(number: Number, addresses: Vec<IpAddr>, gossip_port: u16) -> Self {
        Self {
            number,
            is_inner: false,
            is_hidden: false,
            relay: None,
            is_upgraded: false,
            addresses,
            gossip_port,
            observed: BTreeMap::new(),
            name: None,
            further: Vec::new(),
            former: Vec::new(),
        }
    }

    /// Carries the observations of the `last` site over to this site. Also keeps the last site number, unless the host
    /// has an inner address, which fixes the number.
    pub(crate) fn continuing(mut self, last: &Self) -> Self {
        let merged = |first: &[IpAddr], second: &[IpAddr]| {
            let mut known = BTreeSet::from_iter(self.addresses.iter().copied());
            let all = first.iter().chain(second).copied();
            all.filter(|it| known.insert(*it)).take(MORE_MAX).collect()
        };
        let left = Vec::from_iter(last.outer().take(1).filter(|_| !last.has_inner_address()));
        self.further = merged(&self.further, &last.further);
        self.former = merged(&left, &last.former);
        self.observed.clone_from(&last.observed);
        if !self.is_inner {
            self.number = last.number;
            self.set_hidden(last.is_hidden && self.addresses.first() == last.addresses.first());
        }
        self
    }

    /// Sets whether the host gossips through the tunnels. Does nothing if the host has an inner address.
    pub(crate) fn set_hidden(&mut self, is_hidden: bool) {
        if !self.has_inner_address() {
            self.is_inner = is_hidden;
            self.is_hidden = is_hidden;
        }
    }

    /// Returns true if the address of the host exists only inside the tunnels.
    #[must_use]
    pub(crate) fn has_inner_address(&self) -> bool {
        self.is_inner && !self.is_hidden
    }

    /// Returns the addresses at which the host accepts join requests. A hidden host may accept them from some hosts.
    pub fn join_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let addresses = self.outer().filter(|_| !self.has_inner_address());
        addresses.map(|ip| SocketAddr::new(ip, self.gossip_port))
    }

    /// Returns the host's DNS name with the port for gossip.
    pub(crate) fn named_address(&self) -> Option<String> {
        Some(format!("{}:{}", self.name.as_ref()?, self.gossip_port))
    }

    /// Returns further addresses at which the host of this site may be reached from the site `own`. `observed` has the
    /// source addresses from which that host's packets were seen.
    pub(crate) fn possible_addresses(
        &self,
        own: &Self,
        observed: impl Iterator<Item = IpAddr>,
    ) -> impl Iterator<Item = SocketAddr> {
        let public = self.outer().chain(observed).filter(|it| is_public(*it));
        let former = self.former.iter().copied().take(MORE_MAX);
        let all = self.further_for(own).chain(former).chain(public);
        all.map(|ip| SocketAddr::new(ip, self.gossip_port))
    }

    /// Returns the further addresses that are usable from the site `own`. A private address is left out unless it is
    /// probably on a LAN of `own`.
    fn further_for(&self, own: &Self) -> impl Iterator<Item = IpAddr> {
        let all = self.further.iter().copied().take(MORE_MAX);
        all.filter(|ip| is_public(*ip) || own.is_near(*ip))
    }

    /// Returns true if an address is probably on a LAN of the host.
    fn is_near(&self, ip: IpAddr) -> bool {
        let mut own = self.outer().chain(self.further.iter().copied());
        own.any(|it| usual_subnet(it).contains(&ip))
    }

    /// Returns true if the host has an address of the same IP version.
    #[must_use]
    pub(crate) fn has_version_of(&self, ip: IpAddr) -> bool {
        self.outer().any(|it| it.is_ipv4() == ip.is_ipv4())
    }

    fn outer(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().copied().take(ADDRESSES_MAX)
    }

    /// Returns the host's rank in a conflict over a site number. The host with the higher rank keeps the number. A host
    /// with `is_inner` ranks higher, because its address is usually derived from the number, and changing it costs a
    /// restart.
    fn rank(&self, tag: NodeTag) -> impl Ord + use<> {
        (self.is_inner, Reverse(tag))
    }
}

/// Completes the site of this host for publishing. Keeps only the observations that this host should publish, and
/// chooses a number that is free among all `sites`.
pub(crate) fn settle(
    me: NodeTag,
    mut site: Site,
    peers: &[Neighbour],
    sites: &BTreeMap<NodeTag, Arc<Site>>,
) -> OwnSite {
    let mut observed = std::mem::take(&mut site.observed);
    let known = LazyCell::new(|| BTreeSet::from_iter(peers.iter().map(|it| it.tunnel.ip())));
    observed.retain(|peer, at| known.contains(peer) && observes((me, &site), peers, at.ip()));
    site.observed = observed;
    let number = number((me, &site), sites.iter().map(|(tag, it)| (*tag, &**it)));
    if !site.has_inner_address() {
        site.number = number;
    }
    OwnSite {
        next_number: Some(number).filter(|it| *it != site.number),
        site,
    }
}

/// Returns the number of a host: its present number, unless a host of higher rank has the same number.
fn number<'a>(
    (me, own): (NodeTag, &Site),
    others: impl Iterator<Item = (NodeTag, &'a Site)>,
) -> Number {
    let others: Vec<_> = others.filter(|(tag, _)| *tag != me).collect();
    let mut rivals = others.iter().filter(|(_, it)| it.number == own.number);
    if rivals.all(|(tag, it)| it.rank(*tag) < own.rank(me)) {
        return own.number;
    }
    free_number(me, others.iter().map(|(_, it)| it.number))
}

/// Returns a site number that is not in `taken`, if there is such a number. Different hosts begin their search at
/// different numbers.
pub(crate) fn free_number(me: NodeTag, taken: impl Iterator<Item = Number>) -> Number {
    let (taken, start): (BTreeSet<Number>, _) = (taken.collect(), me.0 >> 1);
    let mut all = (start..start + u64::from(Number::MAX)).map(Number::wrapping);
    all.find(|it| !taken.contains(it))
        .unwrap_or(Number::wrapping(start))
}

/// Returns true if this host should publish the endpoints that it observes in the IP version of `endpoint`. Only a few
/// hosts do so, because all hosts would publish the same endpoints.
fn observes((me, own): (NodeTag, &Site), peers: &[Neighbour], endpoint: IpAddr) -> bool {
    let sites = peers.iter().filter(|it| it.is_up && it.tag < me);
    let before = sites.filter_map(|it| it.site.as_ref());
    let before = before.filter(|it| !it.is_inner && it.has_version_of(endpoint));
    !own.has_inner_address() && before.count() < OBSERVERS_MAX
}

/// Returns the topology from which the paths to the peers are chosen. `tunnel` is this host's tunnel address with the
/// WireGuard port. `answered` has the addresses at which peers have answered join requests, by their tunnel addresses.
pub(crate) fn topology(
    (me, own): (NodeTag, &Site),
    tunnel: SocketAddr,
    peers: &[Neighbour],
    answered: &BTreeMap<IpAddr, IpAddr>,
) -> Topology {
    let sites = || {
        peers
            .iter()
            .filter_map(|it| Some((it, it.site.as_deref()?)))
    };
    let all = || sites().map(|(it, site)| (it.tag, site)).chain([(me, own)]);
    let mut holders = BTreeMap::new();
    for (tag, site) in all() {
        let holder = holders.entry(site.number).or_insert((tag, site));
        if site.rank(tag) > holder.1.rank(holder.0) {
            *holder = (tag, site);
        }
    }
    let number = |tag, site: &Site| {
        Some(site.number).filter(|it| holders[it].0 == tag && site.relay != Some(false))
    };
    let mut observers: Vec<(bool, &Site)> = sites()
        .map(|(it, site)| (it.is_up, site))
        .chain([(true, own)])
        .collect();
    observers.retain(|(_, site)| !site.observed.is_empty());
    observers.sort_by_key(|(is_up, _)| !is_up);
    let observed = |ip| {
        observers
            .iter()
            .filter_map(|(_, it)| it.observed.get(&ip).copied())
            .collect::<Vec<_>>()
    };
    let public: Vec<IpAddr> = observed(tunnel.ip())
        .iter()
        .map(SocketAddr::ip)
        .chain(own.outer())
        .collect();
    let others = sites().map(|(peer, site)| {
        let found = relay::Site {
            number: number(peer.tag, site),
            is_inner: site.is_inner,
            is_up: peer.is_up,
            endpoints: endpoints(
                (own, &public),
                (site, peer.tunnel.port()),
                observed(peer.tunnel.ip()),
                answered.get(&peer.tunnel.ip()).copied(),
            ),
        };
        (peer.tunnel.ip(), found)
    });
    let is_from_before = sites().count() < peers.len() || all().any(|(_, it)| it.is_upgraded);
    Topology {
        address: tunnel.ip(),
        own: relay::Site {
            number: number(me, own),
            is_inner: own.is_inner,
            is_up: true,
            endpoints: own
                .outer()
                .map(|ip| SocketAddr::new(ip, tunnel.port()))
                .collect(),
        },
        peers: others.collect(),
        relays_all: !is_from_before || all().any(|(_, it)| it.relay == Some(true)),
    }
}

/// Returns the endpoints to try for a peer. `public` are the addresses at which others see this host.
fn endpoints(
    (own, public): (&Site, &[IpAddr]),
    (peer, port): (&Site, u16),
    observed: Vec<SocketAddr>,
    answered: Option<IpAddr>,
) -> Vec<SocketAddr> {
    let shares_router = observed.iter().any(|it| public.contains(&it.ip()));
    // Private addresses of another site are skipped, because packets to them would look like a scan of the local
    // network.
    let is_usable = |ip: &IpAddr| {
        !peer.has_inner_address() || is_public(*ip) || shares_router || own.is_near(*ip)
    };
    let local = peer.outer().filter(is_usable).chain(peer.further_for(own));
    let local = local.filter(|ip| !own.addresses.contains(ip));
    let at = |ip| SocketAddr::new(ip, port);
    let (early, late) = match shares_router || !peer.is_inner {
        true => (Vec::new(), observed),
        false => (observed, Vec::new()),
    };
    let mut all = Vec::new();
    for it in answered
        .map(at)
        .into_iter()
        .chain(early)
        .chain(local.map(at))
        .chain(late)
    {
        if all.len() < ENDPOINTS_MAX && own.has_version_of(it.ip()) && !all.contains(&it) {
            all.push(it);
        }
    }
    all
}

/// Returns the addresses that are probably on the LAN of an address.
#[must_use]
pub(crate) fn usual_subnet(ip: IpAddr) -> IpNet {
    IpNet::new_assert(ip, if ip.is_ipv4() { 24 } else { 64 })
}

/// Returns true if the Internet routes an address.
#[must_use]
pub fn is_public(ip: IpAddr) -> bool {
    !PRIVATE.iter().any(|net| net.contains(&ip))
}

const fn v4(first: u8, second: u8, prefix: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(first, second, 0, 0)), prefix)
}

const fn v6(first: u16, prefix: u8) -> IpNet {
    IpNet::new_assert(
        IpAddr::V6(Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0)),
        prefix,
    )
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Returns a host whose number and tag are equal. One with a private address has an inner one.
    fn host(number: u16, addresses: &[&str]) -> Neighbour {
        let addresses: Vec<IpAddr> = addresses.iter().map(|it| it.parse().unwrap()).collect();
        let is_inner = !is_public(addresses[0]) || addresses[0].is_ipv6();
        let tag = NodeTag(number.into());
        let number = Number::try_from(number).unwrap();
        let ip = if is_inner {
            number.inner_address(false)
        } else {
            addresses[0]
        };
        let site = Site {
            is_inner,
            ..Site::new(number, addresses, 7_947)
        };
        Neighbour {
            tag,
            tunnel: (ip, 4_788).into(),
            is_up: true,
            site: Some(site.into()),
        }
    }

    fn site(host: &mut Neighbour) -> &mut Site {
        Arc::make_mut(host.site.as_mut().unwrap())
    }

    fn view(from: usize, all: &[Neighbour]) -> Topology {
        let mut peers = all.to_vec();
        let own = peers.remove(from);
        topology(
            (own.tag, &own.site.unwrap()),
            own.tunnel,
            &peers,
            &BTreeMap::new(),
        )
    }

    #[test]
    fn site_remembers_its_addresses_and_stays_hidden_only_at_the_same_one() {
        let at = |address| site(&mut host(1, &[address])).clone();
        let mut last = at("203.0.113.1");
        last.set_hidden(true);
        assert!(at("203.0.113.1").continuing(&last).is_hidden);
        for address in ["203.0.113.2", "203.0.113.3", "203.0.113.3", "203.0.113.2"] {
            last = at(address).continuing(&last);
        }
        assert!(!last.is_inner);
        assert_eq!(
            last.former,
            [3, 1].map(|it| IpAddr::from([203, 0, 113, it]))
        );
    }

    #[test]
    fn likely_endpoints_come_first_and_foreign_private_ones_never() {
        let mut all = [
            host(1, &["203.0.113.1", "2001:db8::1"]),
            host(2, &["192.168.1.10"]),
            host(3, &["192.168.7.11"]),
            host(4, &["192.168.1.10"]),
            host(5, &["2001:db8:5::5"]),
        ];
        let seen = [
            "198.51.100.1:2",
            "198.51.100.1:3",
            "198.51.100.4:4",
            "[2001:db8:5::5]:4788",
        ];
        let observed = all[1..]
            .iter()
            .zip(seen)
            .map(|(it, at)| (it.tunnel.ip(), at.parse().unwrap()));
        site(&mut all[0]).observed = observed.collect();
        for (from, to, expected) in [
            (1, 0, "203.0.113.1:4788"),
            (4, 0, "[2001:db8::1]:4788"),
            (0, 1, "198.51.100.1:2"),
            (1, 2, "192.168.7.11:4788 198.51.100.1:3"),
            (1, 3, "198.51.100.4:4"),
            (3, 2, "198.51.100.1:3"),
            (1, 4, ""),
        ] {
            let found = &view(from, &all).peers[&all[to].tunnel.ip()];
            let found: Vec<String> = found.endpoints.iter().map(ToString::to_string).collect();
            assert_eq!(found.join(" "), expected, "from {from} to {to}");
        }
    }

    #[test]
    fn reachable_hosts_of_an_earlier_cluster_use_relays_only_on_request() {
        let mut all = [1, 2, 3].map(|it| host(it, &[&format!("203.0.113.{it}")]));
        assert!(view(0, &all).has_choices());
        site(&mut all[1]).is_upgraded = true;
        assert!(!view(0, &all).has_choices() && !view(1, &all).has_choices());
        site(&mut all[2]).relay = Some(true);
        assert!(view(0, &all).has_choices());
        site(&mut all[0]).relay = Some(false);
        assert!(!view(0, &all).has_choices() && view(1, &all).numbered().count() == 1);

        let mut all = [1, 2, 3, 4].map(|it| host(it, &[&format!("203.0.113.{it}")]));
        all[3].site = None;
        assert!(!view(0, &all).has_choices(), "a host without a site");
    }

    proptest! {
        /// All hosts choose at the same moment, from the statements of the round before.
        #[test]
        fn equal_numbers_resolve_and_one_holder_keeps_each(claims in vec((1..4_u16, any::<bool>(), any::<u64>()), 1..12)) {
            let mut all = BTreeMap::new();
            for (number, is_inner, tag) in claims {
                all.insert(NodeTag(tag), site(&mut host(number, &[if is_inner { "10.0.0.1" } else { "203.0.113.1" }])).clone());
            }
            let before = all.clone();
            for _ in 0..all.len() {
                let known = all.clone();
                for (tag, site) in &mut all {
                    site.number = number((*tag, site), known.iter().map(|(tag, it)| (*tag, it)));
                }
            }
            prop_assert_eq!(all.values().map(|it| it.number).collect::<BTreeSet<_>>().len(), all.len());
            for old in before.values() {
                let holder = all.values().find(|it| it.number == old.number);
                prop_assert!(holder.is_some_and(|it| it.is_inner || !old.is_inner));
            }
        }
    }
}
