//! Stops a node. It first hands its records over, so that no confirmed write ends with it.

use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::Node;
use super::driver::{Command, Driver, State, now};
use crate::engine::Engine;
use crate::id::NetworkId;

/// Longest time for which a node hands its records over. Docker kills a container 10 s after its stop signal.
const HANDOVER_MAX: Duration = Duration::from_secs(5);

/// Time between sending the last messages and closing the socket.
const LINGER: Duration = Duration::from_millis(20);

/// The node has stopped, but no other node has taken its last writes.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("no other node has taken the entries of network {network}, which {}", if *is_kept { "stay on the disk of this node" } else { "end with this node" })]
#[non_exhaustive]
pub struct CloseError {
    /// The first network with such writes.
    pub network: NetworkId,
    /// True if the entries are on the disk of this node, and spread after its next start.
    pub is_kept: bool,
}

/// Request to stop the node.
#[derive(Debug)]
pub(crate) struct Stop {
    /// True if the node leaves permanently, so that its state is erased.
    is_leaving: bool,
    done: Option<oneshot::Sender<Result<(), CloseError>>>,
}

impl Stop {
    /// The request of a node whose last handle was dropped.
    pub(super) const DROPPED: Self = Self {
        is_leaving: false,
        done: None,
    };
}

/// The stop of a node that is handing its records over.
#[derive(Debug)]
pub(super) struct Stopping {
    requests: Vec<Stop>,
    pub(super) until: Instant,
}

impl Node {
    /// Stops the node. Returns when its peers have its records, the sockets are closed and the state is stored.
    ///
    /// A node with a state directory does not leave: it resumes at its next start, and until then the others treat it
    /// as failed. A node without a state directory leaves the cluster.
    pub async fn try_close(&self) -> Result<(), CloseError> {
        self.stop(false).await
    }

    /// Stops the node like [`Node::try_close`], which logs its error too.
    pub async fn close(&self) {
        self.stop(false).await.unwrap_or_default();
    }

    /// Leaves the cluster for good and stops. Erases the state directory, so that the next start creates a new node.
    pub async fn depart(&self) {
        self.stop(true).await.unwrap_or_default();
    }

    async fn stop(&self, is_leaving: bool) -> Result<(), CloseError> {
        let stop = |done| {
            Command::Stop(Stop {
                is_leaving,
                done: Some(done),
            })
        };
        // Without an answer, another handle has stopped the node.
        self.request(stop).await.unwrap_or(Ok(()))
    }
}

impl State {
    /// Begins the handover, unless it is running.
    pub(super) fn begin_stop(&mut self, request: Stop, engine: &mut Engine) {
        if self.stopping.is_none() {
            self.networks.clear();
            engine.begin_handover(now());
        }
        let stopping = self.stopping.get_or_insert_with(|| Stopping {
            requests: Vec::new(),
            until: now() + HANDOVER_MAX,
        });
        stopping.requests.push(request);
    }
}

impl Driver {
    /// Returns true if the handover has ended, or cannot succeed.
    pub(super) fn may_stop(&self) -> bool {
        let is_over = |it: &Stopping| {
            self.state.is_muted || now() >= it.until || !self.engine.lock().is_handing_over()
        };
        self.state.stopping.as_ref().is_some_and(is_over)
    }

    /// Stops the node. A node with a state directory leaves the cluster only if a request says so.
    pub(super) async fn stop(mut self) {
        let requests = self
            .state
            .stopping
            .take()
            .map_or(Vec::new(), |it| it.requests);
        let is_leaving = requests.iter().any(|it| it.is_leaving);
        let resumes = self.keeps_state && !is_leaving;
        self.engine.set_direct_writes(false);
        let mut result = Ok(());
        if self.duplicate.is_none() {
            let is_kept = resumes && self.engine.lock().has_disk();
            for network in self.engine.lock().not_handed_over(is_kept) {
                let error = CloseError { network, is_kept };
                tracing::warn!("{error}");
                result = result.and(Err(error));
            }
            match resumes {
                true => self.engine.lock().flush(now()),
                false => self.engine.lock().leave(now()),
            }
            self.drain().await;
        }
        // Wait a moment, so that the last datagrams and frames are sent before the sockets are closed.
        tokio::time::sleep(LINGER).await;
        drop(std::mem::take(&mut self.state.watchers));
        self.socket_tasks.shutdown().await;
        drop(self.socket);
        self.disk.close(is_leaving).await;
        for done in requests.into_iter().filter_map(|it| it.done) {
            drop(done.send(result.clone()));
        }
    }
}
