//! Times to live: entries that expire automatically.
//!
//! The remaining time is sent with the entry, and each node counts it down. When the time is over, the owner replaces
//! the entry by a tombstone with the reason *expired*. The other nodes hide the entry from their readers but keep it,
//! because the owner may have extended the time to live. Cluster-owned tables have no owners, so each node writes the
//! tombstone itself. That tombstone keeps the version of the entry, so it is identical on all nodes and need not be
//! sent.
//!
//! A time that comes from the disk depends on the wall clock. Its tombstone is therefore *premature*: it has the version
//! after that of the entry. A node that still counts the entry down overrides it with the version after that one.
//!
//! Implements `docs/internals/protocol.md`, section "Expiry".

use std::time::{Duration, Instant};

use super::table::{Change, Lifespan, RecordRef};
use super::{Network, Tables};
use crate::engine::context::Io;
use crate::engine::deadlines::Deadline;
use crate::engine::io::{Output, Removal, TableChange};
use crate::engine::resume::SKEW_MAX;
use crate::id::{Key, NetworkId, Stamp, TableName, Version};
use crate::record::{Body, EXPIRED, TableRecord, WriteKind};

/// The source of the end of a time to live.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Origin {
    Running,
    Disk,
}

/// Returns the lowest version above that of an entry which no write has. The stamp of an owned entry cannot change.
fn following(version: Version, table: &TableName) -> Version {
    match table.options().is_cluster_owned {
        true => Version {
            stamp: Stamp(version.stamp.0.next()),
            ..version
        },
        false => Version {
            time: version.time.next(),
            ..version
        },
    }
}

/// Returns true if `later` follows `version` directly, whatever their values are.
pub(super) fn is_following(later: &Version, version: &Version, table: &TableName) -> bool {
    let next = following(version.clone(), table);
    (next.time, &next.owner, next.stamp) == (later.time, &later.owner, later.stamp)
}

impl Tables {
    /// Notes that the time to live of a record that was just applied comes from the disk.
    pub(crate) fn note_restored(&mut self, record: &TableRecord, now: Instant) {
        let end = self.lifetime_end(record.lifetime, now);
        let network = self.networks.get_mut(&record.network).filter(|_| end > 0);
        let name = || (end, record.table.clone(), record.key.clone());
        if let Some(origin) = network.and_then(|it| it.lifetimes.get_mut(&name())) {
            *origin = Origin::Disk;
        }
    }

    /// Returns the entry that a premature tombstone would end, with a version that beats the tombstone.
    pub(crate) fn prolonged(&self, tombstone: &TableRecord, now: Instant) -> Option<TableRecord> {
        let TableRecord { network, table, .. } = tombstone;
        let export = |held: &RecordRef<'_>| self.export(network, table, held, now);
        let entry = self
            .table(network, table)?
            .inspect(tombstone.key.as_str(), export)??;
        let is_premature =
            is_following(&tombstone.version, &entry.version, table) && entry.lifetime? > SKEW_MAX;
        (is_premature && matches!(entry.body, Body::Value(_))).then(|| TableRecord {
            version: following(following(entry.version, table), table),
            kind: WriteKind::Update,
            ..entry
        })
    }

    /// Returns when a time to live ends, in milliseconds since the engine started. Returns 0 if there is no time to
    /// live.
    pub(super) fn lifetime_end(&self, lifetime: Option<Duration>, now: Instant) -> u64 {
        let left = lifetime.map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX));
        left.map_or(0, |left| {
            self.retention.millis(now).saturating_add(left.max(1))
        })
    }

    /// Returns the rest of an entry's time to live, if it has one.
    pub(super) fn lifetime_left(
        &self,
        (network, table, key): (&NetworkId, &TableName, &Key),
        now: Instant,
    ) -> Option<Duration> {
        if self.networks.get(network)?.lifetimes.is_empty() {
            return None;
        }
        let table = self.table(network, table)?;
        let end = table.inspect(key.as_str(), |held| held.lifetime_end())??;
        let left = end.saturating_sub(self.retention.millis(now));
        Some(Duration::from_millis(left.max(1)))
    }

    /// Updates the times to live after a write, and sets a timer for the next entry that expires.
    pub(super) fn update_lifetime(
        &mut self,
        record: &TableRecord,
        end: u64,
        change: &Change,
        now: Instant,
        io: &mut Io,
    ) {
        if end == 0 && change.lifetime_before.is_none() {
            return;
        }
        let Some(network) = self.networks.get_mut(&record.network) else {
            return;
        };
        let name = |end| (end, record.table.clone(), record.key.clone());
        if let Some(before) = change.lifetime_before {
            network.lifetimes.remove(&name(before));
        }
        if end > 0 && matches!(record.body, Body::Value(_)) {
            network.lifetimes.insert(name(end), Origin::Running);
            self.set_lifetime_timer(end, now, io);
        }
    }

    /// Sets a timer, unless an earlier one is set.
    fn set_lifetime_timer(&mut self, end: u64, now: Instant, io: &mut Io) {
        if self.lifetime_timer.is_none_or(|set| end < set) {
            self.lifetime_timer = Some(end);
            let after = end.saturating_sub(self.retention.millis(now));
            io.set_deadline(Duration::from_millis(after), Deadline::LifetimeEnd, now);
        }
    }

    /// Hides the entries whose time to live is over. Returns the tombstones that this node has to write to replace
    /// expired entries.
    pub(crate) fn end_lifetimes(&mut self, now: Instant, io: &mut Io) -> Vec<TableRecord> {
        let millis = self.retention.millis(now);
        let mut due = Vec::new();
        for (id, network) in &mut self.networks {
            let ended = network.ended(millis).into_iter();
            due.extend(ended.map(|(name, origin)| (id.clone(), name, origin)));
        }
        let mut tombstones = Vec::new();
        for (network, (end, table, key), origin) in due {
            let Some(held) = self.table(&network, &table) else {
                continue;
            };
            let record = held.inspect(key.as_str(), |record| {
                let is_due = record.lifetime_end() == Some(end);
                is_due.then(|| record.version())
            });
            let Some(version) = record.flatten() else {
                continue;
            };
            if version.owner == io.me || table.options().is_cluster_owned {
                let version = match origin {
                    Origin::Running => version,
                    Origin::Disk => following(version, &table),
                };
                tombstones.push(TableRecord {
                    residual: Some(self.retention.of_tombstones(&table)),
                    network,
                    table,
                    key,
                    version: Version {
                        tombstone: true,
                        value_hash: EXPIRED,
                        ..version
                    },
                    kind: WriteKind::Delete,
                    body: Body::Tombstone,
                    extra: bytes::Bytes::new(),
                    lifetime: None,
                });
            } else if let Some(previous) = held.elapse(key.as_str())
                && self.is_watched
                && let Some(all) = self.networks.get(&network)
            {
                io.push(Output::Notify(TableChange {
                    lifespan: Lifespan::new(&table, end),
                    audience: all.tables.audience(&held, &key),
                    network,
                    table,
                    key,
                    previous: Some(previous),
                    value: None,
                    removal: Some(Removal::Expired),
                    removed_owner: None,
                    version,
                }));
            }
        }
        self.lifetime_timer = None;
        let ends = self.networks.values();
        let ends = ends.filter_map(|network| Some(network.lifetimes.keys().next()?.0));
        if let Some(next) = ends.min() {
            self.set_lifetime_timer(next, now, io);
        }
        tombstones
    }
}

impl Network {
    /// Forgets the times to live of entries that are no longer held.
    pub(super) fn forget_lifetimes(&mut self) {
        let tables = &self.tables;
        self.lifetimes.retain(|(end, table, key), _| {
            let table = tables.table(table);
            let is_held = |held: &RecordRef<'_>| held.lifetime_end() == Some(*end);
            table.is_some_and(|table| table.inspect(key.as_str(), is_held) == Some(true))
        });
    }

    /// Removes and returns the times to live that are over.
    fn ended(&mut self, now: u64) -> Vec<((u64, TableName, Key), Origin)> {
        let mut ended = Vec::new();
        while let Some(first) = self.lifetimes.first_entry().filter(|it| it.key().0 <= now) {
            ended.push(first.remove_entry());
        }
        ended
    }
}
