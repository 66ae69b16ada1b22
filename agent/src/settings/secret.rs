//! Reads files of keys and tokens, which must be private.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result, bail};
use networkdb::internal::input::{SmallFile, shell_word};

/// Reads a file of keys or tokens; refuses one that other users may access.
pub(crate) fn read_secret(name: &str, path: &Path) -> Result<String> {
    let unreadable = || format!("cannot read {name}");
    let file = SmallFile::open(path).with_context(unreadable)?;
    let (mode, kind) = (
        file.metadata().permissions().mode(),
        file.metadata().file_type(),
    );
    let text = file.text_lossy().with_context(unreadable)?;
    if mode & 0o077 != 0 {
        let (mode, path) = (mode & 0o777, shell_word(&path.to_string_lossy()));
        let advice = match kind.is_file() {
            true => format!("run `chmod 600 {path}`"),
            false => "use a regular file with the mode 0600".to_owned(),
        };
        bail!("{name} is accessible to other users (mode {mode:04o}): {advice}");
    }
    Ok(text)
}
