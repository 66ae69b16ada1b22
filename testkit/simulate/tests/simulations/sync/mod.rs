//! Repair of differences between nodes: interrupted syncs, feeds, comparisons, and nodes of other versions.

mod feeds;
mod inspect;
mod mixed;
mod repair;
