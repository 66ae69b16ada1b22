//! After the faults: the cluster has to recover within a time limit.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::internal::engine::{MemberState, MemberStatus, NetworkTables};

use super::{Failure, World, count_visible, visible_in};
use crate::sim::Conditions;

/// Time limit for the nodes to agree after the faults.
const AGREE_WITHIN: Duration = Duration::from_secs(180);
/// Time in which the entries of a host that has stopped are hidden.
const HIDDEN_WITHIN: Duration = Duration::from_secs(6);
/// Interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl World {
    /// Ends all faults. Nodes that are down or have left the cluster stay so. Hosts of nodes that are down stop.
    pub fn end_faults(&mut self) -> Result<(), Failure> {
        let at = self.sim.elapsed().as_secs_f64();
        self.history.push(format!("# [{at:11.6}] faults end"));
        self.sim.heal();
        self.sim.set_conditions(Conditions::good());
        for node in 0..self.held.len() {
            self.sim.stop_host(node);
            self.sim.resume(node);
            self.check_step(node)?;
        }
        Ok(())
    }

    /// Checks all invariants after the faults: when the nodes agree, and again when all dead records have expired.
    ///
    /// Does nothing if forged bytes may have been accepted, because gossip was not encrypted.
    pub fn check_recovery(&mut self) -> Result<(), Failure> {
        let faults_ended = self.sim.elapsed();
        if self.is_tampered {
            return Ok(());
        }
        self.run_until("member lists are wrong", Self::check_members)?;
        self.run_until("attachments are wrong", Self::check_attachments)?;
        self.run_until("nodes do not agree", Self::check_agreement)?;
        if self.sim.has_data_path() && self.check_model(faults_ended).is_err() {
            // The entries of a host that has just stopped stay visible until it has missed its probes.
            self.run_for((faults_ended + HIDDEN_WITHIN).saturating_sub(self.sim.elapsed()))?;
        }
        self.check_model(faults_ended)?;
        let config = self.sim.config();
        let (reap, keep) = (config.reap_interval, config.node_reap_interval);
        let keep = keep + reap;
        self.run_for(keep * 3 / 2)?;
        self.run_until("dead records did not expire", Self::check_expiry)?;
        self.run_until("member lists are wrong", Self::check_members)?;
        self.run_until("nodes do not agree", Self::check_agreement)?;
        self.run_until("digests differ", Self::check_digests)?;
        self.run_for(reap / 2)?;
        if let Err((invariant, why)) = self.check_expiry() {
            return Err(self.failure(invariant, format!("dead records came back: {why}")));
        }
        self.check_model(faults_ended)
    }

    /// Runs until a condition holds; fails after a time limit.
    pub(super) fn run_until(
        &mut self,
        what: &str,
        holds: impl Fn(&Self) -> Result<(), (u8, String)>,
    ) -> Result<(), Failure> {
        let until = self.sim.elapsed() + AGREE_WITHIN;
        loop {
            let Err((invariant, why)) = holds(self) else {
                return Ok(());
            };
            if self.sim.elapsed() >= until {
                let what = format!("{what} after {AGREE_WITHIN:?}: {why}");
                return Err(self.failure(invariant, what));
            }
            self.run_for(POLL_INTERVAL)?;
        }
    }

    /// Returns the running members of the cluster.
    fn members(&self) -> Vec<usize> {
        let up = self.sim.up().into_iter();
        up.filter(|node| self.in_cluster[*node]).collect()
    }

    /// Returns the running members that are attached to a network.
    pub(super) fn attached(&self, network: usize) -> Vec<usize> {
        let members = self.members().into_iter();
        members
            .filter(|node| self.held[*node].contains_key(&network))
            .collect()
    }

    pub(super) fn check_members(&self) -> Result<(), (u8, String)> {
        let members = self.members();
        if self.sim.lists_exactly(&members) {
            return self.check_detector(&members);
        }
        let counts: Vec<(usize, usize)> = members
            .iter()
            .map(|node| (*node, self.sim.engine(*node).roster().members().len()))
            .filter(|(_, count)| *count != members.len())
            .take(8)
            .collect();
        let expected = members.len();
        let others: Vec<usize> = (0..self.held.len())
            .filter(|node| !members.contains(node))
            .collect();
        Err((
            6,
            format!(
                "{expected} are live, all but {others:?}, (node, members it lists): {counts:?}"
            ),
        ))
    }

    /// Checks that the failure detector of each member watches all others. Otherwise a failure would never be detected.
    fn check_detector(&self, members: &[usize]) -> Result<(), (u8, String)> {
        for node in members {
            let listed = self.sim.engine(*node).members();
            let mut others = listed.iter().filter(|it| it.id != *self.sim.id(*node));
            let is_unwatched =
                |it: &&MemberStatus| it.state == MemberState::Alive && it.incarnation.is_none();
            if let Some(MemberStatus { id, .. }) = others.find(is_unwatched) {
                return Err((6, format!("n{node} does not watch its member {id}")));
            }
        }
        Ok(())
    }

    fn check_attachments(&self) -> Result<(), (u8, String)> {
        for (network, name) in self.networks.iter().enumerate() {
            let attached = self.attached(network);
            let ids: Vec<_> = attached.iter().map(|node| self.sim.id(*node)).collect();
            for node in self.members() {
                let listed = self.sim.engine(node).roster().attached(name);
                if !listed.iter().eq(ids.iter().copied()) {
                    let why = format!("n{node} lists {listed:?} in {name}, expected {ids:?}");
                    return Err((1, why));
                }
            }
        }
        Ok(())
    }

    fn check_agreement(&self) -> Result<(), (u8, String)> {
        for network in 0..self.networks.len() {
            self.check_stored_agreement(network)?;
            let mut first: Option<(usize, BTreeMap<usize, _>)> = None;
            for node in self.attached(network) {
                let visible = visible_in(&self.held[node][&network].tables);
                match &first {
                    None => first = Some((node, visible)),
                    Some((other, theirs)) if *theirs != visible => {
                        let why = format!(
                            "net{network}: n{other} shows {theirs:?}, n{node} shows {visible:?}"
                        );
                        return Err((1, why));
                    }
                    Some(_) => {}
                }
            }
        }
        Ok(())
    }

    fn check_digests(&self) -> Result<(), (u8, String)> {
        for network in 0..self.networks.len() {
            let attached = self.attached(network).into_iter();
            let mut digests = attached.map(|node| self.held[node][&network].tables.digest());
            let first = digests.next();
            if digests.any(|digest| Some(digest) != first) {
                return Err((1, format!("nodes attached to net{network} differ")));
            }
        }
        let members = self.members().into_iter();
        let mut digests = members.map(|node| self.sim.engine(node).cluster_digest());
        let first = digests.next();
        if digests.any(|digest| Some(digest) != first) {
            return Err((1, "nodes know different nodes or attachments".to_owned()));
        }
        Ok(())
    }

    fn check_expiry(&self) -> Result<(), (u8, String)> {
        for network in 0..self.networks.len() {
            for node in self.attached(network) {
                let tables = &self.held[node][&network].tables;
                // Count only what nodes share. A node also keeps two times for each writer of lasting entries.
                let held: usize = tables.tables().iter().map(|table| table.len()).sum();
                let visible = count_visible(tables);
                if held != visible {
                    let dead = held - visible;
                    let first = first_dead(tables);
                    let why = format!("n{node} holds {dead} of net{network}, the first is {first}");
                    return Err((1, why));
                }
            }
        }
        let members = self.members();
        let attached = (0..self.networks.len()).map(|network| self.attached(network).len());
        let live = (members.len(), attached.sum::<usize>());
        for node in members {
            let known = self.sim.engine(node).cluster_records();
            if known != live {
                let why =
                    format!("n{node} knows {known:?} nodes and attachments, {live:?} are live");
                return Err((1, why));
            }
        }
        Ok(())
    }

    /// Compares all visible and all expected entries with the model.
    fn check_model(&mut self, faults_ended: Duration) -> Result<(), Failure> {
        let keep = self.sim.config().reap_interval;
        // Clocks may be 10 % fast, and suspended ones arbitrarily slow. A record is a few round trips older than its age.
        let age_max = if self.is_skewed {
            keep * 3 / 4
        } else {
            keep * 49 / 50
        };
        let since = faults_ended.saturating_sub(age_max);
        for network in 0..self.networks.len() {
            for node in self.attached(network) {
                let visible = visible_in(&self.held[node][&network].tables);
                for (key, (value, _)) in &visible {
                    if let Err(why) = self.model.check_visible(value, since) {
                        let what =
                            format!("n{node} shows {value:?} under net{network} k{key}, but {why}");
                        return Err(self.failure(2, what));
                    }
                }
            }
        }
        for (network, key) in self.model.keys() {
            let Some((hash, owner)) = self.model.expected(network, key) else {
                continue;
            };
            if self.sim.engine_if_up(owner).is_none() || !self.in_cluster[owner] {
                continue;
            }
            for node in self.attached(network) {
                let visible = visible_in(&self.held[node][&network].tables);
                if visible.get(&key).is_none_or(|(_, found)| *found != hash) {
                    let found = visible.get(&key);
                    let what = format!(
                        "n{owner} wrote net{network} k{key} last, n{node} shows {found:?} instead"
                    );
                    return Err(self.failure(3, what));
                }
            }
        }
        for node in self.sim.up() {
            self.check_watch(node)?;
            if self.sim.is_duplicate(node) {
                return Err(self.failure(
                    6,
                    format!("n{node} stopped because of a duplicate id that does not exist"),
                ));
            }
        }
        Ok(())
    }
}

/// Describes the first record that is not visible.
fn first_dead(tables: &NetworkTables) -> String {
    let mut dead = Vec::new();
    for table in tables.tables() {
        table.walk(|record| {
            if record.value().is_none() {
                let (key, version) = (record.key().to_owned(), record.version());
                dead.push(format!(
                    "{key} {version:?}, hidden: {}",
                    record.hidden_value().is_some()
                ));
            }
        });
    }
    dead.into_iter().min().unwrap_or_default()
}
