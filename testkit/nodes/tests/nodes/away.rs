//! Nodes that are away: for longer than deletes are kept, and behind a link on which their first read takes long.

use std::time::Duration;

use networkdb::internal::{Config, NodeConfig};
use networkdb::test::{Cluster, eventually};
use networkdb::{Db, Raw, Table, TableOptions};
use tokio::time::sleep;

const RETENTION: Duration = Duration::from_secs(60);

async fn start(cluster: &Cluster, name: &str) -> Table<u32> {
    let protocol = Config {
        reap_interval: RETENTION,
        stored_reap_interval: RETENTION,
        ..Config::lan()
    };
    let config = NodeConfig {
        protocol,
        ..NodeConfig::default()
    };
    open(
        cluster
            .start_node(name, config)
            .await
            .expect("it starts")
            .into(),
    )
    .await
}

async fn open(db: Db) -> Table<u32> {
    let network = db.network("app").await.expect("all peers answer");
    let options = TableOptions::default().stored().cluster_owned();
    network.table_with("t", options).expect("a valid name")
}

fn keys(table: &Table<u32>) -> String {
    let mut keys: Vec<String> = table.iter().map(|it| it.key.to_string()).collect();
    keys.sort();
    keys.join(" ")
}

fn set_aside(table: &Table<u32>) -> Vec<(String, u32)> {
    let entries = table.set_aside().map(|it| it.expect("a number"));
    entries.map(|it| (it.key.to_string(), it.value)).collect()
}

/// Returns the nodes `a` and `b`, which both have three entries.
async fn pair(cluster: &Cluster) -> [Table<u32>; 2] {
    let (a, b) = (start(cluster, "a").await, start(cluster, "b").await);
    b.put("changed", &1).await.expect("a new entry");
    a.put("deleted", &2).await.expect("a new entry");
    b.put("kept", &3).await.expect("a new entry");
    eventually(|| [&a, &b].map(keys) == ["changed deleted kept"; 2]).await;
    [a, b]
}

#[tokio::test(start_paused = true)]
async fn deleted_entries_of_a_stopped_node_are_set_aside_and_can_be_restored() {
    let cluster = Cluster::new(1);
    let [a, _] = pair(&cluster).await;
    cluster.crash("b").await;
    a.put("changed", &4).await.unwrap();
    a.delete("changed").await.unwrap();
    a.delete("deleted").await.unwrap();
    sleep(2 * RETENTION).await;
    let a = open(cluster.restart("a").await).await;
    let new = start(&cluster, "new").await;

    let b = open(cluster.restart("b").await).await;
    eventually(|| [&a, &b, &new].map(keys) == ["kept"; 3]).await;
    // The copies outlast their tombstones, and a restart.
    sleep(2 * RETENTION).await;
    let b = open(cluster.restart("b").await).await;
    assert_eq!(
        set_aside(&b),
        [("changed".to_owned(), 1), ("deleted".to_owned(), 2)]
    );
    assert_eq!(set_aside(&a), []);

    b.put("deleted", &2).await.unwrap();
    b.discard_set_aside("changed").await.unwrap();
    assert!(b.discard_set_aside("kept").await.is_err());
    assert_eq!(set_aside(&b), []);
    eventually(|| [&a, &b, &new].map(keys) == ["deleted kept"; 3]).await;
}

#[tokio::test(start_paused = true)]
async fn both_sides_of_a_long_partition_keep_their_writes_and_their_deletes() {
    let cluster = Cluster::new(1);
    let [a, b] = pair(&cluster).await;
    cluster.cut("a", "b");
    a.put("of-a", &5).await.unwrap();
    b.put("of-b", &6).await.unwrap();
    a.delete("deleted").await.unwrap();
    b.delete("changed").await.unwrap();
    sleep(3 * RETENTION).await;
    cluster.heal("a", "b");
    eventually(|| [&a, &b].map(keys) == ["kept of-a of-b"; 2]).await;
    assert_eq!(set_aside(&a), [("changed".to_owned(), 1)]);
    assert_eq!(set_aside(&b), [("deleted".to_owned(), 2)]);
}

#[tokio::test(start_paused = true)]
async fn cluster_that_was_off_as_a_whole_sets_nothing_aside() {
    let cluster = Cluster::new(1);
    let [a, b] = pair(&cluster).await;
    cluster.cut("a", "b");
    b.put("last", &5).await.unwrap();
    a.delete("deleted").await.unwrap();
    cluster.crash("a").await;
    cluster.crash("b").await;
    cluster.heal("a", "b");
    sleep(10 * RETENTION).await;
    let (a, b) = (
        open(cluster.restart("a").await).await,
        open(cluster.restart("b").await).await,
    );
    eventually(|| [&a, &b].map(keys) == ["changed kept last"; 2]).await;
    assert_eq!([&a, &b].map(set_aside), [[], []]);
}

#[tokio::test(start_paused = true)]
async fn network_waits_while_entries_arrive() {
    let cluster = Cluster::new(1);
    let first = cluster.start_agent("a").await.network("app").await.unwrap();
    let table = first.table::<Raw>("t").unwrap();
    for key in 0..300_u64 {
        // Hashes do not compress.
        let hash =
            |at: u64| networkdb::internal::engine::short_hash(&(key << 32 | at).to_le_bytes());
        let value: Vec<u8> = (0..4_000).flat_map(|at| hash(at).to_le_bytes()).collect();
        table.put(&key.to_string(), &value).await.unwrap();
    }
    let second = cluster.start_agent("b").await;
    let latency = Duration::from_millis(60);
    cluster.set_latency(latency..=latency);
    let began = base::tasks::now();
    let network = second.network("app").await.unwrap();
    assert!(began.elapsed() > Config::lan().join_network_timeout);
    assert_eq!(network.table::<Raw>("t").unwrap().len(), 300);
}
