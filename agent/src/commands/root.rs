//! Gives a command root's rights through sudo, so that users need not know which commands need root. Lets the commands
//! that change this host take turns.

use std::fs::{self, File};
use std::io::{ErrorKind, IsTerminal as _, Seek as _, Write as _, stderr, stdin};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, io};

use anyhow::{Context as _, Result, bail};
use base::quote::shell_word;
use daemon::process::print_error;
use daemon::state::turn::Turn;
use diagnostic::default_socket;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::geteuid;

use super::args::tables::{ImportArgs, TableAction, TableArgs};
use super::args::{self, ApplyArgs};

/// The socket of an agent that runs as a service.
const SOCKET: &str = "/run/networkdb/networkdb.sock";

/// The file that a command holds while it changes this host. It is outside the state directory, which `leave` removes.
const TURN: &str = "/run/networkdb.lock";

/// Like [`require`], and then waits until no other command changes the files of this host or restarts its agent.
pub(super) fn take_turn() -> Result<Turn> {
    require()?;
    let on_wait = || print_error("waiting for another networkdb command that changes this host");
    let taken = fs::create_dir_all("/run").and_then(|()| Turn::take(TURN.as_ref(), on_wait));
    taken.with_context(|| format!("cannot create {TURN}"))
}

/// Like [`take_turn`], for a command that also works without root, and then changes no file itself.
pub(super) fn take_turn_if_root() -> Result<Option<Turn>> {
    geteuid().is_root().then(take_turn).transpose()
}

/// Returns the command that runs this program as root. sudo reads a password from the terminal, not from stdin.
pub(super) fn sudo() -> io::Result<Command> {
    let mut sudo = Command::new("sudo");
    sudo.arg("--").arg(env::current_exe()?);
    Ok(sudo)
}

/// Returns `Ok` if this process is root. Otherwise runs the command again as root, or fails with advice on how to run
/// it as root.
pub(super) fn require() -> Result<()> {
    require_for(&own_arguments())
}

/// Like [`require`], but runs the command again with `args`, which sudo will log.
pub(super) fn require_for(args: &[String]) -> Result<()> {
    if geteuid().is_root() {
        return Ok(());
    }
    run_again(args, Stdio::inherit())?;
    // Print the full path, because sudo's `PATH` may lack the directory of this program.
    let program = env::current_exe().unwrap_or_else(|_| "networkdb".into());
    let program = shell_word(&program.to_string_lossy());
    let words = Vec::from_iter(args.iter().map(|it| shell_word(it))).join(" ");
    bail!("this needs root: run `sudo {program} {words}`")
}

/// Runs the command again as root if the agent of this host would refuse the current user. If sudo cannot be used, the
/// command continues, and reports the refusal.
pub(crate) fn reach_agent(command: &args::Command) -> Result<()> {
    let mut args = own_arguments();
    let is_named = |it: &String| it == "--agent" || it.starts_with("--agent=");
    let has_own = || default_socket().is_some_and(|it| UnixStream::connect(it).is_ok());
    let is_denied =
        || UnixStream::connect(SOCKET).is_err_and(|it| it.kind() == ErrorKind::PermissionDenied);
    if geteuid().is_root() || args.iter().any(is_named) || !is_denied() || has_own() {
        return Ok(());
    }
    let mut input = Stdio::inherit();
    // sudo closes the descriptor of `<(…)`, so pass such a file on stdin.
    if let args::Command::Apply(ApplyArgs { file, .. })
    | args::Command::Table(TableArgs {
        action: TableAction::Import(ImportArgs { file, .. }),
    }) = command
        && (file.starts_with("/dev/fd") || file.starts_with("/proc/self"))
    {
        let opened = File::open(file).with_context(|| file.display().to_string())?;
        input = opened.into();
        let named = args.iter_mut().filter(|it| file == Path::new(it));
        named.for_each(|it| "-".clone_into(it));
    }
    // sudo logs its arguments, so pass a value on stdin.
    if let args::Command::Table(table) = command
        && let TableAction::Put(put) = &table.action
        && let Some(value) = put.value.as_ref().filter(|it| *it != "-")
    {
        let mut file = File::from(memfd_create("value", MemfdFlags::CLOEXEC)?);
        file.write_all(value.as_bytes())?;
        file.rewind()?;
        (args, input) = (put.words_without_value(), file.into());
    }
    run_again(&args, input)
}

/// Replaces this process by the command under sudo. Returns `Ok` if sudo is missing, or needs a password and cannot
/// prompt for it.
fn run_again(args: &[String], input: Stdio) -> Result<()> {
    let can_ask = stdin().is_terminal() && stderr().is_terminal();
    let mut test = Command::new("sudo");
    test.args(["-n", "--"])
        .arg(env::current_exe()?)
        .arg("--version")
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    match test.stderr(Stdio::null()).status() {
        Ok(status) if status.success() || can_ask => {
            Err(sudo()?.args(args).stdin(input).exec()).context("cannot run sudo")
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

fn own_arguments() -> Vec<String> {
    let args = env::args_os().skip(1);
    args.map(|it| it.to_string_lossy().into_owned()).collect()
}
