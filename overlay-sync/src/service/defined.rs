//! Services that exist without records, and the way of their replies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use networkdb::NetworkId;

use crate::mac::Mac;
use crate::record::PortConfig;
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
