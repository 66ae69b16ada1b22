//! Access to the network namespaces of containers. Simulations replace it.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::Empty;
use hyper::Request;
use hyper::client::conn::http1::handshake;
use hyper::header::{CONNECTION, HOST, USER_AGENT};
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use networkdb::BoxError;
use overlay_sync::Mac;
use overlay_sync::kernel::container::{Kept, Namespace};
use overlay_sync::kernel::exposed;
use overlay_sync::kernel::firewall::Assigned;
use overlay_sync::kernel::host_bridge::DOCKER_GATEWAY;
use overlay_sync::kernel::netns::NamespaceId;
use overlay_sync::kernel::routes::{Route, Routes};
use overlay_sync::model::record::Protocol;
use parking_lot::Mutex;
use tokio::net::TcpSocket;

use super::reconciler::Sender;
use super::{AttachError, Endpoint};
use crate::drivers::{Driver, Network, blocking, open, open_container, port_name};
use crate::model::endpoint::Phase;

/// The network namespaces of a host.
#[async_trait]
pub trait Namespaces: fmt::Debug + Send + Sync {
    /// Returns what identifies the file at a path, `None` if there is none.
    fn id(&self, path: &Path) -> Option<NamespaceId>;

    /// Returns the id of a namespace, and checks that this process can enter it.
    fn open(&self, path: &Path) -> Result<NamespaceId, AttachError>;

    /// Keeps the sockets of a namespace open, so that later calls can reuse them. An error is ignored, because those
    /// calls report it. A simulation keeps nothing.
    fn keep(&self, _path: &Path) -> Option<Arc<Kept>> {
        None
    }

    /// Returns the name of the interface with a MAC address, `None` if the namespace has none or has ended.
    fn interface_with(&self, path: &Path, mac: Mac) -> Option<String>;

    /// Creates the interface of an endpoint in its namespace, and returns its name.
    async fn connect(
        &self,
        driver: &dyn Driver,
        network: &Network,
        endpoint: &Endpoint,
    ) -> Result<String, AttachError>;

    /// Returns true if a namespace has an interface with a name.
    fn has_interface(&self, path: &Path, name: &str) -> Result<bool, AttachError>;

    /// Gives access to the namespace of a backend.
    async fn enter(&self, path: &Path) -> Result<Box<dyn Inside>, AttachError>;

    /// Changes the MTU of the gateway interface that Docker has added to the container of an endpoint. `choose` maps
    /// the current MTU to the new one. Returns the previous MTU, or `None` if there is no such interface.
    async fn change_outside_mtu(
        &self,
        endpoint: &Endpoint,
        choose: Box<dyn FnOnce(u32) -> u32 + Send>,
    ) -> Result<Option<u32>, AttachError>;

    /// Routes the multicast of a container. Returns false if its interface is not up. A simulation does nothing.
    async fn route_multicast(&self, _sender: &Sender) -> Result<bool, AttachError> {
        Ok(true)
    }

    /// Returns a multicast group that a container has joined only on its gateway interface. A simulation finds none.
    async fn group_on_gateway(&self, _sender: &Sender) -> Result<Option<IpAddr>, AttachError> {
        Ok(None)
    }

    /// Returns the addresses on the interface of an endpoint, or `None` if it is not up. A simulation returns the
    /// endpoint's own addresses.
    async fn addresses(&self, endpoint: &Endpoint) -> Result<Option<Vec<IpNet>>, AttachError> {
        Ok(Some(endpoint.addresses.clone()))
    }

    /// Returns the routes of the host. A simulation has no routes.
    async fn host_routes(&self) -> Result<Vec<Route>, AttachError> {
        Ok(Vec::new())
    }

    /// Removes from a network's namespace the rules that protect the host's interface. A simulation does nothing.
    async fn release_host(&self, _network: PathBuf) -> Result<(), AttachError> {
        Ok(())
    }

    /// Isolates the container of an endpoint from the other containers on Docker's gateway bridge and on ours. A
    /// simulation does nothing.
    ///
    /// `bridge` is the name of our gateway bridge, and `gateway` is the container's endpoint on it.
    async fn confine(
        &self,
        _endpoint: &Endpoint,
        _bridge: Option<String>,
        _gateway: Option<Endpoint>,
    ) -> Result<(), AttachError> {
        Ok(())
    }
}

impl dyn Namespaces {
    /// Returns the phase of an endpoint.
    pub(super) fn phase(&self, endpoint: &Endpoint) -> Phase {
        endpoint.phase(self.id(&endpoint.namespace))
    }

    /// Returns true if the container of an endpoint still runs. A container that an engine manages counts as running
    /// until the engine removes the endpoint.
    pub(super) fn is_running(&self, endpoint: &Endpoint) -> bool {
        endpoint.is_of_engine || self.phase(endpoint) != Phase::Ended
    }
}

/// The namespace of a container in a service.
#[async_trait]
pub trait Inside: Send + Sync {
    /// Routes replies to the clients of published ports through `interface`. `addresses` pairs each address of the
    /// interface with its gateway.
    async fn reply_through(
        &self,
        interface: String,
        addresses: Vec<(IpNet, IpAddr)>,
        has_udp: bool,
    ) -> Result<(), AttachError>;

    /// Returns the ports on which the container's programs listen.
    async fn open_ports(&self) -> Result<Vec<(Protocol, u16)>, AttachError>;

    /// Connects to an address. With a path, also makes an HTTP request.
    async fn check(&self, to: SocketAddr, path: Option<&str>) -> Result<(), BoxError>;
}

/// The namespaces of the kernel.
#[derive(Debug)]
pub struct OfKernel;

#[async_trait]
impl Namespaces for OfKernel {
    fn id(&self, path: &Path) -> Option<NamespaceId> {
        NamespaceId::of(path).ok()
    }

    fn open(&self, path: &Path) -> Result<NamespaceId, AttachError> {
        Ok(open(path)?.1)
    }

    fn keep(&self, path: &Path) -> Option<Arc<Kept>> {
        Namespace::open(path).ok().map(Namespace::keep)
    }

    fn interface_with(&self, path: &Path, mac: Mac) -> Option<String> {
        open(path).ok()?.0.interface_with(mac)
    }

    async fn connect(
        &self,
        driver: &dyn Driver,
        network: &Network,
        endpoint: &Endpoint,
    ) -> Result<String, AttachError> {
        let (container, id) = open(&endpoint.namespace)?;
        // Skip the check for a reserved endpoint. It is in the namespace of the host, whose id changes with each
        // reboot.
        if !endpoint.is_starting && !endpoint.runs_in(&id) {
            return Err(AttachError::Namespace {
                path: endpoint.namespace.clone(),
                error: io::Error::new(ErrorKind::NotFound, "the container has exited"),
            });
        }
        driver.connect(network, endpoint, container).await
    }

    fn has_interface(&self, path: &Path, name: &str) -> Result<bool, AttachError> {
        let (mut namespace, _) = open(path)?;
        Ok(!name.is_empty() && namespace.has_interface(name)?)
    }

    async fn enter(&self, path: &Path) -> Result<Box<dyn Inside>, AttachError> {
        let path = path.to_owned();
        let (namespace, _) = blocking(move || open(&path)).await?;
        Ok(Box::new(Arc::new(Mutex::new(namespace))))
    }

    async fn change_outside_mtu(
        &self,
        endpoint: &Endpoint,
        choose: Box<dyn FnOnce(u32) -> u32 + Send>,
    ) -> Result<Option<u32>, AttachError> {
        let endpoint = endpoint.clone();
        blocking(move || {
            let mut host = Namespace::host()?;
            let mut container = open_container(&endpoint)?;
            let Some(port) = host.port_to(DOCKER_GATEWAY, &mut container)? else {
                return Ok(None);
            };
            let found = host.mtu_of(&port)?;
            if let Some(found) = found {
                host.set_pair_mtu(&port, &mut container, choose(found))?;
            }
            Ok(found)
        })
        .await
    }

    async fn route_multicast(&self, sender: &Sender) -> Result<bool, AttachError> {
        let sender = sender.clone();
        blocking(move || {
            let endpoint = sender.endpoint;
            let mut container = open_container(&endpoint)?;
            let is_ours = sender.is_preferred
                || container
                    .way_out()
                    .is_none_or(|it| it.is_some() && it == sender.gateway)
                || Namespace::host()?
                    .port_to(DOCKER_GATEWAY, &mut container)?
                    .is_some();
            let has_v6 = endpoint.addresses.iter().any(|it| it.addr().is_ipv6());
            Ok(container.route_multicast(is_ours.then(|| endpoint.mac()), has_v6)?)
        })
        .await
    }

    async fn group_on_gateway(&self, sender: &Sender) -> Result<Option<IpAddr>, AttachError> {
        let Sender {
            endpoint, gateway, ..
        } = sender.clone();
        blocking(move || {
            let mut container = open_container(&endpoint)?;
            let group = container.group_on_way_out();
            let Some(group) = group.map_err(|it| AttachError::Other(it.into()))? else {
                return Ok(None);
            };
            let way_out = container.way_out().flatten();
            let is_gateway = way_out.is_some() && way_out == gateway
                || way_out != Some(endpoint.mac())
                    && Namespace::host()?
                        .port_to(DOCKER_GATEWAY, &mut container)?
                        .is_some();
            Ok(is_gateway.then_some(group))
        })
        .await
    }

    async fn addresses(&self, endpoint: &Endpoint) -> Result<Option<Vec<IpNet>>, AttachError> {
        let endpoint = endpoint.clone();
        blocking(move || Ok(open_container(&endpoint)?.addresses_with(endpoint.mac())?)).await
    }

    async fn host_routes(&self) -> Result<Vec<Route>, AttachError> {
        Ok(blocking(|| Routes::open()?.list()).await?)
    }

    async fn release_host(&self, network: PathBuf) -> Result<(), AttachError> {
        Ok(blocking(move || exposed::guard(&network, None, &[])).await?)
    }

    async fn confine(
        &self,
        endpoint: &Endpoint,
        bridge: Option<String>,
        gateway: Option<Endpoint>,
    ) -> Result<(), AttachError> {
        let endpoint = endpoint.clone();
        blocking(move || {
            let bridges: Vec<&str> = bridge
                .as_deref()
                .into_iter()
                .chain([DOCKER_GATEWAY])
                .collect();
            let mut host = Namespace::host()?;
            if let Some(gateway) = gateway {
                let assigned = Assigned {
                    mac: gateway.mac(),
                    addresses: gateway.addresses.iter().map(IpNet::addr).collect(),
                };
                host.confine(&port_name(&gateway.id), Some(&assigned), &bridges)?;
            }
            if let Some(port) = host.port_to(DOCKER_GATEWAY, &mut open_container(&endpoint)?)? {
                host.confine(&port, None, &bridges)?;
            }
            Ok(())
        })
        .await
    }
}

#[async_trait]
impl Inside for Arc<Mutex<Namespace>> {
    async fn reply_through(
        &self,
        interface: String,
        addresses: Vec<(IpNet, IpAddr)>,
        has_udp: bool,
    ) -> Result<(), AttachError> {
        let namespace = Self::clone(self);
        let set = move || {
            namespace
                .lock()
                .reply_through(&interface, &addresses, has_udp)
        };
        Ok(blocking(set).await?)
    }

    async fn open_ports(&self) -> Result<Vec<(Protocol, u16)>, AttachError> {
        let namespace = Self::clone(self);
        let open = blocking(move || namespace.lock().open_ports()).await?;
        Ok(open.into_iter().collect())
    }

    async fn check(&self, to: SocketAddr, path: Option<&str>) -> Result<(), BoxError> {
        let namespace = Self::clone(self);
        let socket = blocking(move || namespace.lock().tcp_socket(to.is_ipv6())).await?;
        let stream = TcpSocket::from_std_stream(socket).connect(to).await?;
        // If nothing listens, a socket whose ephemeral port equals the target port connects to itself.
        if stream.local_addr()? == to {
            return Err("no server listens".into());
        }
        let Some(path) = path else {
            return Ok(());
        };
        let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
        let request = Request::get(path)
            .header(HOST, to.to_string())
            .header(USER_AGENT, "networkdb-check")
            .header(CONNECTION, "close")
            .body(Empty::<Bytes>::new())?;
        let status = tokio::select! {
            biased;
            answer = sender.send_request(request) => answer?.status(),
            Err(error) = connection => return Err(error.into()),
        };
        match status.is_success() || status.is_redirection() {
            true => Ok(()),
            false => Err(format!("status {status}").into()),
        }
    }
}
