//! The trait through which the reconciler calls a load balancer.

use std::collections::BTreeMap;
use std::fmt;

use networkdb::NetworkId;

use crate::kernel::{KernelError, OpFailure};
use crate::service::plan::ServiceOp;
pub use crate::service::state::BalancerState;
use crate::service::{
    Frontend, PortScopes, ReturnPaths, Scheduler, Standby, Target, VirtualService,
};

/// Lowest number of a frontend, the same as in Docker.
pub const INDEX_MIN: u32 = 256;

/// Balances connections in the namespaces of networks. All calls block; only the data path thread makes them.
pub trait Balancer: fmt::Debug + Send {
    /// Returns the name: `ipvs` or `nftables`.
    fn name(&self) -> &'static str;

    /// Returns true if the kernel stores targets with weight 0, and false if such targets are left out. In both cases,
    /// the open connections of such a target continue.
    fn supports_zero_weight(&self) -> bool;

    /// Returns the reason if the balancer does not support a service.
    fn unsupported_reason(&self, service: &VirtualService) -> Option<&'static str>;

    /// Reads our load balancing state in the namespace of a network. Returns an empty state if there is no namespace.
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

    /// Returns true if this balancer's own change gave the nftables rules of a namespace this generation number. A
    /// `_network` of `None` stands for the namespace of the host.
    fn is_own_change(&self, _network: Option<&NetworkId>, _generation: u32) -> bool {
        false
    }

    /// Returns true if another program has changed services since the last call. Returns `None` if polling is not
    /// needed, because the kernel sends notifications of such changes.
    fn has_unreported_change(&mut self, _network: &NetworkId) -> Option<bool> {
        None
    }

    /// Sets the host addresses on which [`Balancer::apply`] opens ports from now on. Without this call, ports are
    /// opened on all addresses.
    fn set_port_scopes(&mut self, _network: &NetworkId, _scopes: &PortScopes) {}

    /// Sets the standby targets of a network. Returns the frontends that need a [`ServiceOp::Set`] for that.
    fn set_standby(&mut self, _network: &NetworkId, _standby: &Standby) -> Vec<Frontend> {
        Vec::new()
    }

    /// Returns true if, with this scheduler, one published port can represent a whole range of ports. The scope of the
    /// port then gives the end of the range.
    fn has_ranges(&self, _scheduler: Scheduler) -> bool {
        false
    }

    /// Lets backends see the addresses of the clients of published ports. `None` turns this feature off.
    /// If `_partial` is true, some paths may be missing, so no existing path is removed.
    fn set_return_paths(
        &mut self,
        _network: &NetworkId,
        _paths: Option<&ReturnPaths>,
        _partial: bool,
    ) -> Result<(), KernelError> {
        Ok(())
    }
}
