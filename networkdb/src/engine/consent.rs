//! Consent: creates entries that all live nodes attached to a network have to accept.
//!
//! Each node decides by the rule that its program has set for the table. If any node rejects the entry, or does not
//! reply in time, the entry is deleted. The request itself is in `requests.rs`.
//!
//! Why no two conflicting entries are created without a partition:
//! * **A node stores an entry before it decides about it**, and rejects a conflicting entry that arrives later. So a
//!   node that receives both requests accepts at most one. The two requesting nodes also ask each other.
//! * **Entries of failed nodes count**, because their nodes may return.
//! * **A node that has started or was paused decides only when it is ready**: it is ready once it has received the
//!   entries of its peers (`sessions/ready.rs`).
//! * **Replies after the timeout do not count.** The requesting node may have been paused for so long that the other
//!   nodes have dropped its entry, and have accepted a conflicting one.
//!
//! Two nodes that create conflicting entries at the same time can both be rejected. During a partition both can succeed.
//!
//! Implements `docs/internals/protocol.md`, section "Consent".

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::Engine;
use super::apply::Source;
use super::io::{Output, RequestToken};
use super::requests::{Missing, Purpose, Request, names};
use super::tables::table::{KeyRange, Lookup, Table};
use super::tables::{RecordName, Write, WriteAction, WriteError};
use crate::config::Rule;
use crate::id::{Key, NetworkId, NodeId, Stamp, TableName, Version};
use crate::record::{Body, value_hash};
use crate::wire::{Decision, Message, StoreRequest, StoreResponse};

/// Time that is added to the failure detection time to get the timeout of a request.
const MARGIN: Duration = Duration::from_secs(1);
/// Characters of the reason of a rejection that are sent.
const REASON_CHARS_MAX: usize = 100;

/// Answers of the other nodes that have accepted an entry.
pub type Answers = BTreeMap<NodeId, Vec<u8>>;

/// Why an entry was not created. If it was visible for a moment, it has been deleted.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ConsentError {
    /// A node has rejected the entry.
    #[error("node {by} rejects the entry: {reason}")]
    Rejected {
        /// The node. It can be this one.
        by: NodeId,
        /// The reason.
        reason: String,
    },
    /// Live nodes of the network have not replied in time. These nodes may have no rule for the table.
    #[error("no reply from {}", names(missing))]
    Timeout {
        /// The nodes.
        missing: Vec<NodeId>,
    },
    /// This node has started or was paused a short time ago, and does not know all entries of the others yet.
    #[error(
        "this node has just started or was paused, and has not compared its entries with the other nodes yet"
    )]
    NotReady,
    /// No rule was set for the table on this node.
    #[error("table {table} has no consent rule on this node")]
    NoRule {
        /// The table.
        table: TableName,
    },
    /// This node is creating too many entries at the same time.
    #[error("this node waits for {limit} requests, which is the limit")]
    Busy {
        /// The limit.
        limit: usize,
    },
    /// The entry cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// A new entry, and the table that it is in.
#[derive(Debug)]
pub struct Proposal {
    /// Key of the entry.
    pub key: Key,
    /// Value of the entry.
    pub value: Bytes,
    /// Version of the entry, with the node that creates it.
    pub version: Version,
    table: Option<Arc<Table>>,
    counts_hidden: bool,
    /// Number of records that the rule has read.
    read: Cell<usize>,
}

impl Proposal {
    /// Returns the other entries of the table, those of failed nodes included, sorted by key.
    pub fn others(&self) -> impl Iterator<Item = (Key, Vec<u8>, Version)> {
        self.others_with("")
    }

    /// Returns the other entries whose keys begin with `prefix`. Only these entries are read.
    pub fn others_with(&self, prefix: &str) -> impl Iterator<Item = (Key, Vec<u8>, Version)> {
        let copies = self.table.clone().map(|table| {
            table.copies(
                Some(KeyRange::prefix(prefix)),
                move |record| {
                    self.read.update(|read| read + 1);
                    let hidden = record.hidden_value().filter(|_| self.counts_hidden);
                    let value = record.value().or(hidden);
                    value.filter(|_| record.key() != self.key.as_str())
                },
                |key, value, version| (key, value.to_vec(), version),
            )
        });
        copies.into_iter().flatten()
    }
}

/// Decides about new entries of a table.
#[derive(Clone)]
pub struct ConsentRule(Arc<dyn Fn(&Proposal) -> Decision + Send + Sync>);

impl ConsentRule {
    /// Returns a rule that calls a function. The function must be fast, because the node handles nothing else while it
    /// runs.
    #[must_use]
    pub fn new(decide: impl Fn(&Proposal) -> Decision + Send + Sync + 'static) -> Self {
        Self(Arc::new(decide))
    }
}

impl fmt::Debug for ConsentRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsentRule").finish_non_exhaustive()
    }
}

impl Engine {
    /// Sets the rule by which this node decides about new entries of a table.
    pub fn set_consent_rule(&mut self, network: &NetworkId, table: &TableName, rule: ConsentRule) {
        self.requests.set_rule(network, table, rule);
    }

    /// Creates an entry that all live nodes attached to its network have to accept. One [`Output::Consent`] with the token
    /// follows.
    pub fn create_with_consent(
        &mut self,
        name: RecordName,
        value: Bytes,
        token: RequestToken,
        now: Instant,
    ) {
        self.note_input(now);
        let refusal = match (self.requests.rule(&name), self.requests.limit()) {
            (None, _) => ConsentError::NoRule { table: name.1 },
            (_, Some(limit)) => ConsentError::Busy { limit },
            (Some(_), None) => {
                let timeout = self.cluster.detection_time() + MARGIN;
                self.open_request(token, name, Purpose::Consent(value, None), timeout, now);
                return;
            }
        };
        let result = Err(refusal);
        self.io.push(Output::Consent { token, result });
    }

    /// Returns true if all nodes, including this node, have accepted an entry. If the entry is not written yet, this
    /// method writes it as soon as this node is ready.
    pub(super) fn consented(
        &mut self,
        request: &mut Request,
        missing: &Missing,
        now: Instant,
    ) -> Result<bool, ConsentError> {
        let name = request.name.clone();
        let Purpose::Consent(value, written) = &mut request.purpose else {
            return Ok(false);
        };
        if !self.tables.is_open(&name.0) {
            return Err(WriteError::NotAttached { network: name.0 }.into());
        }
        if now >= request.until {
            let missing: Vec<NodeId> = missing.keys().cloned().collect();
            // If the entry was never written, this node did not become ready in time. If it was written and no reply is
            // missing, this node must have been paused before it could finish. Both cases are reported as `NotReady`.
            return Err(match written {
                Some(_) if !missing.is_empty() => ConsentError::Timeout { missing },
                Some(_) | None => ConsentError::NotReady,
            });
        }
        let Some(version) = written else {
            let (sessions, view, io) = self.sessions(now);
            if !sessions.check_ready(&name.0, view, io) {
                return Ok(false);
            }
            *written = Some(self.create_candidate(name, value.clone(), now)?);
            let is_asking = self.requests.config.is_enabled(Rule::Consent);
            return Ok(missing.is_empty() || !is_asking);
        };
        // If another write has replaced the entry, do not wait for the missing replies.
        if missing.is_empty() || self.version_held(&name).as_ref() != Some(version) {
            let decision = self.decide_held(&name, version);
            self.accept_own(decision)?;
        }
        Ok(missing.is_empty())
    }

    /// Turns a rejection by this node into an error.
    fn accept_own(&self, decision: Decision) -> Result<(), ConsentError> {
        match decision {
            Decision::Accept(_) => Ok(()),
            Decision::Reject(reason) => Err(ConsentError::Rejected {
                by: self.io.me.clone(),
                reason,
            }),
        }
    }

    /// Writes a new entry if this node itself accepts it. Returns the version.
    fn create_candidate(
        &mut self,
        name: RecordName,
        value: Bytes,
        now: Instant,
    ) -> Result<Version, ConsentError> {
        // This version is provisional, for the rule only. The entry gets its real time when it is written.
        let version = Version {
            time: self.io.clocks.table.now(),
            owner: self.io.me.clone(),
            stamp: Stamp::default(),
            tombstone: false,
            value_hash: value_hash(b"", &value),
        };
        let decision = self.decide(&name, value.clone(), version);
        self.accept_own(decision)?;
        let (network, table, key) = name;
        if self.store().lookup(&network, &table, &key) == Lookup::Hidden {
            // A hidden entry still occupies the key, because its owner may return.
            let exists = WriteError::Exists {
                network,
                table,
                key,
            };
            return Err(exists.into());
        }
        let write = Write {
            network,
            table,
            key,
            action: WriteAction::Create(value),
        };
        Ok(self.perform(write, now)?.version)
    }

    /// Ends the creation of an entry with an error, and deletes the entry.
    pub(super) fn withdraw(&mut self, request: Request, error: ConsentError, now: Instant) {
        if let ConsentError::Timeout { missing } = &error {
            self.requests.add_silent(missing, &self.cluster, now);
        }
        if let Purpose::Consent(_, Some(version)) = request.purpose {
            let (network, table, key) = request.name;
            let versions = vec![version.tag()];
            let write = Write {
                network,
                table,
                key,
                action: WriteAction::DeleteIf { versions },
            };
            // Ignore errors: another node may have replaced the entry, or this node may have left the network.
            drop(self.perform(write, now));
        }
        self.io.push(Output::Consent {
            token: request.token,
            result: Err(error),
        });
    }

    /// Applies the rule of this node to an entry. Without a rule, the entry is rejected.
    fn decide(&mut self, name: &RecordName, value: Bytes, version: Version) -> Decision {
        let Some(ConsentRule(decide)) = self.requests.rule(name) else {
            return Decision::Reject("the table has no consent rule".to_owned());
        };
        let (network, table, key) = name;
        let proposal = Proposal {
            key: key.clone(),
            value,
            version,
            table: self.tables.table(network, table),
            counts_hidden: self.requests.config.is_enabled(Rule::CountHidden),
            read: Cell::default(),
        };
        let decision = decide(&proposal);
        self.requests.count_read(proposal.read.get());
        decision
    }

    /// Applies the rule of this node to a stored entry. Rejects the entry if a later write has replaced it.
    fn decide_held(&mut self, name: &RecordName, version: &Version) -> Decision {
        let (network, table, key) = name;
        let table = self.tables.table(network, table);
        let held = table.and_then(|table| table.held(key));
        let value = held.filter(|held| held.version == *version);
        match value.and_then(|held| held.value) {
            Some(value) => self.decide(name, value, version.clone()),
            None => Decision::Reject("a later write has replaced the entry".to_owned()),
        }
    }

    /// Returns the version of the record under a key.
    fn version_held(&self, (network, table, key): &RecordName) -> Option<Version> {
        let table = self.tables.table(network, table)?;
        table.inspect(key.as_str(), |held| held.version())
    }

    /// Stores the record of another node's request, and replies.
    pub(super) fn receive_store_request(&mut self, request: &StoreRequest, now: Instant) {
        let record = &request.record;
        if record.body != Body::Stub {
            self.receive_pushed(record, Source::Routed, now);
        }
        let network = record.network.clone();
        let table = record.table.clone();
        let name = (network, table, record.key.clone());
        let is_held = self.version_held(&name).as_ref() >= Some(&record.version);
        if !is_held || self.io.roster.addr(&request.node).is_none() {
            return;
        }
        let decision = match request.needs_consent {
            true if !self.can_decide(&name, now) => return,
            true => self.decide_held(&name, &record.version),
            false if self.requests.is_creating(&name) => return,
            false => Decision::Accept(Vec::new()),
        };
        self.reply(&request.node, request.number, decision);
    }

    /// Returns true if this node may now decide about an entry of another node.
    fn can_decide(&mut self, name: &RecordName, now: Instant) -> bool {
        if self.requests.rule(name).is_none() {
            return false;
        }
        let (sessions, view, io) = self.sessions(now);
        sessions.check_ready(&name.0, view, io) && self.requests.may_read(now)
    }

    /// Sends a decision to the node that has requested it.
    fn reply(&mut self, to: &NodeId, number: u64, decision: Decision) {
        let response = |mut decision| {
            if let Decision::Reject(reason) = &mut decision {
                *reason = reason.chars().take(REASON_CHARS_MAX).collect();
            }
            Message::StoreResponse(StoreResponse {
                node: self.io.me.clone(),
                number,
                decision,
            })
        };
        let mut message = response(decision);
        if message.encode().len() > self.io.reply_bytes_max {
            let reason = "the answer of the node does not fit into a datagram";
            message = response(Decision::Reject(reason.to_owned()));
        }
        self.io.send_to_member(to, &message);
    }
}
