//! Counts the work that one event causes for each member, in a small and in a large cluster.
//!
//! Each host has a container in one network. A count is that of the time after the event, less that of the same time in an
//! equal cluster without events. An earlier idle time would not do, because periodic work can pause for ten minutes.
//! All hosts decode in one thread, so that count has a share of the host that acts. The data path and the disk are models around the
//! real reconciler of the kernel: a commit is a tenth of a second in which stored records change.

use std::array::from_fn;
use std::collections::BTreeMap;
use std::time::Duration;

use ipnet::IpNet;
use libnetwork::model::networks::NetworkDraft;
use libnetwork::store::Run;
use libnetwork::{NetworkDefinition, Subnets};
use networkdb::internal::NodeConfig;
use networkdb::internal::engine::Digest;
use networkdb::test::Cluster;
use networkdb::{Key, Raw, TableName};
use overlay_sync::Mac;
use overlay_sync::desired::{Claim, Origin};
use overlay_sync::kernel::Flavour;
use overlay_sync::kernel::memory::MemoryKernel;
use overlay_sync::model::record::{PEER_TABLE, PeerRecord};
use overlay_sync::model::work::decoded;
use overlay_sync::reconcile::{Clock, Reconciler, Record, RecordKey, Settings, Timing};
use tokio::time::sleep;

use crate::agent::{Agent, cluster, now};

/// Time after an event.
const WINDOW: Duration = Duration::from_secs(120);

/// Time for which a disk collects changes at least.
const BATCH: Duration = Duration::from_millis(100);

/// Number of members whose kernels and disks are watched.
const WATCHED: usize = 5;

const EVENTS: [&str; 3] = ["join", "container", "failure"];
const COUNTS: [&str; 4] = [
    "records decoded",
    "kernel operations",
    "disk commits",
    "messages",
];

/// The noise of each count, which the subtraction leaves.
const NOISE: Counts = [3.0, 0.0, 0.5, 3.0];

type Counts = [f64; 4];

struct World {
    cluster: Cluster,
    agents: Vec<Agent>,
    network: NetworkDefinition,
    watched: Vec<Watched>,
}

/// The data path and the disk of a member.
struct Watched {
    agent: Agent,
    kernel: MemoryKernel,
    reconciler: Reconciler<MemoryKernel>,
    records: BTreeMap<Key, Vec<u8>>,
    /// Digests of its stored tables, and of the records of containers.
    digests: [Option<Digest>; 2],
    peers: usize,
}

async fn start(cluster: &Cluster, number: usize) -> Agent {
    let config = NodeConfig {
        join: Vec::from_iter((number > 0).then(|| cluster.addr("h0").to_string())),
        ..NodeConfig::default()
    };
    let node = cluster.start_node(&format!("h{number}"), config).await;
    Agent::start(node.unwrap().into()).await.unwrap()
}

impl World {
    async fn new(hosts: usize) -> Self {
        let cluster = Cluster::new(1);
        let first = start(&cluster, 0).await;
        let new = NetworkDraft::new(
            "app".to_owned().try_into().unwrap(),
            None,
            Subnets::new(["10.9.0.0/16".parse().unwrap()]).ok(),
        );
        first
            .definitions
            .network_store
            .create(&new, Run::Real)
            .await
            .unwrap();
        let networks = first.definitions.network_store.known();
        let mut world = Self {
            network: networks.find("app").unwrap().clone(),
            agents: vec![first],
            watched: Vec::new(),
            cluster,
        };
        while world.agents.len() < hosts {
            world.join().await;
        }
        let watched = world.agents[1..=WATCHED].iter();
        world.watched = watched.map(|it| Watched::new(it, &world.network)).collect();
        world
    }

    async fn join(&mut self) {
        let agent = start(&self.cluster, self.agents.len()).await;
        agent.synced().await;
        self.run(&agent, &format!("c{}", self.agents.len())).await;
        self.agents.push(agent);
    }

    async fn run(&self, agent: &Agent, name: &str) {
        let key = Key::new(name).unwrap();
        agent.run(&self.network, &key, None).await.unwrap();
    }

    async fn cause(&mut self, event: Option<&str>, members: usize) {
        match event {
            Some("join") => self.join().await,
            Some("container") => self.run(&self.agents[WATCHED + 1], "second").await,
            Some(_) => self.cluster.crash(&format!("h{members}")).await,
            None => {}
        }
    }

    /// Returns the mean counts of the first `members` for an event and the time after it.
    async fn count(&mut self, event: Option<&str>, members: usize) -> Counts {
        let (end, before) = (now() + WINDOW, self.received(members).await);
        let (first, network, mut all) = (
            decoded(),
            self.network.clone(),
            std::mem::take(&mut self.watched),
        );
        let watch = async {
            let mut watched = [0; 3];
            while now() < end {
                sleep(BATCH).await;
                for member in &mut all {
                    let (start, [operations, commits]) = (decoded(), member.follow(&network));
                    watched = [
                        watched[0] + decoded() - start,
                        watched[1] + operations,
                        watched[2] + commits,
                    ];
                }
            }
            watched
        };
        let (watched, ()) = tokio::join!(biased; watch, self.cause(event, members));
        self.watched = all;
        let of_all = [
            decoded() - first - watched[0],
            self.received(members).await - before,
        ];
        let [records, messages] = of_all.map(|it| it as f64 / members as f64);
        let [rows, operations, commits] = watched.map(|it| it as f64 / WATCHED as f64);
        [records + rows, operations, commits, messages]
    }

    async fn received(&self, members: usize) -> u64 {
        let mut sum = 0;
        for agent in &self.agents[..members] {
            let stats = agent.db.stats().await.unwrap();
            sum += stats.datagrams_received + stats.frames_received;
        }
        sum
    }
}

impl Watched {
    fn new(agent: &Agent, network: &NetworkDefinition) -> Self {
        let settings = Settings {
            node: agent.db.id().name().clone(),
            local: agent.db.advertised_addr().ip(),
            port: 4_789,
            flavour: Flavour::Quiet,
            probes: false,
            timing: Timing::default(),
        };
        let (kernel, clock) = (MemoryKernel::default(), Clock::new(|| now().into_std()));
        let mut reconciler = Reconciler::new(kernel.clone(), settings, clock);
        assert!(reconciler.attach(&network.id(), network.config().ok()));
        reconciler.allow_removals(&network.id());
        Self {
            agent: agent.clone(),
            records: BTreeMap::new(),
            digests: [None; 2],
            peers: 0,
            kernel,
            reconciler,
        }
    }

    /// Passes the changed records to its data path. Returns the operations of its kernel, and 1 if its disk has something to commit.
    fn follow(&mut self, network: &NetworkDefinition) -> [u64; 2] {
        let (db, id) = (&self.agent.db, network.id());
        let (digests, peers) = ([db.digest(&cluster()), db.digest(&id)], db.member_count());
        let before = (
            std::mem::replace(&mut self.digests, digests),
            std::mem::replace(&mut self.peers, peers),
        );
        if before != (digests, peers) {
            let mut gone = std::mem::take(&mut self.records);
            for entry in db
                .typed_table::<Raw>(&id, &TableName::new(PEER_TABLE).unwrap())
                .iter()
            {
                if gone.remove(&entry.key).as_ref() != Some(&entry.value) {
                    let claim = Claim {
                        record: PeerRecord::decode(&entry.value).map(for_kernel),
                        version: entry.full_version(),
                        owner: entry.owner.clone(),
                        origin: Origin::Visible,
                    };
                    self.reconciler
                        .set(&id, Record::Peer(entry.key.clone(), claim));
                }
                self.records.insert(entry.key, entry.value);
            }
            for key in gone.into_keys() {
                self.reconciler.remove(&id, &RecordKey::Peer(key));
            }
        }
        self.reconciler.poll();
        let has_commit = (before.0[0], before.1) != (digests[0], peers);
        [self.kernel.take_applied().len() as u64, has_commit.into()]
    }
}

/// The simulated agents give all containers the same MAC address, and no subnet.
fn for_kernel(record: PeerRecord) -> PeerRecord {
    let mac = Mac::of_endpoint(record.endpoint.addr());
    let endpoint = IpNet::new_assert(record.endpoint.addr(), 16);
    PeerRecord {
        mac,
        endpoint,
        ..record
    }
}

/// Returns the counts of a new cluster after each event, or at the same times without any.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn play(hosts: usize, has_events: bool) -> [Counts; 3] {
    let (mut world, mut all) = (World::new(hosts).await, [[0.0; 4]; 3]);
    world.count(None, hosts).await;
    for (event, counts) in EVENTS.into_iter().zip(&mut all) {
        *counts = world.count(has_events.then_some(event), hosts).await;
    }
    all
}

/// Returns the counts of each event.
fn measure(hosts: usize) -> [Counts; 3] {
    let [idle, busy] = [false, true].map(|has_events| play(hosts, has_events));
    from_fn(|event| from_fn(|at| busy[event][at] - idle[event][at]))
}

/// Fails if a count grows by more than half.
#[expect(clippy::print_stdout, reason = "the figures of the manual")]
fn compare(sizes: [usize; 2]) {
    let (small, large) = (measure(sizes[0]), measure(sizes[1]));
    let mut grown = Vec::new();
    for (at, event) in EVENTS.into_iter().enumerate() {
        for (kind, name) in COUNTS.into_iter().enumerate() {
            let (few, many) = (small[at][kind], large[at][kind]);
            let line = format!(
                "{event}, {name}: {few:.1} among {}, {many:.1} among {}",
                sizes[0], sizes[1]
            );
            println!("{line}");
            grown.extend((many > 1.5 * few.max(0.0) + NOISE[kind]).then_some(line));
        }
    }
    assert!(small[0].iter().all(|it| *it > 0.0), "{small:?}");
    assert_eq!(grown, [""; 0]);
}

#[test]
#[ignore = "takes long; a nightly step runs it"]
fn work_for_an_event_does_not_grow_from_12_to_24_hosts() {
    compare([12, 24]);
}

#[test]
#[ignore = "takes some minutes with optimization"]
fn work_for_an_event_does_not_grow_from_30_to_300_hosts() {
    compare([30, 300]);
}
