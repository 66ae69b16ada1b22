//! Items that the other crates of this repository need. They can change in each version.
//!
//! * `node` has the sockets, the clock and the handle [`NetworkDb`], which [`Db`](crate::Db) uses.
//! * `engine` is the protocol without I/O: plain inputs and outputs, with the time as an argument.
//! * `wire` converts between bytes and checked types, and encrypts datagrams and streams.
//! * `id` has names and versions, `identity` the keys of nodes, `config` the settings, `stats` and `histogram` the metrics.

pub use crate::config::{CheckedConfig, Config, ConfigError};
pub use crate::histogram::Histogram;
pub use crate::id::{Epoch, LamportTime, NodeTag, Stamp, Version};
pub use crate::identity::NodeKey;
#[cfg(feature = "node")]
pub use crate::node::{NetworkDb, NodeConfig};
pub use crate::stats::Stats;

pub mod config {
    pub use crate::config::*;
}
pub mod engine {
    pub use crate::engine::*;
}
pub mod histogram {
    pub use crate::histogram::*;
}
pub mod id {
    pub use crate::id::*;
}
pub mod identity {
    pub use crate::identity::*;
}
pub mod keyring {
    pub use crate::keyring::*;
}
#[cfg(feature = "node")]
pub mod node {
    pub use crate::node::*;
}
pub mod stats {
    pub use crate::stats::*;
}
pub mod wire {
    pub use crate::wire::*;
}
