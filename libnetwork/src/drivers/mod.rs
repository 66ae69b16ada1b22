//! Drivers, which connect containers to the networks of one kind.
//!
//! | driver | its networks | containers reach |
//! |---|---|---|
//! | [`Overlay`] | those of the cluster, on all hosts | each other, and the outside through a gateway network |
//! | [`Bridge`] | those of one host | each other, and the outside through the host |
//! | [`HostNetwork`] | `host` | the same as the host, through its interfaces |
//! | [`Null`] | `none` | nothing |
//! | [`Remote`] | those of a network plugin for Docker | what the plugin connects |
//!
//! **To write another driver**, implement [`Driver`] and pass it to [`Controller::new`](crate::Controller::new).
//! The controller decides which networks and endpoints exist, stores them and gives out addresses. A driver configures
//! the kernel to match. The controller repeats a call that has failed or was interrupted by a crash, so each call must
//! be idempotent.

pub(crate) mod attach_error;
mod bridge;
mod host;
mod macs;
mod null;
mod overlay;
mod records;
mod remote;
mod stale_flows;

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
pub(crate) use base::tasks::blocking;
use ipnet::IpNet;
use networkdb::{Key, Mirror, NetworkId};
use overlay_sync::Mac;
use overlay_sync::kernel::KernelError;
use overlay_sync::kernel::container::Namespace;
use overlay_sync::kernel::host_bridge::ForwardedPort;
use overlay_sync::kernel::netns::NamespaceId;
use overlay_sync::model::record::EndpointRecord;

pub use self::bridge::Bridge;
pub(crate) use self::bridge::bridge_name;
pub use self::host::HostNetwork;
pub use self::null::Null;
pub use self::overlay::Overlay;
pub(crate) use self::overlay::engine_port;
#[doc(hidden)]
pub use self::records::publish_names;
pub use self::remote::{PluginError, Remote};
use crate::drivers::attach_error::{AttachError, DetachError};
use crate::model::endpoint::{Endpoint, Phase};
pub use crate::model::local_network::Network;
use crate::store::leases::Asker;

/// Name of the network through which containers of other networks reach the outside.
pub(crate) const GATEWAY: &str = "networkdb-gateway";

/// Prefix of the name of a port, which is the host's end of an endpoint's interface. Digits of the endpoint's id
/// follow.
const PORT_PREFIX: &str = "nd";

/// Length of a port's name. This is the kernel's limit for link names.
const PORT_LENGTH: usize = 15;

/// The way by which the containers of a driver reach the outside.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Gateway {
    /// The driver decides. Containers have no published ports.
    None,
    /// The networks of the driver have a gateway, which also forwards published ports.
    Own,
    /// Containers get another interface, in a network of a driver with [`Gateway::Own`].
    Shared,
}

/// Published ports that cannot be forwarded, with the reasons.
pub type RefusedPorts = Vec<(ForwardedPort, KernelError)>;

/// Connects containers of this host to the networks of one kind.
#[async_trait]
pub trait Driver: fmt::Debug + Send + Sync {
    /// Returns the name by which a network selects the driver.
    fn name(&self) -> &str;

    /// Returns how containers reach the outside.
    fn gateway(&self) -> Gateway {
        Gateway::None
    }

    /// Returns true if the containers of a network accept only the connections that their labels admit.
    #[doc(hidden)]
    fn is_isolated(&self, _network: &NetworkId) -> bool {
        false
    }

    /// Returns true if the packets of a network must not leave this host in the clear.
    fn is_encrypted(&self, _network: &NetworkId) -> bool {
        false
    }

    /// Returns true if containers use the network namespace of the host.
    fn is_host(&self) -> bool {
        false
    }

    /// Finds a network that is defined outside of this host's own state, by id or name. By default there is none.
    async fn find_network(&self, _id_or_name: &str) -> Result<Option<Network>, AttachError> {
        Ok(None)
    }

    /// Prepares this host for containers in a network, and forwards published ports to the containers. Returns the
    /// ports that cannot be forwarded. `ports` is empty unless the driver has [`Gateway::Own`]. By default does nothing.
    async fn set_up(
        &self,
        _network: &Network,
        _ports: &BTreeSet<ForwardedPort>,
    ) -> Result<RefusedPorts, AttachError> {
        Ok(Vec::new())
    }

    /// Works like [`Driver::set_up`], but opens no socket on the `unreserved` ports, because a container engine may
    /// open those itself.
    async fn set_up_sharing(
        &self,
        network: &Network,
        ports: &BTreeSet<ForwardedPort>,
        _unreserved: &BTreeSet<ForwardedPort>,
    ) -> Result<RefusedPorts, AttachError> {
        self.set_up(network, ports).await
    }

    /// Removes what [`Driver::set_up`] has created. No container of this host is in the network.
    async fn tear_down(&self, _network: &NetworkId) -> Result<(), DetachError> {
        Ok(())
    }

    /// Gives addresses to an endpoint, or returns the addresses that it already has. By default returns `None`.
    /// The controller then chooses the addresses by itself, and tells no other host.
    ///
    /// The key of an endpoint changes with each start, so `asker` names the container whose earlier address may be reused.
    async fn assign(
        &self,
        _network: &Network,
        _endpoint: &Key,
        _asker: &Asker,
        _ip: Option<IpAddr>,
    ) -> Result<Option<Vec<IpNet>>, AttachError> {
        Ok(None)
    }

    /// Sets the name to which the addresses of an endpoint return after [`Driver::release`].
    #[doc(hidden)]
    async fn set_holder(&self, _endpoint: &Endpoint, _name: &str) -> Result<(), DetachError> {
        Ok(())
    }

    /// Returns another MAC address for a new endpoint, if the MAC address derived from its IP address is taken.
    #[doc(hidden)]
    fn other_mac(&self, _endpoint: &Endpoint) -> Option<Mac> {
        None
    }

    /// Reserves the MAC address that a container has requested, so that no other endpoint gets it, even while the
    /// container is stopped.
    #[doc(hidden)]
    async fn keep_mac(&self, _endpoint: &Endpoint) -> Result<(), AttachError> {
        Ok(())
    }

    /// Creates the interface of an endpoint in a container, and returns its name. The other end has the name
    /// [`port_name`].
    async fn connect(
        &self,
        network: &Network,
        endpoint: &Endpoint,
        container: Namespace,
    ) -> Result<String, AttachError>;

    /// Makes a stored endpoint known, for example to other hosts.
    ///
    /// Returns false if the endpoint has lost its address and
    /// must be disconnected.
    async fn announce(&self, _endpoint: &Endpoint) -> Result<bool, AttachError> {
        Ok(true)
    }

    /// Announces the new names and the new MAC address of an endpoint.
    async fn rename(&self, _endpoint: &Endpoint) -> Result<(), AttachError> {
        Ok(())
    }

    /// Reverses [`Driver::announce`] and [`Driver::connect`].
    async fn disconnect(&self, network: &NetworkId, endpoint: &Key) -> Result<(), DetachError>;

    /// Frees the addresses that [`Driver::assign`] has given out.
    async fn release(&self, _network: &NetworkId, _endpoint: &Key) -> Result<(), DetachError> {
        Ok(())
    }

    /// Returns the names of the ports of a network. By default there are none.
    async fn ports(&self, _network: &Network) -> Result<BTreeSet<String>, AttachError> {
        Ok(BTreeSet::new())
    }

    /// Removes a port that belongs to no endpoint.
    async fn remove_port(&self, _network: &Network, _port: &str) -> Result<(), AttachError> {
        Ok(())
    }

    /// Returns true if a container has the interface that [`Driver::connect`] has created. The default implementation
    /// checks that the endpoint's port exists.
    async fn is_connected(
        &self,
        network: &Network,
        endpoint: &Endpoint,
    ) -> Result<bool, AttachError> {
        let ports = self.ports(network).await?;
        Ok(ports.contains(&port_name(&endpoint.id)))
    }

    /// Sets the MTU of an endpoint's interface. Returns false if the network is not ready for that MTU yet. By default
    /// the interface keeps its MTU.
    async fn set_mtu(&self, _endpoint: &Endpoint, _mtu: u32) -> Result<bool, AttachError> {
        Ok(true)
    }

    /// Returns the records with the names of all containers in a network. The default is `None`, which means that only
    /// this host has containers there.
    async fn names(&self, _network: &NetworkId) -> Option<Mirror<EndpointRecord>> {
        None
    }

    /// Returns the addresses of running containers whose records this host has not received since its restart. Returns
    /// `None` if they are not known yet, which is the case for a short time after a restart. By default there are none.
    async fn unrecorded(&self, _network: &NetworkId) -> Option<BTreeSet<IpAddr>> {
        Some(BTreeSet::new())
    }

    /// Returns the namespace that has the gateway of a network, and the gateway's address. Returns `None` if the
    /// gateway is in the host's namespace.
    #[doc(hidden)]
    async fn inner_gateway(
        &self,
        _network: &NetworkId,
    ) -> Result<Option<(PathBuf, IpAddr)>, AttachError> {
        Ok(None)
    }

    /// Probes a port with a TCP handshake from the address of this host's balancer. The listening program does not
    /// notice the probe. Returns `None` if the probe cannot be sent.
    #[doc(hidden)]
    async fn knock(&self, _network: &NetworkId, _to: SocketAddr) -> Option<Knock> {
        None
    }

    /// Waits until another program has changed an interface, or an endpoint has lost its address. Returns what has
    /// changed, so that the controller checks nothing else, or `None` if the driver can report no further changes. The
    /// default implementation never returns, so the controller only checks the endpoints every 30 s.
    async fn changed(&self) -> Option<Change> {
        std::future::pending().await
    }
}

/// A change that a driver reports.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Change {
    /// The links of these networks have changed. An endpoint that still has its port is not affected.
    LinksOf(BTreeSet<NetworkId>),
    /// The links or the firewall rules of any of the driver's networks have changed.
    Links,
    /// Any endpoint may need a repair.
    Anything,
}

/// The answer of a container to the first packet of a connection.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Knock {
    /// A program listens.
    Accepted,
    /// No program listens.
    Refused,
    /// There is no answer.
    Unanswered,
}

/// Returns the name of an endpoint's port, the other end of its interface.
#[must_use]
pub fn port_name(endpoint: &Key) -> String {
    let mut name = format!("{PORT_PREFIX}{endpoint}");
    name.truncate(PORT_LENGTH);
    name
}

/// Returns true if a port was created for an endpoint.
pub(crate) fn is_port_name(name: &str) -> bool {
    let digits = name.strip_prefix(PORT_PREFIX);
    let is_digit = |byte: u8| byte.is_ascii_hexdigit();
    name.len() == PORT_LENGTH && digits.is_some_and(|digits| digits.bytes().all(is_digit))
}

/// Opens a network namespace, and returns what identifies it.
pub(crate) fn open(path: &Path) -> Result<(Namespace, NamespaceId), AttachError> {
    let opened = Namespace::open(path).and_then(|namespace| {
        let id = namespace.id()?;
        Ok((namespace, id))
    });
    opened.map_err(|error| AttachError::Namespace {
        path: path.to_owned(),
        error,
    })
}

/// Returns the built-in network `name`, if `id_or_name` refers to it.
fn built_in(name: &str, driver: &str, id_or_name: &str) -> Option<Network> {
    (name == id_or_name).then(|| Network {
        id: NetworkId::new(name).expect("a short name"),
        name: name.to_owned().try_into().expect("a valid name"),
        driver: driver.to_owned(),
        subnets: None,
        internal: false,
        icc: true,
    })
}

/// Returns true if the container of an endpoint still runs. An engine's container counts as running until the engine
/// removes the endpoint.
fn is_running(endpoint: &Endpoint) -> bool {
    let found = || NamespaceId::of(&endpoint.namespace).ok();
    endpoint.is_of_engine || endpoint.phase(found()) != Phase::Ended
}

/// Opens the namespace of an endpoint's container.
pub(crate) fn open_container(endpoint: &Endpoint) -> Result<Namespace, AttachError> {
    let (namespace, id) = open(&endpoint.namespace)?;
    let ended = || AttachError::Other("the container has exited".into());
    endpoint.runs_in(&id).then_some(namespace).ok_or_else(ended)
}

/// Sets the MTU on both ends of an interface whose port is in the namespace `outer`. Returns true if the MTU has
/// changed.
async fn set_pair_mtu(outer: PathBuf, endpoint: &Endpoint, mtu: u32) -> Result<bool, AttachError> {
    let endpoint = endpoint.clone();
    blocking(move || {
        let mut outer = open(&outer)?.0;
        let port = port_name(&endpoint.id);
        if outer.mtu_of(&port)?.is_none_or(|found| found == mtu) {
            return Ok(false);
        }
        outer.set_pair_mtu(&port, &mut open_container(&endpoint)?, mtu)?;
        Ok(true)
    })
    .await
}
