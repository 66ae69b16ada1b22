//! The networks of this host and the containers in them.
//!
//! A container is known by its network namespace. [`Controller::attach`] gives it an *endpoint* in a network: an interface with
//! an address that no other container of the network has. The [`Driver`] of the network creates the interface.
//!
//! The stored state decides which endpoints exist. An endpoint is `Stored::Incomplete` while it is created or removed,
//! and `Stored::Attached` in between. After a crash, the next start removes all incomplete endpoints. The `reconciler`
//! also watches the kernel, and removes the endpoints of containers that have exited.
//!
//! `networkdb attach` takes these steps:
//!
//! 1. The controller finds the network and its driver, and opens the container's namespace.
//! 2. It stores the endpoint as incomplete.
//! 3. The host assigns an address of a leased block, without a message.
//! 4. The driver creates the interface. Its other end is a port of the network's bridge.
//! 5. The container gets a second interface in the gateway network, for the default route and published ports.
//! 6. The endpoint is stored as attached, and its two records are written. Other hosts turn one into rows of the
//!    kernel, and the other into names.
//!
//! `Endpoint::owner` returns the owner of an endpoint: a caller such as this command, an engine, the plugin of an
//! engine, or the host itself.
//!
//! | part of the controller | does |
//! |---|---|
//! | `ControllerState` | creates and removes endpoints and the networks of this host |
//! | `Drivers` | finds a network and its driver |
//! | `Names` | passes the sockets of containers and the names of networks to the shim |
//! | `reconciler::Executor` | performs the steps that only configure a container: MTUs, routes, filters and checks |
//! | `reconciler::NetworkRepair` | compares one network and its endpoints with the kernel |

mod adopt;
mod attach;
mod drivers;
mod endpoints;
mod engines;
mod exposed;
mod gateway;
mod listings;
mod local;
mod names;
mod namespaces;
mod plugins;
mod ports;
mod reconciler;
mod services;
mod steps;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::opaque::Opaque;
use base::tasks;
use networkdb::internal::Node;
use networkdb::{Codec, Db, Key, Table};
use sha2::{Digest as _, Sha256};

pub(crate) use self::adopt::EndpointChange;
use self::attach::NewOwner;
use self::drivers::Drivers;
use self::endpoints::{Endpoints, Stored};
pub(crate) use self::engines::temporary_name;
#[doc(hidden)]
pub use self::exposed::Exposure;
use self::local::LocalNetworks;
pub use self::local::NewNetwork;
pub use self::names::HeldByShim;
use self::names::Names;
#[doc(hidden)]
pub use self::namespaces::{Inside, Namespaces, OfKernel};
pub use self::plugins::PlugRequest;
use self::reconciler::Executor;
#[doc(hidden)]
pub use self::reconciler::Sender;
pub use self::steps::DriverInfo;
pub(crate) use crate::drivers::GATEWAY;
pub use crate::drivers::attach_error::{AttachError, CreateError, DetachError, NoEndpoint};
use crate::drivers::{Driver, Network};
use crate::fault::{Fault, Registry};
pub(crate) use crate::model::endpoint::EndpointRecords;
use crate::model::endpoint::HOST;
pub use crate::model::endpoint::{Endpoint, NewEndpoint, Plug};
use crate::model::locks::Locks;
pub use crate::model::ports::{PortError, PortRange, PublishedPort};
use crate::store::leases::{Asker, disk};

/// Length of the random part of an id.
const RANDOM_BYTES: usize = 12;
/// Length of the checksum that follows the random part of an id.
const CHECK_BYTES: usize = 4;

/// Section of the fault registry for name servers. Its keys are `ACTION/ID`, with the id of an endpoint or network.
const NAMES: &str = "names";
/// Section of the fault registry for the steps of the reconciler.
const ENDPOINTS: &str = "endpoints";

/// The endpoints of this host. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Controller(Opaque<ControllerState>);

/// The state that all clones of a [`Controller`] share.
#[derive(Debug)]
struct ControllerState {
    db: Node,
    drivers: Arc<Drivers>,
    namespaces: Arc<dyn Namespaces>,
    networks: Arc<LocalNetworks>,
    /// The networks to which this host stays attached even if it has no endpoint in them. Keys: `NETWORK/@ENGINE`.
    held: Table<()>,
    /// Number of ids that were made.
    ids: AtomicU64,
    endpoints: Arc<Endpoints>,
    names: Arc<Names>,
    faults: Registry,
    executor: Arc<Executor>,
    /// Locks by endpoint key. Lock order: `endpoint_locks`, `gateway_locks`, `network_locks`, and then the locks of
    /// `names`.
    endpoint_locks: Locks,
    gateway_locks: Locks,
    network_locks: Locks,
}

impl Controller {
    /// Takes over the networks and endpoints of an earlier run, and keeps them repaired while the node runs.
    ///
    /// The state is stored in the state directory of the node. Containers get no name server.
    pub async fn new(db: &Db, drivers: Vec<Arc<dyn Driver>>) -> Result<Self, AttachError> {
        let node = db.clone().into_node();
        Self::start(
            &node,
            drivers,
            None,
            Arc::new(OfKernel),
            Registry::default(),
        )
        .await
    }

    /// Creates the controller of an agent, which shares its registry of `faults`. See [`Controller::new`].
    ///
    /// Containers find each other by name only if `shim` is given. The shim is the helper process that runs the name
    /// server. Simulations pass their own `namespaces`.
    #[doc(hidden)]
    pub async fn start(
        db: &Node,
        drivers: Vec<Arc<dyn Driver>>,
        shim: Option<HeldByShim>,
        namespaces: Arc<dyn Namespaces>,
        faults: Registry,
    ) -> Result<Self, AttachError> {
        let networks = Arc::new(LocalNetworks::open(db).await?);
        let endpoints = Arc::new(Endpoints::open(db));
        endpoints.finish_renames().await?;
        let added = Arc::new(Drivers::new(Arc::clone(&networks)));
        let names = Names::restore(db, shim, &endpoints, &added, &faults);
        let executor = Executor::new(db, &endpoints, &networks, &added, &namespaces);
        let state = Opaque::new(ControllerState {
            names: Arc::new(names),
            faults,
            executor: Arc::new(executor),
            held: disk::own_table(db, "held"),
            ids: AtomicU64::default(),
            namespaces,
            networks,
            endpoints,
            db: db.clone(),
            drivers: added,
            endpoint_locks: Locks::default(),
            gateway_locks: Locks::default(),
            network_locks: Locks::default(),
        });
        let controller = Self(state);
        tasks::spawn("endpoints", reconciler::run(controller.clone()));
        for driver in drivers {
            controller.add_driver(driver);
        }
        Ok(controller)
    }

    /// Adds a driver. The controller repairs its networks and endpoints from now on.
    pub fn add_driver(&self, driver: Arc<dyn Driver>) {
        self.0.drivers.add(Arc::clone(&driver));
        tasks::spawn("driver", reconciler::follow_driver(self.0.clone(), driver));
    }

    /// Returns true if this host has the driver `name`.
    #[must_use]
    pub fn has_driver(&self, name: &str) -> bool {
        self.0.drivers.named(name).is_some()
    }

    /// Creates a network on this host.
    pub async fn create_network(&self, new: NewNetwork) -> Result<Network, CreateError> {
        self.run_to_end(|state| async move { state.create_network(new).await })
            .await
    }

    /// Removes a network of this host, which is given by id or name. It must have no endpoints.
    pub async fn remove_network(&self, network: &str) -> Result<(), DetachError> {
        let network = network.to_owned();
        self.run_to_end(|state| async move { state.remove_network(&network).await })
            .await
    }

    /// Connects a container to a network, which is given by id or name. Returns the existing endpoint if the container has one
    /// with this name.
    ///
    /// The endpoint is on the disk of this host when this returns.
    pub async fn attach(&self, network: &str, new: NewEndpoint) -> Result<Endpoint, AttachError> {
        let network = network.to_owned();
        let owner = match new.is_for_engine {
            true => NewOwner::Engine(None, Asker::Container(new.name.to_string())),
            false => NewOwner::Caller,
        };
        let endpoint = self
            .run_to_end(|state| async move { state.attach(&network, new, owner).await })
            .await?;
        self.0.executor.fit_new(&endpoint).await;
        Ok(endpoint)
    }

    /// Disconnects a container from a network, which is given by id or name.
    pub async fn detach(&self, network: &str, name: &str) -> Result<(), DetachError> {
        let network = network.to_owned();
        let name = name.to_owned();
        self.run_to_end(|state| async move { state.detach(network, name).await })
            .await
    }

    /// Disconnects all containers, and removes the networks of this host.
    pub async fn clear(&self) -> Result<(), DetachError> {
        for endpoint in self.endpoints() {
            self.delete_endpoint(&endpoint).await?;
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
        self.0
            .names
            .name_server(&endpoint.namespace_id)
            .filter(|_| !endpoint.is_exposed)
    }

    /// Returns the networks and endpoints of this host that could not be repaired.
    #[must_use]
    pub fn faults(&self) -> Vec<Fault> {
        self.0
            .faults
            .list(|part| [NAMES, ENDPOINTS].contains(&part))
    }

    pub(crate) fn node(&self) -> &Node {
        &self.0.db
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.0.faults
    }

    /// Returns a stored table that only this host has.
    #[must_use]
    pub fn table<T: Codec>(&self, name: &str) -> Table<T> {
        disk::own_table(&self.0.db, name)
    }

    /// Returns the networks of this host, sorted by name.
    #[must_use]
    pub fn networks(&self) -> Vec<Network> {
        self.0.networks.list()
    }

    /// Runs a state change to completion in its own task, even if the caller drops the future.
    async fn run_to_end<F>(&self, change: impl FnOnce(Opaque<ControllerState>) -> F) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let change = change(self.0.clone());
        tasks::joined(tasks::spawn_request(change).await).await
    }
}

impl ControllerState {
    /// Returns an id that no other endpoint or network has.
    fn new_id(&self, key: &str) -> Key {
        let host = self.db.id();
        let time = self.db.unix_time().as_nanos();
        let count = self.ids.fetch_add(1, Ordering::Relaxed);
        let random = digits(&format!("{host} {key} {time} {count}"), RANDOM_BYTES);
        Key::new(format!("{random}{}", digits(&random, CHECK_BYTES))).expect("32 characters")
    }
}

/// Returns true if the checksum in `id` shows that a controller generated it. The check is needed because other
/// programs on this host can also write endpoint records.
fn is_own_id(id: &str) -> bool {
    let parts = id.split_at_checked(2 * RANDOM_BYTES);
    parts.is_some_and(|(random, check)| check == digits(random, CHECK_BYTES))
}

/// Returns the first bytes of the hash of a text, in hexadecimal.
fn digits(text: &str, bytes: usize) -> String {
    hex::encode(&Sha256::digest(text)[..bytes])
}
