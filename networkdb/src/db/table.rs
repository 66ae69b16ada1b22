//! Typed tables: reads use the node's local copy, and writes go through the node's handle.
//!
//! Values are copied while the table is locked, but decoded after the lock is released, because a codec may be slow or
//! panic.

use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::entry::End;
use super::watch::{Feed, Watch};
use super::{AsValue, BoxError, Codec, Entry, Error, Mirror, Written};
use crate::engine::{
    Accepted, KeyRange, NetworkTables, NotReady, RecordName, RecordRef, Tenure, Write, WriteAction,
    WriteError, copy_records,
};
use crate::id::{Key, NetworkId, TableName};
use crate::node::{Closed, KeyFilter, Node};
use crate::record::WriteKind;
use crate::sync::RwLock;

mod workspace;

/// Largest value, in bytes, that [`Table::get`] copies without an allocation.
const SMALL_BYTES: usize = 256;

/// Why an entry could not be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// This node is not attached to the network. [`Db::network`](super::Db::network) attaches it.
    #[error("this node is not attached to network {network}")]
    NotAttached {
        /// The network.
        network: NetworkId,
    },
    /// This node was attached to the network again, and does not have its tables yet.
    #[error(transparent)]
    NotReady(#[from] NotReady),
    /// There is an entry, but its value cannot be decoded. The value was probably written with another type.
    #[error("cannot decode entry {key}")]
    Decode {
        /// Key of the entry.
        key: Key,
        /// Error of the codec.
        source: BoxError,
    },
}

/// A table of a network. Cheap to clone. Returned by [`Db::table`](super::Db::table) and [`Network::table`](super::Network::table).
///
/// Reads use the copy of this node and never wait. A write is visible here when the call returns, and on the other nodes
/// within milliseconds. If two nodes write the same key at the same time, the later write wins on all nodes.
///
/// All handles with one name read the same entries. They differ only in the kind of entry that they write.
///
/// `C` is the type of the values, or another [`Codec`].
///
/// No write is atomic across nodes. To count, give each node a key of its own, and add the values:
///
/// ```
/// # use networkdb::{BoxError, Db};
/// # #[tokio::main]
/// # async fn main() -> Result<(), BoxError> {
/// # let db = Db::builder().start().await?;
/// let sessions = db.table::<u32>("open-sessions").await?;
/// sessions.put(db.id().as_str(), &3).await?;
///
/// let mut total = 0;
/// for entry in sessions.try_iter() {
///     total += entry?.value;
/// }
/// assert_eq!(total, 3);
/// # Ok(())
/// # }
/// ```
pub struct Table<C> {
    inner: Arc<Inner>,
    codec: PhantomData<fn() -> C>,
}

/// The code that has opened a table.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Caller {
    /// A program, through [`Network`](super::Network).
    Program,
    /// A program that has requested [stored](crate::TableOptions::stored) entries, so its writes need a disk.
    Storing,
    /// A crate of this workspace that reads what programs see, also while the tables are incomplete.
    Observer,
    /// A crate of this workspace. These read and write one twin, and report entries that they cannot decode as findings.
    Workspace,
}

/// The part of a [`Table`] that does not depend on its type.
struct Inner {
    node: Node,
    network: NetworkId,
    name: TableName,
    caller: Caller,
    /// True if reads include the other twins of `name`.
    is_merged: bool,
    /// True if the log has a line about an omitted entry.
    has_warned: AtomicBool,
    /// The table from the last lookup in the store, if it was the only one to read.
    found: RwLock<Option<Arc<crate::engine::Table>>>,
}

impl Inner {
    fn tables(&self) -> Result<Arc<NetworkTables>, ReadError> {
        let tables = self.node.store().network(&self.network);
        let tables = tables.ok_or_else(|| ReadError::NotAttached {
            network: self.network.clone(),
        })?;
        if self.is_of_program() && !tables.is_complete() {
            self.node.readiness(Some(&self.network))?;
        }
        Ok(tables)
    }

    fn is_of_program(&self) -> bool {
        matches!(self.caller, Caller::Program | Caller::Storing)
    }

    /// Calls `read` with the record under a key, and with the twin that holds it.
    fn inspect<T>(
        &self,
        key: &str,
        mut read: impl FnMut(&TableName, &RecordRef<'_>) -> T,
    ) -> Result<Option<T>, ReadError> {
        let is_only =
            |it: &crate::engine::Table| !(it.is_retired() || self.is_merged && it.has_twins());
        if let Some(table) = self.found.read().as_ref().filter(|it| is_only(it)) {
            let result = table.inspect(key, |record| read(table.name(), record));
            // The key may have moved to a new twin in the meantime.
            if is_only(table) {
                return Ok(result);
            }
        }
        let tables = self.tables()?;
        let view = tables.view(&self.name, self.is_merged);
        if let [only] = &view.twins()[..] {
            *self.found.write() = Some(Arc::clone(only));
        }
        Ok(view.inspect(key, read))
    }

    async fn write(&self, key: Key, action: WriteAction) -> Result<Written, WriteError> {
        self.check_disk()?;
        if action.reads_entry()
            && let Err(ReadError::NotReady(reason)) = self.tables()
        {
            return Err(reason.into());
        }
        let (network, table, key) = self.record(key);
        let tenure = match table.is_lasting() {
            true => Tenure::Always(table.options()),
            false => Tenure::IfNew(table.options()),
        };
        let write = Write {
            network: network.clone(),
            table,
            key: key.clone(),
            action: match self.is_merged {
                true => WriteAction::Merged(Box::new(action), tenure),
                false => action,
            },
        };
        let Accepted {
            kind,
            version,
            table,
            ..
        } = self.node.perform(write).await?;
        Ok(Written {
            is_new: kind == WriteKind::Create,
            version,
            name: (network, table, key),
            requests: self.node.seen_requests(),
        })
    }

    /// Refuses a write to a stored table that would not reach a disk.
    fn check_disk(&self) -> Result<(), WriteError> {
        if self.caller == Caller::Storing && !self.node.has_disk() {
            let table = self.name.clone();
            return Err(WriteError::NoDisk { table });
        }
        Ok(())
    }

    /// Logs the first error that a read cannot return to its caller.
    fn warn(&self, error: &ReadError) {
        if self.caller != Caller::Workspace && !self.has_warned.swap(true, Ordering::Relaxed) {
            let error: &dyn std::error::Error = error;
            tracing::warn!(network = %self.network, table = %self.name, error, "a read omits entries; Table::try_iter returns the errors");
        }
    }

    /// Returns the full name of the record under a key.
    fn record(&self, key: Key) -> RecordName {
        (self.network.clone(), self.name.clone(), key)
    }
}

/// An item of an iteration.
type Read<C> = Result<Entry<<C as Codec>::Value>, ReadError>;

/// Encodes a value for a write.
fn encode<C: Codec>(value: &(impl AsValue<C::Value> + ?Sized)) -> Result<bytes::Bytes, WriteError> {
    let encoded = value
        .with_value(C::encode)
        .map_err(|error| WriteError::Encode {
            reason: error.to_string(),
        });
    encoded.map(Into::into)
}

impl Node {
    /// Returns a table as programs see it. It can be used while this node is attached to the network.
    #[must_use]
    pub fn merged_table<C: Codec>(&self, network: &NetworkId, name: &TableName) -> Table<C> {
        Table::new(self, network, name, Caller::Observer)
    }

    /// Returns one twin of a table. It can be used while this node is attached to the network.
    #[must_use]
    pub fn typed_table<C: Codec>(&self, network: &NetworkId, name: &TableName) -> Table<C> {
        Table::new(self, network, name, Caller::Workspace)
    }
}

impl<C: Codec> Table<C> {
    pub(super) fn new(node: &Node, network: &NetworkId, name: &TableName, caller: Caller) -> Self {
        let inner = Inner {
            node: node.clone(),
            network: network.clone(),
            name: name.clone(),
            caller,
            is_merged: caller != Caller::Workspace && name.is_twin() && !network.is_of_agents(),
            has_warned: AtomicBool::new(false),
            found: RwLock::new(None),
        };
        Self {
            inner: Arc::new(inner),
            codec: PhantomData,
        }
    }

    /// Returns the entry under a key.
    pub fn get(&self, key: &str) -> Result<Option<Entry<C::Value>>, ReadError> {
        let mut small = [0; SMALL_BYTES];
        let mut large = Vec::new();
        let copy = |twin: &TableName, record: &RecordRef<'_>| {
            let value = record.value()?;
            match small.get_mut(..value.len()) {
                Some(small) => small.copy_from_slice(value),
                None => large = value.to_vec(),
            }
            Some((value.len(), record.version(), record.lifespan(twin)))
        };
        let Some((length, version, lifespan)) = self.inner.inspect(key, copy)?.flatten() else {
            return Ok(None);
        };
        let value = small.get(..length).unwrap_or(&large);
        let key = Key::new(key).expect("the key of an entry");
        let end = End::of(lifespan, self.inner.node.store());
        Entry::decode::<C>(key, value, version, end).map(Some)
    }

    /// Returns all entries in no particular order, with an error for each value that cannot be decoded. While this node
    /// is not attached to the network, the only item is [`ReadError::NotAttached`].
    ///
    /// Writes may happen during the iteration. An entry that exists all the time is returned exactly once.
    pub fn try_iter(&self) -> impl Iterator<Item = Result<Entry<C::Value>, ReadError>> + use<C> {
        self.read(None)
    }

    /// Returns the entries whose keys begin with `prefix`, sorted by key. Otherwise works like [`Table::try_iter`].
    ///
    /// The time depends on the entries that are read, not on the size of the table. But the first read in order sorts
    /// the keys, which takes about a second for a million. They stay sorted, which takes 70 bytes for a short key.
    pub fn try_prefix(
        &self,
        prefix: &str,
    ) -> impl Iterator<Item = Result<Entry<C::Value>, ReadError>> + use<C> {
        self.read(Some(KeyRange::prefix(prefix)))
    }

    /// Returns the entries whose keys are between two bounds, like [`Table::try_prefix`]. Keys are compared by their bytes.
    ///
    /// ```
    /// # use std::ops::Bound::{Excluded, Unbounded};
    /// # use networkdb::{BoxError, Db};
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), BoxError> {
    /// # let db = Db::builder().start().await?;
    /// let visits = db.table::<u32>("visits").await?;
    /// for day in ["2030-01-31", "2030-02-01", "2030-02-02"] {
    ///     visits.put(day, &1).await?;
    /// }
    /// assert_eq!(visits.try_range("2030-02".."2030-03").count(), 2);
    ///
    /// // A page of at most 100 entries, after the last key of the page before.
    /// let page = visits.try_range((Excluded("2030-02-01"), Unbounded)).take(100);
    /// assert_eq!(page.count(), 1);
    /// # Ok(())
    /// # }
    /// ```
    pub fn try_range<'a, R: RangeBounds<&'a str>>(
        &self,
        keys: R,
    ) -> impl Iterator<Item = Result<Entry<C::Value>, ReadError>> + use<C, R> {
        self.read(Some(KeyRange::between(&keys)))
    }

    /// Returns the entries of [`Table::try_iter`] without its errors. Logs the first error of this handle as a warning.
    pub fn iter(&self) -> impl Iterator<Item = Entry<C::Value>> + use<C> {
        self.try_iter().filter_map(self.without_errors())
    }

    /// Returns the entries of [`Table::try_prefix`] without its errors, like [`Table::iter`].
    pub fn prefix(&self, prefix: &str) -> impl Iterator<Item = Entry<C::Value>> + use<C> {
        self.try_prefix(prefix).filter_map(self.without_errors())
    }

    /// Returns the entries of [`Table::try_range`] without its errors, like [`Table::iter`].
    pub fn range<'a, R: RangeBounds<&'a str>>(
        &self,
        keys: R,
    ) -> impl Iterator<Item = Entry<C::Value>> + use<C, R> {
        self.try_range(keys).filter_map(self.without_errors())
    }

    fn read(&self, range: Option<KeyRange>) -> impl Iterator<Item = Read<C>> + use<C> {
        let (tables, error) = match self.inner.tables() {
            Ok(tables) => (Some(tables), None),
            Err(error) => (None, Some(Err(error))),
        };
        let (name, is_merged) = (self.inner.name.clone(), self.inner.is_merged);
        let store = Arc::clone(self.inner.node.store());
        let entries = tables.map(|tables| {
            copy_records(
                range,
                move |rest, each| tables.view(&name, is_merged).step(rest, each),
                |record| record.value(),
                move |key, value, version, lifespan| {
                    Entry::decode::<C>(key, value, version, End::of(lifespan, &store))
                },
            )
        });
        entries.into_iter().flatten().chain(error)
    }

    fn without_errors(&self) -> impl Fn(Read<C>) -> Option<Entry<C::Value>> + use<C> {
        let inner = Arc::clone(&self.inner);
        move |entry| entry.inspect_err(|error| inner.warn(error)).ok()
    }

    /// Returns the number of entries. Includes values that cannot be decoded.
    #[must_use]
    pub fn len(&self) -> usize {
        let it = &self.inner;
        let count = |tables: Arc<NetworkTables>| tables.view(&it.name, it.is_merged).entries();
        it.tables().map_or(0, count)
    }

    /// Returns true if there is no entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Creates or replaces an entry. This node becomes its owner, unless it is lasting. The entry does not expire, even if
    /// the old one would have.
    ///
    /// If the future of any write method is dropped before it completes, the write may still take effect.
    pub async fn put(
        &self,
        key: &str,
        value: &(impl AsValue<C::Value> + ?Sized),
    ) -> Result<Written, WriteError> {
        let action = WriteAction::Put(encode::<C>(value)?);
        self.inner.write(Key::new(key)?, action).await
    }

    /// Creates or replaces an entry like [`Table::put`]. The entry is removed after `ttl`, unless it is put again.
    pub async fn put_for(
        &self,
        key: &str,
        value: &(impl AsValue<C::Value> + ?Sized),
        ttl: Duration,
    ) -> Result<Written, WriteError> {
        let action = WriteAction::PutFor {
            value: encode::<C>(value)?,
            lifetime: ttl,
        };
        self.inner.write(Key::new(key)?, action).await
    }

    /// Creates an entry. Fails if this node already knows an entry under the key.
    ///
    /// This is not a lock: two nodes can both succeed at the same time, and the later write wins.
    pub async fn create(
        &self,
        key: &str,
        value: &(impl AsValue<C::Value> + ?Sized),
    ) -> Result<Written, WriteError> {
        let action = WriteAction::Create(encode::<C>(value)?);
        self.inner.write(Key::new(key)?, action).await
    }

    /// Replaces the value of an entry that was read before. Fails if this node knows a later version. An entry of
    /// [`Table::put_for`] keeps the time at which it expires.
    ///
    /// This orders only the writers on this node. Two nodes can both succeed, and one of their values is then lost. So do
    /// not use it for a counter that several nodes change; [`Table`] shows how to count.
    pub async fn update_if(
        &self,
        read: &Entry<C::Value>,
        value: &(impl AsValue<C::Value> + ?Sized),
    ) -> Result<Written, WriteError> {
        let action = WriteAction::UpdateIf {
            value: encode::<C>(value)?,
            versions: vec![read.version()],
        };
        self.inner.write(read.key.clone(), action).await
    }

    /// Deletes an entry that was read before. Fails if this node knows a later version, like [`Table::update_if`].
    pub async fn delete_if(&self, read: &Entry<C::Value>) -> Result<Written, WriteError> {
        let versions = vec![read.version()];
        let action = WriteAction::DeleteIf { versions };
        self.inner.write(read.key.clone(), action).await
    }

    /// Deletes an entry of any owner, also if it is hidden because its owner is down. Fails if there is none.
    pub async fn delete(&self, key: &str) -> Result<Written, WriteError> {
        let key = Key::new(key)?;
        self.inner.write(key, WriteAction::DeleteKept).await
    }

    /// Returns the entries that this node has set aside. They are no longer in the table, and no other node has them.
    ///
    /// A node that returns after the others have forgotten the delete of a lasting entry sets that entry aside. A put through
    /// a [lasting table](super::Network::lasting_table) restores it, and [`Table::discard_set_aside`] drops it.
    pub fn set_aside(&self) -> impl Iterator<Item = Result<Entry<C::Value>, ReadError>> + use<C> {
        let it = &self.inner;
        Self::new(&it.node, &it.network, &it.name.set_aside(), it.caller).try_iter()
    }

    /// Drops an entry of [`Table::set_aside`]. Fails if there is none.
    pub async fn discard_set_aside(&self, key: &str) -> Result<(), WriteError> {
        let it = &self.inner;
        it.node
            .discard_set_aside(&it.network, &it.name, &Key::new(key)?)
            .await
    }

    /// Watches the entries whose keys begin with `prefix`: reports the existing ones, then every change. Writes of other
    /// keys cost the watch nothing. A prefix that is not empty sorts the keys, like [`Table::try_prefix`].
    pub async fn watch(&self, prefix: &str) -> Result<Watch<C>, Closed> {
        self.watch_keys(KeyFilter::Prefix(prefix.to_owned())).await
    }

    /// Watches one key, like [`Table::watch`].
    pub async fn watch_key(&self, key: impl AsRef<str>) -> Result<Watch<C>, Error> {
        Ok(self.watch_keys(KeyFilter::Exact(Key::new(key)?)).await?)
    }

    async fn watch_keys(&self, keys: KeyFilter) -> Result<Watch<C>, Closed> {
        let it = &self.inner;
        if it.is_of_program() {
            it.node
                .await_ready(Some(&it.network), |_| true)
                .await
                .map(drop)?;
        }
        let feed = Feed::start(&it.node, (&it.network, &it.name), it.is_merged, keys).await?;
        Ok(Watch::new(feed))
    }

    /// Returns a decoded copy of the entries whose keys begin with `prefix`. A task keeps it up to date.
    pub async fn mirror(&self, prefix: &str) -> Result<Mirror<C::Value>, Closed>
    where
        C: 'static,
        C::Value: Send + Sync + 'static,
    {
        Mirror::start(self.watch(prefix).await?, self.inner.caller).await
    }
}

impl<C> Clone for Table<C> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            codec: PhantomData,
        }
    }
}

impl<C> fmt::Debug for Table<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Table")
            .field("network", &self.inner.network)
            .field("name", &self.inner.name)
            .finish_non_exhaustive()
    }
}
