//! Publishes the public keys of this host, verifies those of the other hosts, and keeps revoked hosts out.
//!
//! Every host stores all records, so a restarted agent knows its peers even while no other agent runs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use networkdb::internal::identity::Attestation;
use networkdb::internal::{LamportTime, Node, NodeTag};
use networkdb::{Closed, GossipKey, Keyring, NodeId, WriteError};
use serde::{Deserialize, Serialize};
use tracing::error;

use super::Membership;
use super::decoded::Held;
use super::owner::Owner;
use super::plan::KeyState;
use crate::hosts::peers::{Attested, Statement};
use crate::model::tables::{SECURITY, delete, each_record, table, table_name, tag_in};

/// Table of the attestations, by the tags of their nodes. An attestation is a host's signed statement of its keys.
pub(super) const KEYS: &str = "keys";

/// Prefix of the table key under which a revocation is stored. The tag of the revoked node follows.
const REVOKED: &str = "revoked/";

/// The hosts that were removed for good, or until they use an invitation.
#[derive(Clone, Debug, Default)]
pub struct Revocations(BTreeMap<String, Revoked>);

/// Value of the record of a revoked host.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct Revoked {
    address: Option<IpAddr>,
    /// The source addresses of the host's packets, if the host was behind a NAT.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    routers: BTreeSet<IpAddr>,
    /// True if an invitation lifts the revocation. See [`removal`](super::removal).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    may_return: bool,
}

/// A cache of the verified records of the table, because verifying a signature is slow.
#[derive(Debug, Default)]
pub(super) struct Attestations {
    all: BTreeMap<NodeTag, Checked>,
    /// The gossip keys against which the records were verified.
    keyring: Option<Keyring>,
}

#[derive(Debug)]
struct Checked {
    value: Arc<Vec<u8>>,
    attestation: Option<Attestation>,
    /// The attestation after comparing it with the gossip keys. `None` without an attestation or without gossip keys.
    attested: Option<Attested>,
    /// Time of its record.
    time: LamportTime,
}

/// The content of an attestation: a statement, and the gossip keys that it proves.
pub(super) type Signed = (Statement, Option<Keyring>);

impl Attestations {
    /// Reads and verifies the records. An attestation in `introduced` is used in place of its host's record.
    pub(super) fn read(
        &mut self,
        db: &Node,
        stored: &BTreeMap<NodeTag, Held<()>>,
        introduced: &[(NodeTag, Vec<u8>)],
        keyring: Option<&Keyring>,
    ) {
        if self.keyring.as_ref() != keyring {
            self.keyring = keyring.cloned();
            for it in self.all.values_mut() {
                it.attested = attested(it.attestation.as_ref(), keyring);
            }
        }
        let keys = stored.iter();
        let is_new =
            |tag, value: &Arc<Vec<u8>>| self.all.get(&tag).is_none_or(|it| it.value != *value);
        let mut times = BTreeMap::from_iter(keys.clone().map(|(tag, it)| (*tag, it.time)));
        let changed = keys.filter(|(tag, it)| is_new(**tag, &it.value));
        let mut changed =
            BTreeMap::from_iter(changed.map(|(tag, it)| (*tag, Arc::clone(&it.value))));
        for (tag, value) in introduced {
            let value = Arc::new(value.clone());
            times.entry(*tag).or_default();
            changed.remove(tag);
            changed.extend(is_new(*tag, &value).then_some((*tag, value)));
        }
        for (tag, value) in changed {
            let attestation = decode(db, tag, &value);
            let checked = Checked {
                value,
                attested: attested(attestation.as_ref(), keyring),
                attestation,
                time: LamportTime::default(),
            };
            self.all.insert(tag, checked);
        }
        let mut live = None;
        self.all.retain(|tag, it| {
            it.time = times.get(tag).copied().unwrap_or(it.time);
            // Keep the attestation of a live host even if its record is gone. Another host may have deleted that
            // record during a partition, and the live host is about to publish it again.
            times.contains_key(tag)
                || live
                    .get_or_insert_with(|| db.cluster_peers())
                    .iter()
                    .any(|it| it.id.tag() == *tag)
        });
    }

    pub(super) fn get(&self, tag: NodeTag) -> Option<&Attested> {
        self.all.get(&tag)?.attested.as_ref()
    }

    /// Returns the valid attestations, each with the time of its record.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Attested, LamportTime)> + Clone {
        let all = self.all.values();
        all.filter_map(|it| Some((it.attested.as_ref()?, it.time)))
    }
}

fn attested(attestation: Option<&Attestation>, keyring: Option<&Keyring>) -> Option<Attested> {
    Some(Attested::new(attestation?, keyring?))
}

impl Owner {
    /// Signs this host's tunnel and site again if the tunnel, the site or the gossip keys have changed. Returns whether
    /// the table has the current attestation.
    pub(super) fn sign(&mut self, last: &mut Option<Signed>) -> KeyState {
        let (db, map) = (&self.node, self.map());
        let keyring = db.keyring().borrow().clone();
        let own = db.id().tag().to_string();
        let Some(published) = table(db, KEYS)
            .get(&own)
            .ok()
            .filter(|_| map.keys.is_some())
        else {
            return KeyState::Current;
        };
        if map.lives().is_revoked(db.id()) {
            // A revoked host must not hold the cluster's gossip keys. Check that on each call, because the host can get
            // the keys again from a join token after it has isolated itself.
            let has_keys = keyring.is_some() && keyring != self.own.isolation;
            return if has_keys {
                KeyState::Revoked
            } else {
                KeyState::Current
            };
        }
        let statement = Statement {
            wireguard: self.own_tunnel(),
            site: map.site().cloned(),
        };
        let wanted = (statement, keyring);
        if last.as_ref() != Some(&wanted) {
            let json = serde_json::to_vec(&wanted.0).expect("numbers and an address are JSON");
            let cluster = &db.protocol().cluster;
            self.own.attestation = db.key().attest(cluster, wanted.1.as_ref(), &json);
            *last = Some(wanted);
        }
        match published.is_some_and(|it| it.value == self.own.attestation) {
            true => KeyState::Current,
            false => KeyState::Outdated,
        }
    }
}

impl Revocations {
    /// Returns the hosts that a node knows to be revoked.
    #[must_use]
    pub fn read(db: &Node) -> Self {
        let mut all = BTreeMap::new();
        each_record(
            db.store(),
            &table_name(SECURITY),
            REVOKED,
            |record, value| {
                let tag = record.key()[REVOKED.len()..].to_owned();
                all.insert(tag, serde_json::from_slice(value).unwrap_or_default());
            },
        );
        Self(all)
    }

    /// Returns true if no host is revoked.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if a node is revoked.
    #[must_use]
    pub fn contains(&self, node: &NodeId) -> bool {
        self.has_tag(node.tag())
    }

    pub(crate) fn has_tag(&self, tag: NodeTag) -> bool {
        self.get(tag).is_some()
    }

    /// Returns true if a node is revoked, and no invitation can lift that.
    #[must_use]
    pub fn is_final(&self, tag: NodeTag) -> bool {
        self.get(tag).is_some_and(|it| !it.may_return)
    }

    /// Returns true if a node is revoked until it uses an invitation.
    pub(crate) fn may_return(&self, tag: NodeTag) -> bool {
        self.get(tag).is_some_and(|it| it.may_return)
    }

    /// Returns the nodes for which [`Self::may_return`] is true.
    pub(super) fn returnable(&self) -> impl Iterator<Item = NodeTag> {
        let found = self.0.iter().filter(|it| it.1.may_return);
        found.filter_map(|it| tag_in(it.0))
    }

    fn get(&self, tag: NodeTag) -> Option<&Revoked> {
        (!self.0.is_empty()).then(|| self.0.get(&tag.to_string()))?
    }

    /// Returns the revoked nodes, each with the address that it had.
    pub(super) fn tags(&self) -> impl Iterator<Item = (NodeTag, Option<IpAddr>)> {
        self.0
            .iter()
            .filter_map(|(key, it)| Some((tag_in(key)?, it.address)))
    }

    /// Returns true if `address` belonged to a revoked host or to that host's NAT router.
    #[must_use]
    pub fn had_address(&self, address: IpAddr) -> bool {
        self.0
            .values()
            .any(|it| it.address == Some(address) || it.routers.contains(&address))
    }
}

impl Membership {
    /// Returns what a node has signed about its keys.
    #[must_use]
    pub(crate) fn attestation(&self, node: NodeTag) -> Option<Attestation> {
        let entry = table(&self.0.node, KEYS).get(&node.to_string()).ok()??;
        decode(&self.0.node, node, &entry.value)
    }

    /// Returns whether `host` had this host's primary gossip key when it last published its keys, or `None` if unknown.
    pub(crate) fn had_own_key(&self, host: &NodeId) -> Option<bool> {
        let keyring = self.0.node.keyring().borrow().clone()?;
        Some(self.attestation(host.tag())?.proves(keyring.primary()))
    }

    pub(super) async fn publish_key(&self) -> Result<(), WriteError> {
        let records = table(&self.0.node, KEYS).unsynced();
        let own = self.0.node.id().tag().to_string();
        records
            .put(&own, &self.map().own.attestation)
            .await
            .map(drop)
    }

    pub(super) async fn isolate(&self) -> Result<(), WriteError> {
        error!("this host was removed from the cluster for good");
        let keyring = Keyring::new(GossipKey::generate());
        let noted = keyring.clone();
        self.change(|it| it.own.isolation = Some(noted)).await;
        // Stop sending gossip, because the members cannot decrypt packets under the new random key. They tolerate such
        // packets only from the addresses that are stored in this host's revocation. If this host got another address
        // and kept sending, the members would report a host with a wrong gossip key.
        let muted = self.0.node.mute().await;
        let isolated = muted.and(self.0.node.set_keyring(keyring).await);
        isolated.map_err(|Closed| WriteError::Closed)
    }

    /// Revokes a node, so that no member accepts its identity again. The node's host still has the gossip key, so that
    /// host can join again as a new node.
    pub(crate) async fn revoke(
        &self,
        node: &NodeId,
        address: Option<IpAddr>,
    ) -> Result<(), WriteError> {
        // If the node was revoked before, keep the addresses of its NAT routers from that revocation. They cannot be
        // looked up again, because members stop publishing where the packets of a revoked host come from.
        let earlier = Revocations::read(&self.0.node)
            .0
            .remove(&node.tag().to_string());
        let mut routers = earlier.unwrap_or_default().routers;
        let map = self.map();
        let sites = map.iter().filter_map(|it| it.site.as_deref());
        routers.extend(sites.filter_map(|it| Some(it.observed.get(&address?)?.ip())));
        let revoked = Revoked {
            address,
            routers,
            may_return: false,
        };
        store(&self.0.node, node.tag(), &revoked).await
    }

    /// Lets a node return that is revoked until it uses an invitation. Does nothing for any other node.
    pub async fn readmit(&self, node: NodeTag) -> Result<(), WriteError> {
        let db = &self.0.node;
        match Revocations::read(db).may_return(node) {
            true => delete(&table(db, SECURITY), &format!("{REVOKED}{node}")).await,
            false => Ok(()),
        }
    }
}

/// Revokes a node until it uses an invitation, unless it is revoked already.
pub(super) async fn revoke_until_invited(
    db: &Node,
    node: NodeTag,
    address: Option<IpAddr>,
) -> Result<(), WriteError> {
    let revoked = Revoked {
        address,
        routers: BTreeSet::new(),
        may_return: true,
    };
    match Revocations::read(db).has_tag(node) {
        true => Ok(()),
        false => store(db, node, &revoked).await,
    }
}

async fn store(db: &Node, node: NodeTag, revoked: &Revoked) -> Result<(), WriteError> {
    let value = serde_json::to_vec(revoked).expect("addresses are JSON");
    let key = format!("{REVOKED}{node}");
    table(db, SECURITY).put(&key, &value).await.map(drop)
}

/// Decodes the attestation in `value`, which is stored under the node tag `tag`. Returns `None` unless the node with
/// that tag has signed it. This check is needed because any member can write an entry under the tag of another node.
fn decode(db: &Node, tag: NodeTag, value: &[u8]) -> Option<Attestation> {
    overlay_sync::model::work::count_decoded();
    let attestation = Attestation::decode(value, &db.protocol().cluster);
    attestation.filter(|it| it.tag() == tag)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::released::assert_kept;

    #[test]
    fn revocations_of_releases_are_read_whole() {
        assert_kept::<Revoked>("_cluster/security/revoked");
    }
}
