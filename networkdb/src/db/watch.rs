//! Typed watches.
//!
//! The node's untyped watch sends a new snapshot when its reader was too slow. [`Feed`] remembers what it has reported
//! and turns that snapshot into the changes that were missed. A reader that applies all changes therefore has exactly
//! the entries of the table.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;

use super::entry::End;
use super::{Codec, Entry, ReadError};
use crate::engine::{RecordRef, Removal, Store, TableChange};
use crate::id::{Key, NetworkId, NodeId, TableName, Version};
use crate::node::{self, Closed, KeyFilter, Node, WatchEvent, WatchFilter, WatchItem};

/// A change of an entry.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Change<T> {
    /// The entry exists, was created, or has a new value or owner.
    Put(Entry<T>),
    /// The entry was removed.
    #[non_exhaustive]
    Removed {
        /// Key of the entry.
        key: Key,
        /// Owner of the entry.
        owner: NodeId,
        /// Reason of the removal.
        reason: Removal,
    },
}

/// A watch that reports the entries of a table, and then every change. Returned by
/// [`Table::watch`](super::Table::watch).
///
/// A program that applies every change to a map gets the same entries as readers of the table, even if the program is
/// slow. If an entry changes several times while the program is busy, only the last change may be reported. A value
/// that cannot be decoded is reported as a removal with the reason [`Removal::Unreadable`], also if its key is new.
///
/// The watch reports removals when this node leaves the network, and continues when the node is attached again. The
/// watch does not keep the node running. It is also a [`Stream`](futures_core::Stream).
///
/// ```
/// use networkdb::{BoxError, Change, Db};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), BoxError> {
/// # let db = Db::builder().start().await?;
/// let jobs = db.network("app").await?.table::<String>("jobs")?;
/// jobs.put("job-1", &"running".to_owned()).await?;
/// let mut changes = jobs.watch("job-").await?;
/// # jobs.delete("job-1").await?;
/// # let _closing = tokio::spawn(async move { db.close().await });
/// while let Some(change) = changes.next().await {
///     match change {
///         Change::Put(job) => println!("{} is {}", job.key, job.value),
///         Change::Removed { key, reason, .. } => println!("{key} was removed: {reason:?}"),
///         _ => {}
///     }
/// }
/// # Ok(())
/// # }
/// ```
pub struct Watch<C> {
    feed: Feed,
    /// Keys whose values cannot be decoded.
    unreadable: BTreeSet<Key>,
    /// True once the entries that existed at the start have been reported.
    has_existing: bool,
    codec: PhantomData<fn() -> C>,
}

impl<C: Codec> Watch<C> {
    pub(super) fn new(feed: Feed) -> Self {
        Self {
            feed,
            unreadable: BTreeSet::new(),
            has_existing: false,
            codec: PhantomData,
        }
    }

    /// Waits for the next change. Returns `None` when the node has stopped.
    ///
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Change<C::Value>> {
        poll_fn(|context| self.poll_change(context)).await
    }

    /// Works like [`Watch::next`] until the watch has reported all entries that existed at its start. From then on, it
    /// returns `None` at once. Fails if the node stops before.
    ///
    /// This method is cancel safe.
    ///
    /// ```
    /// # use networkdb::{BoxError, Db};
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), BoxError> {
    /// # let db = Db::builder().start().await?;
    /// let routes = db.network("app").await?.table::<u16>("routes")?;
    /// let mut changes = routes.watch("").await?;
    /// while let Some(change) = changes.next_existing().await? {
    ///     println!("{change:?}");
    /// }
    /// println!("all routes are known");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn next_existing(&mut self) -> Result<Option<Change<C::Value>>, Closed> {
        while !self.has_existing {
            let event = poll_fn(|context| self.poll_event(context)).await;
            if let Some(change) = event.ok_or(Closed)?.into_change() {
                return Ok(Some(change));
            }
        }
        Ok(None)
    }

    pub(super) fn table(&self) -> &TableName {
        &self.feed.table
    }

    fn poll_change(&mut self, context: &mut Context<'_>) -> Poll<Option<Change<C::Value>>> {
        while let Some(event) = ready!(self.poll_event(context)) {
            if let Some(change) = event.into_change() {
                return Poll::Ready(Some(change));
            }
        }
        Poll::Ready(None)
    }

    /// Returns the next change, or the notice that all existing entries were reported.
    pub(super) fn poll_event(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Event<C::Value>>> {
        let Some(event) = ready!(self.feed.poll_next(context)) else {
            return Poll::Ready(None);
        };
        let event = match event {
            FeedEvent::Put(key, value, version, end) => {
                let owner = version.owner.clone();
                match Entry::decode::<C>(key.clone(), &value, version, end) {
                    Ok(entry) => {
                        self.unreadable.remove(&key);
                        Event::Change(Change::Put(entry))
                    }
                    Err(error) => {
                        self.unreadable.insert(key.clone());
                        Event::Unreadable { key, owner, error }
                    }
                }
            }
            FeedEvent::Removed(key, ..) if self.unreadable.contains(&key) => {
                self.unreadable.remove(&key);
                Event::UnreadableRemoved(key)
            }
            FeedEvent::Removed(key, owner, reason) => {
                Event::Change(Change::Removed { key, owner, reason })
            }
            FeedEvent::Complete => {
                self.has_existing = true;
                Event::Complete
            }
        };
        Poll::Ready(Some(event))
    }
}

impl<C: Codec> futures_core::Stream for Watch<C> {
    type Item = Change<C::Value>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_change(context)
    }
}

impl<C> fmt::Debug for Watch<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("network", &self.feed.network)
            .field("table", &self.feed.table)
            .field("keys", &self.feed.keys)
            .finish_non_exhaustive()
    }
}

/// Event of a watch.
#[derive(Debug)]
pub(super) enum Event<T> {
    Change(Change<T>),
    /// The value of an entry cannot be decoded.
    Unreadable {
        key: Key,
        owner: NodeId,
        error: ReadError,
    },
    /// An entry that could not be decoded was removed.
    UnreadableRemoved(Key),
    /// All entries that existed at the start have been reported.
    Complete,
}

impl<T> Event<T> {
    fn into_change(self) -> Option<Change<T>> {
        match self {
            Self::Change(change) => Some(change),
            Self::Unreadable { key, owner, .. } => {
                let reason = Removal::Unreadable;
                Some(Change::Removed { key, owner, reason })
            }
            Self::UnreadableRemoved(_) | Self::Complete => None,
        }
    }
}

/// Event of a watch before decoding.
#[derive(Debug, Eq, PartialEq)]
enum FeedEvent {
    Put(Key, Bytes, Version, End),
    Removed(Key, NodeId, Removal),
    Complete,
}

/// The part of a [`Watch`] that does not depend on its type.
#[derive(Debug)]
pub(super) struct Feed {
    watch: node::Watch,
    store: Arc<Store>,
    network: NetworkId,
    table: TableName,
    is_merged: bool,
    keys: KeyFilter,
    /// The entries that were reported to the watcher.
    reported: BTreeMap<Key, Version>,
    /// Reported entries that have not yet appeared in the snapshot that is being read.
    unconfirmed: BTreeMap<Key, Version>,
    /// True if a snapshot has just ended. An entry that is still in `unconfirmed` was missing from it, so it no longer
    /// exists.
    has_snapshot_ended: bool,
}

impl Feed {
    pub(super) async fn start(
        node: &Node,
        (network, table): (&NetworkId, &TableName),
        is_merged: bool,
        keys: KeyFilter,
    ) -> Result<Self, Closed> {
        let filter = WatchFilter {
            network: Some(network.clone()),
            table: Some(table.clone()),
            keys: keys.clone(),
            is_merged,
            ..WatchFilter::default()
        };
        Ok(Self {
            watch: node.watch(filter).await?,
            store: Arc::clone(node.store()),
            network: network.clone(),
            table: table.clone(),
            is_merged,
            keys,
            reported: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            has_snapshot_ended: false,
        })
    }

    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<FeedEvent>> {
        loop {
            if self.has_snapshot_ended {
                let Some((key, version)) = self.unconfirmed.pop_first() else {
                    self.has_snapshot_ended = false;
                    return Poll::Ready(Some(FeedEvent::Complete));
                };
                let reason = self.reason_of_absence(&key);
                return Poll::Ready(Some(FeedEvent::Removed(key, version.owner, reason)));
            }
            let Some(item) = ready!(self.watch.poll_next_told(context)) else {
                return Poll::Ready(None);
            };
            if let Some(event) = self.handle(item) {
                return Poll::Ready(Some(event));
            }
        }
    }

    fn handle(&mut self, item: WatchItem) -> Option<FeedEvent> {
        match item {
            WatchItem::Synced(_) => {
                self.has_snapshot_ended = true;
                None
            }
            WatchItem::Snapshot(WatchEvent::Resync) => {
                self.unconfirmed.append(&mut self.reported);
                None
            }
            WatchItem::Snapshot(WatchEvent::Change(change))
            | WatchItem::Event(WatchEvent::Change(change), _) => self.compare(change),
            WatchItem::Snapshot(_) | WatchItem::Event(..) => None,
        }
    }

    /// Compares a change with the reported entries. Returns an event if the change is new to the watcher.
    fn compare(&mut self, change: TableChange) -> Option<FeedEvent> {
        let TableChange { key, version, .. } = change;
        let unconfirmed = self.unconfirmed.remove(&key);
        let Some(value) = change.value else {
            let removed = unconfirmed.or_else(|| self.reported.remove(&key))?;
            let reason = change.removal.unwrap_or(Removal::Deleted);
            return Some(FeedEvent::Removed(key, removed.owner, reason));
        };
        let reported = self.reported.insert(key.clone(), version.clone());
        let is_known = unconfirmed.or(reported).as_ref() == Some(&version);
        let end = End::of(change.lifespan, &self.store);
        (!is_known).then_some(FeedEvent::Put(key, value, version, end))
    }

    /// Returns why an entry is no longer visible.
    fn reason_of_absence(&self, key: &Key) -> Removal {
        let Some(tables) = self.store.network(&self.network) else {
            return Removal::Detached;
        };
        let reason = |_: &TableName, record: &RecordRef<'_>| match record.version() {
            version if version.has_expired() => Removal::Expired,
            version if version.tombstone => Removal::Deleted,
            _ => Removal::by_owner(record.owner().standing()).unwrap_or(Removal::Expired),
        };
        let table = tables.view(&self.table, self.is_merged);
        let reason = table.inspect(key.as_str(), reason);
        reason.unwrap_or(Removal::Deleted)
    }
}
