//! Programs the kernel's data path from the tables of a networkdb node, and repairs it when it drifts.
//!
//! Docker reacts to each event with a system call and never checks the result. Here the data path is computed: the
//! difference between the [`desired`] state, which follows from the tables, and the actual state of the [`kernel`] is a
//! [`plan`]. It is applied in batches, after each change and on a timer. Correct state is never rewritten, so a restart
//! loses no packet, and state that other programs made is left alone.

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

#[doc(hidden)]
pub use model::features::{DefinedNetwork, Features};
pub use model::mac::{Mac, MacError};
pub use model::vni::Vni;
