//! The setting that encrypts new networks, in clusters in memory whose hosts are new, cut off, restarted or without their state.

#![cfg(test)]

use std::collections::BTreeMap;
use std::time::Duration;

use libnetwork::NetworkDefinition;
use libnetwork::model::networks::NetworkDraft;
use libnetwork::store::{CLUSTER, CreateError, Definitions, Run, is_plain_by_upgrade};
use networkdb::internal::{Node, NodeConfig};
use networkdb::test::Cluster;
use networkdb::{Keyring, NodeName, Raw, Table, TableName, TableOptions};
use proptest::prelude::*;
use tokio::time::sleep;

/// Time after which hosts know which others they reach, and have each other's records.
const SETTLED: Duration = Duration::from_secs(40);

const NAMES: [&str; 4] = ["h0", "h1", "h2", "h3"];

struct World {
    cluster: Cluster,
    hosts: BTreeMap<usize, Definitions>,
}

/// Result of a creation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Made {
    Plain,
    Encrypted,
}

impl World {
    /// Starts a plain cluster of two hosts. The others have addresses, but have never run an agent.
    async fn new(seed: u64) -> Self {
        let (cluster, hosts) = (Cluster::new(seed), BTreeMap::new());
        let mut world = Self { cluster, hosts };
        for name in NAMES {
            world.cluster.start_agent(name).await;
            world.cluster.crash(name).await;
        }
        world.install(0, None).await;
        world.set(0, false).await;
        world.install(1, Some(0)).await;
        sleep(SETTLED).await;
        world
    }

    /// Starts a host with an empty disk.
    async fn install(&mut self, host: usize, seed: Option<usize>) {
        let node = self.start(host, seed).await;
        self.run(host, &node, self.hosts.contains_key(&host)).await;
    }

    /// Founds a second cluster with a host that publishes no record.
    async fn found_without_record(&mut self, host: usize) -> Node {
        let node = self.start(host, None).await;
        self.hosts
            .insert(host, Definitions::open(&node).await.unwrap());
        node.join_network(&CLUSTER.parse().unwrap()).await.unwrap();
        node
    }

    async fn start(&self, host: usize, seed: Option<usize>) -> Node {
        let is_known = self.hosts.contains_key(&host);
        self.cluster.crash(NAMES[host]).await;
        let config = NodeConfig {
            node_id: is_known.then(|| NodeName::new(format!("again{host}")).unwrap()),
            keyring: Some(Keyring::parse("AAAAAAAAAAAAAAAAAAAAAA==").unwrap()),
            join: vec![self.cluster.addr(NAMES[seed.unwrap_or(host)]).to_string()],
            ..NodeConfig::default()
        };
        self.cluster.start_node(NAMES[host], config).await.unwrap()
    }

    async fn restart(&mut self, host: usize) {
        let node = self.cluster.restart(NAMES[host]).await.into_node();
        self.run(host, &node, false).await;
    }

    async fn run(&mut self, host: usize, node: &Node, has_lost_state: bool) {
        let definitions = Definitions::open(node).await.unwrap();
        if has_lost_state {
            definitions.membership.note_lost_state().await;
        }
        tokio::spawn(definitions.clone().maintain());
        self.hosts.insert(host, definitions);
    }

    /// Cuts some hosts off from the others, and repairs all other links.
    fn separate(&self, side: &[usize]) {
        for (one, other) in (0..4).flat_map(|one| (0..one).map(move |other| (one, other))) {
            match side.contains(&one) == side.contains(&other) {
                true => self.cluster.heal(NAMES[one], NAMES[other]),
                false => self.cluster.cut(NAMES[one], NAMES[other]),
            }
        }
    }

    async fn set(&self, host: usize, is_on: bool) {
        self.hosts[&host].encrypt_new_networks(is_on).await.unwrap();
    }

    async fn try_create(&self, host: usize, name: &str) -> Result<Made, CreateError> {
        let new = NetworkDraft::new(name.to_owned().try_into().unwrap(), None, None);
        match self.hosts[&host]
            .network_store
            .create(&new, Run::Real)
            .await
        {
            Ok(created) if created.definition.options.encrypted => Ok(Made::Encrypted),
            Ok(_) => Ok(Made::Plain),
            Err(error) => Err(error),
        }
    }

    async fn create(&self, host: usize, name: &str) -> Made {
        self.try_create(host, name).await.unwrap()
    }

    async fn creates_plain(&self, host: usize, name: &str) -> bool {
        matches!(self.try_create(host, name).await, Ok(Made::Plain))
    }

    /// Repairs all links, and returns the plain networks on which all hosts then agree.
    async fn plain_after_healing(&self) -> Vec<String> {
        self.separate(&[]);
        sleep(SETTLED * 2).await;
        let mut views = self.hosts.values().map(|host| {
            let networks = host.network_store.known();
            let plain = networks.iter().filter(|it| !it.options.encrypted);
            let mut plain: Vec<String> = plain.map(|it| it.name.to_string()).collect();
            plain.sort();
            plain
        });
        let first = views.next().unwrap();
        assert!(views.all(|other| other == first));
        first
    }
}

#[tokio::test(start_paused = true)]
async fn new_hosts_that_reach_only_each_other_create_no_plain_network() {
    let mut world = World::new(1).await;
    world.separate(&[2, 3]);
    world.install(2, Some(0)).await;
    assert!(!world.creates_plain(2, "alone").await);
    assert!(!world.hosts[&2].membership.has_cluster().await.unwrap());
    world.install(3, Some(2)).await;
    sleep(SETTLED).await;
    assert!(!world.creates_plain(3, "pair").await);
    let reporting =
        |world: &World| [0, 1, 2, 3].map(|it| world.hosts[&it].membership.has_only_new_members());
    assert_eq!(reporting(&world), [false, false, true, true]);
    world.plain_after_healing().await;
    assert_eq!(reporting(&world), [false; 4]);
    assert_eq!(world.create(3, "joined").await, Made::Plain);
}

#[tokio::test(start_paused = true)]
async fn host_that_joins_only_a_host_without_a_record_creates_no_plain_network() {
    let mut world = World::new(1).await;
    world.found_without_record(2).await;
    world.install(3, Some(2)).await;
    sleep(SETTLED).await;
    assert!(!world.creates_plain(3, "app").await);
}

#[tokio::test(start_paused = true)]
async fn upgraded_host_keeps_its_cluster_plain_and_no_other_restart_does() {
    for (member, expected) in [
        ("encrypts_by_default", Made::Encrypted),
        ("wants_encryption", Made::Encrypted),
        ("none", Made::Plain),
    ] {
        let mut world = World::new(1).await;
        let node = world.found_without_record(2).await;
        let name = TableName::with_options("hosts", TableOptions::default().stored());
        let records: Table<Raw> = node.typed_table(&CLUSTER.parse().unwrap(), &name.unwrap());
        let record = serde_json::json!({"name": "h2", "version": "1", "capabilities": [], "epoch": 1, "bootstrap": "done", member: true});
        let key = node.id().tag().to_string();
        records
            .put(&key, &record.to_string().into_bytes())
            .await
            .unwrap();
        let node = world.cluster.restart(NAMES[2]).await.into_node();
        world.run(2, &node, false).await;
        sleep(SETTLED).await;
        assert_eq!(world.create(2, "app").await, expected);
        assert_eq!(is_plain_by_upgrade(&node), expected == Made::Plain);
        world.set(2, false).await;
        assert!(!is_plain_by_upgrade(&node));
    }
}

#[tokio::test(start_paused = true)]
async fn request_of_a_host_that_has_not_joined_survives_a_restart_and_reaches_the_cluster() {
    let mut world = World::new(2).await;
    // The entry of the new host would lose against this tombstone.
    world.set(0, true).await;
    world.set(0, false).await;
    world.create(0, "before").await;
    world.separate(&[2]);
    world.install(2, Some(0)).await;
    world.set(2, true).await;
    world.restart(2).await;
    sleep(SETTLED).await;
    assert_eq!(world.create(2, "early").await, Made::Encrypted);
    assert_eq!(world.plain_after_healing().await, ["before"]);
    assert_eq!(world.create(0, "later").await, Made::Encrypted);
    world.set(1, false).await;
    sleep(SETTLED).await;
    assert_eq!(world.create(2, "last").await, Made::Plain);
}

#[tokio::test(start_paused = true)]
async fn host_that_starts_alone_encrypts_unless_it_has_the_setting() {
    let mut world = World::new(3).await;
    world.cluster.crash(NAMES[1]).await;
    world.restart(0).await;
    sleep(SETTLED).await;
    assert_eq!(world.create(0, "known").await, Made::Plain);
    world.install(0, None).await;
    sleep(SETTLED).await;
    assert_eq!(world.create(0, "unknown").await, Made::Encrypted);
    world.set(0, false).await;
    assert_eq!(world.create(0, "decided").await, Made::Plain);
}

#[tokio::test(start_paused = true)]
async fn host_that_has_missed_the_end_of_the_setting_encrypts_no_network() {
    let world = World::new(4).await;
    world.set(0, true).await;
    sleep(SETTLED).await;
    world.separate(&[1]);
    sleep(SETTLED).await;
    world.set(0, false).await;
    world.create(0, "plain").await;
    assert_eq!(world.plain_after_healing().await, ["plain"]);
}

#[tokio::test(start_paused = true)]
async fn first_of_two_requests_decides_which_networks_stay_plain() {
    let world = World::new(5).await;
    world.separate(&[1]);
    sleep(SETTLED).await;
    world.create(0, "before").await;
    world.set(0, true).await;
    sleep(SETTLED).await;
    for name in ["unaware1", "unaware2", "unaware3"] {
        assert_eq!(world.create(1, name).await, Made::Plain);
    }
    world.set(1, true).await;
    assert_eq!(world.plain_after_healing().await, ["before"]);
}

#[derive(Clone, Debug)]
enum Step {
    Separate(Vec<usize>),
    Install(usize, usize),
    Restart(usize),
    Create(usize),
    TurnOn(usize),
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        prop::collection::vec(1..4_usize, 0..3).prop_map(Step::Separate),
        (2..4_usize, 0..3_usize).prop_map(|(host, seed)| Step::Install(host, seed)),
        (1..4_usize).prop_map(Step::Restart),
        (0..4_usize).prop_map(Step::Create),
        (0..4_usize).prop_map(Step::Create),
        (1..4_usize).prop_map(Step::TurnOn),
        (0..20_000_u64).prop_map(Step::Wait),
    ]
}

/// Host 0 turns encryption on while host 1 is cut off. Only that one, and a host that has its tables, can create a plain network.
async fn simulate(seed: u64, steps: Vec<Step>) {
    let mut world = World::new(seed).await;
    world.create(1, "before").await;
    world.separate(&[1]);
    sleep(SETTLED).await;
    world.set(0, true).await;
    for (number, step) in steps.into_iter().enumerate() {
        match step {
            Step::Separate(side) => world.separate(&side),
            Step::Install(host, seed) if seed != host && !world.hosts.contains_key(&host) => {
                world.install(host, Some(seed)).await;
            }
            Step::Restart(host) if world.hosts.contains_key(&host) => world.restart(host).await,
            Step::Create(host) if world.hosts.contains_key(&host) => {
                let made = world.try_create(host, &format!("n{number}")).await;
                let hosts = world.hosts[&host].hosts().await.unwrap();
                let knows_host_1 = hosts.iter().any(|it| it.id.as_str() == NAMES[1]);
                assert!(knows_host_1 || !matches!(made, Ok(Made::Plain)));
            }
            Step::TurnOn(host) if world.hosts.contains_key(&host) => {
                // It is refused while the version of a host is not known.
                drop(world.hosts[&host].encrypt_new_networks(true).await);
            }
            Step::Wait(millis) => sleep(Duration::from_millis(millis)).await,
            Step::Install(..) | Step::Restart(_) | Step::Create(_) | Step::TurnOn(_) => {}
        }
    }
    // A host whose seed has never run stays outside.
    for host in [2, 3] {
        if !world.hosts.contains_key(&host) {
            world.install(host, Some(0)).await;
        }
    }
    assert_eq!(world.plain_after_healing().await, ["before"]);
}

#[tokio::test(start_paused = true)]
async fn request_right_after_a_partition_keeps_the_earlier_list() {
    let steps = vec![
        Step::Wait(14_919),
        Step::Install(3, 1),
        Step::Create(1),
        Step::Separate(vec![2]),
        Step::Create(1),
        Step::TurnOn(3),
    ];
    simulate(4_236_112_020_833_961_351, steps).await;
}

#[tokio::test(start_paused = true)]
async fn node_whose_agent_has_not_started_is_no_founder() {
    let steps = vec![Step::Install(3, 2), Step::Install(2, 1), Step::Create(3)];
    simulate(5_501_549_709_078_732_053, steps).await;
}

#[test]
fn only_networks_from_before_the_setting_stay_plain() {
    simulate_random_steps(10);
}

#[test]
#[ignore = "takes long; a nightly step runs it"]
fn same_holds_for_more_cases() {
    simulate_random_steps(40);
}

fn simulate_random_steps(cases: u32) {
    proptest!(ProptestConfig::with_cases(cases), |(seed: u64, steps in prop::collection::vec(step(), 1..12))| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().expect("a runtime").block_on(simulate(seed, steps));
    });
}

#[tokio::test(start_paused = true)]
async fn mtu_of_an_encrypting_command_does_not_limit_that_of_a_later_one() {
    let world = World::new(1).await;
    world.create(0, "app").await;
    world.separate(&[0]);
    sleep(SETTLED).await;
    // Host 1 writes more often, so that its last command has the higher table time.
    let later = (1_295..=1_300).map(|mtu| (1, false, mtu));
    for (host, encrypts, mtu) in [(0, true, 1_000)].into_iter().chain(later) {
        let edit = |network: &mut NetworkDefinition, _: &_| {
            network.options.encrypted = encrypts;
            network.mtu = Some(mtu);
            Ok(())
        };
        let store = &world.hosts[&host].network_store;
        store.update("app", edit, Run::Real).await.unwrap();
        sleep(SETTLED).await;
    }
    assert_eq!(world.plain_after_healing().await, [""; 0]);
    for host in world.hosts.values() {
        assert_eq!(
            host.network_store.get("app").await.unwrap().mtu,
            Some(1_300)
        );
    }
}
