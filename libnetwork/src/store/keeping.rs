//! Keeps this host attached to a network while it holds lasting entries of users there.
//!
//! A host that has no other use for such a network is *idle* in it: it has no data path there, and does not restore the
//! definition. A host becomes idle after its last endpoint, or when a network lacks a copy.
//!
//! It leaves if enough other copies exist, or if it has no room for a whole one. It stays for deletes too, because another
//! host or a backup can still have those entries. Only an unused network for containers is given up with its deletes, so
//! that it can be removed.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use networkdb::internal::engine::{Copies, Digest, RecordRef};
use networkdb::internal::node::CheckOutcome;
use networkdb::{Key, NetworkError, NetworkId, NodeId, TableName, WriteError};
use overlay_sync::driver::{is_idle, set_idle};
use serde::{Deserialize, Serialize};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tracing::{info, warn};

use super::{ChangeError, NetworkStore};
use crate::model::networks::NetworkDefinition;

/// Longest wait for a write that this host must store.
const ARRIVAL_MAX: Duration = Duration::from_secs(5);

/// Pause between two looks for that write.
const ARRIVAL_PAUSE: Duration = Duration::from_millis(10);

/// Longest wait for the answer of a peer about its records.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// Interval between two searches for copies that are not needed.
const SPARE_PERIOD: Duration = Duration::from_secs(30);

/// A write of a lasting entry.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct LastingWrite {
    network: NetworkId,
    table: TableName,
    key: Key,
    /// Table time of the write.
    time: u64,
}

/// Why this host has no stored copy of a write. It may be idle in the network nevertheless.
#[derive(Debug, thiserror::Error)]
pub enum KeepError {
    /// This host cannot attach to the network.
    #[error(transparent)]
    Attach(#[from] NetworkError),
    /// The tables or the disk are full.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The write has not arrived in time.
    #[error("it has not received the entry")]
    Missing,
}

impl NetworkStore {
    /// Returns the latest write that this host has of a lasting entry. That can be its delete.
    #[must_use]
    pub fn lasting_write(
        &self,
        network: &NetworkId,
        table: &TableName,
        key: &Key,
    ) -> Option<LastingWrite> {
        let tables = self.node.store().network(network)?;
        let time = |twin: &TableName, it: &RecordRef<'_>| twin.is_lasting().then(|| it.time().0);
        Some(LastingWrite {
            time: tables.merged(table).inspect(key.as_str(), time)??,
            network: network.clone(),
            table: table.clone(),
            key: key.clone(),
        })
    }

    /// Attaches this host to the networks for which other nodes request a copy, and leaves those that have enough other
    /// copies. Returns when the node stops.
    pub(super) async fn keep_copies(&self) {
        let mut tick = interval(SPARE_PERIOD);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = self.node.stopped() => return,
                requests = self.node.copy_requests() => self.take_copies(requests).await,
                _ = tick.tick() => self.leave_spare().await,
            }
        }
    }

    /// Reports to the database whether a host is down that it has forgotten, and that may have lasting entries.
    pub(super) fn note_forgotten_hosts(&self) {
        let map = self.membership.map();
        let is_forgotten = |(id, _)| map.lives().is_forgotten(id);
        self.node
            .set_forgotten_hosts(map.lives().down().any(is_forgotten));
    }

    /// Becomes idle in the networks for which this host has room. `requests` has the memory of each.
    async fn take_copies(&self, mut requests: BTreeMap<NetworkId, usize>) {
        let Ok(status) = self.node.status().await else {
            return;
        };
        if status.has_left || status.store_error.is_some() {
            return;
        }
        let mut room = status.room();
        requests.retain(|network, bytes| {
            let is_taken = !self.node.is_attached(network) && *bytes < room;
            room -= if is_taken { *bytes } else { 0 };
            is_taken
        });
        let attach = async |network| {
            if let Err(error) = self.attach_idle(network).await {
                warn!(%network, %error, "cannot keep a copy of the lasting entries");
            }
        };
        join_all(requests.keys().map(attach)).await;
    }

    /// Leaves the idle networks that have enough other copies, for example after a host has returned.
    async fn leave_spare(&self) {
        let networks = self.node.networks();
        for network in networks.iter().filter(|it| self.is_spare(it)) {
            let is_copy = |table: &TableName, key: &str| table.is_reserved(network, key);
            let Ok(_leaving) = self.node.prepare_leave(network, is_copy).await else {
                continue;
            };
            let _keeping = self.keeping.lock(network.as_str()).await;
            if self.is_spare(network) && self.node.leave_network(network).await.is_ok() {
                info!(%network, "detached, because other hosts keep the lasting entries");
            }
        }
    }

    /// Returns true if this host is idle in a network, and the network has all its copies on nodes that stay. Of several
    /// idle hosts, those with the lowest ids stay. A copy that lacks entries makes way for a whole one.
    fn is_spare(&self, network: &NetworkId) -> bool {
        if !self.is_idle(network) || self.has_own_entries(network) {
            return false;
        }
        let (me, map) = (self.node.id(), self.membership.map());
        let stays = |other: &&NodeId| {
            let can_expire = [other, me].map(|it| map.lives().can_expire(it));
            let is_idle = is_idle(self.node.store(), other, network);
            (can_expire[0], is_idle, *other) < (can_expire[1], true, me)
        };
        let copies = self.node.copies(network);
        copies.up.iter().filter(stays).count() >= Copies::MAX || self.node.is_short(network)
    }

    /// Returns true if a user has entries in a network that would end with a detach: owned ones, or ones that are set aside.
    fn has_own_entries(&self, network: &NetworkId) -> bool {
        let mut aside = self.node.set_aside(network).into_iter();
        let tables = self.node.store().network(network);
        aside.any(|it| !it.table.is_reserved(network, it.key.as_str()))
            || tables.is_some_and(|tables| {
                let all = tables.merged_tables();
                let mut of_users = all
                    .iter()
                    .filter(|it| !it.name().is_read_by_agents(network));
                of_users.any(|it| it.stats(self.node.id()).own > 0)
            })
    }

    /// Returns when the disk of this host has a write of another host, or a later one. If this host is not attached to
    /// the network, it becomes idle there.
    pub async fn keep(&self, write: &LastingWrite) -> Result<(), KeepError> {
        let network = &write.network;
        self.attach_idle(network).await?;
        let held = || self.lasting_write(network, &write.table, &write.key);
        let arrival = async {
            while held().is_none_or(|it| it.time < write.time) {
                sleep(ARRIVAL_PAUSE).await;
            }
        };
        let arrived = timeout(ARRIVAL_MAX, arrival).await;
        arrived.map_err(|_| KeepError::Missing)?;
        Ok(self.node.flush_to_disk().await?)
    }

    async fn attach_idle(&self, network: &NetworkId) -> Result<(), KeepError> {
        let _keeping = self.keeping.lock(network.as_str()).await;
        match self.node.join_network(network).await {
            Err(NetworkError::AlreadyAttached { .. }) => return Ok(()),
            Ok(()) | Err(NetworkError::Incomplete { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        info!(%network, "attached to keep a copy of the lasting entries");
        let marked = set_idle(&self.node, network, true).await;
        // Without the mark, this host would never leave.
        if !self.is_idle(network) {
            self.node.leave_network(network).await?;
        }
        Ok(marked?)
    }

    /// Returns true if this host is attached to a network only for its lasting entries.
    pub(crate) fn is_idle(&self, network: &NetworkId) -> bool {
        is_idle(self.node.store(), self.node.id(), network)
    }

    /// Returns true if this host is attached to a network, and is not idle in it.
    pub(crate) async fn is_active(&self, network: &NetworkId) -> bool {
        let _keeping = self.keeping.lock(network.as_str()).await;
        self.node.is_attached(network) && !self.is_idle(network)
    }

    /// Attaches this host to a network, or ends its idle time there.
    pub(crate) async fn activate(&self, network: &NetworkDefinition) -> Result<(), ChangeError> {
        let id = network.id();
        let _keeping = self.keeping.lock(id.as_str()).await;
        set_idle(&self.node, &id, false).await?;
        self.join(network).await
    }

    /// Leaves a network that this host no longer uses, or becomes idle in it.
    pub(crate) async fn release(&self, network: &NetworkId) -> Result<(), WriteError> {
        let _keeping = self.keeping.lock(network.as_str()).await;
        if !self.leave_unless_lasting(network, false) {
            info!(%network, "staying attached, because the network has lasting entries");
            set_idle(&self.node, network, true).await?;
        }
        Ok(())
    }

    /// Leaves the idle networks that have no lasting entry left. Skips those that still have the digest and the number of
    /// peers in `checked`, because a check reads all entries.
    pub(super) async fn leave_emptied(&self, checked: &mut BTreeMap<NetworkId, (Digest, usize)>) {
        let before = std::mem::take(checked);
        for network in self.node.networks().iter().filter(|it| self.is_idle(it)) {
            let digest = self.node.digest(network);
            let state = digest.map(|it| (it, self.node.peer_count(network)));
            if state.as_ref() != before.get(network)
                && !self.node.store().has_lasting_entries(network)
                && !self.has_own_entries(network)
            {
                let may_forget = self.is_unused(network).await;
                let _keeping = self.keeping.lock(network.as_str()).await;
                if self.is_idle(network) && self.leave_unless_lasting(network, may_forget) {
                    continue;
                }
            }
            checked.extend(state.map(|it| (network.clone(), it)));
        }
    }

    /// Returns true for a network for containers in which all hosts are idle, and have the deletes of this one.
    async fn is_unused(&self, network: &NetworkId) -> bool {
        let attached = self.node.attached_nodes(network).await.unwrap_or_default();
        let is_idle = |it: &NodeId| is_idle(self.node.store(), it, network);
        if self.known().get(network).is_none() || !attached.iter().all(is_idle) {
            return false;
        }
        let checks = self.node.check(network, None, ANSWER_MAX).await;
        checks.is_ok_and(|all| all.iter().all(|it| it.outcome == CheckOutcome::Equal))
    }

    fn leave_unless_lasting(&self, network: &NetworkId, may_forget: bool) -> bool {
        let is_copy = |table: &TableName, key: &str| table.is_reserved(network, key);
        let mut aside = self.node.set_aside(network).into_iter();
        aside.all(|it| is_copy(&it.table, it.key.as_str()))
            && self.node.leave_unless_lasting(network, may_forget, is_copy)
    }
}

#[cfg(test)]
mod tests {
    use networkdb::Key;
    use networkdb::internal::node::SetAside;
    use networkdb::test::Cluster;

    use super::*;
    use crate::model::tables::table_name;
    use crate::store::Definitions;

    #[tokio::test(start_paused = true)]
    async fn host_stays_attached_for_an_entry_that_it_has_set_aside() {
        let cluster = Cluster::new(1);
        let node = cluster.start_agent("a").await.into_node();
        let definitions = Definitions::open(&node).await.unwrap();
        let network = NetworkId::new("shop").unwrap();
        node.join_network(&network).await.unwrap();
        let entry = SetAside {
            table: table_name("config"),
            key: Key::new("color").unwrap(),
            value: "blue".into(),
        };
        node.keep_set_aside(&network, &entry).await.unwrap();
        definitions.network_store.release(&network).await.unwrap();
        assert_eq!(node.set_aside(&network).len(), 1);
        let discarded = node.discard_set_aside(&network, &entry.table, &entry.key);
        discarded.await.unwrap();
        let mut checked = BTreeMap::new();
        definitions.network_store.leave_emptied(&mut checked).await;
        assert!(!node.is_attached(&network));
    }

    #[tokio::test(start_paused = true)]
    async fn idle_host_stays_for_a_delete_and_for_an_entry_that_it_owns() {
        let cluster = Cluster::new(1);
        let db = cluster.start_agent("a").await;
        let node = db.clone().into_node();
        let store = Definitions::open(&node).await.unwrap().network_store;
        for name in ["deleted", "owned"] {
            let id = NetworkId::new(name).unwrap();
            store.attach_idle(&id).await.unwrap();
            let network = db.attached(name).unwrap();
            if name == "owned" {
                network
                    .table::<u8>("t")
                    .unwrap()
                    .put("k", &1)
                    .await
                    .unwrap();
            } else {
                let table = network.lasting_table::<u8>("t").unwrap();
                table.put("k", &1).await.unwrap();
                table.delete("k").await.unwrap();
            }
            store.leave_emptied(&mut BTreeMap::new()).await;
            assert!(node.is_attached(&id), "{name}");
        }
    }
}
