//! Unix socket of the diagnostic server. Its file permissions decide who can use it.

use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt as _, FileTypeExt as _, OpenOptionsExt as _, PermissionsExt as _, chown,
};
use std::os::unix::net::UnixStream as StdStream;
use std::path::{Path, PathBuf};

use nix::unistd::{Gid, Group, getegid, geteuid};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::{UnixListener, UnixStream};

use super::{BACKLOG, restart};

/// The socket of an agent that runs as root.
const SYSTEM_SOCKET: &str = "/run/networkdb/networkdb.sock";

/// Number of connection attempts while waiting for a service manager to restart a crashed agent.
const CRASH_PAUSES: u32 = 40;

/// Group whose members may use the socket of an agent that runs as root.
pub(crate) const GROUP: &str = "networkdb";

/// A Unix socket. Only one process serves a path at a time; the socket is removed on drop.
#[derive(Debug)]
pub(crate) struct UnixSocket {
    listener: UnixListener,
    path: PathBuf,
    /// Locked while the socket is served.
    lock: File,
}

/// The socket cannot be served.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UnixSocketError {
    /// Another process serves the socket.
    #[error("{} belongs to another running agent", path.display())]
    InUse {
        /// The path.
        path: PathBuf,
    },
    /// The operating system refused an operation on the socket.
    #[error("{}: {reason}", path.display())]
    Io {
        /// The path.
        path: PathBuf,
        /// The reason.
        reason: io::Error,
    },
}

impl UnixSocket {
    pub(crate) fn bind(path: &Path) -> Result<Self, UnixSocketError> {
        let io = |reason| UnixSocketError::Io {
            path: path.to_owned(),
            reason,
        };
        if let Some(dir) = path.parent().filter(|dir| !dir.exists()) {
            create_dir(dir).map_err(io)?;
        }
        let lock = lock_file(path).map_err(io)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let path = path.to_owned();
                return Err(UnixSocketError::InUse { path });
            }
            Err(TryLockError::Error(reason)) => return Err(io(reason)),
        }
        let listener = listen(path).map_err(io)?;
        restart::end(path);
        Ok(Self {
            listener,
            path: path.to_owned(),
            lock,
        })
    }

    /// Accepts a connection; returns it with the user id of the client.
    pub(crate) async fn accept(&self) -> io::Result<(UnixStream, u32)> {
        let (stream, _) = self.listener.accept().await?;
        let uid = stream.peer_cred()?.uid();
        Ok((stream, uid))
    }
}

impl Drop for UnixSocket {
    fn drop(&mut self) {
        // Ignore errors, because the next agent replaces a leftover socket.
        drop(fs::remove_file(&self.path));
        // Unlock explicitly. Closing is not enough, because a child process that another thread is starting shares the
        // descriptor until its `exec`.
        drop(self.lock.unlock());
    }
}

/// Creates a directory that others can enter but not change, whatever the umask is.
fn create_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o755))
}

/// Opens the lock file of a socket. Other users get no access to the file, because they could otherwise lock it and
/// keep the agent from starting.
fn lock_file(path: &Path) -> io::Result<File> {
    let mut name = path.as_os_str().to_owned();
    name.push(".lock");
    File::options()
        .create(true)
        .write(true)
        .truncate(false)
        .mode(0o600)
        .open(name)
}

/// Creates the socket, replacing one left by an earlier process. The socket starts to listen only after its permissions
/// are set.
fn listen(path: &Path) -> io::Result<UnixListener> {
    match fs::symlink_metadata(path) {
        Ok(old) if old.file_type().is_socket() => fs::remove_file(path)?,
        Ok(_) => return Err(io::Error::other("the file exists and is not a socket")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    if let Some(group) = group()? {
        chown(path, None, Some(group))?;
        fs::set_permissions(path, Permissions::from_mode(0o660))?;
    }
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    UnixListener::from_std(std::os::unix::net::UnixListener::from(socket))
}

/// Returns the id of [`GROUP`]. Returns `None` if the group does not exist, or if this process neither is root nor runs
/// in that group.
fn group() -> io::Result<Option<u32>> {
    let group = match Group::from_name(GROUP) {
        // Treat a missing `/etc/group` like a missing group, because a container image may lack that file.
        Err(nix::errno::Errno::ENOENT) => None,
        found => found?.map(|group| group.gid),
    };
    let may_share = |gid: &Gid| geteuid().is_root() || getegid() == *gid;
    Ok(group.filter(may_share).map(Gid::as_raw))
}

/// Returns the path of the socket for an agent of this user: `/run/networkdb/networkdb.sock` for root, else
/// `$XDG_RUNTIME_DIR/networkdb.sock`.
#[must_use]
pub fn default_socket() -> Option<PathBuf> {
    if geteuid().is_root() {
        return Some(SYSTEM_SOCKET.into());
    }
    let dir = PathBuf::from(std::env::var_os("XDG_RUNTIME_DIR")?);
    dir.is_absolute().then(|| dir.join("networkdb.sock"))
}

/// Finds the socket of an agent on this host: that of this user's agent, else that of root's agent. No TCP port is
/// tried, because any account can listen on one.
pub(crate) fn find_agent() -> PathBuf {
    let mut restarting = None;
    for path in default_socket().into_iter().chain([SYSTEM_SOCKET.into()]) {
        match StdStream::connect(&path) {
            Ok(_) => return path,
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            Err(error) => restarting = restarting.or(is_restarting(&path, &error).then_some(path)),
        }
    }
    restarting.unwrap_or_else(|| SYSTEM_SOCKET.into())
}

/// Returns true if a socket has not answered because its agent is restarting. If the agent seems to have crashed, first
/// waits a moment for the restart.
fn is_restarting(path: &Path, error: &io::Error) -> bool {
    let is_back = |_| {
        std::thread::sleep(restart::PAUSE);
        StdStream::connect(path).is_ok()
    };
    restart::is_expected(path)
        || error.kind() == io::ErrorKind::ConnectionRefused && (0..CRASH_PAUSES).any(is_back)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_process_serves_a_socket_and_its_successor_replaces_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/networkdb.sock");
        let socket = UnixSocket::bind(&path).unwrap();
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o007, 0, "{mode:o}");
        let error = UnixSocket::bind(&path).unwrap_err();
        assert!(matches!(error, UnixSocketError::InUse { .. }), "{error}");
        let _client = UnixStream::connect(&path).await.unwrap();
        assert_eq!(socket.accept().await.unwrap().1, geteuid().as_raw());
        let _inherited = socket.lock.try_clone().unwrap();
        // A killed process leaves its socket behind.
        drop(socket);
        drop(StdStream::connect(&path).unwrap_err());
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        drop(UnixSocket::bind(&path).unwrap());
        assert!(!path.exists());
        fs::write(&path, "not a socket").unwrap();
        assert!(UnixSocket::bind(&path).is_err());
        assert!(path.exists());
    }
}
