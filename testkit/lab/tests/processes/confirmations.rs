//! The exit code of a command for a definition shows what has happened.

use std::process::{Command, Output};

use anyhow::{Context as _, Result, ensure};
use lab::e2e::agent::Agent;
use lab::e2e::process::{Signal, binary};

/// Kills in `killed_agent_has_every_confirmed_definition`, unless `TESTKIT_STEPS` sets the number.
const KILLS: usize = 6;

/// One of each kind of change.
const COMMANDS: [&str; 6] = [
    "network create app",
    "service create web --network app",
    "service update web --alias-add www",
    "network update app --label tier=front",
    "service rm web",
    "network rm app",
];

/// For each command: a word that the export has afterwards, or else lacks.
const EFFECTS: [(&str, bool); 6] = [
    ("app", true),
    ("web", true),
    ("www", true),
    ("front", true),
    ("web", false),
    ("app", false),
];

fn run(agent: &Agent, line: &str) -> Result<Output> {
    let mut command = Command::new(binary()?);
    command.args(line.split(' '));
    Ok(command
        .args(["--agent", &agent.diagnostic.to_string()])
        .output()?)
}

fn check_effect(agent: &Agent, step: usize) -> Result<()> {
    let export = run(agent, "export -o json")?;
    let (word, is_there) = EFFECTS[step];
    let has_word = String::from_utf8_lossy(&export.stdout).contains(&format!("\"{word}\""));
    ensure!(
        export.status.success() && has_word == is_there,
        "{}: {export:?}",
        COMMANDS[step]
    );
    Ok(())
}

#[test]
fn killed_agent_has_every_confirmed_definition() -> Result<()> {
    let kills = std::env::var("TESTKIT_STEPS").map_or(Ok(KILLS), |it| it.parse())?;
    let dir = tempfile::tempdir()?;
    let start = || Agent::start("n1", &["--state-dir", &dir.path().to_string_lossy()]);
    let mut agent = start()?;
    for step in (0..COMMANDS.len()).cycle().take(kills) {
        let done = run(&agent, COMMANDS[step])?;
        agent.process.signal(Signal::KILL)?;
        ensure!(done.status.success(), "{done:?}");
        agent.process.exit_code()?;
        agent = start()?;
        check_effect(&agent, step)?;
    }
    Ok(())
}

#[test]
fn change_that_the_disk_refuses_is_neither_refused_nor_confirmed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let args = ["--state-dir", &dir.path().to_string_lossy()];
    let agent = Agent::start_in_shell("n1", "trap '' XFSZ; exec \"$@\"", &args)?;
    ensure!(run(&agent, "network create first")?.status.success());
    let pid = agent.process.id().to_string();
    let limit = Command::new("prlimit")
        .args(["--fsize=0:", "--pid", &pid])
        .status();
    ensure!(limit.context("prlimit")?.success());
    for (step, line) in COMMANDS.iter().enumerate() {
        let done = run(&agent, line)?;
        let is_made = String::from_utf8_lossy(&done.stderr).contains("the change is made");
        ensure!(done.status.code() == Some(3) && is_made, "{line}: {done:?}");
        check_effect(&agent, step)?;
    }
    // The network exists, but the disk still lacks it.
    for _ in 0..2 {
        ensure!(run(&agent, COMMANDS[0])?.status.code() == Some(3));
    }
    Ok(())
}

#[test]
fn only_what_is_set_aside_can_be_restored() -> Result<()> {
    let agent = Agent::start::<&str>("n1", &[])?;
    ensure!(run(&agent, "aside ls")?.stdout == b"NAME  KEY\n");
    for (line, code) in [
        ("aside restore network/app", 1),
        ("aside discard table/n/t key", 1),
        ("aside discard --all", 0),
        ("aside discard", 2),
    ] {
        let done = run(&agent, line)?;
        let is_named = String::from_utf8_lossy(&done.stderr).contains("has not set aside");
        ensure!(
            done.status.code() == Some(code) && is_named == (code == 1),
            "{done:?}"
        );
    }
    Ok(())
}
