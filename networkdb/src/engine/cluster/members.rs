//! Status of every known node: its state, its run, the round-trip time to it and the difference of its clock.
//!
//! Round trips are measured by the failure detector's own probes, from the ping that begins a probe to the answer with its
//! number. Answers through other members, and answers to earlier probes, are ignored.
//!
//! Members send their wall-clock time with their digests. The difference from this node's clock contains the time that the
//! message took, so it is ignored while this node runs late.
//!
//! Nothing is decided by these values.
//!
//! Bounded by the members that are up. Implements `docs/internals/protocol.md`, section "Members".

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::{ClusterState, Node, Status};
use crate::engine::context::Io;
use crate::engine::membership::{Detected, ping_number};
use crate::id::{Epoch, NodeId, NodeTag};

/// Weight of the earlier measurements, in eighths.
const SMOOTHING: u32 = 7;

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
    /// Other nodes have reported the node, but this one had no contact.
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
    /// Number of suspicions that it has refuted, `None` if the failure detector does not watch it.
    pub incarnation: Option<u16>,
    /// Epoch of its last statement.
    pub epoch: Epoch,
    /// Smoothed round-trip time, `None` if it was not measured.
    pub round_trip: Option<Duration>,
    /// Milliseconds by which its wall clock is ahead of this node's, `None` if it is not known.
    pub clock_ahead_ms: Option<i64>,
}

/// Differences of the members' wall clocks from this node's, in milliseconds.
pub(super) type ClockDifferences = BTreeMap<NodeTag, i64>;

/// The running probe and the round-trip times measured so far.
#[derive(Debug, Default)]
pub(super) struct RoundTrips {
    /// A probe has begun, and its ping was not sent yet.
    awaits_ping: bool,
    probe: Option<Probe>,
    /// Number of pings in a row that were not answered.
    unanswered: u32,
    known: BTreeMap<NodeTag, Duration>,
}

#[derive(Debug)]
struct Probe {
    to: NodeTag,
    number: u8,
    sent: Instant,
}

impl RoundTrips {
    /// Begins a probe. The next ping belongs to it. Returns the number of pings in a row that were not answered.
    pub(super) fn begin(&mut self) -> u32 {
        self.awaits_ping = true;
        self.unanswered += u32::from(self.probe.take().is_some());
        self.unanswered
    }

    /// Checks whether a packet that is sent is the ping of the probe.
    pub(super) fn sent(&mut self, to: NodeTag, packet: &[u8], now: Instant) {
        if !self.awaits_ping {
            return;
        }
        if let Some(number) = ping_number(packet) {
            self.awaits_ping = false;
            let sent = now;
            self.probe = Some(Probe { to, number, sent });
        }
    }

    /// Measures the round trip if a member has answered the ping of the probe.
    pub(super) fn answered(&mut self, from: NodeTag, number: u8, now: Instant) {
        let is_same = |probe: &mut Probe| probe.to == from && probe.number == number;
        let Some(probe) = self.probe.take_if(is_same) else {
            return;
        };
        self.unanswered = 0;
        let measured = now.saturating_duration_since(probe.sent);
        let known = self.known.entry(from).or_insert(measured);
        *known = (*known * SMOOTHING + measured) / (SMOOTHING + 1);
    }

    /// Removes a member that is down.
    pub(super) fn remove(&mut self, node: NodeTag) {
        self.known.remove(&node);
    }
}

impl ClusterState {
    /// Compares the wall clock of a member with this node's.
    pub(crate) fn compare_clocks(&mut self, node: NodeTag, unix_ms: u64, now: Instant, io: &Io) {
        let known = self.nodes.with_tag(node);
        let is_up = known.is_some_and(|known| known.status == Status::Up);
        if unix_ms > 0 && is_up && self.health_score() == 0 {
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
        MemberStatus {
            id: id.clone(),
            addr: Some(node.signed.addr),
            state,
            incarnation: detected.map(|detected| detected.incarnation),
            epoch: node.signed.epoch,
            round_trip: self.round_trips.known.get(&id.tag()).copied(),
            clock_ahead_ms: self.clock_differences.get(&id.tag()).copied(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "some instant to count from")]
    fn only_the_answer_to_the_last_ping_is_a_round_trip() {
        let (start, node, other) = (Instant::now(), NodeTag(1), NodeTag(2));
        let mut trips = RoundTrips::default();
        let at = |millis| start + Duration::from_millis(millis);
        let ping = |trips: &mut RoundTrips, number| {
            trips.probe = Some(Probe {
                to: node,
                number,
                sent: start,
            });
        };
        ping(&mut trips, 7);
        trips.answered(node, 6, at(1));
        trips.answered(other, 7, at(1));
        assert!(trips.known.is_empty());
        trips.answered(node, 7, at(8));
        trips.answered(node, 7, at(800));
        assert_eq!(trips.known.get(&node), Some(&Duration::from_millis(8)));
        ping(&mut trips, 8);
        trips.answered(node, 8, at(16));
        assert_eq!(trips.known.get(&node), Some(&Duration::from_millis(9)));
        trips.remove(node);
        assert!(trips.known.is_empty());
        for unanswered in [0, 1, 2, 2] {
            assert_eq!(trips.begin(), unanswered);
            if unanswered < 2 {
                ping(&mut trips, 9);
            }
        }
        ping(&mut trips, 9);
        trips.answered(node, 9, at(1));
        assert_eq!(trips.begin(), 0);
    }
}
