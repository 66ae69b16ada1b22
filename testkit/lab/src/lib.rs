//! Real processes, hosts and virtual machines for end-to-end tests.
//!
//! * [`e2e`] starts the real `networkdb` program and sends it HTTP requests over loopback.
//! * [`hosts`] simulates many hosts on one machine, connected by a network with injectable faults.
//! * [`ledger`] records the writes that hosts acknowledged and checks that a cluster still has them.
//! * [`scenario`] writes to clusters of such hosts during faults; [`soak`] does so for hours.
//! * [`overlay`] adds agents with a data path, and containers, to such hosts.
//! * [`balancing`] tests load balancing with real connections.
//! * [`vm`] runs a program in a virtual machine, for kernel features that this machine lacks.
//! * [`skip`] reports tests that this machine cannot run.

pub mod balancing;
pub mod e2e;
pub mod hosts;
pub mod ledger;
pub mod overlay;
pub mod scenario;
pub mod skip;
pub mod soak;
pub mod vm;
