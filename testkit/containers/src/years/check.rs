//! Ends all faults, follows the remedies, and compares what the hosts say with what has happened.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use libnetwork::cluster::rotation::{Mismatch, TokenFit};
use libnetwork::membership::life::lives;
use networkdb::NodeId;

use super::World;
use super::commands::Change;
use super::machine::{Agent, EPHEMERAL};
use super::net::Resolver;
use crate::agent::{entries, now};
use crate::check::check_upkeep;

/// Time in which hosts find each other and report what they see.
const SETTLE: Duration = Duration::from_secs(20);

/// Time in which hosts find a path. They look for a host that is down once a minute.
const SEARCH_MAX: Duration = Duration::from_secs(150);

/// Number of remedies after which all must be well.
const REMEDIES_MAX: usize = 16;

/// A finding of a host, in the order in which an operator mends them.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Finding {
    /// The second address has the token that the first one needs.
    Outdated(IpAddr, IpAddr),
    /// An unknown host has another key.
    Refused(IpAddr),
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
    let is_alone =
        lives.hosts().iter().count() == 1 || agent.definitions.membership.has_only_new_members();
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
        self.wait(SETTLE + EPHEMERAL).await?;
        for _ in 0..REMEDIES_MAX {
            let mut all = self.await_paths().await?;
            if self
                .running()
                .all(|(_, it)| it.db.cluster_peers().len() == self.machines.len())
            {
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

    /// Returns the findings as soon as one names a key or a missing cluster, or the hosts use all paths.
    async fn await_paths(&mut self) -> Result<BTreeSet<(Finding, String)>, String> {
        let end = now() + SEARCH_MAX;
        loop {
            let all = self.findings().await?;
            if all.first().is_some_and(|it| it.0 <= Finding::Alone) {
                return Ok(all);
            }
            match self.check_paths().await {
                Err(_) if now() < end => self.wait(SETTLE / 4).await?,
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

    async fn mend(&mut self, place: &str, finding: Finding) -> Result<(), String> {
        let issuers = self.token_issuers().await;
        let at = |ip| self.machine_at(ip, place, &issuers);
        let largest = self.running().filter(|(it, _)| *it != place);
        let largest = largest
            .max_by_key(|(it, agent)| (issuers.contains(*it), agent.db.cluster_peers().len()));
        let largest = largest.map(|(it, _)| it.clone()).expect("two machines run");
        match finding {
            Finding::Outdated(needs, has) => {
                let (needs, has) = (at(needs)?, at(has)?);
                let (token, _) = self.token(&has);
                // The refusal of an ended token tells the operator to try the other way.
                let is_ended =
                    self.machines[&needs].file.ring.lock().fit(&token) == TokenFit::Ended;
                let (needs, has) = if is_ended { (has, needs) } else { (needs, has) };
                if !self.join_again(&needs, &has).await? {
                    return Err(format!("Y1: {needs} refuses the token of {has}"));
                }
            }
            // These remedies leave it to the operator which host needs the token.
            Finding::Refused(other) => self.join_either(place, &at(other)?).await?,
            Finding::Alone => self.join_either(place, &largest).await?,
            Finding::NoPath => {
                let refusing = self
                    .machines
                    .iter_mut()
                    .find(|(_, it)| it.settings.relay == Some(false));
                let (other, machine) =
                    refusing.ok_or(format!("Y9: {place} has no path, although all hosts relay"))?;
                machine.settings.relay = Some(true);
                let other = other.clone();
                self.note(format_args!("{other} turns relays on"));
                self.restart_agent(&other, None).await?;
            }
            Finding::Down(id) => {
                let running = self.running().find(|(_, it)| *it.db.id() == id);
                if let Some((other, _)) = running {
                    return Err(format!(
                        "Y1: {place} only says that {other} is down, which runs"
                    ));
                }
                self.remove(place, &id).await?;
                return self.wait(Duration::from_secs(1)).await;
            }
            Finding::Unfinished => self.rotate_with(place, false).await?,
        }
        self.wait(SETTLE).await
    }

    /// Returns the machine that an address in a finding of `place` stands for. Of several behind one router, it is one with other keys.
    fn machine_at(
        &self,
        ip: IpAddr,
        place: &str,
        issuers: &BTreeSet<String>,
    ) -> Result<String, String> {
        let own = &self.machines[place];
        if ip == own.agent.db.advertised_addr().ip() {
            return Ok(place.to_owned());
        }
        let is_there = |place: &str| {
            let (host, gossip) = (
                self.host(place),
                self.machines[place].agent.db.advertised_addr(),
            );
            [
                gossip.ip(),
                self.net.address(host),
                self.net.outer_address(host),
            ]
            .contains(&ip)
        };
        let keys = own.file.ring.lock().lines();
        let there = self.machines.iter().filter(|(it, _)| is_there(it));
        let found = there.max_by_key(|(place, it)| {
            (
                it.file.ring.lock().lines() != keys,
                issuers.contains(*place),
            )
        });
        found
            .map(|(place, _)| place.clone())
            .ok_or(format!("Y1: no machine has {ip}"))
    }

    async fn join_either(&mut self, one: &str, other: &str) -> Result<(), String> {
        match self.join_again(one, other).await? || self.join_again(other, one).await? {
            true => Ok(()),
            false => Err(format!(
                "Y1: neither {one} nor {other} takes the token of the other"
            )),
        }
    }

    /// Runs `up --join` on a host with the token of another one. Returns false if either refuses.
    async fn join_again(&mut self, place: &str, member: &str) -> Result<bool, String> {
        let issuers = self.token_issuers().await;
        // If all members have died, the operator forces a token.
        if !issuers.is_empty() && !issuers.contains(member) {
            return Ok(false);
        }
        let (ring, mut seeds) = self.token(member);
        self.complete_seeds(place, &mut seeds);
        let machine = self.machines.get_mut(place).expect("a known place");
        let own = machine.file.ring.lock().clone();
        let fit = own.fit(&ring);
        match fit {
            TokenFit::Newer => *machine.file.ring.lock() = own.replaced_by(ring),
            TokenFit::Current => {}
            TokenFit::Ended | TokenFit::Foreign => return Ok(false),
        }
        machine.settings.seeds = seeds;
        self.note(format_args!("{place} joins {member} again: {fit:?}"));
        self.restart_agent(place, None).await.map(|()| true)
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
