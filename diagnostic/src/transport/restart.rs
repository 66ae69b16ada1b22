//! Lets clients of the Unix socket wait for an agent that restarts.
//!
//! The agent leaves a marker file next to its socket. The file's modification time is the deadline by which the agent
//! expects to be back.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Longest time that a client waits. A deadline further in the future is ignored, because such a deadline means that
/// the clock was set back.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Pause between two attempts to connect.
pub(crate) const PAUSE: Duration = Duration::from_millis(50);

/// Notifies clients that an agent will probably serve a socket again within some time.
pub fn announce(socket: &Path, within: Duration) -> io::Result<()> {
    let mut options = File::options();
    let file = options
        .create(true)
        .write(true)
        .mode(0o600)
        .open(mark(socket))?;
    file.set_modified(now() + within)
}

/// Ends the wait of the clients, because the agent is back or has stopped for good.
pub fn end(socket: &Path) {
    // Ignore errors, because the marker expires at its deadline anyway.
    drop(fs::remove_file(mark(socket)));
}

/// Returns true while an agent is expected at a socket.
#[must_use]
pub fn is_expected(socket: &Path) -> bool {
    let until = fs::metadata(mark(socket)).and_then(|it| it.modified());
    until.is_ok_and(|it| it.duration_since(now()).is_ok_and(|left| left <= WAIT_MAX))
}

fn mark(socket: &Path) -> PathBuf {
    socket.with_added_extension("restart")
}

#[expect(
    clippy::disallowed_methods,
    reason = "several processes compare this time"
)]
fn now() -> SystemTime {
    SystemTime::now()
}
