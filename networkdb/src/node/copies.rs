//! The copies of a network's lasting entries, as programs see and provide them. `engine/copies.rs` has the rule.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::Node;
use super::driver::now;
use crate::engine::Copies;
use crate::id::NetworkId;

/// Longest wait for members to attach. It is enough to pass over two that have no room.
const RECRUITING_MAX: Duration = Duration::from_secs(15);
/// Pause between two looks for them.
const RECRUITING_PAUSE: Duration = Duration::from_millis(5);

impl Node {
    /// Returns the copies of a network. This node need not be attached.
    #[must_use]
    pub fn copies(&self, network: &NetworkId) -> Copies {
        self.engine.lock().copies(network, now())
    }

    /// Lists the networks in which this node has lasting entries of users, and that have too few copies.
    #[must_use]
    pub fn missing_copies(&self) -> Vec<(NetworkId, Copies)> {
        let networks = self.networks().into_iter();
        let lasting = networks.filter(|it| self.store.has_lasting_entries(it));
        let all = lasting.map(|it| (it.clone(), self.copies(&it)));
        all.filter(|(_, it)| it.up.len() < it.wanted).collect()
    }

    /// Returns the copies of a network, when the recruited members have attached or have failed to.
    pub async fn recruited_copies(&self, network: &NetworkId) -> Copies {
        let recruiting = async {
            while self.store.has_lasting_entries(network)
                && !self.copies(network).recruits.is_empty()
            {
                sleep(RECRUITING_PAUSE).await;
            }
        };
        // After the time limit, the result shows which copies are missing.
        drop(timeout(RECRUITING_MAX, recruiting).await);
        self.copies(network)
    }

    /// Waits until other nodes ask this one to keep networks. Returns them, each with the memory that it needs.
    pub async fn copy_requests(&self) -> BTreeMap<NetworkId, usize> {
        self.engine.copy_requested.notified().await;
        self.engine.lock().take_copy_requests()
    }

    /// Returns true if this node's copy of a network lacks entries, because they do not fit its memory.
    #[must_use]
    pub fn is_short(&self, network: &NetworkId) -> bool {
        self.engine.lock().is_short(network, now())
    }

    /// Returns true if a host is down whose networks this node does not know.
    #[must_use]
    pub fn has_forgotten_hosts(&self) -> bool {
        self.engine.lock().has_forgotten_hosts()
    }

    /// Keeps the tombstones of lasting entries, while the program knows of a host that is down and this node does not.
    pub fn set_forgotten_hosts(&self, has_any: bool) {
        self.engine.lock().set_forgotten_hosts(has_any);
    }
}
