//! Watches, and the counters that only a node with sockets has. Nodes under a paused clock are connected in memory.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, UdpSocket};
use std::time::Duration;

use bytes::Bytes;
use networkdb::internal::engine::TableChange;
use networkdb::internal::node::{Position, Watch, WatchEvent, WatchFilter, WatchItem};
use networkdb::internal::{Node, NodeConfig};
use networkdb::test::Cluster;
use networkdb::{GossipKey, Key, Keyring, NetworkId, Raw, Table, TableName};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::task::JoinSet;

const DEADLINE: Duration = Duration::from_secs(30);

fn network(name: &str) -> NetworkId {
    NetworkId::new(name).expect("a valid name")
}

fn table(name: &str) -> TableName {
    TableName::new(name).expect("a valid name")
}

fn key(name: &str) -> Key {
    Key::new(name).expect("a valid name")
}

fn config() -> NodeConfig {
    NodeConfig {
        bind: ([127, 0, 0, 1], 0).into(),
        ..NodeConfig::default()
    }
}

async fn start(config: NodeConfig) -> Node {
    Node::start(config).await.expect("the node starts")
}

async fn join(node: &Node, other: &Node) {
    let addr = other.gossip_addr().to_string();
    node.join(&[addr]).await.expect("the other answers");
}

async fn create(table: &Table<Raw>, name: &str) {
    let created = table.create(name, name.as_bytes()).await;
    created.expect("the key is free");
}

async fn next(watch: &mut Watch) -> WatchEvent {
    let next = tokio::time::timeout(DEADLINE, watch.next()).await;
    next.expect("in time").expect("the node is not closed")
}

async fn next_change(watch: &mut Watch) -> TableChange {
    let event = next(watch).await;
    let WatchEvent::Change(change) = event else {
        panic!("not asked for: {event:?}");
    };
    change
}

#[tokio::test(start_paused = true)]
async fn a_watch_gets_the_networks_and_tables_it_asked_for_and_nothing_else() {
    let node = Cluster::new(1).start_agent("a").await.into_node();
    let networks = [network("net1"), network("net10")];
    let tables = [table("t"), table("tt")];
    let mut all = Vec::new();
    for network in &networks {
        node.join_network(network).await.expect("not joined yet");
        all.extend(tables.iter().map(|name| node.typed_table(network, name)));
    }
    for table in &all {
        create(table, "before").await;
    }
    let filters = [
        (Some(0), Some(0), 1),
        (Some(0), None, 2),
        (None, Some(1), 2),
        (None, None, 4),
    ];
    let mut watches = Vec::new();
    for (network, table, places) in filters {
        let filter = WatchFilter {
            network: network.map(|number: usize| networks[number].clone()),
            table: table.map(|number: usize| tables[number].clone()),
            ..WatchFilter::default()
        };
        let watch = node.watch(filter.clone()).await.expect("not closed");
        watches.push((watch, filter, places));
    }
    for table in &all {
        create(table, "after").await;
    }
    node.close().await;
    for (mut watch, filter, places) in watches {
        let mut told = Vec::new();
        while let Some(WatchEvent::Change(change)) = watch.next().await {
            assert!(filter.network.as_ref().is_none_or(|n| *n == change.network));
            assert!(filter.table.as_ref().is_none_or(|t| *t == change.table));
            if change.value.is_some() {
                told.push(change.key);
            }
        }
        let count = |name| told.iter().filter(|told| told.as_str() == name).count();
        assert_eq!((count("before"), count("after")), (places, places));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_and_what_follows_have_neither_gap_nor_double_while_others_write() {
    const WRITERS: usize = 4;
    const KEYS: usize = 500;
    let node = start(config()).await;
    let network = network("net");
    node.join_network(&network).await.expect("not joined yet");
    let table = node.typed_table(&network, &table("t"));
    let mut tasks = JoinSet::new();
    for writer in 0..WRITERS {
        let table = table.clone();
        tasks.spawn(async move {
            for number in 0..KEYS {
                let name = format!("{writer} {number}");
                create(&table, &name).await;
                if number % 3 > 0 {
                    let updated = table.put(&name, &b"new".to_vec()).await;
                    updated.expect("this node is attached");
                }
                if number % 3 > 1 {
                    let deleted = table.delete(&name).await;
                    deleted.expect("it was created");
                }
            }
        });
    }
    // Opened while the writers write; each folds for itself until it has seen the last word.
    let mut folds = JoinSet::new();
    for _ in 0..10 {
        let mut watch = node
            .watch(WatchFilter::default())
            .await
            .expect("not closed");
        folds.spawn(async move {
            let mut seen: BTreeMap<Key, Bytes> = BTreeMap::new();
            // A snapshot has no order, so the last word can come before its end.
            let (mut is_synced, mut has_last) = (false, false);
            while !(is_synced && has_last) {
                let change = match watch.next_told().await.expect("the node runs") {
                    WatchItem::Synced(_) => {
                        is_synced = true;
                        continue;
                    }
                    WatchItem::Snapshot(WatchEvent::Change(change))
                    | WatchItem::Event(WatchEvent::Change(change), _) => change,
                    other @ (WatchItem::Snapshot(_) | WatchItem::Event(..)) => {
                        panic!("not asked for: {other:?}")
                    }
                };
                if change.key.as_str() == "last" {
                    has_last = true;
                    continue;
                }
                let before = match change.value {
                    Some(value) => seen.insert(change.key, value),
                    None => seen.remove(&change.key),
                };
                // A gap or a double would show here.
                assert_eq!(before, change.previous);
            }
            seen
        });
        tokio::task::yield_now().await;
    }
    while let Some(written) = tasks.join_next().await {
        written.expect("no writer panics");
    }
    let shown = table.iter().map(|entry| (entry.key, entry.value.into()));
    let shown: BTreeMap<Key, Bytes> = shown.collect();
    create(&table, "last").await;
    while let Some(seen) = folds.join_next().await {
        assert!(seen.expect("no watcher panics") == shown);
    }
}

#[tokio::test(start_paused = true)]
async fn members_that_come_and_go_are_told_to_those_who_asked_for_them() {
    let cluster = Cluster::new(1);
    let first = cluster.start_agent("a").await.into_node();
    let filter = WatchFilter {
        members: true,
        ..WatchFilter::default()
    };
    let mut watch = first.watch(filter).await.expect("not closed");
    let mut other = first
        .watch(WatchFilter::default())
        .await
        .expect("not closed");
    let itself = WatchEvent::MemberUp {
        node: first.id().clone(),
        addr: first.gossip_addr(),
    };
    assert_eq!(next(&mut watch).await, itself);
    let second = cluster.start_agent("b").await.into_node();
    let (node, addr) = (second.id().clone(), second.gossip_addr());
    let up = WatchEvent::MemberUp {
        node: node.clone(),
        addr,
    };
    assert_eq!(next(&mut watch).await, up);
    second.close().await;
    let down = WatchEvent::MemberDown {
        node,
        left: true,
        is_replaced: false,
    };
    assert_eq!(next(&mut watch).await, down);
    first.close().await;
    assert_eq!(other.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_watch_goes_on_where_another_one_was() {
    let node = Cluster::new(1).start_agent("a").await.into_node();
    let network = network("net");
    node.join_network(&network).await.expect("not joined yet");
    let table = node.typed_table(&network, &table("t"));
    create(&table, "before").await;
    let mut watch = watch_from(&node, None).await;
    assert_eq!(key_of(&mut watch).await, ("before".to_owned(), None));
    let Some(WatchItem::Synced(synced)) = watch.next_told().await else {
        panic!("the snapshot has one entry");
    };
    for name in ["a", "b"] {
        create(&table, name).await;
    }
    let (first, position) = key_of(&mut watch).await;
    assert_eq!(first, "a");
    drop(watch);
    create(&table, "c").await;
    let mut watch = watch_from(&node, position).await;
    for name in ["b", "c"] {
        assert_eq!(key_of(&mut watch).await.0, name);
    }
    let mut watch = watch_from(&node, Some(synced)).await;
    assert_eq!(key_of(&mut watch).await.0, "a");
    let other: Position = "1-1".parse().expect("a position");
    let mut watch = watch_from(&node, Some(other)).await;
    let resync = WatchItem::Snapshot(WatchEvent::Resync);
    assert_eq!(watch.next_told().await, Some(resync));
}

async fn watch_from(node: &Node, position: Option<Position>) -> Watch {
    let watch = node.watch_from(WatchFilter::default(), position).await;
    watch.expect("not closed")
}

async fn key_of(watch: &mut Watch) -> (String, Option<Position>) {
    match watch.next_told().await {
        Some(WatchItem::Snapshot(WatchEvent::Change(change))) => (change.key.to_string(), None),
        Some(WatchItem::Event(WatchEvent::Change(change), position)) => {
            (change.key.to_string(), position)
        }
        other => panic!("no change: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn the_owner_of_an_entry_is_told_who_took_it_over() {
    let cluster = Cluster::new(1);
    let (first, second) = (
        cluster.start_agent("a").await.into_node(),
        cluster.start_agent("b").await.into_node(),
    );
    let (network, table) = (network("net"), table("t"));
    for node in [&first, &second] {
        node.join_network(&network).await.expect("not joined yet");
    }
    let mut watch = first
        .watch(WatchFilter::default())
        .await
        .expect("not closed");
    let mut theirs = second
        .watch(WatchFilter::default())
        .await
        .expect("not closed");
    let (here, there) = (
        first.typed_table(&network, &table),
        second.typed_table::<Raw>(&network, &table),
    );
    create(&here, "k").await;
    assert_eq!(next_change(&mut watch).await.previous, None);
    next_change(&mut theirs).await;
    let updated = there.put("k", &b"theirs".to_vec()).await;
    updated.expect("this node is attached");
    let (mut changes, mut lost) = (Vec::new(), Vec::new());
    while changes.is_empty() || lost.is_empty() {
        match next(&mut watch).await {
            WatchEvent::Change(change) => changes.push(change.value),
            WatchEvent::Lost(entry) => lost.push((entry.key, entry.by)),
            other @ (WatchEvent::MemberUp { .. }
            | WatchEvent::MemberDown { .. }
            | WatchEvent::Resync) => panic!("not asked for: {other:?}"),
        }
    }
    assert_eq!(changes, [Some(Bytes::from_static(b"theirs"))]);
    assert_eq!(lost, [(key("k"), second.id().clone())]);
}

#[tokio::test]
async fn what_the_seal_refuses_is_counted() {
    let key = GossipKey::generate_from(&mut StdRng::seed_from_u64(1));
    let with_keys = NodeConfig {
        keyring: Some(Keyring::new(key)),
        ..config()
    };
    let node = start(with_keys).await;
    let stranger = UdpSocket::bind("127.0.0.1:0").expect("a free port");
    let noise = stranger.send_to(&[7; 200], node.gossip_addr());
    noise.expect("loopback takes it");
    let counted = async {
        while node.stats().await.expect("not closed").refused_seal == 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(DEADLINE, counted)
        .await
        .expect("it is counted");
    assert_eq!(
        node.stats().await.expect("not closed").datagrams_received,
        0
    );
}

#[tokio::test]
async fn what_the_socket_refuses_to_send_is_counted() {
    let node = start(config()).await;
    // It says that it is reached by IPv6, which a socket of IPv4 cannot send to.
    let elsewhere = NodeConfig {
        advertise: Some(Ipv6Addr::LOCALHOST.into()),
        ..config()
    };
    let other = start(elsewhere).await;
    join(&other, &node).await;
    let counted = async {
        while node.stats().await.expect("not closed").datagrams_unsent == 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    let counted = tokio::time::timeout(DEADLINE, counted).await;
    counted.expect("it is counted");
}
