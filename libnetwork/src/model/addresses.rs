//! Layout of a network's subnets.
//!
//! An address is known by its *offset*, its distance from the start of the subnet. An endpoint has the same offset in the
//! IPv4 and the IPv6 subnet, so one lease covers both.
//!
//! | offset | use |
//! |---|---|
//! | 0 and the last one | none: network address and broadcast address |
//! | 1 | the default gateway, the same on every host |
//! | last sixteenth | first choice for VIPs of services. A container gets an address there only with a single-address lease |
//! | all others | blocks that hosts lease |

pub(crate) mod defaults;

use std::net::IpAddr;
use std::ops::Range;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use overlay_sync::model::record::cidr;
use serde::{Deserialize, Serialize};

/// Largest number of bits in an offset, which is enough for an IPv4 /8 subnet. Only the start of a larger subnet is
/// used.
const OFFSET_BITS_MAX: u8 = 24;

/// Smallest block, in addresses.
const BLOCK_MIN: u32 = 8;
/// Largest block, in addresses.
pub(crate) const BLOCK_MAX: u32 = 64;

/// Limit on the text that an error quotes, in characters.
const QUOTED_MAX: usize = 64;

/// Subnets of a network: one of IPv4, one of IPv6, or both.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(try_from = "Vec<String>", into = "Vec<IpNet>")]
pub struct Subnets {
    v4: Option<Ipv4Net>,
    v6: Option<Ipv6Net>,
}

/// Why subnets cannot be those of a network.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum SubnetsError {
    /// The list of subnets is empty.
    #[error("a network needs a subnet")]
    Missing,
    /// Two subnets are of the same address family.
    #[error("a network has one subnet of each address family, not both {0} and {1}")]
    SameFamily(IpNet, IpNet),
    /// A text is not a subnet.
    #[error("{0:?} is not an address with a prefix length, as in 10.0.1.0/24")]
    Text(String),
}

impl Subnets {
    /// Creates the subnets of a network. Fails unless there is at least one subnet, and at most one of each address
    /// family. Clears the bits after the prefix.
    pub fn new(subnets: impl IntoIterator<Item = IpNet>) -> Result<Self, SubnetsError> {
        let mut v4 = None;
        let mut v6 = None;
        for subnet in subnets {
            let other = match subnet.trunc() {
                IpNet::V4(subnet) => v4.replace(subnet).map(IpNet::V4),
                IpNet::V6(subnet) => v6.replace(subnet).map(IpNet::V6),
            };
            if let Some(other) = other {
                return Err(SubnetsError::SameFamily(other, subnet));
            }
        }
        match (v4, v6) {
            (None, None) => Err(SubnetsError::Missing),
            _ => Ok(Self { v4, v6 }),
        }
    }

    /// Returns the subnets, IPv4 first.
    pub fn iter(self) -> impl Iterator<Item = IpNet> {
        let v4 = self.v4.map(IpNet::V4);
        let v6 = self.v6.map(IpNet::V6);
        v4.into_iter().chain(v6)
    }

    /// Returns the first overlapping pair: a subnet of this network, and a subnet of `other`.
    #[must_use]
    pub fn overlap(self, other: Self) -> Option<(IpNet, IpNet)> {
        let mut pairs = self
            .iter()
            .flat_map(|mine| other.iter().map(move |theirs| (mine, theirs)));
        pairs.find(|(mine, theirs)| overlap(mine, theirs))
    }

    /// Returns the number of offsets.
    pub(crate) fn size(self) -> u32 {
        let bits = |subnet: IpNet| subnet.max_prefix_len() - subnet.prefix_len();
        let bits = self.iter().map(bits).min().unwrap_or_default();
        1 << bits.min(OFFSET_BITS_MAX)
    }

    /// Returns the offsets that are the first choice for VIPs. No block covers them. The range is empty if the subnet
    /// has fewer than 32 addresses.
    #[must_use]
    pub fn vips(self) -> Range<u32> {
        let size = self.size();
        let end = self.size() - 1;
        (size - size / 16).min(end)..end
    }

    /// Returns the offsets between the default gateway and [`Subnets::vips`].
    #[must_use]
    pub(crate) fn containers(self) -> Range<u32> {
        2..self.vips().start
    }

    /// Returns the length of the blocks that hosts lease: 1/128 of the subnet, at least 8 and at most 64 addresses.
    #[must_use]
    pub(crate) fn block_length(self) -> u32 {
        (self.size() / 128).clamp(BLOCK_MIN, BLOCK_MAX)
    }

    /// Returns the blocks that hosts lease. They cover [`Subnets::containers`], except for a remainder in small
    /// subnets.
    pub(crate) fn blocks(self) -> impl Iterator<Item = Block> {
        let length = self.block_length();
        let count = self.vips().start / length;
        (0..count).map(move |index| Block {
            first: index * length,
            length,
        })
    }

    /// Returns the addresses with an offset, each with the prefix length of its subnet.
    pub fn addresses(self, offset: u32) -> impl Iterator<Item = IpNet> {
        self.iter().filter_map(move |subnet| {
            let ip = match subnet.addr() {
                IpAddr::V4(ip) => IpAddr::V4(ip.to_bits().checked_add(offset)?.into()),
                IpAddr::V6(ip) => IpAddr::V6(ip.to_bits().checked_add(offset.into())?.into()),
            };
            IpNet::new(ip, subnet.prefix_len()).ok()
        })
    }

    /// Returns the minimum MTU: that of IPv6 (RFC 8200) if there is an IPv6 subnet, or else that of IPv4 (RFC 791).
    #[doc(hidden)]
    #[must_use]
    pub fn mtu_min(self) -> u32 {
        match self.iter().any(|subnet| subnet.addr().is_ipv6()) {
            true => 1_280,
            false => 68,
        }
    }

    /// Returns the offset of an address, `None` if it is in no subnet.
    #[must_use]
    pub fn offset_of(self, ip: IpAddr) -> Option<u32> {
        let subnet = self.iter().find(|subnet| subnet.contains(&ip))?;
        let offset = match (ip, subnet.addr()) {
            (IpAddr::V4(ip), IpAddr::V4(first)) => u128::from(ip.to_bits() - first.to_bits()),
            (IpAddr::V6(ip), IpAddr::V6(first)) => ip.to_bits() - first.to_bits(),
            _ => return None,
        };
        let offset = u32::try_from(offset).ok()?;
        (offset < self.size()).then_some(offset)
    }
}

impl TryFrom<Vec<String>> for Subnets {
    type Error = SubnetsError;

    fn try_from(texts: Vec<String>) -> Result<Self, SubnetsError> {
        let parse = |text: &String| {
            let error = || SubnetsError::Text(text.chars().take(QUOTED_MAX).collect());
            cidr(text).ok_or_else(error)
        };
        let subnets: Result<Vec<IpNet>, _> = texts.iter().map(parse).collect();
        Self::new(subnets?)
    }
}

impl From<Subnets> for Vec<IpNet> {
    fn from(subnets: Subnets) -> Self {
        subnets.iter().collect()
    }
}

/// Returns true if two subnets have common addresses.
pub(crate) fn overlap(one: &IpNet, two: &IpNet) -> bool {
    one.contains(&two.network()) || two.contains(&one.network())
}

/// Consecutive offsets that are leased together, or a single one.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Block {
    first: u32,
    length: u32,
}

impl Block {
    /// Creates a block. Returns `None` if it is empty, is longer than any block that a host leases, or begins above the
    /// highest offset.
    #[must_use]
    pub fn new(first: u32, length: u32) -> Option<Self> {
        let is_valid = (1..=BLOCK_MAX).contains(&length) && first < 1 << OFFSET_BITS_MAX;
        is_valid.then_some(Self { first, length })
    }

    /// Returns the block with a single address.
    #[must_use]
    pub fn single(offset: u32) -> Self {
        Self {
            first: offset,
            length: 1,
        }
    }

    /// Returns true for a single address.
    #[must_use]
    pub fn is_single(self) -> bool {
        self.length == 1
    }

    /// Returns the block's offsets.
    #[must_use]
    pub fn offsets(self) -> Range<u32> {
        self.first..self.first + self.length
    }

    /// Returns true if the blocks have common addresses.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        let one = self.offsets();
        let two = other.offsets();
        one.start < two.end && two.start < one.end
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn subnets(texts: &[&str]) -> Subnets {
        let texts: Vec<String> = texts.iter().map(ToString::to_string).collect();
        texts.try_into().unwrap()
    }

    #[test]
    fn layout_has_gateway_containers_and_vips() {
        for (subnet, length, blocks, containers, vips) in [
            (
                "10.0.0.0/8",
                64,
                245_760,
                2..15_728_640,
                15_728_640..16_777_215,
            ),
            ("10.0.0.0/16", 64, 960, 2..61_440, 61_440..65_535),
            ("10.0.0.0/20", 32, 120, 2..3_840, 3_840..4_095),
            ("10.0.0.0/24", 8, 30, 2..240, 240..255),
            ("10.0.0.0/28", 8, 1, 2..15, 15..15),
            ("10.0.0.0/30", 8, 0, 2..3, 3..3),
            (
                "fd00::/64",
                64,
                245_760,
                2..15_728_640,
                15_728_640..16_777_215,
            ),
        ] {
            let subnets = subnets(&[subnet]);
            assert_eq!(subnets.block_length(), length, "{subnet}");
            assert_eq!(subnets.blocks().count(), blocks, "{subnet}");
            assert_eq!(subnets.containers(), containers, "{subnet}");
            assert_eq!(subnets.vips(), vips, "{subnet}");
        }
        // The types accept a subnet without any host. It has no address for a container.
        assert!(subnets(&["10.0.0.1/32"]).containers().is_empty());
    }

    #[test]
    fn endpoint_has_one_offset_in_both_families() {
        let subnets = subnets(&["fd00:1::/64", "10.0.16.0/20"]);
        let addresses: Vec<String> = subnets.addresses(259).map(|ip| ip.to_string()).collect();
        assert_eq!(addresses, ["10.0.17.3/20", "fd00:1::103/64"]);
        for (ip, offset) in [
            ("10.0.17.3", Some(259)),
            ("fd00:1::103", Some(259)),
            ("10.0.32.0", None),
            ("fd00:2::1", None),
            // The IPv4 subnet has no such offset.
            ("fd00:1::1000", None),
            ("fd00:1::1:0:0:1", None),
        ] {
            assert_eq!(subnets.offset_of(ip.parse().unwrap()), offset, "{ip}");
        }
    }

    #[test]
    fn invalid_subnets_are_refused() {
        let refused = |texts: &[&str]| {
            let texts: Vec<String> = texts.iter().map(ToString::to_string).collect();
            Subnets::try_from(texts).unwrap_err().to_string()
        };
        assert_eq!(refused(&[]), "a network needs a subnet");
        assert_eq!(
            refused(&["10.0.0.0/24", "10.0.1.0/24"]),
            "a network has one subnet of each address family, not both 10.0.0.0/24 and 10.0.1.0/24"
        );
        assert_eq!(
            refused(&["10.0.0.0"]),
            "\"10.0.0.0\" is not an address with a prefix length, as in 10.0.1.0/24"
        );
        assert!(refused(&[&"x".repeat(9_999)]).len() < 200);
    }

    #[test]
    fn blocks_overlap_if_they_share_an_address() {
        let block = |first, length| Block::new(first, length).unwrap();
        assert!(block(8, 8).overlaps(Block::single(15)));
        assert!(!block(8, 8).overlaps(Block::single(16)));
        assert!(!block(8, 8).overlaps(block(0, 8)));
        for (first, length) in [(0, 0), (0, 65), (1 << 24, 1), (u32::MAX, 8)] {
            assert_eq!(Block::new(first, length), None);
        }
    }
}
