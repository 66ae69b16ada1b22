//! A network as the cluster has defined it for the data path: its layout, and the features that can change while it runs.

use crate::model::isolation::Isolation;
use crate::model::network::NetworkConfig;

/// All that the data path needs to know of a defined network.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DefinedNetwork {
    /// The devices, subnets and MTU on this host.
    pub layout: NetworkConfig,
    /// The features.
    pub features: Features,
}

/// The features of a network that can change without rebuilding its devices.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Features {
    /// Multicast and broadcast reach all hosts of the network.
    pub multicast: bool,
    /// True if the hosts list the network's containers. The balancer then needs an address even without services,
    /// because the checks of the containers are sent from that address.
    pub discovery: bool,
    /// The mode of isolation, `None` if the network was never isolated.
    pub isolation: Option<Isolation>,
}
