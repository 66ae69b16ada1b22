//! Decides when a starting node may take what it knows for the tables of its cluster.
//!
//! A node with seeds is *searching* until one of these holds:
//!
//! * A member is not searching. The node then gets the tables by first reads.
//! * Its seeds name no other node.
//! * It has tried all seeds, and all members that it has found are searching too. They found the cluster together.
//! * It has tried all seeds, and its user lets it found the cluster alone.
//!
//! So silence never founds a cluster. A node that has tables on its disk does not search.
//!
//! Implements `docs/internals/protocol.md`, section "Founding".

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::Engine;
use super::deadlines::Deadline;
use crate::id::{NetworkId, NodeId, NodeTag};
use crate::wire::Digests;

/// The interval between two questions to the members begins here, and doubles up to the second time.
const ASK_PERIODS: [Duration; 2] = [Duration::from_millis(2), Duration::from_secs(1)];

/// Why a node may lack entries. Reads, watches and conditions wait or fail until that has ended.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum NotReady {
    /// The names of the seeds have no addresses yet, or only that of this node while some names are missing.
    #[error("this node has no tables yet: no seed has an address")]
    NoAddress,
    /// No seed has answered.
    #[error("this node has no tables yet: none of its seeds has answered")]
    NoAnswer,
    /// The node is fetching the tables of a network.
    #[error("this node is still fetching the tables of network {network}")]
    Fetching {
        /// The network.
        network: NetworkId,
    },
    /// The nodes that have the tables of a network are down. Start one of them, or remove them if they will not return.
    #[error(
        "this node lacks the tables of network {network}, because node {node} is down; start it, or remove it"
    )]
    HolderDown {
        /// The network.
        network: NetworkId,
        /// One of those nodes.
        node: NodeId,
    },
}

impl NotReady {
    /// Returns true if the node has not found its cluster yet.
    #[doc(hidden)]
    #[must_use]
    pub fn is_searching(&self) -> bool {
        matches!(self, Self::NoAddress | Self::NoAnswer)
    }
}

/// The search of a node for its cluster.
#[derive(Debug, Default)]
pub(super) struct Search {
    /// True if each name of a seed has an address.
    are_resolved: bool,
    may_found_alone: bool,
    /// The addresses with which an exchange has ended.
    tried: BTreeSet<SocketAddr>,
    /// The members that have said that they are searching.
    searching: BTreeSet<NodeTag>,
    /// The pause after the last questions.
    pause: Duration,
}

impl Engine {
    /// Lets this node search for its cluster, unless its disk has tables. Call it before the first input.
    pub fn search_cluster(&mut self, may_found_alone: bool) {
        if !self.tables.networks().any(|it| self.tables.is_complete(it)) {
            self.io.is_searching = true;
            self.search.may_found_alone = may_found_alone;
        }
    }

    /// Notes whether the bootstrap list has an address for each name of a seed.
    pub fn set_seeds_resolved(&mut self, are_resolved: bool, now: Instant) {
        self.search.are_resolved = are_resolved;
        self.continue_search(now);
        self.finish(now);
    }

    /// Returns the reason why this node may lack entries of a network, or of any network that it is attached to.
    pub fn readiness(&self, network: Option<&NetworkId>) -> Result<(), NotReady> {
        if self.io.is_searching {
            let has_address = self.cluster.seeds().next().is_some();
            return Err(if has_address {
                NotReady::NoAnswer
            } else {
                NotReady::NoAddress
            });
        }
        let networks = self
            .tables
            .networks()
            .filter(|it| network.is_none_or(|only| only == *it));
        let missing = networks.filter(|it| !self.tables.is_complete(it));
        // A network that can be fetched comes first.
        let first = missing.min_by_key(|it| self.cluster.absent_holder(it).is_some());
        let Some(network) = first.cloned() else {
            return Ok(());
        };
        Err(match self.cluster.absent_holder(&network).cloned() {
            Some(node) => NotReady::HolderDown { network, node },
            None => NotReady::Fetching { network },
        })
    }

    /// Notes what a member has said about itself.
    pub(super) fn note_search_of(&mut self, digests: &Digests, now: Instant) {
        if !self.io.is_searching || self.io.roster.addr(&digests.node).is_none() {
            return;
        }
        if !digests.is_searching {
            self.end_search(now);
        } else if self.search.searching.insert(digests.node.tag()) {
            self.continue_search(now);
        }
    }

    /// Notes the end of an exchange. A member may have come with it.
    pub(super) fn note_tried(&mut self, addr: SocketAddr, now: Instant) {
        if self.io.is_searching {
            let is_seed = self.cluster.seeds().any(|it| it == addr);
            self.search.tried.extend(is_seed.then_some(addr));
            self.search.pause = Duration::ZERO;
            self.io.set_deadline(Duration::ZERO, Deadline::Search, now);
        }
    }

    /// Ends the search if it may end. Otherwise queries the members and tries the seeds that are missing for that.
    pub(super) fn continue_search(&mut self, now: Instant) {
        if !self.io.is_searching {
            return;
        }
        let search = &self.search;
        let seeds = Vec::from_iter(self.cluster.seeds());
        let mut unheard = self.io.roster.members();
        unheard.retain(|(node, _)| *node != self.io.me);
        let has_company = !unheard.is_empty();
        unheard.retain(|(node, _)| !search.searching.contains(&node.tag()));
        let is_only_seed = search.are_resolved && seeds.is_empty();
        let may_found =
            unheard.is_empty() && (has_company || is_only_seed || search.may_found_alone);
        let untried = Vec::from_iter(seeds.into_iter().filter(|it| !search.tried.contains(it)));
        if may_found && untried.is_empty() && !self.cluster.is_calling_newcomers() {
            return self.end_search(now);
        }
        let (sessions, view, io) = self.sessions(now);
        for addr in untried.into_iter().filter(|_| may_found) {
            sessions.open_exchange(addr, None, view, io);
        }
        for (_, addr) in unheard {
            sessions.greet(addr, view, io);
        }
        self.search.pause = (self.search.pause * 2).clamp(ASK_PERIODS[0], ASK_PERIODS[1]);
        self.io
            .set_deadline(self.search.pause, Deadline::Search, now);
    }

    fn end_search(&mut self, now: Instant) {
        self.io.is_searching = false;
        self.io.cancel_deadline(&Deadline::Search);
        let waiting = std::mem::take(&mut self.search).searching;
        let (sessions, view, io) = self.sessions(now);
        for (node, addr) in io.roster.members() {
            if waiting.contains(&node.tag()) {
                sessions.greet(addr, view, io);
            }
        }
        sessions.fetch_missing_tables(view, io);
    }
}
