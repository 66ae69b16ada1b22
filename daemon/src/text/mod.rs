//! Names and durations for the texts that people read.
//!
//! `directory` finds the names of hosts and networks for their ids. `names` makes texts from other nodes safe for file
//! names and terminals.

#[doc(hidden)]
pub mod directory;
#[doc(hidden)]
pub mod messages;
pub mod names;
