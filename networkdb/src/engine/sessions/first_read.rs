//! First read: decides when a network that this node has joined is complete enough to be read.
//!
//! The caller of a join waits until this node has every entry that each live attached peer had at the call. One sync
//! does not achieve that. Attachments travel by gossip, so a node can believe that it is alone. The peer of the sync
//! can be new itself, or can lack a write that is still in flight.
//!
//! So this node runs a *search*. In a search, this node sends a *question* to every live member. A question contains
//! this node's digests of the cluster and of the networks for which callers wait. The member answers with its own
//! digests. Equal digests show that nothing is missing. A difference opens an exchange of the cluster state or a sync,
//! and then the question is sent again. Networks that are joined within a moment share their questions.
//!
//! A question is repeated until the member answers or goes down. The whole search ends when no missing records have
//! arrived for `join_network_timeout`, or later if a member has a long round trip.
//!
//! A member that answers no question is asked over streams, because the member may receive no datagrams.
//!
//! `questions.rs` limits the rate of questions.
//!
//! Implements `docs/internals/protocol.md`, section "First read".

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::digests::send_digests;
use super::handover::Pass;
use super::progress::Progress;
use super::questions::DOUBLINGS;
use super::stream::Stream;
use super::{Purpose, Sessions, View};
use crate::config::Rule;
use crate::engine::cluster::Wait;
use crate::engine::context::Io;
use crate::engine::deadlines::Deadline;
use crate::engine::io::{Output, StreamId};
use crate::id::{NetworkId, NodeId, NodeTag};
use crate::wire::{Digests, DigestsKind};

/// Time for which a node that was alone in a network waits for a newly attached node to open the first sync. If both
/// opened a sync, everything would be sent twice.
const LEFT_TO_JOINER: Duration = Duration::from_millis(50);
/// Shortest time until a question is repeated.
const REPEAT_MIN: Duration = Duration::from_millis(10);
/// Divisor for the first retry interval of a question to a distant member: the interval is the member's answer timeout
/// divided by this number. The interval then doubles, and after several unanswered retries this node asks over a
/// stream. With this divisor, all retries together take longer than the answer timeout, so a distant member has time
/// to answer before this node opens a stream.
const FIRST_REPEAT_PART: u32 = 16;
/// State of one search. The search fetches the records that the peers had when the search began.
#[derive(Debug)]
pub(super) struct FirstRead {
    /// First round of questions whose answers count. Earlier rounds were sent before the search began.
    round: u64,
    /// Time of the first question.
    begins: Instant,
    /// Time at which the search times out, unless a member has a long round trip.
    pub until: Instant,
    /// True if all live members have to answer. Otherwise one attached peer is enough.
    pub needs_all: bool,
    /// Members that are in sync with this node about the cluster: each knows this node's attachments, and this node has
    /// the member's cluster state.
    informed: BTreeSet<NodeTag>,
    /// Attached peers whose records this node has.
    pub equal: BTreeSet<NodeTag>,
    /// Attached peers that are ready to decide about new entries (`ready.rs`).
    ready: BTreeSet<NodeTag>,
    /// Attached peers that lack the tables themselves (`complete.rs`).
    pub incomplete: BTreeSet<NodeTag>,
    /// True if one of them knows an attached node that is down.
    pub awaits_holder: bool,
    /// Set if this node stops, and the search hands its records over (`handover.rs`).
    pub handover: Option<Pass>,
}

impl FirstRead {
    /// Ignores all answers to questions before a round.
    pub(super) fn restart(&mut self, round: u64) {
        self.round = round;
        self.informed.clear();
        self.equal.clear();
        self.ready.clear();
    }

    /// Gives the search more time, because records are arriving from a peer that it waits for.
    pub(super) fn extend(&mut self, peer: NodeTag, until: Instant) {
        if !self.equal.contains(&peer) {
            self.until = self.until.max(until);
        }
    }

    /// Returns true if the search has to be given up.
    fn is_late(&self, view: View<'_>, io: &Io) -> bool {
        let far = || Wait::FirstRead.at(view.cluster.longest_round_trip() + io.queue_time(1));
        view.now >= self.until && view.now >= self.begins + far()
    }

    /// Returns true if this node has the records of a peer that is ready.
    pub(super) fn has_ready_peer(&self) -> bool {
        !self.equal.is_disjoint(&self.ready)
    }

    fn needs_cluster(&self, node: &NodeId, view: View<'_>) -> bool {
        self.needs_all
            && self.handover.is_none()
            && !self.informed.contains(&node.tag())
            && !view.cluster.is_stopped(node)
    }

    fn needs_records(&self, network: &NetworkId, node: &NodeId, view: View<'_>) -> bool {
        // Do not wait for a stopped peer once another peer has supplied the records. If the stopped peer is the only
        // peer, wait for it, because it may restart soon.
        let is_replaced =
            (!self.equal.is_empty() || self.handover.is_some()) && view.cluster.is_stopped(node);
        view.cluster.is_attached(network, node) && !self.equal.contains(&node.tag()) && !is_replaced
    }

    fn needs(&self, network: &NetworkId, node: &NodeId, view: View<'_>) -> bool {
        self.needs_cluster(node, view) || self.needs_records(network, node, view)
    }

    fn is_complete(
        &self,
        network: &NetworkId,
        members: &[(NodeId, SocketAddr)],
        view: View<'_>,
    ) -> bool {
        let mut nodes = members.iter().map(|(node, _)| node);
        if !self.needs_all {
            let is_attached = |node| view.cluster.is_attached(network, node);
            return !self.equal.is_empty() || !nodes.any(is_attached);
        }
        let is_missing = |node| self.needs(network, node, view);
        // Also wait for nodes that are about to become members, because they may be attached too.
        !view.cluster.is_calling_newcomers() && !nodes.any(is_missing)
    }
}

impl Sessions {
    /// Starts a search for all records that the peers have now, for a caller that has joined a network.
    pub(crate) fn start_first_read(&mut self, network: &NetworkId, view: View<'_>, io: &mut Io) {
        let after = self.config.push_window;
        self.search(network, after, true, view.now, io);
        let members = other_members(io);
        let read = self.first_read(network);
        if read.is_some_and(|read| read.is_complete(network, &members, view)) {
            self.conclude(network, true, view, io);
        }
    }

    /// Ends a search, because this node leaves the network.
    pub(super) fn stop_first_read(&mut self, network: &NetworkId, now: Instant, io: &mut Io) {
        if self.first_read(network).is_some_and(|read| read.needs_all) {
            self.end_first_read(network, false, now, io);
        }
    }

    /// Lets a caller wait for the first read of a network. Starts the read if it has not begun in this run.
    pub(crate) fn await_first_read(&mut self, network: &NetworkId, view: View<'_>, io: &mut Io) {
        let is_waiting = self.first_read(network).is_some_and(|read| read.needs_all);
        let sync = self.networks.get(network);
        if sync.is_some_and(|sync| sync.is_read_complete) && view.tables.is_complete(network) {
            // A search that runs now makes the node ready again (`ready.rs`), and has to continue.
            io.push(Output::NetworkReady {
                network: network.clone(),
                is_synced: true,
            });
        } else if !is_waiting {
            self.start_first_read(network, view, io);
        }
    }

    /// Handles a newly attached peer. If the network was never synced, starts a search that ends as soon as one peer
    /// has supplied its records.
    pub(crate) fn peer_attached(&mut self, network: &NetworkId, now: Instant, io: &mut Io) {
        let Some(sync) = self.networks.get(network) else {
            return;
        };
        match &sync.first_read {
            None if sync.first_synced.is_none() => {
                self.search(network, LEFT_TO_JOINER, false, now, io);
            }
            Some(read) if read.needs_all => {
                let after = self.config.push_window;
                self.schedule_questions(after, now, io);
            }
            None | Some(_) => {}
        }
    }

    pub(super) fn search(
        &mut self,
        network: &NetworkId,
        after: Duration,
        needs_all: bool,
        now: Instant,
        io: &mut Io,
    ) {
        let read = FirstRead {
            round: self.questions.round + 1,
            begins: now + after,
            until: now + self.config.join_network_timeout,
            needs_all: needs_all && self.config.is_enabled(Rule::FirstRead),
            informed: BTreeSet::new(),
            equal: BTreeSet::new(),
            ready: BTreeSet::new(),
            incomplete: BTreeSet::new(),
            awaits_holder: false,
            handover: None,
        };
        if let Some(sync) = self
            .networks
            .get_mut(network)
            .filter(|it| !it.is_handing_over())
        {
            sync.first_read = Some(read);
            self.questions.paced_until = None;
            self.schedule_questions(after, now, io);
        }
    }

    /// Schedules a round of questions, unless an earlier one is due.
    fn schedule_questions(&mut self, after: Duration, now: Instant, io: &mut Io) {
        let after = after.max(self.questions.gap(now));
        let at = now + after;
        if self.questions.due.is_none_or(|due| at < due) {
            self.questions.due = Some(at);
            io.set_deadline(after, Deadline::Questions, now);
        }
    }

    /// Ends the searches that are complete or late, and sends questions for the others.
    pub(crate) fn question_round(&mut self, view: View<'_>, io: &mut Io) {
        let now = view.now;
        let members = other_members(io);
        self.questions.begin_round(members.len(), now);
        self.report_slow(now, io);
        self.end_first_reads(&members, view, io);
        let mut open = self.open_questions(&members, view);
        let needed: BTreeSet<NodeTag> = open.iter().map(|(node, ..)| node.tag()).collect();
        self.questions.asked.retain(|tag, _| needed.contains(tag));
        self.questions.round += u64::from(!open.is_empty());
        let pause = self.config.digest_delay.max(REPEAT_MIN);
        let is_too_fast = self.questions.is_too_fast(members.len(), now);
        // Allow fewer unanswered questions if this node reads a network again after a pause. If the whole machine was
        // paused, all nodes on that machine send their questions at the same time.
        let divisor = match self.repeated_reads().next() {
            Some(_) => view.cluster.slowdown(io).max(4),
            None => 1,
        };
        let mut window = self.questions.window(divisor, now, io);
        let queued = io.queue_time(open.len().min(window));
        if window < open.len() {
            open.sort_by_cached_key(|(node, ..)| self.questions.last_round(node.tag()));
        }
        for (node, addr, networks, since) in open {
            let needs_cluster = self.needs_cluster_of(&node, view);
            if window == 0 || needs_cluster && is_too_fast {
                continue;
            }
            let far = view.cluster.wait_for(node.tag(), Wait::Answer) / FIRST_REPEAT_PART;
            match self
                .questions
                .ask(node.tag(), since, (pause.max(far), queued), now)
            {
                None => continue,
                Some(false) => {}
                Some(true) => self.ask_over_stream(&node, addr, &networks, view, io),
            }
            window -= 1;
            if needs_cluster {
                self.questions.pace(now, io);
            }
            let question = Digests {
                node: io.me.clone(),
                kind: DigestsKind::Question(self.questions.round),
                cluster: Some(view.cluster.digest()),
                networks: Vec::new(),
                unix_ms: io.unix_ms(now),
                is_ready: false,
                is_searching: io.is_searching,
                is_incomplete: false,
                awaits_holder: false,
            };
            send_digests(addr, question, &networks, view, io);
        }
        self.schedule_next_round(view, io);
    }

    fn end_first_reads(&mut self, members: &[(NodeId, SocketAddr)], view: View<'_>, io: &mut Io) {
        let ended = self.first_reads().filter_map(|(network, read)| {
            let is_complete = read.is_complete(network, members, view);
            (is_complete || read.is_late(view, io)).then(|| (network.clone(), is_complete))
        });
        let ended: Vec<(NetworkId, bool)> = ended.collect();
        for (network, is_complete) in ended {
            self.conclude(&network, is_complete, view, io);
        }
    }

    /// Ends a search that is complete or late.
    fn conclude(&mut self, network: &NetworkId, is_complete: bool, view: View<'_>, io: &mut Io) {
        if self
            .first_read(network)
            .is_some_and(|it| it.handover.is_some())
        {
            return self.end_pass(network, is_complete);
        }
        if is_complete {
            self.note_complete(network, view);
        } else {
            self.note_late(network);
        }
        self.note_read(network, is_complete, view, io);
        self.end_first_read(network, is_complete, view.now, io);
    }

    fn end_first_read(&mut self, network: &NetworkId, is_synced: bool, now: Instant, io: &mut Io) {
        let Some(sync) = self.networks.get_mut(network) else {
            return;
        };
        if let Some(read) = sync.first_read.take() {
            sync.is_read_complete |= is_synced && read.needs_all;
            if is_synced && !read.equal.is_empty() {
                sync.first_synced.get_or_insert(now);
                // This node has the records of a peer, so report the first sync as done. Normally the end of a sync
                // does that. But the sync may have failed, and no other sync follows now that the digests are equal.
                sync.progress.end(now);
            } else if is_synced && sync.first_synced.is_none() {
                // The search is complete although no peer has supplied records, so no attached peer is left. Reset the
                // progress, because a first sync that had begun can no longer finish.
                sync.progress = Progress::default();
            }
        }
        io.push(Output::NetworkReady {
            network: network.clone(),
            is_synced,
        });
    }

    /// Lists the members that still have to answer. Each item has the member's id, its address, the networks whose
    /// records may be missing, and a round number. The round is the first round of the latest search that needs this
    /// member.
    fn open_questions(
        &self,
        members: &[(NodeId, SocketAddr)],
        view: View<'_>,
    ) -> Vec<(NodeId, SocketAddr, Vec<NetworkId>, u64)> {
        let begun = self
            .first_reads()
            .filter(|(_, read)| read.begins <= view.now);
        let begun = begun.map(|(network, read)| (network, read, self.is_syncing(network)));
        let begun: Vec<_> = begun.collect();
        if begun.is_empty() {
            return Vec::new();
        }
        let mut open = Vec::new();
        for (node, addr) in members {
            let mut since = None;
            let mut networks = Vec::new();
            for (network, read, is_syncing) in &begun {
                let needs_records = !is_syncing && read.needs_records(network, node, view);
                if needs_records || read.needs_cluster(node, view) {
                    since = since.max(Some(read.round));
                }
                if needs_records {
                    networks.push((*network).clone());
                }
            }
            if let Some(since) = since {
                open.push((node.clone(), *addr, networks, since));
            }
        }
        open
    }

    /// Opens an exchange or a sync with a member that answers no questions. Does nothing if this node already has an
    /// outgoing stream to that member.
    fn ask_over_stream(
        &mut self,
        node: &NodeId,
        addr: SocketAddr,
        networks: &[NetworkId],
        view: View<'_>,
        io: &mut Io,
    ) {
        if self
            .streams
            .outgoing()
            .any(|(_, stream)| stream.peer == addr)
        {
            return;
        }
        if self.needs_cluster_of(node, view) {
            self.open_exchange(addr, None, view, io);
        } else if let Some(network) = networks.first() {
            self.open_sync(network, None, addr, view, io);
        }
    }

    fn schedule_next_round(&mut self, view: View<'_>, io: &mut Io) {
        let now = view.now;
        let ends = self
            .first_reads()
            .flat_map(|(_, read)| [read.begins, read.until]);
        let ends: Vec<Instant> = ends.collect();
        if ends.is_empty() {
            self.questions.asked.clear();
            return;
        }
        // Poll faster while new nodes are being contacted, because the sessions are not notified when these calls end.
        let doublings = match view.cluster.is_calling_newcomers() {
            true => 0,
            false => DOUBLINGS,
        };
        let pause = self.config.digest_delay.max(REPEAT_MIN) * 2_u32.pow(doublings);
        let again = self.questions.asked.values().map(|asked| asked.again);
        let next = ends.into_iter().chain(again).filter(|at| *at > now).min();
        let after = next
            .map_or(pause, |next| pause.min(next - now))
            .max(io.lag());
        self.schedule_questions(after, now, io);
    }

    /// Handles an answer to a question. Opens an exchange if the member's cluster digest differs, or a sync if a
    /// network digest differs.
    pub(super) fn receive_answer(
        &mut self,
        answer: &Digests,
        number: u64,
        view: View<'_>,
        io: &mut Io,
    ) {
        let node = &answer.node;
        let tag = answer.node.tag();
        let (Some(addr), Some(_)) = (io.roster.addr(node), self.questions.due) else {
            return;
        };
        if let Some(digest) = answer.cluster {
            if digest == view.cluster.digest() {
                self.note_informed(tag, number);
            }
            self.compare_cluster(node, digest, view, io);
        }
        for (network, digest) in &answer.networks {
            if let Some(read) = self.first_read(network).filter(|_| answer.is_ready)
                && read.round <= number
            {
                read.ready.insert(tag);
            }
            if let Some(read) = self.first_read(network).filter(|_| answer.is_incomplete) {
                read.incomplete.insert(tag);
                read.awaits_holder |= answer.awaits_holder;
            }
            if view.tables.digest(network) == Some(*digest) {
                self.note_equal(network, tag, number, view.now);
            } else if self.first_read(network).is_some() && !self.is_syncing(network) {
                self.open_sync(network, None, addr, view, io);
            }
        }
        let needs_more = self
            .first_reads()
            .any(|(network, read)| read.needs(network, node, view));
        if !needs_more {
            if self.questions.asked.remove(&tag).is_some() && io.is_lagging() {
                // This node lags, but members are still answering. So give the searches that follow a pause more time.
                // If such a search timed out, the next one would have to ask all members again.
                let until = view.now + self.config.join_network_timeout;
                self.repeated_reads().for_each(|it| it.until = until);
            }
        } else if let Some(asked) = self.questions.asked.get_mut(&tag) {
            asked.is_silent = false;
            if asked.soonest < asked.again && !io.is_lagging() {
                asked.again = asked.soonest;
                let after = asked.again.saturating_duration_since(view.now);
                self.schedule_questions(after, view.now, io);
            }
        }
        if self.questions.asked.is_empty() {
            self.schedule_questions(Duration::ZERO, view.now, io);
        }
    }

    /// Returns the searches in networks that were already read in this run. Their only purpose is to make the node
    /// ready for consent again (`ready.rs`).
    fn repeated_reads(&mut self) -> impl Iterator<Item = &mut FirstRead> {
        let read = self
            .networks
            .values_mut()
            .filter(|it| it.first_synced.is_some() || it.is_read_complete);
        read.filter(|it| it.next_ready_read.is_some())
            .filter_map(|it| it.first_read.as_mut())
    }

    /// Returns true if this node is receiving a network that it has just joined.
    ///
    /// While that is the case, this node sends no digests of the network. Otherwise a peer would open a second sync and
    /// send everything again.
    pub(super) fn is_receiving(&self, network: &NetworkId) -> bool {
        let sync = self.networks.get(network);
        let read = sync.and_then(|sync| sync.first_read.as_ref());
        read.is_some_and(|read| read.needs_all && read.handover.is_none())
            && self.is_syncing(network)
    }

    fn needs_cluster_of(&self, node: &NodeId, view: View<'_>) -> bool {
        self.first_reads()
            .any(|(_, read)| read.needs_cluster(node, view))
    }

    fn first_reads(&self) -> impl Iterator<Item = (&NetworkId, &FirstRead)> {
        let networks = self.networks.iter();
        networks.filter_map(|(network, sync)| Some((network, sync.first_read.as_ref()?)))
    }

    pub(super) fn first_read(&mut self, network: &NetworkId) -> Option<&mut FirstRead> {
        self.networks.get_mut(network)?.first_read.as_mut()
    }

    /// Records that a member was in sync with this node about the cluster in the round `round`: this node has the
    /// member's cluster state, and the member knows this node's attachments. Returns true if a search has made
    /// progress.
    fn note_informed(&mut self, tag: NodeTag, round: u64) -> bool {
        let mut is_progress = false;
        let reads = self.networks.values_mut();
        for read in reads.filter_map(|sync| sync.first_read.as_mut()) {
            if read.round <= round {
                is_progress |= read.informed.insert(tag);
            }
        }
        is_progress
    }

    /// Records that this node has all records that a peer had in the round `round`.
    fn note_equal(&mut self, network: &NetworkId, tag: NodeTag, round: u64, now: Instant) {
        if let Some(read) = self.first_read(network)
            && (read.round <= round || !read.needs_all)
        {
            read.equal.insert(tag);
            self.note_taken(network, now);
        }
    }

    /// Records that an exchange or a sync has succeeded. If the exchange or sync has changed anything, the questions
    /// are sent again.
    pub(super) fn note_success(
        &mut self,
        id: StreamId,
        stream: &Stream,
        now: Instant,
        io: &mut Io,
    ) {
        if self.questions.due.is_none() {
            return;
        }
        // Only an outgoing stream can be matched to a member, because the address of an incoming stream does not
        // identify its node.
        let tag = match id {
            StreamId::Outgoing(_) => io.roster.tag_at(stream.peer),
            StreamId::Incoming(_) => NodeTag(0),
        };
        let is_news = match &stream.purpose {
            Purpose::Sync(sync) => {
                self.note_equal(sync.network(), tag, stream.round, now);
                true
            }
            // The member has only just heard of this node and needs a moment to admit it, so do not ask again yet.
            Purpose::Exchange(exchange) if !exchange.is_informed => return,
            Purpose::Exchange(exchange) => {
                // If the exchange has neither advanced a search nor brought new records, wait for the regular retry. An
                // immediate question could start one exchange after another without end, because exchanges cannot
                // remove every difference. For example, the peer may count a node as a member that this node cannot
                // reach.
                if !self.note_informed(tag, stream.round) && !exchange.is_news {
                    return;
                }
                exchange.is_news
            }
            Purpose::Unknown
            | Purpose::InspectRequest(_)
            | Purpose::InspectResponse(_)
            | Purpose::Feed(_) => return,
        };
        if let Some(asked) = self.questions.asked.get_mut(&tag) {
            asked.again = now;
        }
        if is_news {
            // Send the next question at once to all members that have answered before, because their digests may now be
            // equal to ours.
            self.questions.asked.retain(|_, asked| asked.is_silent);
        }
        self.schedule_questions(Duration::ZERO, now, io);
    }
}

/// Lists the live members except this node.
fn other_members(io: &Io) -> Vec<(NodeId, SocketAddr)> {
    let mut members = io.roster.members();
    members.retain(|(node, _)| *node != io.me);
    members
}
