//! Tells `docker network rm` from a prune.
//!
//! Both have the same event. A prune adds one of its own, but only after its last network, and not at all if it is interrupted.
//! So the agent reads Docker's stacks while Docker releases the subnet. Without an answer, the removal counts as a prune.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use diagnostic::{Client, Method, ServerAddr};
use ipnet::IpNet;
use libnetwork::engine::Network;
use parking_lot::Mutex;
use tokio::time::timeout;
use tracing::warn;

use super::process::SOCKET;

/// Longest wait for the stacks.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// The subnets of our networks by their ids, each with true if Docker has released it outside of a prune.
#[derive(Debug, Default)]
pub(super) struct Removals(Mutex<BTreeMap<String, (IpNet, bool)>>);

impl Removals {
    /// Remembers listed networks. Docker stops listing one before it releases its subnet.
    pub(super) fn note(&self, networks: &[Network]) {
        let mut known = self.0.lock();
        for network in networks.iter().filter(|it| it.is_ours) {
            if let Some(pool) = network.settings.pool() {
                known.entry(network.id.clone()).or_insert((pool, false));
            }
        }
    }

    /// Finds out why Docker releases a subnet at this moment.
    pub(super) async fn inquire(&self, pool: IpNet) {
        if self.0.lock().values().all(|(own, _)| *own != pool) {
            return;
        }
        let is_explicit = match is_pruning().await {
            Ok(is_pruning) => !is_pruning,
            Err(error) => {
                warn!(%pool, %error, "Docker does not say whether it prunes; if this network returns, run `networkdb network rm`");
                false
            }
        };
        for known in self.0.lock().values_mut().filter(|(own, _)| *own == pool) {
            known.1 = is_explicit;
        }
    }

    /// Forgets a removed network. Returns true if it was certainly not pruned.
    pub(super) fn take(&self, id: &str) -> bool {
        self.0
            .lock()
            .remove(id)
            .is_some_and(|(_, is_explicit)| is_explicit)
    }
}

async fn is_pruning() -> Result<bool> {
    let client = Client::new(ServerAddr::Unix(SOCKET.into()));
    let asked = client.send(
        Method::GET,
        "/debug/pprof/goroutine?debug=2",
        "text/plain",
        Bytes::new(),
    );
    let answer = timeout(ANSWER_MAX, asked).await??;
    let stacks = String::from_utf8_lossy(&answer.body).to_ascii_lowercase();
    let mut removals = stacks
        .split("\n\n")
        .filter(|it| it.contains("releasepool"))
        .peekable();
    ensure!(
        removals.peek().is_some(),
        "its answer with the status {} shows no removal",
        answer.status
    );
    Ok(removals.any(|it| it.contains("prune")))
}
