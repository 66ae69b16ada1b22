//! Replaces the gossip key on all members.
//!
//! The requests travel under the old key, which a thief can have. So the new key is sealed to each node, and this host promotes it
//! first: after that only its recipients can read a request, or answer one.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use agent::api::encryption::{RotatedHost, Rotation, RotationRequest};
use diagnostic::api::Problem;
use libnetwork::cluster::keys::Revocations;
use libnetwork::hosts::Capability;
use networkdb::internal::identity::Attestation;
use networkdb::internal::node::MemberState;
use networkdb::{GossipKey, NodeId};
use tokio::time::sleep;
use tracing::info;

use crate::directory::{self, list_hosts};
use crate::keys::{Rank, Step};
use crate::names::shown;
use crate::parts::Parts;
use crate::rpc::{Request, Rpc};

/// Time for messages under the old key to arrive.
const DRAIN_TIME: Duration = Duration::from_millis(500);

/// Members with their addresses.
type Members = BTreeMap<NodeId, Option<IpAddr>>;

/// The hosts that get the new key.
struct Recipients<'a> {
    rpc: &'a Rpc,
    attestations: BTreeMap<NodeId, Attestation>,
}

/// Replaces the key. On an error the cluster is whole, and the old key may still be valid.
pub(crate) async fn rotate(rpc: &Rpc, request: RotationRequest) -> Result<Rotation, Problem> {
    let parts = &rpc.parts;
    let read = parts.keys.apply(Step::Read, None).await;
    read.map_err(|reason| Problem::no_state_dir(format!("this agent cannot rotate: {reason}")))?;
    let (members, mut unfit) = members(parts).await?;
    let removed = find_removed(parts, &members, &request.remove)?;
    unfit.retain(|node, _| !removed.contains_key(node));
    let asked = members
        .keys()
        .filter(|it| !removed.contains_key(it) && !unfit.contains_key(it));
    let attested =
        asked.filter_map(|it| Some((it.clone(), parts.definitions.attestation(it.tag())?)));
    let attestations = attested.collect();
    let mut recipients = Recipients { rpc, attestations };
    let generation = recipients.read(&mut unfit).await;
    let listed: Vec<_> = unfit
        .iter()
        .map(|(node, why)| (node, why.clone()))
        .collect();
    if let Some(hosts) =
        list_hosts(&listed).filter(|_| !request.force || unfit.contains_key(parts.db.id()))
    {
        return Err(Problem::upgrade_needed(format!(
            "nothing has changed, because these members cannot get a new key: {hosts}. Start or upgrade them first. With --force \
             they are cut off until they join again with a new token"
        )));
    }
    let revoke = async || {
        for (node, address) in &removed {
            parts.definitions.revoke(node, *address).await?;
        }
        Ok::<(), Problem>(())
    };
    let mut rotation = Rotation::default();
    rotation.removed = describe(&removed, |_| true);
    revoke().await?;
    recipients.replace(parts.db.id(), generation).await.map_err(|hosts| {
        Problem::no_consent(format!(
            "the rotation is not finished, so earlier tokens and keys may still be valid: {hosts}. The cluster is whole; remove the \
             cause, and run: networkdb key rotate"
        ))
    })?;
    // Until now, a removed host could delete its record.
    revoke().await?;
    let is_recipient = |node: &NodeId| recipients.attestations.contains_key(node);
    rotation.recipients = describe(&members, is_recipient);
    // Hosts that have joined in the meantime are among them.
    rotation.left_out = describe(&self::members(parts).await?.0, |it| !is_recipient(it));
    info!(
        recipients = rotation.recipients.len(),
        left_out = rotation.left_out.len(),
        removed = removed.len(),
        "gossip key rotated"
    );
    Ok(rotation)
}

/// Returns all members, and the reasons why some cannot get a key.
async fn members(parts: &Parts) -> Result<(Members, BTreeMap<NodeId, String>), Problem> {
    let (db, definitions) = (&parts.db, &parts.definitions);
    // Waits for the records of hosts that have just started.
    drop(definitions.require(Capability::Encryption).await?);
    let (hosts, revoked) = (definitions.hosts().await?, Revocations::read(db));
    directory::update(hosts.clone().into(), &definitions.known_networks());
    let (mut members, mut unfit) = (Members::new(), BTreeMap::new());
    for member in db.members().await? {
        if matches!(member.state, MemberState::Alive | MemberState::Suspect)
            && !revoked.contains(&member.id)
        {
            members.insert(member.id, member.addr.map(|it| it.ip()));
        }
    }
    for node in members.keys() {
        let found = hosts.iter().find(|it| it.id == *node);
        let reason = match found.map(|it| it.capabilities.contains(Capability::Encryption.name())) {
            None => "it is no agent",
            Some(false) => "its version is old",
            Some(true) if definitions.attestation(node.tag()).is_none() => {
                "its key is not known yet"
            }
            Some(true) => continue,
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

/// Returns the members that names or ids mean.
fn find_removed(parts: &Parts, members: &Members, names: &[String]) -> Result<Members, Problem> {
    let (directory, mut removed) = (directory::current(), Members::new());
    for name in names {
        let id = match directory.find_hosts(name)[..] {
            [] => name.as_str(),
            [id] => id,
            ref ids => {
                let text = format!(
                    "several hosts have the name {}; use an id: {}",
                    shown(name),
                    ids.join(", ")
                );
                return Err(Problem::bad_request(text));
            }
        };
        let mut found = members.clone();
        found.retain(|node, _| node.as_str() == id);
        if found.is_empty() {
            let text = format!(
                "there is no host {}; `networkdb node ls` lists them. If a run that failed has removed it, leave out --remove",
                shown(name)
            );
            return Err(Problem::unknown_member(text));
        }
        removed.append(&mut found);
    }
    match removed.contains_key(parts.db.id()) {
        true => Err(Problem::member_up(
            "this host cannot remove itself; run the command on one that stays",
        )),
        false => Ok(removed),
    }
}

fn describe(members: &Members, is_selected: impl Fn(&NodeId) -> bool) -> Vec<RotatedHost> {
    let directory = directory::current();
    let selected = members.iter().filter(|(node, _)| is_selected(node));
    let hosts = selected.map(|(node, address)| {
        let mut host = RotatedHost::default();
        (host.node, host.address) = (node.to_string(), *address);
        host.name = directory.host(node.as_str()).to_owned();
        host
    });
    let mut hosts: Vec<RotatedHost> = hosts.collect();
    hosts.sort_by(|one, other| one.name.cmp(&other.name));
    hosts
}

impl Recipients<'_> {
    /// Returns the generation of the next key. Moves the hosts that do not answer to `unfit`.
    async fn read(&mut self, unfit: &mut BTreeMap<NodeId, String>) -> u64 {
        let requests = self
            .attestations
            .keys()
            .map(|node| (node, Request::Keys(Step::Read)));
        let mut highest = 0;
        for (node, answer) in self.rpc.ask_each::<Vec<Rank>>(requests.collect()).await {
            match answer {
                Ok(ranks) => highest = ranks.iter().map(|it| it.generation).fold(highest, u64::max),
                Err(reason) => drop(unfit.insert(node.clone(), reason)),
            }
        }
        self.attestations
            .retain(|node, _| !unfit.contains_key(node));
        highest.saturating_add(1)
    }

    /// Runs the steps. An error names the hosts that have failed.
    async fn replace(&self, me: &NodeId, generation: u64) -> Result<(), String> {
        let key = GossipKey::generate();
        let rank = Rank::of(&key, generation);
        let add = |attestation: &Attestation| {
            // A node with a weak key cannot read an empty text, and says so.
            let sealed = attestation.seal(key.to_base64().as_bytes());
            let sealed = sealed.unwrap_or_default();
            Step::Add { generation, sealed }
        };
        if let Err(hosts) = self.step(|_| true, add, None).await {
            // A key that stays is removed by the next rotation.
            drop(self.step(|_| true, |_| Step::Withdraw(rank), None).await);
            return Err(hosts);
        }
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

    /// Runs a step on some hosts. Afterwards they must have no other key than `only`, if that is given.
    async fn step(
        &self,
        is_selected: impl Fn(&NodeId) -> bool,
        step: impl Fn(&Attestation) -> Step,
        only: Option<Rank>,
    ) -> Result<(), String> {
        let selected = self
            .attestations
            .iter()
            .filter(|(node, _)| is_selected(node));
        let requests = selected.map(|(node, it)| (node, Request::Keys(step(it))));
        let answers = self.rpc.ask_each::<Vec<Rank>>(requests.collect()).await;
        let failed = answers
            .into_iter()
            .filter_map(|(node, answer)| match answer {
                Ok(ranks) if only.is_none_or(|only| ranks == [only]) => None,
                Ok(_) => Some((node, "another rotation has given it a key".to_owned())),
                Err(reason) => Some((node, reason)),
            });
        list_hosts(&failed.collect::<Vec<_>>()).map_or(Ok(()), Err)
    }
}
