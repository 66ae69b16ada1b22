//! Reads the state file of format 2, a `redb` database. The first write replaces that file by a log.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redb::{Database, ReadableDatabase as _, ReadableTable as _, TableDefinition, TableError};

use super::Summary;
use super::items::Times;
use super::log::damaged;
use super::preview::Preview;
use super::volume::OpenFile;
use crate::engine::TableRecord;
use crate::id::{NodeId, NodeName, NodeTag};
use crate::wire::{self, Message};

/// Memory for pages of the file.
const CACHE_BYTES: usize = 8 << 20;

type Name<'a> = (&'a str, &'a str, &'a str);
type Value<'a> = (u64, &'a [u8]);

/// Records in their wire format by network, table and key, each with its expiry time in milliseconds.
pub(super) const RECORDS: TableDefinition<'_, Name<'_>, Value<'_>> =
    TableDefinition::new("records");
/// The rest of the state.
pub(super) const STATE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("state");
/// Key in [`STATE`]: a `Persistent` as JSON.
pub(super) const NODE: &str = "node";
/// Key in [`STATE`]: the tag of the node in 8 bytes, then its name. This key is missing in files of the release
/// 86a5d80.
const ID: &str = "id";
/// Key in [`STATE`]: time for which the node has run, in milliseconds.
const RUNNING: &str = "running";

/// Flag bit of an expiry time. If the bit is set, the time is measured in the node's running time instead of Unix time.
const IS_RUNNING: u64 = 1 << 63;

/// A database whose file stays unchanged.
#[derive(Debug)]
pub(super) struct Format2(Database);

impl Format2 {
    pub(super) fn open(file: Arc<dyn OpenFile>) -> io::Result<(Self, Summary)> {
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES);
        // Without this check, redb can panic if another program has changed the file.
        builder.set_check_integrity_on_open(true);
        let db = builder.create_with_backend(Preview::new(file)?);
        let db = Self(db.map_err(|error| to_io(error.into()))?);
        let summary = db.summary().map_err(to_io)?;
        Ok((db, summary))
    }

    fn summary(&self) -> Result<Summary, redb::Error> {
        let state = match self.0.begin_read()?.open_table(STATE) {
            Ok(state) => state,
            // The process was killed between the creation of the file and the first write.
            Err(TableError::TableDoesNotExist(_)) => return Ok(Summary::default()),
            Err(error) => return Err(error.into()),
        };
        let running = state.get(RUNNING)?;
        let running = running.and_then(|bytes| bytes.value().try_into().ok());
        let node = state.get(NODE)?;
        let node = node.map(|bytes| serde_json::from_slice(bytes.value()));
        Ok(Summary {
            id: state.get(ID)?.and_then(|id| {
                let (tag, name) = id.value().split_first_chunk()?;
                let name = NodeName::new(str::from_utf8(name).ok()?).ok()?;
                Some(NodeId::new(name, NodeTag(u64::from_le_bytes(*tag))))
            }),
            state: node.transpose().map_err(damaged)?,
            running: Duration::from_millis(running.map_or(0, u64::from_le_bytes)),
        })
    }

    /// Calls `each` with the records that have not expired.
    pub(super) fn each_record(
        &self,
        now: Times,
        each: &mut dyn FnMut(TableRecord),
    ) -> io::Result<()> {
        let mut read = || {
            let records = match self.0.begin_read()?.open_table(RECORDS) {
                Ok(records) => records,
                Err(TableError::TableDoesNotExist(_)) => return Ok(()),
                Err(error) => return Err(error.into()),
            };
            for entry in records.iter()? {
                let (_, value) = entry?;
                decode(value.value(), now).into_iter().for_each(&mut *each);
            }
            Ok(())
        };
        read().map_err(to_io)
    }
}

/// Decodes a record. Returns `None` if it has expired.
fn decode((end, message): Value<'_>, now: Times) -> Option<TableRecord> {
    let mut messages = wire::decode(Bytes::copy_from_slice(message)).messages;
    let Some(Message::Table(record)) = messages.pop() else {
        return None;
    };
    let now = match end & IS_RUNNING {
        0 => now.unix,
        _ => now.running,
    };
    let left = Duration::from_millis(end & !IS_RUNNING).saturating_sub(now);
    let saved = record.residual.or(record.lifetime).unwrap_or_default();
    // If the clock was set back, the age saturates at zero.
    record.aged(saved.saturating_sub(left))
}

fn to_io(error: redb::Error) -> io::Error {
    if let redb::Error::Io(source) = error {
        return source;
    }
    damaged(error)
}
