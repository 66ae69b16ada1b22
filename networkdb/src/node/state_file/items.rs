//! The content of the frames of the log.
//!
//! A frame begins with its [`Times`], and then has items. An item is a byte for its kind, and its fields. Numbers are the
//! varints of protobuf, and each text or value follows its length. Tags and hashes have a fixed size.
//!
//! | kind | fields |
//! |---|---|
//! | [`NODE`] | tag and name of this node, and its [`Persistent`] as JSON |
//! | [`CLOCKS`] | the two times of that state that change with each write |
//! | [`TABLE`] | network and table of the further records of the frame |
//! | [`OWNER`] | tag, name and stamp. The records of a frame refer to its owners by their number |
//! | [`VALUE`] | key, owner, time, milliseconds of lifetime and of retention, hash, extra fields, value |
//! | [`TOMBSTONE`] | the same, up to the hash |
//! | [`REMOVED`] | the key of a record that the node no longer keeps |
//! | [`DETACHED`] | a network whose earlier records the node no longer keeps |

use std::io;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::encoding::{decode_varint, encode_varint};

use super::log::{FRAME_HEAD, Log, damaged};
use crate::engine::{Body, Persistent, RecordName, TableRecord, WriteKind};
use crate::id::{
    Key, LamportTime, NetworkId, NodeId, NodeName, NodeTag, Stamp, TableName, Version,
};

const NODE: u8 = 1;
const CLOCKS: u8 = 2;
const TABLE: u8 = 3;
const OWNER: u8 = 4;
const VALUE: u8 = 5;
const TOMBSTONE: u8 = 6;
const REMOVED: u8 = 7;
const DETACHED: u8 = 8;

/// The usual size of a record without its key and value.
pub(super) const RECORD_BYTES: usize = 34;
/// Size from which a transaction continues in a further frame.
const FRAME_BYTES: usize = if cfg!(test) { 8 << 10 } else { 256 << 10 };

/// The two clocks by which records on disk expire.
#[derive(Clone, Copy, Debug)]
pub(super) struct Times {
    /// Time since the Unix epoch.
    pub unix: Duration,
    /// Time for which the node has run.
    pub running: Duration,
}

/// Writes items to a log.
pub(super) struct Writer<'a> {
    log: &'a mut Log,
    times: Times,
    frame: Vec<u8>,
    table: Option<(NetworkId, TableName)>,
    owners: Vec<(NodeId, Stamp)>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(log: &'a mut Log, times: Times) -> Self {
        let mut writer = Self {
            log,
            times,
            frame: Vec::with_capacity(512),
            table: None,
            owners: Vec::new(),
        };
        writer.begin_frame();
        writer
    }

    fn begin_frame(&mut self) {
        self.frame.resize(FRAME_HEAD, 0);
        self.table = None;
        self.owners.clear();
        self.put_millis(self.times.unix);
        self.put_millis(self.times.running);
    }

    /// Appends the rest. With `is_last`, that completes the transaction.
    pub(super) fn finish(mut self, is_last: bool) -> io::Result<()> {
        self.log.append(&mut self.frame, is_last)
    }

    pub(super) fn node(&mut self, id: &NodeId, state: &Persistent) {
        self.frame.put_u8(NODE);
        self.put_id(id);
        self.put_bytes(serde_json::to_vec(state).expect("plain data has a JSON form"));
    }

    pub(super) fn clocks(&mut self, state: &Persistent) {
        self.frame.put_u8(CLOCKS);
        self.put_number(state.table_time_ceiling.0);
        self.put_number(state.write_time.0);
    }

    pub(super) fn detached(&mut self, network: &NetworkId) {
        self.frame.put_u8(DETACHED);
        self.put_bytes(network.as_str());
    }

    pub(super) fn removed(&mut self, (network, table, key): &RecordName) -> io::Result<()> {
        self.enter(network, table)?;
        self.frame.put_u8(REMOVED);
        self.put_bytes(key.as_str());
        Ok(())
    }

    pub(super) fn record(&mut self, record: &TableRecord) -> io::Result<()> {
        self.enter(&record.network, &record.table)?;
        let version = &record.version;
        let owner = self.number_of(&version.owner, version.stamp);
        self.frame
            .put_u8(if version.tombstone { TOMBSTONE } else { VALUE });
        self.put_bytes(record.key.as_str());
        self.put_number(owner as u64);
        self.put_number(version.time.0);
        self.put_millis(record.lifetime.unwrap_or_default());
        self.put_millis(record.residual.unwrap_or_default());
        self.frame.put_u128_le(version.value_hash);
        if let Body::Value(value) = &record.body {
            self.put_bytes(&record.extra);
            self.put_bytes(value);
        }
        Ok(())
    }

    /// Prepares for an item of a table.
    fn enter(&mut self, network: &NetworkId, table: &TableName) -> io::Result<()> {
        if self.frame.len() >= FRAME_BYTES {
            self.log.append(&mut self.frame, false)?;
            self.begin_frame();
        }
        if self.table.as_ref().map(|it| (&it.0, &it.1)) != Some((network, table)) {
            self.table = Some((network.clone(), table.clone()));
            self.frame.put_u8(TABLE);
            self.put_bytes(network.as_str());
            self.put_bytes(table.encoded());
        }
        Ok(())
    }

    fn number_of(&mut self, owner: &NodeId, stamp: Stamp) -> usize {
        let mut owners = self.owners.iter();
        let known = owners.position(|it| it.1 == stamp && it.0 == *owner);
        known.unwrap_or_else(|| {
            self.frame.put_u8(OWNER);
            self.put_id(owner);
            self.put_number(stamp.0.0);
            self.owners.push((owner.clone(), stamp));
            self.owners.len() - 1
        })
    }

    fn put_id(&mut self, id: &NodeId) {
        self.frame.put_u64_le(id.tag().0);
        self.put_bytes(id.name().as_str());
    }

    fn put_bytes(&mut self, bytes: impl AsRef<[u8]>) {
        self.put_number(bytes.as_ref().len() as u64);
        self.frame.put_slice(bytes.as_ref());
    }

    fn put_millis(&mut self, time: Duration) {
        self.put_number(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    }

    fn put_number(&mut self, number: u64) {
        encode_varint(number, &mut self.frame);
    }
}

/// An item of a frame.
pub(super) enum Item<'a> {
    /// This node, and its state as JSON.
    Node(NodeId, &'a [u8]),
    Clocks {
        table_time_ceiling: LamportTime,
        write_time: LamportTime,
    },
    Detached(NetworkId),
    Row(Row<'a>),
}

/// The record under a name, or its removal.
pub(super) struct Row<'a> {
    pub table: &'a (NetworkId, TableName),
    pub key: &'a str,
    written: Times,
    record: Option<Fields<'a>>,
}

struct Fields<'a> {
    owner: &'a (NodeId, Stamp),
    time: LamportTime,
    lifetime: Option<Duration>,
    residual: Option<Duration>,
    value_hash: u128,
    /// The extra fields and the value. `None` for a tombstone.
    value: Option<(&'a [u8], &'a [u8])>,
}

impl Row<'_> {
    /// Returns the record with the time that it has left, `None` if it was removed or has expired.
    pub(super) fn record(&self, now: Times) -> io::Result<Option<TableRecord>> {
        let Some(fields) = &self.record else {
            return Ok(None);
        };
        let (kind, body, extra) = match fields.value {
            Some((extra, value)) => {
                let body = Body::Value(Bytes::copy_from_slice(value));
                (WriteKind::Create, body, Bytes::copy_from_slice(extra))
            }
            None => (WriteKind::Delete, Body::Tombstone, Bytes::new()),
        };
        let record = TableRecord {
            network: self.table.0.clone(),
            table: self.table.1.clone(),
            key: Key::new(self.key).map_err(damaged)?,
            version: Version {
                time: fields.time,
                owner: fields.owner.0.clone(),
                stamp: fields.owner.1,
                tombstone: fields.value.is_none(),
                value_hash: fields.value_hash,
            },
            kind,
            body,
            extra,
            lifetime: fields.lifetime,
            residual: fields.residual,
        };
        // If the clock was set back, the age saturates at zero.
        let age = match record.ages_while_stopped() {
            true => now.unix.saturating_sub(self.written.unix),
            false => now.running.saturating_sub(self.written.running),
        };
        Ok(record.aged(age))
    }
}

/// Calls `each` with the items of a frame, and returns its times.
pub(super) fn read(
    frame: &[u8],
    mut each: impl FnMut(Item<'_>) -> io::Result<()>,
) -> io::Result<Times> {
    let mut rest = Rest(frame);
    let (unix, running) = (rest.millis()?, rest.millis()?);
    let (mut table, mut owners) = (None, Vec::new());
    while let Ok(kind) = rest.0.try_get_u8() {
        match kind {
            NODE => each(Item::Node(rest.id()?, rest.bytes()?))?,
            CLOCKS => each(Item::Clocks {
                table_time_ceiling: rest.time()?,
                write_time: rest.time()?,
            })?,
            DETACHED => each(Item::Detached(rest.network()?))?,
            TABLE => {
                let network = rest.network()?;
                let name = TableName::decode(rest.text()?);
                table = Some((network, name.map_err(damaged)?));
            }
            OWNER => owners.push((rest.id()?, Stamp(rest.time()?))),
            VALUE | TOMBSTONE | REMOVED => {
                let key = rest.text()?;
                let record = (kind != REMOVED).then(|| rest.fields(kind == VALUE, &owners));
                each(Item::Row(Row {
                    record: record.transpose()?,
                    table: table
                        .as_ref()
                        .ok_or_else(|| damaged("a record has no table"))?,
                    key,
                    written: Times { unix, running },
                }))?;
            }
            _ => return Err(damaged(format!("an item has the unknown kind {kind}"))),
        }
    }
    Ok(Times { unix, running })
}

/// The bytes of a frame that are not read yet.
struct Rest<'a>(&'a [u8]);

impl<'a> Rest<'a> {
    fn fields<'o>(
        &mut self,
        is_value: bool,
        owners: &'o [(NodeId, Stamp)],
    ) -> io::Result<Fields<'o>>
    where
        'a: 'o,
    {
        let owner = owners.get(self.size()?);
        Ok(Fields {
            owner: owner.ok_or_else(|| damaged("a record has no owner"))?,
            time: self.time()?,
            lifetime: Some(self.millis()?).filter(|it| !it.is_zero()),
            residual: Some(self.millis()?).filter(|it| !it.is_zero()),
            value_hash: self.0.try_get_u128_le().map_err(damaged)?,
            value: match is_value {
                true => Some((self.bytes()?, self.bytes()?)),
                false => None,
            },
        })
    }

    fn id(&mut self) -> io::Result<NodeId> {
        let tag = NodeTag(self.0.try_get_u64_le().map_err(damaged)?);
        let name = NodeName::new(self.text()?).map_err(damaged)?;
        Ok(NodeId::new(name, tag))
    }

    fn network(&mut self) -> io::Result<NetworkId> {
        NetworkId::new(self.text()?).map_err(damaged)
    }

    fn text(&mut self) -> io::Result<&'a str> {
        str::from_utf8(self.bytes()?).map_err(damaged)
    }

    fn bytes(&mut self) -> io::Result<&'a [u8]> {
        let length = self.size()?;
        let bytes = self.0.split_off(..length);
        bytes.ok_or_else(|| damaged("an item is longer than its frame"))
    }

    fn size(&mut self) -> io::Result<usize> {
        usize::try_from(self.number()?).map_err(damaged)
    }

    fn millis(&mut self) -> io::Result<Duration> {
        self.number().map(Duration::from_millis)
    }

    fn time(&mut self) -> io::Result<LamportTime> {
        self.number().map(LamportTime)
    }

    fn number(&mut self) -> io::Result<u64> {
        decode_varint(&mut self.0).map_err(damaged)
    }
}
