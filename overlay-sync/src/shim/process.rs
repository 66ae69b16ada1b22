//! Finds and starts the process of the shim.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt};
use rustix::fs::{Mode, fchmod};
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, connect, listen, socket_with,
};
use rustix::process::{Pid, geteuid};
use tracing::{info, warn};

use super::message::Connection;

/// File name of the socket. The systemd units use the same name.
const SOCKET: &str = "shim.sock";

/// File name of the log of a shim that systemd has not started.
const LOG: &str = "shim.log";

/// Unit of a shim that systemd has started.
const UNIT: &str = "/networkdb-shim.service";

/// Name of the process.
pub(super) const NAME: &std::ffi::CStr = c"networkdb-shim";

/// Limit on connections that wait to be accepted.
pub(super) const BACKLOG: i32 = 128;

/// Longest wait for an answer, or for room in the buffer of the socket.
pub(super) const ANSWER_TIME: Duration = Duration::from_secs(2);

/// Connects to the shim. If none runs, starts the program and returns its process, too.
pub(super) fn connect_or_start(
    dir: &Path,
    program: Option<&Path>,
) -> io::Result<(Connection, Option<Child>)> {
    let Some(program) = program else {
        return Ok((open(dir)?, None));
    };
    fs::create_dir_all(dir)?;
    // The lock keeps two agents from starting two shims. It is released when this function returns.
    let lock = File::open(dir)?;
    lock.lock()?;
    match open(dir) {
        Ok(connection) => return Ok((connection, None)),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let listener = listen_at(&dir.join(SOCKET))?;
    // Connect before the shim starts, because a shim without a client would exit at once.
    let connection = open(dir)?;
    let process = Command::new(program)
        .arg0("networkdb")
        .arg("shim")
        .env_clear()
        .stdin(listener)
        // The shim must not inherit the agent's output. A reader of that pipe would otherwise wait until the shim
        // exits.
        .stdout(Stdio::null())
        .stderr(open_log(dir).map_or_else(Stdio::null, Stdio::from))
        .spawn()?;
    info!(pid = process.id(), "shim started");
    Ok((connection, Some(process)))
}

/// Connects to the socket in a directory. Returns an error of the kind [`ErrorKind::NotFound`] if no process listens.
pub(super) fn open(dir: &Path) -> io::Result<Connection> {
    let socket = new_socket()?;
    for direction in [Timeout::Send, Timeout::Recv] {
        set_socket_timeout(&socket, direction, Some(ANSWER_TIME))?;
    }
    match connect(&socket, &SocketAddrUnix::new(dir.join(SOCKET))?) {
        Ok(()) => Ok(Connection::from(socket)),
        Err(Errno::CONNREFUSED) => Err(ErrorKind::NotFound.into()),
        Err(error) => Err(error.into()),
    }
}

/// Opens the log file. It is also opened for reading, because the shim trims the log to its newer half.
fn open_log(dir: &Path) -> Option<File> {
    let mut options = OpenOptions::new();
    options.create(true).read(true).append(true).mode(0o600);
    let opened = options.open(dir.join(LOG));
    opened
        .inspect_err(|error| warn!(%error, "the shim has no log"))
        .ok()
}

/// Returns the process id of the shim at the other end of a connection, even if the shim hangs. Returns `None` if the
/// shim was not listening yet when the connection was made.
pub(super) fn peer(connection: &Connection) -> Option<Pid> {
    // The kernel reports the process that called `listen` last. Until the shim calls it, that process is systemd or an
    // agent.
    let pid = getsockopt(connection, sockopt::PeerCredentials).ok()?.pid();
    let name = fs::read(format!("/proc/{pid}/comm")).ok()?;
    Pid::from_raw(pid).filter(|_| name.trim_ascii_end() == NAME.to_bytes())
}

/// Returns true if systemd runs the shim as the user of this process. The installed unit decides that.
pub(super) fn shares_user(connection: &Connection) -> bool {
    // Unlike `peer`, this ignores the name of the process, because the name differs for a moment after `exec`.
    let is_in_unit = |pid| {
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        groups.lines().any(|group| group.ends_with(UNIT))
    };
    let peer = getsockopt(connection, sockopt::PeerCredentials);
    peer.is_ok_and(|peer| peer.uid() == geteuid().as_raw() && is_in_unit(peer.pid()))
}

/// Listens at a path, replacing the socket of a shim that has exited. Only the user of this process can connect.
fn listen_at(path: &Path) -> io::Result<OwnedFd> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let socket = new_socket()?;
    // `bind` creates the file with the mode of the socket, so the mode is set first.
    fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    bind(&socket, &SocketAddrUnix::new(path)?)?;
    listen(&socket, BACKLOG)?;
    Ok(socket)
}

fn new_socket() -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC;
    Ok(socket_with(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        flags,
        None,
    )?)
}
