//! Adapters between container engines and the [reconciler](libnetwork::engine).
//!
//! Docker calls a socket of the shim. Podman and the runtimes of CNI start this program as a plugin, whose requests
//! `plugged` performs. `links` and `cni` write the files through which they find it.

pub(crate) mod cni;
pub(crate) mod docker;
pub(crate) mod links;
pub(crate) mod plugged;
pub(crate) mod podman;
