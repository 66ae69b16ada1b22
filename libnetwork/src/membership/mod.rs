//! The hosts of a cluster: which exist, which are up, and where they are reached.

pub mod address;
pub(crate) mod bootstrap;
mod device;
mod join;
mod keys;
pub mod life;
mod nat;
mod paths;
pub(crate) mod records;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use networkdb::internal::NetworkDb;
use networkdb::internal::node::NodeStatus;
use networkdb::{Db, NetworkError, NodeId};
use overlay_sync::pace::calm_factor;
use parking_lot::Mutex;

use self::address::PathSettings;
use self::bootstrap::Knowledge;
pub use self::device::{Device, Tunnels};
pub use self::join::{JoinRequest, JoinResponse, Request, View};
pub use self::keys::Revocations;
use crate::definitions::Networks;
use crate::fault::{Registry, report};
use crate::hosts::{HostRecord, Underlay};
use crate::tables::{CLUSTER, Decoded, NETWORKS, table};

/// Interval between two checks.
const PERIOD: Duration = Duration::from_secs(1);

/// The hosts of a cluster, and the part of this one among them. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Membership(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    node: NetworkDb,
    networks: Decoded,
    faults: Registry,
    settings: Mutex<Settings>,
    /// Set if this host has a data path.
    tunnels: OnceLock<Tunnels>,
    sites: join::Sites,
    knowledge: Mutex<Knowledge>,
    /// Live hosts without a record that this one has waited for.
    awaited: Mutex<BTreeSet<NodeId>>,
    is_leaving: AtomicBool,
    /// Another host has the gossip key of this one, and more keys than this one.
    has_lagging_keys: AtomicBool,
    /// Address of the original, if this host was a copy. It is forgotten when a member has it.
    original: Mutex<Option<SocketAddr>>,
}

/// The parts of this host's record that other modules set.
#[derive(Clone, Debug)]
struct Settings {
    version: String,
    /// Time down after which the others remove this host.
    expiry: Option<Duration>,
    /// `None` without a data path.
    underlay: Option<Underlay>,
}

/// State of the upkeep.
#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    lives: life::Upkeep,
    checks: u64,
    stale: Vec<(NodeId, HostRecord)>,
}

impl Membership {
    pub(crate) fn new(node: &NetworkDb, networks: Decoded, faults: Registry) -> Self {
        Self(Arc::new(Shared {
            node: node.clone(),
            networks,
            faults,
            settings: Mutex::new(Settings {
                version: records::LIBRARY_VERSION.to_owned(),
                expiry: Some(node.protocol().node_reap_interval),
                underlay: None,
            }),
            tunnels: OnceLock::new(),
            sites: join::Sites::default(),
            knowledge: Mutex::new(Knowledge::resume(node)),
            awaited: Mutex::default(),
            is_leaving: AtomicBool::default(),
            has_lagging_keys: AtomicBool::default(),
            original: Mutex::default(),
        }))
    }

    pub(crate) fn set_version(&self, version: &str) {
        version.clone_into(&mut self.0.settings.lock().version);
    }

    /// Sets the time down after which the others remove this host; with `None` only an operator does. Default: a day.
    pub fn set_expiry(&self, expiry: Option<Duration>) {
        self.0.settings.lock().expiry = expiry;
    }

    pub(crate) fn set_underlay(&self, underlay: Underlay) {
        self.0.settings.lock().underlay = Some(underlay);
    }

    /// Returns the task of an agent, which ends with the node. Call it before other parts start, because they depend on the site of this host.
    pub fn start(
        &self,
        tunnels: Option<Tunnels>,
        address: PathSettings,
    ) -> impl Future<Output = ()> + use<> {
        if let Some(tunnels) = tunnels {
            self.0.tunnels.get_or_init(|| tunnels);
        }
        let (paths, keys) = (
            paths::start(self.clone(), address),
            self.clone().serve_keys(),
        );
        async move { tokio::join!(biased; keys, paths).0.unwrap_or_default() }
    }

    /// Attaches this host to [`CLUSTER`] if it is not, and waits until it has the tables of the others.
    pub(crate) async fn attach(&self) -> Result<(), NetworkError> {
        match Db::from(self.0.node.clone()).network(CLUSTER).await {
            // A host does not answer. Its entries follow.
            Ok(_) | Err(NetworkError::Incomplete { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn has_lagging_keys(&self) -> bool {
        self.0
            .has_lagging_keys
            .load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Keeps the record of this host, and the states of the others.
    pub(crate) async fn keep_hosts(&self, status: NodeStatus, upkeep: &mut Upkeep) {
        let faults = &self.0.faults;
        self.check_tables().await.unwrap_or_default();
        if !status.silent.is_empty() {
            self.call_silent_hosts().await;
        }
        let uptime = status.uptime;
        report(
            faults,
            "publish its own record",
            &self.publish_host(status).await,
        );
        let stored = self.keep_lives(&mut upkeep.lives, uptime).await;
        report(faults, "store which hosts are members", &stored);
        upkeep.checks += 1;
        let factor = if upkeep.stale.is_empty() {
            calm_factor(self.0.node.cluster_peers().len())
        } else {
            1
        };
        if upkeep.checks.is_multiple_of(10 * u64::from(factor)) {
            let found = self.delete_stale_hosts(&upkeep.stale).await;
            report(faults, "delete an outdated record of a host", &found);
            if let Ok(found) = found {
                upkeep.stale = found;
            }
        }
    }

    fn device(&self) -> Option<&dyn Device> {
        Some(&*self.0.tunnels.get()?.device)
    }

    fn known_networks(&self) -> Networks {
        self.0
            .networks
            .networks(table(&self.0.node, NETWORKS).iter())
    }
}
