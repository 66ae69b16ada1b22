//! In-memory balancer for tests, with error injection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use networkdb::NetworkId;

use super::{Balancer, BalancerState, INDEX_MIN};
use crate::kernel::memory::InjectedError;
use crate::kernel::{KernelError, OpFailure};
use crate::service::plan::ServiceOp;
use crate::service::{BalancerConfig, Frontend, Target, VirtualService};

/// In-memory balancer. Clones share their state, so a test can keep one while the reconciler uses another.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemoryBalancer(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    networks: BTreeMap<NetworkId, BalancerConfig>,
    connections: BTreeMap<(Frontend, Target), u64>,
    unreachable: BTreeSet<Frontend>,
    applied: Vec<ServiceOp>,
    own_generations: BTreeSet<u32>,
    is_failing: bool,
}

impl MemoryBalancer {
    /// Returns the state of a network.
    #[must_use]
    pub(crate) fn held(&self, network: &NetworkId) -> BalancerConfig {
        let state = self.state();
        state.networks.get(network).cloned().unwrap_or_default()
    }

    /// Changes the state of a network without notifying the reconciler, as another program would.
    pub(crate) fn change_externally(
        &self,
        network: &NetworkId,
        change: impl FnOnce(&mut BalancerConfig),
    ) {
        change(self.state().networks.entry(network.clone()).or_default());
    }

    /// Returns the operations applied since the last call.
    pub(crate) fn take_applied(&self) -> Vec<ServiceOp> {
        std::mem::take(&mut self.state().applied)
    }

    /// Sets the open connections that are reported for every network.
    pub(crate) fn set_connections(&self, connections: BTreeMap<(Frontend, Target), u64>) {
        self.state().connections = connections;
    }

    /// Reports frontends as unreachable in every network, until they are set again.
    pub(crate) fn set_unreachable(&self, frontends: BTreeSet<Frontend>) {
        self.state().unreachable = frontends;
    }

    /// Makes `is_own_change` return true for this generation of the rules.
    pub(crate) fn add_own_generation(&self, generation: u32) {
        self.state().own_generations.insert(generation);
    }

    /// Makes all operations fail if `is_failing` is true, and succeed otherwise.
    pub(crate) fn set_failing(&self, is_failing: bool) {
        self.state().is_failing = is_failing;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0
            .lock()
            .expect("no code panics while holding the lock")
    }
}

impl Balancer for MemoryBalancer {
    fn name(&self) -> &'static str {
        "memory"
    }

    fn supports_zero_weight(&self) -> bool {
        true
    }

    fn unsupported_reason(&self, _: &VirtualService) -> Option<&'static str> {
        None
    }

    fn read(&mut self, network: &NetworkId) -> Result<BalancerState, KernelError> {
        if self.state().is_failing {
            return Err(InjectedError::NoBuffers.on("read"));
        }
        let config = self.held(network);
        let indices = config.services.keys().copied().zip(INDEX_MIN..);
        Ok(BalancerState {
            indices: indices.collect(),
            config,
            unreachable: self.state().unreachable.clone(),
        })
    }

    fn apply(&mut self, network: &NetworkId, ops: &[ServiceOp]) -> Vec<OpFailure> {
        let mut state = self.state();
        let mut failures = Vec::new();
        for (index, op) in ops.iter().enumerate() {
            if state.is_failing {
                let error = InjectedError::NoBuffers.on(op);
                failures.push(OpFailure { index, error });
                continue;
            }
            state.applied.push(op.clone());
            if let ServiceOp::Set(frontend, _) = op {
                state.unreachable.remove(frontend);
            }
            state.networks.entry(network.clone()).or_default().apply(op);
        }
        failures
    }

    fn connections(
        &mut self,
        _: &NetworkId,
    ) -> Result<BTreeMap<(Frontend, Target), u64>, KernelError> {
        Ok(self.state().connections.clone())
    }

    fn clear(&mut self, network: &NetworkId) -> Result<(), KernelError> {
        self.state().networks.remove(network);
        Ok(())
    }

    fn is_own_change(&self, _: Option<&NetworkId>, generation: u32) -> bool {
        self.state().own_generations.contains(&generation)
    }
}
