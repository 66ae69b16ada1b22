//! Addresses of this host's containers, in agreement with all other hosts.
//!
//! [`Addresses`] does what the rules in [`leases`](crate::model::ipam::leases), [`pool`](crate::model::ipam::pool) and [`overlaps`](crate::model::ipam::overlaps)
//! decide. Leases are in a stored table of the network [`CLUSTER`](super::CLUSTER), so every host knows all of them. The addresses that this
//! host has given out are on its own disk only (`disk`).
//!
//! | file | content |
//! |---|---|
//! | `known` | the host reads leases, endpoints and VIPs, and answers the requests of others |
//! | `earlier` | the host reads which addresses were in use before |
//! | `balancer` | the balancer of the host gets its addresses like a container |
//! | `requests` | a container gets an address, if necessary after a request to the other hosts |
//! | `upkeep` | the host requests the next block, releases what it does not need, and resolves conflicts |
//!
//! A container gets an address from one of the host's own blocks without a lock and without a message. The host takes
//! two steps: it writes to its disk that the endpoint has the address, and then checks that the address is still free.
//! Two other operations can compete for the address at the same moment. Each of them also writes first and reads
//! second:
//!
//! * Another host requests the address. This host first stores the request in the table of leases. Then it looks
//!   whether one of its endpoints has the address, and rejects the request if so.
//! * This host releases the block. It first deletes the block's grant from its disk. Then it looks for endpoints in the
//!   block, and writes a separate lease for the address of each.
//!
//! Whichever operation writes last sees the write of its competitor. So either the endpoint's check fails and the
//! endpoint gets another address, or the competing operation finds the endpoint. No address is given out twice.
//!
//! The assigned addresses are in a network that only this host joins, because stored tables already handle crashes and
//! full disks.

mod balancer;
mod concerns;
pub(crate) mod disk;
mod earlier;
mod known;
mod requests;
mod upkeep;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use base::tasks;
use ipnet::IpNet;
use networkdb::internal::Node;
use networkdb::{Closed, Key, NetworkError, NetworkId, NodeName, Raw, Table, Watch, WriteError};
use overlay_sync::service::source::is_balancer;
use tokio::sync::{Mutex, mpsc};

use self::disk::Disk;
pub use self::disk::{Assigned, Disconnected};
pub(crate) use self::earlier::former_holders;
use self::known::consent_rule;
pub use self::known::{Held, held_by_down_hosts};
pub(super) use self::known::{
    Known, accept_vip, container_addresses, leases_in, name_user, reach, unasked_owner,
};
pub use self::requests::AssignError;
use self::requests::Request;
use self::upkeep::Upkeep;
use super::{cluster, each_record};
use crate::fault::Registry;
use crate::hosts::membership::life::{delete_profiles, end_leases_of};
use crate::model::addresses::Subnets;
pub use crate::model::ipam::history::Asker;
use crate::model::tables::lease_table as table;

/// Capacity of the queue of changed networks. If it is full, further networks wait for the upkeep's next round.
const CHANGED_MAX: usize = 64;

/// The addresses that this host gives to its endpoints. Cheap to clone.
///
/// An endpoint is known by its key in the tables of its network. A stopped container keeps its address until its endpoint is
/// deleted.
#[derive(Clone, Debug)]
pub struct Addresses {
    host: Arc<Host>,
    /// Networks in which the addresses of endpoints have changed. The upkeep ends when all handles are dropped.
    changed: mpsc::Sender<NetworkId>,
}

/// Why this host cannot give out addresses.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// This host cannot attach to a network.
    #[error(transparent)]
    Attach(#[from] NetworkError),
    /// This host cannot update its leases.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The node is closed.
    #[error(transparent)]
    Closed(#[from] Closed),
}

impl Addresses {
    /// Answers the requests of other hosts from now on, and looks after the leases of this host until all handles are dropped.
    ///
    /// Call this function on every host, because a lease request waits for the answers of all live hosts.
    pub async fn start(db: &Node, faults: Registry) -> Result<Self, StartError> {
        let host = Host {
            leases: db.typed_table(&cluster(), &table()),
            disk: Disk::new(db),
            db: db.clone(),
            requests: Mutex::default(),
            concerns: AtomicU64::default(),
            faults,
        };
        let rule = consent_rule(db);
        db.set_consent_rule(&cluster(), &table(), rule).await?;
        host.attach().await?;
        host.resume().await?;
        let (changed, changes) = mpsc::channel(CHANGED_MAX);
        let host = Arc::new(host);
        let upkeep = Upkeep::new(Arc::clone(&host), changes);
        tasks::spawn("leases", upkeep.run());
        Ok(Self { host, changed })
    }

    /// Gives an endpoint a free address, or `ip`. Returns one address for each subnet, with its prefix length.
    ///
    /// The choice of a free address obeys the [options](crate::model::networks::NetworkOptions) of the network. An
    /// address that was released returns only to the same `asker`, until the network has no other. `ip` can be any
    /// free address. An endpoint whose key changes with each start needs an `asker`; by default its key names the asker.
    ///
    /// An endpoint that already has an address keeps it. When this function returns, the address is on the disk of this
    /// host. Do not call the function twice at the same time for one endpoint.
    pub async fn assign(
        &self,
        network: &NetworkId,
        subnets: Subnets,
        endpoint: &Key,
        asker: Option<&Asker>,
        ip: Option<IpAddr>,
    ) -> Result<Vec<IpNet>, AssignError> {
        let asker = asker
            .cloned()
            .unwrap_or_else(|| match self.host.is_balancer(endpoint) {
                true => Asker::Agent(endpoint.to_string()),
                false => Asker::Container(endpoint.to_string()),
            });
        let request = Request {
            place: Place { network, subnets },
            endpoint,
            asker: &asker,
            reuses: false,
        };
        let offset = match self.host.assign(request, ip).await {
            Err(AssignError::Fixed(error)) => Err(name_user(&self.host.db, network, error).into()),
            assigned => assigned,
        }?;
        self.notify_upkeep(network);
        Ok(subnets.addresses(offset).collect())
    }

    /// Sets the name to which the address of an endpoint returns after its release.
    pub async fn set_holder(
        &self,
        network: &NetworkId,
        endpoint: &Key,
        name: &str,
    ) -> Result<(), WriteError> {
        self.host.disk.set_holder(network, endpoint, name).await
    }

    /// Frees the address of an endpoint that was deleted. Does nothing if it has none.
    pub async fn release(&self, network: &NetworkId, endpoint: &Key) -> Result<(), WriteError> {
        self.free(network, endpoint, true).await
    }

    /// Works like [`Addresses::release`]. Without `is_synced`, the change reaches the disk with the next synced write.
    pub(crate) async fn free(
        &self,
        network: &NetworkId,
        endpoint: &Key,
        is_synced: bool,
    ) -> Result<(), WriteError> {
        let disk = &self.host.disk;
        if let Some(offset) = disk.offset_of(network, endpoint) {
            disk.release(network, offset, self.host.db.unix_time(), is_synced)
                .await?;
        }
        disk.forget_disconnected(network, endpoint).await?;
        self.notify_upkeep(network);
        Ok(())
    }

    /// Watches the endpoints that have lost their address to another host. Their containers have to be disconnected.
    ///
    /// An endpoint is listed until it gets another address or is released.
    pub async fn watch_disconnected(&self) -> Result<Watch<Disconnected>, Closed> {
        self.host.disk.disconnected.watch("").await
    }

    /// Returns true if an endpoint has lost its address to another host.
    #[must_use]
    pub fn is_disconnected(&self, network: &NetworkId, endpoint: &Key) -> bool {
        self.host.disk.is_disconnected(network, endpoint)
    }

    /// Returns the endpoints of this host that have an address, sorted by network.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Assigned> {
        let mut endpoints = self.host.disk.all_endpoints();
        endpoints.retain(|assigned| !self.host.is_balancer(&assigned.endpoint));
        endpoints
    }

    fn notify_upkeep(&self, network: &NetworkId) {
        // If the queue is full, the next round includes the network.
        drop(self.changed.try_send(network.clone()));
    }
}

/// Returns the endpoints of this host that have lost their address to another host.
#[must_use]
pub fn disconnected(db: &Node) -> Vec<Disconnected> {
    let disk = Disk::new(db);
    disk.disconnected.iter().map(|entry| entry.value).collect()
}

/// Deletes the leases and records of the failed hosts named `host`, which will not return. Returns the number of
/// leases.
///
/// Without this call, the leases expire a day after the failure. Does nothing if this node is not attached to
/// [`CLUSTER`](super::CLUSTER).
pub async fn end_leases(db: &Node, host: &NodeName) -> Result<usize, WriteError> {
    delete_profiles(db, host).await?;
    end_leases_of(db, |owner| owner.name() == host).await
}

/// A network with its subnets.
#[derive(Clone, Copy, Debug)]
struct Place<'a> {
    network: &'a NetworkId,
    subnets: Subnets,
}

/// State and tables of this host.
#[derive(Debug)]
struct Host {
    db: Node,
    leases: Table<Raw>,
    disk: Disk,
    /// Held while the leases of this host change.
    requests: Mutex<()>,
    /// Number of changes that have affected the addresses of this host.
    concerns: AtomicU64,
    faults: Registry,
}

impl Host {
    /// Returns the network with the leases, and the network with this host's local tables.
    fn networks(&self) -> [NetworkId; 2] {
        [cluster(), self.disk.network.clone()]
    }

    /// Attaches this node to both of [`Host::networks`], unless it is attached.
    async fn attach(&self) -> Result<(), NetworkError> {
        for network in self.networks() {
            if self.db.is_attached(&network) {
                continue;
            }
            match self.db.join_network(&network).await {
                // An incomplete join counts as success, because the missing entries arrive later.
                Ok(())
                | Err(NetworkError::AlreadyAttached { .. } | NetworkError::Incomplete { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn known(&self, place: Place<'_>) -> Known<'_> {
        Known::read(&self.db, &self.disk, place)
    }

    /// Returns true for the endpoint that holds an address of this host's balancer.
    fn is_balancer(&self, endpoint: &Key) -> bool {
        is_balancer(self.db.id().name(), endpoint.as_str())
    }
}
