//! Adapters between container engines and the [reconciler](libnetwork::engine).

pub(crate) mod docker;
