//! The forms of networks, services, addresses and endpoints, with the rules that check and merge them, and the tables that
//! store them.

pub mod addresses;
pub(crate) mod changes;
pub(crate) mod claims;
pub mod endpoint;
pub mod ipam;
pub(crate) mod local_network;
pub(crate) mod locks;
pub mod networks;
pub mod plugin;
pub(crate) mod ports;
pub(crate) mod protection;
pub mod services;
pub(crate) mod tables;
pub(crate) mod text_form;
pub(crate) mod unknown;
