//! The entries of a table that is stored and cluster-owned. A reference model is not needed: no node may lose such an entry, or
//! forget a delete too early, neither while it runs nor over a restart.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::internal::Version;
use networkdb::internal::engine::{NetworkTables, Unsaved, Write, WriteAction};
use networkdb::{Key, TableName, TableOptions};

use super::{Failure, World};
use crate::op::EntryRef;

/// Name of the table.
const TABLE: &str = "stored";

/// The disk of a node that is down.
#[derive(Debug)]
struct StoppedDisk {
    /// Time at which the node stopped.
    since: Duration,
    /// Versions by network and key.
    versions: BTreeMap<(usize, usize), Version>,
}

/// Disks of the nodes that are down, and the deletes so far.
#[derive(Debug, Default)]
pub(super) struct Stored {
    disks: BTreeMap<usize, StoppedDisk>,
    /// Time of each delete.
    deletes: BTreeMap<(usize, usize, Version), Duration>,
}

fn table() -> TableName {
    let options = TableOptions::default().stored().cluster_owned();
    TableName::with_options(TABLE, options).expect("a short name")
}

fn key_of(number: usize) -> Key {
    Key::new(format!("k{number}")).expect("a short name")
}

/// Returns the versions in the table by the number of their key.
pub(super) fn versions_in(tables: &NetworkTables) -> BTreeMap<usize, Version> {
    let mut found = BTreeMap::new();
    if let Some(table) = tables.table(&table()) {
        table.walk(|record| {
            let number = record.key().strip_prefix('k').and_then(|k| k.parse().ok());
            found.extend(number.map(|number| (number, record.version())));
        });
    }
    found
}

impl World {
    /// Writes or deletes an entry. The write returns when it is on the disk of the node.
    pub(super) fn store(&mut self, entry: EntryRef, value: Option<u64>) -> Result<(), String> {
        let write = Write {
            network: self.networks[entry.network].clone(),
            table: table(),
            key: key_of(entry.key),
            action: value.map_or(WriteAction::Delete, |value| {
                WriteAction::Put(format!("s{value}").into())
            }),
        };
        let made = self
            .sim
            .with(entry.node, |engine, now| engine.perform(write, now));
        let made = made.ok_or("not running")?;
        let version = made.map_err(|error| error.to_string())?.version;
        self.sim.save(entry.node);
        if version.tombstone {
            let deleted = (entry.network, entry.key, version);
            self.stored.deletes.insert(deleted, self.sim.elapsed());
        }
        Ok(())
    }

    /// Records what is on the disk of a node that is about to stop.
    pub(super) fn note_disk(&mut self, node: usize, unsaved: &Unsaved) {
        let is_saved = |network: usize, key: usize| {
            let name = (self.networks[network].clone(), table(), key_of(key));
            !unsaved.is_all && !unsaved.detached.contains(&name.0) && !unsaved.names.contains(&name)
        };
        let mut disk = StoppedDisk {
            since: self.sim.elapsed(),
            versions: BTreeMap::new(),
        };
        for (network, held) in &self.held[node] {
            let versions = versions_in(&held.tables).into_iter();
            let saved = versions.filter(|(key, _)| is_saved(*network, *key));
            let saved = saved.map(|(key, version)| ((*network, key), version));
            disk.versions.extend(saved);
        }
        self.stored.disks.insert(node, disk);
    }

    /// Forgets what is on the disk of a node, because it was lost or replaced.
    pub(super) fn forget_disk(&mut self, node: usize) {
        self.stored.disks.remove(&node);
    }

    /// Checks that a node which has just started has everything that was on its disk.
    pub(super) fn check_restored(&mut self, node: usize) -> Result<(), Failure> {
        let Some(disk) = self.stored.disks.remove(&node) else {
            return Ok(());
        };
        for ((network, key), before) in disk.versions {
            let tables = self
                .sim
                .engine(node)
                .store()
                .network(&self.networks[network]);
            let Some(tables) = tables else { continue };
            let found = versions_in(&tables).remove(&key);
            self.check_successor((node, network, key), &before, found.as_ref(), disk.since)?;
        }
        Ok(())
    }

    /// Checks that a node has not replaced a version by an older one, and has forgotten it only if it is an old delete.
    pub(super) fn check_successor(
        &self,
        (node, network, key): (usize, usize, usize),
        before: &Version,
        after: Option<&Version>,
        at: Duration,
    ) -> Result<(), Failure> {
        let name = format!("stored entry k{key} of net{network}");
        match after {
            Some(after) if after < before => {
                let what = format!("n{node} replaced {before:?} of {name} by {after:?}");
                Err(self.failure(4, what))
            }
            Some(_) => Ok(()),
            None if !before.tombstone => Err(self.failure(11, format!("n{node} lost {name}"))),
            None => {
                let deleted = self
                    .stored
                    .deletes
                    .get(&(network, key, before.clone()))
                    .copied();
                // Clocks may be 10 % fast, and what is about to expire is not restored.
                let keep = self.sim.config().stored_reap_interval * 7 / 10;
                match deleted.filter(|deleted| at < *deleted + keep) {
                    None => Ok(()),
                    Some(deleted) => {
                        let what = format!(
                            "n{node} forgot at {at:?} that {name} was deleted at {deleted:?}"
                        );
                        Err(self.failure(11, what))
                    }
                }
            }
        }
    }

    /// Checks that all attached nodes show the same entries.
    pub(super) fn check_stored_agreement(&self, network: usize) -> Result<(), (u8, String)> {
        let name = &self.networks[network];
        let mut first = None;
        for node in self.attached(network) {
            let entries = self.sim.table(node, name, &table());
            let (other, expected) = first.get_or_insert_with(|| (node, entries.clone()));
            if entries != *expected {
                let why = format!(
                    "stored entries of net{network}: n{other} shows {expected:?}, n{node} shows {entries:?}"
                );
                return Err((1, why));
            }
        }
        Ok(())
    }
}
