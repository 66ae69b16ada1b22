//! Joining and leaving the cluster.
//!
//! A join is an exchange of the cluster state with one address. The exchange also carries the clocks, so a node that
//! lost its state does not write with old times. The bootstrap list has the addresses that this node should join. An
//! address without a live member is retried periodically. The interval grows while other members are up. So the parts
//! of a split cluster merge again, whichever nodes restart. Members that failed are probed from time to time, because
//! they may have returned.
//!
//! A node that leaves notifies every member and forgets all of them.
//!
//! Implements `docs/internals/protocol.md`, section "Joining and leaving".

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::calls::Calls;
use super::roster::Scope;
use super::{Attachments, ClusterState, Node, Nodes, RangeSums, RoundTrips, Status, silent};
use crate::engine::context::{Class, ClusterRecord, Event, Io};
use crate::engine::io::{JoinToken, TimerKind};
use crate::engine::membership::{Member, Membership};
use crate::id::Epoch;
use crate::record::NodeRecord;

/// Number of failed members that are probed in one reconnection attempt.
const RECONNECT_MEMBERS: usize = 2;
/// Shortest interval between two reconnection attempts.
const RECONNECT_MIN: Duration = Duration::from_millis(300);
/// Maximum length of the bootstrap list. The same limit applies to the list of members that a node remembers over a
/// restart.
const BOOTSTRAP_MAX: usize = 64;
/// Number of remembered members that a starting node contacts immediately.
const FIRST_TRIES: usize = 3;
/// Largest factor by which the interval between attempts grows while other members are up.
const BACKOFF_MAX: u32 = 10;

/// Time after a start or a pause at which a node stops waiting for known nodes that it has not reached.
const SEARCH_MAX: Duration = Duration::from_secs(10);

/// The bootstrap list: addresses that this node should join.
#[derive(Debug, Default)]
pub(super) struct Bootstrap {
    addrs: Vec<SocketAddr>,
    /// Addresses of members from the last run that have not been reached in this run.
    remembered: Vec<SocketAddr>,
    /// True if the list was set, even if it is empty.
    is_known: bool,
    /// True if the last run may have had more members than this node remembers.
    is_partial: bool,
    is_timer_set: bool,
    backoff: u32,
    /// True if this node has left the cluster and has not joined again.
    has_left: bool,
    /// End of the last pause of this node.
    resumed: Option<Instant>,
}

/// Probes of members that failed.
#[derive(Debug, Default)]
pub(super) struct Reconnects {
    last_failure: Option<Instant>,
    is_timer_set: bool,
}

impl ClusterState {
    /// Returns true if this node has left and has not joined again.
    ///
    /// Other nodes may still contact this node, because they have not heard of the leave yet, or because their
    /// bootstrap lists contain its address. Such contact does not make this node a member again.
    pub(crate) fn has_left(&self) -> bool {
        self.bootstrap.has_left
    }

    /// Joins the cluster of the node at an address.
    pub(crate) fn join(&mut self, addr: SocketAddr, token: JoinToken, io: &mut Io) {
        self.bootstrap.has_left = false;
        let join = Some(token);
        io.emit(Event::Exchange { addr, join });
    }

    /// Sets the addresses that are tried again and again while they are not live members.
    pub(crate) fn set_bootstrap(&mut self, mut addrs: Vec<SocketAddr>, io: &mut Io) {
        addrs.truncate(BOOTSTRAP_MAX);
        self.bootstrap.has_left &= addrs.is_empty();
        let before = std::mem::replace(&mut self.bootstrap.addrs, addrs);
        self.bootstrap.is_known = true;
        self.bootstrap.backoff = 1;
        if !self.bootstrap.is_timer_set {
            self.rejoin(io);
        } else if before.is_empty() {
            // The running timer was set for the remembered members only, so try one of the new addresses at once.
            let first = self.bootstrap.addrs.choose(&mut io.rng).copied();
            if let Some(addr) = first.filter(|addr| *addr != self.own.addr) {
                io.emit(Event::Exchange { addr, join: None });
            }
        }
    }

    /// Joins the members that this node knew before its restart. These members may have been stopped as well, so their
    /// addresses are retried like the bootstrap list until each has been reached.
    pub(crate) fn remember(&mut self, addrs: Vec<SocketAddr>, io: &mut Io) {
        if addrs.is_empty() {
            return;
        }
        for addr in addrs.sample(&mut io.rng, FIRST_TRIES - 1) {
            io.emit(Event::Exchange {
                addr: *addr,
                join: None,
            });
        }
        self.bootstrap.is_partial = addrs.len() >= BOOTSTRAP_MAX;
        self.bootstrap.remembered = addrs;
        self.rejoin(io);
    }

    /// Returns the member addresses that this node has to remember over a restart. The members are sorted by tag (key
    /// hash), and this node remembers the members that follow it. So each node of a large cluster remembers a different
    /// set, and all nodes find each other after a restart of the whole cluster.
    pub(super) fn members_to_remember(&self, io: &Io) -> Vec<SocketAddr> {
        let me = io.me.tag();
        let after = self.nodes.iter().filter(|node| node.signed.node.tag() > me);
        let before = self.nodes.iter().filter(|node| node.signed.node.tag() < me);
        let known = after.chain(before).filter_map(Node::last_addr);
        let mut addrs: Vec<SocketAddr> = known.take(BOOTSTRAP_MAX).collect();
        for addr in &self.bootstrap.remembered {
            if addrs.len() < BOOTSTRAP_MAX && !addrs.contains(addr) {
                addrs.push(*addr);
            }
        }
        addrs
    }

    /// Stops trying the members that have not returned since this node has started.
    pub(super) fn forget_remembered(&mut self) {
        self.bootstrap.remembered.clear();
    }

    /// Returns the addresses of the bootstrap list, without that of this node.
    pub(crate) fn seeds(&self) -> impl Iterator<Item = SocketAddr> {
        let all = self.bootstrap.addrs.iter().copied();
        all.filter(|addr| *addr != self.own.addr)
    }

    /// Returns true if this node has found all others that it knows of, or has searched for long enough.
    pub(crate) fn has_searched(&self, now: Instant) -> bool {
        let Bootstrap {
            addrs, remembered, ..
        } = &self.bootstrap;
        let is_up = |addr: &SocketAddr| *addr == self.own.addr || self.nodes.is_up_at(*addr);
        let is_known = self.bootstrap.is_known && !self.bootstrap.is_partial;
        let has_failed = self.nodes.with(&[Status::Failed]).next().is_some();
        let has_found_all = is_known && !has_failed && addrs.iter().chain(remembered).all(is_up);
        let since_start = self.retention.elapsed(now);
        let resumed = self.bootstrap.resumed;
        let since = resumed.map_or(since_start, |at| now.saturating_duration_since(at));
        has_found_all || since >= SEARCH_MAX
    }

    /// Contacts the failed members again after a pause of this node, because they may have returned during the pause.
    pub(crate) fn search_again(&mut self, now: Instant, io: &mut Io) {
        self.bootstrap.resumed = Some(now);
        self.schedule_first_reconnect(now, io);
    }

    /// Removes an address from the bootstrap list, because it belongs to this node itself.
    pub(super) fn forget_bootstrap(&mut self, addr: SocketAddr) {
        self.bootstrap.addrs.retain(|other| *other != addr);
        self.bootstrap.remembered.retain(|other| *other != addr);
    }

    /// Tries to join one address that has no live member. The address is from the bootstrap list or from the remembered
    /// members.
    pub(crate) fn rejoin(&mut self, io: &mut Io) {
        let me = self.own.addr;
        let nodes = &self.nodes;
        let is_missing = |addr: &SocketAddr| *addr != me && !nodes.is_up_at(*addr);
        let bootstrap = &mut self.bootstrap;
        // Drop the remembered members that were reached, because the failure detector tracks them from now on.
        bootstrap.remembered.retain(is_missing);
        let all = bootstrap.addrs.iter().chain(&bootstrap.remembered);
        let missing: Vec<SocketAddr> = all.copied().filter(is_missing).collect();
        bootstrap.backoff = match missing.choose(&mut io.rng).copied() {
            Some(addr) => {
                io.emit(Event::Exchange { addr, join: None });
                let is_alone = io.roster.count(&Scope::Cluster) == 1;
                if is_alone {
                    1
                } else {
                    (bootstrap.backoff * 2).min(BACKOFF_MAX)
                }
            }
            None if io.roster.is_large() => BACKOFF_MAX / 2,
            None => 1,
        };
        bootstrap.is_timer_set = !bootstrap.addrs.is_empty() || !bootstrap.remembered.is_empty();
        if bootstrap.is_timer_set {
            let jitter = io.rng.random_range(0.8..1.2);
            let period = self.config.rejoin_period * bootstrap.backoff.max(1);
            io.set_timer(period.mul_f64(jitter), TimerKind::Rejoin);
        }
    }

    /// Schedules a probe soon after a member has failed.
    pub(super) fn schedule_first_reconnect(&mut self, now: Instant, io: &mut Io) {
        self.reconnects.last_failure = Some(now);
        if !self.reconnects.is_timer_set {
            self.reconnects.is_timer_set = true;
            io.set_timer(RECONNECT_MIN, TimerKind::Reconnect);
        }
    }

    /// Probes some members that failed. The longer ago the last failure, the longer the interval until the next probes.
    pub(crate) fn reconnect(&mut self, now: Instant, io: &mut Io) {
        self.reconnects.is_timer_set = false;
        let failed = self.nodes.with(&[Status::Failed]);
        let failed: Vec<Member> = failed.map(Node::member).collect();
        if failed.is_empty() {
            return;
        }
        let some: Vec<Member> = failed
            .sample(&mut io.rng, RECONNECT_MEMBERS)
            .cloned()
            .collect();
        for member in some {
            self.detector(io, |detector| detector.call(member));
        }
        let last = self.reconnects.last_failure;
        let since = last.map_or(Duration::ZERO, |last| now.saturating_duration_since(last));
        let longest = self.config.reconnect_period.max(RECONNECT_MIN);
        let interval = (since / 100).clamp(RECONNECT_MIN, longest);
        let jitter = io.rng.random_range(0.8..1.2);
        self.reconnects.is_timer_set = true;
        io.set_timer(interval.mul_f64(jitter), TimerKind::Reconnect);
    }

    /// Broadcasts this node's statement (the signed record about itself) and its attachments.
    pub(super) fn announce(&self, now: Instant, io: &mut Io) {
        let record = NodeRecord::new(self.own.clone());
        io.broadcast(ClusterRecord::Node(record), Class::Own);
        self.announce_attachments(now, io);
    }

    /// Broadcasts that this node leaves all networks and the cluster.
    pub(crate) fn announce_leave(&mut self, now: Instant, io: &mut Io) {
        // End each attachment explicitly. Otherwise a restored copy of the state directory would revive the attachment.
        for network in self.attachments.networks_of(&io.me) {
            if let Some(stamp) = self.own_stamp(&network, io) {
                self.write_attachment(&network, stamp, true, now, io);
            }
        }
        let epoch = Epoch::after(self.own.epoch, io.wall_clock.unix(now));
        self.renew(epoch, true, now, io);
    }

    /// Lets the failure detector notify some members that this node leaves.
    pub(crate) fn leave(&mut self, io: &mut Io) {
        self.detector(io, Membership::leave);
    }

    /// Forgets all other nodes. The clocks continue.
    pub(crate) fn start_over(&mut self, now: Instant, io: &mut Io) {
        io.roster.clear();
        io.outdated.clear();
        io.roster.set_member(&io.me, Some(self.own.addr));
        *self.nodes = Nodes::default();
        *self.attachments = Attachments::default();
        *self.sums = RangeSums::default();
        let epoch = Epoch::after(self.own.epoch, io.wall_clock.unix(now));
        self.renew(epoch, false, now, io);
        let rng = StdRng::seed_from_u64(io.rng.random());
        self.membership = Membership::new(self.own_member(), self.config.clone(), rng);
        self.calls = Calls::default();
        self.round_trips = RoundTrips::default();
        self.probes = silent::HostProbes::default();
        self.clock_differences.clear();
        io.clocks.writes.forget_all();
        self.bootstrap.addrs.clear();
        self.bootstrap.remembered.clear();
        self.bootstrap.has_left = true;
        tracing::debug!(at = ?self.retention.elapsed(now), "left the cluster");
    }
}
