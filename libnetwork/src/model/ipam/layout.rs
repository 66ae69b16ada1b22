//! Derives from a network's subnets and options which of its addresses can be given out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;

use ipnet::IpNet;

use crate::model::addresses::{Block, Subnets};
use crate::model::ipam::pool::FixedAddressError;
use crate::model::networks::{NetworkDefinition, NetworkOptions, is_default_subnet};

/// Number of addresses at the start of a range that containers get in order. The number is limited, because each of
/// these addresses needs a lease of its own.
pub(crate) const SEQUENTIAL_MAX: u32 = 256;

/// Use of the offsets of a network.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    pub(crate) subnets: Subnets,
    /// Offsets of the address ranges, or of the whole subnet.
    range: Range<u32>,
    /// The gateways and the auxiliary addresses, by offset. An auxiliary address comes with its name.
    reserved: BTreeMap<u32, Vec<(IpAddr, Option<String>)>>,
    /// If true, automatic addresses are given out in order from the start of the range, because the operator may have
    /// planned fixed addresses higher up.
    pub(crate) is_sequential: bool,
}

impl Layout {
    /// Returns the layout of a network without a definition.
    pub(crate) fn plain(subnets: Subnets) -> Self {
        Self::new(subnets, &NetworkOptions::default(), false)
    }

    /// Returns the layout of a defined network. It is sequential if the operator has chosen the subnet or a range,
    /// because only then does Docker allow fixed addresses.
    pub(crate) fn of(network: &NetworkDefinition) -> Self {
        let subnets = network.subnets;
        let options = &network.options;
        let is_default = subnets.iter().next().is_some_and(is_default_subnet);
        Self::new(subnets, options, !is_default || !options.ranges.is_empty())
    }

    pub(crate) fn new(subnets: Subnets, options: &NetworkOptions, is_sequential: bool) -> Self {
        let named = options.reserved.iter();
        let named = named.map(|(name, ip)| (*ip, Some(name.clone())));
        let gateways = options.gateways_of(subnets).map(|it| (it.addr(), None));
        let mut reserved: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        for (ip, name) in gateways.chain(named) {
            if let Some(offset) = subnets.offset_of(ip) {
                reserved.entry(offset).or_default().push((ip, name));
            }
        }
        Self {
            subnets,
            range: options.range(subnets),
            reserved,
            is_sequential,
        }
    }

    /// Returns the offset of a fixed address, or the reason why the address cannot be assigned. A fixed address may be
    /// outside of the range for automatic addresses.
    pub(crate) fn offset_of(&self, ip: IpAddr) -> Result<u32, FixedAddressError> {
        let offset = self.subnets.offset_of(ip);
        let offset = offset.ok_or(FixedAddressError::Outside(ip))?;
        if self.is_usable(offset) {
            return Ok(offset);
        }
        let reserved = self.reserved.get(&offset).map_or(&[][..], Vec::as_slice);
        let is_boundary = |it: &IpNet| it.addr() == it.network() || it.addr() == it.broadcast();
        let boundaries = self.subnets.addresses(offset).filter(is_boundary);
        let boundaries = boundaries.map(|it| (it.addr(), None));
        let causes = reserved.iter().cloned().chain(boundaries);
        Err(match causes.min_by_key(|(other, _)| *other != ip) {
            Some((other, _)) if other != ip => FixedAddressError::Paired { ip, other },
            Some((_, Some(name))) => FixedAddressError::Auxiliary { ip, name },
            Some((_, None)) | None => FixedAddressError::Reserved(ip),
        })
    }

    /// Returns true if a container, a service or a balancer can have an offset.
    pub(crate) fn is_usable(&self, offset: u32) -> bool {
        (1..self.subnets.size() - 1).contains(&offset) && !self.reserved.contains_key(&offset)
    }

    /// Returns true if a host may choose an offset by itself.
    pub(crate) fn is_automatic(&self, offset: u32) -> bool {
        self.range.contains(&offset) && self.is_usable(offset)
    }

    /// Returns the offsets that a host may choose by itself, the lowest first.
    pub(crate) fn automatic(&self) -> impl Iterator<Item = u32> {
        self.range.clone().filter(|offset| self.is_usable(*offset))
    }

    /// Returns the automatic offsets in the order in which the agent takes them for itself: downwards from the last
    /// sixteenth, and that at the end. Compose files fix addresses at both ends of a subnet.
    pub(crate) fn highest(&self) -> impl Iterator<Item = u32> {
        let Range { start, end } = self.range;
        let top = self.subnets.containers().end.min(end).max(start);
        let offsets = (start..top).rev().chain(top..end);
        offsets.filter(|offset| self.is_usable(*offset))
    }

    /// Returns true for the offsets at the start of the subnet, which Compose files usually fix.
    pub(crate) fn is_low(&self, offset: u32) -> bool {
        offset < SEQUENTIAL_MAX.min(self.subnets.size() / 2)
    }

    /// Returns the number of automatic offsets, not counting the offsets of the addresses in `used`.
    pub(crate) fn free(&self, used: impl Iterator<Item = IpAddr>) -> usize {
        let used = used.filter_map(|ip| self.subnets.offset_of(ip));
        let mut taken: BTreeSet<u32> = used.chain(self.reserved.keys().copied()).collect();
        taken.extend([0, self.subnets.size() - 1]);
        self.range.len() - taken.range(self.range.clone()).count()
    }

    /// Returns the blocks that are within the range.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = Block> {
        self.subnets.blocks().filter(|block| {
            let offsets = block.offsets();
            self.range.start <= offsets.start && offsets.end <= self.range.end
        })
    }
}

impl NetworkDefinition {
    /// Returns the number of addresses that containers and services can get automatically, without those in `used`.
    #[must_use]
    pub fn free_addresses(&self, used: impl Iterator<Item = IpAddr>) -> usize {
        Layout::of(self).free(used)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::addresses::tests::subnets;
    use crate::model::networks::options::tests::options;

    #[test]
    fn refusal_names_the_address_that_is_reserved() {
        let options = options("gateway=10.0.0.254 printer=fd00::9");
        let layout = Layout::new(subnets(&["10.0.0.0/24", "fd00::/64"]), &options, true);
        for (ip, reason) in [
            ("10.0.0.254", "it is the gateway"),
            ("fd00::1", "it is the gateway"),
            ("fd00::9", "auxiliary address \"printer\""),
            ("10.0.0.1", "and fd00::1 is reserved"),
            ("10.0.0.9", "and fd00::9 is reserved"),
            ("fd00::fe", "and 10.0.0.254 is reserved"),
            ("fd00::ff", "and 10.0.0.255 is reserved"),
        ] {
            let refused = layout.offset_of(ip.parse().unwrap()).unwrap_err();
            assert!(refused.to_string().contains(reason), "{refused}");
        }
    }
}
