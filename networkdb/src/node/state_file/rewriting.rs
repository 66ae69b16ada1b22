//! Decides when a log is rewritten. Does no I/O.

use std::time::Duration;

/// Size up to which a log is never rewritten.
const REWRITE_FROM: u64 = if cfg!(test) { 32 << 10 } else { 1 << 20 };
/// Pause between two looks at the size of the tables, unless the log grows fast.
const LOOK_PAUSE: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 1 });
/// Pause after a rewrite that has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 60 });
/// A step of the wall clock from this size on changes the ages of the records too much.
const CLOCK_STEP: Duration = Duration::from_secs(60);

/// The times of the looks at a log, in the running time of the node.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    next_look: Duration,
    /// A log of this size gets a look at once.
    next_len: u64,
    /// The wall clock less the running time, when this process began to write the log.
    started: Option<Duration>,
}

impl Schedule {
    /// Returns true if it is time to look at a log of some size.
    pub(super) fn is_look_due(&mut self, running: Duration, len: u64) -> bool {
        let is_due = running >= self.next_look || len >= self.next_len;
        if is_due {
            (self.next_look, self.next_len) = (running + LOOK_PAUSE, len + REWRITE_FROM / 4);
        }
        is_due
    }

    /// Returns true once after the wall clock was set. The records before that have wrong times in the log.
    pub(super) fn has_clock_stepped(&mut self, unix: Duration, running: Duration) -> bool {
        let started = unix.saturating_sub(running);
        let has_stepped = self.started.get_or_insert(started).abs_diff(started) >= CLOCK_STEP;
        self.started.take_if(|_| has_stepped).is_some()
    }

    pub(super) fn note_failure(&mut self, running: Duration) {
        (self.next_look, self.next_len) = (running + RETRY_PAUSE, u64::MAX);
    }
}

/// Returns true if a log should shrink to its live records. `free` returns the space that is left on the disk.
///
/// That is so at twice their size. On a small disk it is so earlier, while there is still room for the new file.
pub(super) fn is_worthwhile(len: u64, live: u64, free: impl FnOnce() -> u64) -> bool {
    if len <= REWRITE_FROM.max(live + live / 4) {
        return false;
    }
    let free = free();
    free > live && (len > 2 * live || free < live + live / 2)
}
