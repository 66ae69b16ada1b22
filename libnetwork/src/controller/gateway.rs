//! The gateway network: a local bridge for containers whose own networks have no route to the outside.
//!
//! Such a container gets a second interface when it is attached to its first network, as in Docker's overlay networks.
//! The default route and the published ports use this gateway interface. The interface is an ordinary endpoint, but is
//! hidden from lists. It is removed when no other endpoint of the container needs it any more.

use std::net::Ipv6Addr;
use std::sync::Arc;

use ipnet::Ipv6Net;
use overlay_sync::kernel::host_addresses;
use overlay_sync::relay::is_inner;

use super::attach::NewOwner;
use super::{
    AttachError, ControllerState, DetachError, Endpoint, GATEWAY, NewEndpoint, NewNetwork, Stored,
};
use crate::controller::CreateError;
use crate::drivers::{Driver, Gateway, Network, port_name};
use crate::model::addresses::Subnets;
use crate::model::networks::Name;
use crate::store::leases::Asker;

/// Private IPv6 subnet (RFC 4193) of the gateway network. It is behind NAT, so all hosts can use the same subnet.
const IPV6: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfd6e, 0x9c41, 0x27d3, 0, 0, 0, 0, 0), 64);

/// Name of the gateway interface in a container whose engine names the other interfaces.
pub(super) const INTERFACE: &str = "gw0";

impl ControllerState {
    /// Adds an IPv6 subnet to a new gateway network if this host reaches the cluster over IPv6. Such a host may have no
    /// IPv4 route to the outside.
    pub(super) fn add_gateway_subnet(&self, network: &Name, subnets: Subnets) -> Subnets {
        let own = self.db.advertised_addr().ip();
        let lacks_ipv4 = || {
            let mut all = host_addresses::list().unwrap_or_default().into_iter();
            !all.any(|it| it.has_default_route && it.net.addr().is_ipv4())
        };
        let is_needed =
            network.as_str() == GATEWAY && (own.is_ipv6() || is_inner(own) && lacks_ipv4());
        let both = Subnets::new(subnets.iter().chain([IPV6.into()]));
        both.ok().filter(|_| is_needed).unwrap_or(subnets)
    }

    /// Returns the gateway network with its driver. Creates it when it is needed for the first time.
    pub(super) async fn gateway_network(&self) -> Result<(Network, Arc<dyn Driver>), AttachError> {
        if self.networks.find(GATEWAY).is_none() {
            let name = Name::try_from(GATEWAY.to_owned()).expect("a valid name");
            let driver = self.drivers.with_gateway(Gateway::Own);
            let driver = driver.ok_or(AttachError::NoGateway)?;
            let new = NewNetwork {
                icc: false,
                ..NewNetwork::new(driver.name(), name)
            };
            match self.create_network(new).await {
                Ok(_) | Err(CreateError::Exists(_)) => {}
                Err(error) => return Err(AttachError::Gateway(Box::new(error))),
            }
        }
        self.drivers.network(GATEWAY).await
    }

    /// Gives a container an interface in the gateway network, unless it has one. The caller holds the container's lock.
    pub(super) async fn connect_gateway(&self, container: &Endpoint) -> Result<(), AttachError> {
        let (network, driver) = self.gateway_network().await?;
        let id = &network.id;
        let name = container.container();
        let key = format!("{id}/{name}");
        match self.endpoints.get(&key) {
            Some(Stored::Attached(held))
                if driver.ports(&network).await?.contains(&port_name(&held.id)) =>
            {
                return Ok(());
            }
            // The entry is stale, so remove it. It can belong to an exited container whose namespace had the same inode
            // number.
            Some(Stored::Attached(Endpoint { id: held, .. }) | Stored::Incomplete(held)) => {
                self.endpoints.begin(&key, &held).await?;
                self.clear(&*driver, id, &key, &held).await?;
            }
            None => {}
        }
        // The gateway endpoint copies only the namespace and the engine. Services, checks and labels belong to the
        // container's other endpoints.
        let new = NewEndpoint::new(name, container.namespace.clone());
        let mut endpoint = Endpoint {
            interface: container.plug.as_ref().map_or("", |_| INTERFACE).to_owned(),
            is_of_engine: container.is_of_engine,
            is_starting: container.is_starting,
            engine: container.engine.clone(),
            plug: container.plug.clone(),
            ..self.new_endpoint(&network, new, container.namespace_id, NewOwner::Caller)
        };
        let of = (&network, &*driver);
        match self
            .connect(of, &mut endpoint, (None, &Asker::Unknown))
            .await
        {
            Ok(()) => {
                let attached = Stored::Attached(endpoint);
                self.endpoints.set(&key, attached).await?;
                Ok(())
            }
            Err(error) => {
                // An error of this cleanup is ignored, because the reconciler removes any leftovers.
                drop(self.clear(&*driver, id, &key, &endpoint.id).await);
                Err(error)
            }
        }
    }

    /// Recreates the gateway interface and the published ports of a container that lacks them. This happens when an
    /// endpoint moves to another namespace after a backup was restored.
    pub(super) async fn restore_gateway(&self, container: &Endpoint) -> Result<(), AttachError> {
        let name = container.container();
        let key = self
            .networks
            .find(GATEWAY)
            .map(|it| format!("{}/{name}", it.id));
        if !container.uses_gateway || key.is_some_and(|it| self.endpoints.get(&it).is_some()) {
            return Ok(());
        }
        {
            let _lock = self.gateway_locks.lock(name.as_str()).await;
            self.connect_gateway(container).await?;
        }
        self.update_ports(container).await
    }

    /// Removes a container's gateway interface, unless another endpoint of the container still needs it.
    pub(super) async fn disconnect_gateway(&self, container: &Name) -> Result<(), DetachError> {
        let _lock = self.gateway_locks.lock(container.as_str()).await;
        let Ok((network, driver)) = self.drivers.network(GATEWAY).await else {
            return Ok(());
        };
        let key = format!("{}/{container}", network.id);
        match self.endpoints.get(&key) {
            Some(Stored::Attached(endpoint)) if !self.needs_gateway(&endpoint) => {
                self.endpoints.begin(&key, &endpoint.id).await?;
                let network = &network.id;
                let id = &endpoint.id;
                self.clear(&*driver, network, &key, id).await
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns true if any endpoint of the same container still needs the gateway endpoint `endpoint`.
    pub(super) fn needs_gateway(&self, endpoint: &Endpoint) -> bool {
        let container = &endpoint.namespace_id;
        self.endpoints
            .any(|it| it.uses_gateway && it.is_in(container))
    }
}
