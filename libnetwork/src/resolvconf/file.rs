//! Reading and writing `resolv.conf` files.

use std::fs::{OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use base::input::SmallFile;
use sha2::{Digest as _, Sha256};

use super::{NameServer, ResolvConf};

/// Files that list the upstream servers if `/etc/resolv.conf` has only a local resolver. systemd-resolved and
/// `NetworkManager` write them.
const UPSTREAM_PATHS: [&str; 2] = [
    "run/systemd/resolve/resolv.conf",
    "run/NetworkManager/no-stub-resolv.conf",
];

/// Limit on the size of a file, in bytes.
const SIZE_MAX: usize = 64 * 1024;

/// Content of a `resolv.conf`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct File {
    /// All bytes of the file.
    pub content: Vec<u8>,
    /// Hash of the content, as in `sha256:9f86d0…`. If the hash of a container's file differs from the hash that
    /// [`build`] returned, a process in the container has changed the file.
    pub hash: String,
}

impl File {
    fn new(content: Vec<u8>) -> Self {
        Self {
            hash: format!("sha256:{}", hex::encode(Sha256::digest(&content))),
            content,
        }
    }
}

/// The `resolv.conf` of a host, and its content when it was last read.
#[derive(Debug)]
pub struct HostFile {
    root: PathBuf,
    last: Option<File>,
}

impl HostFile {
    /// Returns the file of the host whose root directory is at `root`. Does not read it.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self {
            root: root.into(),
            last: None,
        }
    }

    /// Returns the path of the file that lists the real name servers of the host. That is normally `/etc/resolv.conf`.
    /// Another file is returned if `/etc/resolv.conf` lists only a local resolver, such as 127.0.0.53 of
    /// systemd-resolved.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        let path = self.root.join("etc/resolv.conf");
        let servers = nameservers(&path);
        if servers.is_empty() || !servers.iter().all(NameServer::is_local) {
            return path;
        }
        let mut upstream = UPSTREAM_PATHS.iter().map(|path| self.root.join(path));
        let has_servers =
            |path: &PathBuf| nameservers(path).iter().any(|server| !server.is_local());
        upstream.find(has_servers).unwrap_or(path)
    }

    /// Reads the file at [`path`](Self::path).
    pub fn get(&self) -> io::Result<File> {
        get_specific(&self.path())
    }

    /// Reads the file, and returns it if it has changed since the last call.
    pub fn get_if_changed(&mut self) -> io::Result<Option<&File>> {
        let file = self.get()?;
        if self.last.as_ref() == Some(&file) {
            return Ok(None);
        }
        Ok(Some(self.last.insert(file)))
    }

    /// Returns the file that [`get_if_changed`](Self::get_if_changed) returned last.
    #[must_use]
    pub fn last_modified(&self) -> Option<&File> {
        self.last.as_ref()
    }
}

/// Reads a file of at most 64 KiB.
pub fn get_specific(path: &Path) -> io::Result<File> {
    let content = read(path).map_err(|error| with_path(path, &error))?;
    Ok(File::new(content))
}

/// Writes a file that all users can read, and returns it.
///
/// An existing file keeps its inode, because a container has it as a bind mount and would not see a new one. The content is
/// replaced with one call, so resolvers never read an empty file. Symbolic links are followed: do not use a path that a
/// container controls.
pub fn build(path: &Path, conf: &ResolvConf) -> io::Result<File> {
    let file = File::new(conf.to_string().into_bytes());
    overwrite(path, &file.content).map_err(|error| with_path(path, &error))?;
    Ok(file)
}

/// Returns the bytes of a `resolv.conf`.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    SmallFile::open(path)?.limit(SIZE_MAX).bytes()
}

fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut options = OpenOptions::new();
    let mut file = options
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    file.set_permissions(Permissions::from_mode(0o644))?;
    // Pad with empty lines, so that no old content is visible between the write and the truncation.
    let length = usize::try_from(file.metadata()?.len()).unwrap_or(SIZE_MAX);
    let mut padded = content.to_vec();
    padded.resize(length.min(SIZE_MAX).max(content.len()), b'\n');
    file.write_all(&padded)?;
    file.set_len(content.len() as u64)
}

/// Returns the name servers in a file, none if it cannot be read.
fn nameservers(path: &Path) -> Vec<NameServer> {
    let file = get_specific(path).ok();
    file.map_or_else(Vec::new, |file| {
        ResolvConf::parse(&file.content).nameservers
    })
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
