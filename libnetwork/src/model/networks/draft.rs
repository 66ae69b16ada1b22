//! A network that a user has requested. The host chooses its VNI and its subnets if the request has none.

use ipnet::IpNet;
use overlay_sync::Vni;

use super::{Name, NetworkDefinition, Networks};
use crate::model::addresses::Subnets;

/// Placeholder for subnets that the host has yet to choose. RFC 5737 reserves this range for examples.
const UNCHOSEN: &str = "203.0.113.0/24";

/// A network to create.
#[derive(Clone, Debug)]
pub struct NetworkDraft {
    /// The requested network. Its VNI and its subnets are placeholders unless they were given.
    pub definition: NetworkDefinition,
    /// The request has a VNI.
    pub has_vni: bool,
    /// The request has subnets.
    pub has_subnets: bool,
    /// If true, the request fails unless its settings take effect: an existing network must already have the settings,
    /// and all hosts must obey the address options. Requests through the API are strict. Requests from engines accept
    /// an existing network as it is.
    pub is_strict: bool,
}

impl NetworkDraft {
    /// Returns a request whose other settings have their defaults.
    #[must_use]
    pub fn new(name: Name, vni: Option<Vni>, subnets: Option<Subnets>) -> Self {
        let any_vni = Vni::new(Vni::MIN).expect("the smallest one");
        let any_subnets = Subnets::new(UNCHOSEN.parse()).expect("a subnet");
        Self {
            definition: NetworkDefinition::new(
                name,
                vni.unwrap_or(any_vni),
                subnets.unwrap_or(any_subnets),
            ),
            has_vni: vni.is_some(),
            has_subnets: subnets.is_some(),
            is_strict: false,
        }
    }

    /// Returns the network that has the requested name, and the VNI and the subnets if they were given.
    pub(crate) fn existing<'a>(&self, known: &'a Networks) -> Option<&'a NetworkDefinition> {
        known.iter().find(|other| {
            other.name == self.definition.name
                && (!self.has_vni || other.vni == self.definition.vni)
                && (!self.has_subnets || other.subnets == self.definition.subnets)
        })
    }

    /// Chooses the VNI and the subnets that were not given. `occupied` has the addresses that default subnets avoid.
    ///
    /// The error names the kind of value that is exhausted.
    pub fn complete(
        &self,
        known: &Networks,
        occupied: &[IpNet],
    ) -> Result<NetworkDefinition, &'static str> {
        let mut network = self.definition.clone();
        if !self.has_vni {
            network.vni = known.default_vni(&network.name).ok_or("VNI")?;
        }
        if !self.has_subnets {
            let subnet = known.default_subnet(&network.name, occupied);
            let subnets = Subnets::new(subnet.map(IpNet::V4));
            network.subnets = subnets.map_err(|_| "default subnet")?;
        }
        Ok(network)
    }
}
