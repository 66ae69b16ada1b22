//! Lets `redb` open a file without changing it.
//!
//! redb writes to each file that it opens, and a read-only open refuses the file of a process that was killed. A
//! [`Preview`] keeps these writes in memory, so the file stays as it is until a log replaces it.

use std::io;
use std::sync::Arc;

use redb::{BackendError, StorageBackend};

use super::volume::OpenFile;
use crate::sync::Mutex;

/// A file, with changes that stay in memory.
#[derive(Debug)]
pub(super) struct Preview {
    file: Arc<dyn OpenFile>,
    changes: Mutex<Changes>,
}

#[derive(Debug)]
struct Changes {
    len: u64,
    /// Number of bytes at the start of the file that were never cut off.
    kept: u64,
    /// Offsets and data of the writes, oldest first.
    writes: Vec<(u64, Vec<u8>)>,
}

impl Preview {
    pub(super) fn new(file: Arc<dyn OpenFile>) -> io::Result<Self> {
        let len = file.len()?;
        let changes = Mutex::new(Changes {
            len,
            kept: len,
            writes: Vec::new(),
        });
        Ok(Self { file, changes })
    }
}

/// Returns the index of a file offset in a slice that begins at the offset `start`, limited to `0..=len`.
fn index_of(offset: u64, start: u64, len: usize) -> usize {
    usize::try_from(offset.saturating_sub(start)).map_or(len, |it| it.min(len))
}

impl StorageBackend for Preview {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.changes.lock().len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let changes = self.changes.lock();
        if index_of(changes.len, offset, out.len()) < out.len() {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let (of_file, added) = out.split_at_mut(index_of(changes.kept, offset, out.len()));
        self.file.read(offset, of_file)?;
        added.fill(0);
        for (start, data) in &changes.writes {
            let data = &data[index_of(offset, *start, data.len())..];
            let from = index_of(*start, offset, out.len());
            let len = data.len().min(out.len() - from);
            out[from..from + len].copy_from_slice(&data[..len]);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut changes = self.changes.lock();
        changes.len = len;
        changes.kept = changes.kept.min(len);
        for (start, data) in &mut changes.writes {
            data.truncate(index_of(len, *start, data.len()));
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.changes.lock().writes.push((offset, data.to_vec()));
        Ok(())
    }
}
