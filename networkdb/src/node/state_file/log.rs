//! A file of frames with checksums, to which transactions are appended.
//!
//! ```text
//! header  MAGIC, salt, synced offset, checksum of the frame before that offset, checksum of the header   (16 + 4 × 8 bytes)
//! frame   length × 2, plus 1 in the last frame of a transaction (4 bytes), checksum (8 bytes), content
//! ```
//!
//! Numbers are little-endian, and checksums are XXH3. The checksum of a frame is seeded with that of the frame before it,
//! and the first one with the salt. So nothing that an abandoned transaction or an earlier file has left can follow a frame.
//!
//! After each sync, the header gets the offset that the sync has reached. Any damage before that offset is an error.
//! After it, the log ends with the last complete transaction.

use std::io::{self, BufReader, ErrorKind, Read};
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _};
use twox_hash::XxHash3_64;

use super::volume::OpenFile;

const MAGIC: &[u8; 16] = b"networkdb log 3\n";
const HEADER_BYTES: usize = MAGIC.len() + 4 * 8;
/// Size of the length and the checksum of a frame.
pub(super) const FRAME_HEAD: usize = 12;
/// Size of one read.
const READ_BYTES: usize = 64 << 10;

/// Returns the error for a damaged file.
pub(super) fn damaged(reason: impl ToString) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason.to_string())
}

/// The place after a frame.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Mark {
    offset: u64,
    checksum: u64,
}

impl Mark {
    fn first(salt: u64) -> Self {
        Self {
            offset: HEADER_BYTES as u64,
            checksum: salt,
        }
    }

    /// Returns the place after a frame that begins here.
    fn after(self, head: u32, content: &[u8]) -> Self {
        Self {
            offset: self.offset + (FRAME_HEAD + content.len()) as u64,
            checksum: XxHash3_64::oneshot_with_seed(self.checksum ^ u64::from(head), content),
        }
    }
}

/// An open log.
#[derive(Debug)]
pub(super) struct Log {
    pub file: Arc<dyn OpenFile>,
    salt: u64,
    /// The end of what is known to be on the disk.
    synced: Mark,
    /// The end of the last complete transaction.
    end: Mark,
    /// The place of the next frame.
    next: Mark,
}

impl Log {
    /// Begins a log in an empty file. It becomes valid with [`Log::seal`].
    pub(super) fn create(file: Arc<dyn OpenFile>, salt: u64) -> Self {
        Self::ending_at(file, salt, Mark::first(salt))
    }

    fn ending_at(file: Arc<dyn OpenFile>, salt: u64, end: Mark) -> Self {
        Self {
            file,
            salt,
            synced: end,
            end,
            next: end,
        }
    }

    /// Finds the end of a log, and changes nothing. Returns `None` for a file of format 2.
    pub(super) fn open(file: &Arc<dyn OpenFile>) -> io::Result<Option<Self>> {
        let (mut header, len) = ([0; HEADER_BYTES], file.len()?);
        if len < HEADER_BYTES as u64 {
            return Err(damaged("the file is cut off"));
        }
        file.read(0, &mut header)?;
        if header.starts_with(b"redb") {
            return Ok(None);
        }
        let mut fields = &header[MAGIC.len()..];
        let [salt, offset, checksum] = std::array::from_fn(|_| fields.get_u64_le());
        let mut log = Self::ending_at(Arc::clone(file), salt, Mark { offset, checksum });
        if log.header(log.synced) != header {
            return Err(damaged("the header is damaged"));
        }
        if len < offset {
            return Err(damaged(format!(
                "the file is cut off: it has {len} of {offset} bytes"
            )));
        }
        let mut frames = Frames::new(&**file, log.synced, len);
        while let Some(is_last) = frames.next()? {
            if is_last {
                log.end = frames.mark;
            }
        }
        Ok(Some(log))
    }

    /// Returns the size of the complete transactions.
    pub(super) fn len(&self) -> u64 {
        self.end.offset
    }

    /// Calls `each` with the content of each frame of the complete transactions.
    pub(super) fn each_frame(
        &self,
        mut each: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut frames = Frames::new(&*self.file, Mark::first(self.salt), self.end.offset);
        while frames.mark != self.end {
            let offset = frames.mark.offset;
            let at_offset = || damaged(format!("the frame at byte {offset} is damaged"));
            frames.next()?.ok_or_else(at_offset)?;
            each(&frames.content)?;
        }
        Ok(())
    }

    /// Begins a transaction, and abandons one that has failed.
    ///
    /// Transactions that an earlier process has left without a sync are written again. If its sync has failed, they are
    /// only in the page cache, and no further sync would write them.
    pub(super) fn begin(&mut self) -> io::Result<()> {
        for offset in (self.synced.offset..self.end.offset).step_by(READ_BYTES) {
            let mut bytes = vec![0; READ_BYTES.min(to_size(self.end.offset - offset))];
            self.file.read(offset, &mut bytes)?;
            self.file.write(offset, &bytes)?;
        }
        self.next = self.end;
        Ok(())
    }

    /// Frees the space of a transaction that is not complete.
    pub(super) fn cut_tail(&self) -> io::Result<()> {
        match self.file.len()? > self.end.offset {
            true => self.file.truncate(self.end.offset),
            false => Ok(()),
        }
    }

    /// Appends a frame, whose first [`FRAME_HEAD`] bytes are left free.
    pub(super) fn append(&mut self, frame: &mut [u8], is_last: bool) -> io::Result<()> {
        let (mut free, content) = frame.split_at_mut(FRAME_HEAD);
        let head = u32::try_from(2 * content.len()).map_err(io::Error::other)? | u32::from(is_last);
        let next = self.next.after(head, content);
        free.put_u32_le(head);
        free.put_u64_le(next.checksum);
        self.file.write(self.next.offset, frame)?;
        self.next = next;
        Ok(())
    }

    /// Makes a complete transaction durable. After an error, the log must not be used again.
    pub(super) fn commit(&mut self) -> io::Result<()> {
        self.file.sync()?;
        (self.synced, self.end) = (self.next, self.next);
        self.file.write(0, &self.header(self.synced))
    }

    /// Works like [`Log::commit`] for the first transaction, which nothing reads before this call has succeeded.
    pub(super) fn seal(&mut self) -> io::Result<()> {
        (self.synced, self.end) = (self.next, self.next);
        self.file.write(0, &self.header(self.synced))?;
        self.file.sync()
    }

    fn header(&self, synced: Mark) -> Vec<u8> {
        let mut header = MAGIC.to_vec();
        for field in [self.salt, synced.offset, synced.checksum] {
            header.put_u64_le(field);
        }
        header.put_u64_le(XxHash3_64::oneshot(&header));
        header
    }
}

fn to_size(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// The bytes of a file between two offsets.
struct Section<'a> {
    file: &'a dyn OpenFile,
    offset: u64,
    end: u64,
}

impl Read for Section<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = out.len().min(to_size(self.end.saturating_sub(self.offset)));
        self.file.read(self.offset, &mut out[..count])?;
        self.offset += count as u64;
        Ok(count)
    }
}

/// Reads one frame after the other.
struct Frames<'a> {
    reader: BufReader<Section<'a>>,
    /// The place after the last valid frame.
    mark: Mark,
    content: Vec<u8>,
}

impl<'a> Frames<'a> {
    fn new(file: &'a dyn OpenFile, mark: Mark, end: u64) -> Self {
        let offset = mark.offset;
        Self {
            reader: BufReader::with_capacity(READ_BYTES, Section { file, offset, end }),
            mark,
            content: Vec::new(),
        }
    }

    /// Reads a frame, and returns whether it ends a transaction. Returns `None` if no valid frame follows.
    fn next(&mut self) -> io::Result<Option<bool>> {
        let left = to_size(self.reader.get_ref().end.saturating_sub(self.mark.offset));
        let Some(room) = left.checked_sub(FRAME_HEAD) else {
            return Ok(None);
        };
        let mut bytes = [0; FRAME_HEAD];
        self.reader.read_exact(&mut bytes)?;
        let mut fields = &bytes[..];
        let (head, checksum) = (fields.get_u32_le(), fields.get_u64_le());
        let length = head as usize / 2;
        if length > room {
            return Ok(None);
        }
        self.content.resize(length, 0);
        self.reader.read_exact(&mut self.content)?;
        let next = self.mark.after(head, &self.content);
        if next.checksum != checksum {
            return Ok(None);
        }
        self.mark = next;
        Ok(Some(head % 2 == 1))
    }
}
