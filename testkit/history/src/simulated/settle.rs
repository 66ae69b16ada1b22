//! The end of a seed: all faults stop, and the clients look at the cluster once more.

use std::time::Duration;

use networkdb::internal::{Node, Stats};
use tokio::time::sleep;

use super::node::{claims, network_id, parse_value};
use super::{NETWORKS, World};

/// Time after the last fault from which the guarantees of a settled cluster hold.
const RECOVERY: Duration = Duration::from_secs(40);
/// Time for which the nodes must be quiet. It has several rounds of digests.
const QUIET: Duration = Duration::from_secs(10);

/// Counts the differences that a node has found, and its repairs.
fn repairs(stats: &Stats) -> u64 {
    let syncs = stats.syncs_completed + stats.syncs_failed;
    stats.digests_different + syncs + stats.push_pulls_completed + stats.push_pulls_failed
}

impl World {
    /// Ends all faults. Far links and wrong clocks remain.
    pub(super) async fn end_faults(&mut self) {
        self.heal();
        for host in 0..self.hosts.len() {
            match (&self.hosts[host].db, self.hosts[host].is_paused) {
                (None, _) => self.restart(host).await,
                (Some(_), true) => self.set_paused(host, false),
                (Some(_), false) => {}
            }
        }
    }

    /// Ends all faults, and records the final state.
    pub(super) async fn settle(&mut self) {
        self.end_faults().await;
        sleep(RECOVERY).await;
        if self.history.forgets_deletes {
            // Records that expire differ between the nodes for a moment.
            sleep(2 * self.protocol.stored_reap_interval).await;
        }
        let nodes: Vec<Node> = self.hosts.iter().filter_map(|it| it.db.clone()).collect();
        self.check_quiet(&nodes).await;
        for network in NETWORKS {
            let mut digests: Vec<_> = nodes
                .iter()
                .filter_map(|db| db.digest(&network_id(network)))
                .collect();
            digests.dedup();
            if digests.len() > 1 {
                self.history
                    .settled
                    .differing
                    .push(format!("the digests of {network} differ"));
            }
        }
        for client in self.hosts.iter_mut().flat_map(|it| it.clients.values_mut()) {
            client.finish(&mut self.history).await;
        }
        for db in &nodes {
            let aside = NETWORKS.iter().flat_map(|it| db.set_aside(&network_id(it)));
            self.history
                .set_aside
                .extend(aside.map(|it| parse_value(&it.value)));
            let name = (
                network_id(NETWORKS[0]),
                claims(),
                db.id().as_str().parse().expect("a short key"),
            );
            if let Err(error) = db.create_with_consent(name, "0".into()).await {
                self.history
                    .settled
                    .refusals
                    .push(format!("{}: {error}", db.id()));
            }
        }
    }

    async fn check_quiet(&mut self, nodes: &[Node]) {
        let count = async |db: &Node| repairs(&db.stats().await.expect("the node runs"));
        let mut before = Vec::new();
        for db in nodes {
            before.push(count(db).await);
        }
        sleep(QUIET).await;
        for (db, before) in nodes.iter().zip(before) {
            let more = count(db).await - before;
            if more > 0 {
                self.history.settled.busy.push(format!(
                    "{} has found or repaired {more} differences",
                    db.id()
                ));
            }
        }
    }
}
