//! Keeps a second agent off the data path of a host.
//!
//! Two agents would undo each other's changes. An agent therefore binds an abstract Unix socket, whose name is unique in
//! a network namespace, and locks a file in the directory of the networks' namespaces. Both stay open on purpose: the
//! kernel releases them with the process.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::mem::forget;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixListener};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{process, thread};

use networkdb::NodeName;
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use rustix::process::geteuid;
use tracing::warn;

/// Abstract name of the socket. `/proc/net/unix` shows it with a leading `@`.
const SOCKET: &str = "networkdb-data-path";

/// Name of the file in the directory.
const FILE: &str = "agent.lock";

/// Limit on the node id in a socket name, in bytes. The whole name has at most 107.
const NODE_BYTES_MAX: usize = 60;

/// Interval between attempts.
const PAUSE: Duration = Duration::from_millis(50);

/// Stand-in for the name of an agent that is still starting, and has not published its name yet.
const UNKNOWN: &str = "another agent";

/// Why this process cannot control the data path.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another agent controls the data path of this network namespace.
    #[error("{0} already controls the data path of this network namespace")]
    Namespace(String),
    /// Another agent uses the directory.
    #[error("{0} already uses the network namespaces in {1}")]
    Directory(String, PathBuf),
    /// The lock cannot be checked.
    #[error("cannot check whether another agent is running: {0}")]
    Io(#[from] io::Error),
}

/// Reserves the data path of this network namespace for this process. Waits up to `patience` for an agent that is
/// stopping.
pub fn lock_namespace(patience: Duration) -> Result<(), LockError> {
    let locked = wait(patience, || {
        let socket = bind()?.map_err(LockError::Namespace)?;
        forget(socket);
        Ok(())
    });
    match locked {
        // Every attempt to connect to the holder has failed, so the holder is no agent. Any user can bind the name,
        // and must not be able to block the agent that way, so continue without the lock.
        Err(LockError::Namespace(owner)) if owner == UNKNOWN => {
            warn!(
                "a process that is no agent holds the lock of the data path; continuing without it"
            );
            Ok(())
        }
        locked => locked,
    }
}

/// Reserves a directory of network namespaces for this process. Waits up to `patience` for an agent that is stopping.
pub fn lock_directory(dir: &Path, patience: Duration) -> Result<(), LockError> {
    fs::create_dir_all(dir)?;
    let named = |error: io::Error| {
        let path = dir.join(FILE);
        io::Error::new(error.kind(), format!("{}: {error}", path.display()))
    };
    let locked = wait(patience, || {
        open(dir)
            .map_err(named)?
            .map_err(|user| LockError::Directory(user, dir.to_owned()))
    });
    locked.map(forget)
}

/// Publishes the name of this process, which another agent reports if it cannot get a lock.
pub fn announce(dir: &Path, node: &NodeName) -> io::Result<()> {
    let pid = process::id();
    let text = node.as_str();
    fs::write(dir.join(FILE), format!("node {node} (pid {pid})"))?;
    let short = &text[..text.floor_char_boundary(NODE_BYTES_MAX)];
    let name = SocketAddr::from_abstract_name(format!("{SOCKET}/{pid}/{short}"))?;
    match UnixDatagram::bind_addr(&name) {
        // Any user can bind this name first. Another agent then reports only our process id, without the node.
        Err(error) if error.kind() == ErrorKind::AddrInUse => Ok(()),
        bound => bound.map(forget),
    }
}

/// Returns the agent that uses a directory of network namespaces.
pub fn user_of(dir: &Path) -> io::Result<Option<String>> {
    match open(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        outcome => Ok(outcome?.err()),
    }
}

fn wait<T>(
    patience: Duration,
    mut lock: impl FnMut() -> Result<T, LockError>,
) -> Result<T, LockError> {
    let mut attempts = patience.as_millis() / PAUSE.as_millis();
    loop {
        match lock() {
            Err(LockError::Namespace(_) | LockError::Directory(..)) if attempts > 0 => {
                attempts -= 1;
                thread::sleep(PAUSE);
            }
            outcome => return outcome,
        }
    }
}

/// Opens and locks the file in a directory. If another agent holds the lock, the inner error is that agent's name.
fn open(dir: &Path) -> io::Result<Result<File, String>> {
    let mut options = File::options();
    let options = options.read(true).write(true).create(true).truncate(false);
    let mut file = options.mode(0o600).open(dir.join(FILE))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Ok(file)),
        Err(Errno::WOULDBLOCK) => {
            let mut user = String::new();
            file.read_to_string(&mut user)?;
            let is_known = !user.is_empty();
            Ok(Err(if is_known { user } else { UNKNOWN.to_owned() }))
        }
        Err(error) => Err(error.into()),
    }
}

/// Binds the socket of this network namespace. If another agent has bound it, the inner error is that agent's name.
fn bind() -> io::Result<Result<Option<UnixListener>, String>> {
    let name = SocketAddr::from_abstract_name(SOCKET)?;
    match UnixListener::bind_addr(&name) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => {}
        outcome => return outcome.map(|socket| Ok(Some(socket))),
    }
    // Use a non-blocking socket, because a blocking `connect` would wait for ever if the backlog is full.
    let stream = socket_with(
        AddressFamily::UNIX,
        SocketType::STREAM,
        SocketFlags::NONBLOCK | SocketFlags::CLOEXEC,
        None,
    )?;
    let owner = match connect(
        &stream,
        &SocketAddrUnix::new_abstract_name(SOCKET.as_bytes())?,
    ) {
        Ok(()) => getsockopt(&stream, PeerCredentials)?,
        // The owner may have just exited. The caller tries again.
        Err(_) => return Ok(Err(UNKNOWN.to_owned())),
    };
    let pid = owner.pid();
    // Ignore a holder that is neither root nor our user. Any user can bind the name, but a real agent has privileges.
    if owner.uid() != 0 && owner.uid() != geteuid().as_raw() {
        warn!(
            pid,
            user = owner.uid(),
            "a process without privileges holds the lock of the data path; continuing without it"
        );
        return Ok(Ok(None));
    }
    let sockets = fs::read_to_string("/proc/thread-self/net/unix").unwrap_or_default();
    let prefix = format!("@{SOCKET}/{pid}/");
    let node = sockets.lines().find_map(|line| line.split_once(&prefix));
    Ok(Err(match node {
        Some((_, node)) => format!("node {node} (pid {pid})"),
        None => format!("{UNKNOWN} (pid {pid})"),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_has_one_user() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(user_of(&dir.path().join("missing")).unwrap(), None);
        assert_eq!(user_of(dir.path()).unwrap(), None);
        lock_directory(dir.path(), Duration::ZERO).unwrap();
        assert_eq!(user_of(dir.path()).unwrap().unwrap(), UNKNOWN);
        announce(dir.path(), &"n1".parse().unwrap()).unwrap();
        let refused = lock_directory(dir.path(), PAUSE).unwrap_err().to_string();
        let name = format!("node n1 (pid {}) already uses", process::id());
        assert!(refused.starts_with(&name), "{refused}");
    }
}
