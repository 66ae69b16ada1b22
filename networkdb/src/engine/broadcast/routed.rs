//! Sends writes along the two broadcast trees: this node's own writes, and those that it forwards.
//!
//! Each datagram has a *route*, the part of a tree to which the receiver has to forward the datagram
//! (`cluster/trees.rs`). A node forwards a datagram at once, without a queue, even if the node has already received the
//! writes through the other tree. The caller leaves out records that are older than the stored ones. So a relay never
//! forwards a record that it knows to be replaced or deleted.
//!
//! Implements `docs/internals/protocol.md`, section "Push".

use std::sync::Arc;

use super::Broadcast;
use super::queue::NetworkQueue;
use crate::config::CheckedConfig;
use crate::engine::cluster::trees::{Branch, Trees};
use crate::engine::context::{Class, Io};
use crate::engine::tables::WriteRef;
use crate::id::NetworkId;
use crate::record::TableRecord;
use crate::wire::{self, ROUTE_BYTES, Route, Tree};

/// Returns the maximum number of children of a node in one tree. The number is half of `push_direct_max`, so that a
/// write to both trees takes no more datagrams than the largest direct broadcast.
pub(crate) fn fanout_max(config: &CheckedConfig) -> usize {
    config.push_direct_max / 2
}

impl Broadcast {
    /// Returns the trees for this node's writes to a network. Returns `None` if the network is small.
    pub(crate) fn trees(&self, network: &NetworkId, io: &Io) -> Option<Arc<Trees>> {
        self.relays_in(network, io)
            .then(|| io.roster.trees(network))
    }

    /// Sends queued own writes along both trees.
    pub(super) fn flush_to_trees(
        &mut self,
        network: &NetworkId,
        queue: &mut NetworkQueue,
        trees: &Trees,
        read: impl Fn(&WriteRef) -> Option<TableRecord>,
        io: &mut Io,
    ) {
        let both = [Tree::First, Tree::Second];
        let branches = both.map(|tree| self.branches(trees, Route::whole(tree), io));
        let branches = branches.concat();
        let bytes_max = io.message_bytes_max() - ROUTE_BYTES;
        while !self.bucket.is_empty() {
            let count = |_, _| io.stats.events_pushed += branches.len() as u64;
            let Some(packet) = queue.pack(network, &[Class::Own], bytes_max, &read, count) else {
                return;
            };
            self.bucket.take(packet.len());
            send(&branches, &packet, io);
        }
    }

    /// Forwards received writes of one network to the nodes that lie within `route`.
    pub(crate) fn pass_on(&self, records: &[TableRecord], route: Route, io: &mut Io) {
        let Some(first) = records.first() else {
            return;
        };
        let branches = self.branches(&io.roster.trees(&first.network), route, io);
        if branches.is_empty() {
            return;
        }
        let packet = wire::encode_records(records);
        if packet.len() + ROUTE_BYTES > io.message_bytes_max() {
            io.stats.dropped_push += records.len() as u64;
            return;
        }
        io.stats.events_relayed += (records.len() * branches.len()) as u64;
        send(&branches, &packet, io);
    }

    fn branches(&self, trees: &Trees, route: Route, io: &Io) -> Vec<Branch> {
        trees.branches(route, io.me.tag(), fanout_max(&self.config), |_| true)
    }
}

fn send(branches: &[Branch], packet: &[u8], io: &mut Io) {
    for Branch { to, route } in branches {
        io.send_gossip_to(to.tag, to.addr, &route.append_to(packet));
    }
}
