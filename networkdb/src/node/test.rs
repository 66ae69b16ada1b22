//! Clusters in memory, for the tests of programs that embed a node (feature `test-util`).
//!
//! The nodes of a [`Cluster`] run the same code as real nodes, gossip keys included, but use no sockets and no files. A
//! test crashes nodes, starts them again, and cuts links. Under tokio's paused clock a test that waits for minutes
//! takes milliseconds, and two runs with the same seed are equal.
//!
//! ```
//! use networkdb::test::{Cluster, eventually};
//!
//! // In a test: #[tokio::test(start_paused = true)]
//! #[tokio::main(flavor = "current_thread", start_paused = true)]
//! async fn main() -> networkdb::Result<()> {
//!     let cluster = Cluster::new(1);
//!     let mut flags = Vec::new();
//!     for name in ["a", "b", "c"] {
//!         let db = cluster.start(name).await;
//!         flags.push(db.table::<bool>("flags").await?);
//!     }
//!     let is_set = |node: usize, key| flags[node].get(key).is_ok_and(|entry| entry.is_some());
//!     flags[2].put("red", &true).await?;
//!     eventually(|| is_set(0, "red")).await;
//!
//!     // The entries of a crashed node vanish on the others.
//!     cluster.crash("c").await;
//!     eventually(|| !is_set(0, "red")).await;
//!
//!     // Nothing passes a link that is cut. When it heals, the nodes exchange what they have missed.
//!     cluster.cut("a", "b");
//!     flags[0].put("blue", &true).await?;
//!     tokio::time::sleep(std::time::Duration::from_secs(60)).await;
//!     assert!(!is_set(1, "blue"));
//!     cluster.heal("a", "b");
//!     eventually(|| is_set(1, "blue")).await;
//!     Ok(())
//! }
//! ```
//!
//! The paused clock advances only while all tasks wait, so wait with [`eventually`], a watch or a sleep. A loop that only
//! yields stops the time.
//!
//! A run is repeatable if the clock is paused from the start, and if the test itself is deterministic. The test must
//! not read the system's clock or random numbers, use other threads, or let `tokio::select!` choose among branches at
//! random.

pub(crate) mod simulation;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::panic::Location;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::driver::now;
use super::host::{Host, Keeps};
use super::memory::{MemoryHost, Switch};
use super::shared::SharedEngine;
use super::state_dir::State;
use super::{GOSSIP_PORT, Node, NodeConfig, StartError};
use crate::db::{Builder, Db};
use crate::engine::{Engine, TableRecord, Unsaved};
use crate::id::NodeName;
use crate::identity::NodeKey;
use crate::sync::Mutex;

/// Longest time that [`eventually`] waits.
const EVENTUALLY_MAX: Duration = Duration::from_secs(60);
/// Interval at which [`eventually`] checks its condition.
const CHECK_PERIOD: Duration = Duration::from_millis(1);

/// Nodes in one process, connected by a simulated network. See the [module](self) for an example.
///
/// Each node has a name and an address of its own. Methods panic if no node with the name was ever started.
#[derive(Debug)]
pub struct Cluster {
    switch: Arc<Switch>,
    machines: Mutex<BTreeMap<String, Machine>>,
}

#[derive(Debug)]
struct Machine {
    addr: SocketAddr,
    /// The current or last run of the node on this host.
    run: Option<Run>,
}

#[derive(Debug)]
struct Run {
    name: NodeName,
    key: NodeKey,
    config: NodeConfig,
    engine: Arc<SharedEngine>,
    driver: Option<JoinHandle<()>>,
    /// Records that the node had on disk when it crashed.
    saved: Saved,
}

/// The records on the disk of a node, and the wall-clock time of this snapshot: when the node crashed, or when its disk was
/// copied.
#[derive(Clone, Debug, Default)]
struct Saved {
    records: Vec<TableRecord>,
    at: Duration,
}

impl Saved {
    /// Returns all records that the node of an engine keeps on disk.
    fn new(engine: &mut Engine, unix: Duration) -> Self {
        let Unsaved {
            taken, clock_ahead, ..
        } = engine.take_unsaved(now());
        let mut records = Vec::new();
        let saved = engine
            .store()
            .each_saved_record(engine.id(), taken, |record| {
                records.push(record);
                Ok::<(), Infallible>(())
            });
        saved.expect("nothing can fail");
        Self {
            records,
            at: unix.saturating_sub(clock_ahead),
        }
    }

    /// Returns the records with their remaining times reduced by the time since they were saved.
    fn aged(&self, unix: Duration) -> Vec<TableRecord> {
        let stopped = Some(unix.saturating_sub(self.at));
        let records = self.records.iter().filter_map(|record| {
            let age = stopped.filter(|_| record.ages_while_stopped());
            record.clone().aged(age.unwrap_or_default())
        });
        records.collect()
    }
}

impl Machine {
    fn is_running(&self) -> bool {
        let driver = self.run.as_ref().and_then(|run| run.driver.as_ref());
        driver.is_some_and(|driver| !driver.is_finished())
    }
}

impl Cluster {
    /// Creates a cluster without nodes. All random numbers of its nodes and links derive from the seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            switch: Arc::new(Switch::new(seed)),
            machines: Mutex::default(),
        }
    }

    /// Starts a new node with default settings and joins it to the others. Panics if a node with this name is running.
    ///
    /// The node has a new key and no state, even if another one ran under this name before. See also [`Self::restart`].
    pub async fn start(&self, name: &str) -> Db {
        let started = self.start_with(name, Db::builder()).await;
        started.unwrap_or_else(|error| panic!("node {name} does not start: {error}"))
    }

    /// Starts a new node like [`Self::start`], with settings. The node refuses what a real one would refuse.
    ///
    /// The cluster selects the address. Without seeds, the node joins all running nodes. With any path as
    /// [`Builder::state_dir`], it keeps its state in memory.
    pub async fn start_with(&self, name: &str, settings: Builder) -> Result<Db, StartError> {
        let config = settings.into_config()?;
        super::start::check(&config)?;
        self.start_node(name, config).await.map(Db::from)
    }

    /// Starts a node again with the settings of its last run. Crashes the node first if it is running.
    ///
    /// With a state directory it is the same node, and is attached to the same networks. With the feature `disk` it
    /// also has their lasting entries.
    pub async fn restart(&self, name: &str) -> Db {
        self.crash(name).await;
        let config = self.with_run(name, |run| run.config.clone());
        if config.protocol.is_program && config.state_dir.is_none() {
            let started = self.start_node(name, config).await;
            return started.map_or_else(
                |error| panic!("node {name} does not start: {error}"),
                Db::from,
            );
        }
        self.restore(name, self.disk(name)).await
    }

    /// Stops a node as if its process were killed, so the other nodes get no notice. The node's handles can still read
    /// its tables, but all other calls fail.
    pub async fn crash(&self, name: &str) {
        self.switch.unplug(self.addr(name));
        if let Some(driver) = self.with_run(name, |run| run.driver.take()) {
            driver.abort();
            // The task was aborted or had ended before. Either way it has dropped its state.
            drop(driver.await);
            let unix = self.switch.unix_time(self.addr(name));
            self.with_run(name, |run| {
                run.saved = Saved::new(&mut run.engine.lock(), unix)
            });
        }
    }

    /// Cuts the link between two nodes. Datagrams are lost, and streams wait until the link heals.
    pub fn cut(&self, a: &str, b: &str) {
        self.cut_one_way(a, b);
        self.cut_one_way(b, a);
    }

    /// Repairs the link between two nodes.
    pub fn heal(&self, a: &str, b: &str) {
        let a = self.addr(a);
        let b = self.addr(b);
        self.switch.set_cut(a.ip(), b.ip(), false);
        self.switch.set_cut(b.ip(), a.ip(), false);
    }

    /// Sets the time that data takes from node to node. Each datagram draws from the range. Default 1 ms.
    pub fn set_latency(&self, latency: RangeInclusive<Duration>) {
        assert!(!latency.is_empty(), "{latency:?} is no range");
        self.switch.set_latency(latency);
    }

    /// Sets the share of datagrams that are lost, from 0 to 1. Streams send lost data again after 200 ms. Default 0.
    pub fn set_loss(&self, loss: f64) {
        assert!((0.0..=1.0).contains(&loss), "{loss} is no share");
        self.switch.set_loss(loss);
    }

    /// Returns the address of a node, which stays the same when the node is started again.
    #[must_use]
    pub fn addr(&self, name: &str) -> SocketAddr {
        let machines = self.machines.lock();
        let machine = machines.get(name);
        machine.unwrap_or_else(|| panic!("no node {name}")).addr
    }

    fn with_run<T>(&self, name: &str, access: impl FnOnce(&mut Run) -> T) -> T {
        let mut machines = self.machines.lock();
        let run = machines
            .get_mut(name)
            .and_then(|machine| machine.run.as_mut());
        access(run.unwrap_or_else(|| panic!("no node {name}")))
    }

    async fn run(
        &self,
        name: &str,
        mut config: NodeConfig,
        key: NodeKey,
        last_run: Option<(State, Vec<TableRecord>)>,
    ) -> Result<Node, StartError> {
        let (addr, others) = self.place(name);
        let mut seeds = match config.join.is_empty() {
            true => others,
            false => config.join.clone(),
        };
        let default = || NodeName::new(name).unwrap_or_else(|error| panic!("{name}: {error}"));
        config.node_id.get_or_insert_with(default);
        config.insecure_gossip = true;
        let mut on_host = config.clone();
        on_host.state_dir = None;
        let is_program = config.protocol.is_program;
        match self.switch.fabric.get() {
            Some(_) => seeds.clear(),
            None => {
                (on_host.bind, on_host.advertise, on_host.advertise_port) = (addr, None, None);
                on_host.join = if is_program || !config.join.is_empty() {
                    seeds.clone()
                } else {
                    Vec::new()
                };
            }
        }
        let state = is_program && config.state_dir.is_some();
        let keeps = Keeps {
            state,
            records: !is_program || state && cfg!(feature = "disk"),
        };
        let last_run = last_run
            .map(|(state, records)| (state, if keeps.records { records } else { Vec::new() }));
        let host = MemoryHost::new(Arc::clone(&self.switch), addr, key.clone(), last_run, keeps);
        let host = Host::Memory(Arc::new(host));
        let (db, driver) = Node::start_on(host, on_host).await?;
        let run = Run {
            name: db.id().name().clone(),
            key,
            config,
            engine: Arc::clone(&db.engine),
            driver: Some(driver),
            saved: Saved::default(),
        };
        if let Some(machine) = self.machines.lock().get_mut(name) {
            machine.run = Some(run);
        }
        if !seeds.is_empty() {
            // Ignore a failed join, because the node keeps trying in the background.
            drop(db.join(&seeds).await);
        }
        Ok(db)
    }

    /// Returns the address for the node `name`, and the addresses of the other running nodes.
    fn place(&self, name: &str) -> (SocketAddr, Vec<String>) {
        let mut machines = self.machines.lock();
        let number = u32::try_from(machines.len()).expect("fewer nodes than addresses") + 1;
        let addr = Ipv4Addr::from(Ipv4Addr::new(10, 0, 0, 0).to_bits() + number);
        let new = Machine {
            addr: (addr, GOSSIP_PORT).into(),
            run: None,
        };
        let addr = machines.entry(name.to_owned()).or_insert(new).addr;
        let others = machines.values().filter(|other| other.addr != addr);
        let others = others.filter(|other| other.is_running());
        (addr, others.map(|other| other.addr.to_string()).collect())
    }
}

/// Waits until a condition holds. Checks it every millisecond, and panics if it does not hold within a minute.
#[track_caller]
pub fn eventually(mut condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
    let caller = Location::caller();
    async move {
        let waiting = async {
            while !condition() {
                sleep(CHECK_PERIOD).await;
            }
        };
        let waited = timeout(EVENTUALLY_MAX, waiting).await;
        assert!(
            waited.is_ok(),
            "{caller}: the condition does not hold after {EVENTUALLY_MAX:?}"
        );
    }
}
