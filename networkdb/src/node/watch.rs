//! Watches: a snapshot followed by every change of the visible entries.
//!
//! The snapshot reports the visible entries as creates. Changes follow without gaps or duplicates. The snapshot is
//! queued in chunks. A chunk is queued only when the watcher has read the previous chunk. A change to an entry that was
//! already queued is reported as an event. A change to any other entry needs no event, because a later chunk will
//! contain it.
//!
//! The memory of a slow watcher is bounded. Above [`PENDING_EXACT`] queued events, changes of the same key are merged.
//! Above [`PENDING_MAX`] queued events or [`PENDING_BYTES_MAX`] bytes, the queue is cleared. The watcher then receives
//! [`WatchEvent::Resync`] and a new snapshot, which replaces everything that the watcher has received before.
//! [`Watchers`] also limits the sum of all queues.
//!
//! A position stands for all events up to it, and for no later one. No position describes a watcher that has read only
//! a part of a merged queue, so such a watcher gets [`Position::NOWHERE`] until its queue is empty. A watch that can be
//! resumed therefore merges only above [`HISTORY_EVENTS`] queued events, when it is too far behind to resume anyway.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use base::opaque::Opaque;
use tokio::sync::{Notify, mpsc};

use super::driver::Command;
use super::history::{HISTORY_EVENTS, History, Position};
use super::{Closed, Node};
use crate::engine::{LostEntry, Roster, Store, TableChange};
use crate::id::{Key, NetworkId, NodeId, TableName};
use crate::sync::Mutex;

mod filter;
mod snapshot;
mod watchers;

pub use filter::{KeyFilter, WatchFilter};
use snapshot::Walk;
pub(crate) use watchers::Watchers;

/// Maximum number of queued events before changes of the same key are merged.
pub(crate) const PENDING_EXACT: usize = 4_096;
/// Maximum number of queued events before the watcher is resynced.
pub(crate) const PENDING_MAX: usize = 65_536;

/// Maximum size of queued events in bytes, values included, before the watcher is resynced.
pub(crate) const PENDING_BYTES_MAX: usize = 64 << 20;
/// Number of entries in one chunk of a snapshot.
const CHUNK_ENTRIES: usize = 1_024;
/// Number of items for which an empty queue keeps its memory.
const IDLE_CAPACITY: usize = 64;

/// Event of a watch.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum WatchEvent {
    /// An entry was created (no previous value), updated, or deleted (no value).
    Change(TableChange),
    /// Another node has replaced or deleted an entry of this node. The change itself is reported separately.
    Lost(LostEntry),
    /// A member came up.
    MemberUp {
        /// Id of the node.
        node: NodeId,
        /// Address of the node.
        addr: SocketAddr,
    },
    /// A member failed or left.
    MemberDown {
        /// Id of the node.
        node: NodeId,
        /// True if the member left, false if it failed.
        left: bool,
        /// True if another live member has its name.
        is_replaced: bool,
    },
    /// The watcher was too slow and has missed events. A new snapshot follows, which replaces everything received
    /// before.
    Resync,
}

/// Event of a watch with its position, for watchers that resume later; see [`Watch::next_told`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum WatchItem {
    /// Part of a snapshot, or the [`WatchEvent::Resync`] before one.
    Snapshot(WatchEvent),
    /// The snapshot is complete and contains all changes up to this position.
    Synced(Position),
    /// A change, with its position. The position is `None` until the snapshot is complete.
    Event(WatchEvent, Option<Position>),
}

/// Queued item of a watch.
#[derive(Debug)]
enum QueuedItem {
    Snapshot(WatchEvent),
    Synced(Position),
    Event(WatchEvent, u64),
}

impl QueuedItem {
    fn event(&self) -> Option<&WatchEvent> {
        match self {
            Self::Snapshot(event) | Self::Event(event, _) => Some(event),
            Self::Synced(_) => None,
        }
    }

    fn change_mut(&mut self) -> Option<&mut TableChange> {
        match self {
            Self::Snapshot(WatchEvent::Change(change))
            | Self::Event(WatchEvent::Change(change), _) => Some(change),
            Self::Snapshot(_) | Self::Event(..) | Self::Synced(_) => None,
        }
    }

    fn bytes(&self) -> usize {
        self.event().map_or(0, bytes_of)
    }
}

/// Returns the approximate size of an event in memory.
pub(super) fn bytes_of(event: &WatchEvent) -> usize {
    let values = match event {
        WatchEvent::Change(change) => {
            let bytes =
                |value: &Option<bytes::Bytes>| value.as_ref().map_or(0, |value| value.len());
            change.key.as_str().len() + bytes(&change.previous) + bytes(&change.value)
        }
        WatchEvent::Lost(entry) => entry.key.as_str().len(),
        WatchEvent::MemberUp { .. } | WatchEvent::MemberDown { .. } | WatchEvent::Resync => 0,
    };
    size_of::<WatchEvent>() + values
}

/// Queue of a watch.
#[derive(Debug, Default)]
struct Pending {
    queue: VecDeque<QueuedItem>,
    /// Size of the queued items.
    bytes: usize,
    /// Sequence number of the queued change for each key. `None` unless changes are being merged.
    queued_changes: Option<BTreeMap<(NetworkId, TableName, Key), u64>>,
    /// Number of queued events from which changes are merged.
    exact_max: usize,
    /// Number of the last event that was queued or merged.
    last: u64,
    /// Number of items removed from the queue so far. This is also the sequence number of the first item in the queue.
    popped: u64,
    walk: Walk,
    /// Random number of the process run, part of each position.
    run: u64,
    /// True if the watcher has read the whole snapshot, so that later events have a position.
    is_synced: bool,
    needs_resync: bool,
    is_closed: bool,
}

impl Pending {
    fn push(&mut self, event: WatchEvent, number: u64) {
        let is_ahead = matches!(&event, WatchEvent::Change(change) if self.walk.is_ahead(change));
        if self.needs_resync || is_ahead {
            return;
        }
        if self.queued_changes.is_none() && self.queue.len() >= self.exact_max {
            self.start_merging();
        }
        self.last = number;
        self.enqueue(QueuedItem::Event(event, number));
        if self.queue.len() > PENDING_MAX || self.bytes > PENDING_BYTES_MAX {
            self.resync();
        }
    }

    /// Drops the queue. The watcher gets a new snapshot instead.
    fn resync(&mut self) {
        self.queue = VecDeque::new();
        self.bytes = 0;
        self.queued_changes = None;
        self.needs_resync = true;
    }

    fn start_merging(&mut self) {
        self.queued_changes = Some(BTreeMap::new());
        self.bytes = 0;
        for item in std::mem::take(&mut self.queue) {
            self.enqueue(item);
        }
    }

    /// Queues an item. While changes are merged, a change is merged into the queued change of the same key.
    fn enqueue(&mut self, new: QueuedItem) {
        let sequence = self.popped + self.queue.len() as u64;
        if let (Some(WatchEvent::Change(change)), Some(queued_changes)) =
            (new.event(), &mut self.queued_changes)
        {
            let queued = queued_changes
                .get(&entry_name(change))
                .and_then(|sequence| sequence.checked_sub(self.popped))
                .and_then(|index| self.queue.get_mut(usize::try_from(index).ok()?));
            if let Some(queued) = queued {
                self.bytes -= queued.bytes();
                if let Some(merged) = queued.change_mut() {
                    merged.value.clone_from(&change.value);
                    merged.removal = change.removal;
                    merged.lifespan = change.lifespan;
                    merged.removed_owner.clone_from(&change.removed_owner);
                    merged.version.clone_from(&change.version);
                }
                self.bytes += queued.bytes();
                return;
            }
            queued_changes.insert(entry_name(change), sequence);
        }
        self.bytes += new.bytes();
        self.queue.push_back(new);
    }

    fn pop(&mut self) -> Option<WatchItem> {
        loop {
            let item = self.queue.pop_front()?;
            let sequence = self.popped;
            self.popped += 1;
            self.bytes -= item.bytes();
            if let (Some(WatchEvent::Change(change)), Some(queued_changes)) =
                (item.event(), &mut self.queued_changes)
            {
                let name = entry_name(change);
                if queued_changes.get(&name) == Some(&sequence) {
                    queued_changes.remove(&name);
                }
            }
            let position = self.position_after(&item);
            if self.queue.is_empty() {
                self.queued_changes = None;
            }
            // Merging can leave a create and a delete of the same key, which cancel each other out.
            let is_empty_change = matches!(
                item.event(),
                Some(WatchEvent::Change(change)) if change.previous.is_none() && change.value.is_none()
            );
            if !is_empty_change {
                return Some(self.with_position(item, position));
            }
        }
    }

    /// Returns the position of the watcher after an item that has just left the queue.
    fn position_after(&self, item: &QueuedItem) -> Position {
        let run = self.run;
        let at = |number| Position { run, number };
        match (item, self.queued_changes.is_some()) {
            (QueuedItem::Synced(position), false) => *position,
            (QueuedItem::Event(_, number), false) => at(*number),
            (_, true) if self.queue.is_empty() => at(self.last),
            (QueuedItem::Snapshot(_), false) | (_, true) => Position::NOWHERE,
        }
    }

    /// Adds the position to an item that leaves the queue.
    fn with_position(&mut self, item: QueuedItem, position: Position) -> WatchItem {
        match item {
            QueuedItem::Snapshot(event) => {
                self.is_synced = false;
                WatchItem::Snapshot(event)
            }
            QueuedItem::Synced(_) => {
                self.is_synced = true;
                WatchItem::Synced(position)
            }
            QueuedItem::Event(event, _) => {
                WatchItem::Event(event, self.is_synced.then_some(position))
            }
        }
    }

    /// Returns true if the driver has to queue the next chunk of the snapshot.
    fn needs_snapshot(&self) -> bool {
        self.queue.is_empty() && (self.needs_resync || self.walk != Walk::Done)
    }

    /// Queues the entries of the next chunk, which has about `room` bytes.
    fn queue_entries(
        &mut self,
        filter: &WatchFilter,
        store: &Store,
        position: Position,
        room: usize,
    ) {
        let mut walk = std::mem::take(&mut self.walk);
        walk.advance(filter, store, room, |entries| {
            for entry in entries {
                self.enqueue(QueuedItem::Snapshot(WatchEvent::Change(entry)));
            }
            self.queue.len() < CHUNK_ENTRIES && self.bytes < room
        });
        if walk == Walk::Done {
            self.queue.push_back(QueuedItem::Synced(position));
        }
        self.walk = walk;
    }
}

fn entry_name(change: &TableChange) -> (NetworkId, TableName, Key) {
    (
        change.network.clone(),
        change.table.clone(),
        change.key.clone(),
    )
}

/// The driver's end of a watch.
#[derive(Debug)]
pub(crate) struct Watcher {
    /// True if another watch may resume at a position of this one.
    is_resumable: bool,
    shared: Arc<Shared>,
}

/// State shared by both ends of a watch.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    filter: WatchFilter,
    pending: Mutex<Pending>,
    changed: Notify,
}

impl Watcher {
    /// Returns true while the [`Watch`] exists.
    fn is_watched(&self) -> bool {
        Arc::strong_count(&self.shared) > 1
    }

    /// Queues an event if the watch selects it. Returns true if it does.
    fn push(&self, event: &WatchEvent, number: u64) -> bool {
        let selected = self.shared.filter.select(event);
        let Some(event) = selected.filter(|_| self.is_watched()) else {
            return false;
        };
        self.shared.pending.lock().push(event, number);
        self.shared.changed.notify_one();
        true
    }

    /// Starts the watch: with the events after `from` if the history still has them, otherwise with a snapshot.
    pub(crate) fn subscribe(&self, from: Option<Position>, history: &mut History) {
        let mut pending = self.shared.pending.lock();
        pending.run = history.position().run;
        if self.is_resumable {
            history.start_recording();
        }
        let Some(from) = from else {
            return;
        };
        let Some(missed) = history.events_after(from) else {
            pending.needs_resync = true;
            return;
        };
        pending.walk = Walk::Done;
        pending.is_synced = true;
        for (number, event) in missed {
            if let Some(event) = self.shared.filter.select(&event) {
                pending.push(event, number);
            }
        }
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.shared
    }
}

impl Shared {
    /// Queues the next chunk of the snapshot, if one is due and the watcher has read the previous one.
    pub(crate) fn queue_snapshot(
        &self,
        (store, roster): (&Store, &Roster),
        position: Position,
        room: usize,
    ) {
        let mut pending = self.pending.lock();
        if !pending.needs_snapshot() {
            return;
        }
        if std::mem::take(&mut pending.needs_resync) {
            pending.enqueue(QueuedItem::Snapshot(WatchEvent::Resync));
            pending.walk = Walk::NotStarted;
        }
        if self.filter.members && pending.walk == Walk::NotStarted {
            for (node, addr) in roster.members() {
                pending.enqueue(QueuedItem::Snapshot(WatchEvent::MemberUp { node, addr }));
            }
        }
        pending.queue_entries(&self.filter, store, position, room);
        self.changed.notify_one();
    }
}

impl Drop for Watcher {
    /// Ends the watch.
    fn drop(&mut self) {
        self.shared.pending.lock().is_closed = true;
        self.shared.changed.notify_one();
    }
}

type Waiting = Pin<Box<dyn Future<Output = Result<(), Closed>> + Send + Sync>>;

/// Subscription to changes of the visible entries. Ends when dropped. Does not keep the node running.
pub struct Watch {
    shared: Arc<Shared>,
    commands: Opaque<mpsc::WeakSender<Command>>,
    /// Future that completes when there may be an item. Kept between polls, so that a cancelled call loses no
    /// notification.
    waiting: Option<Waiting>,
}

impl Drop for Watch {
    /// Frees the queue. The driver removes its end later.
    fn drop(&mut self) {
        *self.shared.pending.lock() = Pending::default();
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

/// Requests the next chunk of the snapshot if `commands` is given, and waits until something has changed.
async fn wait(
    shared: Arc<Shared>,
    commands: Option<Opaque<mpsc::WeakSender<Command>>>,
) -> Result<(), Closed> {
    if let Some(commands) = commands {
        let commands = commands.upgrade().ok_or(Closed)?;
        let sent = commands.send(Command::QueueSnapshot(Arc::clone(&shared)));
        sent.await.map_err(|_| Closed)?;
    }
    shared.changed.notified().await;
    Ok(())
}

impl Watch {
    pub(crate) fn new(
        filter: WatchFilter,
        is_resumable: bool,
        commands: &mpsc::Sender<Command>,
    ) -> (Self, Watcher) {
        let shared = Arc::new(Shared {
            filter,
            ..Shared::default()
        });
        shared.pending.lock().exact_max = match is_resumable {
            true => HISTORY_EVENTS,
            false => PENDING_EXACT,
        };
        let watcher = Watcher {
            is_resumable,
            shared: Arc::clone(&shared),
        };
        let watch = Self {
            shared,
            commands: Opaque::new(commands.downgrade()),
            waiting: None,
        };
        (watch, watcher)
    }

    /// Waits for the next event. Returns `None` if the node was closed.
    ///
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<WatchEvent> {
        loop {
            match self.next_told().await? {
                WatchItem::Snapshot(event) | WatchItem::Event(event, _) => return Some(event),
                WatchItem::Synced(_) => {}
            }
        }
    }

    /// Waits for the next event and returns it with its position. Returns `None` if the node was closed.
    ///
    /// This method is cancel safe.
    pub async fn next_told(&mut self) -> Option<WatchItem> {
        poll_fn(|context| self.poll_next_told(context)).await
    }

    /// Waits until the watch has something to report. Unlike [`Watch::next_told`], it copies no part of a snapshot.
    ///
    /// This method is cancel safe.
    pub async fn readable(&mut self) {
        let is_idle = |it: &Pending| it.queue.is_empty() && !it.is_closed && !it.needs_snapshot();
        while is_idle(&self.shared.pending.lock()) {
            let new = || Box::pin(wait(Arc::clone(&self.shared), None)) as Waiting;
            let waited = self.waiting.get_or_insert_with(new).await;
            self.waiting = None;
            if waited.is_err() {
                return;
            }
        }
    }

    /// Does the same as [`Watch::next_told`] for callers that implement a future.
    pub(crate) fn poll_next_told(&mut self, context: &mut Context<'_>) -> Poll<Option<WatchItem>> {
        loop {
            if let Some(waiting) = &mut self.waiting {
                let waited = ready!(waiting.as_mut().poll(context));
                self.waiting = None;
                if waited.is_err() {
                    return Poll::Ready(None);
                }
            }
            let needs_snapshot = {
                let mut pending = self.shared.pending.lock();
                if let Some(told) = pending.pop() {
                    return Poll::Ready(Some(told));
                }
                if pending.is_closed {
                    return Poll::Ready(None);
                }
                pending.queue.shrink_to(IDLE_CAPACITY);
                pending.needs_snapshot()
            };
            let commands = needs_snapshot.then(|| self.commands.clone());
            self.waiting = Some(Box::pin(wait(Arc::clone(&self.shared), commands)));
        }
    }
}

impl Node {
    /// Watches the visible entries: reports a snapshot as creates, then every change.
    pub async fn watch(&self, filter: WatchFilter) -> Result<Watch, Closed> {
        let (watch, watcher) = Watch::new(filter, false, &self.commands);
        self.request(|to| Command::Watch(watcher, None, to)).await?;
        Ok(watch)
    }

    /// Watches like [`Node::watch`], and can resume at a position of an earlier watch with the same filter.
    ///
    /// The watch starts with the events after the position. If these are no longer recorded, or if the earlier watch
    /// ended among merged events, it starts with [`WatchEvent::Resync`] and a snapshot.
    pub async fn watch_from(
        &self,
        filter: WatchFilter,
        from: Option<Position>,
    ) -> Result<Watch, Closed> {
        let (watch, watcher) = Watch::new(filter, true, &self.commands);
        self.request(|to| Command::Watch(watcher, from, to)).await?;
        Ok(watch)
    }
}

#[cfg(test)]
mod resuming;

#[cfg(all(test, shuttle))]
mod orders {
    use shuttle::thread;

    use super::*;

    /// Number of changes that the driver reports while the watcher waits.
    const CHANGES: usize = 3;

    #[test]
    fn no_interleaving_loses_a_change_or_the_end() {
        let tried = || {
            // The queue has room for every request of the watcher, so the test need not answer these requests.
            let (commands, _driver) = mpsc::channel(64);
            let (mut watch, watcher) = Watch::new(WatchFilter::default(), false, &commands);
            let driver = thread::spawn(move || {
                for number in 0..CHANGES {
                    watcher.push(
                        &WatchEvent::MemberDown {
                            node: NodeId::of_test(format!("n{number}")),
                            left: true,
                        },
                        0,
                    );
                    watcher.push(&WatchEvent::Resync, 0);
                }
                drop(watcher);
            });
            let told = shuttle::future::block_on(async {
                let mut told = 0;
                while let Some(event) = watch.next().await {
                    told += usize::from(event == WatchEvent::Resync);
                }
                told
            });
            assert_eq!(told, CHANGES);
            driver.join().expect("the driver does not panic");
        };
        shuttle::check_random(tried, 2_000);
        shuttle::check_pct(tried, 2_000, 3);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::snapshot::Place;
    use super::*;
    use crate::engine::{Audience, Removal, key_position};
    use crate::id::{LamportTime, Stamp, Version};

    pub(super) fn change(
        key: usize,
        previous: Option<&'static str>,
        value: Option<&'static str>,
    ) -> TableChange {
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        TableChange {
            audience: Audience::All,
            lifespan: crate::engine::Lifespan::default(),
            network: NetworkId::new("n").unwrap(),
            table: TableName::new("t").unwrap(),
            key: Key::new(format!("k{key}")).unwrap(),
            previous: previous.map(bytes),
            value: value.map(bytes),
            removal: value.is_none().then_some(Removal::Deleted),
            removed_owner: None,
            version: Version {
                time: LamportTime(1),
                owner: NodeId::of_test("n"),
                stamp: Stamp::default(),
                tombstone: value.is_none(),
                value_hash: 0,
            },
        }
    }

    fn synced() -> Pending {
        Pending {
            walk: Walk::Done,
            is_synced: true,
            exact_max: PENDING_EXACT,
            ..Pending::default()
        }
    }

    fn push(pending: &mut Pending, change: TableChange) {
        pending.push(WatchEvent::Change(change), 1);
    }

    fn pop(pending: &mut Pending) -> Option<WatchEvent> {
        match pending.pop()? {
            WatchItem::Snapshot(event) | WatchItem::Event(event, _) => Some(event),
            WatchItem::Synced(position) => panic!("no snapshot: {position}"),
        }
    }

    #[test]
    fn fast_watcher_sees_every_change() {
        let mut pending = synced();
        let changes = [
            change(1, None, Some("a")),
            change(1, Some("a"), Some("b")),
            change(1, Some("b"), None),
        ];
        for change in &changes {
            push(&mut pending, change.clone());
        }
        for change in changes {
            assert_eq!(pop(&mut pending), Some(WatchEvent::Change(change)));
        }
        assert_eq!(pending.pop(), None);
    }

    #[test]
    fn slow_watcher_gets_one_change_per_key_with_first_previous_and_last_value() {
        let mut pending = synced();
        for round in 0..10_000 {
            push(&mut pending, change(round % 100, Some("old"), Some("new")));
        }
        push(&mut pending, change(3, Some("new"), None));
        let events: Vec<WatchEvent> = std::iter::from_fn(|| pop(&mut pending)).collect();
        assert_eq!(events.len(), 100);
        assert!(events.contains(&WatchEvent::Change(change(3, Some("old"), None))));
    }

    #[test]
    #[ignore = "takes long; a nightly step runs it"]
    fn watcher_far_behind_is_resynced_in_bounded_memory() {
        let mut pending = synced();
        for key in 0..200_000 {
            push(&mut pending, change(key, None, Some("v")));
            assert!(pending.queue.len() <= PENDING_MAX);
        }
        assert!(pending.needs_resync);
    }

    #[test]
    fn entry_created_and_deleted_while_merging_is_not_reported() {
        let mut pending = synced();
        for key in 0..PENDING_EXACT {
            push(&mut pending, change(key, None, Some("v")));
        }
        push(&mut pending, change(7_777, None, Some("v")));
        push(&mut pending, change(7_777, Some("v"), None));
        let told = std::iter::from_fn(|| pop(&mut pending)).count();
        assert_eq!(told, PENDING_EXACT);
    }

    #[test]
    fn queued_values_are_bounded_by_their_size() {
        let mut pending = synced();
        let large = Bytes::from(vec![0; 1 << 20]);
        let count = PENDING_BYTES_MAX >> 20;
        for key in 0..count {
            let mut change = change(key, None, None);
            change.value = Some(large.clone());
            push(&mut pending, change);
            assert!(pending.bytes <= PENDING_BYTES_MAX);
        }
        assert!(pending.needs_resync);
        assert_eq!(pop(&mut pending), None);
        assert!(pending.needs_snapshot());
    }

    #[test]
    fn queue_size_is_exact_after_merging_and_removing() {
        let mut pending = synced();
        for round in 0..3 * PENDING_EXACT {
            let value = ["a", "bb", "ccc"][round % 3];
            push(
                &mut pending,
                change(round % 5_000, Some("old"), Some(value)),
            );
        }
        while pop(&mut pending).is_some() {}
        assert_eq!(pending.bytes, 0);
    }

    #[test]
    fn change_covered_by_the_snapshot_is_not_queued() {
        let mut pending = Pending {
            exact_max: PENDING_EXACT,
            ..Pending::default()
        };
        push(&mut pending, change(1, None, Some("v")));
        assert_eq!(pop(&mut pending), None);
        let here = change(1, None, Some("v"));
        let at = |position| Walk::At(here.network.clone(), here.table.clone(), position);
        pending.walk = at(Place::BeforeHash(key_position(&here.key)));
        assert!(pending.walk.is_ahead(&here), "its bucket comes next");
        pending.walk = at(Place::End);
        assert!(!pending.walk.is_ahead(&here));
        push(&mut pending, here.clone());
        assert_eq!(
            pending.pop(),
            Some(WatchItem::Event(WatchEvent::Change(here), None)),
            "no position within a snapshot"
        );
    }
}
