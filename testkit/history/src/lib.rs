//! Checks the answers to the clients of a cluster against the guarantees of the manual.
//!
//! A [`History`] has the writes of the clients with their times, and what readers and watches have shown. It has no versions, so
//! its rules do not depend on the order that the engine chooses. [`Guarantee`] lists the rules. [`simulated`] records the history
//! of a cluster in memory, and `lab/tests/processes/history.rs` that of real agents.

mod record;
mod rules;
pub mod simulated;

pub use record::{Action, History, Holder, Place, Reader, Settled, WriteId};
pub use rules::{Guarantee, Violation};
