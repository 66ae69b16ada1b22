//! Keeps chosen nodes from becoming members, although they have the gossip key.
//!
//! A barred node is not admitted, gets no answer to its calls and probes, and has its streams closed. So it neither
//! receives nor sends tables, and its entries stay hidden. The program decides which nodes are barred; the engine
//! neither stores nor gossips that. This is no defence against an attacker, who can take another identity.
//!
//! Implements `docs/internals/protocol.md`, section "Nodes".

use std::collections::BTreeSet;

use super::{ClusterState, Node, Status};
use crate::engine::context::Io;
use crate::id::NodeTag;

/// The nodes that cannot become members.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Barred {
    /// The nodes with these tags.
    Nodes(BTreeSet<NodeTag>),
    /// All other nodes.
    All,
}

impl Default for Barred {
    fn default() -> Self {
        Self::Nodes(BTreeSet::new())
    }
}

impl ClusterState {
    /// Replaces the barred nodes. Those that are up fail.
    pub(crate) fn set_barred(&mut self, barred: Barred, io: &mut Io) {
        self.barred = barred;
        let up = self.nodes.with(&[Status::Up]).map(Node::member);
        for member in Vec::from_iter(up.filter(|it| self.is_barred(it.tag))) {
            self.detector(io, |detector| detector.declare_down(member));
        }
    }

    pub(crate) fn is_barred(&self, node: NodeTag) -> bool {
        let is_listed = match &self.barred {
            Barred::Nodes(nodes) => nodes.contains(&node),
            Barred::All => true,
        };
        is_listed && node != self.own.node.tag()
    }
}
