//! Reports to systemd that the agent is loading, that it has started, and that it does not hang.
//!
//! The unit has a short start timeout, because Docker waits for the agent. Loading a large state takes longer than that
//! timeout, so the agent extends the timeout while it loads.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

use base::tasks;
use sd_notify::{NotifyState, notify, watchdog_enabled};
use tokio::time::{Sleep, sleep};

/// Longest time from the end of loading until the agent counts as started.
const READY_MAX: Duration = Duration::from_secs(3);

/// Time that each extension of the start timeout grants, counted from the moment it is sent. The last extension covers
/// [`READY_MAX`] on a busy host.
const EXTENSION_MICROS: u32 = 8_000_000;

/// Interval between two extensions.
const PERIOD: Duration = Duration::from_secs(1);
/// Maximum number of extensions, which lets loading take 10 minutes.
const EXTENSIONS_MAX: u32 = 600;

/// An agent that loads its state.
#[derive(Debug)]
pub(crate) struct Loading {
    /// A guard that stops the extensions when it is dropped.
    _extensions: Sender<()>,
}

/// An agent that has loaded its state. The field is the deadline by which the agent must report readiness.
#[derive(Debug)]
pub(crate) struct Loaded(Sleep);

impl Loading {
    /// Begins to extend the start timeout. This has no effect if systemd has not started the agent.
    pub(crate) fn begin() -> Self {
        let (sender, ended) = channel();
        // Send the extensions from a separate thread, because loading blocks the current thread. An error means that
        // systemd has exited.
        let extend = || drop(notify(&[NotifyState::ExtendTimeoutUsec(EXTENSION_MICROS)]));
        thread::spawn(move || repeat_until(&ended, PERIOD, extend));
        Self {
            _extensions: sender,
        }
    }

    pub(crate) fn end(self) -> Loaded {
        Loaded(sleep(READY_MAX))
    }
}

impl Loaded {
    /// Spawns a task that reports readiness when `ready` completes or the deadline passes, and then feeds the watchdog.
    pub(crate) fn report(self, ready: impl Future<Output = ()> + Send + 'static) {
        tasks::spawn("watchdog", async move {
            tokio::select! {
                () = ready => {}
                () = self.0 => {}
            }
            // An error means that systemd has exited.
            drop(notify(&[NotifyState::Ready]));
            while let Some(limit) = watchdog_enabled() {
                drop(notify(&[NotifyState::Watchdog]));
                sleep(limit / 3).await;
            }
        });
    }
}

/// Calls `extend` now and after each period, until the sender is dropped.
fn repeat_until(ended: &Receiver<()>, period: Duration, extend: impl Fn()) {
    for _ in 0..EXTENSIONS_MAX {
        extend();
        if ended.recv_timeout(period) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn extensions_end_with_the_loading_or_at_their_limit() {
        for (loads, expected) in [(3, 3), (u32::MAX, EXTENSIONS_MAX)] {
            let (sender, ended) = channel();
            let sender = Cell::new(Some(sender));
            let count = Cell::new(0);
            repeat_until(&ended, Duration::ZERO, || {
                count.set(count.get() + 1);
                if count.get() == loads {
                    sender.take();
                }
            });
            assert_eq!(count.get(), expected);
        }
    }
}
