//! chitchat 0.13 in the same rows, for ratios measured on one machine in one run.
//!
//! It runs at a gossip interval of 10 ms and at its default of 1 s. At 1 s, most figures show the interval. The initial
//! interval of the failure detector matches, as in chitchat's own tests. chitchat gossips the state of each node over UDP.
//! It has no tables, and a node can only write its own state, so a write here sets a key of the writing node.

use std::time::Duration;

use crate::rows::Row;

mod chitchat;
mod features;
mod rows;

/// Gossip intervals and their names in the table.
const INTERVALS: [(Duration, &str); 2] = [
    (Duration::from_millis(10), "chitchat 10 ms"),
    (Duration::from_secs(1), "chitchat 1 s"),
];

/// The rows that chitchat runs; names as in [`crate::rows::ROWS`].
pub(super) const ROWS: &[Row] = &[
    Row::new("ops", "set and get at 1 M keys", rows::ops),
    Row::new("library", "each feature through Rust", features::library),
    Row::new("propagate", "one key to all nodes", rows::propagate),
    Row::new("bulk", "many keys set at once on one node", rows::bulk),
    Row::new("idle", "traffic and CPU time of idle nodes", rows::idle),
];
