//! IP address management: the rules by which hosts share the addresses of a network. Their I/O is in `store/leases/`.
//!
//! | module | decides |
//! |---|---|
//! | `layout` | the addresses of a network that can be assigned |
//! | [`leases`] | which host has a block or a single address |
//! | [`pool`] | which addresses a host can assign, and when it releases a lease |
//! | `history` | which addresses clients may still remember |
//! | `allocation` | the address of the next container, service or balancer |
//! | [`overlaps`] | which host keeps an address that several hosts have |
//!
//! Subnets and their blocks are in [`addresses`](crate::model::addresses), because the definitions of networks need them too.
//!
//! Hosts lease blocks, so that a container starts without waiting for other hosts. All live members must accept a
//! lease. A waiting time would not be safe: a paused host would take a block that another has got.

pub(crate) mod allocation;
pub(crate) mod history;
pub(crate) mod layout;
pub mod leases;
pub mod overlaps;
pub mod pool;
