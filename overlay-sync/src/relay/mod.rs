//! Paths to hosts that WireGuard cannot reach at a fixed address, such as hosts behind a NAT. Does no I/O.
//!
//! Each host has a [`Number`]. A host behind a NAT has an *inner address*, which is derived from its number and exists
//! only inside the tunnels. An *alias* is an address that means "host A through relay B". Each relay permanently owns a
//! range of aliases. So receivers accept every path at all times, and each sender can choose its path without
//! coordination. [`paths`] makes that choice.
//!
//! Tests: `simulate-containers --only years`, `nat/homes.bats`.

pub mod paths;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Bits of a host number. An IPv4 alias consists of the prefix 240.0.0.0/4, the relay's number and the host's number.
const BITS: u32 = 14;
const PREFIX_V4: u32 = 0xf000_0000;

/// First two groups of the IPv6 addresses. The numbers of the relay and the host follow, so each inner address has its
/// own /64.
const PREFIX_V6: [u16; 2] = [0xfd6e, 0x6462];

/// Largest MTU that a host behind a NAT assumes. Its router may use PPPoE (RFC 2516), which the host cannot detect.
const ROUTER_MTU: u32 = 1_492;

/// The number of a host, from 1 to [`Number::MAX`].
#[derive(
    Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, derive_more::Into,
)]
#[serde(try_from = "u16", into = "u16")]
pub struct Number(u16);

/// This host and its peers. Peers that have published no site are not included.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Topology {
    /// Tunnel address of this host.
    pub address: IpAddr,
    /// This host.
    pub own: Site,
    /// The peers by their tunnel addresses.
    pub peers: BTreeMap<IpAddr, Site>,
    /// Relays are also allowed between two hosts that have no inner addresses.
    pub relays_all: bool,
}

/// The properties of a host that the choice of paths depends on.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Site {
    /// The host's number; `None` if the host neither acts as a relay nor uses one.
    pub number: Option<Number>,
    /// Other hosts cannot connect to this host. It either has an inner address, or is *hidden*: it keeps its own
    /// address, but is not reachable there.
    pub is_inner: bool,
    /// The host's agent is a live member of the cluster.
    pub is_up: bool,
    /// Addresses at which the host's WireGuard may listen, the most likely one first.
    pub endpoints: Vec<SocketAddr>,
}

impl Number {
    /// The largest number. One more would allow an alias that equals the broadcast address.
    pub const MAX: u16 = (1 << BITS) - 2;

    /// Maps any value to a number, wrapping around at [`Number::MAX`]. Consecutive values get consecutive numbers.
    #[must_use]
    pub fn wrapping(value: u64) -> Self {
        let rest = u16::try_from(value % u64::from(Self::MAX));
        Self(rest.expect("the rest of a division by 16 bits") + 1)
    }

    /// Returns the inner address of the host.
    #[must_use]
    pub fn inner_address(self, is_v6: bool) -> IpAddr {
        let [first, second] = PREFIX_V6;
        match is_v6 {
            true => Ipv6Addr::new(first, second, 0, self.0, 0, 0, 0, 1).into(),
            false => Ipv4Addr::from_bits(PREFIX_V4 | u32::from(self.0)).into(),
        }
    }

    /// Returns the alias for reaching this host through `relay`. `real` is the tunnel address of this host.
    ///
    /// An IPv6 alias has the same checksum as `real`, as in RFC 6296. Otherwise Linux would have to update the checksum
    /// of a VXLAN packet, and it does that incorrectly.
    #[must_use]
    pub fn alias(self, relay: Self, real: IpAddr) -> IpAddr {
        let IpAddr::V6(real) = real else {
            let numbers = u32::from(relay.0) << BITS | u32::from(self.0);
            return Ipv4Addr::from_bits(PREFIX_V4 | numbers).into();
        };
        let mut groups = [PREFIX_V6[0], PREFIX_V6[1], relay.0, self.0, 0, 0, 0, 0];
        groups[7] = sum([sum(real.segments()), !sum(groups)]);
        Ipv6Addr::from(groups).into()
    }

    /// Returns the range of all aliases that use this host as their relay.
    #[must_use]
    pub(crate) fn aliases(self, is_v6: bool) -> IpNet {
        let [first, second] = PREFIX_V6;
        let (ip, prefix): (IpAddr, u8) = match is_v6 {
            true => (
                Ipv6Addr::new(first, second, self.0, 0, 0, 0, 0, 0).into(),
                48,
            ),
            false => (
                Ipv4Addr::from_bits(PREFIX_V4 | u32::from(self.0) << BITS).into(),
                18,
            ),
        };
        IpNet::new_assert(ip, prefix)
    }

    /// Returns the result of applying [`Number::mask`] to any alias of this host.
    #[must_use]
    pub(crate) fn masked(self, is_v6: bool) -> IpAddr {
        match is_v6 {
            true => Ipv6Addr::new(0, 0, 0, self.0, 0, 0, 0, 0).into(),
            false => Ipv4Addr::from_bits(self.0.into()).into(),
        }
    }

    /// Returns the bits of an alias that name the host.
    #[must_use]
    pub(crate) fn mask(is_v6: bool) -> IpAddr {
        Self(Self::MAX + 1).masked(is_v6)
    }

    /// Returns the relay and the host that an alias names.
    #[must_use]
    pub fn in_alias(alias: IpAddr) -> Option<(Self, Self)> {
        let (relay, host) = numbers_in(alias)?;
        Some((relay.try_into().ok()?, host.try_into().ok()?))
    }
}

impl TryFrom<u16> for Number {
    type Error = &'static str;

    fn try_from(number: u16) -> Result<Self, Self::Error> {
        let is_valid = (1..=Self::MAX).contains(&number);
        is_valid
            .then_some(Self(number))
            .ok_or("not the number of a host")
    }
}

impl Topology {
    /// Returns true if this host or a peer has an inner address.
    #[must_use]
    pub fn has_inner(&self) -> bool {
        self.own.is_inner || self.peers.values().any(|it| it.is_inner)
    }

    /// Returns true if any peer may need a path other than the direct one to a fixed address.
    #[must_use]
    pub fn has_choices(&self) -> bool {
        // `has_inner` comes last, because it iterates over all peers.
        (self.relays_all && self.own.number.is_some() && self.numbered().nth(1).is_some())
            || self.has_inner()
    }

    /// Returns true if this host may exchange packets with a peer through a relay.
    #[must_use]
    pub fn may_relay(&self, peer: &Site) -> bool {
        let is_allowed = self.relays_all || self.own.is_inner || peer.is_inner;
        is_allowed && self.own.number.is_some() && peer.number.is_some()
    }

    /// Returns the peers that have a number. These peers can act as relays and use relays.
    pub fn numbered(&self) -> impl Iterator<Item = (IpAddr, Number)> {
        let peers = self.peers.iter();
        peers.filter_map(|(ip, site)| Some((*ip, site.number?)))
    }

    /// Returns the alias for reaching `peer` through `relay`.
    #[must_use]
    pub fn alias(&self, peer: IpAddr, relay: IpAddr) -> Option<IpAddr> {
        let number = |ip| self.peers.get(&ip)?.number;
        Some(number(peer)?.alias(number(relay)?, peer))
    }
}

/// Returns true if an address is in the range of inner addresses and aliases.
#[must_use]
pub fn is_reserved(ip: IpAddr) -> bool {
    numbers_in(ip).is_some()
}

/// Returns true if an address has the form of an inner address.
#[must_use]
pub fn is_inner(ip: IpAddr) -> bool {
    numbers_in(ip).is_some_and(|(relay, _)| relay == 0)
}

/// Returns the underlay MTU that the data path assumes if `local` is an inner address. If the real
/// [route](crate::kernel::routes) has a smaller MTU, the layout of each network sets a lower MTU of its own.
pub(crate) fn assumed_mtu(local: IpAddr) -> Option<u32> {
    is_inner(local).then_some(ROUTER_MTU)
}

/// Returns the MTU inside the tunnels of a host with an inner address. It allows for the overhead of IPv6, because any
/// hop of a path may use IPv6.
#[must_use]
pub fn inner_mtu(outside: u32) -> u32 {
    outside
        .min(ROUTER_MTU)
        .saturating_sub(crate::model::underlay::overhead(true))
}

/// Returns the relay number and the host number in an address; `None` outside the range of inner addresses and aliases.
fn numbers_in(ip: IpAddr) -> Option<(u16, u16)> {
    match ip {
        IpAddr::V4(ip) => {
            let field = |shift: u32| u16::try_from(ip.to_bits() >> shift & ((1 << BITS) - 1)).ok();
            (ip.to_bits() >= PREFIX_V4).then_some((field(BITS)?, field(0)?))
        }
        IpAddr::V6(ip) => {
            let [first, second, relay, host, ..] = ip.segments();
            ([first, second] == PREFIX_V6).then_some((relay, host))
        }
    }
}

/// Returns the one's complement sum (RFC 1071).
fn sum(words: impl IntoIterator<Item = u16>) -> u16 {
    words.into_iter().fold(0, |sum, word| {
        let (sum, has_carry) = sum.overflowing_add(word);
        sum + u16::from(has_carry)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn alias_names_both_hosts_and_belongs_to_the_relay_alone(values: [u64; 3], real: IpAddr) {
            let [relay, host, other] = values.map(Number::wrapping);
            let alias = host.alias(relay, real);
            let is_v6 = real.is_ipv6();
            prop_assert_eq!(Number::in_alias(alias), Some((relay, host)));
            prop_assert_eq!(other.aliases(is_v6).contains(&alias), other == relay);
            prop_assert!(relay.aliases(is_v6).contains(&alias) && !is_inner(alias));
            let inner = host.inner_address(is_v6);
            prop_assert!(is_inner(inner) && Number::in_alias(inner).is_none() && !relay.aliases(is_v6).contains(&inner));
            if let (IpAddr::V6(alias), IpAddr::V6(real)) = (alias, real) {
                let checksum = |ip: Ipv6Addr| ip.segments().map(u32::from).iter().sum::<u32>() % 0xffff;
                prop_assert_eq!(checksum(alias), checksum(real));
            }
        }
    }

    #[test]
    fn last_alias_is_no_broadcast_address() {
        let last = Number::wrapping(u64::from(Number::MAX) - 1);
        let alias = last.alias(last, [192, 0, 2, 1].into());
        assert_eq!(alias, IpAddr::from([255, 255, 191, 254]));
        assert!(Number::try_from(0).is_err() && Number::try_from(Number::MAX + 1).is_err());
    }
}
