//! Requests that ask all nodes attached to a network to store a record and to reply.
//!
//! A request contains the record, so it takes one round trip even if the broadcast of the record was lost. The request
//! is repeated until each live attached node has replied. A node that fails or stops in the meantime need not reply. A
//! node that attaches in the meantime has to reply. There are two kinds of requests:
//!
//! * *Seen*: a caller waits until other nodes hold a write, or a later one of the same key.
//! * *Consent*: a caller creates an entry that all other nodes have to accept (`consent.rs`).
//!
//! Nodes whose version does not know the message do not reply, and neither do nodes that refuse the record, for example
//! for lack of memory. The request then times out, and the caller learns the names of these nodes.
//!
//! At most [`OPEN_MAX`] requests are open, and each stores at most one reply for each attached node. Implements
//! `docs/internals/protocol.md`, section "Consent".

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::RngExt as _;

use super::Engine;
use super::cluster::ClusterState;
use super::consent::{Answers, ConsentError, ConsentRule};
use super::deadlines::Deadline;
use super::io::{Output, RequestToken};
use super::tables::RecordName;
use super::tables::table::RecordRef;
use crate::config::CheckedConfig;
use crate::id::{Epoch, NetworkId, NodeId, TableName, Version};
use crate::record::{Body, TableRecord};
use crate::wire::{Decision, Message, StoreRequest, StoreResponse};

/// Requests of this node that can be open at the same time.
const OPEN_MAX: usize = 1_024;
/// Number of times that the retry interval doubles.
const DOUBLINGS: u32 = 3;
/// Longest time that a caller can wait until other nodes hold a write.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Longest time for which the status lists a node that has not replied to a request.
const SILENT_TIME: Duration = Duration::from_secs(600);
/// Interval at which such a node is asked again.
const RECHECK: Duration = Duration::from_secs(3);
/// Maximum number of records per second that this node reads to decide about entries of other nodes. Reading at this
/// rate takes a few tenths of a CPU core.
const READ_MAX: usize = 1 << 20;

/// Why the wait for other nodes to have a write has failed. The write itself is not affected.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum SeenError {
    /// Not enough nodes have replied in time.
    #[error("{seen} other nodes have the write, no reply from {}", names(missing))]
    Timeout {
        /// Number of other live nodes that have the write.
        seen: usize,
        /// Live nodes of the network that have not replied.
        missing: Vec<NodeId>,
    },
    /// This node is not attached to the network.
    #[error("this node is not attached to network {network}")]
    NotAttached {
        /// The network.
        network: NetworkId,
    },
    /// This node has too many open requests.
    #[error("this node waits for {limit} requests, which is the limit")]
    Busy {
        /// The limit.
        limit: usize,
    },
    /// The node has been closed.
    #[error("the node is closed")]
    Closed,
}

/// Lists nodes in the text of an error.
pub(super) fn names(nodes: &[NodeId]) -> String {
    if nodes.is_empty() {
        return "further nodes".to_owned();
    }
    let names: Vec<&str> = nodes.iter().map(NodeId::as_str).collect();
    names.join(", ")
}

/// Live attached nodes that have not replied to a request.
pub(super) type Missing = BTreeMap<NodeId, SocketAddr>;

/// The open requests of this node, and the rules by which this node decides about the requests of other nodes.
#[derive(Debug)]
pub(super) struct Requests {
    pub config: CheckedConfig,
    pub open: BTreeMap<u64, Request>,
    /// The consent rule of each table. A list suffices, because a program sets few rules.
    rules: Vec<(NetworkId, TableName, ConsentRule)>,
    /// Number of records that the rules have read in the current second.
    read: usize,
    /// Time at which `read` was last reset.
    read_since: Option<Instant>,
    /// Live nodes that did not reply to a consent request. The value is the time of the node's last timeout, and the
    /// epoch that the node had at that time.
    silent: BTreeMap<NodeId, (Instant, Epoch)>,
    /// The last consent request that timed out. A reply to it shows that a node is no longer silent.
    unanswered: Option<Unanswered>,
}

/// A request that is repeated until each live attached node has replied.
#[derive(Debug)]
pub(super) struct Request {
    pub token: RequestToken,
    pub name: RecordName,
    pub purpose: Purpose,
    pub replies: Answers,
    pub until: Instant,
    pub repetitions: u32,
}

#[derive(Debug)]
struct Unanswered {
    number: u64,
    /// The datagram as it was sent, because its size may be the reason for the silence.
    message: Bytes,
    /// End of the repetitions. The tombstone of the withdrawn entry lasts longer.
    until: Instant,
}

#[derive(Debug)]
pub(super) enum Purpose {
    /// Wait until this number of nodes hold the record, or all nodes if `None`.
    Seen(Option<usize>),
    /// Create an entry with this value. The version is set once the entry is written.
    Consent(Bytes, Option<Version>),
}

impl Requests {
    pub(super) fn new(config: CheckedConfig) -> Self {
        Self {
            config,
            open: BTreeMap::new(),
            rules: Vec::new(),
            read: 0,
            read_since: None,
            silent: BTreeMap::new(),
            unanswered: None,
        }
    }

    /// Returns the limit if another request would exceed it.
    pub(super) fn limit(&self) -> Option<usize> {
        (self.open.len() >= OPEN_MAX).then_some(OPEN_MAX)
    }

    /// Returns true while this node is creating the named entry with consent, so that another node may still reject the
    /// entry.
    pub(super) fn is_creating(&self, name: &RecordName) -> bool {
        let is_creation =
            |request: &Request| matches!(request.purpose, Purpose::Consent(_, Some(_)));
        let mut open = self.open.values();
        open.any(|request| request.name == *name && is_creation(request))
    }

    /// Returns the rule for the table of a record.
    pub(super) fn rule(&self, (network, table, _): &RecordName) -> Option<&ConsentRule> {
        let mut rules = self.rules.iter();
        let found = rules.find(|rule| (&rule.0, &rule.1) == (network, table));
        found.map(|(_, _, rule)| rule)
    }

    /// Sets the rule for a table.
    pub(super) fn set_rule(&mut self, network: &NetworkId, table: &TableName, rule: ConsentRule) {
        self.rules
            .retain(|other| (&other.0, &other.1) != (network, table));
        self.rules.push((network.clone(), table.clone(), rule));
    }

    /// Returns the time until a request is repeated. The time is 25 to 200 ms, or longer on slow networks. It is also
    /// longer if replies may wait in queues; `queued` is that waiting time.
    fn next_repetition(&mut self, number: u64, queued: Duration, now: Instant) -> Option<Duration> {
        let request = self.open.get_mut(&number)?;
        let pause = self.config.probe_timeout / 10 * 2_u32.pow(request.repetitions);
        request.repetitions = (request.repetitions + 1).min(DOUBLINGS);
        Some(
            pause
                .max(queued)
                .min(request.until.saturating_duration_since(now)),
        )
    }

    /// Returns the time for which a node counts as silent, and is asked again. The question must not outlive the
    /// tombstone of its entry.
    fn silent_time(&self) -> Duration {
        SILENT_TIME.min(self.config.reap_interval / 2)
    }

    /// Records the nodes that let a consent request time out.
    pub(super) fn add_silent(&mut self, nodes: &[NodeId], cluster: &ClusterState, now: Instant) {
        let time = self.silent_time();
        let is_recent = |at: &Instant| now.saturating_duration_since(*at) < time;
        self.silent.retain(|_, (at, _)| is_recent(at));
        let with_epoch = |node: &NodeId| Some((node.clone(), (now, cluster.epoch_of(node)?)));
        self.silent.extend(nodes.iter().filter_map(with_epoch));
    }

    /// Returns the nodes that let a consent request time out recently, and have neither replied to one nor restarted
    /// since.
    pub(super) fn silent(
        &self,
        cluster: &ClusterState,
        now: Instant,
    ) -> impl Iterator<Item = &NodeId> {
        self.silent.iter().filter_map(move |(node, (at, epoch))| {
            let is_recent = now.saturating_duration_since(*at) < self.silent_time();
            (is_recent && cluster.epoch_of(node) == Some(*epoch)).then_some(node)
        })
    }

    /// Returns true if the rules may read more records in this second to decide about an entry of another node.
    pub(super) fn may_read(&mut self, now: Instant) -> bool {
        let is_over = |since| now.saturating_duration_since(since) >= Duration::from_secs(1);
        if self.read_since.is_none_or(is_over) {
            self.read = 0;
            self.read_since = Some(now);
        }
        self.read < READ_MAX
    }

    /// Counts records that a rule has read.
    pub(super) fn count_read(&mut self, records: usize) {
        self.read = self.read.saturating_add(records);
    }
}

impl Engine {
    /// Waits until other live nodes hold the record under a key, or a later record of that key. `nodes` is the number
    /// of nodes to wait for, and `None` means all attached nodes. One [`Output::Seen`] with the token follows.
    pub(crate) fn await_seen(
        &mut self,
        name: RecordName,
        nodes: Option<usize>,
        timeout: Duration,
        token: RequestToken,
        now: Instant,
    ) {
        if let Some(limit) = self.requests.limit() {
            let result = Err(SeenError::Busy { limit });
            self.io.push(Output::Seen { token, result });
            return;
        }
        let timeout = timeout.min(TIMEOUT_MAX);
        self.open_request(token, name, Purpose::Seen(nodes), timeout, now);
    }

    /// Opens a request and sends it.
    pub(super) fn open_request(
        &mut self,
        token: RequestToken,
        name: RecordName,
        purpose: Purpose,
        timeout: Duration,
        now: Instant,
    ) {
        let request = Request {
            token,
            name,
            purpose,
            replies: Answers::new(),
            until: now + timeout,
            repetitions: 0,
        };
        let number = self.io.rng.random();
        self.requests.open.insert(number, request);
        self.repeat_store_request(number, now);
        self.finish(now);
    }

    /// Encodes a request with the current record. The value is left out if it does not fit into a datagram. Returns
    /// `None` if there is no record, or if the record does not fit even without its value.
    fn store_request(&self, number: u64, request: &Request, now: Instant) -> Option<Bytes> {
        if matches!(request.purpose, Purpose::Consent(_, None)) {
            // The new entry is not written yet, so a record under its key would belong to an earlier entry.
            return None;
        }
        let (network, table, key) = &request.name;
        let export = |held: &RecordRef<'_>| self.tables.export(network, table, held, now);
        let held = self.tables.table(network, table)?;
        let record = held.inspect(key.as_str(), export).flatten()?;
        let encode = |record| {
            let message = Message::StoreRequest(StoreRequest {
                node: self.io.me.clone(),
                number,
                record,
                needs_consent: matches!(request.purpose, Purpose::Consent(..)),
            });
            let message = message.encode();
            (message.len() <= self.io.message_bytes_max()).then_some(message)
        };
        let stub = TableRecord {
            body: Body::Stub,
            extra: Bytes::new(),
            lifetime: None,
            residual: Some(self.requests.config.reap_interval),
            ..record.clone()
        };
        let has_value = matches!(record.body, Body::Value(_));
        encode(record).or_else(|| has_value.then(|| encode(stub))?)
    }

    /// Continues a request, and sends it to the nodes that have not replied.
    pub(super) fn repeat_store_request(&mut self, number: u64, now: Instant) {
        if !self.requests.open.contains_key(&number) {
            return self.ask_silent_again(number, now);
        }
        let Some(missing) = self.continue_store_request(number, now) else {
            return;
        };
        let mut queued = Duration::ZERO;
        let request = self.requests.open.get(&number);
        if let Some(message) = request.and_then(|it| self.store_request(number, it, now)) {
            queued = self.io.queue_time(missing.len());
            for addr in missing.values() {
                self.io.send_gossip(*addr, &message);
            }
        }
        if let Some(after) = self.requests.next_repetition(number, queued, now) {
            self.io.set_deadline(after, Deadline::Request(number), now);
        }
    }

    /// Repeats a consent request that has timed out, while nodes are silent.
    fn ask_silent_again(&mut self, number: u64, now: Instant) {
        let last = self.requests.unanswered.as_ref();
        let Some(last) = last.filter(|it| it.number == number && now < it.until) else {
            return;
        };
        let silent = Vec::from_iter(self.requests.silent(&self.cluster, now));
        for node in &silent {
            if let Some(addr) = self.io.roster.addr(node) {
                self.io.send_gossip(addr, &last.message);
            }
        }
        if !silent.is_empty() {
            self.io
                .set_deadline(RECHECK, Deadline::Request(number), now);
        }
    }

    /// Keeps a consent request that has timed out, before its entry is withdrawn.
    fn keep_unanswered(&mut self, number: u64, request: &Request, now: Instant) {
        if let Some(message) = self.store_request(number, request, now) {
            let until = now + self.requests.silent_time();
            self.requests.unanswered = Some(Unanswered {
                number,
                message,
                until,
            });
            self.io
                .set_deadline(RECHECK, Deadline::Request(number), now);
        }
    }

    /// Ends a request if it is complete or late. Otherwise returns the nodes that have not replied.
    fn continue_store_request(&mut self, number: u64, now: Instant) -> Option<Missing> {
        let mut request = self.requests.open.remove(&number)?;
        let mut missing = self.io.roster.peers(&request.name.0, &self.io.me);
        missing
            .retain(|node, _| request.replies.contains_key(node) || !self.cluster.is_stopped(node));
        let peers = missing.len();
        missing.retain(|node, _| !request.replies.contains_key(node));
        let seen = peers - missing.len();
        let token = request.token;
        let ended = match request.purpose {
            Purpose::Seen(nodes) => {
                let result = self.seen(&request, (nodes, seen), &missing, now);
                result.map(|result| Output::Seen { token, result })
            }
            Purpose::Consent(..) => match self.consented(&mut request, &missing, now) {
                Ok(false) => None,
                Ok(true) => {
                    let result = Ok(std::mem::take(&mut request.replies));
                    Some(Output::Consent { token, result })
                }
                Err(error) => {
                    self.io.cancel_deadline(&Deadline::Request(number));
                    if matches!(error, ConsentError::Timeout { .. }) {
                        self.keep_unanswered(number, &request, now);
                    }
                    self.withdraw(request, error, now);
                    return None;
                }
            },
        };
        if let Some(output) = ended {
            self.io.cancel_deadline(&Deadline::Request(number));
            self.io.push(output);
            return None;
        }
        self.requests.open.insert(number, request);
        Some(missing)
    }

    /// Returns the result of a request of the kind *seen*, `None` while it is open.
    fn seen(
        &self,
        request: &Request,
        (nodes, seen): (Option<usize>, usize),
        missing: &Missing,
        now: Instant,
    ) -> Option<Result<usize, SeenError>> {
        let network = &request.name.0;
        if !self.tables.is_open(network) {
            let network = network.clone();
            return Some(Err(SeenError::NotAttached { network }));
        }
        let (network, table, key) = &request.name;
        let table = self.tables.table(network, table);
        let is_sent = |held: &RecordRef<'_>| held.is_exchanged();
        let is_sent = table.and_then(|table| table.inspect(key.as_str(), is_sent));
        // The wait also succeeds if this node no longer has a record to send under the key. In that case a later delete
        // has replaced the write. The tombstone of that delete is gone or no longer sent, which happens only when all
        // nodes hold it or when its retention time is nearly over.
        let is_seen = nodes.map_or(missing.is_empty(), |nodes| seen >= nodes);
        if is_sent != Some(true) || is_seen && !self.requests.is_creating(&request.name) {
            return Some(Ok(seen));
        }
        let missing = missing.keys().cloned().collect();
        let is_late = now >= request.until;
        is_late.then_some(Err(SeenError::Timeout { seen, missing }))
    }

    /// Handles the reply of another node.
    pub(super) fn receive_store_response(&mut self, response: StoreResponse, now: Instant) {
        let StoreResponse {
            node: by,
            number,
            decision,
        } = response;
        if self
            .requests
            .unanswered
            .as_ref()
            .is_some_and(|it| it.number == number)
        {
            self.requests.silent.remove(&by);
        }
        let Some(request) = self.requests.open.get_mut(&number) else {
            return;
        };
        if !self.cluster.is_attached(&request.name.0, &by) {
            return;
        }
        // A node that is not ready still replies to other requests.
        if matches!(request.purpose, Purpose::Consent(..)) {
            self.requests.silent.remove(&by);
        }
        match (decision, &request.purpose) {
            (Decision::Accept(answer), purpose) => {
                let attached = self.io.roster.count_attached(&request.name.0);
                let needed = match purpose {
                    Purpose::Seen(Some(nodes)) => *nodes,
                    Purpose::Seen(None) | Purpose::Consent(..) => attached.saturating_sub(1),
                };
                request.replies.insert(by, answer);
                // Check whether the request is complete only once enough replies have arrived. The check scans all
                // attached nodes, so running it for each reply would be slow with thousands of nodes.
                if request.replies.len() >= needed {
                    self.continue_store_request(number, now);
                }
            }
            (Decision::Reject(reason), Purpose::Consent(..)) => {
                if let Some(request) = self.requests.open.remove(&number) {
                    self.io.cancel_deadline(&Deadline::Request(number));
                    self.withdraw(request, ConsentError::Rejected { by, reason }, now);
                }
            }
            (Decision::Reject(_), Purpose::Seen(_)) => {}
        }
    }
}
