//! Renews suspicions that last too long, so that the suspect hears of them and refutes.
//!
//! In the SWIM protocol, a suspicion ends in one of two ways: the timer of the accusing node fires, or the suspect
//! refutes the suspicion. Sometimes neither happens:
//!
//! * The timer is lost if the accuser is itself declared down, because the accuser then continues under another epoch
//!   and drops its timers. Nodes that learned of the suspicion by gossip never set a timer.
//! * The suspect never hears of a suspicion that was gossiped during a partition, because the gossip is not repeated
//!   when the partition ends. The suspect still answers every probe, but answers do not clear a suspicion. Only a
//!   higher *incarnation* does, which is a counter that the suspect increments to refute.
//!
//! So a node that has suspected a member for twice the usual time *renews* the suspicion: it gossips a new suspicion
//! with the member's next incarnation. A live member refutes at once. A dead member fails its next probe, which starts
//! a new timer. The node again waits twice the usual time before the next renewal, so that this timer can fire first.
//!
//! At most one suspicion is stored for each live member. Implements `docs/internals/protocol.md`, section "Members".

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::{ClusterState, Wait};
use crate::config::Rule;
use crate::engine::context::Io;
use crate::engine::membership::Member;

/// Age at which a suspicion is renewed, as a multiple of its usual time.
const PATIENCE: u32 = 2;

/// The members that are suspected, and since when.
#[derive(Debug, Default)]
pub(super) struct Suspicions(BTreeMap<Member, Suspicion>);

#[derive(Debug)]
struct Suspicion {
    incarnation: u16,
    since: Instant,
}

impl Suspicions {
    /// Replaces the stored suspicions with `suspects`. A suspicion that has not changed keeps its start time.
    fn update(&mut self, suspects: Vec<(Member, u16)>, now: Instant) {
        let mut before = std::mem::take(&mut self.0);
        for (member, incarnation) in suspects {
            let same = before
                .remove(&member)
                .filter(|held| held.incarnation == incarnation);
            let suspicion = Suspicion {
                incarnation,
                since: same.map_or(now, |held| held.since),
            };
            self.0.insert(member, suspicion);
        }
    }
}

impl ClusterState {
    /// Returns the time that a member has to refute a suspicion.
    pub(super) fn suspicion_of(&self, member: Member) -> Duration {
        let far = self.wait_for(member.tag, Wait::Suspicion);
        self.membership.suspicion().max(far)
    }

    /// Renews suspicions that have lasted too long.
    pub(super) fn renew_suspicions(&mut self, now: Instant, io: &mut Io) {
        if !self.config.is_enabled(Rule::RepeatedSuspicion) {
            return;
        }
        self.suspicions.update(self.membership.suspects(), now);
        // A node that runs late gives suspects more time to refute.
        let patience = PATIENCE * self.slowdown(io);
        let due = self.suspicions.0.iter().filter(|(member, held)| {
            now.saturating_duration_since(held.since) > self.suspicion_of(**member) * patience
        });
        let due: Vec<(Member, u16)> = due
            .map(|(member, held)| (*member, held.incarnation))
            .collect();
        for (member, incarnation) in due {
            tracing::debug!(node = %member.tag, incarnation, "suspicion renewed");
            self.detector(io, |detector| detector.suspect_again(member, incarnation));
        }
    }
}
