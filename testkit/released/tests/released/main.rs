//! Checks that programs, scripts and state directories of all releases still work.
//!
//! Each release has a folder beside this one, which `record.bats` has written. Its files never change.

mod commands;
mod facts;
mod http;
mod invitations;
mod programs;
mod state;
