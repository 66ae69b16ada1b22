//! Networks of containers, and their addresses.
//!
//! All hosts decide together, by gossip. There is no manager and no central store. The decision rules do no I/O and
//! read no clock: a function takes the host's knowledge as arguments, and returns the host's actions. Simulations can
//! therefore run the same rules.
//!
//! A program starts with [`Controller`]. These modules are the layers, from top to bottom:
//!
//! | module | job |
//! |---|---|
//! | `engine` | keeps the networks and containers of an engine such as Docker in line with the cluster |
//! | `controller` | runs the networks of this host and the containers in them |
//! | `drivers` | connect containers to networks; each driver serves the networks of one kind |
//! | `dns` | answers the names of containers |
//! | `discovery` | lists the containers of all hosts with their labels |
//! | `keys` | gives the gossip keys to invited hosts, and replaces them |
//! | `store` | reads and writes the networks, services and leases of a running cluster |
//! | `hosts` | knows which hosts exist, which are up, and how they are reached |
//! | `model` | has the forms of networks, services, addresses and endpoints, and their rules |
//!
//! The other modules are helpers:
//!
//! | module | job |
//! |---|---|
//! | `sandbox` | makes a network namespace for a program, with its own host name and files in `/etc` |
//! | `resolvconf` | reads the name servers of a host, and writes the `resolv.conf` of a container |
//! | `fault` | describes what does not work on this host, and the remedy |
//! | `schedule` | decides when the steps of a plan run |
//! | `connections` | limits the connections of a server that several clients share |
//!
//! Controllers and drivers start background tasks. A program should also wait for [`task_failed`], and exit if a task
//! has panicked.

#[doc(hidden)]
pub mod connections;
pub mod controller;
#[doc(hidden)]
pub mod discovery;
#[doc(hidden)]
pub mod dns;
pub mod drivers;
pub mod engine;
pub mod fault;
#[doc(hidden)]
pub mod hosts;
#[doc(hidden)]
pub mod keys;
pub mod model;
#[cfg(test)]
mod released;
pub mod resolvconf;
pub mod sandbox;
mod schedule;
#[doc(hidden)]
pub mod store;

pub use base::tasks::{TaskFailure, failed as task_failed};
pub use controller::Controller;
pub use model::addresses::Subnets;
pub use model::networks::{Name, NetworkDefinition};
pub use sandbox::Sandbox;
