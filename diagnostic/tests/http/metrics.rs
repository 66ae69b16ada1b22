//! `/metrics`, parsed like Prometheus does.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Write as _};
use std::process::{Command, Stdio};

use diagnostic::{Client, Running, Server};
use networkdb::internal::{Node, NodeConfig};
use networkdb::{NetworkId, Raw, TableName};
use tokio::time::{Duration, sleep, timeout};

/// Samples by name and labels.
type Samples = BTreeMap<String, f64>;

struct ServedNode {
    db: Node,
    server: Running,
}

impl ServedNode {
    async fn start(join: &[String]) -> Self {
        let config = NodeConfig {
            bind: ([127, 0, 0, 1], 0).into(),
            join: join.to_vec(),
            ..NodeConfig::default()
        };
        let db = Node::start(config).await.expect("the node starts");
        if !join.is_empty() {
            db.join(join).await.expect("the other one answers");
        }
        let server = Server::bind(([127, 0, 0, 1], 0).into())
            .await
            .expect("a free port")
            .serve(db.clone());
        Self { db, server }
    }

    async fn text(&self) -> String {
        let client = Client::new(self.server.local_addr().into());
        let answer = client.get("/metrics").await.expect("it answers");
        assert_eq!(answer.status, 200);
        assert_eq!(answer.content_type, "text/plain; version=0.0.4");
        answer.text()
    }

    async fn samples(&self) -> Samples {
        samples(&self.text().await)
    }

    /// Waits until a sample satisfies a condition.
    async fn wait(&self, name: &str, is_expected: impl Fn(f64) -> bool) {
        let mut last = Samples::new();
        let poll = async {
            while !last.get(name).is_some_and(|value| is_expected(*value)) {
                sleep(Duration::from_millis(10)).await;
                last = self.samples().await;
            }
        };
        let seen = timeout(Duration::from_secs(20), poll).await;
        assert!(seen.is_ok(), "{name} in {last:#?}");
    }
}

/// Parses the format and asserts its rules: every sample belongs to a family with help and type, and nothing occurs twice.
fn samples(text: &str) -> Samples {
    let (mut samples, mut types) = (Samples::new(), BTreeMap::new());
    for line in text.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            let (name, help) = help.split_once(' ').expect("a help");
            assert!(
                help.ends_with('.') || !name.starts_with("networkdb"),
                "{line}"
            );
        } else if let Some(kind) = line.strip_prefix("# TYPE ") {
            let (name, kind) = kind.split_once(' ').expect("a type");
            let before = types.insert(name.to_owned(), kind.to_owned());
            assert_eq!(before, None, "{name} twice");
        } else {
            let (name, value) = line.rsplit_once(' ').expect("a value");
            let family = name.split('{').next().expect("a name");
            let base = ["_bucket", "_sum", "_count"]
                .iter()
                .filter_map(|end| family.strip_suffix(end));
            let kind = base
                .chain([family])
                .find_map(|name| types.get(name))
                .unwrap_or_else(|| panic!("{name} has no type"));
            assert_eq!(kind == "counter", family.ends_with("_total"), "{name}");
            let value = value.parse().expect("a number");
            let before = samples.insert(name.to_owned(), value);
            assert_eq!(before, None, "{name} twice");
        }
    }
    samples
}

/// Checks the text with promtool if it is installed.
fn check_with_promtool(text: &str) {
    let promtool = Command::new("promtool")
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut promtool = match promtool {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return skip("not installed: promtool; the format of the metrics is not checked");
        }
        promtool => promtool.expect("it starts"),
    };
    let mut stdin = promtool.stdin.take().expect("it is piped");
    stdin.write_all(text.as_bytes()).expect("it reads");
    drop(stdin);
    let output = promtool.wait_with_output().expect("it ends");
    let output_text = [output.stdout, output.stderr].concat();
    let output_text = String::from_utf8_lossy(&output_text);
    assert!(output.status.success(), "{output_text}");
    assert_eq!(output_text, "", "a lint");
}

/// Prints that a check of the calling test is skipped, past the capture of the test harness. Panics in CI.
fn skip(reason: &str) {
    let is_ci = std::env::var_os("CI").is_some();
    assert!(!is_ci, "{reason}; no test may be skipped in CI");
    let thread = std::thread::current();
    let line = format!("SKIPPED {}: {reason}\n", thread.name().unwrap_or("test"));
    io::stderr().write_all(line.as_bytes()).expect("stderr");
}

#[tokio::test]
async fn two_nodes_report_their_entries_and_the_source_of_changes() {
    let first = ServedNode::start(&[]).await;
    let second = ServedNode::start(&[first.db.gossip_addr().to_string()]).await;
    let network = NetworkId::new("net \"1\"\n").unwrap();
    let table = TableName::new("t").unwrap();
    let table = first.db.typed_table::<Raw>(&network, &table);
    for node in [&first, &second] {
        node.db.join_network(&network).await.unwrap();
    }
    let label = r#"{network="net \"1\"\n"}"#;
    second
        .wait(&format!("networkdb_attached_nodes{label}"), |it| it == 2.0)
        .await;
    table.create("k", &b"value".to_vec()).await.unwrap();
    second
        .wait(&format!("networkdb_entries{label}"), |it| it == 1.0)
        .await;
    let here = second.samples().await;
    assert_eq!(here[&format!("networkdb_value_bytes{label}")], 5.0);
    assert_eq!(here[&format!("networkdb_divergence_seconds{label}")], 0.0);
    assert_eq!(here["networkdb_members{state=\"alive\"}"], 2.0);
    assert!(here["networkdb_apply_seconds_count"] >= 1.0);
    let mine = first.samples().await;
    let written = r#"networkdb_changes_total{source="local",kind="create"}"#;
    assert_eq!((mine[written], here[written]), (1.0, 0.0));
    // The matching digest must arrive soon after a change. If it does not, the next change triggers another.
    let lag = async {
        while first.samples().await["networkdb_convergence_lag_seconds_count"] < 1.0 {
            table.put("k", &b"another".to_vec()).await.unwrap();
            sleep(Duration::from_millis(200)).await;
        }
    };
    timeout(Duration::from_secs(20), lag)
        .await
        .expect("a matching digest soon after a change");
    table.delete("k").await.unwrap();
    second
        .wait(&format!("networkdb_tombstones{label}"), |it| it == 1.0)
        .await;
    check_with_promtool(&second.text().await);
    second.db.close().await;
    first
        .wait("networkdb_members{state=\"left\"}", |it| it == 1.0)
        .await;
}

#[tokio::test]
async fn only_get_is_supported_and_a_closed_node_returns_503() {
    let node = ServedNode::start(&[]).await;
    check_with_promtool(&node.text().await);
    let client = Client::new(node.server.local_addr().into());
    let post = client.send("POST".parse().unwrap(), "/metrics", "", "".into());
    assert_eq!(post.await.unwrap().status, 405);
    assert_eq!(client.get("/metrics/x").await.unwrap().status, 404);
    node.db.close().await;
    assert_eq!(client.get("/metrics").await.unwrap().status, 503);
}
