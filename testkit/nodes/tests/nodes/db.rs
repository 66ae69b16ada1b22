//! The typed API, on nodes with real sockets on loopback.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use networkdb::internal::Config;
use networkdb::internal::engine::{ConsentError, Decision};
use networkdb::{
    BoxError, Builder, Change, Codec, Db, Key, Network, NetworkError, Raw, ReadError, Removal,
    SeenError, StartError, Table, TableOptions, Watch, WriteError,
};

use super::node::{DEADLINE, wait_for};

async fn start(builder: Builder) -> Db {
    builder.start().await.expect("the node starts")
}

async fn attach(db: &Db) -> Network {
    db.network("net").await.expect("a valid name")
}

fn numbers(network: &Network) -> Table<u32> {
    network.table("t").expect("a valid name")
}

/// Starts nodes that are attached to one network.
async fn nodes<const N: usize>() -> [(Db, Network); N] {
    let mut nodes = Vec::new();
    let mut seeds = Vec::new();
    for _ in 0..N {
        let db = start(Db::builder().seeds(&seeds)).await;
        seeds.push(db.addr());
        let network = attach(&db).await;
        nodes.push((db, network));
    }
    for (_, network) in &nodes {
        wait_for("all members", || network.members().len() == N).await;
    }
    nodes.try_into().expect("as many as were started")
}

/// Starts a node without seeds and attaches it to a network.
async fn node() -> (Db, Network) {
    let [node] = nodes().await;
    node
}

fn value<C: Codec>(table: &Table<C>, key: &str) -> Option<C::Value> {
    let entry = table.get(key).expect("a value of this type");
    entry.map(|entry| entry.value)
}

async fn within<T>(waited: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, waited)
        .await
        .expect("in time")
}

async fn next<C: Codec>(watch: &mut Watch<C>) -> Change<C::Value> {
    within(watch.next()).await.expect("the node runs")
}

/// Returns key and value of the next change, which is no removal.
async fn next_put<C: Codec>(watch: &mut Watch<C>) -> (String, C::Value) {
    match next(watch).await {
        Change::Put(entry) => (entry.key.to_string(), entry.value),
        Change::Removed { key, reason, .. } => panic!("{key} was removed: {reason:?}"),
        _ => panic!("an unknown change"),
    }
}

/// Returns key and reason of the next change, which is a removal.
async fn next_removed<C: Codec>(watch: &mut Watch<C>) -> (String, Removal) {
    match next(watch).await {
        Change::Removed { key, reason, .. } => (key.to_string(), reason),
        Change::Put(entry) => panic!("{} was written", entry.key),
        _ => panic!("an unknown change"),
    }
}

#[tokio::test]
async fn entries_of_all_nodes_are_complete_on_return() {
    let [(first, _), (_, network)] = nodes().await;
    let table = numbers(&network);
    for number in 0..1_000 {
        table.put(&number.to_string(), &number).await.unwrap();
    }
    let third = Db::builder().seeds([first.addr()]).start().await.unwrap();
    let network = third.network("net").await.unwrap();
    let table = numbers(&network);
    let mut numbers: Vec<u32> = table.iter().map(|entry| entry.value).collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(0..1_000));
}

#[tokio::test]
async fn write_is_readable_at_once_here_and_soon_on_other_nodes() {
    let [(first_db, first), (_, second)] = nodes().await;
    let (here, there) = (
        first.table::<String>("t").unwrap(),
        second.table::<String>("t").unwrap(),
    );
    assert_eq!(value(&here, "k"), None);
    let created = here.put("k", &"v".to_owned()).await.unwrap();
    assert!(created.is_new);
    assert_eq!(value(&here, "k").as_deref(), Some("v"));
    wait_for("the entry", || value(&there, "k").is_some()).await;
    let entry = there.get("k").unwrap().unwrap();
    assert_eq!((&entry.key, &entry.owner), (&key("k"), first_db.id()));
    assert_eq!(entry.version(), created.version());
    // An equal value is written too.
    let again = here.put("k", &"v".to_owned()).await.unwrap();
    assert!(!again.is_new);
    assert_ne!(again.version(), created.version());
    let version = || there.get("k").unwrap().map(|entry| entry.version());
    wait_for("the second write", || version() == Some(again.version())).await;
    there.delete("k").await.unwrap();
    wait_for("the delete", || value(&here, "k").is_none()).await;
    assert!(here.put("k", &"new".to_owned()).await.unwrap().is_new);
    wait_for("the new entry", || value(&there, "k").is_some()).await;
}

fn key(name: &str) -> Key {
    Key::new(name).expect("a valid name")
}

#[tokio::test]
async fn writer_can_wait_until_other_nodes_have_a_write() {
    let [(db, first), (_, second), _third] = nodes().await;
    let written = numbers(&first).put("k", &1).await.unwrap();
    written.seen_by_all(DEADLINE).await.unwrap();
    assert_eq!(value(&numbers(&second), "k"), Some(1));
    written.seen_by(2, DEADLINE).await.unwrap();
    let refused = written.seen_by(3, Duration::from_millis(10)).await;
    assert!(matches!(refused, Err(SeenError::Timeout { seen: 2, missing }) if missing.is_empty()));
    first.leave().await.unwrap();
    let refused = written.seen_by_all(DEADLINE).await;
    assert!(matches!(refused, Err(SeenError::NotAttached { .. })));
    db.close().await;
    let refused = written.seen_by_all(DEADLINE).await;
    assert_eq!(refused, Err(SeenError::Closed));
}

#[tokio::test]
async fn entry_that_needs_consent_is_created_if_no_node_rejects_it() {
    let [(db, first), (other, second)] = nodes().await;
    let tables = [&first, &second].map(numbers);
    for table in &tables {
        let set = table.set_consent_rule(|new, others| {
            match others.iter().find(|other| other.value == new.value) {
                Some(other) => Decision::Reject(format!("{} has it", other.key)),
                None => Decision::Accept(new.key.to_string().into_bytes()),
            }
        });
        set.await.unwrap();
    }
    let answers = tables[0].create_with_consent("a", &1).await.unwrap();
    assert_eq!(
        answers,
        BTreeMap::from([(other.id().clone(), b"a".to_vec())])
    );
    let refused = tables[1].create_with_consent("b", &1).await.unwrap_err();
    assert!(matches!(&refused, ConsentError::Rejected { reason, .. } if reason == "a has it"));
    tables[1].create_with_consent("b", &2).await.unwrap();
    assert_eq!(value(&tables[0], "b"), Some(2));
    let refused = tables[1].create_with_consent("b", &3).await.unwrap_err();
    assert!(matches!(
        refused,
        ConsentError::Write(WriteError::Exists { .. })
    ));
    db.close().await;
    let refused = tables[0].create_with_consent("c", &3).await.unwrap_err();
    assert_eq!(refused, ConsentError::Write(WriteError::Closed));
}

#[tokio::test]
async fn conditional_writes_refuse_an_entry_that_has_changed() {
    let (_, network) = node().await;
    let table = numbers(&network);
    table.create("k", &1).await.unwrap();
    let refused = table.create("k", &2).await;
    assert!(matches!(refused, Err(WriteError::Exists { .. })));
    let first = table.get("k").unwrap().unwrap();
    table.update_if(&first, &2).await.unwrap();
    let refused = table.update_if(&first, &3).await;
    assert!(matches!(refused, Err(WriteError::Changed { .. })));
    let refused = table.delete_if(&first).await;
    assert!(matches!(refused, Err(WriteError::Changed { .. })));
    let second = table.get("k").unwrap().unwrap();
    assert_eq!(second.value, 2);
    table.delete_if(&second).await.unwrap();
    let refused = table.update_if(&second, &3).await;
    assert!(matches!(refused, Err(WriteError::Missing { .. })));
    let refused = table.delete("k").await;
    assert!(matches!(refused, Err(WriteError::Missing { .. })));
}

#[tokio::test]
async fn prefix_selects_the_keys_that_begin_with_it() {
    let (_, network) = node().await;
    let table = numbers(&network);
    let keys = ["a", "a/", "a/1", "a/2", "ab", "b/a/"];
    for (number, key) in (0..).zip(keys) {
        table.put(key, &number).await.unwrap();
    }
    let mirror = table.mirror("a").await.unwrap();
    for (prefix, expected) in [
        ("", &keys[..]),
        ("a/", &["a/", "a/1", "a/2"]),
        ("a/2", &["a/2"]),
        ("a/2/", &[]),
        ("c", &[]),
    ] {
        let found: BTreeMap<Key, u32> = table
            .prefix(prefix)
            .map(|entry| (entry.key, entry.value))
            .collect();
        assert!(found.keys().map(Key::as_str).eq(expected.iter().copied()));
        if prefix.starts_with('a') {
            let mirrored = mirror.prefix(prefix).into_iter();
            assert!(
                mirrored
                    .map(|entry| (entry.key.clone(), entry.value))
                    .eq(found)
            );
        }
    }
    assert_eq!(mirror.current().len(), 5);
}

#[tokio::test]
async fn invalid_names_are_refused_and_have_no_entry() {
    let (db, network) = node().await;
    let table = numbers(&network);
    assert_eq!(value(&table, ""), None);
    let long = "x".repeat(300);
    let refused = table.put(&long, &1).await.unwrap_err();
    assert_eq!(
        refused.to_string(),
        "key is 300 bytes long, the limit is 255"
    );
    let refused = db.network("").await.unwrap_err();
    assert!(matches!(refused, NetworkError::Name(_)), "{refused}");
    assert!(network.table::<u32>("").is_err());
    let refused = Db::builder().node_id("").start().await.unwrap_err();
    assert!(matches!(refused, StartError::Name(_)), "{refused}");
}

/// A codec that refuses the value `0` in both directions.
#[derive(Debug)]
enum NotZero {}

impl Codec for NotZero {
    type Value = u8;

    fn encode(value: &u8) -> Result<Vec<u8>, BoxError> {
        match value {
            0 => Err("zero".into()),
            value => Ok(vec![*value]),
        }
    }

    fn decode(bytes: &[u8]) -> Result<u8, BoxError> {
        match bytes {
            [value] if *value > 0 => Ok(*value),
            _ => Err("zero".into()),
        }
    }
}

#[tokio::test]
async fn value_that_cannot_be_decoded_stops_no_reader() {
    let (_, network) = node().await;
    let (numbers, raw) = (
        network.table::<NotZero>("t").unwrap(),
        network.table::<Raw>("t").unwrap(),
    );
    let refused = numbers.put("a", &0).await.unwrap_err();
    assert_eq!(refused.to_string(), "cannot encode the value: zero");
    numbers.put("a", &1).await.unwrap();
    numbers.put("b", &2).await.unwrap();
    let mut watch = numbers.watch("").await.unwrap();
    let mut mirror = numbers.mirror("").await.unwrap();
    let existing = [next_put(&mut watch).await, next_put(&mut watch).await];
    assert_eq!(BTreeMap::from(existing).len(), 2);

    raw.put("a", &vec![0]).await.unwrap();
    let error = numbers.get("a").unwrap_err();
    assert!(matches!(error, ReadError::Decode { .. }), "{error}");
    assert!(numbers.iter().map(|entry| entry.value).eq([2]));
    let removed = next_removed(&mut watch).await;
    assert_eq!(removed, ("a".to_owned(), Removal::Unreadable));
    within(mirror.changed()).await.unwrap();
    assert!(mirror.current().keys().eq([&key("b")]));

    // The delete of an entry that the watcher does not have is no change for it.
    raw.delete("a").await.unwrap();
    numbers.put("a", &3).await.unwrap();
    assert_eq!(next_put(&mut watch).await, ("a".to_owned(), 3));
    within(mirror.changed()).await.unwrap();
    while mirror.current().len() < 2 {
        within(mirror.changed()).await.unwrap();
    }
}

#[tokio::test]
async fn only_owned_entries_end_with_their_writer() {
    let [(_, first), (second_db, second)] = nodes().await;
    let options = TableOptions::default().cluster_owned();
    let lasting = second.table_with::<u32>("t", options).unwrap();
    lasting.put("kept", &1).await.unwrap();
    numbers(&second).put("owned", &2).await.unwrap();
    let table = numbers(&first);
    wait_for("both entries", || table.len() == 2).await;
    let mut watch = table.watch("owned").await.unwrap();
    assert_eq!(next_put(&mut watch).await, ("owned".to_owned(), 2));
    second_db.close().await;
    let removed = next_removed(&mut watch).await;
    assert_eq!(removed, ("owned".to_owned(), Removal::OwnerLeft));
    assert_eq!(value(&table, "kept"), Some(1));
}

#[tokio::test]
async fn watch_reports_existing_entries_and_then_each_change_below_its_prefix() {
    let [(_, first), (second_db, second)] = nodes().await;
    let (here, there) = (numbers(&first), numbers(&second));
    here.put("a/1", &1).await.unwrap();
    here.put("b", &1).await.unwrap();
    let mut watch = here.watch("a/").await.unwrap();
    assert_eq!(next_put(&mut watch).await, ("a/1".to_owned(), 1));
    here.put("b", &2).await.unwrap();
    here.put("a/1", &2).await.unwrap();
    here.put("a/1", &2).await.unwrap();
    here.delete("a/1").await.unwrap();
    assert_eq!(next_put(&mut watch).await, ("a/1".to_owned(), 2));
    assert_eq!(next_put(&mut watch).await, ("a/1".to_owned(), 2));
    let deleted = next_removed(&mut watch).await;
    assert_eq!(deleted, ("a/1".to_owned(), Removal::Deleted));

    there.put("a/2", &3).await.unwrap();
    assert_eq!(next_put(&mut watch).await, ("a/2".to_owned(), 3));
    here.put_for("a/3", &4, Duration::from_millis(1))
        .await
        .unwrap();
    assert_eq!(next_put(&mut watch).await, ("a/3".to_owned(), 4));
    let expired = next_removed(&mut watch).await;
    assert_eq!(expired, ("a/3".to_owned(), Removal::Expired));
    second_db.close().await;
    let Change::Removed { owner, reason, .. } = next(&mut watch).await else {
        panic!("the owner has left");
    };
    assert_eq!((&owner, reason), (second_db.id(), Removal::OwnerLeft));
}

#[tokio::test]
async fn watch_is_a_stream_and_loses_nothing_when_it_is_cancelled() {
    let (_, network) = node().await;
    let table = numbers(&network);
    let mut watch = table.watch("").await.unwrap();
    for number in 0..100 {
        let cancelled = tokio::time::timeout(Duration::ZERO, watch.next());
        assert!(cancelled.await.is_err(), "nothing was written");
        table.put("k", &number).await.unwrap();
        let next = std::future::poll_fn(|context| {
            futures_core::Stream::poll_next(Pin::new(&mut watch), context)
        });
        let Some(Change::Put(entry)) = within(next).await else {
            panic!("the entry was written");
        };
        assert_eq!(entry.value, number);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_add_up_to_the_table_after_a_watcher_was_far_behind() {
    const OLD: u32 = 1_000;
    const NEW: u32 = 70_000;
    let (_, network) = node().await;
    let table = numbers(&network);
    for number in 0..OLD {
        table.put(&format!("old{number}"), &number).await.unwrap();
    }
    let mut watch = table.watch("").await.unwrap();
    let mut reported = BTreeMap::new();
    for _ in 0..OLD {
        let (key, value) = next_put(&mut watch).await;
        reported.insert(key, value);
    }
    assert_eq!(reported.len(), OLD as usize);
    // More changes than the node keeps for a watcher.
    for number in 0..NEW {
        table.put(&format!("new{number}"), &number).await.unwrap();
    }
    for number in (0..OLD).step_by(2) {
        table.delete(&format!("old{number}")).await.unwrap();
    }
    table.put("old1", &7).await.unwrap();
    let expected = (OLD / 2 + NEW) as usize;
    let (mut puts, mut removals) = (0, 0);
    while reported.len() != expected || removals < OLD / 2 {
        match next(&mut watch).await {
            Change::Put(entry) => {
                puts += 1;
                reported.insert(entry.key.to_string(), entry.value);
            }
            Change::Removed { key, reason, .. } => {
                removals += 1;
                assert_eq!(reason, Removal::Deleted);
                assert!(reported.remove(key.as_str()).is_some(), "{key}");
            }
            _ => panic!("an unknown change"),
        }
    }
    let shown = table
        .iter()
        .map(|entry| (entry.key.to_string(), entry.value));
    assert_eq!(shown.collect::<BTreeMap<_, _>>(), reported);
    // Entries that did not change are not reported again.
    assert_eq!(puts, NEW + 1);
}

#[tokio::test]
async fn watch_says_when_it_has_reported_the_existing_entries_of_a_large_table() {
    let (db, network) = node().await;
    let table = numbers(&network);
    for number in 0..12_000 {
        table.put(&number.to_string(), &number).await.unwrap();
    }
    let key = |change| {
        let Change::Put(entry) = change else {
            panic!("{change:?}");
        };
        String::from(entry.key)
    };
    let (mut some, mut existing) = (table.watch("1").await.unwrap(), Vec::new());
    while let Some(change) = within(some.next_existing()).await.unwrap() {
        existing.push(key(change));
    }
    assert_eq!(existing.len(), 3_111);
    assert!(
        table
            .prefix("1")
            .map(|it| String::from(it.key))
            .eq(existing)
    );

    let mut one = table.watch_key("1").await.unwrap();
    assert_eq!(one.next_existing().await.unwrap().map(key).unwrap(), "1");
    for key in ["2", "10", "1"] {
        table.put(key, &0).await.unwrap();
    }
    assert_eq!(one.next_existing().await, Ok(None));
    assert_eq!(within(one.next()).await.map(key).unwrap(), "1");
    assert_eq!(some.next_existing().await, Ok(None));
    assert_eq!(within(some.next()).await.map(key).unwrap(), "10");

    let mut unfinished = table.watch("").await.unwrap();
    db.close().await;
    while let Ok(change) = unfinished.next_existing().await {
        assert!(change.is_some(), "most entries were not reported");
    }
}

#[tokio::test]
async fn mirror_is_complete_at_once_and_follows_the_table() {
    let [(_, first), (second_db, second)] = nodes().await;
    let (here, there) = (numbers(&first), numbers(&second));
    for number in 0..2_000 {
        here.put(&number.to_string(), &number).await.unwrap();
    }
    let mut mirror = here.mirror("").await.unwrap();
    let before = mirror.current();
    assert_eq!(before.len(), 2_000);
    there.put("new", &7).await.unwrap();
    here.delete("0").await.unwrap();
    while mirror.current().len() != 2_000 || !mirror.current().contains_key("new") {
        within(mirror.changed()).await.unwrap();
    }
    assert!(before.contains_key("0"), "a copy does not change");
    assert!(!mirror.current().contains_key("0"));
    second_db.close().await;
    while mirror.current().contains_key("new") {
        within(mirror.changed()).await.unwrap();
    }
}

#[tokio::test]
async fn tables_work_again_after_leaving_and_attaching_again() {
    let [(db, first), (_, second)] = nodes().await;
    let table = numbers(&first);
    let mut watch = table.watch("").await.unwrap();
    let theirs = numbers(&second);
    theirs.put("theirs", &1).await.unwrap();
    assert_eq!(next_put(&mut watch).await, ("theirs".to_owned(), 1));
    first.leave().await.unwrap();
    let removed = next_removed(&mut watch).await;
    assert_eq!(removed, ("theirs".to_owned(), Removal::Detached));
    assert!(db.attached("net").is_none());
    assert!(matches!(
        table.get("theirs"),
        Err(ReadError::NotAttached { .. })
    ));
    assert_eq!(table.iter().count(), 0);
    let refused = table.put("mine", &2).await;
    assert!(matches!(refused, Err(WriteError::NotAttached { .. })));

    db.network("net").await.unwrap();
    assert!(db.attached("net").is_some());
    assert_eq!(value(&table, "theirs"), Some(1));
    assert_eq!(next_put(&mut watch).await, ("theirs".to_owned(), 1));
    table.put("mine", &2).await.unwrap();
    assert_eq!(next_put(&mut watch).await, ("mine".to_owned(), 2));
}

#[tokio::test]
async fn node_stops_when_only_a_watch_and_a_mirror_are_left() {
    let [(first, network), (_, other)] = nodes().await;
    let table = numbers(&network);
    table.put("k", &1).await.unwrap();
    let mut watch = table.watch("").await.unwrap();
    let mut mirror = table.mirror("").await.unwrap();
    assert_eq!(next_put(&mut watch).await, ("k".to_owned(), 1));
    drop((first, network));
    // The table alone keeps the node running.
    table.put("k", &2).await.unwrap();
    assert_eq!(next_put(&mut watch).await, ("k".to_owned(), 2));
    drop(table);
    while within(watch.next()).await.is_some() {}
    while within(mirror.changed()).await.is_ok() {}
    assert_eq!(mirror.current().len(), 0);
    wait_for("the member to go", || other.members().len() == 1).await;
}

#[tokio::test]
async fn members_are_sorted_and_the_first_is_the_leader_hint() {
    let first = Db::builder().node_id("b").start().await.unwrap();
    let second = Db::builder().node_id("a").seeds([first.addr()]);
    let second = second.start().await.unwrap();
    let here = first.network("net").await.unwrap();
    assert_eq!(here.leader_hint().as_ref(), Some(first.id()));
    let there = second.network("net").await.unwrap();
    for network in [&here, &there] {
        wait_for("both members", || network.members().len() == 2).await;
        assert_eq!(network.members(), [second.id().clone(), first.id().clone()]);
        assert_eq!(network.leader_hint().as_ref(), Some(second.id()));
    }
    second.close().await;
    wait_for("the member to go", || here.members().len() == 1).await;
    assert_eq!(here.leader_hint().as_ref(), Some(first.id()));
}

#[tokio::test]
async fn start_waits_for_a_seed_unless_it_is_told_otherwise() {
    // A port that is bound without listening refuses connections.
    let closed = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let nobody = closed.local_addr().unwrap();
    let limit = Duration::from_millis(300);
    let alone = Db::builder().seeds([nobody]).join_timeout(limit);
    let refused = alone.clone().start().await.unwrap_err();
    assert!(matches!(refused, StartError::NoSeed { .. }), "{refused}");
    assert!(
        refused.to_string().contains(&nobody.to_string()),
        "{refused}"
    );
    let started = alone.join_in_background().start().await.unwrap();
    assert!(started.readiness().is_err());
}

#[tokio::test]
async fn nodes_of_different_clusters_refuse_each_other() {
    let first = Db::builder().start().await.unwrap();
    let limit = Duration::from_millis(300);
    let other = Db::builder().cluster("other").seeds([first.addr()]);
    let refused = other.join_timeout(limit).start().await.unwrap_err();
    assert!(refused.to_string().contains("another cluster"), "{refused}");
}

/// A node with a state directory, on a runtime of its own.
///
/// Dropping the runtime is a crash: the tasks of the node end without a message to other nodes.
struct Crashing {
    runtime: tokio::runtime::Runtime,
    /// Without handles, the node would leave the cluster.
    _handles: (Db, Table<u32>),
}

fn runtime() -> tokio::runtime::Runtime {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_all().build();
    runtime.expect("one thread")
}

/// Starts a node that resumes its state, and returns one of its tables.
async fn resume(dir: &Path, seed: SocketAddr) -> (Db, Table<u32>) {
    let builder = Db::builder().protocol(Config::fast()).state_dir(dir);
    let db = start(builder.seeds([seed])).await;
    let table = numbers(&attach(&db).await);
    (db, table)
}

impl Crashing {
    fn start(dir: &Path, seed: SocketAddr, write: impl AsyncFnOnce(&Table<u32>)) -> Self {
        let runtime = runtime();
        let handles = runtime.block_on(async {
            let (db, table) = resume(dir, seed).await;
            write(&table).await;
            (db, table)
        });
        Self {
            runtime,
            _handles: handles,
        }
    }

    fn crash(self) {
        drop(self.runtime);
    }
}

/// Starts a node that does not crash, on another runtime than the one that does.
async fn stable() -> (Db, Table<u32>) {
    let db = start(Db::builder().protocol(Config::fast())).await;
    let table = numbers(&attach(&db).await);
    (db, table)
}

#[test]
fn entries_of_a_crashed_node_are_removed_and_return_with_it() {
    let (dir, runtime) = (tempfile::tempdir().unwrap(), runtime());
    let (db, there) = runtime.block_on(stable());
    let node = Crashing::start(dir.path(), db.addr(), async |table| {
        table.put("k", &1).await.unwrap();
        wait_for("the entry", || value(&there, "k").is_some()).await;
    });
    let mut watch = runtime.block_on(there.watch("")).unwrap();
    node.crash();
    runtime.block_on(async {
        assert_eq!(next_put(&mut watch).await, ("k".to_owned(), 1));
        let removed = next_removed(&mut watch).await;
        assert_eq!(removed, ("k".to_owned(), Removal::OwnerFailed));
        assert_eq!(value(&there, "k"), None);
        let _resumed = resume(dir.path(), db.addr()).await;
        assert_eq!(next_put(&mut watch).await, ("k".to_owned(), 1));
    });
}

#[test]
fn time_to_live_survives_a_crash_and_a_restart() {
    let (dir, runtime) = (tempfile::tempdir().unwrap(), runtime());
    let (db, there) = runtime.block_on(stable());
    let node = Crashing::start(dir.path(), db.addr(), async |table| {
        table.put("kept", &1).await.unwrap();
        let ttl = Duration::from_secs(2);
        table.put_for("limited", &2, ttl).await.unwrap();
        wait_for("both entries", || there.iter().count() == 2).await;
    });
    let mut watch = runtime.block_on(there.watch("")).unwrap();
    node.crash();
    runtime.block_on(async {
        let (_db, here) = resume(dir.path(), db.addr()).await;
        loop {
            if let Change::Removed { key, reason, .. } = next(&mut watch).await
                && (key.as_str(), reason) == ("limited", Removal::Expired)
            {
                break;
            }
        }
        wait_for("the end of the entry", || value(&here, "limited").is_none()).await;
        for table in [&here, &there] {
            wait_for("the other entry", || value(table, "kept") == Some(1)).await;
        }
    });
}

/// A program may keep a pending call in a struct that it shares between threads.
#[tokio::test]
async fn pending_calls_are_send_and_sync() -> Result<(), BoxError> {
    fn shared<F: Send + Sync>(future: F) -> F {
        future
    }
    let db = Db::builder().start().await?;
    let table = shared(db.network("app")).await?.table::<bool>("flags")?;
    shared(table.put("dark", &true)).await?;
    assert!(table.get("dark")?.is_some_and(|it| it.value));
    shared(db.close()).await;
    Ok(())
}
