//! Rust programs that were written against a release. They have to compile, and nothing calls them.
#![allow(
    dead_code,
    deprecated,
    reason = "released items may be deprecated, and the programs are only compiled"
)]

/// Includes the output of `cargo xtask released`.
macro_rules! items {
    ($module:ident, $file:literal) => {
        #[allow(
            unreachable_patterns,
            irrefutable_let_patterns,
            unused,
            unused_qualifications,
            clippy::all,
            clippy::restriction,
            clippy::pedantic,
            clippy::nursery,
            reason = "generated"
        )]
        mod $module {
            use super::{any, send};
            include!($file);
        }
    };
}

items!(items_fdc4a37, "../fdc4a37/items.rs");
items!(items_86a5d80, "../86a5d80/items.rs");
items!(items_9e4c7d8, "../9e4c7d8/items.rs");
items!(items_9dcd6c27, "../9dcd6c27/items.rs");
items!(items_bb8fc22c, "../bb8fc22c/items.rs");
items!(items_b3d71a64, "../b3d71a64/items.rs");

#[path = "../86a5d80/examples"]
mod examples_86a5d80 {
    mod cache_invalidation;
    mod feature_flags;
    mod presence;
    mod readme;
    mod registry;
    mod work_sharding;
}

#[path = "../9e4c7d8/examples"]
mod examples_9e4c7d8 {
    mod readme;
}

/// Stands for a value of any type.
fn any<T>() -> T {
    unreachable!("only compiled")
}

/// Compiles only for a future that a runtime with threads can spawn.
fn send<F: Future + Send>(future: F) -> F {
    future
}
