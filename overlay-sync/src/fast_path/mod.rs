//! The fast path: BPF programs that translate virtual IPs (VIPs) when a container connects, and that deliver the
//! incoming packets of established TCP connections directly to containers.
//!
//! The fast path is only a shortcut: all traffic also works without it. Traffic that the [`State`] does not cover takes
//! the ordinary path, so `desired` leaves out each case in which the two paths could behave differently. `plan`
//! compares the desired state with the kernel, and a [`FastPath`](crate::kernel::fast_path::FastPath) applies the
//! difference. Nothing in this folder does I/O.
//!
//! Tests: `fast-path/packets.bats`, `.ci/nightly fast-path.faults fast-path-mode`.

mod desired;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use networkdb::NetworkId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub(crate) use self::desired::{Container, NetworkView, desired};
pub(crate) use self::plan::plan;
pub use self::plan::{FastOp, ReceiveOp};
use crate::model::mac::Mac;
use crate::model::vni::Vni;

// Sizes of the maps in `bpf/`. Traffic of entries that do not fit takes the ordinary path.
pub(crate) const ADDRESSES_MAX: usize = 8;
pub(crate) const BACKENDS_MAX: usize = 254;
const SERVICES_MAX: usize = 8_192;
const MEMBERS_MAX: usize = 65_536;
const PORTS_MAX: usize = 16_384;

/// An IP address together with the VNI of its segment.
pub type Place = (Vni, IpAddr);

/// State of the fast path of a host, desired or actual.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct State {
    /// The backends of each VIP, which are used in rotation.
    pub services: BTreeMap<Place, Vec<IpAddr>>,
    /// The control groups whose connections are translated.
    pub clients: BTreeMap<Group, Found<Client>>,
    /// The receiver of each [`Carrier`].
    pub receivers: [Receiver; 2],
}

/// The device at which the VXLAN packets of a network arrive.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Carrier {
    /// The interface of the host, for unencrypted networks.
    Host,
    /// The WireGuard device in its namespace, for encrypted networks.
    WireGuard,
}

impl Carrier {
    /// Both carriers, in the order of [`State::receivers`].
    pub(crate) const ALL: [Self; 2] = [Self::Host, Self::WireGuard];
}

/// The program on the device of a carrier, with its maps and links. A receiver handles only its carrier's networks.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Receiver {
    /// The filter that runs the program.
    pub filter: Option<Found<()>>,
    /// The veth pairs from the namespace of the device into that of each segment.
    pub links: BTreeMap<Vni, Found<NetworkId>>,
    /// The hosts whose packets are accepted.
    pub members: BTreeSet<Place>,
    /// The bridge port that leads to each container address.
    pub ports: BTreeMap<Place, Found<Port>>,
}

/// An object in the kernel.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Found<T> {
    /// An earlier run has created the object, or another program has changed it.
    Stale,
    /// The object works, and has this value.
    Current(T),
}

/// A control group of version 2.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Group {
    /// The id of the group, which the kernel does not reuse.
    pub id: u64,
    /// The group's directory.
    pub path: PathBuf,
}

/// The container of a control group.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Client {
    /// The cookie of the container's network namespace. `None` before Linux 5.14, which does not report the cookie.
    pub namespace: Option<u64>,
    /// The container's addresses.
    pub own: Vec<Place>,
}

/// The bridge port that leads to a container address.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Port {
    /// Index of the bridge's port.
    pub index: u32,
    /// MAC address of the container.
    pub mac: Mac,
    /// Prefix length of the container's subnet.
    pub prefix: u8,
}

/// The container behind a port, as the kernel shows it.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Inside {
    /// See [`Client::namespace`].
    pub namespace: Option<u64>,
    /// The control groups of the container's processes. The value is true if the group has no other processes.
    pub groups: BTreeMap<Group, bool>,
    /// The container has no device that could pass packets on to a virtual machine or a tunnel.
    pub has_only_veths: bool,
}

/// Reasons why a part of the fast path cannot work on this host.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Obstacles {
    /// The reason why VIPs cannot be translated on `connect`.
    pub connect: Option<String>,
    /// The reason why the receive programs cannot run.
    pub receive: Option<String>,
    /// True if the host has no device of the kernel's WireGuard. That of our own process does not count: without the
    /// tunnel offload it relies on the VXLAN device to merge its packets, and the fast path would bypass that device.
    pub lacks_wireguard: bool,
}

/// The fast path of a host. Its counters start with the agent.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct FastPathReport {
    /// The agent has the setting `fast-path`.
    pub on: bool,
    /// The parts that do not work, each with its reason. Their traffic takes the ordinary path.
    pub problems: Vec<String>,
    /// Control groups of containers whose connections to VIPs are translated.
    pub control_groups: usize,
    /// Addresses of containers that receive on the fast path.
    pub addresses: usize,
    /// Connections to VIPs that were translated.
    pub connections: u64,
    /// VXLAN packets that were received on the fast path. Merged packets count once.
    pub fast_packets: u64,
    /// VXLAN packets that the fast path has left to the ordinary one.
    pub ordinary_packets: u64,
    /// External changes that were repaired.
    pub drift: u64,
}
