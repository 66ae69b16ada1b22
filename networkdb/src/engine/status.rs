//! Read-only access to the state of a node, for its driver and for operators.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{Engine, JoinProgress, MemberStatus, Persistent, Roster, Store};
use crate::histogram::Histogram;
use crate::id::{Epoch, NetworkId, NodeId};
use crate::record::Digest;
use crate::stats::Stats;
use crate::wire::Refusal;

/// Size of a network on this node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct NetworkStats {
    /// Number of records, tombstones and other dead ones included.
    pub entries: usize,
    /// Bytes that the tables of the network use.
    pub memory: usize,
    /// Number of records that wait to be broadcast.
    pub queue: usize,
    /// Number of records received by broadcast since the network was joined.
    pub events: u64,
}

impl Engine {
    /// Returns the tables, for readers outside the engine.
    #[must_use]
    pub fn store(&self) -> &Arc<Store> {
        self.tables.store()
    }

    /// Returns the members that are up and their attachments, for readers outside the engine.
    #[must_use]
    pub fn roster(&self) -> &Arc<Roster> {
        &self.io.roster
    }

    /// Returns this node's id.
    #[must_use]
    pub(crate) fn id(&self) -> &NodeId {
        &self.io.me
    }

    /// Returns this node's epoch: the number of the last record that it has signed about itself.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.cluster.epoch()
    }

    /// Returns the time since this run started.
    #[must_use]
    pub(crate) fn uptime(&self, now: Instant) -> Duration {
        self.retention.elapsed(now)
    }

    /// Returns the limit on the number of nodes that made a member refuse this node's join. Returns `None` if no join
    /// was refused, or if an exchange has succeeded since.
    #[must_use]
    pub(crate) fn refusal(&self) -> Option<Refusal> {
        self.cluster.own_refusal()
    }

    /// Returns true if this node has left the cluster and has not joined again.
    #[must_use]
    pub(crate) fn has_left(&self) -> bool {
        self.cluster.has_left()
    }

    /// Lists all known nodes, this one included, sorted by id.
    #[must_use]
    pub fn members(&self) -> Vec<MemberStatus> {
        self.cluster.members()
    }

    /// Updates a summary of the nodes, and returns true if the nodes have changed since the last update of the summary.
    #[cfg(feature = "node")]
    pub(crate) fn summarize_members(&self, summary: &mut super::MemberSummary) -> bool {
        self.cluster.summarize_members(summary)
    }

    /// Returns true if a change that this node has made is not saved to disk yet.
    #[cfg(feature = "node")]
    pub(crate) fn has_own_unsaved(&self) -> bool {
        self.tables.has_own_unsaved()
    }

    /// Returns this node's IP address as another node has last seen it.
    #[must_use]
    pub(crate) fn seen_at(&self) -> Option<IpAddr> {
        self.cluster.seen_at()
    }

    /// Sets the largest datagram, within the limits of the configuration. Larger records are sent over streams.
    #[cfg(feature = "node")]
    pub(crate) fn limit_datagrams(&mut self, bytes: usize) {
        self.io.limit_datagrams(bytes);
    }

    /// Lists the nodes attached to a network, sorted by id. Includes failed ones, which may return.
    #[must_use]
    pub(crate) fn attached_nodes(&self, network: &NetworkId) -> Vec<NodeId> {
        self.cluster.attached_nodes(network)
    }

    /// Returns true if a node is known to keep its records only in memory.
    #[must_use]
    pub(crate) fn is_diskless(&self, node: &NodeId) -> bool {
        self.cluster.is_diskless(node)
    }

    /// Lists the networks that any node is attached to, sorted by id.
    #[must_use]
    pub(crate) fn cluster_networks(&self) -> Vec<NetworkId> {
        self.cluster.networks()
    }

    /// Lists the networks that only the `nodes` are attached to, sorted by id.
    #[must_use]
    pub(crate) fn networks_only_of(&self, nodes: &[NodeId]) -> Vec<NetworkId> {
        Vec::from_iter(self.cluster.networks_only_of(nodes))
    }

    /// Lists live nodes that let a consent request time out, and have neither replied to a request nor restarted since.
    #[must_use]
    pub(crate) fn silent_nodes(&self, now: Instant) -> Vec<NodeId> {
        let silent = self.requests.silent(&self.cluster, now);
        let live = silent.filter(|node| self.io.roster.addr(node).is_some());
        live.cloned().collect()
    }

    /// Lists the networks in which this node cannot consent to new entries, although it has tried to become ready.
    #[must_use]
    pub(crate) fn unready_networks(&self) -> Vec<NetworkId> {
        self.sessions.stuck_networks()
    }

    /// Returns the health score: 0 is healthy. A higher score means that this node runs late and uses longer probe
    /// timeouts.
    #[must_use]
    pub(crate) fn health_score(&self) -> u32 {
        self.cluster.health_score()
    }

    /// Returns the factor by which this node has slowed down, because it gets too little CPU time. The factor is 1 in a
    /// small cluster.
    #[cfg(feature = "node")]
    pub(crate) fn slowdown(&self) -> u32 {
        match self.io.roster.is_large() {
            true => self.cluster.slowdown(&self.io),
            false => 1,
        }
    }

    /// Returns true while this node receives nothing from any member of a large cluster, and shortly after that.
    #[cfg(feature = "node")]
    pub(crate) fn awaits_link(&self, now: Instant) -> bool {
        self.cluster.awaits_link(now, &self.io)
    }

    /// Returns the digest of all members, node records and attachments.
    #[must_use]
    pub fn cluster_digest(&self) -> Digest {
        self.cluster.digest()
    }

    /// Returns the number of known nodes, and then the number of known attachments. Both include dead records.
    #[must_use]
    pub fn cluster_records(&self) -> (usize, usize) {
        self.cluster.len()
    }

    /// Returns the counters.
    #[must_use]
    pub fn stats(&self) -> &Stats {
        &self.io.stats
    }

    /// Returns the bytes that the tables use, and the bytes that they may use.
    #[must_use]
    pub fn memory(&self) -> (usize, usize) {
        self.tables.memory_and_limit()
    }

    /// Returns the size of a network, `None` if this node is not attached to it.
    #[must_use]
    pub fn network_stats(&self, network: &NetworkId) -> Option<NetworkStats> {
        let (entries, events) = self.tables.size(network)?;
        let tables = self.store().network(network)?;
        Some(NetworkStats {
            entries,
            memory: tables.memory(),
            queue: self.broadcast.waiting(network),
            events,
        })
    }

    /// Returns the progress of the first sync of a network, `None` if this node is not attached to it.
    #[must_use]
    pub fn join_progress(&self, network: &NetworkId, now: Instant) -> Option<JoinProgress> {
        self.sessions.join_progress(network, now)
    }

    /// Returns a histogram of the times from a change until a peer was known to hold the same records of the changed
    /// network.
    ///
    /// A measurement starts at the first change that no peer has confirmed. It ends when a digest or a sync confirms
    /// the change. Digests are sent `digest_delay` after a change, so the measured time is an upper bound. Changes that
    /// are confirmed much later by chance are not counted.
    #[must_use]
    pub(crate) fn convergence(&self) -> &Histogram {
        self.sessions.convergence()
    }

    /// Returns, for each network, how long this node has known that a peer holds different records. The time is zero if
    /// no peer is known to differ.
    pub(crate) fn differing(&self, now: Instant) -> impl Iterator<Item = (&NetworkId, Duration)> {
        self.sessions.differing(now, &self.io)
    }

    /// Returns true if writers of any network should wait a moment; see `Engine::is_congested_in`.
    #[must_use]
    pub fn is_congested(&self, now: Instant) -> bool {
        self.sessions.is_congested(&self.broadcast, now)
    }

    /// Returns true if writers of a network should wait a moment, because many writes are queued and all streams that
    /// carry them make progress.
    #[must_use]
    pub(crate) fn is_congested_in(&self, network: &NetworkId, now: Instant) -> bool {
        let broadcast = &self.broadcast;
        self.sessions.is_congested_in(network, broadcast, now)
    }

    /// Returns the state that the node has to keep over restarts.
    #[must_use]
    pub fn persistent(&self) -> Persistent {
        let incomplete = self
            .tables
            .networks()
            .filter(|it| !self.tables.is_complete(it));
        Persistent {
            write_time: self.io.clocks.writes.to_store(self.running),
            incomplete: incomplete.cloned().collect(),
            ..self.cluster.persistent(&self.io)
        }
    }
}
