//! Tracks whether this host has received the tables of its cluster. The rules are in
//! [`encryption_default`](crate::hosts::encryption_default).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base::tasks::now;
use networkdb::internal::Node;
use networkdb::internal::engine::Store;
use networkdb::{Closed, NodeId};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::Membership;
use super::decoded::DecodedHosts;
use super::life::PROFILES;
use crate::hosts::encryption_default::{Bootstrap, Trial, View};
use crate::hosts::list::{Host, HostRecord};
use crate::model::tables::{NETWORKS, SECURITY, cluster, each_record, table_name};

/// Key of the entry that exists while new networks are encrypted.
pub(crate) const DEFAULT: &str = "encrypted";

/// Key of the entry that exists once an operator or the agents have chosen whether new networks are encrypted.
pub(crate) const CHOSEN: &str = "chosen";

/// Time for which a host keeps its WireGuard device after it has needed it for a test.
const TEST_TIME: Duration = Duration::from_secs(60);

/// Polling interval while the tables arrive.
const PAUSE: Duration = Duration::from_millis(50);
/// Longest wait for the tables.
const TABLES_MAX: Duration = Duration::from_secs(5);

/// The progress of this host in receiving the tables of its cluster. Also holds the operator's choice of encryption
/// until these tables have arrived.
#[derive(Debug)]
pub struct FirstSync {
    pub(super) known: Mutex<Knowledge>,
    /// Wakes the membership task, which publishes the choice of encryption in the record of this host.
    wake: Arc<Notify>,
    /// The time at which this host has last needed its WireGuard device for a test.
    tested: watch::Sender<Option<Instant>>,
}

/// This host's knowledge of its cluster.
#[derive(Debug)]
pub(super) struct Knowledge {
    pub(super) bootstrap: Bootstrap,
    /// The operator has turned encryption on, and the entry is not written yet.
    pub(super) wants_encryption: bool,
    /// A cluster that this host founds encrypts its networks.
    founds_encrypted: bool,
    /// No operator has chosen `wants_encryption`, so it ends if this host finds an existing cluster.
    is_presumed: bool,
    pub(super) trial: Option<Trial>,
    /// The host has had the tables of the cluster in this run.
    pub(super) has_tables: bool,
    /// This host is new, and reaches only hosts that lack the tables too.
    is_among_new: bool,
}

impl Knowledge {
    /// Continues from the stored record of this host.
    fn resume(node: &Node) -> Self {
        let own = DecodedHosts::default().records(node).remove(node.id());
        let has = |table| {
            let mut is_found = false;
            each_record(node.store(), &table_name(table), "", |_, _| is_found = true);
            is_found
        };
        // A clone, or a host with a new node key, has no host record, but finds the profiles that it stored under its
        // earlier identity. If it has no seeds, no networks and no encryption setting, it counts as having lost its
        // state. Otherwise it would found a new cluster with empty tables.
        let is_successor = own.is_none() && node.seeds().is_empty() && has(PROFILES);
        let first = match is_successor && !has(NETWORKS) && setting(node.store()).is_none() {
            true => Bootstrap::Lost,
            false => Bootstrap::Searching,
        };
        Self {
            wants_encryption: own.as_ref().is_some_and(|it| it.wants_encryption),
            bootstrap: own.and_then(|it| it.bootstrap).unwrap_or(first),
            founds_encrypted: false,
            is_presumed: false,
            trial: None,
            has_tables: false,
            is_among_new: false,
        }
    }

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
    pub(super) fn new(node: &Node, wake: &Arc<Notify>) -> Self {
        Self {
            known: Mutex::new(Knowledge::resume(node)),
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
        let known = self.known.lock();
        known.bootstrap == Bootstrap::Lost && !known.wants_encryption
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

    /// Stores the operator's choice for new networks. With `false`, this host continues with the tables that it has.
    pub fn choose_encryption(&self, is_on: bool) {
        let mut known = self.known.lock();
        if !is_on {
            known.learn();
        }
        known.wants_encryption = is_on;
        known.is_presumed = false;
        self.wake.notify_one();
    }

    /// Makes a cluster that this host founds encrypt its networks. With `is_presumed`, a new host expects to be a
    /// founder, and creates encrypted networks while it waits for its peers.
    pub fn found_encrypted(&self, is_presumed: bool) {
        let mut known = self.known.lock();
        known.founds_encrypted = true;
        known.is_presumed = is_presumed && known.is_new();
        known.wants_encryption |= known.is_presumed;
    }

    /// Publishes the result of the test of this host's tunnels.
    pub(crate) fn set_trial(&self, trial: Option<Trial>) {
        if std::mem::replace(&mut self.known.lock().trial, trial.clone()) != trial {
            self.wake.notify_one();
        }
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

    /// Returns true if the operator has turned encryption on, and this host can write that into the tables of its cluster.
    #[must_use]
    pub fn is_encryption_due(&self) -> bool {
        let known = self.known.lock();
        known.wants_encryption && known.has_tables
    }

    /// Notes that the tables have the operator's choice.
    pub(crate) fn note_encryption_stored(&self) {
        self.known.lock().wants_encryption = false;
        self.wake.notify_one();
    }
}

impl Membership {
    /// Returns true if this host is new, and reaches only members that do not have the tables of a cluster either.
    /// Returns false once an operator has chosen to continue without the tables.
    #[must_use]
    pub fn has_only_new_members(&self) -> bool {
        let is_among_new = self.0.first_sync.known.lock().is_among_new;
        // Without a gossip key, the host does not wait for the encryption setting.
        is_among_new && self.0.node.keyring().borrow().is_some() && !self.encrypts_new_networks()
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
        let is_new = first_sync.is_searching() && !encrypts_new_networks(&self.0.node);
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
        // This host lacks the tables if a member's host record says that the cluster encrypts, but the entry for that
        // setting is missing here. This can be so even after a finished sync: the record can arrive before the entry,
        // and the first sync may have been with another new host.
        // A new host also waits for the entry that a founder is about to write.
        let is_new = self.0.first_sync.is_new();
        let is_due = |it: &HostRecord| it.wants_encryption && it.bootstrap == Some(Bootstrap::Done);
        let has_setting = |it: &Arc<HostRecord>| it.encrypts || is_new && is_due(it);
        let encrypts = |id| id != node.id() && records.get(id).is_some_and(has_setting);
        let lacks_setting =
            setting(node.store()).is_none() && members.iter().any(|it| encrypts(&it.id));
        let is_empty = is_new && self.known_networks().iter().next().is_none();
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
            is_synced: !lacks_setting && sync.is_some_and(|sync| sync.is_done),
        };
        known.is_among_new = view.is_among_new();
        if view.has_tables() {
            let is_founder = known.is_new() && !view.live.contains(&Bootstrap::Done);
            if std::mem::take(&mut known.is_presumed) {
                known.wants_encryption = is_founder;
            }
            // The hosts of 0.1.2 look new after their upgrade, but have networks.
            known.wants_encryption |= known.founds_encrypted && is_founder && is_empty;
            known.learn();
        }
        Ok(known.has_tables)
    }

    /// Returns each host with the trial in its current record.
    pub(crate) async fn trials(&self) -> Result<Vec<(Host, Option<Trial>)>, Closed> {
        let hosts = self.hosts().await?;
        let records = self.0.decoded.lock().records(&self.0.node);
        let trial = |host: &Host| {
            let current = records.get(&host.id).filter(|_| host.name.is_some());
            current?.trial.clone()
        };
        Ok(hosts.iter().map(|it| (it.clone(), trial(it))).collect())
    }

    /// Same as [`encrypts_new_networks`], without decoding the records again.
    #[must_use]
    pub fn encrypts_new_networks(&self) -> bool {
        encrypts(&self.0.node, &mut self.0.decoded.lock())
    }
}

/// Returns true if a node knows that every new network of the cluster is encrypted.
#[must_use]
pub fn encrypts_new_networks(node: &Node) -> bool {
    encrypts(node, &mut DecodedHosts::default())
}

fn encrypts(node: &Node, decoded: &mut DecodedHosts) -> bool {
    encrypts_among(node, decoded.each_record(node).map(|(id, it)| (id, &**it)))
}

/// Works like [`encrypts_new_networks`], with the given records of the hosts.
pub(super) fn encrypts_among<'a>(
    node: &Node,
    mut records: impl Iterator<Item = (&'a NodeId, &'a HostRecord)>,
) -> bool {
    // Ignore the wish for encryption of another host that has the tables, because that host writes the entry itself.
    // In a cluster that has chosen, ignore that of a new host too, which may only presume it.
    let counts = |(host, record): (&NodeId, &HostRecord)| {
        let is_open = || record.bootstrap != Some(Bootstrap::Done) && !is_chosen(node.store());
        record.wants_encryption && (host == node.id() || is_open())
    };
    setting(node.store()).is_some() || records.any(counts)
}

/// Returns the value of the entry [`DEFAULT`].
pub(crate) fn setting(store: &Store) -> Option<Vec<u8>> {
    entry(store, DEFAULT)
}

/// Returns true if the entry [`CHOSEN`] exists.
pub(crate) fn is_chosen(store: &Store) -> bool {
    entry(store, CHOSEN).is_some()
}

fn entry(store: &Store, key: &str) -> Option<Vec<u8>> {
    let mut found = None;
    each_record(store, &table_name(SECURITY), key, |record, value| {
        if record.key() == key {
            found = Some(value.to_vec());
        }
    });
    found
}
