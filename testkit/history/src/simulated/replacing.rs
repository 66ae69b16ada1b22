//! The steps of an operator: backups, and the replacement of hosts in a calm cluster.

use std::time::Duration;

use networkdb::internal::engine::Copies;
use tokio::time::{sleep, timeout};

use super::node::network_id;
use super::{NETWORKS, World};

/// Time in which a cluster without faults agrees, releases its tombstones, and removes them.
const CALM: Duration = Duration::from_secs(70);
/// Interval at which the hosts answer requests for copies.
const ANSWER_PERIOD: Duration = Duration::from_secs(2);

impl World {
    /// Copies the disk of a host. The manual promises nothing for a backup among wrong clocks or expired tombstones.
    pub(super) fn back_up(&mut self, host: usize) {
        if self.clock_error == 0 && !self.history.forgets_deletes {
            self.log(format!("h{host} is backed up"));
            let host = &mut self.hosts[host];
            host.backup = Some((self.cluster.disk(&host.name), host.holders.len()));
        }
    }

    /// Restarts a host from its backup, when the cluster has released its tombstones. It may have detached and attached since.
    pub(super) async fn restore(&mut self, host: usize) {
        if self.hosts[host].backup.is_some() {
            self.calm().await;
        }
        let attached = self.hosts[host].holders.len();
        let Some((backup, _)) = self.hosts[host].backup.take_if(|it| it.1 == attached) else {
            return;
        };
        self.crash(host).await;
        self.log(format!("h{host} is restored"));
        for holder in self.hosts[host].holders.values_mut() {
            *holder = self.history.restore(*holder);
        }
        let db = self.cluster.restore(&self.hosts[host].name, backup).await;
        self.resume(host, db).await;
    }

    /// Replaces all hosts but one for good, one after the other.
    pub(super) async fn replace(&mut self, kept: usize) {
        if self.history.forgets_deletes {
            return;
        }
        for host in (0..self.hosts.len()).filter(|it| *it != kept) {
            self.calm().await;
            self.crash(host).await;
            self.start_new(host).await;
        }
        self.calm().await;
    }

    /// Ends all faults, and waits until the hosts agree and have made their copies.
    async fn calm(&mut self) {
        self.end_faults().await;
        for _ in 0..CALM.as_secs() / ANSWER_PERIOD.as_secs() {
            sleep(ANSWER_PERIOD).await;
            for host in 0..self.hosts.len() {
                self.take_copies(host).await;
            }
        }
        for network in NETWORKS {
            let holders = self.hosts.iter().filter_map(|it| it.holders.get(network));
            let holders = Vec::from_iter(holders.copied());
            let mut nodes = self.hosts.iter().filter_map(|it| it.db.as_ref());
            let id = network_id(network);
            if nodes.any(|it| it.store().has_lasting_entries(&id))
                && holders.len() < Copies::MAX.min(self.hosts.len())
            {
                let what = format!("network {network} has only {} copies", holders.len());
                self.history.missing_copies.push(what);
            }
            self.history.agree(network, &holders);
        }
    }

    /// Attaches a host to the networks for which others have requested a copy, as an agent does.
    async fn take_copies(&mut self, host: usize) {
        let db = self.hosts[host].db.clone().expect("the node runs");
        let requests = timeout(Duration::ZERO, db.copy_requests()).await;
        let requests = requests.unwrap_or_default();
        for network in NETWORKS {
            let id = network_id(network);
            if requests.contains_key(&id) && !db.is_attached(&id) {
                self.attach(host, network).await;
            }
        }
    }
}
