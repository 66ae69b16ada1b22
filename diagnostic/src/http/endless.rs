//! Lets the server keep many responses that never end.

use std::sync::{Arc, OnceLock};

use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::task::AbortHandle;

/// Marks the response of a watch. Its endpoint limits the number of such responses.
#[derive(Clone, Debug, Default)]
pub(crate) struct Endless(Arc<OnceLock<AbortHandle>>);

impl Endless {
    /// Names the task that serves the connection.
    pub(crate) fn set_task(&self, task: AbortHandle) {
        self.0.get_or_init(|| task);
    }

    /// Closes the connection, and drops what it has not sent.
    pub(crate) fn close(&self) {
        if let Some(task) = self.0.get() {
            task.abort();
        }
    }
}

/// Raises the process's soft limit on open files to `wanted`, as far as the hard limit allows. Returns the soft limit.
pub fn raise_open_files(wanted: u64) -> u64 {
    let mut limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.map_or(wanted, |it| it.min(wanted));
    limit.current = limit.current.map(|it| it.max(wanted));
    // Only a sandbox refuses this, and the process also works with a lower limit.
    setrlimit(Resource::Nofile, limit).unwrap_or_default();
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
