//! Confirmation: removes tombstones early, once every attached node holds them.
//!
//! A tombstone has to beat every older copy of its entry, so it can be removed when no node holds an older copy and
//! none is in flight. The live attached node with the lowest id is the leader. The leader asks all other nodes whether
//! they hold the same tombstones. One request covers several thousand tombstones. When all nodes have confirmed, the
//! leader notifies them. Then all nodes *release* these tombstones: the tombstones are removed from the digests at
//! once, and from the tables some digest rounds later.
//!
//! Why no deleted entry returns:
//! * **Every node that may hold an older copy has to confirm.** A request contains a digest of all attachments. A node
//!   confirms only if it knows the same attachments and no attached node has failed. A failed node counts as attached
//!   until it is forgotten. By then the failed node has also forgotten its peers and their entries, so it cannot bring
//!   back an older copy. A node that restarts while others have failed confirms nothing for a while, because it no
//!   longer knows which nodes failed.
//! * **A node that has confirmed sends no older copy.** The node holds the tombstone, and its broadcast queues read
//!   each record from the tables only at the time of sending. The write streams (feeds) are an exception, because they
//!   encode their frames in advance. So a node does not confirm until it has sent all its writes up to the tombstones'
//!   time.
//! * **A node that joins during a request receives no older copy.** A node sends records only to nodes that it knows to
//!   be attached. If a sender learns of the new node first, it refuses to confirm, because the request omits the new
//!   node. If the sender confirms first, it already holds the tombstone when it begins to send to the new node.
//! * **An older copy that is still in flight at the release loses to the tombstone.** Each node keeps released
//!   tombstones for five stream timeouts. The node counts this time in its own digest rounds, so a node that was paused
//!   reads its queued messages before it removes the tombstones.
//! * **A node that restarts during a release cannot revive the entry.** Its peers still hold the tombstone. If the
//!   restarted node sends an older copy, these peers renew the tombstone.
//!
//! Tombstones that a node receives after it has confirmed are kept until the next request. A node that misses a release
//! keeps its tombstones, and a later sync renews them on the other nodes. The next request then covers
//! these tombstones again.
//!
//! **Lasting entries** have requests of their own, because a backup can bring their values back at any time:
//! * The digests cover all records up to a time, and a node answers when its disk has them.
//! * When each range has once been equal on all nodes, none lacks a value up to the earliest of these times. Only then
//!   may the nodes refuse such values (`tables/released.rs`), and release the tombstones up to that time.
//! * No member may have an older protocol version, because it would pass those times on before the entries.
//!
//! Implements `docs/internals/protocol.md`, section "Expiry".

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::RngExt as _;

use super::Engine;
use super::after_disk::Step;
use super::apply::Source;
use super::clocks::floor_at;
use super::context::Io;
use crate::config::{CheckedConfig, Rule};
use crate::id::{LamportTime, NetworkId, NodeId};
use crate::record::Digest;
use crate::wire::{ConfirmRequest, ConfirmResponse, Message, Release};

/// Maximum number of tombstones in one request. Comparing and releasing this many takes about 10 ms.
const TOMBSTONES_MAX: usize = 16 * 1_024;
/// Maximum number of requests that a node answers in one digest round. This limits the CPU time that peers can consume
/// on the node.
const ANSWERS_MAX: usize = 16;
/// Digest rounds after which nearly all writes have reached every node.
const SETTLED: usize = 4;
/// Digest rounds for which a request or a release is sent to the nodes that have not answered.
const TRIES: u32 = 4;
/// Tombstones of lasting entries are kept for much longer, so this many times fewer of them are worth a request.
const LASTING_FACTOR: usize = 16;

/// The state of tombstone confirmation on this node: its own requests, and the data that it needs to make and answer
/// requests.
#[derive(Debug)]
pub(super) struct Confirmations {
    config: CheckedConfig,
    /// The median of the wall clocks at the last digest rounds, oldest first.
    times: VecDeque<LamportTime>,
    networks: BTreeMap<NetworkId, Requests>,
    /// Requests answered in this digest round.
    answers: usize,
    /// True if the program knows of a host that is down, and that this node has forgotten.
    has_forgotten_hosts: bool,
}

/// The requests of this node about one network.
#[derive(Debug, Default)]
struct Requests {
    /// Latest time of the tombstones of owned entries that the last request covered.
    until: Option<LamportTime>,
    /// True if the last request was about lasting entries. The two kinds take turns.
    was_lasting: bool,
    agreed: Agreed,
    open: Option<Open>,
}

/// For each range, the time up to which all attached nodes have had the same lasting records.
#[derive(Debug, Default)]
struct Agreed {
    /// Digest of the attachments and the runs of those nodes.
    nodes: Digest,
    times: Vec<LamportTime>,
}

impl Agreed {
    /// Adds the ranges that all nodes have confirmed. Returns the time up to which all ranges are agreed.
    fn add(&mut self, open: &Open) -> LamportTime {
        let Open {
            request, ranges, ..
        } = open;
        if (self.nodes, self.times.len()) != (open.nodes, request.digests.len()) {
            self.nodes = open.nodes;
            self.times = vec![LamportTime::default(); request.digests.len()];
        }
        for (time, range) in self.times.iter_mut().zip(0..) {
            if ranges >> range & 1 == 1 {
                *time = request.until.max(*time);
            }
        }
        self.times.iter().min().copied().unwrap_or_default()
    }
}

/// A request that not all nodes have answered, or the release that follows it.
#[derive(Debug)]
struct Open {
    request: ConfirmRequest,
    /// Digest of the attachments and the runs of all nodes. One that restarts may lack what it has confirmed.
    nodes: Digest,
    /// One bit for each range that all nodes have confirmed so far.
    ranges: u64,
    /// Number of tombstones that were released, `None` before all nodes have confirmed.
    released: Option<usize>,
    /// For the release of lasting entries: the time up to which all ranges are agreed.
    lasting_until: Option<LamportTime>,
    peers: BTreeMap<NodeId, SocketAddr>,
    /// Nodes that have not answered. For a request that includes the leader.
    waiting: BTreeSet<NodeId>,
    tries: u32,
}

impl Open {
    fn release(&self) -> Release {
        Release {
            network: self.request.network.clone(),
            node: self.request.node.clone(),
            round: self.request.round,
            ranges: self.ranges,
            lasting_until: self.lasting_until,
        }
    }

    /// Sends the request or the release to all peers that have not answered.
    fn send(&self, io: &mut Io) {
        let message = match self.released {
            None => Message::ConfirmRequest(self.request.clone()),
            Some(_) => Message::Release(self.release()),
        };
        let message = message.encode();
        for addr in self.waiting.iter().filter_map(|node| self.peers.get(node)) {
            io.send_gossip(*addr, &message);
        }
    }
}

/// Returns the number of intervals of the length `interval` that are needed to cover `time`.
fn intervals(time: Duration, interval: Duration) -> usize {
    let count = time.as_millis().div_ceil(interval.as_millis().max(1));
    usize::try_from(count).unwrap_or(usize::MAX)
}

/// Merges adjacent digests until the request fits into a datagram. Returns `None` if it does not fit with one digest.
fn fitted(mut request: ConfirmRequest, io: &Io) -> Option<ConfirmRequest> {
    let bytes = |request: &ConfirmRequest| Message::ConfirmRequest(request.clone()).encode().len();
    while bytes(&request) > io.message_bytes_max() {
        if request.digests.len() < 2 {
            return None;
        }
        let pairs = request.digests.chunks(2);
        let sums = pairs.map(|pair| pair.iter().fold(0_u64, |sum, half| sum.wrapping_add(*half)));
        request.digests = sums.collect();
    }
    Some(request)
}

impl Confirmations {
    pub(super) fn new(config: CheckedConfig) -> Self {
        Self {
            config,
            times: VecDeque::new(),
            networks: BTreeMap::new(),
            answers: 0,
            has_forgotten_hosts: false,
        }
    }

    /// Returns the maximum age of tombstones that are confirmed, in digest rounds. Older tombstones are left to expire,
    /// because they soon leave the digests, and each node drops them at a slightly different time.
    fn rounds_max(&self) -> usize {
        let rounds = intervals(self.config.reap_interval / 2, self.config.digest_period);
        rounds.max(SETTLED)
    }

    /// Returns the number of digest rounds for which released tombstones are kept.
    fn rounds_kept(&self) -> usize {
        // The rounds nominally cover five stream timeouts. A round can be up to a fifth shorter than its period, so
        // the tombstones are kept for at least four stream timeouts.
        let rounds = intervals(self.config.stream_timeout * 5, self.config.digest_period);
        let is_kept = self.config.is_enabled(Rule::KeepReleased);
        if is_kept { rounds } else { 0 }
    }

    fn begin_round(&mut self, time: LamportTime) {
        self.answers = 0;
        self.times.push_back(time);
        if self.times.len() > self.rounds_max() {
            self.times.pop_front();
        }
    }

    fn requests(&mut self, network: &NetworkId) -> &mut Requests {
        self.networks.entry(network.clone()).or_default()
    }

    fn take_open(&mut self, network: &NetworkId) -> Option<Open> {
        self.networks.get_mut(network)?.open.take()
    }

    /// Returns the times between which the next request looks for tombstones.
    fn window(&self, network: &NetworkId, is_lasting: bool) -> Option<(LamportTime, LamportTime)> {
        let until = self.times.len().checked_sub(SETTLED)?;
        if is_lasting {
            return Some((LamportTime::default(), self.times[until]));
        }
        let is_long = self.times.len() >= self.rounds_max();
        let oldest = self.times.front().filter(|_| is_long);
        let requests = self.networks.get(network);
        let requested = requests.and_then(|requests| requests.until.as_ref());
        let after = requested.max(oldest);
        Some((after.copied().unwrap_or_default(), self.times[until]))
    }
}

impl Engine {
    /// Keeps the tombstones of lasting entries while a host is down that this node has forgotten, and that may
    /// therefore be attached to any network.
    pub(crate) fn set_forgotten_hosts(&mut self, has_any: bool) {
        self.confirmations.has_forgotten_hosts = has_any;
    }

    /// Returns the value of [`Engine::set_forgotten_hosts`].
    pub(crate) fn has_forgotten_hosts(&self) -> bool {
        self.confirmations.has_forgotten_hosts
    }

    /// Begins a digest round: removes what was released long ago, and continues or begins requests.
    pub(super) fn confirm_tombstones(&mut self, now: Instant) {
        let confirmations = &mut self.confirmations;
        let tables = &mut self.tables;
        let clocks = &self.io.clocks;
        let moment = self.io.moment(self.retention.millis(now), now);
        confirmations.begin_round(match clocks.has_floor {
            true => LamportTime(floor_at(clocks.writes.median(moment))),
            false => clocks.table.now(),
        });
        let removed = tables.remove_released(confirmations.rounds_kept(), &mut self.io);
        self.io.stats.reaped += removed;
        let requests = &mut confirmations.networks;
        requests.retain(|network, _| tables.is_open(network));
        let networks: Vec<NetworkId> = tables.networks().cloned().collect();
        for network in networks {
            if !self.repeat_request(&network) {
                self.request_confirmation(&network, now);
            }
        }
    }

    /// Sends an open request or release again to the peers that have not answered. Returns false if there is none.
    fn repeat_request(&mut self, network: &NetworkId) -> bool {
        let Some(mut open) = self.confirmations.take_open(network) else {
            return false;
        };
        open.tries += 1;
        if open.released.is_some() {
            let roster = &self.io.roster;
            open.waiting.retain(|node| roster.addr(node).is_some());
        }
        if open.tries >= TRIES || open.waiting.is_empty() {
            return false;
        }
        open.send(&mut self.io);
        self.confirmations.requests(network).open = Some(open);
        true
    }

    /// Returns true if a node that may hold older copies cannot confirm tombstones.
    fn awaits_others(&self, network: &NetworkId, is_lasting: bool) -> bool {
        let awaits_any = self.confirmations.has_forgotten_hosts || !self.io.outdated.is_empty();
        self.cluster.awaits_attached(network) || is_lasting && awaits_any
    }

    /// Returns true if a network has enough tombstones of one kind for a request that can succeed.
    fn is_wanted(&self, network: &NetworkId, is_lasting: bool) -> bool {
        let factor = if is_lasting { LASTING_FACTOR } else { 1 };
        let count = self.tables.tombstones(network, is_lasting);
        count.saturating_mul(factor) >= self.confirmations.config.confirm_from
            && !self.awaits_others(network, is_lasting)
    }

    /// Asks all nodes of a network to confirm the next tombstones, if this node is the leader and the network has many.
    fn request_confirmation(&mut self, network: &NetworkId, now: Instant) {
        let is_leader = self.io.roster.first_attached(network).as_ref() == Some(&self.io.me);
        let requests = self.confirmations.networks.get(network);
        let last = requests.is_some_and(|it| it.was_lasting);
        let mut kinds = [!last, last].into_iter();
        let Some(is_lasting) = kinds.find(|it| is_leader && self.is_wanted(network, *it)) else {
            return;
        };
        self.confirmations.requests(network).was_lasting = is_lasting;
        let Some(request) = self.next_request((network, is_lasting), now) else {
            return;
        };
        let peers = self.io.roster.peers(network, &self.io.me);
        let open = Open {
            request: request.clone(),
            nodes: request.attached.plus(self.cluster.runs_digest(network)),
            ranges: u64::MAX,
            released: None,
            lasting_until: None,
            waiting: peers.keys().chain([&self.io.me]).cloned().collect(),
            peers,
            tries: 0,
        };
        open.send(&mut self.io);
        self.confirmations.requests(network).open = Some(open);
        self.receive_confirm_request(&request, now);
    }

    fn next_request(
        &mut self,
        (network, is_lasting): (&NetworkId, bool),
        now: Instant,
    ) -> Option<ConfirmRequest> {
        let (after, until) = self.confirmations.window(network, is_lasting)?;
        let tables = &self.tables;
        let until = tables.tombstones_until((network, is_lasting), (after, until), TOMBSTONES_MAX);
        // `until` is `None` if the earlier requests have covered all tombstones. The next request then starts again at
        // the oldest tombstones, because the peers may not have confirmed all of them.
        if !is_lasting {
            self.confirmations.requests(network).until = until;
        }
        let mut request = ConfirmRequest {
            network: network.clone(),
            node: self.io.me.clone(),
            round: self.io.rng.random(),
            attached: self.cluster.attachments_digest(network, now),
            after,
            until: until?,
            digests: Vec::new(),
            is_lasting,
        };
        request.digests = tables.request_digests(&request);
        fitted(request, &self.io)
    }

    /// Returns one bit for each range of a request in which this node holds the same records.
    fn confirmed_ranges(&mut self, request: &ConfirmRequest, now: Instant) -> u64 {
        let network = &request.network;
        self.confirmations.answers += 1;
        let is_leader = self.io.roster.attached(network).first() == Some(&request.node);
        let moment = self.moment(now);
        let can_confirm = is_leader
            && self.confirmations.answers <= ANSWERS_MAX
            && !self.awaits_others(network, request.is_lasting)
            && self.cluster.attachments_digest(network, now) == request.attached
            && self.broadcast.has_sent(network, request.until)
            // The next writes of this node must be later than all that it confirms.
            && self.io.clocks.writes.confirm(request.until, moment)
            && self.io.clocks.table.witness(request.until).is_ok();
        if !can_confirm {
            return 0;
        }
        self.tables.confirm(request, 2 * TOMBSTONES_MAX)
    }

    pub(super) fn receive_confirm_request(&mut self, request: &ConfirmRequest, now: Instant) {
        let response = ConfirmResponse {
            network: request.network.clone(),
            node: self.io.me.clone(),
            round: request.round,
            ranges: self.confirmed_ranges(request, now),
            is_released: false,
        };
        match request.is_lasting && response.ranges != 0 {
            true => self.after_disk(Step::Confirm(request.node.clone(), response), now),
            false => self.answer_leader(&request.node, response, now),
        }
    }

    pub(super) fn answer_leader(
        &mut self,
        leader: &NodeId,
        response: ConfirmResponse,
        now: Instant,
    ) {
        if *leader == self.io.me {
            return self.receive_confirm_response(&response, now);
        }
        let response = Message::ConfirmResponse(response);
        self.io.send_to_member(leader, &response);
    }

    /// Releases the tombstones that this node has confirmed. Returns their number.
    fn release(&mut self, release: &Release, now: Instant) -> usize {
        let released = self.tables.release(release);
        if let Some(until) = release.lasting_until.filter(|_| released > 0) {
            for time in self.tables.released_times(&release.network, until) {
                self.apply_record(&time, Source::Derived, now);
            }
        }
        self.io.stats.tombstones_released += released as u64;
        released
    }

    pub(super) fn receive_release(&mut self, release: &Release, now: Instant) {
        self.release(release, now);
        let response = ConfirmResponse {
            network: release.network.clone(),
            node: self.io.me.clone(),
            round: release.round,
            ranges: 0,
            is_released: true,
        };
        let response = Message::ConfirmResponse(response);
        self.io.send_to_member(&release.node, &response);
    }

    pub(super) fn receive_confirm_response(&mut self, response: &ConfirmResponse, now: Instant) {
        let network = &response.network;
        let Some(mut open) = self.confirmations.take_open(network) else {
            return;
        };
        let is_expected = open.request.round == response.round
            && open.released.is_some() == response.is_released
            && open.waiting.remove(&response.node);
        if is_expected && !response.is_released {
            open.ranges &= response.ranges;
        }
        if open.ranges == 0 {
            return;
        }
        if open.waiting.is_empty() && open.released.is_none() {
            if open.request.is_lasting {
                let agreed = &mut self.confirmations.requests(network).agreed;
                open.lasting_until = Some(agreed.add(&open));
            }
            open.released = Some(self.release(&open.release(), now));
            open.waiting = open.peers.keys().cloned().collect();
            open.tries = 0;
            open.send(&mut self.io);
        }
        if !open.waiting.is_empty() {
            self.confirmations.requests(network).open = Some(open);
        } else if open.released > Some(0) {
            // If this request has released nothing, the next one waits for the next digest round.
            self.request_confirmation(network, now);
        }
    }
}
