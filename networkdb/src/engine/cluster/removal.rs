//! Removes nodes that will not return, on request of an operator.
//!
//! A removed node is no longer reported as failed, and members no longer try to reach it. Its entries stay hidden until
//! they expire, because the node may still return under a new epoch. All members receive the record of the removal. A
//! member that still considers the node up checks whether the node answers before it accepts the removal (`calls.rs`).
//!
//! Implements `docs/internals/protocol.md`, section "Nodes".

use std::net::SocketAddr;
use std::time::Instant;

use super::{ClusterState, Node, Status};
use crate::engine::context::{Class, ClusterRecord, Event, Io};
use crate::id::{NetworkId, NodeName};

/// Why a node was not removed. Nothing has changed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum RemovalError {
    /// The node is a live member.
    #[error("node {name} is up at {addr}")]
    Up {
        /// Name of the node.
        name: NodeName,
        /// Its address.
        addr: SocketAddr,
    },
    /// The node does not answer, but its host does. Only an agent with container networks can know that.
    #[error(
        "node {name} does not answer, but its host still forwards packets of network {network}"
    )]
    Silent {
        /// Name of the node.
        name: NodeName,
        /// A network in which the host answers probes.
        network: NetworkId,
    },
    /// This node has been closed.
    #[error("the node is closed")]
    Closed,
}

impl ClusterState {
    /// Removes the failed nodes with a name. Returns the number of removed nodes.
    ///
    /// With `is_forced` it also removes nodes whose hosts answer probes.
    pub(crate) fn remove_failed(
        &mut self,
        name: &NodeName,
        is_forced: bool,
        now: Instant,
        io: &mut Io,
    ) -> Result<usize, RemovalError> {
        let named = || {
            let nodes = self.nodes.iter();
            nodes.filter(|node| node.signed.node.name() == name)
        };
        let is_failed = |node: &&Node| matches!(node.status, Status::Heard | Status::Failed);
        let failed: Vec<Node> = named().filter(is_failed).cloned().collect();
        // A host that has lost its state directory returns as a new node with the old name. So a live node with this
        // name is an error only if there is no failed node to remove.
        if failed.is_empty()
            && let Some(up) = named().find(|node| node.status == Status::Up)
        {
            let name = name.clone();
            let addr = up.signed.addr;
            return Err(RemovalError::Up { name, addr });
        }
        if let Some(network) = failed.iter().find_map(|node| self.answering_in(node))
            && !is_forced
        {
            let name = name.clone();
            return Err(RemovalError::Silent { name, network });
        }
        let removed = failed.len();
        for node in failed {
            let id = node.signed.node.clone();
            self.set_gone(node, Status::Removed, None, now, io);
            if let Some(record) = self.nodes.export(&id, self.retention.millis(now)) {
                io.emit(Event::Broadcast(ClusterRecord::Node(record), Class::Own));
            }
        }
        Ok(removed)
    }

    /// Returns a network in which the host of a failed node answers probes.
    fn answering_in(&self, node: &Node) -> Option<NetworkId> {
        let id = &node.signed.node;
        let networks = self.attachments.networks_of(id);
        networks
            .into_iter()
            .find(|network| self.is_silent(network, id))
    }
}
