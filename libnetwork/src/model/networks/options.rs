//! The options of a network: its addresses, which are fixed when it is created, and its features, which can change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;

use ipnet::IpNet;
use overlay_sync::model::isolation::Isolation;
use serde::{Deserialize, Serialize};

use crate::model::addresses::Subnets;
use crate::model::protection::Protection;

/// Limit on the auxiliary addresses of a network, and on its driver options.
const ENTRIES_MAX: usize = 256;

/// Prefixes of the labels that discovery lists by default.
pub(super) const PREFIXES: [&str; 2] = ["prometheus.", "traefik."];

/// Limit on the number of prefixes for discovery.
const PREFIXES_MAX: usize = 32;

/// Limit on the length of a prefix for discovery.
const PREFIX_MAX: usize = 128;

/// Options of a network, as `docker network create` has them.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NetworkOptions {
    /// Ranges of the automatic addresses (`--ip-range`), at most one of each address family. Default: the whole subnet.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ranges: Vec<IpNet>,
    /// Gateways (`--gateway`), at most one of each address family. Default: the first address of the subnet.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<IpAddr>,
    /// Auxiliary addresses by name (`--aux-address`). No container, service or balancer gets them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub reserved: BTreeMap<String, IpAddr>,
    /// Driver options (`--opt`) that are only passed on to the container engines.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub driver: BTreeMap<String, String>,
    /// Packets between hosts are encrypted. A plain network can become encrypted later.
    #[serde(skip)]
    pub encrypted: bool,
    /// If true, multicast and broadcast reach the containers of all hosts. This option can be changed later.
    #[serde(skip)]
    pub multicast: bool,
    /// If set, all hosts list the network's containers, and show the container labels that have these prefixes. This
    /// option can be changed later.
    #[serde(skip)]
    pub discovery: Option<BTreeSet<String>>,
    /// The isolation mode. In an isolated network, a container accepts only the connections that its label admits. This
    /// option can be changed later.
    #[serde(skip)]
    pub isolated: Isolation,
}

/// Why a network cannot have its options.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum OptionsError {
    /// A range is not part of a subnet.
    #[error("the address range {0} is not within a subnet of the network")]
    RangeOutside(IpNet),
    /// Two ranges are of the same address family.
    #[error("a network has one address range of each address family, not both {0} and {1}")]
    TwoRanges(IpNet, IpNet),
    /// No endpoint can use the range. An endpoint has the same offset in IPv4 and IPv6, and its address in the other
    /// family would be outside of that family's range or subnet.
    #[error(
        "the address range {0} cannot be used: a container has the same offset in each subnet and range, below 16777216"
    )]
    Offsets(IpNet),
    /// Two gateways are of the same address family.
    #[error("a network has one gateway of each address family, not both {0} and {1}")]
    TwoGateways(IpAddr, IpAddr),
    /// A gateway or an auxiliary address is not in a subnet.
    #[error("the {what} {ip} is not in a subnet of the network")]
    Outside {
        /// `gateway` or `auxiliary address`.
        what: &'static str,
        /// The address.
        ip: IpAddr,
    },
    /// A gateway or an auxiliary address is the network address or the broadcast address of its subnet.
    #[error("the {what} {ip} is the network address or the broadcast address of its subnet")]
    Boundary {
        /// `gateway` or `auxiliary address`.
        what: &'static str,
        /// The address.
        ip: IpAddr,
    },
    /// An auxiliary address is also a gateway, or has two names.
    #[error("the auxiliary address {0} is already in use, as a gateway or under another name")]
    Duplicate(IpAddr),
    /// There are too many auxiliary addresses or driver options.
    #[error("a network has at most {ENTRIES_MAX} {0}")]
    TooMany(&'static str),
    /// A prefix for discovery is empty or invalid, or there are too many.
    #[error(
        "discovery takes up to {PREFIXES_MAX} prefixes of labels, such as `traefik.`; none may be empty"
    )]
    Prefixes,
    /// There are prefixes, but discovery is off.
    #[error("prefixes of labels need discovery")]
    PrefixesWithoutDiscovery,
    /// The network would have both multicast and isolation.
    #[error("an isolated network drops multicast and broadcast, so a network cannot have both")]
    IsolatedMulticast,
    /// A label of the network looks like a restriction.
    #[error(
        "the label {0:?} would restrict nothing on a network; use --isolated, --encrypted or --internal, and give networkdb.allow to containers"
    )]
    RestrictingLabel(String),
}

impl NetworkOptions {
    /// Checks that a network with these subnets can have the options.
    pub(crate) fn check(&self, subnets: Subnets) -> Result<(), OptionsError> {
        self.check_features()?;
        if self.reserved.len() > ENTRIES_MAX {
            return Err(OptionsError::TooMany("auxiliary addresses"));
        }
        if self.driver.len() > ENTRIES_MAX {
            return Err(OptionsError::TooMany("driver options"));
        }
        if let Some((one, two)) = same_family(&self.ranges, |range| range.addr()) {
            return Err(OptionsError::TwoRanges(one, two));
        }
        if let Some((one, two)) = same_family(&self.gateways, |gateway| *gateway) {
            return Err(OptionsError::TwoGateways(one, two));
        }
        for range in &self.ranges {
            if !subnets.iter().any(|subnet| subnet.contains(range)) {
                return Err(OptionsError::RangeOutside(*range));
            }
        }
        if let Some(range) = self.ranges.last()
            && self.range(subnets).is_empty()
        {
            return Err(OptionsError::Offsets(*range));
        }
        for gateway in &self.gateways {
            check_address("gateway", *gateway, subnets)?;
        }
        // An auxiliary address must not be a gateway, with one exception. Docker's bridge takes its default gateway
        // from the address range. If the range excludes the subnet's first address, Docker therefore accepts that
        // address as an auxiliary address. We accept it too, although it is our default gateway.
        let gateways = self.gateways_of(subnets).map(|gateway| gateway.addr());
        let is_in_range = |ip: &IpAddr| {
            let mut ranges = self.ranges.iter();
            ranges.all(|range| range.addr().is_ipv4() != ip.is_ipv4() || range.contains(ip))
        };
        let gateways = gateways.filter(|ip| self.gateways.contains(ip) || is_in_range(ip));
        let mut used: Vec<IpAddr> = gateways.collect();
        for ip in self.reserved.values() {
            check_address("auxiliary address", *ip, subnets)?;
            if used.contains(ip) {
                return Err(OptionsError::Duplicate(*ip));
            }
            used.push(*ip);
        }
        Ok(())
    }

    /// Refuses features that exclude each other.
    pub(super) fn check_features(&self) -> Result<(), OptionsError> {
        match self.multicast && !self.isolated.is_off() {
            true => Err(OptionsError::IsolatedMulticast),
            false => Ok(()),
        }
    }

    pub(crate) fn protection(&self) -> Protection {
        Protection {
            isolated: self.isolated,
            encrypted: self.encrypted,
        }
    }

    /// Sets isolation and encryption. An increase of the isolation turns multicast off, because a network cannot have both.
    pub(crate) fn protect(&mut self, protection: Protection) {
        self.multicast &= protection.isolated <= self.isolated;
        self.isolated = protection.isolated;
        self.encrypted = protection.encrypted;
    }

    /// Turns discovery on or off. Without `prefixes`, the network keeps its prefixes or gets the default prefixes.
    pub fn set_discovery(&mut self, is_on: bool, prefixes: &[String]) -> Result<(), OptionsError> {
        if prefixes.len() > PREFIXES_MAX {
            return Err(OptionsError::Prefixes);
        }
        let read = |text: &String| {
            let prefix = text.trim().trim_end_matches('*');
            let is_valid = (1..=PREFIX_MAX).contains(&prefix.len())
                && !prefix.contains(|it: char| {
                    it.is_whitespace() || it.is_control() || ",*=".contains(it)
                });
            is_valid
                .then(|| prefix.to_owned())
                .ok_or(OptionsError::Prefixes)
        };
        let given: BTreeSet<String> = prefixes.iter().map(read).collect::<Result<_, _>>()?;
        self.discovery = match (is_on, given.is_empty()) {
            (false, true) => None,
            (false, false) => return Err(OptionsError::PrefixesWithoutDiscovery),
            (true, true) => self
                .discovery
                .take()
                .or_else(|| Some(PREFIXES.map(String::from).into())),
            (true, false) => Some(given),
        };
        Ok(())
    }

    /// Returns true if an option is set that cannot change: a range, a gateway, an auxiliary address or a driver option.
    #[doc(hidden)]
    #[must_use]
    pub fn has_fixed(&self) -> bool {
        self.ranges.len() + self.gateways.len() + self.reserved.len() + self.driver.len() > 0
    }

    /// Replaces the options that cannot change with those of another network.
    pub(crate) fn copy_fixed(&mut self, from: &Self) {
        let from = from.clone();
        self.ranges = from.ranges;
        self.gateways = from.gateways;
        self.reserved = from.reserved;
        self.driver = from.driver;
    }

    /// Returns the gateway of each subnet, with its prefix length. IPv4 is first.
    pub fn gateways_of(&self, subnets: Subnets) -> impl Iterator<Item = IpNet> {
        subnets.addresses(1).map(|first| {
            let given = self.gateways.iter().find(|ip| first.contains(*ip));
            let given = given.and_then(|ip| IpNet::new(*ip, first.prefix_len()).ok());
            given.unwrap_or(first)
        })
    }

    /// Returns true if other options give out the same addresses, and have the same gateways and auxiliary addresses.
    #[must_use]
    pub(crate) fn has_addresses_of(&self, other: &Self, subnets: Subnets) -> bool {
        self.range(subnets) == other.range(subnets)
            && self.reserved == other.reserved
            && self.gateways_of(subnets).eq(other.gateways_of(subnets))
    }

    /// Returns the offsets that are in all ranges.
    pub(crate) fn range(&self, subnets: Subnets) -> Range<u32> {
        let mut common = 0..subnets.size();
        for range in &self.ranges {
            let start = subnets.offset_of(range.network());
            let last = subnets.offset_of(range.broadcast());
            common.start = common.start.max(start.unwrap_or(u32::MAX));
            common.end = common.end.min(last.map_or(u32::MAX, |last| last + 1));
        }
        common
    }
}

/// Returns two items of the same address family, if there are any.
fn same_family<T: Copy>(items: &[T], ip: impl Fn(&T) -> IpAddr) -> Option<(T, T)> {
    [true, false].into_iter().find_map(|is_v4| {
        let mut family = items.iter().filter(|item| ip(item).is_ipv4() == is_v4);
        Some((*family.next()?, *family.next()?))
    })
}

fn check_address(what: &'static str, ip: IpAddr, subnets: Subnets) -> Result<(), OptionsError> {
    let subnet = subnets.iter().find(|subnet| subnet.contains(&ip));
    let subnet = subnet.ok_or(OptionsError::Outside { what, ip })?;
    match ip == subnet.network() || (ip.is_ipv4() && ip == subnet.broadcast()) {
        true => Err(OptionsError::Boundary { what, ip }),
        false => Ok(()),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::model::addresses::tests::subnets;

    /// Parses flags such as `range=10.0.0.0/25 gateway=10.0.0.9 router=10.0.0.7`. Other names are auxiliary addresses.
    pub(crate) fn options(flags: &str) -> NetworkOptions {
        let mut options = NetworkOptions::default();
        for flag in flags.split_whitespace() {
            match flag.split_once('=').unwrap() {
                ("range", range) => options.ranges.push(range.parse().unwrap()),
                ("gateway", ip) => options.gateways.push(ip.parse().unwrap()),
                (name, ip) => drop(options.reserved.insert(name.into(), ip.parse().unwrap())),
            }
        }
        options
    }

    #[test]
    fn options_that_the_bridge_accepts_are_accepted() {
        let subnets = subnets(&["10.0.0.0/16", "fd00::/64"]);
        for flags in [
            "",
            "range=10.0.0.0/16 range=fd00::/80",
            "range=10.0.5.7/32",
            "range=10.0.5.7/24 gateway=10.0.255.254 gateway=fd00::ffff:1:1",
            "gateway=10.0.0.2 router=10.0.0.1 six=fd00::1:0:0:1",
            "range=10.0.5.0/24 router=10.0.0.1",
        ] {
            assert_eq!(options(flags).check(subnets), Ok(()), "{flags}");
        }
    }

    #[test]
    fn options_that_repeat_the_defaults_restrict_nothing() {
        let restricts = |flags| {
            !options(flags).has_addresses_of(&NetworkOptions::default(), subnets(&["10.0.0.0/24"]))
        };
        assert!(!restricts("range=10.0.0.0/24 gateway=10.0.0.1"));
        for flags in ["range=10.0.0.0/25", "gateway=10.0.0.2", "a=10.0.0.2"] {
            assert!(restricts(flags), "{flags}");
        }
    }

    #[test]
    fn invalid_options_are_refused_with_the_reason() {
        let subnets = subnets(&["10.0.0.0/16", "fd00::/64"]);
        for (flags, error) in [
            ("range=10.0.0.0/15", "range 10.0.0.0/15 is not within"),
            ("range=10.1.0.0/24", "range 10.1.0.0/24 is not within"),
            ("range=10.0.1.0/24 range=10.0.2.0/24", "not both 10.0.1.0"),
            ("range=10.0.1.0/24 range=fd00::/120", "the same offset"),
            ("range=fd00::1:0:0/96", "the same offset"),
            ("gateway=10.0.0.2 gateway=10.0.0.3", "not both 10.0.0.2"),
            ("gateway=10.1.0.1", "gateway 10.1.0.1 is not in a subnet"),
            ("gateway=10.0.255.255", "or the broadcast address"),
            ("a=fd00::", "auxiliary address fd00:: is the network"),
            ("a=10.1.0.1", "auxiliary address 10.1.0.1 is not in"),
            ("a=10.0.0.1", "10.0.0.1 is already in use"),
            ("a=10.0.0.9 b=10.0.0.9", "10.0.0.9 is already in use"),
            ("range=10.0.1.0/24 gateway=10.0.0.9 a=10.0.0.9", "already"),
        ] {
            let refused = options(flags).check(subnets).unwrap_err().to_string();
            assert!(refused.contains(error), "{flags}: {refused}");
        }
        let many: String = (0..257).map(|n| format!("a{n}=fd00::1:{n} ")).collect();
        let refused = options(&many).check(subnets);
        assert_eq!(refused, Err(OptionsError::TooMany("auxiliary addresses")));
    }
}
