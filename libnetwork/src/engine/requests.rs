//! Requests that an engine sends while it creates a network, or starts or stops a container. The engine blocks until it
//! has the answer.
//!
//! Docker's requests identify a network only by its IPv4 subnet, so an engine can have only one network per subnet. The
//! requests do not identify the container. An engine with a plugin needs only [`Reconciler::plug`] and
//! [`Reconciler::unplug`].

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use networkdb::{BoxError, NetworkId, WriteError};
use overlay_sync::Mac;
use overlay_sync::model::network::NetworkConfigError;
use tokio::time::timeout;

use super::plan::{Creation, Pool, Requested};
use super::reconciler::State;
use super::{Reconciler, Settings};
use crate::controller::{AttachError, DetachError, Endpoint, EndpointChange, PlugRequest};
use crate::dns::View;
use crate::model::addresses::{Subnets, SubnetsError};
use crate::model::endpoint::Phase;
use crate::model::networks::{Conflict, Name, NetworkDefinition, OptionsError};
use crate::store::leases::Asker;
use crate::store::{CreateError, RemovedNetwork};

/// Longest wait after the agent's start until the running containers have their addresses back. The wait must be
/// limited, because Docker does not describe its containers while it starts.
const START_MAX: Duration = Duration::from_secs(2);

/// Longest wait for a network that is being created in the cluster.
const DEFINITION_MAX: Duration = Duration::from_secs(20);

/// A network that a user is creating in the engine. Its name is not known yet.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct NetworkRequest {
    /// The network's id in the engine.
    pub id: String,
    /// The network's settings, as far as the request shows them.
    pub settings: Settings,
    /// The user has chosen the IPv4 subnet.
    pub is_subnet_given: bool,
}

/// Why a request of an engine is refused. Nothing changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The network cannot work, or gives out no addresses. The text has the reason.
    #[error("{0}")]
    Network(String),
    /// The network cannot have the subnets.
    #[error(transparent)]
    Subnets(#[from] SubnetsError),
    /// The network cannot have the options.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// The data path cannot use the network.
    #[error(transparent)]
    Config(#[from] NetworkConfigError),
    /// Another network of the cluster has some of the addresses.
    #[error(transparent)]
    Conflict(#[from] Conflict),
    /// The container gets no endpoint.
    #[error(transparent)]
    Attach(#[from] AttachError),
    /// The endpoint of an earlier container cannot be removed.
    #[error(transparent)]
    Detach(#[from] DetachError),
    /// The disk does not accept the change.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl Reconciler {
    /// Checks a network that a user is creating in the engine. The network is defined in the cluster later, as soon as
    /// the engine reports its name.
    pub async fn accept_network(&self, request: NetworkRequest) -> Result<(), RequestError> {
        let settings = &request.settings;
        let subnets = Subnets::new(settings.subnets.iter().copied())?;
        if settings.pool().is_none() {
            return Err(RequestError::Network(
                "the network needs an IPv4 subnet".to_owned(),
            ));
        }
        let name = Name::try_from("new".to_owned()).expect("a valid name");
        let store = &self.0.definitions.network_store;
        let is_defined = store.known().iter().any(|it| it.subnets == subnets);
        match store
            .check_alone(settings.draft(name, Some(subnets)).definition)
            .await
        {
            Ok(()) => {}
            // This error does not count if the cluster has a network with these subnets, because the request can be for
            // the engine's copy of that network.
            Err(CreateError::Hosts(_)) if is_defined => {}
            Err(CreateError::Options(error)) => return Err(error.into()),
            Err(CreateError::Config(error)) => return Err(error.into()),
            Err(error) => return Err(RequestError::Network(error.to_string())),
        }
        if is_defined || self.check_overlaps(&request, subnets).is_err() {
            // Read the engine again before deciding, because the overlapping network may have been created or removed a
            // moment ago.
            self.begin_creation(&mut self.state(), &request, false);
            self.settle().await;
            if let Err(error) = self.check_overlaps(&request, subnets) {
                self.state().memory.creations.remove(&request.id);
                self.0.wake.notify_one();
                return Err(error);
            }
        }
        let is_subnet_given = request.is_subnet_given;
        self.0
            .requested
            .put(&request.id, &Requested { is_subnet_given })
            .await?;
        Ok(())
    }

    /// Returns the subnets of the networks that the engine has or is creating.
    #[doc(hidden)]
    #[must_use]
    pub fn subnets(&self) -> Vec<IpNet> {
        let state = self.state();
        let present = state.networks.iter().flat_map(|it| &it.settings.subnets);
        let new = state.memory.creations.values().flat_map(|it| &it.subnets);
        present.chain(new).copied().collect()
    }

    /// Returns the networks that a user may create in the engine again, the most likely first: those that only the
    /// engine has lost, and then those that the cluster has removed.
    #[doc(hidden)]
    #[must_use]
    pub fn removed_networks(&self) -> Vec<RemovedNetwork> {
        let store = &self.0.definitions.network_store;
        let known = store.known();
        let withheld = self.withheld().into_iter().filter_map(|id| known.get(&id));
        let withheld = withheld.map(|it| RemovedNetwork::new(it.name.to_string(), it.subnets));
        withheld.chain(store.removed()).collect()
    }

    fn begin_creation(&self, state: &mut State, request: &NetworkRequest, is_accepted: bool) {
        let creation = Creation {
            subnets: request.settings.subnets.clone(),
            time: self.now(),
            is_accepted,
        };
        state.memory.creations.insert(request.id.clone(), creation);
    }

    /// Refuses subnets that overlap another network. Otherwise reserves them for the new network.
    fn check_overlaps(
        &self,
        request: &NetworkRequest,
        subnets: Subnets,
    ) -> Result<(), RequestError> {
        let mut state = self.state();
        let known = self.0.definitions.network_store.known();
        // An overlap with a bridge of this host counts only for a new network. The copy of an existing network must be
        // created regardless.
        let is_new = !known.iter().any(|it| it.subnets == subnets);
        let of_engine = state.networks.iter().filter(|it| {
            it.is_ours
                || it.is_gateway && !request.settings.internal
                || is_new && !it.is_global && !it.is_config
        });
        let of_engine = of_engine.map(|it| (format!("network {}", it.name), &it.settings.subnets));
        let accepted = state.memory.creations.values().filter(|it| it.is_accepted);
        let accepted =
            accepted.map(|it| ("a network that is being created".to_owned(), &it.subnets));
        for (other, theirs) in of_engine.chain(accepted) {
            if let Some((subnet, theirs)) = request.settings.overlap(theirs) {
                return Err(RequestError::Network(format!(
                    "{other} has the subnet {theirs}, which overlaps {subnet}"
                )));
            }
        }
        // Skip networks with equal subnets. Such a network can be this very network, which another host is creating at
        // the same time.
        for other in known.iter().filter(|other| other.subnets != subnets) {
            if let Some(conflict) = subnets.conflict_with(other) {
                return Err(conflict.into());
            }
        }
        self.begin_creation(&mut state, request, true);
        Ok(())
    }

    /// Creates the endpoint for a container that is about to start, with a free address or with `ip`. Its interface is in the
    /// namespace of the host.
    pub async fn reserve(&self, pool: IpNet, ip: Option<IpAddr>) -> Result<Endpoint, RequestError> {
        let controller = &self.0.controller;
        let network = self.network_with(pool, None).await?;
        for earlier in self.endpoints().iter().filter(|it| it.network == network) {
            // Remove an unused earlier endpoint with the wanted address. The engine may have released it while this
            // process did not run.
            let is_wanted = ip.is_some_and(|ip| earlier.has_address(ip));
            let is_starting = self.state().memory.starting.contains(&earlier.id);
            if is_wanted
                && !is_starting
                && !self.is_in_use(earlier)
                && !controller.is_handed_over(earlier).await
            {
                controller.delete_endpoint(earlier).await?;
            }
        }
        let asker = match ip {
            Some(_) => Asker::Unknown,
            None => self.find_asker(pool, &network).await,
        };
        let endpoint = controller
            .reserve(self.0.engine.name(), &network, ip, asker)
            .await?;
        self.state().memory.starting.insert(endpoint.id.clone());
        Ok(endpoint)
    }

    /// Creates an endpoint and removes it again, to see whether this host accepts containers in a network.
    #[doc(hidden)]
    pub async fn try_endpoint(&self, network: &NetworkId) -> Result<(), RequestError> {
        let controller = &self.0.controller;
        let engine = self.0.engine.name();
        // No container can have this name.
        let asker = Asker::Agent("@trial".to_owned());
        let endpoint = controller.reserve(engine, network, None, asker).await?;
        Ok(controller.delete_endpoint(&endpoint).await?)
    }

    /// Returns the network of the cluster for a subnet in the engine. Only a plugin passes the network's `name`. Waits
    /// while the network is being created.
    async fn network_with(
        &self,
        pool: IpNet,
        name: Option<&str>,
    ) -> Result<NetworkId, RequestError> {
        let mut progress = self.0.progress.subscribe();
        let wait = START_MAX.saturating_sub(self.now());
        // Wait until running containers have their addresses back. After a timeout, one of these addresses may be given
        // out again, and the running container is then reported as a fault.
        drop(timeout(wait, progress.wait_for(|it| it.has_settled)).await);
        let found = timeout(DEFINITION_MAX, async {
            loop {
                let (is_new, answer) = {
                    let state = self.state();
                    let mut creations = state.memory.creations.values();
                    let is_new = creations.any(|it| it.is_accepted && it.subnets.contains(&pool));
                    (is_new, state.pool(pool).cloned())
                };
                match (is_new, answer.or_else(|| self.unlisted(pool, name))) {
                    (true, _) | (_, Some(Pool::Pending(_)) | None) => {
                        drop(progress.changed().await);
                    }
                    (false, Some(Pool::Of(network))) => return Ok(network),
                    (false, Some(Pool::Refused(reason))) => return Err(reason),
                }
            }
        });
        let late = |_| match self.state().pools {
            Some(_) => Err("the network is not created in the cluster yet".to_owned()),
            None => Err(format!(
                "{} has not listed its networks since the agent started",
                self.0.engine.name()
            )),
        };
        found
            .await
            .unwrap_or_else(late)
            .map_err(RequestError::Network)
    }

    /// Returns the answer for a subnet that the engine has not listed. Returns `None` if the answer has to wait for the
    /// engine's list of networks.
    ///
    /// An engine starts its containers before its API answers, so the agent must answer without the list. The subnet
    /// alone does not identify the network: the container's network may have been removed, and a new network may have
    /// got the same subnet. So until the list arrives, a network is accepted only if it has the `name` that the plugin
    /// passed or, without a name, if the engine has used the network before.
    fn unlisted(&self, pool: IpNet, name: Option<&str>) -> Option<Pool> {
        let known = self.0.definitions.network_store.known();
        let mut found = known
            .iter()
            .filter(|it| it.subnets.iter().any(|it| it == pool));
        let Some(first) = found.next() else {
            let reason = format!("the cluster has no network with the subnet {pool}");
            return Some(Pool::Refused(reason));
        };
        let mut used = self.0.controller.held(self.0.engine.name());
        used.extend(self.endpoints().into_iter().map(|it| it.network));
        let is_meant = |it: &&NetworkDefinition| match name {
            Some(name) => it.local_name() == name,
            None => used.contains(&it.id()),
        };
        let meant = [first].into_iter().chain(found).find(is_meant);
        let is_listed = self.state().pools.is_some();
        let network = meant.or(is_listed.then_some(first))?;
        Some(Pool::Of(network.id()))
    }

    /// Returns the endpoint with an address in a subnet of the engine.
    #[must_use]
    pub fn endpoint_with(&self, pool: IpNet, address: IpAddr) -> Option<Endpoint> {
        let network = match self.state().pool(pool) {
            Some(Pool::Of(network)) => Some(network.clone()),
            Some(Pool::Pending(_) | Pool::Refused(_)) | None => None,
        };
        let mut endpoints = self.endpoints().into_iter();
        endpoints.find(|it| {
            it.has_address(address) && network.as_ref().is_none_or(|of| *of == it.network)
        })
    }

    /// Gives a reserved endpoint the MAC address that the user has chosen.
    pub async fn set_mac(&self, endpoint: &Endpoint, mac: Mac) -> Result<(), RequestError> {
        let change = EndpointChange {
            mac: Some(mac),
            ..EndpointChange::default()
        };
        Ok(self
            .0
            .controller
            .change_endpoint(&endpoint.id, change)
            .await?)
    }

    /// Assigns a reserved endpoint to the namespace of its container, so that the first process there can resolve
    /// names. Without this call, the endpoint is assigned only when the engine reports the container.
    pub async fn enter(&self, endpoint: &Endpoint, namespace: PathBuf) -> Result<(), RequestError> {
        let change = EndpointChange {
            namespace: Some(namespace),
            ..EndpointChange::default()
        };
        self.0
            .controller
            .change_endpoint(&endpoint.id, change)
            .await?;
        self.0.wake.notify_one();
        Ok(())
    }

    /// Routes the multicast of a container that has [entered](Self::enter). Returns false if its interface is not up yet.
    #[doc(hidden)]
    pub async fn route_multicast(&self, endpoint: &Endpoint) -> bool {
        self.0.controller.route_multicast(&endpoint.id).await
    }

    /// Frees an address after its container has stopped or left the network. Does nothing if another container has the
    /// address by now.
    pub async fn release(&self, pool: IpNet, address: IpAddr) -> Result<(), RequestError> {
        if let Some(endpoint) = self
            .endpoint_with(pool, address)
            .filter(|it| !self.is_in_use(it))
        {
            let released = (endpoint.network.clone(), address);
            self.state().memory.released.insert(released, self.now());
            self.0.controller.delete_endpoint(&endpoint).await?;
            self.0.wake.notify_one();
        }
        Ok(())
    }

    /// Connects a container to the network with the subnet `pool`, on behalf of the engine's plugin. This works even if
    /// the engine's API is blocked until this call returns.
    pub async fn plug(&self, pool: IpNet, request: PlugRequest) -> Result<Endpoint, RequestError> {
        let network = self.network_with(pool, Some(&request.plug.network)).await?;
        self.plug_into(&network, request).await
    }

    /// Does the same for the engine of a user, as far as its [rights](super::Rights) allow.
    #[doc(hidden)]
    pub async fn plug_granted(&self, request: PlugRequest) -> Result<Endpoint, RequestError> {
        let rights = self.0.engine.rights().ok_or("the engine has no grants");
        let rights = rights.map_err(|it| RequestError::Network(it.to_owned()))?;
        // No request has reported the end of a container that was killed, or that stopped while the agent was down.
        self.unplug(&request.plug.container, &request.interface)
            .await?;
        let known = self.0.definitions.network_store.known();
        let admitted = rights.admit(request, &known, self.endpoints().len());
        let (network, request) = admitted.map_err(RequestError::Network)?;
        self.plug_into(&network, request).await
    }

    /// Removes the endpoints and releases the services that the engine of a user has in networks without a grant.
    /// Returns the names of those endpoints.
    #[doc(hidden)]
    pub async fn enforce_rights(&self) -> Result<Vec<Name>, RequestError> {
        let Some(rights) = self.0.engine.rights() else {
            return Ok(Vec::new());
        };
        let mut endpoints = self.endpoints();
        endpoints.retain(|it| !rights.networks.contains(&it.network));
        for endpoint in &endpoints {
            self.0.controller.delete_endpoint(endpoint).await?;
        }
        let engine = self.0.engine.name();
        let backends = &self.0.definitions.backends;
        for key in backends.services_held_by(engine) {
            let is_in = |network: &NetworkId| key.starts_with(&format!("{network}/"));
            if !rights.networks.iter().any(is_in) {
                backends.hold_service(engine, &key, false).await?;
            }
        }
        let known = self.0.definitions.network_store.known();
        self.withdraw_claims(&rights.visible(&known)).await?;
        Ok(endpoints.into_iter().map(|it| it.name).collect())
    }

    async fn plug_into(
        &self,
        network: &NetworkId,
        mut request: PlugRequest,
    ) -> Result<Endpoint, RequestError> {
        let controller = &self.0.controller;
        if let Some(definition) = self.0.definitions.network_store.known().get(network) {
            // The engine describes the volumes of the container only after its start.
            let name = definition.name.as_str();
            let claims = self.claims_in(name);
            request.withheld = claims.doubtful(name, &request.plug.container, request.names.iter());
        }
        let endpoint = controller.plug(network.as_str(), request).await?;
        let view = {
            let mut state = self.state();
            state.memory.starting.insert(endpoint.id.clone());
            // Replace the name servers of all networks of the engine, because the container may be in any of them as
            // well.
            let replaced = state.networks.iter().flat_map(|it| &it.name_servers);
            View {
                is_pending: true,
                replaced: replaced.copied().collect(),
                ..View::default()
            }
        };
        controller.set_view(&endpoint, view).await;
        Ok(endpoint)
    }

    /// Completes the removal of a network from the cluster, when a user has removed it from the engine and is now
    /// creating another network with the same name.
    pub async fn finish_removal(&self, name: &str) -> Result<(), BoxError> {
        let known = self.0.definitions.network_store.known();
        let Some(network) = known
            .find(name)
            .filter(|it| it.swarm.is_none())
            .map(NetworkDefinition::id)
        else {
            return Ok(());
        };
        let earlier: Vec<String> = {
            let state = self.state();
            let bound = state
                .memory
                .bound
                .iter()
                .filter(|(_, (of, _))| *of == network);
            bound.map(|(id, _)| id.clone()).collect()
        };
        for id in earlier {
            self.undefine(id, network.clone()).await?;
        }
        Ok(())
    }

    /// Reverses [`Reconciler::plug`]. Does nothing if the container has no such interface.
    pub async fn unplug(&self, container: &str, interface: &str) -> Result<(), DetachError> {
        let engine = self.0.engine.name();
        let controller = &self.0.controller;
        // Mark the addresses as released first, because an outdated snapshot would bring the endpoint back.
        for endpoint in self
            .endpoints()
            .iter()
            .filter(|it| it.is_plugged_at(container, interface))
        {
            let released = endpoint
                .addresses
                .iter()
                .map(|it| ((endpoint.network.clone(), it.addr()), self.now()));
            let memory = &mut self.state().memory;
            memory.released.extend(released);
            // No plan removes it while the engine does not answer.
            memory.starting.remove(&endpoint.id);
        }
        controller.unplug(engine, container, interface).await?;
        self.0.wake.notify_one();
        Ok(())
    }

    /// Returns true if a container has the interface of an endpoint.
    fn is_in_use(&self, endpoint: &Endpoint) -> bool {
        let controller = &self.0.controller;
        controller.phase(endpoint) == Phase::Running
            && controller.has_interface(&endpoint.namespace, endpoint.mac())
    }
}
