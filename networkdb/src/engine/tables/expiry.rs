//! Expiry: removes dead records from the tables when their retention time is over.
//!
//! [`Retention`](crate::engine::retention::Retention) explains the times. Near the end of its retention time a record
//! *fades*: it leaves the digests and is no longer sent. If an older live record arrives for its key, the faded record
//! gets its full retention time again and is sent. Otherwise the sender would keep the older record.
//!
//! Implements `docs/internals/protocol.md`, section "Expiry".

use std::sync::Arc;
use std::time::Instant;

use super::table::{Owner, RecordRef};
use super::tombstones::{TombstoneTimes, Tombstones};
use super::{Network, Tables, WriteRef};
use crate::config::Rule;
use crate::engine::context::Io;
use crate::engine::retention::Retention;
use crate::id::TableName;
use crate::record::{Body, TableRecord, WriteKind};

impl Tables {
    /// Returns true if the records of an owner have faded.
    pub(super) fn has_faded(&self, network: &crate::id::NetworkId, owner: &Owner) -> bool {
        let name = (owner.node.clone(), owner.stamp);
        let network = self.networks.get(network);
        let known = network.and_then(|network| network.owners.get(&name));
        known.is_some_and(|known| known.is_faded)
    }

    /// Gives a faded record its full retention time again, because an older live record was received for its key. Does the
    /// same for a released tombstone that a peer still has.
    ///
    /// Returns the renewed record for the caller to send, `None` if there was nothing to renew.
    pub(crate) fn renew(
        &mut self,
        older: &TableRecord,
        now: Instant,
        io: &mut Io,
    ) -> Option<WriteRef> {
        let is_live = matches!(older.body, Body::Value(_)) && older.residual.is_none();
        if !(is_live || self.is_release_missed(older)) || !self.config.is_enabled(Rule::Renewal) {
            return None;
        }
        let expires_after = |keep| self.retention.expires_at(None, keep, now);
        let expires = expires_after(self.retention.of_tombstones(&older.table));
        let network = self.networks.get_mut(&older.network)?;
        let table = network.tables.table(&older.table)?;
        let id = table.inspect(older.key.as_str(), |held| held.id())?;
        if table.renew(older.key.as_str(), expires) {
            let time = id.time;
            let times = TombstoneTimes { time, expires };
            let index = network.tombstones_of(&older.table, &self.retention);
            index.insert(&older.table, &older.key, times);
            self.note_unsaved(older, Some(id.owner.node.tag()), io);
        } else {
            let name = (id.owner.node.clone(), id.owner.stamp);
            let known = network.owners.get_mut(&name);
            let owner =
                known.filter(|known| known.is_faded && Arc::ptr_eq(&known.shared, &id.owner))?;
            owner.is_faded = false;
            owner
                .shared
                .set_expires(Some(expires_after(self.config.reap_interval)));
            for table in network.tables.tables() {
                table.set_exchanged_of(&owner.shared, true);
            }
        }
        Some(WriteRef {
            key: older.key.clone(),
            kind: WriteKind::Create,
            table,
            id,
        })
    }

    /// Takes faded records out of digests and syncs, and removes expired records. Returns the number of removed
    /// records.
    pub(crate) fn expire(&mut self, now: Instant) -> u64 {
        let now = self.retention.millis(now);
        let mut removed = 0;
        for network in self.networks.values_mut() {
            network.fade_owners(now, &self.retention);
            for (tombstones, keep) in [
                (&mut network.tombstones, self.config.reap_interval),
                (
                    &mut network.lasting_tombstones,
                    self.config.stored_reap_interval,
                ),
                (
                    &mut network.stored_tombstones,
                    self.config.stored_reap_interval,
                ),
            ] {
                if let Some(until) = self.retention.fades_until(keep, now) {
                    tombstones.fade(until, &network.tables);
                }
                let expired = tombstones.expire(now, &network.tables);
                network.entries -= expired;
                removed += expired as u64;
            }
            removed += network.remove_owners(now);
            network.tables.remove_empty();
            network
                .writers
                .retain(|_, writer| Arc::strong_count(&writer.shared) > 1);
            network.latest = None;
        }
        removed
    }
}

impl Network {
    /// Returns the index that holds the tombstones of a table.
    pub(super) fn tombstones_of(
        &mut self,
        table: &TableName,
        retention: &Retention,
    ) -> &mut Tombstones {
        match retention.is_long(table) {
            true if table.is_releasable(self.tables.id()) => &mut self.lasting_tombstones,
            true => &mut self.stored_tombstones,
            false => &mut self.tombstones,
        }
    }

    fn fade_owners(&mut self, now: u64, retention: &Retention) {
        for owner in self.owners.values_mut().filter(|owner| !owner.is_faded) {
            let keep = retention.of(owner.shared.standing());
            let times = keep.zip(owner.shared.expires());
            owner.is_faded =
                times.is_some_and(|(keep, expires)| retention.has_faded(expires, keep, now));
            if owner.is_faded {
                for table in self.tables.tables() {
                    table.set_exchanged_of(&owner.shared, false);
                }
            }
        }
    }

    /// Removes the entries of all expired owners.
    fn remove_owners(&mut self, now: u64) -> u64 {
        let has_expired = |at: Option<u64>| at.is_some_and(|at| at <= now);
        let owners = self.owners.values().map(|owner| &owner.shared);
        let due = owners.filter(|owner| has_expired(owner.expires()));
        let due: Vec<Arc<Owner>> = due.map(Arc::clone).collect();
        let mut removed = 0;
        for owner in due {
            for table in self.tables.tables() {
                let mut keys = Vec::new();
                table.walk(|held| {
                    if Arc::ptr_eq(held.owner(), &owner) && !held.version().tombstone {
                        keys.push(held.key().to_owned());
                    }
                });
                for key in keys {
                    let is_due = |held: &RecordRef<'_>| Arc::ptr_eq(held.owner(), &owner);
                    let is_removed = table.remove_if(&key, is_due);
                    removed += u64::from(is_removed);
                    self.entries -= usize::from(is_removed);
                }
            }
            // The owner can be dropped even if some of its tombstones remain. Tombstones have their own expiry, and
            // keep their own reference to the owner.
            let before = self.owners.len();
            self.owners.remove(&(owner.node.clone(), owner.stamp));
            self.tables.end_standing(owner.standing());
            self.tables.count_owners(before, self.owners.len());
        }
        if removed > 0 {
            self.forget_lifetimes();
        }
        removed
    }
}
