//! Claims: entries that are created with the consent of all nodes.
//!
//! A claim to the key `k1` by the node n3 has the key `k1/3`. Claims of two nodes to one key exclude each other. Their table is
//! stored, so a node knows the claims of the others after a restart.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use networkdb::internal::engine::{
    Answers, ConsentError, ConsentRule, Decision, RecordRef, RequestToken,
};
use networkdb::{Key, TableName, TableOptions};

use super::{Failure, World};
use crate::op::EntryRef;

/// Table of the claims.
const TABLE: &str = "claims";
/// Time by which the timeout of a request exceeds the detection time of its node, as the protocol specifies.
const BEYOND_DETECTION: Duration = Duration::from_secs(1);
/// Time by which a timer can be late, because the rate of its clock has changed after it was set.
const TIMER_ERROR: Duration = Duration::from_millis(100);
/// Time after which all other nodes know one that has started, was resumed or has attached.
const KNOWN_AFTER: Duration = Duration::from_secs(10);

/// A claim that was not answered yet.
#[derive(Debug)]
struct Pending {
    entry: EntryRef,
    value: Bytes,
    /// Start of the request, by the clock of its node.
    since: Instant,
    limit: Duration,
}

/// All claims.
#[derive(Debug, Default)]
pub(super) struct Claims {
    last: RequestToken,
    pending: BTreeMap<RequestToken, Pending>,
    /// Claims that all nodes have accepted, by their values.
    accepted: BTreeMap<Bytes, EntryRef>,
    /// Nodes may have taken running ones for failed, or were in a cluster of their own. Then both can get what they claim.
    pub was_partitioned: bool,
}

impl Claims {
    /// Forgets the claims of a node in one network or in all.
    pub(super) fn end(&mut self, node: usize, network: Option<usize>) {
        let is_other =
            |entry: &EntryRef| entry.node != node || network.is_some_and(|n| n != entry.network);
        self.accepted.retain(|_, entry| is_other(entry));
    }

    /// Expects no more answers of a node, because it has stopped, or because it was suspended and cannot know for how long.
    pub(super) fn interrupt(&mut self, node: usize) {
        self.pending.retain(|_, claim| claim.entry.node != node);
    }
}

fn table() -> TableName {
    let options = TableOptions::default().stored();
    TableName::with_options(TABLE, options).expect("a short name")
}

fn key_of(entry: EntryRef) -> Key {
    Key::new(format!("k{}/{}", entry.key, entry.node)).expect("a short name")
}

fn claimed(key: &str) -> Option<&str> {
    Some(key.split_once('/')?.0)
}

impl World {
    /// Sets the rule for claims on a node.
    pub(super) fn set_rule(&mut self, node: usize) {
        for network in &self.networks {
            let rule = ConsentRule::new(|new| {
                let is_other =
                    |(key, ..): &(Key, _, _)| claimed(key.as_str()) == claimed(new.key.as_str());
                match new.others().find(is_other) {
                    Some((key, ..)) => Decision::Reject(format!("{key} exists")),
                    None => Decision::Accept(Vec::new()),
                }
            });
            self.sim.with(node, |engine, _| {
                engine.set_consent_rule(network, &table(), rule);
            });
        }
    }

    pub(super) fn claim(&mut self, entry: EntryRef, value: u64) -> Result<(), String> {
        let name = (self.networks[entry.network].clone(), table(), key_of(entry));
        let value = Bytes::from(format!("w{value}"));
        self.claims.last += 1;
        let token = self.claims.last;
        let since = self.sim.local_time(entry.node);
        let detection = self.sim.with(entry.node, |engine, now| {
            engine.create_with_consent(name, value.clone(), token, now);
            engine.detection_time()
        });
        let claim = Pending {
            entry,
            value,
            since,
            limit: detection.ok_or("not running")? + BEYOND_DETECTION + TIMER_ERROR,
        };
        self.claims.pending.insert(token, claim);
        Ok(())
    }

    pub(super) fn release(&mut self, entry: EntryRef) -> Result<(), String> {
        let (network, key) = (&self.networks[entry.network], key_of(entry));
        let deleted = self.sim.with(entry.node, |engine, now| {
            engine.delete_entry(network, &table(), &key, now)
        });
        deleted
            .ok_or("not running")?
            .map_err(|error| error.to_string())?;
        self.sim.save(entry.node);
        self.claims.accepted.retain(|_, claimed| *claimed != entry);
        Ok(())
    }

    /// Returns the claims that all nodes have accepted.
    #[must_use]
    pub fn accepted_claims(&self) -> Vec<EntryRef> {
        self.claims.accepted.values().copied().collect()
    }

    /// Checks the claims of a node that have been answered, and that none takes too long.
    pub(super) fn check_claims(&mut self, node: usize) -> Result<(), Failure> {
        for (token, result) in self.sim.take_consents(node) {
            if let Some(claim) = self.claims.pending.remove(&token) {
                self.check_answer(&claim, &result)?;
            }
        }
        let now = self.sim.local_time(node);
        let is_late =
            |claim: &&Pending| claim.entry.node == node && claim.since + claim.limit < now;
        match self.claims.pending.values().find(is_late) {
            Some(&Pending { entry, limit, .. }) if self.sim.is_steady(node, limit) => {
                let what = format!("n{node} has no answer about {entry} after {limit:?}");
                Err(self.failure(12, what))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn check_answer(
        &mut self,
        claim: &Pending,
        result: &Result<Answers, ConsentError>,
    ) -> Result<(), Failure> {
        let entry = claim.entry;
        let outcome = match result {
            Ok(_) => "accepted".to_owned(),
            Err(error) => error.to_string(),
        };
        let at = self.sim.elapsed().as_secs_f64();
        let line = format!("# [{at:11.6}] n{} claimed {entry}: {outcome}", entry.node);
        self.history.push(line);
        if result.is_err() {
            return Ok(());
        }
        if !self.claims.was_partitioned
            && !self.is_tampered
            && let Some((witness, other)) = self.other_claim(entry)
        {
            let by = entry.node;
            let what = format!(
                "n{by} and n{} have {entry}, n{witness} knows both",
                other.node
            );
            return Err(self.failure(12, what));
        }
        self.sim.save(entry.node);
        self.claims.accepted.insert(claim.value.clone(), entry);
        Ok(())
    }

    /// Returns an accepted claim of another node to the same key, and a node that holds it and that all others know.
    fn other_claim(&self, entry: EntryRef) -> Option<(usize, EntryRef)> {
        let is_known = |node: &usize| {
            let held = self.held[*node].get(&entry.network);
            self.in_cluster[*node]
                && self.sim.is_steady(*node, KNOWN_AFTER)
                && held.is_some_and(|held| self.sim.elapsed() - held.since >= KNOWN_AFTER)
        };
        (0..self.held.len()).filter(is_known).find_map(|witness| {
            let held = self.held[witness][&entry.network].tables.table(&table())?;
            let mut found = None;
            held.walk(|record: &RecordRef<'_>| {
                let value = record.value().or(record.hidden_value());
                let accepted = value.and_then(|value| self.claims.accepted.get(value));
                let accepted =
                    accepted.filter(|other| other.key == entry.key && other.node != entry.node);
                found = found.or(accepted.copied());
            });
            Some((witness, found?))
        })
    }
}
