//! Status of every known node: its state, its epoch, the round-trip time to it and the offset of its clock.
//!
//! Members send their wall-clock time with their digests. The difference from this node's clock includes the delay of
//! the message, so the difference is not measured while this node runs late. The difference is only displayed; the
//! protocol does not use it.
//!
//! At most one difference is stored for each live member. Implements `docs/internals/protocol.md`, section "Members".

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::{ClusterState, Node, Status};
use crate::engine::context::Io;
use crate::engine::membership::Detected;
use crate::id::{Epoch, NodeId, NodeTag};
use crate::identity::SignedNode;

/// State of a node as this node knows it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum MemberState {
    /// The node answers.
    Alive,
    /// The node did not answer a probe; it has some time to refute.
    Suspect,
    /// The node failed.
    Down,
    /// The node has left.
    Left,
    /// Other nodes have reported the node, but the local node has had no contact with it.
    Heard,
}

/// One node of the cluster as this node knows it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct MemberStatus {
    /// The node.
    pub id: NodeId,
    /// Its last known address.
    pub addr: Option<SocketAddr>,
    /// Its state.
    pub state: MemberState,
    /// True if it has not left by itself: an operator has removed it, or another node has answered at its address.
    pub is_removed: bool,
    /// Number of suspicions that it has refuted, `None` if the failure detector does not watch it.
    pub incarnation: Option<u16>,
    /// Sequence number of the last record that the node has signed about itself.
    pub epoch: Epoch,
    /// Smoothed round-trip time. `None` if it was not measured, or if the node answers only indirect probes.
    pub round_trip: Option<Duration>,
    /// Shortest of the last three round-trip times. `None` if none was measured, or if the node answers only indirect
    /// probes.
    pub shortest_round_trip: Option<Duration>,
    /// Milliseconds by which its wall clock is ahead of this node's, `None` if it is not known.
    pub clock_ahead_ms: Option<i64>,
}

/// A cheap value for detecting changes of the member list. It changes with the state, address or epoch of any node, and
/// when a round trip becomes known or unknown.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[cfg(feature = "node")]
pub(crate) struct MemberSummary {
    node_changes: u64,
    detector_inputs: u64,
    /// XOR of the tags (key hashes) of the suspects.
    suspects: u64,
    measured: (usize, u64),
    /// True if any node is suspected or has failed.
    pub(crate) has_trouble: bool,
}

/// Differences of the members' wall clocks from this node's, in milliseconds.
pub(super) type ClockDifferences = BTreeMap<NodeTag, i64>;

impl ClusterState {
    /// Compares the wall clock of a member with this node's.
    pub(crate) fn compare_clocks(
        &mut self,
        node: NodeTag,
        unix_ms: u64,
        now: Instant,
        io: &mut Io,
    ) {
        let known = self.nodes.with_tag(node);
        let is_up = known.is_some_and(|known| known.status == Status::Up);
        if unix_ms == 0 || !is_up || node == io.me.tag() {
            return;
        }
        let moment = io.moment(self.retention.millis(now), now);
        io.clocks
            .writes
            .compare(node, Duration::from_millis(unix_ms), moment);
        if self.health_score() == 0 {
            let [theirs, ours] =
                [unix_ms, io.unix_ms(now)].map(|time| i64::try_from(time).unwrap_or(i64::MAX));
            self.clock_differences.insert(node, theirs - ours);
        }
    }

    /// Lists all known nodes, this one included, sorted by id.
    pub(crate) fn members(&self) -> Vec<MemberStatus> {
        let detected = self.membership.detected();
        let nodes = self.nodes.iter();
        let statuses = nodes.map(|node| self.member_status(node, detected.get(&node.member())));
        let mut members: Vec<_> = statuses.collect();
        members.sort_unstable_by(|one, other| one.id.cmp(&other.id));
        members
    }

    /// Updates a summary, and returns true if the nodes have changed. Skips the work if neither the node records nor
    /// the failure detector have had an input since the last call.
    #[cfg(feature = "node")]
    pub(crate) fn summarize_members(&self, summary: &mut MemberSummary) -> bool {
        let before = *summary;
        summary.node_changes = self.nodes.changes;
        summary.detector_inputs = self.detector_inputs;
        if *summary == before {
            return false;
        }
        let suspects = self.membership.suspects().into_iter();
        summary.suspects = suspects.fold(0, |sum, (member, _)| sum ^ member.tag.0);
        if (summary.node_changes, summary.suspects) != (before.node_changes, before.suspects) {
            summary.has_trouble =
                summary.suspects != 0 || self.nodes.with(&[Status::Failed]).next().is_some();
        }
        summary.measured = self.round_trips.summary();
        *summary
            != MemberSummary {
                detector_inputs: summary.detector_inputs,
                ..before
            }
    }

    /// Returns the last record that a node has signed about itself.
    pub(crate) fn statement_of(&self, id: &NodeId) -> Option<&SignedNode> {
        self.nodes.get(id).map(|node| &node.signed)
    }

    fn member_status(&self, node: &Node, detected: Option<&Detected>) -> MemberStatus {
        let id = &node.signed.node;
        let state = match node.status {
            Status::Up if detected.is_some_and(|detected| detected.is_suspect) => {
                MemberState::Suspect
            }
            Status::Up => MemberState::Alive,
            Status::Failed => MemberState::Down,
            Status::Left | Status::Removed => MemberState::Left,
            Status::Heard => MemberState::Heard,
        };
        let round_trip = self.round_trips.smoothed(id.tag());
        MemberStatus {
            id: id.clone(),
            addr: Some(node.signed.addr),
            state,
            is_removed: node.status == Status::Removed,
            incarnation: detected.map(|detected| detected.incarnation),
            epoch: node.signed.epoch,
            round_trip: round_trip.filter(|_| node.status == Status::Up),
            shortest_round_trip: self
                .round_trips
                .shortest(id.tag())
                .filter(|_| node.status == Status::Up),
            clock_ahead_ms: self.clock_differences.get(&id.tag()).copied(),
        }
    }
}
