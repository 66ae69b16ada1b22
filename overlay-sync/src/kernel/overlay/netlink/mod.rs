//! Access to the kernel of this host over netlink.

mod carrier;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use networkdb::NetworkId;
use rustix::io::Errno;
use tokio::sync::mpsc::Sender;

use super::devices::{Carrier, DeviceError, OpenNamespace};
use super::interfaces;
use super::monitor::{Monitor, Unreported};
use crate::kernel::fast_path::{FastPath, KernelFastPath};
use crate::kernel::firewall::rules::{has_tables, take_refused};
use crate::kernel::firewall::{Firewall, RefusedPacket, Rules, Tunnels};
use crate::kernel::sys::links::{self, Link, vxlan_name};
use crate::kernel::sys::mounts::are_private;
use crate::kernel::sys::netns::Namespaces;
use crate::kernel::sys::settings::Settings;
use crate::kernel::sys::socket::{RequestError, Socket, kernel_error};
use crate::kernel::sys::{addresses, rows};
use crate::kernel::wireguard::WireGuard;
use crate::kernel::{
    Actual, ActualSegment, Device, DeviceFault, FdbRow, Interface, Kernel, KernelError,
    NamespaceFault, Notification, Op, OpFailure,
};
use crate::model::vni::Vni;
use crate::shim::{Entry, Shim};

/// Kernel of this host, accessed over netlink. The host's namespace is that of the thread that created this value.
///
/// Requires `CAP_NET_ADMIN` and `CAP_SYS_ADMIN`, see [`check`](super::check::check).
#[derive(Debug)]
pub struct NetlinkKernel {
    host: Socket,
    namespaces: Namespaces,
    /// Namespaces of the networks used in this run. Their devices are in use.
    in_use: BTreeMap<NetworkId, OpenNamespace>,
    monitor: Option<Monitor>,
    /// The tunnel address, if no interface of this host has it.
    translated: Option<IpAddr>,
    /// The last known MTU of the interface with the tunnel address. It is used while no interface has that address.
    last_mtu: Option<u32>,
    /// Devices and rows for the firewall. `None` until [`Self::firewall`] is called.
    tunnels: Option<Tunnels>,
    /// The WireGuard device; `None` until [`Self::wireguard`] is called.
    wireguard: Option<WireGuard>,
    /// The fast path; `None` until [`Self::set_fast_path`] is called.
    fast_path: Option<KernelFastPath>,
}

impl NetlinkKernel {
    /// Opens the netlink socket. `dir` holds the namespaces of networks, by default [`DIR`](crate::kernel::netns::DIR); it is
    /// created when needed.
    pub fn new(dir: &Path) -> io::Result<Self> {
        Ok(Self {
            host: Socket::open()?,
            namespaces: Namespaces::new(dir),
            in_use: BTreeMap::new(),
            monitor: None,
            translated: None,
            last_mtu: None,
            tunnels: None,
            wireguard: None,
            fast_path: None,
        })
    }

    /// Opens the netlink socket and reports changes to the devices and rows of all networks used in this run, including
    /// changes made through this value. If the queue is full, lost notifications are replaced by one
    /// [`Notification::Network`].
    pub fn with_notifications(dir: &Path, notifications: Sender<Notification>) -> io::Result<Self> {
        Ok(Self {
            monitor: Some(Monitor::start(notifications)?),
            ..Self::new(dir)?
        })
    }

    /// Passes the namespaces to a shim, so that they outlive this process. `held` are the entries that the shim holds.
    /// A namespace among them that is no longer mounted is mounted again.
    #[must_use]
    pub fn with_shim(mut self, shim: Shim, held: &[Entry]) -> Self {
        self.namespaces.restore(shim, held);
        self
    }

    /// Declares that a router translates the tunnel address to one of this host (1:1 NAT). The routes then select the source
    /// address of VXLAN packets.
    #[must_use]
    pub fn behind_nat(mut self, announced: IpAddr) -> Self {
        self.translated = Some(announced);
        self
    }

    /// Turns the fast path on for the address and the port of VXLAN. With `None`, the reconciler removes the fast path
    /// of an earlier run.
    pub fn set_fast_path(&mut self, tunnel: Option<SocketAddr>) -> io::Result<()> {
        self.fast_path = Some(KernelFastPath::new(self.namespaces.clone(), tunnel)?);
        Ok(())
    }

    /// Returns the firewall of this host, which tracks the devices and rows from now on. It starts with the devices and
    /// rows that an earlier run has left.
    pub fn firewall(&mut self) -> Firewall {
        let tunnels = self.tunnels.get_or_insert_default();
        let plain = Carrier::Host {
            translated: self.translated,
        };
        for network in self.namespaces.list().unwrap_or_default() {
            // Errors are ignored here, because the data path reports a namespace that cannot be read.
            if let Ok(Some(mut namespace)) = OpenNamespace::new(&self.namespaces, &network)
                && let Ok(segments) = read_segments(&mut namespace, &network, &plain)
            {
                tunnels.set(&network, &segments);
            }
        }
        Firewall::new(tunnels.clone())
    }

    /// Returns the path of a network's namespace, for programs such as `nsenter --net=FILE`. The file need not exist.
    #[must_use]
    pub fn namespace_path(&self, network: &NetworkId) -> PathBuf {
        self.namespaces.path(network)
    }

    /// Opens a network's namespace; returns `None` if it does not exist. An unmounted namespace stays open.
    fn namespace(
        &mut self,
        network: &NetworkId,
    ) -> Result<Option<&mut OpenNamespace>, KernelError> {
        let operation = || format!("open the namespace of network {network}");
        let to_error = |error: io::Error| kernel_error(operation(), error.into());
        let id = self.namespaces.id(network).map_err(to_error)?;
        let is_replaced = |namespace: &OpenNamespace| id.is_some_and(|id| id != namespace.id);
        if self.in_use.get(network).is_some_and(is_replaced)
            && let Some(mut old) = self.in_use.remove(network)
        {
            // Another program has mounted a new namespace, so clear the old one. An error means that the old namespace
            // no longer exists.
            drop(old.clear());
            self.unwatch(network);
        }
        if id.is_some() && !self.in_use.contains_key(network) {
            let namespace = OpenNamespace::new(&self.namespaces, network);
            if let Some(mut namespace) = namespace.map_err(to_error)? {
                let kept = self.namespaces.keep(network, namespace.file());
                kept.map_err(to_error)?;
                let is_up = namespace.set_up_loopback();
                let is_watched = is_up.and_then(|()| self.watch(network, &mut namespace));
                is_watched.map_err(|error| kernel_error(operation(), error))?;
                self.in_use.insert(network.clone(), namespace);
            }
        }
        Ok(self.in_use.get_mut(network))
    }

    /// Starts watching a namespace. Must run before anything in it is read.
    fn watch(
        &self,
        network: &NetworkId,
        namespace: &mut OpenNamespace,
    ) -> Result<(), RequestError> {
        if let Some(monitor) = &self.monitor {
            let sockets = Monitor::join(namespace.file())?;
            let links = links::list_all(&mut namespace.socket)?;
            let unreported = Unreported {
                namespaces: self.namespaces.clone(),
                id: namespace.id,
                settings: Settings::open(namespace.file())?,
            };
            monitor.add(network.clone(), sockets, links, unreported)?;
        }
        Ok(())
    }

    fn unwatch(&self, network: &NetworkId) {
        if let Some(monitor) = &self.monitor {
            monitor.remove(network);
        }
    }

    /// Applies an operation on a namespace or device.
    fn apply_single(&mut self, network: &NetworkId, op: &Op) -> Result<(), KernelError> {
        let to_error = |error| kernel_error(describe(network, op), error);
        match op {
            Op::CreateNamespace => {
                let is_mounted = self.namespaces.id(network).is_ok_and(|id| id.is_some());
                let created = match self.in_use.get(network).filter(|_| !is_mounted) {
                    Some(held) => self.namespaces.keep(network, held.file()),
                    None => self.namespaces.create(network),
                };
                created.map_err(|error| to_error(error.into()))?;
                let Some(namespace) = self.namespace(network)? else {
                    return Ok(());
                };
                // Correct the settings now, because devices inherit some of them when they are created.
                let faults = Settings::open(namespace.file())
                    .map(|settings| settings.wrong().into_iter().map(NamespaceFault::Setting));
                let faults = faults.map_err(|error| to_error(error.into()))?;
                self.repair(network, &faults.collect()).map_err(to_error)
            }
            Op::RepairNamespace(faults) => self.repair(network, faults).map_err(to_error),
            Op::RemoveNamespace => {
                if let Some(namespace) = self.namespace(network)? {
                    namespace.clear().map_err(to_error)?;
                }
                self.in_use.remove(network);
                self.unwatch(network);
                let removed = self.namespaces.remove(network);
                removed.map_err(|error| to_error(error.into()))
            }
            Op::SetDevice(device) => self.set_device(network, device),
            Op::RemoveDevice(vni) => {
                let Some(namespace) = self.namespace(network)? else {
                    return Ok(());
                };
                namespace.remove(network, *vni).map_err(to_error)
            }
            Op::SetPort { vni, index, .. } => {
                let Some(namespace) = self.namespace(network)? else {
                    return Err(KernelError::NoNamespace(network.clone()));
                };
                namespace.set_port(network, *vni, *index).map_err(to_error)
            }
            Op::SetFdb { .. }
            | Op::RemoveFdb { .. }
            | Op::SetNeighbour { .. }
            | Op::RemoveNeighbour { .. }
            | Op::Unlearn { .. } => Ok(()),
        }
    }

    /// Repairs defects of a namespace in use.
    fn repair(
        &mut self,
        network: &NetworkId,
        faults: &BTreeSet<NamespaceFault>,
    ) -> Result<(), RequestError> {
        let Some(namespace) = self.in_use.get_mut(network) else {
            return Ok(());
        };
        let settings = Settings::open(namespace.file())?;
        for fault in faults {
            match fault {
                NamespaceFault::Unmounted => self.namespaces.keep(network, namespace.file())?,
                NamespaceFault::LoopbackDown => namespace.set_up_loopback()?,
                NamespaceFault::Setting(key) => settings.restore(key)?,
            }
        }
        Ok(())
    }

    fn set_device(&mut self, network: &NetworkId, device: &Device) -> Result<(), KernelError> {
        self.namespace(network)?;
        let carrier = self.carrier(network)?;
        let Some(mut namespace) = self.in_use.remove(network) else {
            return Err(KernelError::NoNamespace(network.clone()));
        };
        let free_vni = || remove_leftover(&self.namespaces, &self.in_use, network, device);
        let outcome = namespace.set(&mut self.host, network, device, &carrier, free_vni);
        self.in_use.insert(network.clone(), namespace);
        outcome.map_err(|error| match error {
            DeviceError::Taken => KernelError::VniTaken(device.vni),
            DeviceError::Refused(error) => {
                kernel_error(describe(network, &Op::SetDevice(device.clone())), error)
            }
        })
    }

    /// Applies operations on rows. `first` is the position of `ops[0]` in the caller's batch.
    fn apply_rows(
        &mut self,
        network: &NetworkId,
        ops: &[Op],
        first: usize,
    ) -> Result<Vec<OpFailure>, KernelError> {
        let Some(namespace) = self.namespace(network)? else {
            return Err(KernelError::NoNamespace(network.clone()));
        };
        let vxlans = namespace.vxlans(network);
        let vxlans = vxlans.map_err(|error| kernel_error(describe(network, &ops[0]), error))?;
        let mut failures = BTreeMap::new();
        let mut sent = Vec::with_capacity(ops.len());
        for (at, op) in ops.iter().enumerate() {
            match rows::segment(op).and_then(|vni| vxlans.get(&vni)) {
                Some(link) => {
                    if let Op::SetFdb { vni, mac, .. } = op
                        && namespace.groups.remove(&(*vni, *mac))
                    {
                        sent.push((at, link.index, Some(*mac)));
                    }
                    sent.push((at, link.index, None));
                }
                // Without the device, its rows are gone already.
                None if op.is_removal() => {}
                None => {
                    failures.insert(at, Errno::NODEV.into());
                }
            }
        }
        let requests = sent.iter();
        let requests = requests.filter_map(|(at, link, group)| match group {
            Some(mac) => Some(rows::remove_fdb(*link, *mac)),
            None => rows::request(*link, &ops[*at]),
        });
        namespace.socket.batch(requests, |position, error| {
            failures.insert(sent[position].0, error);
        });
        namespace.announce_rows(network, ops);
        let failures = failures.into_iter().map(|(at, error)| OpFailure {
            index: first + at,
            error: kernel_error(describe(network, &ops[at]), error),
        });
        Ok(failures.collect())
    }

    fn read(&mut self, network: &NetworkId) -> Result<Actual, KernelError> {
        let carrier = self.carrier(network)?;
        let is_mounted = self.namespaces.id(network).is_ok_and(|id| id.is_some());
        let Some(namespace) = self.namespace(network)? else {
            return Ok(Actual::default());
        };
        let mut read = || {
            let settings = Settings::open(namespace.file())?;
            let wrong = settings.wrong().into_iter().map(NamespaceFault::Setting);
            let mut faults: BTreeSet<NamespaceFault> = wrong.collect();
            if !is_mounted {
                faults.insert(NamespaceFault::Unmounted);
            }
            if !namespace.is_loopback_up()? {
                faults.insert(NamespaceFault::LoopbackDown);
            }
            let mut segments = read_segments(namespace, network, &carrier)?;
            if !settings.are_writable() {
                for segment in segments.values_mut() {
                    segment.faults.remove(&DeviceFault::WrongSettings);
                }
            }
            Ok(Actual {
                has_namespace: true,
                faults,
                locked_settings: settings.locked(),
                segments,
            })
        };
        let to_error = |error| kernel_error(read_operation(network), error);
        read().map_err(to_error)
    }
}

impl Kernel for NetlinkKernel {
    fn dump(&mut self, network: &NetworkId) -> Result<Actual, KernelError> {
        let actual = self.read(network)?;
        if let Some(tunnels) = &self.tunnels {
            tunnels.set(network, &actual.segments);
        }
        Ok(actual)
    }

    fn interfaces(&mut self, network: &NetworkId) -> Result<BTreeMap<u32, Interface>, KernelError> {
        let Some(namespace) = self.namespace(network)? else {
            return Ok(BTreeMap::new());
        };
        let found = interfaces::list(&mut namespace.socket, network);
        found.map_err(|error| kernel_error(read_operation(network), error))
    }

    fn apply(&mut self, network: &NetworkId, ops: &[Op]) -> Vec<OpFailure> {
        let mut failures = Vec::new();
        let is_row = |op: &Op| rows::segment(op).is_some();
        let mut first = 0;
        // Consecutive operations on rows are sent together.
        for run in ops.chunk_by(|a, b| is_row(a) && is_row(b)) {
            let applied = match run {
                [op] if !is_row(op) => self.apply_single(network, op).map(|()| Vec::new()),
                rows => self.apply_rows(network, rows, first),
            };
            match applied {
                Ok(found) => failures.extend(found),
                Err(error) => failures.extend((first..first + run.len()).map(|index| OpFailure {
                    index,
                    error: error.clone(),
                })),
            }
            first += run.len();
        }
        if let Some(tunnels) = &self.tunnels {
            let failed: BTreeSet<usize> = failures.iter().map(|failure| failure.index).collect();
            let done = (0..).zip(ops).filter(|(at, _)| !failed.contains(at));
            tunnels.apply(network, done.map(|(_, op)| op));
        }
        failures
    }

    fn namespace_path(&self, network: &NetworkId) -> PathBuf {
        self.namespaces.path(network)
    }

    fn namespace_path_on_host(&self, network: &NetworkId) -> PathBuf {
        let path = self.namespaces.path(network);
        match path.parent().and_then(are_private) {
            Some(true) => format!("/proc/{}/root{}", std::process::id(), path.display()).into(),
            Some(false) | None => path,
        }
    }

    fn networks(&mut self) -> Result<BTreeSet<NetworkId>, KernelError> {
        let found = self.namespaces.list();
        if let (Some(tunnels), Ok(found)) = (&self.tunnels, &found) {
            tunnels.retain(|network| found.contains(network) || self.in_use.contains_key(network));
        }
        found.map_err(|error| kernel_error("list namespaces".to_owned(), error.into()))
    }

    fn smallest_port(&mut self, network: &NetworkId) -> Result<Option<(u32, String)>, KernelError> {
        let Some(namespace) = self.namespace(network)? else {
            return Ok(None);
        };
        let ports = namespace.ports(network).map_err(|error| {
            kernel_error(format!("read the interfaces of network {network}"), error)
        })?;
        Ok(ports.into_iter().map(|port| (port.mtu, port.name)).min())
    }

    fn underlay_mtu(&mut self, local: IpAddr) -> Result<u32, KernelError> {
        let operation = format!("read the MTU of the interface with {local}");
        let is_translated = self.translated.is_some();
        let found =
            addresses::underlay_mtu(&mut self.host, local, is_translated, &mut self.last_mtu);
        found.map_err(|error| kernel_error(operation, error))
    }

    fn set_encrypted(
        &mut self,
        network: &NetworkId,
        is_encrypted: bool,
    ) -> Result<(), KernelError> {
        self.select_carrier(network, is_encrypted)
    }

    fn set_poll_period(&mut self, period: Duration) {
        if let Some(monitor) = &self.monitor {
            monitor.set_period(period);
        }
    }

    fn fast_path(&mut self) -> Option<&mut dyn FastPath> {
        Some(self.fast_path.as_mut()?)
    }

    fn set_rules(&mut self, network: &NetworkId, rules: &Rules<'_>) -> Result<(), KernelError> {
        let set = self.namespace(network)?.map(|it| it.set_rules(rules));
        let to_error = |error| kernel_error(format!("isolate network {network}"), error);
        set.unwrap_or(Ok(())).map_err(to_error)
    }

    fn has_rules(&mut self, network: &NetworkId) -> Result<bool, KernelError> {
        let found = self.namespace(network)?.map(|it| has_tables(it.file()));
        let to_error = |error| kernel_error(read_operation(network), error);
        found.unwrap_or(Ok(false)).map_err(to_error)
    }

    fn take_refused(&mut self, network: &NetworkId) -> Result<Vec<RefusedPacket>, KernelError> {
        let taken = self.namespace(network)?.map(|it| take_refused(it.file()));
        let to_error = |error| kernel_error(read_operation(network), error);
        taken.unwrap_or(Ok(Vec::new())).map_err(to_error)
    }

    fn set_flooding(
        &mut self,
        (network, vni): (&NetworkId, Vni),
        hosts: &BTreeSet<IpAddr>,
        is_partial: bool,
    ) -> Result<(), KernelError> {
        // Without the namespace or the device, do nothing. The next full sync sets the flooding.
        let Some(OpenNamespace { socket, .. }) = self.namespace(network)? else {
            return Ok(());
        };
        let set = links::get_named(socket, &vxlan_name(vni)).and_then(|link| {
            link.map_or(Ok(()), |it| {
                rows::set_flooding(socket, it.index, hosts, is_partial)
            })
        });
        set.map_err(|error| kernel_error(format!("send the multicast of network {network}"), error))
    }
}

/// Reads the segments of a network.
fn read_segments(
    namespace: &mut OpenNamespace,
    network: &NetworkId,
    carrier: &Carrier,
) -> Result<BTreeMap<Vni, ActualSegment>, RequestError> {
    let [vxlans, mut bridges] = [namespace.vxlans(network)?, namespace.bridges(network)?];
    let mut segments = BTreeMap::new();
    namespace.groups.clear();
    for (vni, link) in vxlans {
        let bridge = bridges.remove(&vni);
        // An unusable device is reported as missing: it will be created again and lose its rows.
        let Some(mut device) = namespace.device(&link, vni, carrier)? else {
            segments.insert(vni, ActualSegment::default());
            continue;
        };
        let mut faults = faults(&link, bridge.as_ref(), &device);
        if let Some(bridge) = &bridge {
            let (gateways, lacks_link_local) = namespace.gateways(bridge)?;
            device.gateways = gateways.into_iter().collect();
            faults.extend(lacks_link_local.then_some(DeviceFault::NoLinkLocal));
        }
        let (fdb, learned) = rows::fdb(&mut namespace.socket, link.index)?;
        let is_group = |row: &FdbRow| row.has_extras && row.vtep.is_unspecified();
        let groups = fdb.iter().filter(|(_, row)| is_group(row));
        namespace.groups.extend(groups.map(|(mac, _)| (vni, *mac)));
        let segment = ActualSegment {
            faults,
            device: Some(device),
            fdb,
            neighbours: rows::neighbours(&mut namespace.socket, link.index)?,
            learned,
        };
        segments.insert(vni, segment);
    }
    let without_vxlan = bridges.into_keys();
    segments.extend(without_vxlan.map(|vni| (vni, ActualSegment::default())));
    Ok(segments)
}

/// Returns the defects of a segment's devices.
fn faults(vxlan: &Link, bridge: Option<&Link>, device: &Device) -> BTreeSet<DeviceFault> {
    let mut checks = vec![
        (!vxlan.is_up, DeviceFault::VxlanDown),
        (vxlan.name != vxlan_name(device.vni), DeviceFault::Renamed),
        (bridge.is_none(), DeviceFault::NoBridge),
    ];
    if let Some(bridge) = bridge {
        let has_address = bridge.has_derived_address(device);
        checks.extend([
            (!bridge.is_up, DeviceFault::BridgeDown),
            (vxlan.master != bridge.index, DeviceFault::NotEnslaved),
            (vxlan.mtu != bridge.mtu, DeviceFault::MtuMismatch),
            (!has_address, DeviceFault::AddressMismatch),
            (bridge.has_wrong_options, DeviceFault::WrongOptions),
            (bridge.settings.are_wrong(), DeviceFault::WrongSettings),
        ]);
    }
    let present = checks.into_iter().filter(|(is_present, _)| *is_present);
    present.map(|(_, fault)| fault).collect()
}

/// Removes a device that blocks this VNI and port, if the device belongs to a network that is unused in this run.
/// Returns true if a device was removed.
fn remove_leftover(
    namespaces: &Namespaces,
    in_use: &BTreeMap<NetworkId, OpenNamespace>,
    network: &NetworkId,
    device: &Device,
) -> bool {
    let all = namespaces.list().unwrap_or_default();
    let unused = all
        .iter()
        .filter(|other| *other != network && !in_use.contains_key(*other));
    for other in unused {
        let Ok(Some(mut namespace)) = OpenNamespace::new(namespaces, other) else {
            continue;
        };
        let vxlans = namespace.vxlans(other).unwrap_or_default();
        let found = vxlans.get(&device.vni).and_then(Link::port);
        if found == Some(device.port) {
            let removed = namespace
                .socket
                .request(links::remove(vxlans[&device.vni].index));
            return removed.is_ok();
        }
    }
    false
}

fn read_operation(network: &NetworkId) -> String {
    format!("read the devices of network {network}")
}

/// Describes an operation and its network for error messages.
fn describe(network: &NetworkId, op: &Op) -> String {
    format!("{op} of network {network}")
}
