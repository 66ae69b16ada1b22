//! The reasons for which a command on a definition fails.

use networkdb::internal::engine::ConsentError;
use networkdb::{Closed, NetworkError, WriteError};
use overlay_sync::model::network::NetworkConfigError;

use crate::hosts::list::UnfitHosts;
use crate::model::ipam::pool::FixedAddressError;
use crate::model::networks::{Conflict, InUse, Name, OptionsError};
use crate::model::services::ServiceConflict;

/// No definition has the id or the name.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{kind} {name} is not defined")]
pub struct Undefined {
    pub(super) kind: &'static str,
    pub(super) name: String,
}

/// Why a definition was not created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CreateError {
    /// Another network has the name, the VNI or some of the addresses.
    #[error(transparent)]
    Network(#[from] Conflict),
    /// Another service has the name, the VIP or a port.
    #[error(transparent)]
    Service(#[from] ServiceConflict),
    /// The network of a service is not defined.
    #[error(transparent)]
    Undefined(#[from] Undefined),
    /// The data path cannot use the network.
    #[error(transparent)]
    Config(#[from] NetworkConfigError),
    /// Container engines or the agents have a network of their own with the name.
    #[error("the name {0} is reserved for a network that every host has itself")]
    ReservedName(Name),
    /// The options do not fit the subnets of the network.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// Swarm does not accept the name.
    #[error(transparent)]
    SwarmName(#[from] crate::model::networks::SwarmNameError),
    /// An existing network could not be given to swarm.
    #[error(transparent)]
    Change(#[from] Box<ChangeError>),
    /// No service of the network can have the requested VIP.
    #[error("{0}")]
    Vip(String),
    /// An endpoint has the requested VIP.
    #[error(transparent)]
    VipInUse(FixedAddressError),
    /// Hosts may not be able to encrypt or isolate the network.
    #[error(transparent)]
    Hosts(#[from] UnfitHosts),
    /// The cluster cannot encrypt the network.
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
    /// The network already exists, but lacks some of the requested settings. The text names these settings and the
    /// remedy.
    #[error("{0}")]
    Unmet(String),
    /// An update would change a setting that cannot change.
    #[error("it exists with {0}, which cannot change")]
    Fixed(&'static str),
    /// The host has to choose a value, and all are in use.
    #[error("no {0} is free")]
    Exhausted(&'static str),
    /// Not all live hosts have accepted the definition.
    #[error(transparent)]
    Consent(#[from] ConsentError),
    /// This host is not attached to the network of the cluster's tables.
    #[error(transparent)]
    Attach(#[from] NetworkError),
    /// The node is closed.
    #[error(transparent)]
    Closed(#[from] Closed),
}

/// Why a definition was not changed or removed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// There is no such definition.
    #[error(transparent)]
    Undefined(#[from] Undefined),
    /// Hosts or services use the network.
    #[error(transparent)]
    InUse(#[from] InUse),
    /// Another service already publishes one of the ports.
    #[error(transparent)]
    Service(#[from] ServiceConflict),
    /// The data path cannot use the changed network.
    #[error(transparent)]
    Config(#[from] NetworkConfigError),
    /// The network is plain, and the other hosts reach this one only through WireGuard.
    #[error(
        "network {0} is not encrypted, and the other hosts reach this one only through WireGuard. To use the network here, run: \
         networkdb network update {0} --encrypted"
    )]
    Plain(Name),
    /// The changed definition is refused, for a reason that also applies when a definition is created.
    #[error(transparent)]
    Refused(Box<CreateError>),
    /// The record cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// This host is not attached to the network of the cluster's tables.
    #[error(transparent)]
    Attach(#[from] NetworkError),
    /// The node is closed.
    #[error(transparent)]
    Closed(#[from] Closed),
}

/// Why encryption is refused. Nothing changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EncryptionError {
    /// Hosts may not be able to encrypt.
    #[error(transparent)]
    Hosts(#[from] UnfitHosts),
    /// The cluster has no gossip key, so the hosts cannot authenticate each other's keys.
    #[error(
        "encryption needs a gossip key, or anyone could pose as a host: start the agents with --key-file"
    )]
    NoGossipKey,
    /// A host leaves too little room for the packets of a network.
    #[error("with encryption host {host} allows an MTU of {mtu}, and network {name} needs {min}")]
    Mtu {
        /// Name of the network.
        name: Name,
        /// The host.
        host: String,
        /// The largest MTU there.
        mtu: u32,
        /// The smallest MTU of the network.
        min: u32,
    },
    /// The record cannot be changed.
    #[error(transparent)]
    Change(Box<ChangeError>),
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "all other errors are wrapped"
)]
impl From<CreateError> for ChangeError {
    fn from(error: CreateError) -> Self {
        match error {
            CreateError::Config(error) => Self::Config(error),
            CreateError::Service(error) => Self::Service(error),
            CreateError::Closed(error) => Self::Closed(error),
            other => Self::Refused(Box::new(other)),
        }
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "all other errors are wrapped"
)]
impl From<ChangeError> for CreateError {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::Undefined(error) => Self::Undefined(error),
            ChangeError::Attach(error) => Self::Attach(error),
            ChangeError::Refused(error) => *error,
            other => Self::Change(Box::new(other)),
        }
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "all other errors are wrapped"
)]
impl<E: Into<ChangeError>> From<E> for EncryptionError {
    fn from(error: E) -> Self {
        match error.into() {
            ChangeError::Refused(refusal) => match *refusal {
                CreateError::Encryption(error) => error,
                other => Self::Change(Box::new(other.into())),
            },
            other => Self::Change(Box::new(other)),
        }
    }
}
