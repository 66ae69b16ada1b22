//! Tracks whether this host has received the tables of its cluster. The rules are in [`bootstrap`](crate::hosts::bootstrap).

use std::net::SocketAddr;
use std::time::Duration;

use base::tasks::now;
use networkdb::Closed;
use networkdb::internal::Node;
use tokio::time::{sleep, timeout};

use super::own::Own;
use super::owner::Precision;
use super::{HostMap, Membership};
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

/// This host's knowledge of its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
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
    /// Continues from the stored record of this host.
    pub(super) fn resume(stored: Option<&HostRecord>) -> Self {
        Self {
            bootstrap: stored.and_then(|it| it.bootstrap).unwrap_or_default(),
            ..Self::default()
        }
    }

    pub(super) fn is_new(self) -> bool {
        matches!(self.bootstrap, Bootstrap::Found | Bootstrap::Searching)
    }

    /// Returns true if a new host may serve before it has met a member.
    fn may_found(self, db: &Node) -> bool {
        self.is_prepared || is_chosen(db)
    }

    /// Takes the result of a check. `view.own` is the progress that this host has if it is still new.
    fn check(&mut self, mut view: View) {
        if !self.is_new() {
            view.own = self.bootstrap;
        }
        (self.bootstrap, self.is_among_new) = (view.own, view.is_among_new());
        if view.has_tables() {
            self.learn();
        }
    }

    fn learn(&mut self) {
        self.has_tables = true;
        self.bootstrap = Bootstrap::Done;
        self.is_among_new = false;
    }
}

impl Own {
    pub(super) fn is_testing(&self) -> bool {
        self.tested_at.is_some_and(|it| now() < it + TEST_TIME)
    }
}

impl HostMap {
    /// Returns true if this host has never had the tables of a cluster.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.own.known.is_new()
    }

    /// Returns true if this host is new, and has not found the members that it was given.
    #[must_use]
    pub fn is_searching(&self) -> bool {
        self.own.known.bootstrap == Bootstrap::Searching
    }

    /// Returns true after the first [`Membership::begin_test`].
    #[must_use]
    pub fn was_tested(&self) -> bool {
        self.own.tested_at.is_some()
    }
}

impl Membership {
    /// Notes that this host has lost its state, so that its empty tables do not count as those of a new cluster.
    pub async fn note_lost_state(&self) {
        self.change(|it| it.own.known.bootstrap = Bootstrap::Lost)
            .await;
    }

    /// Notes that all hosts were given the same key and peers, so that this one may be among the founders.
    pub async fn note_prepared(&self) {
        self.change(|it| it.own.known.is_prepared = true).await;
    }

    /// Makes this host continue with the tables that it has.
    pub(crate) async fn go_on(&self) {
        self.change(|it| it.own.known.learn()).await;
    }

    /// Makes this host have its WireGuard device for a while, although no network may need it.
    pub fn begin_test(&self) {
        self.note(|it| it.own.tested_at = Some(now()));
    }

    /// Waits until [`HostMap::was_tested`] is true, or the node has stopped.
    pub async fn await_test(&self) {
        drop(self.0.map.clone().wait_for(|it| it.was_tested()).await);
    }

    /// Returns true if this host has lost its state and still needs the tables. That ends when a member sends the
    /// tables, or when the operator chooses to continue without them.
    #[must_use]
    pub fn misses_lost_tables(&self) -> bool {
        self.map().own.known.bootstrap == Bootstrap::Lost && !is_chosen(&self.0.node)
    }

    /// Returns true if this host is new, and reaches only members that do not have the tables of a cluster either.
    /// Returns false once an operator has chosen to continue without the tables.
    #[must_use]
    pub fn has_only_new_members(&self) -> bool {
        let (known, db) = (self.map().own.known, &self.0.node);
        known.is_among_new && db.keyring().borrow().is_some() && !known.may_found(db)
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
        let is_empty = || self.map().is_new() && self.known_networks().iter().next().is_none();
        let may_lack = || self.misses_lost_tables() || is_empty();
        Ok(may_lack() && !self.check_tables().await?)
    }

    /// Returns true if this host still waits for the tables of its cluster, and no operator has chosen to go on without them.
    pub(crate) async fn awaits_cluster(&self) -> Result<bool, Closed> {
        self.await_tables().await?;
        let map = self.map();
        let is_new = map.is_searching() && !map.own.known.may_found(&self.0.node);
        Ok(is_new || self.misses_lost_tables() || self.has_never_joined().await?)
    }

    /// Returns true if this host is new, and has reached none of its seeds.
    async fn has_never_joined(&self) -> Result<bool, Closed> {
        self.check_tables().await?;
        Ok(self.map().is_searching() && self.0.node.cluster_peers().len() <= 1)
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
        if self.map().own.known.has_tables {
            return Ok(true);
        }
        let node = &self.0.node;
        let seeds = match self.map().is_new() {
            true => self.other_seeds().await,
            false => Vec::new(),
        };
        let members = node.cluster_peers();
        let is_up = |addr: &SocketAddr| members.iter().any(|it| it.addr == *addr);
        let has_found_seeds = seeds.iter().all(|addrs| addrs.iter().any(is_up));
        let map = self.current_map(Precision::Smoothed).await?;
        let sync = node.join_progress(&cluster()).await;
        let attached = node.peers(&cluster());
        let others = members.iter().filter(|peer| peer.id != *node.id());
        let live = others.map(|peer| {
            let is_attached = attached.iter().any(|it| it.id == peer.id);
            match (is_attached, map.lives.record_of(&peer.id)) {
                (true, Some(record)) => record.bootstrap.unwrap_or(Bootstrap::Done),
                // The peer's agent may still be starting or have a full disk, so it does not count as having the tables.
                (_, _) => Bootstrap::Searching,
            }
        });
        let view = View {
            live: live.collect(),
            own: match has_found_seeds {
                true => Bootstrap::Found,
                false => Bootstrap::Searching,
            },
            has_seeds: !seeds.is_empty(),
            has_absent_hosts: map.has_down_hosts(),
            is_synced: sync.is_some_and(|sync| sync.is_done),
        };
        let map = self.change(|it| it.own.known.check(view)).await;
        Ok(map.own.known.has_tables)
    }

    /// Returns true if this host prepares for encrypted networks. A new host first learns whether its cluster is plain.
    #[must_use]
    pub fn expects_encrypted_networks(&self) -> bool {
        let (known, db) = (self.map().own.known, &self.0.node);
        encrypts_new_networks(db) && (!known.is_new() || known.may_found(db))
    }
}

/// Returns true if encryption was turned on. That is how an operator continues without the tables.
fn is_chosen(db: &Node) -> bool {
    entry(db.store(), ENCRYPTED).is_some()
}
