//! Finds the watchers that an event may concern, without a look at the others.
//!
//! An entry has a *path*: its network, the name of its table and its key, each followed by a separator. A watcher is
//! filed under what all paths begin with that its filter selects.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::{KeyFilter, WatchEvent, WatchFilter, Watcher};

/// A byte that no UTF-8 text has.
const SEPARATOR: u8 = 0xff;

/// All watchers of a node.
#[derive(Debug, Default)]
pub(crate) struct Watchers {
    by_path: BTreeMap<Vec<u8>, Vec<Watcher>>,
    /// Events and new watchers until the ended watches are removed. That visits all watchers, so it is done once for
    /// as many events as there are watchers.
    until_sweep: usize,
}

impl Watchers {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_path.is_empty()
    }

    pub(crate) fn add(&mut self, watcher: Watcher) {
        let path = path_of(&watcher.shared.filter);
        self.by_path.entry(path).or_default().push(watcher);
        self.sweep_if_due();
    }

    /// Queues an event for each watcher that selects it.
    pub(crate) fn push(&mut self, event: &WatchEvent, number: u64) {
        self.each_candidate(event, |watcher| watcher.push(event, number));
        self.sweep_if_due();
    }

    fn each_candidate(&self, event: &WatchEvent, mut each: impl FnMut(&Watcher)) {
        let (network, table, key) = match event {
            WatchEvent::Change(change) => (&change.network, &change.table, &change.key),
            WatchEvent::Lost(entry) => (&entry.network, &entry.table, &entry.key),
            WatchEvent::MemberUp { .. } | WatchEvent::MemberDown { .. } | WatchEvent::Resync => {
                return self.by_path.values().flatten().for_each(each);
            }
        };
        let path = join(&[network.as_str(), table.as_str(), key.as_str()]);
        // The beginnings of a path sort before it, the longest one last.
        let mut end = Bound::Included(&path[..]);
        loop {
            let mut before = self.by_path.range::<[u8], _>((Bound::Unbounded, end));
            let Some((filed, watchers)) = before.next_back() else {
                return;
            };
            let common = filed.iter().zip(&path).take_while(|(a, b)| a == b).count();
            end = match common == filed.len() {
                true => {
                    watchers.iter().for_each(&mut each);
                    Bound::Excluded(&path[..common])
                }
                false => Bound::Included(&path[..common]),
            };
        }
    }

    fn sweep_if_due(&mut self) {
        self.until_sweep = self.until_sweep.saturating_sub(1);
        if self.until_sweep == 0 {
            self.by_path.retain(|_, watchers| {
                watchers.retain(Watcher::is_watched);
                !watchers.is_empty()
            });
            self.until_sweep = self.by_path.values().map(Vec::len).sum();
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

    use super::super::Watch;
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
        assert!(watchers.by_path.values().flatten().count() <= 3 * open.len());
        drop(open);
        (0..30).for_each(|number| watchers.push(&event(("n", "t", "k")), number));
        assert!(watchers.is_empty());
    }
}
