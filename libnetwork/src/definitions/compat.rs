//! The methods of [`NetworkDefinition`] and [`Networks`]. Each delegates to [`NetworkSpec`] or [`NetworkSpecs`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use networkdb::{Key, NetworkId};
use overlay_sync::network::NetworkConfigError;
use overlay_sync::{Isolation, NetworkConfig};

use super::{
    Conflict, DefinitionError, NetworkDefinition, NetworkOptions, NetworkSpec, NetworkSpecs,
    OptionsError, SwarmNetwork,
};

/// All networks that a host knows, by id. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Networks {
    specs: NetworkSpecs,
    definitions: Arc<BTreeMap<NetworkId, Arc<NetworkDefinition>>>,
}

impl NetworkDefinition {
    /// Returns the current form of this network.
    #[doc(hidden)]
    #[must_use]
    pub fn spec(&self) -> NetworkSpec {
        self.clone().into()
    }

    /// Decodes the record of a network. Any host may write anything into the table, so all fields are checked.
    pub fn decode(key: &Key, value: &[u8]) -> Result<Self, DefinitionError> {
        NetworkSpec::decode(key, value).map(Self::from)
    }

    /// Encodes the value of the record. Its key is the id.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.spec().encode()
    }

    /// Returns the id of the network. The gossip network with the records of its containers has the same id.
    #[must_use]
    pub fn id(&self) -> NetworkId {
        NetworkSpec::new(self.name.clone(), self.vni, self.subnets).id()
    }

    /// Returns the options. They are valid in every definition that [`NetworkDefinition::decode`] returns.
    #[must_use]
    pub fn options(&self) -> NetworkOptions {
        let network = self.spec();
        NetworkOptions {
            multicast: network.has_multicast(),
            ..network.options
        }
    }

    /// Returns this definition with other options. The id stays the same, and an encrypted network stays encrypted.
    pub fn with_options(self, options: &NetworkOptions) -> Result<Self, OptionsError> {
        options.check(self.subnets)?;
        let mut network = NetworkSpec::from(self);
        network.options = NetworkOptions {
            encrypted: options.encrypted || network.options.encrypted,
            ..options.clone()
        };
        Ok(network.into())
    }

    /// Returns the MTU of a network for which the operator has set none: the largest MTU that all hosts allowed when
    /// the network was created or changed. If this is `None`, each host uses the largest MTU that it allows itself.
    #[must_use]
    pub fn default_mtu(&self) -> Option<u32> {
        self.spec().default_mtu()
    }

    /// Returns the smallest MTU that its subnets allow.
    #[must_use]
    pub fn mtu_min(&self) -> u32 {
        self.subnets.mtu_min()
    }

    /// Returns the configuration for the data path, or why there is none.
    pub fn config(&self) -> Result<NetworkConfig, NetworkConfigError> {
        self.spec().config()
    }

    /// Returns true if the network's packets between hosts are encrypted. A host that cannot encrypt them does not send
    /// them.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.spec().options.encrypted
    }

    /// Returns true if multicast and broadcast reach the containers of all hosts.
    #[must_use]
    pub fn has_multicast(&self) -> bool {
        self.options().multicast
    }

    /// Returns the prefixes that select which container labels discovery lists. Returns `None` if discovery is off.
    #[must_use]
    pub fn discovery(&self) -> Option<BTreeSet<String>> {
        self.spec().options.discovery
    }

    /// Returns the mode of isolation. In an isolated network, containers accept only the connections that their labels
    /// admit.
    #[must_use]
    pub fn isolation(&self) -> Isolation {
        self.spec().options.isolated
    }

    /// Returns true if the network's isolation mode is `true` or `watch`.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        self.isolation() != Isolation::Off
    }

    /// Returns the corresponding network in swarm. Returns `None` if swarm services do not use this network.
    #[must_use]
    pub fn swarm(&self) -> Option<SwarmNetwork> {
        self.spec().swarm
    }

    /// Returns the name of its local copy in an engine.
    #[must_use]
    pub fn local_name(&self) -> String {
        self.spec().local_name()
    }

    /// Returns the name of the network from which swarm takes its settings on each node.
    #[must_use]
    pub fn config_name(&self) -> String {
        self.spec().config_name()
    }
}

impl From<NetworkSpecs> for Networks {
    fn from(specs: NetworkSpecs) -> Self {
        let all = specs.0.iter();
        let all = all.map(|(id, it)| (id.clone(), Arc::new(NetworkSpec::clone(it).into())));
        let definitions = Arc::new(all.collect());
        Self { specs, definitions }
    }
}

impl FromIterator<NetworkDefinition> for Networks {
    fn from_iter<T: IntoIterator<Item = NetworkDefinition>>(definitions: T) -> Self {
        NetworkSpecs::from_iter(definitions.into_iter().map(NetworkSpec::from)).into()
    }
}

impl FromIterator<(NetworkId, Arc<NetworkDefinition>)> for Networks {
    fn from_iter<T: IntoIterator<Item = (NetworkId, Arc<NetworkDefinition>)>>(all: T) -> Self {
        let all = all.into_iter().map(|(id, it)| (id, Arc::new(it.spec())));
        NetworkSpecs::from_iter(all).into()
    }
}

impl Networks {
    /// Returns all networks, sorted by id.
    pub fn iter(&self) -> impl Iterator<Item = &NetworkDefinition> {
        self.definitions.values().map(Arc::as_ref)
    }

    /// Returns the network with an id or a name. If several networks have the name, returns the network with the lowest
    /// id.
    #[must_use]
    pub fn find(&self, id_or_name: &str) -> Option<&NetworkDefinition> {
        let (id, _) = self.specs.entry(id_or_name)?;
        Some(&self.definitions[id])
    }

    /// Returns why a container cannot be attached to a network. `attached` has the networks that the container is
    /// already in.
    #[must_use]
    pub fn attach_conflict(
        &self,
        network: &NetworkDefinition,
        attached: &[NetworkId],
    ) -> Option<Conflict> {
        self.specs.attach_conflict(&network.spec(), attached)
    }
}
