//! Plans the operations that bring load balancing from its actual to the desired state.
//!
//! Addresses are added before the services that use them, and source addresses before the targets that need them.
//! Removals are in the reverse order. A service is set as a whole; the balancer changes only what differs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;

use super::state::BalancerState;
use super::{BalancerConfig, Frontend, Target, VirtualService};
use crate::model::vni::Vni;

/// Change of the load balancing state in a namespace. Operations are idempotent: adding an existing object or removing
/// a missing one succeeds.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ServiceOp {
    /// Adds an address to the bridge of a segment. Same as `ip addr replace IP dev BRIDGE`.
    AddAddress(Vni, IpAddr),
    /// Removes an address from the bridge of a segment. Same as `ip addr del IP dev BRIDGE`.
    RemoveAddress(Vni, IpAddr),
    /// Sets the source address of connections to targets in a subnet.
    SetSource(IpNet, IpAddr),
    /// Removes the source address. Connections to targets in the subnet then keep the client's address.
    RemoveSource(IpNet),
    /// Sets the service of a frontend. For a published port, the host forwards the port into the namespace.
    Set(Frontend, VirtualService),
    /// Removes a frontend.
    Remove(Frontend),
    /// Ends the remaining connections between a frontend and a removed target.
    EndConnections(Frontend, Target),
}

impl ServiceOp {
    /// Returns true if the operation removes something.
    #[must_use]
    pub(crate) fn is_removal(&self) -> bool {
        match self {
            Self::RemoveAddress(..)
            | Self::RemoveSource(_)
            | Self::Remove(_)
            | Self::EndConnections(..) => true,
            Self::AddAddress(..) | Self::SetSource(..) | Self::Set(..) => false,
        }
    }
}

impl fmt::Display for ServiceOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddAddress(vni, ip) => write!(f, "add address {ip} vni {}", vni.number()),
            Self::RemoveAddress(vni, ip) => write!(f, "remove address {ip} vni {}", vni.number()),
            Self::SetSource(subnet, ip) => write!(f, "set source {ip} for {subnet}"),
            Self::RemoveSource(subnet) => write!(f, "remove source for {subnet}"),
            Self::Set(frontend, service) => {
                write!(f, "set service {frontend} {}", service.scheduler.name())?;
                for (target, weight) in &service.targets {
                    write!(f, " {target}={weight}")?;
                }
                Ok(())
            }
            Self::Remove(frontend) => write!(f, "remove service {frontend}"),
            Self::EndConnections(frontend, target) => {
                write!(f, "end connections from {frontend} to {target}")
            }
        }
    }
}

/// Lists the operations that turn `actual` into `desired`. If the balancer cannot hold targets with weight 0,
/// `supports_zero_weight` is false, and these targets are ignored.
#[must_use]
pub fn plan(
    desired: &BalancerConfig,
    actual: &BalancerState,
    supports_zero_weight: bool,
) -> Vec<ServiceOp> {
    let unreachable = &actual.unreachable;
    let actual = &actual.config;
    let mut ops = Vec::new();
    let nothing = BTreeSet::new();
    for (vni, wanted) in &desired.addresses {
        let held = actual.addresses.get(vni).unwrap_or(&nothing);
        let missing = wanted.difference(held);
        ops.extend(missing.map(|ip| ServiceOp::AddAddress(*vni, *ip)));
    }
    for (subnet, ip) in &desired.sources {
        if actual.sources.get(subnet) != Some(ip) {
            ops.push(ServiceOp::SetSource(*subnet, *ip));
        }
    }
    for (frontend, service) in &desired.services {
        let held = actual.services.get(frontend);
        let is_held = held.is_some_and(|held| is_up_to_date(service, held, supports_zero_weight));
        if !is_held || unreachable.contains(frontend) {
            ops.push(ServiceOp::Set(*frontend, service.clone()));
        }
    }
    let removed = actual.services.keys();
    let removed = removed.filter(|frontend| !desired.services.contains_key(frontend));
    ops.extend(removed.copied().map(ServiceOp::Remove));
    let removed = actual.sources.keys();
    let removed = removed.filter(|subnet| !desired.sources.contains_key(subnet));
    ops.extend(removed.copied().map(ServiceOp::RemoveSource));
    for (vni, held) in &actual.addresses {
        let wanted = desired.addresses.get(vni).unwrap_or(&nothing);
        let surplus = held.difference(wanted);
        ops.extend(surplus.map(|ip| ServiceOp::RemoveAddress(*vni, *ip)));
    }
    ops
}

/// Returns true if two services are equal, see [`plan`] for `supports_zero_weight`.
pub(crate) fn is_up_to_date(
    desired: &VirtualService,
    actual: &VirtualService,
    supports_zero_weight: bool,
) -> bool {
    let kind = |service: &VirtualService| (service.scheduler, service.forwarding);
    let targets = |service: &VirtualService| -> BTreeMap<Target, u32> {
        let all = service.targets.iter();
        let held = all.filter(|(_, weight)| supports_zero_weight || **weight > 0);
        held.map(|(target, weight)| (*target, *weight)).collect()
    };
    kind(desired) == kind(actual) && targets(desired) == targets(actual)
}

impl BalancerConfig {
    /// Updates this state as a balancer does when the operation succeeds.
    pub(crate) fn apply(&mut self, op: &ServiceOp) {
        match op {
            ServiceOp::AddAddress(vni, ip) => {
                self.addresses.entry(*vni).or_default().insert(*ip);
            }
            ServiceOp::RemoveAddress(vni, ip) => {
                if let Some(held) = self.addresses.get_mut(vni) {
                    held.remove(ip);
                }
            }
            ServiceOp::SetSource(subnet, ip) => drop(self.sources.insert(*subnet, *ip)),
            ServiceOp::RemoveSource(subnet) => drop(self.sources.remove(subnet)),
            ServiceOp::Set(frontend, service) => {
                self.services.insert(*frontend, service.clone());
            }
            ServiceOp::Remove(frontend) => drop(self.services.remove(frontend)),
            ServiceOp::EndConnections(..) => {}
        }
    }
}
