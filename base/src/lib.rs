//! Small helpers that the crates of NetworkDB share. They can change in each version, so other programs should depend on
//! `networkdb` instead.

pub mod file;
pub mod input;
pub mod memory;
pub mod opaque;
pub mod quote;
pub mod secret;
pub mod tasks;
