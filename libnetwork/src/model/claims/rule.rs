//! Decides whether a host may run a Compose service that other hosts have run. Does no I/O.
//!
//! * Two hosts may both have a container of a service if one container has no data, or has the label for replicas.
//! * Two hosts that have rightly done so keep that right.
//! * Otherwise the host that already has a container is the only one. If two have begun without knowing of each other,
//!   that is the earlier one.

use std::time::Duration;

use networkdb::NodeId;

use super::{Claim, Standing};

/// Time within which the first `docker compose up` on a host starts all its containers.
const FIRST_START: Duration = Duration::from_secs(10 * 60);

/// The state of the containers that a host has of a service.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Presence {
    /// Only containers that have never run, such as a refused one, or one that replaces another.
    Created,
    /// A container that has run.
    Stopped,
    /// A container that runs.
    Running,
}

/// The claims of the other hosts to one service in one network.
#[derive(Debug)]
pub(crate) struct Rivals<'a> {
    pub(crate) me: &'a NodeId,
    pub(crate) claims: Vec<(&'a NodeId, &'a Claim)>,
}

impl Claim {
    /// Returns true if the two hosts have rightly had containers at the same time.
    fn has_shared_with(&self, other: &Self) -> bool {
        self.accepts >= Some(other.number)
            || other.accepts >= Some(self.number)
            || self.upgraded.is_some() && other.upgraded.is_some()
    }

    fn may_share_with(&self, other: &Self) -> bool {
        let is_harmless = |it: &Self| it.is_stateless || !it.services.is_empty();
        is_harmless(self) || is_harmless(other) || self.has_shared_with(other)
    }
}

impl<'a> Rivals<'a> {
    /// Returns the claim that keeps containers from running on this host. `facts` describes them, and `own` is the
    /// stored claim of this host.
    pub(crate) fn first(
        &self,
        facts: &Claim,
        own: Option<&Claim>,
    ) -> Option<(&'a NodeId, &'a Claim)> {
        let claim = self.continued(facts, own, Duration::ZERO);
        let counts = |(host, it): &(&NodeId, &Claim)| match claim.standing {
            Standing::Holds => it.holds() && (it.since, *host) < (claim.since, self.me),
            Standing::Later | Standing::Displaced => it.holds(),
            Standing::Reserves => it.has_container(),
        };
        let rivals = self.claims.iter().copied().filter(counts);
        let rivals = rivals.filter(|(_, it)| !claim.may_share_with(it));
        rivals.min_by_key(|(host, it)| (!it.holds(), it.since, *host))
    }

    /// Returns the claim that this host should publish. `present` describes its containers, if it has any.
    pub(crate) fn decide(
        &self,
        present: Option<(&Claim, Presence)>,
        own: Option<&Claim>,
        now: Duration,
    ) -> Option<Claim> {
        let Some((facts, presence)) = present else {
            return self.kept(own?);
        };
        let mut claim = self.continued(facts, own, now);
        let has_rival = self.first(facts, own).is_some();
        let standing = match (claim.standing, presence) {
            (Standing::Holds, _) | (_, Presence::Running) if has_rival => Standing::Later,
            (Standing::Holds, _) | (_, Presence::Running) => Standing::Holds,
            (Standing::Reserves, Presence::Stopped) if !has_rival => Standing::Holds,
            (Standing::Reserves, _) | (_, Presence::Created) => return self.kept(own?),
            // A stopped container does not take over, unless it has become a replica.
            (_, Presence::Stopped) if self.is_welcome(&claim) => Standing::Holds,
            (later, Presence::Stopped) => later,
        };
        if !claim.has_container() {
            claim.since = now;
        }
        claim.standing = standing;
        if claim.holds() {
            let earlier = self.holders().filter(|it| it.number < claim.number);
            let shared = earlier.filter(|it| claim.may_share_with(it));
            claim.accepts = claim.accepts.max(shared.map(|it| it.number).max());
        }
        Some(claim)
    }

    /// Returns a claim for containers that release 0.1.7 has given their names.
    pub(crate) fn inherited(&self, earlier: &Claim, now: Duration) -> Claim {
        let accepts = self.holders().map(|it| it.number).max();
        Claim {
            number: self.next_number(now),
            accepts: accepts.filter(|_| earlier.holds()),
            // Hosts with that release take a name from the later of two claims, also in another project.
            since: earlier.composed.as_ref().map_or(earlier.since, |_| now),
            ..earlier.clone()
        }
    }

    fn holders(&self) -> impl Iterator<Item = &'a Claim> {
        self.claims.iter().map(|it| it.1).filter(|it| it.holds())
    }

    fn is_welcome(&self, claim: &Claim) -> bool {
        self.holders().next().is_some() && self.holders().all(|it| claim.may_share_with(it))
    }

    /// Returns the claim of a host without containers, if it has a right to keep.
    fn kept(&self, own: &Claim) -> Option<Claim> {
        let has_shared = self.claims.iter().any(|(_, it)| own.has_shared_with(it));
        (has_shared || own.upgraded.is_some()).then(|| own.without_container())
    }

    /// Returns `facts` with the rights of the stored claim, or with none.
    fn continued(&self, facts: &Claim, own: Option<&Claim>, now: Duration) -> Claim {
        Claim {
            standing: own.map_or(Standing::Reserves, |it| it.standing),
            since: own.map_or(now, |it| it.since),
            upgraded: own.and_then(|it| it.upgraded),
            number: own.map_or_else(|| self.next_number(now), |it| it.number),
            accepts: own.and_then(|it| it.accepts),
            ..facts.clone()
        }
    }

    /// Returns a number that no known claim has or accepts. The time makes it differ from those of unknown ones.
    fn next_number(&self, now: Duration) -> u64 {
        let known = self.claims.iter().map(|(_, it)| it.number).max();
        let time = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
        time.max(known.unwrap_or(0).saturating_add(1))
    }
}

impl Claim {
    /// Returns the claim without its right to share, if it has only just got that.
    pub(crate) fn without_new_rights(mut self, now: Duration) -> Self {
        if now < Duration::from_micros(self.number) + FIRST_START {
            self.accepts = None;
        }
        self
    }

    pub(crate) fn without_container(&self) -> Self {
        Self {
            standing: Standing::Reserves,
            ..self.clone()
        }
    }
}
