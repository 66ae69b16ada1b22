//! The calls of a load balancer, as the reconciler makes them.

use std::collections::BTreeMap;
use std::fmt;

use networkdb::NetworkId;

use crate::kernel::{KernelError, OpFailure};
use crate::service::plan::ServiceOp;
pub use crate::service::state::BalancerState;
use crate::service::{Frontend, PortScopes, ReturnPaths, Scheduler, Target, VirtualService};

/// Lowest number of a frontend, the same as in Docker.
pub const INDEX_MIN: u32 = 256;

/// Balances connections in the namespaces of networks. All calls block; only the data path thread makes them.
pub trait Balancer: fmt::Debug + Send {
    /// Returns the name: `ipvs` or `nftables`.
    fn name(&self) -> &'static str;

    /// Returns true if the kernel stores targets with weight 0. Otherwise they are left out; their connections continue
    /// in both cases.
    fn supports_zero_weight(&self) -> bool;

    /// Returns the reason if the balancer does not support a service.
    fn unsupported_reason(&self, service: &VirtualService) -> Option<&'static str>;

    /// Former name of [`Balancer::supports_zero_weight`].
    #[deprecated(note = "use `Balancer::supports_zero_weight`")]
    fn holds_idle(&self) -> bool {
        self.supports_zero_weight()
    }

    /// Former name of [`Balancer::unsupported_reason`].
    #[deprecated(note = "use `Balancer::unsupported_reason`")]
    fn refusal(&self, service: &VirtualService) -> Option<&'static str> {
        self.unsupported_reason(service)
    }

    /// Reads our load balancing state in the namespace of a network. It is empty if the namespace does not exist.
    fn read(&mut self, network: &NetworkId) -> Result<BalancerState, KernelError>;

    /// Applies operations in order and returns those that failed. A failure does not stop the batch. Adding an existing
    /// object and removing a missing one succeed. If the whole call fails, every operation is returned as failed.
    fn apply(&mut self, network: &NetworkId, ops: &[ServiceOp]) -> Vec<OpFailure>;

    /// Counts open connections by frontend and target. Pairs without connections may be missing.
    fn connections(
        &mut self,
        network: &NetworkId,
    ) -> Result<BTreeMap<(Frontend, Target), u64>, KernelError>;

    /// Removes all load balancing state of a network, in its namespace and on the host.
    fn clear(&mut self, network: &NetworkId) -> Result<(), KernelError>;

    /// Returns true if this balancer itself has changed the rules of a namespace to this generation. `None` stands for
    /// the host.
    fn is_own_change(&self, _network: Option<&NetworkId>, _generation: u32) -> bool {
        false
    }

    /// Returns true if services have changed since the last call, but not through this balancer. Returns `None` if the
    /// kernel reports such changes.
    fn has_unreported_change(&mut self, _network: &NetworkId) -> Option<bool> {
        None
    }

    /// Sets the addresses on which [`Balancer::apply`] opens ports from now on. Without this call, it opens them on all.
    #[doc(hidden)]
    fn set_port_scopes(&mut self, _network: &NetworkId, _scopes: &PortScopes) {}

    /// Returns true if a port of a service with this scheduler can stand for a range, as its scope says.
    #[doc(hidden)]
    fn has_ranges(&self, _scheduler: Scheduler) -> bool {
        false
    }

    /// Lets backends see the clients of published ports, or ends that. If the paths are `partial`, it removes none.
    #[doc(hidden)]
    fn set_return_paths(
        &mut self,
        _network: &NetworkId,
        _paths: Option<&ReturnPaths>,
        _partial: bool,
    ) -> Result<(), KernelError> {
        Ok(())
    }
}
