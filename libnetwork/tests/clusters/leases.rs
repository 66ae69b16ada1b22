//! Hosts that give out addresses, on clusters in memory.
//!
//! A running container has a record in its network, as the data path writes it. Agents crash while their containers run on.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use libnetwork::Subnets;
use libnetwork::fault::Registry;
use libnetwork::model::addresses::Block;
use libnetwork::model::ipam::leases::Lease;
use libnetwork::model::networks::NetworkDraft;
use libnetwork::store::leases::{Addresses, AssignError, disconnected, end_leases};
use libnetwork::store::{CLUSTER, Definitions, Run};
use networkdb::RemovalError;
use networkdb::internal::{Node, NodeConfig};
use networkdb::test::{Cluster, eventually};
use networkdb::{Key, NetworkId, Raw, Table, TableName, TableOptions};
use overlay_sync::model::record::{PEER_TABLE, PeerRecord};
use tokio::time::{sleep, timeout};

/// Time after which a host that does not answer has failed.
const DETECTION: Duration = Duration::from_secs(6);

fn network() -> NetworkId {
    NetworkId::new("0123abcd").expect("a short name")
}

fn subnets(texts: &[&str]) -> Subnets {
    let texts: Vec<String> = texts.iter().map(ToString::to_string).collect();
    texts.try_into().expect("subnets")
}

/// A running agent.
struct Host {
    db: Node,
    addresses: Addresses,
    subnets: Subnets,
}

impl Host {
    async fn new(db: networkdb::Db, subnets: Subnets) -> Self {
        let db = db.into_node();
        let addresses = Addresses::start(&db, Registry::default())
            .await
            .expect("the node is running");
        // A node that resumes is attached.
        drop(db.join_network(&network()).await);
        Self {
            db,
            addresses,
            subnets,
        }
    }

    fn records(&self) -> Table<Raw> {
        let table = TableName::new(PEER_TABLE).expect("a short name");
        self.db.typed_table(&network(), &table)
    }

    /// Starts a container.
    async fn run(&self, endpoint: &str, ip: Option<&str>) -> Result<IpAddr, AssignError> {
        let ip = ip.map(|ip| ip.parse().expect("an address"));
        let key = Key::new(endpoint).expect("a short name");
        let assigned = self
            .addresses
            .assign(&network(), self.subnets, &key, None, ip)
            .await?;
        let record = PeerRecord {
            endpoint: assigned[0],
            mac: "02:42:0a:00:00:01".parse().expect("an address"),
            vtep: self.db.advertised_addr().ip(),
            moves: 0,
        };
        let written = self.records().put(endpoint, &record.encode()).await;
        written.expect("the node is attached");
        Ok(assigned[0].addr())
    }

    /// Deletes a container.
    async fn delete(&self, endpoint: &str) {
        if let Ok(deleted) = self.records().delete(endpoint).await {
            // Hosts on the other side of a partition may not answer.
            drop(deleted.seen_by_all(DETECTION).await);
        }
        let endpoint = Key::new(endpoint).expect("a short name");
        let released = self.addresses.release(&network(), &endpoint).await;
        released.expect("the node is running");
    }

    /// Returns the keys of all visible leases, without the hosts.
    fn leases(&self) -> BTreeSet<String> {
        let options = TableOptions::default().stored();
        let table = TableName::with_options("leases", options).expect("a short name");
        let cluster = NetworkId::new("_cluster").expect("a short name");
        let leases = self.db.typed_table::<Raw>(&cluster, &table);
        let parts = leases.iter().map(|lease| {
            let key = lease.key.as_str().to_owned();
            key.split('/').skip(1).take(2).collect::<Vec<_>>().join("/")
        });
        parts.collect()
    }
}

async fn start(cluster: &Cluster, name: &str, subnets: Subnets) -> Host {
    Host::new(cluster.start_agent(name).await, subnets).await
}

fn taken(result: Result<IpAddr, AssignError>) -> bool {
    match result {
        Ok(_) => false,
        Err(AssignError::Taken(_) | AssignError::Fixed(_)) => true,
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test(start_paused = true)]
async fn addresses_of_own_blocks_need_no_other_host() {
    let (cluster, both) = (Cluster::new(1), subnets(&["10.0.0.0/24", "fd00::/64"]));
    let names = ["a", "b", "c"];
    let mut used = BTreeSet::new();
    let mut hosts = Vec::new();
    for name in names {
        hosts.push(start(&cluster, name, both).await);
    }
    for host in &hosts {
        assert!(used.insert(host.run("first", None).await.unwrap()));
    }
    let (network, endpoint) = (network(), Key::new("first").unwrap());
    let addresses = hosts[0]
        .addresses
        .assign(&network, both, &endpoint, None, None);
    let addresses: Vec<IpNet> = addresses.await.unwrap();
    assert_eq!(addresses.len(), 2, "{addresses:?}");
    let offset = |ip| both.offset_of(ip);
    assert_eq!(offset(addresses[0].addr()), offset(addresses[1].addr()));

    cluster.cut("a", "b");
    cluster.cut("a", "c");
    for number in 0..3 {
        let name = format!("more-{number}");
        let assigned = timeout(Duration::from_millis(1), hosts[0].run(&name, None));
        let assigned = assigned.await.expect("no message is necessary");
        assert!(used.insert(assigned.unwrap()));
    }
}

/// Returns the messages that a node has sent, and its writes. Each write to its disk waits for one sync.
async fn effort(db: &Node) -> [u64; 2] {
    let stats = db.stats().await.expect("the node is running");
    let messages = stats.datagrams_sent + stats.frames_sent;
    let writes = stats.local_creates + stats.local_updates + stats.local_deletes;
    [messages, writes]
}

#[tokio::test(start_paused = true)]
async fn address_of_an_own_block_takes_one_write_and_no_message() {
    let (cluster, subnets) = (Cluster::new(12), subnets(&["10.0.0.0/24"]));
    let host = start(&cluster, "a", subnets).await;
    let _other = start(&cluster, "b", subnets).await;
    host.run("first", None).await.unwrap();
    sleep(DETECTION).await;
    let before = effort(&host.db).await;
    let (network, endpoint) = (network(), Key::new("second").unwrap());
    let assigned = host
        .addresses
        .assign(&network, subnets, &endpoint, None, None);
    assigned.await.unwrap();
    // A message would be sent by now.
    sleep(Duration::from_millis(1)).await;
    let [messages, writes] = effort(&host.db).await;
    assert_eq!([messages, writes], [before[0], before[1] + 1]);
}

#[tokio::test(start_paused = true)]
async fn network_and_block_take_three_round_trips_at_most() {
    const HOSTS: usize = 100;
    let cluster = Cluster::new(10);
    let mut hosts = Vec::new();
    for number in 0..HOSTS {
        let first = (number > 0).then(|| cluster.addr("n0").to_string());
        let config = NodeConfig {
            join: first.into_iter().collect(),
            ..NodeConfig::default()
        };
        let db = cluster.start_node(&format!("n{number}"), config).await;
        let db = db.unwrap();
        let definitions = Definitions::open(&db).await.unwrap();
        hosts.push((
            Addresses::start(&db, Registry::default()).await.unwrap(),
            definitions,
            db,
        ));
    }
    let all = NetworkId::new(CLUSTER).unwrap();
    let knows_all = |db: &Node| db.peers(&all).len() == HOSTS;
    eventually(|| hosts.iter().all(|(.., db)| knows_all(db))).await;
    // Data takes a millisecond from host to host.
    let limit = Duration::from_millis(6);
    for (number, (addresses, definitions, _)) in hosts[..5].iter().enumerate() {
        let new = NetworkDraft::new(format!("net-{number}").try_into().unwrap(), None, None);
        let created = timeout(limit, definitions.network_store.create(&new, Run::Real)).await;
        let network = created.expect("the others answer").unwrap().definition;
        let (id, endpoint) = (network.id(), Key::new("first").unwrap());
        let assigned = addresses.assign(&id, network.subnets, &endpoint, None, None);
        let assigned = timeout(limit, assigned).await;
        assigned.expect("the others answer").unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn next_block_is_requested_ahead_of_need_and_unused_ones_are_released() {
    let (cluster, subnets) = (Cluster::new(2), subnets(&["10.0.0.0/24"]));
    let host = start(&cluster, "a", subnets).await;
    let _other = start(&cluster, "b", subnets).await;
    for number in 0..5 {
        host.run(&number.to_string(), None).await.unwrap();
    }
    eventually(|| host.leases().len() == 2).await;
    for number in 0..5 {
        host.delete(&number.to_string()).await;
    }
    assert_eq!(host.leases().len(), 2);
    sleep(Duration::from_secs(620)).await;
    assert_eq!(host.leases(), BTreeSet::new());
}

#[tokio::test(start_paused = true)]
async fn fixed_address_belongs_to_one_endpoint_until_it_is_deleted() {
    let (cluster, subnets) = (Cluster::new(3), subnets(&["10.0.0.0/24"]));
    let a = start(&cluster, "a", subnets).await;
    let b = start(&cluster, "b", subnets).await;
    let ip = a.run("x", None).await.unwrap().to_string();
    assert!(taken(b.run("y", Some(&ip)).await));
    assert!(taken(a.run("y", Some(&ip)).await));
    assert!(taken(a.run("y", Some("10.0.0.1")).await), "the gateway");
    a.delete("x").await;
    // It is still in a block of the other host, which does not give it out any more.
    b.run("y", Some(&ip)).await.unwrap();
    for number in 0..6 {
        assert_ne!(
            a.run(&number.to_string(), None).await.unwrap().to_string(),
            ip
        );
    }
    b.delete("y").await;
    b.run("z", Some(&ip)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn restarted_hosts_continue_with_their_leases() {
    let (cluster, subnets) = (Cluster::new(4), subnets(&["10.0.0.0/24"]));
    let (mut hosts, mut used) = (Vec::new(), BTreeSet::new());
    for name in ["a", "b", "c"] {
        let host = start(&cluster, name, subnets).await;
        assert!(used.insert(host.run("first", None).await.unwrap()));
        hosts.push(host);
    }
    for name in ["a", "b", "c"] {
        cluster.crash(name).await;
    }
    // The first one is alone, and still knows the leases of the others.
    for name in ["c", "a", "b"] {
        hosts.push(Host::new(cluster.restart(name).await, subnets).await);
        let host = &hosts[hosts.len() - 1];
        let before = host.run("first", None).await.unwrap();
        assert!(!used.insert(before), "the endpoint has another address");
        for number in 0..5 {
            let assigned = host.run(&format!("more-{number}"), None).await.unwrap();
            assert!(used.insert(assigned), "{assigned} is in use");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn host_that_was_away_for_long_keeps_only_the_addresses_of_its_endpoints() {
    let (cluster, subnets) = (Cluster::new(5), subnets(&["10.0.0.0/24"]));
    let a = start(&cluster, "a", subnets).await;
    let _b = start(&cluster, "b", subnets).await;
    sleep(Duration::from_secs(20)).await;
    let ip = a.run("x", None).await.unwrap();
    let block = a.leases();
    cluster.crash("a").await;
    cluster.crash("b").await;
    drop(a);
    sleep(Duration::from_secs(21 * 3_600)).await;
    let a = Host::new(cluster.restart("a").await, subnets).await;
    let offset = subnets.offset_of(ip).unwrap();
    assert!(a.leases().contains(&format!("{offset}/1")));
    assert!(a.leases().is_disjoint(&block));
    assert_eq!(a.run("x", None).await.unwrap(), ip);
}

#[tokio::test(start_paused = true)]
async fn one_endpoint_keeps_an_address_that_was_given_out_twice() {
    let (cluster, subnets) = (Cluster::new(6), subnets(&["10.0.0.0/24"]));
    let a = start(&cluster, "a", subnets).await;
    let b = start(&cluster, "b", subnets).await;
    cluster.cut("a", "b");
    sleep(DETECTION).await;
    let ip = "10.0.0.77";
    a.run("x", Some(ip)).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    b.run("y", Some(ip)).await.unwrap();
    let kept = a.run("z", None).await.unwrap();
    cluster.heal("a", "b");
    let lost = || [&a, &b].map(|host| disconnected(&host.db));
    eventually(|| lost().iter().any(|lost| !lost.is_empty())).await;
    sleep(Duration::from_secs(60)).await;
    let lost = lost().concat();
    assert_eq!(lost.len(), 1, "{lost:?}");
    assert_eq!(lost[0].addresses[0].addr().to_string(), ip);
    let (loser, winner) = match lost[0].endpoint.as_str() {
        "x" => (&a, &b),
        _ => (&b, &a),
    };
    assert_eq!(lost[0].keeper, *winner.db.id().name());
    for host in [&a, &b] {
        let records = host.records();
        let lost = records.get(lost[0].endpoint.as_str()).unwrap();
        assert_eq!(lost, None, "all hosts forward to the other endpoint");
        assert_eq!(records.len(), 2);
    }
    assert_eq!(a.run("z", None).await.unwrap(), kept);
    // The container can be connected again, with another address.
    let new = loser.run(lost[0].endpoint.as_str(), None).await.unwrap();
    assert_ne!(new.to_string(), ip);
    assert!(disconnected(&loser.db).is_empty());
}

#[tokio::test(start_paused = true)]
async fn addresses_of_a_dead_host_are_free_when_it_is_removed_or_has_lost_its_disk() {
    let (cluster, subnets) = (Cluster::new(7), subnets(&["10.0.0.0/24"]));
    let a = start(&cluster, "a", subnets).await;
    let b = start(&cluster, "b", subnets).await;
    let name = b.db.id().name().clone();
    let first = b.run("first", Some("10.0.0.77")).await.unwrap().to_string();
    let up = a.db.remove_failed(&name, false).await;
    assert!(matches!(up, Err(RemovalError::Up { .. })));
    assert_eq!(end_leases(&a.db, &name).await, Ok(0));
    cluster.crash("b").await;
    sleep(DETECTION).await;
    assert!(taken(a.run("x", Some(&first)).await));
    assert_eq!(a.db.remove_failed(&name, false).await, Ok(1));
    let ended = end_leases(&a.db, &name).await;
    assert_eq!(ended, Ok(2), "a single address, and a block in reserve");
    a.run("x", Some(&first)).await.unwrap();

    // Its containers were on the disk, too.
    let b = start(&cluster, "b", subnets).await;
    let second = b
        .run("second", Some("10.0.0.78"))
        .await
        .unwrap()
        .to_string();
    cluster.crash("b").await;
    let _b = start(&cluster, "b", subnets).await;
    sleep(Duration::from_secs(20)).await;
    a.run("y", Some(&second)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn restarted_host_keeps_a_network_in_which_a_failed_host_has_addresses() {
    let cluster = Cluster::new(11);
    let a = start(&cluster, "a", subnets(&["10.0.0.0/24"])).await;
    let b = start(&cluster, "b", a.subnets).await;
    let _answers = Definitions::open(&a.db).await.unwrap();
    let definitions = Definitions::open(&b.db).await.unwrap();
    for name in ["unused", "used"] {
        let new = NetworkDraft::new(name.to_owned().try_into().unwrap(), None, None);
        definitions
            .network_store
            .create(&new, Run::Real)
            .await
            .unwrap();
    }
    let (used, endpoint) = (
        definitions.network_store.get("used").await.unwrap(),
        Key::new("x").unwrap(),
    );
    let id = used.id();
    definitions.network_store.join(&used).await.unwrap();
    let assigned = b.addresses.assign(&id, used.subnets, &endpoint, None, None);
    assigned.await.unwrap();
    sleep(DETECTION).await;
    cluster.crash("b").await;
    cluster.crash("a").await;

    let db = cluster.restart("a").await.into_node();
    let definitions = Definitions::open(&db).await.unwrap();
    sleep(DETECTION * 2).await;
    let refused = definitions.remove_network("used").await.unwrap_err();
    assert!(refused.to_string().contains("host b"), "{refused}");
    definitions.remove_network("unused").await.unwrap();
    end_leases(&db, b.db.id().name()).await.unwrap();
    definitions.remove_network("used").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn host_that_was_removed_by_mistake_keeps_the_addresses_in_use() {
    let (cluster, subnets) = (Cluster::new(8), subnets(&["10.0.0.0/24"]));
    let a = start(&cluster, "a", subnets).await;
    let b = start(&cluster, "b", subnets).await;
    let ip = b.run("x", None).await.unwrap();
    cluster.cut("a", "b");
    sleep(DETECTION).await;
    let name = b.db.id().name();
    a.db.remove_failed(name, false).await.unwrap();
    assert_eq!(end_leases(&a.db, name).await, Ok(1));
    cluster.heal("a", "b");
    let single = format!("{}/1", subnets.offset_of(ip).unwrap());
    eventually(|| a.leases().contains(&single)).await;
    assert!(taken(a.run("y", Some(&ip.to_string())).await));
    assert_eq!(b.run("x", None).await.unwrap(), ip);
}

/// The rejected request has left a deleted record under the same key. A host that has just started waits before it writes again.
#[tokio::test(start_paused = true)]
async fn restarted_host_gets_an_address_that_it_was_refused_before() {
    let (cluster, subnets) = (Cluster::new(9), subnets(&["10.0.0.0/24"]));
    let a = start(&cluster, "a", subnets).await;
    let b = start(&cluster, "b", subnets).await;
    let ip = a.run("x", None).await.unwrap();
    assert!(taken(b.run("y", Some(&ip.to_string())).await));
    a.delete("x").await;
    drop(b);
    let b = Host::new(cluster.restart("b").await, subnets).await;
    assert_eq!(b.run("y", Some(&ip.to_string())).await.unwrap(), ip);
}

/// After a crash, another host sends back the record of the request that was interrupted.
#[tokio::test(start_paused = true)]
async fn record_of_an_interrupted_request_does_not_keep_the_address_from_its_host() {
    let (cluster, subnets) = (Cluster::new(10), subnets(&["10.0.0.0/24"]));
    let a = start(&cluster, "a", subnets).await;
    let lease = Lease::key(&network(), Block::single(20), a.db.id()).unwrap();
    let table = TableName::with_options("leases", TableOptions::default().stored());
    let leases: Table<Raw> =
        a.db.typed_table(&NetworkId::new(CLUSTER).unwrap(), &table.unwrap());
    leases.put(lease.as_str(), &Vec::new()).await.unwrap();
    let ip = a.run("x", Some("10.0.0.20")).await.unwrap();
    assert_eq!(ip.to_string(), "10.0.0.20");
}

#[tokio::test(start_paused = true)]
async fn fixed_address_waits_for_a_slow_release_but_not_for_a_running_container() {
    let (cluster, net) = (Cluster::new(1), subnets(&["10.0.0.0/24"]));
    let (a, b) = (
        start(&cluster, "a", net).await,
        start(&cluster, "b", net).await,
    );
    let (ip, second) = (Some("10.0.0.9"), Duration::from_secs(1));
    a.run("db", ip).await.unwrap();
    assert!(taken(timeout(second, b.run("db", ip)).await.unwrap()));
    a.records().delete("db").await.unwrap();
    let release = async {
        sleep(2 * second).await;
        a.delete("db").await;
    };
    assert!(!taken(tokio::join!(biased; b.run("db", ip), release).0));
}
