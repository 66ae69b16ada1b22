//! Signals every change of the member list. This is finer than a watch, which reports only that a member is up or down.

use tokio::sync::watch;

use super::driver::Command;
use super::shared::SharedEngine;
use super::{Closed, Node};
use crate::engine::MemberSummary;

/// The driver's end of the signal.
#[derive(Debug, Default)]
pub(super) struct MemberSignal {
    sender: watch::Sender<bool>,
    summary: MemberSummary,
}

impl Node {
    /// Returns a signal for changes of [`Node::members`]. It fires when a member's state, address or epoch
    /// changes, and when a round trip becomes known or unknown. In a large cluster, the signal does not fire for every
    /// first measurement of a round trip, but only for the first ten measured members. The value of the signal is true
    /// while a node is suspected or has failed. The signal is closed when the node stops.
    pub async fn member_changes(&self) -> Result<watch::Receiver<bool>, Closed> {
        self.request(Command::MemberChanges).await
    }
}

impl MemberSignal {
    pub(super) fn subscribe(&self) -> watch::Receiver<bool> {
        self.sender.subscribe()
    }

    pub(super) fn send_if_changed(&mut self, engine: &SharedEngine) {
        if !self.sender.is_closed() && engine.lock().summarize_members(&mut self.summary) {
            self.sender.send_replace(self.summary.has_trouble);
        }
    }
}

#[cfg(all(test, feature = "test-util"))]
mod tests {
    use std::time::Duration;

    use tokio::time::{sleep, timeout};

    use crate::engine::MemberState;
    use crate::node::test::Cluster;

    #[tokio::test(start_paused = true)]
    async fn suspicion_is_signalled_and_a_calm_cluster_is_not() {
        let cluster = Cluster::new(1);
        let minute = Duration::from_secs(60);
        let a = cluster.start_agent("a").await.into_node();
        let _b = cluster.start_agent("b").await;
        let mut changes = a.member_changes().await.unwrap();
        sleep(minute).await;
        changes.mark_unchanged();
        assert!(timeout(minute, changes.changed()).await.is_err());
        assert!(!*changes.borrow());
        cluster.cut("a", "b");
        let mut states = Vec::new();
        while let Ok(Ok(())) = timeout(minute, changes.changed()).await {
            states.push(a.members().await.unwrap()[1].state);
        }
        assert!(*changes.borrow());
        states.dedup();
        assert!(
            states.ends_with(&[MemberState::Suspect, MemberState::Down]),
            "{states:?}"
        );
    }
}
