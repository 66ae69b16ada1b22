//! Programs the kernel's data path from the tables of a networkdb node, and repairs it when it drifts.
//!
//! Docker reacts to each event with a system call and never checks the result. Here the data path is computed: the
//! difference between the [`desired`] state, which follows from the tables, and the actual state of the [`kernel`] is a
//! [`plan`]. It is applied in batches, after each change and on a timer. Correct state is never rewritten, so a restart
//! loses no packet, and state that other programs made is left alone.
//!
//! | module | job |
//! |---|---|
//! | `driver` | runs the thread that reads the tables |
//! | `reconcile` | decides when to compare the kernel with the tables, and applies the difference |
//! | `desired`, `plan` | compute the desired state of a network, and the operations that lead to it |
//! | `service` | balances load over virtual IPs and published ports |
//! | `probe`, `relay` | test the tunnels, and find paths to hosts behind a NAT |
//! | `fast_path` | decides about the BPF programs, whose source is in `overlay-sync/bpf/` |
//! | `kernel` | reads and changes links, routes, firewall rules, balancers and WireGuard |
//! | `shim` | holds descriptors in a second process, so that they outlive the agent |
//! | `model` | has the values that all parts share |
//! | `pace`, `program` | decide how often a loop runs; find and run programs such as `nft` |
//!
//! `docs/internals/datapath.md` describes the state in the kernel, and gives the reasons for it.

pub mod desired;
pub mod driver;
#[doc(hidden)]
pub mod fast_path;
pub mod kernel;
pub mod model;
#[doc(hidden)]
pub mod pace;
pub mod plan;
pub mod probe;
pub mod program;
pub mod reconcile;
#[doc(hidden)]
pub mod relay;
pub mod service;
pub mod shim;

pub use model::features::{DefinedNetwork, Features};
pub use model::mac::{Mac, MacError};
pub use model::vni::Vni;
