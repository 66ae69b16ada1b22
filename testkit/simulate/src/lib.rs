//! Simulated clusters, checked against the invariants of the protocol.
//!
//! * [`sim`] runs many engines in one thread with a virtual network and clock. The same seed gives the same run.
//! * [`op`] defines the operations on such a cluster, [`model`] their expected results. [`check`] compares both.
//! * [`churn`] is a steady load of creates and deletes.
//! * [`fuzz`] contains the fuzz targets.
//! * [`seeds`] runs many seeds in parallel.

pub mod check;
pub mod churn;
pub mod fuzz;
pub mod model;
pub mod op;
pub mod seeds;
pub mod sim;
pub mod spread;
