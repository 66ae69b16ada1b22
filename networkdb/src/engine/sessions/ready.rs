//! Decides when this node is ready: when it knows enough of a network to consent to new entries.
//!
//! A node that has just started may lack the entries that a new entry conflicts with. So the node first has to get the
//! entries of all its peers in this run (a *first read*, see `first_read.rs`). After that read, the node is ready if
//! one of these peers was ready. If no peer is ready, for example because all nodes have started at the same time, the
//! node must have reached all nodes that it knows of, or have tried for ten seconds. Otherwise two restarted nodes
//! could agree on an entry while a third node, which considers them failed, holds a conflicting entry.
//!
//! A node that is not ready keeps all others from creating entries. So a read that times out is enough if it has brought
//! the entries of a ready peer. The members that it has not reached still answer each request themselves. Otherwise the
//! node is *stuck*: it reports that, and keeps reading.
//!
//! A node that was paused also has to become ready again, because the other nodes may have declared it down and created
//! entries without its consent.
//!
//! A node that has joined the network in this run is normally ready at once, because the join includes a first read.
//! Any other node begins the read when it first has to decide about an entry. Implements `docs/internals/protocol.md`,
//! section "Consent".

use std::time::Duration;

use super::{Sessions, View};
use crate::config::Rule;
use crate::engine::cluster::roster::Scope;
use crate::engine::context::Io;
use crate::id::NetworkId;

/// Shortest interval between two reads. The limit exists because each read asks all members.
const READ_INTERVAL: Duration = Duration::from_millis(500);

impl Sessions {
    /// Returns true if this node is ready in a network. Otherwise starts a read of the network, unless one is running.
    pub(crate) fn check_ready(&mut self, network: &NetworkId, view: View<'_>, io: &mut Io) -> bool {
        if !self.config.is_enabled(Rule::Ready) {
            return true;
        }
        let is_alone = io.roster.count(&Scope::Cluster) == 1;
        let is_useful = !is_alone || view.cluster.has_searched(view.now);
        if let Some(sync) = self.networks.get_mut(network)
            && !sync.is_ready
            && is_useful
            && !sync.first_read.as_ref().is_some_and(|read| read.needs_all)
            && sync.next_ready_read.is_none_or(|at| view.now >= at)
        {
            sync.next_ready_read = Some(view.now + READ_INTERVAL);
            self.start_first_read(network, view, io);
        }
        self.is_ready(network)
    }

    /// Returns true if this node may decide about new entries in a network.
    pub(super) fn is_ready(&self, network: &NetworkId) -> bool {
        let sync = self.networks.get(network);
        sync.is_some_and(|sync| sync.is_ready)
    }

    /// Marks this node as not ready, because it was paused. Answers from before the pause no longer count.
    pub(crate) fn reset_ready(&mut self) {
        let round = self.questions.round + 1;
        for sync in self.networks.values_mut() {
            sync.is_ready = false;
            if let Some(read) = &mut sync.first_read {
                read.restart(round);
            }
        }
    }

    /// Records that this node has the records of all peers, so the node may now become ready.
    pub(super) fn note_complete(&mut self, network: &NetworkId, view: View<'_>) {
        if let Some(sync) = self.networks.get_mut(network)
            && let Some(read) = sync.first_read.as_ref().filter(|read| read.needs_all)
        {
            sync.is_ready |= read.has_ready_peer() || view.cluster.has_searched(view.now);
            sync.is_stuck &= !sync.is_ready;
        }
    }

    /// Records that a search has timed out.
    pub(super) fn note_late(&mut self, network: &NetworkId) {
        if let Some(sync) = self.networks.get_mut(network)
            && let Some(read) = sync.first_read.as_ref().filter(|read| read.needs_all)
        {
            sync.is_ready |= read.has_ready_peer();
            sync.is_stuck = !sync.is_ready && sync.next_ready_read.is_some();
        }
    }

    /// Lists the networks in which this node has tried in vain to become ready.
    pub(crate) fn stuck_networks(&self) -> Vec<NetworkId> {
        let stuck = self.networks.iter().filter(|(_, sync)| sync.is_stuck);
        stuck.map(|(network, _)| network.clone()).collect()
    }

    /// Starts another read of each network in which this node is stuck.
    pub(crate) fn retry_stuck(&mut self, view: View<'_>, io: &mut Io) {
        for network in self.stuck_networks() {
            self.check_ready(&network, view, io);
        }
    }
}
