//! Selects the address of a host's balancer in a subnet.
//!
//! In a defined network (one with a stored definition), the host leases the address like that of a container
//! ([`SourceLease`]).
//!
//! In other networks, no address management assigns the address. Each host takes an address at the upper end of the
//! subnet, which address managers usually assign last, and publishes it as the record of an endpoint. If two hosts
//! select the same address, the older record wins. If an endpoint gets the address, the endpoint wins. The loser
//! selects another address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use networkdb::{Key, NetworkId, NodeName};
use sha2::{Digest as _, Sha256};

/// Start of the keys of all balancers.
const PREFIX: &str = "lb-";

/// Highest number of addresses that are tried.
const TRIES_MAX: u128 = 4_096;

/// Subnets in which the balancer needs an address, each with the address that it currently uses.
pub type SourceNeeds = BTreeMap<(NetworkId, IpNet), Option<IpAddr>>;

/// Answers to [`SourceNeeds`]. While an answer is missing, the balancer keeps its current address.
pub type SourceLeases = BTreeMap<(NetworkId, IpNet), SourceLease>;

/// Answer of the address management for one subnet.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum SourceLease {
    /// The balancer has this address.
    Address(IpAddr),
    /// No address is free.
    Exhausted,
    /// The balancer selects an address itself.
    Unmanaged,
}

/// Returns the key of the record that publishes a host's balancer address in a subnet.
#[must_use]
pub fn record_key(node: &NodeName, subnet: &IpNet) -> Key {
    let name = format!("{}{}", key_prefix(node), subnet.network());
    Key::new(name).expect("short, and not empty")
}

/// Returns true if a record of a host has the key of its balancer, and not that of a container.
#[must_use]
pub fn is_balancer(node: &NodeName, key: &str) -> bool {
    key.starts_with(PREFIX) && key.starts_with(&key_prefix(node))
}

fn key_prefix(node: &NodeName) -> String {
    let mut prefix = PREFIX.to_owned();
    prefix += &hex::encode(&Sha256::digest(node.as_str())[..6]);
    prefix.push('-');
    prefix
}

/// Returns a free address of a subnet; `None` if none of the tried ones is free. The first address that is tried
/// depends on the node.
pub(crate) fn choose_address(
    node: &NodeName,
    subnet: &IpNet,
    is_taken: impl Fn(IpAddr) -> bool,
) -> Option<IpAddr> {
    let bits = u32::from(subnet.max_prefix_len() - subnet.prefix_len());
    let size = 1_u128.checked_shl(bits).unwrap_or(u128::MAX);
    let digest = Sha256::digest(node.as_str());
    let drawn = digest.first_chunk().copied().map_or(0, u32::from_be_bytes);
    // Start in the upper quarter. Skip the last address, which is the broadcast address in IPv4.
    let quarter = (size / 4).clamp(1, TRIES_MAX);
    let begin = size - 2 - u128::from(drawn) % quarter;
    let tries = TRIES_MAX.min(size - 2);
    let mut offsets =
        (0..tries).map(|step| 1 + (begin - 1 + (size - 2) - step % (size - 2)) % (size - 2));
    offsets
        .by_ref()
        .map(|offset| address_at(subnet, offset))
        .find(|ip| !is_taken(*ip))
}

fn address_at(subnet: &IpNet, offset: u128) -> IpAddr {
    match subnet.network() {
        IpAddr::V4(ip) => {
            let offset = u32::try_from(offset).unwrap_or_default();
            IpAddr::V4(ip.to_bits().wrapping_add(offset).into())
        }
        IpAddr::V6(ip) => IpAddr::V6(ip.to_bits().wrapping_add(offset).into()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn node(number: usize) -> NodeName {
        NodeName::new(format!("n{number}")).unwrap()
    }

    #[test]
    fn hosts_choose_different_addresses_until_none_is_free() {
        for subnet in [
            "10.0.1.0/24",
            "10.0.1.0/29",
            "10.0.0.0/8",
            "fd00:1::/64",
            "fd00::/3",
        ] {
            let subnet: IpNet = subnet.parse().unwrap();
            let mut taken = BTreeSet::new();
            for number in 0..6 {
                let chosen =
                    choose_address(&node(number), &subnet, |ip| taken.contains(&ip)).unwrap();
                assert!(subnet.contains(&chosen), "{chosen}");
                assert_ne!(chosen, subnet.network());
                assert_ne!(chosen, subnet.broadcast());
                assert!(taken.insert(chosen), "{chosen} twice");
            }
        }
        let small: IpNet = "10.0.1.0/29".parse().unwrap();
        assert_eq!(choose_address(&node(1), &small, |_| true), None);
        let all: BTreeSet<IpAddr> = small.hosts().collect();
        for free in &all {
            assert_eq!(
                choose_address(&node(1), &small, |ip| ip != *free),
                Some(*free)
            );
        }
    }

    #[test]
    fn keys_differ_between_hosts_and_subnets() {
        let [v4, v6] = ["10.0.1.0/24", "fd00:1::/64"].map(|net| net.parse().unwrap());
        assert_eq!(
            record_key(&node(1), &v4).as_str(),
            "lb-676b8bb84ce7-10.0.1.0"
        );
        assert_ne!(record_key(&node(1), &v4), record_key(&node(1), &v6));
        assert_ne!(record_key(&node(1), &v4), record_key(&node(2), &v4));
    }
}
