//! Load balancing of services: virtual IPs (VIPs) that stand for several endpoints, and published ports of the hosts.
//!
//! As for endpoints, the kernel is not changed in direct response to an event. [`table`] computes the desired state
//! from the records in `endpoint_table`, [`plan`] compares it with the actual state, and a
//! [`Balancer`](crate::kernel::balancer::Balancer) applies the difference. This module defines the types that they
//! share.
//!
//! A *frontend* is what clients connect to. A *backend* is an endpoint of a service. A *target* is the address and port
//! of a backend behind one frontend.
//!
//! Tests: `system services`, `system vm`.

mod defined;
mod limits;
#[doc(hidden)]
pub mod near;
pub mod plan;
mod ranges;
pub mod source;
pub(crate) mod state;
pub mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;

pub use self::defined::{DefinedService, DefinedServices, PortScope, PortScopes, ReturnPaths};
pub use self::limits::{PortLimit, PortLimits};
use crate::model::record::Protocol;
pub use crate::model::scheduler::{Forwarding, Scheduler};
use crate::model::vni::Vni;

/// Addresses of the link between the host and the namespace of the first network with published ports.
pub const UPLINK: UplinkAddresses = UplinkAddresses {
    v4: [
        Ipv4Addr::new(169, 254, 254, 1),
        Ipv4Addr::new(169, 254, 254, 2),
    ],
    v6: [
        Ipv6Addr::new(0xfd6e, 0x6462, 0, 0, 0, 0, 0, 1),
        Ipv6Addr::new(0xfd6e, 0x6462, 0, 0, 0, 0, 0, 2),
    ],
};

/// Limit on the targets of a frontend that can get the second attempt of a refused connection.
pub(crate) const SPARES_MAX: usize = 3;

/// The ready targets of each frontend that get no connections because they are far, the nearest first.
pub type Standby = BTreeMap<Frontend, Vec<Target>>;

/// Addresses of both ends of a link. The host's address is first.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct UplinkAddresses {
    /// IPv4 addresses; they are link-local (RFC 3927).
    pub v4: [Ipv4Addr; 2],
    /// IPv6 addresses; they are unique local (RFC 4193).
    pub v6: [Ipv6Addr; 2],
}

/// Destination that clients connect to.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Frontend {
    /// All ports of an address: the VIP of a service.
    Address(IpAddr),
    /// Published port, on all addresses of the host.
    Published(Published),
}

/// Port of the host that is forwarded to a service.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, derive_more::Display)]
#[display("{}:{port}/{}", if *is_v6 { "[::]" } else { "0.0.0.0" }, protocol.name())]
pub struct Published {
    /// Applies to the IPv6 addresses of the host; otherwise to the IPv4 addresses.
    pub is_v6: bool,
    /// Transport protocol.
    pub protocol: Protocol,
    /// Port number.
    pub port: u16,
}

/// Destination of connections to a frontend.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Target {
    /// Address of the backend.
    pub ip: IpAddr,
    /// Port of the backend; 0 keeps the port that the client connected to, as for VIPs.
    pub port: u16,
}

/// Scheduler, forwarding method and targets of a frontend. IPVS uses the same term.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct VirtualService {
    /// Selects the target of each connection.
    pub scheduler: Scheduler,
    /// Forwards packets to the target.
    pub forwarding: Forwarding,
    /// Weight of each target. A target with weight 0 keeps its connections and gets no new ones.
    pub targets: BTreeMap<Target, u32>,
}

/// Load balancing state in the namespace of a network, desired or actual.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct BalancerConfig {
    /// Service of each frontend. If a port is published, the namespace is linked to the host.
    pub services: BTreeMap<Frontend, VirtualService>,
    /// Addresses of the bridges other than gateways: VIPs and the addresses of the balancer.
    pub addresses: BTreeMap<Vni, BTreeSet<IpAddr>>,
    /// The balancer's address in each subnet, which is the source address of connections to the targets in that subnet.
    pub sources: BTreeMap<IpNet, IpAddr>,
}

impl Frontend {
    /// Returns the destination address that the frontend's packets have in the namespace.
    #[must_use]
    pub(crate) fn ip(&self) -> IpAddr {
        match *self {
            Self::Address(ip) => ip,
            Self::Published(Published { is_v6: false, .. }) => UPLINK.v4[1].into(),
            Self::Published(Published { is_v6: true, .. }) => UPLINK.v6[1].into(),
        }
    }
}

impl Target {
    /// Returns the port that gets the connections to a published one.
    pub(crate) fn port_behind(&self, published: Published) -> u16 {
        match self.port {
            0 => published.port,
            port => port,
        }
    }
}

impl Protocol {
    /// Returns the name, as used by nftables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }

    /// Returns the protocol with a name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let mut all = [Self::Tcp, Self::Udp, Self::Sctp].into_iter();
        all.find(|protocol| protocol.name() == name)
    }

    /// Returns the protocol with a number in the IP header.
    #[must_use]
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        let mut all = [Self::Tcp, Self::Udp, Self::Sctp].into_iter();
        all.find(|protocol| protocol.number() == number)
    }

    /// Returns the number in the IP header (IANA protocol numbers).
    #[must_use]
    pub(crate) fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }
}

impl fmt::Display for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(ip) => write!(f, "{ip}"),
            Self::Published(published) => write!(f, "{published}"),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.ip, self.port) {
            (ip, 0) => write!(f, "{ip}"),
            (ip, port) => write!(f, "{}", SocketAddr::new(ip, port)),
        }
    }
}
