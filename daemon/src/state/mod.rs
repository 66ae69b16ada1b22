//! The files in the state directory that hold secrets or locks.

#[doc(hidden)]
pub mod keys;
#[doc(hidden)]
pub mod private_file;
pub mod turn;
