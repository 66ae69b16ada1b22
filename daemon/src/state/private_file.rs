//! Reads and writes private files. After a power cut, a file has either its old or its new content, and the new content
//! if the write has succeeded.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use base::input::SmallFile;
use base::quote::shell_word;
use rustix::fs::{Mode, fchmod};
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

use crate::state::turn::Turn;

/// Atomically writes a file that only the owner of its directory can read.
pub fn write_private(path: &Path, text: &str) -> Result<()> {
    write_private_with(path, |_| text)
}

/// Like [`write_private`], for content that depends on the new file. `text` gets the temporary path before the rename.
pub(crate) fn write_private_with<T: AsRef<[u8]>>(
    path: &Path,
    text: impl FnOnce(&Path) -> T,
) -> Result<()> {
    let new = path.with_extension("new");
    let write = || {
        // Another writer of this temporary file has to wait until it is renamed.
        let turn = Turn::take(&new, || {})?;
        let mut file = turn.file();
        file.write_all(text(&new).as_ref())?;
        base::file::replace(file, &new, path)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// Removes a file if it exists.
pub fn remove_file(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", path.display()))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Listens on a Unix socket to which only this user can connect, even right after its creation.
pub(crate) fn listen(path: &Path) -> io::Result<UnixListener> {
    let socket = net::socket_with(
        AddressFamily::UNIX,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    // Set the mode before `bind`, because `bind` creates the file with the mode of the socket.
    fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    net::listen(&socket, -1)?;
    Ok(socket.into())
}

/// Moves a file that was just written into its place, durably.
pub(crate) fn replace(new: &Path, path: &Path) -> io::Result<()> {
    base::file::replace(&File::open(new)?, new, path)
}

/// Returns true if a file keeps its secret. Root may let a group read its file, as Kubernetes does for `fsGroup`.
fn is_private(mode: u32, owner: u32) -> bool {
    let forbidden = if owner == 0 { 0o037 } else { 0o077 };
    mode & forbidden == 0
}

/// Reads a file of keys or tokens. Refuses a file that other users may access.
pub fn read_secret(name: &str, path: &Path) -> Result<String> {
    let unreadable = || format!("cannot read {name}");
    let file = SmallFile::open(path).with_context(unreadable)?;
    let mode = file.metadata().permissions().mode();
    let (kind, owner) = (file.metadata().file_type(), file.metadata().uid());
    let text = file.text_lossy().with_context(unreadable)?;
    if !is_private(mode, owner) {
        let mode = mode & 0o777;
        let path = shell_word(&path.to_string_lossy());
        let advice = match kind.is_file() {
            true => format!(
                "run `chmod 600 {path}`; in Kubernetes, give the volume `defaultMode: 0440` and the pod an `fsGroup`"
            ),
            false => "use a regular file with the mode 0600".to_owned(),
        };
        bail!("{name} is accessible to other users (mode {mode:04o}): {advice}");
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_may_let_a_group_read_a_secret() {
        for (mode, of_root, of_user) in [
            (0o600, true, true),
            (0o440, true, false),
            (0o640, true, false),
            (0o660, false, false),
            (0o444, false, false),
        ] {
            assert_eq!(
                [0, 1_000].map(|owner| is_private(mode, owner)),
                [of_root, of_user],
                "{mode:o}"
            );
        }
    }
}
