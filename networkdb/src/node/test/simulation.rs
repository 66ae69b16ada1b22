//! The parts of a [`Cluster`] that only this repository's simulators and tests use.

use std::sync::Arc;
use std::time::Duration;

use super::{Cluster, Saved};
use crate::db::Db;
use crate::engine::Persistent;
use crate::id::{Epoch, NodeName};
use crate::identity::NodeKey;
use crate::node::fabric::Fabric;
use crate::node::state_dir::State;
use crate::node::{Node, NodeConfig, StartError};

/// Copy of a node's disk, with its settings.
#[derive(Clone, Debug)]
pub struct Disk {
    config: NodeConfig,
    key: NodeKey,
    state: State,
    saved: Saved,
}

impl Disk {
    /// Returns the disk as it is after the loss of the node's key. If `name` is given, the node is also renamed.
    #[must_use]
    pub fn with_new_key(mut self, secret: [u8; 32], name: Option<NodeName>) -> Self {
        let records = &mut self.saved.records;
        records.retain(|it| it.table.options().is_cluster_owned);
        if let Some(last) = &mut self.state.last_run {
            last.epoch = Epoch(0);
            let is_kept = |network: &_| records.iter().any(|it| it.network == *network);
            last.attachments.retain(|(network, _)| is_kept(network));
        }
        self.key = NodeKey::from_secret(secret);
        self.state.node_id = name.unwrap_or(self.state.node_id);
        self.config.node_id = Some(self.state.node_id.clone());
        self
    }

    /// Returns the disk after the loss of its database.
    #[must_use]
    pub fn without_database(mut self) -> Self {
        let last = self.state.last_run.take();
        self.state.last_run = last.map(|it| Persistent::beginning_at(it.epoch));
        self.saved = Saved::default();
        self
    }

    /// Returns the disk with other settings. The node keeps its id.
    #[must_use]
    pub fn with_settings(mut self, config: NodeConfig) -> Self {
        let node_id = self.config.node_id;
        self.config = NodeConfig { node_id, ..config };
        self
    }
}

#[doc(hidden)]
impl Cluster {
    /// Creates a cluster whose packets are routed by a [`Fabric`]. Its nodes use the addresses and seeds of their
    /// settings, and join in the background.
    #[must_use]
    pub fn with_fabric(seed: u64, fabric: Arc<dyn Fabric>) -> Self {
        let cluster = Self::new(seed);
        cluster.switch.fabric.get_or_init(|| fabric);
        cluster
    }

    /// Starts a new node like [`Self::start`], but with a disk, and with owned entries that outlast a restart.
    pub async fn start_agent(&self, name: &str) -> Db {
        let started = self.start_node(name, NodeConfig::default()).await;
        started.map_or_else(
            |error| panic!("node {name} does not start: {error}"),
            Db::from,
        )
    }

    /// Starts a new node like [`Self::start_agent`], with other settings.
    ///
    /// If [`NodeConfig::join`] lists members, the node joins only these members. Otherwise it joins all running nodes.
    /// The cluster selects the addresses, and keeps the state in memory instead of [`NodeConfig::state_dir`].
    pub async fn start_node(&self, name: &str, config: NodeConfig) -> Result<Node, StartError> {
        let key = NodeKey::from_secret(self.switch.random_bytes());
        self.run(name, config, key, None).await
    }

    /// Gives an address to a node that starts later, so that its links can be cut.
    pub fn reserve(&self, name: &str) {
        self.place(name);
    }

    /// Returns a copy of the disk of a node, which may be running.
    #[must_use]
    pub fn disk(&self, name: &str) -> Disk {
        let unix = self.switch.unix_time(self.addr(name));
        self.with_run(name, |run| {
            let mut engine = run.engine.lock();
            Disk {
                config: run.config.clone(),
                key: run.key.clone(),
                state: State::new(run.name.clone(), engine.persistent()),
                saved: match run.driver {
                    Some(_) => Saved::new(&mut engine, unix),
                    None => run.saved.clone(),
                },
            }
        })
    }

    /// Starts a node from a copy of its own disk or of another node's disk. Crashes the node first if it is running.
    pub async fn restore(&self, name: &str, disk: Disk) -> Db {
        self.place(name);
        if self.machines.lock()[name].run.is_some() {
            self.crash(name).await;
        }
        let last_run = (
            disk.state,
            disk.saved.aged(self.switch.unix_time(self.addr(name))),
        );
        let started = self.run(name, disk.config, disk.key, Some(last_run)).await;
        started.map_or_else(
            |error| panic!("node {name} does not start: {error}"),
            Db::from,
        )
    }

    /// Cuts one direction of the link between two nodes.
    pub fn cut_one_way(&self, from: &str, to: &str) {
        let from = self.addr(from);
        let to = self.addr(to);
        self.switch.set_cut(from.ip(), to.ip(), true);
    }

    /// Resets all streams of a node.
    pub fn reset_streams(&self, name: &str) {
        self.switch.reset_streams(self.addr(name));
    }

    /// Pauses a node as if its process were suspended, or resumes the node. The test's own tasks keep running, but
    /// their calls to a paused node wait.
    pub fn set_paused(&self, name: &str, is_paused: bool) {
        self.switch.set_paused(self.addr(name), is_paused);
    }

    /// Sets the number of seconds by which the wall clock of a node's host is fast. A negative number sets the clock
    /// back.
    pub fn set_clock_error(&self, name: &str, seconds: i64) {
        self.switch.set_clock_error(self.addr(name).ip(), seconds);
    }

    /// Delays all data from and to a node, in addition to the latency.
    pub fn set_distance(&self, name: &str, delay: Duration) {
        self.switch.set_distance(self.addr(name).ip(), delay);
    }

    /// Sets the share of datagrams that arrive a second time, some seconds later. Default 0.
    pub fn set_duplication(&self, duplication: f64) {
        self.switch.set_duplication(duplication);
    }
}
