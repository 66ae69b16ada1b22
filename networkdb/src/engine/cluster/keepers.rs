//! Lists the nodes that have a copy of a network, or offer one.

use std::time::{Duration, Instant};

use super::{ClusterState, Node, Status};
use crate::config::Storage;
use crate::id::{NetworkId, NodeId};

/// An attached node that has a disk or offers a copy, or a member that is up and offers one.
#[derive(Clone, Debug)]
pub(crate) struct Keeper {
    pub id: NodeId,
    pub storage: Storage,
    pub is_attached: bool,
    /// True if the node has left the network lately.
    pub has_detached: bool,
    /// `None` while the node is up.
    pub down_for: Option<Duration>,
}

impl ClusterState {
    /// Lists the nodes that have a copy of a network, or offer one.
    pub(crate) fn keepers(&self, network: &NetworkId, now: Instant) -> Vec<Keeper> {
        let millis = self.retention.millis(now);
        let keeper = |node: &Node| {
            let (id, storage) = (&node.signed.node, node.signed.storage);
            let attachment = self.attachments.get(network, id);
            let is_attached = attachment.is_some_and(|it| !it.left);
            let is_keeper = match node.status {
                Status::Up => is_attached || storage.is_offered(),
                Status::Failed | Status::Heard => is_attached,
                Status::Removed | Status::Left => false,
            };
            let left = node.expires.map(|at| at.saturating_sub(millis));
            let keep = self.config.node_reap_interval;
            (is_keeper && storage != Storage::Memory).then(|| Keeper {
                id: id.clone(),
                storage,
                is_attached,
                has_detached: attachment.is_some_and(|it| it.left),
                down_for: left.map(|left| keep.saturating_sub(Duration::from_millis(left))),
            })
        };
        self.nodes.iter().filter_map(keeper).collect()
    }

    /// Returns a node that is attached to a network, and that this node does not reach. One that was replaced under its
    /// name does not count.
    pub(crate) fn absent_holder(&self, network: &NetworkId) -> Option<&NodeId> {
        let is_absent = |node: &Node| matches!(node.status, Status::Failed | Status::Heard);
        let mut attached = self.attachments.attached_to(network);
        let is_replaced = |id: &NodeId| {
            self.nodes
                .with(&[Status::Up])
                .any(|it| it.signed.node.name() == id.name())
        };
        attached.find(|it| self.nodes.get(it).is_some_and(is_absent) && !is_replaced(it))
    }

    /// Returns true if this node attaches to networks that lack a copy.
    pub(crate) fn offers_copies(&self) -> bool {
        self.own.storage.is_offered()
    }

    /// Returns true if this node keeps its records over a restart.
    pub(crate) fn has_disk(&self) -> bool {
        self.config.storage.has_disk()
    }

    /// Returns true if a node is known to keep its records only in memory.
    pub(crate) fn is_diskless(&self, node: &NodeId) -> bool {
        let statement = self.nodes.get(node).map(|it| &it.signed);
        statement.is_some_and(|it| !it.storage.has_disk() && !it.is_outdated())
    }
}
