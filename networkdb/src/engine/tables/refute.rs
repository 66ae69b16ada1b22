//! Self-refutation of entries: overrides records that name this node as their owner, although this node did not write
//! them.
//!
//! * If the record beats a live entry of this node, the node writes its entry again, one Lamport tick later
//!   (*restore*). Such a record is either forged, or was written by an earlier node with the same name and another key
//!   pair. That earlier node is down, so readers would see no entry if its record won.
//! * If the record is a live entry with the node's current stamp, but the node does not hold that entry, the node
//!   writes a tombstone (*owner veto*). The tombstone keeps the time of the record, so it beats exactly that record,
//!   and never what another node wrote later.
//!
//! A *stamp* identifies one attachment of a node to a network. After a restart, a node accepts its own records
//! for a while, because its disk may lack what it has written before the restart. Entries of cluster-owned tables
//! have no owner, so nothing is refuted there. Implements `docs/internals/protocol.md`, section "Self-refutation".

use std::time::Instant;

use super::Tables;
use super::lifetimes::is_following;
use crate::config::Rule;
use crate::engine::context::Io;
use crate::id::{NetworkId, NodeId, Stamp, Version};
use crate::record::{Body, Standing, TableRecord, WriteKind};

impl Tables {
    /// Returns copies of the live entries that this node wrote under the stamp `old`, with the stamp `new`.
    pub(crate) fn restamped(
        &self,
        network: &NetworkId,
        (old, new): (Stamp, Stamp),
        me: &NodeId,
        now: Instant,
    ) -> Vec<TableRecord> {
        let mut records = Vec::new();
        let tables = self.tables_of(network).into_iter();
        for table in tables.filter(|table| !table.name().options().is_cluster_owned) {
            table.walk(|held| {
                let owner = held.owner();
                if !owner.is(me, old) || owner.standing() != Standing::Live {
                    return;
                }
                let entry = self.export(network, table.name(), held, now);
                let entry = entry.filter(|entry| matches!(entry.body, Body::Value(_)));
                records.extend(entry.map(|entry| TableRecord {
                    version: Version {
                        stamp: new,
                        ..entry.version
                    },
                    kind: WriteKind::Update,
                    ..entry
                }));
            });
        }
        records
    }

    /// Returns true if this node owns records in the agents' tables of a network, or if the network belongs to them.
    pub(crate) fn has_agent_records(&self, network: &NetworkId, me: &NodeId) -> bool {
        let mut has_any = network.is_of_agents();
        for table in self
            .tables_of(network)
            .iter()
            .filter(|it| it.name().is_of_agents(network))
        {
            table.walk(|held| has_any |= held.owner().node == *me);
        }
        has_any
    }

    /// Checks a received record that names this node as its owner. Returns a refuting record if one is needed.
    ///
    /// `current` is the stamp of this node's attachment. With `is_trusted`, the records of this node are accepted,
    /// because the node has restarted a short time ago.
    pub(crate) fn refute(
        &self,
        record: &TableRecord,
        (current, is_trusted): (Stamp, bool),
        now: Instant,
        io: &Io,
    ) -> Option<TableRecord> {
        let version = &record.version;
        let is_current = version.owner == io.me && version.stamp == current;
        if record.table.options().is_cluster_owned || is_trusted && version.owner == io.me {
            return None;
        }
        let table = self.table(&record.network, &record.table);
        let held = table.and_then(|table| {
            table.inspect(record.key.as_str(), |held| {
                let is_own = held.owner().is(&io.me, current) && held.value().is_some();
                let entry = is_own.then(|| self.export(&record.network, table.name(), held, now));
                (held.version(), entry.flatten())
            })
        });
        // Another node has overridden a premature tombstone.
        let is_prolonged =
            |held: &Version| held.has_expired() && is_following(version, held, &record.table);
        if held
            .as_ref()
            .is_some_and(|(held, _)| held >= version || is_prolonged(held))
        {
            return None;
        }
        if let Some(entry) = held.and_then(|(_, entry)| entry) {
            let is_enabled = self.config.is_enabled(Rule::Restore);
            return is_enabled.then(|| TableRecord {
                version: Version {
                    time: version.time.next(),
                    ..entry.version
                },
                kind: WriteKind::Update,
                ..entry
            });
        }
        let is_live = matches!(record.body, Body::Value(_)) && record.residual.is_none();
        (is_current && is_live && self.config.is_enabled(Rule::Veto)).then(|| self.veto(record, io))
    }

    /// Returns a tombstone that beats exactly this record.
    fn veto(&self, record: &TableRecord, io: &Io) -> TableRecord {
        let mut version = Version {
            tombstone: true,
            value_hash: 0,
            ..record.version.clone()
        };
        if !self.config.is_enabled(Rule::RefuteAtOwnTime) {
            version.time = io.clocks.table.now().max(version.time).next();
        }
        TableRecord {
            version,
            kind: WriteKind::Delete,
            body: Body::Tombstone,
            lifetime: None,
            residual: Some(self.retention.of_tombstones(&record.table)),
            ..record.clone()
        }
    }
}
