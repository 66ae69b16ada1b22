//! The definition of a network. `record` has its stored form.

use std::collections::BTreeMap;

use networkdb::NetworkId;
use overlay_sync::Vni;
use overlay_sync::model::isolation::Isolation;
use overlay_sync::model::network::{
    NetworkConfig, NetworkConfigError, SegmentConfig, ServicesConfig,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::record::Record;
use super::{Name, NetworkOptions, SwarmNetwork};
use crate::model::addresses::Subnets;
use crate::model::changes::{Mergeable as _, Set};
use crate::model::unknown::Unknown;

/// A network of the cluster with all its settings. Name, VNI and subnets never change, because the id depends on them.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(from = "Record", into = "Record")]
pub struct NetworkDefinition {
    /// The name.
    pub name: Name,
    /// VXLAN network identifier.
    pub vni: Vni,
    /// The subnets.
    pub subnets: Subnets,
    /// The MTU that the operator has chosen for the containers, in bytes.
    pub mtu: Option<u32>,
    /// Containers reach only each other, and nothing outside of the network.
    pub internal: bool,
    /// Labels of the operator.
    pub labels: BTreeMap<String, String>,
    /// The addresses, the encryption and the features.
    pub options: NetworkOptions,
    /// The network that Docker swarm has for this one, `None` if services of swarm do not use it.
    pub swarm: Option<SwarmNetwork>,
    /// True if a user has created the network through an engine. The `prune` command of an engine may then remove the
    /// network. Earlier releases do not record this.
    pub is_from_engine: bool,
    /// The stored value of [`NetworkDefinition::default_mtu`].
    pub recorded_mtu: Option<u32>,
    /// True if the network has been isolated at some time. After isolation is turned off, the record then still has the
    /// mode `false`, which tells hosts to remove the firewall rules.
    pub(crate) was_isolated: bool,
    /// The [changes](crate::model::changes) that the record includes.
    pub(crate) included: Option<Set>,
    pub(crate) unknown: Unknown,
}

impl NetworkDefinition {
    /// Returns a network whose settings all have their defaults.
    #[must_use]
    pub fn new(name: Name, vni: Vni, subnets: Subnets) -> Self {
        Self {
            name,
            vni,
            subnets,
            mtu: None,
            internal: false,
            labels: BTreeMap::new(),
            options: NetworkOptions::default(),
            swarm: None,
            is_from_engine: false,
            recorded_mtu: None,
            was_isolated: false,
            included: None,
            unknown: Unknown::default(),
        }
    }

    /// Returns the values of the settings that a command can change, by their names.
    #[must_use]
    pub fn setting_texts(&self) -> BTreeMap<String, String> {
        self.settings()
    }

    /// Returns the id of the network. The gossip network with the records of its containers has the same id.
    #[must_use]
    pub fn id(&self) -> NetworkId {
        let mut text = format!("{} {}", self.name, self.vni.number());
        for subnet in self.subnets.iter() {
            text.push_str(&format!(" {subnet}"));
        }
        let hash = Sha256::digest(text);
        let number = u128::from_be_bytes(*hash.first_chunk().expect("32 bytes"));
        NetworkId::new(format!("{number:032x}")).expect("32 characters")
    }

    /// Returns the MTU of a network for which the operator has set none. That is the largest MTU that all hosts allowed
    /// when the network was created or changed. If the result is `None`, each host uses the largest MTU that fits on
    /// that host.
    #[must_use]
    pub fn default_mtu(&self) -> Option<u32> {
        let is_valid = |mtu: &u32| self.mtu.is_none() && *mtu >= self.subnets.mtu_min();
        self.recorded_mtu.filter(is_valid)
    }

    /// Returns the MTU that the operator has set, or else the default one.
    #[must_use]
    pub fn common_mtu(&self) -> Option<u32> {
        self.mtu.or(self.default_mtu())
    }

    /// Returns the MTU on a host that allows `available` bytes.
    pub(crate) fn mtu_within(&self, available: u32) -> u32 {
        let wanted = self.common_mtu();
        wanted.map_or(available, |wanted| wanted.min(available))
    }

    /// Returns true if the mode of isolation is `true` or `watch`.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        self.options.isolated != Isolation::Off
    }

    /// Returns the mode of isolation, `None` if the network was never isolated.
    #[must_use]
    pub fn chosen_isolation(&self) -> Option<Isolation> {
        (self.was_isolated || self.is_isolated()).then_some(self.options.isolated)
    }

    /// Returns true if an earlier release has created the network with the driver option for isolation, and has ignored
    /// that option.
    #[must_use]
    pub fn has_ignored_isolation(&self) -> bool {
        let mut asked = NetworkOptions::default();
        for (name, value) in &self.options.driver {
            // An invalid option is ignored, because it cannot request isolation.
            drop(asked.read_feature(name, value));
        }
        self.chosen_isolation().is_none() && asked.isolated != Isolation::Off
    }

    /// Returns true if multicast and broadcast reach the containers of all hosts.
    ///
    /// Concurrent commands can turn on both multicast and isolation. Isolation then wins.
    #[must_use]
    pub fn has_multicast(&self) -> bool {
        self.options.multicast && !self.is_isolated()
    }

    /// Returns the configuration for the data path, or why there is none.
    pub fn config(&self) -> Result<NetworkConfig, NetworkConfigError> {
        let options = &self.options;
        let gateways = || options.gateways_of(self.subnets).collect();
        let segment = SegmentConfig {
            vni: self.vni,
            subnets: self.subnets.into(),
            gateways: (!options.gateways.is_empty()).then(gateways),
        };
        let config = NetworkConfig {
            segments: vec![segment],
            mtu: self.mtu,
            encrypted: options.encrypted,
            services: ServicesConfig::default(),
            ingress: false,
        };
        config.check()
    }
}
