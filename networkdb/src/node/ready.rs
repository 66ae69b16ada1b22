//! Reports whether a node has the tables of its cluster, and waits for that. `engine/founding.rs` has the rules.

use std::time::Duration;

use tokio::time::sleep;

use super::{Closed, Node};
use crate::engine::{NetworkError, NotReady};
use crate::id::NetworkId;

/// Interval between two checks while a caller waits. A node that has found its seeds rarely waits at all.
const CHECK_PERIOD: Duration = Duration::from_millis(10);

impl Node {
    /// Returns the reason why this node may lack entries of a network, or of any network that it is attached to.
    pub fn readiness(&self, network: Option<&NetworkId>) -> Result<(), NotReady> {
        let tables = network.and_then(|it| self.store.network(it));
        match tables.is_some_and(|it| it.is_complete()) {
            true => Ok(()),
            false => self.engine.lock().readiness(network),
        }
    }

    /// Waits while `is_awaited` returns true for the reason of [`Node::readiness`]. Returns any other reason.
    pub async fn await_ready(
        &self,
        network: Option<&NetworkId>,
        is_awaited: impl Fn(&NotReady) -> bool,
    ) -> Result<Result<(), NotReady>, Closed> {
        loop {
            match self.readiness(network) {
                Err(_) if self.commands.is_closed() => return Err(Closed),
                Err(reason) if is_awaited(&reason) => sleep(CHECK_PERIOD).await,
                result => return Ok(result),
            }
        }
    }

    /// Attaches this node to a network if it is not, and waits for the entries of the live peers.
    pub async fn attach(&self, network: &NetworkId) -> Result<(), NetworkError> {
        match self.join_network(network).await {
            Err(NetworkError::AlreadyAttached { .. }) => self.synced(network).await,
            joined => joined,
        }
    }
}
