//! The interface of the WireGuard device that the membership code uses. The simulator has its own implementation.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_sync::kernel::wireguard::{Config, WireGuard, WireGuardError};
use overlay_sync::relay::paths::Path;
use tokio::sync::watch;

/// A WireGuard device. Its peers are named by their tunnel addresses.
pub trait Device: fmt::Debug + Send + Sync {
    /// Sets the desired configuration, or the error that prevents a configuration. The device is not changed before the
    /// first call.
    fn configure(&self, config: Result<Config, WireGuardError>);

    /// Returns the paths to the peers, now and after each change. A peer without an entry has only the direct path.
    fn paths(&self) -> watch::Receiver<BTreeMap<IpAddr, Path>>;

    /// Returns, for each peer with an inner address, the endpoint from which that peer's packets reach this host
    /// directly. The receiver gets each change.
    fn observed(&self) -> watch::Receiver<BTreeMap<IpAddr, SocketAddr>>;

    /// Returns true once the device accepts the handshake of a peer.
    fn has_peer(&self, peer: IpAddr) -> bool;

    /// Returns the reasons why relays or gossip do not work inside the tunnels.
    fn errors(&self) -> Vec<String>;
}

/// The tunnels of a host with a data path.
#[derive(Clone, Debug)]
pub struct Tunnels {
    pub device: Arc<dyn Device>,
    /// The tunnel address of the host, and the port of WireGuard.
    pub endpoint: SocketAddr,
}

impl PartialEq for Tunnels {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.device, &other.device) && self.endpoint == other.endpoint
    }
}

impl Device for WireGuard {
    fn configure(&self, config: Result<Config, WireGuardError>) {
        Self::configure(self, config);
    }

    fn paths(&self) -> watch::Receiver<BTreeMap<IpAddr, Path>> {
        Self::paths(self)
    }

    fn observed(&self) -> watch::Receiver<BTreeMap<IpAddr, SocketAddr>> {
        Self::observed(self)
    }

    fn has_peer(&self, peer: IpAddr) -> bool {
        self.state().peers.contains_key(&peer)
    }

    fn errors(&self) -> Vec<String> {
        let state = self.state();
        state
            .relay_error
            .into_iter()
            .chain(state.socket_error)
            .collect()
    }
}
