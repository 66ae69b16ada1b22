//! The first reads with which a stopping node hands its records over. See `stop.rs`.

use std::time::{Duration, Instant};

use super::schedule::NetworkSync;
use super::{Sessions, View};
use crate::engine::cluster::roster::Scope;
use crate::engine::context::Io;
use crate::id::NetworkId;

/// Longest wait for the other peers when one has taken the records.
const OTHERS_MAX: Duration = Duration::from_secs(1);

/// One of the two reads of a handover.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Pass {
    Sending,
    Confirming,
}

impl NetworkSync {
    pub(super) fn is_handing_over(&self) -> bool {
        self.first_read
            .as_ref()
            .is_some_and(|it| it.handover.is_some())
    }
}

impl Sessions {
    /// Begins the handover of a network that has records and live peers.
    pub(crate) fn start_handover(&mut self, network: &NetworkId, view: View<'_>, io: &mut Io) {
        let has_records = view
            .tables
            .size(network)
            .is_some_and(|(records, _)| records > 0);
        if has_records && io.roster.count(&Scope::Network(network.clone())) > 1 {
            self.search(network, Duration::ZERO, true, view.now, io);
            if let Some(read) = self.first_read(network) {
                read.handover = Some(Pass::Sending);
            }
        }
    }

    pub(crate) fn is_handing_over(&self) -> bool {
        self.networks.values().any(NetworkSync::is_handing_over)
    }

    /// Returns true if a peer has taken the records of a network.
    pub(crate) fn is_handed_over(&self, network: &NetworkId) -> bool {
        self.networks
            .get(network)
            .is_some_and(|it| it.is_handed_over)
    }

    /// Notes that a peer has the records of a network.
    pub(super) fn note_taken(&mut self, network: &NetworkId, now: Instant) {
        if let Some(sync) = self.networks.get_mut(network)
            && let Some(read) = sync.first_read.as_mut().filter(|it| it.handover.is_some())
        {
            sync.is_handed_over = true;
            read.until = read.until.min(now + OTHERS_MAX);
        }
    }

    /// Ends a read of a handover, and begins the second one if the first has succeeded.
    pub(super) fn end_pass(&mut self, network: &NetworkId, is_complete: bool) {
        let round = self.questions.round + 1;
        let Some(sync) = self.networks.get_mut(network) else {
            return;
        };
        match &mut sync.first_read {
            Some(read)
                if is_complete
                    && read.handover == Some(Pass::Sending)
                    && !read.equal.is_empty() =>
            {
                read.handover = Some(Pass::Confirming);
                read.restart(round);
            }
            _ => sync.first_read = None,
        }
    }
}
