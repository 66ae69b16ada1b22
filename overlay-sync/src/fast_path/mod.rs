//! The fast path: BPF programs that translate VIPs when a container connects, and that receive established TCP connections.
//!
//! It only shortens ways that work without it. Whatever the [`State`] lacks takes the ordinary path, so `desired` leaves out
//! each case in which the two could differ. `plan` compares that with the kernel, and a
//! [`FastPath`](crate::kernel::fast_path::FastPath) applies the difference. Nothing in this folder does I/O.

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
use crate::mac::Mac;
use crate::vni::Vni;

// Sizes of the maps in `bpf/`. What exceeds them takes the ordinary path.
pub(crate) const ADDRESSES_MAX: usize = 8;
pub(crate) const BACKENDS_MAX: usize = 254;
const SERVICES_MAX: usize = 8_192;
const MEMBERS_MAX: usize = 65_536;
const PORTS_MAX: usize = 16_384;

/// An address with a segment.
pub type Place = (Vni, IpAddr);

/// State of the fast path of a host, desired or actual.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct State {
    /// The backends of each VIP, which take turns.
    pub services: BTreeMap<Place, Vec<IpAddr>>,
    /// The control groups whose connections are translated.
    pub clients: BTreeMap<Group, Found<Client>>,
    /// The receiver of each [`Carrier`].
    pub receivers: [Receiver; 2],
}

/// The device at which the VXLAN packets of a network arrive.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Carrier {
    /// The interface of the host, for plain networks.
    Host,
    /// The WireGuard device in its namespace, for encrypted ones.
    WireGuard,
}

impl Carrier {
    /// Both, in the order of their receivers.
    pub const ALL: [Self; 2] = [Self::Host, Self::WireGuard];
}

/// The program on the device of a carrier, with its maps and links. It knows only the networks of that carrier.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Receiver {
    /// The filter that runs the program.
    pub filter: Option<Found<()>>,
    /// The veth pairs from the namespace of the device into that of each segment.
    pub links: BTreeMap<Vni, Found<NetworkId>>,
    /// The hosts whose packets are accepted.
    pub members: BTreeSet<Place>,
    /// The way to each address of a container.
    pub ports: BTreeMap<Place, Found<Port>>,
}

/// An object in the kernel.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Found<T> {
    /// An earlier run has made it, or another program has changed it.
    Stale,
    /// It works, and has this value.
    Current(T),
}

/// A control group of version 2.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Group {
    /// Its number, which no later group gets.
    pub id: u64,
    /// Its directory.
    pub path: PathBuf,
}

/// The container of a control group.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Client {
    /// The cookie of its network namespace. Linux reports it from 5.14 on.
    pub namespace: Option<u64>,
    /// Its addresses.
    pub own: Vec<Place>,
}

/// The way to an address of a container.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Port {
    /// Index of the bridge's port.
    pub index: u32,
    /// MAC address of the container.
    pub mac: Mac,
    /// Prefix length of its subnet.
    pub prefix: u8,
}

/// The container behind a port, as the kernel shows it.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Inside {
    /// See [`Client::namespace`].
    pub namespace: Option<u64>,
    /// The control groups of its processes, each with true if it has no other processes.
    pub groups: BTreeMap<Group, bool>,
    /// It has no device that could pass packets on to a virtual machine or a tunnel.
    pub has_only_veths: bool,
}

/// Reasons why a part of the fast path cannot work on this host.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Obstacles {
    /// Against the translation of VIPs.
    pub connect: Option<String>,
    /// Against the programs that receive.
    pub receive: Option<String>,
    /// The kernel's WireGuard has no device. That of `wireguard-go` is left out, because it needs the VXLAN device to merge its packets.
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
