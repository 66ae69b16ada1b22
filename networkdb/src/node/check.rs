//! Consistency check: compares the contents of a network on this node with those on every peer.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::driver::Command;
use super::{Closed, Node, Peer};
use crate::engine::{Difference, Inspected, Question, StateHash};
use crate::id::{NetworkId, TableName};

/// Number of peers that are compared concurrently.
const CONCURRENT_CHECKS: usize = 8;
/// Maximum number of comparisons with a peer that differs.
const COMPARISONS: usize = 3;
/// Pause between two comparisons. The pause is long enough for a write in flight to arrive, and for a difference to be
/// repaired.
const COMPARISON_INTERVAL: Duration = Duration::from_millis(300);

/// Result of a check for one peer.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PeerCheck {
    /// The peer.
    pub peer: Peer,
    /// Outcome of the comparison.
    pub outcome: CheckOutcome,
    /// Hash over the visible entries of the requested table, from the peer's last answer. `None` if the peer does not
    /// support hashes or the table is too large.
    pub hash: Option<StateHash>,
}

/// Outcome of a comparison with one peer.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CheckOutcome {
    /// The peer has the same contents as this node.
    Equal,
    /// The contents differed in every comparison.
    Differs {
        /// Differing keys, sorted by table and key. At most a thousand.
        differences: Vec<Difference>,
        /// True if more keys differ than listed.
        is_cut: bool,
        /// The requested table, if both nodes hold the same records in it but their readers see different entries. In
        /// that case the check has started a sync of the whole table.
        shown_differently: Option<TableName>,
    },
    /// The peer did not answer.
    Failed {
        /// Reason for the failure.
        reason: String,
    },
}

/// A check could not run.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum CheckError {
    /// This node is not attached to the network.
    #[error("this node is not attached to network {network}")]
    NotAttached {
        /// The network.
        network: NetworkId,
    },
    /// The node was closed.
    #[error(transparent)]
    Closed(#[from] Closed),
}

impl Node {
    /// Compares the contents of a network with every attached peer and lists the keys that differ, deleted ones
    /// included.
    ///
    /// A difference counts if it persists for about 0.6 s without another change of the key, so writes in flight are
    /// not reported. Each answer of a peer may take up to `within`. The result has one item for each node in
    /// [`Node::peers`] except this node.
    ///
    /// With `hash_table`, a peer also counts as different if it holds the same records of that table, but its readers
    /// see different entries. Only in that case does the check change anything: it starts a sync of the whole table.
    pub async fn check(
        &self,
        network: &NetworkId,
        hash_table: Option<&TableName>,
        within: Duration,
    ) -> Result<Vec<PeerCheck>, CheckError> {
        if self.digest(network).is_none() {
            let network = network.clone();
            return Err(CheckError::NotAttached { network });
        }
        let permits = Arc::new(Semaphore::new(CONCURRENT_CHECKS));
        let mut checks = JoinSet::new();
        let peers = self.peers(network).into_iter();
        for peer in peers.filter(|peer| peer.id != *self.id()) {
            let db = self.clone();
            let permits = Arc::clone(&permits);
            let question = Question {
                network: network.clone(),
                hash_table: hash_table.cloned(),
            };
            checks.spawn(async move {
                let _permit = permits.acquire().await;
                db.check_peer(question, peer, within).await
            });
        }
        let mut found = Vec::new();
        while let Some(check) = checks.join_next().await {
            found.push(check.map_err(|_| Closed)??);
        }
        found.sort_by(|a, b| a.peer.id.cmp(&b.peer.id));
        Ok(found)
    }

    async fn check_peer(
        &self,
        question: Question,
        peer: Peer,
        within: Duration,
    ) -> Result<PeerCheck, Closed> {
        let mut previous: Option<Inspected> = None;
        let mut hash = None;
        for comparison in 0..COMPARISONS {
            if comparison > 0 {
                sleep(COMPARISON_INTERVAL).await;
            }
            let answer = self.request(|to| Command::Inspect(question.clone(), peer.id.clone(), to));
            let reason = match timeout(within, answer).await {
                Err(_) => format!("no answer within {within:?}"),
                Ok(Err(closed)) => return Err(closed),
                Ok(Ok(Err(reason))) => reason,
                Ok(Ok(Ok(found))) => {
                    hash = found.hash;
                    let found = found.retain_repeated(previous.as_ref());
                    let is_equal = found.differences.is_empty() && !found.is_hash_different;
                    previous = Some(found);
                    if is_equal {
                        break;
                    }
                    continue;
                }
            };
            let outcome = CheckOutcome::Failed { reason };
            return Ok(PeerCheck {
                peer,
                outcome,
                hash: None,
            });
        }
        let Inspected {
            differences,
            is_cut,
            hash: _,
            is_hash_different,
        } = previous.unwrap_or_default();
        let outcome = match differences.is_empty() && !is_hash_different {
            true => CheckOutcome::Equal,
            false => CheckOutcome::Differs {
                differences,
                is_cut,
                shown_differently: question.hash_table.filter(|_| is_hash_different),
            },
        };
        Ok(PeerCheck {
            peer,
            outcome,
            hash,
        })
    }
}

impl Inspected {
    /// Drops differences that the previous comparison did not find.
    fn retain_repeated(self, before: Option<&Self>) -> Self {
        let is_repeated = |difference: &Difference| {
            before.is_none_or(|before| before.differences.contains(difference) || before.is_cut)
        };
        let differences = self.differences.into_iter().filter(is_repeated);
        let differences = differences.filter(|it| !it.table.is_internal());
        Self {
            differences: differences.collect(),
            ..self
        }
    }
}
