//! Computes the *standing* of an owner of entries: whether its entries are visible (live), hidden, or dead (over).
//!
//! The standing follows from the status of the owner's node and from its attachment to the network. An attachment is
//! identified by its *stamp*, the Lamport time of the join.
//!
//! Implements `docs/internals/protocol.md`, section "Versions".

use std::cmp::Ordering;

use super::{ClusterState, Status};
use crate::config::Rule;
use crate::engine::context::{Event, Io};
use crate::engine::retention::OwnerState;
use crate::id::{NetworkId, NodeId, Stamp};
use crate::record::Standing;

impl ClusterState {
    /// Returns the state of the entries that `node` wrote under `stamp`.
    pub(crate) fn owner_state(
        &self,
        network: &NetworkId,
        node: &NodeId,
        stamp: Stamp,
    ) -> OwnerState {
        let standing = match self.standing(network, node, stamp) {
            Standing::Hidden if self.is_silent(network, node) => Standing::Live,
            standing @ (Standing::Live | Standing::Hidden | Standing::Over) => standing,
        };
        let end_expires = match standing {
            Standing::Live => None,
            Standing::Hidden | Standing::Over => self.end_expires(network, node, stamp),
        };
        OwnerState {
            standing,
            end_expires,
        }
    }

    /// Returns the standing of the entries that `node` wrote under `stamp`. Ignores whether the host of a failed node
    /// still answers probes (`silent.rs`).
    fn standing(&self, network: &NetworkId, node: &NodeId, stamp: Stamp) -> Standing {
        let Some(attachment) = self.attachments.get(network, node) else {
            return Standing::Hidden;
        };
        match stamp.cmp(&attachment.stamp) {
            // The entry has arrived before the record of its attachment.
            Ordering::Greater => return Standing::Hidden,
            Ordering::Less => return Standing::Over,
            Ordering::Equal if attachment.left => return Standing::Over,
            Ordering::Equal => {}
        }
        let standing = self.nodes.standing(node);
        if standing == Standing::Hidden && !self.config.is_enabled(Rule::Hiding) {
            return Standing::Over;
        }
        standing
    }

    /// Returns the expiry time of the record that ended an attachment. That record is either the leave of the network
    /// or the record of the node itself.
    fn end_expires(&self, network: &NetworkId, node: &NodeId, stamp: Stamp) -> Option<u64> {
        let attachment = self.attachments.get(network, node);
        let attachment = attachment.filter(|known| known.stamp == stamp)?;
        // Ignore the expiry time of a node that was removed or has left, because its record is kept only briefly. Its
        // entries are hidden, not dead, so they must be kept for as long as the entries of a failed node. With less time
        // they would fade at once, and still beat the older records that other nodes exchange.
        let node = self.nodes.get(node);
        let node = node.filter(|node| !matches!(node.status, Status::Removed | Status::Left));
        let gone = || node?.expires;
        attachment.expires.or_else(gone)
    }

    /// Updates the roster and the visibility of a node's entries in all its networks.
    pub(super) fn update_owner(&self, node: &NodeId, io: &mut Io) {
        for network in self.attachments.networks_of(node) {
            self.update_owner_in(&network, node, io);
        }
    }

    /// Updates the roster for one network, and tells the tables to update the visibility of the node's entries there.
    pub(super) fn update_owner_in(&self, network: &NetworkId, node: &NodeId, io: &mut Io) {
        self.update_roster(network, node, io);
        io.emit(Event::OwnerChanged {
            network: network.clone(),
            node: node.clone(),
        });
    }

    pub(super) fn update_roster(&self, network: &NetworkId, node: &NodeId, io: &Io) {
        let known = self.attachments.get(network, node);
        let is_live =
            known.is_some_and(|known| self.standing(network, node, known.stamp) == Standing::Live);
        io.roster.set_attached(network, node, is_live);
    }
}
