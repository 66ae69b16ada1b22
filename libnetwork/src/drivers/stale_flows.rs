//! Deletes the conntrack flows of an exited container before another container gets its address. Replies on those flows
//! would otherwise pass the firewall.
//!
//! To delete flows, the kernel walks its whole table, which takes a tenth of a second on a busy host. One walk
//! therefore serves all containers that have just exited, and also shows which other addresses have flows. A starting
//! container triggers a walk only if its address may have flows.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::tasks::{blocking, spawn};
use ipnet::IpNet;
use networkdb::{Key, NetworkId};
use overlay_sync::kernel::KernelError;
use overlay_sync::kernel::host_bridge::sweep_flows;
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::sleep;
use tracing::warn;

/// Time for which exited containers are collected, so that one walk of the conntrack table serves them all.
const MERGE_TIME: Duration = Duration::from_secs(2);

/// The addresses that may have flows, by network. A network's entry stays locked during a walk of the conntrack table.
#[derive(Debug, Default)]
pub(super) struct StaleFlows(Mutex<BTreeMap<NetworkId, Arc<AsyncMutex<Addresses>>>>);

/// The addresses of one network that may have flows.
#[derive(Debug, Default)]
struct Addresses {
    subnets: BTreeSet<IpNet>,
    /// The addresses that this process has given to endpoints.
    used: BTreeMap<IpAddr, Key>,
    /// The addresses whose flows the next walk deletes.
    stale: BTreeSet<IpAddr>,
    /// The addresses that had flows after the last walk. `None` if any address may have flows.
    with_flows: Option<BTreeSet<IpAddr>>,
}

impl StaleFlows {
    /// Records that an endpoint gets `addresses`. Returns once these addresses have no old flows.
    pub(super) async fn take(
        &self,
        network: &NetworkId,
        endpoint: &Key,
        addresses: &[IpNet],
    ) -> Result<(), KernelError> {
        let shared = Arc::clone(self.0.lock().entry(network.clone()).or_default());
        let mut known = shared.lock_owned().await;
        if known.take(endpoint, addresses) {
            blocking(move || known.walk(sweep_flows)).await?;
        }
        Ok(())
    }

    /// Schedules the deletion of the flows of an endpoint whose interface was removed.
    pub(super) async fn free(&self, network: &NetworkId, endpoint: &Key) {
        let Some(shared) = self.0.lock().get(network).cloned() else {
            return;
        };
        if shared.lock().await.free(endpoint) {
            spawn("flows", async move {
                sleep(MERGE_TIME).await;
                delete_stale(shared).await;
            });
        }
    }

    /// Forgets the addresses of a network, which other programs may use from now on.
    pub(super) async fn remove(&self, network: &NetworkId) {
        let removed = self.0.lock().remove(network);
        if let Some(shared) = removed {
            delete_stale(shared).await;
        }
    }
}

impl Addresses {
    /// Records that an endpoint gets `addresses`. Returns true if the endpoint must wait for a walk.
    fn take(&mut self, endpoint: &Key, addresses: &[IpNet]) -> bool {
        for address in addresses {
            if self.subnets.insert(address.trunc()) {
                self.with_flows = None;
            }
            let ip = address.addr();
            let was_used = self.used.insert(ip, endpoint.clone()).is_some();
            if was_used || self.with_flows.as_ref().is_none_or(|it| it.contains(&ip)) {
                self.stale.insert(ip);
            }
        }
        addresses.iter().any(|it| self.stale.contains(&it.addr()))
    }

    /// Marks the addresses of an endpoint as stale. Returns true if no walk was pending before.
    fn free(&mut self, endpoint: &Key) -> bool {
        let is_first = self.stale.is_empty();
        let freed = Vec::from_iter(self.used.extract_if(.., |_, user| user == endpoint));
        // If this process has not assigned the endpoint's addresses, an earlier run of the agent has. The addresses are
        // then unknown, so any address may have flows.
        if freed.is_empty() {
            self.with_flows = None;
        }
        self.stale.extend(freed.into_iter().map(|(ip, _)| ip));
        is_first
    }

    /// Deletes the stale flows with a function like [`sweep_flows`].
    fn walk<E>(
        &mut self,
        sweep: impl FnOnce(&BTreeSet<IpAddr>, &BTreeSet<IpNet>) -> Result<BTreeSet<IpAddr>, E>,
    ) -> Result<(), E> {
        let stale = std::mem::take(&mut self.stale);
        if stale.is_empty() {
            return Ok(());
        }
        self.with_flows = Some(match self.with_flows.take() {
            // For a single address, let the kernel filter by that address, so that the flows of other containers are
            // skipped.
            Some(known) if stale.len() == 1 => {
                sweep(&stale, &BTreeSet::new())?;
                &known - &stale
            }
            Some(_) | None => sweep(&stale, &self.subnets)?,
        });
        Ok(())
    }
}

async fn delete_stale(addresses: Arc<AsyncMutex<Addresses>>) {
    let mut known = addresses.lock_owned().await;
    // A failure is only logged. The next container that gets such an address repeats the walk, and fails if that walk
    // fails.
    if let Err(error) = blocking(move || known.walk(sweep_flows)).await {
        warn!(%error, "the flows of ended containers remain");
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    fn container(number: u8) -> (Key, IpNet) {
        let address = format!("172.28.{}.{number}/24", number / 100);
        (
            Key::new(number.to_string().as_str()).unwrap(),
            address.parse().unwrap(),
        )
    }

    fn numbers() -> impl Strategy<Value = u8> {
        prop_oneof![2..5_u8, 100..102_u8]
    }

    proptest! {
        #[test]
        fn container_inherits_no_flows_and_keeps_its_own(
            left in btree_set(numbers(), 0..3),
            steps in vec((0..12, numbers(), prop::bool::weighted(0.1)), 0..80),
        ) {
            let mut flows: BTreeSet<IpAddr> = left.into_iter().map(|it| container(it).1.addr()).collect();
            let mut known = Addresses::default();
            let mut running = BTreeSet::new();
            for (step, number, fails) in steps {
                let (key, address) = container(number);
                let sweep = |stale: &BTreeSet<IpAddr>, subnets: &BTreeSet<IpNet>| {
                    assert!(stale.is_disjoint(&running));
                    flows.retain(|it| fails || !stale.contains(it));
                    let inside = flows.iter().filter(|ip| subnets.iter().any(|it| it.contains(*ip)));
                    if fails { Err(()) } else { Ok(inside.copied().collect()) }
                };
                match (step, running.contains(&address.addr())) {
                    (0, _) => known = Addresses::default(),
                    (1 | 2, _) => prop_assert!(known.walk(sweep).is_ok() || fails),
                    (3..8, true) => flows.extend([address.addr()]),
                    (_, true) => {
                        running.remove(&address.addr());
                        known.free(&key);
                    }
                    (_, false) => if !known.take(&key, &[address]) || known.walk(sweep).is_ok() {
                        prop_assert!(!flows.contains(&address.addr()));
                        running.insert(address.addr());
                    },
                }
            }
        }
    }

    #[test]
    fn many_containers_share_a_walk_before_them_and_one_after_them() {
        let mut known = Addresses::default();
        for number in 2..50 {
            let (key, address) = container(number);
            assert_eq!(known.take(&key, &[address]), number == 2);
            if number == 2 {
                known.walk(|_, _| Ok::<_, ()>(BTreeSet::new())).unwrap();
            }
            assert_eq!(known.free(&key), number == 2);
        }
    }
}
