//! The shutdown of a server, which ends the responses that would otherwise last forever.

use std::time::Duration;

use tokio::sync::watch;

/// Time limits of a shutdown.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shutdown {
    /// Time in which open connections may still send requests. Each response then closes its connection.
    pub(crate) grace: Duration,
    /// Time after `grace` within which running requests have to finish.
    pub(crate) requests: Duration,
}

/// Signals that the server is shutting down.
#[derive(Clone, Debug)]
pub(crate) struct ShutdownSignal(pub(crate) watch::Receiver<Option<Shutdown>>);

impl ShutdownSignal {
    pub(crate) fn is_signalled(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Waits for the shutdown. Never completes if the sender was dropped without a signal.
    pub(crate) async fn wait(&mut self) {
        if self.0.wait_for(Option::is_some).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
