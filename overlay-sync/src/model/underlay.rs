//! The network between the hosts.

use std::net::IpAddr;

/// The network between the hosts, as this host sees it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Underlay {
    /// Address of this host.
    pub local: IpAddr,
    /// MTU in bytes.
    pub mtu: u32,
    /// UDP port of the VXLAN devices.
    pub port: u16,
    /// Handling of unknown addresses by the devices.
    pub flavour: Flavour,
    /// Adds forwarding rows that lead to the bridges of other hosts, so that probes can reach them.
    pub probes: bool,
}

/// Behaviour of a VXLAN device towards unknown addresses.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub enum Flavour {
    /// Answers ARP and neighbour solicitations from its table; does not learn, flood or report misses.
    #[default]
    Quiet,
    /// Docker's behaviour: also learns addresses from received packets and reports misses.
    Docker,
}

/// WireGuard pads a packet to a multiple of this size, but not beyond the MTU of the sender's own device.
pub const PADDING: u32 = 16;

/// Returns the bytes that WireGuard adds to a packet: 32 for its own framing, plus the UDP and IP headers.
#[must_use]
pub fn overhead(is_v6: bool) -> u32 {
    if is_v6 { 80 } else { 60 }
}
