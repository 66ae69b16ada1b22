//! The subnets that a network gets if its operator names none. They avoid the routes of the hosts.

use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

use crate::model::addresses::{Subnets, overlap};
use crate::model::protection::EarlierProtection;

/// Default subnets have this prefix length: room for 40 hosts with 50 containers each.
pub(crate) const SUBNET_PREFIX: u8 = 20;

/// Ranges of the default subnets for networks of the cluster. The second range is used if hosts route all of the first.
/// It is part of the shared address space (RFC 6598).
pub(crate) const CLUSTER_RANGES: [Ipv4Net; 2] = [range(10, 0, 8), range(100, 64, 11)];

/// Ranges of the default subnets for the local networks of a host.
pub(crate) const HOST_RANGES: [Ipv4Net; 2] = [range(172, 16, 12), range(100, 96, 14)];

/// A network that was created through an engine, and was removed. It gets its subnets and its protection back
/// if it returns.
#[doc(hidden)]
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct RemovedNetwork {
    /// The name.
    pub name: String,
    subnets: Subnets,
    #[serde(default, skip_serializing_if = "EarlierProtection::is_none")]
    pub(crate) protection: EarlierProtection,
}

impl RemovedNetwork {
    pub(crate) fn new(name: String, subnets: Subnets) -> Self {
        Self {
            name,
            subnets,
            protection: EarlierProtection::default(),
        }
    }

    /// Returns the earlier subnet that can replace the default subnet `free`, unless it overlaps a `taken` one.
    ///
    /// The earlier subnet must have the size of `free`, and lie in a default range. Otherwise the user had chosen it,
    /// and no longer wants it.
    #[must_use]
    pub fn subnet_instead_of(&self, free: IpNet, taken: &[IpNet]) -> Option<IpNet> {
        let is_similar = |subnet: &IpNet| match (subnet, free) {
            (IpNet::V4(subnet), IpNet::V4(_)) => {
                CLUSTER_RANGES.iter().any(|it| it.contains(subnet))
            }
            (IpNet::V6(subnet), IpNet::V6(_)) => subnet.addr().is_unique_local(),
            (IpNet::V4(_), IpNet::V6(_)) | (IpNet::V6(_), IpNet::V4(_)) => false,
        };
        let earlier = self.subnets.iter().find(is_similar)?;
        let is_taken = |other: &IpNet| !is_default_route(other) && overlap(&earlier, other);
        (earlier.prefix_len() == free.prefix_len() && !taken.iter().any(is_taken))
            .then_some(earlier)
    }
}

/// Returns the first of the `candidates` that overlaps neither a `used` subnet nor a route. If all unused candidates
/// overlap a route, returns one that lies inside a route, and prefers the widest route. The returned subnet never
/// contains the destination of a route.
pub(crate) fn free_subnet(
    candidates: impl Iterator<Item = Ipv4Net>,
    used: &[IpNet],
    routes: &[IpNet],
) -> Option<Ipv4Net> {
    let routes = routes.iter().filter(|route| !is_default_route(route));
    let mut routes: Vec<&IpNet> = routes.collect();
    routes.sort_unstable();
    routes.dedup();
    let mut best: Option<(u8, Ipv4Net)> = None;
    for candidate in candidates {
        let subnet = IpNet::V4(candidate);
        if used.iter().any(|other| overlap(&subnet, other))
            || routes.iter().any(|route| subnet.contains(*route))
        {
            continue;
        }
        let around = routes.iter().filter(|route| route.contains(&subnet));
        let Some(narrowest) = around.map(|route| route.prefix_len()).max() else {
            return Some(candidate);
        };
        if best.is_none_or(|(prefix, _)| narrowest < prefix) {
            best = Some((narrowest, candidate));
        }
    }
    best.map(|(_, subnet)| subnet)
}

/// Returns the number of default subnets in a range.
pub(crate) fn subnets_in(range: Ipv4Net) -> u32 {
    1 << (SUBNET_PREFIX - range.prefix_len())
}

/// Returns the default subnet with the index `number` in a range.
pub(crate) fn subnet_of(range: Ipv4Net, number: u32) -> Ipv4Net {
    let first = range.addr().to_bits() | number << (32 - SUBNET_PREFIX);
    Ipv4Net::new_assert(first.into(), SUBNET_PREFIX)
}

/// Returns for each default subnet of a range, by its index, true if one of `subnets` overlaps it.
pub(crate) fn overlapped(range: Ipv4Net, subnets: impl Iterator<Item = IpNet>) -> Vec<bool> {
    let bounds = |net: Ipv4Net| (net.network().to_bits(), net.broadcast().to_bits());
    let (start, end) = bounds(range);
    let index = |address: u32| ((address - start) >> (32 - SUBNET_PREFIX)) as usize;
    let mut all = vec![false; subnets_in(range) as usize];
    for subnet in subnets {
        if let IpNet::V4(subnet) = subnet
            && let (first, last) = bounds(subnet)
            && (first <= end && last >= start)
        {
            all[index(first.max(start))..=index(last.min(end))].fill(true);
        }
    }
    all
}

/// Returns true for a default route, and for the wide routes with which a VPN overrides it, such as 0.0.0.0/1 and
/// 2000::/3.
pub(crate) fn is_default_route(route: &IpNet) -> bool {
    route.prefix_len() <= 4
}

const fn range(first: u8, second: u8, prefix: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::new(first, second, 0, 0), prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_subnet_returns_only_if_it_is_free_and_a_default() {
        let net = |text: &str| text.parse::<IpNet>().unwrap();
        for (earlier, free, taken, returns) in [
            ("10.1.0.0/20", "10.9.0.0/20", "0.0.0.0/1", true),
            ("10.1.0.0/24", "10.9.0.0/24", "10.1.1.0/24", true),
            ("fd01::/64", "fd09::/64", "::/0", true),
            ("10.1.0.0/20", "10.9.0.0/20", "10.1.0.0/20", false),
            ("10.1.0.0/20", "10.9.0.0/20", "10.1.2.3/32", false),
            ("10.1.0.0/20", "10.9.0.0/20", "10.1.0.0/16", false),
            ("fd01::/64", "fd09::/64", "fd01::/48", false),
            ("10.1.0.0/24", "10.9.0.0/20", "::/0", false),
            ("172.28.0.0/20", "10.9.0.0/20", "::/0", false),
            ("2001:db8::/64", "fd09::/64", "::/0", false),
            ("fd01::/24", "10.9.0.0/24", "::/0", false),
        ] {
            let network = RemovedNetwork::new("app".into(), Subnets::new([net(earlier)]).unwrap());
            let found = network.subnet_instead_of(net(free), &[net(taken)]);
            assert_eq!(found, returns.then(|| net(earlier)), "{earlier} {taken}");
        }
    }

    #[test]
    fn overlapped_subnets_are_those_that_a_search_finds() {
        let range = CLUSTER_RANGES[1];
        let all = "100.64.0.0/20 100.64.17.0/24 100.80.0.0/14 100.95.255.0/24 100.0.0.0/8 100.96.0.0/20 100.63.0.0/16 ::/0";
        for subnet in all.split(' ').map(|it| it.parse::<IpNet>().unwrap()) {
            let each =
                (0..subnets_in(range)).map(|it| overlap(&subnet_of(range, it).into(), &subnet));
            assert_eq!(
                overlapped(range, [subnet].into_iter()),
                Vec::from_iter(each),
                "{subnet}"
            );
        }
    }
}
