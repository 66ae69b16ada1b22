//! Progress of the first sync of a network, for the log and for callers that wait for a large network.
//!
//! A first sync begins when this node joins a network that other nodes are attached to, or when the first other node
//! attaches. The first sync is done when one sync has succeeded. A first read does not time out while
//! records arrive. A sync that takes longer than [`SLOW`] is reported twice: after that time, and when it is done.
//!
//! Implements `docs/internals/protocol.md`, section "Anti-entropy".

use std::time::{Duration, Instant};

use super::Sessions;
use crate::engine::context::Io;
use crate::engine::io::{JoinProgress, Output, StreamId};
use crate::id::{NetworkId, NodeTag};

/// Time after which a first sync is reported as slow.
const SLOW: Duration = Duration::from_secs(1);

/// Progress of the first sync of a network.
#[derive(Debug, Default)]
pub(super) struct Progress {
    begun: Option<Instant>,
    ended: Option<Instant>,
    records: u64,
    is_reported: bool,
}

impl Progress {
    pub(super) fn begin(&mut self, now: Instant) {
        self.begun.get_or_insert(now);
    }

    pub(super) fn end(&mut self, now: Instant) {
        self.begin(now);
        self.ended.get_or_insert(now);
    }

    fn read(&self, now: Instant) -> JoinProgress {
        let begun = self.begun.unwrap_or(now);
        let until = self.ended.unwrap_or(now);
        JoinProgress {
            records: self.records,
            elapsed: until.saturating_duration_since(begun),
            is_done: self.begun.is_none() || self.ended.is_some(),
        }
    }

    /// Returns the progress if a report is due.
    fn report(&mut self, now: Instant) -> Option<JoinProgress> {
        let progress = self.read(now);
        let is_slow = progress.elapsed >= SLOW && !progress.is_done;
        let is_due = if self.is_reported {
            progress.is_done
        } else {
            is_slow
        };
        self.is_reported = is_slow;
        is_due.then_some(progress)
    }
}

impl Sessions {
    /// Returns the progress of the first sync of a network, `None` if this node is not attached to it.
    pub(crate) fn join_progress(&self, network: &NetworkId, now: Instant) -> Option<JoinProgress> {
        Some(self.networks.get(network)?.progress.read(now))
    }

    /// Counts records received in a sync.
    pub(super) fn count_received(
        &mut self,
        network: &NetworkId,
        records: usize,
        now: Instant,
        io: &mut Io,
    ) {
        if let Some(sync) = self.networks.get_mut(network)
            && sync.first_synced.is_none()
        {
            sync.progress.begin(now);
            sync.progress.records += records as u64;
        }
        self.report_progress(network, now, io);
    }

    /// Lets the callers that wait for a network wait longer, because a stream still brings its records.
    pub(super) fn extend_first_read(
        &mut self,
        network: &NetworkId,
        id: StreamId,
        now: Instant,
        io: &Io,
    ) {
        let peer = self.opened_to(id).map(|addr| io.roster.tag_at(addr));
        let Some(sync) = self.networks.get_mut(network) else {
            return;
        };
        // The peer of an incoming stream is not known, so only the first sync of that kind counts.
        let peer = peer.or(sync.first_synced.is_none().then_some(NodeTag(0)));
        if let Some((read, peer)) = sync.first_read.as_mut().zip(peer) {
            read.extend(peer, now + self.config.join_network_timeout);
        }
    }

    /// Reports that a first sync is slow, or that a slow first sync has ended.
    pub(super) fn report_progress(&mut self, network: &NetworkId, now: Instant, io: &mut Io) {
        if let Some(sync) = self.networks.get_mut(network) {
            report(network, &mut sync.progress, now, io);
        }
    }

    /// Reports the slow first syncs of all networks for which callers wait.
    pub(super) fn report_slow(&mut self, now: Instant, io: &mut Io) {
        let waiting = self.networks.iter_mut();
        for (network, sync) in waiting.filter(|(_, sync)| sync.first_read.is_some()) {
            report(network, &mut sync.progress, now, io);
        }
    }
}

fn report(network: &NetworkId, progress: &mut Progress, now: Instant, io: &mut Io) {
    if let Some(progress) = progress.report(now) {
        io.push(Output::JoinProgress {
            network: network.clone(),
            progress,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "some instant to count from")]
    fn slow_first_sync_is_reported_once_and_when_it_is_done() {
        let mut progress = Progress::default();
        let start = Instant::now();
        assert!(
            progress.read(start).is_done,
            "there is no peer to sync with"
        );
        progress.begin(start);
        progress.records = 7;
        assert_eq!(progress.report(start + SLOW / 2), None);
        let slow = progress.report(start + SLOW).unwrap();
        assert_eq!((slow.records, slow.is_done), (7, false));
        assert_eq!(progress.report(start + 2 * SLOW), None);
        progress.end(start + 3 * SLOW);
        let done = progress.report(start + 3 * SLOW).unwrap();
        assert_eq!((done.elapsed, done.is_done), (3 * SLOW, true));
        assert_eq!(progress.report(start + 4 * SLOW), None);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "some instant to count from")]
    fn quick_first_sync_is_not_reported() {
        let mut progress = Progress::default();
        let start = Instant::now();
        progress.begin(start);
        progress.end(start + SLOW / 2);
        assert_eq!(progress.report(start + 5 * SLOW), None);
    }
}
