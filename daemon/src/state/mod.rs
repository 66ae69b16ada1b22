//! The files in the state directory that hold secrets or locks.
//!
//! `keys` stores the gossip keys and the invitations. `private_file` writes a file so that a power cut leaves its old
//! or its new content. `turn` lets the agent and the commands change a file one after the other.

#[doc(hidden)]
pub mod keys;
#[doc(hidden)]
pub mod private_file;
pub mod turn;
