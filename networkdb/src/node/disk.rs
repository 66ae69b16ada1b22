//! The thread that writes to the state directory of a running node. The engine never waits for the disk.
//!
//! Changes are collected for about 100 ms and written together. In a large cluster, changes of other nodes are
//! collected for up to 2 s. A write to a stored table skips this delay: the writer wakes the thread, and the call
//! returns when everything up to the write is on disk. Callers that arrive during a transaction share the next
//! transaction. If a write fails, all waiting callers get the error, and the thread retries every second.
//!
//! After each write, and when the status is read, the thread checks that the directory still has its files.
//! It writes those again that another program has removed or replaced.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::tasks::run_thread;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};

use super::driver::now;
use super::files::Files;
use super::shared::SharedEngine;
use super::state_dir::{DATABASE_FILE, StateDir, StateDirError, at};
use crate::engine::{Identity, Persistent, Store, Unsaved, WriteError};
use crate::id::NodeId;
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

impl Changes {
    pub(super) fn is_empty(&self) -> bool {
        self.state.is_none() && self.unsaved.is_empty()
    }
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
        let mut changes = Changes::default();
        let begun = files.begin(identity, engine, &mut changes)?;
        let (sender, requests) = channel();
        let mut disk = Self {
            requests: Some(Arc::new(sender)),
            ..Self::default()
        };
        let mut writer = Writer {
            files,
            stored: Persistent::default(),
            changes,
            engine: Arc::clone(engine),
            requests,
            callers: Vec::new(),
            urgency: Arc::clone(&disk.urgency),
            failure: Arc::clone(&disk.failure),
        };
        match begun {
            Ok(()) => writer.note_stored(),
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
    /// The changes that were taken from the engine, and are not on disk.
    changes: Changes,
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
        let mut pause = BATCH_PERIOD;
        loop {
            let is_last = self.wait(pause);
            let is_urgent = self.urgency.swap(UNCHANGED, Ordering::AcqRel) == URGENT || is_last;
            let began = now();
            let saved = self.write((&store, &me), is_urgent);
            self.report(saved.map_err(|error| error.to_string()));
            if is_last {
                return self.files.into_dir();
            }
            // Pause at least as long as the write took, so that this thread is busy for at most half of the time.
            pause = BATCH_PERIOD.max(now().saturating_duration_since(began));
        }
    }

    /// Writes all changes into the files that the next start reads.
    fn write(&mut self, of: (&Arc<Store>, &NodeId), is_urgent: bool) -> Result<(), StateDirError> {
        if self.files.is_log_lost()? {
            self.reclaim()?;
        }
        for _ in 0..ATTEMPTS {
            self.files.check_rewrite();
            self.take_changes(is_urgent);
            self.files.save(&self.changes, of)?;
            self.note_stored();
            if !self.reclaim()? {
                self.engine.note_saved();
                return Ok(());
            }
        }
        let source = std::io::Error::other("another program keeps removing or changing the file");
        Err(at(&self.files.dir.path(DATABASE_FILE))(source))
    }

    fn take_changes(&mut self, is_urgent: bool) {
        let (changes, mut engine) = (&mut self.changes, self.engine.lock());
        changes.unsaved.extend(engine.take_unsaved(now()));
        let state = engine.persistent();
        // The clocks advance by themselves, which is no reason to write.
        let is_due = is_urgent || !changes.is_empty() || !state.differs_only_in_times(&self.stored);
        if is_due {
            changes.state = Some(state).filter(|it| changes.state.is_some() || *it != self.stored);
        }
    }

    fn note_stored(&mut self) {
        if let Some(state) = std::mem::take(&mut self.changes).state {
            self.stored = state;
        }
    }

    /// Returns true if the log is lost, and then marks the whole state as changed.
    fn reclaim(&mut self) -> Result<bool, StateDirError> {
        let is_lost = self.files.reclaim()?;
        if is_lost {
            self.stored = Persistent::default();
            self.changes.unsaved.is_all = true;
        }
        Ok(is_lost)
    }

    /// Waits until it is time for the next write. Returns true if the node has ended.
    fn wait(&mut self, pause: Duration) -> bool {
        let has_failed = self.failure.lock().is_some();
        let mut time = if has_failed {
            RETRY_PERIOD
        } else if self.files.is_rewriting() {
            BATCH_PERIOD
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
