//! Our part of the firewall of the host. No other module changes the host's rules or its forwarding.
//!
//! | file | owns |
//! |---|---|
//! | `bridge` | the table `networkdb-BRIDGE` of each bridge: isolation, outbound traffic, published ports |
//! | `docker` | the table `networkdb-docker`: the same isolation for `docker_gwbridge` |
//! | `ports` | filters at the ports of gateway bridges: a container has only its own addresses, and reaches only the host; the filter of uplinks |
//! | `engines` | filters at the bridges of engines, and the table `networkdb-engines`: their containers do not reach ours |
//! | `ingress` | the table `networkdb-ingress`: published ports of services |
//! | `exposed` | the table `networkdb-exposed`: nothing is forwarded through the interfaces that the host has in networks |
//! | `rules` | the tables `networkdb-rules` in the namespace of an isolated network, and the filters at its ports |
//! | `flows` | tracked flows, which must match the published ports of `bridge` and `ingress` |
//! | `tunnels` | the table `networkdb-tunnels`: VXLAN only from members |
//! | `source` | the table `networkdb-source`: WireGuard sends from the tunnel address |
//! | `paths` | reads the links and routes that `tunnels` and `source` depend on |
//! | `forwarding` | the settings that forward packets, and the table `networkdb-forwarding`, which keeps the host from routing for others |
//! | `iptables` | the one chain in a table of another program: it overrules the policy that Docker sets |
//! | `others` | reads the rules of other programs |
//! | `ways` | tests whether the packets of containers pass the host |
//!
//! Our tables only drop and translate. Packets that they accept must still pass the operator's rules. All state is in the kernel,
//! so it works without an agent, and a later agent can take it over or remove it.
//!
//! Another program can flush these tables. So where possible, the guards live elsewhere: at the ports of bridges, and
//! in the namespaces of networks. A namespace trusts a packet with the hop limit 255, because a packet that the host
//! has merely forwarded has a lower one (RFC 5082).
//!
//! Each chain at a hook, and each rule in it, costs time for every packet of the host. So a filter chain at
//! `prerouting`, `input` or `output` has a single rule, which selects our packets, and the chain exists only while it
//! is needed.
//!
//! Tests: `firewall/own-rules.bats`, `firewall/other-firewalls.bats`, `security/reachability.bats`,
//! `security/filters.bats`.

pub(super) mod bridge;
mod docker;
mod engines;
pub(super) mod exposed;
pub(super) mod flows;
pub(super) mod forwarding;
pub(super) mod host;
pub(super) mod ingress;
mod iptables;
mod others;
mod paths;
pub(super) mod ports;
mod reconciler;
pub(super) mod rules;
mod source;
mod tunnels;
#[doc(hidden)]
pub mod ways;

pub use self::forwarding::needs_advertisements;
pub use self::ingress::open_ports;
pub use self::others::{Hook, Obstacle, OtherRules, Owner, Traffic, generation, may_read_rules};
pub use self::ports::Assigned;
pub use self::reconciler::{Firewall, Members, clear};
pub use self::rules::{RefusedPacket, Rules, isolation_obstacle};
pub use self::tunnels::Refused;
pub(super) use self::tunnels::Tunnels;
pub use super::nft::headers::can_rewrite_headers;

/// Start of the names of our tables.
const TABLE_PREFIX: &str = "networkdb-";

/// Rules that make the namespace of a network trust a packet.
const LARGEST_HOP_LIMIT: [&str; 2] = [
    "meta nfproto ipv4 ip ttl set 255",
    "meta nfproto ipv6 ip6 hoplimit set 255",
];
