//! Counts how often each member was declared down and has come back.
//!
//! A member that was declared down comes back with the next epoch (incarnation number); this is called a return.
//!
//! A return alone does not show who was at fault. After a partition, the members on both sides return, because each
//! side has declared the other side down. So a return counts against a member only if that member had stopped answering
//! this node. If most members stopped answering at once, this node was probably the one cut off, and only its own
//! return is counted. Otherwise its own return counts only if it has stalled: a member with a bad link declares healthy
//! ones down, and these need not even notice that the member was away.
//!
//! A host behind a NAT that has just started may declare healthy members down, because its tunnels are not ready.
//! Returns during that time are ignored.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use networkdb::NodeId;
use networkdb::internal::Epoch;
use networkdb::internal::engine::{MemberState, MemberStatus};
use overlay_sync::relay::is_inner;
use tokio::time::Instant;

use crate::findings::facts::is_silent;

/// Time for which returns are remembered.
const RETURN_TIME: Duration = Duration::from_secs(300);

/// Longest time between events of one outage.
const OUTAGE: Duration = Duration::from_secs(10);

/// Time after its start that a host behind a NAT needs to find its paths.
const PATHS_TIME: Duration = Duration::from_secs(20);

/// Largest epoch increase between two updates that is counted as returns. A larger increase is no return: a node that
/// starts, or leaves and joins again, takes a much higher epoch from the clock.
const RISE_MAX: u64 = 20;

/// Recent returns of members.
#[derive(Debug, Default)]
pub(crate) struct Returns {
    /// For each member, its epoch and the last time at which the member did not answer.
    members: BTreeMap<NodeId, (Epoch, Option<Instant>)>,
    returns: VecDeque<(Instant, NodeId)>,
    /// The time at which a member behind a NAT last started.
    started: Option<Instant>,
    /// The number of this node's timers that have fired late, and the recent times at which that number has risen.
    late_timers: u64,
    stalls: VecDeque<Instant>,
}

impl Returns {
    /// Records the number of this node's timers that have fired late.
    pub(crate) fn note_late_timers(&mut self, count: u64, now: Instant) {
        if std::mem::replace(&mut self.late_timers, count) < count {
            self.stalls.push_back(now);
        }
        self.stalls
            .retain(|at| now.saturating_duration_since(*at) < RETURN_TIME + OUTAGE);
    }

    /// Records the state of the members, which must be sorted by id. Returns how many outages each member has caused
    /// within the last five minutes.
    pub(crate) fn update(
        &mut self,
        me: &NodeId,
        members: &[MemberStatus],
        now: Instant,
    ) -> BTreeMap<NodeId, usize> {
        if members.iter().any(|it| self.starts_behind_nat(it)) {
            self.started = Some(now);
        }
        let is_settled = self.started.is_none_or(|at| now > at + PATHS_TIME);
        if !self.members.keys().eq(members.iter().map(|it| &it.id)) {
            let known = |it: &MemberStatus| {
                self.members
                    .get(&it.id)
                    .copied()
                    .unwrap_or((it.epoch, None))
            };
            self.members = members
                .iter()
                .map(|it| (it.id.clone(), known(it)))
                .collect();
        }
        for (member, known) in members.iter().zip(self.members.values_mut()) {
            let (last, missed) = *known;
            let was_missed = missed.is_some_and(|at| now.saturating_duration_since(at) <= OUTAGE);
            let later = member.epoch.0.saturating_sub(last.0);
            let count = match is_settled && later <= RISE_MAX {
                // Count every epoch increase of this node, because a node that stalls can return several times between
                // two updates.
                true if member.id == *me => later,
                true if was_missed => later.min(1),
                true | false => 0,
            };
            self.returns
                .extend((0..count).map(|_| (now, member.id.clone())));
            let missed = (member.state != MemberState::Alive)
                .then_some(now)
                .or(missed);
            *known = (member.epoch, missed);
        }
        self.returns
            .retain(|(at, _)| now.saturating_duration_since(*at) < RETURN_TIME);
        // A member that flaps counts also while it is down, or a few of them would pass for a majority.
        let has_returned = |id: &NodeId| self.returns.iter().any(|it| it.1 == *id);
        let active = members
            .iter()
            .filter(|it| !is_silent(it) || has_returned(&it.id));
        self.count(me, active.count().saturating_sub(1))
    }

    fn starts_behind_nat(&self, member: &MemberStatus) -> bool {
        let is_restarted = |last: Epoch| member.epoch.0.saturating_sub(last.0) >= Epoch::RESTART;
        member.addr.is_some_and(|it| is_inner(it.ip()))
            && self
                .members
                .get(&member.id)
                .is_none_or(|it| is_restarted(it.0))
    }

    fn count(&self, me: &NodeId, others: usize) -> BTreeMap<NodeId, usize> {
        let mut counts = BTreeMap::new();
        for (at, node) in &self.returns {
            let is_near = |other: &Instant| at.max(other).duration_since(*at.min(other)) <= OUTAGE;
            let near = self
                .returns
                .iter()
                .filter(|(at, id)| is_near(at) && id != me);
            let missed = near.map(|(_, id)| id).collect::<BTreeSet<_>>().len();
            let has_stalled = missed == 0 && self.stalls.iter().any(is_near);
            let is_own = has_stalled || (missed > 1 && missed * 2 > others);
            if is_own == (node == me) {
                *counts.entry(node.clone()).or_default() += 1;
            }
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use base::tasks;

    use super::*;
    use crate::findings::tests::member;

    /// Returns the counts of `n1` for three members, after three outages in which it misses some, and the epochs of some rise.
    fn counts(missed: &[usize], risen: &[usize], rise: u64) -> [usize; 3] {
        counts_with(1, missed, risen, rise)
    }

    /// The same with a number of timers that fire late in each outage.
    fn counts_with(late: u64, missed: &[usize], risen: &[usize], rise: u64) -> [usize; 3] {
        let mut members = [1, 2, 3].map(|tag| member(&format!("n{tag}"), tag));
        let me = members[0].id.clone();
        let mut now = tasks::now();
        let mut returns = Returns::default();
        let mut counts = BTreeMap::new();
        for outage in 1..=3 {
            returns.note_late_timers(late * outage, now);
            missed
                .iter()
                .for_each(|at| members[*at].state = MemberState::Down);
            returns.update(&me, &members, now);
            missed
                .iter()
                .for_each(|at| members[*at].state = MemberState::Alive);
            risen.iter().for_each(|at| members[*at].epoch.0 += rise);
            counts = returns.update(&me, &members, now + Duration::from_secs(1));
            now += Duration::from_secs(30);
        }
        members.map(|it| counts.get(&it.id).copied().unwrap_or(0))
    }

    #[test]
    fn returns_do_not_count_while_a_host_behind_a_nat_starts() {
        let mut members = [member("n1", 1), member("n2", 2)];
        members[1].addr = Some(([240, 0, 0, 2], 7_946).into());
        let me = members[0].id.clone();
        let start = tasks::now();
        let mut returns = Returns::default();
        returns.update(&me, &members[..1], start);
        let mut return_at = |seconds, rise| {
            members[0].epoch.0 += 1;
            members[1].epoch.0 += rise;
            let now = start + Duration::from_secs(seconds);
            returns.note_late_timers(seconds, now);
            returns.update(&me, &members, now).get(&me).copied()
        };
        assert_eq!([return_at(30, 0), return_at(45, 0)], [None; 2], "it joins");
        assert_eq!(return_at(60, 0), Some(1), "it has its paths");
        assert_eq!(return_at(90, Epoch::RESTART), Some(1), "it restarts");
        assert_eq!(return_at(120, 1), Some(2), "it returns");
    }

    #[test]
    fn host_that_runs_on_time_does_not_count_the_verdicts_of_others_against_itself() {
        assert_eq!(counts_with(0, &[], &[0], 1), [0; 3], "it misses nobody");
        assert_eq!(counts_with(0, &[2], &[0], 1), [0; 3], "n3 does not rise");
        assert_eq!(counts_with(0, &[1, 2], &[0, 1, 2], 1), [3, 0, 0]);
    }

    #[test]
    fn two_flapping_hosts_of_five_are_no_majority_while_they_are_down() {
        let mut members = [1, 2, 3, 4, 5].map(|tag| member(&format!("n{tag}"), tag));
        let me = members[0].id.clone();
        let now = tasks::now();
        let mut returns = Returns::default();
        for state in [MemberState::Down, MemberState::Alive, MemberState::Down] {
            members[3..].iter_mut().for_each(|it| it.state = state);
            let rise = u64::from(state == MemberState::Alive);
            members.iter_mut().for_each(|it| it.epoch.0 += rise);
            assert_eq!(returns.update(&me, &members, now).get(&me), None);
        }
    }

    #[test]
    fn only_the_host_that_was_cut_off_is_counted() {
        assert_eq!(
            counts(&[2], &[0, 1, 2], 1),
            [0, 0, 3],
            "another host is cut off"
        );
        assert_eq!(
            counts(&[1, 2], &[0, 1, 2], 1),
            [3, 0, 0],
            "this host is cut off"
        );
        assert_eq!(counts(&[], &[0], 1), [3, 0, 0], "this host stalls");
        assert_eq!(counts(&[], &[0], 2), [6, 0, 0], "it misses a return");
        assert_eq!(counts(&[], &[0], 559), [0; 3], "it leaves and joins");
        assert_eq!(
            counts(&[2], &[2], 8_000),
            [0, 0, 0],
            "another host restarts"
        );
    }
}
