//! Logging to stderr in one of two formats, with a level that can change at run time. Recent lines are also kept in memory.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use base::quote::one_line;
use base::secret::hide_secrets;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, fmt, reload};

use crate::process::recent::Recent;
use crate::settings::args::{LogFormat, LogLevel};
use crate::text::directory::named;

/// Size from which the log file of the shim loses its older half, in bytes.
const FILE_BYTES_MAX: usize = 1 << 20;

/// Handle of the global subscriber.
#[derive(Debug)]
pub struct Log {
    level: reload::Handle<LevelFilter, Registry>,
    /// The buffer of the latest lines.
    pub(crate) recent: Arc<Recent>,
}

/// Formats the fields of an event on one line, and replaces ids by names. The escaping keeps names from other hosts
/// from adding a line or controlling the terminal.
#[derive(Debug)]
struct Escaped;

impl<'writer> FormatFields<'writer> for Escaped {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'writer>,
        fields: R,
    ) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&one_line(&named(&text)))
    }
}

/// Writes each event without its secrets, to stderr and to the recent lines.
#[derive(Clone, Debug)]
struct Output(Arc<Recent>);

impl Write for Output {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        let text = hide_secrets(&text);
        self.0.add(&text);
        io::stderr().write_all(text.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Log {
    /// Installs the global subscriber. Call it once.
    pub fn start(level: LogLevel, format: LogFormat) -> Self {
        let (filter, level) = reload::Layer::new(level.into());
        let recent = Arc::new(Recent::default());
        let output = Output(Arc::clone(&recent));
        // Turn off the layer's own error reports. If stderr is closed, the layer would report that with a macro that
        // panics.
        let lines = fmt::layer()
            .with_writer(move || output.clone())
            .log_internal_errors(false);
        let lines = match format {
            LogFormat::Text if io::stderr().is_terminal() => lines.fmt_fields(Escaped).boxed(),
            LogFormat::Text => lines.with_ansi(false).fmt_fields(Escaped).boxed(),
            LogFormat::Json => lines.json().boxed(),
        };
        tracing_subscriber::registry()
            .with(filter)
            .with(lines)
            .init();
        Self { level, recent }
    }

    /// Changes the minimum level.
    pub(crate) fn set_level(&self, level: LogLevel) {
        self.level
            .reload(LevelFilter::from(level))
            .expect("the subscriber is global and lives as long as the program");
    }
}

impl From<LogLevel> for LevelFilter {
    fn from(level: LogLevel) -> Self {
        match level {
            LogLevel::Error => Self::ERROR,
            LogLevel::Warn => Self::WARN,
            LogLevel::Info => Self::INFO,
            LogLevel::Debug => Self::DEBUG,
            LogLevel::Trace => Self::TRACE,
        }
    }
}

/// Installs the global subscriber of the shim or of the WireGuard process. Their stderr is the journal, or a file that
/// the subscriber keeps short.
pub fn start_for_resident() {
    let writer = || {
        let file = io::stderr().as_fd().try_clone_to_owned().map(File::from);
        // Ignore errors, because they could only be reported to this same log.
        drop(file.and_then(|file| shorten(&file)));
        io::stderr()
    };
    let lines = fmt::layer().with_writer(writer).with_ansi(false);
    let lines = lines.log_internal_errors(false).fmt_fields(Escaped);
    tracing_subscriber::registry()
        .with(LevelFilter::INFO)
        .with(lines)
        .init();
}

/// Installs the global subscriber of a command, which prints the warnings of libraries.
pub fn start_for_command() {
    let lines = fmt::layer().with_writer(io::stderr).with_ansi(false);
    let lines = lines.log_internal_errors(false).fmt_fields(Escaped);
    tracing_subscriber::registry()
        .with(LevelFilter::WARN)
        .with(lines.without_time().with_target(false))
        .init();
}

/// Removes the older half of the lines from a long file that is open for appending.
fn shorten(mut file: &File) -> io::Result<()> {
    let length = file.metadata()?.len();
    if length < FILE_BYTES_MAX as u64 {
        return Ok(());
    }
    let mut newer = vec![0; FILE_BYTES_MAX / 2];
    let from = length - newer.len() as u64;
    file.read_exact_at(&mut newer, from)?;
    let cut = newer.iter().position(|byte| *byte == b'\n');
    file.set_len(0)?;
    file.write_all(&newer[cut.map_or(0, |cut| cut + 1)..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_file_keeps_its_newest_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut options = File::options();
        let mut file = options
            .create(true)
            .read(true)
            .append(true)
            .open(&path)
            .unwrap();
        let line = |number: usize| format!("{number:0999}\n");
        for number in 0..3_000 {
            shorten(&file).unwrap();
            file.write_all(line(number).as_bytes()).unwrap();
        }
        let text = std::fs::read_to_string(path).unwrap();
        assert!((FILE_BYTES_MAX / 2..FILE_BYTES_MAX + 1_000).contains(&text.len()));
        let expected: String = (3_000 - text.len() / 1_000..3_000).map(line).collect();
        assert!(text == expected);
    }
}
