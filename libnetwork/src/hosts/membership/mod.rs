//! The hosts of a cluster: which exist, which are up, and where they are reached.
//!
//! ```text
//! nodes, tables, observations ─▶ owner ─▶ HostMap ─▶ plan ─▶ task ─▶ records, calls, WireGuard, a restart
//!                                            └─▶ firewall, findings, data path, services, discovery
//! ```
//!
//! A map can be slightly outdated. Leases, consent and key rotation therefore read the nodes and the tables directly.
//!
//! | file | has |
//! |---|---|
//! | `map`, `owner` | the [`HostMap`], and its only writer |
//! | `plan`, `task` | the decisions about this host and the others, and the loop that carries them out |
//! | `records`, `keys`, `life`, `bootstrap`, `decoded` | the tables about hosts |
//! | `removal` | the bar on hosts that a person has removed |
//! | `join`, `introductions` | the requests with which hosts find each other, and the attestations from them |
//! | `names`, `token` | the addresses to which hosts send join requests |
//! | `address`, `device` | the address of this host, and the Rust traits that hide the real machine from tests |
//!
//! `owner` joins the nodes, five tables and the observations of the data path, and publishes a map after each change.
//! It reads only the records that have changed, but still passes over all hosts. So the changes within
//! `pace::merge_time` share one pass. A reader gets the map and the hosts that have changed, and waits only for the
//! fields that it uses.
//!
//! | term | definition | code |
//! |---|---|---|
//! | up | the host's agent is a live member. One that has missed a probe is still up | `hosts::list::is_up` |
//! | present | it is up, or its containers answer without an agent | `HostEntry::is_present` |
//! | reachable | it is present, and the probes of the network's tunnel pass | `HostEntry::is_reachable_in` |
//!
//! The prober gives its verdict on a tunnel to the map and to the balancer in one step, because a backend must be
//! avoided before its record becomes visible.
//!
//! `Membership` has four parts with their own state. `FirstSync` knows whether this host has the tables of its cluster.
//! `Introductions` holds the attestations from join requests. `Resolver` keeps the addresses of the seeds, and
//! `LifeWriter` stores that a host has left or was removed.
//!
//! The plan does no I/O, and its steps run with the `schedule` of the other reconcilers. The machine is behind the
//! traits `Device`, `Interfaces` and `AddressFile`, so `simulate-containers --only years` runs all of this behind
//! simulated routers.
//!
//! A change of the address of host A takes these steps:
//!
//! 1. On A, the kernel reports it. `address/choice.rs` selects the new address, and the agent stores it and starts
//!    again. So all other code sees one address.
//! 2. The node signs the new address and calls its members. The plan publishes A's record and its attestation, which
//!    has the new tunnel address. `move_records` gives that address to the records of A's containers.
//! 3. On host B, the node signals the change (`networkdb/src/node/member_signal.rs`), and the tables report the
//!    records. `owner` publishes a map in which A's entry differs.
//! 4. `plan/wireguard.rs` makes the configuration of B's device from it, and `overlay-sync` sets A's endpoint in the
//!    kernel.
//! 5. `daemon/src/datapath/firewall.rs` admits VXLAN from the new address, and `store/feed.rs` reads the MTU of the
//!    route to it.
//! 6. B's data path replaces the rows for A's containers. It follows their records, not the map.

pub mod address;
mod bootstrap;
mod decoded;
mod device;
pub(crate) mod drain;
mod introductions;
mod join;
mod keys;
pub mod life;
mod map;
mod names;
mod owner;
mod plan;
pub(crate) mod records;
mod removal;
mod task;
mod token;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::opaque::Opaque;
use networkdb::internal::Node;
use networkdb::internal::engine::Barred;
use networkdb::internal::identity::ExchangeKey;
use networkdb::internal::node::NodeStatus;
use networkdb::{Closed, NetworkError, NodeId};
use overlay_sync::driver::BrokenTunnels;
use overlay_sync::pace::Pace;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tracing::warn;

use self::address::AddressHandle;
pub use self::bootstrap::FirstSync;
use self::decoded::DecodedHosts;
pub use self::device::{Device, Tunnels};
use self::introductions::Introductions;
pub use self::join::{JoinRequest, Request};
pub use self::keys::Revocations;
use self::life::LifeWriter;
pub use self::map::{Change, HostEntry, HostMap, HostWatch, Troubles, TunnelTrouble};
pub use self::names::Resolver;
use self::owner::{Owner, Precision};
use self::removal::Reception;
use self::task::Task;
pub use self::token::TokenAddresses;
use crate::fault::Registry;
use crate::hosts::encryption_default::keep_plain;
use crate::hosts::life::Lives;
use crate::hosts::list::Underlay;
use crate::hosts::sites::Site;
use crate::model::networks::Networks;
use crate::model::tables::{Decoded, cluster};

/// Interval between two checks.
const PERIOD: Duration = Duration::from_secs(1);

/// The hosts of a cluster, and this host's membership in it. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Membership(Opaque<Shared>);

#[derive(Debug)]
struct Shared {
    node: Node,
    networks: Decoded,
    faults: Registry,
    settings: Mutex<Settings>,
    /// The WireGuard device and its endpoint. Set only if this host has a data path.
    tunnels: OnceLock<Tunnels>,
    wireguard_key: OnceLock<ExchangeKey>,
    /// The attestation that this host has last signed.
    signed: Mutex<Arc<keys::Signed>>,
    introductions: Introductions,
    broken_tunnels: Mutex<BrokenTunnels>,
    map: watch::Sender<Arc<HostMap>>,
    owner: tokio::sync::Mutex<Owner>,
    decoded: Mutex<DecodedHosts>,
    /// Ends the wait for the next plan.
    wake: Arc<Notify>,
    /// The first read of the cluster's tables has ended.
    has_synced: AtomicBool,
    /// True if an agent has started the membership task.
    is_started: AtomicBool,
    first_sync: FirstSync,
    /// Live hosts without a record that this host has already waited for.
    awaited: Mutex<BTreeSet<NodeId>>,
    life: LifeWriter,
    reception: Mutex<Reception>,
    /// The nodes that the database bars.
    barred: Mutex<Barred>,
    resolver: Resolver,
}

/// The facts that this host publishes about itself.
#[derive(Clone, Debug)]
struct Settings {
    version: String,
    /// Downtime after which the other hosts remove this host.
    expiry: Option<Duration>,
    /// The physical network of this host. `None` without a data path.
    underlay: Option<Underlay>,
    /// The site of this host. `None` if this host cannot reach hosts with inner addresses.
    site: Option<Site>,
    /// True if members cannot reach this host at its address. `None` until this run has found out.
    is_hidden: Option<bool>,
    is_choosing_address: bool,
    /// An address at which another host has reached this host, although this host's site did not list that address.
    called_at: Option<IpAddr>,
}

impl Membership {
    /// Reads the hosts for the first time.
    pub(crate) async fn open(
        node: &Node,
        networks: Decoded,
        faults: Registry,
    ) -> Result<Self, Closed> {
        let stored = DecodedHosts::default().records(node).remove(node.id());
        if let Some(stored) = &stored
            && let Err(error) = keep_plain(node, stored).await
        {
            warn!(%error, "new networks are encrypted from now on, because the setting cannot be stored");
        }
        let empty = HostMap {
            me: node.id().clone(),
            entries: BTreeMap::new(),
            lives: Arc::new(Lives::new(
                node.id().clone(),
                BTreeMap::new(),
                BTreeSet::new(),
            )),
            keys: None,
            own_site: None,
            troubles: Arc::default(),
        };
        let map = watch::Sender::new(Arc::new(empty));
        let wake = Arc::default();
        let membership = Self(Opaque::new(Shared {
            node: node.clone(),
            networks,
            faults,
            settings: Mutex::new(Settings {
                version: records::LIBRARY_VERSION.to_owned(),
                expiry: Some(node.protocol().node_reap_interval),
                underlay: None,
                site: None,
                is_hidden: None,
                is_choosing_address: false,
                called_at: None,
            }),
            tunnels: OnceLock::new(),
            wireguard_key: OnceLock::new(),
            signed: Mutex::default(),
            introductions: Introductions::new(node, map.subscribe(), &wake),
            broken_tunnels: Mutex::default(),
            map,
            owner: tokio::sync::Mutex::default(),
            decoded: Mutex::default(),

            has_synced: AtomicBool::default(),
            is_started: AtomicBool::default(),
            first_sync: FirstSync::new(node, stored.as_deref(), &wake),
            awaited: Mutex::default(),
            life: LifeWriter {
                node: node.clone(),
                is_leaving: AtomicBool::default(),
            },
            reception: Mutex::default(),
            barred: Mutex::default(),
            resolver: Resolver::new(node, &wake),
            wake,
        }));
        membership.bar_removed(&membership.map(), Duration::ZERO);
        membership.refresh().await?;
        Ok(membership)
    }

    /// Returns the membership task of an agent. The task ends when the node stops. Call this function before other
    /// parts of the agent start, because they depend on the site of this host.
    pub fn start(
        &self,
        tunnels: Option<Tunnels>,
        address: AddressHandle,
    ) -> impl Future<Output = ()> + use<> {
        if let Some(tunnels) = tunnels {
            self.0.tunnels.get_or_init(|| tunnels);
        }
        self.0.is_started.store(true, Ordering::Relaxed);
        let task = Task::new(self, Some(address));
        async { task.run().await.unwrap_or_default() }
    }

    /// Runs the membership task in a program that is not an agent, until the node stops. Returns at once in an agent.
    pub async fn run_unless_started(self) {
        if !self.0.is_started.load(Ordering::Relaxed) {
            Task::new(&self, None).run().await.unwrap_or_default();
        }
    }

    /// Returns the progress of this host towards the tables of its cluster.
    #[must_use]
    pub fn first_sync(&self) -> &FirstSync {
        &self.0.first_sync
    }

    /// Returns the writer with which hosts leave or are removed.
    #[must_use]
    pub fn life(&self) -> &LifeWriter {
        &self.0.life
    }

    /// Returns the resolver for the seeds and other names of members.
    #[must_use]
    pub fn resolver(&self) -> &Resolver {
        &self.0.resolver
    }

    /// Returns the latest map.
    #[must_use]
    pub fn map(&self) -> Arc<HostMap> {
        Arc::clone(&self.0.map.borrow())
    }

    /// Returns the map and its changes.
    #[must_use]
    pub fn watch(&self) -> HostWatch {
        HostWatch::new(self.0.map.subscribe())
    }

    /// Returns a map that has all changes and measurements until now.
    pub async fn refresh(&self) -> Result<Arc<HostMap>, Closed> {
        let uptime = self.0.node.status().await?.uptime;
        self.update_map(Precision::Exact, uptime).await
    }

    /// Returns true if this host has an inner address.
    #[must_use]
    pub fn is_inner(&self) -> bool {
        self.0
            .settings
            .lock()
            .site
            .as_ref()
            .is_some_and(|it| it.is_inner)
    }

    /// Sets the downtime after which the other hosts remove this host. With `None`, only an operator can remove it. The
    /// default is one day.
    pub fn set_expiry(&self, expiry: Option<Duration>) {
        self.0.settings.lock().expiry = expiry;
        self.0.wake.notify_one();
    }

    pub(crate) fn set_version(&self, version: &str) {
        version.clone_into(&mut self.0.settings.lock().version);
    }

    pub(crate) fn set_underlay(&self, underlay: Underlay) {
        if self.0.settings.lock().underlay.replace(underlay.clone()) != Some(underlay) {
            self.0.wake.notify_one();
        }
    }

    pub(crate) fn set_broken_tunnels(&self, broken: BrokenTunnels) {
        *self.0.broken_tunnels.lock() = broken;
        self.0.wake.notify_one();
    }

    /// Returns the time until the next round of an idle loop with this pace.
    #[must_use]
    pub fn until_beat(&self, pace: Pace) -> Duration {
        pace.until_beat(&self.0.node, true)
    }

    /// Returns the site that is derived from the address of this host. This site is known before the map has a site.
    pub(crate) fn wanted_site(&self) -> Option<Site> {
        self.0.settings.lock().site.clone()
    }

    /// Attaches this host to `_cluster` if it is not, and waits until it has the tables of the others.
    pub(crate) async fn attach(&self) -> Result<(), NetworkError> {
        match self.0.node.attach(&cluster()).await {
            // `Incomplete` means that a host does not answer. Its entries arrive later.
            Ok(()) | Err(NetworkError::Incomplete { .. }) => {}
            Err(error) => return Err(error),
        }
        if !self.0.has_synced.swap(true, Ordering::Relaxed) {
            self.0.wake.notify_one();
        }
        Ok(())
    }

    /// Returns true from the end of [`Self::attach`] until this host leaves the tables.
    fn is_ready(&self, status: &NodeStatus) -> bool {
        let is_attached = !status.has_left && self.0.node.is_attached(&cluster());
        self.0.has_synced.fetch_and(is_attached, Ordering::Relaxed) && is_attached
    }

    pub(crate) fn device(&self) -> Option<&dyn Device> {
        Some(&*self.0.tunnels.get()?.device)
    }

    fn known_networks(&self) -> Networks {
        self.0.networks.stored(&self.0.node)
    }
}
