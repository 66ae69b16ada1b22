//! The cluster in memory that tests use.

use std::time::Duration;

use networkdb::internal::Node;
use networkdb::internal::engine::Lookup;
use networkdb::internal::node::WatchFilter;
use networkdb::test::{Cluster, eventually};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::node::{create, key, network, read, table};

/// Starts nodes that are attached to the network.
async fn start(cluster: &Cluster, names: &[&str]) -> Vec<Node> {
    let mut nodes = Vec::new();
    for name in names {
        let node = cluster.start_agent(name).await.into_node();
        node.join_network(&network()).await.expect("new");
        nodes.push(node);
    }
    nodes
}

/// Returns true if a node has an entry whose owner it believes to have failed.
fn is_hidden(node: &Node, name: &str) -> bool {
    node.lookup(&network(), &table(), &key(name)) == Lookup::Hidden
}

/// Runs four nodes with loss, a crash and a cut. Returns all events of their watches with the time of each.
#[expect(clippy::disallowed_methods, reason = "the events have virtual times")]
fn run(seed: u64) -> Vec<String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .expect("the system has room for a runtime");
    runtime.block_on(async {
        let started = Instant::now();
        let cluster = Cluster::new(seed);
        cluster.set_latency(Duration::from_millis(1)..=Duration::from_millis(20));
        cluster.set_loss(0.2);
        let mut watching = JoinSet::new();
        let mut nodes = start(&cluster, &["a", "b", "c", "d"]).await;
        for node in &nodes {
            let filter = WatchFilter {
                members: true,
                ..WatchFilter::default()
            };
            let mut watch = node.watch(filter).await.expect("the node is running");
            let id = node.id().clone();
            watching.spawn(async move {
                let mut seen = Vec::new();
                while let Some(event) = watch.next().await {
                    seen.push(format!("{id:?} {:?} {event:?}", started.elapsed()));
                }
                seen
            });
        }
        for number in 0..50 {
            create(&nodes[number % 4], &number.to_string(), "v").await;
        }
        cluster.cut("a", "b");
        cluster.crash("c").await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        cluster.heal("a", "b");
        nodes[2] = cluster.restart("c").await.into_node();
        create(&nodes[2], "last", "v").await;
        eventually(|| nodes.iter().all(|node| read(node, "last").is_some())).await;
        for node in nodes {
            node.close().await;
        }
        watching.join_all().await.concat()
    })
}

#[test]
fn two_runs_with_one_seed_are_equal() {
    let (first, again, other) = (run(7), run(7), run(8));
    assert!(first.len() > 200, "{}", first.len());
    let differing = first
        .iter()
        .zip(&again)
        .find(|(first, again)| first != again);
    assert_eq!(differing, None);
    assert_eq!(first.len(), again.len());
    assert_ne!(first, other);
}

#[tokio::test(start_paused = true)]
async fn restarted_node_has_its_state_and_a_new_one_has_none() {
    let cluster = Cluster::new(1);
    let nodes = start(&cluster, &["a", "b"]).await;
    create(&nodes[1], "k", "v").await;
    eventually(|| read(&nodes[0], "k").is_some()).await;
    cluster.crash("b").await;
    assert_eq!(nodes[1].stopped().await, None);
    eventually(|| is_hidden(&nodes[0], "k")).await;

    let again = cluster.restart("b").await.into_node();
    assert_eq!(
        (again.id(), again.networks()),
        (nodes[1].id(), vec![network()])
    );
    eventually(|| read(&nodes[0], "k").is_some() && read(&again, "k").is_some()).await;

    cluster.crash("b").await;
    let new = cluster.start_agent("b").await.into_node();
    assert_eq!(new.gossip_addr(), again.gossip_addr());
    assert_ne!(new.id(), again.id());
    assert_eq!(new.networks(), []);
    eventually(|| is_hidden(&nodes[0], "k")).await;
}

#[tokio::test(start_paused = true)]
async fn wall_clock_advances_with_the_paused_clock() {
    let cluster = Cluster::new(1);
    let epoch = async |node: Node| node.status().await.expect("it is running").epoch.0;
    let first = epoch(cluster.start_agent("a").await.into_node()).await;
    tokio::time::sleep(Duration::from_secs(3_600)).await;
    let second = epoch(cluster.restart("a").await.into_node()).await;
    assert!(
        (3_600_000..3_700_000).contains(&(second - first)),
        "{first} {second}"
    );
}

#[tokio::test(start_paused = true)]
async fn streams_and_datagrams_pass_a_link_that_loses_half() {
    let cluster = Cluster::new(1);
    cluster.set_loss(0.5);
    let nodes = start(&cluster, &["a", "b", "c"]).await;
    create(&nodes[0], "large", [7; 64 << 10]).await;
    create(&nodes[1], "small", "v").await;
    let has_both = |node| read(node, "large").is_some() && read(node, "small").is_some();
    eventually(|| nodes.iter().all(has_both)).await;
}

#[tokio::test]
async fn cluster_also_runs_on_the_system_clock() {
    let cluster = Cluster::new(1);
    let nodes = start(&cluster, &["a", "b"]).await;
    create(&nodes[0], "k", "v").await;
    eventually(|| read(&nodes[1], "k").is_some()).await;
}
