//! Exposed networks: networks of the cluster that programs on the host itself can reach.
//!
//! The host has an endpoint in each exposed network. That endpoint is stored and repaired like the endpoint of a
//! container. The host's name server for the network listens on the network's gateway address, and does not forward
//! queries.
//!
//! The endpoint has the id of a namespace that does not exist, so it outlives a reboot.
//!
//! Tests: `networks/multicast.bats`.

use std::net::IpAddr;

use networkdb::{BoxError, NetworkId};
use overlay_sync::kernel::exposed;
use overlay_sync::kernel::netns::NamespaceId;
use overlay_sync::shim::Entry;
use sha2::{Digest as _, Sha256};

use super::names::{Names, key_of};
use super::{
    AttachError, Controller, ControllerState, DetachError, Endpoint, HOST, NAMES, NewEndpoint,
    NewOwner,
};
use crate::dns::Scope;
use crate::drivers::{Network, blocking, port_name};
use crate::fault::{Subject, codes};
use crate::model::endpoint::EXPOSED_NAME;
use crate::model::networks::Name;

/// A network that the programs of this host use.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Exposure {
    /// Name of the network.
    pub network: Name,
    /// The endpoint of this host.
    pub endpoint: Endpoint,
    /// The server that knows the names in `NETWORK.internal`.
    pub name_server: IpAddr,
}

/// Returns a synthetic namespace id for the host's endpoint in a network. Name servers are keyed by namespace id, so
/// each exposed network gets its own.
pub(super) fn stand_in(network: &NetworkId) -> NamespaceId {
    let hash = Sha256::digest(network.as_str());
    NamespaceId::stand_in(hash.first_chunk().copied().map_or(0, u64::from_be_bytes))
}

impl Controller {
    /// Lets the programs of this host use a network of the cluster, which is given by id or name. Idempotent.
    #[doc(hidden)]
    pub async fn expose(&self, network: &str) -> Result<Exposure, AttachError> {
        let network = network.to_owned();
        self.run_to_end(|state| async move { state.expose(&network).await })
            .await
    }

    /// Returns the address of the name server for an endpoint, which belongs to a container or to the host.
    #[doc(hidden)]
    pub async fn server_for(&self, endpoint: &Endpoint) -> Option<IpAddr> {
        if !endpoint.is_exposed {
            return self.name_server(endpoint).map(IpAddr::V4);
        }
        let driver = self.0.drivers.of(&endpoint.network).await.ok()?;
        Some(driver.inner_gateway(&endpoint.network).await.ok()??.1)
    }

    /// Reverses [`Controller::expose`]. Does nothing if the network is not exposed.
    #[doc(hidden)]
    pub async fn unexpose(&self, network: &NetworkId) -> Result<(), DetachError> {
        let is_exposed = |it: &Endpoint| it.is_exposed && it.network == *network;
        for endpoint in self.0.endpoints.filter(is_exposed) {
            let namespace = async {
                let driver = self.0.drivers.of(network).await.ok()?;
                driver.inner_gateway(network).await.ok()?
            };
            let namespace = namespace.await;
            self.delete_endpoint(&endpoint).await?;
            if let Some((namespace, _)) = namespace {
                // This fails if the network's namespace is gone. Leftover rules are harmless, because they match no
                // port.
                drop(self.0.namespaces.release_host(namespace).await);
            }
        }
        Ok(())
    }
}

impl ControllerState {
    async fn expose(&self, network: &str) -> Result<Exposure, AttachError> {
        let (network, driver) = self.drivers.network(network).await?;
        let name = &network.name;
        if driver.name() != "overlay" {
            return Err(AttachError::Request(format!(
                "network {name} is not a network of the cluster"
            )));
        }
        let interface = exposed::interface_name(name.as_str(), &network.id);
        let routes = self.namespaces.host_routes().await?;
        let is_inside = |net| {
            network
                .subnets
                .is_some_and(|all| all.iter().any(|it| it.contains(net)))
        };
        if let Some(route) = routes
            .iter()
            .find(|it| it.interface != interface && is_inside(&it.net))
        {
            return Err(AttachError::Request(format!(
                "this host has a route to {} through {}, which overlaps network {name}",
                route.net, route.interface
            )));
        }
        let new = NewEndpoint::new(
            EXPOSED_NAME.to_owned().try_into().expect("a valid name"),
            HOST.into(),
        );
        let endpoint = self
            .attach(network.id.as_str(), new, NewOwner::Host)
            .await?;
        self.names.serve_host(&network, &endpoint, true).await;
        let gateway = driver.inner_gateway(&network.id).await?;
        let (_, name_server) = gateway
            .ok_or_else(|| AttachError::Request(format!("network {name} has no gateway")))?;
        Ok(Exposure {
            network: network.name,
            endpoint,
            name_server,
        })
    }
}

impl Names {
    /// Repairs the host's interface and name server in an exposed network. If `renew` is true, also reopens the
    /// server's sockets. That is needed if the network's namespace may have been replaced.
    pub(super) async fn serve_host(&self, network: &Network, endpoint: &Endpoint, renew: bool) {
        // An endpoint without an interface is still being created, so there is nothing to repair.
        if endpoint.interface.is_empty() {
            return;
        }
        let served = self.try_serve_host(network, endpoint, renew).await;
        let name = network.name.to_string();
        let fault = served
            .err()
            .map(|it| codes::host_without_names(&name, it).of(Subject::Network(name)));
        self.faults
            .set(NAMES, &format!("names/{}", endpoint.id), fault);
    }

    async fn try_serve_host(
        &self,
        network: &Network,
        endpoint: &Endpoint,
        renew: bool,
    ) -> Result<(), BoxError> {
        let shim = self.shim.clone().ok_or("no shim runs")?;
        let driver = self.drivers.of(&network.id).await?;
        let (namespace, gateway) = driver
            .inner_gateway(&network.id)
            .await?
            .ok_or("it has no gateway")?;
        let key = key_of(&endpoint.namespace_id);
        let _lock = self.locks.lock(&key).await;
        let network = network.clone();
        let endpoint = endpoint.clone();
        blocking(move || {
            exposed::configure(&endpoint.interface, &endpoint.addresses)?;
            let port = port_name(&endpoint.id);
            exposed::guard(&namespace, Some(&port), &endpoint.addresses)?;
            let is_open = shim.text(&key).is_some();
            if renew || !is_open {
                match exposed::open_name_server(&namespace, gateway) {
                    Ok((udp, tcp)) => shim.put(Entry {
                        text: Scope {
                            is_internal: true,
                            networks: vec![network.id],
                        }
                        .to_string(),
                        descriptors: vec![udp.into(), tcp.into()],
                        key,
                    }),
                    Err(error) if is_open && error.kind() == std::io::ErrorKind::AddrInUse => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Ok(exposed::announce_name_server(
                &endpoint.interface,
                gateway,
                network.name.as_str(),
                renew || !is_open,
            )?)
        })
        .await
    }
}
