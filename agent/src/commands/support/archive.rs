//! Writes the archive, a gzipped tar file. The file gets its final name only when it is complete, and never replaces
//! another file.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base::quote::one_line;
use flate2::Compression;
use flate2::write::GzEncoder;
use tar::{Builder, Header};

use super::scrub::Scrubber;

/// Largest total size of all files; further ones are omitted.
const TOTAL_BYTES_MAX: usize = 256 << 20;

/// Destination of the archive.
#[derive(Debug)]
enum Target {
    Stdout,
    /// A file, written under a temporary name first.
    File {
        path: PathBuf,
        temporary: PathBuf,
    },
}

/// An unfinished archive. Dropping it removes the temporary file.
#[derive(derive_more::Debug)]
#[debug("Archive {{ target: {target:?}, bytes: {bytes}, .. }}")]
pub(super) struct Archive {
    target: Target,
    top: String,
    tar: Option<Builder<GzEncoder<Box<dyn Write + Send>>>>,
    /// Unix time of all files, in seconds.
    time: u64,
    scrubber: Scrubber,
    manifest: Vec<String>,
    bytes: usize,
    /// Number of files that were omitted.
    pub(super) omitted: usize,
}

/// A text for the archive.
#[derive(Debug)]
pub(super) struct Piece {
    /// Path below the archive's directory. Names from other nodes were converted by [`names::file`].
    pub(super) path: String,
    /// Command or URL that the text comes from.
    pub(super) source: String,
    pub(super) text: String,
    pub(super) taken: Duration,
}

impl Archive {
    /// Starts an archive; `-` is stdout.
    pub(super) fn create(output: &Path, top: &str, time: u64, scrubber: Scrubber) -> Result<Self> {
        let (target, sink) = if output == Path::new("-") {
            if io::stdout().is_terminal() {
                bail!("--output - needs a pipe or file as stdout, not a terminal");
            }
            let sink: Box<dyn Write + Send> = Box::new(io::stdout());
            (Target::Stdout, sink)
        } else {
            let (target, file) = temporary_file(output)?;
            (target, Box::new(file) as Box<dyn Write + Send>)
        };
        let encoder = GzEncoder::new(sink, Compression::default());
        Ok(Self {
            target,
            top: top.to_owned(),
            tar: Some(Builder::new(encoder)),
            time,
            scrubber,
            manifest: vec!["file\tcommand or URL\tbytes\tseconds".into()],
            bytes: 0,
            omitted: 0,
        })
    }

    /// Adds a file, after removing keys from its text.
    pub(super) fn add(&mut self, piece: &Piece) -> Result<()> {
        let text = self.scrubber.scrub(&piece.text);
        let seconds = piece.taken.as_secs_f64();
        let source = one_line(&piece.source);
        let path = &piece.path;
        if self.bytes + text.len() > TOTAL_BYTES_MAX {
            self.omitted += 1;
            let why = format!("{path}\t{source}\tomitted, the archive is full\t{seconds:.3}");
            self.manifest.push(self.scrubber.scrub(&why));
            return Ok(());
        }
        self.bytes += text.len();
        let bytes = text.len();
        let line = format!("{path}\t{source}\t{bytes}\t{seconds:.3}");
        self.manifest.push(self.scrubber.scrub(&line));
        self.append(path, &text)
    }

    /// Writes the manifest, and gives the archive its name. Returns the number of files.
    pub(super) fn finish(mut self) -> Result<usize> {
        let files = self.manifest.len() - self.omitted;
        let manifest = self.manifest.join("\n") + "\n";
        self.append("MANIFEST.txt", &manifest)?;
        let tar = self.tar.take().context("an archive is finished once")?;
        let written = tar.into_inner().and_then(GzEncoder::finish);
        written
            .and_then(|mut sink| sink.flush())
            .context("cannot write the archive")?;
        if let Target::File { path, temporary } = &self.target {
            File::open(temporary)
                .and_then(|file| file.sync_all())
                .context("cannot write the archive")?;
            place(temporary, path)?;
        }
        Ok(files)
    }

    fn append(&mut self, path: &str, text: &str) -> Result<()> {
        let mut header = Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.time);
        let path = format!("{}/{path}", self.top);
        let tar = self.tar.as_mut().context("an archive is finished once")?;
        tar.append_data(&mut header, path, text.as_bytes())
            .context("cannot write the archive")
    }
}

impl Drop for Archive {
    fn drop(&mut self) {
        if let Target::File { temporary, .. } = &self.target {
            // Remove an unfinished file, or the temporary name of a finished one. Errors are ignored, because the name
            // may be gone.
            drop(fs::remove_file(temporary));
        }
    }
}

/// Creates the temporary file, readable by its owner only.
fn temporary_file(output: &Path) -> Result<(Target, File)> {
    refuse_existing(output)?;
    let name = output
        .file_name()
        .with_context(|| format!("--output {} is not a file name", output.display()))?;
    let name = format!(".{}.{}.part", name.to_string_lossy(), std::process::id());
    let temporary = output.with_file_name(name);
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary)
        .with_context(|| format!("cannot write to {}", output.display()))?;
    let path = output.to_owned();
    Ok((Target::File { path, temporary }, file))
}

fn refuse_existing(path: &Path) -> Result<()> {
    if path.symlink_metadata().is_ok() {
        bail!(
            "{} exists already; set another path with --output",
            path.display()
        );
    }
    Ok(())
}

/// Gives the complete file its final name, unless another file has taken that name in the meantime.
fn place(temporary: &Path, path: &Path) -> Result<()> {
    // A rename would replace an existing file; a hard link does not.
    match fs::hard_link(temporary, path) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => refuse_existing(path),
        // Fall back to a rename, because some file systems have no hard links.
        Err(_) => {
            refuse_existing(path)?;
            fs::rename(temporary, path)
                .with_context(|| format!("cannot write to {}", path.display()))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::fs::PermissionsExt;

    use flate2::read::GzDecoder;

    use super::*;

    fn piece(path: &str, text: &str) -> Piece {
        Piece {
            path: path.into(),
            source: "cat\tx".into(),
            text: text.into(),
            taken: Duration::from_millis(1_500),
        }
    }

    fn begin(output: &Path) -> Result<Archive> {
        Archive::create(output, "top", 1_000, Scrubber::default())
    }

    #[test]
    fn files_are_in_one_directory_with_a_manifest() {
        let dir = tempfile::tempdir().unwrap();
        let output = dir.path().join("x.tar.gz");
        let mut archive = begin(&output).unwrap();
        archive.add(&piece("a/b.txt", "hello\n")).unwrap();
        assert!(!output.exists(), "the archive is not complete");
        assert_eq!(archive.finish().unwrap(), 2);
        let mode = fs::metadata(&output).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let mut tar = tar::Archive::new(GzDecoder::new(File::open(&output).unwrap()));
        let mut files = Vec::new();
        for entry in tar.entries().unwrap() {
            let mut entry = entry.unwrap();
            let path = entry.path().unwrap().to_string_lossy().into_owned();
            let mut text = String::new();
            entry.read_to_string(&mut text).unwrap();
            files.push((path, text));
        }
        assert_eq!(files[0], ("top/a/b.txt".into(), "hello\n".into()));
        let manifest = "file\tcommand or URL\tbytes\tseconds\na/b.txt\tcat\\u{9}x\t6\t1.500\n";
        assert_eq!(files[1], ("top/MANIFEST.txt".into(), manifest.into()));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn existing_file_is_kept_and_temporary_file_removed() {
        let dir = tempfile::tempdir().unwrap();
        let output = dir.path().join("x.tar.gz");
        fs::write(&output, "mine").unwrap();
        let error = begin(&output).unwrap_err().to_string();
        assert!(error.contains("exists already"), "{error}");
        fs::remove_file(&output).unwrap();
        let archive = begin(&output).unwrap();
        fs::write(&output, "mine").unwrap();
        assert!(archive.finish().is_err(), "the file exists");
        assert_eq!(fs::read_to_string(&output).unwrap(), "mine");
        fs::remove_file(&output).unwrap();
        drop(begin(&output).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
