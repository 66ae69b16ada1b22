//! An orderly stop: the node hands its records over, and notifies the members that it stops.
//!
//! The *handover* of a network is a first read, whose syncs also send what the peers lack. A sync ends when its records
//! are sent, so a second read follows, which the peers answer after they have applied them.
//!
//! Implements `docs/internals/protocol.md`, section "Joining and leaving".

use std::time::Instant;

use super::Engine;
use crate::id::NetworkId;

impl Engine {
    /// Refuses further writes, and begins to hand the records of all networks over to their peers.
    pub fn begin_handover(&mut self, now: Instant) {
        self.is_stopping = true;
        self.flush_broadcast(now);
        let (sessions, view, io) = self.sessions(now);
        for network in view.tables.networks() {
            sessions.start_handover(network, view, io);
        }
        self.finish(now);
    }

    /// Returns true until each handover has succeeded or timed out.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        self.sessions.is_handing_over()
    }

    /// Returns true if this node keeps its records over a restart.
    #[must_use]
    pub fn has_disk(&self) -> bool {
        self.cluster.has_disk()
    }

    /// Lists the networks with writes that no peer has taken. With `is_kept`, the records stay on the disk of this node.
    #[must_use]
    pub fn not_handed_over(&self, is_kept: bool) -> Vec<NetworkId> {
        let is_missed = |network: &&NetworkId| match is_kept {
            true => {
                self.sessions.has_unconfirmed(network)
                    && self.cluster.attached_nodes(network).len() > 1
            }
            false => self.tables.store().has_lasting_entries(network),
        };
        let networks = self.tables.networks();
        let networks = networks.filter(|it| !self.sessions.is_handed_over(it));
        networks.filter(is_missed).cloned().collect()
    }

    /// Sends all queued records and notifies the members that this node stops. Call it when the node stops without
    /// leaving.
    pub fn flush(&mut self, now: Instant) {
        self.flush_broadcast(now);
        let is_down = self.is_program && self.tables.networks().all(|it| self.is_only_program(it));
        self.cluster.announce_stop(is_down, &mut self.io);
        self.finish(now);
    }
}
