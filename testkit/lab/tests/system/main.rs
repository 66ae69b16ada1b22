//! Tests that need root or a virtual machine, in one program.

mod bridge;
mod cluster;
mod datapath;
mod findings;
mod hosts;
mod kernel;
mod namespaces;
mod scenarios;
mod services;
mod ssd;
mod vm;
