//! Our part of the firewall of the host. No other module changes the host's rules or its forwarding.
//!
//! | file | owns |
//! |---|---|
//! | `bridge` | the table `networkdb-BRIDGE` of each bridge: isolation, outbound traffic, published ports |
//! | `ingress` | the table `networkdb-ingress`: published ports of services |
//! | `exposed` | the table `networkdb-exposed`: nothing is forwarded through the interfaces that the host has in networks |
//! | `flows` | tracked flows, which follow the published ports of both |
//! | `tunnels` | the table `networkdb-tunnels`: VXLAN only from members |
//! | `source` | the table `networkdb-source`: WireGuard sends from the tunnel address |
//! | `paths` | reads the links and routes that these two depend on |
//! | `forwarding` | the settings that forward packets, and the table `networkdb-forwarding`, which keeps the host from routing for others |
//! | `iptables` | the one chain in a table of another program: it overrules the policy that Docker sets |
//! | `others` | reads the rules of other programs |
//!
//! Our tables only drop and translate. Packets that they accept must still pass the operator's rules. All state is in the kernel,
//! so it works without an agent, and a later agent can take it over or remove it.
//!
//! Each packet of the host pays for each chain at its hooks, and for each rule there. So a chain at `prerouting`, `input` or `output`
//! that filters has one rule, which selects our packets, and does not exist without a purpose.

pub(super) mod bridge;
pub(super) mod exposed;
pub(super) mod flows;
pub(super) mod forwarding;
pub(super) mod host;
pub(super) mod ingress;
mod iptables;
mod others;
mod paths;
mod reconciler;
mod source;
mod tunnels;

pub use self::others::{Hook, Obstacle, OtherRules, Owner, Traffic, generation};
pub use self::reconciler::{Firewall, Members, clear};
pub use self::tunnels::Refused;
pub(super) use self::tunnels::Tunnels;

/// Start of the names of our tables.
const TABLE_PREFIX: &str = "networkdb-";
