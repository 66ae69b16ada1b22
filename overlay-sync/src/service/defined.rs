//! Defined services, the scopes of their published ports, and the return paths of their replies.
//!
//! A *defined* service has a stored definition, so it exists even without endpoint records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use networkdb::NetworkId;

use super::Scheduler;
use super::near::Distances;
use crate::model::mac::Mac;
use crate::model::record::{PortConfig, Protocol};
use crate::model::vni::Vni;

/// Defined services by network and id.
pub type DefinedServices = BTreeMap<NetworkId, BTreeMap<String, DefinedService>>;

/// Settings of a defined service. They take precedence over the settings in the service's records. The ports of a
/// defined service are published even if the network is not an ingress network.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct DefinedService {
    /// The service's name.
    pub name: String,
    /// The service's virtual IP.
    pub vip: Option<IpAddr>,
    /// The service's published ports.
    pub ports: Vec<PortConfig>,
    /// The service's additional names.
    pub aliases: Vec<String>,
    /// Scopes of the ports that differ from the default.
    pub scopes: BTreeMap<(Protocol, u16), PortScope>,
    /// Replaces the scheduler of the network.
    pub scheduler: Option<Scheduler>,
    /// Backends that do not answer, each with the failing ports (`None` for all ports). A failing port gets connections
    /// only if no other backend can take them.
    pub failing: BTreeMap<IpAddr, Option<BTreeSet<(Protocol, u16)>>>,
    /// Distances of the hosts. If set, only the nearest backends get new connections.
    pub near: Option<Arc<Distances>>,
}

/// The addresses of this host at which a published port is open. By default it is open at all addresses.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct PortScope {
    /// If not empty, the port is open only at the addresses in these subnets.
    pub subnets: BTreeSet<IpNet>,
    /// Addresses at which the port is left to another program. An unspecified address stands for all addresses of its
    /// IP version.
    pub spared: BTreeSet<IpAddr>,
    /// No socket reserves the port, because there are too many published ports.
    pub is_unreserved: bool,
    /// The port is moving from this network to another one, which gets the new connections. This network still serves
    /// the connections that reach it.
    pub stands_by: bool,
    /// The port is moving from another network to this one. The other network keeps its open connections.
    pub takes_over: bool,
    /// If set, the port is the first of a range, and this is the last. Each port of the range leads to the same port
    /// number on a backend.
    pub last: Option<u16>,
}

/// The scopes of all published ports of a network.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct PortScopes {
    pub(crate) defined: BTreeMap<(Protocol, u16), PortScope>,
    /// If true, ports without a definition are opened on all addresses. Otherwise they stay as they are, because their
    /// scope is unknown.
    pub(crate) opens_others: bool,
    /// Subnets of the network. Clients with an address in these subnets are masqueraded, because a reply to such an
    /// address would never leave the network.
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
    /// Returns true if the scope includes addresses of an IP version.
    pub(crate) fn has_version(&self, is_v6: bool) -> bool {
        self.subnets.is_empty() || self.subnets.iter().any(|it| it.addr().is_ipv6() == is_v6)
    }
}

/// The hosts through which replies to the clients of published ports return.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ReturnPaths {
    pub(crate) vni: Vni,
    pub(crate) subnets: Vec<IpNet>,
    /// MAC address of this host's bridge.
    pub(crate) local: Mac,
    /// Addresses of the balancers of other hosts, by the MAC address of their bridge.
    pub(crate) balancers: BTreeMap<Mac, BTreeSet<IpAddr>>,
}
