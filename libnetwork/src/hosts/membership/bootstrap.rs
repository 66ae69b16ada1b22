//! Tracks whether this host has received the tables of its cluster. The rules are in [`bootstrap`](crate::hosts::bootstrap).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base::tasks::now;
use networkdb::Closed;
use networkdb::internal::Node;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::Membership;
use crate::hosts::bootstrap::{Bootstrap, View};
use crate::hosts::encryption_default::{ENCRYPTED, encrypts_new_networks, entry};
use crate::hosts::list::HostRecord;
use crate::model::tables::cluster;

/// Time for which a host keeps its WireGuard device after it has needed it for a test.
const TEST_TIME: Duration = Duration::from_secs(60);

/// Polling interval while the tables arrive.
const PAUSE: Duration = Duration::from_millis(50);
/// Longest wait for the tables.
const TABLES_MAX: Duration = Duration::from_secs(5);

/// The progress of this host in receiving the tables of its cluster.
#[derive(Debug)]
pub struct FirstSync {
    node: Node,
    pub(super) known: Mutex<Knowledge>,
    /// Wakes the membership task.
    wake: Arc<Notify>,
    /// The time at which this host has last needed its WireGuard device for a test.
    tested: watch::Sender<Option<Instant>>,
}

/// This host's knowledge of its cluster.
#[derive(Debug)]
pub(super) struct Knowledge {
    pub(super) bootstrap: Bootstrap,
    /// All hosts were given the same key and peers, so new hosts may be among themselves.
    is_prepared: bool,
    /// The host has had the tables of the cluster in this run.
    pub(super) has_tables: bool,
    /// This host is new, and reaches only hosts that lack the tables too.
    is_among_new: bool,
}

impl Knowledge {
    fn is_new(&self) -> bool {
        matches!(self.bootstrap, Bootstrap::Found | Bootstrap::Searching)
    }

    fn learn(&mut self) {
        self.has_tables = true;
        self.bootstrap = Bootstrap::Done;
        self.is_among_new = false;
    }
}

impl FirstSync {
    /// Continues from the stored record of this host.
    pub(super) fn new(node: &Node, stored: Option<&HostRecord>, wake: &Arc<Notify>) -> Self {
        let bootstrap = stored.and_then(|it| it.bootstrap);
        Self {
            node: node.clone(),
            known: Mutex::new(Knowledge {
                bootstrap: bootstrap.unwrap_or(Bootstrap::Searching),
                is_prepared: false,
                has_tables: false,
                is_among_new: false,
            }),
            wake: Arc::clone(wake),
            tested: watch::Sender::new(None),
        }
    }

    /// Notes that this host has lost its state, so that its empty tables do not count as those of a new cluster.
    pub fn note_lost_state(&self) {
        self.known.lock().bootstrap = Bootstrap::Lost;
    }

    /// Returns true if this host has lost its state and still needs the tables. That ends when a member sends the
    /// tables, or when the operator chooses to continue without them.
    #[must_use]
    pub fn misses_lost_tables(&self) -> bool {
        self.known.lock().bootstrap == Bootstrap::Lost && !self.is_chosen()
    }

    /// Returns true if this host has never had the tables of a cluster.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.known.lock().is_new()
    }

    /// Returns true if this host is new, and has not found the members that it was given.
    #[must_use]
    pub fn is_searching(&self) -> bool {
        self.known.lock().bootstrap == Bootstrap::Searching
    }

    /// Makes this host continue with the tables that it has.
    pub(crate) fn go_on(&self) {
        self.known.lock().learn();
        self.wake.notify_one();
    }

    /// Notes that all hosts were given the same key and peers, so that this one may be among the founders.
    pub fn note_prepared(&self) {
        self.known.lock().is_prepared = true;
    }

    /// Returns true if encryption was turned on. That is how an operator continues without the tables.
    fn is_chosen(&self) -> bool {
        entry(self.node.store(), ENCRYPTED).is_some()
    }

    /// Returns true if a new host may serve before it has met a member.
    fn may_found(&self) -> bool {
        self.known.lock().is_prepared || self.is_chosen()
    }

    /// Makes this host have its WireGuard device for a while, although no network may need it.
    pub fn begin_test(&self) {
        self.tested.send_replace(Some(now()));
        self.wake.notify_one();
    }

    /// Returns the time of the last [`Self::begin_test`], now and after each change.
    #[must_use]
    pub fn tests(&self) -> watch::Receiver<Option<Instant>> {
        self.tested.subscribe()
    }

    pub(super) fn is_testing(&self) -> bool {
        let tested = *self.tested.borrow();
        tested.is_some_and(|it| now() < it + TEST_TIME)
    }
}

impl Membership {
    /// Returns true if this host is new, and reaches only members that do not have the tables of a cluster either.
    /// Returns false once an operator has chosen to continue without the tables.
    #[must_use]
    pub fn has_only_new_members(&self) -> bool {
        let is_among_new = self.0.first_sync.known.lock().is_among_new;
        is_among_new && self.0.node.keyring().borrow().is_some() && !self.0.first_sync.may_found()
    }

    /// Returns false if this host is in no cluster. Another host should not join such a host, because the two could
    /// found a new cluster by mistake.
    pub async fn has_cluster(&self) -> Result<bool, Closed> {
        // After an upgrade, the last remaining host of a cluster looks new. Its networks show that it has a cluster.
        Ok(!self.has_never_joined().await? || self.known_networks().iter().next().is_some())
    }

    /// Returns true if the definitions of this host may not be those of its cluster: it has lost its state, or is new
    /// and has none yet. A host that has had the tables does not lack them, even if it reaches no other host.
    pub async fn lacks_definitions(&self) -> Result<bool, Closed> {
        let first_sync = &self.0.first_sync;
        let is_empty = || first_sync.is_new() && self.known_networks().iter().next().is_none();
        let may_lack = || first_sync.misses_lost_tables() || is_empty();
        Ok(may_lack() && !self.check_tables().await?)
    }

    /// Returns true if this host still waits for the tables of its cluster, and no operator has chosen to go on without them.
    pub(crate) async fn awaits_cluster(&self) -> Result<bool, Closed> {
        self.await_tables().await?;
        let first_sync = &self.0.first_sync;
        let is_new = first_sync.is_searching() && !first_sync.may_found();
        Ok(is_new || first_sync.misses_lost_tables() || self.has_never_joined().await?)
    }

    /// Returns true if this host is new, and has reached none of its seeds.
    async fn has_never_joined(&self) -> Result<bool, Closed> {
        self.check_tables().await?;
        Ok(self.0.first_sync.is_searching() && self.0.node.cluster_peers().len() <= 1)
    }

    /// Waits until this host has the tables of its cluster, and then returns true. Returns false after a timeout, or at
    /// once if this host is alone and lacks the tables.
    pub(crate) async fn await_tables(&self) -> Result<bool, Closed> {
        let wait = async {
            loop {
                let has_tables = self.check_tables().await?;
                if has_tables || self.0.node.cluster_peers().len() <= 1 {
                    return Ok(has_tables);
                }
                sleep(PAUSE).await;
            }
        };
        timeout(TABLES_MAX, wait).await.unwrap_or(Ok(false))
    }

    pub(super) async fn check_tables(&self) -> Result<bool, Closed> {
        if self.0.first_sync.known.lock().has_tables {
            return Ok(true);
        }
        let node = &self.0.node;
        let seeds = match self.0.first_sync.is_new() {
            true => self.0.resolver.other_seeds().await,
            false => Vec::new(),
        };
        let members = node.cluster_peers();
        let is_up = |addr: &SocketAddr| members.iter().any(|it| it.addr == *addr);
        let has_found_seeds = seeds.iter().all(|addrs| addrs.iter().any(is_up));
        let hosts = self.hosts().await?;
        let records = self.0.decoded.lock().records(node);
        let sync = node.join_progress(&cluster()).await;
        let mut known = self.0.first_sync.known.lock();
        known.bootstrap = match known.bootstrap {
            Bootstrap::Found | Bootstrap::Searching if has_found_seeds => Bootstrap::Found,
            Bootstrap::Found | Bootstrap::Searching => Bootstrap::Searching,
            kept @ (Bootstrap::Done | Bootstrap::Lost) => kept,
        };
        let attached = node.peers(&cluster());
        let others = members.iter().filter(|peer| peer.id != *node.id());
        let live = others.map(|peer| {
            let is_attached = attached.iter().any(|it| it.id == peer.id);
            match (is_attached, records.get(&peer.id)) {
                (true, Some(record)) => record.bootstrap.unwrap_or(Bootstrap::Done),
                // The peer's agent may still be starting or have a full disk, so it does not count as having the tables.
                (_, _) => Bootstrap::Searching,
            }
        });
        let view = View {
            live: live.collect(),
            own: known.bootstrap,
            has_seeds: !seeds.is_empty(),
            has_absent_hosts: hosts.iter().any(|host| !host.is_up),
            is_synced: sync.is_some_and(|sync| sync.is_done),
        };
        known.is_among_new = view.is_among_new();
        if view.has_tables() {
            known.learn();
        }
        Ok(known.has_tables)
    }

    /// Returns true if this host prepares for encrypted networks. A new host first learns whether its cluster is plain.
    #[must_use]
    pub fn expects_encrypted_networks(&self) -> bool {
        let first_sync = &self.0.first_sync;
        encrypts_new_networks(&self.0.node) && (!first_sync.is_new() || first_sync.may_found())
    }
}
