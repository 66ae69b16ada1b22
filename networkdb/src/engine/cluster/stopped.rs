//! Stopped members: nodes that have announced that their process exits, and that will resume at their next start.
//!
//! A stopped node stays a member, so a quick restart hides none of its entries. But the stopped node answers nothing,
//! so a caller would have to wait until the failure detector declares the node down. To avoid this delay, requests and
//! joins of networks do not wait for a stopped node.
//!
//! The node of a program is down at once instead, because its entries end with its run anyway.
//!
//! A *stop notice* is a datagram with the tag (key hash) and the epoch of its sender, and with 1 if it is down. The notice is valid for that
//! epoch only, and only until the next failure detector packet from that member. If the notice is lost, callers wait as
//! for a node that has crashed.
//!
//! At most one notice is stored for each live member. Implements `docs/internals/protocol.md`, section "Resuming".

use std::time::Instant;

use super::{ClusterState, Status};
use crate::engine::context::Io;
use crate::engine::membership::Member;
use crate::id::{Epoch, NodeId, NodeTag};

impl ClusterState {
    /// Sends a stop notice to every member. With `is_down`, the members declare this node down at once.
    pub(crate) fn announce_stop(&self, is_down: bool, io: &mut Io) {
        let notice = [io.me.tag().0, self.own.epoch.0, is_down.into()].map(u64::to_be_bytes);
        for (node, addr) in io.roster.members() {
            if node != io.me {
                io.send_stop(node.tag(), addr, notice.as_flattened());
            }
        }
    }

    /// Handles a stop notice. Extra bytes at the end are ignored, so that later versions can extend the notice.
    pub(crate) fn receive_stop(&mut self, notice: &[u8], now: Instant, io: &mut Io) {
        let ([tag, epoch, rest @ ..], _) = notice.as_chunks() else {
            io.stats.refused_malformed += 1;
            return;
        };
        let tag = NodeTag(u64::from_be_bytes(*tag));
        let epoch = Epoch(u64::from_be_bytes(*epoch));
        let known = self.nodes.with_tag(tag).filter(|_| tag != io.me.tag());
        if known.is_some_and(|it| it.status == Status::Up && it.member() == Member { tag, epoch }) {
            self.stopped.insert(tag, epoch);
            if rest.first().is_some_and(|it| u64::from_be_bytes(*it) == 1) {
                let member = Member { tag, epoch };
                self.member_down(member, now, io);
                self.detector(io, |detector| detector.declare_down(member));
            }
        }
    }

    /// Returns true if a member has sent a stop notice, and has not returned.
    pub(crate) fn is_stopped(&self, node: &NodeId) -> bool {
        let is_current = |epoch: &Epoch| {
            self.nodes
                .get(node)
                .is_some_and(|it| it.signed.epoch == *epoch)
        };
        self.stopped.get(&node.tag()).is_some_and(is_current)
    }
}
