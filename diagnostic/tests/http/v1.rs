//! The API under /v1 over a real connection: writes, reads, pages, watches and errors.

use diagnostic::{Running, Server};
use networkdb::internal::{Node, NodeConfig};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Duration, timeout};

const ENTRIES: &str = "/v1/networks/net/tables/t/entries";

struct Rig {
    server: Running,
    db: Node,
}

struct Reply {
    status: u16,
    head: String,
    body: String,
}

impl Rig {
    async fn start() -> Self {
        Self::with_seeds(Vec::new()).await
    }

    async fn with_seeds(join: Vec<String>) -> Self {
        let config = NodeConfig {
            join,
            bind: ([127, 0, 0, 1], 0).into(),
            ..NodeConfig::default()
        };
        let db = Node::start(config).await.expect("the node starts");
        let server = Server::bind(([127, 0, 0, 1], 0).into())
            .await
            .expect("a free port")
            .serve(db.clone());
        let rig = Self { server, db };
        let joined = rig.request("PUT", "/v1/networks/net", "", "").await;
        assert!([201, 204, 200].contains(&joined.status), "{}", joined.body);
        rig
    }

    async fn send(&self, request: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.server.local_addr())
            .await
            .expect("it listens");
        let sent = stream.write_all(request.as_bytes()).await;
        sent.expect("it reads");
        stream
    }

    async fn request(&self, method: &str, target: &str, headers: &str, body: &str) -> Reply {
        let length = body.len();
        let mut stream = self
            .send(&format!(
                "{method} {target} HTTP/1.0\r\nHost: localhost\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
            ))
            .await;
        let mut reply = String::new();
        let read = stream.read_to_string(&mut reply).await;
        read.expect("text until the end");
        let (head, body) = reply.split_once("\r\n\r\n").expect("a head");
        Reply {
            status: head[9..12].parse().expect("a status"),
            head: head.to_lowercase(),
            body: body.to_owned(),
        }
    }

    async fn get(&self, target: &str) -> Value {
        let reply = self.request("GET", target, "", "").await;
        assert_eq!(reply.status, 200, "{target}: {}", reply.body);
        reply.json()
    }

    /// Writes a raw value; returns the reply and the new version.
    async fn put(&self, key: &str, headers: &str, value: &str) -> (Reply, String) {
        let headers = format!("Content-Type: application/octet-stream\r\n{headers}");
        let target = format!("{ENTRIES}/{key}");
        let reply = self.request("PUT", &target, &headers, value).await;
        let tag = reply.header("etag").unwrap_or_default().to_owned();
        (reply, tag)
    }
}

impl Reply {
    fn json(&self) -> Value {
        serde_json::from_str(&self.body).expect("JSON")
    }

    fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.head.lines().filter_map(|line| line.split_once(": "));
        lines.find(|line| line.0 == name).map(|line| line.1)
    }

    fn is_problem(&self, status: u16) {
        assert_eq!(self.status, status, "{}", self.body);
        let kind = self.header("content-type");
        assert_eq!(kind, Some("application/problem+json"), "{}", self.head);
        assert_eq!(self.json()["status"], status);
    }
}

#[tokio::test]
async fn conditional_write_requires_the_current_version() {
    let rig = Rig::start().await;
    let (created, first) = rig.put("k", "If-None-Match: *\r\n", "one").await;
    assert_eq!(created.status, 201, "{}", created.body);
    rig.put("k", "If-None-Match: *\r\n", "two")
        .await
        .0
        .is_problem(412);
    let condition = format!("If-Match: {first}\r\n");
    let (updated, second) = rig.put("k", &condition, "two").await;
    assert!((200..300).contains(&updated.status), "{}", updated.body);
    assert_ne!(first, second);
    rig.put("k", &condition, "three").await.0.is_problem(412);
    let target = format!("{ENTRIES}/k");
    rig.request("DELETE", &target, &condition, "")
        .await
        .is_problem(412);
    let condition = format!("If-Match: {second}\r\n");
    let deleted = rig.request("DELETE", &target, &condition, "").await;
    assert!((200..300).contains(&deleted.status), "{}", deleted.body);
    rig.request("GET", &target, "", "").await.is_problem(404);
}

#[tokio::test]
async fn condition_for_several_entries_is_refused() {
    let rig = Rig::start().await;
    rig.put("k", "", "v").await;
    let headers = "If-Match: *\r\nContent-Type: application/json\r\n";
    let batch = r#"{"writes":[{"op":"delete","key":"k"}]}"#;
    for (method, path, body) in [("DELETE", "entries?all", ""), ("POST", "batch", batch)] {
        let target = ENTRIES.replace("entries", path);
        let reply = rig.request(method, &target, headers, body).await;
        assert_eq!(reply.status, 400, "{path}");
    }
    assert_eq!(rig.get(&format!("{ENTRIES}/k")).await["key"], "k");
}

#[tokio::test]
async fn raw_write_stores_the_body_of_any_media_type() {
    let rig = Rig::start().await;
    let target = format!("{ENTRIES}/k?raw");
    let form = "Content-Type: application/x-www-form-urlencoded\r\n";
    let written = rig.request("PUT", &target, form, "a=b").await;
    assert_eq!(written.status, 201, "{}", written.body);
    assert_eq!(rig.request("GET", &target, "", "").await.body, "a=b");
    let json_body = "Content-Type: application/json\r\n";
    for body in [r#"{"port":80}"#, r#"{"value":"blue"}"#] {
        let written = rig.request("PUT", &target, json_body, body).await;
        assert_eq!(written.status, 200, "{}", written.body);
        assert_eq!(rig.request("GET", &target, "", "").await.body, body);
    }
    let target = format!("{ENTRIES}/k");
    rig.request("PUT", &target, form, "a=b")
        .await
        .is_problem(415);
}

#[tokio::test]
async fn slash_in_a_key_needs_no_escape() {
    let rig = Rig::start().await;
    for key in ["svc/web/1", "/lead", "trail/", "a//b", "watch/batch"] {
        assert_eq!(rig.put(key, "", "v").await.0.status, 201, "{key}");
        let escaped = format!("{ENTRIES}/{}", key.replace('/', "%2F"));
        assert_eq!(rig.get(&escaped).await["key"], key);
        let target = format!("{ENTRIES}/{key}");
        assert_eq!(rig.request("DELETE", &target, "", "").await.status, 204);
        rig.request("GET", &escaped, "", "").await.is_problem(404);
    }
}

#[tokio::test]
async fn unusual_keys_are_listed_in_pages() {
    let rig = Rig::start().await;
    let names = ["a%2Fb", "%2E%2E", "%3Cscript%3E", "%C3%A9%20%25", "zz"];
    for name in names {
        let (reply, _) = rig.put(name, "", "v").await;
        assert_eq!(reply.status, 201, "{name}: {}", reply.body);
    }
    let mut seen = Vec::new();
    let mut target = format!("{ENTRIES}?limit=2");
    loop {
        let page = rig.get(&target).await;
        let entries = page["entries"].as_array().expect("a list").clone();
        let keys = entries.iter().map(|entry| entry["key"].as_str());
        seen.extend(keys.map(|key| key.expect("a text").to_owned()));
        let Some(cursor) = page["next"].as_str().or(page["cursor"].as_str()) else {
            break;
        };
        target = format!("{ENTRIES}?limit=2&cursor={cursor}");
    }
    let mut expected = vec!["..", "<script>", "a/b", "zz", "é %"];
    expected.sort_unstable();
    assert_eq!(seen, expected);
}

#[tokio::test]
async fn errors_are_problems_with_their_status() {
    let rig = Rig::start().await;
    let json_body = "Content-Type: application/json\r\n";
    // Few enough characters for a name, but too many bytes.
    let wide = "%C3%A9".repeat(128);
    for (method, target, headers, body, status) in [
        ("GET", "/v1/nothing", "", "", 404),
        ("GET", "/v1/networks/other", "", "", 404),
        ("GET", "/v1/networks/other/watch", "", "", 404),
        ("GET", "/v1/networks/other/tables/t/watch", "", "", 404),
        ("DELETE", "/v1/node", "", "", 405),
        ("GET", "/v1/node?x=1", "", "", 400),
        (
            "GET",
            "/v1/networks/net/tables/t/entries/missing",
            "",
            "",
            404,
        ),
        ("GET", &format!("/v1/networks/{wide}"), "", "", 404),
        ("PUT", &format!("/v1/networks/{wide}"), "", "", 404),
        ("PUT", &format!("{ENTRIES}/{wide}"), "", "v", 404),
        (
            "GET",
            &format!("/v1/networks/net/consistency?table={wide}"),
            "",
            "",
            404,
        ),
        ("GET", "/v1/networks/%ff", "", "", 400),
        ("POST", "/v1/join", json_body, "{", 400),
        ("POST", "/v1/join", json_body, "{}", 422),
        (
            "POST",
            "/v1/join",
            "Content-Type: text/plain\r\n",
            "{}",
            415,
        ),
    ] {
        let reply = rig.request(method, target, headers, body).await;
        assert_eq!(reply.status, status, "{method} {target}: {}", reply.body);
        reply.is_problem(status);
    }
}

#[tokio::test]
async fn invalid_key_does_not_affect_other_writes_of_a_batch() {
    let rig = Rig::start().await;
    let keys = ["first", "", &"é".repeat(128), &"x".repeat(256), "last"];
    let writes = keys.map(|key| json!({"op": "put", "key": key, "value": ""}));
    let body = json!({"writes": writes}).to_string();
    let target = "/v1/networks/net/tables/t/batch";
    let json_body = "Content-Type: application/json\r\n";
    let reply = rig.request("POST", target, json_body, &body).await;
    assert_eq!(reply.status, 200, "{}", reply.body);
    let answer: Value = serde_json::from_str(&reply.body).expect("JSON");
    assert_eq!(answer["accepted"], 2, "{answer}");
    let results = answer["results"].as_array().expect("a list").iter();
    let statuses: Vec<&Value> = results.map(|result| &result["status"]).collect();
    assert_eq!(statuses, [201, 404, 404, 404, 201]);
    assert_eq!(
        answer["results"][2]["problem"]["detail"],
        "key is 256 bytes long, the limit is 255"
    );
}

#[tokio::test]
async fn watch_sends_a_snapshot_and_then_changes() {
    let rig = Rig::start().await;
    rig.put("before", "", "v").await;
    let watch = "GET /v1/networks/net/watch HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let mut stream = rig.send(watch).await;
    let mut text = String::new();
    let wait_for = async |stream: &mut TcpStream, text: &mut String, word: &str| {
        let mut bytes = [0; 4_096];
        while !text.contains(word) {
            let read = timeout(Duration::from_secs(20), stream.read(&mut bytes))
                .await
                .expect("in time")
                .expect("the stream is open");
            assert!(read > 0, "it ended after {text}");
            text.push_str(&String::from_utf8_lossy(&bytes[..read]));
        }
    };
    wait_for(&mut stream, &mut text, "before").await;
    rig.put("after", "", "v").await;
    wait_for(&mut stream, &mut text, "after").await;
    assert!(text.to_lowercase().contains("text/event-stream"), "{text}");
    assert!(text.contains("event: create"), "{text}");
    rig.db.close().await;
}

#[tokio::test]
async fn watch_without_snapshot_sends_only_later_changes() {
    let rig = Rig::start().await;
    rig.put("before", "", "v").await;
    for path in ["/v1", "/v1/networks/net", "/v1/networks/net/tables/t"] {
        let target = format!("{path}/watch?follow=false&snapshot=false");
        let text = rig.request("GET", &target, "", "").await.body;
        assert!(!text.contains("before"), "{text}");
        assert!(!text.contains("event: member"), "{text}");
        let events = text.matches("event: ").count();
        assert_eq!(
            (events, text.matches("event: synced\nid: ").count()),
            (1, 1)
        );
    }
    let unknown = "Last-Event-ID: from-elsewhere\r\n";
    let target = "/v1/watch?follow=false&snapshot=false";
    let text = rig.request("GET", target, unknown, "").await.body;
    let resync = text.find("event: resync").expect("an event resync");
    assert!(text.find("event: synced") > Some(resync), "{text}");
    assert_eq!(text.matches("event: ").count(), 2, "{text}");
    let id = text.rsplit_once("id: ").and_then(|it| it.1.lines().next());
    let known = format!("Last-Event-ID: {}\r\n", id.expect("synced has one"));
    rig.put("after", "", "v").await;
    let mut stream = rig
        .send(&format!(
            "GET /v1/watch?snapshot=false HTTP/1.1\r\nHost: localhost\r\n{known}\r\n"
        ))
        .await;
    let mut text = String::new();
    while !text.contains("after") {
        let mut bytes = [0; 4_096];
        let read = timeout(Duration::from_secs(20), stream.read(&mut bytes))
            .await
            .expect("in time")
            .expect("the stream is open");
        assert!(read > 0, "it ended after {text}");
        text.push_str(&String::from_utf8_lossy(&bytes[..read]));
    }
    assert!(text.contains("event: create"), "{text}");
    assert!(!text.contains("resync"), "{text}");
}

#[tokio::test]
async fn document_lists_endpoints_and_watchers_do_not_block_a_drain() {
    let rig = Rig::start().await;
    let document = rig.get("/v1/openapi.json").await;
    assert!(
        document["openapi"]
            .as_str()
            .is_some_and(|it| it.starts_with("3.1"))
    );
    for path in ["/v1/node", "/v1/members", "/v1/watch", "/v1/stats"] {
        assert!(document["paths"][path]["get"].is_object(), "{path}");
    }
    assert_eq!(rig.get("/v1/node").await["id"], json!(rig.db.id().as_str()));
    let watch = "GET /v1/watch HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let mut stream = rig.send(watch).await;
    let mut byte = [0];
    stream.read_exact(&mut byte).await.unwrap();
    let addr = rig.server.local_addr();
    let retired = timeout(Duration::from_secs(10), rig.server.drain()).await;
    assert!(retired.is_ok(), "a watcher must not block the port");
    assert!(Server::bind(addr).await.is_ok());
}

#[tokio::test]
async fn accept_is_weighed_and_a_proxy_does_not_buffer_a_watch() {
    let rig = Rig::start().await;
    rig.put("k", "", "v").await;
    for (accept, is_raw) in [
        ("application/octet-stream", true),
        ("Application/Octet-Stream, */*", true),
        ("application/json;q=0.5, application/*", true),
        ("application/json, application/octet-stream", false),
        ("application/json, application/octet-stream;q=0", false),
        ("application/octet-stream; q=0.5, */*", false),
        ("application/octet-stream;q=0", false),
        ("*/*", false),
    ] {
        let headers = format!("Accept: {accept}\r\n");
        let reply = rig
            .request("GET", &format!("{ENTRIES}/k"), &headers, "")
            .await;
        assert_eq!(reply.body == "v", is_raw, "{accept}");
    }
    let watch = rig.request("GET", "/v1/watch?follow=false", "", "").await;
    assert!(watch.head.contains("x-accel-buffering: no"));
}

#[tokio::test]
async fn node_that_has_not_reached_its_seed_takes_only_plain_writes() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let rig = Rig::with_seeds(vec![silent.local_addr().unwrap().to_string()]).await;
    assert_eq!(rig.put("k", "", "v").await.0.status, 201);
    let entry = format!("{ENTRIES}/other");
    let create = r#"{"writes": [{"op": "create", "key": "other", "value": ""}]}"#;
    let json = "Content-Type: application/json\r\n";
    let requests = [
        ("GET", "/v1/ready", "", ""),
        ("GET", &entry, "", ""),
        ("GET", ENTRIES, "", ""),
        ("GET", "/v1/networks/net/tables", "", ""),
        ("GET", "/v1/networks/net/tables/t/watch", "", ""),
        ("GET", "/v1/networks/net/watch", "", ""),
        ("GET", "/v1/watch", "", ""),
        ("DELETE", &entry, "", ""),
        ("DELETE", &format!("{ENTRIES}?all"), "", ""),
        ("PUT", &format!("{entry}?raw"), "If-None-Match: *\r\n", "v"),
        ("POST", "/v1/networks/net/tables/t/batch", json, create),
    ];
    let replies =
        requests.map(|(method, target, headers, body)| rig.request(method, target, headers, body));
    for (reply, request) in futures_util::future::join_all(replies)
        .await
        .iter()
        .zip(requests)
    {
        assert!(
            reply.status == 503 && reply.body.contains("not-ready"),
            "{request:?}: {}",
            reply.body
        );
    }
    let table = rig
        .request("GET", "/gettable?nid=net&tname=t", "", "")
        .await;
    assert!(table.body.contains("total entries: 1"), "{}", table.body);
}
