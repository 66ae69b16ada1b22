//! Applies the [changes](crate::model::changes) that records lack, and deletes the changes that are no longer needed.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::internal::Version;
use networkdb::internal::engine::Digest;
use networkdb::internal::node::{CheckOutcome, PeerCheck};
use networkdb::{NodeId, WriteError};
use tracing::info;

use super::changes::{ChangeLog, Held, Stored};
use crate::model::changes::Set;
use crate::model::networks::Networks;
use crate::model::tables::{NETWORKS, cluster, delete, table, table_name};

/// Time limit for each answer of a host whose tables are compared.
const ANSWER_TIME: Duration = Duration::from_secs(2);

/// For each definition, the versions of its record, its changes and its ends. The flag is false for a dead entry.
type Versions = BTreeMap<String, Vec<(Version, bool)>>;

/// Result of the last search for changes that are not applied.
#[derive(Debug, Default)]
pub(super) struct CheckedChanges {
    digests: [Option<Digest>; 4],
    /// The entries that each definition had. One that has the same again is not read.
    versions: Versions,
    /// The definitions that can need a repair although their entries stay the same.
    open: Set,
    /// For each definition that needs a repair, the number of consecutive searches that have found it.
    due: BTreeMap<String, usize>,
    /// True if one of these repairs needs a comparison with the other hosts.
    needs_comparison: bool,
}

/// The result of comparing the tables of the cluster with those of each live host.
#[derive(Debug)]
struct Comparison(Vec<PeerCheck>);

impl Comparison {
    /// Returns true if a host has another record or other changes of a definition, or may have.
    fn differs<T: Stored>(&self, key: &str) -> bool {
        self.0.iter().any(|check| match &check.outcome {
            CheckOutcome::Equal | CheckOutcome::Failed { .. } => false,
            CheckOutcome::Differs { is_cut: true, .. } => true,
            CheckOutcome::Differs { differences, .. } => differences.iter().any(|it| {
                let rest = it.key.as_str().strip_prefix(key);
                [T::RECORDS, T::CHANGES, T::ENDS].contains(&it.table.as_str())
                    && rest.is_some_and(|it| it.is_empty() || it.starts_with('/'))
            }),
        })
    }

    fn have_all_answered(&self) -> bool {
        let mut outcomes = self.0.iter().map(|it| &it.outcome);
        !outcomes.any(|it| matches!(it, CheckOutcome::Failed { .. }))
    }
}

impl ChangeLog {
    /// Applies the changes that records lack, deletes obsolete changes, and reports conflicting commands.
    pub(super) async fn merge<T: Stored>(
        &self,
        networks: &Networks,
        checked: &mut CheckedChanges,
    ) -> Result<(), WriteError> {
        let digests = [T::RECORDS, T::CHANGES, T::ENDS, NETWORKS].map(|it| self.digest_of(it));
        if digests == checked.digests && checked.due.is_empty() {
            return Ok(());
        }
        // A record and its changes arrive separately, so a record can seem to lack a change for a moment. A host
        // therefore repairs a record only after several searches in a row have found the gap. The host with the lowest
        // id needs the fewest searches, so that usually only that host repairs.
        let first = self.node.first_peer(&cluster());
        let searches_max = 2 + usize::from(first.is_some_and(|it| it != *self.node.id())) * 2;
        let is_due = checked.due.values().any(|it| it + 1 >= searches_max);
        let comparison = match is_due && checked.needs_comparison {
            true => self.node.check(&cluster(), None, ANSWER_TIME).await.ok(),
            false => None,
        };
        let comparison = comparison.map(Comparison);
        let _changing = self.changing.lock().await;
        let changes = table(&self.node, T::CHANGES).unsynced();
        let versions = self.versions::<T>();
        let keys = Vec::from_iter(
            versions
                .iter()
                .filter(|(key, it)| {
                    checked.open.contains(*key) || checked.versions.get(*key) != Some(*it)
                })
                .map(|(key, _)| key.clone()),
        );
        let mut next = CheckedChanges {
            digests,
            versions,
            ..CheckedChanges::default()
        };
        let mut faults = Vec::new();
        for key in keys {
            let held = self.held::<T>(&key);
            let describe = |it| T::describe(it, held.record.is_some(), networks);
            faults.extend(held.disputes().iter().filter_map(describe));
            let is_complete = held.changes.ids().is_subset(&held.included);
            let mut unneeded = held.changes.obsolete();
            let mut excess = held.changes.excess();
            let is_done = is_complete && unneeded.is_empty() && excess.is_empty();
            if !is_done || !held.disputes().is_empty() {
                next.open.insert(key.clone());
            }
            if !excess.is_empty() && !self.are_all_up(comparison.as_ref()).await? {
                excess.clear();
            }
            if is_complete && unneeded.is_empty() && excess.is_empty() {
                continue;
            }
            // A host that returns can bring changes that the others deleted long ago. They differ until they are vetoed.
            let needs_comparison = !is_complete || !excess.is_empty();
            let is_agreed = comparison.as_ref().is_some_and(|it| !it.differs::<T>(&key));
            let searches = checked.due.get(&key).map_or(1, |it| it + 1);
            if searches < searches_max || needs_comparison && !is_agreed {
                next.needs_comparison |= needs_comparison;
                next.due.insert(key, searches);
            } else if is_complete {
                unneeded.extend(excess);
                for id in unneeded {
                    delete(&changes, &format!("{key}/{id}")).await?;
                }
            } else if self.write_merged(&held).await? {
                info!(table = T::RECORDS, key, "concurrent changes merged");
            }
        }
        self.faults.replace(
            T::CHANGES,
            faults.into_iter().map(|it| (it, Duration::ZERO)),
        );
        *checked = next;
        Ok(())
    }

    /// Returns the versions of the definitions that have changes, without decoding any entry.
    fn versions<T: Stored>(&self) -> Versions {
        let mut all = Versions::new();
        let tables = self.node.store().network(&cluster());
        for name in [T::CHANGES, T::ENDS, T::RECORDS] {
            let Some(table) = tables.as_ref().and_then(|it| it.table(&table_name(name))) else {
                continue;
            };
            table.walk(|entry| {
                let key = match entry.key().rsplit_once('/') {
                    Some((key, _)) if name != T::RECORDS => key,
                    Some(_) | None => entry.key(),
                };
                let version = (entry.version(), entry.value().is_some());
                match all.get_mut(key) {
                    Some(versions) => versions.push(version),
                    None if name == T::CHANGES => drop(all.insert(key.to_owned(), vec![version])),
                    None => {}
                }
            });
        }
        all
    }

    /// Returns true if every host of the cluster is up, and has answered if there was a comparison.
    async fn are_all_up(&self, comparison: Option<&Comparison>) -> Result<bool, WriteError> {
        let hosts = self.membership.hosts().await;
        let hosts = hosts.map_err(|_| WriteError::Closed)?;
        let was_asked = |id: &NodeId| {
            let asked = |it: &Comparison| it.0.iter().any(|it| it.peer.id == *id);
            id == self.node.id() || comparison.is_none_or(asked)
        };
        let are_up = hosts.iter().all(|it| it.is_up && was_asked(&it.id));
        Ok(are_up && comparison.is_none_or(Comparison::have_all_answered))
    }

    /// Writes a definition with all known changes. Returns false if its record has changed since it was read.
    async fn write_merged<T: Stored>(&self, held: &Held<T>) -> Result<bool, WriteError> {
        let mut merged = held.merged();
        // An agent's own edit that release 0.1.6 has stored can beat the tombstone of a removal. The network then stays
        // only if a host uses it.
        if let Some(network) = merged.as_ref().and_then(T::restored_by)
            && held.changes.has_missed_removal(&held.included)
        {
            let users = self.node.attached_nodes(&network).await;
            let users = users.map_err(|_| WriteError::Closed)?;
            merged = merged.filter(|_| !users.is_empty());
        }
        let records = table(&self.node, T::RECORDS).unsynced();
        self.write_definition(&records, held, merged, &held.changes.ids())
            .await
    }
}
