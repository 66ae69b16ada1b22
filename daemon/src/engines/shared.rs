//! Decisions about a container or a subnet that are the same for all engines.

use std::net::IpAddr;

use ipnet::IpNet;

/// Limit on the ends of runs that wait for the reconciler. Further ones are not counted as crashes.
pub(super) const EXITS_MAX: usize = 256;

/// Prefix of the error that a plugin returns if the agent does not answer.
pub const NO_AGENT: &str = "the networkdb agent of this host does not answer";

/// Prefix of each refusal that Docker gets. It appears in the state of a container that this agent has kept from
/// starting.
pub(super) const REFUSED: &str = "networkdb agent";

/// Fragments of engine errors which show that our driver kept a container from starting. They cover the refusals of
/// this agent and of earlier versions, an engine that did not reach the agent, and sidecars that cannot join the
/// network of a refused container.
const REFUSALS: [&str; 8] = [
    REFUSED,
    NO_AGENT,
    // Docker reports this error if the agent has removed the endpoint during the start.
    "failed to add interface dk",
    "cannot join network",
    // Docker reports this error if another network of the container overlaps our network.
    "conflicts with existing route",
    "remote: ",
    "plugins/networkdb.sock",
    "plugin \"networkdb\"",
];

/// Returns true if an engine's error shows that our driver has kept a container from starting.
pub(super) fn names_our_driver(error: &str) -> bool {
    REFUSALS.iter().any(|it| error.contains(it))
}

/// Returns the first host address of a subnet, which follows the subnet's own address.
pub(super) fn first_address(subnet: IpNet) -> Option<IpAddr> {
    subnet.hosts().find(|ip| *ip != subnet.network())
}
