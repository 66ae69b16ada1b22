//! Networks of containers, and their addresses.
//!
//! All hosts decide together, by gossip. There is no manager and no central store. The decision rules do no I/O and
//! read no clock: a function takes the host's knowledge as arguments, and returns the host's actions. Simulations can
//! therefore run the same rules.
//!
//! * [`controller`]: the networks of this host and the containers in them.
//! * [`drivers`]: each driver connects containers to the networks of one kind.
//! * [`engine`]: keeps the networks and containers of an engine such as Docker in line with the cluster.
//! * [`sandbox`]: a network namespace for a program, with its own host name and files in `/etc`.
//! * [`cluster`]: the definitions and addresses of a running cluster, with I/O.
//! * [`definitions`]: networks that outlive the host that created them; their names, VNIs and subnets.
//! * [`hosts`]: the records of all hosts, and the check that each of them can protect a network.
//! * [`underlay`]: the routes and MTUs of the hosts, which default subnets and MTUs have to fit.
//! * [`dns`]: the names of containers.
//! * [`services`]: names with a virtual IP (VIP) in a network.
//! * [`addresses`]: the layout of a subnet. Hosts lease *blocks* of it.
//! * [`leases`]: how hosts agree on who has a block or a single address.
//! * [`pool`]: how a host gives out the addresses of its blocks, and when it needs or releases one.
//! * [`overlaps`]: what a host does when other hosts have got the same addresses, as during a partition.
//! * [`resolvconf`]: the name servers of a host, and the `resolv.conf` of a container.
//!
//! Controllers and drivers start background tasks. A program should also wait for [`task_failed`], and exit if a task
//! has panicked.

#[doc(hidden)]
pub mod connections;
pub mod controller;
#[doc(hidden)]
pub mod discovery;
pub mod dns;
pub mod drivers;
pub mod engine;
pub mod fault;
pub mod hosts;
pub mod keys;
pub mod model;
#[cfg(test)]
mod released;
pub mod resolvconf;
pub mod sandbox;
mod schedule;
pub mod store;

pub use base::tasks::{TaskFailure, failed as task_failed};
pub use controller::Controller;
pub use model::addresses::Subnets;
pub use model::networks::{Name, NetworkDefinition};
pub use sandbox::Sandbox;
