//! Stores the [changes](crate::services::changes) of services, and applies those that a record lacks.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::internal::engine::{Digest, RecordRef};
use networkdb::{Entry, Raw, Table, WriteError};
use sha2::{Digest as _, Sha256};
use tracing::info;

use super::{Definitions, SERVICES, service_in, table, table_name};
use crate::fault::{Fault, Subject, codes};
use crate::services::ServiceDefinition;
use crate::services::changes::{Change, Changes, Dispute, Set};

/// Table with the changes, under `NETWORK/SERVICE/ID`. Also our part in the registry of faults.
const CHANGES: &str = "service-changes";

/// Table with the changes that a tombstone includes, under `NETWORK/SERVICE/HOST`, and with the version of that tombstone.
const ENDS: &str = "service-ends";

/// Time for which a removal is kept. It is that of tombstones.
const REMOVAL_TIME: Duration = Duration::from_secs(30 * 24 * 3_600);

/// A service as this host knows it.
#[derive(Debug)]
pub(super) struct Held {
    key: String,
    record: Option<Entry<Vec<u8>>>,
    changes: Changes,
    /// The changes that the record or its tombstone includes.
    pub(super) included: Set,
}

/// Result of the last search for changes that are not applied.
#[derive(Debug, Default)]
pub(super) struct CheckedChanges {
    digest: Option<Digest>,
    /// Number of searches in a row that have found each service.
    due: BTreeMap<String, usize>,
}

impl Held {
    /// Returns the service with all known changes.
    pub(super) fn merged(&self) -> Option<ServiceDefinition> {
        self.changes
            .merge(self.record.as_ref().and_then(service_in), &self.included)
    }

    pub(super) fn disputes(&self) -> Vec<Dispute<'_>> {
        self.changes.disputes()
    }

    pub(super) fn known(&self) -> Set {
        self.changes.ids()
    }
}

impl Definitions {
    pub(super) fn held(&self, key: &str) -> Held {
        let entries = table(&self.node, CHANGES).prefix(&format!("{key}/"));
        let changes = entries.filter_map(|entry| {
            let change: Change = serde_json::from_slice(&entry.value).ok()?;
            let is_valid = entry.key.as_str() == format!("{key}/{}", change.id)
                && change.after.iter().all(|it| it.key() == key);
            is_valid.then(|| Change {
                time: entry.full_version().time.0,
                ..change
            })
        });
        let (changes, record): (Changes, _) =
            (changes.collect(), self.services.get(key).ok().flatten());
        // An earlier agent lists nothing. Its write counts as a change that follows all those with a lower time.
        let included = match (&record, self.tombstone(key)) {
            (Some(record), _) => {
                let listed = service_in(record).and_then(|it| it.included());
                listed.unwrap_or_else(|| changes.before(record.full_version().time.0))
            }
            (None, Some((version, time))) => {
                let ends = table(&self.node, ENDS).prefix(&format!("{key}/"));
                let mut ends =
                    ends.filter_map(|it| serde_json::from_slice::<(String, Set)>(&it.value).ok());
                ends.find(|(of, _)| *of == version)
                    .map_or_else(|| changes.before(time), |(_, listed)| listed)
            }
            // The record has not arrived yet.
            (None, None) => changes.ids(),
        };
        Held {
            key: key.to_owned(),
            record,
            changes,
            included,
        }
    }

    /// Returns the version and the time of a service's tombstone.
    fn tombstone(&self, key: &str) -> Option<(String, u64)> {
        let services = self
            .node
            .store()
            .network(&self.cluster)?
            .table(&table_name(SERVICES))?;
        let version = services.inspect(key, |record: &RecordRef<'_>| record.version())?;
        version
            .tombstone
            .then(|| (version.tag().to_string(), version.time.0))
    }

    /// Returns the change for a command of this host.
    pub(super) fn new_change(
        &self,
        held: &Held,
        named: Set,
        after: Option<ServiceDefinition>,
    ) -> Change {
        // The record can arrive before the changes that it lists.
        let seen = &held.known() | &held.included;
        let hash = Sha256::digest(format!(
            "{} {:?} {seen:?} {after:?}",
            self.node.id(),
            self.node.unix_time()
        ));
        Change {
            id: hash[..6].iter().map(|byte| format!("{byte:02x}")).collect(),
            time: 0,
            host: self.node.id().name().to_string(),
            is_creation: after.is_some()
                && held.merged().is_none_or(|it| it.options().is_from_labels),
            seen,
            named,
            after,
        }
    }

    /// Writes the result of a command, and its change. Returns false if the record has changed since it was read.
    pub(super) async fn commit(&self, held: &Held, change: &Change) -> Result<bool, WriteError> {
        let mut included = held.known();
        included.insert(change.id.clone());
        let is_written = self
            .write_service(
                &self.services.unsynced(),
                held,
                change.after.clone(),
                &included,
            )
            .await?;
        if is_written {
            self.store_change(&held.key, change).await?;
        }
        Ok(is_written)
    }

    pub(super) async fn store_change(&self, key: &str, change: &Change) -> Result<(), WriteError> {
        let (key, changes) = (format!("{key}/{}", change.id), table(&self.node, CHANGES));
        let value = serde_json::to_vec(change).expect("texts and numbers are JSON");
        match change.after {
            Some(_) => changes.put(&key, &value).await.map(drop),
            None => changes.put_for(&key, &value, REMOVAL_TIME).await.map(drop),
        }
    }

    /// Writes or deletes the record of a service. Returns false if it has changed since it was read.
    pub(super) async fn write_service(
        &self,
        services: &Table<Raw>,
        held: &Held,
        service: Option<ServiceDefinition>,
        included: &Set,
    ) -> Result<bool, WriteError> {
        let value = service.map(|it| it.including(included).encode());
        let written = match (&held.record, &value) {
            (Some(record), Some(value)) => services.update_if(record, value).await.map(drop),
            (None, Some(value)) => services.create(&held.key, value).await.map(drop),
            (Some(record), None) => services.unsynced().delete_if(record).await.map(drop),
            (None, None) => Ok(()),
        };
        match written {
            Err(
                WriteError::Changed { .. } | WriteError::Missing { .. } | WriteError::Exists { .. },
            ) => return Ok(false),
            written => written?,
        }
        if value.is_none() {
            self.explain_tombstone(&held.key, included).await?;
        }
        Ok(true)
    }

    /// Stores the changes that the tombstone of a service includes.
    pub(super) async fn explain_tombstone(
        &self,
        key: &str,
        included: &Set,
    ) -> Result<(), WriteError> {
        let Some((version, _)) = self.tombstone(key) else {
            return Ok(());
        };
        let value = serde_json::to_vec(&(version, included)).expect("texts are JSON");
        let key = format!("{key}/{}", self.node.id().tag());
        table(&self.node, ENDS)
            .put_for(&key, &value, REMOVAL_TIME)
            .await
            .map(drop)
    }

    /// Applies the changes that records lack, deletes obsolete ones, and reports the commands that exclude each other.
    pub(super) async fn merge_services(
        &self,
        checked: &mut CheckedChanges,
    ) -> Result<(), WriteError> {
        let digest = self.node.digest(&self.cluster);
        if digest == checked.digest && checked.due.is_empty() {
            return Ok(());
        }
        let _changing = self.changing.lock().await;
        let changes = table(&self.node, CHANGES);
        let keys = changes
            .iter()
            .filter_map(|it| Some(it.key.as_str().rsplit_once('/')?.0.to_owned()));
        // A record and its changes arrive separately, so a host waits. The first one repairs before the others do.
        let peers = self.node.peers(&self.cluster);
        let patience =
            2 + usize::from(peers.first().is_some_and(|it| it.id != *self.node.id())) * 2;
        let (mut due, mut faults) = (BTreeMap::new(), Vec::new());
        for key in keys.collect::<Set>() {
            let held = self.held(&key);
            faults.extend(held.disputes().iter().filter_map(|it| self.describe(it)));
            let (known, obsolete) = (held.known(), held.changes.obsolete());
            let is_complete = known.is_subset(&held.included);
            if is_complete && obsolete.is_empty() {
                continue;
            }
            let searches = checked.due.get(&key).map_or(1, |it| it + 1);
            if searches < patience {
                due.insert(key, searches);
            } else if is_complete {
                for id in obsolete {
                    changes.delete(&format!("{key}/{id}")).await?;
                }
            } else if self
                .write_service(&self.services, &held, held.merged(), &known)
                .await?
            {
                info!(service = key, "concurrent changes of a service merged");
            }
        }
        self.faults
            .replace(CHANGES, faults.into_iter().map(|it| (it, Duration::ZERO)));
        *checked = CheckedChanges { digest, due };
        Ok(())
    }

    fn describe(
        &self,
        Dispute {
            setting,
            winner,
            loser,
        }: &Dispute<'_>,
    ) -> Option<Fault> {
        let service = loser.after.as_ref()?;
        let (name, id) = (&service.name, service.network.as_str());
        let network = self
            .known_networks()
            .find(id)
            .map_or(id.to_owned(), |it| it.name.to_string());
        let cause = match setting {
            Some(setting) => {
                let side = |it: &Change| {
                    format!(
                        "{} on host {}",
                        it.value(setting).unwrap_or("none".to_owned()),
                        it.host
                    )
                };
                codes::service_changes_conflict(name, network, setting, side(winner), side(loser))
            }
            None => codes::service_removed_and_changed(name, network, &winner.host, &loser.host),
        };
        Some(cause.of(Subject::Service(service.key())))
    }
}
