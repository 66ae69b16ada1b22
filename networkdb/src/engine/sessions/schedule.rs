//! Decides when a network is synced, and with which peer.
//!
//! A node sends its digest of a network to one random attached peer shortly after the last change, and every few
//! seconds. A peer whose digest differs opens a stream and syncs, unless a running sync or feed (a stream of writes)
//! may remove the difference. If the nodes are equal, this costs one small datagram. Records that are received in a
//! sync are never relayed: other nodes find them by their own digests.
//!
//! Broadcast trees send only two copies of a write to each node, so a network with trees relies more on digests to
//! repair losses. In such a network, a node derives the receiver of its digest from the digest itself. If all nodes
//! hold equal records, each node thus receives exactly one digest. After a change, each node sends five digests.
//!
//! Implements `docs/internals/protocol.md`, section "Anti-entropy".

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::RngExt as _;

use super::first_read::FirstRead;
use super::progress::Progress;
use super::sync::{Sync, offer_frames};
use super::{Purpose, Sessions, View};
use crate::engine::cluster::roster::Scope;
use crate::engine::cluster::trees::Trees;
use crate::engine::context::Io;
use crate::engine::deadlines::Deadline;
use crate::engine::lag::Deferral;
use crate::histogram::Histogram;
use crate::id::{NetworkId, NodeId, TableName};
use crate::record::{Digest, short_hash};

/// Time for which an idle feed prevents syncs.
const FEED_HOLDS: Duration = Duration::from_secs(3);
/// Time for which an active feed prevents syncs. Syncs are held back because they would send the same records that the
/// feed is about to send.
const ACTIVE_FEED_HOLDS: Duration = Duration::from_secs(10);
/// Time without a frame after which a feed is idle.
const FEED_IDLE: Duration = Duration::from_secs(1);
/// Longest delay between the last change and an equal digest for which the delay is still recorded as a convergence
/// time.
const CONFIRMED_SOON: Duration = Duration::from_millis(100);

/// Intervals between the five digests that follow a change in a network with broadcast trees. Each interval is
/// `digest_period` divided by one of these numbers.
///
/// The number of digests follows from this estimate. With 5 % packet loss and 5 % failed nodes, one node in fifty gets
/// a write through neither tree. Each round of digests fails to repair one in eight of these nodes. So five rounds,
/// which take less than a second, leave one node in two million without the write.
///
/// The second interval is the longest, because a digest costs more than half as much as a small write. If another
/// change occurs during that interval, the node skips the last three digests and starts a new series.
const TREE_REPEATS: [u32; 4] = [30, 7, 20, 20];

/// Per-network state that decides when the network is synced.
#[derive(Debug, Default)]
pub(super) struct NetworkSync {
    /// Time of the last broadcast or applied record.
    changed: Option<Instant>,
    is_digest_timer_set: bool,
    is_repeat_timer_set: bool,
    /// Repetitions of the digest since the last change, in a network with broadcast trees.
    repeats: usize,
    /// The running search for the records of the peers (`first_read.rs`).
    pub first_read: Option<FirstRead>,
    /// True once a search for the records of all peers has succeeded.
    pub is_read_complete: bool,
    /// True if this node stops, and a peer has taken its records.
    pub is_handed_over: bool,
    /// True if this node may decide about new entries (`ready.rs`).
    pub is_ready: bool,
    /// True if a search whose purpose was to become ready has timed out, and the node is still not ready.
    pub is_stuck: bool,
    /// Earliest time for the next search whose purpose is to become ready.
    pub next_ready_read: Option<Instant>,
    /// End of the first sync.
    pub first_synced: Option<Instant>,
    /// True if a difference was ignored because a sync was running. The digests are then compared again when that sync
    /// ends.
    compare_again: bool,
    /// Time since which a difference has been ignored, because open feeds may remove it.
    left_to_feeds: Option<Instant>,
    /// Time of the first change that no peer is known to have.
    unconfirmed_since: Option<Instant>,
    /// Time since which a peer is known to have different records.
    different_since: Option<Instant>,
    /// Since when digests have differed while the memory was full. A sync does not end that.
    full_since: Option<Instant>,
    repair: Deferral,
    pub progress: Progress,
    /// True if the attachment was restored from the state directory at the start.
    is_resumed: bool,
}

impl NetworkSync {
    pub(super) fn new(is_resumed: bool) -> Self {
        Self {
            is_resumed,
            ..Self::default()
        }
    }
}

impl Sessions {
    /// Returns the histogram of convergence times: how long it took until a change was known to have reached a peer.
    /// See [`crate::engine::Engine::convergence`].
    pub(crate) fn convergence(&self) -> &Histogram {
        &self.convergence
    }

    /// Returns, for each network, how long this node has known that a peer holds different records. The time is zero if
    /// no peer is known to differ.
    pub(crate) fn differing<'a>(
        &'a self,
        now: Instant,
        io: &'a Io,
    ) -> impl Iterator<Item = (&'a NetworkId, Duration)> {
        self.networks.iter().map(move |(network, sync)| {
            // A node without peers reports no difference, because no peer could ever confirm that the difference is
            // gone.
            let is_alone = io.roster.count(&Scope::Network(network.clone())) < 2;
            let since = sync.full_since.or(sync.different_since);
            let since = since.filter(|_| !is_alone);
            let differs_for = since.map(|since| now.saturating_duration_since(since));
            (network, differs_for.unwrap_or_default())
        })
    }

    /// Returns true shortly after this node has restored its attachment to a network at a restart. That period lasts
    /// until `window` after the end of the first sync.
    pub(crate) fn is_resumed_within(
        &self,
        network: &NetworkId,
        window: Duration,
        now: Instant,
    ) -> bool {
        let is_recent = |synced| now.saturating_duration_since(synced) < window;
        let sync = self.networks.get(network).filter(|sync| sync.is_resumed);
        sync.is_some_and(|sync| sync.first_synced.is_none_or(is_recent))
    }

    /// Returns true if a network has a change that no peer is known to have.
    pub(crate) fn has_unconfirmed(&self, network: &NetworkId) -> bool {
        let sync = self.networks.get(network);
        sync.is_some_and(|it| it.unconfirmed_since.is_some())
    }

    /// Schedules the digest of a network after a change.
    pub(crate) fn touch(&mut self, network: &NetworkId, now: Instant, io: &mut Io) {
        let Some(sync) = self.networks.get_mut(network) else {
            return;
        };
        sync.changed = Some(now);
        sync.unconfirmed_since.get_or_insert(now);
        if !sync.is_digest_timer_set {
            sync.is_digest_timer_set = true;
            let after = self.config.digest_delay.max(io.spread_time());
            io.set_deadline(after, Deadline::Digest(network.clone()), now);
        }
    }

    /// Sends the digest of a network if it has not changed for a moment.
    pub(crate) fn digest_timer(&mut self, network: &NetworkId, view: View<'_>, io: &mut Io) {
        let delay = self.config.digest_delay.max(io.spread_time());
        if self.is_receiving(network) {
            io.set_deadline(delay, Deadline::Digest(network.clone()), view.now);
            return;
        }
        let Some(sync) = self.networks.get_mut(network) else {
            return;
        };
        let changed = sync.changed;
        let quiet = changed.map(|changed| view.now.saturating_duration_since(changed));
        if let Some(quiet) = quiet.filter(|quiet| *quiet < delay) {
            io.set_deadline(delay - quiet, Deadline::Digest(network.clone()), view.now);
            return;
        }
        sync.is_digest_timer_set = false;
        sync.repeats = 0;
        if let Some(trees) = view.broadcast.trees(network, io) {
            self.send_to_partner(network, &trees, view, io);
            return;
        }
        let is_repeat_set = std::mem::replace(&mut sync.is_repeat_timer_set, true);
        send_digest(network, view, io);
        if !is_repeat_set {
            self.schedule_repeat(network, view.now, io);
        }
    }

    /// Sends the digest of a network with broadcast trees, and schedules its next repetition.
    fn send_to_partner(&mut self, network: &NetworkId, trees: &Trees, view: View<'_>, io: &mut Io) {
        let (Some(sync), Some(digest)) =
            (self.networks.get_mut(network), view.tables.digest(network))
        else {
            return;
        };
        let seed = short_hash(&digest.0.wrapping_add(sync.repeats as u128).to_le_bytes());
        if !view.tables.is_short(network, view.now)
            && let Some(peer) = trees.partner(io.me.tag(), seed)
            && let Some(message) = view.tables.digest_message(network, io)
        {
            io.send_gossip_to(peer.tag, peer.addr, &message);
        }
        // A lagging node skips the repetitions and relies on the regular digest rounds.
        let next = TREE_REPEATS.get(sync.repeats).filter(|_| !io.is_lagging());
        sync.is_repeat_timer_set = next.is_some();
        sync.repeats += 1;
        if let Some(divisor) = next {
            let after = self.config.digest_period / *divisor;
            io.set_deadline(after, Deadline::RepeatDigest(network.clone()), view.now);
        }
    }

    fn schedule_repeat(&self, network: &NetworkId, now: Instant, io: &mut Io) {
        let jitter = io.rng.random_range(0.8..1.2);
        let after = (self.config.digest_period / 3).mul_f64(jitter);
        io.set_deadline(after, Deadline::RepeatDigest(network.clone()), now);
    }

    /// Sends the digest once more some time after the last change, in case both the broadcast and the first digest were
    /// lost.
    pub(crate) fn repeat_timer(&mut self, network: &NetworkId, view: View<'_>, io: &mut Io) {
        let soon = self.config.digest_period / 6;
        let is_receiving = self.is_receiving(network);
        let Some(sync) = self.networks.get_mut(network) else {
            return;
        };
        let is_recent = |changed| view.now.saturating_duration_since(changed) < soon;
        if let Some(trees) = view.broadcast.trees(network, io).filter(|_| !is_receiving) {
            // There was a new change, so stop repeating. The digest for that change starts the repetitions again.
            sync.is_repeat_timer_set = false;
            if !sync.is_digest_timer_set {
                self.send_to_partner(network, &trees, view, io);
            }
        } else if sync.changed.is_some_and(is_recent) || is_receiving {
            self.schedule_repeat(network, view.now, io);
        } else {
            sync.is_repeat_timer_set = false;
            send_digest(network, view, io);
        }
    }

    /// Compares a peer's digest of a network with ours, and opens a sync if they differ.
    pub(crate) fn receive_network_digest(
        &mut self,
        network: &NetworkId,
        node: &NodeId,
        digest: Digest,
        view: View<'_>,
        io: &mut Io,
    ) {
        let Some(sync) = self.networks.get_mut(network) else {
            io.stats.refused_network += 1;
            return;
        };
        if view.tables.digest(network) == Some(digest) {
            (sync.left_to_feeds, sync.repair, sync.full_since) = Default::default();
            io.stats.digests_equal += 1;
            self.confirm(network, false, view.now);
            return;
        }
        io.stats.digests_different += 1;
        sync.different_since.get_or_insert(view.now);
        let (used, limit) = view.tables.memory_and_limit();
        sync.full_since = (used > limit).then(|| sync.full_since.unwrap_or(view.now));
        if sync.repair.defers(self.config.digest_period, view.now, io) {
            return;
        }
        let addr = io.roster.addr(node);
        if let Some(addr) = addr.filter(|_| view.cluster.is_attached(network, node))
            && !view.tables.is_short(network, view.now)
            && !self.may_become_equal(network, view.now)
        {
            self.open_sync(network, None, addr, view, io);
        }
    }

    /// Records that a peer holds the same records as this node.
    ///
    /// The convergence time is recorded only if the peer confirms soon after the last change, or held different records
    /// just before. Otherwise the two nodes may have been equal for a long time already.
    fn confirm(&mut self, network: &NetworkId, did_differ: bool, now: Instant) {
        let Some(sync) = self.networks.get_mut(network) else {
            return;
        };
        let was_different = sync.different_since.take().is_some() || did_differ;
        let Some(since) = sync.unconfirmed_since.take() else {
            return;
        };
        let is_recent = |changed| now.saturating_duration_since(changed) <= CONFIRMED_SOON;
        if was_different || sync.changed.is_some_and(is_recent) {
            let lag = now.saturating_duration_since(since);
            self.convergence.observe(lag);
        }
    }

    /// Returns true if a running sync or feed may remove a difference. Feeds prevent syncs for a limited time only.
    fn may_become_equal(&mut self, network: &NetworkId, now: Instant) -> bool {
        let is_syncing = self.is_syncing(network);
        let feeds = self.streams.all().filter(|stream| stream.feeds(network));
        let idle = feeds.map(|feed| feed.idle(now)).min();
        let Some(sync) = self.networks.get_mut(network) else {
            return is_syncing;
        };
        if is_syncing {
            sync.compare_again = true;
            return true;
        }
        let holds = match idle {
            None => return false,
            Some(idle) if idle < FEED_IDLE => ACTIVE_FEED_HOLDS,
            Some(_) => FEED_HOLDS,
        };
        let since = *sync.left_to_feeds.get_or_insert(now);
        now.saturating_duration_since(since) < holds
    }

    /// Returns true if a sync of a network is running, whichever side has opened it.
    pub(super) fn is_syncing(&self, network: &NetworkId) -> bool {
        self.streams.all().any(|stream| stream.syncs(network))
    }

    /// Opens a sync of a network with a peer, unless this node has already opened one. If `whole` names a table, all
    /// records of that table are exchanged, whatever the digests say.
    pub(super) fn open_sync(
        &mut self,
        network: &NetworkId,
        whole: Option<&TableName>,
        peer: SocketAddr,
        view: View<'_>,
        io: &mut Io,
    ) {
        let mut outgoing = self.streams.outgoing();
        if outgoing.any(|(_, stream)| stream.syncs(network)) {
            return;
        }
        drop(outgoing);
        if let Some(sync) = self.networks.get_mut(network) {
            sync.progress.begin(view.now);
        }
        let outbox = offer_frames(network, whole, None, view, io);
        let purpose = Purpose::Sync(Box::new(Sync::new(network.clone())));
        self.open_stream(peer, purpose, outbox, view, io);
    }

    /// Handles the end of a sync.
    pub(super) fn sync_ended(
        &mut self,
        network: &NetworkId,
        is_ok: bool,
        now: Instant,
        io: &mut Io,
    ) {
        if is_ok {
            io.stats.syncs_completed += 1;
            self.confirm(network, true, now);
            if let Some(sync) = self.networks.get_mut(network) {
                sync.left_to_feeds = None;
                sync.first_synced.get_or_insert(now);
                sync.progress.end(now);
            }
            self.report_progress(network, now, io);
        } else {
            io.stats.syncs_failed += 1;
        }
        let Some(sync) = self.networks.get_mut(network) else {
            return;
        };
        if std::mem::take(&mut sync.compare_again) {
            // Schedule a digest, so that peers whose differences were ignored during this sync compare again.
            self.touch(network, now, io);
        }
    }
}

/// Cancels the digests that are scheduled for a network.
pub(super) fn cancel_digests(network: &NetworkId, io: &mut Io) {
    io.cancel_deadline(&Deadline::Digest(network.clone()));
    io.cancel_deadline(&Deadline::RepeatDigest(network.clone()));
}

/// Sends the digest of a network to a random attached peer.
fn send_digest(network: &NetworkId, view: View<'_>, io: &mut Io) {
    if !view.tables.is_short(network, view.now)
        && let Some((_, peer)) = io.random_peer(&Scope::Network(network.clone()))
        && let Some(message) = view.tables.digest_message(network, io)
    {
        io.send_gossip(peer, &message);
    }
}
