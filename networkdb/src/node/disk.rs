//! The state directory of a running node, and the thread that writes to that directory. The engine never waits for the
//! disk.
//!
//! `key` and `node.json` are small files with the identity of the node: its key, its id and its epoch. Everything else is in
//! one database, see `state_file.rs`. Without the feature `disk` there is no database: `node.json` has the rest of the state
//! as well, and no records are kept.
//!
//! The node's key pair is valid only together with the node's name. If `node.json` is lost, the database provides the
//! name. If the database lacks the name too, the node drops the key pair. If only the file `key` is lost, the node gets
//! a new key pair. It then still keeps its cluster-owned stored tables, because this disk may hold their only copy.
//!
//! Changes are collected for about 100 ms and written together. In a large cluster, changes of other nodes are
//! collected for up to 2 s. A write to a stored table skips this delay: the writer wakes the thread, and the call
//! returns when everything up to the write is on disk. Callers that arrive during a transaction share the next
//! transaction. If a write fails, all waiting callers get the error, and the thread retries every second.
//!
//! Before and after each write, and when the status is read, the thread checks that the directory still has its files.
//! It writes those again that another program has removed or replaced.

use std::path::Path;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::tasks::run_thread;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};

use super::belonging::{FileStamp, contradiction};
use super::driver::now;
use super::shared::SharedEngine;
use super::state_dir::{
    DATABASE_FILE, KEY_FILE, LastRun, STATE_FILE, State, StateDir, StateDirError, at,
};
#[cfg(feature = "disk")]
use super::{host::unix_time, state_file::StateFile};
#[cfg(feature = "disk")]
use crate::engine::Engine;
use crate::engine::{Identity, Persistent, Store, Unsaved, WriteError};
use crate::id::{NodeId, NodeName};
use crate::identity::NodeKey;
use crate::sync::Mutex;

/// Time for which changes are collected before they are written. If the machine crashes, the collected writes are lost
/// unless another node has them.
const BATCH_PERIOD: Duration = Duration::from_millis(100);
/// Time per member for which the changes of other nodes are collected. The total time grows with the cluster, because a
/// larger cluster has more changes, and more nodes that hold a copy of each change.
const MEMBER_PERIOD: Duration = Duration::from_millis(10);
/// Longest time for which the changes of other nodes are collected.
const RECEIVED_PERIOD_MAX: Duration = Duration::from_secs(2);
/// Interval between attempts to write after an error.
const RETRY_PERIOD: Duration = Duration::from_secs(1);
/// Number of attempts at a write during which another program removes the files.
const ATTEMPTS: usize = 3;
/// Interval at which the running time is stored if nothing else changes.
pub(super) const IDLE_PERIOD: Duration = Duration::from_secs(24 * 3_600);

/// Result of a write to disk, as it is sent to waiting callers.
type Stored = Result<(), String>;

/// Nothing has changed.
const UNCHANGED: u8 = 0;
/// Only other nodes have made changes.
const RECEIVED: u8 = 1;
/// This node has made a change that can wait for other changes.
const CHANGED: u8 = 2;
/// The identity of the node, its clocks or its attachments have changed.
const URGENT: u8 = 3;

/// Request to the thread that writes to disk.
#[derive(Debug)]
enum Request {
    /// Something has changed. This request is not sent again until the thread has taken the changes.
    Changed,
    /// Reply when all changes so far are on disk. If the write fails, reply with the error.
    Sync(oneshot::Sender<Stored>),
}

/// Changes that are not on disk.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pub state: Option<Persistent>,
    pub unsaved: Unsaved,
}

#[cfg(feature = "disk")]
impl Changes {
    pub(super) fn is_empty(&self) -> bool {
        self.state.is_none() && self.unsaved.is_empty()
    }
}

/// The files of a node.
#[derive(Debug)]
pub(crate) struct Files {
    dir: StateDir,
    /// Contents of `node.json`, as far as this process has written them.
    node: Option<(State, FileStamp)>,
    /// The key, once the node has started and the directory has the key.
    key: Option<(NodeKey, FileStamp)>,
    /// True if the directory already has the key and the name with which the node starts.
    resumes: bool,
    /// The part of the last run's state that the node keeps if it gets a new key.
    pub(super) inherited: Persistent,
    #[cfg(feature = "disk")]
    file: StateFile,
}

impl Files {
    /// Opens the files in a directory. Returns the files, together with the node's key and the state of the node's last
    /// run. `name` is the configured node name.
    pub(crate) fn open(
        dir: &Path,
        name: Option<&NodeName>,
    ) -> Result<(Self, LastRun), StateDirError> {
        let path = dir.to_owned();
        let (dir, state) = StateDir::open(dir)?;
        let key = dir.key()?;
        #[cfg(feature = "disk")]
        let owner = StateFile::owner(&dir)?;
        #[cfg(not(feature = "disk"))]
        let owner = None;
        let tag = key.as_ref().map(NodeKey::tag);
        if let Some(reason) = contradiction(tag, state.as_ref(), owner.as_ref()) {
            return Err(StateDirError::Mixed { path, reason });
        }
        #[cfg(feature = "disk")]
        let (file, saved) = StateFile::open(&dir)?;
        #[cfg(not(feature = "disk"))]
        let saved: Option<Persistent> = None;
        let last = saved.as_ref();
        let last = last.or_else(|| state.as_ref()?.last_run.as_ref());
        let inherited = Persistent {
            members: last.map(|last| last.members.clone()).unwrap_or_default(),
            ..Persistent::default()
        };
        #[cfg(feature = "disk")]
        let inherited = match (&key, &state, &saved) {
            (None, Some(state), Some(saved)) if !state.is_keyless() => bequest(&file, saved)?,
            (_, _, _) => inherited,
        };
        #[cfg(feature = "disk")]
        let (state, found) = match (state, &key, saved) {
            (None, Some(key), Some(saved)) => {
                let found = file.name_of(key.tag())?;
                (None, found.map(|name| State::new(name, saved)))
            }
            (state, _, saved) => (state.map(|state| state.completed_by(saved)), None),
        };
        #[cfg(not(feature = "disk"))]
        let found: Option<State> = None;
        let state = state.or(found.filter(|it| name.is_none_or(|name| *name == it.node_id)));
        if key.is_some() && state.is_none() {
            tracing::warn!("the state directory has no id for its key, starting as a new node");
        }
        // Drop a key whose name is lost, because other nodes refuse a known key under a new name.
        let key = key.filter(|_| state.is_some());
        let files = Self {
            dir,
            node: None,
            key: None,
            resumes: key.is_some() && state.as_ref().is_some_and(|state| !state.is_keyless()),
            inherited,
            #[cfg(feature = "disk")]
            file,
        };
        Ok((files, (key, state)))
    }

    /// Restores the records of a node that starts, and stores its identity and its state. Returns the stored state.
    ///
    /// `Ok(Err(_))` means that the disk is full, but the node can run. `Err(_)` means that the node cannot start.
    fn begin(
        &mut self,
        identity: &Identity,
        engine: &SharedEngine,
    ) -> Result<Result<Persistent, StateDirError>, StateDirError> {
        // Store a new key last, and remove the old one first, so that no other file ever contradicts the key.
        let has_key = self.dir.key()?.as_ref() == Some(&identity.key);
        if !has_key {
            self.dir.remove_key()?;
        }
        #[cfg(feature = "disk")]
        self.restore_records(&mut engine.lock())?;
        let mut engine = engine.lock();
        engine.begin_run(now());
        let state = engine.persistent();
        // A new stamp is stored together with the entries that have it.
        let changes = Changes {
            state: Some(state.clone()),
            unsaved: engine.take_unsaved(now()),
        };
        let begun = match self.save(&changes, (engine.store(), engine.id())) {
            Ok(()) => Ok(state),
            // A node whose key and name are already on disk may run although the disk is full. At its next start it
            // may then find an outdated state. The protocol handles that case like a start from an old backup.
            Err(error) if self.resumes && error.is_full() => {
                if !changes.unsaved.is_empty() {
                    engine.list_unsaved(true, now());
                }
                Err(error)
            }
            Err(error) => return Err(error),
        };
        if !has_key {
            self.dir.store_key(&identity.key)?;
        }
        self.key = Some((identity.key.clone(), self.dir.stamp(KEY_FILE)?));
        Ok(begun)
    }

    /// Writes the small files again if another program has removed or replaced them. Returns true if that has happened
    /// to the database, so that the whole state must be saved.
    fn reclaim(&mut self) -> Result<bool, StateDirError> {
        self.dir.keep_locked()?;
        let dir = &self.dir;
        let is_lost = |name, stamp: FileStamp| {
            let path = dir.path(name);
            stamp.vacate_if_lost(&path).map_err(at(&path))
        };
        if let Some((state, stamp)) = &mut self.node
            && is_lost(STATE_FILE, *stamp)?
        {
            dir.store(state)?;
            *stamp = dir.stamp(STATE_FILE)?;
        }
        if let Some((key, stamp)) = &mut self.key
            && is_lost(KEY_FILE, *stamp)?
        {
            dir.store_key(key)?;
            *stamp = dir.stamp(KEY_FILE)?;
        }
        #[cfg(feature = "disk")]
        return self.file.abandon_if_lost();
        #[cfg(not(feature = "disk"))]
        Ok(false)
    }

    #[cfg(feature = "disk")]
    fn restore_records(&self, engine: &mut Engine) -> Result<(), StateDirError> {
        let mut has_surplus = false;
        let is_heir = !self.inherited.attachments.is_empty();
        self.file.each_record(unix_time(), |record| {
            let record = record.filter(|it| !is_heir || it.table.options().is_cluster_owned);
            has_surplus |= !record.is_some_and(|record| engine.restore(&record, now()));
        })?;
        engine.list_unsaved(has_surplus, now());
        Ok(())
    }

    /// Writes changes. If this fails, the disk keeps the previous state, and the same changes can be written again.
    fn save(&mut self, changes: &Changes, of: (&Store, &NodeId)) -> Result<(), StateDirError> {
        #[cfg(feature = "disk")]
        self.file.save(changes, of, unix_time())?;
        let Some(state) = &changes.state else {
            return Ok(());
        };
        // With a database, `node.json` needs only the epoch, because the database has the rest of the state.
        let state = match cfg!(feature = "disk") {
            true => Persistent::beginning_at(state.epoch),
            false => state.clone(),
        };
        let state = State::new(of.1.name().clone(), state).with_key_tag(of.1.tag());
        if self.node.as_ref().is_none_or(|(node, _)| *node != state) {
            self.dir.store(&state)?;
            self.node = Some((state, self.dir.stamp(STATE_FILE)?));
        }
        Ok(())
    }
}

/// Returns the state that a node inherits after it has lost its key. The node stays attached to each network that has a
/// lasting table.
#[cfg(feature = "disk")]
fn bequest(file: &StateFile, saved: &Persistent) -> Result<Persistent, StateDirError> {
    let mut networks = std::collections::BTreeSet::new();
    file.each_record(unix_time(), |record| {
        let record = record.filter(|it| it.table.options().is_cluster_owned);
        networks.extend(record.map(|it| it.network));
    })?;
    let mut state = saved.clone();
    state.epoch = Persistent::default().epoch;
    state.attachments.retain(|(it, _)| networks.contains(it));
    Ok(state)
}

/// Handle to the thread that writes the files of a node. A node without a state directory has no such thread.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// Channel for requests to the thread. The thread ends when this sender is dropped.
    requests: Option<Arc<Sender<Request>>>,
    /// Urgency of the unsaved changes: [`UNCHANGED`], [`RECEIVED`], [`CHANGED`] or [`URGENT`].
    urgency: Arc<AtomicU8>,
    writer: Option<JoinHandle<StateDir>>,
    /// Why the last write failed.
    failure: Arc<Mutex<Option<String>>>,
}

impl Disk {
    /// Stores the identity of a node, restores its records, and starts the thread.
    ///
    /// Call this before the node sends anything. The epoch has to be on disk first, so that no later run uses the same
    /// epoch.
    pub(crate) fn start(
        mut files: Files,
        identity: &Identity,
        engine: &Arc<SharedEngine>,
    ) -> Result<Self, StateDirError> {
        let begun = files.begin(identity, engine)?;
        let (sender, requests) = channel();
        let mut disk = Self {
            requests: Some(Arc::new(sender)),
            ..Self::default()
        };
        let mut writer = Writer {
            files,
            stored: Persistent::default(),
            engine: Arc::clone(engine),
            requests,
            callers: Vec::new(),
            urgency: Arc::clone(&disk.urgency),
            failure: Arc::clone(&disk.failure),
        };
        match begun {
            Ok(stored) => writer.stored = stored,
            Err(error) => writer.report(Err(error.to_string())),
        }
        // The thread owns the directory lock, so no other process can use the directory until the thread exits.
        disk.writer = Some(spawn_blocking(move || run_thread("disk", || writer.run())));
        Ok(disk)
    }

    /// Returns true if the node keeps its state, so that it resumes after a restart.
    pub(crate) fn keeps_state(&self) -> bool {
        self.requests.is_some()
    }

    /// Returns why the last write failed; `None` if everything is written. Also lets the thread check the files, so that
    /// a later call reports files that are lost and cannot be written again.
    pub(crate) fn error(&self) -> Option<String> {
        self.announce(RECEIVED);
        if self.writer.as_ref().is_some_and(JoinHandle::is_finished) {
            return Some("the thread that writes it has panicked; restart this node".to_owned());
        }
        self.failure.lock().clone()
    }

    /// Requests that the node's identity, clocks and attachments are stored at once.
    pub(crate) fn store_state(&self) {
        self.announce(URGENT);
    }

    /// Requests that changed records are saved soon. `has_own` is true if this node has made one of the changes.
    pub(crate) fn save_records(&self, has_own: bool) {
        self.announce(if has_own { CHANGED } else { RECEIVED });
    }

    fn announce(&self, urgency: u8) {
        if let Some(requests) = &self.requests
            && self.urgency.fetch_max(urgency, Ordering::AcqRel) < urgency
        {
            // Sending fails only if the thread has exited, which is reported when the node stops.
            drop(requests.send(Request::Changed));
        }
    }

    /// Stops the thread, and returns when everything is written. If `is_erased` is true, the state in the directory is
    /// then erased, so the next start creates a new node.
    pub(crate) async fn close(self, is_erased: bool) {
        drop(self.requests);
        let Some(writer) = self.writer else {
            return;
        };
        match writer.await {
            Ok(dir) if is_erased => {
                if let Err(error) = dir.erase() {
                    tracing::error!(%error, "could not erase the node state");
                }
            }
            Ok(_) => {}
            Err(_) => tracing::error!("could not store the node state"),
        }
    }
}

/// Lets callers wait until their writes are on disk. Does not keep the thread running. The default value never waits.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskSync(Option<Weak<Sender<Request>>>);

impl DiskSync {
    pub(crate) fn new(disk: &Disk) -> Self {
        let requests = disk.requests.as_ref();
        // Without a database, no record is ever written to disk, so there is nothing to wait for.
        Self(
            requests
                .filter(|_| cfg!(feature = "disk"))
                .map(Arc::downgrade),
        )
    }

    /// Returns true if [`DiskSync::wait`] waits for a disk.
    pub(crate) fn is_waiting(&self) -> bool {
        self.0.is_some()
    }

    /// Returns when everything that was written before the call is on disk. Returns at once if this node keeps no records.
    pub(crate) async fn wait(&self) -> Result<(), WriteError> {
        let Some(requests) = &self.0 else {
            return Ok(());
        };
        let (to, answer) = oneshot::channel();
        // If the node is closed, this drops `to`, which ends the wait.
        let requests = requests.upgrade();
        drop(requests.map(|requests| requests.send(Request::Sync(to))));
        let stored = answer.await.map_err(|_| WriteError::Closed)?;
        stored.map_err(|reason| WriteError::NotStored { reason })
    }
}

/// Returns the time for which the changes of other nodes are collected in a cluster with this number of members.
fn received_period(members: usize) -> Duration {
    RECEIVED_PERIOD_MAX.min(MEMBER_PERIOD * u32::try_from(members).unwrap_or(u32::MAX))
}

/// State of the thread that writes to disk.
struct Writer {
    files: Files,
    /// The state on disk.
    stored: Persistent,
    engine: Arc<SharedEngine>,
    requests: Receiver<Request>,
    /// Callers that wait for the next write.
    callers: Vec<oneshot::Sender<Stored>>,
    urgency: Arc<AtomicU8>,
    failure: Arc<Mutex<Option<String>>>,
}

impl Writer {
    /// Writes changes until the node ends, and then writes the remaining changes.
    fn run(mut self) -> StateDir {
        let (me, store) = {
            let engine = self.engine.lock();
            (engine.id().clone(), Arc::clone(engine.store()))
        };
        let mut changes = Changes::default();
        let mut pause = BATCH_PERIOD;
        loop {
            let is_last = self.wait(pause);
            self.urgency.store(UNCHANGED, Ordering::Release);
            let began = now();
            let saved = self.write(&mut changes, (&store, &me));
            self.report(saved.map_err(|error| error.to_string()));
            if is_last {
                return self.files.dir;
            }
            // Pause at least as long as the write took, so that this thread is busy for at most half of the time.
            pause = BATCH_PERIOD.max(now().saturating_duration_since(began));
        }
    }

    /// Writes all changes into the files that the next start reads. After an error, `changes` has those that are left.
    fn write(&mut self, changes: &mut Changes, of: (&Store, &NodeId)) -> Result<(), StateDirError> {
        self.reclaim(changes)?;
        for _ in 0..ATTEMPTS {
            {
                let mut engine = self.engine.lock();
                changes.state = Some(engine.persistent()).filter(|state| *state != self.stored);
                changes.unsaved.extend(engine.take_unsaved(now()));
            }
            self.files.save(changes, of)?;
            if let Some(state) = std::mem::take(changes).state {
                self.stored = state;
            }
            if !self.reclaim(changes)? {
                self.engine.note_saved();
                return Ok(());
            }
        }
        let source = std::io::Error::other("another program keeps removing or changing the file");
        Err(at(&self.files.dir.path(DATABASE_FILE))(source))
    }

    /// Returns true if the database is lost, and then marks the whole state as changed.
    fn reclaim(&mut self, changes: &mut Changes) -> Result<bool, StateDirError> {
        let is_lost = self.files.reclaim()?;
        if is_lost {
            self.stored = Persistent::default();
            changes.unsaved.is_all = true;
        }
        Ok(is_lost)
    }

    /// Waits until it is time for the next write. Returns true if the node has ended.
    fn wait(&mut self, pause: Duration) -> bool {
        let has_failed = self.failure.lock().is_some();
        let mut time = if has_failed {
            RETRY_PERIOD
        } else {
            IDLE_PERIOD
        };
        loop {
            match self.requests.recv_timeout(time) {
                Ok(Request::Sync(caller)) => {
                    self.callers.push(caller);
                    break;
                }
                Ok(Request::Changed) if has_failed => {}
                Ok(Request::Changed) if self.urgency.load(Ordering::Acquire) == URGENT => break,
                Ok(Request::Changed) if self.urgency.load(Ordering::Acquire) == RECEIVED => {
                    time = pause.max(received_period(self.engine.lock().roster().count_members()));
                }
                Ok(Request::Changed) => time = pause,
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected) => return true,
            }
        }
        for request in self.requests.try_iter() {
            if let Request::Sync(caller) = request {
                self.callers.push(caller);
            }
        }
        false
    }

    /// Answers the waiting callers with the result of a write. Logs the first of a series of failures, and the first
    /// success after it.
    fn report(&mut self, saved: Stored) {
        let before = std::mem::replace(&mut *self.failure.lock(), saved.clone().err());
        match (&saved, before) {
            (Err(error), None) => {
                tracing::error!(error, "could not store the node state, retrying");
            }
            (Ok(()), Some(_)) => tracing::info!("node state stored again"),
            (Ok(()), None) | (Err(_), Some(_)) => {}
        }
        for caller in self.callers.drain(..) {
            // Ignore a failure to send, because the caller may have stopped waiting.
            drop(caller.send(saved.clone()));
        }
    }
}

#[cfg(test)]
#[cfg(feature = "disk")]
mod tests {
    use std::fs;

    use super::super::shared::tests::network;
    use super::*;
    use crate::config::Config;
    use crate::id::{Epoch, LamportTime, Stamp};

    /// Begins a run of a node, and returns the state that it stores.
    fn begin(dir: &Path) -> Persistent {
        let (mut files, (_, state)) = Files::open(dir, None).unwrap();
        let identity = Identity {
            last_run: state.and_then(|state| state.last_run),
            ..Identity::of_test("n1", ([127, 0, 0, 1], 1).into())
        };
        let engine = Engine::new(Config::lan().check().unwrap(), &identity, 1, now());
        let begun = files.begin(&identity, &SharedEngine::new(engine));
        begun.unwrap().unwrap()
    }

    #[test]
    fn without_node_json_the_key_keeps_its_name_or_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let stored = begin(dir.path());
        fs::remove_file(dir.path().join("node.json")).unwrap();
        let open = |name: Option<&str>| {
            let name = name.map(|name| NodeName::new(name).unwrap());
            Files::open(dir.path(), name.as_ref()).unwrap().1
        };
        for name in [None, Some("n1")] {
            let (key, state) = open(name);
            assert!(key.is_some());
            let expected = State::new(NodeName::new("n1").unwrap(), stored.clone());
            assert_eq!(state, Some(expected));
        }
        assert_eq!(open(Some("other")), (None, None));
        fs::remove_file(dir.path().join("state.redb")).unwrap();
        assert_eq!(open(None), (None, None));
    }

    #[test]
    fn state_file_of_an_earlier_version_is_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        let attachments = vec![(network(), Stamp(LamportTime(3)))];
        let last = Persistent {
            attachments: attachments.clone(),
            ..Persistent::beginning_at(Epoch(7))
        };
        let state = State::new(NodeName::new("n1").unwrap(), last);
        StateDir::open(dir.path()).unwrap().0.store(&state).unwrap();
        let path = dir.path().join("node.json");
        let old = fs::read_to_string(&path).unwrap();
        let first = begin(dir.path());
        assert_eq!(first.attachments, attachments);
        assert!(!fs::read_to_string(&path).unwrap().contains("net1"));
        let second = begin(dir.path());
        assert_eq!(second.attachments, attachments);
        assert!(second.epoch > first.epoch);
        // The first start was killed after it had written the database.
        fs::write(&path, old).unwrap();
        assert_eq!(begin(dir.path()).attachments, attachments);
    }
}
