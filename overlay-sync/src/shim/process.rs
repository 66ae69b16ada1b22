//! Finds and starts the process of the shim.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt};
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use rustix::process::{Pid, geteuid};
use tracing::{info, warn};

use super::message::Connection;
use crate::program::{self, resident};

/// File name of the socket. The systemd units use the same name.
const SOCKET: &str = "shim.sock";

/// File name of the log of a shim that systemd has not started.
const LOG: &str = "shim.log";

/// Unit of a shim that systemd has started.
const UNIT: &str = "/networkdb-shim.service";

/// Name of the process.
pub(super) const NAME: &std::ffi::CStr = c"networkdb-shim";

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
    match kill_unreachable(&dir.join(SOCKET)) {
        Ok(false) => {}
        Ok(true) => warn!("the socket of the shim was deleted; killed that shim"),
        Err(error) => warn!(%error, "cannot kill a shim whose socket was deleted"),
    }
    let listener = resident::listen_at(&dir.join(SOCKET), SocketType::SEQPACKET)?;
    // Connect before the shim starts, because a shim without a client would exit at once.
    let connection = open(dir)?;
    let process = resident::spawn(program, "shim", listener, &dir.join(LOG))?;
    info!(pid = process.id(), "shim started");
    Ok((connection, Some(process)))
}

/// Kills the shim that still listens at a path whose file was deleted, and returns false if there is none.
///
/// No agent can reach that shim again. But Docker keeps its connections to it, so no container could start.
fn kill_unreachable(path: &Path) -> io::Result<bool> {
    // A line ends with the inode of a socket, and the path to which it was bound.
    let end = format!(" {}", path.display());
    let sockets = fs::read("/proc/self/net/unix")?;
    let sockets = String::from_utf8_lossy(&sockets);
    let inodes = sockets
        .lines()
        .filter_map(|line| line.strip_suffix(&end)?.rsplit(' ').next());
    let links = Vec::from_iter(inodes.map(|inode| PathBuf::from(format!("socket:[{inode}]"))));
    let listens = |dir: &Path| {
        let mut open = fs::read_dir(dir.join("fd")).into_iter().flatten().flatten();
        open.any(|file| fs::read_link(file.path()).is_ok_and(|it| links.contains(&it)))
    };
    Ok(!links.is_empty() && program::kill(|dir, _| is_shim(dir) && listens(dir))?)
}

/// Returns true if a directory in `/proc` is that of a shim.
fn is_shim(dir: &Path) -> bool {
    fs::read(dir.join("comm")).is_ok_and(|name| name.trim_ascii_end() == NAME.to_bytes())
}

/// Connects to the socket in a directory. Returns an error of the kind [`ErrorKind::NotFound`] if no process listens.
pub(super) fn open(dir: &Path) -> io::Result<Connection> {
    let flags = SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
    for direction in [Timeout::Send, Timeout::Recv] {
        set_socket_timeout(&socket, direction, Some(ANSWER_TIME))?;
    }
    match connect(&socket, &SocketAddrUnix::new(dir.join(SOCKET))?) {
        Ok(()) => Ok(Connection::from(socket)),
        Err(Errno::CONNREFUSED) => Err(ErrorKind::NotFound.into()),
        Err(error) => Err(error.into()),
    }
}

/// Returns the process id of the shim at the other end of a connection, even if the shim hangs. Returns `None` if the
/// shim was not listening yet when the connection was made.
pub(super) fn peer(connection: &Connection) -> Option<Pid> {
    // The kernel reports the process that called `listen` last. Until the shim calls it, that process is systemd or an
    // agent.
    let pid = getsockopt(connection, sockopt::PeerCredentials).ok()?.pid();
    Pid::from_raw(pid).filter(|_| is_shim(format!("/proc/{pid}").as_ref()))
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
