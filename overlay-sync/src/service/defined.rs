//! Services that exist without records, and the way of their replies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use networkdb::NetworkId;

use super::Scheduler;
use super::near::Distances;
use crate::mac::Mac;
use crate::record::{PortConfig, Protocol};
use crate::vni::Vni;

/// Defined services by network and id.
#[doc(hidden)]
pub type DefinedServices = BTreeMap<NetworkId, BTreeMap<String, DefinedService>>;

/// Settings of a service that take precedence over those in its records. Its ports are published in any network.
#[doc(hidden)]
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct DefinedService {
    /// Its name.
    pub name: String,
    /// Its virtual IP.
    pub vip: Option<IpAddr>,
    /// Its published ports.
    pub ports: Vec<PortConfig>,
    /// Its additional names.
    pub aliases: Vec<String>,
    /// Scopes of the ports that differ from the default.
    pub scopes: BTreeMap<(Protocol, u16), PortScope>,
    /// Replaces the scheduler of the network.
    pub scheduler: Option<Scheduler>,
    /// Backends that do not answer on some ports, or with `None` on any. They get connections there only if no other one can.
    pub failing: BTreeMap<IpAddr, Option<BTreeSet<(Protocol, u16)>>>,
    /// Only the nearest backends get new connections, by these distances.
    pub near: Option<Arc<Distances>>,
}

/// The addresses of this host that have a published port. By default all do.
#[doc(hidden)]
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct PortScope {
    /// Only the addresses in these subnets, if there are any.
    pub subnets: BTreeSet<IpNet>,
    /// Addresses at which another program keeps the port. With an unspecified one it keeps all of that IP version.
    pub spared: BTreeSet<IpAddr>,
    /// The port is one of so many that no socket reserves it.
    pub is_unreserved: bool,
    /// The port moves between two networks, and new connections belong to the other one. This one serves those that reach it.
    pub stands_by: bool,
    /// Another network stands by. This one takes the port from it, and leaves it its open connections.
    pub takes_over: bool,
    /// The port stands for a range that ends with this one. Each of its ports leads to the same port of a backend.
    pub last: Option<u16>,
}

/// All that the host has to know about the published ports of a network.
#[doc(hidden)]
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct PortScopes {
    pub(crate) defined: BTreeMap<(Protocol, u16), PortScope>,
    /// Ports without a definition are opened on all addresses. Otherwise they stay as they are, because their scope is unknown.
    pub(crate) opens_others: bool,
    /// Subnets of the network. A reply to a client in these would not leave it.
    pub(crate) subnets: Vec<IpNet>,
}

impl PortScopes {
    /// Returns scopes with one range on all addresses.
    #[must_use]
    pub fn of_range(protocol: Protocol, first: u16, last: u16) -> Self {
        let scope = PortScope {
            is_unreserved: true,
            last: Some(last),
            ..PortScope::default()
        };
        Self::of_one(protocol, first, scope)
    }

    /// Returns scopes with one port.
    #[must_use]
    pub fn of_one(protocol: Protocol, port: u16, scope: PortScope) -> Self {
        Self {
            defined: [((protocol, port), scope)].into(),
            opens_others: true,
            subnets: Vec::new(),
        }
    }
}

impl PortScope {
    /// Returns true if it has addresses of an IP version.
    pub(crate) fn has_version(&self, is_v6: bool) -> bool {
        self.subnets.is_empty() || self.subnets.iter().any(|it| it.addr().is_ipv6() == is_v6)
    }
}

/// The hosts through which replies to the clients of published ports return.
#[doc(hidden)]
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ReturnPaths {
    pub(crate) vni: Vni,
    pub(crate) subnets: Vec<IpNet>,
    /// MAC address of this host's bridge.
    pub(crate) local: Mac,
    /// Addresses of the balancers of other hosts, by the MAC address of their bridge.
    pub(crate) balancers: BTreeMap<Mac, BTreeSet<IpAddr>>,
}
