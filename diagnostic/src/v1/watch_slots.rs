//! Limits the number of open watches.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;

use crate::http::Problem;
use crate::http::endless::raise_open_files;

/// Largest number of open watches.
const WATCHES_MAX: usize = 2_048;
/// Watches may take one in this many of the process's open files. The rest is for gossip, for other requests, and for
/// the watches of a second listener.
const FILES_PER_WATCH: usize = 4;
/// Pause between two probes for disconnected clients. A probe writes a comment line, which clients ignore, to each
/// event stream. The pause is long enough for the host of a disconnected client to answer with a TCP reset.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Number of probes before a new watch is refused. Several probes are needed, because the first write to a disconnected
/// client still succeeds. That write triggers a reset, and only later writes fail.
const PROBES: usize = 4;

/// Slots for open watches.
///
/// A disconnected client is only detected when data is sent to it. A quiet watch sends little data, so a disconnected
/// client can keep its slot for a long time. When no slot is free, the server therefore sends a comment to every
/// client. The write fails for disconnected clients, which frees their slots.
#[derive(Debug)]
pub(crate) struct WatchSlots {
    count: usize,
    free: Arc<Semaphore>,
    pub(super) probes: watch::Sender<()>,
}

impl Default for WatchSlots {
    fn default() -> Self {
        let files = raise_open_files((WATCHES_MAX * FILES_PER_WATCH) as u64);
        let files = usize::try_from(files).unwrap_or(usize::MAX);
        let count = WATCHES_MAX.min(files / FILES_PER_WATCH);
        Self {
            count,
            free: Arc::new(Semaphore::new(count)),
            probes: watch::Sender::new(()),
        }
    }
}

impl WatchSlots {
    pub(super) async fn take(&self) -> Result<OwnedSemaphorePermit, Problem> {
        for _ in 0..PROBES {
            if let Ok(slot) = Arc::clone(&self.free).try_acquire_owned() {
                return Ok(slot);
            }
            self.probes.send_replace(());
            let slot = timeout(PROBE_INTERVAL, Arc::clone(&self.free).acquire_owned()).await;
            if let Ok(Ok(slot)) = slot {
                return Ok(slot);
            }
        }
        let advice = match self.count {
            WATCHES_MAX => "",
            _ => "; for more, raise the hard limit on open files",
        };
        Err(Problem::busy(format!(
            "limit of {} open watches reached{advice}",
            self.count
        )))
    }
}
