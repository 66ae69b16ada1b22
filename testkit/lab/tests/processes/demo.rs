//! The demo with hosts and containers.

use std::fs::{self, Permissions};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::http;
use lab::e2e::process::{Process, SOON, Signal, binary, copy_binary, note, until};
use lab::hosts::check_root;
use lab::skip;
use overlay_sync::kernel::wireguard::{self, Implementation};
use tempfile::TempDir;

/// User and group `nobody`.
const NOBODY: u32 = 65_534;

/// Number of commands that the demo shows, up to the request to the service.
const COMMANDS_BEFORE_ANSWER: usize = 8;

/// Returns the number of processes that run a program.
fn count(program: &Path) -> Result<usize> {
    let mut count = 0;
    for process in fs::read_dir("/proc")? {
        let running = fs::read_link(process?.path().join("exe"));
        count += usize::from(running.is_ok_and(|running| running == program));
    }
    Ok(count)
}

/// Returns a command that runs a program without root.
fn as_ordinary_user(program: &Path) -> Command {
    let mut command = Command::new(program);
    if check_root().is_ok() {
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}

/// Returns the reason if ordinary users cannot create the namespaces of the demo on this machine.
pub(crate) fn missing_namespaces() -> Option<String> {
    let mut probe = as_ordinary_user("unshare".as_ref());
    probe.args(["--map-root-user", "--net", "--mount", "true"]);
    let error = match probe.output() {
        Ok(output) if output.status.success() => return None,
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => format!("unshare: {error}"),
    };
    Some(format!("ordinary users cannot create namespaces: {error}"))
}

/// Copies the program into a directory that every user can read.
fn readable_copy() -> Result<(TempDir, PathBuf)> {
    let dir = tempfile::tempdir()?;
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755))?;
    let program = dir.path().join("networkdb");
    copy_binary(&program)?;
    Ok((dir, program))
}

/// Follows the commands of the demo to its verdict. Each has a deadline of its own.
fn await_good_verdict(demo: &Process) -> Result<()> {
    for command in 1..=COMMANDS_BEFORE_ANSWER {
        demo.line("host", command)?;
    }
    demo.line("Hello from web", 1)?;
    for command in ["node ls", "ps", "check", "status"] {
        demo.line(&format!("host3$ networkdb {command}"), 1)?;
    }
    // Without nft, the demo announces that `status` reports that.
    if skip::unless_installed(&["nft"])? {
        return Ok(());
    }
    demo.line("good: all 3 hosts are well", 1).map(drop)
}

/// Checks the entry that the demo shows, and that its port only reads.
fn check_entry(demo: &Process, addr: SocketAddr) -> Result<()> {
    demo.line("host2$ networkdb table put ", 1)?;
    demo.line("host1$ networkdb table get ", 1)?;
    demo.line("world", 1)?;
    let change = http::get(addr, "/deleteentry?nid=app&tname=greetings&key=hello")?;
    ensure!(change.status == 403, "{}", change.body);
    if !skip::unless_installed(&["curl"])? {
        let table = run_curl(demo, Command::new("env"))?;
        ensure!(table.contains("k:`hello` -> v:`world`"), "{table}");
    }
    Ok(())
}

/// Runs the demo's line with `curl` under a command, and returns its output.
fn run_curl(demo: &Process, mut under: Command) -> Result<String> {
    let line = format!("curl {}", demo.line("  curl ", 1)?);
    let output = under
        .args(["sh", "-c", &line])
        .env("no_proxy", "*")
        .output()?;
    ensure!(output.status.success(), "{line}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

#[test]
fn demo_takes_port_2000_and_another_one_if_that_is_in_use() -> Result<()> {
    if skip::if_missing(missing_namespaces())?
        || skip::unless_installed(&["curl", "nsenter", "ip"])?
    {
        return Ok(());
    }
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "sh", "-ec"]);
    command
        .args(["ip link set lo up; exec \"$0\" demo --database"])
        .arg(binary()?);
    let first = Process::start_command(command)?;
    first.line("3 entries, one written on each node", 1)?;
    ensure!(first.line("  curl ", 1)?.starts_with("'127.0.0.1:2000/"));
    let beside = || {
        let mut command = Command::new("nsenter");
        command.args(["--user", "--net", "--preserve-credentials", "--target"]);
        command.arg(first.id().to_string());
        command
    };
    let mut command = beside();
    command
        .arg(binary()?)
        .args(["demo", "--database", "--nodes", "2"]);
    let second = Process::start_command(command)?;
    second.line("Port 2000 is in use", 1)?;
    second.line("2 entries, one written on each node", 1)?;
    ensure!(run_curl(&first, beside())?.starts_with("OK\ntotal entries: 3\n"));
    ensure!(run_curl(&second, beside())?.starts_with("OK\ntotal entries: 2\n"));
    let url = second.line("  curl '", 1)?;
    let agent = url.split('/').next().unwrap_or_default();
    let mut status = beside();
    status.arg(binary()?).args(["status", "--agent", agent]);
    let verdict = status.output()?;
    let is_good = verdict.stdout == b"good: node1 is up; live members: 2\n";
    ensure!(verdict.status.success() && is_good, "{verdict:?}");
    Ok(())
}

#[test]
fn bare_name_starts_the_demo_unless_the_machine_has_the_state_of_a_host() -> Result<()> {
    if skip::if_missing(missing_namespaces())? || skip::unless_installed(&["ip"])? {
        return Ok(());
    }
    let script =
        "ip link set lo up; mount -t tmpfs tmpfs /var/lib; mkdir -p /var/lib/$1; exec \"$0\"";
    for (dir, line) in [("networkdb", "host1$ "), ("networkdb/state", "Usage: ")] {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "--mount", "sh", "-ec", script]);
        command.arg(binary()?).arg(dir);
        Process::start_command(command)?.line(line, 1)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn as_root_demo_shows_init_where_it_can_encrypt_and_ends_well() -> Result<()> {
    let missing = check_root().err().map(|it| it.to_string());
    let missing = missing.or_else(missing_namespaces);
    if skip::if_missing(missing.or(wireguard::available().err().map(|it| it.to_string())))? {
        return Ok(());
    }
    let (_dir, program) = readable_copy()?;
    // The device of TUN has the given mode, in a mount namespace of the test.
    let script = "mount -t tmpfs tmpfs /dev/net; mknod -m $0 /dev/net/tun c 10 200; exec \"$@\"";
    for (user, mode) in [(0, "600"), (NOBODY, "666"), (NOBODY, "600")] {
        let mut command = Command::new("unshare");
        command.args([
            "--mount",
            "sh",
            "-ec",
            script,
            mode,
            "setpriv",
            "--clear-groups",
        ]);
        command.args(["--reuid", "--regid"].map(|flag| format!("{flag}={user}")));
        command
            .arg(&program)
            .args(["--network-diagnostic-port", "0"]);
        let demo = Process::start_command(command)?;
        await_good_verdict(&demo)?;
        let commands = [demo.line("host1$ ", 1)?, demo.line("host2$ ", 1)?];
        if (user, mode) == (NOBODY, "600") && wireguard::available()? != Implementation::Kernel {
            let reason = demo.line("The demo does not encrypt", 1)?;
            ensure!(reason.contains("/dev/net/tun cannot be opened"), "{reason}");
            ensure!(
                commands[0] == "networkdb init --encrypted=false",
                "{commands:?}"
            );
        } else {
            ensure!(commands[0] == "networkdb init", "{commands:?}");
            ensure!(commands[1].starts_with("networkdb join "), "{commands:?}");
        }
    }
    Ok(())
}

#[test]
fn demo_without_namespaces_shows_the_database_and_what_to_type() -> Result<()> {
    if skip::if_missing(missing_namespaces())? {
        return Ok(());
    }
    let restrict = "echo 0 >/proc/sys/user/max_user_namespaces; exec setpriv --bounding-set -all --inh-caps -all \"$@\" 2>&1";
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "sh", "-ec", restrict, "sh"]);
    command
        .arg(binary()?)
        .args(["--network-diagnostic-port", "0"]);
    let demo = Process::start_command(command)?;
    let reason = demo.line("networkdb: this machine does not let you", 1)?;
    ensure!(reason.contains("user.max_user_namespaces"), "{reason}");
    demo.line("To see containers, ", 1)?;
    demo.line("3 entries, one written on each node", 1)?;
    Ok(())
}

#[test]
fn demo_connects_containers_for_an_ordinary_user_and_leaves_nothing() -> Result<()> {
    if skip::if_missing(missing_namespaces())? {
        return Ok(());
    }
    // All processes of the demo run this copy.
    let (_dir, program) = readable_copy()?;
    for signal in [Signal::INT, Signal::TERM, Signal::KILL] {
        let mut command = as_ordinary_user(&program);
        command.args(["--network-diagnostic-port", "0"]);
        // Nothing listens there.
        command.envs(["http_proxy", "ALL_PROXY"].map(|name| (name, "http://127.0.0.1:9")));
        let mut demo = Process::start_command(command)?;
        await_good_verdict(&demo)?;
        let took = demo.line("That took ", 1)?;
        note(&format!("demo: {took}"));
        let (_, port) = took.split_once("http://localhost:").context("a URL")?;
        let port = port.trim_end_matches("/ui").parse()?;
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let members = http::get(addr, "/clusterpeers")?.body;
        ensure!(members.starts_with("OK\ntotal entries: 3\n"), "{members}");
        ensure!(http::get(addr, "/ui")?.status == 200);
        check_entry(&demo, addr)?;
        ensure!(count(&program)? >= 7, "three agents and the demo run");
        demo.signal(signal)?;
        let code = demo.exit_code()?;
        ensure!(
            signal == Signal::KILL || code == Some(0),
            "{signal:?}: {code:?}"
        );
        until("all processes to end", SOON, || Ok(count(&program)? == 0))?;
    }
    Ok(())
}
