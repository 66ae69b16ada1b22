//! Reads and changes whether new networks are encrypted. The rules are in [`encryption_default`](crate::encryption_default).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use networkdb::internal::NetworkDb;
use networkdb::internal::engine::Store;
use networkdb::{Closed, NetworkId, NodeId, WriteError};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::encryption::encrypted_among;
use super::hosts::known_records;
use super::{Definitions, EncryptionError, SECURITY, each_record, table, table_name};
use crate::definitions::NetworkDefinition;
use crate::encryption_default::{Bootstrap, Exemptions, View};
use crate::hosts::HostRecord;

/// Key of the entry that exists while new networks are encrypted.
const DEFAULT: &str = "encrypted";

/// Its value. Release 0.1.2 writes an empty one, and neither writes nor deletes lists. So the lists count only with this one.
const HAS_LISTS: &[u8] = b"listed";

/// Start of the keys of the lists of [`Exemptions`]. The tag of the node follows.
const LISTS: &str = "plain/";

/// Time after which a live host without a record is one of release 0.1.1.
const RECORD_TIME: Duration = Duration::from_secs(2);

/// Longest wait for the address of a seed.
const LOOKUP_MAX: Duration = Duration::from_secs(1);

/// Pause between two looks while the tables arrive, and their number.
const PAUSE: Duration = Duration::from_millis(50);
const LOOKS: u32 = 100;

/// This host's knowledge of the setting.
#[derive(Debug)]
pub(super) struct Knowledge {
    pub(super) bootstrap: Bootstrap,
    /// The operator has turned encryption on, and the entry is not written yet.
    pub(super) wants_encryption: bool,
    /// The host has had the tables of the cluster in this run.
    has_tables: bool,
    /// It is new, and reaches only hosts without the tables.
    is_among_new: bool,
    /// Live hosts without a record, and the uptime at which each was first seen.
    unpublished: BTreeMap<NodeId, Duration>,
}

impl Knowledge {
    /// Continues from the stored record of this host.
    pub(super) fn resume(node: &NetworkDb) -> Self {
        let own = known_records(node).remove(node.id());
        Self {
            wants_encryption: own.as_ref().is_some_and(|it| it.wants_encryption),
            bootstrap: own
                .and_then(|it| it.bootstrap)
                .unwrap_or(Bootstrap::Searching),
            has_tables: false,
            is_among_new: false,
            unpublished: BTreeMap::new(),
        }
    }

    fn learn(&mut self) {
        (self.has_tables, self.bootstrap) = (true, Bootstrap::Done);
        self.is_among_new = false;
    }
}

impl Definitions {
    /// Declares that this host has lost its state. So it does not take its empty tables for those of a new cluster.
    #[doc(hidden)]
    pub fn note_lost_state(&self) {
        self.knowledge.lock().bootstrap = Bootstrap::Lost;
    }

    /// Returns true if this host has lost its state, no member has sent the tables, and its operator has not chosen to go on.
    #[doc(hidden)]
    #[must_use]
    pub fn misses_lost_tables(&self) -> bool {
        let known = self.knowledge.lock();
        known.bootstrap == Bootstrap::Lost && !known.wants_encryption
    }

    /// Returns true if this host is new and has members, none of them has the tables of a cluster, and no operator has chosen to go on.
    #[doc(hidden)]
    #[must_use]
    pub fn has_only_new_members(&self) -> bool {
        let is_among_new = self.knowledge.lock().is_among_new;
        // Without a gossip key it does not wait for the setting.
        is_among_new && self.node.keyring().borrow().is_some() && !self.encrypts_new_networks()
    }

    /// Returns false if a host that joins this one would be in no cluster, and the two could found one by mistake.
    #[doc(hidden)]
    pub async fn has_cluster(&self) -> Result<bool, Closed> {
        // The last host of a cluster looks new after an upgrade.
        Ok(!self.has_never_joined().await? || self.known_networks().iter().next().is_some())
    }

    /// Returns true if this host is new, and has reached none of its seeds.
    pub(super) async fn has_never_joined(&self) -> Result<bool, Closed> {
        self.check_tables().await?;
        Ok(self.knowledge.lock().bootstrap == Bootstrap::Searching
            && self.node.cluster_peers().len() <= 1)
    }

    /// Returns true if this host knows that every new network of the cluster is encrypted. See also
    /// [`Definitions::await_encryption_default`].
    #[must_use]
    pub fn encrypts_new_networks(&self) -> bool {
        encrypts_new_networks(&self.node)
    }

    /// Returns whether new networks are encrypted, or `None` if this host does not know. Waits up to 5 s for the tables of live hosts.
    pub async fn await_encryption_default(&self) -> Result<Option<bool>, EncryptionError> {
        self.attach().await?;
        let can_encrypt = self.node.keyring().borrow().is_some();
        let is_known = self.encrypts_new_networks() || !can_encrypt || self.await_tables().await?;
        let is_on = self.encrypts_new_networks();
        Ok((is_known || is_on).then_some(is_on))
    }

    /// Selects whether every new network of the cluster is encrypted. Existing ones stay as they are.
    ///
    /// A host that lacks the tables of its cluster stores `true`, and passes it on when it has them. It follows `false` only until
    /// it learns the setting of the cluster.
    pub async fn encrypt_new_networks(&self, is_on: bool) -> Result<(), EncryptionError> {
        self.attach().await?;
        self.await_tables().await?;
        let is_set = setting(self.node.store()).is_some();
        if is_on && !is_set {
            self.require_encryption().await?;
        } else if !is_on && is_set {
            table(&self.node, SECURITY).delete(DEFAULT).await?;
            self.delete_lists().await?;
        }
        if !is_on {
            self.knowledge.lock().learn();
        }
        self.knowledge.lock().wants_encryption = is_on;
        self.write_setting().await?;
        Ok(self.publish_host(self.node.status().await?).await?)
    }

    /// Follows the joining of this host, and then writes the entry that its operator has requested.
    pub(super) async fn keep_encryption_default(&self) -> Result<(), EncryptionError> {
        self.check_tables().await?;
        self.write_setting().await
    }

    async fn write_setting(&self) -> Result<(), EncryptionError> {
        let is_due = |it: &Knowledge| it.wants_encryption && it.has_tables;
        if !is_due(&self.knowledge.lock()) {
            return Ok(());
        }
        if setting(self.node.store()).is_none() {
            self.require_encryption().await?;
        }
        // While this host has waited for the records of the others, the entry may have arrived with an earlier list.
        if setting(self.node.store()).is_none() {
            self.delete_lists().await?;
            let list = Exemptions::new(self.known_networks().iter(), self.node.unix_time());
            let list = serde_json::to_vec(&list).expect("a number and texts are JSON");
            let entries = table(&self.node, SECURITY);
            let key = format!("{LISTS}{}", self.node.id().tag());
            entries.put(&key, &list).await?;
            entries.put(DEFAULT, &HAS_LISTS.to_vec()).await?;
        }
        self.knowledge.lock().wants_encryption = false;
        Ok(())
    }

    async fn delete_lists(&self) -> Result<(), WriteError> {
        let entries = table(&self.node, SECURITY);
        let keys: Vec<_> = entries.iter().map(|entry| entry.key).collect();
        for key in keys.iter().filter(|key| key.as_str().starts_with(LISTS)) {
            entries.delete(key.as_str()).await?;
        }
        Ok(())
    }

    /// Returns true as soon as this host has the tables of its cluster. Does not wait while it is alone.
    async fn await_tables(&self) -> Result<bool, Closed> {
        for _ in 0..LOOKS {
            let has_tables = self.check_tables().await?;
            if has_tables || self.node.cluster_peers().len() <= 1 {
                return Ok(has_tables);
            }
            sleep(PAUSE).await;
        }
        Ok(false)
    }

    async fn check_tables(&self) -> Result<bool, Closed> {
        if self.knowledge.lock().has_tables {
            return Ok(true);
        }
        let node = &self.node;
        let is_new = matches!(
            self.knowledge.lock().bootstrap,
            Bootstrap::Found | Bootstrap::Searching
        );
        let seeds = match is_new {
            true => self.other_seeds().await,
            false => Vec::new(),
        };
        let members = node.cluster_peers();
        let is_up = |addr: &SocketAddr| members.iter().any(|it| it.addr == *addr);
        let has_found_seeds = seeds.iter().all(|addrs| addrs.iter().any(is_up));
        let (hosts, uptime) = (self.hosts().await?, node.status().await?.uptime);
        let records = known_records(node);
        let sync = node.join_progress(&self.cluster).await;
        let mut known = self.knowledge.lock();
        known.bootstrap = match known.bootstrap {
            Bootstrap::Found | Bootstrap::Searching if has_found_seeds => Bootstrap::Found,
            Bootstrap::Found | Bootstrap::Searching => Bootstrap::Searching,
            kept @ (Bootstrap::Done | Bootstrap::Lost) => kept,
        };
        let attached = node.peers(&self.cluster);
        let others = members.iter().filter(|peer| peer.id != *node.id());
        let live = others.map(|peer| {
            let since = *known.unpublished.entry(peer.id.clone()).or_insert(uptime);
            let is_old = uptime >= since + RECORD_TIME;
            let is_attached = attached.iter().any(|it| it.id == peer.id);
            match (is_attached, records.get(&peer.id)) {
                (true, Some(record)) => record.bootstrap.unwrap_or(Bootstrap::Done),
                (true, None) if is_old => Bootstrap::Done,
                // Its agent may still be starting.
                (_, _) => Bootstrap::Searching,
            }
        });
        let view = View {
            live: live.collect(),
            own: known.bootstrap,
            has_seeds: !seeds.is_empty(),
            has_absent_hosts: hosts.iter().any(|host| !host.is_up),
            is_synced: sync.is_some_and(|sync| sync.is_done),
        };
        known.is_among_new = view.is_among_new();
        if view.has_tables() {
            known.learn();
        }
        Ok(known.has_tables)
    }

    /// Returns the addresses of each seed other than this host. One that does not resolve has none.
    async fn other_seeds(&self) -> Vec<Vec<SocketAddr>> {
        let (node, bound) = (&self.node, self.node.gossip_addr());
        // The name of a host often resolves to a loopback address there.
        let is_own = |addr: &SocketAddr| {
            let is_local = bound.ip().is_unspecified() && addr.ip().is_loopback();
            [bound, node.advertised_addr()].contains(addr)
                || is_local && addr.port() == bound.port()
        };
        let mut seeds = Vec::new();
        for seed in node.seeds() {
            let addrs = timeout(LOOKUP_MAX, node.resolve_member(&seed)).await;
            let mut addrs = addrs.ok().and_then(Result::ok).unwrap_or_default();
            let names_this_host = addrs.iter().any(is_own);
            if names_this_host {
                // One name can stand for all hosts. Those have the IP version of this one.
                let is_v4 = node.advertised_addr().is_ipv4();
                addrs.retain(|addr| !is_own(addr) && addr.is_ipv4() == is_v4);
            }
            seeds.extend((!names_this_host || !addrs.is_empty()).then_some(addrs));
        }
        seeds
    }

    /// Returns the plain networks that were created without knowing that the cluster encrypts.
    pub(super) fn wrongly_plain_networks(&self) -> BTreeSet<NetworkId> {
        let Some(list) = exemptions(self.node.store()) else {
            return BTreeSet::new();
        };
        let networks = self.known_networks();
        let plain = networks.iter().filter(|it| list.is_violated_by(it));
        plain.map(NetworkDefinition::id).collect()
    }

    /// Encrypts a network if it is one of those.
    pub(super) async fn correct_plain_network(&self, id: &NetworkId) -> Result<(), WriteError> {
        let find = || {
            let found = self.network_record(id.as_str()).ok();
            let list = exemptions(self.node.store())?;
            found.filter(|(_, network)| list.is_violated_by(network))
        };
        if find().is_none() {
            return Ok(());
        }
        // Its creator withdraws a proposal that a host has rejected.
        self.await_creation(&self.networks, id.as_str()).await;
        let hosts = self.hosts().await.map_err(|Closed| WriteError::Closed)?;
        while let Some((record, network)) = find() {
            let network = encrypted_among(network, &hosts);
            match self.networks.update_if(&record, &network.encode()).await {
                Ok(_) => {
                    warn!(network = %network.name, "a host that was cut off has created a plain network; it is now encrypted")
                }
                Err(WriteError::Changed { .. } | WriteError::Missing { .. }) => {
                    debug!(%id, "the network has changed; reading it again")
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Returns true if a node knows that every new network of the cluster is encrypted.
#[must_use]
pub fn encrypts_new_networks(node: &NetworkDb) -> bool {
    // A host that has the tables writes the entry itself.
    let counts = |(host, record): (NodeId, HostRecord)| {
        record.wants_encryption && (host == *node.id() || record.bootstrap != Some(Bootstrap::Done))
    };
    setting(node.store()).is_some() || known_records(node).into_iter().any(counts)
}

/// Returns why a new network is rejected. An old host proposes plain ones, and so does one that has just returned.
pub(super) fn objection(store: &Store, new: &NetworkDefinition) -> Option<String> {
    let text = "all new networks of this cluster are encrypted, and this one is not";
    (!new.is_encrypted() && setting(store).is_some()).then(|| text.to_owned())
}

/// Returns the value of the entry.
fn setting(store: &Store) -> Option<Vec<u8>> {
    let mut found = None;
    each_record(store, &table_name(SECURITY), DEFAULT, |record, value| {
        if record.key() == DEFAULT {
            found = Some(value.to_vec());
        }
    });
    found
}

/// Returns the networks that stay plain; `None` if the setting is off, or if they are not known.
fn exemptions(store: &Store) -> Option<Exemptions> {
    setting(store).filter(|value| value == HAS_LISTS)?;
    let mut lists = Vec::new();
    each_record(store, &table_name(SECURITY), LISTS, |_, value| {
        lists.extend(serde_json::from_slice::<Exemptions>(value));
    });
    lists.into_iter().min()
}
