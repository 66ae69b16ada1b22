//! Real processes on loopback, and HTTP requests to them.

pub mod agent;
pub mod http;
pub mod process;
