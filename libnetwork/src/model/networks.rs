//! Definitions of networks.
//!
//! A definition is a record that every host stores. It outlives the host that created the network, and exists until it
//! is removed. Its id is a hash of the name, the VNI and the subnets. So when both sides of a partition create the same
//! network, they write the same record.
//!
//! Hosts create a network only if no live host knows a [`Conflict`]. During a partition two networks can get the same
//! name or VNI. Afterwards the network with the lower id wins on all hosts, and [`Networks::conflicts`] lists the
//! other.
//!
//! | file | content |
//! |---|---|
//! | `definition`, `options`, `swarm` | the definition of a network |
//! | `record` | the stored form of a definition |
//! | `settings` | one row for each setting, for merging and comparing |
//! | `draft` | a request for a new network |
//! | `collection` | the set of all networks, and their conflicts |
//!
//! The name is not the key of the record, because different networks of one name would then replace each other for
//! ever.

pub(crate) mod collection;
pub(crate) mod definition;
mod draft;
pub(crate) mod options;
pub(crate) mod record;
mod settings;
mod swarm;

use derive_more::{Display, Into};
use ipnet::IpNet;
use networkdb::{NetworkId, NodeId};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

pub use self::draft::NetworkDraft;
pub use self::options::{NetworkOptions, OptionsError};
pub use self::record::DefinitionError;
#[doc(hidden)]
pub use self::settings::{FEATURE_OPTIONS, Gains, Setting};
pub use self::swarm::{SwarmNameError, SwarmNetwork};
#[doc(hidden)]
pub use crate::model::changes::Difference;
pub use crate::model::networks::collection::Networks;
pub(crate) use crate::model::networks::collection::is_default_subnet;
pub use crate::model::networks::definition::NetworkDefinition;

/// Names of networks that container engines or the agents create themselves.
const RESERVED_NAMES: [&str; 6] = [
    "host",
    "none",
    "bridge",
    "default",
    "docker_gwbridge",
    "networkdb-gateway",
];

/// Limit on the length of a name.
const NAME_MAX: usize = 128;

/// Name of a network or a service: letters, digits, `_`, `.` and `-`. As in Docker, it begins with a letter or digit.
#[derive(Clone, Debug, Deserialize, Display, Eq, Into, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct Name(String);

/// The text is not a [`Name`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "a name has up to {NAME_MAX} letters, digits, '_', '.' and '-', and begins with a letter or digit"
)]
pub struct NameError;

impl Name {
    /// Returns the name as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns true if no new network of the cluster can have this name, because engines or agents use it.
    #[must_use]
    pub fn is_reserved(&self) -> bool {
        RESERVED_NAMES.contains(&self.as_str())
    }

    /// Returns the numbers below `count`, in the order in which a network or service with this name tries them. The
    /// order begins at a hash of the name, so that different names seldom choose the same number while their hosts
    /// cannot reach each other.
    pub(crate) fn candidates(&self, count: u32) -> impl Iterator<Item = u32> {
        let hash = Sha256::digest(&self.0);
        let hash = hash.first_chunk().copied().map_or(0, u32::from_be_bytes);
        let first = hash.checked_rem(count).unwrap_or_default();
        (first..count).chain(0..first)
    }
}

impl TryFrom<String> for Name {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, NameError> {
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        let begins = text.starts_with(|char: char| char.is_ascii_alphanumeric());
        let is_valid = begins && text.len() <= NAME_MAX && text.bytes().all(is_valid);
        is_valid.then_some(Self(text)).ok_or(NameError)
    }
}

/// Conflict between the definitions of two networks. The error text names the other network first, because hosts
/// truncate the text when they pass it on.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Conflict {
    /// The other network has the same name.
    #[error("network {name}, id {id}, has another VNI or other subnets")]
    Name {
        /// The name.
        name: Name,
        /// Id of the other network.
        id: NetworkId,
    },
    /// One of the two networks is for swarm, and both would have the same name in an engine.
    #[error("network {name} has the name {taken} in Docker")]
    EngineName {
        /// Name of the other network.
        name: Name,
        /// The name that both would have.
        taken: String,
    },
    /// The other network has the same VNI.
    #[error("network {name} has the VNI {vni}")]
    Vni {
        /// The VNI.
        vni: u32,
        /// Name of the other network.
        name: Name,
    },
    /// The other network has overlapping addresses.
    #[error("network {name} has the subnet {theirs}, which overlaps {subnet}")]
    Subnet {
        /// The subnet of this network.
        subnet: IpNet,
        /// The subnet of the other network.
        theirs: IpNet,
        /// Name of the other network.
        name: Name,
    },
    /// The other network's name differs only in case.
    #[error("network {0} exists, and names are equal regardless of case")]
    Case(Name),
}

/// A network cannot be removed, because hosts or services use it. Nothing changed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the network is in use by {}", .users.join(", "))]
pub struct InUse {
    /// Hosts and services, as in `host n1` and `service web`.
    pub users: Vec<String>,
    /// True if a service is among the users.
    pub has_services: bool,
}

/// Refuses to remove a network while hosts are attached to it, failed ones included, or services are defined in it.
pub fn check_removal<'a>(
    hosts: impl IntoIterator<Item = &'a NodeId>,
    services: impl IntoIterator<Item = &'a Name>,
) -> Result<(), InUse> {
    let hosts = hosts.into_iter().map(|host| format!("host {host}"));
    let services = Vec::from_iter(services.into_iter().map(|name| format!("service {name}")));
    let has_services = !services.is_empty();
    let users: Vec<String> = hosts.chain(services).collect();
    match users.is_empty() {
        true => Ok(()),
        false => Err(InUse {
            users,
            has_services,
        }),
    }
}

#[cfg(test)]
pub(crate) mod tests;
