use std::collections::BTreeMap;

use proptest::prelude::{ProptestConfig, any, proptest};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::super::driver::now;
use super::super::shared::tests::{attached, network};
use super::simulated::SimulatedDisk;
use super::*;
use crate::engine::{Body, Engine, Tenure, Write, WriteAction};
use crate::id::{Epoch, Key, NetworkId, TableName, TableOptions};
use crate::wire::Message;

const UNIX: Duration = Duration::from_secs(1_800_000_000);
const HOUR: Duration = Duration::from_secs(3_600);

/// An engine, and the part of the disk thread that saves its changes.
struct Rig {
    engine: Engine,
    disk: SimulatedDisk,
    file: StateFile,
    changes: Changes,
}

fn open(disk: &SimulatedDisk) -> Result<StateFile, StateDirError> {
    StateFile::open_on(Arc::new(disk.clone()), DATABASE_FILE.into())
}

fn load(disk: &SimulatedDisk, unix: Duration) -> Vec<TableRecord> {
    let mut records = Vec::new();
    let read = open(disk).unwrap().each_record(unix, |it| records.push(it));
    read.unwrap();
    records.sort_by_key(|it| it.key.clone());
    records
}

fn lasting() -> TableOptions {
    TableOptions::default().stored().cluster_owned()
}

impl Rig {
    fn new() -> Self {
        Self::on(&SimulatedDisk::with(None, 1))
    }

    /// Starts a process.
    fn on(disk: &SimulatedDisk) -> Self {
        let (mut engine, file) = (attached(), open(disk).unwrap());
        let restored = file.each_record(UNIX, |it| assert!(engine.restore(&it, now())));
        restored.unwrap();
        engine.list_unsaved(false, now());
        Self {
            engine,
            disk: disk.clone(),
            file,
            changes: Changes::default(),
        }
    }

    fn write_in(
        &mut self,
        (network, table): (NetworkId, TableOptions),
        key: &str,
        action: WriteAction,
    ) {
        let write = Write {
            network,
            table: TableName::with_options("t", table).unwrap(),
            key: Key::new(key).unwrap(),
            action,
        };
        self.engine.perform(write, now()).unwrap();
    }

    fn write(&mut self, key: &str, action: WriteAction) {
        self.write_in((network(), TableOptions::default()), key, action);
    }

    fn put(&mut self, key: &str, value: Vec<u8>) {
        self.write_in((network(), lasting()), key, WriteAction::Put(value.into()));
    }

    /// Saves the changes. A rewrite that this starts has ended when it returns, so that steps have a fixed order.
    fn save(&mut self) -> Result<(), StateDirError> {
        self.changes.unsaved.extend(self.engine.take_unsaved(now()));
        let saved = self.save_taken();
        while self
            .file
            .rewrite
            .as_ref()
            .is_some_and(|it| !it.is_finished())
        {
            std::thread::yield_now();
        }
        saved
    }

    fn save_taken(&mut self) -> Result<(), StateDirError> {
        let of = (self.engine.store(), self.engine.id());
        self.file.save(&self.changes, of, UNIX)?;
        self.changes = Changes::default();
        Ok(())
    }

    /// Writes an entry, a deleted one, and one with a time to live of a minute.
    fn with_records(mut self) -> Self {
        self.write("kept", WriteAction::Put("v".into()));
        self.write("deleted", WriteAction::Put("v".into()));
        self.write("deleted", WriteAction::Delete);
        let (value, lifetime) = ("v".into(), Duration::from_secs(60));
        self.write("timed", WriteAction::PutFor { value, lifetime });
        self.save().unwrap();
        self
    }

    /// Returns the keys that are loaded after some time, each with the seconds that it has left.
    fn left(&self, after: Duration) -> String {
        let left = load(&self.disk, UNIX + after).into_iter().map(|it| {
            let left = it.lifetime.or(it.residual).unwrap_or_default();
            format!("{} {}", it.key, left.as_secs_f64().ceil())
        });
        Vec::from_iter(left).join(", ")
    }

    fn written_by(&mut self, change: impl FnOnce(&mut Self)) -> usize {
        let before = self.disk.0.lock().written;
        change(self);
        self.save().unwrap();
        self.disk.0.lock().written - before
    }
}

#[test]
fn saved_records_are_loaded_whole_and_with_the_time_that_is_left() {
    let rig = Rig::new().with_records();
    assert_eq!(rig.left(Duration::ZERO), "deleted 1800, kept 0, timed 60");
    // An entry whose time is over is restored for a moment, and a tombstone that has expired is dropped.
    assert_eq!(rig.left(HOUR), "kept 0, timed 1");
    let digest = |rig: &Rig| rig.engine.store().network(&network()).unwrap().digest();
    assert_eq!(digest(&Rig::on(&rig.disk)), digest(&rig));
}

#[test]
fn retention_in_stored_tables_passes_only_while_the_node_runs() {
    let mut rig = Rig::new();
    rig.put("k", vec![1]);
    rig.write_in((network(), lasting()), "k", WriteAction::Delete);
    rig.save().unwrap();
    let after = |hours: u32| format!("k {}", (30 * 24 - hours) * 3_600);
    assert!(rig.left(2_000 * HOUR).contains(&after(0)));
    // The running time is stored once a day if nothing else changes.
    for (ran, stored) in [(23, 0), (25, 25), (40, 65)] {
        rig.file = open(&rig.disk).unwrap();
        rig.changes.unsaved.taken = ran * 3_600_000;
        rig.save_taken().unwrap();
        assert!(rig.left(Duration::ZERO).contains(&after(stored)), "{ran}");
    }
}

#[test]
fn key_that_moves_during_a_transaction_keeps_a_value() {
    let mut rig = Rig::new().with_records();
    let put = || WriteAction::Put("moved".into());
    rig.write("k", put());
    rig.changes.unsaved = rig.engine.take_unsaved(now());
    rig.write(
        "k",
        WriteAction::Merged(Box::new(put()), Tenure::Always(lasting())),
    );
    rig.save_taken().unwrap();
    let mut records = load(&rig.disk, UNIX).into_iter();
    assert!(records.any(|it| it.body == Body::Value("moved".into())));
}

#[test]
fn name_is_found_by_its_tag_in_the_state_or_in_a_record() {
    let mut only_state = Rig::new();
    only_state.changes.state = Some(Persistent::default());
    only_state.save().unwrap();
    for rig in [only_state, Rig::new().with_records()] {
        let (file, me) = (open(&rig.disk).unwrap(), rig.engine.id());
        assert_eq!(file.name_of(me.tag()).unwrap().as_ref(), Some(me.name()));
        assert_eq!(file.name_of(NodeTag(!me.tag().0)).unwrap(), None);
    }
}

#[test]
fn any_damage_of_what_was_synced_gives_an_error_that_names_the_file_and_the_way_out() {
    let mut rig = Rig::new().with_records();
    rig.put("last", vec![1]);
    rig.save().unwrap();
    let whole = rig.disk.bytes();
    let flipped = (0..whole.len()).map(|at| {
        let mut bytes = whole.clone();
        bytes[at] ^= 1 << (at % 8);
        bytes
    });
    let cut = (0..whole.len()).map(|at| whole[..at].to_vec());
    for damaged in flipped.chain(cut).chain([vec![0; 9_999]]) {
        let error = open(&SimulatedDisk::with(Some(damaged), 1)).unwrap_err();
        let error = error.to_string();
        assert!(
            error.contains(DATABASE_FILE) && error.contains("move the file away"),
            "{error}"
        );
    }
}

#[test]
fn disk_is_written_in_proportion_to_a_change_and_shrinks_after_deletes() {
    let mut rig = Rig::new().with_records();
    let keys = Vec::from_iter((0..300).map(|it| format!("key-{it}")));
    for key in &keys {
        assert!(rig.written_by(|rig| rig.put(key, vec![7; 1_000])) < 1_300);
        assert!(!rig.file.is_rewriting());
    }
    assert_eq!(rig.written_by(|_| ()), 0);

    let other = NetworkId::new("other").unwrap();
    rig.engine.join_network(&other, now()).unwrap();
    rig.write_in(
        (other.clone(), lasting()),
        "gone",
        WriteAction::Put("v".into()),
    );
    rig.save().unwrap();
    assert!(rig.written_by(|rig| rig.engine.leave_network(&other, now()).unwrap()) < 100);
    assert_eq!(load(&rig.disk, UNIX).len(), keys.len() + 3);

    for key in &keys {
        rig.write_in((network(), lasting()), key, WriteAction::Delete);
    }
    rig.save().unwrap();
    rig.file.check_rewrite();
    rig.save().unwrap();
    assert!(rig.disk.bytes().len() < 100 * keys.len());
}

#[test]
fn small_disk_takes_overwrites_for_ever_and_gets_back_the_space_of_a_failed_write() {
    let mut rig = Rig::new();
    rig.disk.0.lock().bytes_max = 250_000;
    for number in 0..1_000 {
        rig.put(&format!("k{}", number % 100), vec![7; 1_000]);
        rig.file.check_rewrite();
        rig.save().unwrap();
    }
    rig.file.check_rewrite();
    rig.save().unwrap();
    let before = rig.disk.bytes().len();
    (0..30).for_each(|it| rig.put(&format!("large-{it}"), vec![7; 9_000]));
    assert!(rig.save().unwrap_err().is_full());
    assert_eq!(rig.disk.bytes().len(), before);
}

#[test]
fn entry_keeps_its_time_after_the_clock_is_corrected() {
    let mut rig = Rig::new().with_records();
    for _ in 0..2 {
        let of = (rig.engine.store(), rig.engine.id());
        rig.changes.unsaved = Unsaved::default();
        rig.changes.unsaved.taken = 5_000;
        rig.file.save(&rig.changes, of, UNIX + HOUR).unwrap();
        while rig.file.is_rewriting() && !rig.file.is_rewritten {
            rig.file.check_rewrite();
        }
    }
    let timed = load(&rig.disk, UNIX + HOUR).pop().unwrap();
    assert!(timed.lifetime > Some(Duration::from_secs(50)), "{timed:?}");
}

/// The values of the lasting entries, and the epoch.
type Contents = (BTreeMap<String, Vec<u8>>, Option<Epoch>);

fn contents(disk: &SimulatedDisk) -> Contents {
    let records = load(disk, UNIX)
        .into_iter()
        .filter(|it| it.table.is_lasting());
    let values = records.filter_map(|it| match it.body {
        Body::Value(value) if !it.table.is_local() => Some((it.key.to_string(), value.to_vec())),
        Body::Value(_) | Body::Stub | Body::Tombstone => None,
    });
    let state = open(disk).unwrap().summary.state;
    (values.collect(), state.map(|it| it.epoch))
}

/// Returns a file of format 2 with one entry.
fn format_2() -> Vec<u8> {
    let mut rig = Rig::new();
    rig.put("old", vec![2]);
    rig.save().unwrap();
    let record = Message::Table(load(&rig.disk, UNIX).remove(0)).encode();
    let state = serde_json::to_vec(&Persistent::beginning_at(Epoch(2))).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let db = redb::Database::create(dir.path().join("file")).unwrap();
    let transaction = db.begin_write().unwrap();
    let mut records = transaction.open_table(format_2::RECORDS).unwrap();
    records.insert(("", "", ""), (0, &record[..])).unwrap();
    let mut others = transaction.open_table(format_2::STATE).unwrap();
    others.insert(format_2::NODE, &state[..]).unwrap();
    drop((records, others));
    transaction.commit().unwrap();
    drop(db);
    std::fs::read(dir.path().join("file")).unwrap()
}

/// The event after the step that fails.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Then {
    /// The process tries again.
    Retry,
    /// The disk stays full for some steps.
    RetryLater,
    /// The process is killed at that step, and the next one finds the page cache as it was.
    Kill,
}

/// Saves random changes on a disk that fails at a step, and cuts the power of a copy after each attempt. Returns the
/// numbers of steps and of rewrites.
fn run_failing(file: Option<&[u8]>, seed: u64, step: usize, then: Then) -> (usize, usize) {
    let disk = SimulatedDisk::with(file.map(<[u8]>::to_vec), seed ^ step as u64);
    disk.0.lock().failing = match then {
        Then::Retry => step..step.saturating_add(1),
        Then::RetryLater => step..step.saturating_add(4),
        Then::Kill => step..usize::MAX,
    };
    let (mut rig, mut rng) = (Rig::on(&disk), StdRng::seed_from_u64(seed));
    let mut model = contents(&disk);
    // The last confirmed contents, and those that were attempted since.
    let mut allowed = vec![model.clone()];
    let mut rewrites = 0;
    let has_failed = |it: &simulated::State| it.steps > it.failing.start;
    for round in 10..26 {
        for _ in 0..rng.random_range(1..4) {
            let key = format!("k{}", rng.random_range(0..4));
            if rng.random_ratio(1, 4) && model.0.remove(&key).is_some() {
                rig.write_in((network(), lasting()), &key, WriteAction::Delete);
            } else {
                let value = vec![round; rng.random_range(0..9_000)];
                model.0.insert(key.clone(), value.clone());
                rig.put(&key, value);
            }
        }
        model.1 = Some(Epoch(round.into()));
        rig.changes.state = model.1.map(Persistent::beginning_at);
        // Some writes go to the old file while the new one waits.
        if round % 3 == 0 {
            rewrites += usize::from(rig.file.is_rewriting());
            rig.file.check_rewrite();
        }
        match rig.save() {
            Ok(()) => allowed = vec![model.clone()],
            Err(error) => {
                assert!(error.is_full(), "{error}");
                allowed.push(model.clone());
            }
        }
        let is_allowed = |disk: &SimulatedDisk| allowed.contains(&contents(disk));
        assert!(
            is_allowed(&disk.after_power_cut()),
            "seed {seed}, step {step}, {then:?}, round {round}"
        );
        if then == Then::Kill && has_failed(&disk.0.lock()) {
            drop(rig);
            disk.0.lock().failing = usize::MAX..usize::MAX;
            assert!(is_allowed(&disk), "seed {seed}, step {step}");
            (rig, model) = (Rig::on(&disk), contents(&disk));
        }
    }
    let steps = disk.0.lock().steps;
    (steps, rewrites)
}

#[test]
fn no_confirmed_write_is_lost_when_any_step_fails_or_the_power_is_cut() {
    let old = format_2();
    assert_eq!(
        contents(&SimulatedDisk::with(Some(old.clone()), 0)).0["old"],
        [2]
    );
    for (seed, file) in [(1, None), (2, Some(&old[..])), (3, None)] {
        let (steps, rewrites) = run_failing(file, seed, usize::MAX, Then::Retry);
        assert!(
            steps > 50 && rewrites > 1,
            "{steps} steps, {rewrites} rewrites"
        );
        for step in 0..steps {
            for then in [Then::Retry, Then::RetryLater, Then::Kill] {
                run_failing(file, seed, step, then);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn changed_frame_with_a_valid_checksum_causes_no_panic(changes in any::<[(u16, u8); 2]>()) {
        let mut frames = Vec::new();
        let rig = Rig::new().with_records();
        let keep = |it: &[u8]| {
            frames.push(it.to_vec());
            Ok(())
        };
        rig.file.log.as_ref().unwrap().each_frame(keep).unwrap();
        for mut frame in frames {
            for (at, byte) in changes {
                let at = usize::from(at) % frame.len();
                frame[at] = byte;
            }
            fuzz::state_file(&frame);
        }
    }
}
