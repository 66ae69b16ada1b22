//! Replaces files so that a power cut leaves the old content or the new one, and the new one after a success.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;

use anyhow::{Context as _, Result};
use rustix::process::geteuid;

/// Writes a file that only the owner of its directory can read, as a whole or not at all.
pub(crate) fn write_private(path: &Path, text: &str) -> Result<()> {
    let new = path.with_extension("new");
    let write = || {
        // The owner of the directory could have put a link there.
        drop(fs::remove_file(&new));
        let mut options = File::options();
        let mut file = options
            .create_new(true)
            .write(true)
            .mode(0o600)
            .open(&new)?;
        if let Some(dir) = path.parent().filter(|_| geteuid().is_root()) {
            let dir = fs::metadata(dir)?;
            fchown(&file, Some(dir.uid()), Some(dir.gid()))?;
        }
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)?;
        sync_parent(path)
    };
    let written = write().inspect_err(|_| drop(fs::remove_file(&new)));
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// Moves a file that was just written into its place, durably.
pub(crate) fn replace(new: &Path, path: &Path) -> io::Result<()> {
    File::open(new)?.sync_all()?;
    fs::rename(new, path)?;
    sync_parent(path)
}

/// Makes the creation, renaming or removal of a file durable; see fsync(2).
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}
