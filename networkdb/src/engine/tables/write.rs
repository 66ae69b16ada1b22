//! Checks the writes of this node, and turns the accepted writes into records.
//!
//! `create` fails if the key has a visible entry. `update` and `delete` fail if the key has none. `create` may replace
//! any record that is not visible: a tombstone, or the entry of an owner that has failed or left. A conditional write
//! names the versions that it may replace. Writes to a network that this node is not attached to are refused.
//!
//! Implements `docs/internals/protocol.md`, section "Reads and writes".

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::limits::ENTRIES;
use super::table::{Expected, Lookup};
use super::{Network, Tables, Tenure};
use crate::engine::context::Io;
use crate::id::{Key, LamportTime, NameError, NetworkId, Stamp, TableName, Version, VersionTag};
use crate::record::{Body, Standing, TableRecord, WriteKind, value_hash};
use crate::stats::Stats;

/// A write of this node.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Write {
    /// The network.
    pub network: NetworkId,
    /// The table.
    pub table: TableName,
    /// The key.
    pub key: Key,
    /// The action.
    pub action: WriteAction,
}

/// Action of a [`Write`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum WriteAction {
    /// Creates an entry. Refused if a visible entry has the key.
    Create(Bytes),
    /// Replaces the value of a visible entry. The entry expires when it would have expired before.
    Update(Bytes),
    /// Updates a visible entry, or creates it.
    Put(Bytes),
    /// Updates or creates an entry with a time to live. The entry is deleted after that time, unless it is written
    /// again.
    PutFor {
        /// The new value.
        value: Bytes,
        /// Time to live, at least a millisecond.
        lifetime: Duration,
    },
    /// Deletes a visible entry.
    Delete,
    /// Deletes a visible or a hidden entry.
    DeleteKept,
    /// Updates a visible entry that has one of these versions, like [`WriteAction::Update`].
    UpdateIf {
        /// The new value.
        value: Bytes,
        /// The versions that may be replaced.
        versions: Vec<VersionTag>,
    },
    /// Replaces the value of a visible entry that has this version, and keeps its time and its writer. So the result loses
    /// to every write that the entry loses to. Only for cluster-owned tables, whose entries no writer refutes.
    Amend {
        /// The new value.
        value: Bytes,
        /// The version that may be replaced. The box keeps all other writes small.
        version: Box<Version>,
    },
    /// Deletes a visible entry that has one of these versions.
    DeleteIf {
        /// The versions that may be deleted.
        versions: Vec<VersionTag>,
    },
    /// Applies an action to the [merged table](super::MergedTable), whatever the options of [`Write::table`] are.
    Merged(Box<Self>, Tenure),
    /// Applies an action, and gives its value this time to live. So a conditional write can set one. It goes inside
    /// [`WriteAction::Merged`], and never around it.
    Expiring(Box<Self>, Duration),
}

impl WriteAction {
    /// Returns true if the result depends on whether there is an entry.
    #[must_use]
    pub fn reads_entry(&self) -> bool {
        if let Self::Merged(action, _) | Self::Expiring(action, _) = self {
            return action.reads_entry();
        }
        !matches!(self, Self::Put(_) | Self::PutFor { .. })
    }
}

/// A write that was accepted.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Accepted {
    /// Kind of the write: it has created, updated or deleted the entry.
    pub kind: WriteKind,
    /// The new version of the entry or of its tombstone.
    pub version: Version,
    /// The twin to which the write went.
    pub table: TableName,
    /// The time to live of the entry, if it has one.
    pub ttl: Option<Duration>,
}

/// Why a local write has failed. State is unchanged except in the case of [`WriteError::NotStored`].
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// A visible entry already has this key.
    #[error("entry {key} of table {table} in network {network} already exists")]
    Exists {
        /// The network.
        network: NetworkId,
        /// The table.
        table: TableName,
        /// The key.
        key: Key,
    },
    /// No visible entry has this key.
    #[error("entry {key} of table {table} in network {network} does not exist")]
    Missing {
        /// The network.
        network: NetworkId,
        /// The table.
        table: TableName,
        /// The key.
        key: Key,
    },
    /// The visible entry has none of the expected versions.
    #[error("entry {key} of table {table} in network {network} has another version")]
    Changed {
        /// The network.
        network: NetworkId,
        /// The table.
        table: TableName,
        /// The key.
        key: Key,
    },
    /// This node is not attached to the network; `join_network` attaches it.
    #[error("this node is not attached to network {network}, join the network first")]
    NotAttached {
        /// The network.
        network: NetworkId,
    },
    /// This node is about to detach from the network, so it could not hand a lasting entry over.
    #[error("this node is detaching from network {network}, so it takes no lasting entries")]
    Detaching {
        /// The network.
        network: NetworkId,
    },
    /// The write has a condition, but this node does not have the tables yet.
    #[error(transparent)]
    NotReady(#[from] crate::engine::NotReady),
    /// The value is larger than the configuration allows.
    #[error("the value has {bytes} bytes, the limit is {bytes_max}")]
    ValueTooLarge {
        /// Size of the value.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// A limit of the configuration is reached.
    #[error("the network holds {limit} {what}, which is the limit")]
    Full {
        /// The kind of thing that is limited.
        what: &'static str,
        /// The limit.
        limit: usize,
    },
    /// The tables use as much memory as the configuration allows. Deleting entries frees memory.
    #[error("the tables have reached the memory limit of {bytes_max} bytes (--memory-max)")]
    OutOfMemory {
        /// The limit.
        bytes_max: usize,
    },
    /// The key is not valid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The codec of the table cannot encode the value.
    #[error("cannot encode the value: {reason}")]
    Encode {
        /// Error of the codec.
        reason: String,
    },
    /// The write was made and other nodes receive it, but it is not on the disk of this node yet. The node keeps
    /// retrying. Only writes that wait for the disk can fail in this way.
    #[error("the entry is written, but not on the disk of this node yet: {reason}")]
    NotStored {
        /// Error of the disk.
        reason: String,
    },
    /// The table is [stored](crate::TableOptions::stored), but this node cannot store entries.
    #[error(
        "table {table} is stored, so a write needs a node with a state directory, and the feature `disk` of the crate networkdb"
    )]
    NoDisk {
        /// The table.
        table: TableName,
    },
    /// The node has been closed.
    #[error("the node is closed")]
    Closed,
}

impl WriteError {
    /// Counts a write or a record that was refused because a limit is reached.
    pub(crate) fn count(&self, stats: &mut Stats) {
        if let Self::Full { what, .. } = self {
            stats.refused_entries += u64::from(*what == ENTRIES);
            stats.refused_tables += u64::from(*what != ENTRIES);
        }
        let is_memory = matches!(self, Self::OutOfMemory { .. });
        stats.refused_memory += u64::from(is_memory);
    }
}

/// A write of this node that was turned into a record, together with the state that the key must be in.
#[derive(Debug)]
pub(crate) struct Prepared {
    pub record: TableRecord,
    pub expected: Expected,
}

impl Tables {
    /// Returns this node's stamp (attachment id) from the cache of the last write. Returns `None` if the cache is empty
    /// or holds a write of another node.
    pub(crate) fn latest_stamp(&self, network: &NetworkId, io: &Io) -> Option<Stamp> {
        let latest = self.networks.get(network)?.latest.as_ref()?;
        let owner = &latest.owner;
        let is_own = owner.node == io.me && owner.standing() == Standing::Live;
        is_own.then_some(owner.stamp)
    }

    /// Turns a write of this node into a record, or refuses it.
    ///
    /// `extra` are the extra fields of a value. `stamp` is the stamp of this node's attachment, `None` if it is not attached.
    // Otherwise each write copies its large arguments and its result several times.
    #[inline(always)]
    pub(crate) fn prepare(
        &self,
        write: Write,
        extra: &'static [u8],
        stamp: Option<Stamp>,
        now: Instant,
        io: &Io,
    ) -> Result<Prepared, WriteError> {
        let network = self.networks.get(&write.network);
        let Some((stamp, network)) = stamp.zip(network) else {
            let network = write.network;
            return Err(WriteError::NotAttached { network });
        };
        let place = (&write.network, &write.table, &write.key);
        let (mut lifetime, mut amended) = (None, None);
        let is_hidden = write.action == WriteAction::DeleteKept && self.is_hidden(place);
        let (kind, body) = match write.action {
            WriteAction::Create(value) => (WriteKind::Create, Body::Value(value)),
            WriteAction::Update(value) => {
                lifetime = self.lifetime_left(place, now);
                (WriteKind::Update, Body::Value(value))
            }
            WriteAction::Put(value) => (self.kind_of_put(place), Body::Value(value)),
            WriteAction::PutFor {
                value,
                lifetime: limit,
            } => {
                lifetime = Some(limit);
                (self.kind_of_put(place), Body::Value(value))
            }
            WriteAction::Delete | WriteAction::DeleteKept => (WriteKind::Delete, Body::Tombstone),
            WriteAction::Merged(..) | WriteAction::Expiring(..) => {
                unreachable!("`perform` has unwrapped the action")
            }
            WriteAction::UpdateIf { value, versions } => {
                self.check_version(place, &versions)?;
                lifetime = self.lifetime_left(place, now);
                (WriteKind::Update, Body::Value(value))
            }
            WriteAction::Amend { value, version } => {
                self.check_version(place, &[version.tag()])?;
                (lifetime, amended) = (self.lifetime_left(place, now), Some(*version));
                (WriteKind::Update, Body::Value(value))
            }
            WriteAction::DeleteIf { versions } => {
                self.check_version(place, &versions)?;
                (WriteKind::Delete, Body::Tombstone)
            }
        };
        self.check_value(&body)?;
        let expected = match kind {
            WriteKind::Create => Expected::NotVisible,
            WriteKind::Delete if is_hidden => Expected::Anything,
            WriteKind::Update | WriteKind::Delete => Expected::Visible,
        };
        self.check_place(network, place, expected)?;
        self.check_memory(place, &body)?;
        let version = self.next_version((place, &body, extra), stamp, amended, io);
        let keep = || self.retention.of_delete(&write.table, is_hidden);
        let record = TableRecord {
            residual: version.tombstone.then(keep),
            network: write.network,
            table: write.table,
            key: write.key,
            lifetime,
            extra: Bytes::from_static(if version.tombstone { b"" } else { extra }),
            version,
            kind,
            body,
        };
        Ok(Prepared { record, expected })
    }

    /// Returns the version of a write. An amendment follows the version that it amends directly.
    fn next_version(
        &self,
        (place, body, extra): ((&NetworkId, &TableName, &Key), &Body, &[u8]),
        stamp: Stamp,
        amended: Option<Version>,
        io: &Io,
    ) -> Version {
        let (time, owner, stamp) = match amended {
            Some(old) => (old.time, old.owner, Stamp(old.stamp.0.next())),
            None => (self.next_time(place, io), io.me.clone(), stamp),
        };
        Version {
            time,
            owner,
            stamp,
            tombstone: *body == Body::Tombstone,
            value_hash: match body {
                Body::Value(value) => value_hash(extra, value),
                Body::Stub | Body::Tombstone => 0,
            },
        }
    }

    fn next_time(
        &self,
        place @ (network, table, _): (&NetworkId, &TableName, &Key),
        io: &Io,
    ) -> LamportTime {
        let clocks = &io.clocks;
        if !clocks.has_floor || table.is_of_agents(network) && !table.is_lasting() {
            return clocks.table.next_after(|| self.time_of(place));
        }
        let held = || {
            self.time_of(place)
                .max(self.forgotten_time((network, table), &io.me))
        };
        clocks.table.at_or_after(clocks.writes.last(), held)
    }

    fn kind_of_put(&self, place: (&NetworkId, &TableName, &Key)) -> WriteKind {
        match self.visible_version(place) {
            Some(_) => WriteKind::Update,
            None => WriteKind::Create,
        }
    }

    /// Refuses to replace a version that is not in the list.
    fn check_version(
        &self,
        place: (&NetworkId, &TableName, &Key),
        versions: &[VersionTag],
    ) -> Result<(), WriteError> {
        match self.visible_version(place) {
            None => Err(unexpected(place, Expected::Visible)),
            Some(version) if versions.contains(&version.tag()) => Ok(()),
            Some(_) => Err(WriteError::Changed {
                network: place.0.clone(),
                table: place.1.clone(),
                key: place.2.clone(),
            }),
        }
    }

    /// Returns the version of the visible entry under a key.
    fn visible_version(&self, place: (&NetworkId, &TableName, &Key)) -> Option<Version> {
        let (network, table, key) = place;
        let table = self.table(network, table)?;
        let visible = table.inspect(key.as_str(), |record| {
            record.value().is_some().then(|| record.version())
        });
        visible.flatten()
    }

    /// Returns true if the entry under a key is hidden.
    fn is_hidden(&self, (network, table, key): (&NetworkId, &TableName, &Key)) -> bool {
        let table = self.table(network, table);
        table.is_some_and(|table| table.lookup(key) == Lookup::Hidden)
    }

    /// Returns the time of the record under a key, visible or not.
    fn time_of(
        &self,
        (network, table, key): (&NetworkId, &TableName, &Key),
    ) -> Option<LamportTime> {
        let table = self.table(network, table)?;
        table.inspect(key.as_str(), |record| record.version().time)
    }

    fn check_value(&self, body: &Body) -> Result<(), WriteError> {
        let bytes_max = self.config.value_bytes_max;
        match body {
            Body::Value(value) if value.len() > bytes_max => Err(WriteError::ValueTooLarge {
                bytes: value.len(),
                bytes_max,
            }),
            Body::Value(_) | Body::Stub | Body::Tombstone => Ok(()),
        }
    }

    /// Refuses a write if it would exceed a limit, or if its key is not in the expected state. Applying the write would
    /// check the key too, but only after creating the table. This early check avoids leaving an empty table behind.
    fn check_place(
        &self,
        network: &Network,
        place: (&NetworkId, &TableName, &Key),
        expected: Expected,
    ) -> Result<(), WriteError> {
        let (_, table, key) = place;
        let latest = network.latest.as_ref();
        let has_table = latest.is_some_and(|latest| latest.table.name() == table);
        if expected == Expected::Anything || has_table && expected == Expected::Visible {
            return Ok(());
        }
        let room = match expected {
            Expected::NotVisible => self.check_room(network, table, true),
            Expected::Anything | Expected::Visible => Ok(()),
        };
        if has_table && room.is_ok() {
            return Ok(());
        }
        let found = network.tables.table(table);
        let is_visible = found.is_some_and(|table| table.is_visible(key.as_str()));
        if is_visible == (expected == Expected::NotVisible) {
            return Err(unexpected(place, expected));
        }
        room
    }
}

/// Returns the error for a write whose key was not in the expected state.
pub(crate) fn unexpected(
    (network, table, key): (&NetworkId, &TableName, &Key),
    expected: Expected,
) -> WriteError {
    let network = network.clone();
    let table = table.clone();
    let key = key.clone();
    match expected {
        Expected::NotVisible => WriteError::Exists {
            network,
            table,
            key,
        },
        Expected::Anything | Expected::Visible => WriteError::Missing {
            network,
            table,
            key,
        },
    }
}
