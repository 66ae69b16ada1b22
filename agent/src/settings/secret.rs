//! Reads the small files that an agent is configured with. Files of keys and tokens must be private.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result, bail};

/// Largest config, key or token file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads a file of keys or tokens; refuses one that other users may access.
pub(crate) fn read_secret(name: &str, path: &Path) -> Result<String> {
    let file = File::open(path).with_context(|| format!("cannot read {name}"))?;
    let metadata = file
        .metadata()
        .with_context(|| format!("cannot read {name}"))?;
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        let path = path.display();
        bail!("{name} is accessible to other users (mode {mode:04o}): run `chmod 600 {path}`");
    }
    read_text(file).with_context(|| format!("cannot read {name}"))
}

/// Reads a text file of at most [`FILE_BYTES_MAX`] bytes.
pub(crate) fn read_text(file: File) -> std::io::Result<String> {
    let mut text = String::new();
    let bytes = file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text)?;
    if u64::try_from(bytes).is_ok_and(|bytes| bytes <= FILE_BYTES_MAX) {
        Ok(text)
    } else {
        Err(std::io::Error::other("larger than 1 MiB"))
    }
}
