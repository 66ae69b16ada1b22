//! Simulated clusters: one program for all tests that need no sockets.

mod churn;
mod cluster;
mod common;
mod consent;
mod far;
mod first_read;
mod fuzz_corpus;
mod hostile;
mod hours;
mod outage;
mod overload;
mod program;
mod rounds;
mod rules;
mod silent;
mod sync;
mod trees;
