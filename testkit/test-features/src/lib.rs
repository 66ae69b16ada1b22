//! Gives the tests of all crates the same features, so that each dependency is compiled once.
//!
//! Cargo enables only the features that the selected packages need, and `cargo test -p agent` selects others than
//! `cargo test --workspace`. So each crate has this one as a dev-dependency, whose manifest enables the union. `cargo xtask tidy`
//! names a feature that it lacks.
