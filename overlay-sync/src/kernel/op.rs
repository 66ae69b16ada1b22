//! Operations that change the kernel's state, and their effect on [`Actual`].

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use super::{Actual, ActualSegment, Device, FdbRow, NamespaceFault, NeighbourRow};
use crate::model::mac::Mac;
use crate::model::vni::Vni;

/// Change of the kernel's state. Operations are idempotent: creating an existing object or removing a missing one
/// succeeds.
#[derive(Clone, Debug, Eq, PartialEq, derive_more::Display)]
pub enum Op {
    /// Creates the network's namespace and brings its loopback device up.
    #[display("create namespace")]
    CreateNamespace,
    /// Repairs defects of the namespace.
    #[display("repair namespace: {}", Vec::from_iter(_0.iter().map(ToString::to_string)).join(", "))]
    RepairNamespace(BTreeSet<NamespaceFault>),
    /// Removes the network's namespace with everything in it.
    #[display("remove namespace")]
    RemoveNamespace,
    /// Creates the VXLAN device and the bridge of a segment, or repairs them in place. MTU, link state, bridge port,
    /// and the addresses of the bridge can change while packets flow. A device with another port, local address or
    /// flavour is created again and loses its rows.
    #[display("set device vni {} port {} local {} mtu {}", _0.vni.number(), _0.port, _0.local, _0.mtu)]
    SetDevice(Device),
    /// Removes the VXLAN device and the bridge of a segment.
    #[display("remove device vni {}", _0.number())]
    RemoveDevice(Vni),
    /// Makes an interface of another program a port of a segment's bridge. Same as `ip link set NAME master BRIDGE`.
    #[display("set port {name} vni {}", vni.number())]
    SetPort {
        /// Segment of the bridge.
        vni: Vni,
        /// Index of the interface.
        index: u32,
        /// Name of the interface.
        name: String,
    },
    /// Creates or atomically replaces a forwarding row.
    /// Same as `bridge fdb replace MAC dev VXLAN dst VTEP self permanent`.
    #[display("set fdb vni {} {mac} dst {vtep}", vni.number())]
    SetFdb {
        /// Segment of the row.
        vni: Vni,
        /// MAC address of the endpoint.
        mac: Mac,
        /// Tunnel endpoint of its host.
        vtep: IpAddr,
    },
    /// Removes a forwarding row, whatever its destination. Same as `bridge fdb del MAC dev VXLAN self`.
    #[display("remove fdb vni {} {mac}", vni.number())]
    RemoveFdb {
        /// Segment of the row.
        vni: Vni,
        /// MAC address of the endpoint.
        mac: Mac,
    },
    /// Creates or atomically replaces a neighbour row.
    /// Same as `ip neigh replace IP lladdr MAC dev VXLAN nud permanent`.
    #[display("set neighbour vni {} {ip} lladdr {mac}", vni.number())]
    SetNeighbour {
        /// Segment of the row.
        vni: Vni,
        /// IP address of the endpoint.
        ip: IpAddr,
        /// MAC address of the endpoint.
        mac: Mac,
    },
    /// Removes a neighbour row. Same as `ip neigh del IP dev VXLAN`.
    #[display("remove neighbour vni {} {ip}", vni.number())]
    RemoveNeighbour {
        /// Segment of the row.
        vni: Vni,
        /// IP address of the endpoint.
        ip: IpAddr,
    },
    /// Removes an address that the bridge has learned on the port of the VXLAN device.
    /// Same as `bridge fdb del MAC dev VXLAN master`.
    #[display("unlearn vni {} {mac}", vni.number())]
    Unlearn {
        /// Segment of the bridge.
        vni: Vni,
        /// MAC address of the endpoint.
        mac: Mac,
    },
}

/// Identifies a forwarding or neighbour row.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum RowKey {
    /// Forwarding row of a MAC address.
    Fdb(Vni, Mac),
    /// Neighbour row of an IP address.
    Neighbour(Vni, IpAddr),
}

impl Op {
    /// Returns true if the operation removes something.
    #[must_use]
    pub(crate) fn is_removal(&self) -> bool {
        match self {
            Self::RemoveNamespace
            | Self::RemoveDevice(_)
            | Self::RemoveFdb { .. }
            | Self::RemoveNeighbour { .. }
            | Self::Unlearn { .. } => true,
            Self::CreateNamespace
            | Self::RepairNamespace(_)
            | Self::SetDevice(_)
            | Self::SetPort { .. }
            | Self::SetFdb { .. }
            | Self::SetNeighbour { .. } => false,
        }
    }

    /// Returns the key of the changed row; `None` for devices and namespaces.
    #[must_use]
    pub(crate) fn row_key(&self) -> Option<RowKey> {
        match *self {
            Self::SetFdb { vni, mac, .. }
            | Self::RemoveFdb { vni, mac }
            | Self::Unlearn { vni, mac } => Some(RowKey::Fdb(vni, mac)),
            Self::SetNeighbour { vni, ip, .. } | Self::RemoveNeighbour { vni, ip } => {
                Some(RowKey::Neighbour(vni, ip))
            }
            Self::CreateNamespace
            | Self::RepairNamespace(_)
            | Self::RemoveNamespace
            | Self::SetDevice(_)
            | Self::SetPort { .. }
            | Self::RemoveDevice(_) => None,
        }
    }
}

impl fmt::Display for RowKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fdb(_, mac) => write!(f, "{mac}"),
            Self::Neighbour(_, ip) => write!(f, "{ip}"),
        }
    }
}

impl Device {
    /// Returns true if `current` cannot be changed into this device in place. Creating it again loses its rows.
    #[must_use]
    pub(crate) fn requires_recreation(&self, current: Option<&Self>) -> bool {
        current.is_none_or(|current| {
            (current.port, current.local, current.flavour) != (self.port, self.local, self.flavour)
        })
    }
}

impl Actual {
    /// Updates this state as the kernel does when the operation succeeds.
    pub fn apply(&mut self, op: &Op) {
        match op {
            Op::CreateNamespace => self.has_namespace = true,
            Op::RepairNamespace(faults) => self.faults.retain(|fault| !faults.contains(fault)),
            Op::RemoveNamespace => *self = Self::default(),
            Op::SetPort { .. } => {}
            Op::SetDevice(device) => {
                let segment = self.segments.entry(device.vni).or_default();
                if device.requires_recreation(segment.device.as_ref()) {
                    *segment = ActualSegment::default();
                }
                segment.device = Some(device.clone());
                segment.faults.clear();
            }
            Op::RemoveDevice(vni) => drop(self.segments.remove(vni)),
            Op::SetFdb { vni, mac, vtep } => {
                let row = FdbRow {
                    vtep: *vtep,
                    is_ours: true,
                    is_permanent: true,
                    has_extras: false,
                };
                self.segments.entry(*vni).or_default().fdb.insert(*mac, row);
            }
            Op::SetNeighbour { vni, ip, mac } => {
                let row = NeighbourRow {
                    mac: Some(*mac),
                    is_ours: true,
                    is_permanent: true,
                };
                let segment = self.segments.entry(*vni).or_default();
                segment.neighbours.insert(*ip, row);
            }
            Op::RemoveFdb { vni, mac } => {
                if let Some(segment) = self.segments.get_mut(vni) {
                    segment.fdb.remove(mac);
                }
            }
            Op::RemoveNeighbour { vni, ip } => {
                if let Some(segment) = self.segments.get_mut(vni) {
                    segment.neighbours.remove(ip);
                }
            }
            Op::Unlearn { vni, mac } => {
                if let Some(segment) = self.segments.get_mut(vni) {
                    segment.learned.remove(mac);
                }
            }
        }
    }
}
