//! Publishes the keys of this host, passes those of the others to its WireGuard device, and keeps revoked hosts out.
//!
//! Every host stores all records. So an agent that restarts knows its peers, also while no other agent runs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use networkdb::internal::identity::Attestation;
use networkdb::internal::node::{MemberState, MemberStatus, WatchFilter};
use networkdb::internal::{NetworkDb, NodeTag};
use networkdb::{Closed, GossipKey, Key, Keyring, NodeId, TableName, WriteError};
use overlay_sync::kernel::wireguard::{Config, WireGuard, WireGuardError};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::{debug, error};

use super::life::lives;
use super::{Definitions, SECURITY, each_record, table, table_name};
use crate::definitions::NetworkDefinition;
use crate::fault::{Fault, Subject, codes};
use crate::life::Lives;
use crate::peers::{self, Candidate, Selection, Statement, Tunnel};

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
    definitions: Definitions,
    tunnel: Option<Tunnel>,
    selection: Selection,
    /// The records that were checked, because a signature takes some time.
    checked: BTreeMap<Key, (Vec<u8>, Option<Attestation>)>,
    /// The keyring with which a revoked host keeps away from the others.
    isolation: Option<Keyring>,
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
        !self.0.is_empty() && self.0.contains_key(&node.tag().to_string())
    }

    /// Returns true if a revoked host had an address.
    #[must_use]
    pub fn had_address(&self, address: IpAddr) -> bool {
        self.0.values().any(|it| it.address == Some(address))
    }
}

impl Definitions {
    /// Returns the WireGuard device of this host, `None` without a data path.
    #[doc(hidden)]
    #[must_use]
    pub fn wireguard(&self) -> Option<&WireGuard> {
        self.wireguard.get()
    }

    /// Returns what a node has signed about its keys.
    #[doc(hidden)]
    #[must_use]
    pub fn attestation(&self, node: NodeTag) -> Option<Attestation> {
        let entry = table(&self.node, KEYS).get(&node.to_string()).ok()??;
        decode(&self.node, &entry.key, &entry.value)
    }

    /// Returns whether a host had the primary gossip key of this one when it last published its keys; `None` if that is not known.
    pub(super) fn had_own_key(&self, host: &NodeId) -> Option<bool> {
        let keyring = self.node.keyring().borrow().clone()?;
        Some(self.attestation(host.tag())?.proves(keyring.primary()))
    }

    /// Revokes the key of a host's node. The host still has the gossip key, with which it can become another node.
    #[doc(hidden)]
    pub async fn revoke(&self, node: &NodeId, address: Option<IpAddr>) -> Result<(), WriteError> {
        let key = format!("{REVOKED}{}", node.tag());
        let value = serde_json::to_vec(&Revoked { address }).expect("an address is JSON");
        table(&self.node, SECURITY)
            .put(&key, &value)
            .await
            .map(drop)
    }

    /// Publishes the keys of this host, and configures its WireGuard device, which listens at the given address. Ends when the node
    /// stops.
    #[doc(hidden)]
    pub async fn serve_keys(self, device: Option<(WireGuard, SocketAddr)>) -> Result<(), Closed> {
        let db = self.node.clone();
        let (mut keys, mut keyring) = (table(&db, KEYS).mirror("").await?, db.keyring());
        let mut security = table(&db, SECURITY).mirror("").await?;
        let mut networks = self.watch_networks().await?;
        let only_members = WatchFilter {
            network: None,
            table: TableName::new("_no-table").ok(),
            members: true,
        };
        let mut members = db.watch(only_members).await?;
        let tunnel = device.map(|(wireguard, endpoint)| {
            self.wireguard.get_or_init(|| wireguard);
            let key = db.key().exchange_key(WIREGUARD).public();
            Tunnel { key, endpoint }
        });
        let mut keeper = Keeper {
            definitions: self,
            tunnel,
            selection: Selection::default(),
            checked: BTreeMap::new(),
            isolation: None,
        };
        loop {
            let ring = keyring.borrow_and_update().clone();
            let checked = keeper.check(ring).await;
            let checked = checked
                .inspect_err(|error| debug!(%error, "could not keep the keys; trying again"));
            tokio::select! {
                biased;
                changed = keys.changed() => changed?,
                changed = security.changed() => changed?,
                changed = networks.changed() => changed?,
                changed = keyring.changed() => changed.map_err(|_| Closed)?,
                event = members.next() => drop(event.ok_or(Closed)?),
                () = sleep(if checked.is_ok() { PERIOD } else { RETRY_PAUSE }) => {}
            }
        }
    }
}

impl Keeper {
    async fn check(&mut self, keyring: Option<Keyring>) -> Result<(), WriteError> {
        let db = self.definitions.node.clone();
        let (records, own) = (table(&db, KEYS), db.id().tag().to_string());
        // Without the table, all peers would seem to have left.
        let published = records.get(&own).map_err(|_| WriteError::Closed)?;
        let members = db.members().await.map_err(|_| WriteError::Closed)?;
        let revoked = Revocations::read(&db);
        let lives = lives(&db).await.map_err(|_| WriteError::Closed)?;
        self.configure(keyring.as_ref(), (&members, &lives), &revoked);
        if revoked.contains(db.id()) {
            return self.isolate(keyring).await;
        }
        let statement = Statement {
            wireguard: self.tunnel,
        };
        let statement = serde_json::to_vec(&statement).expect("numbers and an address are JSON");
        let value = db
            .key()
            .attest(&db.protocol().cluster, keyring.as_ref(), &statement);
        if published.is_none_or(|it| it.value != value) {
            records.unsynced().put(&own, &value).await?;
        }
        Ok(())
    }

    /// Reads the records, and passes the peers to the device.
    fn configure(
        &mut self,
        keyring: Option<&Keyring>,
        (members, lives): (&[MemberStatus], &Lives),
        revoked: &Revocations,
    ) {
        let (definitions, db) = (&self.definitions, &self.definitions.node);
        let (mut before, mut times) = (std::mem::take(&mut self.checked), BTreeMap::new());
        for entry in table(db, KEYS).iter() {
            times.insert(entry.key.clone(), entry.full_version().time);
            let same = before.remove(&entry.key).filter(|it| it.0 == entry.value);
            let checked = same.map_or_else(|| decode(db, &entry.key, &entry.value), |it| it.1);
            self.checked.insert(entry.key, (entry.value, checked));
        }
        // A host that was cut off may have taken a live one for dead. That one is about to publish its key again.
        let live = db.cluster_peers();
        before.retain(|key, _| {
            live.iter()
                .any(|it| it.id.tag().to_string() == key.as_str())
        });
        times.extend(before.keys().map(|key| (key.clone(), Default::default())));
        self.checked.append(&mut before);
        let Some((wireguard, own)) = definitions.wireguard().zip(self.tunnel) else {
            return;
        };
        let members: BTreeMap<_, _> = members.iter().map(|it| (it.id.tag(), it)).collect();
        let ended = lives.iter().filter(|(_, life)| life.has_ended());
        let ended: BTreeSet<NodeTag> = ended.map(|(id, _)| id.tag()).collect();
        let candidates = self.checked.iter().filter_map(|(key, (_, attestation))| {
            let attestation = attestation.as_ref()?;
            let member = members.get(&attestation.tag());
            let state = member.map(|it| it.state);
            let is_out = ended.contains(&attestation.tag()) || revoked.0.contains_key(key.as_str());
            (!is_out).then(|| Candidate {
                attestation,
                is_up: matches!(state, Some(MemberState::Alive | MemberState::Suspect)),
                address: member.and_then(|it| Some(it.addr?.ip())),
                time: times[key],
            })
        });
        let has_networks = || {
            definitions
                .known_networks()
                .iter()
                .any(NetworkDefinition::is_encrypted)
        };
        if let Some(keyring) = keyring {
            let own = (db.id().tag(), own);
            self.selection = peers::select(candidates, own, keyring, &self.selection);
        }
        let is_needed = definitions.encrypts_new_networks() || has_networks();
        let conflicts = self.selection.conflicts.iter().filter(|_| is_needed);
        let faults = conflicts.map(|it| (conflict_fault(it, &members), Duration::ZERO));
        definitions.faults.replace("wireguard", faults);
        let peers = self.selection.peers.values();
        let config = keyring.map(|_| Config {
            key: db.key().exchange_key(WIREGUARD),
            local: own.endpoint,
            peers: peers.map(|it| (it.key, it.endpoint)).collect(),
            is_needed,
        });
        wireguard.configure(config.ok_or(WireGuardError::NoGossipKey));
    }

    /// Replaces the gossip keys of a revoked host by one that no other host has. It may have got a current token.
    async fn isolate(&mut self, keyring: Option<Keyring>) -> Result<(), WriteError> {
        if keyring.is_some() && keyring != self.isolation {
            error!("this host was removed from the cluster for good");
            let own = self.isolation.insert(Keyring::new(GossipKey::generate()));
            let replaced = self.definitions.node.set_keyring(own.clone()).await;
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
    codes::wireguard_claimed(claimant, holder, conflict.address)
        .of(Subject::Program("WireGuard".to_owned()))
}

/// Decodes a record. Any member can write any key, so only the signature identifies the node.
fn decode(db: &NetworkDb, key: &Key, value: &[u8]) -> Option<Attestation> {
    let attestation = Attestation::decode(value, &db.protocol().cluster);
    attestation.filter(|it| it.tag().to_string() == key.as_str())
}
