//! Keeps the MTU of running containers in line with their networks and with this host.
//!
//! An interface in a network of the cluster has the MTU of that network. A gateway interface has the MTU of the host's
//! route to the outside, at most 1,500, and no more than the operator has set for any network of the container.
//! Otherwise servers send packets that are too large and get lost.
//!
//! The reconciler compares the wanted MTU only with the host's end of the veth pair, which still has the MTU that the
//! reconciler set last. So if a container changes the MTU of its own end, that value stays until the wanted MTU
//! changes.

use std::collections::BTreeMap;

use networkdb::Key;

use super::Executor;
use crate::controller::{AttachError, Endpoint, GATEWAY};
use crate::model::endpoint::Phase;
use crate::store::Definitions;

/// MTU of Ethernet, which a bridge has by default.
const ETHERNET: u32 = 1_500;

/// Number of attempts to find Docker's gateway interface. Together they take about 10 s. The search is repeated because
/// Docker adds that interface after ours, and limited because Docker never adds it for an internal network.
const SEARCHES_MAX: u32 = 9;

/// An interface of a container, by the id of an endpoint.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Interface {
    /// The endpoint's own interface.
    Own(Key),
    /// The gateway interface that Docker has added to the container.
    OfDocker(Key),
}

/// An interface with the MTU that it should have.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Wanted {
    pub(super) interface: Interface,
    pub(super) endpoint: Endpoint,
    pub(super) mtu: u32,
}

/// The MTU changes that were applied to an interface.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Fitted {
    /// The wanted MTU that was applied last, and the inode number of the namespace at that time.
    followed: Option<(u32, u64)>,
    /// The MTU that Docker gave the interface before it was lowered.
    original: Option<u32>,
    searches: u32,
}

impl Wanted {
    fn new(interface: fn(Key) -> Interface, endpoint: &Endpoint, mtu: u32) -> Self {
        Self {
            interface: interface(endpoint.id.clone()),
            endpoint: endpoint.clone(),
            mtu,
        }
    }

    fn target(&self) -> (u32, u64) {
        (self.mtu, self.endpoint.namespace_id.number())
    }

    pub(super) fn is_met(&self, fitted: &BTreeMap<Interface, Fitted>) -> bool {
        fitted.get(&self.interface).and_then(|it| it.followed) == Some(self.target())
    }
}

impl Executor {
    /// Sets the routes of a new container before its program starts. Also sets its MTUs if a limit is below 1,500.
    pub(in crate::controller) async fn fit_new(&self, endpoint: &Endpoint) {
        self.route_new(endpoint.namespace_id, false).await;
        let Some(definitions) = self.definitions.lock().clone() else {
            return;
        };
        let networks = definitions.network_store.known();
        let set = networks
            .find(endpoint.network.as_str())
            .and_then(|it| it.mtu);
        let mut limits = set.into_iter().chain(definitions.outside_mtu());
        if limits.any(|mtu| mtu < ETHERNET) {
            let own = self.endpoints.filter(|it| it.is_in(&endpoint.namespace_id));
            for wanted in self.wanted_mtus(&definitions, &own) {
                // After a failure, the reconciler retries and reports the error.
                drop(self.fit(&wanted).await);
            }
        }
    }

    /// Gives an interface its MTU, unless that was done before. If the interface does not exist yet, a later call tries
    /// again.
    pub(super) async fn fit(&self, wanted: &Wanted) -> Result<(), AttachError> {
        let endpoint = &wanted.endpoint;
        let _lock = self.mtu_lock.lock().await;
        let known = self.memory.lock().mtus.get(&wanted.interface).copied();
        let mut fitted = known.unwrap_or_default();
        let done = match wanted.interface {
            _ if fitted.followed == Some(wanted.target()) => return Ok(()),
            Interface::Own(_) => {
                let driver = self.drivers.of(&endpoint.network).await?;
                driver.set_mtu(endpoint, wanted.mtu).await
            }
            Interface::OfDocker(_) => self.fit_docker(wanted, &mut fitted).await,
        };
        if self.namespaces.phase(endpoint) == Phase::Ended || done? {
            fitted.followed = Some(wanted.target());
            fitted.searches = 0;
        }
        self.memory
            .lock()
            .mtus
            .insert(wanted.interface.clone(), fitted);
        Ok(())
    }

    /// Limits the MTU of Docker's gateway interface, and never raises it above Docker's original value.
    async fn fit_docker(&self, wanted: &Wanted, fitted: &mut Fitted) -> Result<bool, AttachError> {
        let limit = wanted.mtu;
        let original = fitted.original;
        if (limit == ETHERNET && original.is_none()) || fitted.searches >= SEARCHES_MAX {
            return Ok(true);
        }
        let choose = Box::new(move |found| match (original.unwrap_or(found), limit) {
            (original, ETHERNET) => original,
            (original, limit) => original.min(limit),
        });
        let found = self
            .namespaces
            .change_outside_mtu(&wanted.endpoint, choose)
            .await?;
        fitted.original = original.or(found);
        fitted.searches += 1;
        Ok(found.is_some())
    }

    /// Returns the interfaces of endpoints with the MTUs that they should have.
    pub(super) fn wanted_mtus(
        &self,
        definitions: &Definitions,
        endpoints: &[Endpoint],
    ) -> Vec<Wanted> {
        let endpoints = endpoints.iter().filter(|it| !it.is_starting);
        let Some(local) = definitions.feed.local.borrow().clone() else {
            return Vec::new();
        };
        let defined = definitions.network_store.known();
        let own = self.networks.list();
        let outside = local.outside_mtu.unwrap_or(ETHERNET).min(ETHERNET);
        let mut wanted = Vec::new();
        let mut limits = BTreeMap::new();
        for endpoint in endpoints.clone() {
            let Some(network) = defined.get(&endpoint.network) else {
                continue;
            };
            // Never go below the minimum MTU of the subnets, because that would remove the container's IPv6 addresses.
            let mtu = local
                .mtu_of(network)
                .filter(|mtu| *mtu >= network.subnets.mtu_min());
            wanted.extend(mtu.map(|mtu| Wanted::new(Interface::Own, endpoint, mtu)));
            let container = endpoint.namespace_id.number();
            let (limit, _) = limits.entry(container).or_insert((outside, endpoint));
            *limit = network
                .mtu
                .filter(|_| !network.internal)
                .map_or(*limit, |it| it.min(*limit));
        }
        for (limit, endpoint) in limits.values().filter(|(_, it)| it.is_of_engine) {
            wanted.push(Wanted::new(Interface::OfDocker, endpoint, *limit));
        }
        for endpoint in endpoints {
            let network = own.iter().find(|it| it.id == endpoint.network);
            let Some(network) = network.filter(|it| it.driver == "bridge" && !it.internal) else {
                continue;
            };
            let limit = limits.get(&endpoint.namespace_id.number());
            let limit = limit.filter(|_| network.name.as_str() == GATEWAY);
            let min = network.subnets.map_or(0, |it| it.mtu_min());
            let mtu = limit.map_or(outside, |(limit, _)| *limit).max(min);
            wanted.push(Wanted::new(Interface::Own, endpoint, mtu));
        }
        wanted
    }
}
