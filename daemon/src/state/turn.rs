//! Lets processes take turns. A process has its turn while it holds a file that it has created and locked.
//!
//! The file exists only during a turn, and only its owner can open it, so other users cannot block a turn. A process
//! that is killed leaves the file unlocked, and the next one removes it.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use rustix::fs::{Mode, OFlags, open};
use rustix::io::Errno;
use rustix::process::geteuid;

/// A new, empty file that no other process uses. The turn ends when this is dropped or the file is renamed.
#[derive(Debug)]
#[must_use = "the turn ends when this is dropped"]
pub struct Turn {
    path: PathBuf,
    file: File,
}

impl Turn {
    /// Waits until no other process reads, edits and writes a file.
    pub fn to_edit(path: &Path) -> Result<Self> {
        let taken = Self::take(&path.with_added_extension("lock"), || {});
        taken.with_context(|| format!("cannot write {}", path.display()))
    }

    /// Creates the file at a path, after the turn of any other process. Calls `on_wait` once if it has to wait.
    pub fn take(path: &Path, on_wait: impl FnOnce()) -> io::Result<Self> {
        let mut on_wait = Some(on_wait);
        loop {
            let Some((file, is_new)) = create_or_open(path)? else {
                continue;
            };
            match file.try_lock() {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => {
                    on_wait.take().into_iter().for_each(|call| call());
                    file.lock()?;
                }
                Err(TryLockError::Error(error)) => return Err(error),
            }
            let path = path.to_owned();
            let turn = Self { path, file };
            match (turn.is_in_place(), is_new) {
                (true, true) => return Ok(turn),
                // Never use a file of another process, because the owner of the directory could have put a link there.
                (true, false) => fs::remove_file(&turn.path)?,
                (false, _) => {}
            }
        }
    }

    /// Returns the file, which is open for writing.
    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    fn is_in_place(&self) -> bool {
        let ids = [self.file.metadata(), fs::symlink_metadata(&self.path)];
        let [own, found] = ids.map(|it| it.map(|it| (it.dev(), it.ino())).ok());
        own.is_some() && own == found
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        // Errors do no harm: the next process removes a file that is left, and the lock ends when the file is closed.
        if self.is_in_place() {
            drop(fs::remove_file(&self.path));
        }
        drop(self.file.unlock());
    }
}

/// Returns the file at a path, and true if it is new. Returns `None` if the caller has to try again.
fn create_or_open(path: &Path) -> io::Result<Option<(File, bool)>> {
    let mut options = File::options();
    match options.create_new(true).write(true).mode(0o600).open(path) {
        Ok(file) => {
            let dir = path.parent().filter(|it| !it.as_os_str().is_empty());
            if let Some(dir) = dir.filter(|_| geteuid().is_root()) {
                let dir = fs::metadata(dir)?;
                fchown(&file, Some(dir.uid()), Some(dir.gid()))?;
            }
            return Ok(Some((file, true)));
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error),
    }
    // NFS locks only a file that is open for writing.
    let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    match open(path, flags, Mode::empty()) {
        Ok(file) => Ok(Some((file.into(), false))),
        Err(Errno::NOENT) => Ok(None),
        // A link, a socket, or a file that another user has left.
        Err(Errno::LOOP | Errno::NXIO | Errno::ACCESS) => fs::remove_file(path).map(|()| None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::thread;

    use super::*;
    use crate::state::private_file::write_private;

    #[test]
    fn concurrent_edits_all_count_and_leave_no_other_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("count");
        fs::write(&path, "").unwrap();
        let edit = || {
            for _ in 0..10 {
                let _turn = Turn::to_edit(&path).unwrap();
                write_private(&path, &(fs::read_to_string(&path).unwrap() + "x")).unwrap();
            }
        };
        thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(edit))));
        assert_eq!(fs::read(&path).unwrap().len(), 80);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn concurrent_writers_never_fail_or_mix_their_content() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str| {
            let path = dir.path().join(name);
            for _ in 0..20 {
                write_private(&path, name).unwrap();
                assert_eq!(fs::read_to_string(&path).unwrap(), name);
            }
        };
        thread::scope(|scope| {
            for name in ["a.json", "a.json", "a.json.backup", "a.json.requested"] {
                scope.spawn(move || write(name));
            }
        });
    }

    #[test]
    fn file_or_link_that_was_left_is_replaced_and_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let [path, target] = ["turn", "target"].map(|name| dir.path().join(name));
        fs::write(&target, "kept").unwrap();
        let links: [fn(PathBuf, PathBuf) -> io::Result<()>; 2] = [symlink, fs::hard_link];
        for link in links {
            link(target.clone(), path.clone()).unwrap();
            let _turn = Turn::take(&path, || panic!("no other process has the turn")).unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"");
            assert_eq!(fs::read(&target).unwrap(), b"kept");
        }
    }
}
