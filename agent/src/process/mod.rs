//! Log, signals and service manager of this process.

pub(crate) mod duplicate;
pub(crate) mod heap;
pub(crate) mod log;
pub(crate) mod recent;
pub(crate) mod signals;
pub(crate) mod systemd;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the time for which a periodic task waits, so that all of them wake together.
#[expect(
    clippy::disallowed_methods,
    reason = "any clock will do that all tasks share"
)]
pub(crate) fn until_tick(period: Duration) -> Duration {
    let unix = SystemTime::now().duration_since(UNIX_EPOCH);
    overlay_sync::pace::until_beat(unix.unwrap_or_default(), period)
}
