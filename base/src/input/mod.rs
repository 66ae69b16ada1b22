//! Reads the files that users supply, and decodes their text.
//!
//! Tests: `setup/input.bats`.

mod decode;
mod file;

pub use decode::{decode, decode_lossy, decode_unchecked};
pub use file::{FILE_BYTES_MAX, SmallFile};
