//! The features of the library's tables in /v1: expiry, options, watches of some keys, deletes by prefix, and waits.

use diagnostic::Method;
use networkdb::internal::{Node, NodeConfig};
use networkdb::{NetworkId, Raw, TableName, TableOptions};
use serde_json::{Value, json};

use super::v1_load::{Events, Rig, TABLE};

impl Rig {
    /// Sends a request for a path below the table. Returns the status and the body.
    async fn ask(&self, method: &str, path: &str, body: &Value) -> (u16, Value) {
        let answer = self.send(method, &format!("{TABLE}/{path}"), body).await;
        let body = serde_json::from_slice(&answer.body).unwrap_or_default();
        (answer.status, body)
    }

    async fn put(&self, key: &str) -> (u16, Value) {
        let path = format!("entries/{key}");
        self.ask("PUT", &path, &json!({"value": "dg=="})).await
    }

    async fn delete(&self, path: &str) -> (u16, Value) {
        self.ask("DELETE", path, &Value::Null).await
    }

    async fn keys(&self) -> Vec<Value> {
        let page = self.get(&format!("{TABLE}/entries?limit=1000")).await;
        let entries = page["entries"].as_array().expect("a list");
        entries.iter().map(|it| it["key"].clone()).collect()
    }

    /// Opens a watch of the table, and skips its snapshot.
    async fn follow(&self, query: &str) -> Events {
        let (status, mut events) = self.watch(&format!("{TABLE}/watch{query}"), None).await;
        assert_eq!(status, 200);
        events.until("synced").await;
        events
    }

    /// Starts a second node in the network.
    async fn peer(&self) -> Node {
        let config = NodeConfig {
            bind: ([127, 0, 0, 1], 0).into(),
            ..NodeConfig::default()
        };
        let peer = Node::start(config).await.expect("the node starts");
        let seeds = [self.db.gossip_addr().to_string()];
        peer.join(&seeds).await.expect("the seed is up");
        peer.join_network(&net()).await.expect("it is new");
        let written = table(&peer, TableOptions::default());
        let written = written.put("hello", &vec![]).await.expect("it is attached");
        let seen = written.seen_by(1, std::time::Duration::from_secs(30));
        seen.await.expect("both know each other");
        peer
    }
}

fn net() -> NetworkId {
    NetworkId::new("net").expect("a name")
}

fn table(node: &Node, options: TableOptions) -> networkdb::Table<Raw> {
    let name = TableName::with_options("t", options).expect("a name");
    node.typed_table(&net(), &name)
}

#[tokio::test]
async fn every_kind_of_write_can_expire() {
    let rig = Rig::start().await;
    let mut events = rig.follow("").await;
    rig.put("stays?ttl=1h").await;
    rig.put("renewed?ttl=1h").await;
    let version = rig.put("matched").await.1["version"].clone();
    for key in ["owned?ttl=0.05", "lasting?ttl=50ms&lasting"] {
        assert_eq!(rig.put(key).await.0, 201);
    }
    let writes = json!({"writes": [
        {"op": "create", "key": "created", "value": "", "ttl": 0.05},
        {"op": "update", "key": "renewed", "value": "", "ttl": "50ms"},
        {"op": "update", "key": "matched", "value": "", "ttl": 0.05, "version": version},
        {"op": "create", "key": "stays", "value": "", "ttl": 0.001},
        {"op": "delete", "key": "stays", "ttl": 1},
    ]});
    let results = rig.ask("POST", "batch", &writes).await.1;
    let statuses = [0, 1, 2, 3, 4].map(|it| &results["results"][it]["status"]);
    assert_eq!(statuses, [201, 200, 200, 409, 422]);
    for _ in 0..5 {
        assert_eq!(events.until("delete").await.1.data["reason"], "expired");
    }
    assert_eq!(rig.keys().await, ["stays"]);
}

#[tokio::test]
async fn invalid_options_change_nothing() {
    let rig = Rig::start().await;
    rig.put("k").await;
    for query in [
        "ttl=0",
        "ttl=",
        "ttl=-1",
        "ttl=soon",
        "ttl=3651d",
        "ttl=18446744073709551615s1000ms",
        "seen_by=0",
        "seen_by=most",
        "timeout=1",
        "seen_by=1&timeout=51",
        "table_option=lasting",
        "table_option=stored&lasting",
    ] {
        assert_eq!(rig.put(&format!("new?{query}")).await.0, 400, "{query}");
    }
    for query in [
        "",
        "?prefix=",
        "?all=false",
        "?prefix=k&all",
        "/k?prefix",
        "?prefix=%E9",
    ] {
        let status = rig.delete(&format!("entries{query}")).await.0;
        assert_eq!(status, 400, "{query}");
    }
    assert_eq!(rig.delete("entries/").await.0, 404);
    let both = format!("{TABLE}/watch?key=k&prefix=k");
    assert_eq!(rig.watch(&both, None).await.0, 400);
    assert_eq!(rig.keys().await, ["k"]);
}

#[tokio::test]
async fn write_reaches_a_table_of_the_library_with_any_options() {
    let rig = Rig::start().await;
    let plain = TableOptions::default();
    let all = [
        ("table_option=cluster-owned", plain.cluster_owned()),
        ("table_option=stored", plain.stored()),
        ("lasting", plain.stored().cluster_owned()),
        ("lasting=false", plain),
    ];
    for (query, chosen) in all {
        rig.put(&format!("k?{query}")).await;
        for (_, options) in all {
            let entry = table(&rig.db, options).get("k").unwrap();
            assert_eq!(entry.is_some(), options == chosen, "{query}: {options:?}");
        }
    }
}

#[tokio::test]
async fn watch_selects_a_key_or_a_prefix_and_resumes_only_for_it() {
    let rig = Rig::start().await;
    let keys = ["a", "a/1", "b", "a/2"];
    for key in keys {
        rig.put(key).await;
    }
    for (query, selected) in [("key=a", &["a"][..]), ("prefix=a/", &["a/1", "a/2"])] {
        let target = format!("{TABLE}/watch?{query}");
        let (snapshot, synced) = rig.watch(&target, None).await.1.until("synced").await;
        let mut found = Vec::from_iter(snapshot.iter().filter_map(|it| it.data["key"].as_str()));
        found.sort_unstable();
        assert_eq!(found, selected);
        for key in keys.iter().chain(&keys) {
            rig.put(key).await;
        }
        let mut events = rig.watch(&target, synced.id.as_deref()).await.1;
        for key in selected.iter().chain(selected) {
            assert_eq!(events.next().await.unwrap().data["key"], *key);
        }
        let other = format!("{TABLE}/watch?key=b");
        let mut events = rig.watch(&other, synced.id.as_deref()).await.1;
        assert_eq!(events.next().await.unwrap().name, "resync");
    }
}

#[tokio::test]
async fn event_has_the_owner_a_usable_version_and_the_reason() {
    let rig = Rig::start().await;
    let peer = rig.peer().await;
    let mut events = rig.follow("?key=k").await;
    let mut removal = async || {
        let data = events.until("delete").await.1.data;
        [data["owner"].clone(), data["reason"].clone()]
    };
    let mut created = rig.follow("?key=k").await;
    let theirs = table(&peer, TableOptions::default());
    theirs.put("k", &vec![1]).await.unwrap();
    let data = created.until("create").await.1.data;
    assert_eq!(data["owner"], peer.id().as_str());
    let writes = json!({"writes": [{"op": "delete", "key": "k", "version": data["version"]}]});
    assert_eq!(rig.ask("POST", "batch", &writes).await.1["accepted"], 1);
    assert_eq!(removal().await, [peer.id().as_str(), "deleted"]);

    rig.get(&format!("{TABLE}/seen/k")).await;
    theirs.put("k", &vec![2]).await.unwrap();
    created.until("create").await;
    peer.leave_network(&net()).await.unwrap();
    assert_eq!(removal().await, [peer.id().as_str(), "owner-left"]);

    rig.put("k").await;
    rig.db.leave_network(&net()).await.unwrap();
    assert_eq!(removal().await, [rig.db.id().as_str(), "detached"]);
}

#[tokio::test]
async fn delete_by_prefix_takes_owned_and_lasting_entries_and_no_others() {
    let rig = Rig::start().await;
    rig.fill("a/many", 10_000).await;
    for key in ["a", "a/x?lasting", "a/y", "a0", "b"] {
        rig.put(key).await;
    }
    for deleted in [10_002, 0] {
        let answer = rig.delete("entries?prefix=a/").await;
        assert_eq!(answer, (200, json!({"deleted": deleted})));
    }
    assert_eq!(rig.keys().await, ["a", "a0", "b"]);
    assert_eq!(rig.delete("entries?all").await.1["deleted"], 3);
    assert!(rig.keys().await.is_empty());
}

#[tokio::test]
async fn confirmed_change_is_on_the_other_node() {
    let rig = Rig::start().await;
    assert_eq!(rig.put("alone?seen_by=all").await.1["seen_by"], 0);
    rig.delete("entries/alone").await;
    let peer = rig.peer().await;
    let lasting = table(&peer, TableOptions::default().stored().cluster_owned());
    // The other node has to fetch such values, which takes longer than a response.
    let value = "AAAA".repeat(1_000);
    let path = "entries/k?lasting&seen_by=all&timeout=50";
    let (status, written) = rig.ask("PUT", path, &json!({"value": value})).await;
    assert_eq!((status, &written["seen_by"]), (201, &json!(1)));
    assert_eq!(lasting.len(), 1);

    let write = |it| json!({"op": "put", "key": format!("p{it}"), "value": value, "lasting": true});
    let writes = json!({"writes": Vec::from_iter((0..300).map(write))});
    let results = rig.ask("POST", "batch?seen_by=1&timeout=50", &writes).await;
    assert_eq!([&results.1["accepted"], &results.1["seen_by"]], [300, 1]);
    assert_eq!(lasting.len(), 301);

    for (path, deleted, left) in [("entries/k?", 1, 300), ("entries?prefix=p&", 300, 0)] {
        let answer = rig.delete(&format!("{path}seen_by=1&timeout=50")).await;
        assert_eq!(answer, (200, json!({"deleted": deleted, "seen_by": 1})));
        assert_eq!(lasting.len(), left);
    }
}

#[tokio::test]
async fn timeout_says_that_the_change_is_made_and_who_lacks_it() {
    let rig = Rig::start().await;
    let peer = rig.peer().await;
    peer.mute().await.unwrap();
    let wait = "seen_by=1&timeout=1ms";
    let (status, problem) = rig.put(&format!("k?{wait}")).await;
    assert_eq!(status, 504, "{problem}");
    assert_eq!(problem["type"], "urn:networkdb:problem:not-seen");
    let version = &rig.get(&format!("{TABLE}/entries/k")).await["version"];
    let made = json!({"version": version, "seen_by": 0, "missing": [peer.id().as_str()]});
    assert_eq!(problem["made"], made);

    let writes = json!({"writes": [
        {"op": "put", "key": "k2", "value": ""}, {"op": "create", "key": "k", "value": ""},
    ]});
    let results = &rig.ask("POST", &format!("batch?{wait}"), &writes).await.1["results"];
    assert_eq!([&results[0]["status"], &results[1]["status"]], [504, 409]);
    assert!(results[0]["version"].is_string());

    let (status, problem) = rig.delete(&format!("entries?prefix=k&{wait}")).await;
    assert_eq!((status, &problem["made"]["deleted"]), (504, &json!(2)));
    let (status, problem) = rig.delete(&format!("entries?prefix=k&{wait}")).await;
    assert_eq!(status, 504, "a repeated request waits again: {problem}");
    for (key, status) in [("k", 504), ("never", 404)] {
        let path = format!("seen/{key}?{wait}");
        assert_eq!(rig.ask("GET", &path, &Value::Null).await.0, status);
    }
}

#[tokio::test]
async fn wait_beyond_the_limit_is_refused_before_its_write() {
    let rig = Rig::start().await;
    let mut events = rig.follow("").await;
    let mut waits = tokio::task::JoinSet::new();
    for number in 0..256 {
        let client = rig.client.clone();
        let target = format!("{TABLE}/entries/{number}?raw&seen_by=1&timeout=50");
        waits.spawn(async move { client.send(Method::PUT, &target, "", "v".into()).await });
        events.until("create").await;
    }
    assert_eq!(rig.put("late?seen_by=1").await.0, 503);
    assert_eq!(rig.put("late").await.0, 201);
}
