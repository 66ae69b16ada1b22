//! Creates and removes endpoints.
//!
//! Tests: `system attach`.

use std::net::IpAddr;
use std::path::Path;

use networkdb::{Key, NetworkId};
use overlay_sync::kernel::KernelError;
use overlay_sync::kernel::host_bridge::ForwardedPort;
use overlay_sync::kernel::netns::NamespaceId;
use tokio::join;
use tokio::sync::MutexGuard;
use tracing::warn;

use super::engines::is_temporary_name;
use super::plugins::Plugged;
use super::{
    AttachError, ControllerState, DetachError, Endpoint, HOST, NewEndpoint, NoEndpoint,
    PublishedPort, Stored,
};
use crate::drivers::{Driver, Gateway, Network};
use crate::model::claims::Withheld;
use crate::model::endpoint::Owner;
use crate::store::leases::Asker;

/// The [`Owner`] of an endpoint to create, with the values that the endpoint gets from it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum NewOwner {
    Caller,
    /// An engine, with its name if that is known, and the party for which it asks.
    Engine(Option<String>, Asker),
    Plugin(Box<Plugged>),
    Host,
}

impl ControllerState {
    pub(super) async fn attach(
        &self,
        network: &str,
        mut new: NewEndpoint,
        owner: NewOwner,
    ) -> Result<Endpoint, AttachError> {
        let (network, driver) = self.drivers.network(network).await?;
        let key = format!("{}/{}", network.id, new.name);
        let _lock = self.endpoint_locks.lock(&key).await;
        let kept = self.namespaces.keep(&new.namespace);
        let namespace_id = match owner {
            NewOwner::Host => super::exposed::stand_in(&network.id),
            NewOwner::Caller | NewOwner::Engine(..) | NewOwner::Plugin(_) => {
                self.namespaces.open(&new.namespace)?
            }
        };
        match self.endpoints.get(&key) {
            Some(Stored::Attached(existing)) => {
                let is_same = existing.is_in(&namespace_id);
                let is_connected = is_same && driver.is_connected(&network, &existing).await?;
                if is_connected && PublishedPort::fulfil(&existing.ports, &new.ports) {
                    return Ok(existing);
                }
                if is_connected || !is_same && self.namespaces.is_running(&existing) {
                    return Err(exists(existing));
                }
                // The existing endpoint is stale, so remove it. Its namespace id may still match, because a new
                // namespace can reuse the inode number of an old namespace.
                self.remove(&*driver, &existing).await?;
            }
            // The reconciler has not removed this incomplete endpoint yet.
            Some(Stored::Incomplete(left)) => {
                driver.disconnect(&network.id, &left).await?;
                self.release(&*driver, &network.id, &left).await?;
            }
            None => {}
        }
        if !matches!(owner, NewOwner::Engine(..) | NewOwner::Host) {
            self.check_namespace((&network, &*driver), &new.namespace, &namespace_id)
                .await?;
        }
        self.remove_ended(&new.ports).await?;
        let plugged = matches!(owner, NewOwner::Plugin(_)).then_some(&namespace_id);
        self.check_ports((&network, &*driver), &new.ports, plugged)?;
        self.choose_ports(&mut new.ports)?;
        let ip = new.ip;
        let mut endpoint = self.new_endpoint(&network, new, namespace_id, owner.clone());
        let asker = match owner {
            NewOwner::Engine(_, asker) => asker,
            NewOwner::Caller | NewOwner::Plugin(_) | NewOwner::Host => asker_of(&endpoint),
        };
        endpoint.uses_gateway = matches!(endpoint.owner(), Owner::Caller | Owner::Plugin(_))
            && needs_gateway(&network, &*driver);
        self.executor.keep(&endpoint.id, kept);
        let as_asked = endpoint.clone();
        // Give the endpoint an address and its interfaces, store it and announce it.
        let established = async {
            let place = (&network, &*driver);
            self.connect(place, &mut endpoint, (ip, &asker)).await?;
            self.complete(&*driver, &endpoint).await
        };
        let (joined, ()) = join!(established, self.names.open_queries(&network, &as_asked));
        match joined {
            Ok(()) => {
                join!(
                    self.names.follow_network(&network, &driver),
                    self.names.update_scope(&endpoint)
                );
                Ok(endpoint)
            }
            Err(error) => {
                // An error of this cleanup is ignored, because the reconciler removes any leftovers.
                drop(self.remove(&*driver, &endpoint).await);
                Err(error)
            }
        }
    }

    /// Returns an endpoint without addresses and interfaces.
    pub(super) fn new_endpoint(
        &self,
        network: &Network,
        new: NewEndpoint,
        namespace_id: NamespaceId,
        owner: NewOwner,
    ) -> Endpoint {
        let mut endpoint = Endpoint {
            id: self.new_id(&format!("{}/{}", network.id, new.name)),
            network: network.id.clone(),
            name: new.name,
            aliases: new.aliases,
            other_names: Vec::new(),
            addresses: Vec::new(),
            mac: new.mac,
            interface: String::new(),
            ports: new.ports,
            namespace: new.namespace,
            namespace_id,
            uses_gateway: false,
            member: None,
            is_serving: false,
            unserved: std::collections::BTreeSet::new(),
            is_starting: new.is_for_engine,
            is_of_engine: false,
            engine: None,
            plug: None,
            listed_ports: std::collections::BTreeSet::new(),
            is_exposed: false,
            claimed: None,
            withheld: Withheld::default(),
        };
        match owner {
            NewOwner::Caller => {}
            NewOwner::Host => endpoint.is_exposed = true,
            NewOwner::Engine(name, _) => {
                endpoint.is_of_engine = true;
                endpoint.engine = name;
            }
            NewOwner::Plugin(plugged) => plugged.complete(&mut endpoint),
        }
        endpoint
    }

    /// Checks that the namespace suits the network. A network of the host driver requires the host's namespace, and all
    /// other networks refuse that namespace.
    pub(super) async fn check_namespace(
        &self,
        (network, driver): (&Network, &dyn Driver),
        path: &Path,
        id: &NamespaceId,
    ) -> Result<(), AttachError> {
        let host = self.namespaces.open(HOST.as_ref())?;
        match (host == *id, driver.is_host()) {
            (true, false) => Err(AttachError::HostNamespace(path.to_owned())),
            (false, true) => Err(AttachError::OwnNamespace(path.to_owned())),
            (true, true) => Ok(()),
            (false, false) => self.check_other_networks(network, id).await,
        }
    }

    /// Refuses a container that is already in this network, or in another network whose subnets overlap this network's.
    async fn check_other_networks(
        &self,
        network: &Network,
        container: &NamespaceId,
    ) -> Result<(), AttachError> {
        let others = self.endpoints.filter(|other| other.is_in(container));
        for other in others {
            if other.network == network.id {
                return Err(AttachError::Attached(other.name));
            }
            let Ok((other, _)) = self.drivers.network_with_id(&other.network).await else {
                continue;
            };
            let subnets = network.subnets.zip(other.subnets);
            let overlap = subnets.and_then(|(one, other)| one.overlap(other));
            if let Some((subnet, theirs)) = overlap {
                let name = other.name;
                return Err(AttachError::Overlap {
                    subnet,
                    theirs,
                    name,
                });
            }
        }
        Ok(())
    }

    /// Stores and announces an endpoint that has its interface, and connects its container to the outside.
    pub(super) async fn complete(
        &self,
        driver: &dyn Driver,
        endpoint: &Endpoint,
    ) -> Result<(), AttachError> {
        {
            // Hold the lock until the endpoint is stored. Before that, the gateway interface looks unused, and another
            // task could remove it.
            let container = endpoint.container();
            let _lock = self.gateway_locks.lock(container.as_str()).await;
            if endpoint.uses_gateway {
                self.connect_gateway(endpoint).await?;
            }
            let attached = Stored::Attached(endpoint.clone());
            self.endpoints.set(&endpoint.key(), attached).await?;
        }
        driver.announce(endpoint).await?;
        self.update_ports(endpoint).await
    }

    /// Gives an address and an interface to a new endpoint. The endpoint stays incomplete until the caller stores it.
    pub(super) async fn connect(
        &self,
        (network, driver): (&Network, &dyn Driver),
        endpoint: &mut Endpoint,
        wanted: (Option<IpAddr>, &Asker),
    ) -> Result<(), AttachError> {
        self.assign((network, driver), endpoint, wanted).await?;
        endpoint.interface = self.namespaces.connect(driver, network, endpoint).await?;
        Ok(())
    }

    /// Gives an address to a new endpoint. The endpoint stays incomplete until the caller stores it.
    pub(super) async fn assign(
        &self,
        (network, driver): (&Network, &dyn Driver),
        endpoint: &mut Endpoint,
        (ip, asker): (Option<IpAddr>, &Asker),
    ) -> Result<(), AttachError> {
        {
            let _lock = self.network_locks.lock(network.id.as_str()).await;
            // Look the network up again, because it may have been removed before the lock was taken. The write below
            // then marks the network as in use.
            self.drivers.network_with_id(&network.id).await?;
            self.endpoints.begin(&endpoint.key(), &endpoint.id).await?;
            // Refused ports are ignored here, because they belong to other containers.
            self.set_up(driver, network).await?;
        }
        endpoint.addresses = match driver.assign(network, &endpoint.id, asker, ip).await? {
            Some(addresses) => addresses,
            None => self.networks.assign(network, &endpoint.id, ip).await?,
        };
        match endpoint.mac {
            None => endpoint.mac = driver.other_mac(endpoint),
            // A running container that is reconnected asks for the default MAC address, which it already has.
            Some(mac) if mac == endpoint.usual_mac() => {}
            Some(_) => driver.keep_mac(endpoint).await?,
        }
        Ok(())
    }

    /// Updates the port forwarding of all containers that use the same gateway as `endpoint`. Does nothing if
    /// `endpoint` has no published ports.
    pub(super) async fn update_ports(&self, endpoint: &Endpoint) -> Result<(), AttachError> {
        if endpoint.ports.is_empty() {
            return Ok(());
        }
        let (network, driver) = match endpoint.uses_gateway {
            true => self.gateway_network().await?,
            false => self.drivers.network_with_id(&endpoint.network).await?,
        };
        let _lock = self.network_locks.lock(network.id.as_str()).await;
        let refused = self.set_up(&*driver, &network).await?;
        let is_own = |(port, _): &(ForwardedPort, KernelError)| endpoint.has_port(port);
        match refused.into_iter().find(is_own) {
            Some((_, error)) => Err(error.into()),
            None => Ok(()),
        }
    }

    pub(super) async fn detach(&self, network: String, name: String) -> Result<(), DetachError> {
        let found = self.drivers.network(&network).await;
        let Ok((found, driver)) = found else {
            return Err(NoEndpoint { network, name }.into());
        };
        let key = format!("{}/{name}", found.id);
        let _lock = self.endpoint_locks.lock(&key).await;
        match self.endpoints.get(&key) {
            Some(Stored::Attached(endpoint)) => self.remove(&*driver, &endpoint).await,
            Some(Stored::Incomplete(_)) | None => Err(NoEndpoint { network, name }.into()),
        }
    }

    /// Removes an endpoint, and the interface to the outside if the container no longer needs it.
    pub(super) async fn remove(
        &self,
        driver: &dyn Driver,
        endpoint: &Endpoint,
    ) -> Result<(), DetachError> {
        let key = endpoint.key();
        let id = &endpoint.id;
        self.endpoints.begin(&key, id).await?;
        // An engine names its container only after the request for the address, and can rename it.
        if let Some(name) = asker_of(endpoint).name() {
            driver.set_holder(endpoint, name).await?;
        }
        if let Err(error) = self.update_ports(endpoint).await {
            // The reconciler retries the update.
            warn!(endpoint = %endpoint.name, %error, "cannot stop forwarding the ports of a container");
        }
        self.names.update_scope(endpoint).await;
        self.executor.keep(id, None);
        let cleared = self.clear(driver, &endpoint.network, &key, id);
        if !endpoint.uses_gateway {
            return cleared.await;
        }
        let container = endpoint.container();
        if driver.is_encrypted(&endpoint.network) {
            // Remove the gateway interface first. Otherwise traffic for the encrypted network would briefly take the
            // default route.
            let disconnected = self.disconnect_gateway(&container).await;
            return cleared.await.and(disconnected);
        }
        // The kernel takes about 30 ms to remove an interface, and can remove two in parallel. So remove both at once.
        let (cleared, disconnected) = join!(cleared, self.disconnect_gateway(&container));
        cleared.and(disconnected)
    }

    /// Removes an incomplete endpoint. If it was the network's last endpoint, also tears the network down.
    pub(super) async fn clear(
        &self,
        driver: &dyn Driver,
        network: &NetworkId,
        key: &str,
        id: &Key,
    ) -> Result<(), DetachError> {
        driver.disconnect(network, id).await?;
        self.release(driver, network, id).await?;
        let _lock = self.network_locks.lock(network.as_str()).await;
        self.tear_down_unused(driver, network, key).await?;
        // The record is removed last, so that the next start repeats all steps after a crash.
        self.endpoints.remove(key).await?;
        Ok(())
    }

    /// Frees `key` by removing the incomplete endpoint that has it. Fails if an attached endpoint has the key. The
    /// caller holds the lock of the key.
    pub(super) async fn free_key(
        &self,
        driver: &dyn Driver,
        network: &NetworkId,
        key: &str,
    ) -> Result<(), AttachError> {
        match self.endpoints.get(key) {
            Some(Stored::Attached(existing)) => Err(exists(existing)),
            Some(Stored::Incomplete(left)) => Ok(self.clear(driver, network, key, &left).await?),
            None => Ok(()),
        }
    }

    /// Frees the addresses of an endpoint.
    pub(super) async fn release(
        &self,
        driver: &dyn Driver,
        network: &NetworkId,
        id: &Key,
    ) -> Result<(), DetachError> {
        driver.release(network, id).await?;
        self.networks.release(network, id).await?;
        Ok(())
    }

    /// Returns the present state of an endpoint, which may have been renamed, with its lock. Returns `None` if it was removed.
    pub(super) async fn lock_current(&self, id: &Key) -> Option<(Endpoint, MutexGuard<'_, ()>)> {
        loop {
            let key = self.endpoints.with_id(id)?.key();
            let lock = self.endpoint_locks.lock(&key).await;
            let current = self.endpoints.with_id(id)?;
            if current.key() == key {
                return Some((current, lock));
            }
        }
    }

    /// Removes an endpoint. Does nothing if it was removed.
    pub(super) async fn delete_endpoint(&self, id: &Key) -> Result<(), DetachError> {
        let Some((endpoint, _lock)) = self.lock_current(id).await else {
            return Ok(());
        };
        let driver = self.drivers.of(&endpoint.network).await;
        let driver = driver.map_err(|error| DetachError::Other(error.into()))?;
        self.remove(&*driver, &endpoint).await
    }

    /// Tears down the driver's devices for a network of the cluster, unless an endpoint or a holder other than
    /// `leaving` still uses the network. The caller holds the lock of the network.
    pub(super) async fn tear_down_unused(
        &self,
        driver: &dyn Driver,
        network: &NetworkId,
        leaving: &str,
    ) -> Result<(), DetachError> {
        let holders = self.held.prefix(&format!("{network}/"));
        let holders = holders.map(|entry| entry.key.to_string());
        let mut users = holders.chain(self.endpoints.keys_in(network));
        let is_unused = users.all(|key| key == leaving);
        drop(users);
        if is_unused && self.networks.find(network.as_str()).is_none() {
            driver.tear_down(network).await?;
        }
        Ok(())
    }
}

/// Returns the error for a request that an existing endpoint is in the way of.
pub(super) fn exists(endpoint: Endpoint) -> AttachError {
    AttachError::Exists {
        name: endpoint.name,
        namespace: endpoint.namespace,
    }
}

/// Returns the party to which the address of an endpoint returns. The containers of a user have names of their own.
pub(super) fn asker_of(endpoint: &Endpoint) -> Asker {
    let name = &endpoint.name;
    match (endpoint.owner(), endpoint.user()) {
        (Owner::Host, _) => Asker::Agent(name.to_string()),
        (Owner::Engine(engine), _) if is_temporary_name(engine, name) => Asker::Unknown,
        (_, Some(user)) => Asker::Container(format!("{user}/{name}")),
        (_, None) => Asker::Container(name.to_string()),
    }
}

/// Returns true if the containers of a network reach the outside through the gateway network.
pub(super) fn needs_gateway(network: &Network, driver: &dyn Driver) -> bool {
    driver.gateway() == Gateway::Shared && !network.internal
}
