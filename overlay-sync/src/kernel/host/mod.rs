//! Addresses, routes, ports and uplinks of this host, and their changes. Its rules are in [`firewall`](super::firewall).

pub mod addresses;
pub(super) mod bare_links;
pub(super) mod link_names;
pub mod lock;
pub(super) mod ports;
mod relay;
pub(super) mod reserved;
pub mod routes;
pub(super) mod uplink;
pub mod watch;
