//! The state of a node on disk: its clocks, its attachments, the addresses of other members, and the records that it keeps.
//!
//! All records are in memory, so the file is a log. Everything that has changed is appended as one transaction, with one
//! sync. After a crash, the file has either all of these changes or none.
//!
//! **Rewriting.** When the log has twice the size of its live records, a thread writes these to a new file. Writes go to
//! the old file until then. At the end they are added to the new one, which is then renamed. The old file stays if any of
//! that fails.
//!
//! **Errors.** After a failed write, the next transaction takes its place. A failed sync may have dropped pages that the
//! cache still shows. So nothing more is appended to that file: the next write creates a new one, with the whole state.
//! The same step replaces a file of format 2, and a file that another program has removed.
//!
//! **Times.** Retention times in stored tables pass only while the node runs. So each transaction has the node's total
//! running time, and an idle node stores that once a day.
//!
//! | module | job |
//! |---|---|
//! | `log`, `items` | the format of the file, and that of its frames |
//! | `replay`, `saving` | read and write the records |
//! | `rewriting` | decides when the log is rewritten |
//! | `format_2`, `preview` | read the file of earlier releases |
//! | `volume` | the calls to the file system |

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use self::format_2::Format2;
use self::items::{RECORD_BYTES, Times, Writer};
use self::log::Log;
use self::replay::Index;
use self::rewriting::{Schedule, is_worthwhile};
use self::saving::{Records, Rewrite};
use self::volume::{AtPath, OpenFile, Volume};
use super::belonging::FileStamp;
use super::disk::{Changes, IDLE_PERIOD};
use super::state_dir::{DATABASE_FILE, StateDir, StateDirError, at};
use crate::engine::{Persistent, Store, TableRecord, Unsaved};
use crate::id::{NodeId, NodeName, NodeTag};

mod format_2;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod items;
mod log;
mod preview;
mod replay;
mod rewriting;
mod saving;
#[cfg(any(test, fuzzing))]
mod simulated;
#[cfg(test)]
mod tests;
mod volume;

/// The content of a file, apart from records.
#[derive(Debug, Default)]
pub(super) struct Summary {
    /// The node whose state this is.
    pub id: Option<NodeId>,
    pub state: Option<Persistent>,
    /// Time for which the node has run.
    running: Duration,
}

/// The records of the last run, until they are restored.
#[derive(Debug, Default)]
enum Found {
    #[default]
    Nothing,
    InLog(Index),
    InFormat2(Format2),
}

/// The file, which is created at the first write.
#[derive(Debug)]
pub(super) struct StateFile {
    path: PathBuf,
    volume: Arc<dyn Volume>,
    /// The file that has the state, with its stamp after the last write. `None` if there is no file yet.
    held: Option<(Arc<dyn OpenFile>, FileStamp)>,
    /// `None` if the next write must create a new file.
    log: Option<Log>,
    /// The content of the file at the last write.
    pub(super) summary: Summary,
    /// Time for which the node had run before this process started.
    ran: Duration,
    found: Found,
    /// False until this process has synced the directory. The last one may have ended right after a rename.
    is_name_synced: bool,
    schedule: Schedule,
    rewrite: Option<Rewrite>,
    /// True if the rewrite has finished before the present changes were taken.
    is_rewritten: bool,
}

impl StateFile {
    /// Opens and checks the file if it exists. Changes nothing.
    pub(super) fn open(dir: &StateDir) -> Result<Self, StateDirError> {
        let path = dir.path(DATABASE_FILE);
        Self::open_on(Arc::new(AtPath(path.clone())), path)
    }

    fn open_on(volume: Arc<dyn Volume>, path: PathBuf) -> Result<Self, StateDirError> {
        let mut file = Self {
            path,
            volume,
            held: None,
            log: None,
            summary: Summary::default(),
            ran: Duration::ZERO,
            found: Found::Nothing,
            is_name_synced: false,
            schedule: Schedule::default(),
            rewrite: None,
            is_rewritten: false,
        };
        file.load().map_err(|error| file.unreadable(error))?;
        Ok(file)
    }

    fn load(&mut self) -> io::Result<()> {
        let Some(file) = self.volume.open()? else {
            return Ok(());
        };
        self.held = Some((Arc::clone(&file), file.stamp()?));
        self.log = Log::open(&file)?;
        (self.found, self.summary) = match &self.log {
            Some(log) => Index::of(log).map(|(index, all)| (Found::InLog(index), all))?,
            None => Format2::open(file).map(|(db, all)| (Found::InFormat2(db), all))?,
        };
        self.ran = self.summary.running;
        Ok(())
    }

    fn unreadable(&self, source: io::Error) -> StateDirError {
        let (path, reason) = (self.path.clone(), source.to_string());
        match [ErrorKind::InvalidData, ErrorKind::UnexpectedEof].contains(&source.kind()) {
            true => StateDirError::Database { path, reason },
            false => StateDirError::Io { path, source },
        }
    }

    /// Returns the stored node name, if the file belongs to the node with the tag `tag`.
    pub(super) fn name_of(&self, tag: NodeTag) -> Result<Option<NodeName>, StateDirError> {
        let mut id = self.summary.id.clone().filter(|id| id.tag() == tag);
        if id.is_none() {
            self.each_record(Duration::ZERO, |record| {
                if record.version.owner.tag() == tag {
                    id = Some(record.version.owner);
                }
            })?;
        }
        Ok(id.map(|id| id.name().clone()))
    }

    /// Calls `each` with every record of the last run that has not expired. Call it before the first write.
    pub(super) fn each_record(
        &self,
        unix: Duration,
        mut each: impl FnMut(TableRecord),
    ) -> Result<(), StateDirError> {
        let running = self.ran;
        let read = match (&self.found, &self.log) {
            (Found::InLog(index), Some(log)) => {
                index.each_record(log, Times { unix, running }, &mut each)
            }
            (Found::InFormat2(db), _) => db.each_record(Times { unix, running }, &mut each),
            (Found::Nothing | Found::InLog(_), _) => Ok(()),
        };
        read.map_err(|error| self.unreadable(error))
    }

    /// Returns true if another program has removed, replaced or changed the file.
    pub(super) fn is_lost(&self) -> Result<bool, StateDirError> {
        let found = FileStamp::read(&self.path).map_err(at(&self.path))?;
        Ok(found != self.held.as_ref().map(|it| it.1))
    }

    /// Returns true if the file is lost, and gives it up. The next write then creates a new one.
    pub(super) fn abandon_if_lost(&mut self) -> Result<bool, StateDirError> {
        let Some((_, stamp)) = &self.held else {
            return Ok(false);
        };
        let is_lost = stamp.vacate_if_lost(&self.path).map_err(at(&self.path))?;
        if is_lost {
            (self.held, self.log) = (None, None);
        }
        Ok(is_lost)
    }

    /// Returns true while a rewrite waits for a further call of [`StateFile::save`].
    pub(super) fn is_rewriting(&self) -> bool {
        self.rewrite.is_some()
    }

    /// Call this before changes are taken. The new file may have parts of all changes up to its end, so it needs those whole.
    pub(super) fn check_rewrite(&mut self) {
        self.is_rewritten = self.rewrite.as_ref().is_some_and(Rewrite::is_finished);
    }

    /// Writes changes in one transaction, and syncs the disk. After an error, the next call must have them again.
    pub(super) fn save(
        &mut self,
        changes: &Changes,
        (store, me): (&Arc<Store>, &NodeId),
        unix: Duration,
    ) -> Result<(), StateDirError> {
        let taken = changes.unsaved.taken;
        let times = Times {
            unix: unix.saturating_sub(changes.unsaved.clock_ahead),
            running: self.ran.saturating_add(Duration::from_millis(taken)),
        };
        let records = Records {
            store: Arc::clone(store),
            me: me.clone(),
            times,
            taken,
        };
        let is_recent = times.running < self.summary.running.saturating_add(IDLE_PERIOD);
        let saved = match changes.is_empty() && is_recent && !self.is_rewritten {
            true => Ok(()),
            false => self.write(changes, &records),
        };
        // Also after an error, because a smaller file can end it.
        if matches!(self.found, Found::Nothing) {
            self.rewrite_if_due(records);
        }
        saved.map_err(at(&self.path))
    }

    fn write(&mut self, changes: &Changes, records: &Records) -> io::Result<()> {
        if !matches!(std::mem::take(&mut self.found), Found::Nothing) {
            // The last process may have ended during a rewrite.
            self.volume.remove_new();
        }
        let written = self.commit(changes, records);
        if let (Err(_), Some(log)) = (&written, &self.log) {
            // The first error says more.
            drop(log.cut_tail());
        }
        // A write that fails can change the file too.
        if let Some((file, stamp)) = &mut self.held {
            *stamp = file.stamp()?;
        }
        written?;
        self.summary.running = records.times.running;
        if let Some(state) = &changes.state {
            self.summary.id = Some(records.me.clone());
            self.summary.state = Some(state.clone());
        }
        Ok(())
    }

    fn commit(&mut self, changes: &Changes, records: &Records) -> io::Result<()> {
        let state = changes.state.as_ref().or(self.summary.state.as_ref());
        let is_rewritten = std::mem::take(&mut self.is_rewritten);
        let Some(log) = self.log.as_mut().filter(|_| !changes.unsaved.is_all) else {
            self.rewrite = None;
            let log = records.write_all(&*self.volume, &AtomicBool::new(false));
            let log = log.and_then(|it| complete(it, &Unsaved::default(), state, records));
            let log = log.and_then(|it| self.volume.rename_new().map(|()| it));
            let log = log.inspect_err(|_| self.volume.remove_new())?;
            return self.adopt(log);
        };
        if let Some(rewrite) = &mut self.rewrite {
            rewrite.since.extend(changes.unsaved.clone());
        }
        // After too many changes, the rewrite begins again.
        if let Some(mut rewrite) = self.rewrite.take_if(|it| is_rewritten || it.since.is_all)
            && !rewrite.since.is_all
        {
            let new = rewrite.join();
            let new = new.and_then(|it| complete(it, &rewrite.since, state, records));
            match new.and_then(|it| self.volume.rename_new().map(|()| it)) {
                Ok(new) => return self.adopt(new),
                Err(error) => postpone(&mut self.schedule, records.times.running, &error),
            }
        }
        if !self.is_name_synced {
            log.cut_tail()?;
            self.volume.sync_names()?;
            self.is_name_synced = true;
        }
        log.begin()?;
        let mut to = Writer::new(log, records.times);
        records.write_changed(&changes.unsaved, &mut to)?;
        if let Some(state) = &changes.state {
            let stored = self.summary.state.as_ref();
            let is_same = stored.is_some_and(|it| it.differs_only_in_times(state));
            if !is_same || self.summary.id.as_ref() != Some(&records.me) {
                to.node(&records.me, state);
            }
            to.clocks(state);
        }
        to.finish(true)?;
        log.commit().inspect_err(|_| self.log = None)
    }

    /// Continues with a new file that was just renamed.
    fn adopt(&mut self, log: Log) -> io::Result<()> {
        self.held = Some((Arc::clone(&log.file), FileStamp::default()));
        self.log = None;
        self.volume.sync_names()?;
        self.is_name_synced = true;
        self.log = Some(log);
        Ok(())
    }

    fn rewrite_if_due(&mut self, records: Records) {
        let Times { unix, running } = records.times;
        let Some(log) = self.log.as_ref().filter(|_| self.rewrite.is_none()) else {
            return;
        };
        if !self.schedule.is_look_due(running, log.len()) {
            return;
        }
        let live = records.store.saved_bytes(&records.me, RECORD_BYTES);
        // A file system that does not report its size gets the usual rule.
        let free = || self.volume.free_bytes().unwrap_or(u64::MAX);
        if self.schedule.has_clock_stepped(unix, running) || is_worthwhile(log.len(), live, free) {
            match Rewrite::start(records, &self.volume) {
                Ok(rewrite) => self.rewrite = Some(rewrite),
                Err(error) => postpone(&mut self.schedule, running, &error),
            }
        }
    }
}

/// Adds the last changes and the state to a new log that has all records, and syncs it.
fn complete(
    mut log: Log,
    since: &Unsaved,
    state: Option<&Persistent>,
    records: &Records,
) -> io::Result<Log> {
    let mut to = Writer::new(&mut log, records.times);
    records.write_changed(since, &mut to)?;
    if let Some(state) = state {
        to.node(&records.me, state);
        to.clocks(state);
    }
    to.finish(true)?;
    log.seal().map(|()| log)
}

fn postpone(schedule: &mut Schedule, running: Duration, error: &io::Error) {
    tracing::warn!(%error, "could not rewrite the state file; keeping the old one");
    schedule.note_failure(running);
}
