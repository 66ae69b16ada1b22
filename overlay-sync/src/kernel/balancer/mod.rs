//! Load balancing in the namespace of a network, with IPVS if the kernel has it and nftables otherwise.
//!
//! The part that picks a target for each connection is called the *selector*. Both selectors keep all frontends and
//! their targets in the kernel, marked as ours. A restarted process reads them back and changes only what differs.

mod bridge_addresses;
mod clients;
mod interface;
mod ipvs;
#[cfg(test)]
pub(crate) mod memory;
pub(crate) mod mss;
mod nftables;
mod ranges;
mod resets;
mod retries;
mod selector;
mod source_nat;
mod uplink;

use std::collections::{BTreeMap, BTreeSet};

use std::io;
use std::path::Path;

use networkdb::NetworkId;

use self::bridge_addresses::{addresses, change_addresses};
pub use self::interface::{Balancer, BalancerState, INDEX_MIN};
use self::ipvs::Ipvs;
use self::nftables::Nftables;
use self::ranges::{Change, Ranges};
pub use self::retries::forgo_second_attempt;
use self::selector::{Place, TargetSelector};
use self::source_nat::SourceNat;
use self::uplink::Uplinks;
use super::host::uplink::UplinkNumber;
use super::nft::netlink::INET;
use super::nft::{self, generation};
use super::overlay::devices::OpenNamespace;
use super::sys::netns::{self, NamespaceId, Namespaces};
use super::sys::socket::{RequestError, Socket};
use super::{KernelError, OpFailure};
use crate::service::plan::ServiceOp;
use crate::service::{
    Frontend, PortScopes, Published, ReturnPaths, Scheduler, Standby, Target, VirtualService,
};

/// Kernel facility that selects targets.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum BalancerKind {
    /// IP Virtual Server.
    Ipvs,
    /// nftables.
    Nftables,
}

/// Reason why a kind of balancer cannot be used on this host.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unavailable(String);

/// Balancer that uses the kernel of this host.
#[derive(Debug)]
pub struct KernelBalancer {
    host: Socket,
    namespaces: Namespaces,
    in_use: BTreeMap<NetworkId, OpenNamespace>,
    /// Namespaces from which the leftovers of `other_selector` have been removed.
    cleared: BTreeSet<NamespaceId>,
    /// Cached table of source addresses of each namespace. The cache includes our own changes since the last read.
    source_nat: BTreeMap<NamespaceId, SourceNat>,
    /// Standby targets by network.
    standby: BTreeMap<NetworkId, Standby>,
    selector: Box<dyn TargetSelector>,
    other_selector: Box<dyn TargetSelector>,
    /// Last result of [`TargetSelector::fingerprint`] for each namespace. An entry is removed when this balancer reads
    /// or changes the services of the namespace.
    fingerprints: BTreeMap<NamespaceId, u64>,
    uplinks: Uplinks,
    host_id: NamespaceId,
}

impl BalancerKind {
    /// Checks that this host supports this kind of balancer.
    pub fn check_support(self) -> Result<(), Unavailable> {
        let outcome = match self {
            Self::Ipvs => ipvs::check_support(None),
            Self::Nftables => Nftables::check_support(None),
        };
        outcome.map_err(|error| Unavailable(error.to_string()))
    }
}

impl KernelBalancer {
    /// Opens the netlink socket. `dir` must be the directory of [`NetlinkKernel`](super::netlink::NetlinkKernel).
    pub fn new(dir: &Path, kind: BalancerKind) -> io::Result<Self> {
        let (selector, other_selector): (Box<dyn TargetSelector>, Box<dyn TargetSelector>) =
            match kind {
                BalancerKind::Ipvs => (Box::new(Ipvs), Box::<Nftables>::default()),
                BalancerKind::Nftables => (Box::<Nftables>::default(), Box::new(Ipvs)),
            };
        Ok(Self {
            host: Socket::open()?,
            namespaces: Namespaces::new(dir),
            in_use: BTreeMap::new(),
            cleared: BTreeSet::new(),
            source_nat: BTreeMap::new(),
            standby: BTreeMap::new(),
            selector,
            other_selector,
            fingerprints: BTreeMap::new(),
            uplinks: Uplinks::default(),
            host_id: netns::id_of(&netns::current()?)?,
        })
    }

    /// Excludes packets of tunnels from connection tracking on this host while ports are published. `port` is the UDP
    /// port of all VXLAN devices.
    pub fn set_tunnel_port(&mut self, port: u16) {
        self.uplinks.rules.tunnel_port = Some(port);
    }

    /// Removes our rules and links on the host, for all networks.
    pub fn clear_host(&mut self) -> Result<(), KernelError> {
        let cleared = self.uplinks.clear_host(&mut self.host);
        cleared.map_err(|error| refused("remove the rules of published ports".to_owned(), &error))
    }

    /// Opens the namespace of a network. Returns false if it does not exist.
    fn open_namespace(&mut self, network: &NetworkId) -> io::Result<bool> {
        let id = self.namespaces.id(network)?;
        let known = self.in_use.get(network).map(|namespace| namespace.id);
        if known != id {
            self.in_use.remove(network);
            if id.is_some()
                && let Some(namespace) = OpenNamespace::new(&self.namespaces, network)?
            {
                self.in_use.insert(network.clone(), namespace);
            }
        }
        Ok(self.in_use.contains_key(network))
    }

    /// Runs `work` with the namespace of a network. Returns `T::default()` if the namespace does not exist.
    fn with<T: Default>(
        &mut self,
        network: &NetworkId,
        operation: &str,
        work: impl FnOnce(&mut Self, &mut OpenNamespace) -> Result<T, RequestError>,
    ) -> Result<T, KernelError> {
        let to_error =
            |error: RequestError| refused(format!("{operation} of network {network}"), &error);
        self.open_namespace(network)
            .map_err(|error| to_error(error.into()))?;
        let Some(mut namespace) = self.in_use.remove(network) else {
            return Ok(T::default());
        };
        let outcome = work(self, &mut namespace);
        self.in_use.insert(network.clone(), namespace);
        outcome.map_err(to_error)
    }

    /// Removes state that the other selector has left in a namespace.
    fn remove_leftovers(&mut self, namespace: &OpenNamespace) -> Result<(), RequestError> {
        if !self.cleared.contains(&namespace.id) {
            self.other_selector.clear(namespace.file())?;
            nft::remove(Some(namespace.file()), INET, &[self.other_selector.table()])?;
            self.cleared.insert(namespace.id);
        }
        Ok(())
    }

    /// Takes the table of source addresses out of the cache. Reads the kernel instead if the table is not cached, or if
    /// another program has changed rules.
    fn take_source_nat(&mut self, namespace: &OpenNamespace) -> Result<SourceNat, RequestError> {
        if let Some(mut known) = self.source_nat.remove(&namespace.id)
            && known.read_at.is_current(namespace.file())?
        {
            return Ok(known);
        }
        SourceNat::read(namespace.file())
    }

    /// Returns how the second attempt of a connection gets its target.
    fn choice(&self, network: &NetworkId) -> retries::Choice<'_> {
        static NONE: Standby = Standby::new();
        (self.name() != Ipvs.name()).then(|| self.standby.get(network).unwrap_or(&NONE))
    }

    /// Returns the number of a network's uplink, or the default number if the network has no uplink.
    fn uplink(
        &mut self,
        network: &NetworkId,
        namespace: &mut OpenNamespace,
    ) -> Result<UplinkNumber, RequestError> {
        let number = self.uplinks.number((network, namespace))?;
        Ok(number.unwrap_or_default())
    }

    fn read_all(
        &mut self,
        network: &NetworkId,
        namespace: &mut OpenNamespace,
    ) -> Result<BalancerState, RequestError> {
        self.remove_leftovers(namespace)?;
        let source_nat = self.take_source_nat(namespace)?;
        let uplink = self.uplink(network, namespace)?;
        let mut held = BalancerState::default();
        held.config.addresses = addresses(namespace, network)?;
        let mut services = self.selector.read((namespace.file(), uplink))?;
        for (frontend, (_, service)) in &services {
            let fits = source_nat
                .spares
                .fit(*frontend, service, self.choice(network));
            held.unreachable.extend((!fits).then_some(*frontend));
        }
        let ranges = Ranges::read(namespace.file())?;
        let are_intact = ranges.are_intact(namespace.file())?;
        let first_index = services.values().map(|it| it.0 + 1).max();
        for ((first, range), index) in ranges.0.iter().zip(first_index.unwrap_or(INDEX_MIN)..) {
            let frontend = Frontend::Published(*first);
            let is_single_too = services
                .insert(frontend, (index, range.service.clone()))
                .is_some();
            held.unreachable
                .extend((is_single_too || !are_intact).then_some(frontend));
        }
        let is_as_long = |port: &Published, uplinks: &Uplinks| {
            uplinks
                .scope(network, *port)
                .is_none_or(|it| it.last == ranges.0.get(port).map(|it| it.last))
        };
        let has_published = services
            .keys()
            .any(|frontend| matches!(frontend, Frontend::Published(_)));
        let published = match has_published {
            true => self.uplinks.read(&mut self.host, (network, namespace))?,
            false => BTreeSet::new(),
        };
        let selects = services.is_empty() || self.selector.are_rules_intact(namespace.file())?;
        for (frontend, (index, service)) in services {
            let is_intact = match &frontend {
                Frontend::Address(ip) => selects && source_nat.translates(*ip),
                Frontend::Published(port) => {
                    // A port on standby is still forwarded into another network, so this network may have no uplink
                    // yet.
                    let scope = self.uplinks.scope(network, *port);
                    (published.contains(port) || scope.is_some_and(|it| it.stands_by))
                        && is_as_long(port, &self.uplinks)
                        && source_nat.publishes(uplink.inner(port.is_v6))
                }
            };
            held.indices.insert(frontend, index);
            if !is_intact {
                held.unreachable.insert(frontend);
            }
            held.config.services.insert(frontend, service);
        }
        held.config.sources = source_nat.sources.clone();
        self.source_nat.insert(namespace.id, source_nat);
        self.fingerprints.remove(&namespace.id);
        Ok(held)
    }

    fn apply_all(
        &mut self,
        network: &NetworkId,
        namespace: &mut OpenNamespace,
        ops: &[ServiceOp],
    ) -> Result<Vec<(usize, RequestError)>, RequestError> {
        self.remove_leftovers(namespace)?;
        let mut failures = self.prepare(network, namespace, ops)?;
        let failed: BTreeSet<usize> = failures.iter().map(|(at, _)| *at).collect();
        let pending = ops
            .iter()
            .enumerate()
            .filter(|(at, _)| !failed.contains(at));
        let last = |port| self.uplinks.scope(network, port).map(|it| it.last);
        let change = Change::new(
            Ranges::read(namespace.file())?,
            pending,
            last,
            self.supports_zero_weight(),
        );
        let uplink = self.uplink(network, namespace)?;
        let place = (network, &*namespace, uplink);
        // IPVS forgets connections with their target, so they are listed before. That can take long, so the targets
        // drain first.
        if !change.ended.is_empty() {
            let additions = Vec::from_iter(ops.iter().filter(|it| !it.is_removal()).cloned());
            // An operation that fails is repeated below.
            self.change_rules(place, &additions, &change.draining())?;
            change.write(namespace.file())?;
        }
        let cut = resets::list(namespace.file(), &change.ended)?;
        let [first, last] = change.for_selector();
        failures.extend(self.change_rules(place, ops, &first)?);
        change.apply(namespace.file())?;
        failures.extend(self.change_rules(place, &[], &last)?);
        resets::provoke(namespace.file(), &change.ended, &cut);
        self.fingerprints.remove(&namespace.id);
        let failed: BTreeSet<usize> = failures.iter().map(|(at, _)| *at).collect();
        let (positions, ports) = select_ports(ops, |at, op| {
            !failed.contains(&at)
                && matches!(op, ServiceOp::Set(_, it) if it.targets.values().any(|it| *it > 0))
        });
        if let Err(error) = self
            .uplinks
            .take_over(&mut self.host, (network, namespace), &ports)
        {
            failures.extend(positions.into_iter().map(|at| (at, error.clone())));
        }
        let (positions, ports) = select_ports(ops, |_, op| matches!(op, ServiceOp::Remove(_)));
        if !ports.is_empty()
            && let Err(error) = self
                .uplinks
                .withdraw(&mut self.host, (network, namespace), &ports)
        {
            failures.extend(positions.into_iter().map(|at| (at, error.clone())));
        }
        let is_late = |op: &ServiceOp| matches!(op, ServiceOp::RemoveAddress(..));
        failures.extend(change_addresses(namespace, network, ops, is_late)?);
        failures.sort_by_key(|(at, _)| *at);
        Ok(failures)
    }

    /// Applies operations that must precede the selection of targets.
    fn prepare(
        &mut self,
        network: &NetworkId,
        namespace: &mut OpenNamespace,
        ops: &[ServiceOp],
    ) -> Result<Vec<(usize, RequestError)>, RequestError> {
        let is_early = |op: &ServiceOp| matches!(op, ServiceOp::AddAddress(..));
        let mut failures = change_addresses(namespace, network, ops, is_early)?;
        let (positions, ports) = select_ports(ops, |_, op| matches!(op, ServiceOp::Set(..)));
        if !ports.is_empty() {
            let failed = self
                .uplinks
                .publish(&mut self.host, (network, namespace), &ports);
            failures.extend(failed.into_iter().map(|(at, error)| (positions[at], error)));
        }
        Ok(failures)
    }

    /// Applies the changes of source addresses in `ops`, and passes the operations in `sent` to the selector. Each item
    /// of `sent` carries its position in the whole batch. Returns the position and error of each failed operation.
    fn change_rules(
        &mut self,
        (network, namespace, uplink): (&NetworkId, &OpenNamespace, UplinkNumber),
        ops: &[ServiceOp],
        sent: &[(usize, ServiceOp)],
    ) -> Result<Vec<(usize, RequestError)>, RequestError> {
        let place = (namespace.file(), uplink);
        let (positions, sent): (Vec<usize>, Vec<ServiceOp>) = sent.iter().cloned().unzip();
        let locate = |all: Vec<(usize, RequestError)>| {
            all.into_iter()
                .map(|(at, error)| (positions[at], error))
                .collect()
        };
        if !ops.iter().chain(&sent).any(source_nat::is_concerned) {
            return match &sent[..] {
                [] => Ok(Vec::new()),
                sent => self.selector.apply(place, "", sent).map(locate),
            };
        }
        let mut source_nat = self.take_source_nat(namespace)?;
        source_nat.repair(namespace.file())?;
        let mut script = source_nat.script(uplink, ops.iter());
        script += &source_nat.spares.script(&sent, self.choice(network));
        let failures = self.selector.apply(place, &script, &sent)?;
        self.source_nat.insert(namespace.id, source_nat);
        Ok(locate(failures))
    }
}

impl Balancer for KernelBalancer {
    fn name(&self) -> &'static str {
        self.selector.name()
    }

    fn supports_zero_weight(&self) -> bool {
        self.selector.supports_zero_weight()
    }

    fn unsupported_reason(&self, service: &VirtualService) -> Option<&'static str> {
        self.selector.unsupported_reason(service)
    }

    fn read(&mut self, network: &NetworkId) -> Result<BalancerState, KernelError> {
        self.with(network, "read the services", |balancer, namespace| {
            balancer.read_all(network, namespace)
        })
    }

    fn apply(&mut self, network: &NetworkId, ops: &[ServiceOp]) -> Vec<OpFailure> {
        let is_there = self.open_namespace(network).unwrap_or_default();
        let outcome = self.with(network, "change the services", |balancer, namespace| {
            balancer.apply_all(network, namespace, ops)
        });
        let all = |error: &KernelError| {
            let failure = |index| OpFailure {
                index,
                error: error.clone(),
            };
            (0..ops.len()).map(failure).collect()
        };
        match outcome {
            Ok(_) if !is_there => all(&KernelError::NoNamespace(network.clone())),
            Ok(failures) => {
                let failure = |(index, error): (usize, RequestError)| OpFailure {
                    index,
                    error: refused(format!("{} of network {network}", ops[index]), &error),
                };
                failures.into_iter().map(failure).collect()
            }
            Err(error) => all(&error),
        }
    }

    fn connections(
        &mut self,
        network: &NetworkId,
    ) -> Result<BTreeMap<(Frontend, Target), u64>, KernelError> {
        self.with(network, "count the connections", |balancer, namespace| {
            let uplink = balancer.uplink(network, namespace)?;
            let mut counts = balancer.selector.connections((namespace.file(), uplink))?;
            counts.extend(Ranges::read(namespace.file())?.connections(namespace.file())?);
            Ok(counts)
        })
    }

    fn clear(&mut self, network: &NetworkId) -> Result<(), KernelError> {
        let cleared = self.with(network, "remove the services", |balancer, namespace| {
            balancer
                .uplinks
                .clear(&mut balancer.host, (network, namespace))?;
            clients::set(namespace, None, false, false)?;
            balancer.selector.clear(namespace.file())?;
            balancer.other_selector.clear(namespace.file())?;
            balancer.source_nat.remove(&namespace.id);
            let selector = balancer.selector.table();
            let other_selector = balancer.other_selector.table();
            let tables = [selector, other_selector, source_nat::TABLE, ranges::TABLE];
            nft::remove(Some(namespace.file()), INET, &tables)?;
            balancer.cleared.insert(namespace.id);
            let leftovers = addresses(namespace, network)?.into_iter();
            let leftovers = leftovers.flat_map(|(vni, ips)| {
                ips.into_iter()
                    .map(move |ip| ServiceOp::RemoveAddress(vni, ip))
            });
            let ops: Vec<ServiceOp> = leftovers.collect();
            let failures = change_addresses(namespace, network, &ops, |_| true)?;
            let first = failures.into_iter().next();
            first.map_or(Ok(()), |(_, error)| Err(error))
        });
        // An open handle would keep the kernel from deleting the namespace.
        self.in_use.remove(network);
        self.uplinks.scopes.remove(network);
        self.standby.remove(network);
        cleared
    }

    /// Returns true for round robin, and for source hashing unless the selector is IPVS. Ranges always use the hash of
    /// nftables. IPVS has a different hash, so a client would get one target for a range and another for single ports.
    fn has_ranges(&self, scheduler: Scheduler) -> bool {
        scheduler == Scheduler::RoundRobin
            || scheduler == Scheduler::SourceHash && self.name() != Ipvs.name()
    }

    fn set_port_scopes(&mut self, network: &NetworkId, scopes: &PortScopes) {
        self.uplinks.scopes.insert(network.clone(), scopes.clone());
    }

    fn set_standby(&mut self, network: &NetworkId, standby: &Standby) -> Vec<Frontend> {
        let Some(held) = self.choice(network) else {
            return Vec::new();
        };
        let all = held.keys().chain(standby.keys());
        let changed = all.filter(|it| held.get(it) != standby.get(it));
        let changed = changed.copied().collect();
        self.standby.insert(network.clone(), standby.clone());
        changed
    }

    fn set_return_paths(
        &mut self,
        network: &NetworkId,
        paths: Option<&ReturnPaths>,
        partial: bool,
    ) -> Result<(), KernelError> {
        self.with(network, "route replies to the clients", |it, namespace| {
            clients::set(namespace, paths, partial, it.name() == Ipvs.name())
        })
    }

    fn is_own_change(&self, network: Option<&NetworkId>, generation: u32) -> bool {
        let namespace = match network {
            Some(network) => self.in_use.get(network).map(|namespace| namespace.id),
            None => Some(self.host_id),
        };
        namespace.is_some_and(|namespace| generation::is_own(namespace, generation))
    }

    fn has_unreported_change(&mut self, network: &NetworkId) -> Option<bool> {
        let Some(namespace) = self.in_use.get(network) else {
            return Some(false);
        };
        let found = self.selector.fingerprint(namespace.file())?;
        let before = self.fingerprints.insert(namespace.id, found);
        Some(before.is_some_and(|before| before != found))
    }
}

/// Finds the operations that set or remove a published port and that `is_selected` accepts. Returns two parallel lists:
/// the positions of these operations, and their ports.
fn select_ports(
    ops: &[ServiceOp],
    is_selected: impl Fn(usize, &ServiceOp) -> bool,
) -> (Vec<usize>, Vec<Published>) {
    let selected = ops.iter().enumerate().filter_map(|(at, op)| {
        let (ServiceOp::Set(Frontend::Published(port), _)
        | ServiceOp::Remove(Frontend::Published(port))) = op
        else {
            return None;
        };
        is_selected(at, op).then_some((at, *port))
    });
    selected.unzip()
}

/// Converts a failed request to a [`KernelError`]. Unlike `kernel_error`, does not read `EXFULL` as a full bridge.
fn refused(operation: String, error: &RequestError) -> KernelError {
    KernelError::Refused {
        operation,
        reason: error.to_string(),
        errno: error.errno,
    }
}
