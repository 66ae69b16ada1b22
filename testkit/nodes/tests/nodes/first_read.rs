//! First reads: a node that has joined a network has all entries that its peers had at that time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use networkdb::internal::node::JoinFailure;
use networkdb::internal::{Config, Node, NodeConfig};
use networkdb::{Key, NetworkError, StartError};
use tokio::runtime::Runtime;
use tokio::sync::{Barrier, Mutex};
use tokio::task::JoinSet;

use super::node::{addr, config, create, entries, network, start};

const NODES: usize = 3;
const ROUNDS: usize = 20;

fn keys(node: &Node) -> BTreeSet<Key> {
    entries(node).iter().map(|entry| entry.key).collect()
}

/// State that the nodes of one round share.
struct Round {
    all_started: Barrier,
    addrs: Mutex<Vec<String>>,
    /// Keys of the entries that are in the table of a node.
    written: Mutex<BTreeSet<Key>>,
}

/// Starts a node, joins the others, reads, and writes an entry. Returns the keys that the first read lacks.
async fn run_program(number: usize, round: Arc<Round>) -> (Node, BTreeSet<Key>) {
    let node = start(config()).await;
    round.addrs.lock().await.push(addr(&node));
    round.all_started.wait().await;
    let seeds = round.addrs.lock().await.clone();
    node.join(&seeds).await.expect("the others have started");
    let written = round.written.lock().await.clone();
    node.join_network(&network()).await.expect("all answer");
    let missing = written.difference(&keys(&node)).cloned().collect();
    let key = Key::new(format!("k{number}")).expect("a valid name");
    create(&node, key.as_str(), "v").await;
    round.written.lock().await.insert(key);
    (node, missing)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_start_join_and_write_at_once_read_all_earlier_entries() {
    for number in 0..ROUNDS {
        let round = Arc::new(Round {
            all_started: Barrier::new(NODES),
            addrs: Mutex::default(),
            written: Mutex::default(),
        });
        let programs = (0..NODES).map(|node| run_program(node, Arc::clone(&round)));
        let programs: JoinSet<_> = programs.collect();
        for (node, missing) in programs.join_all().await {
            assert_eq!(missing, BTreeSet::new(), "round {number}");
            node.close().await;
        }
    }
}

/// Starts a node that crashes when its runtime is shut down.
async fn start_to_crash(config: NodeConfig) -> (Runtime, Node) {
    let runtime = Runtime::new().expect("a few threads");
    let started = runtime.spawn(start(config)).await;
    (runtime, started.expect("the node starts"))
}

#[tokio::test]
async fn resumed_node_can_wait_for_the_entries_of_its_peers() {
    let dir = tempfile::tempdir().expect("a directory");
    let first = start(config()).await;
    first.join_network(&network()).await.expect("it is alone");
    let stored = NodeConfig {
        state_dir: Some(dir.path().to_owned()),
        join: vec![addr(&first)],
        ..config()
    };
    let (runtime, second) = start_to_crash(stored.clone()).await;
    let attached = second.synced(&network()).await;
    assert!(matches!(attached, Err(NetworkError::Unknown { .. })));
    second.join(&stored.join).await.expect("the first answers");
    second.join_network(&network()).await.expect("all answer");
    runtime.shutdown_background();
    let key = Key::new("k").expect("a valid name");
    create(&first, key.as_str(), "v").await;
    // The directory is locked until the last state is stored.
    let restarting = async {
        loop {
            match Node::start(stored.clone()).await {
                Ok(node) => return node,
                Err(StartError::Setting {
                    name: "state_dir", ..
                }) => tokio::time::sleep(Duration::from_millis(1)).await,
                Err(error) => panic!("{error}"),
            }
        }
    };
    let restarted = tokio::time::timeout(crate::node::DEADLINE, restarting).await;
    let second = restarted.expect("the directory is unlocked");
    second.join(&stored.join).await.expect("the first answers");
    let attached = second.join_network(&network()).await;
    assert!(matches!(
        attached,
        Err(NetworkError::AlreadyAttached { .. })
    ));
    second.synced(&network()).await.expect("all answer");
    assert_eq!(keys(&second), BTreeSet::from([key]));
}

#[tokio::test]
async fn join_is_incomplete_if_a_member_does_not_answer() {
    let (runtime, silent) = start_to_crash(config()).await;
    let impatient = Config {
        join_network_timeout: Duration::from_millis(100),
        ..Config::lan()
    };
    let node = start(NodeConfig {
        protocol: impatient,
        ..config()
    })
    .await;
    node.join(&[addr(&silent)]).await.expect("it still answers");
    runtime.shutdown_background();
    let joined = node.join_network(&network()).await;
    let network = network();
    assert_eq!(
        joined,
        Err(NetworkError::Incomplete {
            network: network.clone()
        })
    );
    assert_eq!(node.networks(), [network]);
}

#[tokio::test]
async fn node_does_not_join_through_itself() {
    let node = start(config()).await;
    let alias = format!("localhost:{}", node.gossip_addr().port());
    let refused = node.join(&[addr(&node), alias]).await.unwrap_err();
    let failures = refused.failures;
    assert!(
        failures.iter().all(JoinFailure::is_own_address),
        "{failures:?}"
    );
}
