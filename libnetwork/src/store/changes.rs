//! Reads and stores the [changes](crate::model::changes) of services and networks.
//!
//! A command makes all its writes, and then waits for the disk once. So after [`WriteError::NotStored`], the whole
//! change is made.

use std::sync::Arc;

use networkdb::internal::Node;
use networkdb::internal::engine::{ConsentError, Digest, RecordRef};
use networkdb::{Entry, NetworkId, Raw, Table, WriteError};
use sha2::{Digest as _, Sha256};

use super::{CreateError, Created, service_in};
use crate::fault::{Fault, Registry, Subject, codes, foreign};
use crate::hosts::membership::Membership;
use crate::model::changes::{Change, Changes, Dispute, Mergeable, Set};
use crate::model::networks::record::{unwrapped, wrapped};
use crate::model::networks::{NetworkDefinition, Networks};
use crate::model::services::ServiceDefinition;
use crate::model::tables::{NETWORKS, SERVICES, cluster, network_in, table, table_name};

/// The changes of all networks and services. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct ChangeLog {
    pub(super) node: Node,
    pub(super) membership: Membership,
    /// Lock that a command holds from reading a definition until the command's change is stored.
    pub(super) changing: Arc<tokio::sync::Mutex<()>>,
    pub(super) faults: Registry,
}

/// A kind of definition, network or service, with the names of its tables.
pub(super) trait Stored: Mergeable {
    const RECORDS: &str;
    /// Table with the changes, under `KEY/ID`. Also the name of its section in the fault registry.
    const CHANGES: &str;
    /// Table that stores, under `KEY/HOST`, the version of a tombstone and the changes that the tombstone includes.
    const ENDS: &str;

    fn read(record: &Entry<Vec<u8>>) -> Option<Self>;

    fn record_key(&self) -> String;

    fn record(&self) -> Vec<u8>;

    /// Returns the network whose hosts would restore this definition after a removal.
    fn restored_by(&self) -> Option<NetworkId> {
        None
    }

    /// Returns the fault for two conflicting commands. `has_record` is true if the definition exists.
    fn describe(
        dispute: &Dispute<'_, Self>,
        has_record: bool,
        networks: &Networks,
    ) -> Option<Fault>;
}

/// A definition as this host knows it.
#[derive(Debug)]
pub(super) struct Held<T> {
    key: String,
    pub(super) record: Option<Entry<Vec<u8>>>,
    pub(super) changes: Changes<T>,
    /// The changes that the record or its tombstone includes.
    pub(super) included: Set,
}

impl<T: Stored> Held<T> {
    /// Returns the definition with all known changes.
    pub(super) fn merged(&self) -> Option<T> {
        self.changes
            .merge(self.record.as_ref().and_then(T::read), &self.included)
    }

    pub(super) fn disputes(&self) -> Vec<Dispute<'_, T>> {
        self.changes.disputes()
    }

    /// Returns the host of the latest change, if the record has the result of that change.
    pub(super) fn author(&self) -> Option<String> {
        let last = self.changes.last()?;
        let stored = self.record.as_ref().and_then(T::read);
        let is_result = last.after.as_ref().map(T::settings) == stored.as_ref().map(T::settings);
        is_result.then(|| last.host.clone())
    }

    /// Returns the ids of the known changes, and those of some new ones.
    pub(super) fn with(&self, new: &[Change<T>]) -> Set {
        let mut ids = self.changes.ids();
        ids.extend(new.iter().map(|it| it.id.clone()));
        ids
    }

    /// Returns the names of the settings that differ between `before` and `after`. If none differs, returns the
    /// settings on which concurrent commands disagree, because repeating a command confirms their current values.
    pub(super) fn named(&self, before: &T, after: &T) -> Set {
        let before = before.settings();
        let after = after.settings();
        let all = before.keys().chain(after.keys());
        let mut named: Set = all
            .filter(|it| before.get(*it) != after.get(*it))
            .cloned()
            .collect();
        if named.is_empty() {
            named.extend(self.disputes().iter().filter_map(|it| it.setting.cloned()));
        }
        named
    }
}

impl ChangeLog {
    /// Reads a definition and its changes.
    pub(super) fn held<T: Stored>(&self, key: &str) -> Held<T> {
        let entries = table(&self.node, T::CHANGES).prefix(&format!("{key}/"));
        let changes = entries.filter_map(|entry| {
            let json = unwrapped(&entry.value).unwrap_or(&entry.value);
            let change: Change<T> = serde_json::from_slice(json).ok()?;
            let is_valid = entry.key.as_str() == format!("{key}/{}", change.id)
                && change.after.iter().all(|it| it.record_key() == key);
            is_valid.then(|| Change {
                time: entry.full_version().time.0,
                ..change
            })
        });
        let changes: Changes<T> = changes.collect();
        let record = table(&self.node, T::RECORDS).get(key).ok().flatten();
        let included = match (&record, self.tombstone::<T>(key)) {
            // A record from before 0.1.3 has no list. It includes every change that was written before it.
            (Some(record), _) => {
                let listed = T::read(record).and_then(|mut it| it.included().take());
                listed.unwrap_or_else(|| changes.before(record.full_version().time.0))
            }
            // A tombstone without a list includes all changes. Its list may still be on the way. Or it is the veto of an
            // old record, and the changes of that record must not define it again before their own vetoes arrive.
            (None, Some(version)) => {
                let ends = table(&self.node, T::ENDS).prefix(&format!("{key}/"));
                let mut ends =
                    ends.filter_map(|it| serde_json::from_slice::<(String, Set)>(&it.value).ok());
                ends.find(|(of, _)| *of == version)
                    .map_or_else(|| changes.ids(), |(_, listed)| listed)
            }
            // The record has not arrived yet. Count all changes as included, so that this host does not build a record
            // from them.
            (None, None) => changes.ids(),
        };
        Held {
            key: key.to_owned(),
            record,
            changes,
            included,
        }
    }

    /// Returns the version of a definition's tombstone.
    fn tombstone<T: Stored>(&self, key: &str) -> Option<String> {
        let tables = self.node.store().network(&cluster())?;
        let records = tables.table(&table_name(T::RECORDS))?;
        let version = records.inspect(key, |record: &RecordRef<'_>| record.version())?;
        version.tombstone.then(|| version.tag().to_string())
    }

    /// Returns the record for an edit that the agent makes by itself, with [`Table::amend`]. The record lists the changes
    /// that it includes, so a merge applies the commands that this host has not seen.
    pub(super) fn edited_record<T: Stored>(&self, mut definition: T) -> Vec<u8> {
        if definition.included().is_none() {
            *definition.included() = Some(self.held::<T>(&definition.record_key()).included);
        }
        definition.record()
    }

    /// Returns the change for a command of this host.
    pub(super) fn new_change<T: Stored>(
        &self,
        held: &Held<T>,
        named: Set,
        after: Option<T>,
    ) -> Change<T> {
        // Also count the changes that the record lists, because the record can arrive before those changes do.
        let seen = &held.changes.ids() | &held.included;
        let hash = Sha256::digest(format!(
            "{} {:?} {seen:?} {after:?}",
            self.node.id(),
            self.node.unix_time()
        ));
        Change {
            id: hex::encode(&hash[..6]),
            time: 0,
            host: self.node.id().name().to_string(),
            is_creation: after.is_some() && held.merged().is_none_or(|it| it.is_implicit()),
            seen,
            named,
            after,
            removed: None,
            asked: None,
        }
    }

    /// Stores a command in two steps: first the record, with the definition that the last of `changes` results in,
    /// and then the `changes` themselves.
    ///
    /// Returns false, and writes nothing, if the record has changed since it was read.
    pub(super) async fn commit<T: Stored>(
        &self,
        held: &Held<T>,
        changes: &[Change<T>],
    ) -> Result<bool, WriteError> {
        let result = changes.last().and_then(|it| it.after.clone());
        let records = table(&self.node, T::RECORDS).unsynced();
        if !self
            .write_definition(&records, held, result, &held.with(changes))
            .await?
        {
            return Ok(false);
        }
        for change in changes {
            self.store_change(&held.key, change).await?;
        }
        self.node.flush_to_disk().await?;
        Ok(true)
    }

    /// Refuses a change that is too large for a table, before its record is written.
    pub(super) fn check_size<T: Stored>(&self, change: &Change<T>) -> Result<(), WriteError> {
        let bytes = encode(change).len();
        let bytes_max = self.node.protocol().value_bytes_max;
        match bytes > bytes_max {
            true => Err(WriteError::ValueTooLarge { bytes, bytes_max }),
            false => Ok(()),
        }
    }

    /// Finishes a creation: if `created` is a new definition, stores its `change`. `held` is the state from before the
    /// creation.
    pub(super) async fn end_creation<T: Stored>(
        &self,
        held: &Held<T>,
        change: Option<&Change<T>>,
        created: Result<Created<T>, CreateError>,
    ) -> Result<Created<T>, CreateError> {
        let stored = match (&created, change) {
            (Ok(Created { is_new: true, .. }), Some(change)) => {
                self.store_change(&held.key, change).await
            }
            // This host has withdrawn its proposal by deleting the record. Store which changes the tombstone includes.
            // Otherwise a merge would take the tombstone to include the change with which another host has just created
            // the same definition, and that definition would stay removed.
            (Err(CreateError::Consent(_) | CreateError::VipInUse(_)), _) => {
                self.explain_tombstone::<T>(&held.key, &held.included).await
            }
            (Ok(_) | Err(_), _) => Ok(()),
        };
        let created = created?;
        stored.map_err(ConsentError::Write)?;
        // A repeated command also waits, because the disk may have refused the first one.
        if created.is_new || change.is_some() {
            self.confirm().await?;
        }
        Ok(created)
    }

    /// Returns when the disk has the result of a creation.
    pub(super) async fn confirm(&self) -> Result<(), ConsentError> {
        Ok(self.node.flush_to_disk().await?)
    }

    async fn store_change<T: Stored>(
        &self,
        key: &str,
        change: &Change<T>,
    ) -> Result<(), WriteError> {
        let key = format!("{key}/{}", change.id);
        let changes = table(&self.node, T::CHANGES).unsynced();
        let keep = self.node.protocol().stored_reap_interval;
        let value = encode(change);
        match change.after {
            Some(_) => changes.put(&key, &value).await.map(drop),
            None => changes.put_for(&key, &value, keep).await.map(drop),
        }
    }

    /// Writes or deletes the record of a definition. Returns false if the record has changed since it was read.
    pub(super) async fn write_definition<T: Stored>(
        &self,
        records: &Table<Raw>,
        held: &Held<T>,
        definition: Option<T>,
        included: &Set,
    ) -> Result<bool, WriteError> {
        let value = definition.map(|it| it.including(included).record());
        let written = match (&held.record, &value) {
            (Some(record), Some(value)) => records.update_if(record, value).await.map(drop),
            (None, Some(value)) => records.create(&held.key, value).await.map(drop),
            (Some(record), None) => records.unsynced().delete_if(record).await.map(drop),
            (None, None) => Ok(()),
        };
        match written {
            Err(
                WriteError::Changed { .. } | WriteError::Missing { .. } | WriteError::Exists { .. },
            ) => return Ok(false),
            written => written?,
        }
        if value.is_none() {
            self.explain_tombstone::<T>(&held.key, included).await?;
        }
        Ok(true)
    }

    /// Stores the ids of the changes that are included in the tombstone of a definition.
    async fn explain_tombstone<T: Stored>(
        &self,
        key: &str,
        included: &Set,
    ) -> Result<(), WriteError> {
        let Some(version) = self.tombstone::<T>(key) else {
            return Ok(());
        };
        let value = serde_json::to_vec(&(version, included)).expect("texts are JSON");
        let key = format!("{key}/{}", self.node.id().tag());
        table(&self.node, T::ENDS)
            .unsynced()
            .put_for(&key, &value, self.node.protocol().stored_reap_interval)
            .await
            .map(drop)
    }

    /// Returns the digest of a table of the cluster.
    pub(super) fn digest_of(&self, table: &str) -> Option<Digest> {
        self.node.table_digest(&cluster(), &table_name(table))
    }
}

/// Encodes a change. The record of an isolated network has a special wrapper, and a change to such a network gets the
/// same wrapper.
fn encode<T: Stored>(change: &Change<T>) -> Vec<u8> {
    let value = serde_json::to_vec(change).expect("texts and numbers are JSON");
    let record = change.after.as_ref().map(T::record);
    wrapped(value, record.is_some_and(|it| unwrapped(&it).is_some()))
}

/// Formats one side of a dispute: the value that a command gave a setting, and the host that ran the command.
fn side<T: Mergeable>(change: &Change<T>, setting: &str) -> String {
    let value = change.value(setting).unwrap_or("none".to_owned());
    format!("{} on host {}", foreign(&value), foreign(&change.host))
}

impl Stored for ServiceDefinition {
    const RECORDS: &str = SERVICES;
    const CHANGES: &str = "service-changes";
    const ENDS: &str = "service-ends";

    fn read(record: &Entry<Vec<u8>>) -> Option<Self> {
        service_in(record)
    }

    fn record_key(&self) -> String {
        self.key()
    }

    fn record(&self) -> Vec<u8> {
        self.encode()
    }

    fn describe(dispute: &Dispute<'_, Self>, _: bool, networks: &Networks) -> Option<Fault> {
        let winner = dispute.winner;
        let loser = dispute.loser;
        let service = loser.after.as_ref()?;
        let name = &service.name;
        let id = service.network.as_str();
        let network = networks.find(id).map_or(id, |it| it.name.as_str());
        let cause = match dispute.setting {
            Some(it) => codes::service_changes_conflict(
                name,
                network,
                it,
                side(winner, it),
                side(loser, it),
            ),
            None => codes::service_removed_and_changed(name, network, &winner.host, &loser.host),
        };
        Some(cause.of(Subject::Service(service.key())))
    }
}

impl Stored for NetworkDefinition {
    const RECORDS: &str = NETWORKS;
    const CHANGES: &str = "network-changes";
    const ENDS: &str = "network-ends";

    fn read(record: &Entry<Vec<u8>>) -> Option<Self> {
        network_in(record)
    }

    fn record_key(&self) -> String {
        self.id().into()
    }

    fn restored_by(&self) -> Option<NetworkId> {
        Some(self.id())
    }

    fn record(&self) -> Vec<u8> {
        self.encode()
    }

    fn describe(dispute: &Dispute<'_, Self>, has_record: bool, _: &Networks) -> Option<Fault> {
        let winner = dispute.winner;
        let loser = dispute.loser;
        let network = loser.after.as_ref()?;
        let name = &network.name;
        let id = network.id();
        let cause = match dispute.setting {
            Some(it) => {
                codes::network_changes_conflict(name, it, side(winner, it), side(loser, it))
            }
            // The removal applied to an earlier network with the same id, so there is no conflict to report.
            None if has_record && loser.is_creation => return None,
            None if has_record => codes::network_removed_and_kept(name, &winner.host, &loser.host),
            None => codes::network_removed_and_changed(name, &winner.host, &loser.host, id),
        };
        Some(cause.of(Subject::Network(name.to_string())))
    }
}
