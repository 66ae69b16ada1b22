//! The data path of a running node: a thread that reads the tables and keeps the kernel in line with them.
//!
//! The thread watches the tables, reads each changed record and passes it to the [`Reconciler`], which makes all
//! decisions. Netlink calls block this thread only; handles send requests to it over a channel. When the thread ends,
//! the kernel keeps its state, so a restart or an upgrade of the daemon loses no packet.

mod hosts;
mod idle;
mod interfaces;
mod isolation;
pub(crate) mod probes;
mod registration;
mod tcp_limit;
mod thread;
mod traffic;
mod watcher;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::thread::JoinHandle;
use std::time::Instant;

use base::tasks::spawn_thread;
use networkdb::internal::{Node, NodeTag};
use networkdb::{NetworkId, NodeId, NodeName, Raw, Table, TableName};
use tokio::runtime::Builder;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tracing::error;

use self::interfaces::InterfaceChanges;
pub use self::interfaces::InterfaceWatch;
use self::probes::{SharedTargets, TunnelReports};
use self::registration::Registration;
use self::thread::Driver;
use self::watcher::TableWatcher;
use crate::fast_path::FastPathReport;
use crate::kernel::balancer::Balancer;
use crate::kernel::{Kernel, KernelError, Notification, Op, RowKey};
use crate::model::features::DefinedNetwork;
use crate::model::isolation::Isolation;
use crate::model::network::NetworkConfig;
use crate::model::record::PEER_TABLE;
use crate::probe::report::{Coverage, TunnelReport};
use crate::reconcile::report::{NetworkReport, PlanReport};
use crate::reconcile::rows::{RowReport, RowsReport, cursor_before};
use crate::reconcile::services::{Balanced, Balancing, ServicesReport};
use crate::reconcile::{Clock, QueryError, Reconciler, Settings};
use crate::service::DefinedServices;
use crate::service::plan::ServiceOp;
use crate::service::source::{SourceLeases, SourceNeeds};

pub use self::idle::{IDLE_TABLE, is_idle, set_idle};
pub use self::registration::RegisterError;

/// Table of the network configurations; the key is the network's id.
pub const CONFIG_TABLE: &str = "networks";

/// Network that all agents are attached to.
pub const CLUSTER_NETWORK: &str = "_cluster";

/// Prefix of the id of a host's own network, which holds the state of the host. No other host joins that network.
pub const HOST_NETWORK_PREFIX: &str = "_host-";

/// Returns true for a network that the agents use among themselves. Such a network has no containers, and so no data
/// path.
fn is_internal(network: &NetworkId) -> bool {
    let id = network.as_str();
    id == CLUSTER_NETWORK || id.starts_with(HOST_NETWORK_PREFIX)
}

/// Limit on the queued requests; callers wait while the queue is full.
const REQUESTS_MAX: usize = 64;

/// Limit on the queued reports of lost probes. If a listener falls behind, the oldest reports are dropped.
const LOSSES_MAX: usize = 256;

/// For each node, the networks in which the node does not answer probes.
pub type BrokenTunnels = BTreeMap<NodeId, BTreeSet<NetworkId>>;

/// The data path of a node. Cheap to clone; the thread ends when [`DataPath::stop`] is called or the node stops.
#[derive(Clone, Debug)]
pub struct DataPath {
    db: Node,
    local: IpAddr,
    requests: mpsc::Sender<Request>,
    /// Hosts to probe.
    targets: SharedTargets,
    /// Results of the probes; none if probes are off.
    tunnels: Option<TunnelReports>,
    losses: broadcast::Sender<IpAddr>,
    balancing: Balancing,
    interfaces: InterfaceWatch,
    source_needs: watch::Receiver<SourceNeeds>,
}

/// The thread of a data path, which [`DataPath::stop`] joins.
#[derive(Debug)]
pub struct DataPathThread(JoinHandle<()>);

/// The thread of the data path has ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the data path of this host has stopped")]
pub struct Ended;

/// The error of a request to the data path.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataPathError {
    /// The thread has ended.
    #[error(transparent)]
    Ended(#[from] Ended),
    /// The query failed.
    #[error(transparent)]
    Query(#[from] QueryError),
}

/// Channel for the answer to a query about a network.
type QueryReply<T> = oneshot::Sender<Result<T, QueryError>>;

/// A request to the thread.
#[derive(Debug)]
pub(crate) enum Request {
    Reports(oneshot::Sender<Vec<NetworkReport>>),
    Plan(NetworkId, QueryReply<PlanReport>),
    Rows(NetworkId, (String, usize), QueryReply<RowsReport>),
    Repair(NetworkId, QueryReply<Vec<Op>>),
    Services(oneshot::Sender<Vec<ServicesReport>>),
    PlanServices(NetworkId, QueryReply<Balanced>),
    RepairServices(NetworkId, QueryReply<Vec<ServiceOp>>),
    Leftovers(oneshot::Sender<Result<BTreeSet<NetworkId>, KernelError>>),
    Namespace(NetworkId, QueryReply<PathBuf>),
    /// Removes the rows of an earlier run that lead to a host.
    ForgetHost(NetworkId, IpAddr),
    Adopted(NetworkId, oneshot::Sender<Option<BTreeSet<IpAddr>>>),
    SetConfigs(
        BTreeMap<NetworkId, NetworkConfig>,
        oneshot::Sender<Vec<(NetworkId, String)>>,
    ),
    DefineNetworks(BTreeMap<NetworkId, DefinedNetwork>),
    SetPresentHosts(BTreeSet<NodeId>),
    SyncRules(NetworkId, QueryReply<Isolation>),
    Refusals(oneshot::Sender<isolation::Refusals>),
    SetEndedHosts(BTreeSet<NodeTag>),
    DefineServices(DefinedServices),
    /// Sets the nodes that answer neither gossip nor probes.
    SetUnreachable(NetworkId, BTreeSet<NodeId>),
    /// Sets the nodes whose tunnels lose many packets.
    SetLossy(NetworkId, BTreeSet<NodeId>),
    IncompleteServices(oneshot::Sender<Vec<ServicesReport>>),
    FastPath(oneshot::Sender<FastPathReport>),
    RetryLayouts,
    SetSourceLeases(SourceLeases),
    Register(
        Box<Registration>,
        oneshot::Sender<Result<(), RegisterError>>,
    ),
    Stop,
}

/// Access to the kernel of this host.
#[derive(Debug)]
pub struct KernelAccess<K> {
    /// The kernel.
    pub kernel: K,
    /// Changes that the kernel reports.
    pub notices: mpsc::Receiver<Notification>,
    /// The balancer of services; `None` if this host cannot have a balancer. Unless `balancing` is on, the balancer
    /// only removes what an earlier run has left.
    pub balancer: Option<Box<dyn Balancer>>,
    /// State of load balancing.
    pub balancing: Balancing,
}

impl DataPath {
    /// Starts the thread. `configs` are the network configurations of this host. The configurations of other networks
    /// are read from [`CONFIG_TABLE`].
    pub fn start<K: Kernel + 'static>(
        db: &Node,
        access: KernelAccess<K>,
        configs: BTreeMap<NetworkId, NetworkConfig>,
        settings: Settings,
    ) -> io::Result<(Self, DataPathThread)> {
        let (requests, received) = mpsc::channel(REQUESTS_MAX);
        let changed = InterfaceChanges::default();
        let (needs, source_needs) = watch::channel(SourceNeeds::new());
        let path = Self {
            db: db.clone(),
            local: settings.local,
            requests,
            targets: SharedTargets::default(),
            tunnels: None,
            losses: broadcast::Sender::new(LOSSES_MAX),
            balancing: access.balancing.clone(),
            interfaces: changed.subscribe(),
            source_needs,
        };
        let targets = SharedTargets::clone(&path.targets);
        let db = db.clone();
        let runtime = Builder::new_current_thread().enable_time().build()?;
        let thread = spawn_thread("data-path", move || {
            let mut reconciler = Reconciler::new(access.kernel, settings, clock());
            reconciler.set_balancer(access.balancer, access.balancing);
            let detection = reconciler.settings().timing.detection;
            let driver = Driver {
                watcher: TableWatcher::new(db.clone(), configs, detection),
                db,
                reconciler,
                targets,
                passed_targets: BTreeMap::new(),
                changed,
                needs,
            };
            runtime.block_on(driver.run(received, access.notices));
        })?;
        Ok((path, DataPathThread(thread)))
    }

    /// Starts the thread that probes the tunnels; it ends with the data path. `dir` is the directory of the network
    /// namespaces.
    pub fn start_probes(&mut self, dir: PathBuf) -> io::Result<()> {
        let prober = (self.db.clone(), self.requests.clone());
        let targets = (SharedTargets::clone(&self.targets), self.losses.clone());
        self.tunnels = Some(probes::start(self.local, dir, prober, targets)?);
        Ok(())
    }

    /// Returns a receiver that gets the address of the probed host whenever a probe is lost.
    #[must_use]
    pub fn lost_probes(&self) -> broadcast::Receiver<IpAddr> {
        self.losses.subscribe()
    }

    /// Returns the coverage of the tunnels by probes; `None` if probes are off.
    #[must_use]
    pub fn probe_coverage(&self) -> Option<Coverage> {
        self.tunnels.as_ref().map(TunnelReports::coverage)
    }

    /// Returns the results of the probes to a host in a network; `None` if there are none.
    #[must_use]
    pub fn tunnel(&self, network: &NetworkId, host: &str) -> Option<TunnelReport> {
        let (tunnels, _) = self.tunnels.as_ref()?.of(network.as_str());
        tunnels.into_iter().find(|it| it.host == host)
    }

    /// Returns the state of all networks.
    pub async fn reports(&self) -> Result<Vec<NetworkReport>, Ended> {
        let mut reports = self.request(Request::Reports).await?;
        for report in &mut reports {
            let found = self.tunnels.as_ref().map(|all| all.of(&report.network));
            report.tcp_limit = found.as_ref().and_then(|(_, limit)| *limit);
            report.tunnels = found.map(|(tunnels, _)| tunnels);
        }
        Ok(reports)
    }

    /// Compares desired and actual state of a network without changing anything.
    pub async fn plan(&self, network: &NetworkId) -> Result<PlanReport, DataPathError> {
        self.query(network, Request::Plan).await
    }

    /// Lists up to `limit` rows of a network, desired and actual, that sort after the cursor `after`.
    pub async fn rows(
        &self,
        network: &NetworkId,
        after: String,
        limit: usize,
    ) -> Result<RowsReport, DataPathError> {
        let request = |network, to| Request::Rows(network, (after, limit), to);
        self.query(network, request).await
    }

    /// Returns a row, or `None` if it is neither desired nor in the kernel.
    pub async fn row(
        &self,
        network: &NetworkId,
        key: RowKey,
    ) -> Result<Option<RowReport>, DataPathError> {
        let mut page = self.rows(network, cursor_before(key), 1).await?;
        Ok(page.rows.pop().filter(|it| it.address == key.to_string()))
    }

    /// Repairs all differences of a network and returns the operations. If one fails, the others are still done.
    pub async fn repair(&self, network: &NetworkId) -> Result<Vec<Op>, DataPathError> {
        self.query(network, Request::Repair).await
    }

    /// Returns the networks that have a namespace on this host, made by an agent, but no running data path.
    pub async fn leftovers(&self) -> Result<BTreeSet<NetworkId>, DataPathError> {
        let found = self.request(Request::Leftovers).await?;
        Ok(found.map_err(QueryError::Kernel)?)
    }

    /// Returns the addresses of containers whose hosts answer probes, but have sent no records since this agent
    /// started. Returns `None` while the network is settling, that is, while some of its records are not known yet.
    pub async fn adopted(&self, network: &NetworkId) -> Result<Option<BTreeSet<IpAddr>>, Ended> {
        let network = network.clone();
        self.request(|to| Request::Adopted(network, to)).await
    }

    /// Returns the file of a network's namespace. The network's bridges exist when this call returns.
    pub async fn namespace(&self, network: &NetworkId) -> Result<PathBuf, DataPathError> {
        self.query(network, Request::Namespace).await
    }

    /// Returns a watch that yields the networks in which the interface of a container is added, changed or removed.
    #[must_use]
    pub fn follow_interfaces(&self) -> InterfaceWatch {
        self.interfaces.clone()
    }

    /// Replaces the local configurations. Returns the networks that refuse their latest configuration, with the
    /// reasons.
    pub async fn set_configs(
        &self,
        configs: BTreeMap<NetworkId, NetworkConfig>,
    ) -> Result<Vec<(NetworkId, String)>, Ended> {
        self.request(|to| Request::SetConfigs(configs, to)).await
    }

    /// Replaces the networks that are defined for the cluster, with their features.
    pub async fn define_networks(
        &self,
        all: BTreeMap<NetworkId, DefinedNetwork>,
    ) -> Result<(), Ended> {
        self.send(Request::DefineNetworks(all)).await
    }

    /// Sets the hosts that are up or whose containers answer. Only these hosts get multicast, even if forwarding rows
    /// lead to other hosts too.
    pub async fn set_present_hosts(&self, hosts: BTreeSet<NodeId>) -> Result<(), Ended> {
        self.send(Request::SetPresentHosts(hosts)).await
    }

    /// Sets the hosts that were removed from the cluster or replaced. Their containers get no rows.
    pub async fn set_ended_hosts(&self, hosts: BTreeSet<NodeTag>) -> Result<(), Ended> {
        self.send(Request::SetEndedHosts(hosts)).await
    }

    /// Returns a watch of the networks in which the tunnel to each node is broken. The balancer avoids exactly these
    /// tunnels. Returns `None` if probes are off.
    #[must_use]
    pub fn broken_tunnels(&self) -> Option<watch::Receiver<BrokenTunnels>> {
        Some(self.tunnels.as_ref()?.1.subscribe())
    }

    /// Replaces the services that are defined for the cluster.
    pub async fn define_services(&self, defined: DefinedServices) -> Result<(), Ended> {
        self.send(Request::DefineServices(defined)).await
    }

    /// Returns the same reports as [`DataPath::services`], but only with the services that lack a frontend or a
    /// backend.
    pub async fn incomplete_services(&self) -> Result<Vec<ServicesReport>, Ended> {
        self.request(Request::IncompleteServices).await
    }

    /// Returns the state of the fast path.
    pub async fn fast_path(&self) -> Result<FastPathReport, Ended> {
        self.request(Request::FastPath).await
    }

    /// Tries the refused configurations again, for example because the interfaces of containers have got a larger MTU.
    pub async fn retry_layouts(&self) -> Result<(), Ended> {
        self.send(Request::RetryLayouts).await
    }

    /// Returns the subnets in which the balancer needs an address, now and after each change.
    #[must_use]
    pub fn watch_source_needs(&self) -> watch::Receiver<SourceNeeds> {
        self.source_needs.clone()
    }

    /// Replaces the leased addresses of the balancer. Until the first call, the balancer selects its addresses itself.
    pub async fn set_source_leases(&self, leases: SourceLeases) -> Result<(), Ended> {
        self.send(Request::SetSourceLeases(leases)).await
    }

    /// Returns the services of all networks without calling the kernel.
    pub async fn services(&self) -> Result<Vec<ServicesReport>, Ended> {
        self.request(Request::Services).await
    }

    /// Compares desired and actual services of a network without changing anything.
    pub async fn plan_services(&self, network: &NetworkId) -> Result<Balanced, DataPathError> {
        self.query(network, Request::PlanServices).await
    }

    /// Repairs all differences of a network's services and returns the operations. If one fails, the others are still
    /// done.
    pub async fn repair_services(
        &self,
        network: &NetworkId,
    ) -> Result<Vec<ServiceOp>, DataPathError> {
        self.query(network, Request::RepairServices).await
    }

    /// Returns the id of this node.
    #[must_use]
    pub fn node(&self) -> &NodeName {
        self.db.id().name()
    }

    /// Returns the state of load balancing on this host.
    #[must_use]
    pub fn balancing(&self) -> &Balancing {
        &self.balancing
    }

    /// Returns the address of this host that other hosts send packets to.
    #[must_use]
    pub fn local(&self) -> IpAddr {
        self.local
    }

    /// Stops the thread and waits for its end. The kernel keeps its state.
    pub async fn stop(&self, running: DataPathThread) {
        // A send error is ignored, because it means that the thread has already exited.
        drop(self.requests.send(Request::Stop).await);
        let joined = tokio::task::spawn_blocking(move || running.0.join()).await;
        if !matches!(joined, Ok(Ok(()))) {
            error!("data path thread panicked");
        }
    }

    /// Queues a request for the thread.
    async fn send(&self, request: Request) -> Result<(), Ended> {
        self.requests.send(request).await.map_err(|_| Ended)
    }

    /// Asks the thread about a network.
    async fn query<T>(
        &self,
        network: &NetworkId,
        request: impl FnOnce(NetworkId, QueryReply<T>) -> Request,
    ) -> Result<T, DataPathError> {
        Ok(self.request(|to| request(network.clone(), to)).await??)
    }

    pub(crate) async fn request<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> Request,
    ) -> Result<T, Ended> {
        let (to, answer) = oneshot::channel();
        self.send(request(to)).await?;
        answer.await.map_err(|_| Ended)
    }
}

/// Returns the endpoint table of a network.
fn peers(db: &Node, network: &NetworkId) -> Table<Raw> {
    db.typed_table(network, &peer_table())
}

/// Returns the name of the endpoint table.
fn peer_table() -> TableName {
    TableName::new(PEER_TABLE).expect("a short name")
}

fn clock() -> Clock {
    #[expect(
        clippy::disallowed_methods,
        reason = "the one place at which the data path reads the clock"
    )]
    Clock::new(Instant::now)
}
