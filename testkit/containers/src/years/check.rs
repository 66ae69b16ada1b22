//! Ends all faults, follows the remedies, and compares what the hosts say with what has happened.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use libnetwork::cluster::rotation::Mismatch;
use libnetwork::membership::life::lives;
use networkdb::NodeId;

use super::World;
use super::commands::Change;
use super::machine::{Agent, EPHEMERAL};
use super::net::Resolver;
use crate::agent::{entries, now};
use crate::check::check_upkeep;

/// Time in which hosts find each other and report what they see.
pub(super) const SETTLE: Duration = Duration::from_secs(20);

/// Time in which hosts find a path. They look for a host that is down once a minute.
const SEARCH_MAX: Duration = Duration::from_secs(150);

/// Number of remedies after which all must be well.
const REMEDIES_MAX: usize = 20;

/// A finding of a host, in the order in which an operator mends them.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Finding {
    /// The second address has the token that the first one needs.
    Outdated(IpAddr, IpAddr),
    /// An unknown host has another key.
    Refused(IpAddr),
    /// It is in another group than a machine that runs, and no host of either knows where it reaches the other.
    Apart,
    /// It has seeds or has lost its tables, and knows no other host or only new ones.
    Alone,
    /// It has no path to another machine that runs.
    NoPath,
    Down(NodeId),
    Unfinished,
}

async fn findings(agent: &Agent) -> Result<Vec<Finding>, String> {
    let (db, own) = (&agent.db, agent.db.advertised_addr().ip());
    let status = db.status().await.map_err(|it| it.to_string())?;
    let lives = lives(db).await.map_err(|it| it.to_string())?;
    let mismatches = agent.keys.mismatches(&status.refused, &lives);
    let mismatches = mismatches.iter();
    if let Some((other, _)) = mismatches.clone().find(|it| *it.1 == Mismatch::Ours) {
        // The agent then reports nothing else.
        return Ok(vec![Finding::Outdated(own, *other)]);
    }
    let outdated = mismatches.map(|(other, mismatch)| match mismatch {
        Mismatch::Ours => Finding::Outdated(own, *other),
        Mismatch::Theirs => Finding::Outdated(*other, own),
    });
    let live = db.cluster_peers();
    let refused = status
        .refused
        .iter()
        .filter(|it| it.silent_for < Duration::from_secs(15));
    let refused = refused.filter(|node| live.iter().all(|it| it.addr.ip() != node.addr));
    let mut found: Vec<Finding> = outdated
        .chain(refused.map(|it| Finding::Refused(it.addr)))
        .collect();
    found.extend(lives.down().map(|(id, _)| Finding::Down(id.clone())));
    let membership = &agent.definitions.membership;
    let is_alone = lives.hosts().iter().count() == 1
        || membership.has_only_new_members()
        || membership.misses_lost_tables();
    found.extend(is_alone.then_some(Finding::Alone));
    found.extend(agent.keys.is_unfinished().then_some(Finding::Unfinished));
    Ok(found)
}

impl World {
    pub(super) async fn check(&mut self) -> Result<(), String> {
        self.heal();
        for place in self.machines.keys().cloned().collect::<Vec<_>>() {
            if !self.machines[&place].is_on {
                self.boot(&place, None).await?;
            }
            self.make_room(&place);
            self.net.set_resolver(self.host(&place), Resolver::Prompt);
        }
        self.has_mistaken = false;
        self.provide_paths().await?;
        self.wait(SETTLE + EPHEMERAL).await?;
        for _ in 0..REMEDIES_MAX {
            let mut all = self.await_paths().await?;
            if self
                .running()
                .all(|(_, it)| it.db.cluster_peers().len() == self.machines.len())
            {
                // The last of them may have become a member just now.
                if self.check_changes().await.is_err() {
                    self.wait(SETTLE).await?;
                }
                self.check_changes().await?;
            }
            let Some((finding, place)) = all.pop_first() else {
                self.wait(SETTLE / 2).await?;
                if self.check_members().await.is_err() {
                    // A key that belongs to no host is deleted after a minute.
                    self.wait(SETTLE * 4).await?;
                }
                self.check_members().await?;
                self.running()
                    .try_for_each(|(_, agent)| check_upkeep(&agent.definitions))?;
                return self.check_changes().await;
            };
            self.note(format_args!("{place} reports {finding:?}"));
            self.mend(&place, finding).await?;
        }
        Err("Y1: the remedies do not lead to good".to_owned())
    }

    /// Returns the findings as soon as one names a key, or the hosts use all paths.
    async fn await_paths(&mut self) -> Result<BTreeSet<(Finding, String)>, String> {
        let end = now() + SEARCH_MAX;
        loop {
            let all = self.findings().await?;
            if all.first().is_some_and(|it| it.0 < Finding::Apart) {
                return Ok(all);
            }
            match self.check_paths().await {
                Err(_) if now() < end => {
                    // That is the remedy of the manual.
                    for home in self
                        .net
                        .misleading_routers()
                        .into_iter()
                        .filter(|_| now() + SEARCH_MAX / 2 > end)
                    {
                        self.note(format_args!(
                            "the router of home {home} is restarted to free its ports"
                        ));
                        self.net.restart_router(home, false);
                        self.freed = Some(now());
                    }
                    self.wait(SETTLE / 4).await?;
                }
                checked => return checked.map(|()| all),
            }
        }
    }

    /// Returns the findings of all hosts, each with its place.
    async fn findings(&mut self) -> Result<BTreeSet<(Finding, String)>, String> {
        while self.running().any(|(_, it)| it.restart.lock().is_some()) {
            self.wait(SETTLE).await?;
        }
        let mut all = BTreeSet::new();
        for (place, agent) in self.running() {
            let is_apart = self
                .group(place, |one, other| self.is_member(one, other))
                .len()
                < self.machines.len();
            all.extend(is_apart.then(|| (Finding::Apart, place.clone())));
            let lacks_path = self.running().any(|(_, other)| agent.lacks_path_to(other));
            all.extend(lacks_path.then(|| (Finding::NoPath, place.clone())));
            all.extend(
                findings(agent)
                    .await?
                    .into_iter()
                    .map(|it| (it, place.clone())),
            );
        }
        Ok(all)
    }

    async fn check_changes(&self) -> Result<(), String> {
        for (place, agent) in self.running() {
            let faults = agent.definitions.faults.list(|_| true);
            for change in &self.changes {
                let is_named = |service: &String| {
                    faults
                        .iter()
                        .any(|it| format!("{it:?}").contains(&format!("{service:?}")))
                };
                let is_excused = match change {
                    Change::Port(service, ..) => is_named(service),
                    Change::Died(id, ..) | Change::Removed(id) => self.excused.contains(id.name()),
                    Change::Network(_) | Change::Label(_) => false,
                };
                if !is_excused && !change.is_in_effect(agent).await {
                    return Err(format!("Y3: {change:?} is not in effect on {place}"));
                }
            }
        }
        Ok(())
    }

    pub(super) async fn check_members(&self) -> Result<(), String> {
        let ids: BTreeSet<NodeId> = self.running().map(|(_, it)| it.db.id().clone()).collect();
        let tags: Vec<String> = ids.iter().map(|it| it.tag().to_string()).collect();
        for (place, agent) in self.running() {
            let hosts = agent
                .definitions
                .hosts()
                .await
                .map_err(|it| it.to_string())?;
            let listed: Vec<(&NodeId, bool)> = hosts.iter().map(|it| (&it.id, it.is_up)).collect();
            let expected: Vec<(&NodeId, bool)> = ids.iter().map(|it| (it, true)).collect();
            if listed != expected || ids.len() != self.machines.len() {
                return Err(format!("Y2: {place} lists {listed:?}, and {ids:?} run"));
            }
            for table in ["members", "keys", "hosts", "leases"] {
                let mut held = entries(&agent.db, table)
                    .into_iter()
                    .filter(|it| it.1.is_some());
                if let Some((key, _)) =
                    held.find(|(key, _)| tags.iter().all(|it| !key.ends_with(it)))
                {
                    return Err(format!("Y2: {place} has {key} in {table}, and {ids:?} run"));
                }
            }
        }
        Ok(())
    }
}
