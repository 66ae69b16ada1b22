//! Reads the file that a command is given.

use std::io::{self, Read as _};
use std::path::Path;

use base::input::{SmallFile, decode};

/// Returns the text of a file, or of standard input for `-`.
pub(crate) fn read_text(path: &Path, bytes_max: usize) -> io::Result<String> {
    if path != Path::new("-") {
        return SmallFile::open(path)?.limit(bytes_max).text();
    }
    let mut bytes = Vec::new();
    io::stdin()
        .take(bytes_max as u64 + 1)
        .read_to_end(&mut bytes)?;
    match bytes.len() > bytes_max {
        true => Err(io::Error::other(format!(
            "it is larger than {} MiB",
            bytes_max >> 20
        ))),
        false => decode(&bytes),
    }
}
