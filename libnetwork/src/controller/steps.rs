//! The steps of [`Controller::attach`] and [`Controller::detach`], one by one.

use std::path::PathBuf;

use ipnet::IpNet;
use overlay_sync::Mac;

use super::attach::{asker_of, exists, needs_gateway};
use super::{
    AttachError, Controller, ControllerState, DetachError, Endpoint, HOST, NewEndpoint, NewOwner,
    NoEndpoint, PublishedPort, Stored,
};
use crate::Sandbox;
use crate::drivers::port_name;
use crate::model::networks::Name;

/// Properties of an endpoint that its driver has set.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct DriverInfo {
    /// Name of the driver.
    pub driver: String,
    /// MAC address of the endpoint.
    pub mac: Mac,
    /// The endpoint's addresses, with their prefix lengths.
    pub addresses: Vec<IpNet>,
    /// Name of its interface in the sandbox, `None` while no sandbox has joined.
    pub interface: Option<String>,
    /// Name of the other end of that interface, `None` if there is none.
    pub port: Option<String>,
    /// Ports of the host that lead to the sandbox.
    pub published: Vec<PublishedPort>,
}

impl Controller {
    /// Creates an endpoint with an address in a network, which is given by id or name.
    ///
    /// The endpoint is stored on disk. It exists until it is deleted, or until the sandbox that has
    /// [joined](Self::join) the endpoint is destroyed.
    pub async fn create_endpoint(
        &self,
        network: &str,
        name: Name,
    ) -> Result<Endpoint, AttachError> {
        let network = network.to_owned();
        self.run_to_end(|state| async move { state.create_endpoint(&network, name).await })
            .await
    }

    /// Gives the interface of an endpoint to a sandbox, and returns the changed endpoint. An endpoint has one sandbox at a time.
    pub async fn join(
        &self,
        endpoint: &Endpoint,
        sandbox: &Sandbox,
    ) -> Result<Endpoint, AttachError> {
        let endpoint = endpoint.clone();
        let path = sandbox.key();
        self.run_to_end(|state| async move { state.enter(&endpoint, path).await })
            .await
    }

    /// Reverses [`Controller::join`]. The endpoint keeps its address. Does nothing if it has no sandbox.
    pub async fn leave(&self, endpoint: &Endpoint) -> Result<(), DetachError> {
        let endpoint = endpoint.clone();
        self.run_to_end(|state| async move {
            let current = state.lock_current(&endpoint.id).await;
            let (current, _lock) = current.ok_or_else(|| missing(&endpoint))?;
            let left = state.leave(&current).await;
            left.map_err(|error| DetachError::Other(error.into()))
        })
        .await
    }

    /// Removes an endpoint with its interface, and frees its address. Does nothing if it was removed.
    pub async fn delete_endpoint(&self, endpoint: &Endpoint) -> Result<(), DetachError> {
        let id = endpoint.id.clone();
        self.run_to_end(|state| async move { state.delete_endpoint(&id).await })
            .await
    }

    /// Returns the present properties of an endpoint.
    pub async fn driver_info(&self, endpoint: &Endpoint) -> Result<DriverInfo, AttachError> {
        let current = self.0.endpoints.with_id(&endpoint.id);
        let current = current.ok_or_else(|| missing(endpoint))?;
        let (network, driver) = self.0.drivers.network_with_id(&current.network).await?;
        Ok(DriverInfo {
            port: driver.ports(&network).await?.take(&port_name(&current.id)),
            driver: network.driver,
            mac: current.mac(),
            addresses: current.addresses,
            interface: Some(current.interface).filter(|name| !name.is_empty()),
            published: current.ports,
        })
    }
}

impl ControllerState {
    async fn create_endpoint(&self, network: &str, name: Name) -> Result<Endpoint, AttachError> {
        let (network, driver) = self.drivers.network(network).await?;
        let key = format!("{}/{name}", network.id);
        let _lock = self.endpoint_locks.lock(&key).await;
        self.free_key(&*driver, &network.id, &key).await?;
        let new = NewEndpoint::new(name, HOST.into());
        let host = self.namespaces.open(HOST.as_ref())?;
        let mut endpoint = self.new_endpoint(&network, new, host, NewOwner::Caller);
        endpoint.is_starting = true;
        let asker = asker_of(&endpoint);
        let created = async {
            self.assign((&network, &*driver), &mut endpoint, (None, &asker))
                .await?;
            let stored = Stored::Attached(endpoint.clone());
            Ok(self.endpoints.set(&key, stored).await?)
        };
        if let Err(error) = created.await {
            // An error of this cleanup is ignored, because the reconciler removes any leftovers.
            drop(self.remove(&*driver, &endpoint).await);
            return Err(error);
        }
        Ok(endpoint)
    }

    /// Connects an endpoint without a container to a namespace.
    async fn enter(
        &self,
        endpoint: &Endpoint,
        namespace: PathBuf,
    ) -> Result<Endpoint, AttachError> {
        let current = self.lock_current(&endpoint.id).await;
        let (mut endpoint, _lock) = current.ok_or_else(|| missing(endpoint))?;
        if !endpoint.is_starting || endpoint.is_of_engine {
            return Err(exists(endpoint));
        }
        let (network, driver) = self.drivers.network_with_id(&endpoint.network).await?;
        let id = self.namespaces.open(&namespace)?;
        self.check_namespace((&network, &*driver), &namespace, &id)
            .await?;
        endpoint.namespace = namespace;
        endpoint.namespace_id = id;
        endpoint.is_starting = false;
        endpoint.uses_gateway = needs_gateway(&network, &*driver);
        let joined = async {
            // Mark the endpoint as incomplete, so that after a crash the next start removes it with its interface.
            self.endpoints.begin(&endpoint.key(), &endpoint.id).await?;
            let connected = self.namespaces.connect(&*driver, &network, &endpoint);
            endpoint.interface = connected.await?;
            self.complete(&*driver, &endpoint).await
        };
        if let Err(error) = joined.await {
            self.leave(&endpoint).await?;
            return Err(error);
        }
        self.names.open_queries(&network, &endpoint).await;
        self.names.follow_network(&network, &driver).await;
        self.names.update_scope(&endpoint).await;
        Ok(endpoint)
    }

    /// Takes the interface of an endpoint from its container. The caller holds the lock of the endpoint.
    async fn leave(&self, endpoint: &Endpoint) -> Result<(), AttachError> {
        let driver = self.drivers.of(&endpoint.network).await?;
        driver.disconnect(&endpoint.network, &endpoint.id).await?;
        let left = Endpoint {
            namespace: HOST.into(),
            namespace_id: self.namespaces.open(HOST.as_ref())?,
            is_starting: true,
            interface: String::new(),
            ports: Vec::new(),
            uses_gateway: false,
            ..endpoint.clone()
        };
        self.endpoints
            .set(&endpoint.key(), Stored::Attached(left))
            .await?;
        self.update_ports(endpoint).await?;
        self.names.update_scope(endpoint).await;
        Ok(self.disconnect_gateway(&endpoint.container()).await?)
    }
}

fn missing(endpoint: &Endpoint) -> DetachError {
    let network = endpoint.network.to_string();
    let name = endpoint.name.to_string();
    NoEndpoint { network, name }.into()
}
