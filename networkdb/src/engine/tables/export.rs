//! Reads records in the form in which they are sent to other nodes.
//!
//! A table holds the times at which records expire. Other nodes get the time that is left, because their clocks differ.
//!
//! Implements `docs/internals/protocol.md`, section "Expiry".

use std::time::{Duration, Instant};

use super::table::RecordRef;
use super::{Tables, WriteRef};
use crate::id::{Key, NetworkId, TableName};
use crate::record::{Body, Standing, TableRecord, WriteKind};

impl Tables {
    /// Returns a record as it is sent to other nodes, `None` if it is not exchanged or has expired.
    pub(crate) fn export(
        &self,
        network: &NetworkId,
        table: &TableName,
        held: &RecordRef<'_>,
        now: Instant,
    ) -> Option<TableRecord> {
        if !held.is_exchanged() {
            return None;
        }
        let version = held.version();
        let (body, tombstone_expires) = held.body();
        let expires = match held.owner().standing() {
            Standing::Live => tombstone_expires,
            Standing::Hidden | Standing::Over => {
                tombstone_expires.or_else(|| held.owner().expires())
            }
        };
        let residual = match expires {
            None => None,
            Some(at) => Some(Duration::from_millis(
                at.checked_sub(self.retention.millis(now))
                    .filter(|left| *left > 0)?,
            )),
        };
        let kind = match body {
            Body::Value(_) | Body::Stub => WriteKind::Create,
            Body::Tombstone => WriteKind::Delete,
        };
        Some(TableRecord {
            network: network.clone(),
            table: table.clone(),
            key: Key::new(held.key()).expect("written from a key"),
            version,
            kind,
            body,
            extra: held.extra(),
            lifetime: held.lifetime_end().map(|end| {
                let left = end.saturating_sub(self.retention.millis(now));
                Duration::from_millis(left.max(1))
            }),
            residual,
        })
    }

    /// Reads a write as it is sent to other nodes, `None` if it was superseded.
    pub(crate) fn read(
        &self,
        network: &NetworkId,
        write: &WriteRef,
        now: Instant,
    ) -> Option<TableRecord> {
        let export = |held: &RecordRef<'_>| {
            let is_same = held.is_of(&write.id);
            let record = is_same.then(|| self.export(network, write.table.name(), held, now))??;
            let kind = match record.kind {
                WriteKind::Delete => WriteKind::Delete,
                WriteKind::Create | WriteKind::Update => write.kind,
            };
            Some(TableRecord { kind, ..record })
        };
        write.table.inspect(write.key.as_str(), export).flatten()
    }
}
