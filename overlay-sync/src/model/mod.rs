//! The values that all parts of the data path share: networks, the records of endpoints, addresses and access rules.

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
