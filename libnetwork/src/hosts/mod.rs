//! The hosts of a cluster: which exist, which are up, how they are reached, and how they join and leave.
//!
//! | module | content |
//! |---|---|
//! | `membership` | the map of the hosts, and the task that acts on it |
//! | `list` | the record that each host publishes, with its version and capabilities |
//! | `life` | the states of a host: member, down, removed or replaced |
//! | `sites`, `peers` | the site number of this host, where it looks for others, and its WireGuard peers |
//! | `underlay` | the physical networks, which subnets and MTUs have to fit |
//! | `inventory` | the list of a host's containers, which others show while the host is down |
//! | `bootstrap` | the rule by which a host knows that it has the tables of its cluster |
//! | `encryption_default` | the setting that new networks are encrypted |
//!
//! `life`, `sites`, `peers` and `bootstrap` only decide. Their I/O is in `membership` and in the crate's
//! `store`.

pub(crate) mod bootstrap;
pub(crate) mod encryption_default;
pub mod inventory;
pub mod life;
pub mod list;
pub mod membership;
pub(crate) mod peers;
pub mod sites;
pub mod underlay;
