//! The forms of networks, services, addresses and endpoints, with the rules that check and merge them, and the tables
//! that store them.
//!
//! | module | content |
//! |---|---|
//! | `networks`, `services` | the definitions, which all hosts share |
//! | `changes`, `protection` | the merge of concurrent commands; the settings that outlast the removal of a network |
//! | `addresses`, `ipam` | the layout of subnets, and the rules by which hosts share their addresses |
//! | `local_network`, `endpoint`, `ports` | the networks of this host, the containers in them, and their published ports |
//! | `claims` | the hosts that run a Compose service |
//! | `tables` | the tables that all hosts store |
//! | `plugin` | the messages of Docker's protocol for network plugins |
//! | `unknown`, `text_form`, `locks` | helpers: fields of later releases, types that are stored as text, locks by name |
//!
//! Definitions are stored as JSON, so that a host can keep the fields that it does not know. Only `record` in
//! `networks` and in `services` knows the stored form. `libnetwork/src/released/pinned.txt` and
//! `testkit/lab/tests/processes/records.txt` pin the stored bytes and the results of merges.

pub mod addresses;
pub(crate) mod changes;
pub(crate) mod claims;
pub mod endpoint;
#[doc(hidden)]
pub mod ipam;
pub(crate) mod local_network;
pub(crate) mod locks;
pub mod networks;
#[doc(hidden)]
pub mod plugin;
pub(crate) mod ports;
pub(crate) mod protection;
#[doc(hidden)]
pub mod services;
pub(crate) mod tables;
pub(crate) mod text_form;
pub(crate) mod unknown;
