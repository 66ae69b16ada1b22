//! Methods of the controller that the [reconciler](crate::engine) of a container engine calls.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use networkdb::{Key, NetworkId};
use overlay_sync::Mac;

use super::gateway::INTERFACE;
use super::reconciler::NetworkRepair;
use super::{
    AttachError, Controller, DetachError, Endpoint, EndpointChange, HOST, NewEndpoint, NewOwner,
};
use crate::model::endpoint::{CNI, Phase};
use crate::model::networks::Name;
use crate::model::tables::delete;
use crate::store::leases::{Asker, former_holders};

impl Controller {
    /// Creates an endpoint for a container that an engine is about to start. The endpoint's interface is created in the
    /// namespace of the host.
    pub(crate) async fn reserve(
        &self,
        engine: &str,
        network: &NetworkId,
        ip: Option<IpAddr>,
        asker: Asker,
    ) -> Result<Endpoint, AttachError> {
        let new = NewEndpoint {
            ip,
            is_for_engine: true,
            ..NewEndpoint::new(temporary_name(engine, &self.0.new_id(engine)), HOST.into())
        };
        self.attach_for(engine, network, new, asker).await
    }

    /// Returns the names to which this host would return a freed address of a network.
    pub(crate) fn former_holders(&self, network: &NetworkId) -> BTreeSet<String> {
        former_holders(&self.0.db, network)
    }

    /// Sets the name to which the address of an endpoint returns.
    pub(crate) async fn set_holder(
        &self,
        endpoint: &Endpoint,
        name: &str,
    ) -> Result<(), DetachError> {
        let driver = self.0.drivers.of(&endpoint.network).await;
        let driver = driver.map_err(|error| DetachError::Other(error.into()))?;
        driver.set_holder(endpoint, name).await
    }

    /// Creates an endpoint for a container that runs and has an address already.
    pub(crate) async fn reclaim(
        &self,
        engine: &str,
        network: &NetworkId,
        (ip, mac): (IpAddr, Option<Mac>),
        namespace: PathBuf,
    ) -> Result<Endpoint, AttachError> {
        self.remove_forgotten(engine, network, Some(ip)).await?;
        let new = NewEndpoint {
            ip: Some(ip),
            mac,
            ..NewEndpoint::new(temporary_name(engine, &self.0.new_id(engine)), namespace)
        };
        self.attach_for(engine, network, new, Asker::Unknown).await
    }

    /// Removes the interfaces and records that are left from endpoints which this host no longer has in its stored
    /// state. `ip` is the address of a running container that needs a new endpoint.
    pub(super) async fn remove_forgotten(
        &self,
        engine: &str,
        network: &NetworkId,
        ip: Option<IpAddr>,
    ) -> Result<(), AttachError> {
        self.hold(engine, network).await?;
        let (found, driver) = self.0.drivers.network_with_id(network).await?;
        let repair = NetworkRepair {
            state: &self.0,
            network: &found,
            driver: &*driver,
        };
        repair.remove_unknown_ports().await?;
        Ok(repair.remove_stale_records(ip).await?)
    }

    async fn attach_for(
        &self,
        engine: &str,
        network: &NetworkId,
        new: NewEndpoint,
        asker: Asker,
    ) -> Result<Endpoint, AttachError> {
        let network = network.clone();
        let owner = NewOwner::Engine(Some(engine.to_owned()), asker);
        self.run_to_end(|state| async move { state.attach(network.as_str(), new, owner).await })
            .await
    }

    /// Sets the routes and the packet filters of an endpoint's container again. If the container has turned IPv6 off,
    /// withdraws the endpoint's IPv6 address.
    pub(crate) async fn revisit(&self, endpoint: &Endpoint) -> Result<(), AttachError> {
        self.0.executor.reroute(endpoint);
        if let [ipv4, ipv6] = &endpoint.addresses[..]
            && let Some(held) = self.0.namespaces.addresses(endpoint).await?
            && held.contains(ipv4)
            && !held.contains(ipv6)
        {
            let change = EndpointChange {
                withdrawn: Some(*ipv6),
                ..EndpointChange::default()
            };
            self.change_endpoint(&endpoint.id, change).await?;
        }
        Ok(())
    }

    /// Sets the multicast routes in the container of an endpoint. Returns false if the endpoint's interface is not up
    /// yet.
    pub(crate) async fn route_multicast(&self, endpoint: &Key) -> bool {
        match self.0.endpoints.with_id(endpoint) {
            Some(endpoint) => self.0.executor.route_new(endpoint.namespace_id, true).await,
            None => true,
        }
    }

    /// Returns the phase of an endpoint.
    pub(crate) fn phase(&self, endpoint: &Endpoint) -> Phase {
        self.0.namespaces.phase(endpoint)
    }

    /// Returns the endpoints that the CNI plugin has created in a namespace, except the gateway interface. Namespaces
    /// are compared by id, because the runtime and the engine can use different paths.
    pub(crate) fn plugged(&self, namespace: &Path) -> Vec<Endpoint> {
        let id = self.0.namespaces.id(namespace);
        let is_inside = |it: &Endpoint| id == Some(it.namespace_id) && it.interface != INTERFACE;
        self.0.endpoints.filter(|it| it.is_of(CNI) && is_inside(it))
    }

    /// Returns true if a namespace has an interface with a MAC address.
    pub(crate) fn has_interface(&self, namespace: &Path, mac: Mac) -> bool {
        self.0.namespaces.interface_with(namespace, mac).is_some()
    }

    /// Returns true if an engine has moved the interface of a reserved endpoint into a container, but has not reported
    /// that container yet.
    pub(crate) async fn is_handed_over(&self, endpoint: &Endpoint) -> bool {
        self.phase(endpoint) == Phase::Reserved
            && !self.has_interface(HOST.as_ref(), endpoint.mac())
            && (self.driver_info(endpoint).await).is_ok_and(|info| info.port.is_some())
    }

    /// Returns an error unless the path is a network namespace that this process can enter.
    pub(crate) fn check_path(&self, namespace: &Path) -> Result<(), AttachError> {
        self.0.namespaces.open(namespace).map(drop)
    }

    /// Returns the networks to which this host stays attached on behalf of an engine. See [`Controller::hold`].
    pub(crate) fn held(&self, engine: &str) -> BTreeSet<NetworkId> {
        let of_engine = self.0.held.iter().filter_map(|entry| {
            let (network, holder) = entry.key.as_str().split_once("/@")?;
            NetworkId::new(network).ok().filter(|_| holder == engine)
        });
        of_engine.collect()
    }

    /// Returns the networks that this host is attached to.
    pub(crate) fn attached(&self) -> BTreeSet<NetworkId> {
        self.0.db.networks().into_iter().collect()
    }

    /// Keeps this host attached to a network, even without endpoints. While this *hold* exists, no host can remove the
    /// network from the cluster.
    pub(crate) async fn hold(&self, engine: &str, network: &NetworkId) -> Result<(), AttachError> {
        let key = format!("{network}/@{engine}");
        let network = network.clone();
        self.run_to_end(|state| async move {
            let _lock = state.network_locks.lock(network.as_str()).await;
            let (network, driver) = state.drivers.network_with_id(&network).await?;
            state.held.unsynced().put(&key, &()).await?;
            let joined = driver.set_up(&network, &BTreeSet::new()).await;
            if joined.is_err() {
                delete(&state.held, &key).await?;
            }
            joined.map(drop)
        })
        .await
    }

    /// Reverses [`Controller::hold`].
    pub(crate) async fn unhold(
        &self,
        engine: &str,
        network: &NetworkId,
    ) -> Result<(), DetachError> {
        let key = format!("{network}/@{engine}");
        let network = network.clone();
        self.run_to_end(|state| async move {
            let _lock = state.network_locks.lock(network.as_str()).await;
            let driver = state.drivers.of(&network).await;
            let driver = driver.map_err(|error| DetachError::Other(error.into()))?;
            state.tear_down_unused(&*driver, &network, &key).await?;
            // The hold is deleted last, so that the next start repeats the teardown after a crash.
            Ok(delete(&state.held, &key).await?)
        })
        .await
    }
}

/// Returns a generated name for an endpoint whose container is unknown or has a name that the endpoint cannot use.
pub(crate) fn temporary_name(engine: &str, id: &Key) -> Name {
    let name = Name::try_from(format!("{engine}-{:.16}", id.as_str()));
    name.unwrap_or_else(|_| Name::try_from(id.to_string()).expect("hexadecimal digits"))
}

/// Returns true for a result of [`temporary_name`].
pub(super) fn is_temporary_name(engine: &str, name: &Name) -> bool {
    let rest = name.as_str().strip_prefix(engine);
    let digits = rest.and_then(|it| it.strip_prefix('-'));
    digits.is_some_and(|it| it.len() == 16 && it.bytes().all(|it| it.is_ascii_hexdigit()))
}
