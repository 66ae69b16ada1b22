//! Reports to systemd that the agent has started, and that it does not hang.

use std::time::Duration;

use sd_notify::{NotifyState, notify, watchdog_enabled};
use tokio::time::{sleep, timeout};

/// Longest time until the agent counts as started. Docker waits for it.
const READY_MAX: Duration = Duration::from_secs(3);

/// Reports in a task. Does nothing if systemd has not started the agent.
pub(crate) fn report(ready: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(async move {
        drop(timeout(READY_MAX, ready).await);
        // An error means that systemd has ended.
        drop(notify(&[NotifyState::Ready]));
        while let Some(limit) = watchdog_enabled() {
            drop(notify(&[NotifyState::Watchdog]));
            sleep(limit / 3).await;
        }
    });
}
