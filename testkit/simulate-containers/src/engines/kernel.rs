//! The namespaces and interfaces of a simulated host, and the driver that uses them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use ipnet::IpNet;
use libnetwork::controller::{AttachError, DetachError, Endpoint, Inside, Namespaces, Sender};
use libnetwork::discovery;
use libnetwork::drivers::{
    Change, Driver, Gateway, Knock, Network, RefusedPorts, port_name, publish_names,
};
use libnetwork::store::leases::{Asker, Disconnected};
use networkdb::{BoxError, Key, NetworkId, Raw, Table, TableName, Watch, WriteError};
use overlay_sync::Mac;
use overlay_sync::kernel::container::Namespace;
use overlay_sync::kernel::host_bridge::ForwardedPort;
use overlay_sync::kernel::netns::NamespaceId;
use overlay_sync::model::record::{ENDPOINT_TABLE, PEER_TABLE, PeerRecord, Protocol};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Notify;

use super::wire::Port;
use crate::agent::Agent;

/// Namespace of the host.
pub(super) const HOST: &str = "/proc/self/ns/net";

/// Table with the address and the names of each endpoint, separated by spaces.
pub(super) const NAMES: &str = "names";

/// MTU of a new interface, and of the one that the engine adds for the way out.
const NEW_MTU: u32 = 1_500;

/// State that outlives an agent.
#[derive(Debug, Default)]
pub(super) struct Kernel {
    /// The number of each container's namespace. As in Linux, a free number is used again.
    namespaces: Mutex<BTreeMap<PathBuf, u64>>,
    /// The interfaces, by the names of their ports.
    pub(super) links: Mutex<BTreeMap<String, Link>>,
    /// The namespaces in which no server listens.
    pub(super) deaf: Mutex<BTreeSet<PathBuf>>,
    /// The MTUs of the interfaces to the outside that were changed, by namespace.
    outside: Mutex<BTreeMap<PathBuf, u32>>,
    /// The networks whose links have changed since the driver has last reported that.
    unreported: Mutex<BTreeSet<NetworkId>>,
    changed: Notify,
    /// The network that gets the multicast of each namespace.
    pub(super) multicast: Mutex<BTreeMap<PathBuf, NetworkId>>,
    /// The connection to the other kernels, if the simulation has one.
    pub(super) port: OnceLock<Port>,
}

/// An interface in a network.
#[derive(Clone, Debug)]
pub(super) struct Link {
    pub(super) network: NetworkId,
    pub(super) mac: Mac,
    pub(super) namespace: PathBuf,
    pub(super) address: IpNet,
    pub(super) mtu: u32,
    /// Replies to the clients of published ports leave through it.
    pub(super) has_reply_route: bool,
}

/// The namespace of a backend.
#[derive(Debug)]
struct Entered(Arc<Kernel>, PathBuf);

/// The driver for networks of the cluster, during one run of an agent.
#[derive(Debug)]
pub(super) struct Overlay {
    pub(super) agent: Agent,
    pub(super) kernel: Arc<Kernel>,
    /// Tasks of a crashed agent must not change the kernel.
    pub(super) has_crashed: AtomicBool,
    /// The endpoints that lose their addresses.
    pub(super) lost: tokio::sync::Mutex<Watch<Disconnected>>,
    /// Number of times that the controller has announced an endpoint, or has listed the ports of a network.
    pub(super) checks: AtomicUsize,
}

impl Kernel {
    pub(super) fn create_namespace(&self, path: &Path) {
        let mut namespaces = self.namespaces.lock();
        let free = (1..).find(|number| namespaces.values().all(|it| it != number));
        namespaces.insert(path.to_owned(), free.unwrap_or_default());
    }

    /// Ends the processes of a namespace. The sockets of its name server keep its interfaces, so the kernel reports nothing.
    pub(super) fn abandon_namespace(&self, path: &Path) {
        self.namespaces.lock().remove(path);
    }

    /// Returns the MTU of a container's interface to the outside.
    pub(super) fn outside_mtu(&self, path: &Path) -> u32 {
        self.outside.lock().get(path).copied().unwrap_or(NEW_MTU)
    }

    /// Ends a namespace with its interfaces.
    pub(super) fn end_namespace(&self, path: &Path) {
        self.abandon_namespace(path);
        self.delete_links(path);
    }

    /// Deletes the interfaces of a namespace.
    pub(super) fn delete_links(&self, path: &Path) {
        self.change_links(|links| links.retain(|_, link| link.namespace != path));
    }

    /// Adds or removes links, and reports their networks.
    fn change_links(&self, change: impl FnOnce(&mut BTreeMap<String, Link>)) {
        let mut links = self.links.lock();
        let before = links.clone();
        change(&mut links);
        let added = links.iter().filter(|(port, _)| !before.contains_key(*port));
        let removed = before.iter().filter(|(port, _)| !links.contains_key(*port));
        let networks = added.chain(removed).map(|(_, link)| link.network.clone());
        self.unreported.lock().extend(networks);
        self.changed.notify_one();
    }

    /// Moves the interface of an endpoint from the host into a container. Returns false if there is none.
    ///
    /// An engine finds it by its name. The interface of a forgotten endpoint can have the same MAC address.
    pub(super) fn hand_over(&self, endpoint: &Key, to: &Path) -> bool {
        let mut links = self.links.lock();
        let found = links.get_mut(&port_name(endpoint));
        let found = found.filter(|link| link.namespace == Path::new(HOST));
        found.map(|link| link.namespace = to.to_owned()).is_some()
    }

    /// Moves the interface with a MAC address to another namespace. Returns false if there is none.
    pub(super) fn move_link(&self, mac: Mac, from: &Path, to: &Path) -> bool {
        let mut links = self.links.lock();
        let mut links = links.values_mut();
        let found = links.find(|link| link.mac == mac && link.namespace == from);
        found.map(|link| link.namespace = to.to_owned()).is_some()
    }
}

impl Overlay {
    fn table(&self, network: &NetworkId, name: &str) -> Table<Raw> {
        let name = TableName::new(name).expect("a short name");
        self.agent.db.typed_table(network, &name)
    }

    fn check_running(&self) -> Result<(), WriteError> {
        match self.has_crashed.load(Ordering::Relaxed) {
            true => Err(WriteError::Closed),
            false => Ok(()),
        }
    }

    /// Writes the records that balancers read, with the code of the real driver.
    async fn publish(&self, endpoint: &Endpoint) -> Result<(), WriteError> {
        let records = self.table(&endpoint.network, ENDPOINT_TABLE);
        publish_names(&records, &self.agent.definitions, endpoint).await
    }

    fn change_links(
        &self,
        change: impl FnOnce(&mut BTreeMap<String, Link>),
    ) -> Result<(), WriteError> {
        self.check_running()?;
        self.kernel.change_links(change);
        Ok(())
    }
}

#[async_trait]
impl Namespaces for Overlay {
    fn id(&self, path: &Path) -> Option<NamespaceId> {
        let of_host = (path == Path::new(HOST)).then_some(0);
        let number = of_host.or_else(|| self.kernel.namespaces.lock().get(path).copied())?;
        serde_json::from_value(json!({"device": 1, "inode": number})).ok()
    }

    fn open(&self, path: &Path) -> Result<NamespaceId, AttachError> {
        self.id(path).ok_or_else(|| AttachError::Namespace {
            path: path.to_owned(),
            error: ErrorKind::NotFound.into(),
        })
    }

    fn interface_with(&self, path: &Path, mac: Mac) -> Option<String> {
        let links = self.kernel.links.lock();
        let mut links = links.values();
        links
            .any(|it| it.mac == mac && it.namespace == path)
            .then(|| "eth0".to_owned())
    }

    async fn connect(
        &self,
        _: &dyn Driver,
        network: &Network,
        endpoint: &Endpoint,
    ) -> Result<String, AttachError> {
        self.open(&endpoint.namespace)?;
        let link = Link {
            network: network.id.clone(),
            mac: endpoint.mac(),
            namespace: endpoint.namespace.clone(),
            address: endpoint.addresses[0],
            mtu: NEW_MTU,
            has_reply_route: false,
        };
        self.change_links(|links| drop(links.insert(port_name(&endpoint.id), link)))?;
        Ok("eth0".to_owned())
    }

    fn has_interface(&self, path: &Path, _: &str) -> Result<bool, AttachError> {
        self.open(path)?;
        Ok(self
            .kernel
            .links
            .lock()
            .values()
            .any(|it| it.namespace == path))
    }

    async fn enter(&self, path: &Path) -> Result<Box<dyn Inside>, AttachError> {
        self.open(path)?;
        Ok(Box::new(Entered(Arc::clone(&self.kernel), path.to_owned())))
    }

    async fn route_multicast(&self, sender: &Sender) -> Result<bool, AttachError> {
        self.check_running()?;
        let Endpoint {
            namespace, network, ..
        } = sender.endpoint.clone();
        self.kernel.multicast.lock().insert(namespace, network);
        Ok(true)
    }

    async fn change_outside_mtu(
        &self,
        endpoint: &Endpoint,
        choose: Box<dyn FnOnce(u32) -> u32 + Send>,
    ) -> Result<Option<u32>, AttachError> {
        self.check_running()?;
        let (path, found) = (
            endpoint.namespace.clone(),
            self.kernel.outside_mtu(&endpoint.namespace),
        );
        self.kernel.outside.lock().insert(path, choose(found));
        Ok(Some(found))
    }
}

#[async_trait]
impl Inside for Entered {
    async fn reply_through(
        &self,
        _: String,
        addresses: Vec<(IpNet, IpAddr)>,
        _: bool,
    ) -> Result<(), AttachError> {
        let mut links = self.0.links.lock();
        let mut own = links
            .values_mut()
            .filter(|it| it.namespace == self.1)
            .peekable();
        own.peek()
            .ok_or(AttachError::Other("no such interface".into()))?;
        own.for_each(|link| {
            link.has_reply_route |= addresses.iter().any(|it| it.0 == link.address)
        });
        Ok(())
    }

    async fn open_ports(&self) -> Result<Vec<(Protocol, u16)>, AttachError> {
        let is_deaf = self.0.deaf.lock().contains(&self.1);
        Ok(Vec::from_iter((!is_deaf).then_some((Protocol::Tcp, 80))))
    }

    async fn check(&self, _: SocketAddr, _: Option<&str>) -> Result<(), BoxError> {
        match self.0.deaf.lock().contains(&self.1) {
            true => Err("connection refused".into()),
            false => Ok(()),
        }
    }
}

#[async_trait]
impl Driver for Overlay {
    fn name(&self) -> &str {
        "overlay"
    }

    fn gateway(&self) -> Gateway {
        Gateway::Shared
    }

    async fn find_network(&self, id_or_name: &str) -> Result<Option<Network>, AttachError> {
        let known = self.agent.definitions.network_store.known();
        Ok(known.find(id_or_name).map(|definition| Network {
            id: definition.id(),
            name: definition.name.clone(),
            driver: self.name().to_owned(),
            subnets: Some(definition.subnets),
            // The simulation has no gateway network.
            internal: true,
            icc: true,
        }))
    }

    async fn set_up(
        &self,
        network: &Network,
        _: &BTreeSet<ForwardedPort>,
    ) -> Result<RefusedPorts, AttachError> {
        let (definitions, id) = (&self.agent.definitions, &network.id);
        let definition = definitions.network_store.get(id.as_str()).await?;
        if let Some(conflict) = definitions
            .network_store
            .known()
            .attach_conflict(&definition, &[])
        {
            return Err(conflict.into());
        }
        if !self.agent.db.is_attached(id) {
            definitions.network_store.join(&definition).await?;
        }
        Ok(Vec::new())
    }

    async fn tear_down(&self, network: &NetworkId) -> Result<(), DetachError> {
        // Fails only if this host has left the network or the node has stopped.
        drop(self.agent.db.leave_network(network).await);
        Ok(self.change_links(|links| links.retain(|_, it| it.network != *network))?)
    }

    async fn assign(
        &self,
        network: &Network,
        endpoint: &Key,
        asker: &Asker,
        ip: Option<IpAddr>,
    ) -> Result<Option<Vec<IpNet>>, AttachError> {
        let subnets = network
            .subnets
            .expect("networks of the cluster have subnets");
        let addresses = &self.agent.addresses;
        let assigned = addresses.assign(&network.id, subnets, endpoint, Some(asker), ip);
        Ok(Some(assigned.await?))
    }

    async fn set_holder(&self, endpoint: &Endpoint, name: &str) -> Result<(), DetachError> {
        let Endpoint { network, id, .. } = endpoint;
        Ok(self.agent.addresses.set_holder(network, id, name).await?)
    }

    async fn connect(
        &self,
        _: &Network,
        _: &Endpoint,
        _: Namespace,
    ) -> Result<String, AttachError> {
        Err(AttachError::Other(
            "the simulation has no real namespaces".into(),
        ))
    }

    async fn announce(&self, endpoint: &Endpoint) -> Result<bool, AttachError> {
        self.checks.fetch_add(1, Ordering::Relaxed);
        let (network, id) = (&endpoint.network, &endpoint.id);
        if self.agent.addresses.is_disconnected(network, id) {
            return Ok(false);
        }
        let peers = self.table(network, PEER_TABLE);
        if peers.get(id.as_str()).is_ok_and(|it| it.is_none()) {
            let record = PeerRecord {
                endpoint: endpoint.addresses[0],
                mac: endpoint.mac(),
                vtep: self.agent.db.advertised_addr().ip(),
                moves: 0,
            };
            peers.put(id.as_str(), &record.encode()).await?;
            self.rename(endpoint).await?;
        } else if self.agent.db.is_attached(network) {
            self.publish(endpoint).await?;
        }
        Ok(true)
    }

    async fn rename(&self, endpoint: &Endpoint) -> Result<(), AttachError> {
        let mut line = format!("{} {}", endpoint.addresses[0].addr(), endpoint.name);
        line.extend(endpoint.aliases.iter().map(|alias| format!(" {alias}")));
        let names = self.table(&endpoint.network, NAMES);
        names.put(endpoint.id.as_str(), &line.into_bytes()).await?;
        Ok(self.publish(endpoint).await?)
    }

    async fn disconnect(&self, network: &NetworkId, endpoint: &Key) -> Result<(), DetachError> {
        for table in [discovery::TABLE, NAMES, ENDPOINT_TABLE, PEER_TABLE] {
            match self.table(network, table).delete(endpoint.as_str()).await {
                Ok(_) | Err(WriteError::Missing { .. } | WriteError::NotAttached { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(self.change_links(|links| drop(links.remove(&port_name(endpoint))))?)
    }

    async fn release(&self, network: &NetworkId, endpoint: &Key) -> Result<(), DetachError> {
        Ok(self.agent.addresses.release(network, endpoint).await?)
    }

    async fn ports(&self, network: &Network) -> Result<BTreeSet<String>, AttachError> {
        self.checks.fetch_add(1, Ordering::Relaxed);
        let links = self.kernel.links.lock();
        let ports = links.iter().filter(|(_, link)| link.network == network.id);
        Ok(ports.map(|(port, _)| port.clone()).collect())
    }

    async fn remove_port(&self, _: &Network, port: &str) -> Result<(), AttachError> {
        Ok(self.change_links(|links| drop(links.remove(port)))?)
    }

    async fn set_mtu(&self, endpoint: &Endpoint, mtu: u32) -> Result<bool, AttachError> {
        self.check_running()?;
        if let Some(link) = self.kernel.links.lock().get_mut(&port_name(&endpoint.id)) {
            link.mtu = mtu;
        }
        Ok(true)
    }

    async fn unrecorded(&self, network: &NetworkId) -> Option<BTreeSet<IpAddr>> {
        match self.kernel.port.get() {
            Some(port) => port.unrecorded(&self.agent, network).await,
            None => Some(BTreeSet::new()),
        }
    }

    async fn inner_gateway(
        &self,
        network: &NetworkId,
    ) -> Result<Option<(PathBuf, IpAddr)>, AttachError> {
        let definition = self
            .agent
            .definitions
            .network_store
            .get(network.as_str())
            .await?;
        let gateway = definition.subnets.addresses(1).next();
        Ok(gateway.map(|it| (network.as_str().into(), it.addr())))
    }

    async fn knock(&self, network: &NetworkId, to: SocketAddr) -> Option<Knock> {
        Some(self.kernel.port.get()?.knock(network, to).await)
    }

    async fn changed(&self) -> Option<Change> {
        let mut lost = self.lost.lock().await;
        tokio::select! {
            biased;
            lost = lost.next() => lost.map(|_| Change::Anything),
            () = self.kernel.changed.notified() => {
                Some(Change::LinksOf(std::mem::take(&mut self.kernel.unreported.lock())))
            }
        }
    }
}
