//! A state directory of format 1, as release fdc4a37 has written it. Its node `old-host` had joined the networks `blue`, `left` and
//! `red`, and had left `left`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use networkdb::internal::{Node, NodeConfig};
use networkdb::{Db, StartError, StopReason};
use tempfile::TempDir;

const OLD: &str = include_str!("../../../../networkdb/src/node/format_1.json");

#[tokio::test]
async fn networks_are_attached_at_every_start() {
    let dir = old_directory();
    for _ in 0..3 {
        check_start(dir.path()).await;
    }
}

#[tokio::test]
async fn networks_survive_a_crash_at_each_step_of_the_upgrade() {
    let upgraded = old_directory();
    check_start(upgraded.path()).await;
    // The first start creates the files in this order, and replaces `node.json` last.
    let files = ["state.redb", "key"];
    for written in 0..=files.len() {
        let dir = old_directory();
        for name in &files[..written] {
            fs::copy(upgraded.path().join(name), dir.path().join(name)).unwrap();
        }
        fs::write(dir.path().join("node.json.tmp"), "{").unwrap();
        check_start(dir.path()).await;
        check_start(dir.path()).await;
    }
}

#[tokio::test]
async fn networks_survive_a_start_that_fails() {
    let (dir, other) = (old_directory(), start(None).await);
    let taken = Db::builder()
        .state_dir(dir.path())
        .bind(other.gossip_addr());
    let error = taken.start().await.unwrap_err();
    assert!(matches!(error, StartError::Setting { name: "bind", .. }));
    check_start(dir.path()).await;
}

#[tokio::test]
async fn upgraded_nodes_share_entries_without_joining_the_network() {
    let (dir, other) = (old_directory(), Db::from(start(None).await));
    let there = other.network("red").await.unwrap();
    let node = start(Some(dir.path())).await;
    node.join(&[other.addr().to_string()]).await.unwrap();
    let here = Db::from(node).attached("red").unwrap();
    here.table::<u32>("t").unwrap().put("k", &1).await.unwrap();
    let there = there.table::<u32>("t").unwrap();
    networkdb::test::eventually(|| there.get("k").unwrap().is_some()).await;
}

#[tokio::test]
async fn second_node_with_a_copy_of_the_directory_stops() {
    let (original, copy) = (old_directory(), old_directory());
    let first = start(Some(original.path())).await;
    let second = start(Some(copy.path())).await;
    let addr = first.gossip_addr();
    // The join fails if the node stops first.
    drop(second.join(&[addr.to_string()]).await);
    let stopped = tokio::time::timeout(Duration::from_secs(60), second.stopped()).await;
    assert_eq!(stopped, Ok(Some(StopReason::DuplicateNodeId { addr })));
}

#[tokio::test]
async fn node_that_leaves_erases_a_copy_of_the_old_file() {
    let dir = old_directory();
    let node = start(Some(dir.path())).await;
    fs::write(dir.path().join("node.json.v1"), OLD).unwrap();
    node.depart().await;
    assert!(!dir.path().join("node.json.v1").exists());
}

fn old_directory() -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("node.json"), OLD).expect("a new file");
    dir
}

async fn start(dir: Option<&Path>) -> Node {
    let config = NodeConfig {
        state_dir: dir.map(Path::to_owned),
        bind: ([127, 0, 0, 1], 0).into(),
        ..NodeConfig::default()
    };
    Node::start(config).await.expect("the node starts")
}

/// Starts and stops the node, and checks its id and its networks.
async fn check_start(dir: &Path) {
    let node = start(Some(dir)).await;
    assert_eq!(node.id().as_str(), "old-host");
    let networks: Vec<String> = node.networks().into_iter().map(Into::into).collect();
    assert_eq!(networks, ["blue", "red"]);
    node.close().await;
    let migrated = fs::read_to_string(dir.join("node.json")).expect("the file exists");
    assert_ne!(migrated, OLD);
}
