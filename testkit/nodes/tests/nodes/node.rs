//! Nodes in one process. Those of tests under a paused clock are connected in memory, the others by sockets on loopback.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use networkdb::internal::engine::{TableChange, Write, WriteAction};
use networkdb::internal::node::{CheckError, CheckOutcome, Peer, WatchEvent, WatchFilter};
use networkdb::internal::{Config, Node, NodeConfig};
use networkdb::test::Cluster;
use networkdb::{
    GossipKey, Key, Keyring, NetworkId, NodeName, Raw, Removal, StartError, Table, TableName,
    WriteError,
};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

pub(crate) const DEADLINE: Duration = Duration::from_secs(30);

pub(crate) fn network() -> NetworkId {
    NetworkId::new("net").expect("a valid name")
}

pub(crate) fn table() -> TableName {
    TableName::new("table").expect("a valid name")
}

pub(crate) fn key(name: &str) -> Key {
    Key::new(name).expect("a valid name")
}

pub(crate) fn config() -> NodeConfig {
    NodeConfig {
        bind: ([127, 0, 0, 1], 0).into(),
        ..NodeConfig::default()
    }
}

fn keyring(seed: u64) -> Keyring {
    Keyring::new(GossipKey::generate_from(&mut StdRng::seed_from_u64(seed)))
}

pub(crate) async fn start(config: NodeConfig) -> Node {
    Node::start(config).await.expect("the node starts")
}

/// Starts a node at the port of one that has stopped. Another test may have that port for a moment: in a connection, or in a
/// process that it is starting.
pub(crate) async fn when_port_is_free<T>(start: impl AsyncFn() -> Result<T, StartError>) -> T {
    let started = async {
        loop {
            match start().await {
                Err(StartError::Setting { name: "bind", .. }) => {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                started => return started.expect("the node starts"),
            }
        }
    };
    let started = tokio::time::timeout(DEADLINE, started).await;
    started.expect("the port is free")
}

pub(crate) fn addr(node: &Node) -> String {
    node.gossip_addr().to_string()
}

/// Returns two nodes in memory that are attached to the network.
async fn pair(with: NodeConfig) -> (Node, Node) {
    pair_of(&Cluster::new(1), with).await
}

async fn pair_of(cluster: &Cluster, with: NodeConfig) -> (Node, Node) {
    let first = cluster.start_node("a", with.clone()).await;
    let second = cluster.start_node("b", with).await;
    attach(first.expect("it starts"), second.expect("it starts")).await
}

/// Returns two nodes with sockets that are attached to the network.
async fn pair_with_sockets() -> (Node, Node) {
    let (first, second) = (start(config()).await, start(config()).await);
    second
        .join(&[addr(&first)])
        .await
        .expect("the first answers");
    attach(first, second).await
}

async fn attach(first: Node, second: Node) -> (Node, Node) {
    for node in [&first, &second] {
        node.join_network(&network()).await.expect("not joined yet");
    }
    (first, second)
}

/// Returns the table of these tests on a node.
pub(crate) fn entries(node: &Node) -> Table<Raw> {
    node.typed_table(&network(), &table())
}

pub(crate) async fn create(node: &Node, key: &str, value: impl Into<Vec<u8>>) {
    let created = entries(node).create(key, &value.into()).await;
    created.expect("the key is free");
}

/// Returns the value under a key on a node.
pub(crate) fn read(node: &Node, key: &str) -> Option<Vec<u8>> {
    let entry = entries(node).get(key).ok()??;
    Some(entry.value)
}

pub(crate) async fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(DEADLINE, waiting)
        .await
        .unwrap_or_else(|_| panic!("not within {DEADLINE:?}: {what}"));
}

#[tokio::test(start_paused = true)]
async fn a_watch_is_a_snapshot_and_then_every_change() {
    let (first, second) = pair(config()).await;
    let (network, table) = (network(), table());
    create(&first, "a", "1").await;
    let mut watch = first.watch(WatchFilter::default()).await.unwrap();
    let mut expect = async |name: &str, previous: Option<&str>, value: Option<&str>| {
        let Some(WatchEvent::Change(change)) = watch.next().await else {
            panic!("no change of {name}");
        };
        assert_eq!((&change.network, &change.table), (&network, &table));
        assert_eq!(change.key.as_str(), name);
        assert_eq!(change.previous.as_deref(), previous.map(str::as_bytes));
        assert_eq!(change.value.as_deref(), value.map(str::as_bytes));
        let removal = value.is_none().then_some(Removal::Deleted);
        assert_eq!(change.removal, removal);
    };
    expect("a", None, Some("1")).await;
    entries(&first).put("a", &b"2".to_vec()).await.unwrap();
    expect("a", Some("1"), Some("2")).await;
    create(&second, "b", "3").await;
    expect("b", None, Some("3")).await;
    entries(&first).delete("a").await.unwrap();
    expect("a", Some("2"), None).await;
    second.close().await;
    let Some(WatchEvent::Change(hidden)) = watch.next().await else {
        panic!("the owner has left");
    };
    assert_eq!((hidden.key, hidden.value), (key("b"), None));
    assert_eq!(hidden.removal, Some(Removal::OwnerLeft));
    first.close().await;
    assert_eq!(watch.next().await, None);
}

#[tokio::test]
async fn values_larger_than_a_datagram_arrive() {
    let (first, second) = pair_with_sockets().await;
    for (name, bytes) in [("small", 1), ("packet", 1_400), ("large", 64 * 1_024)] {
        let value = vec![7_u8; bytes];
        create(&first, name, value.clone()).await;
        wait_for(name, || read(&second, name).as_ref() == Some(&value)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn sealed_nodes_replicate_and_strangers_stay_out() {
    let with_keys = NodeConfig {
        keyring: Some(keyring(1)),
        ..config()
    };
    let cluster = Cluster::new(1);
    let (first, second) = pair_of(&cluster, with_keys.clone()).await;
    create(&first, "k", "v").await;
    wait_for("the entry", || read(&second, "k").is_some()).await;
    let other_cluster = NodeConfig {
        protocol: Config {
            cluster: "other".to_owned(),
            ..Config::lan()
        },
        ..with_keys
    };
    let other_key = NodeConfig {
        keyring: Some(keyring(2)),
        ..config()
    };
    for (stranger, reason) in [
        (
            config(),
            "the other node has gossip keys and this one has none",
        ),
        (
            other_key,
            "the other node uses a gossip key that this one does not have",
        ),
        (other_cluster, "the other node belongs to another cluster"),
    ] {
        let stranger = cluster.start_node("stranger", stranger).await;
        let stranger = stranger.expect("it starts");
        let refused = stranger.join(&[addr(&first)]).await.unwrap_err();
        assert_eq!(refused.failures[0].reason, reason);
        assert_eq!(stranger.cluster_peers().len(), 1);
        stranger.close().await;
    }
    assert_eq!(first.cluster_peers().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn keys_are_rotated_under_traffic_without_loss() {
    let (old, new) = (keyring(1), keyring(2));
    let line = |ring: &Keyring| ring.primary().to_base64();
    let both = |a: &Keyring, b: &Keyring| {
        Keyring::parse(&format!("{}\n{}", line(a), line(b))).expect("two keys")
    };
    let with_keys = NodeConfig {
        keyring: Some(old.clone()),
        ..config()
    };
    let (first, second) = pair(with_keys).await;
    let steps = [both(&old, &new), both(&new, &old), new];
    for (step, ring) in steps.into_iter().enumerate() {
        first.set_keyring(ring.clone()).await.unwrap();
        create(&first, &format!("a{step}"), "v").await;
        create(&second, &format!("b{step}"), "v").await;
        second.set_keyring(ring).await.unwrap();
    }
    wait_for("all entries on both", || {
        entries(&first).len() == 6 && entries(&second).len() == 6
    })
    .await;
}

#[tokio::test]
async fn closing_tells_the_others_and_frees_the_port() {
    let (first, second) = pair_with_sockets().await;
    create(&second, "k", "v").await;
    wait_for("the entry", || read(&first, "k").is_some()).await;
    // A connection that outlasts the node must not keep the port.
    let (id, addr) = (first.id().clone(), first.gossip_addr());
    let _channel = second.open_channel(&Peer { id, addr }).await.unwrap();
    let bound = second.gossip_addr();
    second.close().await;
    wait_for("the entry to go", || read(&first, "k").is_none()).await;
    assert_eq!(first.cluster_peers().len(), 1);
    let again = NodeConfig {
        bind: bound,
        ..config()
    };
    let started = when_port_is_free(async || Node::start(again.clone()).await).await;
    assert_eq!(started.gossip_addr(), bound);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_left_may_join_again() {
    let (first, second) = pair(config()).await;
    second.leave().await.unwrap();
    assert_eq!(second.cluster_peers().len(), 1);
    assert_eq!(second.networks(), []);
    wait_for("the member to go", || first.cluster_peers().len() == 1).await;
    second.join(&[addr(&first)]).await.unwrap();
    wait_for("the member to be back", || first.cluster_peers().len() == 2).await;
    second.join_network(&network()).await.unwrap();
}

#[tokio::test]
async fn the_state_directory_keeps_the_id_and_the_key() {
    let dir = tempfile::tempdir().unwrap();
    let with_state = NodeConfig {
        state_dir: Some(dir.path().to_owned()),
        ..config()
    };
    let first = start(with_state.clone()).await;
    let id = first.id().clone();
    let locked = Node::start(with_state.clone()).await.unwrap_err();
    assert!(locked.to_string().contains("locked"), "{locked}");
    first.close().await;
    let second = start(with_state.clone()).await;
    assert_eq!(second.id(), &id);
    second.close().await;
    let other = NodeConfig {
        node_id: Some(NodeName::new("other").unwrap()),
        ..with_state
    };
    let refused = Node::start(other).await.unwrap_err();
    assert!(matches!(refused, StartError::OtherNode { .. }), "{refused}");
}

#[tokio::test]
async fn plain_gossip_beyond_loopback_is_refused_with_advice() {
    let open = NodeConfig {
        bind: ([0, 0, 0, 0], 0).into(),
        ..config()
    };
    let refused = Node::start(open).await.unwrap_err().to_string();
    assert!(refused.contains("set gossip keys"), "{refused}");
}

#[tokio::test]
async fn a_port_in_use_and_an_impossible_member_are_named() {
    let node = start(config()).await;
    let taken = NodeConfig {
        bind: node.gossip_addr(),
        ..config()
    };
    let refused = Node::start(taken).await.unwrap_err().to_string();
    assert!(refused.contains(&addr(&node)), "{refused}");
    let lost = NodeConfig {
        join: vec!["host:port".to_owned()],
        ..config()
    };
    let refused = Node::start(lost).await.unwrap_err().to_string();
    assert!(refused.contains("host:port"), "{refused}");
    let nobody = node.join(&["127.0.0.1:1".to_owned()]).await.unwrap_err();
    assert!(nobody.to_string().contains("127.0.0.1:1"), "{nobody}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_that_was_far_behind_folds_to_what_readers_see() {
    const KEYS: usize = 80_000;
    const WRITERS: usize = 64;
    let node = start(config()).await;
    node.join_network(&network()).await.unwrap();
    let mut watch = node.watch(WatchFilter::default()).await.unwrap();
    let mut writing = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let node = node.clone();
        writing.spawn(async move {
            for number in (writer..KEYS).step_by(WRITERS) {
                let name = format!("k{number}");
                create(&node, &name, "v").await;
                if number % 5 == 0 {
                    entries(&node).delete(&name).await.unwrap();
                }
            }
        });
    }
    writing.join_all().await;
    // The snapshot after the resync is taken while another hundred entries are written.
    let more = async {
        for number in 0..100 {
            create(&node, &format!("late{number}"), "v").await;
        }
    };
    let count = KEYS - KEYS / 5 + 100;
    let folding = async {
        let (mut seen, mut resyncs) = (BTreeMap::new(), 0);
        while resyncs == 0 || seen.len() < count {
            match watch.next().await.expect("the node is not closed") {
                WatchEvent::Resync => {
                    resyncs += 1;
                    seen.clear();
                }
                WatchEvent::Change(TableChange {
                    key,
                    previous,
                    value,
                    ..
                }) => {
                    let before = match value {
                        Some(value) => seen.insert(key, value),
                        None => seen.remove(&key),
                    };
                    assert_eq!(before, previous);
                }
                other @ (WatchEvent::Lost(_)
                | WatchEvent::MemberUp { .. }
                | WatchEvent::MemberDown { .. }) => panic!("not asked for: {other:?}"),
            }
        }
        (seen, resyncs)
    };
    let both = async { tokio::join!(more, folding) };
    let ((), (seen, resyncs)) = tokio::time::timeout(DEADLINE, both).await.unwrap();
    assert_eq!(resyncs, 1);
    let shown = entries(&node).iter();
    let shown = shown.map(|entry| (entry.key, entry.value.into()));
    assert!(shown.collect::<BTreeMap<_, _>>() == seen);
}

#[tokio::test(start_paused = true)]
async fn a_batch_is_written_in_order_and_each_write_has_its_own_answer() {
    let (first, second) = pair(config()).await;
    let write = |name: &str, action| Write {
        network: network(),
        table: table(),
        key: key(name),
        action,
    };
    let value = |text: &'static str| Bytes::from_static(text.as_bytes());
    let mut writes = vec![
        write("a", WriteAction::Create(value("1"))),
        write("a", WriteAction::Create(value("2"))),
        write("a", WriteAction::Update(value("3"))),
        write("b", WriteAction::Delete),
        write("c", WriteAction::Create(value("4"))),
        write("c", WriteAction::Delete),
    ];
    let many = (0..3_000).map(|n| write(&format!("k{n}"), WriteAction::Create(value("v"))));
    writes.extend(many);
    let results = first.write_batch(writes).await.unwrap();
    let refused: Vec<usize> = (0..results.len())
        .filter(|at| results[*at].is_err())
        .collect();
    assert_eq!((results.len(), refused), (3_006, vec![1, 3]));
    assert_eq!(entries(&first).len(), 3_001);
    wait_for("all of it there", || {
        first.digest(&network()) == second.digest(&network()) && entries(&second).len() == 3_001
    })
    .await;
    assert_eq!(read(&second, "a").as_deref(), Some(&b"3"[..]));
}

#[tokio::test(start_paused = true)]
async fn how_far_a_join_is_can_be_seen_while_it_waits() {
    const ENTRIES: usize = 5_000;
    let cluster = Cluster::new(1);
    let (first, second) = (
        cluster.start_agent("a").await.into_node(),
        cluster.start_agent("b").await.into_node(),
    );
    let (network, table) = (network(), table());
    first.join_network(&network).await.unwrap();
    let writes = (0..ENTRIES).map(|number| Write {
        network: network.clone(),
        table: table.clone(),
        key: key(&format!("k{number}")),
        action: WriteAction::Create(Bytes::from_static(&[7; 64])),
    });
    let results = first.write_batch(writes.collect()).await.unwrap();
    assert!(results.iter().all(Result::is_ok));
    assert_eq!(second.join_progress(&network).await, None);
    wait_for("the attachment", || second.peers(&network).len() == 1).await;
    let join = second.join_network(&network);
    tokio::pin!(join);
    let mut seen = Vec::new();
    loop {
        tokio::select! {
            joined = &mut join => break joined.unwrap(),
            progress = second.join_progress(&network) => seen.extend(progress),
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(seen.is_sorted_by_key(|progress| progress.records));
    let under_way = seen.iter().filter(|progress| !progress.is_done);
    assert!(under_way.count() > 0, "it was seen on its way: {seen:?}");
    wait_for("all entries", || {
        first.digest(&network) == second.digest(&network)
    })
    .await;
    // The records are there before the sync says that these are all.
    let done = async {
        loop {
            let progress = second.join_progress(&network).await.expect("it syncs");
            if progress.is_done {
                return progress;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let done = tokio::time::timeout(DEADLINE, done)
        .await
        .expect("the sync ends");
    assert!(done.records >= ENTRIES as u64, "{done:?}");
}

#[tokio::test(start_paused = true)]
async fn a_check_names_what_stays_different() {
    let hour = Duration::from_secs(3_600);
    let protocol = Config {
        digest_delay: hour,
        digest_period: hour,
        push_queue_max: 1,
        feed_from: usize::MAX,
        ..Config::lan()
    };
    let (first, second) = pair(NodeConfig {
        protocol,
        ..config()
    })
    .await;
    wait_for("the attachments", || first.peers(&network()).len() == 2).await;
    create(&first, "small", "v").await;
    wait_for("the entry", || entries(&second).len() == 1).await;
    let checked = second
        .check(&network(), None, DEADLINE)
        .await
        .expect("attached");
    assert_eq!(checked.len(), 1);
    assert_eq!(checked[0].peer.id, *first.id());
    assert_eq!(checked[0].outcome, CheckOutcome::Equal);
    // One or two are pushed; further ones are left to digests, which do not come.
    let mut round = 0;
    let differences = loop {
        round += 1;
        let writes = ["a", "b", "c", "d"].map(|name| Write {
            network: network(),
            table: table(),
            key: key(&format!("{name}{round}")),
            action: WriteAction::Create("v".into()),
        });
        let written = first.write_batch(writes.to_vec()).await;
        assert!(written.expect("it is open").iter().all(Result::is_ok));
        let checked = second
            .check(&network(), None, DEADLINE)
            .await
            .expect("attached");
        // The first syncs of the two may still have been under way.
        match &checked[0].outcome {
            CheckOutcome::Differs { differences, .. } => break differences.clone(),
            CheckOutcome::Equal if round < 100 => {}
            outcome @ (CheckOutcome::Equal | CheckOutcome::Failed { .. }) => panic!("{outcome:?}"),
        }
    };
    for difference in differences {
        let name = difference.key.as_str();
        assert!(["a", "b", "c", "d"].contains(&&name[..1]), "{name}");
        assert_eq!(difference.here, None);
        let there = difference.there.as_ref().expect("the first holds it");
        assert_eq!(there.owner, *first.id());
    }
    let other = NetworkId::new("other").expect("a valid name");
    let refused = second.check(&other, None, DEADLINE).await.unwrap_err();
    assert_eq!(refused, CheckError::NotAttached { network: other });
}

/// A write that is allowed as often as one likes.
fn put(name: &str) -> Write {
    Write {
        network: network(),
        table: table(),
        key: key(name),
        action: WriteAction::Put(Bytes::from_static(b"value")),
    }
}

#[tokio::test(start_paused = true)]
async fn write_is_refused_by_a_closed_node() {
    let node = Cluster::new(1).start_agent("a").await.into_node();
    node.join_network(&network()).await.expect("not joined yet");
    node.close().await;
    assert_eq!(node.perform(put("late")).await, Err(WriteError::Closed));
    assert_eq!(read(&node, "late"), None);
}

#[tokio::test(start_paused = true)]
async fn who_writes_without_end_lets_others_run() {
    let node = Cluster::new(1).start_agent("a").await.into_node();
    node.join_network(&network()).await.expect("not joined yet");
    let turns = Arc::new(AtomicUsize::new(0));
    let other = tokio::spawn({
        let turns = Arc::clone(&turns);
        async move {
            loop {
                turns.fetch_add(1, Ordering::Relaxed);
                tokio::task::yield_now().await;
            }
        }
    });
    for number in 0..1_000 {
        let written = node.perform(put(&number.to_string())).await;
        written.expect("this node is attached");
    }
    other.abort();
    assert!(turns.load(Ordering::Relaxed) > 1);
    node.close().await;
}
