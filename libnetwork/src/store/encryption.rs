//! Reads and changes whether new networks are encrypted. Also keeps encrypted networks from becoming plain again.
//!
//! The rules for the default are in [`encryption_default`](crate::hosts::encryption_default).

use std::collections::BTreeSet;
use std::time::Duration;

use networkdb::internal::engine::Store;
use networkdb::{Closed, NetworkId, WriteError};
use tracing::{debug, warn};

use super::commands::await_creation;
use super::{EncryptionError, NetworkStore, SECURITY, each_record, network_in, table, table_name};
use crate::hosts::encryption_default::{CHOSEN, ENCRYPTED, Exemptions, PLAIN, entry};
use crate::model::networks::NetworkDefinition;
use crate::model::tables::{delete, ignore_changed};

/// Value of the entry that turns encryption on for new networks.
///
/// The lists of [`Exemptions`] are valid only if the entry has this value. Release 0.1.2 has stored an empty one.
const HAS_LISTS: &[u8] = b"listed";

/// Start of the keys of the lists of [`Exemptions`]. The tag of the node follows.
const LISTS: &str = "plain/";

impl NetworkStore {
    /// Implements [`Definitions::encrypt_new_networks`](super::Definitions::encrypt_new_networks).
    pub(super) async fn set_encryption_default(&self, is_on: bool) -> Result<(), EncryptionError> {
        self.membership.attach().await?;
        let has_tables = self.membership.await_tables().await?;
        let entries = table(&self.node, SECURITY).unsynced();
        let has = |key| entry(self.node.store(), key).is_some();
        if is_on {
            self.log.require_gossip_key()?;
            if !has(ENCRYPTED) {
                self.turn_encryption_on(has_tables).await?;
            }
            delete(&entries, PLAIN).await?;
        } else {
            if has(ENCRYPTED) || !has(PLAIN) || !has(CHOSEN) {
                let now = self.node.unix_time().as_millis().to_string();
                entries.put(CHOSEN, &now.into_bytes()).await?;
                entries.put(PLAIN, &Vec::new()).await?;
            }
            delete(&entries, ENCRYPTED).await?;
            self.delete_lists().await?;
            self.membership.go_on().await;
        }
        let status = self.node.status().await?;
        self.membership.publish_host(&status).await?;
        Ok(self.node.flush_to_disk().await?)
    }

    async fn turn_encryption_on(&self, has_tables: bool) -> Result<(), WriteError> {
        let entries = table(&self.node, SECURITY).unsynced();
        // A host without the tables does not know the plain networks.
        if has_tables {
            let now = self.node.unix_time().max(turned_off(self.node.store()));
            let list = Exemptions::new(self.known().iter(), now);
            let list = serde_json::to_vec(&list).expect("a number and texts are JSON");
            let key = format!("{LISTS}{}", self.node.id().tag());
            entries.put(&key, &list).await?;
        }
        entries.put(ENCRYPTED, &HAS_LISTS.to_vec()).await.map(drop)
    }

    async fn delete_lists(&self) -> Result<(), WriteError> {
        let entries = table(&self.node, SECURITY).unsynced();
        let keys: Vec<_> = entries.iter().map(|entry| entry.key).collect();
        for key in keys.iter().filter(|key| key.as_str().starts_with(LISTS)) {
            delete(&entries, key.as_str()).await?;
        }
        Ok(())
    }

    /// Returns the plain networks whose creating host did not know that the cluster encrypts new networks.
    pub(super) fn wrongly_plain_networks(&self) -> BTreeSet<NetworkId> {
        let Some(list) = exemptions(self.node.store()) else {
            return BTreeSet::new();
        };
        let networks = self.known();
        let plain = networks.iter().filter(|it| list.is_violated_by(it));
        plain.map(NetworkDefinition::id).collect()
    }

    /// Encrypts a network if it is one of the [wrongly plain](Self::wrongly_plain_networks) ones.
    pub(super) async fn correct_plain_network(&self, id: &NetworkId) -> Result<(), WriteError> {
        let find = || {
            let found = self.record(id.as_str()).ok();
            let list = exemptions(self.node.store())?;
            found.filter(|(_, network)| list.is_violated_by(network))
        };
        if find().is_none() {
            return Ok(());
        }
        // Wait for the creation to finish, because the creator withdraws the network if a host has rejected it.
        await_creation(&self.records, id.as_str()).await;
        let hosts = self
            .membership
            .hosts()
            .await
            .map_err(|Closed| WriteError::Closed)?;
        while let Some((record, mut network)) = find() {
            network.encrypt(&hosts);
            let edited = self.log.edited_record(network.clone());
            match self.records.amend(&record, &edited).await {
                Ok(()) => {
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

    /// Marks a network as encrypted again if its [copy](Self::copies) is encrypted. This is needed because a host that
    /// was cut off can overwrite the definition with an unencrypted one.
    pub(super) async fn keep_encryption(&self, id: &NetworkId) -> Result<(), WriteError> {
        let copy = self.copies(id).get(id.as_str()).ok().flatten();
        if let Some(copy) = copy.and_then(|it| network_in(&it))
            && copy.options.encrypted
            && let Ok((record, mut network)) = self.record(id.as_str())
            && !network.options.encrypted
        {
            warn!(network = %network.name, "an encrypted network was written as a plain one; it stays encrypted");
            network.mtu = copy.mtu;
            network.recorded_mtu = copy.default_mtu();
            network.options.encrypted = true;
            let edited = self.log.edited_record(network);
            // The change of the record causes another call.
            ignore_changed(self.records.amend(&record, &edited).await)?;
        }
        Ok(())
    }
}

/// Returns the reason to reject a new plain network if the cluster encrypts new networks. Such a network can be
/// proposed by a host that has just returned and does not know the setting yet.
pub(super) fn objection(store: &Store, new: &NetworkDefinition) -> Option<String> {
    let text = "all new networks of this cluster are encrypted, and this one is not";
    (!new.options.encrypted && entry(store, ENCRYPTED).is_some()).then(|| text.to_owned())
}

/// Returns the networks that may stay plain. Returns `None` if the setting is off, or if the list is not known.
fn exemptions(store: &Store) -> Option<Exemptions> {
    entry(store, ENCRYPTED).filter(|value| value == HAS_LISTS)?;
    let mut lists = Vec::new();
    each_record(store, &table_name(SECURITY), LISTS, |_, value| {
        lists.extend(serde_json::from_slice::<Exemptions>(value));
    });
    let since = turned_off(store).as_millis();
    lists.into_iter().filter(|it| it.since() >= since).min()
}

/// Returns the Unix time at which encryption was last turned off. Earlier lists come from hosts that were cut off then.
fn turned_off(store: &Store) -> Duration {
    let millis = entry(store, CHOSEN).and_then(|it| serde_json::from_slice(&it).ok());
    Duration::from_millis(millis.unwrap_or(0))
}
