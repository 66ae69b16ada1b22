//! `networkdb status` with real agents on loopback.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::agent::Agent;
use lab::e2e::process::{SOON, Signal, binary, until};
use socket2::{Domain, Socket, Type};

/// Returns the exit code and the output of `networkdb status`.
fn status(agent: SocketAddr) -> Result<(Option<i32>, String)> {
    let mut command = Command::new(binary()?);
    let output = command
        .args(["status", "--agent", &agent.to_string()])
        .output()?;
    let text = [output.stdout, output.stderr].concat();
    Ok((output.status.code(), String::from_utf8(text)?))
}

/// Keeps other tests from listening on a port. Connections to it are refused.
fn reserve(port: SocketAddr) -> Result<Socket> {
    let socket = Socket::new(Domain::for_address(port), Type::STREAM, None)?;
    // Connections of the stopped process remain for a minute.
    socket.set_reuse_address(true)?;
    socket.bind(&port.into())?;
    socket.set_reuse_address(false)?;
    Ok(socket)
}

#[test]
fn status_names_a_stopped_agent_and_its_own() -> Result<()> {
    let mut agents = Agent::start_chain::<&str>(2, &[])?;
    let good = "good: n1 is up, and sees 2 hosts\n";
    ensure!(status(agents[0].diagnostic)? == (Some(0), good.to_owned()));
    let mut stopped = agents.remove(1);
    stopped.process.signal(Signal::KILL)?;
    stopped.process.exit_code()?;
    let _ports = [reserve(stopped.gossip)?, reserve(stopped.diagnostic)?];
    let start =
        r#"bad: down: "n2" at 127.0.0.1 is down: its host refuses connections to NetworkDB"#;
    let mut last = String::new();
    let waited = until("the stopped agent to be named", 2 * SOON, || {
        let (code, text) = status(agents[0].diagnostic)?;
        last = text;
        Ok(code == Some(1) && last.starts_with(start) && last.lines().count() == 1)
    });
    waited.with_context(|| last)?;
    let (code, text) = status(stopped.diagnostic)?;
    ensure!(
        code == Some(3) && text.contains("start the agent"),
        "{text}"
    );
    Ok(())
}

#[test]
fn running_nodes_with_one_id_are_named_on_all_hosts() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let state = dir.path().to_string_lossy();
    let args = ["--state-dir", &state];
    let agents = Agent::start_chain::<&str>(2, &[])?;
    // A node only stops because of its id when it joins a cluster for the first time.
    let mut other = Agent::start("n2", &args)?;
    other.process.signal(Signal::KILL)?;
    other.process.exit_code()?;
    let join = agents[0].gossip.to_string();
    let other = Agent::start("n2", &[&args[..], &["--join", &join]].concat())?;
    for agent in agents.iter().chain([&other]) {
        until("the shared id to be named", 2 * SOON, || {
            Ok(agent
                .get("/v1/status")?
                .contains("is the id of several hosts"))
        })?;
    }
    Ok(())
}
