//! The distances of the hosts, for the services with the scheduler `near`. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use networkdb::{NetworkId, NodeId};
use overlay_sync::service::DefinedServices;
use overlay_sync::service::near::{Distance, Distances};

use crate::hosts::membership::{HostEntry, HostMap};
use crate::model::services::{Selection, ServiceDefinition};

/// The services with the scheduler `near`, by key.
pub(crate) type NearServices = BTreeMap<String, NearService>;

/// The data that decides which containers of a service are near.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct NearService {
    /// The distance to each host that this host can reach in the service's network.
    pub(crate) distances: Arc<Distances>,
    /// The addresses of the service's containers that do not answer.
    pub(crate) failing: BTreeSet<IpAddr>,
}

/// Keeps the distances to the other hosts, smoothed against jitter.
#[derive(Debug, Default)]
pub(super) struct Surveyor(Distances);

/// Returns the properties that determine the distance to a host: its shortest round-trip time, whether it is present,
/// and the networks in which the tunnel to it is broken.
pub(super) fn way_to(host: &HostEntry) -> Option<(Option<Duration>, bool, BTreeSet<NetworkId>)> {
    Some((
        host.shortest_round_trip(),
        host.is_present(),
        host.broken_tunnels.clone(),
    ))
}

impl Surveyor {
    /// Updates the distances from the round trips in `map`, and sets them in the `defined` services that have the
    /// scheduler `near`. Returns those services.
    pub(super) fn assign(
        &mut self,
        (map, me): (&HostMap, &NodeId),
        services: &[ServiceDefinition],
        defined: &mut DefinedServices,
    ) -> NearServices {
        let others = map.others().filter_map(|host| {
            let id = host.id()?;
            Some((id.clone(), self.0.of(id).after(host.shortest_round_trip())))
        });
        self.0 = Distances(others.collect());
        let mut by_network = BTreeMap::new();
        let mut all = NearServices::new();
        for service in services
            .iter()
            .filter(|it| it.scheduler == Some(Selection::Near))
        {
            let network = &service.network;
            let key = service.key();
            let distances: &Arc<Distances> = by_network.entry(network).or_insert_with(|| {
                let mut distances = self.0.clone();
                distances
                    .0
                    .retain(|id, _| map.get(id).is_some_and(|it| it.is_reachable_in(network)));
                distances.0.insert(me.clone(), Distance::Here);
                Arc::new(distances)
            });
            if let Some(defined) = defined.get_mut(network).and_then(|it| it.get_mut(&key)) {
                defined.near = Some(Arc::clone(distances));
                let distances = Arc::clone(distances);
                let failing = defined.failing.keys().copied().collect();
                all.insert(key, NearService { distances, failing });
            }
        }
        all
    }
}
