//! Property test of a client that reads slowly, disconnects and resumes while entries change.

use bytes::Bytes;
use proptest::prelude::*;

use super::super::driver::now;
use super::super::shared::tests::{attached, network};
use super::*;
use crate::engine::{Engine, Lookup, Output, Write, WriteAction};

const KEYS: u32 = 6;

#[derive(Clone, Debug)]
enum Step {
    Put(u32),
    Delete(u32),
    Read(usize),
    Disconnect,
}

/// The part of a driver that serves one watch, and the client of that watch.
struct Rig {
    engine: Engine,
    history: History,
    exact_max: usize,
    /// Size of a chunk of the snapshot.
    room: usize,
    keys: KeyFilter,
    /// The client's end, without which the watcher gets no events.
    watch: Option<Watch>,
    watcher: Option<Watcher>,
    /// Number of writes so far. Each write has its number as its value.
    writes: u32,
    /// The entries that the client knows.
    known: BTreeMap<Key, Bytes>,
    /// The latest version of each key that the client has received since the last resync.
    latest: BTreeMap<Key, crate::id::Version>,
    position: Option<Position>,
    resyncs: usize,
}

impl Rig {
    fn new(exact_max: usize) -> Self {
        let mut engine = attached();
        engine.set_watching(true);
        Self {
            engine,
            history: History::new(7),
            exact_max,
            room: usize::MAX,
            keys: KeyFilter::All,
            watch: None,
            watcher: None,
            writes: 0,
            known: BTreeMap::new(),
            latest: BTreeMap::new(),
            position: None,
            resyncs: 0,
        }
    }

    fn run(&mut self, step: &Step) {
        match *step {
            Step::Put(key) => {
                self.writes += 1;
                self.write(key, WriteAction::Put(self.writes.to_string().into()));
            }
            Step::Delete(key) if self.has(key) => {
                self.write(key, WriteAction::Delete);
            }
            Step::Delete(_) => {}
            Step::Read(count) => {
                for _ in 0..count {
                    self.read();
                }
            }
            Step::Disconnect => self.watcher = None,
        }
    }

    fn write(&mut self, key: u32, action: WriteAction) {
        let write = Write {
            network: network(),
            table: TableName::new("t").unwrap(),
            key: key_of(key),
            action,
        };
        self.engine.perform(write, now()).unwrap();
        while let Some(output) = self.engine.poll_output() {
            if let Output::Notify(change) = output {
                let event = WatchEvent::Change(change);
                let number = self.history.record(&event);
                if let Some(watcher) = &self.watcher {
                    watcher.push(&event, number);
                }
            }
        }
    }

    /// Reads one item, and connects first if necessary. Returns false if there is none.
    fn read(&mut self) -> bool {
        let watcher = self.watcher.get_or_insert_with(|| {
            let filter = WatchFilter {
                keys: self.keys.clone(),
                ..WatchFilter::default()
            };
            let (watch, watcher) = Watch::new(filter, true, &mpsc::channel(1).0);
            self.watch = Some(watch);
            watcher.shared.pending.lock().exact_max = self.exact_max;
            watcher.subscribe(self.position, &mut self.history);
            watcher
        });
        let tables = (&**self.engine.store(), &**self.engine.roster());
        watcher
            .shared
            .queue_snapshot(tables, self.history.position(), self.room);
        let item = watcher.shared.pending.lock().pop();
        let (event, position) = match item {
            None => return false,
            Some(WatchItem::Synced(position)) => (None, Some(position)),
            Some(WatchItem::Snapshot(event)) => (Some(event), None),
            Some(WatchItem::Event(event, position)) => (Some(event), position),
        };
        self.position = position.or(Some(Position::NOWHERE));
        match event {
            Some(WatchEvent::Change(change)) => self.apply(change),
            Some(WatchEvent::Resync) => {
                self.resyncs += 1;
                self.known.clear();
                self.latest.clear();
            }
            Some(_) | None => {}
        }
        true
    }

    fn apply(&mut self, change: TableChange) {
        let key = change.key;
        let before = self.latest.insert(key.clone(), change.version.clone());
        assert!(before < Some(change.version), "{key} goes backwards");
        assert!(change.previous.is_some() || change.value.is_some());
        let previous = match change.value {
            Some(value) => self.known.insert(key, value),
            None => self.known.remove(&key),
        };
        assert_eq!(change.previous, previous);
    }

    fn has(&self, key: u32) -> bool {
        let (store, table) = (self.engine.store(), TableName::new("t").unwrap());
        let found = store.lookup(&network(), &table, &key_of(key));
        matches!(found, Lookup::Visible { .. })
    }

    fn entries(&self) -> BTreeMap<Key, Bytes> {
        let mut entries = BTreeMap::new();
        for table in self.engine.store().network(&network()).unwrap().tables() {
            table.walk(|record| {
                let key = Key::new(record.key()).unwrap();
                entries.extend(record.value().map(|it| (key, it.to_vec().into())));
            });
        }
        entries
    }
}

fn key_of(number: u32) -> Key {
    Key::new(format!("k{number}")).unwrap()
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0..KEYS).prop_map(Step::Put),
        3 => (0..KEYS).prop_map(Step::Delete),
        2 => (1..6_usize).prop_map(Step::Read),
        1 => Just(Step::Disconnect),
    ]
}

proptest! {
    #[test]
    fn resumed_watch_never_goes_backwards_and_misses_nothing(
        exact_max in 1..12_usize,
        steps in prop::collection::vec(step(), 0..120),
    ) {
        let mut rig = Rig::new(exact_max);
        for step in &steps {
            rig.run(step);
        }
        while rig.read() {}
        prop_assert_eq!(&rig.known, &rig.entries());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn watch_of_some_keys_equals_them_after_writes_between_the_chunks_of_its_snapshot(
        steps in prop::collection::vec((0..2_400_u32, any::<bool>(), 0..40_usize), 150),
        room in prop_oneof![Just(usize::MAX), 0..40_usize],
    ) {
        let exact = KeyFilter::Exact(key_of(steps[149].0));
        for keys in [KeyFilter::All, KeyFilter::Prefix("k1".to_owned()), exact] {
            let mut rig = Rig::new(PENDING_EXACT);
            (rig.keys, rig.room) = (keys, room);
            (0..2_200).for_each(|key| rig.run(&Step::Put(key)));
            for (key, is_put, count) in steps.iter().copied() {
                rig.run(&Step::Read(count));
                rig.run(&if is_put { Step::Put(key) } else { Step::Delete(key) });
                // The last key that a chunk has read is the edge of the walk.
                let walk = rig.watch.as_ref().and_then(|it| match &it.shared.pending.lock().walk {
                    Walk::At(.., snapshot::Place::AfterKey(key)) => key.as_str()[1..].parse().ok(),
                    Walk::At(..) | Walk::NotStarted | Walk::Done => None,
                });
                walk.into_iter().for_each(|key| rig.run(&Step::Put(key)));
            }
            while rig.read() {}
            let mut entries = rig.entries();
            entries.retain(|key, _| rig.keys.selects(key));
            prop_assert_eq!(&rig.known, &entries);
        }
    }
}

#[test]
fn watcher_that_has_read_all_merged_events_resumes_without_a_snapshot() {
    use Step::{Disconnect, Put, Read};
    let mut rig = Rig::new(2);
    for step in [Read(1), Put(0), Put(1), Put(0), Read(2), Disconnect, Put(2)] {
        rig.run(&step);
    }
    while rig.read() {}
    assert_eq!((rig.resyncs, &rig.known), (0, &rig.entries()));
}
