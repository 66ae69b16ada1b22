//! Reads and writes the stored membership of hosts: who is a member, is down, or was removed. The rules are in
//! [`life`](crate::hosts::life).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use networkdb::RemovalError;
use networkdb::internal::engine::{Lookup, MemberState, MemberStatus, Store};
use networkdb::internal::{Node, NodeTag};
use networkdb::{Closed, Key, NetworkId, NodeId, NodeName, Raw, WriteError};
use tracing::info;

use super::decoded::DecodedHosts;
use super::keys::{KEYS, Revocations, revoke_until_invited};
use super::{Membership, records};
use crate::hosts::inventory;
use crate::hosts::life::{End, Facts, Life, Lives, Outage, Profile, Step};
use crate::model::claims;
use crate::model::tables::{
    cluster, delete_hidden, each_record, ignore_missing, lease_table, made, peer_table, table,
    table_name, tag_in,
};

/// Table with the profiles of the members, by node tag.
pub(super) const PROFILES: &str = "members";
/// Table with the reasons why former members are no longer members, by node tag.
pub(super) const ENDS: &str = "former-members";
/// Table with the start of the outage of each host that is down, by node tag.
pub(super) const OUTAGES: &str = "outages";

/// Longest wait until the live hosts know of a removal.
const SEEN_MAX: Duration = Duration::from_secs(2);

/// Why a host was not removed.
#[derive(Debug, thiserror::Error)]
pub enum RemoveError {
    /// The host is up, or its containers run.
    #[error(transparent)]
    Refused(#[from] RemovalError),
    /// No node has the id.
    #[error("no such host is known")]
    Unknown,
    /// The removal cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The node is closed.
    #[error(transparent)]
    Closed(#[from] Closed),
}

/// Returns the hosts that a node knows.
pub async fn lives(db: &Node) -> Result<Lives, Closed> {
    read(db, &mut DecodedHosts::default(), db.members().await?).await
}

/// Returns the `attached` nodes, and all other nodes that have entries in the tables. Each comes with its record and
/// its profile.
fn with_entries(
    db: &Node,
    decoded: &mut DecodedHosts,
    attached: Vec<NodeId>,
) -> BTreeMap<NodeId, Facts> {
    let mut all: BTreeMap<NodeId, Facts> = attached
        .into_iter()
        .map(|id| (id, Facts::default()))
        .collect();
    for id in failed_owners(db.store()) {
        all.entry(id).or_default().has_leases = true;
    }
    for (id, record) in decoded.each_record(db) {
        all.entry(id.clone()).or_default().record = Some(Arc::clone(record));
    }
    for (tag, profile, time) in decoded.profiles(db) {
        all.entry(NodeId::new(profile.node.clone(), tag))
            .or_default()
            .profile = Some((Arc::clone(profile), time));
    }
    all
}

/// Works like [`lives`], with a cache of the records.
pub(super) async fn read(
    db: &Node,
    decoded: &mut DecodedHosts,
    members: Vec<MemberStatus>,
) -> Result<Lives, Closed> {
    // Only attached nodes count as hosts, because a node that is not attached has no definitions and no addresses.
    let attached = db.attached_nodes(&cluster()).await?;
    let mut all = with_entries(db, decoded, attached);
    let mut keys: BTreeSet<NodeTag> = decoded.keys(db).keys().copied().collect();
    let mut ended = BTreeMap::new();
    let ends = table(db, ENDS);
    let revoked = Revocations::read(db);
    let tables = db.store().network(&cluster());
    if let Some(table) = tables.and_then(|it| it.table(&table_name(ENDS))) {
        table.walk(|record| ended.extend(tag_in(record.key()).zip(Key::new(record.key()).ok())));
    }
    for (id, facts) in &mut all {
        if let Some(key) = ended.get(&id.tag()) {
            let found = db.store().lookup(&cluster(), &table_name(ENDS), key);
            facts.is_restored = matches!(found, Lookup::Deleted);
            let end = ends.get(key.as_str()).ok().flatten();
            facts.end = end.map(|it| serde_json::from_slice(&it.value).unwrap_or(End::Removed));
        }
        facts.is_revoked = revoked.is_final(id.tag());
        facts.is_barred = revoked.may_return(id.tag());
        facts.has_key = keys.remove(&id.tag());
    }
    keys.extend(add_outages(db, &mut all));
    let mut hosts = all.iter_mut().peekable();
    for member in members {
        if member.state != MemberState::Left {
            keys.remove(&member.id.tag());
        }
        // The hosts and the members are both sorted by id, so one pass matches them.
        while hosts.next_if(|(id, _)| **id < member.id).is_some() {}
        if let Some((_, facts)) = hosts.next_if(|(id, _)| **id == member.id) {
            facts.member = Some(member);
        }
    }
    let expired = ends
        .iter()
        .filter_map(|it| match serde_json::from_slice(&it.value) {
            Ok(End::Expired { address }) => address,
            Ok(End::Removed | End::Replaced) | Err(_) => None,
        });
    let former = ends.iter().filter_map(|it| tag_in(it.key.as_str()));
    let lives = Lives::new(db.id().clone(), all, keys).with_former(former.collect());
    Ok(lives.with_expired(expired.collect()))
}

/// Adds the stored outages to the hosts in `all`. Returns the tags of the outages that belong to no known host.
fn add_outages(db: &Node, all: &mut BTreeMap<NodeId, Facts>) -> Vec<NodeTag> {
    let mut outages = BTreeMap::new();
    each_record(db.store(), &table_name(OUTAGES), "", |record, value| {
        outages.extend(tag_in(record.key()).zip(serde_json::from_slice(value).ok()));
    });
    for (id, facts) in all {
        facts.outage = outages.remove(&id.tag());
    }
    outages.into_keys().collect()
}

/// Deletes the profiles of the nodes named `name` that are not up.
pub(crate) async fn delete_profiles(db: &Node, name: &NodeName) -> Result<(), WriteError> {
    let profiles = table(db, PROFILES).unsynced();
    let live = db.cluster_peers();
    let is_dead = |key: &Key| {
        live.iter()
            .all(|it| Some(it.id.tag()) != tag_in(key.as_str()))
    };
    let dead: Vec<_> = profiles.iter().filter(|it| is_dead(&it.key)).collect();
    for entry in dead {
        if serde_json::from_slice::<Profile>(&entry.value).is_ok_and(|it| it.node == *name) {
            profiles.delete(entry.key.as_str()).await?;
        }
    }
    Ok(())
}

/// Ends the leases of some failed hosts, and their records. Returns the number of leases.
pub(crate) async fn end_leases_of(
    db: &Node,
    is_selected: impl Fn(&NodeId) -> bool,
) -> Result<usize, WriteError> {
    delete_hidden(db, &records::table(), &is_selected).await?;
    delete_hidden(db, &inventory::table_name(), &is_selected).await?;
    delete_hidden(db, &lease_table(), &is_selected).await
}

/// Returns the failed hosts that have leases.
pub(crate) fn failed_owners(store: &Store) -> BTreeSet<NodeId> {
    let mut owners = BTreeSet::new();
    if !store
        .network(&cluster())
        .is_some_and(|it| it.has_hidden_owners())
    {
        return owners;
    }
    each_record(store, &lease_table(), "", |record, _| {
        let owner = &record.owner().node;
        if record.hidden_value().is_some() && !owners.contains(owner) {
            owners.insert(owner.clone());
        }
    });
    owners
}

/// Returns the hosts whose agent is down but whose containers answer. Each comes with one network in which its
/// containers answer.
pub(super) fn forwarding(db: &Node, lives: &Lives) -> BTreeMap<NodeId, NetworkId> {
    let mut found = BTreeMap::new();
    if lives.down().next().is_some() {
        for network in db.networks() {
            // A visible entry of a host that is down proves that its containers answer. Otherwise the entry would be
            // hidden.
            db.walk(&network, &peer_table(), |_, _, owner| {
                if lives.of(owner) == Some(Life::Down) && !found.contains_key(owner) {
                    found.insert(owner.clone(), network.clone());
                }
            });
        }
    }
    found
}

impl Membership {
    /// Removes the nodes that have the id `name` and are not up, and frees their addresses. A host whose containers
    /// still answer is removed only if `is_forced` is true. A host without an expiry then stays out until it uses an
    /// invitation.
    pub async fn remove_host(&self, name: &NodeName, is_forced: bool) -> Result<(), RemoveError> {
        let db = &self.0.node;
        let lives = lives(&self.0.node).await?;
        let named = lives.iter().filter(|(id, _)| id.name() == name);
        let dead: Vec<&NodeId> = named
            .filter(|it| it.1 != Life::Member)
            .map(|it| it.0)
            .collect();
        let mut forwarding = forwarding(db, &lives).into_iter();
        if let Some((_, network)) = forwarding.find(|(id, _)| !is_forced && dead.contains(&id)) {
            let name = name.clone();
            return Err(RemovalError::Silent { name, network }.into());
        }
        match db.remove_failed(name, is_forced).await {
            // A live node with this name is no obstacle. It is the successor of the dead nodes, because a host that has
            // lost its state keeps its name.
            Err(RemovalError::Up { .. }) if !dead.is_empty() => {}
            removed => drop(removed?),
        }
        if dead.is_empty() && db.members().await?.iter().all(|it| it.id.name() != name) {
            return Err(RemoveError::Unknown);
        }
        for id in dead {
            if !lives.can_expire(id) {
                let address = lives.address_of(id).map(|it| it.ip());
                made(revoke_until_invited(db, id.tag(), address).await)?;
            }
            made(self.end_host(id, End::Removed, SEEN_MAX).await)?;
            made(self.sweep(id).await)?;
        }
        Ok(db.flush_to_disk().await?)
    }

    /// Stores that this host leaves permanently. Without this entry, hosts that are down now would later wait for this
    /// host.
    pub async fn end_own_life(&self) -> Result<(), WriteError> {
        self.change(|it| it.own.is_leaving = true).await;
        // The leases would end anyway, but only their tombstones keep other hosts from reusing the addresses soon.
        let leases = self
            .0
            .node
            .typed_table::<Raw>(&cluster(), &lease_table())
            .unsynced();
        let own = Vec::from_iter(leases.iter().filter(|it| it.owner == *self.0.node.id()));
        for lease in own {
            // The departure matters more than a tombstone.
            drop(leases.delete(lease.key.as_str()).await);
        }
        self.end_host(self.0.node.id(), End::Removed, SEEN_MAX)
            .await
    }

    pub(super) async fn make_step(&self, step: Step, lives: &Lives) -> Result<(), WriteError> {
        match step {
            Step::Describe(id, profile, _) => {
                let value = serde_json::to_vec(&profile).expect("texts and numbers are JSON");
                let profiles = table(&self.0.node, PROFILES).unsynced();
                profiles.put(&id.tag().to_string(), &value).await.map(drop)
            }
            Step::End(id, end, _) => self.end_host(&id, end, Duration::ZERO).await,
            Step::Restore(id) => {
                info!(node = %id, "a removed host has returned");
                self.delete_entry(ENDS, id.tag()).await
            }
            Step::BeginOutage(id, epoch, waited) => {
                let since = self.0.node.unix_time().saturating_sub(waited).as_secs();
                let value = serde_json::to_vec(&Outage { epoch, since }).expect("numbers are JSON");
                let outages = table(&self.0.node, OUTAGES).unsynced();
                outages.put(&id.tag().to_string(), &value).await.map(drop)
            }
            Step::EndOutage(id) => self.delete_entry(OUTAGES, id.tag()).await,
            Step::Forget(id) => {
                // The call removes all failed nodes with this name, so it is skipped if one of them still counts as
                // down. An error means that the node has just returned.
                if lives.down().all(|(other, _)| other.name() != id.name()) {
                    drop(self.0.node.remove_failed(id.name(), true).await);
                }
                Ok(())
            }
            Step::Sweep(id) => self.sweep(&id).await,
            Step::DeleteKey(tag) => {
                self.delete_entry(OUTAGES, tag).await?;
                self.delete_entry(KEYS, tag).await
            }
        }
    }

    /// Stores that a host is no longer a member. The entry lasts as long as a tombstone. Waits up to `wait` until the
    /// other hosts have seen the entry.
    async fn end_host(&self, id: &NodeId, end: End, wait: Duration) -> Result<(), WriteError> {
        let value = serde_json::to_vec(&end).expect("a text and an address are JSON");
        let ends = table(&self.0.node, ENDS);
        let keep = self.0.node.protocol().stored_reap_interval;
        let written = ends.put_for(&id.tag().to_string(), &value, keep).await?;
        info!(node = %id, ?end, "host is no longer a member");
        if !wait.is_zero() {
            // A timeout is ignored, because a slow host gets the entry later.
            drop(written.seen_by_all(wait).await);
        }
        Ok(())
    }

    async fn sweep(&self, id: &NodeId) -> Result<(), WriteError> {
        end_leases_of(&self.0.node, |owner| owner == id).await?;
        claims::delete_of(&self.0.node, id).await?;
        self.delete_entry(KEYS, id.tag()).await?;
        self.delete_entry(OUTAGES, id.tag()).await?;
        self.delete_entry(PROFILES, id.tag()).await
    }

    async fn delete_entry(&self, of: &str, tag: NodeTag) -> Result<(), WriteError> {
        let entries = table(&self.0.node, of).unsynced();
        ignore_missing(entries.delete(&tag.to_string()).await)
    }
}
