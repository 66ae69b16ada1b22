//! The calls to the file system that the state file needs. Tests put a disk in their place that fails and loses power.

use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use base::file::sync_parent;

use crate::node::belonging::FileStamp;
use crate::node::state_dir::{NEW_FILE, create_private};

/// The place of the state file, and of the *new file* that will replace it.
pub(super) trait Volume: Debug + Send + Sync {
    /// Opens the state file, if it exists.
    fn open(&self) -> io::Result<Option<Arc<dyn OpenFile>>>;

    /// Creates the new file, or empties it.
    fn create_new(&self) -> io::Result<Arc<dyn OpenFile>>;

    /// Removes the new file, if that is possible.
    fn remove_new(&self);

    /// Makes the new file the state file.
    fn rename_new(&self) -> io::Result<()>;

    /// Makes the last rename durable.
    fn sync_names(&self) -> io::Result<()>;

    /// Returns the space that is left for files.
    fn free_bytes(&self) -> io::Result<u64>;
}

/// A file that is open.
pub(super) trait OpenFile: Debug + Send + Sync {
    fn len(&self) -> io::Result<u64>;

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    fn truncate(&self, len: u64) -> io::Result<()>;

    fn sync(&self) -> io::Result<()>;

    fn stamp(&self) -> io::Result<FileStamp>;
}

/// The path of a state file in the file system.
#[derive(Debug)]
pub(super) struct AtPath(pub PathBuf);

impl AtPath {
    fn of_new(&self) -> PathBuf {
        self.0.with_file_name(NEW_FILE)
    }
}

impl Volume for AtPath {
    fn open(&self) -> io::Result<Option<Arc<dyn OpenFile>>> {
        match File::options().read(true).write(true).open(&self.0) {
            Ok(file) => Ok(Some(Arc::new(file))),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn create_new(&self) -> io::Result<Arc<dyn OpenFile>> {
        Ok(Arc::new(create_private(&self.of_new())?))
    }

    fn remove_new(&self) {
        drop(fs::remove_file(self.of_new()));
    }

    fn rename_new(&self) -> io::Result<()> {
        fs::rename(self.of_new(), &self.0)
    }

    fn sync_names(&self) -> io::Result<()> {
        sync_parent(&self.0)
    }

    #[allow(
        clippy::useless_conversion,
        reason = "the types have 32 bits on some systems"
    )]
    fn free_bytes(&self) -> io::Result<u64> {
        let sizes = nix::sys::statvfs::statvfs(&self.0)?;
        Ok(u64::from(sizes.blocks_available()).saturating_mul(sizes.fragment_size().into()))
    }
}

impl OpenFile for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(out, offset)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.write_all_at(data, offset)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn stamp(&self) -> io::Result<FileStamp> {
        Ok(FileStamp::new(&self.metadata()?))
    }
}
