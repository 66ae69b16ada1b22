//! Answers whether writes are safe: on this node's disk, and on another node.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::driver::now;
use super::{CheckOutcome, Node, PeerCheck};
use crate::engine::{NetworkTables, WriteError};
use crate::id::{NetworkId, NodeId, TableName};

/// Time limit for each answer of a peer.
const ANSWER_TIME: Duration = Duration::from_secs(3);

/// Contents of the lasting tables of a network.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct LastingRecords {
    /// Number of entries.
    pub entries: usize,
    /// Number of deletes that an attached node may have missed, because it is down.
    pub deletes: usize,
}

impl LastingRecords {
    /// Returns true if nothing is lost when this copy is dropped.
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Keeps other nodes from counting on this node's copy of a network. Hold it until the node has detached. In the
/// meantime the node refuses lasting entries, because the proof of another copy would not include them.
///
/// Each node takes it before it queries the others. So of two nodes that detach at the same time, at least one gets no
/// answer from the other.
#[derive(Debug)]
#[must_use = "other nodes count on this copy again when this is dropped"]
pub struct Leaving(Option<Arc<NetworkTables>>);

impl Leaving {
    fn begin(tables: Option<Arc<NetworkTables>>) -> Self {
        if let Some(tables) = &tables {
            tables.leaving.fetch_add(1, Ordering::SeqCst);
        }
        Self(tables)
    }
}

impl Drop for Leaving {
    fn drop(&mut self) {
        if let Some(tables) = &self.0 {
            tables.leaving.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

impl Node {
    /// Returns true if this node keeps records in a state directory.
    #[must_use]
    pub fn keeps_records(&self) -> bool {
        self.disk.is_waiting()
    }

    /// Returns when the disk has this node's attachments and all its writes so far, or at once if it keeps no records.
    /// Concurrent callers share one transaction.
    pub async fn flush_to_disk(&self) -> Result<(), WriteError> {
        self.disk.wait().await
    }

    /// Detaches this node from a network, unless it holds lasting records there. No write comes between the check and
    /// the detach. `is_ignored` gets table and key of each record. Returns false if the node stays attached.
    ///
    /// Deletes count as such records, unless `may_forget` is set and all nodes that can have the entries are up.
    pub fn leave_unless_lasting(
        &self,
        network: &NetworkId,
        may_forget: bool,
        is_ignored: impl Fn(&TableName, &str) -> bool,
    ) -> bool {
        // Count without the lock first, so that a large table does not block the engine.
        if !self
            .count_lasting(network, may_forget, &is_ignored)
            .is_empty()
        {
            return false;
        }
        self.engine.change(|engine| {
            let are_all_up = engine.attached_nodes(network).len() <= self.peer_count(network)
                && !engine.has_forgotten_hosts();
            let is_empty = self
                .count_lasting(network, may_forget && are_all_up, &is_ignored)
                .is_empty();
            if is_empty && !self.commands.is_closed() {
                // Fails only if this node is not attached.
                drop(engine.leave_network(network, now()));
            }
            is_empty
        })
    }

    /// Prepares a detach. Fails with the lasting records of the network, unless there are none, or a live peer proves
    /// that it has all of them. If this node has a disk, that peer needs one too. `is_ignored` gets table and key of each
    /// record.
    pub async fn prepare_leave(
        &self,
        network: &NetworkId,
        is_ignored: impl Fn(&TableName, &str) -> bool,
    ) -> Result<Leaving, LastingRecords> {
        self.recruited_copies(network).await;
        // With the lock, each write is either complete or refused.
        let leaving = self
            .engine
            .change(|_| Leaving::begin(self.store.network(network)));
        let attached = self.attached_nodes(network).await;
        let are_all_up = attached.is_ok_and(|it| it.len() <= self.peer_count(network))
            && !self.has_forgotten_hosts();
        let records = self.count_lasting(network, are_all_up, &is_ignored);
        if records.is_empty() {
            return Ok(leaving);
        }
        let checks = self.check(network, None, ANSWER_TIME).await;
        let is_as_safe = |peer| !self.has_disk() || !self.engine.lock().is_diskless(peer);
        let has_copy = |it| has_lasting_records(it, &is_ignored) && is_as_safe(&it.peer.id);
        let is_copied = checks.iter().flatten().any(has_copy);
        is_copied.then_some(leaving).ok_or(records)
    }

    /// Lists the networks that only the `nodes` are attached to. No other node has the lasting entries of these.
    #[must_use]
    pub fn networks_only_of(&self, nodes: &[NodeId]) -> Vec<NetworkId> {
        self.engine.lock().networks_only_of(nodes)
    }

    fn count_lasting(
        &self,
        network: &NetworkId,
        may_forget: bool,
        is_ignored: impl Fn(&TableName, &str) -> bool,
    ) -> LastingRecords {
        let tables = self.store.network(network);
        let tables = tables.map_or(Vec::new(), |it| it.tables());
        let mut records = LastingRecords::default();
        let has_released = tables.iter().any(|it| it.name().is_released());
        records.deletes += usize::from(has_released && !may_forget);
        for table in tables.iter().filter(|it| it.name().is_lasting()) {
            table.walk(|record| match record.value() {
                _ if is_ignored(table.name(), record.key()) => {}
                Some(_) => records.entries += 1,
                None => records.deletes += usize::from(!may_forget),
            });
        }
        records
    }
}

/// Returns true if a peer has all lasting records of this node, or newer ones.
fn has_lasting_records(check: &PeerCheck, is_ignored: impl Fn(&TableName, &str) -> bool) -> bool {
    match &check.outcome {
        CheckOutcome::Equal => true,
        CheckOutcome::Differs {
            differences,
            is_cut,
            ..
        } => {
            let mut lasting = differences.iter().filter(|it| it.table.is_lasting());
            !is_cut
                && lasting.all(|it| it.there >= it.here || is_ignored(&it.table, it.key.as_str()))
        }
        CheckOutcome::Failed { .. } => false,
    }
}
