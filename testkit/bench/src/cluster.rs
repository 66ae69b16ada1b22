//! Clusters in this process: nodes with real sockets, and simulated ones.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use networkdb::internal::engine::{Lookup, Write, WriteAction};
use networkdb::internal::{Node, NodeConfig, Stats};
use networkdb::{GossipKey, Key, Keyring, NetworkId, TableName, WriteError};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use lab::e2e::process::now;
use simulate::sim::{Setup, Sim};

/// Time limit for a cluster to form.
const FORMING_MAX: Duration = Duration::from_secs(60);
/// Nodes that join at the same time; below the limit of streams per node.
const JOINS_AT_ONCE: usize = 16;
/// Virtual time limit for a simulated cluster to form.
const SIMULATED_MAX: Duration = Duration::from_secs(600);
/// Largest cluster that is simulated with a failure detector. The detector scans its members for each update, so ten times
/// the nodes take almost a thousand times as long. The nodes of larger clusters know each other from the start.
const DETECTED_MAX: usize = 1_000;
/// Writes of one batch.
pub(super) const BATCH: usize = 64;

/// A cluster whose nodes are all attached to one network.
#[derive(Debug)]
pub(super) struct Cluster {
    pub nodes: Vec<Node>,
    pub network: NetworkId,
    pub table: TableName,
}

/// Starts a runtime with one thread per core.
pub(super) fn runtime() -> Result<Runtime> {
    Ok(Builder::new_multi_thread().enable_all().build()?)
}

/// Returns the settings of a node on a free loopback port.
pub(super) fn on_loopback() -> NodeConfig {
    NodeConfig {
        bind: ([127, 0, 0, 1], 0).into(),
        ..NodeConfig::default()
    }
}

/// Returns the same settings with a gossip key.
pub(super) fn sealed() -> NodeConfig {
    let key = GossipKey::generate_from(&mut StdRng::seed_from_u64(1));
    NodeConfig {
        keyring: Some(Keyring::new(key)),
        ..on_loopback()
    }
}

impl Cluster {
    /// Starts nodes and waits until all know each other and all attachments.
    pub(super) async fn start(count: usize, with: &NodeConfig) -> Result<Self> {
        let mut cluster = Self {
            nodes: Vec::new(),
            network: NetworkId::new("bench")?,
            table: TableName::new("table")?,
        };
        for _ in 0..count {
            cluster.nodes.push(Node::start(with.clone()).await?);
        }
        let seed = [cluster.nodes[0].gossip_addr().to_string()];
        for joiners in cluster.nodes[1..].chunks(JOINS_AT_ONCE) {
            let mut joining = JoinSet::new();
            for node in joiners {
                let (node, seed) = (node.clone(), seed.clone());
                joining.spawn(async move { node.join(&seed).await });
            }
            while let Some(joined) = joining.join_next().await {
                joined??;
            }
        }
        let all_members = |node: &Node| node.cluster_peers().len() == count;
        let members = || cluster.nodes.iter().all(all_members);
        wait_until("all nodes to know all members", FORMING_MAX, members).await?;
        for node in &cluster.nodes {
            node.join_network(&cluster.network).await?;
        }
        let all_peers = |node: &Node| node.peers(&cluster.network).len() == count;
        let attached = || cluster.nodes.iter().all(all_peers);
        wait_until("all nodes to know all attachments", FORMING_MAX, attached).await?;
        Ok(cluster)
    }

    /// Returns true if a key is visible on a node.
    pub(super) fn shows(&self, node: &Node, key: &Key) -> bool {
        let found = node.lookup(&self.network, &self.table, key);
        matches!(found, Lookup::Visible { .. })
    }

    /// Returns the write that creates an entry.
    pub(super) fn create(&self, key: Key, value: Bytes) -> Write {
        creation((&self.network, &self.table), key, value)
    }

    /// Creates entries on a node in batches.
    pub(super) async fn write(&self, node: usize, entries: Vec<(Key, Bytes)>) -> Result<()> {
        let mut entries = entries.into_iter();
        loop {
            let batch: Vec<_> = entries.by_ref().take(BATCH).collect();
            if batch.is_empty() {
                return Ok(());
            }
            write_batch(&self.nodes[node], (&self.network, &self.table), batch).await?;
        }
    }

    /// Returns true if all nodes hold the same records.
    pub(super) fn agrees(&self) -> bool {
        let first = self.nodes[0].digest(&self.network);
        let mut others = self.nodes.iter().skip(1);
        others.all(|node| node.digest(&self.network) == first)
    }

    /// Waits until all nodes hold the same `entries` records. Returns the time of the agreement.
    pub(super) async fn until_agreed(&self, entries: usize, limit: Duration) -> Result<Instant> {
        wait_until("all nodes to hold the same records", limit, || {
            self.agrees()
        })
        .await?;
        let done = now();
        for node in &self.nodes {
            let stats = node.network_stats(&self.network).await;
            let held = stats.context("the node is attached")?.entries;
            ensure!(held == entries, "{held} entries on a node, not {entries}");
        }
        Ok(done)
    }

    /// Returns the counters of all nodes.
    pub(super) async fn stats(&self) -> Result<Vec<Stats>> {
        let mut all = Vec::new();
        for node in &self.nodes {
            all.push(node.stats().await?);
        }
        Ok(all)
    }
}

fn creation((network, table): (&NetworkId, &TableName), key: Key, value: Bytes) -> Write {
    Write {
        network: network.clone(),
        table: table.clone(),
        key,
        action: WriteAction::Create(value),
    }
}

/// Creates a batch of entries and waits until all are accepted.
pub(super) async fn write_batch(
    node: &Node,
    table: (&NetworkId, &TableName),
    batch: Vec<(Key, Bytes)>,
) -> Result<()> {
    let writes = batch.into_iter();
    let writes = writes.map(|(key, value)| creation(table, key, value));
    let results = node.write_batch(writes.collect()).await?;
    let refused = results.into_iter().find_map(Result::err);
    refused.map_or(Ok(()), |error: WriteError| Err(error.into()))
}

/// Waits until a condition holds. Polls often, but leaves the cores to the nodes.
pub(super) async fn wait_until(
    what: &str,
    limit: Duration,
    mut holds: impl FnMut() -> bool,
) -> Result<()> {
    let start = now();
    while !holds() {
        ensure!(start.elapsed() < limit, "waited {limit:?} for {what}");
        // The longer the wait, the longer the interval: polling must not add to the measured CPU time.
        let pause = (start.elapsed() / 500).max(Duration::from_micros(200));
        tokio::time::sleep(pause).await;
    }
    Ok(())
}

/// Returns the bytes that a node has sent.
pub(super) fn sent_bytes(stats: &Stats) -> u64 {
    stats.datagram_bytes_sent + stats.frame_bytes_sent
}

/// Returns the bytes that a node has received.
pub(super) fn received_bytes(stats: &Stats) -> u64 {
    stats.datagram_bytes_received + stats.frame_bytes_received
}

/// A simulated cluster whose nodes are all attached to one network.
#[derive(Debug)]
pub(super) struct Simulated {
    pub sim: Sim,
    pub network: NetworkId,
    pub table: TableName,
}

impl Simulated {
    /// Starts nodes and waits until all know each other and all attachments.
    pub(super) fn start(seed: u64, nodes: usize) -> Result<Self> {
        let network = NetworkId::new("bench")?;
        let mut sim = if nodes > DETECTED_MAX {
            Sim::acquainted(Setup::new(seed), nodes, &network)
        } else {
            Sim::cluster(Setup::new(seed), nodes)
        };
        let formed = sim.run_until(SIMULATED_MAX, Sim::members_agree);
        formed.context("the cluster did not form")?;
        for node in 0..nodes {
            // Fails if the node is attached already.
            drop(sim.with(node, |engine, now| engine.join_network(&network, now)));
        }
        let attached = sim.run_until(SIMULATED_MAX, |sim| {
            let count = |node| sim.engine(node).roster().attached(&network).len();
            (0..nodes).all(|node| count(node) == nodes)
        });
        attached.context("attachments did not spread")?;
        sim.run_for(Duration::from_secs(5));
        let table = TableName::new("table")?;
        Ok(Self {
            sim,
            network,
            table,
        })
    }

    /// Creates an entry on a node.
    pub(super) fn create(&mut self, node: usize, key: &Key, value: Bytes) -> Result<()> {
        let (network, table) = (&self.network, &self.table);
        let created = self.sim.with(node, |engine, now| {
            engine.create_entry(network, table, key, value, now)
        });
        Ok(created.context("the node runs")??)
    }
}
