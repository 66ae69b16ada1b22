//! Names and durations for the texts that people read.

#[doc(hidden)]
pub mod directory;
#[doc(hidden)]
pub mod names;
