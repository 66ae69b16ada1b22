//! Real agents whose files are removed or replaced while they run.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use lab::e2e::agent::Agent;
use lab::e2e::process::{SOON, Signal, binary, until, write_key_file};

/// Network and table.
const TABLE: (&str, &str) = ("net1", "table1");

fn start(dir: &Path, more: &[&str]) -> Result<Agent> {
    let args = ["--network", TABLE.0, "--state-dir", &dir.to_string_lossy()];
    let agent = Agent::start("n1", &[&args[..], more].concat())?;
    agent.wait_attached(TABLE.0)?;
    Ok(agent)
}

/// Waits until the output of `status` has a text, or no longer has it.
fn until_status(agent: &Agent, text: &str, is_expected: bool) -> Result<()> {
    until(&format!("{text}: {is_expected}"), SOON, || {
        let mut command = Command::new(binary()?);
        command.args(["status", "--agent", &agent.diagnostic.to_string()]);
        let status = String::from_utf8(command.output()?.stdout)?;
        Ok(!status.is_empty() && status.contains(text) == is_expected)
    })?;
    Ok(())
}

#[test]
fn idle_agent_writes_its_database_again() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut agent = start(dir.path(), &[])?;
    agent.create(TABLE, "key", "value")?;
    agent.process.signal(Signal::TERM)?;
    ensure!(agent.process.exit_code()? == Some(0));

    let mut agent = start(dir.path(), &[])?;
    let files = ["key", "node.json", "state.redb"].map(|name| dir.path().join(name));
    files.iter().try_for_each(fs::remove_file)?;
    until("the files to return", SOON, || {
        Ok(files.iter().all(|file| file.exists()))
    })?;
    agent.process.signal(Signal::TERM)?;
    ensure!(agent.process.exit_code()? == Some(0));
    start(dir.path(), &[])?.wait_for_entries(TABLE, &[("key", "value")])?;
    Ok(())
}

#[test]
fn status_names_a_key_file_or_an_address_that_the_next_start_would_miss() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let keys = dir.path().join("gossip.key");
    write_key_file(&keys)?;
    let agent = start(dir.path(), &["--key-file", &keys.to_string_lossy()])?;
    let own = fs::read(&keys)?;
    fs::remove_file(&keys)?;
    until_status(&agent, "cannot read key file", true)?;
    write_key_file(&keys)?;
    until_status(&agent, "gossip.key has other keys", true)?;
    fs::write(&keys, own)?;
    until_status(&agent, "gossip.key", false)?;

    fs::remove_file(dir.path().join("address.json"))?;
    until_status(&agent, "address.json was removed", true)
}
