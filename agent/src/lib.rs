//! Types and calls that the programs `networkdb` and `ssd` and the system tests share.

#[doc(hidden)]
pub use daemon::{SHARED_SOCKET, swarm_overlays};
pub use daemon::{api, call, describe};
