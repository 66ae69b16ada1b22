//! In-memory kernel for tests, with error injection.
//!
//! It rejects what the real kernel rejects: devices without a namespace, rows without a device, and a VNI that is used
//! by another network.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use networkdb::NetworkId;

use super::fast_path::FastPath;
use super::fast_path::memory::MemoryFastPath;
use super::firewall::{RefusedPacket, Rules};
use super::{Actual, Device, Interface, Kernel, KernelError, Op, OpFailure, PortOf};
use crate::model::isolation::Isolation;

/// Linux errors, numbered as in `errno.h`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum InjectedError {
    /// A signal interrupted the call, or the tables changed during a dump.
    Interrupted,
    /// Out of memory.
    NoMemory,
    /// The object already exists.
    Exists,
    /// The device does not exist.
    NoDevice,
    /// A table or a socket buffer is full.
    NoBuffers,
}

impl InjectedError {
    /// Returns the kernel's error for an operation.
    #[must_use]
    pub fn on(self, operation: impl fmt::Display) -> KernelError {
        let (errno, reason) = match self {
            Self::Interrupted => (4, "interrupted system call"),
            Self::NoMemory => (12, "cannot allocate memory"),
            Self::Exists => (17, "file exists"),
            Self::NoDevice => (19, "no such device"),
            Self::NoBuffers => (105, "no buffer space available"),
        };
        KernelError::Refused {
            operation: operation.to_string(),
            reason: reason.to_owned(),
            errno,
        }
    }
}

/// Selects the operations that fail.
type Matcher = Box<dyn Fn(&Op) -> bool + Send>;

/// In-memory kernel. Clones share their state, so a test can keep one while the reconciler uses another.
#[derive(Clone, Debug)]
pub struct MemoryKernel(Arc<Mutex<State>>, Option<MemoryFastPath>);

struct State {
    networks: BTreeMap<NetworkId, Actual>,
    /// Interfaces of other programs in each namespace.
    interfaces: BTreeMap<NetworkId, BTreeMap<u32, Interface>>,
    underlay_mtu: u32,
    underlay_reads: usize,
    /// MTU of the containers' interfaces.
    port_mtu: Option<u32>,
    /// All applied operations, in order.
    applied: Vec<Op>,
    /// Errors of the next dumps.
    dump_errors: VecDeque<KernelError>,
    /// Mode of the rules of each network.
    isolation: BTreeMap<NetworkId, Isolation>,
    /// Error that each call of `take_refused` returns.
    refusals_error: Option<KernelError>,
    /// Errors of the next calls of `underlay_mtu`.
    underlay_errors: VecDeque<KernelError>,
    /// Errors of the next calls of `apply`, each for the whole call.
    call_errors: VecDeque<InjectedError>,
    /// Errors of the next operations.
    op_errors: VecDeque<InjectedError>,
    failing: Option<(InjectedError, Matcher)>,
}

impl Default for MemoryKernel {
    fn default() -> Self {
        let state = State {
            networks: BTreeMap::new(),
            interfaces: BTreeMap::new(),
            underlay_mtu: 1_500,
            underlay_reads: 0,
            port_mtu: None,
            applied: Vec::new(),
            dump_errors: VecDeque::new(),
            isolation: BTreeMap::new(),
            refusals_error: None,
            underlay_errors: VecDeque::new(),
            call_errors: VecDeque::new(),
            op_errors: VecDeque::new(),
            failing: None,
        };
        Self(Arc::new(Mutex::new(state)), None)
    }
}

impl MemoryKernel {
    /// Adds a fast path.
    #[must_use]
    pub fn with_fast_path(self, path: MemoryFastPath) -> Self {
        Self(self.0, Some(path))
    }

    /// Returns the actual state of a network.
    #[must_use]
    pub fn actual(&self, network: &NetworkId) -> Actual {
        let state = self.state();
        state.networks.get(network).cloned().unwrap_or_default()
    }

    /// Changes the actual state of a network without notifying the reconciler, as another program would.
    pub fn change_externally(&self, network: &NetworkId, change: impl FnOnce(&mut Actual)) {
        change(self.state().networks.entry(network.clone()).or_default());
    }

    /// Changes the interfaces of other programs in a network's namespace.
    pub fn change_interfaces(
        &self,
        network: &NetworkId,
        change: impl FnOnce(&mut BTreeMap<u32, Interface>),
    ) {
        let mut state = self.state();
        change(state.interfaces.entry(network.clone()).or_default());
    }

    /// Returns the operations applied since the last call.
    pub fn take_applied(&self) -> Vec<Op> {
        std::mem::take(&mut self.state().applied)
    }

    /// Makes the next dump fail. Errors of several calls are queued.
    pub fn fail_dump(&self, error: KernelError) {
        self.state().dump_errors.push_back(error);
    }

    /// Makes each call of `take_refused` fail with this error; `None` restores normal behaviour.
    #[cfg(test)]
    pub(crate) fn fail_refusals(&self, error: Option<KernelError>) {
        self.state().refusals_error = error;
    }

    /// Returns the isolation mode of a network.
    pub(crate) fn isolation(&self, network: &NetworkId) -> Isolation {
        self.state()
            .isolation
            .get(network)
            .copied()
            .unwrap_or_default()
    }

    /// Makes the next call of `underlay_mtu` fail. Errors of several calls are queued.
    pub fn fail_underlay_mtu(&self, error: KernelError) {
        self.state().underlay_errors.push_back(error);
    }

    /// Makes the next `count` calls of `apply` fail as a whole.
    pub fn fail_calls(&self, count: usize, error: InjectedError) {
        let mut state = self.state();
        state.call_errors.extend([error].repeat(count));
    }

    /// Makes the next `count` operations fail.
    pub fn fail_ops(&self, count: usize, error: InjectedError) {
        let mut state = self.state();
        state.op_errors.extend([error].repeat(count));
    }

    /// Makes matching operations fail with [`InjectedError::NoBuffers`] until [`MemoryKernel::clear_failures`].
    pub fn fail_matching(&self, is_matching: impl Fn(&Op) -> bool + Send + 'static) {
        self.fail_matching_with(InjectedError::NoBuffers, is_matching);
    }

    /// Makes matching operations fail until [`MemoryKernel::clear_failures`].
    pub fn fail_matching_with(
        &self,
        error: InjectedError,
        is_matching: impl Fn(&Op) -> bool + Send + 'static,
    ) {
        self.state().failing = Some((error, Box::new(is_matching)));
    }

    /// Removes all injected errors.
    pub fn clear_failures(&self) {
        let mut state = self.state();
        state.failing = None;
        state.dump_errors.clear();
        state.underlay_errors.clear();
        state.call_errors.clear();
        state.op_errors.clear();
    }

    /// Sets the MTU of the underlay, in bytes.
    pub fn set_underlay_mtu(&self, mtu: u32) {
        self.state().underlay_mtu = mtu;
    }

    /// Returns how often the MTU of the underlay was read since the last call.
    pub fn take_underlay_reads(&self) -> usize {
        std::mem::take(&mut self.state().underlay_reads)
    }

    /// Sets the MTU of the containers' interfaces, in bytes.
    pub fn set_port_mtu(&self, mtu: u32) {
        self.state().port_mtu = Some(mtu);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0
            .lock()
            .expect("no code panics while holding the lock")
    }
}

impl State {
    fn apply(&mut self, network: &NetworkId, op: &Op) -> Result<(), KernelError> {
        if let Some(error) = self.op_errors.pop_front() {
            return Err(error.on(op));
        }
        if let Some((error, is_matching)) = &self.failing
            && is_matching(op)
        {
            return Err(error.on(op));
        }
        self.check(network, op)?;
        self.applied.push(op.clone());
        let actual = self.networks.entry(network.clone()).or_default();
        actual.apply(op);
        if let Op::SetPort { vni, index, .. } = op
            && let Some(interfaces) = self.interfaces.get_mut(network)
            && let Some(interface) = interfaces.get_mut(index)
        {
            interface.bridge = PortOf::Segment(*vni);
        }
        Ok(())
    }

    /// Rejects what the real kernel cannot do. Removing a missing object succeeds.
    fn check(&self, network: &NetworkId, op: &Op) -> Result<(), KernelError> {
        let actual = self.networks.get(network);
        let has_namespace = actual.is_some_and(|actual| actual.has_namespace);
        match op {
            Op::SetDevice(_) if !has_namespace => Err(KernelError::NoNamespace(network.clone())),
            Op::SetDevice(device) if self.is_taken(network, device) => {
                Err(KernelError::VniTaken(device.vni))
            }
            Op::SetFdb { vni, .. } | Op::SetNeighbour { vni, .. } => {
                let segment = actual.and_then(|actual| actual.segments.get(vni));
                match segment.and_then(|segment| segment.device.as_ref()) {
                    Some(_) => Ok(()),
                    None => Err(InjectedError::NoDevice.on(op)),
                }
            }
            Op::CreateNamespace
            | Op::RepairNamespace(_)
            | Op::SetPort { .. }
            | Op::RemoveNamespace
            | Op::SetDevice(_)
            | Op::RemoveDevice(_)
            | Op::RemoveFdb { .. }
            | Op::RemoveNeighbour { .. }
            | Op::Unlearn { .. } => Ok(()),
        }
    }

    /// Returns true if another network uses the device's VNI and port. They must be unique, because the UDP sockets of
    /// all VXLAN devices are in the host's namespace.
    fn is_taken(&self, network: &NetworkId, device: &Device) -> bool {
        let others = self.networks.iter().filter(|(id, _)| *id != network);
        let mut segments = others.filter_map(|(_, actual)| actual.segments.get(&device.vni));
        segments.any(|segment| {
            let other = segment.device.as_ref();
            other.is_some_and(|other| {
                (other.port, other.local.is_ipv4()) == (device.port, device.local.is_ipv4())
            })
        })
    }
}

impl Kernel for MemoryKernel {
    // This kernel carries no packets, so it stores only the isolation mode.
    fn set_rules(&mut self, network: &NetworkId, rules: &Rules<'_>) -> Result<(), KernelError> {
        self.state()
            .isolation
            .insert(network.clone(), rules.isolation);
        Ok(())
    }

    fn has_rules(&mut self, network: &NetworkId) -> Result<bool, KernelError> {
        Ok(!self.isolation(network).is_off())
    }

    fn take_refused(&mut self, _: &NetworkId) -> Result<Vec<RefusedPacket>, KernelError> {
        let error = self.state().refusals_error.clone();
        error.map_or(Ok(Vec::new()), Err)
    }

    fn fast_path(&mut self) -> Option<&mut dyn FastPath> {
        Some(self.1.as_mut()?)
    }

    fn dump(&mut self, network: &NetworkId) -> Result<Actual, KernelError> {
        let error = self.state().dump_errors.pop_front();
        match error {
            Some(error) => Err(error),
            None => Ok(self.actual(network)),
        }
    }

    fn apply(&mut self, network: &NetworkId, ops: &[Op]) -> Vec<OpFailure> {
        let mut state = self.state();
        let error = state.call_errors.pop_front();
        let mut failures = Vec::new();
        for (index, op) in ops.iter().enumerate() {
            let done = match error {
                Some(error) => Err(error.on(op)),
                None => state.apply(network, op),
            };
            if let Err(error) = done {
                failures.push(OpFailure { index, error });
            }
        }
        failures
    }

    fn interfaces(&mut self, network: &NetworkId) -> Result<BTreeMap<u32, Interface>, KernelError> {
        let state = self.state();
        Ok(state.interfaces.get(network).cloned().unwrap_or_default())
    }

    fn namespace_path(&self, network: &NetworkId) -> PathBuf {
        Path::new("/run/networkdb/netns").join(network.as_str())
    }

    fn networks(&mut self) -> Result<BTreeSet<NetworkId>, KernelError> {
        let state = self.state();
        let networks = state.networks.iter();
        let there = networks.filter(|(_, actual)| actual.has_namespace);
        Ok(there.map(|(id, _)| id.clone()).collect())
    }

    fn smallest_port(&mut self, _: &NetworkId) -> Result<Option<(u32, String)>, KernelError> {
        Ok(self.state().port_mtu.map(|mtu| (mtu, "veth1".to_owned())))
    }

    fn underlay_mtu(&mut self, _: IpAddr) -> Result<u32, KernelError> {
        let mut state = self.state();
        state.underlay_reads += 1;
        match state.underlay_errors.pop_front() {
            Some(error) => Err(error),
            None => Ok(state.underlay_mtu),
        }
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State")
            .field("networks", &self.networks)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use ipnet::IpNet;

    use super::*;
    use crate::kernel::Flavour;
    use crate::model::mac::Mac;
    use crate::model::vni::Vni;

    fn id(name: &str) -> NetworkId {
        NetworkId::new(name).unwrap()
    }

    fn vni() -> Vni {
        Vni::new(4_097).unwrap()
    }

    fn device() -> Op {
        Op::SetDevice(Device {
            vni: vni(),
            port: 4_789,
            local: IpAddr::from([192, 0, 2, 1]),
            mtu: 1_450,
            flavour: Flavour::Quiet,
            gateways: ["10.0.1.1/24".parse::<IpNet>().unwrap()].into(),
        })
    }

    fn row() -> Op {
        Op::SetFdb {
            vni: vni(),
            mac: Mac::new([2, 0, 0, 0, 0, 5]).unwrap(),
            vtep: IpAddr::from([192, 0, 2, 2]),
        }
    }

    fn failed(failures: &[OpFailure]) -> Vec<usize> {
        failures.iter().map(|failure| failure.index).collect()
    }

    #[test]
    fn impossible_operations_fail_and_the_others_are_applied() {
        let mut kernel = MemoryKernel::default();
        let batch = [row(), device(), Op::CreateNamespace, device(), row()];
        let failures = kernel.apply(&id("a"), &batch);
        assert_eq!(failed(&failures), [0, 1]);
        assert_eq!(failures[0].error, InjectedError::NoDevice.on(row()));
        assert_eq!(failures[1].error, KernelError::NoNamespace(id("a")));
        assert_eq!(kernel.actual(&id("a")).segments[&vni()].fdb.len(), 1);
        assert_eq!(kernel.take_applied(), batch[2..]);
        let failures = kernel.apply(&id("b"), &[Op::CreateNamespace, device()]);
        assert_eq!(failures[0].error, KernelError::VniTaken(vni()));
        assert_eq!(kernel.networks().unwrap(), [id("a"), id("b")].into());
        assert!(kernel.apply(&id("a"), &[Op::RemoveNamespace]).is_empty());
        assert!(kernel.apply(&id("b"), &[device()]).is_empty());
    }

    #[test]
    fn injected_errors_are_returned() {
        let mut kernel = MemoryKernel::default();
        let hand = kernel.clone();
        let batch = [Op::CreateNamespace, device(), row()];
        hand.fail_calls(1, InjectedError::NoMemory);
        let failures = kernel.apply(&id("a"), &batch);
        assert_eq!(failed(&failures), [0, 1, 2]);
        assert_eq!(failures[2].error, InjectedError::NoMemory.on(row()));
        assert_eq!(hand.actual(&id("a")), Actual::default());
        kernel.apply(&id("a"), &batch);
        hand.fail_ops(2, InjectedError::Exists);
        assert_eq!(failed(&kernel.apply(&id("a"), &batch)), [0, 1]);
        hand.fail_matching_with(InjectedError::NoMemory, |op| {
            matches!(op, Op::SetFdb { .. })
        });
        assert_eq!(failed(&kernel.apply(&id("a"), &batch)), [2]);
        hand.fail_dump(InjectedError::Interrupted.on("dump"));
        hand.fail_underlay_mtu(InjectedError::NoDevice.on("192.0.2.1"));
        assert!(kernel.dump(&id("a")).is_err());
        assert!(kernel.underlay_mtu(IpAddr::from([192, 0, 2, 1])).is_err());
        assert!(kernel.dump(&id("a")).is_ok());
        hand.clear_failures();
        assert_eq!(kernel.apply(&id("a"), &batch), []);
    }
}
