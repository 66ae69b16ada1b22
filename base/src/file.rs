//! Replaces files so that, after a power cut, a file has either its old or its new content.

use std::fs::{self, File};
use std::io;
use std::path::Path;

/// Moves a file that was just written into its place, durably. `file` is the open file at the path `new`.
///
/// The caller creates that file, with the mode and the owner that `path` is to have. If `new` is the same for each write,
/// crashes cannot leave more than one temporary file.
pub fn replace(file: &File, new: &Path, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    fs::rename(new, path)?;
    sync_parent(path)
}

/// Makes the creation, renaming or removal of a file durable; see fsync(2).
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_file_takes_the_place_of_the_old_one() {
        let dir = tempfile::tempdir().unwrap();
        let [new, path] = ["new", "file"].map(|it| dir.path().join(it));
        fs::write(&path, "old").unwrap();
        fs::write(&new, "new").unwrap();
        replace(&File::open(&new).unwrap(), &new, &path).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert!(!new.exists());
    }

    #[test]
    fn parent_of_a_bare_name_is_the_current_directory() {
        sync_parent("name".as_ref()).unwrap();
    }
}
