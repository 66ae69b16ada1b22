//! Ends all faults, follows the remedies, and compares what the hosts say with what has happened.

use std::collections::BTreeSet;
use std::time::Duration;

use networkdb::NodeId;

use super::World;
use super::commands::Change;
use super::machine::EPHEMERAL;
use super::net::Resolver;
use super::remedies::Remedy;
use super::truth::is_memory;
use crate::agent::{entries, now};
use crate::check::check_upkeep;

/// Time in which hosts find each other and report what they see.
pub(super) const SETTLE: Duration = Duration::from_secs(20);

/// Time in which hosts find a path. They look for a host that is down once a minute.
const SEARCH_MAX: Duration = Duration::from_secs(150);

/// Time after that in which their findings become true. The slowest one waits 30 s.
const QUIET: Duration = Duration::from_secs(45);

/// Number of remedies after which all must be well, and two more for each machine.
const REMEDIES_MAX: usize = 14;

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
        self.invite_mistaken().await;
        self.provide_paths().await?;
        self.wait(SETTLE + EPHEMERAL).await?;
        for _ in 0..REMEDIES_MAX + 2 * self.size {
            let mut all = self.await_quiet().await?;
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
            let Some((remedy, place)) = all.pop_first() else {
                self.wait(SETTLE / 2).await?;
                if self
                    .running()
                    .any(|(_, it)| !it.findings().iter().all(is_memory))
                {
                    self.free_ports();
                    continue;
                }
                if self.check_members().await.is_err() {
                    // A key that belongs to no host is deleted after a minute.
                    self.wait(SETTLE * 4).await?;
                }
                self.check_members().await?;
                self.running()
                    .try_for_each(|(_, agent)| check_upkeep(&agent.definitions))?;
                return self.check_changes().await;
            };
            self.note(format_args!("{place} advises {remedy:?}"));
            self.disturbed = Some(now());
            self.mend(&place, remedy).await?;
        }
        Err("Y1: the remedies do not lead to good".to_owned())
    }

    /// Does what an invitation does on its issuer. Any host may be the only one that knows of the removal yet.
    async fn invite_mistaken(&self) {
        for (_, agent) in self.running() {
            for tag in &self.mistaken {
                // An agent that ends just now cannot write. A removal that stays fails the check of the members.
                drop(agent.definitions.membership.readmit(*tag).await);
            }
        }
    }

    /// Waits until a finding names a key or the hosts use all paths, and until their findings are true. Returns the remedies, each with
    /// the place that prints it.
    pub(super) async fn await_quiet(&mut self) -> Result<BTreeSet<(Remedy, String)>, String> {
        let (end, mut quiet_since) = (now() + SEARCH_MAX, None);
        loop {
            let all = self.run_status().await?;
            let paths = match all.first() {
                Some((remedy, _)) if *remedy < Remedy::Connect => Ok(()),
                Some(_) | None => self.check_paths().await,
            };
            match paths.map(|()| self.check_findings()) {
                Ok(Ok(())) => return Ok(all),
                Ok(Err(why)) if now() >= *quiet_since.get_or_insert(now()) + QUIET => {
                    return Err(why);
                }
                Ok(Err(_)) => {}
                Err(why) if now() >= end => return Err(why),
                Err(_) => {
                    quiet_since = None;
                    if now() + SEARCH_MAX / 2 > end {
                        self.free_ports();
                    }
                }
            }
            self.wait(SETTLE / 4).await?;
        }
    }

    /// Follows the manual, which advises to restart the routers that mislead.
    fn free_ports(&mut self) {
        for home in self.net.misleading_routers() {
            self.note(format_args!(
                "the router of home {home} is restarted to free its ports"
            ));
            self.net.restart_router(home, false);
            (self.freed, self.disturbed) = (Some(now()), Some(now()));
        }
    }

    /// Runs `status` on all hosts, and returns the remedies.
    async fn run_status(&mut self) -> Result<BTreeSet<(Remedy, String)>, String> {
        while self.running().any(|(_, it)| it.restart.lock().is_some()) {
            self.wait(SETTLE).await?;
        }
        let mut all = BTreeSet::new();
        for (place, agent) in self.running() {
            // An agent that ends just now keeps its last findings.
            drop(agent.monitor.ask(true).await);
            let group = self.group(place, |one, other| self.is_member(one, other));
            let apart = (group.len() < self.machines.len()).then_some(Remedy::Connect);
            let remedies = agent
                .findings()
                .into_iter()
                .flat_map(|it| Remedy::of(agent, &it));
            // The finding cannot know whether the other host runs. The operator can, and removes one that is dead.
            let remedies = remedies.filter(|it| {
                let runs = |ip| {
                    self.running()
                        .any(|(_, it)| it.db.advertised_addr().ip() == ip)
                };
                !matches!(it, Remedy::Relay(ip) if !runs(*ip))
                    // The operator gives no key to a revoked host.
                    && !matches!(it, Remedy::EitherToken(ip, _) if self.calls_revoked(place, Some(*ip)))
            });
            all.extend(remedies.chain(apart).map(|it| (it, place.clone())));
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
            if let Some((key, _)) = entries(&agent.db, "outages")
                .into_iter()
                .find(|it| it.1.is_some())
            {
                return Err(format!(
                    "Y2: {place} has an outage of {key}, and all hosts run"
                ));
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
