//! The WireGuard device of this host, which carries all encrypted networks.
//!
//! The device lives in its own namespace, where it has the only route. Its UDP socket is in the namespace of the host.
//! The VXLAN devices of encrypted networks have their sockets in the device's namespace. So if the device, route, key
//! or peer is missing, their packets have no path, and no unencrypted packet can reach them.
//!
//! Inside the tunnel, each host uses its ordinary tunnel address. So forwarding rows and probes are the same as in an
//! unencrypted network.
//!
//! `plan` compares the configuration with the device, and `device` maintains the link. `netlink` talks to the kernel's
//! WireGuard. If the kernel has none, `process` starts our own, and `control` talks to that. `restarts` repeats failed
//! handshakes. `paths`, `pings` and `relay` are the I/O of [`crate::relay`]. `trial` tests the tunnels before a network
//! depends on them.
//!
//! Tests: `encryption/networks.bats`, `encryption/wireguard.bats`, `vm/wireguard.bats`.

mod control;
mod device;
mod netlink;
mod paths;
mod pings;
mod plan;
mod process;
mod relay;
mod restarts;
mod trial;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use networkdb::NetworkId;
use networkdb::internal::identity::ExchangeKey;
use parking_lot::Mutex;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use wireguard_process::TUN;

use self::device::Device;
pub use self::process::run as run_process;
use self::restarts::Restarts;
use super::KernelError;
use super::sys::netns::{self, NamespaceId, Namespaces};
use super::sys::socket::{RequestError, kernel_error};
pub use crate::model::underlay::{PADDING, overhead};
use crate::pace::{Pace, Turn, is_large, merge_time};
use crate::relay::Topology;
use crate::relay::paths::{Path, Paths};

/// Interval between two checks of the link. Polling is needed, because no notification reports a change of the peers.
const PERIOD: Duration = Duration::from_secs(1);

/// Number of checks between two readings of the peers.
const PEER_CHECKS: u32 = 3;

/// Number of checks after which an unneeded device is removed. The delay covers the time after a start, when the
/// networks may not be known yet.
const UNUSED_CHECKS: u32 = 10;

/// Pause between two checks while waiting for a configuration.
const PAUSE: Duration = Duration::from_millis(20);
/// Number of checks after which the wait for a configuration ends.
const LOOKS: u32 = 150;

/// A public key.
pub type PublicKey = [u8; 32];

/// Desired state of the device.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Config {
    /// Key of this host.
    pub key: ExchangeKey,
    /// Tunnel address of this host, and the UDP port.
    pub local: SocketAddr,
    /// The other hosts, with their tunnel addresses and ports.
    pub peers: BTreeMap<PublicKey, SocketAddr>,
    /// The device is needed although this host is in no encrypted network, so that its first container does not wait.
    pub is_needed: bool,
    /// The hosts among which paths are chosen; `None` if this host has only fixed paths.
    pub topology: Option<Topology>,
}

/// A program that implements WireGuard.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Implementation {
    /// The kernel.
    Kernel,
    /// The process `networkdb wireguard`.
    Userspace,
}

/// Why this host cannot encrypt.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum WireGuardError {
    /// The kernel has no WireGuard, and the process can have no device.
    #[error("its kernel has no WireGuard, and {TUN} cannot be opened: {0}")]
    NoTun(String),
    /// Another program has the port.
    #[error("another program has its UDP port {0} for WireGuard")]
    PortInUse(u16),
    /// The hosts cannot prove their keys to each other.
    #[error("its gossip has no key, so anyone could pose as a host")]
    NoGossipKey,
    /// A step has failed.
    #[error("its WireGuard device cannot be set up: {0}")]
    Failed(String),
}

/// State of the device at its last check.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct State {
    /// The implementation in use; `None` while no device is needed.
    pub device: Option<Result<Implementation, WireGuardError>>,
    /// The peers by their tunnel addresses.
    pub peers: BTreeMap<IpAddr, PeerState>,
    /// Why the rules for relays are not in place.
    pub relay_error: Option<String>,
    /// Why pings and gossip have no sockets inside the tunnels.
    pub socket_error: Option<String>,
}

/// State of a peer.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct PeerState {
    /// The peer's UDP port.
    pub port: u16,
    /// Unix time of the last handshake.
    pub handshake: Option<Duration>,
    /// The address to which the device sends the peer's packets.
    pub endpoint: Option<SocketAddr>,
}

/// The WireGuard device of this host. Cheap to clone.
#[derive(Clone, Debug)]
pub struct WireGuard(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    namespaces: Namespaces,
    is_translated: bool,
    /// The namespace, once this run has used it.
    namespace: Mutex<Option<File>>,
    wanted: Mutex<Wanted>,
    changed: Notify,
    /// Locked during a check.
    device: Mutex<Option<Device>>,
    state: Mutex<State>,
    restarts: Mutex<Restarts>,
    /// The state of the path selection; `None` while all paths are fixed.
    paths: Mutex<Option<Paths>>,
    /// Signals that the paths may need a ping before their last reported deadline.
    paths_due: Notify,
    /// The id of the device's namespace while there are paths to choose; `None` otherwise.
    active: watch::Sender<Option<NamespaceId>>,
    chosen: watch::Sender<BTreeMap<IpAddr, Path>>,
    observed: watch::Sender<BTreeMap<IpAddr, SocketAddr>>,
}

#[derive(Clone, Debug, Default)]
struct Wanted {
    config: Option<Arc<Result<Config, WireGuardError>>>,
    /// The encrypted networks of this host.
    networks: BTreeSet<NetworkId>,
    /// The host has left its cluster.
    is_removed: bool,
}

impl WireGuard {
    pub(super) fn new(namespaces: Namespaces, is_translated: bool) -> Self {
        Self(Arc::new(Shared {
            namespaces,
            is_translated,
            ..Shared::default()
        }))
    }

    /// Sets the desired state, or the reason why there is none. Until the first call the device stays as it is.
    pub fn configure(&self, config: Result<Config, WireGuardError>) {
        let config = Some(Arc::new(config));
        if std::mem::replace(&mut self.0.wanted.lock().config, config.clone()) != config {
            self.0.changed.notify_one();
        }
    }

    /// Returns true if the packets of a network have no other path than through this device.
    #[must_use]
    pub fn carries(&self, network: &NetworkId) -> bool {
        self.0.wanted.lock().networks.contains(network)
    }

    pub(super) fn set_carried(&self, network: &NetworkId, is_carried: bool) {
        let networks = &mut self.0.wanted.lock().networks;
        let has_changed = match is_carried {
            true => networks.insert(network.clone()),
            false => networks.remove(network),
        };
        if has_changed {
            self.0.changed.notify_one();
        }
    }

    /// Returns the state at the last check.
    #[must_use]
    pub fn state(&self) -> State {
        self.0.state.lock().clone()
    }

    /// Returns the state of the device, after an attempt to repair it if it is broken. If `is_needed` is true, waits a
    /// few seconds for a configuration that requires the device.
    pub async fn await_device(
        &self,
        is_needed: bool,
    ) -> Option<Result<Implementation, WireGuardError>> {
        for _ in 0..LOOKS {
            if !matches!(self.0.state.lock().device, Some(Ok(_))) {
                self.blocking(|this| this.repair(true)).await;
            }
            let device = self.0.state.lock().device.clone();
            if device.is_some() || !is_needed {
                return device;
            }
            sleep(PAUSE).await;
        }
        None
    }

    /// Maintains the device. When the future is dropped the device stays, so a restart loses no packet.
    pub async fn run(&self) {
        let mut checks = 0_u32;
        let mut unused = 0;
        loop {
            let changed = self.0.changed.notified();
            let is_changed = match unused > UNUSED_CHECKS {
                true => {
                    changed.await;
                    true
                }
                false => timeout(self.pause(), changed).await.is_ok(),
            };
            checks = checks.wrapping_add(1);
            let hosts = self.0.state.lock().peers.len() + 1;
            let with_peers = is_changed || checks.is_multiple_of(PEER_CHECKS);
            self.blocking(move |this| this.repair(with_peers)).await;
            if is_changed && is_large(hosts) {
                // A repair reads all peers, so pause to let further changes share the next repair.
                sleep(merge_time(hosts) / 2).await;
            }
            let is_configured = self.0.wanted.lock().config.is_some();
            if self.0.state.lock().device.is_some() {
                unused = 0;
            } else if is_configured && !is_changed {
                unused += 1;
                if unused > UNUSED_CHECKS {
                    self.blocking(Self::remove_unused).await;
                }
            }
        }
    }

    /// Returns the time until the next check.
    fn pause(&self) -> Duration {
        let state = self.0.state.lock();
        let is_well = matches!(state.device, Some(Ok(_))) && state.relay_error.is_none();
        Pace::every(PERIOD).pause(Turn::among(state.peers.len() + 1, is_well))
    }

    /// Removes the device and its namespace for good.
    pub fn remove(&self) -> Result<(), KernelError> {
        self.0.wanted.lock().is_removed = true;
        self.remove_device()?;
        *self.0.namespace.lock() = None;
        let removed = self.0.namespaces.remove(&netns::wireguard_name());
        removed.map_err(|error| {
            kernel_error("remove the namespace of WireGuard".to_owned(), error.into())
        })
    }

    /// Opens the namespace. Creates it if it is missing, and mounts it again if another program has unmounted it.
    pub(super) fn namespace(&self) -> Result<File, KernelError> {
        let namespaces = &self.0.namespaces;
        let name = netns::wireguard_name();
        let mut held = self.0.namespace.lock();
        let mut open = || {
            let file = match &*held {
                Some(file) if namespaces.id(&name)? == Some(netns::id_of(file)?) => {
                    return file.try_clone();
                }
                Some(file) if namespaces.id(&name)?.is_none() => file.try_clone()?,
                Some(_) | None => {
                    namespaces.create(&name)?;
                    let mounted = namespaces.open(&name)?.ok_or(io::ErrorKind::NotFound)?;
                    // Open the namespace from the inside, because an open file on the mount would block unmounting.
                    netns::inside(&mounted, netns::current)?
                }
            };
            namespaces.keep(&name, &file)?;
            held.insert(file).try_clone()
        };
        open().map_err(|error| {
            kernel_error("open the namespace of WireGuard".to_owned(), error.into())
        })
    }

    async fn blocking(&self, work: impl FnOnce(&Self) + Send + 'static) {
        let this = self.clone();
        if let Err(error) = spawn_blocking(move || work(&this)).await {
            let error = WireGuardError::Failed(error.to_string());
            self.0.state.lock().device = Some(Err(error));
        }
    }

    /// Repairs the link. Also repairs the peers if `with_peers` is true or the last repair has failed.
    fn repair(&self, with_peers: bool) {
        let mut device = self.0.device.lock();
        let wanted = self.0.wanted.lock().clone();
        let Some(config) = wanted.config.filter(|_| !wanted.is_removed) else {
            return;
        };
        let is_needed =
            !wanted.networks.is_empty() || (*config).as_ref().is_ok_and(|it| it.is_needed);
        if !is_needed {
            (*self.0.state.lock(), *self.0.paths.lock()) = Default::default();
            self.publish_paths(None, &BTreeMap::new());
            return;
        }
        let before = self.0.state.lock().device.clone();
        let with_peers = with_peers || !matches!(before, Some(Ok(_)));
        let repaired = (*config).as_ref().map_err(Clone::clone).and_then(|config| {
            let device = self.open(&mut device)?;
            let (rules, tries) = self.update_paths(config, device.namespace());
            let with_peers = with_peers || !tries.is_empty();
            let repaired = device.repair(
                (config, &tries, &self.0.restarts),
                self.0.is_translated,
                with_peers,
            )?;
            let relayed = device.repair_relay(rules, with_peers);
            self.0.state.lock().relay_error = relayed.err().map(|it| it.to_string());
            Ok(repaired)
        });
        let mut state = self.0.state.lock();
        state.device = Some(repaired.map(|(implementation, peers)| {
            state.peers = peers.unwrap_or_else(|| std::mem::take(&mut state.peers));
            implementation
        }));
        let namespace = device
            .as_ref()
            .and_then(|it| netns::id_of(it.namespace()).ok());
        self.publish_paths(namespace, &state.peers);
        match state.device.as_ref().filter(|_| state.device != before) {
            Some(Ok(implementation)) => info!(%implementation, "WireGuard device is up"),
            Some(Err(error)) => warn!(%error, "encrypted networks do not leave this host"),
            None => {}
        }
    }

    fn open<'a>(&self, device: &'a mut Option<Device>) -> Result<&'a mut Device, WireGuardError> {
        let namespace = self.namespace()?;
        let kept = device.take().filter(|it| it.is_in(&namespace));
        let new = || Device::open(namespace, self.0.namespaces.dir());
        Ok(device.insert(kept.map_or_else(new, Ok)?))
    }

    fn remove_unused(&self) {
        if let Err(error) = self.remove_device() {
            warn!(%error, "an unused WireGuard device stays");
        }
    }

    /// Removes the device, which also makes its process exit.
    fn remove_device(&self) -> Result<(), KernelError> {
        let mut device = self.0.device.lock();
        let namespaces = &self.0.namespaces;
        let mut remove = || {
            let found = match device.take() {
                Some(device) => Some(device),
                None => {
                    let mounted = namespaces.open(&netns::wireguard_name())?;
                    mounted
                        .map(|it| Device::open(it, namespaces.dir()))
                        .transpose()?
                }
            };
            found.map_or(Ok(()), |mut device| device.remove())
        };
        remove().map_err(|error| kernel_error("remove the WireGuard device".to_owned(), error))
    }
}

impl fmt::Display for Implementation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl WireGuardError {
    /// Converts the error of a request that makes the device listen on a port.
    fn of_port(error: RequestError, port: u16) -> Self {
        match error.is(Errno::ADDRINUSE) {
            true => Self::PortInUse(port),
            false => error.into(),
        }
    }
}

impl From<RequestError> for WireGuardError {
    fn from(error: RequestError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<KernelError> for WireGuardError {
    fn from(error: KernelError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<io::Error> for WireGuardError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Returns the implementation that a new device would have. Loads the module of the kernel.
pub fn available() -> Result<Implementation, WireGuardError> {
    if std::env::var_os(process::TEST_VARIABLE).is_none() && netlink::is_available()? {
        return Ok(Implementation::Kernel);
    }
    let opened = wireguard_process::open_tun();
    opened.map_err(|error| WireGuardError::NoTun(error.to_string()))?;
    Ok(Implementation::Userspace)
}
