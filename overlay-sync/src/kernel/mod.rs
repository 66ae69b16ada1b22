//! Interface between the data path and the kernel.
//!
//! The rest of this crate works with these types; only the files in this folder name netlink. Each overlay network has
//! its own network namespace, with a VXLAN device and a bridge for each segment. Objects that this program creates
//! carry a mark, so objects of other programs can be recognised and left alone.
//!
//! Each module imports only those above it in this table. `cargo xtask tidy` rejects a cycle.
//!
//! | module | configures |
//! |---|---|
//! | `sys` | namespaces, links, addresses, routes and settings, by single requests |
//! | `nft` | tables of nftables |
//! | `host` | addresses, routes, ports and uplinks of this host |
//! | `conntrack` | tracked connections |
//! | `containers` | the namespaces of containers |
//! | `firewall` | the rules and the forwarding of this host |
//! | `host_bridge` | bridges of this host |
//! | `exposed` | the interfaces that this host has in networks |
//! | `wireguard` | the device that carries encrypted networks |
//! | `fast_path` | BPF programs on control groups and interfaces |
//! | `overlay` | namespaces and devices of overlay networks |
//! | `balancer` | services |
//!
//! Tests: `system kernel`.

pub mod balancer;
mod conntrack;
mod containers;
#[doc(hidden)]
pub mod exposed;
#[doc(hidden)]
pub mod fast_path;
pub mod firewall;
mod host;
pub mod host_bridge;
#[cfg(any(test, feature = "memory-kernel"))]
pub mod memory;
mod nft;
mod op;
mod overlay;
mod sys;
#[doc(hidden)]
pub mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use networkdb::NetworkId;

use crate::model::mac::Mac;
use crate::model::vni::Vni;

pub use containers::diagnosis;
pub use containers::{inventory, limits, namespace as container, queries};
pub use host::routes;
pub use host::{addresses as host_addresses, lock, watch as host_watch};
pub use op::{Op, RowKey};
pub use overlay::{check, netlink};
pub(crate) use overlay::{packet_socket, traffic};
pub use sys::links::bridge_name;
pub use sys::{mounts, netns};

pub use crate::model::underlay::Flavour;

/// VXLAN device of a segment and the bridge it is attached to.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Device {
    /// VXLAN network identifier of the packets.
    pub vni: Vni,
    /// UDP port for sending and receiving.
    pub port: u16,
    /// Source address of the packets on this host. Its IP version is that of the tunnel.
    pub local: IpAddr,
    /// MTU of both devices, in bytes.
    pub mtu: u32,
    /// Behaviour towards unknown addresses.
    pub flavour: Flavour,
    /// Addresses of the bridge, which containers use as their gateway. They are the same on every host.
    pub gateways: BTreeSet<IpNet>,
}

/// Row of a VXLAN device's forwarding table. It maps a MAC address to the host that the endpoint runs on.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FdbRow {
    /// Tunnel endpoint of the host; unspecified if the row names none.
    pub vtep: IpAddr,
    /// The row carries our mark.
    pub is_ours: bool,
    /// The row stays until it is removed; otherwise the device learned it.
    pub is_permanent: bool,
    /// The row has more than a tunnel endpoint: a group of hosts, or a UDP port, VNI or interface that differs from the
    /// device's.
    pub has_extras: bool,
}

/// Row of a VXLAN device's neighbour table. It maps an IP address to a MAC address.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct NeighbourRow {
    /// MAC address; `None` while it is unresolved.
    pub mac: Option<Mac>,
    /// The row carries our mark.
    pub is_ours: bool,
    /// The row stays until it is removed.
    pub is_permanent: bool,
}

/// Actual state of one segment.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ActualSegment {
    /// Differences between the existing devices and a usable segment, for example a device that is down. Empty if the
    /// devices match [`ActualSegment::device`].
    pub faults: BTreeSet<DeviceFault>,
    /// Settings of the existing devices; `None` without a usable VXLAN device. A bridge may exist in that case.
    pub device: Option<Device>,
    /// Forwarding rows of the VXLAN device, including rows of other programs.
    pub fdb: BTreeMap<Mac, FdbRow>,
    /// Neighbour rows of the VXLAN device, including rows of other programs.
    pub neighbours: BTreeMap<IpAddr, NeighbourRow>,
    /// MAC addresses that the bridge has learned on the port of the VXLAN device.
    pub learned: BTreeSet<Mac>,
}

/// Defect of an existing device that can be repaired in place.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub enum DeviceFault {
    /// The VXLAN device is down. The kernel has then dropped its neighbours but kept its permanent forwarding rows.
    VxlanDown,
    /// The bridge is down.
    BridgeDown,
    /// The bridge is missing.
    NoBridge,
    /// The VXLAN device is not a port of its bridge.
    NotEnslaved,
    /// The MTU of the bridge differs from that of the VXLAN device.
    MtuMismatch,
    /// The MAC address of the bridge differs from the one that other hosts derive for it.
    AddressMismatch,
    /// The link-local address of the bridge is missing. The kernel answers probes of other hosts from it.
    NoLinkLocal,
    /// A device has another name.
    Renamed,
    /// The bridge filters VLANs, or uses STP or multicast snooping.
    WrongOptions,
    /// The bridge does not forward packets, or has another wrong setting below `/proc/sys/net`.
    WrongSettings,
}

/// Defect of an existing namespace that can be repaired in place.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, derive_more::Display)]
#[non_exhaustive]
pub enum NamespaceFault {
    /// The namespace is in use, but not mounted on its file, where other programs find it.
    #[display("mount")]
    Unmounted,
    /// The loopback device is down.
    #[display("link lo")]
    LoopbackDown,
    /// The setting with this path below `/proc/sys/net` has a wrong value.
    #[display("setting {}", setting_name(_0))]
    Setting(&'static str),
}

/// Returns the name of a setting as in `sysctl NAME`.
pub(crate) fn setting_name(key: &str) -> String {
    format!("net.{}", key.replace('/', "."))
}

/// Interface in the namespace of a network that this program did not create, such as one end of a container's veth
/// pair.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Interface {
    /// The interface's name.
    pub name: String,
    /// The interface is up.
    pub is_up: bool,
    /// The bridge that the interface is a port of.
    pub bridge: PortOf,
    /// MAC address of the container, that is, of the other end of the veth pair. `None` if the address cannot be read.
    pub mac: Option<Mac>,
}

/// The bridge that an interface is a port of.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum PortOf {
    /// The interface is not a port of any bridge.
    Nothing,
    /// The bridge of a segment.
    Segment(Vni),
    /// A device of another program.
    Other,
}

/// Actual state of one overlay network.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Actual {
    /// The namespace of the network exists.
    pub has_namespace: bool,
    /// Defects of the namespace.
    pub faults: BTreeSet<NamespaceFault>,
    /// Settings with a wrong value that this process cannot change, because `/proc/sys` is read-only.
    pub locked_settings: BTreeSet<&'static str>,
    /// Our devices in the namespace, with their rows, by segment.
    pub segments: BTreeMap<Vni, ActualSegment>,
}

/// Error of a kernel operation. Operations earlier in the same batch have been applied.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum KernelError {
    /// The kernel rejected the operation.
    #[error("{operation}: {reason}")]
    Refused {
        /// Operation, with the object names that an operator knows.
        operation: String,
        /// Error text of the kernel.
        reason: String,
        /// Error number of the kernel; 0 if the error did not come from the kernel.
        errno: i32,
    },
    /// Another VXLAN device of this host uses the same VNI and port.
    #[error("VNI {} is used by another VXLAN device of this host", .0.number())]
    VniTaken(Vni),
    /// The network has no namespace on this host.
    #[error("network {0} has no namespace on this host")]
    NoNamespace(NetworkId),
    /// The data path has no WireGuard.
    #[error(
        "encryption is not supported by this data path, and network {0} is not started without it"
    )]
    NoEncryption(NetworkId),
    /// The network is encrypted on this host, but its new configuration is unencrypted.
    #[error("network {0} is encrypted on this host, and stays so until the host leaves it")]
    Encrypted(NetworkId),
}

/// Operation of a batch that failed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct OpFailure {
    /// Position in the batch, starting at 0.
    pub index: usize,
    /// Reason.
    pub error: KernelError,
}

/// Kernel as seen by the reconciler. All calls block; only the data path thread makes them.
pub trait Kernel: Send {
    /// Reads our devices in the network's namespace and all their rows, including rows of other programs.
    fn dump(&mut self, network: &NetworkId) -> Result<Actual, KernelError>;

    /// Lists the interfaces of other programs in the network's namespace by index. It is empty without a namespace.
    fn interfaces(&mut self, network: &NetworkId) -> Result<BTreeMap<u32, Interface>, KernelError>;

    /// Applies operations in order and returns those that failed. A failure does not stop the batch. Adding an existing
    /// object and removing a missing one succeed. If the whole call fails, every operation is returned as failed.
    fn apply(&mut self, network: &NetworkId, ops: &[Op]) -> Vec<OpFailure>;

    /// Returns the path of a network's namespace, for programs such as `nsenter --net=FILE`. The file need not exist.
    fn namespace_path(&self, network: &NetworkId) -> PathBuf;

    /// Returns the path at which the other processes of the host find a network's namespace. The path differs from
    /// [`Self::namespace_path`] if those processes do not see the mounts of this process.
    fn namespace_path_on_host(&self, network: &NetworkId) -> PathBuf {
        self.namespace_path(network)
    }

    /// Lists the networks with a namespace created by this program, in this run or an earlier one.
    fn networks(&mut self) -> Result<BTreeSet<NetworkId>, KernelError>;

    /// Returns the smallest MTU, in bytes, of the containers' interfaces in the network's namespace, with the name of the
    /// interface. Returns `None` if there are none.
    fn smallest_port(&mut self, network: &NetworkId) -> Result<Option<(u32, String)>, KernelError>;

    /// Returns the MTU, in bytes, of the interface that has this address.
    fn underlay_mtu(&mut self, local: IpAddr) -> Result<u32, KernelError>;

    /// Selects whether the packets of a network's devices are encrypted. When encryption is turned on, devices that
    /// would send in the clear are removed at once.
    ///
    /// Turning encryption off fails if the network's devices already encrypt. The default implementation cannot
    /// encrypt, and fails if `is_encrypted` is true.
    fn set_encrypted(
        &mut self,
        network: &NetworkId,
        is_encrypted: bool,
    ) -> Result<(), KernelError> {
        match is_encrypted {
            true => Err(KernelError::NoEncryption(network.clone())),
            false => Ok(()),
        }
    }

    /// Sends the multicast and broadcast packets of a segment to exactly these hosts. With `is_partial`, only adds
    /// hosts and removes none.
    fn set_flooding(
        &mut self,
        (network, _): (&NetworkId, Vni),
        hosts: &BTreeSet<IpAddr>,
        _is_partial: bool,
    ) -> Result<(), KernelError> {
        let refusal = || unsupported(format!("send the multicast of network {network}"));
        hosts.is_empty().then_some(()).ok_or_else(refusal)
    }

    /// Sets or removes the isolation rules, which keep the containers of a network apart. Does nothing if the network
    /// has no namespace.
    fn set_rules(
        &mut self,
        network: &NetworkId,
        _: &firewall::Rules<'_>,
    ) -> Result<(), KernelError> {
        Err(unsupported(format!("isolate network {network}")))
    }

    /// Returns true if a network has isolation rules, in any mode.
    fn has_rules(&mut self, _: &NetworkId) -> Result<bool, KernelError> {
        Ok(false)
    }

    /// Returns the packets that the isolation rules have recorded since the last call.
    fn take_refused(&mut self, _: &NetworkId) -> Result<Vec<firewall::RefusedPacket>, KernelError> {
        Ok(Vec::new())
    }

    /// Sets the interval at which changes that the kernel does not report are polled.
    fn set_poll_period(&mut self, _period: std::time::Duration) {}

    /// Returns the fast path, if this kernel has one.
    fn fast_path(&mut self) -> Option<&mut dyn fast_path::FastPath> {
        None
    }
}

fn unsupported(operation: String) -> KernelError {
    sys::socket::kernel_error(operation, rustix::io::Errno::OPNOTSUPP.into())
}

/// Change reported by a [`Kernel`] that supports notifications.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Notification {
    /// A forwarding row of our device was created, changed or removed.
    Fdb {
        /// Network of the device.
        network: NetworkId,
        /// Segment of the device.
        vni: Vni,
        /// MAC address of the row.
        mac: Mac,
        /// New state; `None` if the row was removed.
        row: Option<FdbRow>,
    },
    /// A bridge has learned an address on the port of our device.
    Learned {
        /// Network of the bridge.
        network: NetworkId,
        /// Segment of the bridge.
        vni: Vni,
        /// The address.
        mac: Mac,
    },
    /// A neighbour row of our device was created, changed or removed.
    Neighbour {
        /// Network of the device.
        network: NetworkId,
        /// Segment of the device.
        vni: Vni,
        /// IP address of the row.
        ip: IpAddr,
        /// New state; `None` if the row was removed.
        row: Option<NeighbourRow>,
    },
    /// An address was added to or removed from one of our bridges.
    Address {
        /// Network of the bridge.
        network: NetworkId,
        /// Segment of the bridge.
        vni: Vni,
        /// The address with its prefix length.
        net: IpNet,
        /// The bridge has the address now.
        is_present: bool,
    },
    /// An interface of another program in the network's namespace became or ceased to be a port of a bridge, or went up
    /// or down.
    Interfaces(NetworkId),
    /// Something else in the network's namespace changed, or notifications were lost. A dump is required.
    Network(NetworkId),
    /// Rules in our nftables tables changed.
    Rules {
        /// Network of the namespace; `None` for the host.
        network: Option<NetworkId>,
        /// Generation of all rules in the namespace after the change.
        generation: u32,
    },
    /// The link between the host and its ingress network changed.
    Uplink,
    /// A link of the host changed, so the MTU of the underlay may have changed.
    Underlay,
}
