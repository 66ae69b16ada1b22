//! `networkdb table` with real agents.

mod backup;
mod copies;
mod lasting;
mod memory;
mod options;
mod watchers;

use std::fs::File;
use std::io::{BufRead as _, BufReader, Seek as _, Write as _};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::agent::Agent;
use lab::e2e::process::{Process, SOON, Signal, binary, stays, until};
use serde_json::{Value, json};

/// A record of `overlay_peer_table`, as Docker writes it.
const PEER: &[u8] = b"\x0a\x0b10.0.1.4/24\x12\x1102:42:0a:00:01:04\x1a\x0d192.168.77.12";

/// Time in which a watch tries several times to continue.
const PAUSE: Duration = Duration::from_secs(1);

/// The end of a command.
#[derive(Debug)]
struct Outcome {
    code: Option<i32>,
    stdout: Vec<u8>,
    stderr: String,
}

impl Outcome {
    /// Returns the output of a command that must have succeeded.
    fn text(self) -> Result<String> {
        ensure!(self.code == Some(0), "{self:?}");
        Ok(String::from_utf8(self.stdout)?)
    }

    fn json(self) -> Result<Value> {
        Ok(serde_json::from_str(&self.text()?)?)
    }

    fn fails(self, code: i32, reason: &str) -> Result<()> {
        let is_expected = self.code == Some(code) && self.stderr.contains(reason);
        ensure!(
            is_expected && self.stdout.is_empty(),
            "not {code}, {reason}: {self:?}"
        );
        Ok(())
    }
}

/// Returns a command for an agent. Spaces separate the arguments, and `·` is a space within one.
fn command(agent: &Agent, line: &str) -> Result<Command> {
    let mut words = line.split(' ').map(|word| word.replace('·', " "));
    let mut command = Command::new(binary()?);
    command.arg("table").args(words.next());
    command.arg(format!("--agent={}", agent.diagnostic));
    command.args(words);
    Ok(command)
}

fn run(agent: &Agent, line: &str) -> Result<Outcome> {
    run_with(agent, line, b"")
}

fn run_with(agent: &Agent, line: &str, input: &[u8]) -> Result<Outcome> {
    let mut file = tempfile::tempfile()?;
    file.write_all(input)?;
    file.rewind()?;
    let output = command(agent, line)?.stdin(file).output()?;
    Ok(Outcome {
        code: output.status.code(),
        stdout: output.stdout,
        stderr: String::from_utf8(output.stderr)?,
    })
}

fn wait_for(agent: &Agent, line: &str, text: &str) -> Result<()> {
    let shows = || Ok(run(agent, line)?.stdout == text.as_bytes());
    until(&format!("{line} to print {text:?}"), SOON, shows).map(drop)
}

#[test]
fn any_key_and_value_reach_another_node_unchanged() -> Result<()> {
    let agents = Agent::start_chain::<&str>(2, &[])?;
    let (one, two) = (&agents[0], &agents[1]);
    let largest: Vec<u8> = (0..=255).cycle().take(65_536).collect();
    run_with(one, "put n t big", &[&largest[..], b"x"].concat())?.fails(1, "65536 bytes")?;
    run(one, "put n t empty")?.fails(2, "standard input is empty")?;
    run(one, "ls n")?.fails(3, "not attached")?;
    let entries: [(&str, &[u8]); 5] = [
        ("..", b"two\r\nlines\n"),
        ("/a//b·c/", b"\xff\0"),
        ("a\n\x1b[2J", b""),
        ("é?#%2F+&", b"-"),
        ("big", &largest),
    ];
    for (key, value) in entries {
        ensure!(run_with(one, &format!("put n t {key} - --owned"), value)?.text()? == "OK\n");
    }
    run(two, "get n t big")?.fails(3, "add --attach")?;
    for (key, value) in entries {
        let read = run(two, &format!("get n t {key} --attach"))?;
        ensure!(
            read.code == Some(0) && read.stdout == value,
            "{key}: {read:?}"
        );
    }
    let keys = "..\n/a//b c/\n\"a\\n\\x1b[2J\"\nbig\né?#%2F+&\n";
    assert_eq!(run(two, "ls n t -q")?.text()?, keys);
    assert_eq!(
        run(two, "get n t / --prefix")?.text()?,
        "/a//b c/\t\"\\xff\\x00\"\n"
    );
    let listed = run(two, "ls n t / -o json")?.json()?;
    let shown = ["value", "base64", "owner"].map(|name| &listed[0][name]);
    assert_eq!(json!(shown), json!([null, "/wA=", "n1"]));
    assert_eq!(run(two, "get n other -o json")?.json()?, json!([]));
    run(two, "get n t none")?.fails(1, "does not exist")?;

    let taken = run(two, "put n t big -1 --lasting")?;
    ensure!(taken.stderr.contains("belonged to n1"), "{taken:?}");
    wait_for(one, "get n t big", "-1")?;
    assert_eq!(run(two, "rm n t ..")?.text()?, "1\n");
    run(two, "rm n t ..")?.fails(1, "was deleted")?;
    run(two, "rm n t  --prefix")?.fails(2, "--all")?;
    run(one, "detach n")?.text()?;
    wait_for(two, "get n t", "big\t-1\n")
}

#[test]
fn tables_of_the_agent_are_decoded_and_protected() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let agent = Agent::start("n1", &["--state-dir", &dir.path().to_string_lossy()])?;
    let network = |action| {
        let address = agent.diagnostic.to_string();
        let args = ["network", action, "app", "--agent", &address];
        anyhow::Ok(Command::new(binary()?).args(args).output()?)
    };
    let id = String::from_utf8(network("create")?.stdout)?
        .trim()
        .to_owned();
    let put = "put app overlay_peer_table web";
    run_with(&agent, put, PEER)?.fails(1, "--force")?;
    run(&agent, "put _cluster t k v")?.fails(1, "--force")?;
    run_with(&agent, &format!("{put} --force"), PEER)?.text()?;
    assert_eq!(
        run(&agent, &format!("get {id} overlay_peer_table web"))?.text()?,
        "endpoint_ip=10.0.1.4/24 endpoint_mac=02:42:0a:00:01:04 tunnel_endpoint_ip=192.168.77.12\n"
    );
    assert_eq!(
        run(&agent, "get app overlay_peer_table web --raw")?.stdout,
        PEER
    );
    run(&agent, "rm app overlay_peer_table --all")?.fails(1, "--force")?;
    run(&agent, "detach app")?.fails(1, "containers")?;
    run(&agent, "detach _cluster --force")?.fails(1, "needs")?;

    // The definitions are in a stored table, which only the agents write.
    assert_eq!(
        run(&agent, "ls _cluster networks -q")?.text()?,
        format!("{id}\n")
    );
    ensure!(
        run(&agent, &format!("get _cluster networks {id}"))?
            .text()?
            .contains("\"app\"")
    );
    run(&agent, "put _cluster networks k v --force")?.fails(1, "stored")?;

    run(&agent, "rm app overlay_peer_table web --force")?.text()?;
    run(&agent, "detach app")?.text()?;
    ensure!(network("rm")?.status.success());
    Ok(())
}

#[test]
fn large_table_is_read_and_deleted_across_pages() -> Result<()> {
    let agent = Agent::start("n1", &["--network", "n"])?;
    agent.wait_attached("n")?;
    let keys: Vec<String> = (0..2_100).map(|number| format!("k{number:04}")).collect();
    for key in &keys {
        agent.create(("n", "t"), key, "v")?;
    }
    assert_eq!(run(&agent, "ls n t -q")?.text()?, keys.join("\n") + "\n");
    let listed = run(&agent, "get n t -o json")?.json()?;
    assert_eq!(listed.as_array().map(Vec::len), Some(keys.len()));

    let range = run(&agent, "ls n t -q --from k0500 --to k1700")?.text()?;
    assert_eq!(range, keys[500..1_700].join("\n") + "\n");
    assert_eq!(run(&agent, "get n t --from k2099")?.text()?, "k2099\tv\n");
    assert_eq!(run(&agent, "get n t --from z --to a")?.text()?, "");
    for line in ["ls n t k --to z", "get n t k --prefix --to z"] {
        run(&agent, line)?.fails(2, "cannot be used with")?;
    }

    let full = File::options().write(true).open("/dev/full")?;
    let full = command(&agent, "get n t k0000")?.stdout(full).output()?;
    ensure!(full.status.code() == Some(1), "{full:?}");
    for line in ["get n t -o json", "watch n t k0000 --existing"] {
        let mut child = command(&agent, line)?.stdout(Stdio::piped()).spawn()?;
        BufReader::new(child.stdout.take().context("piped")?).read_line(&mut String::new())?;
        let ended = until("the end of the pipe", SOON, || {
            Ok(child.try_wait()?.is_some())
        });
        child.kill()?;
        ensure!(ended.is_ok() && child.wait()?.success(), "{line}");
    }

    assert_eq!(run(&agent, "rm n t k2 --prefix")?.text()?, "100\n");
    assert_eq!(
        run(&agent, "rm n t --all -o json")?.json()?,
        json!({"deleted": 2_000})
    );
    Ok(())
}

#[test]
fn watch_prints_only_the_difference_after_a_restart_and_a_detach() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let writer = Agent::start::<&str>("writer", &[])?;
    let (state, seed) = (dir.path().to_string_lossy(), writer.gossip.to_string());
    // Other tests do not take a port of this address while the agent is down.
    let mut args = vec![
        "--state-dir",
        &state,
        "--join",
        &seed,
        "--diagnostic-addr",
        "127.0.60.1",
    ];
    let mut reader = Agent::start("reader", &args)?;
    for key in ["a-stays", "a-goes", "a-changes"] {
        run(&writer, &format!("put n t {key} 1 --owned"))?.text()?;
    }
    wait_for(&reader, "get n t a-changes --attach", "1")?;
    let watch = Process::start_command(command(&reader, "watch n t a- --prefix -o json")?)?;
    let mut count = 0;
    let mut next = || loop {
        count += 1;
        let line: Value = serde_json::from_str(&watch.line("", count)?)?;
        let words = ["event", "key", "value"].map(|name| line[name].as_str().unwrap_or_default());
        if words[0] != "interrupted" {
            return anyhow::Ok(words.join(" ").trim().to_owned());
        }
    };
    assert_eq!(next()?, "synced");
    run(&writer, "put n t other 1 --owned")?.text()?;
    run(&writer, "put n t a-new 1 --owned")?.text()?;
    assert_eq!(next()?, "put a-new 1");

    reader.process.signal(Signal::KILL)?;
    reader.process.exit_code()?;
    watch.logged("interrupted", 1)?;
    run(&writer, "rm n t a-goes")?.text()?;
    run(&writer, "put n t a-changes 2")?.text()?;
    // The agent starts without the entries of the writer, and cannot get them.
    writer.process.signal(Signal::STOP)?;
    let port = reader.diagnostic.port().to_string();
    args.extend(["--network-diagnostic-port", &port]);
    let reader = Agent::start("reader", &args)?;
    let state = reader.get("/v1/networks/n/readiness")?;
    ensure!(!state.contains("ready"), "{state}");
    let mut get = Process::start_command(command(&reader, "get n t a-stays")?)?;
    stays("the read to wait", PAUSE, || Ok(!get.has_ended()?))?;
    writer.process.signal(Signal::CONT)?;
    ensure!(get.exit_code()? == Some(0), "{:?}", get.log());
    let missed = [next()?, next()?, next()?];
    assert_eq!(missed, ["put a-changes 2", "delete a-goes", "synced"]);

    run(&reader, "detach n")?.text()?;
    watch.logged("not attached", 1)?;
    run(&reader, "put n t a-own 1")?.text()?;
    let mut resumed = [next()?, next()?];
    resumed.sort();
    assert_eq!(resumed, ["put a-own 1", "synced"]);
    Ok(())
}

#[test]
fn node_without_its_members_does_not_call_a_table_empty() -> Result<()> {
    let agents = Agent::start_chain(2, &["--preset", "fast"])?;
    let (one, two) = (&agents[0], &agents[1]);
    run(one, "put n t theirs 1 --owned")?.text()?;
    run(two, "put n t ours 2")?.text()?;
    one.process.signal(Signal::KILL)?;
    until("the failure", SOON, || Ok(two.members()? == ["n2"]))?;
    run(two, "get n t theirs")?.fails(3, "its owner is down")?;
    run(two, "get n other -o json")?.fails(3, "reaches no other host")?;
    let listed = run(two, "get n t")?;
    ensure!(listed.stderr.contains("owners are down: 1"), "{listed:?}");
    ensure!(listed.stderr.contains("may be missing"), "{listed:?}");
    assert_eq!(listed.text()?, "ours\t2\n");
    run(one, "get n t ours")?.fails(3, "agent at")
}

#[test]
fn read_only_agent_refuses_changes_and_attaching() -> Result<()> {
    let agent = Agent::start("n1", &["--network", "n", "--diagnostic-read-only"])?;
    agent.wait_attached("n")?;
    assert_eq!(run(&agent, "ls n t")?.text()?, "KEY  OWNER  VALUE\n");
    for line in ["put n t k v", "rm n t --all", "ls m --attach", "detach n"] {
        run(&agent, line)?.fails(1, "read-only")?;
    }
    Ok(())
}
