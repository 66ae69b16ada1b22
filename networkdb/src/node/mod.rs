//! A node with sockets, and the handle that programs embed.
//!
//! [`Node::start`] binds a UDP and a TCP socket on the same port and spawns the driver, the task that drives the
//! engine. The handle is cheap to clone. It sends commands to the driver, and reads tables and members directly, so
//! reads never wait for the protocol. Writes are also direct while the engine is free. The node stops when the last handle
//! is dropped or [`Node::close`] is called.
//!
//! Tests: `cargo test -p nodes`.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use base::opaque::Opaque;
use tokio::sync::{mpsc, oneshot, watch as watch_channel};
use tokio::task::coop::consume_budget;

use crate::config::{CheckedConfig, Config};
use crate::engine::{
    Accepted, JoinProgress, Lookup, NetworkError, NetworkStats, RemovalError, Roster, Store, Write,
    WriteError,
};
use crate::id::{Key, NetworkId, NodeId, NodeName, TableName};
use crate::identity::NodeKey;
use crate::keyring::Keyring;
use crate::stats::Stats;

mod address;
mod admission;
mod aside;
mod belonging;
mod callers;
mod channel;
mod check;
mod consent;
mod copies;
mod copy;
mod disk;
mod driver;
#[cfg(feature = "test-util")]
pub(crate) mod fabric;
mod files;
mod guest;
mod history;
mod host;
mod hosts;
mod inbound;
mod inspect;
mod join;
mod lasting;
mod member_signal;
#[cfg(feature = "test-util")]
mod memory;
mod ready;
mod refusals;
mod report;
mod seeds;
mod shared;
mod source;
mod start;
mod state_dir;
#[cfg(feature = "disk")]
pub(crate) mod state_file;
mod stop;
mod table_limits;
mod tcp;
#[cfg(feature = "test-util")]
pub mod test;
mod tunnel;
mod udp;
mod watch;

pub use address::GOSSIP_PORT;
pub(crate) use address::resolve;
pub use aside::SetAside;
pub use channel::{Channel, ChannelError, ChannelRequest};
pub use check::{CheckError, CheckOutcome, PeerCheck};
pub(crate) use consent::SeenRequests;
pub use copy::renew_identity;
pub use guest::{Guest, GuestError, GuestRequest};
pub use history::{HISTORY_EVENTS, Position, PositionError};
pub use inspect::{NodeStatus, Timings};
pub use join::{JoinError, JoinFailure};
pub use lasting::{LastingRecords, Leaving};
pub use refusals::RefusedNode;
pub use start::StartError;
pub use stop::CloseError;
pub use tunnel::Tunnel;
pub use watch::{KeyFilter, Watch, WatchEvent, WatchFilter, WatchItem};

pub(crate) use driver::now;

use disk::DiskSync;
use driver::Command;
use host::Host;
use refusals::Refusals;
use shared::SharedEngine;

/// Configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Protocol settings.
    pub protocol: Config,
    /// Id of the node. Defaults to the id in the state directory, or to 12 random hex digits.
    pub node_id: Option<NodeName>,
    /// Host name, used in logs.
    pub hostname: String,
    /// Address of both sockets. Port 0 selects a free port. Without gossip keys this must be a loopback address, unless
    /// `insecure_gossip` is set.
    pub bind: SocketAddr,
    /// Address that other nodes use to reach this one. Defaults to the bound address, or to that of the default route's
    /// interface if the bound address is unspecified.
    pub advertise: Option<IpAddr>,
    /// Port that other nodes use to reach this one. Defaults to the bound port.
    pub advertise_port: Option<u16>,
    /// Members to join, each as `HOST[:PORT]`. The node resolves these names, and keeps retrying each address that has
    /// no live member. The node's own address is skipped.
    pub join: Vec<String>,
    /// Gossip keys. Without keys, gossip is sent in plain text.
    pub keyring: Option<Keyring>,
    /// Allows plain-text gossip on addresses other than loopback.
    pub insecure_gossip: bool,
    /// Directory that keeps the node's id, key, clocks and attachments over restarts. With the feature `disk`, it also
    /// keeps the node's own entries and all stored tables.
    pub state_dir: Option<PathBuf>,
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self {
            protocol: Config::lan(),
            node_id: None,
            hostname: "localhost".to_owned(),
            bind: SocketAddr::new(Ipv4Addr::LOCALHOST.into(), GOSSIP_PORT),
            advertise: None,
            advertise_port: None,
            join: Vec::new(),
            keyring: None,
            insecure_gossip: false,
            state_dir: None,
        }
    }
}

/// The node has been closed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the node is closed")]
pub struct Closed;

/// Reason why a node stopped on its own.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum StopReason {
    /// Another process uses the same node id or key, and has had its address for longer.
    #[error("duplicate node id: the process at {addr} uses the id of this node")]
    DuplicateNodeId {
        /// Address of the other process.
        addr: SocketAddr,
    },
}

/// Number of writes of a batch that are executed before other commands get a turn.
const BATCH_WRITES: usize = 512;

/// Node with its address.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Peer {
    /// Id of the node.
    pub id: NodeId,
    /// Advertised address of the node.
    pub addr: SocketAddr,
}

/// Returns random bytes from the operating system.
pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    use rand::TryRng as _;
    let mut bytes = [0; N];
    rand::rngs::SysRng
        .try_fill_bytes(&mut bytes)
        .expect("the operating system has random bytes");
    bytes
}

/// Returns true if a write is confirmed only when the disk has it.
fn waits_for_disk(made: &Result<Accepted, WriteError>) -> bool {
    made.as_ref().is_ok_and(|it| it.table.is_stored())
}

/// Handle to a running node. Cheap to clone.
///
/// Most tasks hold one, so the fields that lead to many types are [`Opaque`].
#[derive(Clone, Debug)]
pub struct Node {
    id: NodeId,
    key: Arc<NodeKey>,
    keyring: watch_channel::Receiver<Option<Keyring>>,
    bound: SocketAddr,
    advertised: SocketAddr,
    store: Opaque<Arc<Store>>,
    roster: Opaque<Arc<Roster>>,
    engine: Opaque<Arc<SharedEngine>>,
    commands: Opaque<mpsc::Sender<Command>>,
    disk: DiskSync,
    seeds: watch_channel::Sender<Vec<String>>,
    /// The configured port at which others reach this node, which may be 0.
    own_port: u16,
    inbound: Arc<crate::sync::Mutex<inbound::Inbound>>,
    stopped: watch_channel::Receiver<Option<StopReason>>,
    host: Opaque<Host>,
    protocol: CheckedConfig,
}

impl Node {
    /// Returns the id of this node.
    #[must_use]
    pub fn id(&self) -> &NodeId {
        &self.id
    }

    /// Returns the address that the gossip sockets are bound to.
    #[must_use]
    pub fn gossip_addr(&self) -> SocketAddr {
        self.bound
    }

    /// Returns the advertised address of this node.
    #[must_use]
    pub fn advertised_addr(&self) -> SocketAddr {
        self.advertised
    }

    /// Returns the wall-clock time of this node's host since the Unix epoch.
    #[must_use]
    pub fn unix_time(&self) -> Duration {
        self.host.unix_time()
    }

    /// Returns the protocol settings.
    #[must_use]
    pub fn protocol(&self) -> &CheckedConfig {
        &self.protocol
    }

    /// Returns the tables with all records, also deleted and hidden ones. Does not keep the node running.
    #[must_use]
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Returns a handle whose writes do not wait for the disk.
    #[must_use]
    pub fn unsynced(&self) -> Self {
        Self {
            disk: DiskSync::default(),
            ..self.clone()
        }
    }

    /// Returns true if this node keeps records over a restart.
    pub(crate) fn has_disk(&self) -> bool {
        self.protocol.storage.has_disk()
    }

    /// Returns the members and the nodes of each network.
    pub(crate) fn roster(&self) -> &Arc<Roster> {
        &self.roster
    }

    async fn request<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Result<T, Closed> {
        let (to, answer) = oneshot::channel();
        self.send(command(to)).await?;
        answer.await.map_err(|_| Closed)
    }

    /// Queues a command for the driver. The box hides the types of all commands from the caller's task, like [`Opaque`].
    fn send(
        &self,
        command: Command,
    ) -> Pin<Box<dyn Future<Output = Result<(), Closed>> + Send + Sync + '_>> {
        Box::pin(async { self.commands.send(command).await.map_err(|_| Closed) })
    }

    /// Leaves the cluster and all networks, and notifies every member. The node keeps running and may join again.
    pub async fn leave(&self) -> Result<(), Closed> {
        self.seeds.send_replace(Vec::new());
        self.request(Command::Leave).await
    }

    /// Removes the failed nodes with a name from the cluster, because they will not return. Returns the number of
    /// removed nodes.
    ///
    /// The entries of these nodes stay hidden until the entries expire. With `is_forced`, this method also removes
    /// nodes whose hosts answer probes.
    pub async fn remove_failed(
        &self,
        name: &NodeName,
        is_forced: bool,
    ) -> Result<usize, RemovalError> {
        let name = name.clone();
        self.request(|to| Command::RemoveFailed(name, is_forced, to))
            .await
            .unwrap_or(Err(RemovalError::Closed))
    }

    /// Waits until the node has stopped. Returns a reason if it stopped on its own.
    pub async fn stopped(&self) -> Option<StopReason> {
        let mut stopped = self.stopped.clone();
        match stopped.wait_for(Option::is_some).await {
            Ok(reason) => *reason,
            // The driver ended without a reason: the node was closed.
            Err(_) => None,
        }
    }

    /// Attaches this node to a network.
    ///
    /// On success, this node has every entry that each live attached peer had at the call. If a peer does not answer
    /// within `join_network_timeout`, the result is [`NetworkError::Incomplete`], but the node is still attached. A
    /// node that has resumed from its state directory can already be attached; [`Node::synced`] then waits for the
    /// entries.
    pub async fn join_network(&self, network: &NetworkId) -> Result<(), NetworkError> {
        let network = network.clone();
        self.request(|to| Command::JoinNetwork(network, to))
            .await
            .unwrap_or(Err(NetworkError::Closed))
    }

    /// Waits until this node has every entry that each live attached peer had at the call. Returns at once if this node
    /// has already had a complete copy of the network in this run. Fails if this node is not attached, or for the same
    /// reasons as [`Node::join_network`].
    pub async fn synced(&self, network: &NetworkId) -> Result<(), NetworkError> {
        let network = network.clone();
        self.request(|to| Command::AwaitNetwork(network, to))
            .await
            .unwrap_or(Err(NetworkError::Closed))
    }

    /// Detaches this node from a network. All nodes delete this node's entries, and this node drops its copy of the
    /// network. Does nothing if this node has already left. Fails with [`NetworkError::Unknown`] if this node has no
    /// record of ever joining the network.
    pub async fn leave_network(&self, network: &NetworkId) -> Result<(), NetworkError> {
        let network = network.clone();
        self.request(|to| Command::LeaveNetwork(network, to))
            .await
            .unwrap_or(Err(NetworkError::Closed))
    }

    /// Executes a write. When the call returns, the write is visible on this node. A stored or lasting entry
    /// is then also on this node's disk.
    ///
    /// Do not call this within [`Node::walk`] and similar methods, which lock the table.
    pub async fn perform(&self, write: Write) -> Result<Accepted, WriteError> {
        // A loop of writes must yield to other tasks, even if no write waits.
        consume_budget().await;
        let made = match self.try_write(write) {
            Ok(made) => made,
            Err(write) => self
                .request(|to| Command::Write(write, to))
                .await
                .unwrap_or(Err(WriteError::Closed)),
        };
        if waits_for_disk(&made) {
            self.disk.wait().await?;
        }
        made
    }

    /// Executes a write in memory. Returns the write unexecuted if it would have to wait, or if the node is closed.
    pub(crate) fn try_write(&self, write: Write) -> Result<Result<Accepted, WriteError>, Write> {
        let is_waiting = self.commands.capacity() < self.commands.max_capacity();
        match is_waiting || self.commands.is_closed() {
            true => Err(write),
            false => self.engine.try_write(write, now()),
        }
    }

    /// Executes writes in order and returns the result of each. A failed write does not stop the others.
    ///
    /// When the call returns, the writes are visible on this node. The batch is not a transaction: other writes may be
    /// executed in between.
    pub async fn write_batch(
        &self,
        writes: Vec<Write>,
    ) -> Result<Vec<Result<Accepted, WriteError>>, Closed> {
        let mut results = Vec::with_capacity(writes.len());
        let mut writes = writes.into_iter();
        loop {
            let some: Vec<Write> = writes.by_ref().take(BATCH_WRITES).collect();
            if some.is_empty() {
                break;
            }
            results.extend(self.request(|to| Command::WriteMany(some, to)).await?);
        }
        if results.iter().any(waits_for_disk)
            && let Err(error) = self.disk.wait().await
        {
            for result in results.iter_mut().filter(|it| waits_for_disk(it)) {
                *result = Err(error.clone());
            }
        }
        Ok(results)
    }

    /// Returns a visible entry of one twin, or the reason why there is none.
    #[must_use]
    pub fn lookup(&self, network: &NetworkId, table: &TableName, key: &Key) -> Lookup {
        self.store.lookup(network, table, key)
    }

    /// Calls `each` with key, value and owner of every visible entry of a table, in no particular order,
    /// without copying them. Locks only a small part of the table at a time, so writers can continue.
    pub fn walk(
        &self,
        network: &NetworkId,
        table: &TableName,
        mut each: impl FnMut(&str, &[u8], &NodeId),
    ) {
        let tables = self.store.network(network);
        if let Some(table) = tables.and_then(|tables| tables.table(table)) {
            table.walk(|record| {
                if let Some(value) = record.value() {
                    each(record.key(), value, &record.owner().node);
                }
            });
        }
    }

    /// Lists the tables of a network.
    #[must_use]
    pub fn tables(&self, network: &NetworkId) -> Vec<TableName> {
        let tables = self.store.network(network);
        let tables = tables.map_or(Vec::new(), |tables| tables.tables());
        let names = tables.iter().map(|table| table.name().clone());
        names.filter(|it| !it.is_internal()).collect()
    }

    /// Lists the networks that this node is attached to.
    #[must_use]
    pub fn networks(&self) -> Vec<NetworkId> {
        self.store.networks()
    }

    /// Lists the networks that any node is attached to, also one that is down.
    #[must_use]
    pub fn cluster_networks(&self) -> Vec<NetworkId> {
        self.engine.lock().cluster_networks()
    }

    /// Lists the live members of the cluster, this node included, sorted by id.
    #[must_use]
    pub fn cluster_peers(&self) -> Vec<Peer> {
        let members = self.roster.members().into_iter();
        members.map(|(id, addr)| Peer { id, addr }).collect()
    }

    /// Returns the number of live members, this node included.
    #[must_use]
    pub fn member_count(&self) -> usize {
        self.roster.count_members()
    }

    /// Returns the number of live nodes that are attached to a network, this one included.
    #[must_use]
    pub fn peer_count(&self, network: &NetworkId) -> usize {
        self.roster.count_attached(network)
    }

    /// Returns the node with the lowest id among the live nodes that are attached to a network.
    #[must_use]
    pub fn first_peer(&self, network: &NetworkId) -> Option<NodeId> {
        self.roster.first_attached(network)
    }

    /// Returns the factor, up to 9, by which periodic work should slow down, because this node gets too little CPU
    /// time. The factor is always 1 in clusters of up to ten members.
    #[must_use]
    pub fn slowdown(&self) -> u32 {
        self.engine.slowdown()
    }

    /// Lists the live nodes attached to a network, sorted by id. Empty if the network is unknown.
    #[must_use]
    pub fn peers(&self, network: &NetworkId) -> Vec<Peer> {
        let nodes = self.roster.attached(network).into_iter();
        nodes
            .filter_map(|id| {
                let addr = self.roster.addr(&id)?;
                Some(Peer { id, addr })
            })
            .collect()
    }

    /// Returns the digest of all records of a network, or `None` if this node is not attached to it.
    #[must_use]
    pub fn digest(&self, network: &NetworkId) -> Option<crate::engine::Digest> {
        Some(self.store.network(network)?.digest())
    }

    /// Returns the size of a network, or `None` if this node is not attached to it.
    pub async fn network_stats(&self, network: &NetworkId) -> Option<NetworkStats> {
        let network = network.clone();
        self.request(|to| Command::NetworkStats(network, to))
            .await
            .ok()?
    }

    /// Returns the progress of the first sync of a network, or `None` if this node is not attached to it. Works while
    /// [`Node::join_network`] waits.
    pub async fn join_progress(&self, network: &NetworkId) -> Option<JoinProgress> {
        let network = network.clone();
        self.request(|to| Command::JoinProgress(network, to))
            .await
            .ok()?
    }

    /// Replaces the gossip keys of a node that was started with keys. The node then encrypts with the new primary key
    /// and accepts only keys of the new keyring. Streams that use a removed key are closed.
    pub async fn set_keyring(&self, keyring: Keyring) -> Result<(), Closed> {
        self.request(|to| Command::SetKeyring(keyring, to)).await
    }

    /// Stops all outgoing gossip of this node until it is restarted. Its tables stay readable.
    pub async fn mute(&self) -> Result<(), Closed> {
        self.send(Command::Mute).await
    }

    /// Replaces the nodes that cannot become members, although they have the gossip key. They can still open channels.
    pub fn set_barred(&self, barred: crate::engine::Barred) {
        self.engine
            .change(|engine| engine.set_barred(barred, now()));
    }

    /// Returns the gossip keys, now and after each change.
    #[must_use]
    pub fn keyring(&self) -> watch_channel::Receiver<Option<Keyring>> {
        self.keyring.clone()
    }

    /// Returns the key of this node.
    #[must_use]
    pub fn key(&self) -> &NodeKey {
        &self.key
    }

    /// Returns the counters of this node.
    pub async fn stats(&self) -> Result<Stats, Closed> {
        self.request(Command::Stats).await
    }
}

/// Failure to bind a socket.
#[derive(Debug, thiserror::Error)]
#[error("{addr}: {source}")]
pub(crate) struct BindError {
    /// Address of the socket.
    pub addr: SocketAddr,
    /// Reason for the failure.
    pub source: io::Error,
}
