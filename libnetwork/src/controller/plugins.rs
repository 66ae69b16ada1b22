//! Endpoints for engines that call a plugin, as Podman and the runtimes of CNI do.
//!
//! Such an engine creates only the namespace. So the controller configures the interface, connects the container to the outside,
//! forwards its ports and removes the endpoint when the namespace ends.
//!
//! If the agent does not answer, the plugin leaves a note in `/run/networkdb/unplugged`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use networkdb::NetworkId;
use overlay_sync::Mac;

use super::{
    AttachError, Controller, ControllerState, DetachError, Endpoint, NewEndpoint, NewOwner, Plug,
    PublishedPort, gateway, temporary_name,
};
use crate::drivers::{Network, blocking, open};
use crate::model::claims::Withheld;
use crate::model::endpoint::split_names;
use crate::model::networks::Name;
use crate::model::services::access::Claimed;
use crate::model::services::{Member, excerpt, read_labels};

/// Longest name of an interface, in bytes.
const INTERFACE_MAX: usize = 15;

/// The request of an engine's plugin for an endpoint.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct PlugRequest {
    /// The container.
    pub plug: Plug,
    /// The container's network namespace.
    pub namespace: PathBuf,
    /// Name of its new interface.
    pub interface: String,
    /// The container's name, followed by its aliases.
    pub names: Vec<String>,
    /// Fixed addresses, at most one of each family. By default the host chooses them.
    pub ips: Vec<IpAddr>,
    /// A fixed MAC address.
    pub mac: Option<Mac>,
    /// The container's published ports. They have no effect in an internal network.
    pub ports: Vec<PublishedPort>,
    /// The container's labels, which can put it into services.
    pub labels: BTreeMap<String, String>,
    /// The container's access to isolated networks, if the caller has already parsed it from the labels.
    #[doc(hidden)]
    pub claimed: Option<Claimed>,
    pub(crate) withheld: Withheld,
}

/// The parts of a request that a [`NewEndpoint`] lacks.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Plugged {
    plug: Plug,
    interface: String,
    other_names: Vec<String>,
    member: Option<Member>,
    claimed: Option<Claimed>,
    withheld: Withheld,
}

impl Plugged {
    pub(super) fn complete(self, endpoint: &mut Endpoint) {
        endpoint.plug = Some(self.plug);
        endpoint.interface = self.interface;
        endpoint.other_names = self.other_names;
        endpoint.member = self.member;
        endpoint.claimed = self.claimed;
        endpoint.withheld = self.withheld;
    }
}

impl Controller {
    /// Connects the container of an engine to a network, which is given by id or name. Fails if the container already
    /// has an interface with the requested name.
    pub async fn plug(&self, network: &str, request: PlugRequest) -> Result<Endpoint, AttachError> {
        check_interface(&request.interface)?;
        let network = network.to_owned();
        self.run_to_end(|state| async move { state.plug(&network, request).await })
            .await
    }

    /// Reverses [`Controller::plug`]. Does nothing if the container has no such interface.
    pub async fn unplug(
        &self,
        engine: &str,
        container: &str,
        interface: &str,
    ) -> Result<(), DetachError> {
        for endpoint in self.endpoints() {
            if endpoint.is_of(engine) && endpoint.is_plugged_at(container, interface) {
                self.delete_endpoint(&endpoint).await?;
            }
        }
        Ok(())
    }

    /// Recreates the endpoint of a running container that is missing from this host's state. The interface keeps its
    /// name.
    pub(crate) async fn replug(
        &self,
        network: &NetworkId,
        mut request: PlugRequest,
    ) -> Result<Endpoint, AttachError> {
        let (mut namespace, id) = open(&request.namespace)?;
        let earlier = request.mac.and_then(|mac| namespace.interface_with(mac));
        request.interface = earlier.unwrap_or_default();
        self.remove_forgotten(&request.plug.engine, network, request.ips.first().copied())
            .await?;
        {
            let name = id.number().to_string();
            let _lock = self.0.gateway_locks.lock(&name).await;
            if !self.0.endpoints.any(|it| it.is_in(&id)) {
                // Remove the old gateway interface, because its gateway network was lost together with the host's
                // state.
                blocking(move || namespace.disconnect(gateway::INTERFACE)).await?;
            }
        }
        let network = network.clone();
        self.run_to_end(|state| async move { state.plug(network.as_str(), request).await })
            .await
    }
}

impl ControllerState {
    async fn plug(&self, network: &str, mut request: PlugRequest) -> Result<Endpoint, AttachError> {
        let (network, _) = self.drivers.network(network).await?;
        let own = Claimed::take(&mut request.labels, Ok(&BTreeMap::new()));
        let claimed = request.claimed.take().unwrap_or(own);
        self.check_access(network.id.as_str(), &request.namespace, &claimed)
            .await?;
        let member = member_of(&request.labels)?;
        if self
            .namespaces
            .has_interface(&request.namespace, &request.interface)?
        {
            return Err(AttachError::Request(format!(
                "the container has an interface {} already",
                request.interface
            )));
        }
        // Remove the endpoints of exited containers first, because they may still hold the requested name or address.
        let is_plugged = |it: &Endpoint| it.network == network.id && it.plug.is_some();
        for ended in self.endpoints.filter(is_plugged) {
            if !self.namespaces.is_running(&ended) {
                self.delete_endpoint(&ended.id).await?;
            }
        }
        let name = self.free_name(&network, &request);
        let further = request.names.into_iter().filter(|it| it != name.as_str());
        let (aliases, other_names) = split_names(further);
        let new = NewEndpoint {
            aliases,
            ip: request.ips.first().copied(),
            mac: request.mac,
            ports: if network.internal {
                Vec::new()
            } else {
                request.ports
            },
            ..NewEndpoint::new(name, request.namespace)
        };
        let plugged = Plugged {
            plug: request.plug,
            interface: request.interface,
            other_names,
            member,
            withheld: request.withheld,
            claimed: Some(claimed).filter(|it| *it != Claimed::default()),
        };
        let endpoint = self.attach_plugged(&network, new, plugged).await?;
        if let Some(ip) = request.ips.iter().find(|ip| !endpoint.has_address(**ip)) {
            self.delete_endpoint(&endpoint.id).await?;
            let given: Vec<_> = endpoint
                .addresses
                .iter()
                .map(|it| it.addr().to_string())
                .collect();
            return Err(AttachError::Request(format!(
                "the container cannot have {ip}: its IPv4 and IPv6 addresses must have the same offset in their subnets, which gives {}",
                given.join(" and ")
            )));
        }
        self.executor.fit_new(&endpoint).await;
        Ok(endpoint)
    }

    /// Attaches a container. Falls back to a generated name if a container of another engine has just taken the name.
    async fn attach_plugged(
        &self,
        network: &Network,
        mut new: NewEndpoint,
        plugged: Plugged,
    ) -> Result<Endpoint, AttachError> {
        let id = network.id.as_str();
        let engine = plugged.plug.engine.clone();
        let owner = NewOwner::Plugin(Box::new(plugged));
        match self.attach(id, new.clone(), owner.clone()).await {
            Err(AttachError::Exists { name, .. }) => {
                new.aliases.insert(0, name);
                new.name = temporary_name(&engine, &self.new_id(&engine));
                self.attach(id, new, owner).await
            }
            attached => attached,
        }
    }

    /// Returns the container's name for its endpoint, or a generated name if that name is invalid or taken.
    fn free_name(&self, network: &Network, request: &PlugRequest) -> Name {
        let own = request
            .names
            .first()
            .and_then(|it| Name::try_from(it.clone()).ok());
        let is_free = |name: &Name| {
            !self
                .endpoints
                .any(|it| it.network == network.id && it.name == *name)
        };
        let engine = &request.plug.engine;
        own.filter(is_free)
            .unwrap_or_else(|| temporary_name(engine, &self.new_id(engine)))
    }
}

/// Returns the service membership that the labels request.
fn member_of(labels: &BTreeMap<String, String>) -> Result<Option<Member>, AttachError> {
    let (found, errors) = read_labels(labels);
    if !errors.is_empty() {
        return Err(AttachError::Request(errors.join("; ")));
    }
    Ok(found.map(|(service, labels)| Member::new(service, Some(labels), true)))
}

/// Refuses an interface name that the kernel would reject or change, and the name of the gateway interface.
fn check_interface(name: &str) -> Result<(), AttachError> {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"/:%".contains(&byte);
    let is_possible = (1..=INTERFACE_MAX).contains(&name.len()) && name.bytes().all(is_allowed);
    match is_possible && ![".", "..", gateway::INTERFACE].contains(&name) {
        true => Ok(()),
        false => Err(AttachError::Request(format!(
            "an interface cannot have the name {:?}",
            excerpt(name)
        ))),
    }
}
