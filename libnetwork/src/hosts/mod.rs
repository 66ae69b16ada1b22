//! The hosts of a cluster: which exist, which are up, how they are reached, and how they join and leave.

pub(crate) mod encryption_default;
#[doc(hidden)]
pub mod inventory;
#[doc(hidden)]
pub mod life;
pub mod list;
#[doc(hidden)]
pub mod membership;
pub(crate) mod peers;
#[doc(hidden)]
pub mod sites;
pub mod underlay;
