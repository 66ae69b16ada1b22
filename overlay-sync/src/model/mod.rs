//! The values that all parts of the data path share: networks, the records of endpoints, addresses and access rules.
//!
//! | module | content |
//! |---|---|
//! | `network`, `features` | the layout of a network, and the features that can change while it runs |
//! | `record` | the records of endpoints, in Docker's two tables |
//! | `isolation` | the rules for which client may reach which server |
//! | `scheduler` | the methods by which a service selects a target |
//! | `underlay` | the network between the hosts |
//! | `mac`, `vni`, `namespace_id` | identifiers |
//! | `checksum`, `work` | helpers: the checksum of TCP and ICMP, and a count of decoded records for simulations |

pub(crate) mod checksum;
pub(crate) mod features;
#[doc(hidden)]
pub mod isolation;
pub(crate) mod mac;
pub(crate) mod namespace_id;
pub mod network;
pub mod record;
pub(crate) mod scheduler;
pub(crate) mod underlay;
pub(crate) mod vni;
#[doc(hidden)]
pub mod work;
