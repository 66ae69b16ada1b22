//! Owner of entries: one attachment of one node to a network. A node that joins the network again is a new owner.

use std::sync::atomic::Ordering;

use crate::id::{NodeId, Stamp};
use crate::record::Standing;
use crate::sync::{AtomicU8, AtomicU64};

/// One attachment of one node, shared by all entries written under it.
#[derive(Debug)]
pub struct Owner {
    /// The node.
    pub node: NodeId,
    /// Id of the attachment: the Lamport time at which the node joined the network.
    pub stamp: Stamp,
    standing: AtomicU8,
    /// Expiry of the owner's records in milliseconds since the engine started. [`NEVER`] while the records are live.
    expires: AtomicU64,
}

const NEVER: u64 = u64::MAX;

impl Owner {
    /// Returns an owner whose entries are hidden until `set_standing` is called.
    #[must_use]
    pub fn new(node: NodeId, stamp: Stamp) -> Self {
        Self {
            node,
            stamp,
            standing: AtomicU8::new(Standing::Hidden as u8),
            expires: AtomicU64::new(NEVER),
        }
    }

    /// Returns true if this is the attachment of `node` with `stamp`.
    pub(crate) fn is(&self, node: &NodeId, stamp: Stamp) -> bool {
        self.stamp == stamp && self.node == *node
    }

    /// Returns the visibility of the owner's records: live, hidden because the owner failed, or over because the owner
    /// left.
    #[must_use]
    pub(crate) fn standing(&self) -> Standing {
        match self.standing.load(Ordering::Acquire) {
            0 => Standing::Live,
            1 => Standing::Hidden,
            _ => Standing::Over,
        }
    }

    /// Returns the expiry of the owner's records in milliseconds since the engine started, `None` while they are live.
    pub(in crate::engine::tables) fn expires(&self) -> Option<u64> {
        let expires = self.expires.load(Ordering::Acquire);
        (expires != NEVER).then_some(expires)
    }

    pub(in crate::engine::tables) fn set_expires(&self, expires: Option<u64>) {
        let expires = expires.unwrap_or(NEVER);
        self.expires.store(expires, Ordering::Release);
    }

    /// Sets the visibility of the owner's records, and returns the previous visibility.
    pub(in crate::engine::tables) fn set_standing(&self, standing: Standing) -> Standing {
        let before = self.standing();
        self.standing.store(standing as u8, Ordering::Release);
        before
    }
}
