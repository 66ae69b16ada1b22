//! Failure, restart, departure and reload of real processes, and invalid input to them.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use diagnostic::api::{Members, StateName};
use lab::e2e::agent::Agent;
use lab::e2e::http;
use lab::e2e::process::{Process, SOON, Signal, binary, note, now, stays, until, write_key_file};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

/// Network and table of all tests.
const TABLE: (&str, &str) = ("net1", "table1");

/// Time for which a state must stay unchanged.
const CALM: Duration = Duration::from_secs(2);

/// Limit on the memory growth caused by random input or large uploads.
const NOISE_BYTES_MAX: u64 = 10 << 20;

#[test]
fn killed_agent_without_state_returns_without_its_entries() -> Result<()> {
    // On a separate address, because connections of other tests may occupy the port of 127.0.0.1 at the restart.
    kill_and_restart(&["after"], |_| {
        [
            "--node-id",
            "n3",
            "--bind-addr",
            "127.0.89.1",
            "--bind-port",
            "7946",
        ]
        .map(str::to_owned)
        .into()
    })
}

#[test]
fn killed_agent_with_state_returns_with_its_entries() -> Result<()> {
    kill_and_restart(&["after", "before"], |dir| {
        let dir = dir.join("state").to_string_lossy().into_owned();
        vec!["--state-dir".to_owned(), dir]
    })
}

#[test]
fn state_is_stored_without_a_change_once_the_disk_has_room() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let state = dir.path().to_string_lossy();
    let args = ["--state-dir", &state, "--network", TABLE.0];
    // Like a full disk, the limit makes every write fail that enlarges the file.
    let line = "trap '' XFSZ; ulimit -S -f 512; exec \"$@\"";
    let agent = Agent::start_in_shell("n1", line, &args)?;
    agent.wait_attached(TABLE.0)?;
    let value = "x".repeat(4_000);
    let keys: Vec<String> = (0..250).map(|number| format!("key{number}")).collect();
    for key in &keys {
        agent.create(TABLE, key, &value)?;
    }
    agent.process.logged("could not store the node state", 1)?;
    let pid = agent.process.id().to_string();
    let freed = Command::new("prlimit")
        .args(["--fsize=unlimited", "--pid", &pid])
        .status()?;
    ensure!(freed.success());
    agent.process.logged("node state stored again", 1)?;
    agent.process.signal(Signal::KILL)?;
    drop(agent);
    let agent = Agent::start("n1", &args)?;
    let expected: Vec<_> = keys.iter().map(|key| (key.as_str(), &*value)).collect();
    agent.wait_for_entries(TABLE, &expected).map(drop)
}

#[test]
fn memory_of_large_uploads_is_returned() -> Result<()> {
    const PATIENCE: Duration = Duration::from_secs(300);
    let agent = Agent::start::<&str>("n1", &[])?;
    let before = agent.process.resident_bytes()?;
    let body = "x".repeat(5 << 20);
    thread::scope(|scope| {
        // A request waits for all others. On a busy machine, the server's time for it can end meanwhile.
        let upload = || {
            until("an upload to be accepted", PATIENCE, || {
                let mut connection = http::Connection::open_within(agent.diagnostic, PATIENCE)?;
                let reply = connection.send("POST", "/ready", &body);
                Ok(reply.is_ok_and(|it| it.status == 200))
            })
        };
        let uploads: Vec<_> = (0..16).map(|_| scope.spawn(upload)).collect();
        for upload in uploads {
            upload.join().expect("no panic")?;
        }
        anyhow::Ok(())
    })?;
    until("the memory to be returned", SOON, || {
        Ok(agent.process.resident_bytes()? < before + NOISE_BYTES_MAX)
    })?;
    Ok(())
}

#[test]
fn terminated_agent_removes_its_entries_at_once() -> Result<()> {
    let mut agents = attached(3, &[])?;
    let mut leaver = agents.pop().context("three were started")?;
    leaver.create(TABLE, "key", "value")?;
    for agent in &agents {
        agent.wait_for_entries(TABLE, &[("key", "value")])?;
    }
    let start = now();
    leaver.process.signal(Signal::TERM)?;
    for agent in &agents {
        agent.wait_for_entries(TABLE, &[])?;
        members(agent, &["n1", "n2"])?;
    }
    let gone = start.elapsed();
    ensure!(leaver.process.exit_code()? == Some(0));
    for agent in &agents {
        agent.process.logged("member left", 1)?;
    }
    note(&format!(
        "SIGTERM: entries and member removed after {gone:.0?}"
    ));
    Ok(())
}

#[test]
fn entries_survive_a_stop_of_all_agents() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let start = |number: usize, first: Option<&Agent>| {
        let state = dir.path().join(number.to_string());
        let state = state.to_string_lossy().into_owned();
        let mut args = vec!["--state-dir".to_owned(), state];
        args.extend(["--network", TABLE.0].map(str::to_owned));
        args.extend(first.map(|first| format!("--join={}", first.gossip)));
        Agent::start(&format!("n{number}"), &args)
    };
    let both = [("of-1", "value"), ("of-2", "value")];
    for run in 0..2 {
        let first = start(1, None)?;
        let second = start(2, Some(&first))?;
        let mut agents = [first, second];
        for (agent, (key, value)) in agents.iter().zip(both).filter(|_| run == 0) {
            agent.wait_attached(TABLE.0)?;
            agent.create(TABLE, key, value)?;
        }
        for agent in &agents {
            agent.wait_for_entries(TABLE, &both)?;
        }
        for agent in &mut agents {
            agent.process.signal(Signal::TERM)?;
            ensure!(agent.process.exit_code()? == Some(0));
        }
    }
    Ok(())
}

#[test]
fn agent_ends_when_its_node_leaves_for_good() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let agents = attached(2, &[])?;
    let (state, join) = (dir.path().to_string_lossy(), agents[0].gossip.to_string());
    let args = ["--state-dir", &state, "--network", TABLE.0, "--join", &join];
    let mut leaver = Agent::start("n3", &args)?;
    leaver.wait_attached(TABLE.0)?;
    leaver.create(TABLE, "key", "value")?;
    for agent in &agents {
        agent.wait_for_entries(TABLE, &[("key", "value")])?;
    }
    let addr = leaver.diagnostic.to_string();
    let leave = || -> Result<_> {
        let mut command = Command::new(binary()?);
        Ok(command.args(["leave", "--agent", &addr]).output()?)
    };
    let left = leave().context("networkdb leave")?;
    ensure!(left.status.code() == Some(0), "{left:?}");
    ensure!(leaver.process.exit_code()? == Some(0));
    for agent in &agents {
        agent.wait_for_entries(TABLE, &[])?;
        members(agent, &["n1", "n2"])?;
        agent.process.logged("member left", 1)?;
    }
    for erased in ["key", "node.json", "state.redb"] {
        ensure!(!dir.path().join(erased).exists(), "{erased}");
    }
    ensure!(leave()?.status.code() == Some(3), "no agent answers");
    Ok(())
}

#[test]
fn only_a_dead_node_is_removed_by_another_agent() -> Result<()> {
    let mut agents = attached(3, &[])?;
    let dead = agents.pop().context("three were started")?;
    let addr = agents[0].diagnostic.to_string();
    let remove = |node: &str| -> Result<(Option<i32>, String)> {
        let mut command = Command::new(binary()?);
        let removed = command.args(["leave", "--node", node, "--agent", &addr]);
        let removed = removed.output()?;
        Ok((removed.status.code(), String::from_utf8(removed.stderr)?))
    };
    let (code, text) = remove("n3")?;
    ensure!(code == Some(1) && text.contains("node n3 is up"), "{text}");
    let (code, text) = remove("n4")?;
    ensure!(code == Some(1) && text.contains("no host n4"), "{text}");
    dead.process.signal(Signal::KILL)?;
    for agent in &agents {
        members(agent, &["n1", "n2"])?;
    }
    let (code, text) = remove("n3")?;
    ensure!(code == Some(0), "{text}");
    for agent in &agents {
        until("the node to be listed as left", SOON, || {
            let known = http::Connection::open(agent.diagnostic)?.call(&Members::get())?;
            let mut known = known.members.into_iter();
            let dead = known.find(|member| member.id.as_str() == "n3");
            Ok(dead.is_some_and(|dead| dead.state == StateName::Left))
        })?;
    }
    Ok(())
}

#[test]
fn paused_agent_suspects_no_other_member() -> Result<()> {
    let agents = attached(5, &[])?;
    let paused = &agents[4];
    paused.create(TABLE, "key", "value")?;
    let ids = ["n1", "n2", "n3", "n4", "n5"];
    for seconds in 1..=3 {
        paused.process.signal(Signal::STOP)?;
        // The pause itself is under test; there is no condition to wait for.
        thread::sleep(Duration::from_secs(seconds));
        paused.process.signal(Signal::CONT)?;
        let resumed = now();
        for agent in &agents {
            agent.wait_for_entries(TABLE, &[("key", "value")])?;
        }
        // An earlier suspicion may still mark the member as failed until it is refuted.
        until("all agents to list the same live members", SOON, || {
            let reported = agents.iter().map(alive).collect::<Result<Vec<_>>>()?;
            let are_there = reported
                .iter()
                .all(|alive| alive.iter().map(|(id, _)| id).eq(ids));
            let [others @ .., _] = &reported[..] else {
                return Ok(false);
            };
            let is_same = others.windows(2).all(|two| two[0].last() == two[1].last());
            Ok(are_there && is_same)
        })?;
        let back = resumed.elapsed();
        note(&format!(
            "paused for {seconds} s: all members and entries back after {back:.0?}"
        ));
        stays("all members stay alive", CALM, || {
            Ok(agents
                .iter()
                .all(|agent| agent.members().is_ok_and(|members| members == ids)))
        })?;
    }
    let accused = |line: &String| line.contains("member failed");
    let accusations: Vec<_> = paused.process.log().into_iter().filter(accused).collect();
    ensure!(accusations.is_empty(), "{accusations:?}");
    Ok(())
}

#[test]
fn clusters_with_different_names_never_merge() -> Result<()> {
    let agents = attached(2, &["--cluster", "blue"])?;
    let join = agents[0].gossip.to_string();
    let args = ["--cluster", "green", "--network", TABLE.0, "--join", &join];
    let stranger = Agent::start("stranger", &args)?;
    stranger.process.logged("no member responded", 1)?;
    stays("the clusters stay separate", CALM, || {
        let members = agents[0].members()?;
        Ok(members == ["n1", "n2"] && stranger.members()? == ["stranger"])
    })?;
    let log = agents[0].process.log();
    let refusals = log.iter().filter(|line| line.contains("message refused"));
    ensure!(refusals.count() == 1, "{log:#?}");
    Ok(())
}

#[test]
fn random_bytes_are_ignored_with_keys() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let keys = dir.path().join("keys");
    write_key_file(&keys)?;
    check_random_bytes_are_ignored(&["--key-file", &keys.to_string_lossy()])
}

#[test]
fn random_bytes_are_ignored_without_keys() -> Result<()> {
    check_random_bytes_are_ignored(&[])
}

#[test]
fn reload_starts_moves_and_stops_the_diagnostic_server() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("config.json");
    let path = config.to_string_lossy();
    fs::write(&config, "{}")?;
    let args = ["agent", "--bind-port", "0", "--config", &path];
    let mut process = Process::start(&args)?;
    process.line("gossip listening on ", 1)?;

    let reload = |process: &Process, text: &str| -> Result<()> {
        fs::write(&config, text)?;
        process.signal(Signal::HUP)
    };
    let listening = |process: &mut Process, count| -> Result<SocketAddr> {
        let addr = process.line("diagnostic server listening on ", count)?;
        Ok(addr.parse()?)
    };
    reload(&process, r#"{"network-diagnostic-port": 0}"#)?;
    let first = listening(&mut process, 1)?;
    process.logged(&start_log_line(first), 1)?;
    ensure!(http::get(first, "/ready")?.body == "OK\nOK");

    reload(
        &process,
        r#"{"network-diagnostic-port": 0, "diagnostic-addr": "127.0.0.2"}"#,
    )?;
    let second = listening(&mut process, 2)?;
    process.logged("Disabling the diagnostic server", 1)?;
    process.logged(&start_log_line(second), 1)?;
    ensure!(second.ip() == Ipv4Addr::new(127, 0, 0, 2));
    ensure!(http::get(second, "/ready")?.body == "OK\nOK");
    let logs = http::get(second, "/logs")?.body;
    ensure!(logs.contains("Disabling the diagnostic server"), "{logs}");
    until("the settings of the reload", SOON, || {
        let shown = http::get(second, "/config")?.body;
        let shown: serde_json::Value = serde_json::from_str(&shown)?;
        Ok(shown["diagnostic-addr"] == "127.0.0.2:0")
    })?;
    until("the old listener to close", SOON, || Ok(is_closed(first)))?;

    reload(&process, r#"{"network-diagnostic-prot": 1}"#)?;
    process.logged("network-diagnostic-prot", 1)?;
    ensure!(http::get(second, "/ready")?.body == "OK\nOK");

    // An address that this machine does not have. The old listener must be closed to try it.
    reload(
        &process,
        r#"{"network-diagnostic-port": 0, "diagnostic-addr": "192.0.2.1", "diagnostic-insecure": true}"#,
    )?;
    process.logged("could not reconfigure the diagnostic server", 1)?;
    let third = listening(&mut process, 3)?;
    ensure!(third.ip() == second.ip());
    ensure!(http::get(third, "/ready")?.body == "OK\nOK");

    reload(&process, "{}")?;
    process.logged("Disabling the diagnostic server", 3)?;
    until("the listener to close", SOON, || Ok(is_closed(third)))?;
    process.signal(Signal::TERM)?;
    ensure!(process.exit_code()? == Some(0));
    Ok(())
}

#[test]
fn agent_survives_closed_output_pipes() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("config.json");
    fs::write(&config, "{}")?;
    let mut child = Command::new(binary()?)
        .args([
            "agent",
            "--bind-port",
            "0",
            "--network-diagnostic-port",
            "0",
        ])
        .arg("--config")
        .arg(&config)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    drop(child.stderr.take());
    let mut lines = BufReader::new(child.stdout.take().context("stdout is piped")?).lines();
    let addr = lines
        .find_map(|line| {
            let addr = line
                .ok()?
                .strip_prefix("diagnostic server listening on ")?
                .parse();
            addr.ok()
        })
        .context("a listener line")?;
    drop(lines);
    let outcome = (|| {
        // The move is logged to both closed pipes.
        fs::write(&config, r#"{"diagnostic-addr": "127.0.0.2"}"#)?;
        kill(child.id(), Signal::HUP)?;
        until("the old listener to close", SOON, || Ok(is_closed(addr)))?;
        ensure!(child.try_wait()?.is_none(), "the agent exited");
        kill(child.id(), Signal::TERM)?;
        until("the agent to exit", SOON, || {
            Ok(child.try_wait()?.is_some())
        })
    })();
    // Fails if the process has exited.
    drop(child.kill());
    outcome?;
    ensure!(child.wait()?.code() == Some(0));
    Ok(())
}

#[test]
fn demo_of_the_database_replicates_entries_and_stops_on_interrupt() -> Result<()> {
    let mut demo = Process::start(&["demo", "--database", "--network-diagnostic-port", "0"])?;
    let mut addrs: Vec<SocketAddr> = Vec::new();
    for count in 1..=3 {
        demo.line("gossip listening on ", count)?;
        addrs.push(
            demo.line("diagnostic server listening on ", count)?
                .parse()?,
        );
    }
    let target = "/gettable?nid=demo&tname=greetings&unsafe";
    let mut ready = Duration::ZERO;
    for addr in &addrs {
        ready += until("three entries on each node", SOON, || {
            let table = http::get(*addr, target)?.body;
            Ok(table.starts_with("OK\ntotal entries: 3\n"))
        })?;
        let members = http::get(*addr, "/clusterpeers")?.body;
        ensure!(members.starts_with("OK\ntotal entries: 3\n"), "{members}");
    }
    note(&format!(
        "demo: entries on all nodes {ready:.0?} after the start"
    ));

    let example = |number| {
        let line = demo.line("  ", number)?;
        let output = Command::new("sh").args(["-c", &line]).output()?;
        ensure!(output.status.success(), "{line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    };
    ensure!(example(1)? == "OK\n");
    demo.line("members 3 3 3, entries 4 4 4: all equal", 1)?;
    ensure!(example(2)? == "hi");
    ensure!(example(3)?.contains("you    (cluster)  hi\n"));
    ensure!(example(4)? == "1\n");

    let start = now();
    demo.signal(Signal::INT)?;
    ensure!(demo.exit_code()? == Some(0));
    note(&format!(
        "demo: exited {:.0?} after SIGINT",
        start.elapsed()
    ));
    Ok(())
}

/// Kills one of three agents, checks the others, and restarts it with the same arguments. At the end, all agents must
/// have the entries `left`.
fn kill_and_restart(left: &[&str], identity: impl Fn(&Path) -> Vec<String>) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let agents = attached(2, &[])?;
    let join = agents[0].gossip.to_string();
    let start = || -> Result<Agent> {
        let identity = identity(dir.path());
        let mut args: Vec<_> = identity.iter().map(String::as_str).collect();
        args.extend(["--network", "net1", "--join", &join]);
        let agent = Agent::start_unnamed("", &args)?;
        agent.wait_attached("net1")?;
        Ok(agent)
    };
    let killed = start()?;
    killed.create(TABLE, "before", "value")?;
    for agent in &agents {
        agent.wait_for_entries(TABLE, &[("before", "value")])?;
    }
    let id = agents[0].members()?;
    killed.process.signal(Signal::KILL)?;
    let killing = now();
    for agent in &agents {
        agent.wait_for_entries(TABLE, &[])?;
        members(agent, &["n1", "n2"])?;
    }
    note(&format!(
        "SIGKILL: entries hidden and member removed after {:.1?}",
        killing.elapsed()
    ));

    let returned = start()?;
    let returning = now();
    for agent in agents.iter().chain([&returned]) {
        until("the member to be back", SOON, || Ok(agent.members()? == id))?;
    }
    note(&format!(
        "restart: member again after {:.1?}",
        returning.elapsed()
    ));
    returned.create(TABLE, "after", "value")?;
    let left: Vec<(&str, &str)> = left.iter().map(|key| (*key, "value")).collect();
    for agent in agents.iter().chain([&returned]) {
        agent.wait_for_entries(TABLE, &left)?;
    }
    Ok(())
}

/// Sends random bytes to every listener of an agent and checks members, entries and memory.
fn check_random_bytes_are_ignored(args: &[&str]) -> Result<()> {
    let agents = attached(2, args)?;
    for index in 0..100 {
        agents[1].create(TABLE, &format!("key{index}"), "value")?;
    }
    until("the entries", SOON, || {
        Ok(agents[0].table(TABLE)?.len() == 100)
    })?;
    let table = agents[0].table(TABLE)?;
    let before = agents[0].process.resident_bytes()?;
    let sent = send_random_bytes(&agents[0])?;
    for agent in &agents {
        until("members and entries to be as before", SOON, || {
            Ok(agent.members()? == ["n1", "n2"] && agent.table(TABLE)? == table)
        })?;
    }
    let grown = agents[0].process.resident_bytes()?.saturating_sub(before);
    note(&format!(
        "{sent} random packets and streams: memory grew by {} kB",
        grown >> 10
    ));
    ensure!(grown < NOISE_BYTES_MAX, "memory grew by {grown} bytes");
    let panics = agents[0].process.log().join("\n").contains("panicked");
    ensure!(!panics, "{:#?}", agents[0].process.log());
    agents[0].create(TABLE, "later", "value")?;
    until("a write after the random bytes", SOON, || {
        Ok(agents[1].table(TABLE)?.contains_key("later"))
    })?;
    Ok(())
}

/// Sends random bytes for a few seconds and returns the number of packets and streams.
///
/// `TESTKIT_NOISE_SECONDS` sets the time.
fn send_random_bytes(agent: &Agent) -> Result<usize> {
    let seconds = std::env::var("TESTKIT_NOISE_SECONDS").unwrap_or_else(|_| "3".to_owned());
    let time = Duration::from_secs(seconds.parse().context("TESTKIT_NOISE_SECONDS")?);
    let mut rng = StdRng::seed_from_u64(1);
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut sent = 0;
    let start = now();
    while start.elapsed() < time {
        for _ in 0..50 {
            let packet = random_packet(&mut rng, 1_500);
            sent += usize::from(socket.send_to(&packet, agent.gossip).is_ok());
        }
        for addr in [agent.gossip, agent.diagnostic] {
            let mut stream = TcpStream::connect(addr)?;
            stream.set_write_timeout(Some(SOON))?;
            // The agent should close the connection early.
            sent += usize::from(stream.write_all(&random_packet(&mut rng, 5_000)).is_ok());
        }
    }
    Ok(sent)
}

/// Returns random bytes. Half of the packets begin with a valid type.
fn random_packet(rng: &mut StdRng, bytes_max: usize) -> Vec<u8> {
    let mut bytes = vec![0; rng.random_range(0..bytes_max)];
    rng.fill_bytes(&mut bytes);
    if let Some(first) = bytes.first_mut()
        && rng.random()
    {
        *first = rng.random_range(0..4);
    }
    bytes
}

/// Starts agents that are attached to the network of [`TABLE`] and know each other as peers.
fn attached(count: usize, args: &[&str]) -> Result<Vec<Agent>> {
    let mut args = args.to_vec();
    args.extend(["--network", TABLE.0]);
    let agents = Agent::start_chain(count, &args)?;
    for agent in &agents {
        until("all agents to be attached", SOON, || {
            Ok(agent.peers(TABLE.0)?.len() == count)
        })?;
    }
    Ok(agents)
}

/// Waits until an agent lists exactly these members.
fn members(agent: &Agent, ids: &[&str]) -> Result<Duration> {
    let what = format!("{} to list {ids:?}", agent.id);
    until(&what, SOON, || Ok(agent.members()? == ids))
}

/// Returns the members in the state `alive` with their incarnations, sorted by id.
fn alive(agent: &Agent) -> Result<Vec<(String, Option<u16>)>> {
    let members = http::Connection::open(agent.diagnostic)?.call(&Members::get())?;
    let members = members.members.into_iter();
    let alive = members.filter(|member| member.state == StateName::Alive);
    Ok(alive
        .map(|it| (it.id.to_string(), it.incarnation))
        .collect())
}

/// Returns the log line of a diagnostic server that starts.
fn start_log_line(addr: SocketAddr) -> String {
    let port = addr.port();
    format!("Starting the diagnostic server listening on {port} for commands")
}

/// Returns true if no server listens on the address.
fn is_closed(addr: SocketAddr) -> bool {
    TcpStream::connect_timeout(&addr, SOON).is_err()
}

/// Sends a signal to a process.
fn kill(id: u32, signal: Signal) -> Result<()> {
    let pid = rustix::process::Pid::from_raw(i32::try_from(id)?).context("an id")?;
    Ok(rustix::process::kill_process(pid, signal)?)
}
