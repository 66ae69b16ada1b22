//! The networks of this host and the containers in them.
//!
//! A container is known by its network namespace. [`Controller::attach`] gives it an *endpoint* in a network: an interface with
//! an address that no other container of the network has. The [`Driver`] of the network creates the interface.
//!
//! The disk decides which endpoints exist. An endpoint begins and ends as `Stored::Incomplete`, and has the state
//! `Stored::Attached` while a successful call of `attach` promises it. So after a crash, the next start removes what was not
//! finished. `upkeep` also follows the kernel: it removes the endpoint of a container that has ended.

mod adopt;
mod endpoints;
mod error;
mod gateway;
mod local;
mod locks;
mod names;
mod ports;
mod upkeep;

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ipnet::IpNet;
use networkdb::internal::NetworkDb;
use networkdb::{Codec, Key, NetworkId, Table};
use overlay_sync::Mac;
use overlay_sync::kernel::KernelError;
use overlay_sync::kernel::container::Namespace;
use overlay_sync::kernel::host_bridge::ForwardedPort;
use overlay_sync::kernel::netns::NamespaceId;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::join;
use tracing::warn;

pub(crate) use self::endpoints::delete;
use self::endpoints::{Endpoints, Stored};
pub use self::error::{AttachError, CreateError, DetachError, NoEndpoint};
use self::local::LocalNetworks;
pub use self::local::NewNetwork;
use self::locks::Locks;
use self::names::Names;
pub use self::names::{EndpointRecords, HeldByShim};
pub use self::ports::{PortError, PublishedPort};
use crate::cluster::leases::disk;
use crate::definitions::Name;
use crate::dns::{container_key, zone_key};
use crate::drivers::{Driver, Gateway, Network, is_running, open};
use crate::fault::{Fault, Faults};

/// Name of the network through which containers of other networks reach the outside.
const GATEWAY: &str = "networkdb-gateway";

/// The endpoints of this host. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Controller(Arc<Host>);

/// An endpoint to create.
#[derive(Clone, Debug)]
pub struct NewEndpoint {
    /// Its name. Two endpoints of a host in one network have different names.
    pub name: Name,
    /// Other names by which containers find it.
    pub aliases: Vec<Name>,
    /// A certain address. By default the host chooses one.
    pub ip: Option<IpAddr>,
    /// A certain MAC address. By default it follows from the address.
    pub mac: Option<Mac>,
    /// Ports of the host that lead to the container.
    pub ports: Vec<PublishedPort>,
    /// Network namespace of the container, for example `/run/netns/NAME` or `/proc/PID/ns/net`.
    pub namespace: PathBuf,
    /// A container engine moves the interface into the container later, and connects that to the outside. Until
    /// [`Controller::adopt`] is called, `namespace` is that of the host.
    pub is_for_engine: bool,
}

impl NewEndpoint {
    /// Returns an endpoint with a free address and without other names.
    #[must_use]
    pub fn new(name: Name, namespace: PathBuf) -> Self {
        Self {
            name,
            aliases: Vec::new(),
            ip: None,
            mac: None,
            ports: Vec::new(),
            namespace,
            is_for_engine: false,
        }
    }
}

/// Connection of a container to a network.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Endpoint {
    /// Its id, the key of its records in the tables of the network.
    pub id: Key,
    /// The network.
    pub network: NetworkId,
    /// Its name.
    pub name: Name,
    /// Its other names.
    pub aliases: Vec<Name>,
    /// One address of each subnet, with its prefix length.
    pub addresses: Vec<IpNet>,
    /// The requested MAC address.
    #[serde(default)]
    pub(crate) mac: Option<Mac>,
    /// Name of the interface in the container.
    pub interface: String,
    /// Ports of the host that lead to the container.
    #[serde(default)]
    pub ports: Vec<PublishedPort>,
    /// Network namespace of the container.
    pub namespace: PathBuf,
    /// Identifies the namespace, because another one can have the same path later.
    namespace_id: NamespaceId,
    /// A container engine has moved the interface into the container, and says when it has ended.
    #[serde(default)]
    pub is_of_engine: bool,
    /// The engine has not started the container yet.
    #[serde(default)]
    pub is_starting: bool,
    /// The container has an interface in the gateway network.
    #[serde(default)]
    uses_gateway: bool,
    /// Further names that are no [`Name`]. Engines accept almost any text as an alias.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) other_names: Vec<String>,
}

/// State of this host.
#[derive(Debug)]
struct Host {
    db: NetworkDb,
    drivers: RwLock<Vec<Arc<dyn Driver>>>,
    networks: LocalNetworks,
    endpoints: Endpoints,
    names: Names,
    /// The object in a key is the id of an endpoint or of a network.
    faults: Faults,
    /// A task that needs several locks takes them in this order.
    endpoint_locks: Locks,
    gateway_locks: Locks,
    network_locks: Locks,
    name_locks: Locks,
}

impl Controller {
    /// Takes over the networks and endpoints of an earlier run, and looks after them while the node runs.
    ///
    /// The state is in the state directory of the node. Containers find each other by name if there is a shim.
    pub async fn start(
        db: &NetworkDb,
        drivers: Vec<Arc<dyn Driver>>,
        shim: Option<HeldByShim>,
    ) -> Result<Self, AttachError> {
        let networks = LocalNetworks::open(db).await?;
        let endpoints = Endpoints::open(db);
        let is_used = |key: &str| {
            endpoints.any(|endpoint| {
                let container = endpoint.namespace_id.number();
                [container_key(container), zone_key(&endpoint.network)].contains(&key.to_owned())
            })
        };
        let host = Arc::new(Host {
            names: Names::restore(shim, is_used),
            faults: Faults::default(),
            networks,
            endpoints,
            db: db.clone(),
            drivers: RwLock::default(),
            endpoint_locks: Locks::default(),
            gateway_locks: Locks::default(),
            network_locks: Locks::default(),
            name_locks: Locks::default(),
        });
        let controller = Self(host);
        for driver in drivers {
            controller.add_driver(driver);
        }
        Ok(controller)
    }

    /// Adds a driver, whose networks and endpoints are looked after from now on.
    pub fn add_driver(&self, driver: Arc<dyn Driver>) {
        self.0.drivers.write().push(Arc::clone(&driver));
        tokio::spawn(upkeep::run(Arc::clone(&self.0), driver));
    }

    /// Returns true if this host has a driver.
    #[must_use]
    pub fn has_driver(&self, name: &str) -> bool {
        self.0.driver(name).is_some()
    }

    /// Creates a network on this host.
    pub async fn create_network(&self, new: NewNetwork) -> Result<Network, CreateError> {
        let host = Arc::clone(&self.0);
        run_to_end(async move { host.create_network(new).await }).await
    }

    /// Removes a network of this host, which is given by id or name. It must have no endpoints.
    pub async fn remove_network(&self, network: &str) -> Result<(), DetachError> {
        let (host, network) = (Arc::clone(&self.0), network.to_owned());
        run_to_end(async move { host.remove_network(&network).await }).await
    }

    /// Connects a container to a network, which is given by id or name. Returns the existing endpoint if the container has one
    /// with this name.
    ///
    /// The endpoint is on the disk of this host when this returns.
    pub async fn attach(&self, network: &str, new: NewEndpoint) -> Result<Endpoint, AttachError> {
        let (host, network) = (Arc::clone(&self.0), network.to_owned());
        run_to_end(async move { host.attach(&network, new).await }).await
    }

    /// Disconnects a container from a network, which is given by id or name.
    pub async fn detach(&self, network: &str, name: &str) -> Result<(), DetachError> {
        let (host, network, name) = (Arc::clone(&self.0), network.to_owned(), name.to_owned());
        run_to_end(async move { host.detach(network, name).await }).await
    }

    /// Disconnects all containers, and removes the networks of this host.
    pub async fn clear(&self) -> Result<(), DetachError> {
        for endpoint in self.endpoints() {
            let name = endpoint.name.as_str();
            self.detach(endpoint.network.as_str(), name).await?;
        }
        for stored in self.0.networks.all() {
            self.remove_network(stored.network.id.as_str()).await?;
        }
        Ok(())
    }

    /// Returns the endpoints of this host, sorted by network and name.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let gateway = self.0.networks.find(GATEWAY).map(|network| network.id);
        let is_listed = |endpoint: &Endpoint| gateway.as_ref() != Some(&endpoint.network);
        self.0.endpoints.filter(is_listed)
    }

    /// Returns the address of the name server in the container of an endpoint, `None` if it has none.
    #[must_use]
    pub fn name_server(&self, endpoint: &Endpoint) -> Option<Ipv4Addr> {
        self.0.name_server(&endpoint.namespace_id)
    }

    /// Returns the networks and endpoints of this host that could not be repaired.
    #[must_use]
    pub fn faults(&self) -> Vec<Fault> {
        let mut objects = std::collections::BTreeSet::new();
        self.0.endpoints.each(|key, stored| {
            objects.insert(stored.id().to_string());
            objects.extend(key.split('/').next().map(str::to_owned));
        });
        let networks = self.0.networks.all().into_iter();
        objects.extend(networks.map(|stored| stored.network.id.to_string()));
        self.0.faults.list(|object| objects.contains(object))
    }

    /// Returns a stored table that only this host has.
    #[must_use]
    pub fn table<T: Codec>(&self, name: &str) -> Table<T> {
        let db = &self.0.db;
        db.typed_table(&disk::network_of(db.id()), &disk::table(name))
    }

    /// Returns the networks of this host, sorted by name.
    #[must_use]
    pub fn networks(&self) -> Vec<Network> {
        self.0.networks.list()
    }
}

/// Runs a change to its end, also if the caller gives up.
async fn run_to_end<T: Send + 'static>(change: impl Future<Output = T> + Send + 'static) -> T {
    let done = tokio::spawn(change).await;
    done.expect("the change does not panic")
}

impl Host {
    /// Returns a network, given by id or name, with its driver.
    async fn network(&self, id_or_name: &str) -> Result<(Network, Arc<dyn Driver>), AttachError> {
        if let Some(network) = self.networks.find(id_or_name) {
            let driver = self.driver(&network.driver);
            let driver = driver.ok_or_else(|| AttachError::NoDriver(network.driver.clone()))?;
            return Ok((network, driver));
        }
        let drivers = self.drivers.read().clone();
        for driver in drivers {
            if let Some(network) = driver.find_network(id_or_name).await? {
                return Ok((network, driver));
            }
        }
        Err(AttachError::NoNetwork(id_or_name.to_owned()))
    }

    fn driver(&self, name: &str) -> Option<Arc<dyn Driver>> {
        let drivers = self.drivers.read();
        let mut drivers = drivers.iter();
        drivers.find(|driver| driver.name() == name).cloned()
    }

    async fn attach(
        self: &Arc<Self>,
        network: &str,
        new: NewEndpoint,
    ) -> Result<Endpoint, AttachError> {
        let (network, driver) = self.network(network).await?;
        let key = format!("{}/{}", network.id, new.name);
        let _lock = self.endpoint_locks.lock(&key).await;
        let (container, namespace_id) = open(&new.namespace)?;
        match self.endpoints.get(&key) {
            Some(Stored::Attached(existing)) => {
                let is_same = existing.is_in(&namespace_id);
                let is_connected = is_same && driver.is_connected(&network, &existing).await?;
                if is_connected && existing.ports == new.ports {
                    return Ok(existing);
                }
                if is_connected || !is_same && is_running(&existing) {
                    let Endpoint {
                        name, namespace, ..
                    } = existing;
                    return Err(AttachError::Exists { name, namespace });
                }
                // Its container has ended. The namespace of the new one can have the same number.
                self.remove(&*driver, &existing).await?;
            }
            // The upkeep has not removed it yet.
            Some(Stored::Incomplete(left)) => {
                driver.disconnect(&network.id, &left).await?;
                self.release(&*driver, &network.id, &left).await?;
            }
            None => {}
        }
        if !new.is_for_engine {
            self.check_namespace((&network, &*driver), &new.namespace, &namespace_id)
                .await?;
        }
        self.remove_ended(&new.ports).await?;
        self.check_ports((&network, &*driver), &new.ports)?;
        let mut endpoint = Endpoint {
            id: self.new_id(&key),
            network: network.id.clone(),
            name: new.name,
            aliases: new.aliases,
            addresses: Vec::new(),
            mac: new.mac,
            interface: String::new(),
            ports: new.ports,
            namespace: new.namespace,
            namespace_id,
            uses_gateway: driver.gateway() == Gateway::Shared
                && !network.internal
                && !new.is_for_engine,
            is_of_engine: new.is_for_engine,
            is_starting: new.is_for_engine,
            other_names: Vec::new(),
        };
        let as_asked = endpoint.clone();
        let (joined, ()) = join!(
            self.join((&network, &*driver), &mut endpoint, new.ip, container),
            self.open_queries(&network, &as_asked)
        );
        match joined {
            Ok(()) => {
                join!(
                    self.follow_names(&network, &driver),
                    self.update_scope(&endpoint)
                );
                Ok(endpoint)
            }
            Err(error) => {
                // The upkeep removes what is left.
                drop(self.remove(&*driver, &endpoint).await);
                Err(error)
            }
        }
    }

    /// Refuses the namespace of the host for networks of containers, and that of a container for the network of the host.
    async fn check_namespace(
        &self,
        (network, driver): (&Network, &dyn Driver),
        path: &Path,
        id: &NamespaceId,
    ) -> Result<(), AttachError> {
        let host = Namespace::host()?.id();
        match (host.is_ok_and(|host| host == *id), driver.is_host()) {
            (true, false) => return Err(AttachError::HostNamespace(path.to_owned())),
            (false, true) => return Err(AttachError::OwnNamespace(path.to_owned())),
            (true, true) => {}
            (false, false) => self.check_other_networks(network, id).await?,
        }
        Ok(())
    }

    /// Refuses a container that is in the network already, or in another one with common addresses.
    async fn check_other_networks(
        &self,
        network: &Network,
        container: &NamespaceId,
    ) -> Result<(), AttachError> {
        let others = self.endpoints.filter(|other| other.is_in(container));
        for other in others {
            if other.network == network.id {
                return Err(AttachError::Attached(other.name));
            }
            let Ok((other, _)) = self.network(other.network.as_str()).await else {
                continue;
            };
            let subnets = network.subnets.zip(other.subnets);
            let overlap = subnets.and_then(|(one, other)| one.overlap(other));
            if let Some((subnet, theirs)) = overlap {
                let name = other.name;
                return Err(AttachError::Overlap {
                    subnet,
                    theirs,
                    name,
                });
            }
        }
        Ok(())
    }

    /// Gives an address and its interfaces to a new endpoint, stores it and announces it.
    async fn join(
        &self,
        (network, driver): (&Network, &dyn Driver),
        endpoint: &mut Endpoint,
        ip: Option<IpAddr>,
        container: Namespace,
    ) -> Result<(), AttachError> {
        let of = (network, driver);
        self.connect(of, endpoint, ip, container).await?;
        {
            // From the write on, the gateway is in use.
            let container = endpoint.container();
            let _lock = self.gateway_locks.lock(container.as_str()).await;
            if endpoint.uses_gateway {
                self.connect_gateway(endpoint).await?;
            }
            let attached = Stored::Attached(endpoint.clone());
            self.endpoints.set(&endpoint.key(), attached).await?;
        }
        driver.announce(endpoint).await?;
        self.update_ports(endpoint).await
    }

    /// Gives an address and an interface to a new endpoint, which is incomplete until it is stored.
    async fn connect(
        &self,
        (network, driver): (&Network, &dyn Driver),
        endpoint: &mut Endpoint,
        ip: Option<IpAddr>,
        container: Namespace,
    ) -> Result<(), AttachError> {
        {
            let _lock = self.network_locks.lock(network.id.as_str()).await;
            // It may have been removed in the meantime. From the write on it is in use.
            self.network(network.id.as_str()).await?;
            self.endpoints.begin(&endpoint.key(), &endpoint.id).await?;
            // Refused ports are those of other containers.
            let ports = self.forwarded_ports(network);
            driver.set_up(network, &ports).await?;
        }
        endpoint.addresses = match driver.assign(network, &endpoint.id, ip).await? {
            Some(addresses) => addresses,
            None => self.networks.assign(network, &endpoint.id, ip).await?,
        };
        endpoint.interface = driver.connect(network, endpoint, container).await?;
        Ok(())
    }

    /// Forwards the ports of all containers that have the same gateway as an endpoint, if it has ports.
    async fn update_ports(&self, endpoint: &Endpoint) -> Result<(), AttachError> {
        if endpoint.ports.is_empty() {
            return Ok(());
        }
        let (network, driver) = match endpoint.uses_gateway {
            true => self.gateway_network().await?,
            false => self.network(endpoint.network.as_str()).await?,
        };
        let _lock = self.network_locks.lock(network.id.as_str()).await;
        let ports = self.forwarded_ports(&network);
        let refused = driver.set_up(&network, &ports).await?;
        let is_own = |(port, _): &(ForwardedPort, KernelError)| endpoint.has_port(port);
        match refused.into_iter().find(is_own) {
            Some((_, error)) => Err(error.into()),
            None => Ok(()),
        }
    }

    async fn detach(&self, network: String, name: String) -> Result<(), DetachError> {
        let found = self.network(&network).await;
        let Ok((found, driver)) = found else {
            return Err(NoEndpoint { network, name }.into());
        };
        let key = format!("{}/{name}", found.id);
        let _lock = self.endpoint_locks.lock(&key).await;
        match self.endpoints.get(&key) {
            Some(Stored::Attached(endpoint)) => self.remove(&*driver, &endpoint).await,
            Some(Stored::Incomplete(_)) | None => Err(NoEndpoint { network, name }.into()),
        }
    }

    /// Removes an endpoint, and the interface to the outside if the container no longer needs it.
    async fn remove(&self, driver: &dyn Driver, endpoint: &Endpoint) -> Result<(), DetachError> {
        let (key, id) = (endpoint.key(), &endpoint.id);
        self.endpoints.begin(&key, id).await?;
        if let Err(error) = self.update_ports(endpoint).await {
            // The upkeep repeats it.
            warn!(endpoint = %endpoint.name, %error, "cannot stop forwarding the ports of a container");
        }
        self.update_scope(endpoint).await;
        let cleared = self.clear(driver, &endpoint.network, &key, id);
        if !endpoint.uses_gateway {
            return cleared.await;
        }
        // The kernel takes some 30 ms to remove an interface, but removes two at the same time.
        let container = endpoint.container();
        let (cleared, disconnected) = join!(cleared, self.disconnect_gateway(&container));
        cleared.and(disconnected)
    }

    /// Removes an incomplete endpoint, and what the driver needs for the network if it was the last one.
    async fn clear(
        &self,
        driver: &dyn Driver,
        network: &NetworkId,
        key: &str,
        id: &Key,
    ) -> Result<(), DetachError> {
        driver.disconnect(network, id).await?;
        self.release(driver, network, id).await?;
        let _lock = self.network_locks.lock(network.as_str()).await;
        let is_last = self.endpoints.keys_in(network).iter().all(|it| it == key);
        if is_last && self.networks.find(network.as_str()).is_none() {
            driver.tear_down(network).await?;
        }
        // The last step, so that the next start repeats all if one was interrupted.
        self.endpoints.remove(key).await?;
        Ok(())
    }

    /// Frees the addresses of an endpoint.
    async fn release(
        &self,
        driver: &dyn Driver,
        network: &NetworkId,
        id: &Key,
    ) -> Result<(), DetachError> {
        driver.release(network, id).await?;
        self.networks.release(network, id).await?;
        Ok(())
    }

    fn is_used(&self, network: &NetworkId) -> bool {
        !self.endpoints.keys_in(network).is_empty()
    }

    /// Returns an id that no other endpoint or network has.
    fn new_id(&self, key: &str) -> Key {
        let (host, time) = (self.db.id(), self.db.unix_time().as_nanos());
        let hash = Sha256::digest(format!("{host} {key} {time}"));
        let mut id = String::new();
        for byte in &hash[..16] {
            write!(id, "{byte:02x}").expect("writing to a string cannot fail");
        }
        Key::new(id).expect("32 characters")
    }
}

impl Endpoint {
    /// Returns its MAC address.
    #[must_use]
    pub fn mac(&self) -> Mac {
        let first = self.addresses.first();
        let first = first.map_or(IpAddr::from([0; 4]), IpNet::addr);
        self.mac.unwrap_or_else(|| Mac::of_endpoint(first))
    }

    /// Returns all its names except the first one.
    pub(crate) fn further_names(&self) -> impl Iterator<Item = &str> {
        let aliases = self.aliases.iter().map(Name::as_str);
        aliases.chain(self.other_names.iter().map(String::as_str))
    }

    /// Returns true if the container has this namespace.
    pub(crate) fn is_in(&self, namespace: &NamespaceId) -> bool {
        self.namespace_id == *namespace
    }

    fn key(&self) -> String {
        format!("{}/{}", self.network, self.name)
    }

    /// Returns true if a port of the host is forwarded because of this endpoint.
    fn has_port(&self, port: &ForwardedPort) -> bool {
        let mut ports = self.ports.iter();
        ports.any(|own| (own.protocol, own.host_port) == (port.protocol, port.host_port))
    }

    /// Returns the name of the container's endpoint in the gateway network.
    fn container(&self) -> Name {
        let number = self.namespace_id.number().to_string();
        Name::try_from(number).expect("digits")
    }
}
