//! Starts and confines the processes of our own program that outlive the agent: the shim and WireGuard.
//!
//! Each has a listening Unix socket as its standard input, whether the agent or systemd has started it.

use std::ffi::CStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use nix::unistd::{Gid, Uid, close, setgid, setgroups, setuid};
use rustix::fs::{Mode, fchmod};
use rustix::net::sockopt::socket_acceptconn;
use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, listen, socket_with,
};
use rustix::process::{DumpableBehavior, chdir, geteuid, set_dumpable_behavior, setsid};
use rustix::stdio::dup2_stdin;
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities, set_name, set_no_new_privs};
use tracing::warn;

/// Limit on connections that wait to be accepted.
pub(crate) const BACKLOG: i32 = 128;

/// User and group `nobody`.
const NOBODY: u32 = 65_534;

/// Listens at a path, replacing the socket of a process that has exited. Only the user of this process can connect.
pub(crate) fn listen_at(path: &Path, kind: SocketType) -> io::Result<OwnedFd> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let socket = socket_with(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None)?;
    // `bind` creates the file with the mode of the socket, so the mode is set first.
    fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    bind(&socket, &SocketAddrUnix::new(path)?)?;
    listen(&socket, BACKLOG)?;
    Ok(socket)
}

/// Starts a subcommand of a program.
pub(crate) fn spawn(
    program: &Path,
    command: &str,
    listener: OwnedFd,
    log: &Path,
) -> io::Result<Child> {
    // The log is also opened for reading, because the process trims it to its newer half.
    let mut options = OpenOptions::new();
    options.create(true).read(true).append(true).mode(0o600);
    let log = options.open(log);
    let log = log.inspect_err(|error| warn!(%error, command, "the process has no log"));
    Command::new(program)
        .arg0("networkdb")
        .arg(command)
        .env_clear()
        .stdin(listener)
        // The process must not inherit the agent's output. A reader of that pipe would otherwise wait until the process
        // exits.
        .stdout(Stdio::null())
        .stderr(log.map_or_else(|_| Stdio::null(), Stdio::from))
        .spawn()
}

/// Takes the socket from standard input. Also returns true if it listens.
///
/// First closes the descriptors other than `given` that the parent process has left open, such as the lock of a shell
/// script. So this process must not have opened any file.
pub(crate) fn take_socket(given: &[RawFd]) -> io::Result<(OwnedFd, bool)> {
    let open = fs::read_dir("/proc/self/fd").into_iter().flatten();
    let numbers = open.filter_map(|file| file.ok()?.file_name().to_str()?.parse().ok());
    let is_unknown = |number: &RawFd| *number > 2 && !given.contains(number);
    let numbers: Vec<RawFd> = numbers.filter(is_unknown).collect();
    for number in numbers {
        // An error is expected for the descriptor that read the directory, which is already closed.
        close(number).unwrap_or_default();
    }
    let input = io::stdin().as_fd().try_clone_to_owned()?;
    dup2_stdin(File::open("/dev/null")?)?;
    let is_listening = socket_acceptconn(&input).map_err(|_| {
        io::Error::other("standard input is not a socket; the agent or systemd starts this command")
    })?;
    Ok((input, is_listening))
}

/// Names this process, detaches it from its parent and drops its privileges. A step that fails is skipped, because the
/// process also works with privileges, for example in a user namespace without `nobody`.
pub(crate) fn confine(name: &CStr) {
    // The error is ignored, because `setsid` fails for the leader of a process group, such as a service of systemd.
    setsid().map(drop).unwrap_or_default();
    chdir("/").unwrap_or_default();
    // Without a name, `ps` would show the number of a descriptor after `exec`.
    set_name(name).unwrap_or_default();
    if geteuid().is_root() {
        setgroups(&[]).unwrap_or_default();
        setgid(Gid::from_raw(NOBODY)).unwrap_or_default();
        setuid(Uid::from_raw(NOBODY)).unwrap_or_default();
    }
    let none = CapabilitySets {
        effective: CapabilitySet::empty(),
        permitted: CapabilitySet::empty(),
        inheritable: CapabilitySet::empty(),
    };
    set_capabilities(None, none).unwrap_or_default();
    set_no_new_privs(true).unwrap_or_default();
    // Make the process non-dumpable, so that other processes of `nobody` cannot take its descriptors.
    set_dumpable_behavior(DumpableBehavior::NotDumpable).unwrap_or_default();
}
