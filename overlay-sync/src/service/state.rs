//! The state that a balancer has in the kernel.

use std::collections::{BTreeMap, BTreeSet};

use super::plan::ServiceOp;
use super::{BalancerConfig, Frontend};

/// Actual state of load balancing in the namespace of a network.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct BalancerState {
    /// Services, addresses and sources in the kernel.
    pub config: BalancerConfig,
    /// Number of each frontend in this namespace, at least [`INDEX_MIN`](crate::kernel::balancer::INDEX_MIN). With
    /// IPVS, the number is the firewall mark of the packets. It stays the same while the frontend exists and may differ
    /// between hosts.
    pub indices: BTreeMap<Frontend, u32>,
    /// Frontends whose packets are not forwarded, because their rules are missing or wrong. The rules of a VIP are in
    /// the namespace, and those of a published port are on the host. The reconciler sets these frontends again as a
    /// whole.
    pub unreachable: BTreeSet<Frontend>,
}

impl BalancerState {
    /// Updates this state as a balancer does when the operation succeeds.
    pub(crate) fn apply(&mut self, op: &ServiceOp) {
        if let ServiceOp::Set(frontend, _) | ServiceOp::Remove(frontend) = op {
            self.unreachable.remove(frontend);
        }
        self.config.apply(op);
    }
}
