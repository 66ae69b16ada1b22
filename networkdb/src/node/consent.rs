//! Methods that wait for replies from the nodes that are attached to a network. A reply either confirms that the node
//! holds a write, or accepts a new entry.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::Node;
use super::driver::Command;
use crate::engine::{Answers, ConsentError, ConsentRule, RecordName, SeenError, WriteError};
use crate::id::{NetworkId, TableName};
use crate::node::Closed;

/// A handle for waiting until other nodes hold a write. The handle does not keep the node running.
#[derive(Clone, Debug)]
pub(crate) struct SeenRequests(mpsc::WeakSender<Command>);

impl SeenRequests {
    /// Waits until other live nodes hold the record under a key, or a later record. `nodes` is the number of nodes to
    /// wait for; `None` means all attached nodes. Returns the number of nodes that have replied.
    pub(crate) async fn wait(
        &self,
        name: RecordName,
        nodes: Option<usize>,
        timeout: Duration,
    ) -> Result<usize, SeenError> {
        let (to, answer) = oneshot::channel();
        let command = Command::AwaitSeen(name, nodes, timeout, to);
        let commands = self.0.upgrade().ok_or(SeenError::Closed)?;
        let sent = commands.send(command).await;
        drop(commands);
        sent.map_err(|_| SeenError::Closed)?;
        answer.await.unwrap_or(Err(SeenError::Closed))
    }
}

impl Node {
    pub(crate) fn seen_requests(&self) -> SeenRequests {
        SeenRequests(self.commands.downgrade())
    }

    /// Waits until other live nodes hold this node's record under a key, or a later one, like
    /// [`Written::seen_by`](crate::Written::seen_by). `None` waits for all. Returns the number of nodes that have replied.
    pub async fn await_seen(
        &self,
        name: RecordName,
        nodes: Option<usize>,
        timeout: Duration,
    ) -> Result<usize, SeenError> {
        self.seen_requests().wait(name, nodes, timeout).await
    }

    /// Sets the rule by which this node decides about new entries of a table that need consent.
    pub async fn set_consent_rule(
        &self,
        network: &NetworkId,
        table: &TableName,
        rule: ConsentRule,
    ) -> Result<(), Closed> {
        let command = Command::SetConsentRule(network.clone(), table.clone(), rule);
        self.send(command).await
    }

    /// Creates an entry if all live nodes of its network accept it. Returns the answers of the nodes. In a stored
    /// table, the entry is on the disk of this node when the call returns.
    pub async fn create_with_consent(
        &self,
        name: RecordName,
        value: Bytes,
    ) -> Result<Answers, ConsentError> {
        let is_stored = name.1.is_stored();
        let answers = self
            .request(|to| Command::CreateWithConsent(name, value, to))
            .await
            .unwrap_or(Err(WriteError::Closed.into()))?;
        if is_stored {
            self.disk.wait().await?;
        }
        Ok(answers)
    }
}
