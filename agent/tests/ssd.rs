//! The program `ssd` with a fake agent: exit codes, repairs, and the requests that it sends.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Output};
use std::sync::{Arc, Mutex};
use std::thread;

use serde_json::{Value, json};

/// Answers by request line, such as `GET /v1/services`. Each is used once, the last one repeatedly.
type Answers = BTreeMap<String, Vec<(u16, Value)>>;

/// A fake agent with prepared answers.
struct Agent {
    addr: SocketAddr,
    /// Received requests, in order.
    requests: Arc<Mutex<Vec<String>>>,
}

impl Agent {
    fn start(answers: &[(&str, u16, Value)]) -> Self {
        let mut by_request = Answers::new();
        if answers.iter().all(|(request, ..)| *request != STATUS) {
            by_request.insert(STATUS.to_owned(), vec![(200, status(&[]))]);
        }
        for (request, status, body) in answers {
            let all = by_request.entry((*request).to_owned()).or_default();
            all.push((*status, body.clone()));
        }
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let addr = listener.local_addr().expect("a bound listener has one");
        let requests: Arc<Mutex<Vec<String>>> = Arc::default();
        let log = Arc::clone(&requests);
        thread::spawn(move || {
            for stream in listener.incoming() {
                let request = serve(&stream.expect("a connection"), &mut by_request);
                log.lock().expect("no thread panics").push(request);
            }
        });
        Self { addr, requests }
    }

    fn ssd(&self, args: &[&str]) -> Output {
        ssd(self.addr, args)
    }

    fn requests(&self) -> Vec<String> {
        self.requests.lock().expect("no thread panics").clone()
    }
}

fn ssd(agent: SocketAddr, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ssd"));
    command.arg("--agent").arg(agent.to_string()).args(args);
    command.output().expect("ssd runs")
}

fn serve(mut stream: &TcpStream, answers: &mut Answers) -> String {
    let mut lines = BufReader::new(stream).lines();
    let line = lines.next().expect("a request").expect("it is text");
    let request = line
        .strip_suffix(" HTTP/1.1")
        .expect("it is HTTP")
        .to_owned();
    // Headers end with an empty line, and no request has a body.
    assert!(lines.any(|line| line.expect("it is text").is_empty()));
    let none = vec![(404, json!({"detail": "not found"}))];
    let all = answers.entry(request.clone()).or_insert(none);
    let (status, body) = match all.len() {
        1 => all[0].clone(),
        _ => all.remove(0),
    };
    let body = body.to_string();
    let length = body.len();
    write!(
        stream,
        "HTTP/1.1 {status} x\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    )
    .expect("ssd reads the answer");
    request
}

/// Returns a network with one service and the given backends in the kernel.
fn balanced(network: &str, held: &Value) -> Value {
    let frontend = |targets: &Value| json!({"frontend": "10.0.1.100", "index": 256, "scheduler": "rr", "targets": targets});
    let wanted = json!({"10.0.1.2": 1});
    let operations = u8::from(*held != wanted);
    json!({"wanted": wanted_of(network, &[frontend(&wanted)]), "balancer": "ipvs",
        "held": [frontend(held)], "unreached": [], "plan": [], "operations": operations})
}

fn wanted_of(network: &str, frontends: &[Value]) -> Value {
    let member = json!({"address": "10.0.1.2", "name": "c1", "key": "k1", "node": "n1",
        "state": "active"});
    let service = json!({"id": "i", "name": "s1", "ports": [], "aliases": [], "members": [member], "lost": [],
        "frontends": frontends, "refused": []});
    let syncs = json!({"full": 1, "full_took_seconds": 0.1, "increments": 0, "increment_took_seconds": 0.0,
        "operations": 0, "pending": 0});
    json!({"network": network, "ingress": false, "settling": false, "services": [service], "sources": [],
        "rejected": [], "syncs": syncs, "drift": 0, "failures": 0})
}

fn services(networks: &[&str]) -> Value {
    let networks = networks.iter().map(|network| wanted_of(network, &[]));
    json!({"node": "n1", "networks": networks.collect::<Vec<_>>()})
}

/// Returns the answer to [`STATUS`].
fn status(findings: &[Value]) -> Value {
    json!({"node": "n1", "members": 1, "findings": findings})
}

fn finding() -> Value {
    json!({"kind": "kernel", "code": "services-differ", "text": "services differ", "remedy": "run: ssd --repair"})
}

fn right() -> Value {
    balanced("a/b", &json!({"10.0.1.2": 1}))
}

fn wrong() -> Value {
    balanced("a/b", &json!({"10.0.1.3": 1}))
}

fn code(output: &Output) -> Option<i32> {
    output.status.code()
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("lines are text")
}

const STATUS: &str = "GET /v1/status?full=true";
const LIST: &str = "GET /v1/services";
const SHOW: &str = "GET /v1/services/a%2Fb";
const REPAIR: &str = "POST /v1/services/a%2Fb/repair";

const RIGHT: &str = "\
Verifying LB programming for containers on network a/b
Verifying container /c1...
service s1... OK
";

const WRONG: &str = "\
Verifying LB programming for containers on network a/b
Verifying container /c1...
Incorrect LB Programming for service s1
control-plane backend tasks:
10.0.1.2
kernel IPVS backend tasks:
10.0.1.3
";

#[test]
fn exit_code_is_0_without_findings_and_1_with_some() {
    let bad = format!("{WRONG}bad: kernel: services differ; run: ssd --repair\n");
    for (found, findings, expected, lines) in [
        (right(), vec![], 0, RIGHT),
        (wrong(), vec![finding()], 1, &bad),
    ] {
        let agent = Agent::start(&[
            (LIST, 200, services(&["a/b"])),
            (SHOW, 200, found),
            (STATUS, 200, status(&findings)),
        ]);
        for args in [&[][..], &["a/b"]] {
            let output = agent.ssd(args);
            assert_eq!(text(&output.stdout), lines);
            assert_eq!(code(&output), Some(expected));
        }
    }
}

#[test]
fn temporary_difference_is_ignored() {
    let list = services(&["a/b"]);
    let agent = Agent::start(&[
        (LIST, 200, list),
        (SHOW, 200, wrong()),
        (SHOW, 200, right()),
    ]);
    let output = agent.ssd(&["a/b"]);
    assert_eq!((text(&output.stdout), code(&output)), (RIGHT, Some(0)));
}

#[test]
fn repair_is_printed_and_checked() {
    let done = json!({"done": ["set service 10.0.1.100 rr 10.0.1.2=1"], "operations": 1});
    let agent = Agent::start(&[
        (LIST, 200, services(&["a/b"])),
        (SHOW, 200, wrong()),
        (SHOW, 200, wrong()),
        (SHOW, 200, wrong()),
        (SHOW, 200, right()),
        (REPAIR, 200, done),
    ]);
    let output = agent.ssd(&["--repair", "a/b"]);
    let repaired = "repaired: set service 10.0.1.100 rr 10.0.1.2=1\n";
    assert_eq!(text(&output.stdout), format!("{WRONG}{repaired}{RIGHT}"));
    assert_eq!(code(&output), Some(0));
}

#[test]
fn failed_repair_leaves_the_difference() {
    let agent = Agent::start(&[
        (LIST, 200, services(&["a/b"])),
        (SHOW, 200, wrong()),
        (REPAIR, 500, json!({"detail": "not permitted"})),
        (STATUS, 200, status(&[finding()])),
    ]);
    let output = agent.ssd(&["--repair", "a/b"]);
    let expected = "ssd: network a/b: repair: not permitted\n";
    assert_eq!(text(&output.stderr), expected);
    assert_eq!(code(&output), Some(1));
}

#[test]
fn equal_state_is_not_repaired() {
    let agent = Agent::start(&[(LIST, 200, services(&["a/b"])), (SHOW, 200, right())]);
    assert_eq!(code(&agent.ssd(&["--repair"])), Some(0));
    let requests = agent.requests();
    assert!(
        requests.iter().all(|it| it.starts_with("GET ")),
        "{requests:?}"
    );
}

/// Bug (e) of the original: it fails with a traceback if the kernel cannot be read.
#[test]
fn exit_code_is_3_with_a_reason_if_a_check_fails() {
    let problem = json!({"detail": "read the services: not permitted"});
    let agent = Agent::start(&[
        (LIST, 200, services(&["a/b", "c"])),
        (SHOW, 200, right()),
        ("GET /v1/services/c", 500, problem),
    ]);
    let output = agent.ssd(&[]);
    assert_eq!(text(&output.stdout), RIGHT);
    let reason = "ssd: network c: read the services: not permitted\n";
    assert_eq!(text(&output.stderr), reason);
    assert_eq!(code(&output), Some(3));

    let output = agent.ssd(&["ov2", "gossip-consistency"]);
    assert!(text(&output.stderr).ends_with(": not found\n"));
    assert_eq!(code(&output), Some(3));

    let without = Agent::start(&[]);
    let output = without.ssd(&["a/b"]);
    assert!(text(&output.stderr).contains("the agent has no data path"));
    assert_eq!(code(&output), Some(3));

    let unused = SocketAddr::from(([127, 0, 0, 1], 1));
    let output = ssd(unused, &["a/b"]);
    assert!(text(&output.stderr).starts_with("ssd: agent at 127.0.0.1:1: "));
    assert_eq!(code(&output), Some(3));
}

#[test]
fn exit_code_is_2_for_wrong_usage() {
    let agent = Agent::start(&[]);
    for args in [
        &["a", "b"][..],
        &["gossip-consistency"],
        &["a", "gossip-consistency", "--repair"],
        &["--cert", "file"],
    ] {
        assert_eq!(code(&agent.ssd(args)), Some(2), "{args:?}");
    }
    let help = agent.ssd(&["--help"]);
    assert!(text(&help.stdout).contains("SHA-256"));
    assert_eq!(code(&help), Some(0));
}

#[test]
fn json_is_one_document_with_the_same_results() {
    let agent = Agent::start(&[
        (LIST, 200, services(&["a/b", "c"])),
        (SHOW, 200, wrong()),
        ("GET /v1/services/c", 409, json!({"detail": "not balanced"})),
    ]);
    let output = agent.ssd(&["--json"]);
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        (&result["node"], &result["ok"]),
        (&json!("n1"), &json!(false))
    );
    let (first, second) = (&result["networks"][0], &result["networks"][1]);
    assert_eq!(first["containers"], json!(["c1"]));
    let frontend = &first["services"][0]["frontends"][0];
    assert_eq!(frontend["expected"], json!({"10.0.1.2": 1}));
    assert_eq!(frontend["actual"], json!({"10.0.1.3": 1}));
    assert_eq!(*second, json!({"network": "c", "error": "not balanced"}));
    assert_eq!(code(&output), Some(3));
}

#[test]
fn agent_compares_the_nodes() {
    let peer = json!({"id": "n2", "addr": "x", "outcome": "equal", "hash": "aa", "tables": [],
        "differences": [], "is_cut": false});
    let found = json!({"network": "ov2", "is_consistent": true, "digest": "00", "hash": "aa",
        "peers": [peer]});
    let request = "GET /v1/networks/ov2/consistency?table=endpoint_table";
    let node = json!({"id": "n1", "hostname": "h", "version": "1", "cluster": "c", "in_cluster": true,
        "advertised_addr": "x", "gossip_addr": "x", "is_sealed": true, "generation": "1", "health_score": 0,
        "uptime_seconds": 1.0});
    let agent = Agent::start(&[("GET /v1/node", 200, node), (request, 200, found)]);
    let output = agent.ssd(&["ov2", "gossip-consistency"]);
    let lines = "Node id: n1 gossip hash aa\n\nNode id: n2 gossip hash aa\n";
    assert_eq!((text(&output.stdout), code(&output)), (lines, Some(0)));
    let output = agent.ssd(&["ov2", "gossip-consistency", "--json"]);
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(result["ok"], true);
    assert_eq!(result["nodes"][1]["hash"], "aa");
}
