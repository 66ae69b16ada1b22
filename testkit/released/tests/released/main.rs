//! Checks that the programs and scripts of the last release, and the state directory of every release, still work.
//!
//! Each release has a folder beside this one, which `record.bats` has written. Its files never change.

mod commands;
mod facts;
mod http;
mod invitations;
mod programs;
mod state;
