//! Endpoints: the connections of containers to networks.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use networkdb::{BoxError, Codec, Key, NetworkId};
use overlay_sync::Mac;
use overlay_sync::kernel::KernelError;
use overlay_sync::kernel::container::Namespace;
use overlay_sync::kernel::host_bridge::ForwardedPort;
use overlay_sync::kernel::netns::NamespaceId;
use overlay_sync::model::isolation::{self, Access};
use overlay_sync::model::record::EndpointRecord;
use serde::{Deserialize, Serialize};

use crate::model::claims::Withheld;
use crate::model::networks::Name;
use crate::model::ports::PublishedPort;
use crate::model::services::access::Claimed;
use crate::model::services::{Labels, Member};

/// Name of the endpoint that a host has in an exposed network.
pub const EXPOSED_NAME: &str = "networkdb-host";

/// Network namespace of this host.
pub(crate) const HOST: &str = "/proc/self/ns/net";

/// The engine that is assumed if an engine's endpoint does not store the engine's name.
const DEFAULT_ENGINE: &str = "docker";

/// Start of the name of a user's engine. The name of the user follows.
pub(crate) const USER_ENGINE: &str = "podman:";

/// Name of the pseudo engine for CNI. This engine reports no containers, so the CNI plugin passes the containers'
/// labels.
pub(crate) const CNI: &str = "cni";

/// An endpoint to create.
#[derive(Clone, Debug)]
pub struct NewEndpoint {
    /// The endpoint's name. Two endpoints of a host in one network have different names.
    pub name: Name,
    /// Other names by which containers find it.
    pub aliases: Vec<Name>,
    /// A fixed address. By default the host chooses one.
    pub ip: Option<IpAddr>,
    /// A fixed MAC address. By default it is derived from the IP address.
    pub mac: Option<Mac>,
    /// Ports of the host that lead to the container.
    pub ports: Vec<PublishedPort>,
    /// Network namespace of the container, for example `/run/netns/NAME` or `/proc/PID/ns/net`.
    pub namespace: PathBuf,
    /// If true, a container engine moves the interface into the container later, and also connects the container to the
    /// outside. Until the engine reports that container, `namespace` is the host's namespace.
    pub is_for_engine: bool,
}

impl NewEndpoint {
    /// Returns an endpoint with a free address and without other names.
    #[must_use]
    pub fn new(name: Name, namespace: PathBuf) -> Self {
        Self {
            name,
            aliases: Vec::new(),
            ip: None,
            mac: None,
            ports: Vec::new(),
            namespace,
            is_for_engine: false,
        }
    }
}

/// Splits the additional names of an endpoint into two lists: the valid [`Name`]s, and all other texts.
pub(crate) fn split_names(texts: impl IntoIterator<Item = String>) -> (Vec<Name>, Vec<String>) {
    let mut aliases = Vec::new();
    let mut other_names = Vec::new();
    for text in texts {
        match Name::try_from(text.clone()) {
            Ok(alias) => aliases.push(alias),
            Err(_) => other_names.push(text),
        }
    }
    (aliases, other_names)
}

/// Connection of a container to a network.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Endpoint {
    /// The endpoint's id, the key of its records in the tables of the network.
    pub id: Key,
    /// The network.
    pub network: NetworkId,
    /// The endpoint's name.
    pub name: Name,
    /// The endpoint's other names.
    pub aliases: Vec<Name>,
    /// One address from each subnet, with its prefix length. If a Docker container has turned IPv6 off, it has only the
    /// first address.
    pub addresses: Vec<IpNet>,
    /// The MAC address, if it is not derived from the IP address. It was either requested, or chosen because the
    /// derived address was taken.
    #[serde(default)]
    pub(crate) mac: Option<Mac>,
    /// Name of the interface in the container.
    pub interface: String,
    /// Ports of the host that lead to the container.
    #[serde(default)]
    pub ports: Vec<PublishedPort>,
    /// Network namespace of the container.
    pub namespace: PathBuf,
    /// Identifies the namespace. The path is not enough, because another namespace can have the same path later.
    pub(crate) namespace_id: NamespaceId,
    /// A container engine has moved the interface into the container, and reports when the container exits.
    #[serde(default)]
    pub is_of_engine: bool,
    /// The endpoint has no container yet: the engine is still starting the container, or no sandbox has joined.
    #[serde(default)]
    pub is_starting: bool,
    /// The container has an interface in the gateway network.
    #[serde(default)]
    pub(crate) uses_gateway: bool,
    /// Aliases that are not a valid [`Name`]. Engines accept almost any text as an alias.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) other_names: Vec<String>,
    /// Name of the engine, if `is_of_engine` is true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) engine: Option<String>,
    /// The endpoint's membership in services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) member: Option<Member>,
    /// The container has passed the check of one of its services, or has opened its port.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_serving: bool,
    /// The services for which `is_serving` does not hold.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) unserved: BTreeSet<Name>,
    /// The TCP ports to which the clients of discovery connect. The host checks them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) listed_ports: BTreeSet<u16>,
    /// The container for which an engine's plugin has requested this endpoint. `None` if no plugin has requested it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) plug: Option<Plug>,
    /// The endpoint belongs to the host itself, and lasts until it is removed. Its `namespace_id` is synthetic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_exposed: bool,
    /// The container's identity and its allowed clients in an isolated network. If this is `None`, a container of an
    /// engine counts as not known yet, and any other container is identified by its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) claimed: Option<Claimed>,
    /// The names that are not in DNS as usual, because other data have them too.
    #[serde(default, skip_serializing_if = "Withheld::is_empty")]
    pub(crate) withheld: Withheld,
}

/// The container for which the plugin of an engine has requested an endpoint.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Plug {
    /// Name of the engine.
    pub engine: String,
    /// Id of the container in the engine.
    pub container: String,
    /// Name of the network in the engine.
    pub network: String,
    /// The service labels that the container has inherited from its image. Set only if the plugin alone can see these
    /// labels.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inherited: Option<crate::model::services::image::Inherited>,
}

/// The party that an endpoint belongs to. The owner determines who connects the container to the outside, and who
/// removes the endpoint.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Owner<'a> {
    /// A caller of the controller. The controller connects the container to the outside, and removes the endpoint when the
    /// container ends.
    Caller,
    /// The engine with this name. The engine connects the container to the outside, and reports its end.
    Engine(&'a str),
    /// An engine that calls a plugin. The controller connects and removes the endpoint, as for [`Owner::Caller`].
    Plugin(&'a Plug),
    /// This host, whose programs use the endpoint. The endpoint lasts until it is removed.
    Host,
}

/// Stage in the life of an endpoint.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Phase {
    /// The endpoint has its addresses, but no container yet.
    Reserved,
    /// The network namespace of its container exists.
    Running,
    /// The network namespace of its container no longer exists.
    Ended,
}

impl Endpoint {
    /// Returns the endpoint's MAC address.
    #[must_use]
    pub fn mac(&self) -> Mac {
        self.mac.unwrap_or_else(|| self.usual_mac())
    }

    /// Returns the MAC address that follows from its first address.
    pub(crate) fn usual_mac(&self) -> Mac {
        let first = self.addresses.first();
        Mac::of_endpoint(first.map_or(IpAddr::from([0; 4]), IpNet::addr))
    }

    /// Returns all of the endpoint's names except the first one.
    #[doc(hidden)]
    pub fn further_names(&self) -> impl Iterator<Item = &str> {
        let aliases = self.aliases.iter().map(Name::as_str);
        aliases.chain(self.other_names.iter().map(String::as_str))
    }

    /// Returns the names, in lower case, that lead to other data instead of this endpoint.
    #[doc(hidden)]
    pub fn withheld_names(&self) -> impl Iterator<Item = &str> {
        self.withheld.names.iter().map(String::as_str)
    }

    /// Returns the name of its service.
    #[must_use]
    pub fn service(&self) -> Option<&Name> {
        self.member.as_ref().map(|member| &member.service)
    }

    /// Returns the names of all its services.
    pub fn service_names(&self) -> impl Iterator<Item = &Name> {
        self.services().map(|(name, _)| name)
    }

    /// Returns true if the endpoint is ready for the requests of its first service.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.service().is_some_and(|it| self.is_ready_in(it))
    }

    /// Returns true if the endpoint is ready for the requests of a service.
    #[must_use]
    pub fn is_ready_in(&self, service: &Name) -> bool {
        self.member.as_ref().is_some_and(|it| it.is_ready) && self.served().contains(service)
    }

    /// Returns the services whose checks the container has passed.
    pub(crate) fn served(&self) -> BTreeSet<Name> {
        let is_served = |it: &&Name| self.is_serving && !self.unserved.contains(*it);
        self.service_names().filter(is_served).cloned().collect()
    }

    pub(crate) fn set_served(&mut self, served: &BTreeSet<Name>) {
        self.is_serving = !served.is_empty();
        let is_exception = |it: &&Name| self.is_serving && !served.contains(*it);
        self.unserved = self.service_names().filter(is_exception).cloned().collect();
    }

    /// Returns true if the endpoint's container has a label with a check for a service.
    #[doc(hidden)]
    #[must_use]
    pub fn has_check(&self, service: &Name) -> bool {
        self.services()
            .any(|(name, labels)| name == service && labels.is_some_and(|it| it.check.is_some()))
    }

    /// Returns true if the endpoint belongs to a container, not to the host, and that container has started.
    #[doc(hidden)]
    #[must_use]
    pub fn is_of_container(&self) -> bool {
        !self.is_exposed && !self.is_starting
    }

    /// Returns true if the container gets a default route from its engine or from the controller. In an internal
    /// network, it gets none even so.
    #[doc(hidden)]
    #[must_use]
    pub fn has_gateway(&self) -> bool {
        self.uses_gateway || self.is_of_engine
    }

    /// Opens the network namespace of the endpoint's container. Returns `None` if the container has exited, which is
    /// the case if the stored path leads to no namespace or to a different namespace.
    #[doc(hidden)]
    pub fn open_namespace(&self) -> Result<Option<Namespace>, KernelError> {
        let found = Namespace::open_if_present(&self.namespace)?;
        Ok(found.filter(|it| it.id().is_ok_and(|id| self.runs_in(&id))))
    }

    /// Returns the access fields for the endpoint's records in an isolated network. The field `port` is not filled in.
    #[doc(hidden)]
    #[must_use]
    pub fn access(&self) -> Access {
        let access = match (self.owner(), &self.claimed) {
            (Owner::Host, _) => Access::new(isolation::HOST, None),
            (_, None) if self.engine().is_some_and(|it| it != CNI) => Access::default(),
            (_, claimed) => claimed
                .clone()
                .unwrap_or_default()
                .access(self.name.as_str()),
        };
        Access {
            is_backend: self.member.is_some(),
            ..access
        }
    }

    /// Returns the endpoint's services, each with its labels.
    pub(crate) fn services(&self) -> impl Iterator<Item = (&Name, Option<&Labels>)> {
        self.member.iter().flat_map(Member::services)
    }

    /// Returns the endpoint's phase. `found` is the namespace that is now at the endpoint's namespace path.
    pub(crate) fn phase(&self, found: Option<NamespaceId>) -> Phase {
        match (self.is_starting, found.is_some_and(|it| self.runs_in(&it))) {
            (true, _) => Phase::Reserved,
            (false, true) => Phase::Running,
            (false, false) => Phase::Ended,
        }
    }

    /// Returns true if the endpoint belongs to a container of an engine.
    pub(crate) fn is_of(&self, engine: &str) -> bool {
        self.engine() == Some(engine)
    }

    /// Returns the endpoint's owner, which is derived from the four fields that releases store.
    pub(crate) fn owner(&self) -> Owner<'_> {
        match (&self.plug, self.is_of_engine, self.is_exposed) {
            (Some(plug), ..) => Owner::Plugin(plug),
            (None, true, _) => Owner::Engine(self.engine.as_deref().unwrap_or(DEFAULT_ENGINE)),
            (None, false, true) => Owner::Host,
            (None, false, false) => Owner::Caller,
        }
    }

    /// Returns the name of the engine that runs its container.
    #[must_use]
    pub fn engine(&self) -> Option<&str> {
        match self.owner() {
            Owner::Engine(name) => Some(name),
            Owner::Plugin(plug) => Some(&plug.engine),
            Owner::Caller | Owner::Host => None,
        }
    }

    /// Returns the user who runs its container without root, or `None` for a container of root.
    #[doc(hidden)]
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        self.engine()?.strip_prefix(USER_ENGINE)
    }

    /// Returns the endpoint's container, if an engine's plugin has requested the endpoint.
    #[must_use]
    pub fn plug(&self) -> Option<&Plug> {
        self.plug.as_ref()
    }

    /// Returns true if a plugin has requested this endpoint for the given container and interface.
    pub(crate) fn is_plugged_at(&self, container: &str, interface: &str) -> bool {
        self.plug
            .as_ref()
            .is_some_and(|it| it.container == container)
            && self.interface == interface
    }

    /// Returns the name that a plugin has requested for its interface, if any.
    pub(crate) fn fixed_interface(&self) -> Option<&str> {
        let is_fixed = self.plug.is_some() && !self.interface.is_empty();
        is_fixed.then_some(&self.interface)
    }

    /// Returns true if the endpoint has an address.
    #[must_use]
    pub fn has_address(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|net| net.addr() == ip)
    }

    /// Returns true if the container has this namespace.
    pub(crate) fn is_in(&self, namespace: &NamespaceId) -> bool {
        self.namespace_id == *namespace
    }

    /// Returns true if `found`, the namespace that is now at the endpoint's namespace path, is the endpoint's
    /// namespace. Always true for the host's endpoint, because the host's namespace has a new id after a reboot.
    pub(crate) fn runs_in(&self, found: &NamespaceId) -> bool {
        self.is_exposed || self.is_in(found)
    }

    pub(crate) fn key(&self) -> String {
        format!("{}/{}", self.network, self.name)
    }

    /// Returns true if a port of the host is forwarded because of this endpoint.
    pub(crate) fn has_port(&self, port: &ForwardedPort) -> bool {
        let mut ports = self.ports.iter();
        ports.any(|own| (own.protocol, own.host_port) == (port.protocol, port.host_port))
    }

    /// Returns the name of the container's endpoint in the gateway network.
    pub(crate) fn container(&self) -> Name {
        let number = self.namespace_id.number().to_string();
        Name::try_from(number).expect("digits")
    }
}

/// Encoding of the records with the names of containers.
#[derive(Debug)]
pub(crate) enum EndpointRecords {}

impl Codec for EndpointRecords {
    type Value = EndpointRecord;

    fn encode(record: &EndpointRecord) -> Result<Vec<u8>, BoxError> {
        Ok(record.encode())
    }

    fn decode(bytes: &[u8]) -> Result<EndpointRecord, BoxError> {
        Ok(EndpointRecord::decode(bytes)?)
    }
}

/// Returns true for the name that an endpoint has until Docker has reported its container.
#[must_use]
pub fn is_temporary_name(name: &str) -> bool {
    let digits = name.strip_prefix("docker-");
    digits.is_some_and(|it| it.len() == 16 && it.bytes().all(|it| it.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use serde_json::json;

    use super::*;

    #[test]
    fn container_has_ended_only_if_its_path_has_no_namespace() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("namespace");
        let endpoint = endpoint_at(&path);
        assert!(endpoint.open_namespace().unwrap().is_none());

        // An unmounted namespace leaves an empty file.
        std::fs::write(&path, "").unwrap();
        assert!(endpoint.open_namespace().unwrap().is_none());

        // A link to itself causes `ELOOP`, also for root.
        std::fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink(&path, &path).unwrap();
        let error = endpoint.open_namespace().unwrap_err().to_string();
        assert!(error.contains(path.to_str().unwrap()), "{error}");
    }

    fn endpoint_at(path: &Path) -> Endpoint {
        let stored = json!({
            "id": "1", "network": "app", "name": "web", "aliases": [], "addresses": [], "interface": "eth0",
            "namespace": path, "namespace_id": {"device": 1, "inode": 1},
        });
        serde_json::from_value(stored).unwrap()
    }
}
