//! Chooses the network that carries a container's multicast and broadcast packets, if the sending program does not
//! choose an interface itself.
//!
//! The choice is the first network, in the order of names, that has multicast between hosts. If there is no such
//! network, and a network of another driver has the default route, the packets stay on that network. Otherwise they go
//! to the container's first network in the order of names.

use std::collections::BTreeMap;

use overlay_sync::Mac;
use overlay_sync::kernel::netns::NamespaceId;

use super::Executor;
use crate::controller::{AttachError, Endpoint, GATEWAY};
use crate::model::endpoint::Phase;
use crate::model::networks::Networks;

/// The route of a container's outgoing multicast.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Sender {
    /// The endpoint through which the multicast leaves.
    pub endpoint: Endpoint,
    /// The endpoint's network has multicast between hosts.
    pub(in crate::controller) is_preferred: bool,
    /// The MAC address of the container's interface in our gateway network, if it has such an interface.
    pub(in crate::controller) gateway: Option<Mac>,
}

impl Sender {
    /// Returns true if `self` and `other` need the same routes.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        let facts = |it: &Self| (it.endpoint.mac(), it.is_preferred, it.gateway);
        let own = &self.endpoint;
        let others = &other.endpoint;
        (&own.id, &own.interface) == (&others.id, &others.interface) && facts(self) == facts(other)
    }
}

impl Executor {
    /// Returns the [`Sender`] of each container that has one of `endpoints`.
    pub(super) fn senders(
        &self,
        networks: &Networks,
        endpoints: &[Endpoint],
    ) -> BTreeMap<NamespaceId, Sender> {
        let gateway = self.networks.find(GATEWAY).map(|it| it.id);
        let gateways = endpoints
            .iter()
            .filter(|it| Some(&it.network) == gateway.as_ref());
        let gateways: BTreeMap<_, _> = gateways.map(|it| (it.namespace_id, it.mac())).collect();
        let candidates = endpoints.iter().filter(|it| it.is_of_container());
        let candidates = candidates.filter_map(|it| Some((networks.get(&it.network)?, it)));
        let mut candidates: Vec<_> = candidates.collect();
        candidates.sort_by_key(|(network, _)| (!network.has_multicast(), &network.name));
        let mut senders = BTreeMap::new();
        for (network, endpoint) in candidates {
            senders
                .entry(endpoint.namespace_id)
                .or_insert_with(|| Sender {
                    endpoint: endpoint.clone(),
                    is_preferred: network.has_multicast(),
                    gateway: gateways.get(&endpoint.namespace_id).copied(),
                });
        }
        senders
    }

    /// Sets the routes of a new container before its program starts. Returns false if its interface is not up yet.
    ///
    /// If `is_repeated` is true, the call stops early while the interface is missing. That is safe, because the
    /// engine's reconciler sets the routes again after the container has started.
    pub(in crate::controller) async fn route_new(
        &self,
        container: NamespaceId,
        is_repeated: bool,
    ) -> bool {
        let Some(definitions) = self.definitions.lock().clone() else {
            return true;
        };
        let own = self.endpoints.filter(|it| it.is_in(&container));
        let networks = definitions.network_store.known();
        let Some(sender) = self.senders(&networks, &own).remove(&container) else {
            return true;
        };
        let routed = self.namespaces.route_multicast(&sender).await;
        if is_repeated && matches!(routed, Ok(false)) {
            return false;
        }
        drop(self.confine(&sender.endpoint).await);
        // The container may get further interfaces, so let the reconciler set the routes again. It also reports errors.
        if !is_repeated {
            self.report(|it| drop(it.senders.remove(&container)));
        }
        routed.unwrap_or(true)
    }

    /// Looks for a multicast group that a container has joined only on its gateway interface, and records the result.
    pub(super) async fn find_group(&self, sender: &Sender) -> Result<(), AttachError> {
        let _permit = self.repairs.acquire().await;
        let found = match self.namespaces.group_on_gateway(sender).await {
            Err(_) if self.namespaces.phase(&sender.endpoint) != Phase::Running => None,
            found => found?,
        };
        let looked = (self.now(), found);
        self.memory
            .lock()
            .groups
            .insert(sender.endpoint.namespace_id, looked);
        Ok(())
    }

    /// Sets the multicast routes of a container. If the container's interface is missing, the step runs again when the
    /// interface returns.
    pub(super) async fn route(&self, sender: Sender) -> Result<(), AttachError> {
        let container = sender.endpoint.namespace_id;
        // Record the route before setting it. If the container changes in the meantime, that change removes the entry
        // again, and so triggers another step.
        self.report(|memory| {
            memory.senders.insert(container, sender.clone());
            // The container may have a new interface on a gateway bridge, so its filters must be set again.
            memory.unconfined.insert(container);
        });
        let routed = self.namespaces.route_multicast(&sender).await;
        if routed.is_err() && self.namespaces.phase(&sender.endpoint) == Phase::Running {
            self.memory.lock().senders.remove(&container);
            routed?;
        }
        Ok(())
    }
}
