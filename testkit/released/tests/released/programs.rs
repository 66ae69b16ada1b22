//! The Rust programs that the user docs of the last release show. They have to compile, and nothing calls them.
#![allow(dead_code, reason = "the programs are only compiled")]

#[path = "../9be56385/programs"]
mod documented {
    #[allow(unused, clippy::all, clippy::restriction, reason = "excerpts")]
    mod blocks;
    mod cache_invalidation;
    mod counter;
    #[allow(clippy::let_underscore_must_use, reason = "it only names the types")]
    mod drivers_and_engines;
    mod embedded;
    mod feature_flags;
    mod presence;
    mod readme;
    mod registry;
    mod work_sharding;
}
