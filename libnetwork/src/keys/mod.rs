//! The gossip keys of a cluster: how a new host gets them, and how they are replaced.
//!
//! `invitations` has the secrets that a new host exchanges for the keys. `rotation` replaces the key on all members.
//! The files that store both belong to the agent (`daemon/src/state/keys.rs`).

pub mod invitations;
pub mod rotation;
