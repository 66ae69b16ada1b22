//! Decides which data of this host get one name in one network. Does no I/O.
//!
//! * Data get a name unless other data hold it. Only data that have a container, running or not, hold a name.
//! * Replicas share a name, and so do data that have shared it before the upgrade.
//! * A refusal lasts when the holder goes, because the holder's container may only be being created again. But a
//!   container that replaces the holder in its own engine gets the name then.
//! * Hosts decide alone. If two have granted a name without knowing of each other, the later one gives it up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use networkdb::NodeId;

use super::{Claim, Decision, Standing, volume};

/// Time in which a claim reaches the other hosts. Data that lose a name sooner have only started at the same moment as
/// its holder.
const SPREAD: Duration = Duration::from_secs(10);

/// A container with data that has the name in its engine.
#[derive(Clone, Debug)]
pub(crate) struct Want {
    /// The facts of the container. The result of the claim is not filled in.
    pub(crate) facts: Decision,
    pub(crate) is_running: bool,
    /// The container has existed under a release that gave it each name.
    pub(crate) is_from_upgrade: bool,
}

/// All that concerns one name in one network.
#[derive(Debug, Default)]
pub(crate) struct Contest<'a> {
    /// The containers of the engine: first the running ones, in the order of their starts.
    pub(crate) wants: Vec<Want>,
    /// The decisions of the engine, by key. `has_container` is true for those that are published.
    pub(crate) decisions: BTreeMap<String, Decision>,
    /// The claims that hold the name for other engines, each with its host.
    pub(crate) others: Vec<(&'a NodeId, &'a Claim)>,
}

/// The reason to judge a claim.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Occasion {
    /// The container has the name already, and keeps it.
    Upgrade,
    /// The data ask for the name. They get this standing if others hold it.
    Request(Standing),
    /// The claim has been judged before.
    Review,
}

impl Contest<'_> {
    /// Updates the decisions of the host `me`. `unknown` has the ids of the containers that exist, but whose names are
    /// not known. Returns the key of the decision for each want; a stopped container may have none.
    pub(crate) fn decide(
        &mut self,
        me: &NodeId,
        unknown: &BTreeSet<&str>,
        now: Duration,
    ) -> Vec<Option<String>> {
        let before = self.decisions.clone();
        let wants = self.wants.clone();
        let wanted = BTreeSet::from_iter(wants.iter().filter_map(|it| self.find(it)));
        for (key, it) in &mut self.decisions {
            it.has_container &= wanted.contains(key) || unknown.contains(it.container_id.as_str());
        }
        let mut judged = BTreeSet::new();
        let mut keys = Vec::new();
        for want in &wants {
            let is_due = want.is_running || want.is_from_upgrade;
            let key = self.find(want);
            let key = key.or_else(|| is_due.then(|| want.facts.key(me.tag())));
            if let Some(key) = key.clone().filter(|it| judged.insert(it.clone())) {
                let earlier = before.get(&key);
                let mut decision = want.facts.clone();
                let claim = &mut decision.claim;
                match earlier {
                    Some(it) => claim.continue_from(&it.claim),
                    None => claim.upgraded = self.take_upgrade(&wanted),
                }
                let holders = self.holders(me, &key);
                let occasion = occasion(want, earlier, holders.is_empty());
                judge((me, claim), occasion, &holders, now);
                decision.has_served = claim.standing == Standing::Later
                    && earlier.is_some_and(|it| it.has_served || it.claim.holds());
                decision.is_successor = !claim.holds()
                    && match holders.is_empty() {
                        true => earlier.is_some_and(|it| it.is_successor),
                        false => self.is_replaced_by(&key, &want.facts),
                    };
                decision.has_container = true;
                self.decisions.insert(key, decision);
            }
            keys.push(key);
        }
        keys
    }

    /// Returns the claims that hold the name, except the one with a key.
    pub(crate) fn holders<'a>(&'a self, me: &'a NodeId, key: &str) -> Vec<(&'a NodeId, &'a Claim)> {
        let own = self.own_holders(key).map(|it| (me, &it.claim));
        self.others.iter().copied().chain(own).collect()
    }

    fn own_holders(&self, key: &str) -> impl Iterator<Item = &Decision> {
        let others = self.decisions.iter().filter(move |it| it.0 != key);
        others
            .map(|it| it.1)
            .filter(|it| it.has_container && it.claim.holds())
    }

    /// Returns true if a container replaces all holders, as in a rolling update or after an edit of the Compose file.
    fn is_replaced_by(&self, key: &str, new: &Decision) -> bool {
        let composed = &new.claim.composed;
        self.others.is_empty()
            && self.own_holders(key).all(|it| {
                it.claim.composed == *composed
                    && (composed.is_some() || volume::are_alike(&it.volumes, &new.volumes))
            })
    }

    /// Returns the key of the decision for a container's data.
    fn find(&self, want: &Want) -> Option<String> {
        let facts = &want.facts;
        let mut all = self.decisions.iter();
        let own = all
            .clone()
            .find(|it| it.1.container_id == facts.container_id);
        let is_present = |it: &Decision| {
            let mut wants = self.wants.iter();
            wants.any(|want| want.facts.container_id == it.container_id)
        };
        let is_same = |it: &Decision| match is_present(it) {
            true => volume::are_same(&it.volumes, &facts.volumes),
            false => volume::continues(&it.volumes, &facts.volumes),
        };
        let found = own.or_else(|| all.find(|it| is_same(it.1)));
        found.map(|(key, _)| key.clone())
    }

    /// Lets new data succeed removed ones that had the name at the upgrade, as after `down` and `up` with an anonymous
    /// volume. `wanted` has the keys of the decisions whose data have a container.
    fn take_upgrade(&mut self, wanted: &BTreeSet<String>) -> Option<Duration> {
        let all = self.decisions.iter_mut();
        let mut removed = all.filter(|(key, it)| !it.has_container && !wanted.contains(*key));
        removed.find_map(|(_, it)| it.claim.upgraded.take())
    }
}

impl Claim {
    fn continue_from(&mut self, earlier: &Self) {
        self.standing = earlier.standing;
        self.since = earlier.since;
        self.upgraded = earlier.upgraded;
    }
}

fn occasion(want: &Want, earlier: Option<&Decision>, is_vacant: bool) -> Occasion {
    let Some(earlier) = earlier else {
        return match want.is_from_upgrade {
            true => Occasion::Upgrade,
            false => Occasion::Request(Standing::Later),
        };
    };
    let services = &want.facts.claim.services;
    let has_new_label = !services.is_empty() && *services != earlier.claim.services;
    let is_new_container = want.facts.container_id != earlier.container_id;
    match earlier.claim.standing {
        refusal if earlier.is_successor && is_vacant && want.is_running => {
            Occasion::Request(refusal)
        }
        Standing::Holds if !earlier.has_container => Occasion::Request(Standing::Displaced),
        Standing::Displaced if is_new_container => Occasion::Request(Standing::Displaced),
        Standing::Later if has_new_label => Occasion::Request(Standing::Later),
        Standing::Holds | Standing::Displaced | Standing::Later | Standing::Reserves => {
            Occasion::Review
        }
    }
}

/// Sets the result of a claim of the host `me`.
fn judge(
    (me, claim): (&NodeId, &mut Claim),
    occasion: Occasion,
    holders: &[(&NodeId, &Claim)],
    now: Duration,
) {
    let mut others = holders.iter().map(|(_, it)| *it);
    let standing = match occasion {
        Occasion::Upgrade => {
            claim.upgraded = Some(now);
            Standing::Holds
        }
        Occasion::Request(_) if others.all(|it| claim.may_join(it)) => Standing::Holds,
        Occasion::Request(refusal) => refusal,
        Occasion::Review if claim.holds() => {
            // Another host had the name too when it was upgraded.
            let mut upgrades = others.filter_map(|it| it.upgraded);
            claim.upgraded = claim.upgraded.or(upgrades.find(|it| claim.since <= *it));
            let own = (claim.since, me, &claim.container);
            let mut rivals = holders.iter().filter(|(_, it)| !claim.may_join(it));
            match rivals.any(|(host, it)| (it.since, *host, &it.container) < own) {
                false => return,
                true if now < claim.since + SPREAD => Standing::Later,
                true => Standing::Displaced,
            }
        }
        // The holders have got the label too.
        Occasion::Review if !holders.is_empty() && others.all(|it| claim.is_replica_of(it)) => {
            Standing::Holds
        }
        Occasion::Review => return,
    };
    claim.standing = standing;
    claim.since = now;
    claim.upgraded.take_if(|_| standing != Standing::Holds);
}
