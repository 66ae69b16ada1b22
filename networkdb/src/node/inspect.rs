//! Status of a node: membership, tables and timings.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::driver::{Command, now};
use super::{Closed, Node, RefusedNode};
use crate::engine::{Digest, Lifespan, MemberStatus, StateHash, Store, TableStats};
use crate::histogram::Histogram;
use crate::id::{Epoch, NetworkId, NodeId, TableName};
use crate::wire::Refusal;

impl Store {
    /// Returns the time until an entry expires, if it has a time to live.
    #[must_use]
    pub fn time_left(&self, lifespan: Lifespan) -> Option<Duration> {
        Some(self.expires(lifespan)?.saturating_duration_since(now()))
    }
}

/// Status of a node.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NodeStatus {
    /// Host name.
    pub hostname: String,
    /// Cluster name.
    pub cluster: String,
    /// Number of the last record that the node has signed about itself. The number rises with each start.
    pub epoch: Epoch,
    /// True after the node has left the cluster, until it joins again.
    pub has_left: bool,
    /// True if gossip is encrypted.
    pub is_sealed: bool,
    /// Health score from 0 to 8. 0 is healthy; higher values mean that timers of the node fire late.
    pub health_score: u32,
    /// Bytes that the tables use.
    pub memory: usize,
    /// Bytes that the tables may use.
    pub memory_max: usize,
    /// Time since the node started.
    pub uptime: Duration,
    /// Nodes whose messages were refused within the last ten minutes, because their settings differ from this node's.
    pub refused: Vec<RefusedNode>,
    /// Live nodes that did not reply when this node asked for their consent to a new entry.
    pub silent: Vec<NodeId>,
    /// Networks in which this node keeps the others from creating such entries, because it cannot compare its entries with theirs.
    pub unready: Vec<NetworkId>,
    /// The error of the last attempt to store the node's state. `None` if the state is stored.
    pub store_error: Option<String>,
    /// The limit on the number of nodes that made a member refuse this node's join. `None` if no join was refused.
    pub refusal: Option<Refusal>,
}

impl NodeStatus {
    /// Returns the bytes that the tables can still take before their memory counts as nearly full.
    #[must_use]
    pub fn room(&self) -> usize {
        (self.memory_max / 5 * 4).saturating_sub(self.memory)
    }
}

/// Latencies of replication, and the age of differences from peers.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Timings {
    /// Time from the arrival of records at a socket until they are readable. One observation per datagram or frame.
    pub applying: Histogram,
    /// Time from a change until a peer was known to have the same contents; see `Engine::convergence`.
    pub convergence: Histogram,
    /// Time since a peer was first known to differ, for each network, sorted by network. Zero if no peer differs.
    pub differing: Vec<(NetworkId, Duration)>,
}

impl Node {
    /// Tries once to join the node at an address. Unlike [`Node::join`], it does not replace the list of seeds.
    pub async fn call(&self, addr: std::net::SocketAddr) {
        // Ignore the result, because the caller can see it in the list of members.
        drop(self.request(|to| Command::Join(addr, to)).await);
    }

    /// Returns the addresses that have recently connected to this node outside of a tunnel, each with the time since
    /// its last connection. Connections without the gossip key count too.
    #[must_use]
    pub fn last_connections(&self) -> BTreeMap<IpAddr, Duration> {
        self.inbound.lock().ages(now())
    }

    /// Returns the members through which this node joins its cluster, each as `HOST[:PORT]`.
    #[must_use]
    pub fn seeds(&self) -> Vec<String> {
        self.seeds.borrow().clone()
    }

    /// Returns the replication latencies of this node.
    pub async fn timings(&self) -> Result<Timings, Closed> {
        self.request(Command::Timings).await
    }

    /// Returns the status of this node.
    pub async fn status(&self) -> Result<NodeStatus, Closed> {
        self.request(Command::Status).await
    }

    /// Lists all known nodes, this one and failed and left ones included, sorted by id.
    pub async fn members(&self) -> Result<Vec<MemberStatus>, Closed> {
        self.request(Command::Members).await
    }

    /// Returns this node's IP address as another node has last seen it. Behind a NAT, this is the address of the router
    /// and not of this host.
    #[must_use]
    pub fn seen_at(&self) -> Option<IpAddr> {
        self.engine.lock().seen_at()
    }

    /// Returns the addresses of other members that this node would join at its next start. The list includes members
    /// from the last run that have not answered yet in this run.
    #[must_use]
    pub fn remembered_members(&self) -> Vec<std::net::SocketAddr> {
        self.engine.lock().persistent().members
    }

    /// Lists the nodes attached to a network, sorted by id. Includes failed ones, which may return.
    pub async fn attached_nodes(&self, network: &NetworkId) -> Result<Vec<NodeId>, Closed> {
        let network = network.clone();
        self.request(|to| Command::AttachedNodes(network, to)).await
    }

    /// Returns true if this node is attached to a network.
    #[must_use]
    pub fn is_attached(&self, network: &NetworkId) -> bool {
        self.store.network(network).is_some()
    }

    /// Counts the entries of a table by reading all of them. Returns `None` if this node is not attached to the network
    /// or the table does not exist.
    #[must_use]
    pub fn table_stats(&self, network: &NetworkId, table: &TableName) -> Option<TableStats> {
        Some(self.store.network(network)?.table(table)?.stats())
    }

    /// Returns the digest of all records of a table, or `None` as [`Node::table_stats`] does.
    #[must_use]
    pub fn table_digest(&self, network: &NetworkId, table: &TableName) -> Option<Digest> {
        Some(self.store.network(network)?.table(table)?.digest())
    }

    /// Returns a hash over the visible entries of a table, equal on all nodes that show the same entries. Returns
    /// `None` if this node is not attached to the network, or if the table has more than 50,000 records or 16 MiB.
    #[must_use]
    pub fn state_hash(&self, network: &NetworkId, table: &TableName) -> Option<StateHash> {
        let network = self.store.network(network)?;
        StateHash::of(&network, table)
    }
}
