//! Notices containers that have ended. The sockets of its name server keep the namespace of one, so the kernel reports nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use overlay_sync::pace::until_beat;
use tokio::time::sleep;

use super::Host;
use crate::drivers::is_running;

/// Interval between two checks.
const PERIOD: Duration = Duration::from_secs(1);

/// Limit on the containers of one check. More of them take turns.
const CONTAINERS_MAX: usize = 32;

/// Reports ended containers to [`Host::container_ended`] until the node stops. An engine reports its own ones.
pub(super) async fn watch(host: Arc<Host>) {
    let (mut changes, mut containers, mut first) = (host.endpoints.watch(), Vec::new(), 0);
    changes.mark_changed();
    loop {
        if changes.has_changed().is_ok_and(|has_changed| has_changed) {
            changes.mark_unchanged();
            let own = host
                .endpoints
                .filter(|it| !it.is_of_engine && !it.is_starting);
            let by_namespace = own
                .into_iter()
                .map(|it| ((it.namespace_id.number(), it.namespace.clone()), it));
            containers = BTreeMap::from_iter(by_namespace).into_values().collect();
        }
        if first >= containers.len() {
            first = 0;
        }
        let mut turn = containers.iter().skip(first).take(CONTAINERS_MAX);
        if !turn.all(is_running) {
            host.ended.send_replace(());
        }
        first += CONTAINERS_MAX;
        tokio::select! {
            biased;
            _ = host.db.stopped() => return,
            () = sleep(until_beat(host.db.unix_time(), PERIOD)) => {}
        }
    }
}

impl Host {
    /// Waits until a container has ended.
    pub(super) async fn container_ended(&self) {
        // Fails only without a sender, which this host has.
        self.ended.subscribe().changed().await.ok();
    }
}
