//! Netlink sockets, namespaces, and the requests for links, addresses, routes and settings. All other folders build on these.

pub(super) mod addresses;
mod attributes;
pub(super) mod genl;
pub(super) mod gro;
pub(super) mod links;
pub mod mounts;
pub mod netns;
pub(super) mod notices;
pub(super) mod policy;
pub(super) mod rows;
pub(super) mod settings;
pub(super) mod socket;
pub(super) mod tc;
