//! The first and the last seconds of a node.

use std::time::Duration;

use networkdb::Raw;
use networkdb::internal::engine::Lookup;
use tokio::time::sleep;

use super::node::{anchor, network_id};
use super::{NETWORKS, World};
use crate::Action;

/// Time in which nodes without faults find each other, and spread what one of them has.
const SPREAD: Duration = Duration::from_secs(15);

impl World {
    /// Writes the entry that is never deleted.
    pub(super) async fn write_anchor(&mut self) {
        let db = self.hosts[0].db.as_ref().expect("the node runs");
        let table = db.typed_table::<Raw>(&network_id(NETWORKS[0]), &anchor());
        table.put("k", b"").await.expect("it is attached");
        sleep(SPREAD).await;
        for host in 0..self.hosts.len() {
            self.hosts[host].has_anchor = self.shows_anchor(host);
        }
    }

    /// Checks that a new node has that entry or says that it lacks the tables, if all other nodes have it.
    pub(super) fn check_anchor(&mut self, host: usize) {
        self.hosts[host].has_anchor = true;
        let is_expected = self.hosts.iter().all(|it| it.has_anchor);
        self.hosts[host].has_anchor = self.shows_anchor(host);
        let db = self.hosts[host].db.as_ref().expect("the node runs");
        let is_ready = db.readiness(Some(&network_id(NETWORKS[0]))).is_ok();
        if is_expected && is_ready && !self.hosts[host].has_anchor {
            let what = format!("{} is ready without the entries of the others", db.id());
            self.history.denials.push(what);
        }
    }

    fn shows_anchor(&self, host: usize) -> bool {
        let db = self.hosts[host].db.as_ref().expect("the node runs");
        let key = "k".parse().expect("a short key");
        matches!(
            db.lookup(&network_id(NETWORKS[0]), &anchor(), &key),
            Lookup::Visible { .. }
        )
    }

    /// Replaces the node of a host right after its last writes, while the others are up.
    pub(super) async fn stop(&mut self, host: usize, network: &'static str) {
        self.end_faults().await;
        sleep(SPREAD).await;
        for (key, action) in [
            ("a", Action::Put),
            ("b", Action::Put),
            ("c", Action::Delete),
        ] {
            self.write((host, network), key, action, 1).await;
        }
        self.log(format!("h{host} stops"));
        self.hosts[host]
            .db
            .as_ref()
            .expect("the node runs")
            .close()
            .await;
        self.crash(host).await;
        sleep(SPREAD).await;
        let holders = self.hosts.iter().filter_map(|it| it.holders.get(network));
        let holders = Vec::from_iter(holders.copied());
        self.history
            .hand_over(self.hosts[host].holders[network], &holders);
        self.start_new(host).await;
    }
}
