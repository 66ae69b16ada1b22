//! A network of this host, of any driver.

use networkdb::NetworkId;
use serde::{Deserialize, Serialize};

use crate::model::addresses::Subnets;
use crate::model::networks::Name;

/// A network, as its driver sees it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Network {
    /// The network's id.
    pub id: NetworkId,
    /// The network's name.
    pub name: Name,
    /// Name of its driver.
    pub driver: String,
    /// The network's subnets. Without them, containers have no address of their own.
    pub subnets: Option<Subnets>,
    /// Containers reach nothing outside of the network.
    pub internal: bool,
    /// Containers reach each other.
    #[serde(default = "yes")]
    pub icc: bool,
}

fn yes() -> bool {
    true
}
