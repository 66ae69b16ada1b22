//! Signal handling.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

/// Signals within this time after the first one count as the same request. `timeout(1)`, for example, signals its child
/// and then its process group.
const REPEAT_TIME: Duration = Duration::from_millis(100);

/// Action that a signal requests.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SignalAction {
    /// SIGTERM or Ctrl-C: stop and exit.
    Stop,
    /// SIGHUP: reload the files.
    Reload,
}

/// Signal handlers. While they are installed, these signals no longer terminate the process.
#[derive(Debug)]
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    /// Installs the handlers.
    pub fn listen() -> Result<Self> {
        let listen = |kind| signal(kind).context("cannot install signal handlers");
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal. Safe to cancel.
    pub async fn next(&mut self) -> SignalAction {
        tokio::select! {
            _ = self.terminate.recv() => SignalAction::Stop,
            _ = self.interrupt.recv() => SignalAction::Stop,
            _ = self.hangup.recv() => SignalAction::Reload,
        }
    }

    /// Waits for a second request to stop, after [`Self::next`] has returned the first one.
    pub(crate) async fn stop_again(&mut self) {
        let repeated = async {
            loop {
                self.next().await;
            }
        };
        drop(timeout(REPEAT_TIME, repeated).await);
        self.stop().await;
    }

    /// Waits for the next signal to stop; ignores SIGHUP. Safe to cancel.
    pub async fn stop(&mut self) {
        while self.next().await != SignalAction::Stop {}
    }
}
