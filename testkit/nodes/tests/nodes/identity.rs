//! Nodes that share an id or a state directory by mistake.

use std::fs;
use std::path::Path;

use networkdb::StopReason;
use networkdb::internal::{Node, NodeConfig};
use networkdb::test::Cluster;

use super::node::{DEADLINE, addr, config, start};

#[tokio::test(start_paused = true)]
async fn new_node_with_the_id_of_a_live_one_stops() {
    let named = NodeConfig {
        node_id: Some("n1".parse().unwrap()),
        ..config()
    };
    let cluster = Cluster::new(1);
    let first = cluster.start_node("a", named.clone()).await.unwrap();
    let second = cluster.start_node("b", named).await.unwrap();
    check_only_second_stops(&first, &second).await;
}

#[tokio::test]
async fn node_with_a_copied_state_directory_stops() {
    let (original, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let with_state = |dir: &Path| NodeConfig {
        state_dir: Some(dir.to_owned()),
        ..config()
    };
    let (first, other) = (
        start(with_state(original.path())).await,
        start(config()).await,
    );
    other.join(&[addr(&first)]).await.unwrap();
    for file in ["key", "node.json"] {
        fs::copy(original.path().join(file), copy.path().join(file)).unwrap();
    }
    let second = start(with_state(copy.path())).await;
    assert_eq!(second.id(), first.id());
    drop(second.join(&[addr(&other)]).await);
    check_only_second_stops(&first, &second).await;
    assert_eq!(other.cluster_peers().len(), 2);
}

async fn check_only_second_stops(first: &Node, second: &Node) {
    let stopped = tokio::time::timeout(DEADLINE, second.stopped()).await;
    let addr = first.gossip_addr();
    assert_eq!(stopped, Ok(Some(StopReason::DuplicateNodeId { addr })));
    first.status().await.expect("the first node still runs");
}
