//! The parts of requests and responses that the server, the client and both APIs share.

mod outcome;
pub(crate) mod percent;
mod problem;
pub(crate) mod shutdown;
pub(crate) mod upload;
pub(crate) mod value;
pub(crate) mod web;

pub(crate) use outcome::{Outcome, Refused};
pub use problem::Problem;
