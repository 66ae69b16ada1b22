//! Runs the cases of `lab::balancing` with IPVS in a virtual machine, because test machines rarely have it, and with
//! nftables on this machine.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{binary, note, now};
use lab::vm::{self, Outcome, Vm};
use lab::{balancing, hosts, skip};
use overlay_sync::kernel::balancer::BalancerKind;

/// Path of the agent in the virtual machine.
const AGENT: &str = "/usr/bin/networkdb";

/// Variable with the path of the agent for the inner tests.
const AGENT_VARIABLE: &str = "TESTKIT_AGENT";

/// Summary of an inner test. The exit code is 0, too, if its name selects no test.
const ONE_PASSED: &str = "test result: ok. 1 passed;";

/// Time limit of the virtual machine. It normally takes a minute and a half.
const LIMIT: Duration = Duration::from_secs(600);

#[test]
#[ignore = "emulates a machine; a nightly step runs it"]
fn agent_balances_with_ipvs() -> Result<()> {
    in_machine("vm::inside_agent_with_ipvs")
}

#[test]
#[ignore = "takes minutes; a nightly step runs it"]
fn ipvs_passes_all_balancing_cases() -> Result<()> {
    in_machine("vm::inside_ipvs")
}

/// Runs one of the tests below in a virtual machine.
fn in_machine(test: &str) -> Result<()> {
    if skip::unless_installed(&["ip", "nft", "ipvsadm", "strip"])?
        || skip::if_missing(vm::missing())?
    {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let (tests, agent) = (dir.path().join("tests"), dir.path().join("networkdb"));
    strip(&std::env::current_exe()?, &tests)?;
    strip(&binary()?, &agent)?;
    let mut machine = Vm::new(&tests);
    machine.args = inner(test);
    machine.has_tools = true;
    machine.files.push((agent, PathBuf::from(AGENT)));
    machine
        .env
        .push((AGENT_VARIABLE.to_owned(), AGENT.to_owned()));
    machine.limit = LIMIT;
    let start = now();
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    let ended = machine.run(&mut stdout, &mut stderr)?;
    let text = [stderr, stdout].concat();
    let text = String::from_utf8_lossy(&text);
    for line in text
        .lines()
        .filter_map(|line| line.strip_prefix("measured: "))
    {
        note(&format!("virtual machine: {line}"));
    }
    ensure!(ended == Outcome::Status(0), "{ended:?}:\n{text}");
    ensure!(text.contains(ONE_PASSED), "no test has run:\n{text}");
    note(&format!(
        "the virtual machine ran for {:.1?}",
        start.elapsed()
    ));
    Ok(())
}

#[test]
fn nftables_passes_all_balancing_cases() -> Result<()> {
    if hosts::is_skipped()? {
        return Ok(());
    }
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare", "--net", "--mount"]);
    command.args(["--propagation", "private"]);
    command.arg(std::env::current_exe()?);
    command.args(inner("vm::inside_nftables"));
    command.env(AGENT_VARIABLE, binary()?);
    let output = command.output().context("start unshare")?;
    let text = [output.stderr, output.stdout].concat();
    let text = String::from_utf8_lossy(&text);
    for line in text
        .lines()
        .filter_map(|line| line.strip_prefix("measured: "))
    {
        note(line);
    }
    ensure!(output.status.success(), "{}:\n{text}", output.status);
    ensure!(text.contains(ONE_PASSED), "no test has run:\n{text}");
    Ok(())
}

/// Copies a program without symbols. They are most of its size, and the emulated machine must unpack it into memory.
fn strip(program: &Path, into: &Path) -> Result<()> {
    let mut strip = Command::new("strip");
    let status = strip.arg("-o").arg(into).arg(program).status();
    ensure!(status.context("run strip")?.success(), "strip failed");
    Ok(())
}

/// Returns the arguments that make this program run one of the tests below.
fn inner(name: &str) -> Vec<String> {
    let args = ["--ignored", "--exact", "--nocapture", name];
    args.map(str::to_owned).into()
}

#[test]
#[ignore = "run by another test in a virtual machine"]
fn inside_ipvs() -> Result<()> {
    balancing::run(BalancerKind::Ipvs)
}

#[test]
#[ignore = "run by another test in a virtual machine"]
fn inside_agent_with_ipvs() -> Result<()> {
    run_agent(BalancerKind::Ipvs)
}

#[test]
#[ignore = "run by another test in a network namespace"]
fn inside_nftables() -> Result<()> {
    balancing::run(BalancerKind::Nftables)?;
    run_agent(BalancerKind::Nftables)
}

fn run_agent(kind: BalancerKind) -> Result<()> {
    let agent = std::env::var_os(AGENT_VARIABLE).context("an agent")?;
    let start = now();
    balancing::agent::run(Path::new(&agent), kind).context("an agent")?;
    note(&format!("agent: ok, {:.1?}", start.elapsed()));
    Ok(())
}
