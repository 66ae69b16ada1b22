//! The identity of a network namespace.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

/// Identifies a namespace by the device and inode of its file.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct NamespaceId {
    device: u64,
    inode: u64,
}

impl NamespaceId {
    /// Returns the id of the namespace that a file refers to.
    pub fn of(path: &Path) -> io::Result<Self> {
        Ok(Self::with(&fs::metadata(path)?))
    }

    pub(crate) fn with(metadata: &fs::Metadata) -> Self {
        Self {
            device: metadata.dev(),
            inode: metadata.ino(),
        }
    }

    /// Returns an id that no namespace has.
    #[must_use]
    pub fn stand_in(number: u64) -> Self {
        // Real inode numbers of namespaces have 32 bits, so none has the top bit set.
        Self {
            device: 0,
            inode: number | 1 << 63,
        }
    }

    /// Returns the number that `readlink /proc/PID/ns/net` shows.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.inode
    }
}
