//! The state of a node on disk: a `redb` database in its state directory. The database has the clocks, the attachments,
//! the addresses of other members, and the records that the node keeps.
//!
//! A record is stored in its wire format, so later versions can read the file. Everything that has changed is written
//! in one transaction. So after a crash, the file has either all of these changes or none.
//!
//! **Times.** Retention times in stored tables pass only while the node runs. The expiry of such records is therefore
//! stored in terms of the node's total running time. Each transaction stores the running time, and an idle node stores
//! its running time once a day.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::file::sync_parent;
use bytes::Bytes;
use redb::{
    Database, ReadableDatabase as _, ReadableTable as _, ReadableTableMetadata as _, Table,
    TableDefinition, TableError, WriteTransaction,
};

use super::belonging::FileStamp;
use super::disk::{Changes, IDLE_PERIOD};
use super::preview::Preview;
use super::state_dir::{DATABASE_FILE, StateDir, StateDirError, at, create_private};
use crate::engine::{Body, Persistent, Store, TableRecord, Unsaved};
use crate::id::{NodeId, NodeName, NodeTag};
use crate::wire::{self, Message};

/// Memory for pages of the file.
const CACHE_BYTES: usize = 8 << 20;
/// Number of tombstones that may be written before the file is scanned for expired records.
const TOMBSTONES_MAX: u64 = 10_000;

type Name<'a> = (&'a str, &'a str, &'a str);
type Value<'a> = (u64, &'a [u8]);

/// Encoded records by network, table and key. The number in each value is the record's expiry time; see [`Times`].
const RECORDS: TableDefinition<'_, Name<'_>, Value<'_>> = TableDefinition::new("records");
/// The rest of the state.
const STATE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("state");
/// Key in [`STATE`]: a [`Persistent`] as JSON.
const NODE: &str = "node";
/// Key in [`STATE`]: the tag of the node in 8 bytes, then its name. This key is missing in files of the release
/// 86a5d80.
const ID: &str = "id";
/// Key in [`STATE`]: time for which the node has run, in milliseconds.
const RUNNING: &str = "running";

/// The two clocks by which records on disk expire, in milliseconds.
#[derive(Clone, Copy, Debug)]
struct Times {
    /// Time since the Unix epoch.
    unix: u64,
    /// Time for which the node has run.
    running: u64,
}

/// Flag bit of an expiry time. If the bit is set, the time is measured in the node's running time instead of Unix time.
const IS_RUNNING: u64 = 1 << 63;

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Times {
    /// Returns the expiry time of a record's time to live or retention, 0 if it has none.
    fn end_of(self, record: &TableRecord) -> u64 {
        let left = record.residual.or(record.lifetime).map(millis);
        match left {
            None => 0,
            Some(left) if record.ages_while_stopped() => self.unix.saturating_add(left),
            Some(left) => self.running.saturating_add(left) | IS_RUNNING,
        }
    }

    fn left_until(self, end: u64) -> Duration {
        let now = match end & IS_RUNNING {
            0 => self.unix,
            _ => self.running,
        };
        Duration::from_millis((end & !IS_RUNNING).saturating_sub(now))
    }

    /// Decodes a record that was saved with the expiry time `end`. Returns `None` if the record has expired.
    fn decode(self, message: &[u8], end: u64) -> Option<TableRecord> {
        let mut messages = wire::decode(Bytes::copy_from_slice(message)).messages;
        let Some(Message::Table(record)) = messages.pop() else {
            return None;
        };
        let saved = record.residual.or(record.lifetime).unwrap_or_default();
        // If the clock was set back, the age saturates at zero.
        record.aged(saved.saturating_sub(self.left_until(end)))
    }
}

/// The file, which is created at the first write.
#[derive(Debug, Default)]
pub(super) struct StateFile {
    path: PathBuf,
    /// The open database. `None` if there is no file yet, or after an error. The next write then opens the database.
    db: Option<Database>,
    /// The file that has the state, with its stamp after the last write. `None` if there is no file yet.
    held: Option<(File, FileStamp)>,
    /// Time for which the node had run before this process started, in milliseconds.
    ran: u64,
    /// Running time at the last write.
    written: u64,
    /// Number of tombstones that were written since the last scan for expired records.
    tombstones: u64,
}

impl StateFile {
    /// Opens the file if it exists, and returns the state of the last run.
    pub(super) fn open(dir: &StateDir) -> Result<(Self, Option<Persistent>), StateDirError> {
        let mut file = Self {
            path: dir.path(DATABASE_FILE),
            ..Self::default()
        };
        let loaded = file.load();
        let state = loaded.map_err(|error| file.failed(error))?;
        file.hold().map_err(at(&file.path))?;
        Ok((file, state))
    }

    /// Returns the node whose state is in the file, if the file names one. Does not change the file.
    pub(super) fn owner(dir: &StateDir) -> Result<Option<NodeId>, StateDirError> {
        let file = Self {
            path: dir.path(DATABASE_FILE),
            ..Self::default()
        };
        let read = || {
            if !file.path.exists() {
                return Ok(None);
            }
            read_id(&builder(true).create_with_backend(Preview::open(&file.path)?)?)
        };
        read().map_err(|error| file.failed(error))
    }

    /// Returns true if another program has removed, replaced or changed the file. The next write then creates a new
    /// one, so it has to contain the whole state.
    pub(super) fn abandon_if_lost(&mut self) -> Result<bool, StateDirError> {
        let Some((file, stamp)) = &self.held else {
            return Ok(false);
        };
        let is_changed = FileStamp::new(&file.metadata().map_err(at(&self.path))?) != *stamp;
        if !stamp.vacate_if_lost(&self.path).map_err(at(&self.path))? {
            return Ok(false);
        }
        self.held = None;
        let db = self.db.take();
        if is_changed {
            // To close the database, redb would read and write a file that is no longer its own, and could panic.
            std::mem::forget(db);
        }
        Ok(true)
    }

    /// Takes the stamp of the file after this process has written to it.
    fn hold(&mut self) -> std::io::Result<()> {
        if let Some((file, stamp)) = &mut self.held {
            *stamp = FileStamp::new(&file.metadata()?);
        } else if self.db.is_some() {
            let file = File::open(&self.path)?;
            let stamp = FileStamp::new(&file.metadata()?);
            self.held = Some((file, stamp));
        }
        Ok(())
    }

    fn failed(&self, error: redb::Error) -> StateDirError {
        let path = self.path.clone();
        let reason = error.to_string();
        let is_damage = |kind| matches!(kind, ErrorKind::InvalidData | ErrorKind::UnexpectedEof);
        if let redb::Error::Io(source) = error
            && !is_damage(source.kind())
        {
            return StateDirError::Io { path, source };
        }
        StateDirError::Database { path, reason }
    }

    fn load(&mut self) -> Result<Option<Persistent>, redb::Error> {
        if !self.path.exists() {
            return Ok(None);
        }
        let db = self.db.insert(open(&self.path, true)?);
        let state = match db.begin_read()?.open_table(STATE) {
            Ok(state) => state,
            // The process was killed between the creation of the file and the first write.
            Err(TableError::TableDoesNotExist(_)) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let running = state.get(RUNNING)?;
        let running = running.and_then(|bytes| bytes.value().try_into().ok());
        self.ran = running.map_or(0, u64::from_le_bytes);
        self.written = self.ran;
        let node = state.get(NODE)?;
        let node = node.map(|bytes| serde_json::from_slice(bytes.value()));
        let damaged = |error: serde_json::Error| redb::Error::Corrupted(error.to_string());
        node.transpose().map_err(damaged)
    }

    /// Returns the stored node name, if the file belongs to the node with the tag `tag`.
    pub(super) fn name_of(&self, tag: NodeTag) -> Result<Option<NodeName>, StateDirError> {
        let mut name = self.read_name(tag).map_err(|error| self.failed(error))?;
        if name.is_none() {
            self.each_record(Duration::ZERO, |record| {
                if let Some(record) = record.filter(|it| it.version.owner.tag() == tag) {
                    name = Some(record.version.owner.name().clone());
                }
            })?;
        }
        Ok(name)
    }

    fn read_name(&self, tag: NodeTag) -> Result<Option<NodeName>, redb::Error> {
        let Some(db) = &self.db else {
            return Ok(None);
        };
        let id = read_id(db)?.filter(|id| id.tag() == tag);
        Ok(id.map(|id| id.name().clone()))
    }

    /// Calls `each` with every record, or with `None` for a record that has expired or cannot be decoded.
    pub(super) fn each_record(
        &self,
        unix: Duration,
        each: impl FnMut(Option<TableRecord>),
    ) -> Result<(), StateDirError> {
        let read = self.read_records(unix, each);
        read.map_err(|error| self.failed(error))
    }

    fn read_records(
        &self,
        unix: Duration,
        mut each: impl FnMut(Option<TableRecord>),
    ) -> Result<(), redb::Error> {
        let Some(db) = &self.db else {
            return Ok(());
        };
        let records = match db.begin_read()?.open_table(RECORDS) {
            Ok(records) => records,
            Err(TableError::TableDoesNotExist(_)) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let unix = millis(unix);
        let running = self.ran;
        for entry in records.iter()? {
            let (_, value) = entry?;
            let (end, message) = value.value();
            each(Times { unix, running }.decode(message, end));
        }
        Ok(())
    }

    /// Writes changes in one transaction, and syncs the disk. After an error, the file is opened again at the next call.
    pub(super) fn save(
        &mut self,
        changes: &Changes,
        of: (&Store, &NodeId),
        unix: Duration,
    ) -> Result<(), StateDirError> {
        let times = Times {
            unix: millis(unix.saturating_sub(changes.unsaved.clock_ahead)),
            running: self.ran.saturating_add(changes.unsaved.taken),
        };
        if changes.is_empty() && times.running < self.written.saturating_add(millis(IDLE_PERIOD)) {
            return Ok(());
        }
        let saved = self.commit(changes, of, times);
        // A write that fails can change the file too.
        let held = self.hold();
        saved.map_err(|error| self.failed(error))?;
        held.map_err(at(&self.path))
    }

    fn commit(
        &mut self,
        changes: &Changes,
        of: (&Store, &NodeId),
        times: Times,
    ) -> Result<(), redb::Error> {
        let db = match self.db.take() {
            Some(db) => db,
            None => open(&self.path, false)?,
        };
        let transaction = db.begin_write()?;
        if !changes.unsaved.is_empty() {
            self.save_records(&transaction, &changes.unsaved, of, times)?;
        }
        let mut state = transaction.open_table(STATE)?;
        state.insert(RUNNING, &times.running.to_le_bytes()[..])?;
        if let Some(node) = &changes.state {
            let node = serde_json::to_vec(node).expect("plain data has a JSON form");
            state.insert(NODE, &node[..])?;
            let tag = of.1.tag().0.to_le_bytes();
            let name = of.1.name().as_str();
            state.insert(ID, &[&tag, name.as_bytes()].concat()[..])?;
        }
        drop(state);
        transaction.commit()?;
        self.written = times.running;
        self.db = Some(db);
        Ok(())
    }

    fn save_records(
        &mut self,
        transaction: &WriteTransaction,
        unsaved: &Unsaved,
        (store, me): (&Store, &NodeId),
        times: Times,
    ) -> Result<(), redb::Error> {
        if unsaved.is_all {
            transaction.delete_table(RECORDS)?;
        }
        let mut records = transaction.open_table(RECORDS)?;
        if unsaved.is_all {
            store.each_saved_record(me, unsaved.taken, |record| {
                self.put(&mut records, record, times)
            })?;
        }
        let mut names: Vec<_> = unsaved.names.iter().collect();
        names.sort_unstable();
        names.dedup();
        for name in names {
            match store.saved_record(me, name, unsaved.taken) {
                Some(record) => {
                    // The key may have moved to another twin since the list was taken. Its tombstone must not reach the
                    // disk without the value.
                    let twins = record.version.tombstone.then(|| name.1.twins());
                    for twin in twins.into_iter().flatten().filter(|it| *it != name.1) {
                        let name = (name.0.clone(), twin, name.2.clone());
                        let moved = store.saved_record(me, &name, unsaved.taken);
                        if let Some(moved) = moved.filter(TableRecord::is_marked) {
                            self.put(&mut records, moved, times)?;
                        }
                    }
                    self.put(&mut records, record, times)?;
                }
                None => {
                    let (network, table, key) = name;
                    records.remove((network.as_str(), table.encoded(), key.as_str()))?;
                }
            }
        }
        if self.tombstones > TOMBSTONES_MAX.max(records.len()? / 2) {
            records.retain(|_, (end, _)| end == 0 || !times.left_until(end).is_zero())?;
            self.tombstones = 0;
        }
        Ok(())
    }

    fn put(
        &mut self,
        records: &mut Table<'_, Name<'static>, Value<'static>>,
        record: TableRecord,
        times: Times,
    ) -> Result<(), redb::Error> {
        self.tombstones += u64::from(record.body == Body::Tombstone);
        let end = times.end_of(&record);
        let names = (
            record.network.clone(),
            record.table.clone(),
            record.key.clone(),
        );
        let name = (names.0.as_str(), names.1.encoded(), names.2.as_str());
        let message = Message::Table(record).encode();
        records.insert(name, (end, &message[..]))?;
        Ok(())
    }
}

/// Returns the node that is named under [`ID`].
fn read_id(db: &Database) -> Result<Option<NodeId>, redb::Error> {
    let state = match db.begin_read()?.open_table(STATE) {
        Ok(state) => state,
        Err(TableError::TableDoesNotExist(_)) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    Ok(state.get(ID)?.and_then(|id| {
        let (tag, name) = id.value().split_first_chunk()?;
        let name = NodeName::new(str::from_utf8(name).ok()?).ok()?;
        Some(NodeId::new(name, NodeTag(u64::from_le_bytes(*tag))))
    }))
}

/// Returns the settings for opening the file.
///
/// With `is_checked`, the integrity of the file is checked first, which reads the whole file. Without that check, redb
/// can panic if another program has changed the file.
fn builder(is_checked: bool) -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    builder.set_check_integrity_on_open(is_checked);
    builder
}

/// Opens the file, and creates it if necessary.
fn open(path: &Path, is_checked: bool) -> Result<Database, redb::Error> {
    let builder = builder(is_checked);
    if path.exists() {
        return Ok(builder.create(path)?);
    }
    // Create the file under a temporary name, because a half-created file could not be opened after a crash.
    let new = path.with_extension("new");
    drop::<File>(create_private(&new)?);
    let db = builder.create(&new)?;
    fs::rename(&new, path)?;
    sync_parent(path)?;
    Ok(db)
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::os::unix::fs::FileExt as _;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicI64, Ordering};

    use redb::{BackendError, StorageBackend};

    use super::super::driver::now;
    use super::super::shared::tests::{attached, network};
    use super::*;
    use crate::engine::{Engine, Write, WriteAction};
    use crate::id::{Epoch, Key, TableName, TableOptions};
    use crate::sync::Mutex;

    const UNIX: Duration = Duration::from_secs(1_800_000_000);
    const DAY: Duration = Duration::from_secs(24 * 3_600);

    fn write_to(table: TableOptions, engine: &mut Engine, key: &str, action: WriteAction) {
        let write = Write {
            network: network(),
            table: TableName::with_options("t", table).unwrap(),
            key: Key::new(key).unwrap(),
            action,
        };
        engine.perform(write, now()).unwrap();
    }

    fn write(engine: &mut Engine, key: &str, action: WriteAction) {
        write_to(TableOptions::default(), engine, key, action);
    }

    /// Returns an engine with an entry, a deleted one, and one with a time to live of a minute.
    fn with_records() -> Engine {
        let mut engine = attached();
        engine.list_unsaved(false, now());
        write(&mut engine, "kept", WriteAction::Put("v".into()));
        write(&mut engine, "deleted", WriteAction::Put("v".into()));
        write(&mut engine, "deleted", WriteAction::Delete);
        let value = "v".into();
        let lifetime = Duration::from_secs(60);
        write(
            &mut engine,
            "timed",
            WriteAction::PutFor { value, lifetime },
        );
        engine
    }

    fn open_in(dir: &Path) -> (StateFile, Option<Persistent>) {
        let (dir, _) = StateDir::open(dir).unwrap();
        StateFile::open(&dir).unwrap()
    }

    fn changes(engine: &mut Engine) -> Changes {
        Changes {
            state: None,
            unsaved: engine.take_unsaved(now()),
        }
    }

    fn save(file: &mut StateFile, engine: &mut Engine) {
        let changes = changes(engine);
        let saved = file.save(&changes, (engine.store(), engine.id()), UNIX);
        saved.unwrap();
    }

    fn load(dir: &Path, unix: Duration) -> Vec<Option<TableRecord>> {
        let mut records = Vec::new();
        let (file, _) = open_in(dir);
        file.each_record(unix, |record| records.push(record))
            .unwrap();
        records
    }

    /// Returns the keys that are loaded after some time, with the seconds that they have left.
    fn left(dir: &Path, after: Duration) -> Vec<Option<(String, Option<f64>)>> {
        let loaded = load(dir, UNIX + after).into_iter();
        let loaded = loaded.map(|record| {
            let record = record?;
            let left = record.lifetime.or(record.residual);
            let left = left.map(|left| left.as_secs_f64().ceil());
            Some((record.key.to_string(), left))
        });
        loaded.collect()
    }

    fn record(key: &str, left: Option<u32>) -> Option<(String, Option<f64>)> {
        Some((key.to_owned(), left.map(f64::from)))
    }

    #[test]
    fn saved_records_are_loaded_with_the_time_that_is_left() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load(dir.path(), UNIX), []);
        save(&mut open_in(dir.path()).0, &mut with_records());
        let all = [record("deleted", Some(1_800)), record("kept", None)];
        let timed = [record("timed", Some(60))];
        assert_eq!(
            left(dir.path(), Duration::ZERO),
            [&all[..], &timed].concat()
        );
        // An entry whose time is over is restored for a moment, and a tombstone that has expired is dropped.
        let later = [None, record("kept", None), record("timed", Some(1))];
        assert_eq!(left(dir.path(), Duration::from_secs(1_801)), later);
    }

    #[test]
    fn retention_in_stored_tables_passes_only_while_the_node_runs() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, _) = open_in(dir.path());
        let mut engine = attached();
        engine.list_unsaved(false, now());
        let table = TableOptions::default().stored();
        write_to(table, &mut engine, "k", WriteAction::Put("v".into()));
        write_to(table, &mut engine, "k", WriteAction::Delete);
        save(&mut file, &mut engine);
        drop(file);
        let left_after = |hours: u32| [record("k", Some((30 * 24 - hours) * 3_600))];
        assert_eq!(left(dir.path(), 60 * DAY), left_after(0));
        // The running time is stored once a day if nothing else changes.
        for (ran, stored) in [(23, 0), (25, 25), (40, 65)] {
            let (mut file, _) = open_in(dir.path());
            let mut idle = changes(&mut engine);
            idle.unsaved.taken = millis(ran * DAY / 24);
            let saved = file.save(&idle, (engine.store(), engine.id()), UNIX);
            saved.unwrap();
            drop(file);
            assert_eq!(left(dir.path(), Duration::ZERO), left_after(stored));
        }
    }

    #[test]
    fn all_records_are_replaced_when_everything_is_unsaved() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, _) = open_in(dir.path());
        save(&mut file, &mut with_records());
        let mut other = attached();
        write(&mut other, "new", WriteAction::Put("v".into()));
        other.list_unsaved(true, now());
        save(&mut file, &mut other);
        drop(file);
        assert_eq!(left(dir.path(), Duration::ZERO), [record("new", None)]);
    }

    #[test]
    fn key_that_moves_during_a_transaction_keeps_a_value() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, _) = open_in(dir.path());
        let mut engine = attached();
        engine.list_unsaved(false, now());
        let put = || WriteAction::Put("v".into());
        write(&mut engine, "k", put());
        let changes = changes(&mut engine);
        let lasting = TableOptions::default().stored().cluster_owned();
        let moved = WriteAction::Merged(Box::new(put()), crate::engine::Tenure::Always(lasting));
        write(&mut engine, "k", moved);
        let saved = file.save(&changes, (engine.store(), engine.id()), UNIX);
        saved.unwrap();
        drop(file);
        let mut records = load(dir.path(), UNIX).into_iter().flatten();
        assert!(records.any(|it| it.body == Body::Value("v".into())));
    }

    #[test]
    fn expired_tombstones_do_not_accumulate() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, _) = open_in(dir.path());
        let mut engine = with_records();
        let table = TableOptions::default().stored();
        write_to(table, &mut engine, "k", WriteAction::Put("v".into()));
        write_to(table, &mut engine, "k", WriteAction::Delete);
        save(&mut file, &mut engine);
        file.tombstones = TOMBSTONES_MAX;
        write(&mut engine, "kept", WriteAction::Delete);
        let later = UNIX + Duration::from_secs(3_600);
        let changes = changes(&mut engine);
        let saved = file.save(&changes, (engine.store(), engine.id()), later);
        saved.unwrap();
        assert_eq!(file.tombstones, 0);
        drop(file);
        let keys = load(dir.path(), later).into_iter().flatten();
        let keys: Vec<String> = keys.map(|record| record.key.to_string()).collect();
        assert_eq!(keys, ["k", "kept"]);
    }

    #[test]
    fn name_is_found_by_its_tag_in_the_state_or_in_a_record() {
        let mut engine = with_records();
        let only_state = Changes {
            state: Some(Persistent::default()),
            ..Changes::default()
        };
        for changes in [only_state, changes(&mut engine)] {
            let dir = tempfile::tempdir().unwrap();
            let mut file = open_in(dir.path()).0;
            let me = engine.id();
            file.save(&changes, (engine.store(), me), UNIX).unwrap();
            assert_eq!(file.name_of(me.tag()).unwrap().as_ref(), Some(me.name()));
            assert_eq!(file.name_of(NodeTag(!me.tag().0)).unwrap(), None);
        }
    }

    #[test]
    fn damaged_file_gives_an_error_that_names_it_and_the_way_out() {
        let dir = tempfile::tempdir().unwrap();
        save(&mut open_in(dir.path()).0, &mut with_records());
        let path = dir.path().join(DATABASE_FILE);
        let whole = fs::read(&path).unwrap();
        let mut zeroed = whole.clone();
        zeroed[4_096..].fill(0);
        let half = whole[..whole.len() / 2].to_vec();
        for damaged in [b"not a database".to_vec(), vec![0; 9_999], zeroed, half] {
            fs::write(&path, damaged).unwrap();
            let (dir, _) = StateDir::open(dir.path()).unwrap();
            let error = StateFile::open(&dir).unwrap_err().to_string();
            assert!(error.contains(DATABASE_FILE), "{error}");
            assert!(error.contains("move the file away"), "{error}");
        }
    }

    /// The file of a node whose process is killed, or whose disk fails, at some operation.
    #[derive(Clone, Debug)]
    struct FailingFile {
        file: Arc<File>,
        path: PathBuf,
        /// Operations until then.
        left: Arc<AtomicI64>,
        /// Contents at the last sync: what is left at least when the power fails.
        synced: Arc<Mutex<Vec<u8>>>,
    }

    impl FailingFile {
        fn open(path: &Path) -> Self {
            let file = File::options().read(true).write(true).open(path);
            Self {
                file: Arc::new(file.unwrap()),
                path: path.to_owned(),
                left: Arc::new(AtomicI64::new(i64::MAX)),
                synced: Arc::new(Mutex::new(fs::read(path).unwrap())),
            }
        }

        /// Counts an operation, and calls `last` instead if it is the one that fails.
        fn count(&self, last: impl FnOnce()) -> Result<(), BackendError> {
            let left = self.left.fetch_sub(1, Ordering::Relaxed);
            if left > 0 {
                return Ok(());
            }
            if left == 0 {
                last();
            }
            Err(io::Error::other("the disk has failed").into())
        }
    }

    impl StorageBackend for FailingFile {
        fn len(&self) -> Result<u64, BackendError> {
            Ok(self.file.metadata()?.len())
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
            Ok(self.file.read_exact_at(out, offset)?)
        }

        fn set_len(&self, length: u64) -> Result<(), BackendError> {
            self.count(|| ())?;
            Ok(self.file.set_len(length)?)
        }

        fn sync_data(&self) -> Result<(), BackendError> {
            self.count(|| ())?;
            *self.synced.lock() = fs::read(&self.path)?;
            Ok(())
        }

        fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
            let half = &data[..data.len() / 2];
            self.count(|| self.file.write_all_at(half, offset).unwrap())?;
            Ok(self.file.write_all_at(data, offset)?)
        }
    }

    /// Writes two values that consist of the epoch.
    fn changes_of(epoch: u8, engine: &mut Engine) -> Changes {
        for key in ["a", "b"] {
            write(engine, key, WriteAction::Put(vec![epoch; 5_000].into()));
        }
        Changes {
            state: Some(Persistent::beginning_at(Epoch(epoch.into()))),
            ..changes(engine)
        }
    }

    /// Returns the epoch in a file, and checks that both values are from the same transaction.
    fn epoch_in(file: &[u8]) -> u8 {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(DATABASE_FILE), file).unwrap();
        let epoch = open_in(dir.path()).1.expect("was saved").epoch.0;
        let epoch = u8::try_from(epoch).unwrap();
        let records = load(dir.path(), UNIX).into_iter();
        let values: Vec<Body> = records.flatten().map(|record| record.body).collect();
        assert!(values == vec![Body::Value(vec![epoch; 5_000].into()); 2]);
        epoch
    }

    #[test]
    fn failure_at_any_write_leaves_the_state_before_or_after_and_success_is_synced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(DATABASE_FILE);
        let mut engine = attached();
        engine.list_unsaved(false, now());
        let first = changes_of(1, &mut engine);
        let save = |file: &mut StateFile, changes: &Changes, engine: &Engine| {
            file.save(changes, (engine.store(), engine.id()), UNIX)
        };
        save(&mut open_in(dir.path()).0, &first, &engine).unwrap();
        let before = fs::read(&path).unwrap();
        let second = changes_of(2, &mut engine);
        for operations in 0.. {
            fs::write(&path, &before).unwrap();
            let (mut file, _) = open_in(dir.path());
            file.db = None;
            let disk = FailingFile::open(&path);
            let db = Database::builder().create_with_backend(disk.clone());
            file.db = Some(db.unwrap());
            disk.left.store(operations, Ordering::Relaxed);
            let saved = save(&mut file, &second, &engine);
            let synced = epoch_in(&disk.synced.lock());
            let Err(error) = saved else {
                assert_eq!(synced, 2);
                assert!(operations > 5, "{operations}");
                return;
            };
            let error = error.to_string();
            assert!(error.contains("the disk has failed"), "{error}");
            assert!(error.contains(DATABASE_FILE), "{error}");
            assert!(!error.contains("move the file away"), "{error}");
            // The process was killed, or the power has failed.
            assert!([1, 2].contains(&epoch_in(&fs::read(&path).unwrap())));
            assert!([1, 2].contains(&synced));
            // The process still runs, and tries again.
            save(&mut file, &second, &engine).unwrap();
            drop(file);
            assert_eq!(epoch_in(&fs::read(&path).unwrap()), 2);
        }
    }
}
