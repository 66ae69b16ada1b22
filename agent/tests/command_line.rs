//! Exit codes and messages of the command line.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// Result of a command.
#[derive(Debug)]
struct Outcome {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

impl Outcome {
    /// Asserts the exit code, and that stderr contains all the words and no panic.
    fn failed_with(&self, code: i32, words: &[&str]) {
        assert_eq!(self.code, Some(code), "{self:?}");
        for word in words {
            assert!(self.stderr.contains(word), "no {word:?} in {self:?}");
        }
        for word in ["panicked", "backtrace"] {
            assert!(!self.stderr.contains(word), "{self:?}");
        }
    }
}

/// Arguments of an agent with a diagnostic server, all on free ports.
const AGENT: [&str; 5] = [
    "agent",
    "--bind-port",
    "0",
    "--network-diagnostic-port",
    "0",
];

#[test]
fn invalid_flags_are_usage_errors() {
    run(&["agent", "--nosuch"]).failed_with(2, &["--nosuch"]);
    run(&["nosuch"]).failed_with(2, &["nosuch"]);
    run(&["agent", "--bind-port", "70000"]).failed_with(2, &["--bind-port", "70000"]);
    run(&["agent", "--preset", "slow"]).failed_with(2, &["--preset", "default, fast, wan"]);
    run(&["agent", "--node-id", ""]).failed_with(2, &["--node-id", "node id is empty"]);
    run(&["demo", "--nodes", "0"]).failed_with(2, &["--nodes"]);
    run(&["support", "--agent", "127.0.0.1"]).failed_with(2, &["--agent", "port is missing"]);
    run(&["support", "--cert", "x"]).failed_with(2, &["--key", "--cacert"]);
}

#[test]
fn support_does_not_overwrite_files_and_names_missing_ones() {
    let dir = tempfile::tempdir().unwrap();
    let path = write(dir.path(), "x.tar.gz", "mine", 0o644);
    let outcome = run(&["support", "--output", &path]);
    outcome.failed_with(1, &[&path, "exists already", "--output"]);
    assert_eq!(fs::read_to_string(&path).unwrap(), "mine");
    let outcome = run(&["support", "--output", "/nonexistent/x.tar.gz"]);
    outcome.failed_with(1, &["/nonexistent/x.tar.gz", "No such file"]);
    for flag in ["--token-file", "--cacert"] {
        let outcome = run(&["support", flag, "/nonexistent/file"]);
        outcome.failed_with(1, &["/nonexistent/file"]);
    }
}

#[test]
fn help_and_version_succeed() {
    for args in [
        &["--help"][..],
        &["--version"],
        &["demo", "--help"],
        &["agent", "--help"],
        &["keygen", "--help"],
        &["support", "--help"],
    ] {
        let outcome = run(args);
        assert_eq!(outcome.code, Some(0), "{outcome:?}");
        assert!(!outcome.stdout.is_empty(), "{args:?}");
    }
}

#[test]
fn help_begins_with_the_common_commands_and_guesses_get_an_answer() {
    let help = run(&["--help"]).stdout;
    let parts = [
        "Common commands:\n  init ",
        "\n  leave ",
        "\n  demo ",
        "Options of the demo:",
        "--nodes",
    ];
    assert!(
        parts.map(|it| help.find(it).expect(it)).is_sorted(),
        "{help}"
    );
    assert_eq!(run(&["version"]).stdout, run(&["--version"]).stdout);
    run(&["uninstall"]).failed_with(2, &["networkdb leave"]);
    run(&["stauts"]).failed_with(2, &["'status'"]);
}

#[test]
fn help_has_the_common_flags_first_and_the_connection_flags_last() {
    for (command, parts) in [
        ("init", "Options:|--advertise-addr <|Further|--relay"),
        ("network create", "--subnet <|Further|--vni|Conn|--agent"),
        ("service create", "--publish|Further|--vip|Conn|--cacert"),
        ("status", "Options:|--all|Connection options:|--agent"),
        ("leave", "--force|--node <|Connection options:|--agent"),
    ] {
        let help = run(&Vec::from_iter(command.split(' ').chain(["--help"]))).stdout;
        let options = help.split_once("Usage:").unwrap().1;
        let places = parts.split('|').map(|it| options.find(it).expect(it));
        assert!(places.is_sorted(), "{help}");
    }
}

#[test]
fn version_names_the_commit_of_a_release_build() {
    let version = run(&["--version"]).stdout;
    let start = concat!("networkdb ", env!("CARGO_PKG_VERSION"), " (");
    let commit = version.strip_prefix(start).unwrap().strip_suffix(")\n");
    let commit = commit.unwrap();
    // `.ci/release` checks the commit. A debug build has one only if it comes from an archive.
    if env!("CARGO_BIN_EXE_networkdb").contains("/debug/") && Path::new("../.git").exists() {
        return assert_eq!(commit, "debug build");
    }
    let head = Command::new("git").args(["rev-parse", "HEAD"]).output();
    let head = String::from_utf8(head.unwrap().stdout).unwrap();
    assert_eq!(commit.len(), 12, "{version}");
    // An archive has no history to compare with.
    assert!(head.is_empty() || head.starts_with(commit), "{version}");
}

#[test]
fn unknown_config_key_is_reported_with_line_and_known_keys() {
    let dir = tempfile::tempdir().unwrap();
    let path = write(dir.path(), "config.json", "{\n  \"bind-prot\": 1\n}", 0o644);
    let outcome = run(&["agent", "--config", &path]);
    outcome.failed_with(
        1,
        &[&path, "`bind-prot`", "line 2", "`bind-port`", "`join`"],
    );
}

#[test]
fn invalid_config_value_is_reported_with_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let path = write(dir.path(), "config.json", "{\"preset\": \"slow\"}", 0o644);
    let outcome = run(&["agent", "--config", &path]);
    outcome.failed_with(1, &[&path, "\"preset\"", "`slow`", "line 1"]);
}

#[test]
fn config_writes_only_valid_settings() {
    let dir = tempfile::tempdir().unwrap();
    let text = r#"{"loglevel": "debug", "bind-port": "7947"}"#;
    let path = write(dir.path(), "agent.json", text, 0o640);
    let config = |words: &str| {
        run(&[
            vec!["config", "--config", &path],
            words.split(' ').collect(),
        ]
        .concat())
    };
    config("check").failed_with(1, &["`loglevel`", "line 1"]);
    assert!(
        config("unset loglevel")
            .stdout
            .starts_with("loglevel: debug -> (not set)\n")
    );
    assert_eq!(
        config("set log-level WARN cluster=007 join=[::1]:1,b").code,
        Some(0)
    );
    let valid = fs::read_to_string(&path).unwrap();
    for (words, reason) in [
        ("set loglevel debug", "similar one is log-level"),
        ("set bind-port 70000", "70000"),
        ("set preset", "needs a value"),
        ("set bind-addr 0.0.0.0", "no gossip keys"),
        ("set key-file /nonexistent", "No such file"),
        ("set join host:port", "no valid port"),
        ("get --stored preset", "not set"),
    ] {
        config(words).failed_with(1, &[reason]);
    }
    assert_eq!(fs::read_to_string(&path).unwrap(), valid);
    assert_eq!(
        fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        0o640
    );
    let values =
        ["log-level", "cluster", "bind-port", "join"].map(|it| config(&format!("get {it}")).stdout);
    assert_eq!(values.concat(), "warn\n007\n7947\n[\"[::1]:1\",\"b\"]\n");
    assert_eq!(config("get preset").stdout, "default\n");
}

#[test]
fn missing_file_is_reported_by_name() {
    for flag in ["--config", "--key-file"] {
        let outcome = run(&["agent", flag, "/nonexistent/file"]);
        outcome.failed_with(1, &["/nonexistent/file", "No such file"]);
    }
}

#[test]
fn unreadable_key_file_is_reported_by_name() {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
    let path = dir.path().to_string_lossy().into_owned();
    run(&["agent", "--key-file", &path]).failed_with(1, &[&path, "key file"]);
}

#[test]
fn key_file_accessible_to_others_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let keys = run(&["keygen"]).stdout;
    let path = write(dir.path(), "keys", &keys, 0o644);
    run(&["agent", "--key-file", &path]).failed_with(1, &[&path, "mode 0644", "chmod 600"]);
}

#[test]
fn invalid_key_is_reported_with_its_line() {
    let dir = tempfile::tempdir().unwrap();
    let path = write(dir.path(), "keys", "# keys\n\nnot base64\n", 0o600);
    run(&["agent", "--key-file", &path]).failed_with(1, &[&path, "line 3"]);
}

#[test]
fn member_that_can_never_resolve_is_an_error() {
    let members = "127.0.0.1,nosuch.invalid:port";
    let outcome = run(&["agent", "--bind-port", "0", "--join", members]);
    outcome.failed_with(1, &["--join", "nosuch.invalid:port"]);
}

#[test]
fn member_that_does_not_resolve_yet_is_reported() {
    let mut agent = Command::new(env!("CARGO_BIN_EXE_networkdb"))
        .args(["agent", "--bind-port", "0", "--join", "nosuch.invalid"])
        .stderr(Stdio::piped())
        .spawn()
        .expect("cargo built the binary for this test");
    let stderr = agent.stderr.take().expect("stderr is piped");
    let mut lines = BufReader::new(stderr).lines().map_while(Result::ok);
    let is_reported =
        lines.any(|line| line.contains("cannot resolve") && line.contains("nosuch.invalid"));
    agent.kill().unwrap();
    agent.wait().unwrap();
    assert!(is_reported, "the log ends without the report");
}

#[test]
fn unencrypted_gossip_is_rejected_outside_loopback() {
    let outcome = run(&["agent", "--bind-addr", "0.0.0.0", "--bind-port", "0"]);
    outcome.failed_with(1, &["0.0.0.0", "--key-file", "--insecure-gossip"]);
}

#[test]
fn unauthenticated_diagnostic_server_is_rejected_outside_loopback() {
    let with = |more: &[&str]| run(&[&AGENT[..], more].concat());
    with(&["--diagnostic-addr", "0.0.0.0"]).failed_with(
        1,
        &[
            "--diagnostic-addr 0.0.0.0",
            "--diagnostic-token-file",
            "--diagnostic-tls-client-ca",
            "--diagnostic-insecure",
        ],
    );
    with(&["--diagnostic-tls-cert", "/nonexistent"])
        .failed_with(1, &["--diagnostic-tls-cert", "--diagnostic-tls-key"]);
    let tls = [
        "--diagnostic-tls-cert",
        "/nonexistent",
        "--diagnostic-tls-key",
        "/nonexistent",
    ];
    with(&tls).failed_with(1, &["/nonexistent", "No such file"]);
}

#[test]
fn accessible_or_invalid_token_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let with = |path: &str| run(&[&AGENT[..], &["--diagnostic-token-file", path]].concat());
    let open = write(dir.path(), "open", "0123456789abcdef\n", 0o644);
    with(&open).failed_with(1, &[&open, "mode 0644", "chmod 600"]);
    let short = write(dir.path(), "short", "# ours\nshort\n", 0o600);
    with(&short).failed_with(1, &[&short, "line 2"]);
    with("/nonexistent/tokens").failed_with(1, &["token file /nonexistent/tokens"]);
}

#[test]
fn port_in_use_is_reported_with_its_flag() {
    let taken = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let diagnostic = ["--network-diagnostic-port", &port];
    run(&[&["demo"], &diagnostic[..]].concat()).failed_with(1, &diagnostic);
    run(&diagnostic).failed_with(1, &diagnostic);
    let outcome = run(&[&["agent", "--bind-port", "0"], &diagnostic[..]].concat());
    outcome.failed_with(1, &diagnostic);
    run(&["agent", "--bind-port", &port]).failed_with(1, &["--bind-port", &port]);
}

#[test]
fn demo_needs_a_port_for_each_node() {
    let outcome = run(&["demo", "--database", "--network-diagnostic-port", "65535"]);
    outcome.failed_with(1, &["--network-diagnostic-port", "65535"]);
}

#[test]
fn generated_keys_differ_and_are_accepted() {
    let [first, second] = [(); 2].map(|()| run(&["keygen"]));
    assert_eq!(first.code, Some(0));
    assert_ne!(first.stdout, second.stdout);
    let dir = tempfile::tempdir().unwrap();
    let path = write(dir.path(), "keys", &first.stdout, 0o600);
    // The agent accepts the key and fails at the next error.
    let flags = ["--bind-addr", "127.0.0.1", "--join", "nosuch:port"];
    let outcome = run(&[&["agent", "--key-file", &path], &flags[..]].concat());
    outcome.failed_with(1, &["nosuch:port"]);
}

#[test]
fn two_signals_at_once_are_one_request_to_stop() {
    let mut agent = Command::new(env!("CARGO_BIN_EXE_networkdb"))
        .args(["agent", "--bind-port", "0"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("cargo built the binary for this test");
    let stdout = agent.stdout.take().expect("stdout is piped");
    let line = BufReader::new(stdout).lines().next();
    line.expect("a listener line").unwrap();
    // The second signal arrives while the agent stops, which takes at least 20 ms.
    let signals = "kill $0; sleep 0.01; kill $0";
    let pid = agent.id().to_string();
    let sent = Command::new("sh").args(["-c", signals, &pid]).status();
    assert!(sent.unwrap().success());
    assert_eq!(agent.wait().unwrap().code(), Some(0));
}

#[test]
fn concurrent_changes_of_a_config_file_all_hold() {
    let dir = tempfile::tempdir().unwrap();
    let keys = ["cluster", "hostname", "node-id"];
    for round in 0..10 {
        let path = write(dir.path(), "agent.json", r#"{"bind-port": 1}"#, 0o600);
        let change = |words: &[&str]| {
            let outcome = run(&[&["config"], words, &["--config", &path]].concat());
            assert_eq!(outcome.code, Some(0), "{outcome:?}");
        };
        std::thread::scope(|scope| {
            scope.spawn(|| change(&["unset", "bind-port"]));
            for key in keys {
                scope.spawn(move || change(&["set", key, "x"]));
            }
        });
        let file: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        let expected = serde_json::json!({"cluster": "x", "hostname": "x", "node-id": "x"});
        assert_eq!(file, expected, "round {round}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

/// Runs a command until it exits.
fn run(args: &[&str]) -> Outcome {
    let output = Command::new(env!("CARGO_BIN_EXE_networkdb"))
        .args(args)
        .env("RUST_BACKTRACE", "1")
        .stdin(Stdio::null())
        .output()
        .expect("cargo built the binary for this test");
    let text = |bytes| String::from_utf8(bytes).expect("the output is UTF-8");
    Outcome {
        code: output.status.code(),
        stdout: text(output.stdout),
        stderr: text(output.stderr),
    }
}

/// Writes a file and returns its path.
fn write(dir: &Path, name: &str, text: &str, mode: u32) -> String {
    let path = dir.join(name);
    fs::write(&path, text)
        .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(mode)))
        .expect("the temporary directory is writable");
    path.to_string_lossy().into_owned()
}
