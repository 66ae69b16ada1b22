//! Output, log, runtime, signals and service manager of this process.

pub(crate) mod duplicate;
pub(crate) mod heap;
pub mod install;
pub mod log;
pub(crate) mod recent;
pub mod signals;
pub mod sudo;
pub(crate) mod systemd;

use std::io::{ErrorKind, Write as _};
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use base::secret::hide_secrets;

/// The limit on open files that the agent's unit sets. Each network takes about 30 descriptors.
///
/// The agent raises its limit no further, so that child processes inherit the same one as under systemd. The hard limit
/// can be a billion, and some programs close every possible descriptor when they start.
const OPEN_FILES: u64 = 65_536;

/// Returns the time since the Unix epoch.
#[expect(clippy::disallowed_methods, reason = "the wall clock of this program")]
pub fn unix_time() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

/// Sets the limits of this process for an agent. Call it before the first thread starts.
pub(crate) fn set_agent_limits() {
    heap::limit_arenas();
    diagnostic::raise_open_files(OPEN_FILES);
}

/// Runs a future to completion, without waiting for tasks that are still running afterwards.
pub fn block_on<T>(main: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let result = runtime.block_on(main);
    // Do not wait for background tasks, because a pending name lookup would delay a normal shutdown by seconds.
    runtime.shutdown_background();
    result
}

/// Prints a line on stderr.
pub fn print_error(line: &str) {
    let line = sudo::for_reader(line);
    // If stderr is closed, the exit code still reports the result.
    drop(writeln!(
        std::io::stderr(),
        "networkdb: {}",
        hide_secrets(&line)
    ));
}

/// The first error of [`print_line`], other than a reader that has exited.
static OUTPUT_ERROR: OnceLock<std::io::Error> = OnceLock::new();

/// Prints a line on stdout. It does not fail, so that a node keeps running if stdout is closed.
pub fn print_line(line: &str) {
    if let Err(error) = writeln!(std::io::stdout(), "{line}")
        && error.kind() != ErrorKind::BrokenPipe
    {
        OUTPUT_ERROR.get_or_init(|| error);
    }
}

/// Returns the reason why [`print_line`] has lost output, such as a full disk.
pub fn output_error() -> Option<&'static std::io::Error> {
    OUTPUT_ERROR.get()
}
