//! Records the history of a cluster in memory, with the clients and the faults that a seed chooses.
//!
//! The nodes are those of [`networkdb::test::Cluster`], so the history includes the driver and its watches.

mod clocks;
mod node;
mod replacing;
mod settle;
mod steps;
mod stopping;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use networkdb::internal::test::Disk;
use networkdb::internal::{Config, Node, NodeConfig, Rule, Storage};
use networkdb::test::Cluster;
use networkdb::{Db, NetworkError, NodeName};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep};

use crate::{History, Holder, Violation};
use node::{Client, network_id};

/// Each node begins in the first network, and may attach to the second one.
const NETWORKS: [&str; 2] = ["main", "side"];
/// Time for which deletes are kept in the seeds that outlast it.
const SHORT_RETENTION: Duration = Duration::from_secs(30);
/// With this setting, each tombstone of a lasting entry is released early, and none of an owned entry.
const CONFIRM_FROM: usize = 16;
/// Shortest time until a process runs again.
const RESTART: Duration = Duration::from_millis(100);
/// Errors of wall clocks in seconds: slightly wrong, in another time zone, at 1970, and a century ahead.
const CLOCK_ERRORS: [i64; 6] = [-2, 1, 3, 8 * 3_600, -1_800_000_000, 3_200_000_000];

/// The result of a seed.
#[derive(Debug)]
pub struct Outcome {
    /// The broken guarantees.
    pub violations: Vec<Violation>,
    /// The steps, one line for each.
    pub steps: Vec<String>,
}

/// A machine, with the node that runs on it.
#[derive(Debug, Default)]
struct Host {
    name: String,
    /// `None` while the node is down.
    db: Option<Node>,
    is_paused: bool,
    holders: BTreeMap<&'static str, Holder>,
    clients: BTreeMap<&'static str, Client>,
    /// A copy of the disk, with the number of networks that the node was attached to.
    backup: Option<(Disk, usize)>,
    /// True if the node was seen with the entry that is never deleted.
    has_anchor: bool,
}

#[derive(Debug)]
struct World {
    rng: StdRng,
    cluster: Cluster,
    protocol: Config,
    started: Instant,
    hosts: Vec<Host>,
    /// Number of nodes that were started with a new identity.
    identities: usize,
    /// Error of the clocks that are wrong in this seed.
    clock_error: i64,
    /// The host whose clock is wrong now, in a seed with one wrong clock at a time.
    wrong_host: Option<usize>,
    history: History,
    steps: Vec<String>,
}

/// Runs a seed with some rules of the protocol turned off.
#[must_use]
#[tokio::main(flavor = "current_thread", start_paused = true)]
pub async fn run(seed: u64, steps: usize, without: &[Rule]) -> Outcome {
    let mut world = World::new(seed, without);
    for host in 0..world.hosts.len() {
        world.start_new(host).await;
    }
    world.write_anchor().await;
    for _ in 0..steps {
        world.step().await;
    }
    world.settle().await;
    Outcome {
        violations: world.history.violations(),
        steps: world.steps,
    }
}

impl World {
    fn new(seed: u64, without: &[Rule]) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut history = History::default();
        let mut protocol = Config {
            disabled_rules: without.to_vec(),
            storage: Storage::Offered,
            confirm_from: CONFIRM_FROM,
            ..Config::lan()
        };
        if rng.random_ratio(1, 5) {
            history.forgets_deletes = true;
            protocol.reap_interval = SHORT_RETENTION;
            protocol.stored_reap_interval = SHORT_RETENTION;
        }
        let wrong = CLOCK_ERRORS.choose(&mut rng).copied();
        let clock_error = wrong.filter(|_| rng.random_ratio(1, 2)).unwrap_or(0);
        history.skew = Duration::from_secs(clock_error.unsigned_abs());
        history.skewed = rng.random_ratio(2, 3).then(BTreeSet::new);
        let host = |number| Host {
            name: format!("h{number}"),
            ..Host::default()
        };
        let mut world = Self {
            hosts: (0..rng.random_range(2..=5)).map(host).collect(),
            rng,
            cluster: Cluster::new(seed),
            protocol,
            started: base::tasks::now(),
            identities: 0,
            clock_error,
            wrong_host: None,
            history,
            steps: Vec::new(),
        };
        world.lay_links();
        world
    }

    /// Connects the hosts. In a third of the seeds the first one is on another continent.
    fn lay_links(&mut self) {
        for host in &self.hosts {
            self.cluster.reserve(&host.name);
        }
        if self.rng.random_ratio(1, 3) {
            let delay = Duration::from_millis(self.rng.random_range(50..=350));
            self.cluster.set_distance(&self.hosts[0].name, delay);
            self.log(format!("h0 is {delay:?} away"));
        }
        if self.history.forgets_deletes {
            self.log(format!("deletes are kept for {SHORT_RETENTION:?}"));
        }
    }

    fn log(&mut self, step: String) {
        self.steps
            .push(format!("{:.3?} {step}", self.started.elapsed()));
    }

    /// Starts a node with a new name and no state on a host that is down.
    async fn start_new(&mut self, host: usize) {
        for holder in std::mem::take(&mut self.hosts[host].holders).into_values() {
            self.history.end(holder);
        }
        self.set_clock(host);
        self.identities += 1;
        let name = format!("n{}-on-h{host}", self.identities);
        self.log(format!("{name} starts"));
        let addrs = self.hosts.iter().map(|it| self.cluster.addr(&it.name));
        let config = NodeConfig {
            protocol: self.protocol.clone(),
            node_id: Some(NodeName::new(name).expect("a short name")),
            join: addrs.map(|addr| addr.to_string()).collect(),
            ..NodeConfig::default()
        };
        let db = self
            .cluster
            .start_node(&self.hosts[host].name, config)
            .await;
        self.hosts[host].db = Some(db.expect("its address is free"));
        self.hosts[host].backup = None;
        self.attach(host, NETWORKS[0]).await;
        self.check_anchor(host);
    }

    /// Starts the node of a host that is down with its state.
    async fn restart(&mut self, host: usize) {
        self.set_clock(host);
        self.log(format!("h{host} restarts"));
        let db = self.cluster.restart(&self.hosts[host].name).await;
        self.resume(host, db).await;
    }

    async fn resume(&mut self, host: usize, db: Db) {
        self.history.restart();
        self.hosts[host].db = Some(db.into_node());
        for (network, holder) in self.hosts[host].holders.clone() {
            self.add_client(host, network, holder).await;
        }
    }

    async fn add_client(&mut self, host: usize, network: &'static str, holder: Holder) {
        let host = &mut self.hosts[host];
        let db = host.db.as_ref().expect("the node runs");
        let mut client = Client::new(db, network, holder, &mut self.history).await;
        if self.rng.random() {
            client.keep_asking(Duration::from_millis(self.rng.random_range(300..3_000)));
        }
        host.clients.insert(network, client);
    }

    async fn crash(&mut self, host: usize) {
        self.log(format!("h{host} crashes"));
        let host = &mut self.hosts[host];
        self.cluster.crash(&host.name).await;
        host.clients.clear();
        (host.db, host.is_paused) = (None, false);
        sleep(RESTART).await;
    }

    async fn attach(&mut self, host: usize, network: &'static str) {
        self.log(format!("h{host} attaches to {network}"));
        let db = self.hosts[host].db.as_ref().expect("the node runs");
        let joined = db.join_network(&network_id(network)).await;
        assert!(
            matches!(joined, Ok(()) | Err(NetworkError::Incomplete { .. })),
            "{joined:?}"
        );
        let holder = self.history.attach();
        self.hosts[host].holders.insert(network, holder);
        self.add_client(host, network, holder).await;
    }

    async fn detach(&mut self, host: usize, network: &'static str) {
        self.log(format!("h{host} detaches from {network}"));
        let host = &mut self.hosts[host];
        let db = host.db.as_ref().expect("the node runs");
        let left = db.leave_network(&network_id(network)).await;
        left.expect("it is attached");
        host.clients.remove(network);
        self.history
            .end(host.holders.remove(network).expect("it is attached"));
    }

    fn set_paused(&mut self, host: usize, is_paused: bool) {
        self.log(format!(
            "h{host} {}",
            if is_paused { "pauses" } else { "resumes" }
        ));
        self.hosts[host].is_paused = is_paused;
        self.cluster.set_paused(&self.hosts[host].name, is_paused);
    }

    fn heal(&mut self) {
        self.log("all links work".to_owned());
        self.cluster.set_loss(0.0);
        for one in &self.hosts {
            for other in &self.hosts {
                self.cluster.heal(&one.name, &other.name);
            }
        }
    }
}
