//! Adapters between container engines and the [reconciler](libnetwork::engine).
//!
//! Docker calls a socket of the shim. Podman and the runtimes of CNI start this program as a [plugin](crate::plugin), whose requests
//! `plugged` performs.

pub(crate) mod docker;
pub(crate) mod plugged;
pub(crate) mod podman;
