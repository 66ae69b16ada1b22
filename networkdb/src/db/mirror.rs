//! A decoded copy of a table that follows its changes.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::ops::Bound;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use tokio::sync::watch::{Receiver, Sender, channel};

use super::table::Caller;
use super::watch::{Event, Watch};
use super::{Change, Codec, Entry, Snapshot};
use crate::id::{Key, TableName};
use crate::node::Closed;

/// Maximum number of changes that are applied at once.
const CHANGES_MAX: usize = 1_024;

/// The content of a mirror.
#[derive(Debug)]
struct Content<T> {
    entries: Arc<Snapshot<T>>,
    unreadable: BTreeSet<Key>,
    /// The name of the table, until the log has a line about an omitted entry.
    warns_for: Option<TableName>,
}

/// A decoded, sorted copy of a table that a task keeps up to date. Cheap to clone. Returned by [`Table::mirror`](super::Table::mirror).
///
/// The mirror is complete from the start. Use it for frequent reads of a value, a prefix or the whole table. A write of
/// this program appears in the table first, and in the mirror a moment later. Values that cannot be decoded are
/// omitted: [`Mirror::unreadable`] lists their keys, and the first of them is logged as a warning.
///
/// The mirror does not keep the node running. When the node stops, [`Mirror::changed`] fails. The mirror is then empty,
/// unless the node has a state directory.
///
/// ```
/// # use networkdb::{BoxError, Db};
/// # #[tokio::main]
/// # async fn main() -> Result<(), BoxError> {
/// # let db = Db::builder().start().await?;
/// let routes = db.table::<u16>("routes").await?;
/// routes.put("shop/a", &8001).await?;
///
/// let mut ports = routes.mirror("shop/").await?;
/// assert_eq!(ports.get("shop/a").map(|entry| entry.value), Some(8001));
///
/// routes.put("shop/b", &8002).await?;
/// ports.changed().await?;
/// assert_eq!(ports.prefix("shop/").len(), 2);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Mirror<T> {
    content: Receiver<Content<T>>,
}

impl<T: Send + Sync + 'static> Mirror<T> {
    /// Reads the existing entries and starts the task that follows the changes.
    pub(super) async fn start<C: Codec<Value = T> + 'static>(
        mut watch: Watch<C>,
        caller: Caller,
    ) -> Result<Self, Closed> {
        let mut content = Content {
            entries: Arc::default(),
            unreadable: BTreeSet::new(),
            warns_for: (caller != Caller::Workspace).then(|| watch.table().clone()),
        };
        loop {
            match poll_fn(|context| watch.poll_event(context)).await {
                Some(Event::Complete) => break,
                Some(event) => content.apply(event),
                None => return Err(Closed),
            }
        }
        let (sender, content) = channel(content);
        base::tasks::spawn("mirror", follow(watch, sender));
        Ok(Self { content })
    }
}

impl<T> Clone for Mirror<T> {
    fn clone(&self) -> Self {
        Self {
            content: self.content.clone(),
        }
    }
}

impl<T> Mirror<T> {
    /// Returns the entry under a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<Arc<Entry<T>>> {
        self.content.borrow().entries.get(key).cloned()
    }

    /// Returns all entries as they are now. Later changes do not affect the snapshot.
    #[must_use]
    pub fn current(&self) -> Arc<Snapshot<T>> {
        Arc::clone(&self.content.borrow().entries)
    }

    /// Returns the entries whose keys begin with `prefix`, sorted by key.
    #[must_use]
    pub fn prefix(&self, prefix: &str) -> Vec<Arc<Entry<T>>> {
        let content = self.content.borrow();
        let from = (Bound::Included(prefix), Bound::Unbounded);
        let matching = content
            .entries
            .range::<str, _>(from)
            .take_while(|(key, _)| key.as_str().starts_with(prefix));
        matching.map(|(_, entry)| Arc::clone(entry)).collect()
    }

    /// Returns the sorted keys of the entries that the mirror omits, because their values cannot be decoded.
    /// [`Table::get`](super::Table::get) returns the error for such a key.
    #[must_use]
    pub fn unreadable(&self) -> Vec<Key> {
        self.content.borrow().unreadable.iter().cloned().collect()
    }

    /// Waits until the entries have changed since the last call. Fails when the node has stopped.
    ///
    /// This method is cancel safe.
    pub async fn changed(&mut self) -> Result<(), Closed> {
        self.content.changed().await.map_err(|_| Closed)
    }
}

impl<T> Content<T> {
    fn apply(&mut self, event: Event<T>) {
        match event {
            Event::Change(Change::Put(entry)) => {
                self.unreadable.remove(&entry.key);
                Arc::make_mut(&mut self.entries)
                    .0
                    .insert(entry.key.clone(), Arc::new(entry));
            }
            Event::Change(Change::Removed { key, .. }) => {
                Arc::make_mut(&mut self.entries).0.remove(&key);
            }
            Event::Unreadable { key, error, .. } => {
                if let Some(table) = self.warns_for.take() {
                    let error: &dyn std::error::Error = &error;
                    tracing::warn!(%table, error, "a mirror omits entries; Mirror::unreadable lists them");
                }
                Arc::make_mut(&mut self.entries).0.remove(&key);
                self.unreadable.insert(key);
            }
            Event::UnreadableRemoved(key) => {
                self.unreadable.remove(&key);
            }
            Event::Complete => {}
        }
    }
}

/// Applies changes until the mirror is dropped or the node stops.
async fn follow<C: Codec>(mut watch: Watch<C>, content: Sender<Content<C::Value>>) {
    loop {
        let next = tokio::select! {
            biased;
            next = poll_fn(|context| watch.poll_event(context)) => next,
            () = content.closed() => None,
        };
        let mut events = match next {
            Some(Event::Complete) => continue,
            Some(event) => vec![event],
            None => return,
        };
        // Apply all pending changes at once, so that readers wake up once.
        let mut context = Context::from_waker(Waker::noop());
        while events.len() < CHANGES_MAX
            && let Poll::Ready(Some(event)) = watch.poll_event(&mut context)
        {
            events.push(event);
        }
        content.send_modify(|content| events.into_iter().for_each(|event| content.apply(event)));
    }
}
