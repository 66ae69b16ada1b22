//! Decides which entries about hosts this host writes, and when.
//!
//! Any host can perform any step. To keep all hosts from writing the same entry, a host with a higher id waits longer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use networkdb::NodeId;
use networkdb::internal::engine::MemberState;
use networkdb::internal::{Epoch, LamportTime, NodeTag};

use super::{End, Facts, Life, Lives, Profile};

/// Time in which a change about a host reaches all other hosts.
const SPREAD: Duration = Duration::from_secs(2);

/// Time after which a host is certainly up. A host without a record gets its profile only after this time.
const CERTAIN: Duration = Duration::from_secs(10);

/// Time for which a host must be down before its outage is stored. A restart of an agent takes less time.
const OUTAGE: Duration = Duration::from_secs(5);

/// Time after which a key without a host is deleted.
const STRAY: Duration = Duration::from_secs(60);

/// Delay that a host adds for each member with a lower id.
const TURN: Duration = Duration::from_secs(2);
/// Number of hosts, counted from the lowest id, that each get a [`TURN`] of their own.
const OWN_TURNS: usize = 8;
/// Number of hosts that share one turn after the first [`OWN_TURNS`] hosts. Sharing keeps the wait short if the first
/// hosts cannot write, for example because their disks are full.
const HOSTS_PER_TURN: usize = 4;

/// Largest part of the time between two plans that counts as waiting time. It is limited because a host that was paused
/// has observed nothing during the pause.
const GAP_MAX: Duration = Duration::from_secs(2);

/// A change of what the cluster stores about a host.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Step {
    /// Stores a host's profile. The last field is the time of the stored profile. Whenever any host writes the profile,
    /// that time changes, so the step counts as new and its delay starts again.
    Describe(NodeId, Profile, Option<LamportTime>),
    /// Stores that a host is no longer a member. The last field is the time of the host's profile.
    End(NodeId, End, Option<LamportTime>),
    /// Deletes a host's `End`, because the host is up.
    Restore(NodeId),
    /// Stores that a host has been down for the given time, with its last epoch.
    BeginOutage(NodeId, Epoch, Duration),
    /// Deletes a host's outage, because the host is up.
    EndOutage(NodeId),
    /// Removes the failed node from this host's database.
    Forget(NodeId),
    /// Deletes a host's leases, record, key and profile.
    Sweep(NodeId),
    DeleteKey(NodeTag),
}

impl Step {
    /// Returns a key that identifies the step by its purpose and its host.
    pub(crate) fn key(&self) -> String {
        match self {
            Self::Describe(id, ..) => format!("describe/{}", id.tag()),
            Self::End(id, ..) => format!("end/{}", id.tag()),
            Self::Restore(id) => format!("restore/{}", id.tag()),
            Self::BeginOutage(id, ..) | Self::EndOutage(id) => format!("outage/{}", id.tag()),
            Self::Forget(id) => format!("forget/{}", id.tag()),
            Self::Sweep(id) => format!("sweep/{}", id.tag()),
            Self::DeleteKey(tag) => format!("key/{tag}"),
        }
    }
}

/// Remembers for how long each step has been due.
#[derive(Debug, Default)]
pub(crate) struct Planner {
    waited: BTreeMap<Step, Duration>,
    last: Duration,
}

impl Planner {
    /// Returns true if the last plan had no pending step. Steps that store a profile are ignored, because each join
    /// causes such a step, and the new host writes the profile itself.
    pub(crate) fn is_idle(&self) -> bool {
        self.waited
            .keys()
            .all(|it| matches!(it, Step::Describe(..)))
    }

    /// Returns the steps to perform now. `forwarding` lists the hosts whose containers answer although their agents do
    /// not.
    pub(crate) fn plan(
        &mut self,
        lives: &Lives,
        forwarding: &BTreeSet<NodeId>,
        uptime: Duration,
    ) -> Vec<Step> {
        let gap = uptime.saturating_sub(self.last).min(GAP_MAX);
        let turn = lives.turn();
        let of_hosts = lives.hosts.iter().flat_map(|(id, (life, facts))| {
            steps(lives, (id, *life, facts), forwarding.contains(id), turn)
        });
        let stray = lives.stray_keys.iter();
        let due = of_hosts.chain(stray.map(|tag| (Step::DeleteKey(*tag), STRAY + turn)));
        let mut waited = BTreeMap::new();
        let mut ready = Vec::new();
        for (step, wait) in due {
            let time = self
                .waited
                .get(&step)
                .map_or(Duration::ZERO, |it| *it + gap);
            ready.extend((time >= wait).then(|| step.clone()));
            waited.insert(step, time);
        }
        self.waited = waited;
        self.last = uptime;
        ready
    }
}

/// Returns the extra delay of a host that has `before` members with a lower id.
pub(super) fn turn(before: usize) -> Duration {
    let turns = before.min(OWN_TURNS) + before.saturating_sub(OWN_TURNS) / HOSTS_PER_TURN;
    TURN * u32::try_from(turns).unwrap_or(u32::MAX)
}

/// Returns the steps for one host, each with the time for which it must be due.
fn steps(
    lives: &Lives,
    (id, life, facts): (&NodeId, Life, &Facts),
    is_forwarding: bool,
    turn: Duration,
) -> Vec<(Step, Duration)> {
    let time = facts.profile.as_ref().map(|(_, time)| *time);
    let others_wait = |wait: Duration| match *id == lives.me {
        true => Duration::ZERO,
        false => wait + turn,
    };
    let mut steps = Vec::new();
    if life.has_ended() {
        if facts.state() == Some(MemberState::Down) {
            steps.push((Step::Forget(id.clone()), Duration::ZERO));
        }
        let has_entries =
            facts.profile.is_some() || facts.record.is_some() || facts.outage.is_some();
        let step = match (facts.end, life) {
            _ if facts.is_up() || !(has_entries || facts.has_leases || facts.has_key) => None,
            (Some(_), _) => Some(Step::Sweep(id.clone())),
            (None, Life::Replaced) => Some(Step::End(id.clone(), End::Replaced, time)),
            (None, _) => Some(Step::End(id.clone(), End::Removed, time)),
        };
        steps.extend(step.map(|step| (step, SPREAD + turn)));
        return steps;
    }
    if facts.end.is_some() {
        steps.push((Step::Restore(id.clone()), others_wait(CERTAIN)));
    }
    if let Some(profile) = lives.wanted_profile(id, facts) {
        let wait = if profile.name.is_some() {
            SPREAD
        } else {
            CERTAIN
        };
        steps.push((Step::Describe(id.clone(), profile, time), others_wait(wait)));
    }
    steps.extend(outage_step((id, life, facts), others_wait(OUTAGE)));
    let expiry = facts.expires_after().map(Duration::from_secs);
    if let Some((expiry, profile)) = expiry.zip(facts.profile()).filter(|_| life == Life::Down) {
        let address = facts.address();
        steps.push(match is_forwarding {
            // The host's containers still answer, so the host must not expire. But only hosts that share a network with
            // these containers can see that they answer. So write the profile again: each write restarts the expiry
            // timer on all hosts.
            true => (
                Step::Describe(id.clone(), profile.clone(), time),
                expiry / 3 + turn,
            ),
            false => (
                Step::End(id.clone(), End::Expired { address }, time),
                expiry + turn,
            ),
        });
    }
    steps
}

/// Returns the step that stores or deletes a host's outage. An outage is stored only by a member that has seen the host
/// fail.
fn outage_step(
    (id, life, facts): (&NodeId, Life, &Facts),
    wait: Duration,
) -> Option<(Step, Duration)> {
    if life == Life::Member {
        return facts.outage.map(|_| (Step::EndOutage(id.clone()), wait));
    }
    let failed = facts
        .member
        .as_ref()
        .filter(|it| it.state == MemberState::Down)?;
    let epoch = facts
        .record
        .as_ref()
        .map_or(failed.epoch, |it| it.epoch.max(failed.epoch));
    let step = Step::BeginOutage(id.clone(), epoch, wait);
    facts.down_since().is_none().then_some((step, wait))
}
