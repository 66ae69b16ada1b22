//! Limits on what other nodes can make this one do: signatures that it checks, and nodes that it remembers.
//!
//! No limit ever removes a live member. Implements `docs/internals/protocol.md`, section "Nodes".

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::ClusterState;
use super::nodes::{Node, Status};
use crate::engine::context::Io;
use crate::id::NodeId;
use crate::identity::SignedNode;

/// Signatures per second that are checked in records which were not requested. They take some 5 % of a core.
const CHECKS_MAX: u32 = 1_000;
/// Nodes at one IPv4 address or in one IPv6 network, except for loopback addresses.
const NODES_PER_ADDRESS: usize = 64;
/// Part of `nodes_max` that remains for nodes that have failed, and for those that have left.
const GONE_SHARE: usize = 4;
/// Shortest interval between two log lines about refused nodes.
const WARN_PERIOD: Duration = Duration::from_secs(60);

/// Number of signatures that were checked in the current second.
#[derive(Debug, Default)]
pub(super) struct Checks {
    second: Option<Instant>,
    used: u32,
    /// Time at which the refusal of a node was logged last.
    warned: Option<Instant>,
}

impl Checks {
    /// Counts one more check of a signature. Returns false if there were too many within a second.
    pub(super) fn allow(&mut self, now: Instant) -> bool {
        let is_over = |since| now.saturating_duration_since(since) >= Duration::from_secs(1);
        if self.second.is_none_or(is_over) {
            (self.second, self.used) = (Some(now), 0);
        }
        self.used += 1;
        self.used <= CHECKS_MAX
    }
}

impl ClusterState {
    /// Returns false and counts the refusal if the node is not known and there are too many.
    pub(super) fn makes_room_for(
        &mut self,
        signed: &SignedNode,
        now: Instant,
        io: &mut Io,
    ) -> bool {
        if self.nodes.get(&signed.node).is_some() {
            return true;
        }
        let (addr, nodes_max) = (signed.addr, self.config.nodes_max);
        let limit = if self.nodes.len() >= nodes_max && self.present() >= nodes_max {
            nodes_max
        } else if !addr.ip().is_loopback() && self.members_near(addr) >= NODES_PER_ADDRESS {
            NODES_PER_ADDRESS
        } else {
            return true;
        };
        io.stats.refused_limit += 1;
        let is_old = |at| now.saturating_duration_since(at) >= WARN_PERIOD;
        if self.checks.warned.is_none_or(is_old) {
            self.checks.warned = Some(now);
            tracing::warn!(%addr, limit, "too many nodes, new ones are refused");
        }
        false
    }

    /// Returns the number of nodes that have not failed or left.
    fn present(&self) -> usize {
        self.nodes.with(&[Status::Up, Status::Heard]).count()
    }

    /// Returns the number of members at an IPv4 address or in its IPv6 network.
    fn members_near(&self, addr: SocketAddr) -> usize {
        let near = self.nodes.neighbours(addr.ip());
        near.filter(|node| node.status == Status::Up).count()
    }

    /// Forgets nodes that are gone if there are too many. All nodes keep the same ones of those that have left.
    pub(super) fn forget_surplus(&mut self, status: Status, io: &mut Io) {
        let kind: &[Status] = match status {
            Status::Left | Status::Removed => &[Status::Left, Status::Removed],
            Status::Failed | Status::Heard | Status::Up => &[Status::Failed],
        };
        let gone = self.nodes.with(kind);
        let order = |node: &Node| match status {
            Status::Left | Status::Removed => (node.signed.epoch.0, node.signed.node.tag()),
            Status::Failed | Status::Heard | Status::Up => {
                (node.expires.unwrap_or(u64::MAX), node.signed.node.tag())
            }
        };
        let mut gone: Vec<_> = gone
            .map(|node| (Reverse(order(node)), node.signed.node.clone()))
            .collect();
        let room = self.config.nodes_max / GONE_SHARE;
        if gone.len() <= room {
            return;
        }
        gone.sort_unstable();
        let surplus: Vec<NodeId> = gone.drain(room..).map(|(_, id)| id).collect();
        for id in surplus {
            self.remove_node(&id, io);
        }
    }
}
