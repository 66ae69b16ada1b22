//! Feeds: streams that carry this node's writes when it writes faster than broadcasts may send.
//!
//! When more than `feed_from` own writes of a network are queued, a stream is opened to each attached peer. Each stream
//! carries every write once and in order, and no faster than the peer reads. Each feed keeps its position in the log of
//! queued writes. A write is removed from the log when all feeds have sent it. When the log has been empty for a while,
//! the feeds are closed and writes are broadcast again. A feed that breaks is not resumed, because the comparison of
//! digests finds the writes that the peer has missed.
//!
//! With more than `push_direct_max` peers, the feeds go to the writer's children in one broadcast tree, and the
//! children forward the writes (`relay.rs`). Each such feed has a *route*, the part of the tree that the child has to
//! serve. If a feed breaks, other nodes within its route take over the route.
//!
//! Implements `docs/internals/protocol.md`, section "Push".

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::stream::FRAME_BYTES;
use super::{Purpose, Sessions, View};
use crate::engine::broadcast::{Broadcast, Receivers, WriteLog, fanout_max};
use crate::engine::cluster::trees::{Trees, tree_of};
use crate::engine::context::{Event, Io};
use crate::engine::io::StreamId;
use crate::id::NetworkId;
use crate::wire::{self, BatchWriter, ROWS_MAX, Route};

/// Time with an empty log after which feeds are closed.
const IDLE: Duration = Duration::from_millis(200);
/// Time without progress after which writers no longer wait for a feed. The time has to exceed the normal pauses of a
/// busy peer. Otherwise the writers fill the queue, the feed is closed, and the less efficient syncs have to deliver
/// the remaining writes. In a test with 50 ms, syncs delivered half of a million entries, each about 2.5 times.
const STUCK: Duration = Duration::from_millis(250);
/// Time for which a peer gets no new feed after its feed broke. Digests repair what the peer misses in the meantime.
const BROKEN: Duration = Duration::from_secs(1);

/// The open feeds of one network.
#[derive(Debug, Default)]
pub(super) struct Feeds {
    open: Vec<Feed>,
    /// Peers whose feed broke, and when.
    broken: Vec<(SocketAddr, Instant)>,
    /// Routes of broken feeds, which no other feed covers yet.
    uncovered: Vec<Route>,
    /// Encoded frames, sorted by the position of their first write. Feeds that are behind reuse them.
    frames: VecDeque<Frame>,
    idle_since: Option<Instant>,
}

/// Encoded writes.
#[derive(Debug)]
struct Frame {
    /// Position of the first write.
    first: u64,
    /// Position after the last write.
    end: u64,
    /// The encoded writes. The payload is empty if all writes in the frame were superseded.
    payload: Bytes,
}

#[derive(Debug)]
struct Feed {
    peer: SocketAddr,
    stream: StreamId,
    /// Position of the next write to be sent.
    next: u64,
    /// Time of the last progress.
    moved: Instant,
    /// Part of the broadcast tree to which the peer forwards the writes. The route is sent with the first frame.
    route: Option<Route>,
    has_sent: bool,
}

/// A peer that should get a feed, with its route.
type Target = (SocketAddr, Option<Route>);

impl Feeds {
    /// Returns the peers that should have a feed and have none.
    fn missing(&self, peers: &[SocketAddr]) -> Vec<Target> {
        let has_feed = |peer: &SocketAddr| self.open.iter().any(|feed| feed.peer == *peer);
        let missing = peers
            .iter()
            .filter(|peer| !has_feed(peer) && !self.is_broken(**peer));
        missing.map(|peer| (*peer, None)).collect()
    }

    /// Returns the children in the broadcast tree that still need a feed. The routes of existing feeds are not
    /// recomputed when the members change.
    fn missing_in(&mut self, trees: &Trees, fanout_max: usize, io: &Io) -> Vec<Target> {
        let me = io.me.tag();
        let mut routes = std::mem::take(&mut self.uncovered);
        if self.open.is_empty() {
            routes = vec![Route::whole(tree_of(me))];
        }
        let split = |route| trees.branches(route, me, fanout_max, |to| !self.is_broken(to.addr));
        let branches = routes.into_iter().flat_map(split);
        branches.map(|it| (it.to.addr, Some(it.route))).collect()
    }

    fn is_broken(&self, peer: SocketAddr) -> bool {
        self.broken.iter().any(|(broken, _)| *broken == peer)
    }

    /// Returns the feeds that have to be closed. A feed is closed if its peer is no longer attached, or if the network
    /// has switched between direct sending and trees.
    fn detached(&self, receivers: &Receivers, io: &Io) -> Vec<StreamId> {
        let is_needed = |feed: &Feed| match (&receivers.trees, feed.route) {
            (Some(trees), Some(_)) => trees.contains(io.roster.tag_at(feed.peer)),
            (None, None) => receivers.direct_peers().contains(&feed.peer),
            (Some(_), None) | (None, Some(_)) => false,
        };
        let detached = self.open.iter().filter(|feed| !is_needed(feed));
        detached.map(|feed| feed.stream).collect()
    }

    fn streams(&self) -> Vec<StreamId> {
        self.open.iter().map(|feed| feed.stream).collect()
    }

    /// Returns the position before which all feeds have sent everything.
    fn passed(&self) -> Option<u64> {
        self.open.iter().map(|feed| feed.next).min()
    }

    /// Drops the frames that all feeds have sent, and emits an event that removes their writes from the log.
    fn remove_sent(&mut self, network: &NetworkId, io: &mut Io) {
        if let Some(passed) = self.passed() {
            let sent = self.frames.partition_point(|frame| frame.first < passed);
            self.frames.drain(..sent);
            io.emit(Event::WritesFed {
                network: network.clone(),
                position: passed,
            });
        }
    }

    /// Returns true if the log has been empty for long enough to close the feeds.
    fn is_idle(&mut self, is_log_empty: bool, now: Instant) -> bool {
        if !is_log_empty {
            self.idle_since = None;
            return false;
        }
        let since = *self.idle_since.get_or_insert(now);
        now.saturating_duration_since(since) >= IDLE
    }

    /// Returns true if all feeds make progress.
    fn are_moving(&self, now: Instant) -> bool {
        let is_moving = |feed: &Feed| now.saturating_duration_since(feed.moved) < STUCK;
        !self.open.is_empty() && self.open.iter().all(is_moving)
    }

    /// Returns the next frame of a feed, `None` if it has sent everything.
    pub(super) fn next_frame(
        &mut self,
        id: StreamId,
        network: &NetworkId,
        view: View<'_>,
        io: &mut Io,
    ) -> Option<Bytes> {
        let feed = self.open.iter_mut().find(|feed| feed.stream == id)?;
        loop {
            let found = self
                .frames
                .binary_search_by_key(&feed.next, |frame| frame.first);
            let at = match found {
                Ok(at) => at,
                Err(at) => {
                    let frame = make_frame(network, feed.next, view, io)?;
                    self.frames.insert(at, frame);
                    at
                }
            };
            let frame = &self.frames[at];
            feed.next = frame.end;
            feed.moved = view.now;
            if !frame.payload.is_empty() {
                let is_first = !std::mem::replace(&mut feed.has_sent, true);
                return Some(match feed.route.filter(|_| is_first) {
                    Some(route) => route.append_to(&frame.payload),
                    None => frame.payload.clone(),
                });
            }
        }
    }
}

/// Encodes the writes from a position on, as many as fit into a frame.
fn make_frame(network: &NetworkId, first: u64, view: View<'_>, io: &mut Io) -> Option<Frame> {
    let log = view.broadcast.log(network)?;
    if first < log.first() || first >= log.end() {
        return None;
    }
    let mut batch = BatchWriter::new(network.clone());
    let mut end = first;
    for write in log.since(first) {
        end += 1;
        if let Some(record) = view.tables.read(network, write, view.now) {
            batch.push(&record);
        }
        if batch.bytes_max() >= FRAME_BYTES || batch.count() >= ROWS_MAX {
            break;
        }
    }
    io.stats.events_pushed += batch.count() as u64;
    let payload = if batch.count() == 0 {
        Bytes::new()
    } else {
        wire::compressed(batch.finish())
    };
    Some(Frame {
        first,
        end,
        payload,
    })
}

impl Sessions {
    /// Opens, drives and closes the feeds of a network. Returns true if the network has open feeds.
    pub(crate) fn feed(
        &mut self,
        network: &NetworkId,
        receivers: &Receivers,
        view: View<'_>,
        io: &mut Io,
    ) -> bool {
        let Some(log) = view.broadcast.log(network) else {
            return false;
        };
        if !self.has_feeds(network) && log.len() < self.config.feed_from {
            return false;
        }
        let feeds = self.feeds.entry(network.clone()).or_default();
        let is_recent = |at: Instant| view.now.saturating_duration_since(at) < BROKEN;
        feeds.broken.retain(|(_, at)| is_recent(*at));
        let detached = feeds.detached(receivers, io);
        let missing = match &receivers.trees {
            Some(trees) => feeds.missing_in(trees, fanout_max(&self.config), io),
            None => feeds.missing(receivers.direct_peers()),
        };
        for target in missing {
            self.open_feed(network, target, log, view, io);
        }
        for stream in detached {
            self.abandon(stream, "the other node left the network", view.now, io);
        }
        for stream in self.feed_streams(network) {
            self.send_frames(stream, view, io);
        }
        let Some(feeds) = self.feeds.get_mut(network) else {
            return false;
        };
        let Some(passed) = feeds.passed() else {
            return false;
        };
        feeds.remove_sent(network, io);
        if feeds.is_idle(passed == log.end(), view.now) {
            self.close_feeds(network, view, io);
        }
        true
    }

    /// Returns true if a network has open feeds.
    pub(crate) fn has_feeds(&self, network: &NetworkId) -> bool {
        let feeds = self.feeds.get(network);
        feeds.is_some_and(|feeds| !feeds.open.is_empty())
    }

    /// Forgets the feeds of a network whose log was removed.
    pub(crate) fn forget_feeds(&mut self, network: &NetworkId) {
        self.feeds.remove(network);
    }

    fn open_feed(
        &mut self,
        network: &NetworkId,
        (peer, route): Target,
        log: &WriteLog,
        view: View<'_>,
        io: &mut Io,
    ) {
        let purpose = Purpose::Feed(network.clone());
        let opened = self.open_stream(peer, purpose, VecDeque::new(), view, io);
        let Some(feeds) = self.feeds.get_mut(network) else {
            return;
        };
        match opened {
            Some(stream) => {
                let next = log.first();
                let moved = view.now;
                let feed = Feed {
                    peer,
                    stream,
                    next,
                    moved,
                    route,
                    has_sent: false,
                };
                feeds.open.push(feed);
                io.stats.feeds_opened += 1;
            }
            None => feeds.broken.push((peer, view.now)),
        }
    }

    fn feed_streams(&self, network: &NetworkId) -> Vec<StreamId> {
        self.feeds.get(network).map_or(Vec::new(), Feeds::streams)
    }

    /// Closes the feeds of a network after their last frames.
    pub(super) fn close_feeds(&mut self, network: &NetworkId, view: View<'_>, io: &mut Io) {
        for id in self.feed_streams(network) {
            if let Some(stream) = self.streams.get_mut(id) {
                stream.is_closing = true;
                self.send_frames(id, view, io);
            }
        }
    }

    /// Returns true if writers of any network should wait; see [`Self::is_congested_in`].
    pub(crate) fn is_congested(&self, broadcast: &Broadcast, now: Instant) -> bool {
        let mut fed = self.feeds.keys();
        fed.any(|network| self.is_congested_in(network, broadcast, now))
    }

    /// Returns true if writers of a network should wait a moment, because half of the queue is in use and all feeds make
    /// progress.
    ///
    /// Writers do not wait for a peer that reads nothing. The feed to such a peer is closed when the queue is full.
    pub(crate) fn is_congested_in(
        &self,
        network: &NetworkId,
        broadcast: &Broadcast,
        now: Instant,
    ) -> bool {
        let Some(feeds) = self.feeds.get(network) else {
            return false;
        };
        let log = broadcast.log(network);
        let is_long = log.is_some_and(|log| log.len() >= self.config.push_queue_max / 2);
        is_long && feeds.are_moving(now)
    }

    /// Closes the feeds that are furthest behind, because the queue is full.
    pub(crate) fn close_slowest_feeds(&mut self, network: &NetworkId, now: Instant, io: &mut Io) {
        let Some(feeds) = self.feeds.get(network) else {
            return;
        };
        let first = feeds.passed();
        let slowest = feeds.open.iter().filter(|feed| Some(feed.next) == first);
        let streams: Vec<StreamId> = slowest.map(|feed| feed.stream).collect();
        for stream in streams {
            self.abandon(stream, "the other node does not keep up", now, io);
        }
    }

    /// Handles the end of a feed. A peer whose feed broke gets no new feed for [`BROKEN`].
    pub(super) fn feed_ended(
        &mut self,
        id: StreamId,
        network: &NetworkId,
        is_broken: bool,
        now: Instant,
        io: &mut Io,
    ) {
        let Some(feeds) = self.feeds.get_mut(network) else {
            return;
        };
        let mut open = feeds.open.iter();
        let Some(at) = open.position(|feed| feed.stream == id) else {
            return;
        };
        let ended = feeds.open.remove(at);
        if is_broken {
            feeds.broken.push((ended.peer, now));
            feeds.uncovered.extend(ended.route);
        }
        if feeds.open.is_empty() {
            feeds.frames.clear();
            feeds.uncovered.clear();
            feeds.idle_since = None;
            // Schedule a digest, because differences were not repaired while the feeds were open.
            self.touch(network, now, io);
        } else {
            feeds.remove_sent(network, io);
        }
    }
}
