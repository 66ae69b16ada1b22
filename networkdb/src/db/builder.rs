//! Settings of a node, and how it joins a cluster through seeds (addresses of existing members).

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use base::memory;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Db;
use crate::config::Config;
use crate::id::NodeName;
use crate::keyring::Keyring;
use crate::node::{Node, NodeConfig, StartError};

/// Default of [`Builder::join_timeout`].
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Default of [`Builder::join_timeout`] for a node that is itself a seed. It allows for one lost packet of TCP.
const SEED_JOIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts to reach a seed.
const RETRY_PERIOD: Duration = Duration::from_millis(100);
/// Default of [`Builder::memory_max`] where the memory of the machine is not known.
const UNKNOWN_MEMORY_MAX: u64 = 1 << 30;

/// Timing of the failure detector, for [`Builder::preset`]. An agent has the same choices in `--preset`.
///
/// A node whose runtime is blocked for longer than the others wait counts as failed. They hide its entries until it
/// answers again.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum Preset {
    /// Detects a crashed node within 4 s. Distant nodes and large clusters get more time.
    #[default]
    Default,
    /// Detects a crashed node within 2 s, and sends twice as many probes.
    Fast,
    /// Waits at least 9 s for a silent node. For links or programs that stall for seconds.
    Wan,
}

/// Settings of a node. Returned by [`Db::builder`].
///
/// Without settings, the node listens on a free port of the loopback interface and starts a cluster of its own. Across hosts
/// it needs an address, a gossip key and seeds:
///
/// ```no_run
/// use networkdb::{BoxError, Db, Keyring};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), BoxError> {
/// let db = Db::builder()
///     .bind(([0, 0, 0, 0], 7946).into())
///     .keys(Keyring::parse(&std::fs::read_to_string("gossip.key")?)?)
///     .seeds(["db1.example.com", "db2.example.com"])
///     .start()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Builder {
    node: NodeConfig,
    node_id: Option<String>,
    join_timeout: Option<Duration>,
    joins_in_background: bool,
}

impl Builder {
    pub(super) fn new() -> Self {
        let memory_max = memory::share(memory::DEFAULT_PERCENT).unwrap_or(UNKNOWN_MEMORY_MAX);
        Self {
            node: NodeConfig {
                protocol: Config {
                    memory_max: usize::try_from(memory_max).unwrap_or(usize::MAX),
                    is_program: true,
                    ..Config::default()
                },
                bind: SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0),
                ..NodeConfig::default()
            },
            node_id: None,
            join_timeout: None,
            joins_in_background: false,
        }
    }

    /// Sets the seeds: members of the cluster, each as `HOST[:PORT]`. One seed that answers is sufficient, because the
    /// node learns the other members from it. The list may contain this node, so all nodes can use the same list.
    ///
    /// A seed without a port is tried at the port of [`Builder::advertise_port`] or else of [`Builder::bind`], and then at
    /// 7946. Names are looked up again and again, and may have no addresses yet.
    ///
    /// The node is not [ready](Db::readiness) until it has reached a node that has the tables. It founds a new cluster
    /// only if the seeds name no other node, if those that answer have no tables either, or with [`Builder::new_cluster`].
    pub fn seeds(mut self, seeds: impl IntoIterator<Item: ToString>) -> Self {
        self.node.join = seeds.into_iter().map(|seed| seed.to_string()).collect();
        self
    }

    /// Lets the node found a cluster if none of its seeds answers. Use it for the first start of a first node.
    ///
    /// If the other nodes were only cut off, this node takes their tables for empty until it reaches them.
    pub fn new_cluster(mut self) -> Self {
        self.node.protocol.may_found_alone = true;
        self
    }

    /// Limits the time that [`Builder::start`] waits for a seed. Default 10 s, or 2 s if this node is itself a seed.
    pub fn join_timeout(mut self, timeout: Duration) -> Self {
        self.join_timeout = Some(timeout);
        self.joins_in_background = false;
        self
    }

    /// Lets [`Builder::start`] return before a seed has answered. The node then tries the seeds in the background.
    /// Until a seed answers, [`Db::table`] and [`Db::network`] wait.
    pub fn join_in_background(mut self) -> Self {
        self.joins_in_background = true;
        self
    }

    /// Sets the address of the UDP and TCP sockets. Port 0 selects a free port.
    pub fn bind(mut self, addr: SocketAddr) -> Self {
        self.node.bind = addr;
        self
    }

    /// Sets the address that other nodes use to reach this node. Defaults to the bound address, or to the address of
    /// the default route.
    pub fn advertise(mut self, ip: IpAddr) -> Self {
        self.node.advertise = Some(ip);
        self
    }

    /// Sets the port that other nodes use to reach this node. Defaults to the bound port.
    ///
    /// Use it with [`Builder::advertise`] behind a port mapping. The mapping must forward both UDP and TCP, as
    /// `docker run -p 17946:7946 -p 17946:7946/udp` does.
    pub fn advertise_port(mut self, port: u16) -> Self {
        self.node.advertise_port = Some(port);
        self
    }

    /// Sets the id of the node, unique in the cluster. Default 12 random hex digits.
    pub fn node_id(mut self, id: &str) -> Self {
        self.node_id = Some(id.to_owned());
        self
    }

    /// Sets the directory that keeps the identity of the node. A node that stops or crashes then resumes at its next
    /// start. The entries that it owns still end with its run, unless they are [stored](crate::TableOptions::stored).
    ///
    /// The node remembers other members, and finds them at its next start also without seeds.
    ///
    /// With the feature `disk`, the directory also holds all stored and [lasting
    /// entries](super::Network::lasting_table). These entries survive even if all nodes are stopped.
    pub fn state_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.node.state_dir = Some(dir.into());
        self
    }

    /// Sets the name of the cluster. Nodes of different clusters refuse each other. Default `default`.
    pub fn cluster(mut self, name: &str) -> Self {
        name.clone_into(&mut self.node.protocol.cluster);
        self
    }

    /// Sets the gossip keys. All traffic between nodes is then encrypted, and nodes without a common key refuse each other.
    /// [`Db::set_keys`] changes them while the node runs.
    pub fn keys(mut self, keys: Keyring) -> Self {
        self.node.keyring = Some(keys);
        self
    }

    /// Allows plain-text gossip on addresses other than loopback. Anyone who reaches the port can then change all tables.
    pub fn insecure(mut self) -> Self {
        self.node.insecure_gossip = true;
        self
    }

    /// Sets the timing of the failure detector. Use the same preset on all nodes.
    pub fn preset(mut self, preset: Preset) -> Self {
        let timing = match preset {
            Preset::Default => Config::lan(),
            Preset::Fast => Config::fast(),
            Preset::Wan => Config::wan(),
        };
        self.node.protocol = Config {
            cluster: self.node.protocol.cluster,
            memory_max: self.node.protocol.memory_max,
            is_program: true,
            may_found_alone: self.node.protocol.may_found_alone,
            ..timing
        };
        self
    }

    /// Limits the memory of all tables together, in bytes and to at least 512 KiB. Mirrors are not counted.
    ///
    /// The default is 25 % of the machine's memory, or of the cgroup's limit if that is lower. On a system without
    /// `/proc`, such as macOS, it is 1 GiB.
    ///
    /// At the limit, writes fail with [`OutOfMemory`](crate::WriteError::OutOfMemory), but deletes still work. Use the
    /// same limit on all nodes: the entries of others may exceed it by an eighth, and beyond that a node lacks some.
    pub fn memory_max(mut self, bytes: usize) -> Self {
        self.node.protocol.memory_max = bytes;
        self
    }

    /// Sets the protocol settings.
    #[doc(hidden)]
    pub fn protocol(mut self, protocol: Config) -> Self {
        self.node.protocol = protocol;
        self
    }

    /// Starts the node. Returns when a seed has answered, if there are seeds.
    ///
    /// Silent seeds are an error after the [timeout](Builder::join_timeout), except if the node itself is among them, if
    /// their names have no addresses yet, or if the node is [ready](Db::readiness) without them. It then keeps trying.
    pub async fn start(self) -> Result<Db, StartError> {
        self.start_boxed().await
    }

    pub(crate) fn into_config(self) -> Result<NodeConfig, StartError> {
        let node_id = self.node_id.map(NodeName::new).transpose()?;
        Ok(NodeConfig {
            node_id,
            ..self.node
        })
    }

    /// Starts the node. The future is boxed, so that it is compiled once in this crate, instead of in each program that
    /// starts a node.
    fn start_boxed(self) -> Pin<Box<dyn Future<Output = Result<Db, StartError>> + Send>> {
        Box::pin(async move {
            let (in_background, join_timeout) = (self.joins_in_background, self.join_timeout);
            let config = self.into_config()?;
            let seeds = config.join.clone();
            let node = Node::start(config).await?;
            if !in_background && !seeds.is_empty() {
                join(&node, &seeds, join_timeout).await?;
            }
            Ok(Db { node })
        })
    }
}

/// Waits until another member is known, or until silent seeds are no error.
async fn join(node: &Node, seeds: &[String], limit: Option<Duration>) -> Result<(), StartError> {
    let mut reason = "no answer".to_owned();
    let answered = Arc::new(Notify::new());
    let attempts = async {
        while node.member_count() < 2 {
            // One answer is enough, so do not wait for the attempts at silent seeds.
            let joined = tokio::select! {
                joined = node.join_notifying(seeds, &answered) => joined,
                () = answered.notified() => Ok(()),
            };
            if let Err(error) = joined {
                reason = error.to_string();
                if may_go_on(node, seeds).await {
                    return;
                }
            }
            if node.member_count() < 2 {
                sleep(RETRY_PERIOD).await;
            }
        }
    };
    let is_first = async {
        let waited = sleep(limit.unwrap_or(SEED_JOIN_TIMEOUT));
        let is_seed = is_seed(node, seeds).await;
        waited.await;
        is_seed || node.readiness(None).is_ok()
    };
    let joined = async {
        tokio::select! {
            true = is_first => {}
            () = attempts => {}
        }
    };
    let joined = timeout(limit.unwrap_or(JOIN_TIMEOUT), joined).await;
    if joined.is_ok() || may_go_on(node, seeds).await {
        return Ok(());
    }
    Err(StartError::NoSeed { reason })
}

/// Returns true if a node that no seed has answered starts anyway.
async fn may_go_on(node: &Node, seeds: &[String]) -> bool {
    let addrs = addresses(node, seeds).await;
    let is_ready = node.protocol().may_found_alone || node.readiness(None).is_ok();
    is_ready || addrs.is_empty() || addrs.into_iter().any(|addr| is_own(node, addr))
}

/// Returns true if the node itself is among the seeds.
async fn is_seed(node: &Node, seeds: &[String]) -> bool {
    addresses(node, seeds)
        .await
        .into_iter()
        .any(|addr| is_own(node, addr))
}

/// Returns the addresses of the seeds, or only those up to the first one of the node itself.
async fn addresses(node: &Node, seeds: &[String]) -> Vec<SocketAddr> {
    let mut lookups = JoinSet::new();
    for seed in seeds {
        let (node, seed) = (node.clone(), seed.clone());
        // A name that does not resolve is the name of another node, which has not started yet.
        lookups.spawn(async move { node.resolve_member(&seed).await.unwrap_or_default() });
    }
    let mut all = Vec::new();
    while !all.iter().any(|addr| is_own(node, *addr))
        && let Some(addrs) = lookups.join_next().await
    {
        all.extend(base::tasks::joined(addrs).await);
    }
    all
}

/// Returns true if the node listens at an address.
fn is_own(node: &Node, addr: SocketAddr) -> bool {
    let bound = node.gossip_addr();
    // Only an address of this host can be bound.
    let is_local = || UdpSocket::bind((addr.ip(), 0)).is_ok();
    let is_covered = bound.ip().is_unspecified() && (addr.is_ipv4() || bound.is_ipv6());
    [bound, node.advertised_addr()].contains(&addr)
        || is_covered && addr.port() == bound.port() && is_local()
}
