//! Publishes the keys of this host, passes those of the others to its WireGuard device, and keeps revoked hosts out.
//!
//! Every host stores all records. So an agent that restarts knows its peers, also while no other agent runs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::time::Duration;

use networkdb::internal::identity::Attestation;
use networkdb::internal::node::{MemberState, MemberStatus, WatchFilter};
use networkdb::internal::{LamportTime, NetworkDb, NodeTag};
use networkdb::{Closed, GossipKey, Key, Keyring, NodeId, TableName, WriteError};
use overlay_sync::kernel::wireguard::{Config, WireGuardError};
use overlay_sync::pace::calm_factor;
use overlay_sync::relay::Topology;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::error;

use super::Membership;
use super::bootstrap::encrypts_new_networks;
use super::join::View;
use super::life::lives;
use crate::definitions::NetworkDefinition;
use crate::fault::report;
use crate::fault::{Fault, Subject, codes};
use crate::peers::{self, Candidate, Selection, Statement, Tunnel};
use crate::sites::{self, Neighbour, Site};
use crate::tables::{NETWORKS, SECURITY, each_record, table, table_name};

/// Table of the attestations, by the tags of their nodes.
pub(super) const KEYS: &str = "keys";

/// Start of the keys of revoked hosts. The tag of the node follows.
const REVOKED: &str = "revoked/";

/// Purpose of the key that is derived from that of the node.
const WIREGUARD: &str = "wireguard";

/// Interval between two checks while nothing changes, and after one that has failed.
const PERIOD: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The hosts that were removed for good.
#[derive(Clone, Debug, Default)]
pub struct Revocations(BTreeMap<String, Revoked>);

/// Value of the record of a revoked host.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct Revoked {
    address: Option<IpAddr>,
}

/// State of the task.
struct Keeper {
    membership: Membership,
    tunnel: Option<Tunnel>,
    selection: Selection,
    view: View,
    /// The records that were checked, because a signature takes some time.
    checked: BTreeMap<Key, (Vec<u8>, Option<Attestation>)>,
    /// The keyring with which a revoked host keeps away from the others.
    isolation: Option<Keyring>,
    /// The knock of a host stands for its record.
    has_introductions: bool,
}

impl Revocations {
    /// Returns the hosts that a node knows to be revoked.
    #[must_use]
    pub fn read(db: &NetworkDb) -> Self {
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

    /// Returns true if a node is revoked.
    #[must_use]
    pub fn contains(&self, node: &NodeId) -> bool {
        self.has_tag(node.tag())
    }

    pub(super) fn has_tag(&self, tag: NodeTag) -> bool {
        !self.0.is_empty() && self.0.contains_key(&tag.to_string())
    }

    /// Returns true if a revoked host had an address.
    #[must_use]
    pub fn had_address(&self, address: IpAddr) -> bool {
        self.0.values().any(|it| it.address == Some(address))
    }
}

impl Membership {
    /// Returns what a node has signed about its keys.
    #[must_use]
    pub fn attestation(&self, node: NodeTag) -> Option<Attestation> {
        let entry = table(&self.0.node, KEYS).get(&node.to_string()).ok()??;
        decode(&self.0.node, &entry.key, &entry.value)
    }

    /// Returns whether a host had the primary gossip key of this one when it last published its keys; `None` if that is not known.
    pub(crate) fn had_own_key(&self, host: &NodeId) -> Option<bool> {
        let keyring = self.0.node.keyring().borrow().clone()?;
        Some(self.attestation(host.tag())?.proves(keyring.primary()))
    }

    /// Returns the addresses that the revoked hosts had.
    pub fn revoked_addresses(&self) -> impl Iterator<Item = IpAddr> {
        Revocations::read(&self.0.node)
            .0
            .into_values()
            .filter_map(|it| it.address)
    }

    /// Revokes the key of a host's node. The host still has the gossip key, with which it can become another node.
    pub async fn revoke(&self, node: &NodeId, address: Option<IpAddr>) -> Result<(), WriteError> {
        let key = format!("{REVOKED}{}", node.tag());
        let value = serde_json::to_vec(&Revoked { address }).expect("an address is JSON");
        table(&self.0.node, SECURITY)
            .put(&key, &value)
            .await
            .map(drop)
    }

    /// Publishes the keys of this host, and configures its WireGuard device, which listens at the given address. Ends when the node
    /// stops.
    pub(super) async fn serve_keys(self) -> Result<(), Closed> {
        let db = self.0.node.clone();
        let (mut keys, mut keyring) = (table(&db, KEYS).mirror("").await?, db.keyring());
        let mut security = table(&db, SECURITY).mirror("").await?;
        let mut networks = table(&db, NETWORKS).mirror("").await?;
        let only_members = WatchFilter {
            network: None,
            table: TableName::new("_no-table").ok(),
            members: true,
        };
        let mut members = db.watch(only_members).await?;
        let mut site = self.0.sites.own.subscribe();
        let mut observed = self.0.tunnels.get().map(|it| it.device.observed());
        let tunnel = self.0.tunnels.get().map(|it| {
            let endpoint = it.endpoint;
            let key = db.key().exchange_key(WIREGUARD).public();
            Tunnel { key, endpoint }
        });
        let mut keeper = Keeper {
            membership: self,
            tunnel,
            selection: Selection::default(),
            view: View::default(),
            checked: BTreeMap::new(),
            isolation: None,
            has_introductions: false,
        };
        loop {
            let ring = keyring.borrow_and_update().clone();
            let checked = keeper.check(ring).await;
            report(&keeper.membership.0.faults, "publish its key", &checked);
            let pause = match checked {
                // Introductions end by time.
                Ok(()) if keeper.has_introductions => PERIOD,
                Ok(()) => PERIOD * calm_factor(keeper.checked.len()),
                Err(_) => RETRY_PAUSE,
            };
            let observed = async { observed.as_mut()?.changed().await.ok() };
            tokio::select! {
                biased;
                changed = keys.changed() => changed?,
                changed = security.changed() => changed?,
                changed = networks.changed() => changed?,
                changed = keyring.changed() => changed.map_err(|_| Closed)?,
                _ = site.changed() => {}
                Some(()) = observed => {}
                event = members.next() => drop(event.ok_or(Closed)?),
                () = sleep(pause) => {}
            }
        }
    }
}

impl Keeper {
    async fn check(&mut self, keyring: Option<Keyring>) -> Result<(), WriteError> {
        let db = self.membership.0.node.clone();
        let (records, own) = (table(&db, KEYS), db.id().tag().to_string());
        // Without the table, all peers would seem to have left.
        let published = records.get(&own).map_err(|_| WriteError::Closed)?;
        let members = db.members().await.map_err(|_| WriteError::Closed)?;
        let revoked = Revocations::read(&db);
        let lives = lives(&db).await.map_err(|_| WriteError::Closed)?;
        let uptime = db.status().await.map_err(|_| WriteError::Closed)?.uptime;
        let introduced = self.membership.introductions(uptime);
        let times = self.read(&introduced);
        self.has_introductions = !introduced.is_empty();
        let is_introduced = |tag| introduced.iter().any(|it| it.0 == tag);
        // A host that was removed while it was cut off comes back with a knock.
        let ended = lives
            .iter()
            .filter(|(id, life)| life.has_ended() && !is_introduced(id.tag()));
        let ended: BTreeSet<NodeTag> = ended.map(|(id, _)| id.tag()).collect();
        let is_out = |tag| ended.contains(&tag) || revoked.has_tag(tag);
        self.configure(keyring.as_ref(), (&members, &times), is_out);
        let others = self.checked.values().filter_map(|it| it.1.as_ref());
        let has_more = |it: &Attestation, own: &Keyring| {
            it.key_count() > own.keys().count() && it.proves(own.primary())
        };
        let lags = others
            .filter(|it| !is_out(it.tag()))
            .any(|it| keyring.as_ref().is_some_and(|own| has_more(it, own)));
        self.membership
            .0
            .has_lagging_keys
            .store(lags, Ordering::Relaxed);
        if revoked.contains(db.id()) {
            return self.isolate(keyring).await;
        }
        let statement = Statement {
            wireguard: self.tunnel,
            site: self.view.own.clone(),
        };
        let statement = serde_json::to_vec(&statement).expect("numbers and an address are JSON");
        let value = db
            .key()
            .attest(&db.protocol().cluster, keyring.as_ref(), &statement);
        self.view.attestation.clone_from(&value);
        let view = &self.membership.0.sites.view;
        view.send_if_modified(|held| std::mem::replace(held, self.view.clone()) != *held);
        if published.is_none_or(|it| it.value != value) {
            records.unsynced().put(&own, &value).await?;
        }
        Ok(())
    }

    /// Checks the records, and the attestations that are `introduced` in their place. Returns their times.
    fn read(&mut self, introduced: &[(NodeTag, Vec<u8>)]) -> BTreeMap<Key, LamportTime> {
        let db = &self.membership.0.node;
        let (mut values, mut times) = (BTreeMap::new(), BTreeMap::new());
        for entry in table(db, KEYS).iter() {
            times.insert(entry.key.clone(), entry.full_version().time);
            values.insert(entry.key, entry.value);
        }
        for (tag, value) in introduced {
            values.insert(
                Key::new(tag.to_string()).expect("a short key"),
                value.clone(),
            );
        }
        let mut before = std::mem::take(&mut self.checked);
        for (key, value) in values {
            let same = before.remove(&key).filter(|it| it.0 == value);
            let checked = same.map_or_else(|| decode(db, &key, &value), |it| it.1);
            self.checked.insert(key, (value, checked));
        }
        // A host that was cut off may have taken a live one for dead. That one is about to publish its key again.
        let live = db.cluster_peers();
        before.retain(|key, _| {
            live.iter()
                .any(|it| it.id.tag().to_string() == key.as_str())
        });
        self.checked.append(&mut before);
        times
    }

    /// Passes the peers to the device.
    fn configure(
        &mut self,
        keyring: Option<&Keyring>,
        (members, times): (&[MemberStatus], &BTreeMap<Key, LamportTime>),
        is_out: impl Fn(NodeTag) -> bool,
    ) {
        let membership = self.membership.clone();
        let Some((wireguard, own)) = membership.device().zip(self.tunnel) else {
            return;
        };
        let db = &membership.0.node;
        let members: BTreeMap<_, _> = members.iter().map(|it| (it.id.tag(), it)).collect();
        let is_up = |tag| {
            matches!(
                members.get(&tag).map(|it| it.state),
                Some(MemberState::Alive | MemberState::Suspect)
            )
        };
        let candidates = self.checked.iter().filter_map(|(key, (_, attestation))| {
            let attestation = attestation.as_ref().filter(|it| !is_out(it.tag()))?;
            Some(Candidate {
                attestation,
                is_up: is_up(attestation.tag()),
                address: members
                    .get(&attestation.tag())
                    .and_then(|it| Some(it.addr?.ip())),
                time: times.get(key).copied().unwrap_or_default(),
            })
        });
        let mut topology = None;
        if let Some(keyring) = keyring {
            self.selection =
                peers::select(candidates, (db.id().tag(), own), keyring, &self.selection);
            topology = self.find_sites(own.endpoint, is_up);
        }
        let has_inner = topology.as_ref().is_some_and(Topology::has_inner);
        let has_networks = || {
            membership
                .known_networks()
                .iter()
                .any(NetworkDefinition::is_encrypted)
        };
        let is_needed = has_inner || encrypts_new_networks(db) || has_networks();
        let conflicts = self.selection.conflicts.iter().filter(|_| is_needed);
        let unable = has_inner.then(|| membership.unable(members.values().copied(), &self.view));
        let unable = unable
            .flatten()
            .map(|it| codes::inner_address_unreachable(it).of(subject()));
        let faults = conflicts
            .map(|it| conflict_fault(it, &members))
            .chain(unable);
        membership
            .0
            .faults
            .replace("wireguard", faults.map(|it| (it, Duration::ZERO)));
        let peers = self.selection.peers.values();
        let config = keyring.map(|_| Config {
            key: db.key().exchange_key(WIREGUARD),
            local: own.endpoint,
            peers: peers.map(|it| (it.key, it.endpoint)).collect(),
            is_needed,
            topology,
        });
        if config.is_none() || !membership.0.sites.is_held.load(Ordering::Relaxed) {
            wireguard.configure(config.ok_or(WireGuardError::NoGossipKey));
        }
    }

    /// Updates the view of the sites, and returns the topology.
    fn find_sites(
        &mut self,
        tunnel: SocketAddr,
        is_up: impl Fn(NodeTag) -> bool,
    ) -> Option<Topology> {
        let (me, known) = (self.membership.0.node.id().tag(), &self.selection.sites);
        let peers = self.selection.peers.iter().map(|(tag, it)| Neighbour {
            tag: *tag,
            tunnel: it.endpoint,
            is_up: is_up(*tag),
            site: known.get(tag).cloned(),
        });
        self.view.peers = peers.collect();
        let mut own: Site = self.membership.0.sites.own.borrow().clone()?;
        // The record of the last run has the number, and the endpoints at which hosts wait after a reboot of this one.
        if let Some(last) = self.view.own.take().or_else(|| known.get(&me).cloned()) {
            own.number = if own.is_inner {
                own.number
            } else {
                last.number
            };
            own.observed = last.observed;
        }
        own.observed
            .extend(self.membership.device()?.observed().borrow().clone());
        let peers = &self.view.peers;
        let is_kept = |ip: &IpAddr, at: &SocketAddr| {
            peers.iter().any(|it| it.tunnel.ip() == *ip)
                && sites::observes((me, &own), peers, at.ip())
        };
        own.observed = own
            .observed
            .iter()
            .filter(|(ip, at)| is_kept(ip, at))
            .map(|(ip, at)| (*ip, *at))
            .collect();
        let number = sites::number((me, &own), known.iter().map(|(tag, it)| (*tag, it)));
        match own.is_inner {
            true => self.view.next_number = Some(number).filter(|it| *it != own.number),
            false => own.number = number,
        }
        Some(sites::topology(
            (me, self.view.own.insert(own)),
            tunnel,
            peers,
        ))
    }

    /// Replaces the gossip keys of a revoked host by one that no other host has. It may have got a current token.
    async fn isolate(&mut self, keyring: Option<Keyring>) -> Result<(), WriteError> {
        if keyring.is_some() && keyring != self.isolation {
            error!("this host was removed from the cluster for good");
            let own = self.isolation.insert(Keyring::new(GossipKey::generate()));
            let replaced = self.membership.0.node.set_keyring(own.clone()).await;
            replaced.map_err(|Closed| WriteError::Closed)?;
        }
        Ok(())
    }
}

fn conflict_fault(conflict: &peers::Conflict, members: &BTreeMap<NodeTag, &MemberStatus>) -> Fault {
    let name = |tag: NodeTag| {
        let member = members.get(&tag);
        member.map_or_else(|| "a host that is down".to_owned(), |it| it.id.to_string())
    };
    let (claimant, holder) = (name(conflict.claimant), name(conflict.holder));
    codes::wireguard_claimed(claimant, holder, conflict.address).of(subject())
}

fn subject() -> Subject {
    Subject::Program("WireGuard".to_owned())
}

/// Decodes a record. Any member can write any key, so only the signature identifies the node.
fn decode(db: &NetworkDb, key: &Key, value: &[u8]) -> Option<Attestation> {
    let attestation = Attestation::decode(value, &db.protocol().cluster);
    attestation.filter(|it| it.tag().to_string() == key.as_str())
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
