//! Finds the watchers that an event may concern, without a look at the others.
//!
//! An entry has a *path*: its network, the name of its table and its key, each followed by a separator. A watcher is
//! filed under what all paths begin with that its filter selects.

use std::collections::{BTreeMap, BTreeSet};

use super::{KeyFilter, PENDING_BYTES_MAX, WatchEvent, WatchFilter, Watcher, bytes_of};

/// A byte that no UTF-8 text has.
const SEPARATOR: u8 = 0xff;

/// Events between two removals of ended watches, for each open one.
const EVENTS_PER_WATCHER: usize = 8;
/// Bounds of the size of all queues together.
const QUEUED_BYTES: (usize, usize) = (2 << 20, 8 * PENDING_BYTES_MAX);
/// Largest size of one chunk of a snapshot.
const CHUNK_BYTES_MAX: usize = 256 << 10;
/// Size of an event without its key and values.
const EVENT_BYTES: usize = size_of::<WatchEvent>();

/// All watchers of a node.
#[derive(Debug)]
pub(crate) struct Watchers {
    by_path: BTreeMap<Vec<u8>, Vec<Watcher>>,
    /// The lengths that the keys of `by_path` have.
    lengths: BTreeSet<usize>,
    /// Events and new watchers until the ended watches are removed. That visits all watchers, so it is done rarely
    /// if there are many.
    until_sweep: usize,
    /// Size of all queues when they were last added up, plus that of the events since.
    queued_bytes: usize,
    /// Maximum of `queued_bytes`. Above it, the longest queues are dropped until half of it is left.
    budget: usize,
    /// Number of watchers, with those that have ended since the last sweep.
    count: usize,
}

impl Default for Watchers {
    fn default() -> Self {
        Self::within(usize::MAX)
    }
}

impl Watchers {
    /// Returns no watchers, with their share of the memory that the tables may use.
    pub(crate) fn within(memory_max: usize) -> Self {
        Self {
            by_path: BTreeMap::new(),
            lengths: BTreeSet::new(),
            until_sweep: 0,
            queued_bytes: 0,
            budget: (memory_max / 8).clamp(QUEUED_BYTES.0, QUEUED_BYTES.1),
            count: 0,
        }
    }

    /// Returns the size of the next chunk of a snapshot.
    pub(crate) fn chunk_bytes(&self) -> usize {
        CHUNK_BYTES_MAX.min(self.budget / 4 / (self.count + 1))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_path.is_empty()
    }

    pub(crate) fn add(&mut self, watcher: Watcher) {
        let path = path_of(&watcher.shared.filter);
        self.lengths.insert(path.len());
        self.count += 1;
        self.by_path.entry(path).or_default().push(watcher);
        self.sweep_if_due();
    }

    /// Queues an event for each watcher that selects it.
    pub(crate) fn push(&mut self, event: &WatchEvent, number: u64) {
        let mut queues = 0;
        self.each_candidate(event, |it| queues += usize::from(it.push(event, number)));
        if queues > 0 {
            // The queues share the values.
            self.queued_bytes += bytes_of(event) + (queues - 1) * EVENT_BYTES;
        }
        if self.queued_bytes > self.budget {
            self.drop_longest_queues();
        }
        self.sweep_if_due();
    }

    /// Adds up the queues from the shortest one on, and drops those beyond half of the budget. The queues of one path
    /// have the same last events, so their values count once.
    fn drop_longest_queues(&mut self) {
        let paths = self.by_path.values().enumerate();
        let queues = paths.flat_map(|(path, all)| all.iter().map(move |it| (path, &it.shared)));
        let mut queues = Vec::from_iter(queues);
        queues.sort_by_cached_key(|it| it.1.pending.lock().bytes);
        let mut counted = vec![0; self.by_path.len()];
        self.queued_bytes = 0;
        for (path, shared) in queues {
            let mut pending = shared.pending.lock();
            let events = pending.queue.len() * EVENT_BYTES;
            let values = pending.bytes.saturating_sub(events);
            let more = events + values.saturating_sub(counted[path]);
            // A single event is no sign of a slow watcher.
            if self.queued_bytes + more > self.budget / 2 && pending.queue.len() > 1 {
                pending.resync();
                shared.changed.notify_one();
            } else {
                self.queued_bytes += more;
                counted[path] = values.max(counted[path]);
            }
        }
    }

    fn each_candidate(&self, event: &WatchEvent, each: impl FnMut(&Watcher)) {
        let (network, table, key) = match event {
            WatchEvent::Change(change) => (&change.network, &change.table, &change.key),
            WatchEvent::Lost(entry) => (&entry.network, &entry.table, &entry.key),
            WatchEvent::MemberUp { .. } | WatchEvent::MemberDown { .. } | WatchEvent::Resync => {
                return self.by_path.values().flatten().for_each(each);
            }
        };
        let path = join(&[network.as_str(), table.as_str(), key.as_str()]);
        let beginnings = self.lengths.iter().map_while(|length| path.get(..*length));
        let watchers = beginnings.filter_map(|it| self.by_path.get(it));
        watchers.flatten().for_each(each);
    }

    fn sweep_if_due(&mut self) {
        self.until_sweep = self.until_sweep.saturating_sub(1);
        if self.until_sweep == 0 {
            self.by_path.retain(|_, watchers| {
                watchers.retain(Watcher::is_watched);
                !watchers.is_empty()
            });
            self.lengths = self.by_path.keys().map(Vec::len).collect();
            self.count = self.by_path.values().map(Vec::len).sum();
            self.until_sweep = EVENTS_PER_WATCHER * self.count;
        }
    }
}

fn path_of(filter: &WatchFilter) -> Vec<u8> {
    let (network, table) = match (&filter.network, &filter.table) {
        (None, _) => return Vec::new(),
        (Some(network), None) => return join(&[network.as_str()]),
        (Some(network), Some(table)) => (network.as_str(), table.as_str()),
    };
    match &filter.keys {
        KeyFilter::All => join(&[network, table]),
        KeyFilter::Exact(key) => join(&[network, table, key.as_str()]),
        KeyFilter::Prefix(prefix) => [&join(&[network, table]), prefix.as_bytes()].concat(),
    }
}

fn join(names: &[&str]) -> Vec<u8> {
    let mut path = Vec::with_capacity(names.iter().map(|name| name.len() + 1).sum());
    for name in names {
        path.extend_from_slice(name.as_bytes());
        path.push(SEPARATOR);
    }
    path
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::option::weighted;
    use proptest::prelude::*;
    use tokio::sync::mpsc;

    use super::super::{Walk, Watch};
    use super::*;
    use crate::engine::LostEntry;
    use crate::id::NodeId;

    const NAME: &str = "[aé]{1,2}";
    const KEY: &str = "[ab/]{1,4}";

    fn filter() -> impl Strategy<Value = WatchFilter> {
        let keys = prop_oneof![
            Just(KeyFilter::All),
            KEY.prop_map(|key| KeyFilter::Exact(key.parse().unwrap())),
            "[ab/]{0,3}".prop_map(KeyFilter::Prefix),
        ];
        (weighted(0.9, NAME), weighted(0.9, NAME), keys).prop_map(|(network, table, keys)| {
            WatchFilter {
                network: network.map(|it| it.parse().unwrap()),
                table: table.map(|it| it.parse().unwrap()),
                keys,
                ..WatchFilter::default()
            }
        })
    }

    fn event((network, table, key): (&str, &str, &str)) -> WatchEvent {
        WatchEvent::Lost(LostEntry {
            network: network.parse().unwrap(),
            table: table.parse().unwrap(),
            key: key.parse().unwrap(),
            by: NodeId::of_test("n"),
        })
    }

    fn add(watchers: &mut Watchers, filter: WatchFilter) -> Watch {
        let (watch, watcher) = Watch::new(filter, false, &mpsc::channel(1).0);
        watchers.add(watcher);
        watch
    }

    proptest! {
        #[test]
        fn event_visits_each_watcher_that_selects_it_once_and_no_watcher_of_other_keys(
            filters in prop::collection::vec(filter(), 0..300),
            (network, table, key) in (NAME, NAME, KEY),
        ) {
            let mut watchers = Watchers::default();
            let watches = Vec::from_iter(filters.into_iter().map(|it| add(&mut watchers, it)));
            let event = event((&network, &table, &key));
            let mut visited = Vec::new();
            watchers.each_candidate(&event, |it| visited.push(Arc::clone(&it.shared)));
            for watch in &watches {
                let filter = &watch.shared.filter;
                let visits = visited.iter().filter(|it| Arc::ptr_eq(it, &watch.shared)).count();
                if filter.select(&event).is_some() {
                    prop_assert_eq!(visits, 1, "{:?}", filter);
                } else if filter.network.is_some() && filter.table.is_some() {
                    prop_assert_eq!(visits, 0, "{:?}", filter);
                }
            }
        }
    }

    #[test]
    fn many_stalled_watchers_are_resynced_and_one_that_reads_is_not() {
        let mut watchers = Watchers::within(64 << 20);
        let watches = Vec::from_iter((0..100).map(|_| add(&mut watchers, WatchFilter::default())));
        let pending = |number: usize| watches[number].shared.pending.lock();
        (0..100).for_each(|number| pending(number).walk = Walk::Done);
        let mut large = super::super::tests::change(0, None, None);
        large.value = Some(vec![0; 1 << 20].into());
        for number in 0..30 {
            watchers.push(&WatchEvent::Change(large.clone()), number);
            assert!(pending(0).pop().is_some());
            assert!((0..100).all(|it| pending(it).bytes <= 8 << 20));
            assert_eq!((1..100).all(|it| pending(it).needs_resync), number >= 7);
        }
    }

    #[test]
    fn ended_watches_are_removed_also_if_no_event_concerns_them() {
        let mut watchers = Watchers::default();
        let filter = WatchFilter {
            network: Some("quiet".parse().unwrap()),
            ..WatchFilter::default()
        };
        let open = Vec::from_iter((0..10).map(|_| add(&mut watchers, filter.clone())));
        for _ in 0..1_000 {
            add(&mut watchers, filter.clone());
        }
        assert!(watchers.by_path.values().flatten().count() <= 100);
        drop(open);
        (0..100).for_each(|number| watchers.push(&event(("n", "t", "k")), number));
        assert!(watchers.is_empty());
    }
}
