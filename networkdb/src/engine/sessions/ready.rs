//! Decides when this node is ready: when it knows enough of a network to consent to new entries.
//!
//! A node that has just started may lack the entries that a new one conflicts with. It is ready after a first read of the
//! network in this run, if one of its peers was ready. If none is, for example because all nodes have started at the same
//! time, it must have found all others that it knows of, or have searched for ten seconds. Otherwise two nodes that have
//! restarted could agree on an entry while a third one, which has the others for failed, holds a conflicting one.
//!
//! The same holds for a node that was paused. Others may have taken it for failed and created entries without it.
//!
//! A node that has joined the network in this run is normally ready at once. Otherwise a read begins when the node has to
//! decide. Implements `docs/internals/protocol.md`, section "Consent".

use std::time::Duration;

use super::{Sessions, View};
use crate::config::Rule;
use crate::engine::cluster::roster::Scope;
use crate::engine::context::Io;
use crate::id::NetworkId;

/// Shortest interval between two reads. Each asks all members.
const READ_INTERVAL: Duration = Duration::from_millis(500);

impl Sessions {
    /// Returns true if this node is ready in a network. Otherwise begins to compare the network with the peers, unless that
    /// is happening.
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

    /// Ends that this node is ready, because it was paused. Answers that it got before the pause no longer count.
    pub(crate) fn reset_ready(&mut self) {
        let round = self.questions.round + 1;
        for sync in self.networks.values_mut() {
            sync.is_ready = false;
            if let Some(read) = &mut sync.first_read {
                read.restart(round);
            }
        }
    }

    /// Takes into account that this node has the records of all peers.
    pub(super) fn note_complete(&mut self, network: &NetworkId, view: View<'_>) {
        if let Some(sync) = self.networks.get_mut(network)
            && let Some(read) = sync.first_read.as_ref().filter(|read| read.needs_all)
        {
            sync.is_ready |= read.has_ready_peer() || view.cluster.has_searched(view.now);
        }
    }
}
