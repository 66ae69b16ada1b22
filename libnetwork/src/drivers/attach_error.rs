//! Reasons why containers are not attached or detached.

use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use networkdb::{NetworkError, WriteError};
use overlay_sync::Mac;
use overlay_sync::driver::{DataPathError, RegisterError};
use overlay_sync::kernel::KernelError;

use crate::model::networks::{Conflict, Name};
use crate::model::ports::PublishedPort;
use crate::store::ChangeError;
use crate::store::leases::AssignError;

/// Why a container was not attached. Nothing is left of the attempt.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AttachError {
    /// No network has the id or the name.
    #[error("network {0} is not defined")]
    NoNetwork(String),
    /// The network belongs to a driver that this host does not have.
    #[error("this host has no driver {0}")]
    NoDriver(String),
    /// This host cannot join the network.
    #[error(transparent)]
    Network(#[from] ChangeError),
    /// The network has no VNI of its own.
    #[error(transparent)]
    Conflict(#[from] Conflict),
    /// The container is in another network with common addresses.
    #[error("the container is in network {name}, whose subnet {theirs} overlaps {subnet}")]
    Overlap {
        /// Subnet of the network.
        subnet: IpNet,
        /// Subnet of the other network.
        theirs: IpNet,
        /// Name of the other network.
        name: Name,
    },
    /// Another container has an endpoint with this name.
    #[error("the network has an endpoint {name} on this host, for the container {}", .namespace.display())]
    Exists {
        /// The name.
        name: Name,
        /// Namespace of the other container.
        namespace: PathBuf,
    },
    /// The container has an endpoint in this network, with another name.
    #[error("the container is in this network already, as endpoint {0}")]
    Attached(Name),
    /// The file is not a network namespace, or cannot be opened.
    #[error("{}: {error}", .path.display())]
    Namespace {
        /// The file.
        path: PathBuf,
        /// The reason.
        error: io::Error,
    },
    /// The file is the namespace of the host, not of a container.
    #[error("{} is the network namespace of this host, not of a container", .0.display())]
    HostNamespace(PathBuf),
    /// The driver needs the namespace of the host, but the container has one of its own.
    #[error("{} is not the network namespace of this host", .0.display())]
    OwnNamespace(PathBuf),
    /// The request of a plugin cannot be fulfilled. The text has the reason.
    #[error("{0}")]
    Request(String),
    /// Containers in the network have no published ports.
    #[error("network {0} cannot publish ports")]
    NoPorts(Name),
    /// Another container has the port.
    #[error("endpoint {name} has the published port {port}")]
    PortTaken {
        /// The port.
        port: PublishedPort,
        /// The endpoint of the other container.
        name: Name,
    },
    /// Another container has the requested MAC address.
    #[error(
        "container {container:?} on host {host} has the MAC address {mac}; stop it, or create this container without a MAC address"
    )]
    #[non_exhaustive]
    MacTaken {
        /// The address.
        mac: Mac,
        /// Name of the other container.
        container: String,
        /// Address of its host.
        host: IpAddr,
    },
    /// No driver of this host connects containers to the outside.
    #[error("this host has no driver for a gateway, such as bridge")]
    NoGateway,
    /// The network through which the container reaches the outside cannot be created.
    #[error("cannot create the gateway of the container: {0}")]
    Gateway(#[source] Box<CreateError>),
    /// The endpoint gets no address.
    #[error(transparent)]
    Address(#[from] AssignError),
    /// This host cannot open its tables.
    #[error(transparent)]
    Tables(#[from] NetworkError),
    /// The network has no data path on this host.
    #[error(transparent)]
    DataPath(#[from] DataPathError),
    /// The network is encrypted, and this host cannot encrypt.
    #[error("network {name} is encrypted, and this host cannot encrypt: {reason}")]
    NoEncryption {
        /// Name of the network.
        name: Name,
        /// The reason.
        reason: String,
    },
    /// The kernel rejects the interface.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// Another endpoint has the address, or a write was refused.
    #[error(transparent)]
    Register(#[from] RegisterError),
    /// The tables do not accept the endpoint.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// An earlier endpoint with the name cannot be removed.
    #[error(transparent)]
    Detach(#[from] DetachError),
    /// A driver has failed with another error.
    #[error(transparent)]
    Other(Box<dyn Error + Send + Sync>),
}

/// Why a network was not created on this host. Nothing is left of the attempt.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CreateError {
    /// A network has the name.
    #[error("network {0} exists")]
    Exists(Name),
    /// This host does not have the driver.
    #[error("this host has no driver {0}")]
    NoDriver(String),
    /// All default subnets are in use.
    #[error("no subnet is free")]
    NoSubnet,
    /// The driver cannot create the network.
    #[error(transparent)]
    Driver(#[from] AttachError),
    /// The network cannot be written to the disk.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// There is no such endpoint on this host.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("this host has no endpoint {name} in network {network}")]
pub struct NoEndpoint {
    pub(crate) network: String,
    pub(crate) name: String,
}

/// Why a container was not detached, or a network not removed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DetachError {
    /// There is no such endpoint.
    #[error(transparent)]
    Missing(#[from] NoEndpoint),
    /// The disk does not accept the change.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The kernel does not remove the interface or the bridge.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// This host has no network with the id or the name.
    #[error("this host has no network {0} of its own")]
    NoNetwork(String),
    /// The network belongs to a driver that this host does not have.
    #[error("this host has no driver {0}")]
    NoDriver(String),
    /// The network has endpoints.
    #[error("containers of this host are in network {0}")]
    InUse(Name),
    /// A driver has failed with another error.
    #[error(transparent)]
    Other(Box<dyn Error + Send + Sync>),
}
