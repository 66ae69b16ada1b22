//! Replaces the gossip key on all members.
//!
//! The requests of a rotation are encrypted with the old key, which may be stolen. The new key is therefore encrypted
//! for each node separately, and this host is the first to make it the primary key. From then on, only hosts with the
//! new key can read or answer a request.
//!
//! Tests: `encryption/networks.bats`.

mod keys;
mod mismatch;
mod ring;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use networkdb::internal::engine::MemberState;
use networkdb::internal::identity::Attestation;
use networkdb::{Closed, GossipKey, NodeId, WriteError};
use tokio::time::sleep;
use tracing::info;

pub use self::keys::{KeyFile, Keys, Step};
pub use self::mismatch::Mismatch;
pub use self::ring::{Rank, Ring, TokenFit};
use crate::hosts::list::is_up;
use crate::hosts::membership::Revocations;

/// Number of times that a rotation begins again, because hosts have joined.
const RESTARTS_MAX: u32 = 2;

/// Time for messages under the old key to arrive.
const DRAIN_TIME: Duration = Duration::from_millis(500);

/// Hosts with their addresses.
pub type Members = BTreeMap<NodeId, Option<IpAddr>>;

/// Hosts, each with the reason for which it has failed.
pub type Reasons = BTreeMap<NodeId, String>;

/// The calls that a rotation needs from the program that runs it.
#[async_trait]
pub trait Caller: Sync {
    /// Sends each host its step concurrently, and returns their answers. This host can be among them.
    async fn ask(&self, steps: Vec<(NodeId, Step)>) -> Vec<(NodeId, Result<Vec<Rank>, String>)>;

    /// Returns a new gossip key.
    fn generate(&self) -> GossipKey;
}

/// Result of a rotation. Only the recipients have a valid key.
#[derive(Clone, Debug)]
pub struct Rotated {
    /// The hosts with the new key.
    pub recipients: Members,
    /// The hosts that are cut off until they get a new token.
    pub left_out: Members,
}

/// Why a rotation has not succeeded.
#[derive(Debug, thiserror::Error)]
pub enum RotationError {
    /// Nothing has changed, because these hosts cannot get a key.
    #[error("hosts cannot get a key: {0:?}")]
    Unfit(Reasons),
    /// The rotation has stopped halfway. All hosts still communicate, and the old key may still be valid.
    #[error("the rotation is not finished: {0:?}")]
    Unfinished(Reasons),
    /// The key is replaced, but these hosts have joined in the meantime and keep the old one.
    #[error("hosts have missed the rotation: {0:?}")]
    Missed(Members),
    /// Nothing has changed, because this host has not reached its cluster since it was new or lost its state. A
    /// rotation here would not invalidate the cluster's tokens.
    #[error("this host has not joined its cluster yet")]
    NotJoined,
    /// A removal cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The node is closed.
    #[error(transparent)]
    Closed(#[from] Closed),
}

/// The hosts that get the new key.
struct Recipients<'a> {
    caller: &'a dyn Caller,
    attestations: BTreeMap<NodeId, Attestation>,
}

impl Keys {
    /// Replaces the key, and revokes the `removed` hosts. With `is_forced`, hosts that cannot get the key are left out.
    pub async fn rotate(
        &self,
        caller: &dyn Caller,
        removed: &Members,
        is_forced: bool,
    ) -> Result<Rotated, RotationError> {
        if self.membership.awaits_cluster().await? {
            return Err(RotationError::NotJoined);
        }
        let mut restarts = 0;
        let first = self.db.cluster_peers();
        let (recipients, key) = loop {
            let (members, mut unfit) = self.members().await?;
            unfit.retain(|node, _| !removed.contains_key(node));
            let asked = members
                .keys()
                .filter(|it| !removed.contains_key(it) && !unfit.contains_key(it));
            let attested =
                asked.filter_map(|it| Some((it.clone(), self.membership.attestation(it.tag())?)));
            let attestations = attested.collect();
            let mut recipients = Recipients {
                caller,
                attestations,
            };
            let absent = unfit.clone();
            let generation = recipients.read(&mut unfit).await;
            if !unfit.is_empty() && (!is_forced || unfit.contains_key(self.db.id())) {
                return Err(RotationError::Unfit(unfit));
            }
            self.revoke_before(removed, generation).await?;
            let key = recipients
                .add(generation)
                .await
                .map_err(RotationError::Unfinished)?;
            let (now, down) = self.members().await?;
            // A host that has joined or returned in the meantime gets the key, too.
            let was_absent = |it: &NodeId| !members.contains_key(it) || absent.contains_key(it);
            let is_new = |it: &NodeId| {
                was_absent(it) && (!down.contains_key(it) || !members.contains_key(it))
            };
            if restarts == RESTARTS_MAX || !now.keys().any(is_new) {
                break (recipients, key);
            }
            recipients.withdraw(key).await;
            restarts += 1;
        };
        let replaced = recipients.replace(self.db.id(), key).await;
        replaced.map_err(RotationError::Unfinished)?;
        // Write the revocations again. Until now a removed host had a valid gossip key, and could have deleted its own.
        self.revoke(removed).await?;
        let mut all = self.members().await?.0;
        // Add the members that have no record, as happens if a host was cut off right after it joined.
        for member in self.db.members().await? {
            let was_up = first.iter().any(|it| it.id == member.id);
            if was_up && member.state != MemberState::Left && !removed.contains_key(&member.id) {
                all.entry(member.id)
                    .or_insert(member.addr.map(|it| it.ip()));
            }
        }
        let (recipients, left_out): (Members, Members) = all
            .into_iter()
            .partition(|(node, _)| recipients.attestations.contains_key(node));
        info!(
            recipients = recipients.len(),
            left_out = left_out.len(),
            removed = removed.len(),
            "gossip key rotated"
        );
        match left_out.is_empty() || is_forced {
            true => Ok(Rotated {
                recipients,
                left_out,
            }),
            false => Err(RotationError::Missed(left_out)),
        }
    }

    /// Revokes hosts that still have the current key. Before that, marks the rotation to `generation` as unfinished in
    /// the key file.
    async fn revoke_before(&self, removed: &Members, generation: u64) -> Result<(), WriteError> {
        if !removed.is_empty() {
            // An error is ignored here. If the file cannot be written, the next step reports that.
            let unfinished = Step::Withdraw(Rank { generation, id: 0 });
            drop(self.apply(unfinished, None).await);
        }
        self.revoke(removed).await
    }

    async fn revoke(&self, removed: &Members) -> Result<(), WriteError> {
        for (node, address) in removed {
            self.membership.revoke(node, *address).await?;
        }
        Ok(())
    }

    /// Returns all members, and the reasons why some cannot get a key.
    pub async fn members(&self) -> Result<(Members, Reasons), Closed> {
        let db = &self.db;
        let membership = &self.membership;
        // Waits for the records of hosts that have just started.
        drop(membership.require_fit().await?);
        let hosts = membership.hosts().await?;
        let revoked = Revocations::read(db);
        let mut members = Members::new();
        let mut unfit = Reasons::new();
        for member in db.members().await? {
            if is_up(&member) && !revoked.contains(&member.id) {
                members.insert(member.id, member.addr.map(|it| it.ip()));
            }
        }
        for node in members.keys() {
            let found = hosts.iter().find(|it| it.id == *node);
            let reason = match found {
                None => "it is no agent",
                Some(host) if host.is_outdated() => "its version is old, so upgrade it",
                Some(host) if !host.is_fit() => "its version is not known yet",
                Some(_) if membership.attestation(node.tag()).is_none() => {
                    "its key is not known yet"
                }
                Some(_) => continue,
            };
            unfit.insert(node.clone(), reason.to_owned());
        }
        for failed in hosts.iter() {
            if members.insert(failed.id.clone(), failed.address).is_none() {
                unfit.insert(failed.id.clone(), "it is down".to_owned());
            }
        }
        Ok((members, unfit))
    }
}

impl Recipients<'_> {
    /// Returns the generation of the next key. Moves the hosts that do not answer to `unfit`.
    async fn read(&mut self, unfit: &mut Reasons) -> u64 {
        let requests = self
            .attestations
            .keys()
            .map(|node| (node.clone(), Step::Read));
        let mut highest = 0;
        for (node, answer) in self.caller.ask(requests.collect()).await {
            match answer {
                Ok(ranks) => highest = ranks.iter().map(|it| it.generation).fold(highest, u64::max),
                Err(reason) => drop(unfit.insert(node, reason)),
            }
        }
        self.attestations
            .retain(|node, _| !unfit.contains_key(node));
        highest.saturating_add(1)
    }

    /// Adds a new key on all hosts.
    async fn add(&self, generation: u64) -> Result<Rank, Reasons> {
        let key = self.caller.generate();
        let rank = Rank::of(&key, generation);
        let add = |attestation: &Attestation| {
            // Sealing fails for a node with a weak public key. That node gets an empty text, and reports that it cannot
            // read the new key.
            let sealed = attestation.seal(key.to_base64().as_bytes());
            let sealed = sealed.unwrap_or_default();
            Step::Add { generation, sealed }
        };
        if let Err(hosts) = self.step(|_| true, add, None).await {
            self.withdraw(rank).await;
            return Err(hosts);
        }
        Ok(rank)
    }

    async fn withdraw(&self, rank: Rank) {
        // If this fails, the next rotation removes the leftover key.
        drop(self.step(|_| true, |_| Step::Withdraw(rank), None).await);
    }

    /// Promotes a key that all hosts have, and removes all other keys.
    async fn replace(&self, me: &NodeId, rank: Rank) -> Result<(), Reasons> {
        let promote = |_: &Attestation| Step::Promote {
            key: rank,
            recipients: self.attestations.keys().map(|it| it.tag().0).collect(),
        };
        self.step(|node| node == me, promote, None).await?;
        self.step(|node| node != me, promote, None).await?;
        sleep(DRAIN_TIME).await;
        self.step(|_| true, |_| Step::Finish(rank), Some(rank))
            .await
    }

    /// Runs a step on the selected hosts. If `only` is given, the step counts as failed on each host that has any other
    /// set of keys afterwards.
    async fn step(
        &self,
        is_selected: impl Fn(&NodeId) -> bool,
        step: impl Fn(&Attestation) -> Step,
        only: Option<Rank>,
    ) -> Result<(), Reasons> {
        let selected = self
            .attestations
            .iter()
            .filter(|(node, _)| is_selected(node));
        let requests = selected.map(|(node, it)| (node.clone(), step(it)));
        let answers = self.caller.ask(requests.collect()).await;
        let failed = answers
            .into_iter()
            .filter_map(|(node, answer)| match answer {
                Ok(ranks) if only.is_none_or(|only| ranks == [only]) => None,
                Ok(_) => Some((node, "another rotation has given it a key".to_owned())),
                Err(reason) => Some((node, reason)),
            });
        let failed: Reasons = failed.collect();
        if failed.is_empty() {
            Ok(())
        } else {
            Err(failed)
        }
    }
}
