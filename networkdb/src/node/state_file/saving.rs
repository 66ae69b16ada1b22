//! Writes the current records of a node to a log: those that have changed, or all of them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use super::items::{Times, Writer};
use super::log::Log;
use super::volume::Volume;
use crate::engine::{Store, TableRecord, Unsaved};
use crate::id::NodeId;

/// The records of a node at some time. They are read when they are written, so they can be newer.
#[derive(Clone, Debug)]
pub(super) struct Records {
    pub store: Arc<Store>,
    pub me: NodeId,
    pub times: Times,
    /// The time in milliseconds since the engine started.
    pub taken: u64,
}

impl Records {
    /// Writes the records that have changed.
    pub(super) fn write_changed(&self, unsaved: &Unsaved, to: &mut Writer<'_>) -> io::Result<()> {
        unsaved.detached.iter().for_each(|it| to.detached(it));
        let mut names = Vec::from_iter(&unsaved.names);
        names.sort_unstable();
        names.dedup();
        for name in names {
            match self.store.saved_record(&self.me, name, self.taken) {
                Some(record) => self.write(&record, to)?,
                None => to.removed(name)?,
            }
        }
        Ok(())
    }

    /// Begins a log in the new file with all records, and leaves its first transaction open.
    pub(super) fn write_all(&self, volume: &dyn Volume, is_ended: &AtomicBool) -> io::Result<Log> {
        let salt = self.times.unix.as_secs() << 32 ^ self.taken;
        let mut log = Log::create(volume.create_new()?, salt);
        let mut to = Writer::new(&mut log, self.times);
        let write = |record| match is_ended.load(Ordering::Relaxed) {
            true => Err(io::ErrorKind::Interrupted.into()),
            false => self.write(&record, &mut to),
        };
        self.store.each_saved_record(&self.me, self.taken, write)?;
        to.finish(false)?;
        Ok(log)
    }

    fn write(&self, record: &TableRecord, to: &mut Writer<'_>) -> io::Result<()> {
        // The key may just have moved to another twin. Its tombstone must not reach the disk without the value.
        let twins = record.version.tombstone.then(|| record.table.twins());
        for twin in twins.into_iter().flatten().filter(|it| *it != record.table) {
            let name = (record.network.clone(), twin, record.key.clone());
            let moved = self.store.saved_record(&self.me, &name, self.taken);
            if let Some(moved) = moved.filter(TableRecord::is_marked) {
                to.record(&moved)?;
            }
        }
        to.record(record)
    }
}

/// A thread that writes all records to the new file, while the old one takes the writes.
#[derive(Debug)]
pub(super) struct Rewrite {
    thread: Option<JoinHandle<io::Result<Log>>>,
    is_ended: Arc<AtomicBool>,
    volume: Arc<dyn Volume>,
    /// The changes that the old file has got since the start.
    pub since: Unsaved,
}

impl Rewrite {
    pub(super) fn start(records: Records, volume: &Arc<dyn Volume>) -> io::Result<Self> {
        let is_ended = Arc::<AtomicBool>::default();
        let shared = (Arc::clone(volume), Arc::clone(&is_ended));
        let run = move || {
            let log = records.write_all(&*shared.0, &shared.1)?;
            log.file.sync().map(|()| log)
        };
        let thread = thread::Builder::new().name("rewrite".to_owned());
        Ok(Self {
            thread: Some(thread.spawn(run)?),
            is_ended,
            volume: Arc::clone(volume),
            since: Unsaved::default(),
        })
    }

    pub(super) fn is_finished(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Waits for the new log.
    pub(super) fn join(&mut self) -> io::Result<Log> {
        let log = self.thread.take().and_then(|it| it.join().ok());
        log.unwrap_or_else(|| Err(io::Error::other("the thread has panicked")))
    }
}

impl Drop for Rewrite {
    /// Ends the thread, and frees the space of a file that has not replaced the old one.
    fn drop(&mut self) {
        self.is_ended.store(true, Ordering::Relaxed);
        drop(self.join());
        self.volume.remove_new();
    }
}
