//! Untyped reads and writes.

use std::time::Duration;

use networkdb::node::{ReadError, Told, WatchFilter, Write, WriteAction};
use networkdb::test::{Cluster, eventually};
use networkdb::{Key, NetworkDb, NetworkId, NodeConfig, TableName, TableOptions, WriteError};

#[tokio::test(start_paused = true)]
async fn entries_are_created_updated_and_deleted() {
    let db = attached(&Cluster::new(1), "a").await;
    let (network, table, key) = names();
    assert_eq!(db.entry(&network, &table, &key), Err(ReadError::Absent));
    assert!(db.update_entry(&network, &table, &key, "0").await.is_err());
    db.create_entry(&network, &table, &key, "1").await.unwrap();
    assert!(db.create_entry(&network, &table, &key, "2").await.is_err());
    let first = db.entry(&network, &table, &key).unwrap();
    assert_eq!((&first.key, &first.owner), (&key, db.id()));
    assert_eq!(first.value, "1");
    db.update_entry(&network, &table, &key, "3").await.unwrap();
    let second = db.entry(&network, &table, &key).unwrap();
    assert_eq!(second.value, "3");
    assert!(second.time > first.time);
    db.delete_entry(&network, &table, &key).await.unwrap();
    assert_eq!(db.entry(&network, &table, &key), Err(ReadError::Deleted));
}

#[tokio::test(start_paused = true)]
async fn entry_of_a_failed_node_is_hidden() {
    let cluster = Cluster::new(1);
    let (db, other) = (attached(&cluster, "a").await, attached(&cluster, "b").await);
    let (network, table, key) = names();
    other.join(&[db.gossip_addr().to_string()]).await.unwrap();
    other
        .create_entry(&network, &table, &key, "1")
        .await
        .unwrap();
    eventually(|| db.entry(&network, &table, &key).is_ok()).await;
    cluster.crash("b").await;
    eventually(|| db.entry(&network, &table, &key) == Err(ReadError::Hidden)).await;
    assert_eq!(db.table(&network, &table), []);
}

#[tokio::test(start_paused = true)]
async fn entry_has_the_version_of_its_write() {
    let db = attached(&Cluster::new(1), "a").await;
    let (network, table, key) = names();
    let timed = WriteAction::PutFor {
        value: "2".into(),
        lifetime: Duration::from_secs(60),
    };
    for action in [WriteAction::Put("1".into()), timed] {
        let accepted = db.perform(write(action)).await.unwrap();
        let entry = db.entry(&network, &table, &key).unwrap();
        assert_eq!(entry.version(), accepted.version);
    }
}

#[tokio::test(start_paused = true)]
async fn table_and_walk_have_each_visible_entry_once() {
    let db = attached(&Cluster::new(1), "a").await;
    let (network, table, deleted) = names();
    let handle = db.open_table(&network, &table);
    let keys: Vec<_> = (0..5_000).map(|number| format!("{number:04}")).collect();
    for key in &keys {
        let name = key.parse().unwrap();
        handle.create(&name, key.clone()).await.unwrap();
    }
    handle.create(&deleted, "1").await.unwrap();
    handle.delete(&deleted).await.unwrap();
    let entries = db.table(&network, &table);
    assert!(entries.iter().map(|entry| entry.key.as_str()).eq(&keys));
    assert_eq!(handle.entry(&entries[7].key).as_ref(), Ok(&entries[7]));
    let (mut walked, mut next) = (Vec::new(), Some(0));
    while let Some(position) = next {
        next = handle.walk_from(position, |key, value, owner| {
            assert_eq!((value, owner), (key.as_bytes(), db.id()));
            walked.push(key.to_owned());
        });
    }
    walked.sort();
    assert_eq!(walked, keys);
}

#[tokio::test(start_paused = true)]
async fn table_handle_outlives_an_attachment() {
    let db = attached(&Cluster::new(1), "a").await;
    let (network, table, key) = names();
    let handle = db.open_table(&network, &table);
    handle.create(&key, "1").await.unwrap();
    handle.update(&key, "2").await.unwrap();
    assert_eq!(handle.read(&key, <[u8]>::to_vec), Some(b"2".into()));
    db.leave_network(&network).await.unwrap();
    assert_eq!(handle.entry(&key), Err(ReadError::Absent));
    assert!(handle.create(&key, "3").await.is_err());
    db.join_network(&network).await.unwrap();
    handle.create(&key, "4").await.unwrap();
    assert_eq!(handle.read(&key, <[u8]>::to_vec), Some(b"4".into()));
}

#[tokio::test(start_paused = true)]
async fn try_perform_writes_or_returns_the_write() {
    let db = attached(&Cluster::new(1), "a").await;
    let (network, table, key) = names();
    let create = || write(WriteAction::Create("1".into()));
    db.try_perform(create()).unwrap().unwrap();
    assert_eq!(db.entry(&network, &table, &key).unwrap().value, "1");
    let refused = db.try_perform(create()).unwrap();
    assert!(matches!(refused, Err(WriteError::Exists { .. })));
    let table = TableName::with_options("t", TableOptions::default().stored()).unwrap();
    assert!(db.try_perform(Write { table, ..create() }).is_err());
    db.close().await;
    assert_eq!(db.try_perform(create()).unwrap_err().key, key);
}

#[tokio::test(start_paused = true)]
async fn watch_tells_the_end_of_its_snapshot() {
    let db = attached(&Cluster::new(1), "a").await;
    let mut watch = db.watch(WatchFilter::default()).await.unwrap();
    assert!(matches!(watch.next_told().await, Some(Told::Synced(_))));
}

pub(crate) fn config() -> NodeConfig {
    NodeConfig {
        bind: ([127, 0, 0, 1], 0).into(),
        ..NodeConfig::default()
    }
}

async fn attached(cluster: &Cluster, host: &str) -> NetworkDb {
    let db = cluster.start_with(host, config()).await;
    let db = db.expect("the node starts");
    db.join_network(&names().0).await.expect("the node runs");
    db
}

fn names() -> (NetworkId, TableName, Key) {
    let names = ("net".parse(), "t".parse(), "k".parse());
    let (Ok(network), Ok(table), Ok(key)) = names else {
        panic!("the names are valid");
    };
    (network, table, key)
}

fn write(action: WriteAction) -> Write {
    let (network, table, key) = names();
    Write {
        network,
        table,
        key,
        action,
    }
}
