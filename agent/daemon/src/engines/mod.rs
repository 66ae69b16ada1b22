//! Adapters between container engines and the [reconciler](libnetwork::engine).
//!
//! Docker calls a socket of the shim. Podman and the CNI runtimes start this program as a plugin, whose requests
//! `plugged` performs. `links` and `cni` write the files through which these engines find the plugin. `users`
//! serves the rootless Podman of users with a grant.

pub mod cni;
pub mod docker;
pub mod links;
pub mod plugged;
pub mod podman;
mod shared;
mod stopped;
pub mod users;
