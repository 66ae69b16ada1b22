//! The demo: a cluster of hosts on this machine, with containers that find each other by name.
//!
//! The hosts are network namespaces. Everything runs in a PID namespace, so nothing outlives the demo. If the machine
//! does not allow these namespaces, the demo shows the database alone.

mod database;
mod hello;
mod hosts;

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use base::quote::shell_word;
use base::tasks::now;
use daemon::process::signals::Signals;
use daemon::process::{block_on, print_error, print_line};
use libnetwork::sandbox::{enter_user_namespace, is_root};
use overlay_sync::kernel::check::check;
use overlay_sync::kernel::netns::{enter_namespaces, run_as_first_process};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

pub(crate) use self::hello::hello;
use crate::commands::args::{DemoArgs, DemoStage};

/// Port of the diagnostic server in the manual.
const DIAGNOSTIC_PORT: u16 = 2_000;

/// Time limit for the hosts to exit.
const LEAVE_WAIT: Duration = Duration::from_millis(300);

/// Runs the demo until Ctrl-C or SIGTERM.
pub(crate) fn run(args: &DemoArgs) -> Result<()> {
    match args.stage {
        Some(DemoStage::Trial) => return trial(),
        Some(DemoStage::Hosts) => return block_on(hosts::run(args)),
        None if args.database => return block_on(database::run(args)),
        None => {}
    }
    // Test in a child process whether the namespaces are allowed, because the test takes steps that a process cannot
    // undo.
    let trial = own_program(args, "trial").output()?;
    if !trial.status.success() {
        let reason = String::from_utf8_lossy(&trial.stderr);
        let reason = reason.trim().trim_start_matches("networkdb: ");
        print_error(&format!(
            "{reason}\nFor now, the demo shows only the database, without containers.\n"
        ));
        return block_on(database::run(args));
    }
    let port = first_port(args, 1);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).with_context(|| {
        format!("--network-diagnostic-port {port}: the port is in use; 0 selects a free one")
    })?;
    enter()?;
    let mut hosts = own_program(args, "hosts");
    hosts.stdin(Stdio::from(OwnedFd::from(listener)));
    block_on(wait(hosts))
}

/// Returns the first of `count` consecutive diagnostic ports, or 0 for free ones. A port that the user has chosen is
/// never replaced.
fn first_port(args: &DemoArgs, count: u16) -> u16 {
    if let Some(port) = args.network_diagnostic_port {
        return port;
    }
    let mut ports = DIAGNOSTIC_PORT..DIAGNOSTIC_PORT + count;
    let Some(port) = ports.find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_err())
    else {
        return DIAGNOSTIC_PORT;
    };
    print_line(&format!(
        "Port {port} is in use, so the demo takes another. Where the manual has port {DIAGNOSTIC_PORT}, use the one shown below.\n"
    ));
    0
}

/// Returns a command that lists the table `greetings` of a network through Docker's diagnostic API.
fn curl_line(server: SocketAddr, network: &str) -> String {
    format!("curl '{server}/gettable?nid={network}&tname=greetings&unsafe'")
}

/// Runs the hosts until they exit, or until a signal arrives. The hosts die with this process.
async fn wait(mut hosts: Command) -> Result<()> {
    let mut signals = Signals::listen()?;
    let mut running = spawn_blocking(move || run_as_first_process(&mut hosts));
    tokio::select! {
        ended = &mut running => {
            let status = ended??;
            ensure!(
                status.success(),
                "the demo has exited early. To see the database alone, run: {} demo --database",
                own_path()
            );
        }
        _ = signals.next() => {
            // Ctrl-C reaches the hosts too. Give them time to print their last line.
            drop(timeout(LEAVE_WAIT, running).await);
        }
    }
    Ok(())
}

/// Returns a command that runs this program for a part of the demo.
fn own_program(args: &DemoArgs, stage: &str) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("networkdb").args(["demo", "--stage", stage]);
    command.args(["--nodes", &args.nodes.to_string()]);
    command
}

/// Tests that this machine allows everything that the hosts need.
fn trial() -> Result<()> {
    let tried = enter().and_then(|()| {
        hosts::mount_dir()?;
        Ok(check(hosts::DIR.as_ref())?)
    });
    tried.map_err(|error| {
        let reason = match error.downcast_ref::<io::Error>().map(io::Error::kind) {
            Some(io::ErrorKind::StorageFull) => {
                "the setting user.max_user_namespaces or user.max_net_namespaces allows no more namespaces"
                    .to_owned()
            }
            _ => format!("{error:#}"),
        };
        anyhow!(
            "this machine does not let you create networks: {reason}.\n{}",
            advice()
        )
    })
}

/// Moves this process into its own namespaces. Needs no privileges where ordinary users may create user namespaces.
fn enter() -> Result<()> {
    Ok(enter_namespaces().or_else(|_| enter_user_namespace())?)
}

/// Returns advice on how to make the demo work on this machine.
fn advice() -> String {
    let marks = [
        "/.dockerenv",
        "/run/.containerenv",
        "/run/systemd/container",
    ];
    let is_container = marks.iter().any(|file| Path::new(file).exists());
    let privileged = "start this container with `docker run --privileged`";
    match (is_root(), is_container) {
        (false, false) => format!("To see containers, run: sudo {}", own_path()),
        (false, true) => format!(
            "To see containers, {privileged}, and run: sudo {}",
            own_path()
        ),
        (true, true) => format!("To see containers, {privileged}."),
        (true, false) => "To see containers, remove that cause, or use another machine.".to_owned(),
    }
}

/// Returns the path of this program, in a form that the user can paste into a shell.
fn own_path() -> String {
    let path = std::env::current_exe().unwrap_or_else(|_| "networkdb".into());
    shell_word(&path.to_string_lossy())
}
