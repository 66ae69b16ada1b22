//! Deletes the tracked flows of a container on a bridge before the next one gets its address.
//!
//! The kernel walks all its flows for that, which takes a tenth of a second on a busy host. So the walk begins when the container
//! ends, and a start walks only for an address that this process has not seen end.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use networkdb::internal::tasks::{blocking, joined};
use networkdb::{Key, NetworkId};
use overlay_sync::kernel::KernelError;
use overlay_sync::kernel::host_bridge::forget_flows;
use parking_lot::Mutex;
use tokio::task::{JoinHandle, spawn_blocking};

/// The addresses that containers have had since their networks were set up.
#[derive(Debug, Default)]
pub(super) struct StaleFlows(Mutex<BTreeMap<IpAddr, (NetworkId, State)>>);

#[derive(Debug)]
enum State {
    UsedBy(Key),
    Freed(JoinHandle<Result<(), KernelError>>),
}

impl StaleFlows {
    /// Gives addresses to an endpoint. Returns when they have no flows.
    pub(super) async fn take(
        &self,
        network: &NetworkId,
        endpoint: &Key,
        addresses: &[IpNet],
    ) -> Result<(), KernelError> {
        let mut unknown = Vec::new();
        for address in addresses {
            let used = (network.clone(), State::UsedBy(endpoint.clone()));
            let before = self.0.lock().insert(address.addr(), used);
            let is_clear = match before {
                Some((_, State::Freed(walk))) => joined(walk.await).await.is_ok(),
                Some((_, State::UsedBy(_))) | None => false,
            };
            unknown.extend((!is_clear).then_some(*address));
        }
        blocking(move || forget_flows(&unknown)).await
    }

    /// Begins to delete the flows of an endpoint whose interface was removed.
    pub(super) fn free(&self, endpoint: &Key) {
        for (&ip, (_, state)) in self.0.lock().iter_mut() {
            if matches!(state, State::UsedBy(user) if user == endpoint) {
                *state = State::Freed(spawn_blocking(move || forget_flows(&[ip.into()])));
            }
        }
    }

    /// Forgets the addresses of a network, which other programs may use from now on.
    pub(super) fn remove(&self, network: &NetworkId) {
        self.0.lock().retain(|_, (of, _)| of != network);
    }
}
