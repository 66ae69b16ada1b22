//! The gossip keys of a cluster: how a new host gets them, and how they are replaced.

#[doc(hidden)]
pub mod invitations;
#[doc(hidden)]
pub mod rotation;
