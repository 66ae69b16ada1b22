//! Reads a small file with limits on size and time, even if its path names a pipe or a device.
//!
//! Pipes are allowed, because secrets often come from a program: `--key-file <(COMMAND)`.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use super::{decode, decode_lossy};

/// Default limit on the size of a file.
pub const FILE_BYTES_MAX: usize = 1 << 20;

/// Longest wait for the content of a pipe or a device.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Pause between two attempts to read.
const PAUSE: Duration = Duration::from_millis(10);

/// An open file that is read as a whole.
#[derive(Debug)]
pub struct SmallFile {
    file: File,
    metadata: Metadata,
    bytes_max: usize,
    wait_max: Duration,
}

impl SmallFile {
    /// Opens a file of at most [`FILE_BYTES_MAX`] bytes. Does not wait for the writer of a named pipe.
    pub fn open(path: &Path) -> io::Result<Self> {
        let mut options = File::options();
        let flags = libc::O_NONBLOCK | libc::O_NOCTTY;
        let file = options.read(true).custom_flags(flags).open(path)?;
        Ok(Self {
            metadata: file.metadata()?,
            file,
            bytes_max: FILE_BYTES_MAX,
            wait_max: WAIT_MAX,
        })
    }

    /// Sets another size limit in bytes, which should be a multiple of 1 KiB.
    #[must_use]
    pub fn limit(self, bytes_max: usize) -> Self {
        Self { bytes_max, ..self }
    }

    /// Returns the metadata of the open file.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    /// Returns the text; see [`decode`].
    pub fn text(self) -> io::Result<String> {
        decode(&self.bytes()?)
    }

    /// Returns the text; see [`decode_lossy`].
    pub fn text_lossy(self) -> io::Result<String> {
        decode_lossy(&self.bytes()?)
    }

    /// Returns the bytes.
    pub fn bytes(self) -> io::Result<Vec<u8>> {
        let mut limited = (&self.file).take(self.bytes_max as u64 + 1);
        let mut bytes = Vec::new();
        let mut waited = Duration::ZERO;
        loop {
            match limited.read_to_end(&mut bytes) {
                Ok(_) if bytes.len() > self.bytes_max => return Err(self.too_large()),
                // A named pipe reports the end of file until its writer opens it, so keep waiting.
                Ok(_) if bytes.is_empty() && self.metadata.file_type().is_fifo() => {}
                Ok(_) => return Ok(bytes),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            if waited >= self.wait_max {
                let reason = format!(
                    "it is a pipe or a device, and its content has not arrived within {waited:?}"
                );
                return Err(io::Error::new(ErrorKind::TimedOut, reason));
            }
            sleep(PAUSE);
            waited += PAUSE;
        }
    }

    fn too_large(&self) -> io::Error {
        let reason = match self.bytes_max >> 10 {
            kib if kib.is_multiple_of(1_024) => format!("larger than {} MiB", kib >> 10),
            kib => format!("larger than {kib} KiB"),
        };
        io::Error::new(ErrorKind::FileTooLarge, reason)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn limit_is_exact_and_holds_for_endless_devices() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |length| {
            file.as_file().set_len(length).unwrap();
            SmallFile::open(file.path()).unwrap().limit(2_048).bytes()
        };
        assert_eq!(read(2_048).unwrap().len(), 2_048);
        assert_eq!(read(2_049).unwrap_err().to_string(), "larger than 2 KiB");
        let endless = SmallFile::open("/dev/zero".as_ref()).unwrap().bytes();
        assert_eq!(endless.unwrap_err().to_string(), "larger than 1 MiB");
    }

    #[test]
    fn pipe_is_read_when_its_writer_ends_and_refused_if_it_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pipe");
        assert!(
            Command::new("mkfifo")
                .arg(&path)
                .status()
                .unwrap()
                .success()
        );
        let open = |wait_max| SmallFile {
            wait_max,
            ..SmallFile::open(&path).unwrap()
        };
        let writer = || File::options().write(true).open(&path).unwrap();
        assert_eq!(open(PAUSE).text().unwrap_err().kind(), ErrorKind::TimedOut);
        let file = open(PAUSE);
        let mut endless = writer();
        endless.write_all(b"half").unwrap();
        assert_eq!(file.text().unwrap_err().kind(), ErrorKind::TimedOut);
        drop(endless);
        let file = open(Duration::from_secs(60));
        std::thread::scope(|scope| {
            scope.spawn(|| writer().write_all(b"late").unwrap());
            assert_eq!(file.text().unwrap(), "late");
        });
    }
}
