//! Property test of a client that reads slowly, disconnects and resumes while entries change.

use bytes::Bytes;
use proptest::prelude::*;

use super::super::driver::now;
use super::super::shared::tests::{attached, network};
use super::*;
use crate::engine::{Engine, Output, Write, WriteAction};

const KEYS: u8 = 6;

#[derive(Clone, Debug)]
enum Step {
    Put(u8),
    Delete(u8),
    Read(usize),
    Disconnect,
}

/// The part of a driver that serves one watch, and the client of that watch.
struct Rig {
    engine: Engine,
    history: History,
    exact_max: usize,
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
            Step::Delete(key) if self.entries().contains_key(&key_of(key)) => {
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

    fn write(&mut self, key: u8, action: WriteAction) {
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
            let (_, watcher) = Watch::new(WatchFilter::default(), true, &mpsc::channel(1).0);
            watcher.shared.pending.lock().exact_max = self.exact_max;
            watcher.subscribe(self.position, &mut self.history);
            watcher
        });
        let tables = (&**self.engine.store(), &**self.engine.roster());
        watcher.queue_snapshot(tables, self.history.position());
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

fn key_of(number: u8) -> Key {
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
