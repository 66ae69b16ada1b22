//! Shared tables for all instances of a program, without a server.
//!
//! Every instance runs a node in its own process. The nodes find each other by gossip, and each has a complete copy of the
//! tables in memory. A read is a local lookup. A write is on all nodes within milliseconds. When a node stops or fails, its
//! entries disappear from all others, so a registry of live instances needs no leases and no health checks.
//!
//! ```
//! use networkdb::Db;
//!
//! #[tokio::main]
//! async fn main() -> networkdb::Result<()> {
//!     let first = Db::builder().start().await?;
//!     let second = Db::builder().seeds([first.addr()]).start().await?;
//!
//!     first.table::<bool>("flags").await?.put("dark-mode", &true).await?;
//!
//!     let flags = second.table::<bool>("flags").await?;
//!     println!("{:?}", flags.get("dark-mode")?.map(|flag| flag.value));
//! #   assert!(flags.get("dark-mode")?.is_some_and(|flag| flag.value));
//!     Ok(())
//! }
//! ```
//!
//! # When to use it
//! Use it for small, live state that every instance needs: service addresses, feature flags, presence, cache invalidation,
//! assignment of shards. Up to thousands of nodes and a million entries are fine.
//!
//! Do not use it for
//! * **locks, unique names, a counter under one key, or transactions**: two nodes can write the same key at the same time, and the later write wins. Use
//!   etcd or a SQL database.
//! * **large data**: each node holds everything. Values have at most 64 KiB.
//!
//! # Owned and lasting entries
//! [`Db::table`] writes *owned* entries, which end with the run of their node. [`Db::lasting_table`] writes *lasting* ones,
//! which stay until they are deleted. Both read all entries of the table, also those that the agents' HTTP API and
//! commands have written.
//!
//! # Starts and stops
//! A new node has no tables until it has reached one of its [seeds](Builder::seeds), so [`Db::table`] waits for that.
//! [`Db::readiness`] answers a probe. Call [`Db::close`] before the program exits: it hands the last writes over.
//!
//! A node without a state directory leaves the cluster when it stops. With a state directory ([`Builder::state_dir`])
//! it is the same node after a restart. Its owned entries end with its run in both cases. [`Db::leave`] removes a node for good.
//!
//! # How to use it
//! * [`Db`] is the node. [`Db::builder`] has its settings, and [`Db::table`] opens a table. All errors convert into [`Error`].
//! * [`Network`] is a group of nodes that share tables, for clusters in which not all nodes need all tables.
//! * [`Table`] reads and writes typed entries, as JSON or in the encoding of a [`Codec`].
//! * [`Written`] waits until other nodes have a write, and counts them.
//! * [`Watch`] reports every change of a table. [`Mirror`] is a decoded copy that follows the changes.
//! * [`Db::members`] lists the nodes with their addresses and states. [`MemberWatch`] reports those that join, fail or leave.
//!
//! Nodes on several hosts should have a gossip key ([`Builder::keys`]), because everyone who can reach the port could otherwise
//! change all tables.
//!
//! # Operation
//! * [`Db::metrics`] reports the members, memory and traffic of the node.
//! * [`Builder::memory_max`] limits the tables, by default to a quarter of the memory.
//! * [`Builder::preset`] sets how soon a silent node counts as failed.
//! * [`Builder::advertise`] and [`Builder::advertise_port`] make a node reachable behind a port mapping.
//! * [`Db::set_keys`] changes the gossip keys without a restart.
//! * [`Db::remove_member`] removes a node that will not return.
//! * The crate `diagnostic` of the repository serves a node over HTTP, with metrics for Prometheus and a web page.
//!
//! The folder `examples` has a service registry, feature flags, presence, cache invalidation, a hash ring and a counter, each in
//! less than a hundred lines.
//!
//! In the repository, `docs/internals/protocol.md` states the rules of the protocol, and `docs/internals/architecture.md` shows the
//! layers.

#![cfg_attr(
    not(feature = "node"),
    allow(
        dead_code,
        unused_imports,
        reason = "only the node calls parts of the engine"
    )
)]

mod config;
#[cfg(feature = "node")]
mod db;
mod engine;
mod histogram;
mod id;
mod identity;
#[doc(hidden)]
pub mod internal;
mod keyring;
#[cfg(feature = "node")]
mod node;
mod record;
mod stats;
mod sync;
mod wire;

#[cfg(feature = "node")]
pub use db::{
    AsValue, BoxError, Builder, Change, Codec, Db, Entry, Error, Member, MemberChange, MemberState,
    MemberWatch, Metrics, Mirror, Network, Preset, Raw, ReadError, Result, SetKeysError, Snapshot,
    Table, Watch, Written,
};
pub use engine::{NetworkError, NotReady, Removal, RemovalError, SeenError, WriteError};
pub use id::{Key, NameError, NetworkId, NodeId, NodeName, TableName, TableOptions, VersionTag};
pub use keyring::{GossipKey, KeyFileError, Keyring};
#[cfg(feature = "test-util")]
pub use node::test;
#[cfg(feature = "node")]
pub use node::{CloseError, Closed, StartError, StopReason};

/// Makes the example of the README a test.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
